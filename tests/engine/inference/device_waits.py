"""Count how often the host waits for the device.

As a rank process, `python -m tests.engine.inference.device_waits STRATEGY RANK ADDRESSES FOLDER`, it answers requests
through `MlxEngine`. Rank 0 prints `measure_engine`'s result, and the other ranks check their own counts.
"""

import io
import json
import re
import sys
from collections import Counter
from contextlib import contextmanager

import mlx.core as mx
import pytest
from mlx.utils import tree_flatten

from tests.engine.inference.engine_worker import load_engines
from tests.engine.runner.child_harness import make_chat_params

SHORT_TOKENS, LONG_TOKENS = 4, 12


def _has_work(arrays):
    """Whether evaluating the arrays would submit anything to the device. MLX communicates on the CPU."""
    graph = io.StringIO()
    mx.export_to_dot(graph, *arrays)
    return bool(set(re.findall(r'label ="(\w+)", shape=rectangle', graph.getvalue())) - {"Send", "Recv"})


@contextmanager
def count_waits():
    """Yield a counter of "waits", and of the "drains" among them, after which the device has nothing queued."""
    counts, queue = Counter(waits=0, drains=0), []

    def submit(*trees):
        if _has_work(arrays := [leaf for _, leaf in tree_flatten(trees) if isinstance(leaf, mx.array)]):
            queue.append(arrays)
        return arrays

    def wait(*trees):
        waited = set(map(id, submit(*trees)))
        if done := [index for index, arrays in enumerate(queue) if waited.intersection(map(id, arrays))]:
            del queue[: done[-1] + 1]
            counts.update(waits=1, drains=int(not queue))

    def observe(owner, name, observer):
        original = getattr(owner, name)
        patch.setattr(owner, name, lambda *args: (observer(*args), original(*args))[1])

    with pytest.MonkeyPatch.context() as patch:
        observe(mx, "async_eval", submit)
        for owner, name in ((mx, "eval"), (mx.array, "item"), (mx.array, "tolist")):
            observe(owner, name, wait)
        yield counts


def count_per_token(generate):
    """Return the waits and drains of each further token, given a function that generates a number of tokens."""
    totals = []
    for n_tokens in (SHORT_TOKENS, LONG_TOKENS):
        with count_waits() as counts:
            generate(n_tokens)
        totals.append(counts)
    return {name: (totals[1][name] - count) / (LONG_TOKENS - SHORT_TOKENS) for name, count in totals[0].items()}


def measure_engine(engine):
    """Return the counts per token of greedy and of sampled decoding, the cache's dtype, and the first logprobs."""
    logprobs = []

    def generate(n_tokens, top_logprobs=None, benchmark=True, **sampling):
        params = make_chat_params(max_tokens=n_tokens, **sampling)
        engine.add_request("t", params.model_copy(update={"benchmark": benchmark, "top_logprobs": top_logprobs}), bool)
        while engine._scheduler.has_unfinished_requests:
            for _, output in engine.step():
                assert not isinstance(output, Exception), output
                logprobs.extend(each.logprob for each in getattr(output, "logprobs", ()))

    greedy = count_per_token(lambda n_tokens: generate(n_tokens, temperature=0))
    sampled = count_per_token(lambda n_tokens: generate(n_tokens, 2, temperature=1, top_p=0.9, frequency_penalty=1))
    logprobs.clear()
    generate(SHORT_TOKENS, 0, benchmark=None, temperature=0)
    leaves = [leaf for cache in engine._leader.model_runner.kv_caches._detached.values() for leaf in cache]
    dtypes = sorted({str(leaf.keys.dtype) for leaf in leaves if leaf.keys.dtype != mx.uint8})  # Not placeholders.
    return {"greedy": greedy, "sampled": sampled, "cache_dtypes": dtypes, "logprobs": logprobs}


def main(*arguments):
    mx.disable_compile()
    [(name, engine)] = load_engines(*arguments)
    engine.warmup(bool)
    if engine._leader is not None:
        sys.stdout.write(json.dumps([name, measure_engine(engine)]) + "\n")
        return
    for _ in range(2):
        assert count_per_token(lambda _: engine.follow())["waits"] == 1
    engine.follow()


if __name__ == "__main__":
    main(*sys.argv[1:])
