"""The request manager: stream retention, remote readers and cancellation."""

from contextlib import aclosing

import pytest
import trio

from exo_cli.engine.core.cache_misses import PreviousTurn
from exo_cli.engine.core.chunks import Usage
from exo_cli.engine.core.consensus.effects import TaskCancelled
from exo_cli.engine.core.errors import FailedError, UnavailableError
from exo_cli.engine.core.prompt_checksums import checksum_prompt
from exo_cli.engine.core.protocol.messages import Ack, AdmitTask, ErrorResponse, PollRequest, StartGeneration
from exo_cli.engine.core.scrubbing import OMITTED
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.dataplane.requests import RequestManager
from exo_cli.engine.dataplane.streams import (
    CANCEL_GRACE_SECONDS,
    MAX_BUFFERED_BYTES,
    MAX_DELIVERED_STREAMS,
    MAX_JSON_BYTES_PER_CHAR,
    READER_TIMEOUT_SECONDS,
    RETENTION_SECONDS,
    StreamRegistry,
)
from exo_cli.engine.runner.protocol import Done
from tests.support.builders import make_instance, make_state, make_task


async def test_slow_reader_receives_all_frames_after_retention_expires():
    manager = RequestManager("a", submit_input=None, send_request=None, state=None, nursery=None)
    stream = manager.streams.open("t", "i")
    stream.put_text("so")
    reader = manager.read_frames("t", None)
    frames = [await anext(reader)]
    stream.put_text("much")
    stream.finish(trio.current_time(), "stop")
    manager.streams.remove_expired(trio.current_time() + 2 * RETENTION_SECONDS)
    frames += [frame async for frame in reader]
    assert [frame.type for frame in frames] == ["TokenChunk", "TokenChunk", "Finish"]


def test_only_the_newest_delivered_streams_are_kept():
    registry, task_ids = StreamRegistry(), [f"t{index}" for index in range(MAX_DELIVERED_STREAMS + 2)]
    registry.open("unread", "i").finish(0.0, "stop")
    for task_id in task_ids:
        stream = registry.open(task_id, "i")
        stream.finish(1.0, "stop")
        stream.read_nowait(-1)
    registry.remove_expired(2.0)
    assert [task_id for task_id in ["unread", *task_ids] if registry.find(task_id) is None] == task_ids[:2]


async def test_logged_error_has_only_known_phrases(caplog):
    manager = RequestManager("a", submit_input=None, send_request=None, state=None, nursery=None)
    done = Done(task_id="t", reason="error", error="ValueError: zebra CUDA error", code="generation_failed")
    with caplog.at_level("INFO"):
        await manager.handle_done(done, rank=0)
    assert caplog.messages == [f"request t failed (generation_failed): ValueError ... CUDA error ... {OMITTED}"]


class NodePair:
    """Two request managers: `server` produces a stream that `client` reads."""

    def __init__(self, nursery):
        self.server = RequestManager(
            "a", submit_input=self.submit_input, send_request=None, state=None, nursery=nursery
        )
        self.client = RequestManager(
            "b", submit_input=None, send_request=self.send_request, state=None, nursery=nursery
        )
        self.stream, self.is_reachable, self.n_polls = self.server.streams.open("t", "i"), True, 0
        self.stream.polled_at = trio.current_time()

    async def submit_input(self, _event):
        raise AssertionError("unexpected cancellation")

    async def send_request(self, _address, message, _seconds):
        assert isinstance(message, PollRequest)
        self.n_polls += 1
        if not self.is_reachable:
            raise trio.BrokenResourceError
        return await self.server.handle_peer_request(message)

    def read(self):
        return self.client.read_frames("t", "far")


async def test_paused_remote_reader_receives_remaining_frames(autojump_clock, nursery):
    nodes = NodePair(nursery)
    nodes.stream.put_text("so")
    async with aclosing(nodes.read()) as reader:
        frames = [await anext(reader)]
        for word in ("much", " more"):
            nodes.stream.put_text(word)
            await trio.sleep(2 * READER_TIMEOUT_SECONDS)
            assert nodes.server.streams.abandoned_ids(trio.current_time()) == []
        nodes.stream.finish(trio.current_time(), "stop")
        await trio.sleep(2 * RETENTION_SECONDS)
        nodes.server.streams.remove_expired(trio.current_time())
        frames += [frame async for frame in reader]
    assert "".join(frame.text for frame in frames[:-1]) == "somuch more"
    assert frames[-1].type == "Finish"


async def test_cancelled_stream_finishes_after_grace_period_without_runner(autojump_clock, nursery):
    inputs = []

    async def submit_input(replica_input):
        inputs.append(replica_input)

    manager = RequestManager("a", submit_input=submit_input, send_request=None, state=None, nursery=nursery)
    stream = manager.streams.open("t", "i")
    manager._tasks["t"] = make_task("t", "i")
    stream.count_tokens(3, trio.current_time())
    await manager.cancel("t")
    await manager.clean_up()
    assert stream.is_open, "the runner may still report its usage"
    await trio.sleep(CANCEL_GRACE_SECONDS + 0.1)
    await manager.clean_up()
    (finish,) = stream.read_nowait(-1)
    assert (finish.reason, finish.usage.tokens) == ("cancelled", 3)
    assert [task.task_id for task, _ in manager.running] == ["t"], "the task is still running"
    assert inputs == [TaskCancelled("t")]


async def test_peer_loss_is_raised_after_buffered_frames(autojump_clock, nursery):
    nodes = NodePair(nursery)
    nodes.stream.put_text("so")
    async with aclosing(nodes.read()) as reader:
        assert (await anext(reader)).text == "so"
        nodes.is_reachable = False
        with pytest.raises(UnavailableError, match="cannot be reached"):
            await anext(reader)


async def test_polling_stops_when_reader_closes(autojump_clock, nursery):
    nodes = NodePair(nursery)
    nodes.stream.put_text("so")
    async with aclosing(nodes.read()) as reader:
        await anext(reader)
    n_polls = nodes.n_polls
    await trio.sleep(2 * READER_TIMEOUT_SECONDS)
    assert nodes.n_polls == n_polls
    assert nodes.server.streams.abandoned_ids(trio.current_time()) == ["t"]


async def test_remote_stream_buffer_is_bounded(autojump_clock, nursery):
    nodes = NodePair(nursery)
    nodes.stream.put_text("x" * (MAX_BUFFERED_BYTES // MAX_JSON_BYTES_PER_CHAR + 1))
    async with aclosing(nodes.read()) as reader:
        await anext(reader)
        with pytest.raises(FailedError, match="stream buffer overflow"):
            await anext(reader)


@pytest.mark.parametrize(
    ("response", "errors"),
    [
        (Ack(), []),
        (trio.TooSlowError(), ["node b cannot be reached, while prefilling"]),
        (ErrorResponse(code="other_cluster", reason="no"), ["node b rejected the request: no, while prefilling"]),
    ],
)
async def test_task_fails_unless_worker_rank_acknowledges(response, errors):
    async def send_request(_address, _message, _seconds):
        if isinstance(response, Exception):
            raise response
        return response

    manager = RequestManager(
        "a", submit_input=None, send_request=send_request, state=lambda: make_state(nodes="ab"), nursery=None
    )
    stream = manager.streams.open("t", "i")
    assert await manager.notify_worker_ranks(make_task(), make_instance(node_ids="ab")) is (not errors)
    assert [frame.error for frame in stream.read_nowait(-1)] == errors


@pytest.mark.parametrize(
    ("code", "status"), [(None, "Cancelled"), ("node_lost", "Failed"), ("runner_failed", "Failed")]
)
async def test_only_a_client_cancellation_is_logged_as_one(code, status):
    """A runner also cancels its tasks when it is stopped, or when their reader's node is lost."""
    inputs, state = [], make_state(instances=[make_instance()], runners={"i-0": "Ready"})

    async def submit_input(item):
        inputs.append(item)

    manager = RequestManager("a", submit_input, None, lambda: state, None)
    stream = await manager.admit("t", "i", ChatParams(messages=[{"role": "user", "content": "hi"}]), None)
    if code is None:
        await manager.cancel("t")
    elif code == "node_lost":
        stream.polled_at = trio.current_time() - 2 * READER_TIMEOUT_SECONDS
        await manager.clean_up()
    await manager.handle_done(Done(task_id="t", reason="cancelled"), 0)
    assert (stream.read_nowait(-1)[-1].code, inputs[-1].task.task_status) == (code, status)


@pytest.mark.parametrize("rank", [0, 1])
async def test_admission_that_arrives_over_several_links_runs_once(rank):
    inputs, state = [], make_state(instances=[make_instance()], runners={"i-0": "Ready"})

    async def submit_input(item):
        inputs.append(type(item).__name__)

    manager, ids = RequestManager("a", submit_input, None, lambda: state, None), {"task_id": "t", "instance_id": "i"}
    params = ChatParams(messages=[{"role": "user", "content": "hi"}])
    message = AdmitTask(**ids) if rank else StartGeneration(**ids, params=params)
    responses = [await manager.handle_peer_request(message) for _ in range(2)]
    await manager.handle_done(Done(task_id="t", reason="stop"), rank)
    manager.streams.close("t")
    responses.append(await manager.handle_peer_request(message))
    assert (responses, inputs) == ([Ack()] * 3, ["TaskAdmitted", "TaskEnded"])


async def test_cache_miss_of_a_forwarded_request_is_logged_and_returned():
    inputs, state = [], make_state(instances=[make_instance()], runners={"i-0": "Ready"})

    async def submit_input(item):
        inputs.append(item)

    manager, checksums = RequestManager("a", submit_input, None, lambda: state, None), checksum_prompt("x" * 3600)
    params = ChatParams(messages=[{"role": "user", "content": "hi"}])
    previous = PreviousTurn(task_id="t-0", prompt_tokens=900, checksums=checksums, runner_change="reloaded")
    await manager.handle_peer_request(
        StartGeneration(task_id="t", instance_id="i", params=params, previous_turn=previous)
    )
    usage = Usage(prompt_tokens=900, first_token_seconds=1, seconds=1)
    await manager.handle_done(Done(task_id="t", reason="stop", usage=usage, prompt_checksums=checksums), 0)
    [finish] = manager.streams.find("t").read_nowait(-1)
    assert (finish.cache_miss.cause, finish.prompt_checksums) == ("reloaded", checksums)
    assert inputs[-1].task.timing.cache_miss == finish.cache_miss
    assert "checksums" not in inputs[-1].task.model_dump_json()
