"""The small model on a CPU: our runner, alone, with many requests and split in two, against mlx_lm as it is shipped.

Ours are real runner processes behind their pipes, with the library that a node gives them; theirs is mlx_lm in a
process of its own, which knows nothing of that. A round of one, then a round of the other. No token ends an answer.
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
    """The small model as a folder, with an end that it never says."""
    from exo_cli.engine.inference.mlx.gguf import converted_in

    folder = cache / "endless"
    shutil.copytree(converted_in(cache, gguf_file()), folder)
    for name, key, value in (
        ("config.json", "eos_token_id", 0),
        ("tokenizer_config.json", "eos_token", "<|endoftext|>"),
    ):
        facts = json.loads((folder / name).read_text())
        (folder / name).write_text(json.dumps({**facts, key: value}))
    return folder


class Runner:
    """One runner, or the ranks of one."""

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
        """Up to its being ready."""
        child = partial(Child, cache=cache, env=blas_environment(cache, threads) if has_blas else {})
        placed = {"layers": LAYERS, "context": CONTEXT, "strategy": strategy}
        precisions = (precision,) * ranks
        self._group = Group(
            stack, folder, ranks, child=child, threads=threads, precisions=precisions, borders=borders, **placed
        )
        self.lead = self._group.children[0]
        self._count = 0

    def ask(self, words: int, tokens: int) -> str:
        """A prompt that nobody has asked before."""
        self._count += 1
        text = " ".join(f"{self._count}{number % 10}" for number in range(words // 4))
        self._group.ask(f"t-{self._count}", text, temperature=0, max_tokens=tokens)
        return f"t-{self._count}"

    def done(self, count: int = 1) -> list[Done]:
        """The next ends."""
        return [self.lead.until(lambda report: isinstance(report, Done), 600) for _ in range(count)]

    def reads(self) -> float:
        """Seconds a token of a prompt."""
        self.ask(400, 1)
        [done] = self.done()
        return done.usage.first_token_seconds / done.usage.prompt_tokens

    def writes(self, count: int = 1) -> float:
        """Seconds a token, of `count` requests at once, while all of them write."""
        asked = [self.ask(32, TOKENS) for _ in range(count)]
        seen, writing, ends = list[float](), set[str](), 0
        while ends < count:
            report = self.lead.next(600)
            ends += isinstance(report, Done)
            told = {text.task_id for text in report.texts if text.tokens} if isinstance(report, Step) else set()
            writing |= told
            if asked[0] in told and len(writing) == count and not ends:
                seen.append(time.perf_counter())
        return statistics.median(after - before for before, after in itertools.pairwise(seen)) / count

    def answers(self, count: int = 1) -> float:
        """Seconds a token, of `count` requests at once, with the reading of all their prompts."""
        for _ in range(count):
            self.ask(32, ANSWER_TOKENS)
        ends = self.done(count)
        assert [done.usage.tokens for done in ends] == [ANSWER_TOKENS] * count
        return max(done.usage.seconds for done in ends) / (count * ANSWER_TOKENS)


def theirs(folder: str) -> None:
    """In a process of its own: seconds a token of what a line asks for."""
    import mlx_lm

    model, tokenizer = mlx_lm.load(folder)
    for line in sys.stdin:
        prompt = tokenizer.encode("word " * THEIR_WORDS)
        began = time.perf_counter()
        match line.strip():
            case "reads":
                next(mlx_lm.stream_generate(model, tokenizer, prompt, max_tokens=1))
                taken = (time.perf_counter() - began) / len(prompt)
            case "writes":
                told = list(mlx_lm.stream_generate(model, tokenizer, prompt[:4], max_tokens=THEIR_TOKENS))
                taken = 1 / told[-1].generation_tps
            case _:
                said = mlx_lm.batch_generate(model, tokenizer, [prompt[:4]] * MANY, max_tokens=THEIR_TOKENS)
                taken = 1 / said.stats.generation_tps
        print(taken, flush=True)


def launched(folder: str) -> None:
    """As a rank under mlx's own launcher: rank 0 prints the seconds a token of a model that they share."""
    import mlx.core as mx
    import mlx_lm
    from mlx_lm.utils import sharded_load

    group = mx.distributed.init()
    model, tokenizer = sharded_load(folder, tensor_group=group)
    told = list(mlx_lm.stream_generate(model, tokenizer, [1, 2, 3, 4], max_tokens=THEIR_TOKENS))
    if group.rank() == 0:
        print(1 / told[-1].generation_tps, flush=True)


def under_their_launcher(folder: Path, ranks: int) -> float:
    """Seconds a token of the same split there."""
    program = [sys.executable, "-m", "bench.inference", "launched", str(folder)]
    launcher = Path(sys.executable).with_name("mlx.launch")
    command = [str(launcher), "-n", str(ranks), "--backend", "ring", "-p", str(free_port()), "--cwd", str(Path.cwd())]
    done = subprocess.run([*command, "--", *program], check=True, capture_output=True, text=True, timeout=600)
    return float(done.stdout.split()[-1])


def gaps(runner: Runner) -> list[float]:
    """Seconds between the tokens of one who writes while a long prompt is read."""
    writer = runner.ask(32, 4000)
    runner.lead.until_tokens(8)
    reader = runner.ask(LONG, 1)
    seen: list[float] = []
    while not isinstance(report := runner.lead.next(600), Done):
        if isinstance(report, Step) and any(text.task_id == writer and text.tokens for text in report.texts):
            seen.append(time.perf_counter())
    assert report.task_id == reader
    return [after - before for before, after in itertools.pairwise(seen)]


@contextmanager
def on_one_core() -> Iterator[None]:
    """Who is started meanwhile has one core for ever, where the system can do that."""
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
    """Two ranks with a core each beside one that has everything, and three beside the same under mlx's launcher."""
    rows = list[Row]()
    # Without OpenBLAS four rows take four times as long as one. Rank 0 has the head, which is as much as four layers.
    by_row = {"precision": "stored", "has_blas": False}
    for kind, streams, how, borders, bar in (
        ("float32, ", 1, {"precision": "float32"}, None, 0.85),
        ("float32, ", 4, {"precision": "float32"}, None, 0.85),
        ("packed, ", 4, {"precision": "stored"}, None, 1.4),
        ("packed, without OpenBLAS, ", 4, by_row, (0, 14, LAYERS), 1.4),
    ):
        with ExitStack() as stack:
            with on_one_core():
                one = Runner(stack, folder, cache, **how)
            two = Runner(stack, folder, cache, ranks=2, borders=borders, **how)
            rounds = [(one.writes(streams), two.writes(streams)) for _ in range(ROUNDS)]
        whole, halves = map(list, zip(*rounds, strict=True))
        what = f"{kind}{streams} in two, one core each / one core"
        rows.append(Row(what, ratio(whole, halves), bar, spread=spread(whole)))
        if how:
            rows.append(Row(f"{kind}{streams} on one core, tokens a second", 1 / statistics.median(whole), unit="1/s"))
    theirs = under_their_launcher(folder, ranks=3)
    with ExitStack() as stack:
        tensor = theirs / Runner(stack, folder, cache, ranks=3, strategy="tensor").writes()
    return [*rows, Row("tensor 3, ours / under mlx.launch", tensor)]


def run() -> list[Row]:
    """The bars of inference on this machine's CPU."""
    threads = threads_for(cores(), 1)
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        cache = Path(name)
        folder = endless(cache)
        # mlx_lm as anybody has it.
        with asked("bench.inference", "theirs", folder) as (_, ask):
            ours = Runner(stack, folder, cache, threads=threads)
            rounds = [
                (ours.reads(), *ask("reads"), ours.writes(), *ask("writes"), ours.writes(MANY), *ask("many"))
                for _ in range(ROUNDS)
            ]
        reads, their_reads, writes, their_writes, many, their_many = map(list, zip(*rounds, strict=True))
        whole = [(ours.answers(), ours.answers(MANY)) for _ in range(ROUNDS)]
        between = sorted(gaps(ours))
        ours.lead.close()
        shared = in_parts(folder, cache)
    answer, answers = map(list, zip(*whole, strict=True))
    median = statistics.median(between)
    return [
        Row("prompt, ours / mlx_lm as shipped", ratio(their_reads, reads), 10, spread=spread(their_reads)),
        Row("one stream, ours / mlx_lm as shipped", ratio(their_writes, writes), 2, spread=spread(their_writes)),
        Row("eight streams, ours / mlx_lm as shipped", ratio(their_many, many), 8, spread=spread(their_many)),
        Row("eight chats / one, prompts included", ratio(answer, answers), 4.5, spread=spread(answer)),
        Row("gap beside a long prompt, p99 / median", between[int(0.99 * len(between))] / median, 3, at_least=False),
        *shared,
        Row("prompt, tokens a second", 1 / statistics.median(reads), unit="1/s"),
        Row("one stream, tokens a second", 1 / statistics.median(writes), unit="1/s"),
        Row("eight streams, tokens a second", 1 / statistics.median(many), unit="1/s"),
    ]


if __name__ == "__main__":
    {"theirs": theirs, "launched": launched}[sys.argv[1]](sys.argv[2])
