"""The time to a first answer: with no node started against a running node, and on a GGUF file against peers.

A cold run starts with an empty cache directory, and against Ollama also without the file in the page cache. A warm run
follows it. Downloads are not timed. Every answer is cut to the same few tokens.
"""

import argparse
import hashlib
import json
import os
import shutil
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from bench.gguf_models import post
from bench.measure import Measurement, median_ratio, relative_spread
from bench.servers import EXO, build_llamacpp, llama_server
from tests.e2e.cluster import wait_until
from tests.models.model_cache import ModelCache
from tests.support import prerequisites
from tests.support.foreign_servers import OLLAMA_TEMPLATE
from tests.support.ports import free_port

ROUNDS, TOKENS, TIMEOUT_SECONDS = 3, 8, 900
PROMPT = "What is the capital of France?"
SYSTEM_PROMPT = "You are a helpful AI assistant named SmolLM, trained by Hugging Face"
"""What the file's own template adds. Ollama's would leave it out."""
MESSAGES = [{"role": "system", "content": SYSTEM_PROMPT}, {"role": "user", "content": PROMPT}]
Timings = dict[tuple[str, str], list[float]]
"""The seconds of each round, by side and by "cold" or "warm"."""


class Installation:
    """An `exo` executable with its own home."""

    def __init__(self, program: Path, home: Path) -> None:
        self._program = program
        self._home = home
        ignored = ("EXO_", "PYTHONDONTWRITEBYTECODE")  # An installer writes bytecode.
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith(ignored)}
        self._environment |= {"EXO_HOME": str(home), "XDG_DATA_HOME": str(home)}

    def run(self, *arguments: object) -> str:
        return run_command([self._program, *arguments], self._environment)

    def time_answer(self, model: object, n_tokens: int = TOKENS) -> float:
        start = time.perf_counter()
        answer = self.run("chat", "-m", model, "--seed", 1, "--max-tokens", n_tokens, PROMPT)
        seconds = time.perf_counter() - start
        assert answer.strip(), "the answer is empty"
        return seconds

    def time_load(self, gguf: Path, n_tokens: int = TOKENS) -> float:
        """Time an answer from a node that has just started. The next node must not find the model still placed."""
        with self.stopping_node():
            self.run("node", "start", "--detach")
            seconds = self.time_answer(gguf, n_tokens)
            self.run("delete", "--all", "--yes")
        return seconds

    def clear_cache(self) -> None:
        shutil.rmtree(self._home / "cache")

    @contextmanager
    def stopping_node(self) -> Iterator[None]:
        """Stop the node, however it was started, after the block."""
        try:
            yield
        finally:
            self.run("node", "stop")


def run_command(command: list[object], environment: Mapping[str, str]) -> str:
    argv = list(map(str, command))
    process = subprocess.run(
        argv, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT_SECONDS
    )
    assert process.returncode == 0, f"{argv} failed:\n{process.stderr}"
    return process.stdout


def compare_with_running_node(rounds: int) -> Iterator[Measurement]:
    """Time the whole `exo chat` command on SmolLM2-135M, with and without `exo node start`."""
    timings = defaultdict[str, list[float]](list)
    with tempfile.TemporaryDirectory() as temp_dir:
        exo = Installation(EXO, Path(temp_dir, "exo"))
        exo.run("models", "pull", "smollm2")
        for _ in range(rounds):
            with suppress(FileNotFoundError):
                exo.clear_cache()
            with exo.stopping_node():
                timings["first chat, cold"].append(exo.time_answer("smollm2"))
            with exo.stopping_node():
                timings["first chat, warm"].append(exo.time_answer("smollm2"))
                timings["second chat"].append(exo.time_answer("smollm2"))
            with exo.stopping_node():
                exo.run("node", "start", "--detach")
                exo.time_answer("smollm2")
                timings["running node"].append(exo.time_answer("smollm2"))
    ratio = median_ratio(timings["second chat"], timings["running node"])
    spread = relative_spread(timings["running node"])
    yield Measurement("second chat: no node / running node", ratio, 1.5, at_least=False, spread=spread)
    for name, seconds in timings.items():
        yield Measurement(f"  {name}", statistics.median(seconds), unit="s")


def evict_from_page_cache(*files: Path) -> None:
    for file in files:
        with file.open("rb") as stream:
            os.fsync(stream.fileno())  # Dirty pages would stay.
            os.posix_fadvise(stream.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class Ollama:
    """An Ollama server on loopback that has one GGUF file, as `small`."""

    def __init__(self, folder: Path, gguf: Path) -> None:
        self._program = shutil.which(os.environ.get("OLLAMA", "ollama")) or prerequisites.install_ollama()
        self._address = f"127.0.0.1:{free_port()}"
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        self._environment = {**os.environ, "HOME": str(folder), "OLLAMA_MODELS": str(folder / "models")}
        self._environment |= {"OLLAMA_HOST": self._address, "OLLAMA_NO_CLOUD": "1", "NO_PROXY": "*"}
        folder.mkdir()
        (folder / "Modelfile").write_text(f'FROM {gguf}\nTEMPLATE """{OLLAMA_TEMPLATE}"""')
        with self.serve():
            run_command([self._program, "create", "small", "-f", folder / "Modelfile"], self._environment)
        self.files = list((folder / "models" / "blobs").iterdir())

    @contextmanager
    def serve(self) -> Iterator[None]:
        command = [self._program, "serve"]
        output = subprocess.DEVNULL
        with subprocess.Popen(command, env=self._environment, stdout=output, stderr=output) as process:

            def is_ready() -> bool:
                assert process.poll() is None, "Ollama has exited"
                with suppress(OSError):
                    return bool(self._fetch("/api/tags"))
                return False

            try:
                wait_until(is_ready, "Ollama", TIMEOUT_SECONDS)
                yield
            finally:
                process.terminate()

    def time_answer(self) -> float:
        body = {"model": "small", "messages": MESSAGES, "stream": False, "options": {"seed": 1, "num_predict": TOKENS}}
        start = time.perf_counter()
        answer = json.loads(self._fetch("/api/chat", json.dumps(body).encode()))
        seconds = time.perf_counter() - start
        assert answer["message"]["content"].strip(), "the answer is empty"
        return seconds

    def _fetch(self, route: str, data: bytes | None = None) -> bytes:
        with self._opener.open(f"http://{self._address}{route}", data, TIMEOUT_SECONDS) as response:
            return response.read()


def compare_with_ollama(gguf: Path, rounds: int) -> Iterator[Measurement]:
    """Time the first request, which loads the model, on a node or server that has just started."""
    timings: Timings = defaultdict(list)
    with tempfile.TemporaryDirectory() as temp_dir:
        exo = Installation(EXO, Path(temp_dir, "exo"))
        ollama = Ollama(Path(temp_dir, "ollama"), gguf)
        for _ in range(rounds):
            with suppress(FileNotFoundError):
                exo.clear_cache()
            evict_from_page_cache(gguf, *ollama.files)
            for state in ("cold", "warm"):
                timings["exo", state].append(exo.time_load(gguf))
                with ollama.serve():
                    timings["Ollama", state].append(ollama.time_answer())
    yield from summarize(timings, "GGUF load", "Ollama")


def compare_with_llama_server(gguf: Path, rounds: int) -> Iterator[Measurement]:
    """Time a first token from a file in the page cache: exo from the request to a node, the server from its start."""
    program = build_llamacpp("llama-server")
    timings: Timings = defaultdict(list)
    with tempfile.TemporaryDirectory() as temp_dir, gguf.open("rb") as file:
        hashlib.file_digest(file, "md5")  # This reads it into the page cache.
        exo = Installation(EXO, Path(temp_dir, "exo"))
        for _ in range(rounds):
            with suppress(FileNotFoundError):
                exo.clear_cache()
            for state in ("cold", "warm"):
                timings["exo", state].append(exo.time_load(gguf, n_tokens=1))
                start = time.perf_counter()
                with llama_server(program, gguf) as server:
                    post(f"{server.url}/v1/chat/completions", {"messages": MESSAGES, "max_tokens": 1}).close()
                    timings["llama-server", state].append(time.perf_counter() - start)
    yield from summarize(timings, "GGUF load", "llama-server", cold_limit=2)


def summarize(timings: Timings, label: str, peer: str, cold_limit: float | None = None) -> Iterator[Measurement]:
    for state in ("warm", "cold"):
        ratio = median_ratio(timings["exo", state], timings[peer, state])
        limit = cold_limit if state == "cold" else None
        spread = relative_spread(timings[peer, state])
        yield Measurement(f"{label}, {state}: exo / {peer}", ratio, limit, at_least=False, spread=spread)
        for name in ("exo", peer):
            yield Measurement(f"  {name}", statistics.median(timings[name, state]), unit="s")


GGUF_COMPARISONS = {"llama-server": compare_with_llama_server, "ollama": compare_with_ollama}


def run() -> Iterator[Measurement]:
    yield from compare_with_running_node(ROUNDS)
    for compare in GGUF_COMPARISONS.values():
        yield from compare(ModelCache().gguf("1.7b", "Q4_K_M"), ROUNDS)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.first_answer", description=__doc__)
    parser.add_argument("peer", choices=("node", *GGUF_COMPARISONS), help="the comparison to run")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--gguf", type=Path, metavar="FILE", help="a SmolLM2 file, instead of the 1.7B as Q4_K_M")
    args = parser.parse_args()
    if args.peer == "node":
        rows = compare_with_running_node(args.rounds)
    else:
        rows = GGUF_COMPARISONS[args.peer]((args.gguf or ModelCache().gguf("1.7b", "Q4_K_M")).resolve(), args.rounds)
    for row in rows:
        print(f"{row.what:35} {row.value:8.2f} {row.unit:6} {row.verdict}", flush=True)


if __name__ == "__main__":
    main()
