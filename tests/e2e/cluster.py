"""End-to-end harness that runs real nodes and CLI commands in isolated homes.

Every wait has a timeout and a description. The harness only signals processes that it started.
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import psutil

from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.system.home.cluster_files import generate_secret, write_secret
from exo_cli.engine.system.home.paths import KERNEL_CACHE_VARIABLE, find_paths
from exo_cli.engine.system.node_options import EMULATE_GPU_ENV, emulates_gpu
from tests.engine.inference import smollm
from tests.support import fork_server
from tests.support.command_lines import add_defaults
from tests.support.fast_clock import FAST_SIGNAL, NORMAL_SIGNAL
from tests.support.ports import free_port

PROGRAM = fork_server.PROGRAM
UNLIMITED_TOKENS = ("--max-tokens", 1_000_000)
"""Options that keep a chat generating until the test interrupts it."""
TIMEOUT_SECONDS = 100.0
"""The default limit of a wait, which only catches a hang. Parallel tests slow each other down severalfold."""
Item = dict[str, Any]
USER_KEY = generate_secret()


def give_user_key(user_home: Path) -> None:
    """Make the nodes and commands that run with this HOME belong to the same user as all others of this process."""
    for data in ("Library/Application Support", ".local/share"):  # On Linux too, exo may run as on macOS.
        write_secret(user_home / data / "exo-cli/user-key", USER_KEY)


def shared_kernel_cache() -> dict[str, str]:
    """Return the environment that lets a node use the test run's compiled kernels."""
    return {name: value for name, value in os.environ.items() if name == KERNEL_CACHE_VARIABLE}


def wait_until(probe: Callable[[], Any], description: str, seconds: float = TIMEOUT_SECONDS) -> Any:
    """Poll `probe` and return its first truthy result, or fail after `seconds`."""
    start = time.monotonic()
    while not (result := probe()):
        waited = time.monotonic() - start
        assert waited < seconds, f"timed out after {seconds} s waiting for {description} (last result: {result!r})"
        # A probe is often an RPC call, which takes CPU time from whatever the test is waiting for.
        time.sleep(min(0.1, 0.02 + waited / 20))
    return result


@dataclass(frozen=True)
class CommandResult:
    """Exit code, output and duration of a command. `code` is negative if a signal killed it."""

    argv: tuple[str, ...]
    code: int
    out: str
    err: str
    seconds: float

    @property
    def item(self) -> Item:
        """The `item` field of the JSON output."""
        return json.loads(self.out)["item"]

    @property
    def items(self) -> list[Item]:
        """The `items` field of the JSON output."""
        return json.loads(self.out)["items"]

    def ok(self) -> CommandResult:
        """Assert that the command succeeded and return self."""
        assert self.code == 0, self
        return self

    def failed(self, code: int, *messages: str) -> CommandResult:
        """Assert the exit code and that stderr contains every message and no traceback. Return self."""
        assert self.code == code, self
        assert all(text in self.err for text in messages), self
        assert "Traceback" not in self.err, self
        return self


class RunningCommand:
    """A subprocess whose output can be read while it runs."""

    def __init__(
        self,
        argv: tuple[str, ...],
        environment: dict[str, str],
        output_dir: Path,
        stdin: str | None,
        spawn: Callable[..., Any] = subprocess.Popen,
    ) -> None:
        self.argv, self._started_at = argv, time.monotonic()
        self._out, self._err = output_dir / "out", output_dir / "err"
        with self._out.open("wb") as out, self._err.open("wb") as err:
            source = subprocess.DEVNULL if stdin is None else subprocess.PIPE
            self.process = spawn(argv, env=environment, stdin=source, stdout=out, stderr=err)
        if stdin is not None:
            with self.process.stdin as pipe:
                pipe.write(stdin.encode())

    @property
    def out(self) -> str:
        """Stdout written so far."""
        return self._out.read_text(errors="replace")

    @property
    def err(self) -> str:
        """Stderr written so far."""
        return self._err.read_text(errors="replace")

    def wait_for_output(self, text: str, seconds: float = TIMEOUT_SECONDS) -> None:
        """Wait until `text` appears on stdout."""
        wait_until(lambda: text in self.out or self.process.poll() is not None, f"{text!r} from {self.argv}", seconds)
        assert text in self.out, self.wait(0)

    def wait(self, seconds: float = TIMEOUT_SECONDS) -> CommandResult:
        """Wait for the command to exit. On timeout, kill it and fail."""
        try:
            code = self.process.wait(seconds)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
            raise AssertionError(f"{self.argv} timed out after {seconds} s\nout: {self.out}\nerr: {self.err}") from None
        return CommandResult(self.argv, code, self.out, self.err, time.monotonic() - self._started_at)


class Home:
    """An isolated EXO_HOME with its node and CLI processes."""

    def __init__(self, path: Path, scratch: Path, cache: Path | None = None, *, forks: bool = False) -> None:
        """Create the home. Homes given the same `cache` directory share compiled artifacts.

        With `forks`, commands and runners come from the fork server, which hides their start-up time and memory use.
        """
        self.path, self._scratch = path, scratch
        self._forks = forks
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("EXO_", "XDG_"))}
        inherited |= {EMULATE_GPU_ENV: "1"} if emulates_gpu() else {}
        models = smollm.link_model(scratch / "local-models")
        overrides = {"HOME": str(scratch), "EXO_HOME": str(path), "EXO_MODELS_READ_ONLY_DIRS": str(models)}
        self.environment = inherited | shared_kernel_cache() | overrides | {"TERM": "dumb"}
        self.environment["EXO_SKIP_SPEED_PROBE"] = "1"  # It takes seconds, and its results would vary placements.
        self.environment["EXO_ALLOW_SLEEP"] = "1"  # Leave the host's power management alone.
        self.environment["EXO_SCRIPTED_ENGINE"] = "1"
        self.environment["EXO_NODE_START_IDLE_TIMEOUT"] = "0"  # An on-demand node must not outlive its test.
        self.paths = find_paths(self.environment)
        self.program = PROGRAM
        self.port = free_port()
        self.node: RunningCommand | None = None
        self._commands: list[RunningCommand] = []
        self._descendants: dict[int, psutil.Process] = {}
        self._command_ids = count()
        give_user_key(scratch)
        path.mkdir(parents=True, exist_ok=True)
        if cache is not None:
            cache.mkdir(parents=True, exist_ok=True)
            self.paths.cache.symlink_to(cache)

    # Commands

    @property
    def address(self) -> str:
        """The node's listen address."""
        return f"127.0.0.1:{self.port}"

    def spawn(self, *argv: object, stdin: str | None = None, **environment: str) -> RunningCommand:
        """Start an `exo` command without waiting for it."""
        return self._spawn((str(self.program), *map(str, argv)), stdin, environment)

    def spawn_shell(self, script: str) -> RunningCommand:
        """Start a bash script with `exo` on PATH."""
        path = f"{self.program.parent}:{self.environment['PATH']}"
        return self._spawn(("bash", "-c", script), None, {"PATH": path})

    def shell(self, script: str, seconds: float = TIMEOUT_SECONDS) -> CommandResult:
        """Run a bash script to completion with `exo` on PATH."""
        return self.spawn_shell(script).wait(seconds)

    def exo(
        self, *argv: object, stdin: str | None = None, seconds: float = TIMEOUT_SECONDS, **environment: str
    ) -> CommandResult:
        """Run an `exo` command to completion."""
        return self.spawn(*argv, stdin=stdin, **environment).wait(seconds)

    def _spawn(self, argv: tuple[str, ...], stdin: str | None, environment: dict[str, str]) -> RunningCommand:
        output_dir = self._scratch / f"command-{next(self._command_ids)}"
        output_dir.mkdir()
        wrapper = self._build_wrapper()
        if self._forks:
            spawn = partial(fork_server.spawn, wrapper=wrapper)
            running = RunningCommand(argv, self.environment | environment, output_dir, stdin, spawn)
        else:
            running = RunningCommand((*wrapper, *argv), self.environment | environment, output_dir, stdin)
        self._commands.append(running)
        return running

    def _build_wrapper(self) -> tuple[str, ...]:
        """Return the command that executes a program in this home's namespaces."""
        return ()

    # Node lifecycle

    def start(
        self,
        *argv: object,
        engine: Path | None = None,
        peer: Home | None = None,
        name: str = "",
        core: int | None = None,
    ) -> Item:
        """Start the node, wait until it has a master and both it and `peer` list both nodes, and return its node info.

        On Linux, `core` pins the node to one CPU so that runner threads do not stall each other on a busy machine.
        """
        assert self.node is None or self.node.process.poll() is not None, "the node is already running"
        options = ["--reset"]
        options += [] if engine is None else ["--engine", f"scripted:{engine}"]
        options += [] if peer is None else ["--peer", peer.address]
        options += ["--name", name] if name else []
        self.node = self.spawn("node", "start", *options, *add_defaults(argv, ["--listen", self.address]))
        if core is not None and sys.platform == "linux":
            cores = sorted(os.sched_getaffinity(0))
            os.sched_setaffinity(self.pid, {cores[core % len(cores)]})
        wait_until(lambda: self._is_responding() or self._has_exited(), f"a node in {self.path}")
        assert not self._has_exited(), self.node.wait(0)
        node = wait_until(lambda: (item := self.show()) and item.get("master_address") and item, "a master")
        if peer is not None:
            ids = {node["node_id"], peer.call("node")["item"]["node_id"]}
            wait_until(lambda: ids <= self._list_node_ids() & peer._list_node_ids(), "the node to join")
        return node

    def _list_node_ids(self) -> set[str]:
        return {node["node_id"] for node in self.nodes()}

    def _is_responding(self) -> bool:
        assert self.node is not None
        with suppress(ExoError), self.client() as client:
            return client.hello["pid"] == self.pid
        return False

    def _has_exited(self) -> bool:
        return self.node is None or self.node.process.poll() is not None

    @property
    def pid(self) -> int:
        """The node's process ID."""
        assert self.node is not None, "no node was started"
        return self.node.process.pid

    def kill(self) -> list[psutil.Process]:
        """SIGKILL the node and return its former descendants."""
        children = self.children()
        assert self.node is not None
        self.node.process.kill()
        self.node.process.wait()
        return children

    def stop(self) -> CommandResult:
        """Run `exo node stop` and return the result of the node process."""
        self.exo("node", "stop").ok()
        assert self.node is not None
        return self.node.wait()

    @contextmanager
    def fast_forward(self) -> Iterator[None]:
        """Speed up the node's timers while the test waits for one of them, such as the failure timeout.

        The node must have no live peer, because it would miss that peer's heartbeats.
        """
        assert self.node is not None
        if not isinstance(self.node.process, fork_server.ForkedProcess):
            yield
            return
        self.node.process.send_signal(FAST_SIGNAL)
        try:
            yield
        finally:
            self.node.process.send_signal(NORMAL_SIGNAL)

    def running_pids(self) -> set[int]:
        """Return the process IDs of the commands that have not exited."""
        return {command.process.pid for command in self._commands if command.process.poll() is None}

    def recent_errors(self) -> str:
        """Return the last lines that the node and the latest command wrote to stderr."""
        commands = dict.fromkeys(filter(None, (self.node, *self._commands[-1:])))
        return "\n".join(f"{each.argv[1]}: {line}" for each in commands for line in each.err.splitlines()[-4:])

    def children(self) -> list[psutil.Process]:
        """Return the node's live descendants, including previously seen orphans."""
        with suppress(psutil.NoSuchProcess):
            for process in psutil.Process(self.pid).children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    if not fork_server.is_spawner(process):
                        self._descendants[process.pid] = process
        return [process for process in self._descendants.values() if is_alive(process)]

    def runner_processes(self) -> list[psutil.Process]:
        """Return the node's live runner processes, oldest first."""
        return filter_by_argument(self.children(), "exo_cli.engine.runner.child")

    def close(self) -> None:
        """Terminate all processes started in this home."""
        with suppress(psutil.NoSuchProcess):
            self.children() if self.node is not None else None
        for running in reversed(self._commands):
            if running.process.poll() is None:
                running.process.send_signal(signal.SIGTERM)
        for running in reversed(self._commands):
            with suppress(subprocess.TimeoutExpired):
                running.process.wait(5)
            if running.process.poll() is None:
                running.process.kill()
                running.process.wait()
        for child in self._descendants.values():
            if is_alive(child):
                with suppress(psutil.NoSuchProcess):
                    child.kill()
        # A killed node leaves its socket behind, possibly outside the home.
        self.paths.control_socket.unlink(missing_ok=True)

    # Direct RPC

    def client(self) -> Client:
        """Connect to the node's control socket."""
        return Client(Endpoint(f"unix:{self.paths.control_socket}"), any_version=True)  # Some tests run a release.

    def call(self, method: str, **params: Any) -> Item:
        """Make one RPC call on a new connection."""
        with self.client() as client:
            return client.call(method, **params)

    def show(self) -> Item | None:
        """Return the node info, or None if the node is unreachable."""
        with suppress(ExoError):
            return self.call("node")["item"]
        return None

    def nodes(self) -> list[Item]:
        """List the cluster's nodes as seen by this node."""
        return self.call("nodes")["items"]

    def runners(self) -> list[Item]:
        """List the cluster's runners as seen by this node."""
        return self.call("runners")["items"]

    def place(self, model: str, script: Path, **params: Any) -> str:
        """Place a scripted model, wait until it is ready, and return the instance ID."""
        instance = self.call("place", model=model, engine=f"scripted:{script}", new=True, **params)["item"]
        self.wait_for(instance["instance_id"], "ready")
        return str(instance["instance_id"])

    def wait_for(self, instance_id: str, condition: str) -> None:
        """Wait until an instance is "ready" or "deleted"."""
        params = {"instance_id": instance_id, "for": condition, "timeout_seconds": TIMEOUT_SECONDS}
        with self.client() as client:
            for _ in client.stream("wait", **params):
                pass

    def delete(self, *instance_ids: str) -> None:
        """Delete instances and wait for their runners to exit. Ignore missing instances."""
        for instance_id in instance_ids:
            with suppress(ExoError):
                self.call("delete", instance_id=instance_id)
            self.wait_for(instance_id, "deleted")

    def clear(self) -> None:
        """Delete all instances."""
        self.delete(*{str(item["instance_id"]) for item in self.call("instances")["items"]})

    def wait_idle(self, seconds: float = TIMEOUT_SECONDS) -> None:
        """Wait until the node has no open streams."""
        wait_until(lambda: self.call("status")["item"]["open_streams"] == 0, "no open stream", seconds)

    # On-disk state

    def log_bytes(self) -> int:
        """Return the total size of the event log."""
        return sum(file.stat().st_size for file in self.paths.log.glob("*.log"))

    def records(self) -> list[Item]:
        """Read all event records from the log, except one that is still being written."""
        lines = [line for file in sorted(self.paths.log.glob("*.log")) for line in file.read_text().split("\n")[:-1]]
        return [record for line in lines if "event" in (record := json.loads(line))]

    def events(self, kind: str) -> list[Item]:
        """Return the logged events of one type. A task or a peer's report is logged after its client has the result."""
        return [record["event"] for record in self.records() if record["event"]["type"] == kind]

    def record_counts(self) -> Counter[str]:
        """Count log records by event type."""
        return Counter(record["event"]["type"] for record in self.records())

    def find_files_containing(self, needle: bytes) -> list[Path]:
        """Return the files in this home that contain `needle`."""
        return [file for file, content in read_files(self.path) if needle in content and not file.is_symlink()]


def read_files(folder: Path) -> Iterator[tuple[Path, bytes]]:
    """Yield each file under `folder` with its content, although a running node replaces files meanwhile."""
    for file in folder.rglob("*"):
        if file.is_file():
            with suppress(FileNotFoundError):
                yield file, file.read_bytes()


def is_alive(process: psutil.Process) -> bool:
    """Return whether a process is running and is not a zombie."""
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def filter_alive(processes: list[psutil.Process]) -> list[psutil.Process]:
    return [process for process in processes if is_alive(process)]


def filter_by_argument(processes: list[psutil.Process], argument: str) -> list[psutil.Process]:
    """Return the processes whose argv contains `argument`, oldest first."""
    matches = []
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            if argument in process.cmdline():
                matches.append(process)
    return sorted(matches, key=lambda process: (process.create_time(), process.pid))


def find_home_processes(home: Home) -> list[psutil.Process]:
    """Return all live processes whose EXO_HOME is this home, including detached ones."""
    matches, started = [], home.running_pids()
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if (process.pid in started or process.environ().get("EXO_HOME") == str(home.path)) and is_alive(process):
                matches.append(process)
    return matches
