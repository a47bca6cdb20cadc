"""One of llama.cpp's programs as a child process: its log, its start-up and the cause of its exit."""

import os
import signal
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.inference import Cancelled, EngineError, GroupLostError, OperationCancelledError
from exo_cli.engine.inference.llamacpp.server_log import find_crash_cause, load_error

_POLL_SECONDS = 0.02
_EXIT_SECONDS = 5.0
_LOG_LINES, _LOG_LINE_BYTES = 1000, 2000
_SECOND_INTERRUPT_MESSAGE = "Received second interrupt"
"""What a server prints before it exits with code 1, if it is signaled again while it waits for its requests to end."""
_IGNORED_VARIABLES = ("LLAMA_", "MTMD_", "AIP_")
"""These set options, or the address and key. `GGML_` variables stay, since they also shaped the node's device list."""


def build_environment() -> dict[str, str]:
    """Return this process's environment, without what would override the arguments of a llama.cpp program."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(_IGNORED_VARIABLES)}
    return environment | _build_abort_environment() | {"GGML_RPC_NO_RDMA": "1"}  # RDMA would bypass the tunnel.


def _build_abort_environment() -> dict[str, str]:
    """Return the variables under which llama.cpp's last output is the reason for its abort.

    CUDA and ROCm leave the reason to a logging thread, which an immediate abort outruns. On Linux, ggml first waits for
    `gdb`, so it gets one that only sleeps. A real backtrace would delay the restart and bury the reason.
    """
    path = os.pathsep.join([str(Path(__file__).with_name("abort_delay")), *os.get_exec_path()])
    return {"PATH": path} if sys.platform == "linux" else {"GGML_NO_BACKTRACE": "1"}


class ServerProcess:
    """A running server. `log` has its last lines."""

    def __init__(
        self,
        name: str,
        argv: Sequence[str],
        environment: Mapping[str, str],
        process_group: int,
        pass_fds: Sequence[int] = (),
    ) -> None:
        self._name = name
        self._process = subprocess.Popen(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=environment,
            process_group=process_group,
            pass_fds=pass_fds,
        )
        self.pid = self._process.pid
        self.log = deque[str](maxlen=_LOG_LINES)
        self._is_serving = False
        self._reader = threading.Thread(target=self._read_log, daemon=True)
        self._reader.start()

    def wait_until(self, is_ready: Callable[[], bool], cancelled: Cancelled) -> bool:
        """Poll `is_ready`, and return False if the server exits first. Raises OperationCancelledError."""
        while not is_ready():
            if cancelled():
                raise OperationCancelledError("load")
            if self.wait_for_exit(_POLL_SECONDS):
                return False
        return True

    def wait_for_exit(self, seconds: float = _EXIT_SECONDS) -> bool:
        """Return whether the server exits within `seconds`. If so, also wait for its last output to reach `log`."""
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(seconds)
            self._reader.join(_EXIT_SECONDS / 5)
            return True
        return False

    def supervise(self, on_exit: Callable[[GroupLostError], None]) -> None:
        """Mark the load as finished and clear its log. A thread calls `on_exit` on any exit before `close`."""
        self.log.clear()
        self._is_serving = True
        threading.Thread(target=self._report_exit, args=(on_exit,), daemon=True).start()

    def describe_exit(self) -> str:
        return f"{self._name} {describe_exit_code(self._process.returncode)}"

    def load_error(self, subject: str) -> EngineError:
        """Return the error for a server that has exited while it loaded `subject`."""
        return load_error(subject, list(self.log), self.describe_exit(), exit_signal(self._process.returncode))

    def close(self) -> None:
        self._is_serving = False
        self._process.kill()
        self._process.wait()

    def _read_log(self) -> None:
        """Read the server's output into `log`. Echo it to stderr only during the load: later it may quote requests."""
        assert self._process.stdout is not None, "started with a pipe"
        with self._process.stdout as pipe:
            while line := pipe.readline(_LOG_LINE_BYTES).decode(errors="replace"):
                self.log.append(line)
                if not self._is_serving:
                    sys.stderr.write(line)

    def _report_exit(self, on_exit: Callable[[GroupLostError], None]) -> None:
        self._process.wait()
        self._reader.join(_EXIT_SECONDS / 5)
        if self._is_serving:
            on_exit(self.loss_error())

    def loss_error(self) -> GroupLostError:
        """Return the error for a server that has exited, with the cause.

        The server catches SIGTERM and SIGINT, and then exits by itself. Such an exit counts as a kill.
        """
        was_killed = describe_exit_code(-signal.SIGTERM)  # "was killed by signal 15 (Terminated)"
        if self._process.returncode == 0:  # Only a signal makes the server exit cleanly.
            return GroupLostError(f"{self._name} exited cleanly, as if it {was_killed}", signal=signal.SIGTERM)
        lines = list(self.log)
        # A second signal during the server's shutdown makes it log a message, and then exit with code 1 or crash.
        if any(line.startswith(_SECOND_INTERRUPT_MESSAGE) for line in lines):
            return GroupLostError(f"{self._name} was interrupted twice, as if it {was_killed}", signal=signal.SIGTERM)
        cause = find_crash_cause(lines)
        message = f"{self.describe_exit()}: {cause}" if cause else self.describe_exit()
        return GroupLostError(message, signal=exit_signal(self._process.returncode))


def exit_signal(code: int) -> int | None:
    """Return the signal that a `returncode` stands for, or None if the program exited by itself."""
    return -code if code < 0 else None


def describe_exit_code(code: int) -> str:
    """Describe a `returncode`, to follow the name of its program."""
    return f"exited with code {code}" if code >= 0 else f"was killed by signal {-code} ({signal.strsignal(-code)})"
