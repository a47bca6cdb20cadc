"""The way through `exo serve`: beside the same asked of the node's own socket, and beside the servers of others.

The first is with the scripted engine, which says as many tokens as it can, so that what is measured is the way and not
a model. The others have the same small model as we have beside them: `mlx_lm.server` with the same library for its
matrix products, and that of llama.cpp. A round of one after a round of the other, under more and more clients.
"""

import http.client
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import psutil

from bench.inference import endless
from bench.llamacpp import a_server
from bench.measure import Row, ratio, spread
from exo_cli.engine.probe import threads_for
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.system.resources import cores
from tests.e2e.cluster import Home, free_port, wait_until
from tests.engine.inference.llamacpp_env import FOLDER
from tests.engine.inference.smollm import gguf_file

ROUNDS, TOKENS, TOKEN = 20, 2000, "word"
SAID = [{"role": "user", "content": "hi"}]
CLIENTS, MODEL_ROUNDS, MODEL_TOKENS = (1, 4, 8, 16), 9, 16
WAIT_SECONDS = 600


def connected(port: int) -> http.client.HTTPConnection:
    """A connection to a server."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_SECONDS)
    connection.connect()
    return connection


def streamed(connection: http.client.HTTPConnection, **asked: object) -> Iterator[str]:
    """The text of a chat, as it comes."""
    headers = {"content-type": "application/json"}
    connection.request("POST", "/v1/chat/completions", json.dumps({"stream": True, **asked}), headers)
    response = connection.getresponse()
    assert response.status == 200, response.read()
    for line in response:
        if line.startswith(b"data: {"):
            yield json.loads(line[6:])["choices"][0]["delta"].get("content") or ""
    connection.close()


@contextmanager
def serving(home: Home) -> Iterator[tuple[int, int]]:
    """`exo serve` for a node: its port and its process."""
    server = home.begin("serve", "--listen", "127.0.0.1:0")
    url = wait_until(lambda: server.err.partition("/v1")[0] if "/v1" in server.err else "", "its address", 30)
    yield int(url.rpartition(":")[2]), server.process.pid


# -- the way alone ----------------------------------------------------------------------------------------------------


def through_socket(home: Home) -> Iterator[str]:
    """A chat, asked of the node."""
    with home.client() as client:
        for event in client.stream("chat", model="m", messages=SAID, sampling={"max_tokens": TOKENS}):
            yield event["text"] if event["type"] == "chunk" else ""


def timed(pieces: Iterator[str]) -> tuple[float, float]:
    """Seconds until the first token, and for each of all; several may come as one piece."""
    began = time.perf_counter()
    said = next(piece for piece in pieces if piece)
    first = time.perf_counter() - began
    said += "".join(pieces)
    assert said == TOKEN * TOKENS
    return first, (time.perf_counter() - began) / TOKENS


def beside_the_socket(home: Home, folder: Path) -> list[Row]:
    """What the way through HTTP takes."""
    home.start()
    script = folder / "script"
    script.write_text(f"repeat forever token {TOKEN}\n")
    home.place("m", script)
    with serving(home) as (port, _):
        ways = (
            lambda: through_socket(home),
            lambda: streamed(connected(port), model="m", messages=SAID, max_tokens=TOKENS),
        )
        rounds = [[timed(way()) for way in ways] for _ in range(ROUNDS + 1)][1:]
    (socket_first, socket_each), (http_first, http_each) = (
        zip(*(each[way] for each in rounds), strict=True) for way in range(2)
    )
    faster = ratio([*socket_each], [*http_each])
    return [
        Row("first token, socket", 1000 * statistics.median(socket_first), unit="ms"),
        Row("first token, exo serve", 1000 * statistics.median(http_first), unit="ms"),
        Row("tokens a second, socket", 1 / statistics.median(socket_each), unit="1/s"),
        Row("tokens a second, exo serve", 1 / statistics.median(http_each), unit="1/s"),
        Row("tokens a second, exo serve / socket", faster, 0.8, spread=spread([*socket_each])),
    ]


# -- beside another server --------------------------------------------------------------------------------------------


class Server(NamedTuple):
    """A server with the small model, the name that it has there, and the processes that it takes."""

    port: int
    model: str
    pids: tuple[int, ...]

    def answers(self, count: int, number: int) -> tuple[float, list[float]]:
        """`count` clients at once, none with a prompt of before: seconds a token, and until the first one of each."""

        def ask(connection: http.client.HTTPConnection) -> float:
            text = f"{number} ships and {connections.index(connection)} birds: tell a long story."
            said = [{"role": "user", "content": text}]
            began = time.perf_counter()
            pieces = streamed(connection, model=self.model, messages=said, max_tokens=MODEL_TOKENS, temperature=0)
            next(piece for piece in pieces if piece)
            first = time.perf_counter() - began
            for _ in pieces:
                pass
            return first

        # One after the other: five at once are all that mlx_lm.server lets in, and the others are lost.
        connections = [connected(self.port) for _ in range(count)]
        began = time.perf_counter()
        with ThreadPoolExecutor(count) as clients:
            firsts = [*clients.map(ask, connections)]
        return (time.perf_counter() - began) / (count * MODEL_TOKENS), firsts

    @property
    def memory_bytes(self) -> int:
        """What all its processes hold."""
        processes = [psutil.Process(pid) for pid in self.pids]
        held = {each.pid: each for one in processes for each in (one, *one.children(recursive=True))}
        return sum(each.memory_info().rss for each in held.values())


def widened(folder: Path) -> Path:
    """The same weights in float32, in which our runners compute on a CPU: theirs computes in what the files have."""
    wide = folder.with_name("wide")
    words = ("--hf-path", folder, "--mlx-path", wide, "--dequantize", "--dtype", "float32")
    subprocess.run([sys.executable, "-m", "mlx_lm", "convert", *words], check=True, capture_output=True)
    return wide


@contextmanager
def mlx_lm_server(folder: Path, cache: Path) -> Iterator[Server]:
    """Theirs, with the matrix products that our runners have, on as many threads."""
    port = free_port()
    command = [sys.executable, "-m", "mlx_lm", "server", "--model", str(folder), "--port", str(port)]
    environment = os.environ | blas_environment(cache, threads_for(cores(), 1))
    with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            server = Server(port, "default_model", (process.pid,))
            wait_until(lambda: _answers(port), "mlx_lm.server", 60)
            yield server
        finally:
            process.terminate()


def _answers(port: int) -> bool:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
    try:
        connection.request("GET", "/v1/models")
        return connection.getresponse().status == 200
    except OSError:
        return False
    finally:
        connection.close()


@contextmanager
def llamacpp_server(threads: int) -> Iterator[Server]:
    """llama.cpp's, with as many seats as our engine gives it."""
    command = [sys.executable, "-m", "bench.serve", str(threads)]
    environment = os.environ | {"PYTHONPATH": str(FOLDER)}
    with subprocess.Popen(
        command, env=environment, text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        port = next(int(line.rpartition(":")[2]) for line in process.stdout if line.startswith("http://"))
        yield Server(port, "any", (process.pid,))
        process.stdin.close()


def answer_with_llamacpp(threads: int) -> None:
    """In a process of its own: serve until nobody wants it any more."""
    server = a_server(threads)
    print(server.listening_address, flush=True)
    sys.stdin.read()


def beside_mlx_lm(home: Home, folder: Path) -> list[Row]:
    """The same weights behind both."""
    model = endless(folder)
    return _beside(home, "mlx_lm.server", mlx_lm_server(widened(model), folder), model=str(model), engine="mlx")


def beside_llamacpp(home: Home, _folder: Path) -> list[Row]:
    """The same file behind both, where the library is there."""
    if not FOLDER.is_dir():
        return []
    home.environment["PYTHONPATH"] = str(FOLDER)
    theirs = llamacpp_server(threads_for(cores(), 1))
    return _beside(home, "llama.cpp's server", theirs, model=str(gguf_file()), engine="llamacpp")


def placed(home: Home, **wish: str) -> str:
    """Place a model and wait until it is ready; its name."""
    with home.client() as client:
        item = client.call("place", deadline_seconds=60, **wish)["item"]
        for _ in client.stream("wait", instance_id=item["instance_id"], **{"for": "ready"}):
            pass
    return str(item["model"])


def _beside(home: Home, name: str, other: AbstractContextManager[Server], **wish: str) -> list[Row]:
    """Both under 1 to 16 clients."""
    home.start()
    model = placed(home, **wish)
    with serving(home) as (port, pid), other as theirs:
        ours = Server(port, model, (home.pid, pid))
        taken = {
            count: [
                (*ours.answers(count, number), *theirs.answers(count, number)) for number in range(MODEL_ROUNDS + 1)
            ][1:]
            for count in CLIENTS
        }
        memory = [each.memory_bytes / (1 << 20) for each in (ours, theirs)]
    return [
        *(row for count, rounds in taken.items() for row in _compared(name, count, rounds)),
        Row(f"memory, exo beside {name}", memory[0], unit="MiB"),
        Row(f"memory, {name}", memory[1], unit="MiB"),
    ]


def _compared(name: str, count: int, rounds: list[tuple[float, list[float], float, list[float]]]) -> list[Row]:
    each, firsts, their_each, their_firsts = zip(*rounds, strict=True)
    # Of all rounds: who happens to come into the first go of one says little.
    first, their_first = (statistics.median(itertools.chain(*every)) for every in (firsts, their_firsts))
    later = 1000 * (first - their_first)
    noise = spread([*their_each])
    return [
        Row(f"{count} at {name}, tokens a second", 1 / statistics.median(their_each), unit="1/s"),
        Row(f"{count} at exo serve / {name}", ratio([*their_each], [*each]), 0.97, spread=noise),
        Row(f"{count}, first token later (p50)", later, 15, at_least=False, spread=noise, unit="ms"),
    ]


def run() -> list[Row]:
    """Nodes, instances and servers for them, one comparison after the other."""
    rows = list[Row]()
    for compare in (beside_the_socket, beside_mlx_lm, beside_llamacpp):
        with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
            home = Home(Path(name) / "home", Path(name) / "scratch")
            stack.callback(home.close)
            rows += compare(home, Path(name))
    return rows


if __name__ == "__main__":
    answer_with_llamacpp(int(sys.argv[1]))
