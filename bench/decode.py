"""Decoding the small model at growing contexts: our loop against mlx_lm's own, in one process on the same threads.

The cache is filled with random numbers, because what is in it does not change the time and reading 8,000 tokens of
prompt would take most of it. Greedy on both sides; the median token of a round, a round
of one after a round of the other.
"""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from bench.measure import Row, ratio, spread
from exo_cli.engine.probe import threads_for
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.system.resources import cores

CONTEXTS = (128, 512, 1024, 2048, 4096, 8000)
ROUNDS, TOKENS, SKIPPED = 5, 16, 4


def token_seconds(tokens: Iterator[object]) -> float:
    """The median time from each token to the next, without the first ones."""
    taken, before = [], time.perf_counter()
    for _ in tokens:
        now = time.perf_counter()
        taken.append(now - before)
        before = now
    return statistics.median(taken[SKIPPED:])


def filled(make: Callable[[], list[Any]], keys: int, width: int, length: int) -> list[Any]:
    """A cache that has seen `length` positions."""
    import mlx.core as mx

    cache, seen = make(), mx.random.normal((1, keys, length, width))
    for entry in cache:
        entry.update_and_fetch(seen, seen)
        mx.eval(entry.keys, entry.values)
    return cache


def measured(cache_folder: Path, threads: int) -> None:
    """In a process that has an OpenBLAS preloaded: lines of [context, ours, theirs], seconds a token by round."""
    import mlx.core as mx
    from mlx_lm.generate import generate_step

    from exo_cli.engine.core.tasks import ChatMessage, ChatParams, Sampling
    from exo_cli.engine.inference import Piece
    from exo_cli.engine.inference.mlx import device
    from exo_cli.engine.inference.mlx.cpu.linear import hasten
    from exo_cli.engine.inference.mlx.gguf import converted_in
    from exo_cli.engine.inference.mlx.loader import Precision, load_model, open_folder
    from exo_cli.engine.inference.mlx.model_runner import Alone, Share, Stage
    from exo_cli.engine.inference.mlx.scheduler import CPU_CHUNK, Batch, Limits
    from exo_cli.engine.inference.text.tokenizer import open_vocabulary
    from tests.engine.inference.smollm import LAYERS, gguf_file

    device.set_blas_threads(threads)
    folder = open_folder(converted_in(cache_folder, gguf_file()), cache_folder)
    whole = Share(range(LAYERS))
    model = load_model(folder, whole, Precision(False, ""), lambda *_: None, lambda: False)
    hasten(model, threads)
    # Nothing ends an answer but its length.
    vocabulary = open_vocabulary(folder.path, folder.config).endless()
    stage = Stage(model, whole)
    norm, head = stage._norm, model.model.embed_tokens.as_linear
    heads, width = model.args.num_key_value_heads, model.args.hidden_size // model.args.num_attention_heads

    def plain(tokens: mx.array, cache: list[Any]) -> mx.array:
        """The model as mlx_lm calls it; the stage has taken its norm away."""
        return head(norm(model.model(tokens, cache=cache)))

    def ours(length: int) -> Iterator[object]:
        """The tokens of a request whose cache has seen so much already."""
        forward = Alone(stage)
        forward.fork = lambda number, *_: forward.rows.put(number, filled(stage.new_cache, heads, width, length))
        batch = Batch(forward, vocabulary, Limits(10**6, CPU_CHUNK, 1, lambda: 0))
        batch.begin("t", asked, lambda: False)
        while batch.working:
            yield from (made for _, made in batch.step() if isinstance(made, Piece) and made.tokens)

    asked = ChatParams(
        messages=(ChatMessage(role="user", content="hello"),),
        sampling=Sampling(temperature=0, max_tokens=TOKENS + SKIPPED),
        stop=("never said",),
    )
    prompt = mx.array(vocabulary.prompt(asked.messages))
    for length in CONTEXTS:
        taken: tuple[list[float], list[float]] = ([], [])
        for _ in range(ROUNDS):
            taken[0].append(token_seconds(ours(length)))
            cache = filled(stage.new_cache, heads, width, length)
            steps = generate_step(prompt, plain, max_tokens=TOKENS + SKIPPED, prompt_cache=cache)
            taken[1].append(token_seconds(steps))
        print(json.dumps([length, *taken]), flush=True)


def run() -> list[Row]:
    """In a process of its own, because the library has to be there before mlx."""
    threads = threads_for(cores(), 1)
    rows = []
    with tempfile.TemporaryDirectory() as name:
        environment = {**os.environ, **blas_environment(Path(name), threads)}
        command = [sys.executable, "-m", "bench.decode", name, str(threads)]
        told = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, env=environment).stdout
    for length, ours, theirs in map(json.loads, told.splitlines()):
        rows.append(Row(f"decode at {length}, ours / mlx_lm", ratio(theirs, ours), 0.97, spread=spread(theirs)))
        rows.append(Row(f"decode at {length}, tokens a second", 1 / statistics.median(ours), unit="1/s"))
    return rows


if __name__ == "__main__":
    measured(Path(sys.argv[1]), int(sys.argv[2]))
