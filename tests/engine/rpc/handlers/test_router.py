"""Request routing: on-demand placement, and the replicas to choose from."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.consensus.proposals import rejected_result
from exo_cli.engine.core.errors import ExoError, Rejection
from exo_cli.engine.core.events import DeleteReason, InstanceDeleted, ModelsDeclared, TaskCreated
from exo_cli.engine.core.instance import Placement
from exo_cli.engine.core.protocol.messages import CommandResult
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, ImageParams
from exo_cli.engine.rpc.handlers.router import RequestRouter
from tests.support.builders import (
    RoutingNode,
    make_card,
    make_instance,
    make_master_replica,
    make_record,
    make_state,
    make_task,
)
from tests.support.reconciling import make_declaration

LAYER_MIB = 600  # At this layer size, only one model fits on the node.
PLACING = {"may_place": True, "place_options": {"client": "me"}}


def make_chat(*turns, **params):
    """Build a chat request from alternating user and assistant turns."""
    roles = ("user", "assistant") * len(turns)
    messages = tuple(ChatMessage(role=role, content=turn) for role, turn in zip(roles, turns, strict=False))
    return ChatParams(messages=messages, **params)


def start_tasks(state, instance_id, count):
    """Add `count` tasks for the instance to the cluster state."""
    for _ in range(count):
        task = make_task(f"t{state.index}", instance_id)
        apply(state, make_record(TaskCreated(task_id=task.task_id, task=task), state.index + 1))


# On-demand placement


async def pass_check(card):
    return card


async def list_no_headers(_card):
    return []


async def return_none(_card):
    return None


class FakeNode(RoutingNode):
    """A single-node master whose instances become ready on `wait_changed`."""

    node_id = "a"
    options = SimpleNamespace(keep_alive_seconds=None)

    def __init__(self, **events):
        self.state = make_state(nodes="a")
        self.replica = make_master_replica()
        self.store = SimpleNamespace(
            names=set,
            presets={},
            resolve=self.resolve,
            locations=(),
            check_import=return_none,
            gguf_headers=list_no_headers,
            check_model=pass_check,
            describe_download_fallback=lambda _card: None,
        )
        self.events, self.clients, self.list_conditions = events, [], list

    async def resolve(self, name):
        return make_card(f"org/{name.removeprefix('org/')}", layer_bytes=LAYER_MIB << 20)

    def start_speed_probe(self):
        return False

    async def publish_servers(self):
        pass

    def engine_name(self, _engine):
        return "mlx"

    async def submit(self, submission):
        self.clients.append(submission.by.client)
        decision = decide(self.state, submission.command, submission.command_id)
        if isinstance(decision, Rejection):
            return rejected_result(submission.command_id, decision)
        for event in decision:
            apply(self.state, make_record(event, self.state.index + 1))
        [instance_id] = self.state.instances
        return CommandResult(
            command_id=submission.command_id, status="committed", subject=instance_id, changed="created"
        )

    async def wait_changed(self, _seconds):
        for instance in [*self.state.instances.values()]:
            if event := self.events.pop(instance.model_card.model_id, None):
                apply(self.state, make_record(event(instance.instance_id), self.state.index + 1))
            else:
                self.state.runners |= make_state(runners={instance.runner_ids[0]: "Ready"}).runners


async def route_request(node, request=None, **options):
    """Return the selected model ID (or the error code) and the emitted progress messages."""
    messages = []

    async def emit(event):
        messages.append(event["text"])

    try:
        rank_0 = await RequestRouter(node).route("m", request or make_chat("hi"), emit, **options)
    except ExoError as error:
        return error.code, messages
    return rank_0.instance.model_card.model_id, messages


async def test_missing_model_is_placed_only_when_allowed():
    node = FakeNode()
    assert await route_request(node) == ("no_instance", [])
    assert (await route_request(node, ImageParams(prompt="a cat")))[0] == "no_image_engine"
    model, [text] = await route_request(node, **PLACING)
    assert (model, text.startswith("waiting for i-")) == ("org/m", True)
    assert await route_request(node, **PLACING) == ("org/m", [])
    assert {*node.clients} == {"me"}
    assert len(node.state.instances) == 1


@pytest.mark.parametrize(
    ("reason", "expected"), [(DeleteReason.REQUESTED, "instance_deleted"), (DeleteReason.IDLE, "org/m")]
)
async def test_model_is_placed_again_unless_user_deleted_instance(reason, expected):
    node = FakeNode(**{"org/m": lambda instance_id: InstanceDeleted(instance_id=instance_id, reason=reason)})
    assert (await route_request(node, **PLACING))[0] == expected


async def test_model_is_not_placed_again_if_the_winner_of_a_partition_deleted_its_placement():
    node = FakeNode()
    node.state.instances["i"] = make_instance("i", "a", card=make_card("org/m"), placement=Placement(placement_id="p"))
    wait_changed = node.wait_changed

    async def adopt_the_winners_state(_seconds):
        node.state, node.wait_changed = make_state(nodes="a"), wait_changed
        node.state.ended_placements["p"] = DeleteReason.REQUESTED

    node.wait_changed = adopt_the_winners_state
    assert (await route_request(node, **PLACING))[0] == "instance_deleted"


async def test_placement_is_queued_while_busy_instance_holds_memory(monkeypatch):
    monkeypatch.setattr("exo_cli.engine.rpc.handlers.router.PLACEMENT_RETRY_SECONDS", 0)
    node = FakeNode()
    other = make_instance("other", card=make_card("org/other", layer_bytes=LAYER_MIB << 20))
    node.state.instances["other"] = other
    node.state.runners |= make_state(runners={"other-0": "Ready"}).runners
    start_tasks(node.state, "other", 1)
    node.events["org/other"] = lambda _: InstanceDeleted(instance_id="other", reason=DeleteReason.IDLE)
    model, messages = await route_request(node, **PLACING)
    assert model == "org/m"
    assert messages[0] == "m is queued: waiting for the turn of other to end"


async def test_request_for_a_yielding_model_waits_and_brings_it_back():
    node = FakeNode(**{"org/m": lambda key: InstanceDeleted(instance_id=key, reason=DeleteReason.EVICTED)})
    node.state = make_state(
        nodes="a", instances=[make_instance("i", card=make_card("org/m"))], runners={"i-0": "Ready"}
    )
    node.state.yielding, messages = ("i",), []

    async def emit(event):
        messages.append(event["text"])

    route = await RequestRouter(node).route(None, make_chat("hi"), emit)
    assert messages[0] == "waiting for i: it yields to a queued model"
    assert (route.instance.model_card.model_id, route.instance.instance_id != "i") == ("org/m", True)


def make_closing_node(*, is_terminating):
    node = FakeNode()
    placement = Placement(placement_id="i", is_terminating=is_terminating)
    instance = make_instance("i", card=make_card("m"), placement=placement)
    node.state = make_state(nodes="a", instances=[instance], runners={"i-0": "Ready"})
    node.state.yielding = () if is_terminating else ("i",)
    return node


@pytest.mark.parametrize("is_terminating", [False, True])
async def test_closed_instance_answers_without_a_master(is_terminating):
    node = make_closing_node(is_terminating=is_terminating)
    node.replica.has_working_master = lambda _now: False
    assert await route_request(node) == ("m", [])


@pytest.mark.parametrize("is_declared", [True, False])
async def test_request_waits_for_a_declared_successor_only(is_declared, autojump_clock):
    node = make_closing_node(is_terminating=True)
    if is_declared:
        apply(
            node.state,
            make_record(ModelsDeclared(declarations=(make_declaration("m", ["j"]),), obsolete_ids=("i",)), 98),
        )

    async def wait_changed(_seconds):
        await trio.sleep(1)
        if trio.current_time() == 60:
            apply(node.state, make_record(InstanceDeleted(instance_id="i", reason=DeleteReason.DRAINED), 99))
        if trio.current_time() == 120:
            successor = make_instance("j", card=make_card("m"))
            node.state = make_state(nodes="a", instances=[successor], runners={"j-0": "Ready"})

    node.wait_changed = wait_changed
    outcome = await route_request(node, **PLACING)
    draining = "waiting for i: finishing its requests before it is deleted"
    assert outcome == (
        ("m", [draining, "waiting for the rollout of m"]) if is_declared else ("instance_deleted", [draining])
    )
    assert node.clients == []


async def test_oversized_model_is_rejected():
    node = FakeNode()
    node.resolve = node.store.resolve = lambda _name: make_oversized_card()
    assert (await route_request(node, **PLACING))[0] == "infeasible"


async def make_oversized_card():
    return make_card("org/m", layer_bytes=1 << 40)


async def test_self_test_model_is_never_the_default():
    node, cards = FakeNode(), {"i": make_card("exo-self-test-full"), "j": make_card("org/mine")}
    instances = [make_instance(name, card=card) for name, card in cards.items()]
    node.state = make_state(nodes="a", instances=instances, runners={"i-0": "Ready", "j-0": "Ready"})
    assert (await RequestRouter(node).route(None, make_chat("hi"), None)).instance.instance_id == "j"


async def test_logged_digests_are_keyed_with_the_cluster_secret():
    async def digest(key):
        node = FakeNode()
        node.secret = Secret(key)
        node.state = make_state(nodes="a", instances=[make_instance("i")], runners={"i-0": "Ready"})
        route = await RequestRouter(node).route(None, make_chat("hi"), None)
        return route.routing.prefixes

    assert await digest(b"a" * 32) == await digest(b"a" * 32) != await digest(b"b" * 32)
