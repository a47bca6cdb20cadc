"""Nodes driven only through an `exo` executable and its JSON output, and their runners as the OS sees them."""

import json
import os
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests.e2e.cluster import give_user_key, shared_kernel_cache
from tests.support.command_lines import add_defaults
from tests.support.ports import free_port

_USER_SETTINGS = ("EXO_", "XDG_", "HF_HOME", "HF_HUB_CACHE", "PYTHONPATH")


class Node:
    """A node with its own home directory, which runs for the duration of a `with` block."""

    def __init__(self, program, home, env, peer=None, options=()):
        self.name = home.name
        self.address = f"127.0.0.1:{free_port()}"
        self._program, self._home, self._peer, self._options = program, home, peer, options
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(_USER_SETTINGS)}
        self._env = inherited | shared_kernel_cache() | {"HOME": str(home), "EXO_HOME": str(home / "exo")} | env

    def __enter__(self):
        give_user_key(self._home)
        join = ["--peer", self._peer.address] if self._peer else []
        options = add_defaults(self._options, ["--no-beacon"], ["--listen", self.address], ["--name", self.name])
        item = self.exo("node", "start", "-d", "--reset", *join, *options)
        self.id, self.process = item["node_id"], psutil.Process(item["pid"])
        return self

    def __exit__(self, *exc_info):
        with suppress(psutil.NoSuchProcess):
            self.process.terminate()
            for process in psutil.wait_procs([self.process], timeout=30)[1]:
                process.kill()

    @property
    def cache_dir(self):
        return self._home / "exo" / "cache"

    def kill(self):
        """SIGKILL the node and its runners, as a crash would. `__enter__` starts it again."""
        processes = [self.process, *self.process.children(recursive=True)]
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(processes, timeout=10)

    def exo(self, *args):
        """Run a command that must succeed and return the item or items of its JSON output."""
        document = json.loads(self.run(*args, "-o", "json"))
        return document["item"] if "item" in document else document["items"]

    def run(self, *args, checks=True):
        """Run a command, which must succeed if `checks`, and return its stdout."""
        command = [str(arg) for arg in (self._program, *args)]
        # Outside the checkout, so that an installed exo cannot import from it.
        result = subprocess.run(
            command, cwd=self._home, env=self._env, stdin=subprocess.DEVNULL, capture_output=True, text=True
        )
        failure = f"{' '.join(command)} exited with {result.returncode}:\n{result.stderr[-2000:]}"
        assert result.returncode == 0 or not checks, failure
        return result.stdout

    def spawn(self, *args, stdout=None):
        """Start a command whose stderr is a pipe."""
        command = [str(arg) for arg in (self._program, *args)]
        return subprocess.Popen(
            command, cwd=self._home, env=self._env, stdout=stdout, stderr=subprocess.PIPE, text=True
        )

    @contextmanager
    def serve(self, *options):
        """Run `exo serve` on a free port and yield its URL."""
        command = [self._program, "serve", *add_defaults(options, ["--no-auto-place"], ["--listen", "127.0.0.1:0"])]
        with subprocess.Popen(command, cwd=self._home, env=self._env, stderr=subprocess.PIPE, text=True) as server:
            try:
                line = server.stderr.readline()
                url = re.search(r"http://[\d.:]+", line)
                assert url, f"exo serve did not start: {line}"
                yield url[0]
            finally:
                server.terminate()
                server.communicate()

    def runner_libraries(self):
        """Return the names of the files mapped by the runner, which is the node's largest child (Linux only)."""
        runner = max(self.process.children(), key=lambda child: child.memory_info().rss)
        return {Path(mapping.path).name for mapping in runner.memory_maps()}


@contextmanager
def track_peak_memory(nodes):
    """Yield {node id: peak RSS in bytes of its largest descendant}. The values are final when the block ends."""
    peaks = {node.id: 0 for node in nodes}
    done = threading.Event()

    def sample():
        for node in nodes:
            for child in node.process.children(recursive=True):
                with suppress(psutil.NoSuchProcess, FileNotFoundError, ProcessLookupError):
                    peaks[node.id] = max(peaks[node.id], peak_rss_bytes(child))

    def poll():
        while not done.wait(0.1):
            sample()
        sample()

    with ThreadPoolExecutor(1) as pool:
        polling = pool.submit(poll)
        try:
            yield peaks
        finally:
            done.set()
        polling.result()


def peak_rss_bytes(process):
    """Return the kernel's high-water mark on Linux, and the current RSS elsewhere."""
    if sys.platform == "linux":
        for line in Path(f"/proc/{process.pid}/status").read_text().splitlines():
            if line.startswith("VmHWM:"):
                return int(line.split()[1]) * 1024
    return process.memory_info().rss


def is_linux_cpu(backends):
    return sys.platform == "linux" and "mlx_cuda" not in backends
