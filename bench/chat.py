"""A chat with a node beside the same asked of mlx_lm in its own process: the same prompts, weights, numbers, threads
and library for matrix products. A round of one, then a round of the other; no token ends an answer.
"""

import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from bench.inference import endless
from bench.measure import Row, asked, ratio, spread
from bench.serve import placed, widened
from exo_cli.engine.probe import threads_for
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.system.resources import cores
from tests.e2e.cluster import Home

ROUNDS, TOKENS = 7, 96
Timed = tuple[float, float]
"""Seconds until the first token, and for each of the others."""


def timed(pieces: Iterator[object]) -> Timed:
    """An answer of so many tokens, as it comes."""
    began = time.perf_counter()
    next(pieces)
    first = time.perf_counter()
    for _ in pieces:
        pass
    return first - began, (time.perf_counter() - first) / (TOKENS - 1)


def ours(home: Home, model: str, text: str) -> Timed:
    """Asked of the node as `exo chat` does."""
    said, sampling = [{"role": "user", "content": text}], {"temperature": 0, "max_tokens": TOKENS}
    with home.client() as client:
        events = client.stream("chat", model=model, messages=said, sampling=sampling)
        return timed(event for event in events if event["type"] == "chunk")


def theirs(folder: str) -> None:
    """In a process of its own: the same of each line."""
    import mlx_lm

    model, tokenizer = mlx_lm.load(folder)
    for line in sys.stdin:
        said = [{"role": "user", "content": line.strip()}]

        def answer(said: list[dict[str, str]] = said) -> Iterator[object]:
            prompt = tokenizer.apply_chat_template(said, add_generation_prompt=True)
            yield from mlx_lm.stream_generate(model, tokenizer, prompt, max_tokens=TOKENS)

        print(*timed(answer()), flush=True)


def run() -> list[Row]:
    """The way through the cluster."""
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder = endless(Path(name))
        home = Home(Path(name) / "home", Path(name) / "scratch")
        stack.callback(home.close)
        home.start()
        model = placed(home, model=str(folder), engine="mlx")
        environment = os.environ | blas_environment(Path(name), threads_for(cores(), 1))
        _, ask = stack.enter_context(asked("bench.chat", widened(folder), environment=environment))
        texts = [f"{number} ships and a bird: tell a long story." for number in range(ROUNDS + 1)]
        rounds = [(*ours(home, model, text), *ask(text)) for text in texts][1:]
    first, each, their_first, their_each = map(list, zip(*rounds, strict=True))
    later = 1000 * statistics.median(mine - other for mine, other in zip(first, their_first, strict=True))
    return [
        Row("tokens a second, exo chat / mlx_lm in process", ratio(their_each, each), 0.97, spread=spread(their_each)),
        Row("its first token, later", later, 25, at_least=False, spread=spread(their_first), unit="ms"),
    ]


if __name__ == "__main__":
    theirs(sys.argv[1])
