"""Failover of chat requests when their instance is deleted or cannot serve them."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.cache_misses import CacheMiss
from exo_cli.engine.core.chunks import CallChunk, Finish, GeneratedToken, TokenChunk, Usage
from exo_cli.engine.core.declaration import PendingReason
from exo_cli.engine.core.errors import BadStateError, NotFoundError, UnavailableError, UsageError
from exo_cli.engine.core.events import DeleteReason, InstanceCreated, InstanceDeleted, RunnerStatusUpdated
from exo_cli.engine.core.prompt_checksums import checksum_prompt
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.runners import RunnerReady
from exo_cli.engine.core.scheduler.request_migration import Abort
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.rpc.handlers.generate import GenerationHandlers
from exo_cli.engine.rpc.handlers.router import RequestRouter, Route
from exo_cli.engine.rpc.server import discard_event
from tests.support.builders import (
    RoutingNode,
    make_card,
    make_instance,
    make_master_replica,
    make_node_facts,
    make_record,
    make_state,
)
from tests.support.reconciling import lose

CHAT_PARAMS = {"model": "tiny", "messages": [{"role": "user", "content": "hi"}]}
DELETED = Finish(task_id="t", sequence=9, reason="error", error="instance i was deleted", code="instance_deleted")
CONTEXT_OVERFLOW = Finish(task_id="t", sequence=0, reason="error", error="too long", code="context_overflow")
UNSUPPORTED = Finish(task_id="t", sequence=0, reason="error", error="no penalty with a schema", code="unsupported")
SUCCESS = Finish(task_id="t", sequence=9, reason="stop")
AUTOMATIC_DELETE_REASONS = [DeleteReason.IDLE, DeleteReason.EVICTED]


async def no_warning(_card):
    return None


class FakeNode(RoutingNode):
    """A node with one instance that applies one queued event per `wait_changed` call."""

    node_id, store = "a", SimpleNamespace(names=set, presets={}, check_import=no_warning)

    def __init__(self, status, *events, streams=()):
        self.state = make_state(nodes="a", instances=[make_instance("i", ("a",))], runners={"i-0": status})
        self.replica = make_master_replica()
        self.requests, self.abandoned, self.list_conditions = self, [], list
        self._events, self._streams, self.admitted = list(events), list(streams), []

    async def wait_changed(self, _seconds):
        await trio.lowlevel.checkpoint_if_cancelled()
        apply(self.state, make_record(self._events.pop(0), self.state.index + 1))

    async def admit(self, _task_id, instance_id, params, _client, migration, _load_seconds, previous_turn, _routing):
        self.params, self.migration, self.previous_turn = params, migration, previous_turn
        self.admitted.append(instance_id)

    def abandon(self, task_id, _address):
        self.abandoned.append(task_id)

    async def read_frames(self, _task_id, _address, **_):
        for frame in self._streams.pop(0):
            yield frame


async def run_chat(node):
    event_types = []

    async def emit(event):
        event_types.append(event["type"])

    try:
        await GenerationHandlers(node).chat(CHAT_PARAMS, emit)
    except (BadStateError, NotFoundError, UsageError) as error:
        return event_types, error.code
    return event_types, None


@pytest.mark.parametrize("reason", [reason for reason in DeleteReason if reason is not DeleteReason.NODE_LOST])
async def test_waiting_request_distinguishes_user_deletion_from_unload(reason):
    """Clients may place a model again after `no_instance`, but not after `instance_deleted`."""
    node = FakeNode("Loading", InstanceDeleted(instance_id="i", reason=reason))
    by_user = {DeleteReason.REQUESTED, DeleteReason.DRAINED, DeleteReason.STOPPED}
    code = "instance_deleted" if reason in by_user else "no_instance"
    assert await run_chat(node) == (["waiting"], "not_ready" if reason is DeleteReason.FAILED else code)


@pytest.mark.parametrize("reason", AUTOMATIC_DELETE_REASONS)
async def test_unload_racing_with_request_reports_no_instance(reason):
    node = FakeNode("Ready", InstanceDeleted(instance_id="i", reason=reason), streams=[[DELETED]])
    assert await run_chat(node) == (["started"], "no_instance")


async def test_request_fails_over_to_another_instance():
    deletion = InstanceDeleted(instance_id="i", reason=DeleteReason.IDLE)
    node = FakeNode("Ready", deletion, streams=[[DELETED], [SUCCESS]])
    apply(node.state, make_record(InstanceCreated(instance=make_instance("j", ("a",), make_card())), 200))
    node.state.runners["j-0"] = make_state(runners={"j-0": "Ready"}).runners["j-0"]
    assert await run_chat(node) == (["started", "started"], None)
    assert node.admitted == ["i", "j"]


@pytest.mark.parametrize(
    ("limit", "memory_mib", "hint"),
    [
        (100_000, 8192, "exo place tiny --context 32768"),
        (100_000, 450, "exo delete i && exo place tiny --context"),
        (100_000, 100, "a longer context does not fit"),
        (512, 8192, "maximum context"),
    ],
)
async def test_context_overflow_suggests_a_longer_context_that_fits(limit, memory_mib, hint):
    node = FakeNode("Ready", streams=[[CONTEXT_OVERFLOW]])
    node.state.nodes = make_state(nodes={"a": make_node_facts(memory_bytes=memory_mib << 20)}).nodes
    node.state.instances["i"] = make_instance("i", ("a",), make_card(context_length=limit))
    with pytest.raises(UsageError) as raised:
        await GenerationHandlers(node).chat(CHAT_PARAMS, discard_event)
    assert hint in raised.value.hints[0]


@pytest.mark.parametrize(("context_tokens", "error_code"), [(513, None), (512, "context_overflow")])
async def test_context_overflow_retries_on_instance_with_larger_context(context_tokens, error_code):
    node = FakeNode("Ready", streams=[[CONTEXT_OVERFLOW], [SUCCESS]])
    other = make_instance("j", ("a",), context_tokens=context_tokens)
    apply(node.state, make_record(InstanceCreated(instance=other), 200))
    node.state.runners["j-0"] = make_state(runners={"j-0": "Ready"}).runners["j-0"]
    assert (await run_chat(node))[1] == error_code
    assert node.admitted == (["i"] if error_code else ["i", "j"])


@pytest.mark.parametrize(
    ("reason", "frames"),
    [
        (DeleteReason.REQUESTED, [DELETED]),
        (DeleteReason.NODE_LOST, [TokenChunk(task_id="t", sequence=0, text="so"), DELETED]),
    ],
)
async def test_request_is_not_retried_after_user_deletion_or_output_without_checkpoint(reason, frames):
    node = FakeNode("Ready", InstanceDeleted(instance_id="i", reason=reason), streams=[frames])
    assert (await run_chat(node))[1] == "instance_deleted"


async def test_unsupported_feature_suggests_another_engine():
    async def emit(_event):
        pass

    with pytest.raises(BadStateError) as caught:
        await GenerationHandlers(FakeNode("Ready", streams=[[UNSUPPORTED]])).chat(CHAT_PARAMS, emit)
    assert caught.value.hints == (f"exo place {make_card().model_id} --engine mlx",)


CRASHED = Finish(task_id="t", sequence=9, reason="error", error="killed", code="runner_failed")
RESTARTED = RunnerStatusUpdated(runner_id="i-0", runner_status=RunnerReady(), attempt=2)


def make_chunk(text, *token_ids):
    return TokenChunk(task_id="t", sequence=0, text=text, generated=tuple(map(GeneratedToken, token_ids)))


CALL = CallChunk(task_id="t", sequence=0, call=ToolCall(id="c", name="go", arguments="{}"))
REASONING = TokenChunk(task_id="t", sequence=0, text="Hm.", kind="reasoning")
CUT = {"reason": "length", "usage": Usage(tokens=3)}
PREFILL = {"messages": [*CHAT_PARAMS["messages"], {"role": "assistant", "content": "Hello."}]}


@pytest.mark.parametrize(
    ("params", "frames", "finish", "warning"),
    [
        ({}, [], {}, "the model gave no answer"),
        ({}, [REASONING, make_chunk(" \n")], {}, "the model gave no answer"),
        ({}, [], {"usage": Usage(warning="it looped")}, "the model gave no answer; it looped"),
        ({"sampling": {"max_tokens": 9}}, [REASONING], CUT, "the model gave no answer"),
        ({"sampling": {"max_tokens": 3}}, [REASONING], CUT, None),
        ({"stop": ["x"]}, [], {"stopped_by": "x"}, None),
        ({}, [make_chunk("so")], {}, None),
        ({}, [CALL], {}, None),
        ({"raw": True}, [], {}, None),
        ({"count_only": True}, [], {}, None),
        (PREFILL, [], {}, None),
    ],
)
async def test_reply_without_text_or_call_is_flagged(params, frames, finish, warning):
    node = FakeNode("Ready", streams=[[*frames, SUCCESS.model_copy(update=finish)]])
    item = (await GenerationHandlers(node).chat(CHAT_PARAMS | params, discard_event))["item"]
    assert (item["usage"].get("warning"), item.get("is_empty", False)) == (warning, bool(warning))


@pytest.mark.parametrize(
    ("replay", "code"), [("so much", None), ("no more", "migration_failed"), ("s", "migration_failed")]
)
async def test_resumed_output_must_start_with_what_the_client_has(replay, code):
    node = FakeNode("Ready", RESTARTED, streams=[[make_chunk("so", 7), CRASHED], [make_chunk(replay), SUCCESS]])
    assert await run_chat(node) == (["started", "chunk", "waiting", "started"] + ([] if code else ["chunk"]), code)
    assert node.params.checkpoint.tokens == (GeneratedToken(7),)
    assert (node.migration.instance_id, node.migration.cause, node.migration.tokens) == ("i", "runner_failed", 1)


@pytest.mark.parametrize(("output", "code"), [([], None), ([make_chunk("so")], "runner_failed")])
async def test_plugin_engine_is_retried_only_before_its_first_output(output, code):
    node = FakeNode("Ready", RESTARTED, streams=[[*output, CRASHED], [make_chunk("so"), SUCCESS]])
    node.state.instances["i"] = make_instance("i", ("a",), engine="plugin")
    events, error_code = await run_chat(node)
    assert (events.count("chunk"), error_code) == (1, code)
    assert node.params == ChatParams(messages=CHAT_PARAMS["messages"], client_id=node.params.client_id)


async def test_refused_attempt_does_not_hide_the_lost_node(monkeypatch):
    """A restarted node's instance may still look ready, so the request tries it before it gives up."""
    lost, refused = (
        Finish(task_id="t", sequence=0, reason="error", error=c, code=c) for c in ("node_lost", "not_ready")
    )
    node = FakeNode("Ready", streams=[[lost], [refused]])
    outcomes = [Route(node.state.instances["i"], None), Abort("needs more memory")]

    async def reroute(*_):
        return outcomes.pop(0)

    monkeypatch.setattr(RequestRouter, "reroute", reroute)
    with pytest.raises(BadStateError, match="node_lost\nnot resumed: needs more memory") as raised:
        await GenerationHandlers(node).chat(CHAT_PARAMS, discard_event)
    assert (raised.value.code, node.admitted) == ("node_lost", ["i", "i"])


async def test_deferred_download_suggests_starting_it():
    node = FakeNode("Ready", streams=[])
    lose(node.state, node.state.instances["i"], PendingReason.DOWNLOAD_DEFERRED)
    with pytest.raises(UnavailableError) as raised:
        await GenerationHandlers(node).chat(CHAT_PARAMS, discard_event)
    assert raised.value.hints[0].startswith("exo runners restart i ")


async def test_unusable_template_fails_once_and_suggests_an_instruct_model():
    failure = Finish(task_id="t", sequence=0, reason="error", error="no chat template", code="bad_template")
    node = FakeNode("Ready", streams=[[failure]])
    with pytest.raises(UsageError, match="tiny: no chat template") as raised:
        await GenerationHandlers(node).chat(CHAT_PARAMS, discard_event)
    assert (node.admitted, "instruct" in raised.value.hints[0]) == (["i"], True)


async def test_follow_up_is_admitted_with_its_previous_turn_and_returns_its_miss():
    miss = CacheMiss(cause="evicted", lost_tokens=100, previous_task_id="t")
    finish = SUCCESS.model_copy(update={"prompt_checksums": checksum_prompt("hi"), "cache_miss": miss})
    handlers = GenerationHandlers(node := FakeNode("Ready", streams=[[finish]] * 3))
    await handlers.chat(CHAT_PARAMS, discard_event)
    assert node.previous_turn is None
    messages = [*CHAT_PARAMS["messages"], {"role": "assistant", "content": "a"}, {"role": "user", "content": "b"}]
    await handlers.chat(CHAT_PARAMS | {"messages": messages, "count_only": True}, discard_event)
    assert node.previous_turn is None
    result = await handlers.chat(CHAT_PARAMS | {"messages": messages}, discard_event)
    assert (node.previous_turn.task_id, result["item"]["cache_miss"]) == ("t", miss.model_dump())
