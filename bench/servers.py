"""OpenAI-compatible servers for throughput benchmarks: exo on loopback nodes, and llama.cpp's own server."""

import json
import os
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path

import psutil

from bench.measure import pin_to_core
from exo_cli.engine.core.protocol.secret import SECRET_BYTES, Secret
from exo_cli.engine.system.home.cluster_files import write_secret
from exo_cli.engine.system.machine.resources import usable_cpu_count
from tests.e2e.cluster import wait_until
from tests.models.nodes import Node, peak_rss_bytes
from tests.support.command_lines import add_defaults
from tests.support.ports import free_port

EXO = Path(sys.executable).with_name("exo")
CONTEXT_TOKENS, STREAMS = 8192, 8


@dataclass(frozen=True)
class Completion:
    """The token counts of a streamed response, and when it started, delivered its first token and ended."""

    prompt_tokens: int
    completion_tokens: int
    start: float
    first_token: float
    end: float
    text: str
    cached_tokens: int

    @property
    def decode_rate(self) -> float:
        return (self.completion_tokens - 1) / (self.end - self.first_token)


def count_cpu_seconds(processes: Sequence[psutil.Process]) -> float:
    return sum(times.user + times.system for times in (process.cpu_times() for process in processes))


def count_cached_tokens(usage: dict) -> int:
    return (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0)


@dataclass(frozen=True)
class Server:
    url: str
    model: str
    processes: list[psutil.Process]
    nodes: Sequence[Node] = ()

    def complete(self, prompt: str, tokens: int, temperature: float = 0.8, user: str = "bench") -> Completion:
        """Stream exactly `tokens` tokens, by suppressing SmolLM2's end-of-sequence tokens."""
        body = {"model": self.model, "prompt": prompt, "max_tokens": tokens, "temperature": temperature, "user": user}
        body |= {"logit_bias": {"0": -100, "2": -100}, "stream": True, "stream_options": {"include_usage": True}}
        request = urllib.request.Request(
            f"{self.url}/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"}
        )
        start, first_token, usage, text = time.perf_counter(), 0.0, {}, ""
        with urllib.request.urlopen(request, timeout=900) as response:
            for chunk in (json.loads(line[6:]) for line in response if line.startswith(b"data: {")):
                text += "".join(choice["text"] for choice in chunk["choices"])
                if not first_token and text:
                    first_token = time.perf_counter()
                usage = chunk.get("usage") or usage
        counts, cached_tokens = (usage["prompt_tokens"], usage["completion_tokens"]), count_cached_tokens(usage)
        return Completion(*counts, start, first_token, time.perf_counter(), text, cached_tokens)

    def peak_memory_bytes(self) -> int:
        """Return the summed peak RSS of all the server's processes."""
        return sum(peak_rss_bytes(each) for root in self.processes for each in (root, *root.children(recursive=True)))


@contextmanager
def exo_server(
    model: Path,
    *options: object,
    pinned_nodes: int = 0,
    context: int = CONTEXT_TOKENS,
    node_options: Sequence[str] = (),
    env: Mapping[str, str] | None = None,
) -> Iterator[Server]:
    """Place a model with `options` on one node with all cores, or on `pinned_nodes` nodes with one core each."""
    with ExitStack() as stack:
        nodes: list[Node] = []
        secret = Secret(os.urandom(SECRET_BYTES))
        for core in range(pinned_nodes or 1):
            home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            write_secret(home / "exo" / "data" / "secret", secret)
            with pin_to_core(core) if pinned_nodes else nullcontext():
                nodes.append(stack.enter_context(Node(EXO, home, dict(env or {}), *nodes[:1], options=node_options)))
            nodes[0].exo("wait", f"node/{nodes[-1].name}")
        defaults = ("--engine", "mlx"), ("--context", context), ("--min-nodes", len(nodes))
        nodes[0].exo("place", model, *add_defaults(options, *defaults))
        others = set(psutil.Process().children())
        url = stack.enter_context(nodes[0].serve())
        with urllib.request.urlopen(f"{url}/v1/models", timeout=60) as response:
            name = json.load(response)["data"][0]["id"]
        yield Server(url, name, [*(node.process for node in nodes), *set(psutil.Process().children()) - others], nodes)


@contextmanager
def _run_server(command: Sequence[object], port: int, gguf: Path, **env: str) -> Iterator[Server]:
    url, argv = f"http://127.0.0.1:{port}", list(map(str, command))
    with subprocess.Popen(argv, env=os.environ | env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:

        def is_ready() -> bool:
            assert process.poll() is None, f"the server exited: {' '.join(argv)}"
            try:
                urllib.request.urlopen(f"{url}/health", timeout=60).close()
            except urllib.error.HTTPError as error:  # It is still loading.
                error.close()
                return False
            except OSError:
                return False
            return True

        try:
            wait_until(is_ready, "llama.cpp", 600)
            yield Server(url, gguf.name, [psutil.Process(process.pid)])
        finally:
            process.kill()


def build_llamacpp(program: str = "llama-batched-bench") -> Path:
    """Return a llama.cpp program from the build in `LLAMACPP_PREFIX`, or else build it for this CPU, once."""
    if prefix := os.environ.get("LLAMACPP_PREFIX"):
        return Path(prefix, "bin", program).resolve()
    script = Path(__file__).parent.parent / "tools" / "llama-server" / "build.py"
    return Path(subprocess.check_output([sys.executable, script, "--optimized", program], text=True).strip(), program)


def llama_server(program: Path, gguf: Path, *options: object, **env: str) -> AbstractContextManager[Server]:
    """Run a `llama-server` program at its own defaults, except for `options`."""
    port = free_port()
    command = [program, "--model", gguf, "--host", "127.0.0.1", "--port", port, "--log-disable", *options]
    return _run_server(command, port, gguf, **env)


@contextmanager
def mlx_lm_server(folder: Path) -> Iterator[Server]:
    """Run mlx-lm's own server at its defaults."""
    port = free_port()
    command = [sys.executable, "-m", "mlx_lm", "server", "--model", folder, "--host", "127.0.0.1", "--port", port]
    with _run_server(command, port, folder) as server:
        yield replace(server, model=str(folder))


def llamacpp_server(gguf: Path, context: int = CONTEXT_TOKENS, threads: int = 0) -> AbstractContextManager[Server]:
    """Run the built `llama-server` with a slot for each stream, by default on all cores."""
    options = ["--parallel", STREAMS, "--ctx-size", context, "--threads", threads or usable_cpu_count()]
    return llama_server(build_llamacpp("llama-server"), gguf, *options)
