"""A hosted server as a process of its runner: its start, the wait for its model, and the cause of its exit.

Errors are replicated, so they name only the server. Its command and its output stay in the runner's log.
"""

import ipaddress
import json
import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import Future, wait
from contextlib import suppress

from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.hosting import HOSTED_SERVER
from exo_cli.engine.inference import Cancelled, EngineError, HostedServerError, OperationCancelledError, Progress
from exo_cli.engine.store.catalogue import list_model_ids
from exo_cli.engine.system import server_keeper
from exo_cli.engine.system.hardware import interface_addresses
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.machine.cpu_threads import THREAD_VARIABLES
from exo_cli.engine.system.process_activity import ProcessSampler, read_stall_override
from exo_cli.engine.system.remote_server import RemoteServer, StatusError
from exo_cli.engine.system.server_file import ServerEntry, expand_macros, read_server_file
from exo_cli.engine.system.server_probe import identify_server, list_models, run_model

IDLE_SECONDS, MAX_LOAD_SECONDS = 120.0, 3600.0
"""How long a load may show no progress, and how long it may take in all."""
_POLL_SECONDS, _SAMPLE_SECONDS, _REPORT_SECONDS = 0.1, 1.0, 15.0
_MIN_CPU_SHARE = 0.1
"""A server that only answers polls uses less of a core."""
_EXIT_SECONDS = 2.0
_LINE_BYTES = 1 << 14
_KEY_VARIABLES = ("LLAMA_API_KEY", "VLLM_API_KEY", "STRATA_API_KEY")
_LOADING_STATUSES = frozenset({502, 503})
_KEEPER_ARGV = (sys.executable, "-P", "-m", server_keeper.__name__)


class HostedProcess:
    """Starts the server that `servers.toml` declares under a name. Raises EngineError if it cannot."""

    def __init__(self, name: str, model_id: str) -> None:
        self._subject = f"{HOSTED_SERVER} {name}"
        self._entry = entry = self._read_entry(name, model_id)
        self._port = _find_free_port()
        self._key = entry.api_key or secrets.token_hex(16)
        self._n_lines = 0
        self._is_listening = False
        self._is_closed = False
        macros = {"PORT": str(self._port), "API_KEY": self._key, "MODEL_ID": name}
        try:
            command = [expand_macros(word, macros) for word in entry.command]
            stop_command = [expand_macros(word, macros) for word in entry.stop or ()]
            variables = {key: expand_macros(value, macros) for key, value in entry.env.items()}
        except KeyError as error:
            raise self._start_error("needs a variable that the node lacks", f"{error} is not set") from None
        environment = {**_inherit_environment(), **dict.fromkeys(_KEY_VARIABLES, self._key), **variables}
        if not shutil.which(command[0], path=environment.get("PATH")):
            raise self._start_error("has a command that is not found", f"{command[0]}: no such program")
        self._keeper = subprocess.Popen(
            _KEEPER_ARGV,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            process_group=0,  # The node kills a stalled runner's group, after which the keeper must still clean up.
        )
        self.pid = self._keeper.pid
        assert self._keeper.stdin is not None, "started with a pipe"
        launch = {"command": command, "stop": stop_command, "environment": environment}
        self._keeper.stdin.write(json.dumps(launch).encode() + b"\n")
        self._keeper.stdin.flush()
        self._reader = threading.Thread(target=self._copy_output, daemon=True)
        self._reader.start()

    def _read_entry(self, name: str, model_id: str) -> ServerEntry:
        try:
            entries = read_server_file(find_paths().servers_file)
        except ExoError as error:
            raise self._start_error("is in an invalid servers.toml", error.message) from None
        if name not in entries or model_id not in list_model_ids(entries[name].served_as):
            raise self._start_error(f"is no longer declared as {model_id} in servers.toml")
        return entries[name]

    def _start_error(self, problem: str, private_detail: str = "") -> EngineError:
        """Return an error that a retry would repeat. Only the runner's log gets `private_detail`."""
        if private_detail:
            sys.stderr.write(f"{private_detail}\n")
        error = HostedServerError(f"{self._subject} {problem}")
        error.code = "bad_server"
        return error

    def _copy_output(self) -> None:
        assert self._keeper.stdout is not None, "started with a pipe"
        with self._keeper.stdout as pipe:
            while line := pipe.readline(_LINE_BYTES).decode(errors="replace"):
                sys.stderr.write(line.replace(self._key, "KEY"))
                if not self._is_listening:  # Later output may only be its response to our polls.
                    self._n_lines += 1

    def wait_until_ready(self, on_progress: Progress, cancelled: Cancelled) -> RemoteServer:
        """Return the server once its model has answered. Early output, disk I/O and computation are progress."""
        probe = Future[RemoteServer]()
        threading.Thread(target=self._probe, args=(probe,), daemon=True).start()
        stall_seconds = read_stall_override()  # The node then kills a runner, so give the reason sooner.
        idle_seconds = stall_seconds / 2 if stall_seconds else IDLE_SECONDS
        sampler = ProcessSampler(self.pid)
        n_lines = 0
        started_at = progress_at = time.monotonic()
        while not wait([probe], _SAMPLE_SECONDS).done:
            if cancelled():
                raise OperationCancelledError("load")
            activity = sampler.sample(find_children=True)
            now = time.monotonic()
            if self._n_lines > n_lines or activity.has_disk_io or activity.cpu_seconds > _MIN_CPU_SHARE:
                n_lines, progress_at = self._n_lines, now
                on_progress(int((now - started_at) // min(_REPORT_SECONDS, idle_seconds / 4)), 0)
            if now - progress_at > idle_seconds:
                raise self._start_error(f"never became healthy, and showed no progress for {idle_seconds:g} s")
            if now - started_at > MAX_LOAD_SECONDS:
                raise self._start_error(f"never became healthy in {MAX_LOAD_SECONDS:g} s")
        return probe.result()

    def _probe(self, result: Future[RemoteServer]) -> None:
        try:
            while (server := self._try_server()) is None and not self._is_closed:
                time.sleep(_POLL_SECONDS)
            if server:
                result.set_result(server)
        except Exception as error:
            result.set_exception(error)

    def _try_server(self) -> RemoteServer | None:
        """Return the server if it runs its model, or None if it may still be loading. Raises EngineError."""
        entry = self._entry
        if self._keeper.poll() is not None:
            raise self._explain_early_exit()
        server = RemoteServer(
            url=f"http://127.0.0.1:{self._port}",
            key=self._key,
            context_tokens=entry.context,
            n_slots=entry.parallel or 1,
            has_fixed_slots=entry.parallel is not None,
        )
        if not _accepts_connections("127.0.0.1", self._port):
            return None
        self._is_listening = True
        self._check_address()
        try:
            names = list(list_models(server))
        except OSError as error:
            if isinstance(error, StatusError) and error.status in {401, 403}:
                raise self._start_error("has its own key, which servers.toml must give as api-key") from None
            return None
        try:
            server = run_model(identify_server(server.amend(model=self._select_model(names))))
        except StatusError as error:
            if error.status in _LOADING_STATUSES:
                return None
            if self._wait_for_exit():
                raise self._explain_early_exit() from None
            raise self._start_error(f"refused its first request with {error}", error.detail) from None
        except OSError as error:
            sys.stderr.write(f"the first request failed: {error}\n")
            time.sleep(_SAMPLE_SECONDS)
            return None
        if server.context_tokens is None:
            raise self._start_error("does not report its context, which servers.toml must give as context")
        return server

    def _select_model(self, names: list[str]) -> str:
        """Return the server's name for the model: the one that the file gives, or else its only one."""
        wanted = self._entry.model or self._entry.served_as
        for name in names:
            if wanted in {name, name.removesuffix(":latest")}:
                return name
        if len(names) == 1 and not self._entry.model:
            return names[0]
        problem = "does not list the model, which servers.toml must give as model"
        raise self._start_error(problem, f"its models: {', '.join(names) or 'none'}")

    def _check_address(self) -> None:
        """Refuse a server that other machines can reach: its key protects only some routes, if it takes one at all."""
        for address in interface_addresses():  # A container's port belongs to none of the server's processes.
            if not ipaddress.ip_address(address).is_loopback and _accepts_connections(address, self._port):
                raise self._start_error("listens on the network, so give its command the host 127.0.0.1")

    def _wait_for_exit(self, seconds: float | None = _EXIT_SECONDS) -> bool:
        with suppress(subprocess.TimeoutExpired):
            self._keeper.wait(seconds)
            self._reader.join(_EXIT_SECONDS)
        return self._keeper.returncode is not None

    def _explain_early_exit(self) -> EngineError:
        error = self.explain_loss(None)
        return error if error.signal else self._start_error(f"exited with code {self._keeper.returncode} at its start")

    def explain_loss(self, seconds: float | None = _EXIT_SECONDS) -> HostedServerError:
        """Return the error for a server that no longer answers, after waiting `seconds` for its exit."""
        if not self._wait_for_exit(seconds):
            return HostedServerError(f"{self._subject} does not respond", cause=FailureCause.STALL)
        code = self._keeper.returncode
        number = -code if code < 0 else code - server_keeper.SIGNAL_CODE_BASE
        if number not in signal.valid_signals():
            return HostedServerError(f"{self._subject} exited with code {code}")
        return HostedServerError(f"{self._subject} was killed by signal {number}", signal=number)

    def close(self) -> None:
        """Have the keeper stop the server. The node waits for that, since it can outlast the runner."""
        self._is_closed = True
        assert self._keeper.stdin is not None, "started with a pipe"
        self._keeper.stdin.close()


def _inherit_environment() -> dict[str, str]:
    """Return the runner's variables, without the thread counts that the node sets for exo's own engines."""
    return {name: value for name, value in os.environ.items() if name not in THREAD_VARIABLES}


def _find_free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def _accepts_connections(address: str, port: int) -> bool:
    with suppress(OSError), socket.create_connection((address, port), _POLL_SECONDS):
        return True
    return False
