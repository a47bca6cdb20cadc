"""The summary that a launch prints on exit."""

import pytest
import trio

from exo_cli.api import UnavailableError, rpc
from exo_serve.generation import Generation, NodeRequest
from exo_serve.launch.receipt import Receipt


class Node:
    """Logs one more of its tasks before each reply."""

    def __init__(self):
        self.receipt = Receipt()
        self.unlogged, self.logged = [], []

    def run(self, finish_reason="stop", *, is_measured=True, count_only=False, **fields):
        """Count a request that prefills for 12 seconds and decodes for 10."""
        task_id = f"t-{len(self.unlogged + self.logged)}"
        generation = Generation("g", self, NodeRequest(rpc.chat, [{"model": "m", "count_only": count_only}]))
        with self.receipt.count(generation):
            generation.task_ids.append(task_id)
        times = {"seconds": 22, "prefill_seconds": 12, "decode_seconds": 10}
        task = {"task_id": task_id, "finish_reason": finish_reason, "prompt_tokens": 1200, **times, **fields}
        if is_measured:
            task["measures_misses"] = True
        self.unlogged.append(task)

    async def summarize(self):
        await self.receipt.update(self, 1)
        return self.receipt.format_lines()

    async def call(self, request):
        if self.unlogged:
            self.logged.append(self.unlogged.pop(0))
        return {"items": [task for task in self.logged if task["task_id"] in request.params["task_ids"]]}


class LostNode:
    async def call(self, _request):
        raise UnavailableError("the node closed the connection")


def make_miss(cause, lost_tokens):
    return {"cause": cause, "lost_tokens": lost_tokens, "lost_seconds": lost_tokens / 100}


async def test_a_session_without_a_logged_miss_says_so(autojump_clock):
    node = Node()
    node.run(count_only=True)
    assert await node.summarize() == []
    node.run()
    node.run()
    assert await node.summarize() == [
        "exo: 2 requests took 44.0 s (prefill 24.0 s, decode 20.0 s), with no cache misses"
    ]


async def test_misses_are_summed_by_their_logged_cause(autojump_clock):
    node = Node()
    node.run()
    for cause, lost_tokens in [("evicted", 200), ("tools_changed", 1000), ("evicted", 300)]:
        node.run(cache_miss=make_miss(cause, lost_tokens))
        lines = await node.summarize()
    assert lines[1] == (
        "exo: cache misses cost 15.0 s and 1500 tokens: tools changed (1 request, 10.0 s), evicted (2 requests, 5.0 s)"
    )


async def test_an_abandoned_request_is_named_and_its_miss_counts(autojump_clock):
    node = Node()
    node.run("cancelled", cache_miss=make_miss("evicted", 200))
    node.run("cancelled", is_measured=False, prompt_tokens=0)  # It never left the queue.
    assert (await node.summarize())[1:] == [
        "exo: cache misses cost 2.0 s and 200 tokens: evicted (1 request, 2.0 s)",
        "exo: 2 abandoned requests cost 44.0 s",
    ]


async def test_an_engine_that_measures_no_misses_makes_them_a_lower_bound(autojump_clock):
    node = Node()
    node.run(is_measured=False)
    assert await node.summarize() == ["exo: 1 request took 22.0 s (prefill 12.0 s, decode 10.0 s)"]
    node.run(cache_miss=make_miss("evicted", 1130))
    assert (await node.summarize())[1].startswith("exo: cache misses cost at least 11.3 s and 1130 tokens")


@pytest.mark.parametrize("other_node", [Node(), LostNode()])
async def test_a_missing_timing_makes_the_time_a_lower_bound(autojump_clock, other_node):
    node = Node()
    node.run()
    await node.summarize()
    node.run()
    await node.receipt.update(other_node, 1)
    assert node.receipt.format_lines() == ["exo: 2 requests took at least 22.0 s (prefill 12.0 s, decode 10.0 s)"]


async def test_a_cancelled_update_leaves_its_requests_to_the_next(autojump_clock):
    node = Node()
    node.run()
    with trio.move_on_after(1):
        await node.receipt.update(Node(), 30)
    assert (await node.summarize())[0].startswith("exo: 1 request took 22.0 s")
