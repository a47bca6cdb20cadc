"""Chats whose instance goes while they wait for it, or in the moment in which they begin."""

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
LACKING = Finish(task_id="t", sequence=0, reason="error", error="no penalty beside a schema", code="unsupported")
WELL = Finish(task_id="t", sequence=9, reason="stop")
UNASKED = [DeleteReason.IDLE, DeleteReason.EVICTED, DeleteReason.NODE_LOST]


class Node:
    """A node of one model. It hears of the events to come one at a time, each when something waits for a change."""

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

    async def read(self, _task_id, _address, **_):
        for frame in self._streams.pop(0):
            yield frame


async def chat(node):
    told = []

    async def tell(event):
        told.append(event["type"])

    try:
        await GenerationHandlers(node).chat(ASKED, tell)
    except (BadStateError, NotFoundError, UsageError) as error:
        return told, error.code
    return told, None


@pytest.mark.parametrize("reason", DeleteReason)
async def test_who_waits_is_told_whether_somebody_deleted_it(reason):
    """What went by itself is not placed any more, which the one who asks can mend; what was deleted stays deleted."""
    node = Node("Loading", InstanceDeleted(instance_id="i", reason=reason))
    code = "instance_deleted" if reason is DeleteReason.REQUESTED else "no_instance"
    assert await chat(node) == (["waiting"], code)


@pytest.mark.parametrize("reason", UNASKED)
async def test_what_is_unloaded_in_the_moment_a_chat_begins_is_as_if_it_had_been_before(reason):
    node = Node("Ready", InstanceDeleted(instance_id="i", reason=reason), streams=[[GONE]])
    assert await chat(node) == (["started"], "no_instance")


async def test_another_instance_answers_in_its_place():
    gone = InstanceDeleted(instance_id="i", reason=DeleteReason.IDLE)
    node = Node("Ready", gone, streams=[[GONE], [WELL]])
    apply(node.state, a_record(InstanceCreated(instance=an_instance("j", ("a",), a_card())), 200))
    node.state.runners["j-0"] = a_state(runners={"j-0": "Ready"}).runners["j-0"]
    assert await chat(node) == (["started", "started"], None)
    assert node.admitted == ["i", "j"]


@pytest.mark.parametrize(("context_tokens", "end"), [(513, None), (512, "context_overflow")])
async def test_a_prompt_that_is_too_long_for_one_instance_goes_to_a_larger_one(context_tokens, end):
    node = Node("Ready", streams=[[TOO_LONG], [WELL]])
    other = an_instance("j", ("a",), context_tokens=context_tokens)
    apply(node.state, a_record(InstanceCreated(instance=other), 200))
    node.state.runners["j-0"] = a_state(runners={"j-0": "Ready"}).runners["j-0"]
    assert (await chat(node))[1] == end
    assert node.admitted == (["i"] if end else ["i", "j"])


@pytest.mark.parametrize(
    ("reason", "frames"),
    [
        (DeleteReason.REQUESTED, [GONE]),
        (DeleteReason.NODE_LOST, [TokenChunk(task_id="t", sequence=0, text="so"), GONE]),
    ],
)
async def test_what_somebody_deleted_or_has_answered_already_ends_with_it(reason, frames):
    node = Node("Ready", InstanceDeleted(instance_id="i", reason=reason), streams=[frames])
    assert (await chat(node))[1] == "instance_deleted"


async def test_what_an_engine_lacks_is_had_from_another():
    async def tell(_event):
        pass

    with pytest.raises(BadStateError) as lacking:
        await GenerationHandlers(Node("Ready", streams=[[LACKING]])).chat(ASKED, tell)
    first, second = lacking.value.hints
    assert first == f"exo place {a_card().model_id} --engine mlx"
    assert second.startswith("exo delete i ")
