"""`exo place` on a declared model of the catalog, whose name stands for two formats."""

import pytest
import trio

from exo_cli.engine.core.events import DeleteReason, InstanceDeleted, RunnerStatusUpdated
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from tests.support.builders import make_record, make_status
from tests.support.households import make_household, make_mac
from tests.support.reconciling import declared_specs, run_reconciler
from tests.support.stand_in_node import StandInNode

MODEL = "qwen3-4b"


def make_node():
    return StandInNode(make_household(make_mac("a", 32)))


def settle(node, failing_engine=None):
    """Run the rollout, in which one engine may fail to load. Return the engines of the instances."""
    for _ in range(6):
        run_reconciler(node.state)
        for instance in list(node.state.instances.values()):
            status = make_status("Ready")
            if instance.engine == failing_engine:
                status = make_status("Failed", error_message="no", is_permanent=True)
            event = RunnerStatusUpdated(runner_id=instance.runner_ids[0], runner_status=status)
            if instance.is_terminating:
                event = InstanceDeleted(instance_id=instance.instance_id, reason=DeleteReason.DRAINED)
            apply(node.state, make_record(event, node.state.index + 1))
    return [instance.engine for instance in node.state.instances.values()]


@pytest.mark.parametrize("is_loaded", [True, False])
def test_other_engine_replaces_the_format_and_keeps_the_options(is_loaded):
    node = make_node()
    node.place(MODEL, engine="mlx", context_tokens=1024)
    settle(node)
    if not is_loaded:
        trio.run(InstanceHandlers(node).delete, {"instance_id": MODEL, "unload": True}, None)
    node.place(MODEL, engine="llamacpp")
    assert settle(node) == ["llamacpp"]
    node.place(MODEL, pin=True)
    [spec] = declared_specs(node.state).values()
    assert (spec.engine, spec.context_tokens, spec.pin) == ("llamacpp", 1024, True)


def test_old_format_stays_if_the_new_one_cannot_load():
    node = make_node()
    node.place(MODEL, engine="mlx", context_tokens=1024)
    settle(node)
    node.place(MODEL, engine="llamacpp")
    assert "mlx" in settle(node, failing_engine="llamacpp")


def test_default_from_the_config_does_not_change_a_declared_option():
    node = make_node()
    node.place(MODEL, context_tokens=2048, defaults=["context_tokens"])
    node.place(MODEL, context_tokens=1024, pin=True, defaults=["context_tokens"])
    [spec] = declared_specs(node.state).values()
    assert (spec.context_tokens, spec.pin) == (2048, True)


def test_edit_that_needs_another_models_memory_evicts_it():
    node = make_node()
    node.place("qwen3-30b-a3b", context_tokens=512)
    node.place(MODEL, context_tokens=512)
    settle(node)
    item = node.place(MODEL, context_tokens=40_960, evict=True)["item"]
    assert (item["changed"], item["context_tokens"], len(item["evicted"])) == ("created", 40_960, 1)
    assert [instance.context_tokens for instance in node.state.instances.values()] == [40_960]
    assert len(declared_specs(node.state)) == 2
