"""Drive a real runner subprocess over pipes. Every wait has a timeout."""

import contextlib
import os
import queue
import subprocess
import sys
import threading
import time
from functools import partial
from itertools import pairwise

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.placement.checkpoint_memory import MAX_CHECKPOINTS
from exo_cli.engine.core.placement.offload import FULL_CPU_BATCH_TOKENS
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.strategies import load_strategy
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference.llamacpp.settings import default_plan
from exo_cli.engine.runner.protocol import (
    REPORT_ADAPTER,
    Assign,
    Done,
    Generate,
    Load,
    Memory,
    StatusReport,
    Step,
    Warmup,
    encode,
)
from exo_cli.engine.system.software.build import BUILD_VARIABLE, running_package
from tests.support import fork_server

TIMEOUT_SECONDS = 60


def build_runner_environment(overrides=None):
    """Return a runner's environment. As from a node, it gets the build ID, under which it finds cached kernels."""
    return {**os.environ, BUILD_VARIABLE: running_package().build, **(overrides or {})}


def make_instance(engine, *, layers=4, ranks=1, borders=None, context=512, strategy="pipeline", shares=(), **fields):
    layer_ranges = load_strategy(strategy).split(layers, [1] * ranks, [layers] * ranks)
    layer_ranges = [range(*bounds) for bounds in pairwise(borders)] if borders else layer_ranges
    card = ModelCard(
        model_id="tiny", n_layers=layers, hidden_size=32, n_heads=4, n_kv_heads=2, head_dim=8, vocab_size=256,
        storage_bytes=100_000, embedding_bytes=10_000, context_length=context, family="llama",
    )  # fmt: skip
    shards = tuple(
        Shard(
            runner_id=f"i-1-{rank}", node_id=f"n-{rank}", rank=rank, world_size=ranks,
            share=shares[rank] if shares else 1,
            start_layer=layer_ranges[rank].start, end_layer=layer_ranges[rank].stop, n_layers=layers,
        )
        for rank in range(ranks)
    )  # fmt: skip
    return Instance(
        instance_id="i-1", model_card=card, engine=engine, strategy=strategy, context_tokens=context, shards=shards
    ).model_copy(update={"draft": "none", **fields})


def plan_llamacpp(card, context):
    """Return the fields of an instance that llama.cpp runs on the CPU of a machine with ample RAM."""
    instance = make_instance("llamacpp", layers=card.n_layers, context=context, model_card=card)
    [shard] = instance.shards
    sizes = {"batch_tokens": FULL_CPU_BATCH_TOKENS, "n_checkpoints": MAX_CHECKPOINTS}
    plan = default_plan(instance, shard, has_gpu=False).model_copy(update=sizes)
    return {"model_card": card, "shards": (shard.model_copy(update={"offload": plan}),)}


def make_chat_params(text="hello", *, stop=(), **sampling):
    return ChatParams(messages=(ChatMessage(role="user", content=text),), sampling=Sampling(**sampling), stop=stop)


def count_tokens(report):
    """Return the number of tokens in a Step report, or 0 for other reports."""
    return sum(text.tokens for text in report.texts) if isinstance(report, Step) else 0


class RunnerProcess:
    """A runner subprocess. Every report read from it is appended to `reports`."""

    def __init__(self, *arguments, env=None, cache=None, module="exo_cli.engine.runner.child", forks=True):
        """Start the process. A measurement of its memory or speed needs `forks=False`."""
        spawn = fork_server.spawn if forks else subprocess.Popen
        cache_args = ["--cache", str(cache)] if cache else []
        self._process = spawn(
            [sys.executable, "-P", "-m", module, *cache_args, *arguments],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=build_runner_environment(env),
        )  # fmt: skip
        self.pid = self._process.pid
        self.reports = []
        self.errors = b""
        self._lines = queue.SimpleQueue()
        self._threads = [threading.Thread(target=read, daemon=True) for read in (self._read, self._read_errors)]
        for thread in self._threads:
            thread.start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        """Kill the process if it is running and drain its pipes. Idempotent."""
        if self._process.poll() is None:
            self._process.kill()
        self._process.wait(TIMEOUT_SECONDS)
        for thread in self._threads:
            thread.join(TIMEOUT_SECONDS)
        for pipe in (self._process.stdin, self._process.stdout, self._process.stderr):
            with contextlib.suppress(BrokenPipeError):
                pipe.close()

    def send(self, *commands):
        self._process.stdin.write(b"".join(map(encode, commands)))
        self._process.stdin.flush()

    def send_bytes(self, data):
        self._process.stdin.write(data)
        self._process.stdin.flush()

    def close_stdin(self):
        self._process.stdin.close()

    def signal(self, number):
        os.kill(self.pid, number)

    def wait(self, seconds=TIMEOUT_SECONDS):
        return self._process.wait(seconds)

    def alive(self):
        return self._process.poll() is None

    def next(self, seconds=TIMEOUT_SECONDS):
        line = self._lines.get(timeout=seconds)
        if line is None:
            raise EOFError(self.errors.decode())
        report = REPORT_ADAPTER.validate_json(line)
        self.reports.append(report)
        return report

    def until(self, predicate, seconds=TIMEOUT_SECONDS):
        """Read reports until one satisfies the predicate, and return it."""
        deadline = time.monotonic() + seconds
        while not predicate(report := self.next(max(0.001, deadline - time.monotonic()))):
            pass
        return report

    def read_to_eof(self, seconds=TIMEOUT_SECONDS):
        """Read until EOF and return all reports."""
        with contextlib.suppress(EOFError):
            self.until(lambda _: False, seconds)
        return self.reports

    def wait_for_status(self, name, seconds=TIMEOUT_SECONDS):
        return self.until(lambda r: isinstance(r, StatusReport) and r.status.type == name, seconds).status

    def wait_for_done(self, task_id, seconds=TIMEOUT_SECONDS):
        """Return the task's Done report, which may already have been read."""

        def is_done(report):
            return isinstance(report, Done) and report.task_id == task_id

        return next(filter(is_done, self.reports), None) or self.until(is_done, seconds)

    def wait_for_tokens(self, count, seconds=TIMEOUT_SECONDS):
        n_tokens = 0

        def has_enough_tokens(report):
            nonlocal n_tokens
            n_tokens += count_tokens(report)
            return n_tokens >= count

        return self.until(has_enough_tokens, seconds)

    def make_ready(self, engine="mlx", *, model="/none", threads=1, precision="auto", **instance):
        options = {"threads": threads, "precision": precision}
        self.send(Assign(instance=make_instance(engine, **instance), runner_id="i-1-0", **options))
        self.send(Load(model_path=str(model)), Warmup())
        self.wait_for_status("RunnerReady")
        self.until(lambda report: isinstance(report, Memory))
        self.reports.clear()

    def submit(self, task_id="t-1", text="hello", **sampling):
        self.send(Generate(task_id=task_id, params=make_chat_params(text, **sampling)))

    def generated_text(self, task_id):
        return "".join(
            part.text for report in self.reports if isinstance(report, Step) for part in report.texts
            if part.task_id == task_id
        )  # fmt: skip

    def generated_images(self, task_id):
        steps = [report for report in self.reports if isinstance(report, Step)]
        return [item.image for step in steps for item in step.images if item.task_id == task_id]

    def statuses(self):
        return [report.status.type for report in self.reports if isinstance(report, StatusReport)]

    def _read(self):
        for line in self._process.stdout:
            self._lines.put(line)
        self._lines.put(None)

    def _read_errors(self):
        for line in self._process.stderr:
            self.errors += line


GatedRunner = partial(RunnerProcess, module="tests.support.gated_runner")
