"""The mlx engine against llama-server on the same GGUF file, for each kind of layer, at real widths.

Both sides run on one core and get the same HTTP requests. Rates are per second of CPU time, of exo's runner or of the
server, so other work on the machine matters little. The sides take turns, and a ratio is the median over the rounds.
"""

import argparse
import os
import signal
import statistics
import string
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

import gguf
import psutil

from bench.architectures import DECODE_TOKENS, LLAMACPP, MODELS_DIR, ROUNDS, stream_times
from bench.gguf_models import start_peer
from bench.measure import Measurement, median_ratio, pin_to_core, relative_spread
from bench.servers import Server, build_llamacpp, exo_server
from bench.throughput import PLAIN
from bench.widened_models import WIDTHS, write_widened_case
from exo_cli.engine.system.home.paths import KERNEL_CACHE_VARIABLE

PROMPT_TOKENS, TARGET = 256, 0.95


def count_cpu_seconds(server: Server) -> float:
    return sum(times.user + times.system for times in map(psutil.Process.cpu_times, server.processes))


def compare_rates(file: Path, sides: Mapping[str, Server], prompt_tokens: int, rounds: int) -> Iterator[Measurement]:
    tokens = gguf.GGUFReader(file).fields["tokenizer.ggml.tokens"].contents()
    letters = {str(tokens.index(letter)): 100 for letter in string.ascii_letters if letter in tokens}
    for server in sides.values():
        stream_times(server, letters, min(prompt_tokens, PROMPT_TOKENS))
    rates = defaultdict(list)
    for index in range(rounds):
        for side in list(sides)[:: -1 if index % 2 else 1]:
            clock = partial(count_cpu_seconds, sides[side])
            start = clock()
            first, *_, last = stream_times(sides[side], letters, prompt_tokens, clock)
            rates[side, "prefill"].append(prompt_tokens / (first - start))
            rates[side, "decode"].append(DECODE_TOKENS / (last - first))
    for phase in ("prefill", "decode"):
        ours, theirs = rates["exo", phase], rates[LLAMACPP, phase]
        yield Measurement(phase, statistics.median(ours), unit="tok/s")
        yield Measurement(f"{phase} / {LLAMACPP}", median_ratio(ours, theirs), TARGET, spread=relative_spread(theirs))


def run(
    rows: Sequence[str] = tuple(WIDTHS), prompt_tokens: int = PROMPT_TOKENS, rounds: int = ROUNDS
) -> Iterator[Measurement]:
    program = build_llamacpp("llama-server")
    os.environ.setdefault(KERNEL_CACHE_VARIABLE, str(MODELS_DIR.resolve() / "kernels"))
    for case in rows:
        with tempfile.TemporaryDirectory() as folder, pin_to_core(0):
            file = write_widened_case(Path(folder), case)
            # Saving each prompt's state would count against the peer.
            with start_peer(program, file, "--cache-ram", 0, "--ctx-checkpoints", 0) as (url, model):
                peer = Server(url, model, psutil.Process().children())
                with exo_server(file, *PLAIN) as server:
                    [node] = server.nodes
                    ours = Server(server.url, server.model, node.process.children())
                    results = list(compare_rates(file, {"exo": ours, LLAMACPP: peer}, prompt_tokens, rounds))
                    [runner] = node.exo("runners")
                    results.append(Measurement("fallbacks", len(runner.get("fallbacks") or ()), 0, False, unit=""))
                    share = ours.peak_memory_bytes() / peer.peak_memory_bytes()
                    results.append(Measurement(f"peak memory / {LLAMACPP}", share))
        yield from (row._replace(what=f"{case}, {row.what}") for row in results)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.gguf_families", description=__doc__)
    parser.add_argument("--rows", nargs="+", choices=WIDTHS, default=list(WIDTHS))
    parser.add_argument("--prompt-tokens", type=int, choices=(256, 2048, 4096), default=PROMPT_TOKENS)
    parser.add_argument("--rounds", type=int, choices=range(1, 100), default=ROUNDS, metavar="N")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the node too, which is a daemon.
    for row in run(**vars(parser.parse_args())):
        print(f"{row.what:50} {row.value:10,.2f} {row.unit:6} {row.verdict}", flush=True)


if __name__ == "__main__":
    main()
