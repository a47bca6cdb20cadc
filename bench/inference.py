"""Benchmark CPU inference (single, batched and sharded) against stock mlx_lm.

exo runs as real runner processes with the BLAS a node would give them; mlx_lm runs unmodified in its own process.
Rounds are interleaved and EOS is disabled.
"""

import itertools
import json
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from bench.measure import Measurement, median_ratio, relative_spread, spawn_worker
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.protocol import Done, Step
from exo_cli.engine.system.machine.cpu_threads import default_thread_count
from tests.engine.inference.rank_groups import RunnerGroup
from tests.engine.inference.smollm import LAYERS, gguf_file
from tests.engine.runner.child_harness import RunnerProcess
from tests.support.ports import free_port

ROUNDS, TOKENS, BATCH_SIZE, CONTEXT = 5, 32, 8, 8192
BASELINE_TOKENS, BASELINE_PROMPT_WORDS = 12, 48
LONG_PROMPT_WORDS = 2000


def make_model_without_eos(cache: Path) -> Path:
    """Copy the test model, replacing its EOS with a token that it never generates."""
    from exo_cli.engine.inference.mlx.gguf_import.conversion import convert_gguf_cached

    model_dir = cache / "endless"
    shutil.copytree(convert_gguf_cached(cache, gguf_file()), model_dir)
    for name, key, value in (
        ("config.json", "eos_token_id", 0),
        ("tokenizer_config.json", "eos_token", "<|endoftext|>"),
    ):
        config = json.loads((model_dir / name).read_text())
        (model_dir / name).write_text(json.dumps({**config, key: value}))
    return model_dir


class BenchRunner:
    """Drives and times a runner process, or the ranks of a sharded instance."""

    def __init__(
        self,
        stack: ExitStack,
        model_dir: Path,
        cache: Path,
        ranks: int = 1,
        *,
        threads: int = 1,
        strategy: str = "pipeline",
    ) -> None:
        """Start the ranks and wait until they are ready."""
        child = partial(RunnerProcess, cache=cache, env=blas_environment(cache, threads), forks=False)
        placement = {"layers": LAYERS, "context": CONTEXT, "strategy": strategy}
        precisions = ("auto",) * ranks
        self._group = RunnerGroup(
            stack,
            model_dir,
            ranks,
            child=child,
            threads=threads,
            precisions=precisions,
            **placement,
        )
        self.rank0 = self._group.children[0]
        self._count = 0

    def submit(self, words: int, tokens: int) -> str:
        """Submit a unique prompt, to avoid prefix cache hits, and return its task ID."""
        self._count += 1
        text = " ".join(f"{self._count}{number % 10}" for number in range(words // 4))
        self._group.submit(f"t-{self._count}", text, temperature=0, max_tokens=tokens)
        return f"t-{self._count}"

    def wait_done(self, count: int = 1) -> list[Done]:
        """Wait for `count` requests to finish and return their final reports."""
        return [self.rank0.until(lambda report: isinstance(report, Done), 600) for _ in range(count)]

    def time_prefill(self) -> float:
        """Return the prefill time in seconds per prompt token."""
        self.submit(400, 1)
        [done] = self.wait_done()
        return done.usage.first_token_seconds / done.usage.prompt_tokens

    def time_decode(self, count: int = 1) -> float:
        """Return seconds per generated token while all `count` concurrent requests are decoding."""
        task_ids = [self.submit(32, TOKENS) for _ in range(count)]
        timestamps, decoding_ids, n_finished = list[float](), set[str](), 0
        while n_finished < count:
            report = self.rank0.next(600)
            n_finished += isinstance(report, Done)
            step_ids = {text.task_id for text in report.texts if text.tokens} if isinstance(report, Step) else set()
            decoding_ids |= step_ids
            if task_ids[0] in step_ids and len(decoding_ids) == count and not n_finished:
                timestamps.append(time.perf_counter())
        return statistics.median(after - before for before, after in itertools.pairwise(timestamps)) / count


def run_mlx_lm_worker(model_dir: str) -> None:
    """Print mlx_lm's seconds per token for each workload named on stdin. Runs in a subprocess."""
    import mlx_lm

    model, tokenizer = mlx_lm.load(model_dir)
    for line in sys.stdin:
        prompt = tokenizer.encode("word " * BASELINE_PROMPT_WORDS)
        start = time.perf_counter()
        match line.strip():
            case "prefill":
                next(mlx_lm.stream_generate(model, tokenizer, prompt, max_tokens=1))
                seconds = (time.perf_counter() - start) / len(prompt)
            case "decode":
                responses = list(mlx_lm.stream_generate(model, tokenizer, prompt[:4], max_tokens=BASELINE_TOKENS))
                seconds = 1 / responses[-1].generation_tps
            case _:
                batch = mlx_lm.batch_generate(model, tokenizer, [prompt[:4]] * BATCH_SIZE, max_tokens=BASELINE_TOKENS)
                seconds = 1 / batch.stats.generation_tps
        print(seconds, flush=True)


def run_mlx_launch_rank(model_dir: str) -> None:
    """Run one tensor-parallel rank under `mlx.launch`. Rank 0 prints seconds per token."""
    import mlx.core as mx
    import mlx_lm
    from mlx_lm.utils import sharded_load

    group = mx.distributed.init()
    model, tokenizer = sharded_load(model_dir, tensor_group=group)
    responses = list(mlx_lm.stream_generate(model, tokenizer, [1, 2, 3, 4], max_tokens=BASELINE_TOKENS))
    if group.rank() == 0:
        print(1 / responses[-1].generation_tps, flush=True)


def time_mlx_launch(model_dir: Path, ranks: int) -> float:
    """Return seconds per token for tensor-parallel mlx_lm under `mlx.launch`."""
    program = [sys.executable, "-m", "bench.inference", "rank", str(model_dir)]
    launcher = Path(sys.executable).with_name("mlx.launch")
    command = [str(launcher), "-n", str(ranks), "--backend", "ring", "-p", str(free_port()), "--cwd", str(Path.cwd())]
    process = subprocess.run([*command, "--", *program], check=True, capture_output=True, text=True, timeout=600)
    return float(process.stdout.split()[-1])


def time_decode_during_prefill(runner: BenchRunner) -> list[float]:
    """Return one request's inter-token latencies, in seconds, while a long prompt is prefilled."""
    decode_id = runner.submit(32, 4000)
    runner.rank0.wait_for_tokens(8)
    prefill_id = runner.submit(LONG_PROMPT_WORDS, 1)
    timestamps: list[float] = []
    while not isinstance(report := runner.rank0.next(600), Done):
        if isinstance(report, Step) and any(text.task_id == decode_id and text.tokens for text in report.texts):
            timestamps.append(time.perf_counter())
    assert report.task_id == prefill_id
    return [after - before for before, after in itertools.pairwise(timestamps)]


def measure_sharding(model_dir: Path, cache: Path) -> list[Measurement]:
    """Compare three tensor ranks with `mlx.launch`."""
    baseline = time_mlx_launch(model_dir, ranks=3)
    with ExitStack() as stack:
        tensor = baseline / BenchRunner(stack, model_dir, cache, ranks=3, strategy="tensor").time_decode()
    return [Measurement("tensor 3, exo / mlx.launch", tensor)]


def run() -> list[Measurement]:
    """Run the prefill, decode, batching and sharding benchmarks on the CPU."""
    threads = default_thread_count()
    with tempfile.TemporaryDirectory() as temp_dir, ExitStack() as stack:
        cache = Path(temp_dir)
        model_dir = make_model_without_eos(cache)
        # Stock mlx_lm, without exo's OpenBLAS.
        with spawn_worker("bench.inference", "baseline", model_dir) as (_, query_worker):
            runner = BenchRunner(stack, model_dir, cache, threads=threads)
            rounds = [
                (
                    runner.time_prefill(),
                    *query_worker("prefill"),
                    runner.time_decode(),
                    *query_worker("decode"),
                    runner.time_decode(BATCH_SIZE),
                    *query_worker("batch"),
                )
                for _ in range(ROUNDS)
            ]
        prefill, base_prefill, decode, base_decode, batch, base_batch = map(list, zip(*rounds, strict=True))
        gaps_seconds = sorted(time_decode_during_prefill(runner))
        runner.rank0.close()
        sharding_rows = measure_sharding(model_dir, cache)
    median = statistics.median(gaps_seconds)
    return [
        Measurement(
            "prefill, exo / stock mlx_lm", median_ratio(base_prefill, prefill), 10, spread=relative_spread(base_prefill)
        ),
        Measurement(
            "one stream, exo / stock mlx_lm", median_ratio(base_decode, decode), 2, spread=relative_spread(base_decode)
        ),
        Measurement(
            "eight streams, exo / stock mlx_lm", median_ratio(base_batch, batch), 8, spread=relative_spread(base_batch)
        ),
        Measurement(
            "token latency during prefill, p99 / median",
            gaps_seconds[int(0.99 * len(gaps_seconds))] / median,
            3,
            at_least=False,
        ),
        *sharding_rows,
        Measurement("prefill, tokens/s", 1 / statistics.median(prefill), unit="1/s"),
        Measurement("one stream, tokens/s", 1 / statistics.median(decode), unit="1/s"),
        Measurement("eight streams, tokens/s", 1 / statistics.median(batch), unit="1/s"),
    ]


if __name__ == "__main__":
    {"baseline": run_mlx_lm_worker, "rank": run_mlx_launch_rank}[sys.argv[1]](sys.argv[2])
