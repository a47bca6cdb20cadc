"""Whether a new request is routed, waits, places its model or fails."""

from dataclasses import replace

import pytest

from exo_cli.engine.core.declaration import PendingReason
from exo_cli.engine.core.diagnostics import Diagnostic
from exo_cli.engine.core.errors import UnavailableError
from exo_cli.engine.core.events import DeleteReason, InstanceDeleted
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.hosting import HostedServer
from exo_cli.engine.core.instance import Placement
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.scheduler.request_routing import Fail, NodeView, Place, Route, RouteRequest, Wait, decide
from exo_cli.engine.core.scheduler.server_choice import build_server_card
from exo_cli.engine.core.state import Failures
from tests.support.builders import make_card, make_instance, make_record, make_state
from tests.support.reconciling import declare, lose, make_declaration

REQUEST = RouteRequest("completion", name="m", model="m")
VIEW = NodeView(
    stale={},
    has_working_master=True,
    disabled_error=None,
    no_master_error=None,
    is_name_of=lambda name, model_id: model_id in {name, f"org/{name}"},
    diagnose=lambda _placement: Diagnostic("no room", "exo status"),
)
UNNAMED = {"name": None, "model": None}
MAY_PLACE = {"may_place": True}
AWAITS = {"may_place": True, "awaited_id": "i"}
DISABLED = {"disabled_error": UnavailableError("disk full", code="node_impaired")}
NO_MASTER = {"has_working_master": False, "no_master_error": UnavailableError("seeking", code="no_master")}
RELOADING = {"stale": {"i": {"id": "i", "what": "is being reloaded", "fatal": False}}}
RELOAD_FAILED = {"stale": {"i": {"id": "i", "what": "cannot be reloaded", "fatal": True}}}


def placed(j_model="org/m", **statuses):
    """Build a state with an instance in each runner status. `i` runs org/m."""
    instances = [make_instance(key, card=make_card(j_model if key == "j" else "org/m")) for key in statuses]
    return make_state(instances=instances, runners={f"{key}-0": status for key, status in statuses.items()})


def yielding(**others):
    return replace(placed(i="Ready", **others), yielding=("i",))


def failing(**fields):
    return replace(placed(i="Loading"), failures={"i": Failures(last_index=1, runner_id="i-0", **fields)})


def pending(reason):
    return lose(placed(), placed(i="Ready").instances["i"], reason)


def deleted(reason):
    placement = Placement(placement_id="i", is_terminating=reason is DeleteReason.DRAINED)
    state = make_state(instances=[make_instance("i", card=make_card("org/m"), placement=placement)])
    apply(state, make_record(InstanceDeleted(instance_id="i", reason=reason), state.index + 1))
    return state


def declared(**fields):
    declaration = make_declaration("org/m", ["j"], **fields)
    return replace(deleted(DeleteReason.DRAINED), declarations={"org/m": declaration})


def summarize(decision):
    match decision:
        case Route(instances):
            return "route " + " ".join(instance.instance_id for instance in instances)
        case Wait(_, reason):
            return reason
        case Place(_, name):
            return f"place {name}"
        case Fail(error):
            return f"fail {error.code}"


@pytest.mark.parametrize(
    ("state", "request_fields", "view_fields", "expected"),
    [
        (placed(i="Ready", j="Ready"), {}, {}, "route i j"),
        (placed(i="Loading", j="Ready"), {}, {}, "route j"),
        (placed(i="Ready"), {}, DISABLED | NO_MASTER, "route i"),
        (placed(i="Loading"), {}, DISABLED, "fail node_impaired"),
        (placed(i="Ready"), {"context_tokens": 513}, {}, "fail no_instance"),
        (placed(i="Ready"), {"capability": "embedding"} | MAY_PLACE, {}, "fail missing_capability"),
        # The default model
        (placed("org/other", i="Ready", j="Loading"), UNNAMED, {}, "route i"),
        (placed("org/other", i="Ready", j="Ready"), UNNAMED, DISABLED, "fail several_models"),
        (placed(), UNNAMED | MAY_PLACE, {}, "fail no_instance"),
        # A missing model
        (placed(), {}, {}, "fail no_instance"),
        (placed(), {"capability": "image"}, {}, "fail no_image_engine"),
        (placed(), MAY_PLACE, {}, "place m"),
        (placed(), {"name": "preset"} | MAY_PLACE, {}, "place preset"),
        (placed(), MAY_PLACE, NO_MASTER, "fail no_master"),
        (deleted(DeleteReason.IDLE), AWAITS, {}, "place m"),
        (deleted(DeleteReason.REQUESTED), AWAITS, {}, "fail instance_deleted"),
        (deleted(DeleteReason.REQUESTED), MAY_PLACE, {}, "place m"),
        # An instance that takes no requests
        (yielding(), {}, {}, "waiting for i: it yields to a queued model"),
        (yielding(), {}, NO_MASTER, "route i"),
        (yielding(j="Ready"), {}, NO_MASTER, "route j"),
        (placed(i="Ready"), {}, RELOADING, "waiting for i: is being reloaded"),
        (placed(i="Ready"), {}, RELOAD_FAILED, "fail not_ready"),
        (placed(i="Ready", j="Ready"), {}, RELOAD_FAILED, "route j"),
        (failing(count=5, terminal=True), MAY_PLACE, {}, "fail not_ready"),
        (failing(count=2, cause=FailureCause.SERVER), {}, {}, "fail not_ready"),
        (pending(PendingReason.RESCHEDULING), {}, {}, "waiting for i: rescheduling"),
        (pending(PendingReason.INSUFFICIENT_MEMORY), MAY_PLACE, {}, "fail placement_pending"),
        # A rollout
        (deleted(DeleteReason.DRAINED), MAY_PLACE, {}, "place m"),
        (deleted(DeleteReason.DRAINED), AWAITS, {}, "fail instance_deleted"),
        (declared(), AWAITS, {}, "waiting for the rollout of org/m"),
        (declared(), {"name": "other", "model": "other"}, {}, "fail no_instance"),
        (declared(obstacle="no room"), {}, {}, "fail placement_pending"),
        (declared(obstacle="no room"), AWAITS, {}, "place m"),
        (declared(error_message="failed"), {}, {}, "waiting for the rollout of org/m"),
    ],
)
def test_decision(state, request_fields, view_fields, expected):
    decision = decide(state, replace(REQUEST, **request_fields), replace(VIEW, **view_fields))
    assert summarize(decision) == expected


@pytest.mark.parametrize(("has_own_replica", "expected"), [(True, "place m"), (False, "fail placement_pending")])
def test_request_loads_the_owners_replica_while_a_servers_host_is_away(has_own_replica, expected):
    card = build_server_card(HostedServer(name="fast", model_ids=("org/m",)), "org/m")
    hosted = make_instance("i", card=card).model_copy(update={"engine": "hosted:fast"})
    state = lose(placed(), hosted, PendingReason.INSUFFICIENT_MEMORY)
    if has_own_replica:
        declare(state, make_instance("j", card=make_card("org/m")))
        apply(state, make_record(InstanceDeleted(instance_id="j", reason=DeleteReason.IDLE), state.index + 1))
    assert summarize(decide(state, replace(REQUEST, **MAY_PLACE), VIEW)) == expected


def test_waiting_request_remembers_its_instance():
    state = placed(i="Loading")
    decision = decide(state, REQUEST, VIEW)
    assert decision.request == replace(REQUEST, awaited_id="i", awaited_placement_id="i")
    assert decision.starting == [state.instances["i"]]


def test_request_that_found_a_yielding_model_may_bring_it_back():
    request = decide(yielding(), replace(REQUEST, **UNNAMED), VIEW).request
    assert summarize(decide(deleted(DeleteReason.EVICTED), request, VIEW)) == "place org/m"
