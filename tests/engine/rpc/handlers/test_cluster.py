"""The `drain`, `uncordon` and `promote` methods."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.consensus.failure_detector import FailureDetector
from exo_cli.engine.core.errors import UnavailableError, WaitTimeoutError
from exo_cli.engine.core.events import InstanceCreated, InstanceDeleted, NodeCordoned, RunnerStatusUpdated
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.rpc.handlers.cluster import DrainHandlers, LeadershipHandlers
from tests.support.builders import make_instance, make_node_facts, make_record, make_state, make_status


@pytest.mark.parametrize(
    ("is_lost", "successor", "lag", "error", "message"),
    [
        (True, "b", 0, UnavailableError, "node b was lost"),
        (False, "b", 0, WaitTimeoutError, "the transfer to b remains pending"),
        (False, "", 1, WaitTimeoutError, "the transfer to b remains pending"),
        (False, "", 0, WaitTimeoutError, "node b did not take over"),
    ],
)
async def test_promote_fails_when_target_is_lost_or_times_out(autojump_clock, is_lost, successor, lag, error, message):
    """A target that cannot write its log stays alive but never sees the transfer record."""
    state = make_state(nodes={"a": make_node_facts("a"), "b": make_node_facts("b")})

    async def wait_changed(seconds):
        await trio.sleep(seconds)
        if is_lost:
            state.nodes.pop("b", None)

    async def submit(_command, _params):
        await trio.lowlevel.checkpoint()
        state.successor, state.index = successor, 5
        return SimpleNamespace(index=5 + lag)

    async def emit(_event):
        await trio.lowlevel.checkpoint()

    replica = SimpleNamespace(is_master=True, membership=FailureDetector())
    node = SimpleNamespace(node_id="a", state=state, replica=replica, wait_changed=wait_changed)
    with pytest.raises(error, match=message):
        await LeadershipHandlers(node, SimpleNamespace(submit=submit)).promote({"node_id": "b"}, emit)


async def succeed(*_):
    await trio.lowlevel.checkpoint()
    return SimpleNamespace(changed="changed")


async def test_drain_waits_for_the_runner_of_an_instance_that_is_already_deleted(autojump_clock):
    state = make_state(nodes={"a": make_node_facts("a"), "b": make_node_facts("b")})

    def log(event):
        apply(state, make_record(event, state.index + 1))

    async def wait_changed(seconds):
        await trio.sleep(seconds)
        log(RunnerStatusUpdated(runner_id="i-0", runner_status=make_status("Shutdown")))

    log(InstanceCreated(instance=make_instance("i", ("b",))))
    log(RunnerStatusUpdated(runner_id="i-0", runner_status=make_status("Ready")))
    log(InstanceDeleted(instance_id="i"))
    assert list(state.runners) == ["i-0"]
    replica = SimpleNamespace(is_master=True, membership=FailureDetector())
    node = SimpleNamespace(node_id="a", state=state, replica=replica, wait_changed=wait_changed)
    await DrainHandlers(node, SimpleNamespace(submit=succeed, wait_applied=succeed)).drain({"node_id": "b"}, succeed)
    assert not state.runners


async def test_absent_node_is_uncordoned_by_name():
    state, commands = make_state(nodes="a"), SimpleNamespace(submit=succeed, wait_applied=succeed)
    apply(state, make_record(NodeCordoned(node_id="b"), state.index + 1))
    discovery = SimpleNamespace(known_peers=SimpleNamespace(lost_names={"b": "lap"}))
    replica = SimpleNamespace(is_master=True, membership=FailureDetector())
    node = SimpleNamespace(node_id="a", state=state, replica=replica, discovery=discovery)
    reply = await DrainHandlers(node, commands).uncordon({"node_id": "lap"}, None)
    assert (reply["item"]["node_id"], reply["item"]["name"]) == ("b", "lap")
