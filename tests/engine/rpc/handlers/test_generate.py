"""Failover of chat requests when their instance is deleted or cannot serve them."""

from types import SimpleNamespace

import pytest

from exo_cli.engine.core.chunks import Finish, TokenChunk
from exo_cli.engine.core.errors import BadStateError, NotFoundError, UsageError
from exo_cli.engine.core.events import DeleteReason, InstanceCreated, InstanceDeleted
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.rpc.handlers.generate import GenerationHandlers
from tests.support.builders import a_card, a_record, a_state, an_instance

ASKED = {"model": "tiny", "messages": [{"role": "user", "content": "hi"}]}
GONE = Finish(task_id="t", sequence=9, reason="error", error="instance i was deleted", code="instance_deleted")
TOO_LONG = Finish(task_id="t", sequence=0, reason="error", error="too long", code="context_overflow")
LACKING = Finish(task_id="t", sequence=0, reason="error", error="no penalty with a schema", code="unsupported")
WELL = Finish(task_id="t", sequence=9, reason="stop")
UNASKED = [DeleteReason.IDLE, DeleteReason.EVICTED, DeleteReason.NODE_LOST]


class Node:
    """A node with one instance that applies one queued event per `wait_changed` call."""

    node_id, store = "a", SimpleNamespace(presets={})

    def __init__(self, status, *events, streams=()):
        self.state = a_state(nodes="a", instances=[an_instance("i", ("a",))], runners={"i-0": status})
        self.replica = SimpleNamespace(is_master=True, follower=SimpleNamespace(link=None))
        self.requests, self.abandoned = self, []
        self._events, self._streams, self.admitted = list(events), list(streams), []

    async def wait_changed(self, _seconds):
        apply(self.state, a_record(self._events.pop(0), self.state.index + 1))

    async def admit(self, _task_id, instance_id, _params, _client):
        self.admitted.append(instance_id)

    async def read_frames(self, _task_id, _address, **_):
        for frame in self._streams.pop(0):
            yield frame


async def chat(node):
    event_types = []

    async def tell(event):
        event_types.append(event["type"])

    try:
        await GenerationHandlers(node).chat(ASKED, tell)
    except (BadStateError, NotFoundError, UsageError) as error:
        return event_types, error.code
    return event_types, None


@pytest.mark.parametrize("reason", DeleteReason)
async def test_waiting_request_distinguishes_user_deletion_from_unload(reason):
    """Clients may place a model again after `no_instance`, but not after `instance_deleted`."""
    node = Node("Loading", InstanceDeleted(instance_id="i", reason=reason))
    code = "instance_deleted" if reason is DeleteReason.REQUESTED else "no_instance"
    assert await chat(node) == (["waiting"], code)


@pytest.mark.parametrize("reason", UNASKED)
async def test_unload_racing_with_request_reports_no_instance(reason):
    node = Node("Ready", InstanceDeleted(instance_id="i", reason=reason), streams=[[GONE]])
    assert await chat(node) == (["started"], "no_instance")


async def test_request_fails_over_to_another_instance():
    deletion = InstanceDeleted(instance_id="i", reason=DeleteReason.IDLE)
    node = Node("Ready", deletion, streams=[[GONE], [WELL]])
    apply(node.state, a_record(InstanceCreated(instance=an_instance("j", ("a",), a_card())), 200))
    node.state.runners["j-0"] = a_state(runners={"j-0": "Ready"}).runners["j-0"]
    assert await chat(node) == (["started", "started"], None)
    assert node.admitted == ["i", "j"]


@pytest.mark.parametrize(("context_tokens", "error_code"), [(513, None), (512, "context_overflow")])
async def test_context_overflow_retries_on_instance_with_larger_context(context_tokens, error_code):
    node = Node("Ready", streams=[[TOO_LONG], [WELL]])
    other = an_instance("j", ("a",), context_tokens=context_tokens)
    apply(node.state, a_record(InstanceCreated(instance=other), 200))
    node.state.runners["j-0"] = a_state(runners={"j-0": "Ready"}).runners["j-0"]
    assert (await chat(node))[1] == error_code
    assert node.admitted == (["i"] if error_code else ["i", "j"])


@pytest.mark.parametrize(
    ("reason", "frames"),
    [
        (DeleteReason.REQUESTED, [GONE]),
        (DeleteReason.NODE_LOST, [TokenChunk(task_id="t", sequence=0, text="so"), GONE]),
    ],
)
async def test_request_is_not_retried_after_user_deletion_or_first_token(reason, frames):
    node = Node("Ready", InstanceDeleted(instance_id="i", reason=reason), streams=[frames])
    assert (await chat(node))[1] == "instance_deleted"


async def test_unsupported_feature_suggests_another_engine():
    async def tell(_event):
        pass

    with pytest.raises(BadStateError) as caught:
        await GenerationHandlers(Node("Ready", streams=[[LACKING]])).chat(ASKED, tell)
    first, second = caught.value.hints
    assert first == f"exo place {a_card().model_id} --engine mlx"
    assert second.startswith("exo delete i ")
