"""The engine llamacpp against llama.cpp used directly: the same file, threads, room and prompts, a round of each.

Ours is a real runner process behind its pipes; theirs is the same library in a process of its own, asked as its
documents say. Both are timed from the question to the end of the answer. The mlx engine is beside them for comparison.
"""

import os
import statistics
import sys
import tempfile
import threading
import time
from contextlib import ExitStack
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import psutil

from bench.measure import Row, asked, ratio, spread
from exo_cli.engine.probe import threads_for
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.protocol import Done
from exo_cli.engine.system.resources import cores
from tests.engine.inference.llamacpp_env import FOLDER
from tests.engine.inference.smollm import LAYERS, gguf_file
from tests.engine.runner.child_harness import Child

ROUNDS, TOKENS, MANY, CONTEXT = 5, 64, 8, 4096
KINDS = {"reads": (1, 400, 1), "writes": (1, 0, TOKENS), "many": (MANY, 0, TOKENS)}
"""How many questions at once, how many words before each, and how many tokens the answers may have."""


def questions(kind: str, number: int) -> list[str]:
    """Prompts that nobody has asked before, and that are answered at length."""
    count, words, _ = KINDS[kind]
    # What is told apart comes first: nothing of a prompt may be known from the one before.
    return [f"{number} ships and {each} birds: tell a long story. {'word ' * words}" for each in range(count)]


def ours(child: Child, kind: str, number: int) -> float:
    """Seconds from the questions to the last answer."""
    began = time.perf_counter()
    for each, text in enumerate(questions(kind, number)):
        child.ask(f"{kind}-{number}-{each}", text, temperature=0, max_tokens=KINDS[kind][2])
    for _ in range(KINDS[kind][0]):
        assert child.until(lambda report: isinstance(report, Done), 600).reason != "error"
    return time.perf_counter() - began


def a_server(threads: int) -> Any:
    """llama.cpp's own, with the small model and as many seats as our engine gives it."""
    import xllamacpp

    params = xllamacpp.CommonParams()
    params.model.path = str(gguf_file())
    params.n_ctx, params.n_parallel, params.kv_unified = CONTEXT, MANY, True
    params.cpuparams.n_threads = params.cpuparams_batch.n_threads = threads
    return xllamacpp.Server(params)


def theirs(threads: int) -> None:
    """In a process of its own: the same of each line with a kind and a number."""
    server = a_server(threads)

    def ask(text: str, tokens: int) -> None:
        messages = [{"role": "user", "content": text}]
        server.handle_chat_completions({"messages": messages, "max_tokens": tokens, "temperature": 0})

    for line in sys.stdin:
        kind, number = line.split()
        began = time.perf_counter()
        asking = [threading.Thread(target=ask, args=(text, KINDS[kind][2])) for text in questions(kind, int(number))]
        for each in asking:
            each.start()
        for each in asking:
            each.join()
        print(time.perf_counter() - began, flush=True)


def run() -> list[Row]:
    """The bars of the engine on this machine's CPU."""
    threads = threads_for(cores(), 1)
    taken: dict[tuple[str, str], list[float]] = {}
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        cache = Path(name)
        with_mlx = stack.enter_context(Child(cache=cache, env=blas_environment(cache, threads)))
        with_llamacpp = stack.enter_context(Child(cache=cache, env={"PYTHONPATH": str(FOLDER)}))
        for engine, child in (("mlx", with_mlx), ("llamacpp", with_llamacpp)):
            child.make_ready(engine, model=gguf_file(), threads=threads, layers=LAYERS, context=CONTEXT)
        environment = {**os.environ, "PYTHONPATH": str(FOLDER)}
        pid, ask = stack.enter_context(asked("bench.llamacpp", threads, environment=environment))
        # The mlx engine by itself: what it leaves in the processor's caches would cost whoever comes after it.
        both = {"ours": partial(ours, with_llamacpp), "theirs": lambda kind, number: ask(f"{kind} {number}")[0]}
        for sides in (both, {"mlx": partial(ours, with_mlx)}):
            for number, kind, who in product(range(ROUNDS + 1), KINDS, sides):
                seconds = sides[who](kind, number)
                if number:
                    taken.setdefault((who, kind), []).append(seconds)
        memory = [psutil.Process(each).memory_info().rss for each in (with_llamacpp.pid, pid)]

    def row(what: str, kind: str, bar: float) -> Row:
        floor = taken["theirs", kind]
        return Row(f"{what}, ours / llama.cpp directly", ratio(floor, taken["ours", kind]), bar, spread=spread(floor))

    return [
        row("prompt", "reads", 0.9),
        row("one stream", "writes", 0.9),
        row("eight streams", "many", 0.85),
        Row("memory, ours / llama.cpp directly", memory[0] / memory[1], 1.5, at_least=False),
        *(Row(f"{kind}, llamacpp / mlx", ratio(taken["mlx", kind], taken["ours", kind])) for kind in KINDS),
        Row("one stream, seconds", statistics.median(taken["ours", "writes"]), unit="s"),
    ]


if __name__ == "__main__":
    theirs(int(sys.argv[1]))
