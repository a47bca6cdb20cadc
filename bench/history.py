"""Benchmark `exo history` and `exo chat` with 10,000 saved conversations of 4 KB, against a history of one."""

import os
import statistics
import subprocess
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from random import Random

from bench.measure import Measurement, median_ratio, time_interleaved
from exo_cli.app import create_host
from exo_cli.cmdutil.chat_store import open_store
from tests.e2e.cluster import PROGRAM
from tests.support.fake_rpc_server import FakeNode, reply_with_chat

ROUNDS = 9
COMMANDS = {
    "list": ("history",),
    "search, all match": ("history", "search", "word1"),
    "search, none match": ("history", "search", "word1x"),
    "chat": ("chat", "--history", "Say hello"),
    "chat -c": ("chat", "-c", "--history", "Say hello"),
}


def run() -> list[Measurement]:
    """Time whole commands. A fake node answers at once."""
    random = Random(0)
    words = [f"word{number}" for number in range(1000)]
    work = {}
    with ExitStack() as stack:
        for count in (1, 10_000):
            os.environ["EXO_HOME"] = stack.enter_context(tempfile.TemporaryDirectory())
            host = create_host()
            stack.enter_context(FakeNode(host.paths.control_socket, {"chat": reply_with_chat("Hello.")}))
            with open_store(host, writes=True) as store:
                for _ in range(count):
                    roles = ("user", "assistant") * 4
                    messages = [{"role": role, "content": " ".join(random.choices(words, k=64))} for role in roles]
                    store.save({"model": "smollm2", "messages": messages}, None, is_session=True)
            execute = partial(subprocess.run, env=dict(os.environ), input=b"", capture_output=True, check=True)
            for name, arguments in COMMANDS.items():
                work[f"{name}/{count}"] = partial(execute, [PROGRAM, *arguments])
        timings = time_interleaved(work, ROUNDS, time.perf_counter)
    rows = []
    for name in COMMANDS:
        seconds = timings[f"{name}/10000"]
        rows.append(Measurement(name, 1000 * statistics.median(seconds), 300, at_least=False, unit="ms"))
        if name.startswith("chat"):
            ratio = median_ratio(seconds, timings[f"{name}/1"])
            rows.append(Measurement(f"{name} / with one conversation", ratio, 1.1, at_least=False))
    return rows
