"""The smallest change that places a waiting model."""

import pytest

from exo_cli.engine.core.declaration import PendingReason
from exo_cli.engine.core.memory_limits import MemoryLimit
from exo_cli.engine.core.scheduler.obstacles import diagnose_pending
from exo_cli.engine.core.state import Cordon
from tests.support.builders import MIB, make_card, make_instance, make_node_facts, make_state, wall_time
from tests.support.reconciling import lose

CARD = make_card("wanted", layer_bytes=400 * MIB, bits=4)
SMALL = {"memory_bytes": 256 * MIB}


def diagnose(nodes, *, cordoned="", absent=None, others=(), limits=(), **constraints):
    facts = {name: make_node_facts(f"host-{name}", **options) for name, options in nodes.items()}
    state = make_state(nodes=facts, instances=others)
    state.cordons = dict.fromkeys(cordoned, Cordon(since=wall_time(0)))
    state.memory_limits = limits
    allowed = constraints.pop("allowed", ())
    placement = {"placement_id": "i", "pin": constraints.get("pin", False)}
    lost = make_instance("i", "zy"[: constraints.get("min_nodes", 1)], CARD, placement=placement)
    lose(state, lost, PendingReason.INSUFFICIENT_NODES, ("mini",), nodes=allowed, **constraints)
    return diagnose_pending(state, state.pending_placements["i"], absent or {})


def test_only_the_cordon_that_matters_is_named():
    diagnostic = diagnose({"a": SMALL, "b": {}}, cordoned="ab", absent={"z": "mini"})
    assert diagnostic.remedy == "exo node uncordon host-b"
    assert "host-b is still cordoned by exo node drain at 2026" in diagnostic.cause
    assert "host-a" not in diagnostic.cause


@pytest.mark.parametrize(("facts", "allowed"), [(SMALL, ()), ({}, ("z",))])
def test_cordon_is_not_blamed_if_lifting_it_would_not_help(facts, allowed):
    diagnostic = diagnose({"a": facts}, cordoned="a", allowed=allowed, absent={"z": "mini"})
    assert "cordon" not in diagnostic.cause + diagnostic.remedy
    assert "node on mini" in diagnostic.advice


def test_every_needed_step_is_given():
    diagnostic = diagnose({"a": {"max_memory_bytes": 100 * MIB}}, cordoned="a")
    assert diagnostic.command == "exo node uncordon host-a"
    assert diagnostic.advice.endswith("exo node restart node/host-a --max-memory 8192MiB")


def test_steps_that_exceed_a_line_are_counted():
    limit = MemoryLimit(node_id="a", limit_bytes=MIB, size_bytes=8192 * MIB)
    diagnostic = diagnose({"a": {"max_memory_bytes": 100 * MIB}}, cordoned="a", limits=(limit,))
    assert (diagnostic.command, diagnostic.advice) == ("exo node uncordon host-a", "step 1 of 3")


def test_learned_limit_is_named():
    limit = MemoryLimit(node_id="a", limit_bytes=MIB, size_bytes=8192 * MIB)
    assert diagnose({"a": {}}, limits=(limit,)).command == "exo node uncordon host-a --reset-limits"


def test_deleting_a_model_is_the_last_resort():
    others = [make_instance("big", "a", make_card("other", layer_bytes=400 * MIB, bits=4)), make_instance("small", "a")]
    assert diagnose({"a": {}}, others=others).command == "exo delete big"
    assert diagnose({"a": {}, "b": {}}, others=others, cordoned="b").remedy == "exo node uncordon host-b"
    diagnostic = diagnose({"a": {}}, others=others, absent={"z": "mini"})
    assert diagnostic.command == "exo node restart node/mini"
    assert "exo delete" not in diagnostic.remedy
    assert "other holds the memory" in diagnostic.cause


def test_another_replica_of_the_model_is_not_to_be_deleted():
    assert "exo delete" not in diagnose({"a": {}}, others=[make_instance("twin", "a", CARD)]).remedy


def test_limit_is_lifted_where_the_restart_interrupts_no_model():
    limited = {"max_memory_bytes": 700 * MIB}
    diagnostic = diagnose({"a": limited, "b": limited}, others=[make_instance("small", "a")])
    assert diagnostic.command.startswith("exo node restart node/host-b ")


@pytest.mark.parametrize(
    ("constraint", "reset"), [({"allowed": ("z",)}, "--nodes ''"), ({"min_nodes": 2}, "--min-nodes 1")]
)
def test_constrained_model_is_placed_without_its_constraint(constraint, reset):
    assert diagnose({"a": {}}, **constraint).command == f"exo place wanted --context 512 {reset}"


def test_former_node_that_became_a_client_is_named():
    diagnostic = diagnose({"z": {"is_client": True, "backends": ()}})
    assert (diagnostic.command, diagnostic.advice) == ("exo node restart node/host-z --no-client", "on host-z")


def test_remedy_keeps_the_other_options():
    command = diagnose({"a": {}}, allowed=("z",), pin=True, strategy="auto").command
    assert command == "exo place wanted --context 512 --pin --nodes ''"
