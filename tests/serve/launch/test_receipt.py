"""The summary that a launch prints on exit."""

import pytest

from exo_cli.api import UnavailableError
from exo_serve.launch.receipt import Receipt


class Node:
    """Logs one more of its tasks before each reply."""

    def __init__(self, *tasks):
        self.unlogged, self.logged = list(tasks), []

    async def call(self, request):
        if self.unlogged:
            self.logged.append(self.unlogged.pop(0))
        return {"items": [task for task in self.logged if task["task_id"] in request.params["task_ids"]]}


class LostNode:
    async def call(self, _request):
        raise UnavailableError("the node closed the connection")


def task(task_id, cause=None, lost_seconds=0):
    miss = {"cache_miss": {"cause": cause, "lost_tokens": 100, "lost_seconds": lost_seconds}} if cause else {}
    return {"task_id": task_id, "seconds": 31, "prefill_seconds": 20, "decode_seconds": 10, **miss}


async def test_misses_are_summed_by_cause_once_they_are_logged(autojump_clock):
    node = Node(task("other"), task("a", "evicted", 2), task("b", "tools_changed", 15), task("c", "evicted", 3))
    receipt = Receipt()
    for task_ids in (["a", "b"], [], ["c"]):
        receipt.add_request(task_ids)
        await receipt.update(node, 1)
    assert receipt.format_lines() == [
        "exo: 2 requests took 1 min 33 s (prefill 1 min 0 s, decode 30.0 s)",
        "exo: cache misses cost 20.0 s and 300 tokens: tools changed (1 request, 15.0 s), evicted (2 requests, 5.0 s)",
    ]


@pytest.mark.parametrize("node", [Node(), LostNode()])
async def test_a_missing_timing_makes_the_time_a_lower_bound(autojump_clock, node):
    receipt = Receipt()
    await receipt.update(node, 1)
    assert receipt.format_lines() == []
    receipt.add_request(["a"])
    await receipt.update(Node(task("a")), 1)
    assert receipt.format_lines() == [
        "exo: 1 request took 31.0 s (prefill 20.0 s, decode 10.0 s), with no cache misses"
    ]
    receipt.add_request(["b"])
    await receipt.update(node, 1)
    assert receipt.format_lines() == ["exo: 2 requests took at least 31.0 s (prefill 20.0 s, decode 10.0 s)"]
