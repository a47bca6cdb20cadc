"""Run a sharded model on a group of worker or runner processes."""

import json
import socket
import subprocess
import sys
from contextlib import ExitStack

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.runner.protocol import Assign, Cancel, Connect, Generate, Load, Memory, Stop, Warmup
from tests.engine.inference.tiny_models import CONTEXT, LAYERS
from tests.engine.runner.child_harness import RunnerProcess, build_runner_environment, make_chat_params, make_instance
from tests.support import fork_server

RING_TIMEOUT_SECONDS = 240
KEY = Secret(bytes(32)).text
ENCRYPTED = {"transport": "tls"}
"""The `RunnerGroup` options for the default transport. Without them, a group uses MLX's own ring."""


def find_free_addresses(count):
    sockets = [socket.socket() for _ in range(count)]
    try:
        for sock in sockets:
            sock.bind(("127.0.0.1", 0))
        return [f"127.0.0.1:{sock.getsockname()[1]}" for sock in sockets]
    finally:
        for sock in sockets:
            sock.close()


def compute_sharded_logits(
    size,
    folders,
    strategy="pipeline",
    module="tests.engine.inference.rank_worker",
    seconds=RING_TIMEOUT_SECONDS,
    env=None,
):
    """Run `size` workers in a ring and return rank 0's logits by model name."""
    addresses = find_free_addresses(size)
    with ExitStack() as stack:
        ranks = []
        for rank in range(size):
            process = fork_server.spawn(
                [sys.executable, "-m", module, strategy, str(rank), ",".join(addresses), *map(str, folders)],
                stdout=subprocess.PIPE,
                env=build_runner_environment({"OPENBLAS_NUM_THREADS": "1", **(env or {})}),
            )
            stack.callback(process.wait, 10)
            stack.callback(process.kill)
            ranks.append(process)
        outputs = []
        for process in ranks:  # If one fails, the others would wait for it.
            outputs.append(process.communicate(timeout=seconds)[0])
            assert process.returncode == 0
    return dict(map(json.loads, outputs[0].splitlines()))


class RunnerGroup:
    """Runner processes that serve one sharded model. `instance` overrides the tiny-model defaults."""

    def __init__(self, stack, model, size, *, child=RunnerProcess, precisions=(), threads=1, **instance):
        defaults = {"layers": LAYERS, "ranks": size, "context": CONTEXT, "transport": "tcp" if size > 1 else None}
        self.instance = make_instance("mlx", **defaults | instance)
        self.children = [stack.enter_context(child()) for _ in range(size)]
        addresses = tuple(find_free_addresses(size))
        for rank, child in enumerate(self.children):
            precision = precisions[rank] if precisions else "auto"
            child.send(Assign(instance=self.instance, runner_id=f"i-1-{rank}", threads=threads, precision=precision))
            child.send(Connect(ring=addresses, key=KEY), Load(model_path=str(model)), Warmup())
        for child in self.children:
            child.wait_for_status("RunnerReady", RING_TIMEOUT_SECONDS)

    def submit(self, task_id, text="hello", **sampling):
        self.submit_params(task_id, make_chat_params(text, **sampling))

    def submit_params(self, task_id, params):
        self.children[0].send(Generate(task_id=task_id, params=params))
        for child in self.children[1:]:
            child.send(Generate(task_id=task_id))

    def cancel(self, task_id):
        for child in self.children:
            child.send(Cancel(task_id=task_id))

    def done(self, task_id, seconds=RING_TIMEOUT_SECONDS):
        """Wait for the task to finish and return each rank's `Done` report."""
        return [child.wait_for_done(task_id, seconds) for child in self.children]

    def text(self, task_id):
        return self.children[0].generated_text(task_id)

    def weight_bytes(self):
        """Return the size of the weights loaded on each rank."""
        return [
            next(report.model_bytes for report in child.reports if isinstance(report, Memory))
            for child in self.children
        ]

    def stop(self):
        """Stop all runners and assert that they exit cleanly."""
        for child in self.children:
            child.send(Stop())
        for child in self.children:
            child.read_to_eof()
            assert child.wait() == 0


def generate_single_rank(folder, text, **sampling):
    with RunnerProcess() as child:
        child.make_ready(model=folder, layers=LAYERS, context=CONTEXT)
        child.submit("t-1", text, **sampling)
        child.wait_for_done("t-1")
        return child.generated_text("t-1")
