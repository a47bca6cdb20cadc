"""A silent request says why it waits, avoids impaired instances, and does not wait on a stale state."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.chunks import PrefillProgress, ProgressChunk
from exo_cli.engine.core.consensus.failure_detector import FailureDetector
from exo_cli.engine.core.errors import UnavailableError
from exo_cli.engine.core.health import Condition, ConditionKind
from exo_cli.engine.core.tasks import Routing
from exo_cli.engine.rpc.handlers.generate import GenerationHandlers
from exo_cli.engine.rpc.server import discard_event
from tests.engine.rpc.handlers import test_generate
from tests.engine.rpc.handlers.test_generate import SUCCESS, make_chunk
from tests.engine.rpc.handlers.test_router import start_tasks
from tests.support.builders import make_instance, make_state

# Resolving a model's name takes a thread, during which the mock clock would jump.
CHAT_PARAMS = {"messages": [{"role": "user", "content": "hi"}]}
PREFILL = ProgressChunk(task_id="t", sequence=0, progress=PrefillProgress(prefilled_tokens=5, prompt_tokens=9))


def make_condition(kind, node_id="a", **fields):
    return Condition(kind=kind, node_id=node_id, observer_id=node_id, **fields)


class FakeNode(test_generate.FakeNode):
    """A node whose state never changes, and whose stream has `frames` and pauses of so many seconds."""

    def __init__(self, status, frames=(), conditions=()):
        super().__init__(status)
        self._frames, self.list_conditions, self.wait_changed = frames, lambda: conditions, trio.sleep
        self.replica.membership = FailureDetector()
        self.replica.reconciler = SimpleNamespace(local=SimpleNamespace(runners={}))

    async def read_frames(self, _task_id, _address, **_):
        for frame in (*self._frames, SUCCESS):
            if isinstance(frame, int):
                await trio.sleep(frame)
            else:
                yield frame


async def list_notices(node):
    notices = []

    async def emit(event):
        notices.extend([event["text"]] if event["type"] == "waiting" else ())

    with trio.move_on_after(70):
        await GenerationHandlers(node).chat(CHAT_PARAMS, emit)
    return notices


async def test_each_silence_is_explained(autojump_clock):
    node = FakeNode("Ready", [20, PREFILL, 20, make_chunk("so", 1), 14, make_chunk("so", 1), 15])
    assert (await list_notices(node))[:2] == ["no output from a yet (15 s)", "prefilling 5/9 tokens on a (30 s)"]
    node = FakeNode("Ready", [make_chunk("so", 1), 20, make_chunk("", 1), 20])
    assert await list_notices(node) == [
        "no further output from a (15 s)",
        "generating on a, with nothing to show yet (30 s)",
    ]


async def test_client_that_stops_reading_is_not_told_that_the_runner_is_silent(autojump_clock):
    kinds = []

    async def emit_slowly(event):
        kinds.append(event["type"])
        await trio.sleep(40)

    await GenerationHandlers(FakeNode("Ready", [make_chunk("so", 1), make_chunk("on", 1)])).chat(
        CHAT_PARAMS, emit_slowly
    )
    assert len(kinds) >= 2
    assert "waiting" not in kinds


async def test_notice_names_the_queue_and_only_the_conditions_that_matter(autojump_clock):
    conditions = [
        make_condition(ConditionKind.MEMORY_PRESSURE, "b"),
        make_condition(ConditionKind.LINK_SLOW, peer_id="b"),
        make_condition(ConditionKind.RUNNER_STALLED, subject="j-0"),
        make_condition(ConditionKind.CPU_THROTTLED),
    ]
    node = FakeNode("Ready", [20], conditions)
    start_tasks(node.state, "i", 2)
    assert await list_notices(node) == ["waiting behind 2 earlier requests on a (15 s); a has a throttled CPU"]


async def test_notice_does_not_count_the_background_requests_that_are_overtaken(autojump_clock):
    node = FakeNode("Ready", [20])
    start_tasks(node.state, "i", 3)
    for task in list(node.state.tasks.values())[1:]:
        node.state.tasks[task.task_id] = task.model_copy(update={"routing": Routing(is_background=True)})
    assert await list_notices(node) == ["waiting behind 1 earlier request on a (15 s)"]


async def test_unchanged_load_is_repeated(autojump_clock):
    first, *others = await list_notices(FakeNode("Loading"))
    assert others == [f"{first} ({seconds} s)" for seconds in (15, 30, 45, 60)]


@pytest.mark.parametrize(("status", "seconds"), [("Loading", 0), ("Ready", 15)])
async def test_disabled_node_fails_a_request_that_would_hang(autojump_clock, status, seconds):
    node = FakeNode(status, [1000], [make_condition(ConditionKind.LOG_UNWRITABLE)])
    with pytest.raises(UnavailableError, match="a cannot write its event log"):
        await GenerationHandlers(node).chat(CHAT_PARAMS, discard_event)
    assert (trio.current_time(), len(node.abandoned)) == (seconds, len(node.admitted))


async def test_router_avoids_a_stalled_replica():
    node = FakeNode("Ready", conditions=[make_condition(ConditionKind.RUNNER_STALLED, subject="i-0")])
    instances = [make_instance(name, ("a",)) for name in "ij"]
    node.state = make_state(nodes="a", instances=instances, runners={"i-0": "Ready", "j-0": "Ready"})
    await GenerationHandlers(node).chat(CHAT_PARAMS, discard_event)
    assert node.admitted == ["j"]
