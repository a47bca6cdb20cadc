"""Benchmark CPU inference (single, batched and sharded) against stock mlx_lm.

exo runs as real runner processes with the BLAS a node would give them; mlx_lm runs unmodified in its own process.
Rounds are interleaved and EOS is disabled.
"""

import itertools
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from bench.measure import Row, asked, ratio, spread
from exo_cli.engine.probe import threads_for
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.protocol import Done, Step
from exo_cli.engine.system.resources import cores
from tests.e2e.cluster import free_port
from tests.engine.inference.rank_groups import Group
from tests.engine.inference.smollm import LAYERS, gguf_file
from tests.engine.runner.child_harness import Child

ROUNDS, TOKENS, ANSWER_TOKENS, MANY, CONTEXT = 5, 32, 128, 8, 8192
THEIR_TOKENS, THEIR_WORDS = 12, 48
LONG = 2000


def endless(cache: Path) -> Path:
    """Copy the test model, replacing its EOS with a token that it never generates."""
    from exo_cli.engine.inference.mlx.gguf import converted_in

    model_dir = cache / "endless"
    shutil.copytree(converted_in(cache, gguf_file()), model_dir)
    for name, key, value in (
        ("config.json", "eos_token_id", 0),
        ("tokenizer_config.json", "eos_token", "<|endoftext|>"),
    ):
        config = json.loads((model_dir / name).read_text())
        (model_dir / name).write_text(json.dumps({**config, key: value}))
    return model_dir


class Runner:
    """Drives and times a runner process, or the ranks of a sharded instance."""

    def __init__(
        self,
        stack: ExitStack,
        folder: Path,
        cache: Path,
        ranks: int = 1,
        *,
        threads: int = 1,
        precision: str = "auto",
        strategy: str = "pipeline",
        borders: Sequence[int] | None = None,
        has_blas: bool = True,
    ) -> None:
        """Start the ranks and wait until they are ready."""
        child = partial(Child, cache=cache, env=blas_environment(cache, threads) if has_blas else {})
        placement = {"layers": LAYERS, "context": CONTEXT, "strategy": strategy}
        precisions = (precision,) * ranks
        self._group = Group(
            stack, folder, ranks, child=child, threads=threads, precisions=precisions, borders=borders, **placement
        )
        self.lead = self._group.children[0]
        self._count = 0

    def ask(self, words: int, tokens: int) -> str:
        """Submit a unique prompt, to avoid prefix cache hits, and return its task ID."""
        self._count += 1
        text = " ".join(f"{self._count}{number % 10}" for number in range(words // 4))
        self._group.ask(f"t-{self._count}", text, temperature=0, max_tokens=tokens)
        return f"t-{self._count}"

    def done(self, count: int = 1) -> list[Done]:
        """Wait for `count` requests to finish and return their final reports."""
        return [self.lead.until(lambda report: isinstance(report, Done), 600) for _ in range(count)]

    def reads(self) -> float:
        """Return the prefill time in seconds per prompt token."""
        self.ask(400, 1)
        [done] = self.done()
        return done.usage.first_token_seconds / done.usage.prompt_tokens

    def writes(self, count: int = 1) -> float:
        """Return seconds per generated token while all `count` concurrent requests are decoding."""
        task_ids = [self.ask(32, TOKENS) for _ in range(count)]
        timestamps, decoding_ids, n_finished = list[float](), set[str](), 0
        while n_finished < count:
            report = self.lead.next(600)
            n_finished += isinstance(report, Done)
            step_ids = {text.task_id for text in report.texts if text.tokens} if isinstance(report, Step) else set()
            decoding_ids |= step_ids
            if task_ids[0] in step_ids and len(decoding_ids) == count and not n_finished:
                timestamps.append(time.perf_counter())
        return statistics.median(after - before for before, after in itertools.pairwise(timestamps)) / count

    def answers(self, count: int = 1) -> float:
        """Return seconds per generated token for `count` concurrent requests, including prefill."""
        for _ in range(count):
            self.ask(32, ANSWER_TOKENS)
        results = self.done(count)
        assert [done.usage.tokens for done in results] == [ANSWER_TOKENS] * count
        return max(done.usage.seconds for done in results) / (count * ANSWER_TOKENS)


def theirs(folder: str) -> None:
    """Print mlx_lm's seconds per token for each workload named on stdin. Runs in a subprocess."""
    import mlx_lm

    model, tokenizer = mlx_lm.load(folder)
    for line in sys.stdin:
        prompt = tokenizer.encode("word " * THEIR_WORDS)
        start = time.perf_counter()
        match line.strip():
            case "prefill":
                next(mlx_lm.stream_generate(model, tokenizer, prompt, max_tokens=1))
                seconds = (time.perf_counter() - start) / len(prompt)
            case "decode":
                responses = list(mlx_lm.stream_generate(model, tokenizer, prompt[:4], max_tokens=THEIR_TOKENS))
                seconds = 1 / responses[-1].generation_tps
            case _:
                batch = mlx_lm.batch_generate(model, tokenizer, [prompt[:4]] * MANY, max_tokens=THEIR_TOKENS)
                seconds = 1 / batch.stats.generation_tps
        print(seconds, flush=True)


def launched(folder: str) -> None:
    """Run one tensor-parallel rank under `mlx.launch`. Rank 0 prints seconds per token."""
    import mlx.core as mx
    import mlx_lm
    from mlx_lm.utils import sharded_load

    group = mx.distributed.init()
    model, tokenizer = sharded_load(folder, tensor_group=group)
    responses = list(mlx_lm.stream_generate(model, tokenizer, [1, 2, 3, 4], max_tokens=THEIR_TOKENS))
    if group.rank() == 0:
        print(1 / responses[-1].generation_tps, flush=True)


def under_their_launcher(folder: Path, ranks: int) -> float:
    """Return seconds per token for tensor-parallel mlx_lm under `mlx.launch`."""
    program = [sys.executable, "-m", "bench.inference", "rank", str(folder)]
    launcher = Path(sys.executable).with_name("mlx.launch")
    command = [str(launcher), "-n", str(ranks), "--backend", "ring", "-p", str(free_port()), "--cwd", str(Path.cwd())]
    process = subprocess.run([*command, "--", *program], check=True, capture_output=True, text=True, timeout=600)
    return float(process.stdout.split()[-1])


def gaps(runner: Runner) -> list[float]:
    """Return one request's inter-token latencies, in seconds, while a long prompt is prefilled."""
    decode_id = runner.ask(32, 4000)
    runner.lead.until_tokens(8)
    prefill_id = runner.ask(LONG, 1)
    timestamps: list[float] = []
    while not isinstance(report := runner.lead.next(600), Done):
        if isinstance(report, Step) and any(text.task_id == decode_id and text.tokens for text in report.texts):
            timestamps.append(time.perf_counter())
    assert report.task_id == prefill_id
    return [after - before for before, after in itertools.pairwise(timestamps)]


@contextmanager
def on_one_core() -> Iterator[None]:
    """Permanently pin processes started inside the block to one core (Linux only)."""
    if sys.platform != "linux":
        yield
        return
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(allowed)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, allowed)


def in_parts(folder: Path, cache: Path) -> list[Row]:
    """Compare a two-rank pipeline with one single-core runner, and three tensor ranks with `mlx.launch`."""
    rows = list[Row]()
    # Without OpenBLAS, time grows linearly with batch size. Rank 0 has the LM head, which costs about four layers.
    no_blas = {"precision": "stored", "has_blas": False}
    for prefix, streams, options, boundaries, threshold in (
        ("float32, ", 1, {"precision": "float32"}, None, 0.85),
        ("float32, ", 4, {"precision": "float32"}, None, 0.85),
        ("quantized, ", 4, {"precision": "stored"}, None, 1.4),
        ("quantized, without OpenBLAS, ", 4, no_blas, (0, 14, LAYERS), 1.4),
    ):
        with ExitStack() as stack:
            with on_one_core():
                single = Runner(stack, folder, cache, **options)
            pipeline = Runner(stack, folder, cache, ranks=2, borders=boundaries, **options)
            rounds = [(single.writes(streams), pipeline.writes(streams)) for _ in range(ROUNDS)]
        single_seconds, pipeline_seconds = map(list, zip(*rounds, strict=True))
        label = f"{prefix}batch {streams}, two single-core ranks / one"
        rows.append(Row(label, ratio(single_seconds, pipeline_seconds), threshold, spread=spread(single_seconds)))
        if options:
            rows.append(
                Row(f"{prefix}batch {streams}, one core, tokens/s", 1 / statistics.median(single_seconds), unit="1/s")
            )
    baseline = under_their_launcher(folder, ranks=3)
    with ExitStack() as stack:
        tensor = baseline / Runner(stack, folder, cache, ranks=3, strategy="tensor").writes()
    return [*rows, Row("tensor 3, exo / mlx.launch", tensor)]


def run() -> list[Row]:
    """Run the prefill, decode, batching and sharding benchmarks on the CPU."""
    threads = threads_for(cores(), 1)
    with tempfile.TemporaryDirectory() as temp_dir, ExitStack() as stack:
        cache = Path(temp_dir)
        model_dir = endless(cache)
        # Stock mlx_lm, without exo's OpenBLAS.
        with asked("bench.inference", "baseline", model_dir) as (_, query_worker):
            runner = Runner(stack, model_dir, cache, threads=threads)
            rounds = [
                (
                    runner.reads(),
                    *query_worker("prefill"),
                    runner.writes(),
                    *query_worker("decode"),
                    runner.writes(MANY),
                    *query_worker("batch"),
                )
                for _ in range(ROUNDS)
            ]
        prefill, base_prefill, decode, base_decode, batch, base_batch = map(list, zip(*rounds, strict=True))
        end_to_end = [(runner.answers(), runner.answers(MANY)) for _ in range(ROUNDS)]
        gaps_seconds = sorted(gaps(runner))
        runner.lead.close()
        sharding_rows = in_parts(model_dir, cache)
    single_total, batch_total = map(list, zip(*end_to_end, strict=True))
    median = statistics.median(gaps_seconds)
    return [
        Row("prefill, exo / stock mlx_lm", ratio(base_prefill, prefill), 10, spread=spread(base_prefill)),
        Row("one stream, exo / stock mlx_lm", ratio(base_decode, decode), 2, spread=spread(base_decode)),
        Row("eight streams, exo / stock mlx_lm", ratio(base_batch, batch), 8, spread=spread(base_batch)),
        Row("eight chats / one, including prefill", ratio(single_total, batch_total), 4.5, spread=spread(single_total)),
        Row(
            "token latency during prefill, p99 / median",
            gaps_seconds[int(0.99 * len(gaps_seconds))] / median,
            3,
            at_least=False,
        ),
        *sharding_rows,
        Row("prefill, tokens/s", 1 / statistics.median(prefill), unit="1/s"),
        Row("one stream, tokens/s", 1 / statistics.median(decode), unit="1/s"),
        Row("eight streams, tokens/s", 1 / statistics.median(batch), unit="1/s"),
    ]


if __name__ == "__main__":
    {"baseline": theirs, "rank": launched}[sys.argv[1]](sys.argv[2])
