"""Dropping the oldest turns of a conversation that outgrows the context."""

from itertools import pairwise

import pytest

from exo_cli.engine.core.chunks import Finish, Usage
from exo_cli.engine.core.runners import RunnerReady
from exo_cli.engine.core.scheduler.truncation import drop_messages, find_cut_points
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.rpc.handlers.context_fit import fit_conversation
from exo_cli.engine.rpc.handlers.generate import GenerationHandlers
from exo_cli.engine.rpc.server import discard_event
from tests.engine.rpc.handlers.test_generate import FakeNode

SYSTEM = ChatMessage(role="system", content="Be brief.")


def say(role, label="", words=20, **fields):
    return ChatMessage(role=role, content=f"{label}{' abc' * words}", **fields)


def exchange(label):
    calls = tuple(ToolCall(id=f"{label}.{index}", name="f", arguments="{}") for index in range(2))
    return [say("assistant", label, calls=calls), *(say("tool", call_id=call.id) for call in calls)]


async def count_words(request):
    return sum(len(message.content.split()) for message in request.messages)


async def fit(messages, context_tokens=1000):
    return list((await fit_conversation(ChatParams(messages=tuple(messages)), context_tokens, count_words)).messages)


@pytest.mark.parametrize("uses_tools", [False, True])
async def test_a_growing_session_fits_and_mostly_keeps_its_prefix(uses_tools):
    history, prompts = [SYSTEM, say("user", "task")], []
    for turn in range(80):
        history += exchange(turn) if uses_tools else [say("assistant", turn), say("user", turn)]
        prompts.append(prompt := await fit(history))
        assert (prompt[0], prompt[1].role, prompt[2:]) == (SYSTEM, "user", history[2 - len(prompt) :])
        assert prompt[1] == history[1] or not uses_tools, "an agent keeps its task"
        assert prompt == history or 500 < await count_words(ChatParams(messages=tuple(prompt))) <= 875
    assert sum(later[: len(earlier)] != earlier for earlier, later in pairwise(prompts)) <= 20


def test_no_cut_separates_a_call_from_its_result():
    call, first, second = exchange("a")
    messages = [say("user"), call, first, say("user"), second, *exchange("b"), say("assistant"), say("user")]
    assert find_cut_points(messages, step_bytes=1) == [0, 5, 9]
    assert drop_messages(messages, 5) == (messages[3], *messages[5:])


async def test_long_answers_get_more_room_but_keep_the_previous_turn():
    history = [say("user")]
    for turn in range(12):
        history += [say("assistant", turn, words=240), say("user", turn)]
        assert await count_words(ChatParams(messages=tuple(await fit(history)))) <= 1000 - 2 * 240
    history += [say("assistant", words=500), say("user", "go on")]
    assert await fit(history) == history[-3:]


async def test_nothing_is_dropped_in_vain():
    turns = [say("user"), say("assistant"), say("user")]
    assert await fit(large := [say("system", words=900), *turns]) == large
    assert await fit(too_large := [*turns, say("assistant"), say("user", words=1000)]) == too_large


async def test_the_node_counts_drops_and_reports():
    class CountingNode(FakeNode):
        async def read_frames(self, *_, **__):
            usage = Usage(prompt_tokens=await count_words(self.params))
            yield Finish(task_id="t", sequence=0, reason="stop", usage=usage)

    node = CountingNode(RunnerReady())
    words = node.state.instances["i"].context_tokens // 2
    messages = [say(role, words=words).model_dump() for role in ("user", "assistant", "user")]
    for truncate, dropped, sent in ((True, 2, 1), (False, None, 3)):
        reply = await GenerationHandlers(node).chat({"messages": messages, "truncate": truncate}, discard_event)
        assert (reply["item"].get("dropped_messages"), len(node.params.messages)) == (dropped, sent)
        assert not node.params.count_only
