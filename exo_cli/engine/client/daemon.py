"""Start and stop background nodes: detached nodes, and those that commands start on demand."""

import fcntl
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import (
    CONNECT_TIMEOUT_SECONDS,
    RESPONSE_TIMEOUT_SECONDS,
    Endpoint,
    kill_hint,
    local_endpoint,
)
from exo_cli.engine.client.on_demand import claim_node, needs_restart
from exo_cli.engine.core.errors import ConflictError, ExitCode, FailedError, UnavailableError, WaitTimeoutError
from exo_cli.engine.core.hints import Hint, format_hint, quote
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.system.home.paths import Paths, ensure_dir, path_error
from exo_cli.engine.system.process_status import is_alive, is_suspended
from exo_cli.engine.system.waits import waiting_for

# -P stops an exo_cli directory in the working directory from shadowing the package.
NODE_ARGV = (sys.executable, "-P", "-m", "exo_cli", "node", "start")
START_TIMEOUT_SECONDS = 60.0  # a first start lists llama.cpp's devices and probes MLX, which both wake the GPUs
MISMATCH_WAIT_SECONDS = 15.0  # a restarted node may still join the peers of its own version
PEER_WAIT_SECONDS = 5.0  # diagnosis of an unresponsive peer starts after 2 s
STOP_TIMEOUT_SECONDS = 15.0
EXIT_SECONDS = 30.0
KEEP_TIMEOUT_SECONDS = 60.0
RESTART_NOTICE_SECONDS = 15.0
CONFLICT_GRACE_SECONDS = 3.0
LOG_TAIL_LINES = 10
_LOW_DISK_BYTES = 1 << 16
_MACOS_15_DARWIN_VERSION = 24


class NodeProcess:
    """A node process in its own session, so that it outlives this command and its terminal."""

    def __init__(self, log: Path, *arguments: str, environment: Mapping[str, str] | None = None) -> None:
        """Spawn `exo node start ARGUMENTS` with output appended to `log`.

        Raises:
            UsageError, AuthError, FailedError: the log file cannot be written.
        """
        self.log = log
        with _open_log(log) as output:
            self._log_offset = output.tell()
            self._process = subprocess.Popen(
                [*NODE_ARGV, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                env=environment,
            )
        self.pid = self._process.pid
        threading.Thread(target=self._process.wait, daemon=True).start()  # This command may outlive the node.

    @waiting_for("the node to start")
    def wait_until_ready(self, timeout_seconds: float, *, match_pid: bool) -> Client:
        """Wait until a node responds and return a client. With `match_pid`, accept only this process.

        Raises:
            FailedError: the process exited, or it timed out and was terminated. The error includes its last output.
        """
        deadline = time.monotonic() + timeout_seconds
        while True:
            exit_code = self._process.poll()
            if (client := try_connect(local_endpoint())) is not None:
                if not match_pid or client.hello.get("pid") == self.pid:
                    return client
                client.close()
            if exit_code is not None:
                is_other_node_running = exit_code == ExitCode.CONFLICT  # Only one node can run per data directory.
                if is_other_node_running and not match_pid and (client := _wait_for_other_node()) is not None:
                    return client
                raise build_startup_error(
                    self.log, f"the node exited with code {exit_code}", exit_code, self._log_offset
                )
            if time.monotonic() >= deadline:
                self._process.terminate()
                message = f"the node did not respond within {timeout_seconds:.0f} s"
                raise build_startup_error(self.log, message, ExitCode.FAILED, self._log_offset)
            time.sleep(0.02)

    def terminate(self) -> None:
        """Send SIGTERM without waiting for the process to exit."""
        self._process.terminate()

    def wait_for_failure(self, timeout_seconds: float) -> FailedError:
        """Wait for a node that stopped responding to exit, and return the error to raise."""
        try:
            code = self._process.wait(timeout_seconds)
        except subprocess.TimeoutExpired:
            return build_startup_error(self.log, "the node stopped responding", ExitCode.FAILED, self._log_offset)
        return build_startup_error(self.log, f"the node exited with code {code}", code, self._log_offset)


def build_startup_error(log: Path, message: str, code: int, offset: int = 0) -> FailedError:
    """Build an error with the node's last lines of output after `offset`. If the disk had no room for any, say so."""
    try:
        log_tail = log.read_bytes()[offset:].decode(errors="replace").splitlines()[-LOG_TAIL_LINES:]
    except OSError:
        log_tail = []
    if not log_tail:
        free_bytes = shutil.disk_usage(log.parent).free
        if free_bytes < _LOW_DISK_BYTES:
            log_tail = [f"{log.parent} has {free_bytes} bytes free"]
    is_known_failure = code != ExitCode.OK and code in set(ExitCode)
    exit_code = ExitCode(code) if is_known_failure else ExitCode.FAILED
    return FailedError("\n".join((message, *log_tail)), f"cat {quote(log)}", exit_code=exit_code)


def _wait_for_other_node() -> Client | None:
    """Connect to a node that another command has started. Return None if it does not respond within a few seconds."""
    deadline = time.monotonic() + CONFLICT_GRACE_SECONDS
    while time.monotonic() < deadline:
        time.sleep(0.02)
        if (client := try_connect(local_endpoint())) is not None:
            return client
    return None


@contextmanager
def spawn_node(log: Path, *arguments: str) -> Iterator[NodeProcess]:
    """Spawn a `NodeProcess` that keeps running, unless the block is interrupted by Ctrl-C."""
    # Defer Ctrl-C until the handler below is active, or it could orphan the process.
    with _defer_interrupts() as restore_interrupts:
        process = NodeProcess(log, *arguments)
        try:
            restore_interrupts()
            yield process
        except KeyboardInterrupt:
            process.terminate()
            raise


def connect_if_running(*, any_version: bool = False) -> Client | None:
    """Connect to the local node, or return None if none is running. Raises UnavailableError if it is unresponsive."""
    try:
        return Client(local_endpoint(), any_version=any_version)
    except UnavailableError as error:
        if error.details.get("reason") == "absent":
            return None
        raise


def connect_if_lasting(*, any_version: bool = False) -> Client | None:
    """Like `connect_if_running`, but ignore a node that runs on demand. Any other that starts takes over from it."""
    client = connect_if_running(any_version=any_version)
    if client and "on_demand" in client.hello:
        client.close()
        return None
    return client


def connect_if_on_demand() -> Client | None:
    """Connect to the local node if it runs on demand."""
    client = try_connect(local_endpoint())
    if client and "on_demand" not in client.hello:
        client.close()
        return None
    return client


def stop_unused_node() -> None:
    """Stop the local node if it runs on demand. Raises ConflictError if a command is using it."""
    if client := connect_if_on_demand():
        with client:
            if claim_node(client, replace=True):
                raise ConflictError(
                    f"a chat, agent, batch or server is using the node (pid {client.hello.get('pid')})",
                    Hint("exo node stop", "also ends its requests"),
                )
        wait_for_exit(client)


@contextmanager
def lock_start(paths: Paths) -> Iterator[Callable[[], None]]:
    """Let one node start at a time, so that none slips in during a hand-over. The yielded function ends that early."""
    file = ensure_dir(paths.data) / "start.lock"
    try:
        lock = file.open("a")
    except OSError as error:
        raise path_error(file, error, "cannot lock") from None
    with lock:
        with waiting_for("another node to start"):
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield lock.close


@waiting_for("the node's requests to finish")
def hand_over(listen: str | None) -> None:
    """Stop the local node if it runs on demand, so that one on the address `listen` takes over its models."""
    if (client := connect_if_on_demand()) is None:
        return
    from exo_cli.engine.net.addresses import check_can_listen

    with client:
        if listen:
            with suppress(ConflictError):  # The old node may have the port.
                check_can_listen(listen)
        with suppress(UnavailableError):  # It may be exiting anyway.
            client.call(rpc.keep_node(hand_over=True), deadline_seconds=KEEP_TIMEOUT_SECONDS)
    wait_for_exit(client)


@waiting_for("the node to exit")
def wait_for_exit(client: Client) -> None:
    """Wait for the process of a stopping node, whose socket another may take. Raises WaitTimeoutError."""
    pid = client.hello["pid"]
    _wait_for_stop(client, pid, EXIT_SECONDS, has_stopped=lambda: not is_alive(pid))


def check_no_node_running() -> None:
    """Stop an unused on-demand node. Raise ConflictError for any other, or UnavailableError if it is unresponsive."""
    stop_unused_node()
    _check_no_lasting_node()


def _check_no_lasting_node() -> None:
    if (client := connect_if_lasting()) is not None:
        with client:
            pid = client.hello.get("pid")
            raise ConflictError(f"a node is already running on this machine (pid {pid})", "exo node stop")


def start_detached_node(log: Path, *arguments: str) -> rpc.Node:
    """Start the local node in the background and return its status, with the log path under `output`.

    Raises:
        FailedError: the node exited or never responded. See `NodeProcess` for other errors.
    """
    with spawn_node(log, *arguments) as process:
        with process.wait_until_ready(START_TIMEOUT_SECONDS, match_pid=True) as client:
            try:
                status = _wait_for_peers(client)
            except UnavailableError:
                raise process.wait_for_failure(STOP_TIMEOUT_SECONDS) from None
        if status["phase"] == "leaving":  # the node detected that its home is a copy of another node's
            raise process.wait_for_failure(STOP_TIMEOUT_SECONDS)
    return {**status, "output": str(log)}


def keep_or_start(log: Path, options: JsonObject, *arguments: str) -> rpc.Node:
    """Like `start_detached_node`, but keep a node that runs on demand if it already has these `options`."""
    if client := connect_if_on_demand():
        with client:
            if not needs_restart(client.hello["on_demand"], options) and claim_node(client, replace=False):
                client.call(rpc.keep_node(), deadline_seconds=KEEP_TIMEOUT_SECONDS)
                return {**client.call(rpc.node())["item"], "output": str(log)}
    _check_no_lasting_node()
    return start_detached_node(log, *arguments)


def warn_if_not_strict(report: Callable[[str], None]) -> None:
    """Warn if the local node, which was just started with `--strict`, is in a cluster that it cannot make strict."""
    with Client(local_endpoint()) as client:
        status = client.call(rpc.status())["item"]
    has_peers = status["nodes"] > 1 or status["phase"] != "master"
    if has_peers and status["cluster_id"] and not status["strict"]:
        report("warning: --strict is ignored, because this cluster was created without it")


def warn_if_logout_isolates(paths: Paths, report: Callable[[str], None]) -> None:
    """Warn if a detached node may drop out of its cluster once nobody is logged in.

    Linux may refuse to stay awake for it. On macOS 15 or newer, its exemption from Local Network privacy ends with the
    SSH session that started it.
    """
    from exo_cli.engine.system.machine.power import build_polkit_hint, find_inhibitor_refusal

    if refusal := find_inhibitor_refusal():
        for line in (f"warning: {refusal}", *format_hint(build_polkit_hint())):
            report(line)
    system = os.uname()
    if system.sysname != "Darwin" or int(system.release.partition(".")[0]) < _MACOS_15_DARWIN_VERSION:
        return
    if os.environ.get("SSH_CONNECTION") and paths.secret.exists():  # Only a cluster member needs the network.
        report("warning: macOS will block this node's access to the local network when this SSH session ends")
        for line in format_hint(Hint("exo node stop && exo node service install --system", "before you log out")):
            report(line)


@waiting_for("the node to reach its peers")
def _wait_for_peers(client: Client) -> rpc.Node:
    """Wait briefly for the node to contact its peers, then return its status."""
    deadline = time.monotonic() + PEER_WAIT_SECONDS
    while True:
        status = client.call(rpc.node())["item"]
        # A "following" node has found its master, and a "leaving" one is shutting down.
        is_done_waiting = status["phase"] in {"following", "leaving"} or not status["uncontacted_seeds"]
        if is_done_waiting or time.monotonic() > deadline:
            return status
        time.sleep(0.05)


@contextmanager
def _defer_interrupts() -> Iterator[Callable[[], None]]:
    """Defer SIGINT until the yielded function is called, which raises any pending interrupt."""
    can_set_handler = threading.current_thread() is threading.main_thread()
    if not can_set_handler or signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # No interrupt can arrive here.
        yield lambda: None
        return
    pending: list[int] = []
    previous_handler = signal.signal(signal.SIGINT, lambda signum, _: pending.append(signum))

    def restore_interrupts() -> None:
        signal.signal(signal.SIGINT, previous_handler)
        if pending:
            raise KeyboardInterrupt

    try:
        yield restore_interrupts
    finally:
        signal.signal(signal.SIGINT, previous_handler)


def _open_log(log: Path) -> BinaryIO:
    """Open a log file for appending. Only the user can read a new one."""
    ensure_dir(log.parent)
    try:
        log.touch(mode=0o600)
        return log.open("ab")
    except OSError as error:
        raise path_error(log, error, "cannot write") from None


def start_on_demand(log: Path, environment: Mapping[str, str]) -> Client:
    """Start a node on demand and connect to it. The node exits if this process does before anyone has used it.

    If a concurrent command starts a node first, connect to that one, or try again if it exits in the meantime.
    """
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while True:
        process = NodeProcess(log, "--on-demand", environment=environment)
        try:
            client = process.wait_until_ready(deadline - time.monotonic(), match_pid=False)
        except FailedError as error:
            if error.exit_code is not ExitCode.CONFLICT or time.monotonic() > deadline:
                raise
        else:
            if client.hello.get("pid") != process.pid:
                process.terminate()
            return client


def try_connect(endpoint: Endpoint) -> Client | None:
    """Connect to a node, or return None if it is absent or drops the connection. Other errors are raised."""
    try:
        return Client(endpoint)
    except UnavailableError as error:
        if error.details.get("reason") in {"absent", "lost"}:
            return None
        raise


@waiting_for("the node to exit")
def stop_node(client: Client, timeout_seconds: float, report: Callable[[str], None]) -> None:
    """Stop the node and wait for it to exit. `report` receives a progress line. Raises WaitTimeoutError."""
    pid = client.call(rpc.stop()).get("pid")
    # Leave out the node ID. To display an ID as a host name, the console would query the node, which is now stopping.
    report(f"stopping the node, pid {pid}")
    _wait_for_stop(client, pid, timeout_seconds, has_stopped=lambda: _has_node_stopped(client, pid))


def _wait_for_stop(client: Client, pid: object, timeout_seconds: float, has_stopped: Callable[[], bool]) -> None:
    deadline = time.monotonic() + timeout_seconds
    while not has_stopped():
        if time.monotonic() > deadline:
            raise _stop_timeout_error(client, pid, timeout_seconds)
        time.sleep(0.02)


@waiting_for("the node to restart")
def wait_for_restart(
    endpoint: Endpoint, old: rpc.Restarting, timeout_seconds: float, warn: Callable[[str], None], *, is_local: bool
) -> str | None:
    """Wait until a restarted node has rejoined its cluster, by polling `endpoint`, which may be any member.

    `old` describes the restarted node before its restart. Set `is_local` if that node runs on this machine.

    Return None once the node has rejoined with a higher incarnation. If a version mismatch keeps it out, return the
    description of that mismatch. During a long wait, the node's remaining faults are passed to `warn`, once per kind.

    Raises:
        FailedError: `is_local` is set, and the node's process has exited.
        WaitTimeoutError: the node has not rejoined in time.
    """
    started_at = time.monotonic()
    node_id = old["node_id"]
    faults: list[rpc.Fault] = []
    reported_kinds: set[str] = set()
    mismatch: str | None = None
    mismatch_since = 0.0
    while (elapsed_seconds := time.monotonic() - started_at) < timeout_seconds:
        mismatch = None
        handshake_seconds = min(timeout_seconds - elapsed_seconds + CONNECT_TIMEOUT_SECONDS, RESPONSE_TIMEOUT_SECONDS)
        # The endpoint may itself be restarting.
        with (
            suppress(UnavailableError),
            Client(endpoint, handshake_seconds=handshake_seconds, any_version=True) as client,
        ):
            if _has_rejoined(client, old):
                return None
            is_own_view = client.hello.get("node_id") == node_id
            faults = []
            for fault in client.call(rpc.status())["item"]["faults"]:
                is_about_node = fault["id"] == node_id
                if fault.get("kind") != "version_mismatch":
                    if is_about_node:
                        faults.append(fault)
                elif is_about_node and not is_own_view:
                    return fault["what"]
                elif is_own_view and not is_about_node:  # A mismatch about itself is from before its upgrade.
                    mismatch = fault["what"]
        if mismatch is None:
            mismatch_since = elapsed_seconds
        elif elapsed_seconds - mismatch_since >= MISMATCH_WAIT_SECONDS:
            break
        for fault in faults:
            kind = fault.get("kind")
            if kind and kind not in reported_kinds and elapsed_seconds >= RESTART_NOTICE_SECONDS:
                reported_kinds.add(kind)
                warn(f"waiting: {fault['what']}")
        if is_local and not is_alive(old["pid"]):
            raise FailedError("the node exited instead of restarting", "exo node logs", "exo node start --detach")
        time.sleep(0.2)
    if mismatch:
        return mismatch
    message = f"node {node_id} has not rejoined its cluster within {timeout_seconds:g} s of its restart"
    cause = f": {faults[0]['what']}" if faults else ""
    raise WaitTimeoutError(message + cause, "exo status", Hint("exo node logs", "on that machine"))


def _has_rejoined(client: Client, old: rpc.Restarting) -> bool:
    members = client.call(rpc.nodes())["items"]
    incarnations = [member.get("incarnation", 0) for member in members if member["node_id"] == old["node_id"]]
    return any(incarnation > old["incarnation"] for incarnation in incarnations)


def _stop_timeout_error(client: Client, pid: object, timeout: float) -> WaitTimeoutError:
    """Build the error for a node that did not stop, with a hint to kill it if it is a local process."""
    message = f"the node is still running after {timeout:g} s (pid {pid})"
    if client.endpoint.socket_path is None or not isinstance(pid, int):
        return WaitTimeoutError(message, f"exo node show --endpoint {client.endpoint.address}")
    if is_suspended(pid):
        message += ", and is suspended"
    return WaitTimeoutError(message, kill_hint(pid))


def _has_node_stopped(client: Client, pid: object) -> bool:
    """Return whether the endpoint is closed and, for a local node, its process has exited."""
    try:
        Client(client.endpoint, handshake_seconds=CONNECT_TIMEOUT_SECONDS).close()
    except UnavailableError as error:
        is_closed = error.details.get("reason") == "absent"
    else:
        is_closed = False
    is_local = client.endpoint.socket_path is not None
    if is_closed and is_local and isinstance(pid, int):
        return not is_alive(pid)
    return is_closed
