"""Prefill and decode rates on the layers of popular models, against llama.cpp built for this CPU.

exo runs behind `exo serve`, without speculation. A peer is a program compatible with llama-batched-bench, which has no
server or sampler. The sides take turns, and a ratio is the median over the rounds.
"""

import argparse
import json
import os
import random
import signal
import statistics
import string
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

from bench.measure import Measurement, median_ratio, relative_spread
from bench.random_models import RECIPES, RandomModel
from bench.servers import STREAMS, Server, build_llamacpp, exo_server
from bench.throughput import PLAIN, measure_bandwidth
from exo_cli.engine.system.home.paths import KERNEL_CACHE_VARIABLE
from exo_cli.engine.system.machine.resources import usable_cpu_count

ROUNDS, LAYERS, DECODE_TOKENS = 3, 4, 64
LLAMACPP, MODELS_DIR = "llama.cpp", Path("build/bench-models")
TARGETS, PEER_TARGET = {"prefill": 1.5, "decode": 1.1}, 1.1
"""Ratios to llama.cpp, and to any other peer."""


class Workload(NamedTuple):
    prompt_tokens: int
    streams: int = 1


WORKLOADS = {"short": Workload(256), "long": Workload(4096), "streams": Workload(16, STREAMS)}
DEEP_ROW, DEEP_RECIPE, DEEP_WORKLOAD = "16k", "qwen3-30b-a3b", Workload(16_000)
"""This row has only a `long` column. It has half the layers, because attention takes most of its time."""
ROWS = (*RECIPES, DEEP_ROW)
Rates = dict[tuple[str, Workload], float]
"""Tokens per second, by phase and workload."""


def stream_times(
    server: Server, logit_bias: Mapping[str, int], prompt_tokens: int, clock: Callable[[], float] = time.perf_counter
) -> list[float]:
    """Complete a random prompt and return the arrival time of each token."""
    body = {"model": server.model, "prompt": random.choices(range(20, 250), k=prompt_tokens), "stream": True}
    body |= {"max_tokens": DECODE_TOKENS + 1, "temperature": 1, "logit_bias": logit_bias}
    request = urllib.request.Request(
        f"{server.url}/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"}
    )
    with urllib.request.urlopen(request, timeout=1800) as response:
        chunks = (json.loads(line[6:]) for line in response if line.startswith(b"data: {"))
        times = [clock() for chunk in chunks for choice in chunk["choices"] for _ in choice["text"]]
    assert len(times) == DECODE_TOKENS + 1, f"received {len(times)} tokens"
    return times


def measure_exo(server: Server, model: RandomModel, workloads: Sequence[Workload]) -> Rates:
    """Decode is timed from the moment at which every stream has its first token."""
    vocabulary = json.loads((model.folder / "tokenizer.json").read_text())["model"]["vocab"]
    letters = {str(vocabulary[letter]): 100 for letter in string.ascii_letters}  # Each token is then one character.
    rates = {}
    for workload in workloads:
        with ThreadPoolExecutor(workload.streams) as pool:
            start = time.perf_counter()
            streams = list(pool.map(partial(stream_times, server, letters), workload.streams * workload[:1]))
        first, last = (max(times[index] for times in streams) for index in (0, -1))
        rates["prefill", workload] = workload.streams * workload.prompt_tokens / (first - start)
        rates["decode", workload] = sum(arrival > first for times in streams for arrival in times) / (last - first)
    return rates


def measure_peer(program: Path, model: RandomModel, workloads: Sequence[Workload]) -> Rates:
    rates = {}
    for workload in workloads:
        (prompt_tokens, streams), threads = workload, usable_cpu_count()
        lengths = f"{min(prompt_tokens, WORKLOADS['short'].prompt_tokens)},{prompt_tokens}"  # The first warms up.
        options = ["-t", threads, "-tb", threads, "-c", streams * (prompt_tokens + 256), "-npp", lengths]
        command = [program, "-m", model.gguf, *options, "-ntg", DECODE_TOKENS, "-npl", streams]
        with tempfile.TemporaryDirectory() as log_dir:
            result = subprocess.run(list(map(str, command)), capture_output=True, text=True, cwd=log_dir)
        rows = [line.split("|") for line in (result.stdout + result.stderr).splitlines() if line.count("|") == 11]
        rows = [row for row in rows if row[1].strip().isdigit()]
        if len(rows) == 2:
            rates["prefill", workload], rates["decode", workload] = float(rows[1][6]), float(rows[1][8])
        else:
            print(f"{program} failed on {model.gguf.name}: {result.stderr[-300:]}", file=sys.stderr)
    return rates


def measure_row(
    name: str, model: RandomModel, workloads: Sequence[Workload], peers: Mapping[str, Path], rounds: int
) -> Iterator[Measurement]:
    samples = defaultdict(list)
    context = max(4096, *(workload.prompt_tokens + 256 for workload in workloads))
    with exo_server(model.folder, *PLAIN, context=context) as server:
        warmup = [workload._replace(prompt_tokens=min(workload.prompt_tokens, 256)) for workload in workloads]
        measure_exo(server, model, list(dict.fromkeys(warmup)))
        sides = [("exo", partial(measure_exo, server))]
        sides += [(peer, partial(measure_peer, program)) for peer, program in peers.items()]
        for index in range(rounds):
            for workload in workloads:
                for side, measure in sides[:: -1 if index % 2 else 1]:
                    for key, rate in measure(model, [workload]).items():
                        samples[side, *key].append(rate)
    for workload in workloads:
        for phase in ("prefill", "decode") if workload.streams == 1 else ("decode",):
            column = f"{phase} {workload.prompt_tokens}" if workload.streams == 1 else f"{workload.streams} streams"
            ours = samples["exo", phase, workload]
            yield Measurement(f"{name}, {column}", statistics.median(ours), unit="tok/s")
            for peer in peers:
                if len(theirs := samples[peer, phase, workload]) == rounds:
                    target, spread = TARGETS[phase] if peer == LLAMACPP else PEER_TARGET, relative_spread(theirs)
                    yield Measurement(f"{name}, {column} / {peer}", median_ratio(ours, theirs), target, spread=spread)
            if (phase, workload) == ("decode", WORKLOADS["short"]):
                share = statistics.median(ours) * model.decode_bytes() / measure_bandwidth()
                yield Measurement(f"{name}, {column} / memory bandwidth", share)


def run(
    rows: Sequence[str] = ROWS,
    columns: Sequence[str] = tuple(WORKLOADS),
    rounds: int = ROUNDS,
    layers: int = LAYERS,
    models: Path = MODELS_DIR,
    peers: Mapping[str, Path] | None = None,
) -> Iterator[Measurement]:
    peers = {LLAMACPP: build_llamacpp()} if peers is None else peers
    models = models.resolve()
    os.environ.setdefault(KERNEL_CACHE_VARIABLE, str(models / "kernels"))
    for row in rows:
        if row != DEEP_ROW:
            workloads = [WORKLOADS[column] for column in columns]
            yield from measure_row(row, RandomModel(models, row, layers), workloads, peers, rounds)
        elif "long" in columns:
            model = RandomModel(models, DEEP_RECIPE, max(1, layers // 2))
            yield from measure_row(DEEP_RECIPE, model, [DEEP_WORKLOAD], peers, rounds)


def parse_peer(text: str) -> tuple[str, Path]:
    name, _, program = text.partition("=")
    if not (Path(program).is_file() and os.access(program, os.X_OK)):
        raise argparse.ArgumentTypeError(f"expected NAME=PROGRAM with an executable file, got {text}")
    return name, Path(program).resolve()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.architectures", description=__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--columns", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--rounds", type=int, choices=range(1, 100), default=ROUNDS, metavar="N")
    parser.add_argument("--layers", type=int, choices=range(1, 100), default=LAYERS, metavar="N")
    parser.add_argument("--models", type=Path, default=MODELS_DIR, metavar="DIR", help="where the models are kept")
    parser.add_argument(
        "--peers",
        nargs="*",
        type=parse_peer,
        metavar="NAME=PROGRAM",
        help=f"programs to compare with, possibly none (default: build {LLAMACPP})",
    )
    options = vars(parser.parse_args())
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the node too, which is a daemon.
    if options["peers"] is not None:
        options["peers"] = dict(options["peers"])
    for row in run(**options):
        print(f"{row.what:50} {row.value:10,.2f} {row.unit:6} {row.verdict}", flush=True)


if __name__ == "__main__":
    main()
