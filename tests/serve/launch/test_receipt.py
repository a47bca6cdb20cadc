"""The summary that a launch prints on exit."""

import json
from contextlib import asynccontextmanager

import pytest

from exo_cli.api import UnavailableError, rpc
from exo_serve.generation import ChoiceResult, Generation, NodeRequest
from exo_serve.launch.receipt import Receipt

MARKER_TOKENS = 16


def say(role, name, n_tokens=100, **fields):
    """Return a message with a word on each line. The fake node takes a word for a token."""
    return {"role": role, "content": "".join(f"{name}{index}\n" for index in range(n_tokens)), **fields}


SYSTEM, QUESTION, ANSWER = say("system", "rule", 1000), say("user", "ask"), say("assistant", "answer")


class Node:
    """Logs one more of its tasks before each reply, and prefills 100 tokens per second."""

    def __init__(self, **instance):
        self.receipt = Receipt()
        self.unlogged, self.logged = [], []
        self.instance = {"instance_id": "i", "engine": "mlx", "status": "ready", **instance}
        self.n_queries = 0

    def run(self, *messages, cached_tokens=0, cause=None, finish_reason="stop", choices=({},)):
        """Count a request whose reply has 100 tokens, and whose template adds 16 to each message and to the reply."""
        prompt_tokens = sum(len(each["content"].split()) + MARKER_TOKENS for each in messages) + MARKER_TOKENS
        usage = {"prompt_tokens": prompt_tokens, "cached_tokens": cached_tokens, "tokens": 100}
        task_id = f"t-{len(self.unlogged + self.logged)}"
        request = NodeRequest(rpc.chat, [{"model": "m", "messages": messages, **choice} for choice in choices])
        generation = Generation("g", self, request)
        with self.receipt.count(generation):
            generation.task_ids.append(task_id)
            if finish_reason == "stop":
                generation.results.append(ChoiceResult(0, {"usage": usage}))
        prefill_seconds = (prompt_tokens - cached_tokens) / 100
        times = {"seconds": prefill_seconds + 10, "prefill_seconds": prefill_seconds, "decode_seconds": 10}
        miss = {"cache_miss": {"cause": cause}} if cause else {}
        task = {"task_id": task_id, "instance_id": "i", "finish_reason": finish_reason}
        self.unlogged.append({**task, **usage, **times, **miss})
        return prompt_tokens + 100

    async def summarize(self):
        await self.receipt.update(self, 1)
        return self.receipt.format_lines()

    async def call(self, request):
        if "task_ids" not in request.params:
            return {"items": [self.instance]}
        if self.unlogged:
            self.logged.append(self.unlogged.pop(0))
        return {"items": [task for task in self.logged if task["task_id"] in request.params["task_ids"]]}

    @asynccontextmanager
    async def stream(self, request):
        self.n_queries += 1

        async def answer():
            yield {"type": "chunk", "text": json.dumps({"tokens": request.params["messages"][0]["content"].split()})}

        yield answer()


class LostNode:
    async def call(self, _request):
        raise UnavailableError("the node closed the connection")


async def test_a_session_that_only_appends_has_no_miss_and_needs_no_tokenizer(autojump_clock):
    node = Node()
    assert await node.summarize() == []
    n_known = node.run(SYSTEM, QUESTION)
    node.run(SYSTEM, QUESTION, ANSWER, QUESTION, cached_tokens=n_known - 1)
    assert await node.summarize() == [
        "exo: 2 requests took 32.8 s (prefill 12.8 s, decode 20.0 s), with no cache misses"
    ]
    assert node.n_queries == 0


EDITED_SYSTEM = SYSTEM | {"content": f"today\n{SYSTEM['content']}"}


@pytest.mark.parametrize(
    ("messages", "cached_tokens", "n_lost"),
    [
        pytest.param([SYSTEM, say("user", "summary", 300)], 0, 1016, id="a compaction"),
        pytest.param([SYSTEM, QUESTION, ANSWER, say("tool", "line", call_id="c")], 1132, 116, id="a rewritten reply"),
        pytest.param([EDITED_SYSTEM, QUESTION, ANSWER, say("user", "more")], 0, 1232, id="an edit"),
        pytest.param([SYSTEM, QUESTION, ANSWER, QUESTION], 1016, 232, id="a repeated question"),
        pytest.param([SYSTEM, QUESTION], 0, 1132, id="the same request"),
    ],
)
async def test_a_miss_is_what_was_prefilled_beyond_the_new_text(autojump_clock, messages, cached_tokens, n_lost):
    node = Node()
    node.run(SYSTEM, QUESTION)
    node.run(*messages, cached_tokens=cached_tokens)
    assert f" and {n_lost} tokens: other (1 request, " in (await node.summarize())[1]


async def test_misses_are_summed_by_their_logged_cause(autojump_clock):
    node = Node()
    node.run(SYSTEM, QUESTION)
    for cause, cached_tokens in [("evicted", 932), ("tools_changed", 132), ("evicted", 832)]:
        node.run(SYSTEM, QUESTION, cached_tokens=cached_tokens, cause=cause)
        lines = await node.summarize()
    assert lines[1] == (
        "exo: cache misses cost 15.0 s and 1500 tokens: tools changed (1 request, 10.0 s), evicted (2 requests, 5.0 s)"
    )


async def test_a_resumed_conversation_is_new_text(autojump_clock):
    node = Node()
    node.run(SYSTEM, QUESTION)
    node.run(SYSTEM, say("user", "old"), say("assistant", "reply", 5000), say("user", "more"), cached_tokens=1016)
    assert (await node.summarize())[0].endswith("with no cache misses")


async def test_an_abandoned_request_is_named_and_its_retry_is_no_miss(autojump_clock):
    node = Node()
    node.run(SYSTEM, QUESTION, finish_reason="cancelled")
    node.run(SYSTEM, QUESTION, cached_tokens=500)
    assert await node.summarize() == [
        "exo: 2 requests took 38.0 s (prefill 18.0 s, decode 20.0 s), with no cache misses",
        "exo: 1 abandoned request cost 21.5 s",
    ]


@pytest.mark.parametrize(
    ("instance", "fields"),
    [
        ({"engine": "adopted:server#m"}, {}),
        ({"engine": "plugin"}, {}),
        ({"status": "loading"}, {}),
        ({"terminating": True}, {}),
        ({"instance_id": "another"}, {}),
        ({}, {"images": ["picture"]}),
    ],
)
async def test_text_that_cannot_be_counted_makes_the_misses_a_lower_bound(autojump_clock, instance, fields):
    node = Node(**instance)
    node.run(SYSTEM, QUESTION)
    node.run(SYSTEM, say("user", "other", **fields))
    assert await node.summarize() == ["exo: 2 requests took 43.0 s (prefill 23.0 s, decode 20.0 s)"]
    node.run(SYSTEM, QUESTION)
    assert (await node.summarize())[1].startswith("exo: cache misses cost at least 11.3 s and 1132 tokens")
    assert node.n_queries == 0


@pytest.mark.parametrize("other_node", [Node(), LostNode()])
async def test_a_missing_timing_makes_the_time_a_lower_bound(autojump_clock, other_node):
    node = Node()
    node.run(SYSTEM, QUESTION)
    await node.summarize()
    node.run(SYSTEM, QUESTION)
    await node.receipt.update(other_node, 1)
    assert node.receipt.format_lines() == ["exo: 2 requests took at least 21.5 s (prefill 11.5 s, decode 10.0 s)"]


@pytest.mark.parametrize(
    "choices",
    [[{"prompt_token_ids": [1, 2]}], [{"suffix": "return"}], [{}, {"messages": [say("user", "other")]}]],
    ids=["token IDs", "a suffix", "several prompts"],
)
async def test_a_prompt_outside_the_messages_is_not_taken_for_a_miss(autojump_clock, choices):
    node = Node()
    node.run(QUESTION)
    node.run(QUESTION, choices=choices)
    assert await node.summarize() == ["exo: 2 requests took 22.6 s (prefill 2.6 s, decode 20.0 s)"]


async def test_a_question_under_new_instructions_is_no_miss(autojump_clock):
    node = Node()
    node.run(say("system", "title"), QUESTION)  # opencode asks for a title beside its first request.
    n_known = node.run(SYSTEM, QUESTION)
    node.run(SYSTEM, QUESTION, ANSWER, QUESTION, cached_tokens=n_known)
    assert (await node.summarize())[0].endswith("with no cache misses")
    node.run(say("system", "other", 1000), QUESTION, ANSWER, QUESTION)
    assert "cache misses cost" in (await node.summarize())[1]
