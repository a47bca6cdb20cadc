"""Whole GGUF models, placed with default options, against servers compatible with llama-server on the same files.

Both sides get the same HTTP requests, with sampling. They take turns, and a ratio is the median over the rounds. exo's
speculation is on, as by default, but the random prompts and a temperature of 2 give it little to copy. At lower
temperatures, a model may answer noise by repeating itself.
"""

import argparse
import json
import math
import os
import random
import shutil
import signal
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from http.client import HTTPResponse
from itertools import product
from pathlib import Path

from bench.architectures import LLAMACPP, parse_peer
from bench.measure import Measurement, median_ratio, relative_spread
from bench.servers import EXO, Completion, build_llamacpp
from bench.throughput import measure_bandwidth
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata
from exo_cli.engine.store.inventory import read_gguf
from exo_cli.engine.system.machine.resources import usable_cpu_count
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.models import reference
from tests.models.model_cache import ModelCache
from tests.models.nodes import Node
from tests.support.ports import free_port

SIZES, PRESETS, PARTS = ("1.7b", "3b"), ("Q4_K_M", "Q3_K_M", "IQ4_XS"), ("speed", "start", "kl")
GRANITE_SIZES = ("granite-moe", "granite-2b")
ROUNDS, PROMPT_TOKENS, DECODE_TOKENS, KL_TOKENS, KL_CANDIDATES = 3, 512, 64, 64, 20
TARGETS = {"prefill": 1.6, "decode": 1.25, "start": 1.5, "kl": 1.0, "weights": 1.05}
DENSE_BANDWIDTH_TARGET, EXPERTS_BANDWIDTH_TARGET = 0.85, 0.65
KL_PROMPT = "Write an essay on the history of the printing press."
Endpoint = tuple[str, str]
"""A server's URL, and its name for the model."""


def post(url: str, body: Mapping[str, object]) -> HTTPResponse:
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    return urllib.request.urlopen(request, timeout=900)


def complete(endpoint: Endpoint, banned_ids: Sequence[int], prompt_tokens: int, max_tokens: int) -> Completion:
    """Stream a completion of random tokens, with every sampler set, since the servers have different defaults."""
    (url, model), prompt = endpoint, random.choices(range(1000, 20_000), k=prompt_tokens)
    body = {"model": model, "prompt": prompt, "max_tokens": max_tokens, "logit_bias": dict.fromkeys(banned_ids, -100)}
    body |= {"temperature": 2, "top_k": 40, "top_p": 1, "min_p": 0}
    body |= {"stream": True, "stream_options": {"include_usage": True}}
    start, first_token, n_tokens = time.perf_counter(), 0.0, max_tokens
    with post(f"{url}/v1/completions", body) as response:
        for chunk in (json.loads(line[6:]) for line in response if line.startswith(b"data: {")):
            first_token = first_token or time.perf_counter()
            n_tokens = (chunk.get("usage") or {}).get("completion_tokens", n_tokens)
    return Completion(prompt_tokens, n_tokens, start, first_token, time.perf_counter(), "", 0)


@contextmanager
def place(node: Node, url: str, file: Path) -> Iterator[Endpoint]:
    instance = node.exo("place", file, "--timeout", "30m")
    try:
        yield url, instance["model"]
    finally:
        node.exo("delete", instance["instance_id"])


@contextmanager
def start_peer(program: Path, file: Path, *extra_options: object) -> Iterator[Endpoint]:
    port, threads = free_port(), usable_cpu_count()
    url, options = f"http://127.0.0.1:{port}", ["--host", "127.0.0.1", "--port", port, "-c", 8192, "-t", threads]
    command, output = list(map(str, [program, "-m", file, *options, *extra_options])), subprocess.DEVNULL
    with (
        tempfile.TemporaryDirectory() as logs,
        subprocess.Popen(command, cwd=logs, stdout=output, stderr=output) as peer,
    ):
        try:
            while not is_healthy(url):
                assert peer.poll() is None, f"{program} exited on {file.name}"
                time.sleep(0.02)
            yield url, file.name
        finally:
            peer.kill()


def is_healthy(url: str) -> bool:
    with suppress(OSError), urllib.request.urlopen(f"{url}/health", timeout=60):
        return True
    return False


def evict(file: Path, node: Node) -> None:
    """Drop a file from the page cache, and delete what exo has derived from it."""
    shutil.rmtree(node.cache_dir / "converted", ignore_errors=True)
    with file.open("rb") as stream:
        os.fsync(stream.fileno())
        os.posix_fadvise(stream.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def compare_with_bandwidth(file: Path, rates: Sequence[float], bandwidths: Sequence[float]) -> Iterator[Measurement]:
    """Compare the weights that decode reads per second with the bandwidth of the same round, ignoring the KV cache."""
    headers = read_gguf(file, file.stem)[1]
    metadata = headers[0].metadata
    prefix = metadata["general.architecture"]
    used_fraction = metadata.get(f"{prefix}.expert_used_count", 0) / (metadata.get(f"{prefix}.expert_count") or 1)
    sizes = {tensor.name: tensor.size_bytes for header in headers for tensor in header.tensors}
    if "output.weight" in sizes:  # Otherwise the embeddings are also the output head.
        del sizes["token_embd.weight"]
    step_bytes = sum(size * used_fraction if "_exps." in name else size for name, size in sizes.items())
    share = step_bytes * median_ratio(rates, bandwidths)
    target = EXPERTS_BANDWIDTH_TARGET if used_fraction else DENSE_BANDWIDTH_TARGET
    yield Measurement("weights per token", step_bytes / 1e6, unit="MB")
    yield Measurement("memory bandwidth", statistics.median(bandwidths) / 1e9, unit="GB/s")
    yield Measurement("decode / memory bandwidth", share, target, spread=relative_spread(bandwidths))


def measure_times(
    file: Path,
    node: Node,
    sides: Mapping[str, Callable[[], AbstractContextManager[Endpoint]]],
    parts: Sequence[str],
    rounds: int,
) -> Iterator[Measurement]:
    """Measure the rates, and the time from starting to load to the first token of a short prompt."""
    request = partial(complete, banned_ids=list(TokenizerMetadata(file).special_token_ids.values()))
    samples = defaultdict[str, dict[str, list[float]]](lambda: defaultdict(list))
    with sides["exo"]() as endpoint:  # This compiles the kernels.
        request(endpoint, prompt_tokens=PROMPT_TOKENS, max_tokens=2)
    bandwidths = list[float]()
    for index in range(rounds):
        for side in list(sides)[:: -1 if index % 2 else 1]:
            for state in ("cold", "warm") if "start" in parts else ("warm",):
                if state == "cold":
                    evict(file, node)
                start = time.perf_counter()
                with sides[side]() as endpoint:
                    first_token = request(endpoint, prompt_tokens=16, max_tokens=4).first_token
                    if "start" in parts:
                        samples[f"start, {state}"][side].append(first_token - start)
                    if "speed" in parts and state == "warm":
                        request(endpoint, prompt_tokens=PROMPT_TOKENS, max_tokens=2)
                        timed = request(endpoint, prompt_tokens=PROMPT_TOKENS, max_tokens=DECODE_TOKENS + 1)
                        samples["prefill"][side].append(PROMPT_TOKENS / (timed.first_token - timed.start))
                        samples["decode"][side].append(timed.decode_rate)
            if side == "exo" and "speed" in parts:
                bandwidths.append(measure_bandwidth())
    if bandwidths:
        yield from compare_with_bandwidth(file, samples["decode"]["exo"], bandwidths)
    for label, by_side in samples.items():
        is_rate, ours = "start" not in label, by_side.pop("exo")
        yield Measurement(label, statistics.median(ours), unit="tok/s" if is_rate else "s")
        for peer, theirs in by_side.items():
            target, spread = TARGETS[label.partition(",")[0]], relative_spread(theirs)
            yield Measurement(f"{label} / {peer}", median_ratio(ours, theirs), target, is_rate, spread)


def estimate_kl(expected: Mapping[int, float], actual: Mapping[int, float], token_ids: set[int]) -> float:
    """Return the KL divergence over some tokens, with all others as one outcome. The arguments are logprobs."""
    p, q = ([math.exp(row[token]) for token in token_ids] for row in (expected, actual))
    pairs = zip([*p, max(1e-9, 1 - sum(p))], [*q, max(1e-9, 1 - sum(q))], strict=True)
    return sum(a * math.log(a / b) for a, b in pairs)


def measure_accuracy(file: Path, node: Node, url: str, cache: ModelCache) -> Iterator[Measurement]:
    """Compare exo and llama.cpp with llama.cpp on the file's values in float16, along a text that exo samples."""
    with place(node, url, file) as (_, model):
        options = ["--no-stdin", "--no-think", "--seed", 1, "--temperature", 1, "--top-logprobs", KL_CANDIDATES]
        answer = node.exo("chat", "-m", model, *options, "--max-tokens", KL_TOKENS, KL_PROMPT)
        [runner] = node.exo("runners")
        body = {"model": model, "messages": [{"role": "user", "content": KL_PROMPT}]}
        body |= {"chat_template_kwargs": {"enable_thinking": False}}
        with post(f"{url}/tokenize", body) as response:
            prompt = json.load(response)["tokens"]
    yield Measurement(
        "weights / file", runner["memory"]["model_bytes"] / file.stat().st_size, TARGETS["weights"], False
    )
    steps, server = answer["logprobs"]["content"], cache.program("llama-server")
    assert len(prompt) == answer["usage"]["prompt_tokens"]
    text = tuple(prompt), tuple(step["token_id"] for step in steps), ("--ctx-size", "1024")
    with tempfile.TemporaryDirectory(dir=cache.root) as folder:
        command = [
            cache.program("llama-quantize"),
            "--allow-requantize",
            file,
            exact := Path(folder, "f16.gguf"),
            "F16",
        ]
        subprocess.run(command, check=True, capture_output=True)
        expected = reference.llama_cpp_logprobs(server, exact, *text)
    ours = [{each["token_id"]: each["logprob"] for each in step["top_logprobs"]} for step in steps]
    theirs = reference.llama_cpp_logprobs(server, file, *text)
    shared = [a.keys() & b.keys() & c.keys() for a, b, c in zip(expected, ours, theirs, strict=True)]
    our_kl, their_kl = (statistics.fmean(map(estimate_kl, expected, rows, shared)) for rows in (ours, theirs))
    yield Measurement("KL", 1000 * our_kl, unit="mnat")
    yield Measurement(f"KL / {LLAMACPP}", our_kl / their_kl, TARGETS["kl"], at_least=False)


def run(
    files: Sequence[Path] = (),
    parts: Sequence[str] = PARTS,
    rounds: int = ROUNDS,
    models: Path = Path("build/test-models"),
    peers: Mapping[str, Path] | None = None,
) -> Iterator[Measurement]:
    cache = ModelCache(models.resolve())
    is_timed = bool({"speed", "start"} & {*parts})
    if peers is None:
        peers = {LLAMACPP: build_llamacpp("llama-server")} if is_timed else {}
    variants = [*product(SIZES, PRESETS), *product(GRANITE_SIZES, ["Q4_K_M"])]
    defaults = (cache.gguf(size, preset, is_shortened=False) for size, preset in variants)
    with tempfile.TemporaryDirectory() as home, ExitStack() as stack:
        # With both engines, so that the default has a choice.
        node = stack.enter_context(Node(EXO, Path(home), require_llamacpp_env()))
        url = stack.enter_context(node.serve())
        for file in [file.resolve() for file in files] or defaults:
            name = f"{file.stem} on {node.exo('place', file, '--dry-run')['engine']}"
            sides = {"exo": partial(place, node, url, file)}
            sides |= {peer: partial(start_peer, program, file) for peer, program in peers.items()}
            rows = [*measure_times(file, node, sides, parts, rounds)] if is_timed else []
            rows += measure_accuracy(file, node, url, cache) if "kl" in parts else ()
            yield from (row._replace(what=f"{name}, {row.what}") for row in rows)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.gguf_models", description=__doc__)
    parser.add_argument("files", nargs="*", type=Path, help="GGUF files (default: make eight of SmolLM and Granite)")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--rounds", type=int, choices=range(1, 100), default=ROUNDS, metavar="N")
    parser.add_argument("--models", type=Path, default=Path("build/test-models"), metavar="DIR", help="the model cache")
    parser.add_argument(
        "--peers", nargs="*", type=parse_peer, metavar="NAME=PROGRAM", help="servers to time (default: build one)"
    )
    options = vars(parser.parse_args())
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the node too, which is a daemon.
    if options["peers"] is not None:
        options["peers"] = dict(options["peers"])
    for row in run(**options):
        print(f"{row.what:72} {row.value:10,.2f} {row.unit:6} {row.verdict}", flush=True)


if __name__ == "__main__":
    main()
