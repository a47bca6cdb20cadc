"""Launch `llama-server` as a child process that ends with the runner."""

import os
import re
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.inference import Cancelled, EngineError
from exo_cli.engine.inference.llamacpp.process import ServerProcess, build_environment, describe_exit_code, exit_signal
from exo_cli.engine.inference.llamacpp.settings import ServerSettings, server_arguments
from exo_cli.engine.inference.llamacpp.socket_folder import SocketFolder
from exo_cli.engine.system.software.llama_server import PINNED_RELEASE, build_command

_LAUNCH_ATTEMPTS = 5
_HELP_TIMEOUT_SECONDS = 120


class ServerProgram:
    """A `llama-server` program. `process` is its last launch, which may still be loading."""

    def __init__(self, path: Path, pass_fds: Sequence[int] = ()) -> None:
        """The server inherits the descriptors `pass_fds`."""
        self._path = path
        self._pass_fds = pass_fds
        self.process: ServerProcess | None = None

    def launch(
        self, settings: ServerSettings, folder: SocketFolder, is_healthy: Callable[[], bool], cancelled: Cancelled
    ) -> ServerProcess:
        """Start the server and wait until it is healthy. Raises EngineError if it exits first.

        A failing server sometimes exits with code 1 before it has written the cause to its log. In that case, launch
        the server again in order to learn the cause.
        """
        environment = self._build_environment(settings, folder)
        arguments = [*server_arguments(settings), "--slot-save-path", str(folder.path)]
        check_arguments(self._path, arguments, self._read_help(environment, folder))
        argv = build_command(self._path, "--host", str(folder.socket_path), *arguments)
        for _ in range(_LAUNCH_ATTEMPTS):
            folder.socket_path.unlink(missing_ok=True)  # A failed server leaves it, and the next could not bind.
            process = ServerProcess("llama-server", argv, environment, folder.process_group, self._pass_fds)
            self.process = process
            if process.wait_until(is_healthy, cancelled):
                return process
            error = process.load_error(settings.file_names)
            # The message ends with the cause from the log. Without a cause, it ends with, say, "exited with code 1".
            should_retry = str(error).endswith(describe_exit_code(1))
            if not should_retry:
                break
        raise error

    def _build_environment(self, settings: ServerSettings, folder: SocketFolder) -> dict[str, str]:
        """Return the server's environment, which selects the projector's device and hides the user's config.ini."""
        environment = build_environment()
        if settings.first_device:
            environment["MTMD_BACKEND_DEVICE"] = settings.first_device
        if not settings.uses_kv_rows:
            environment["LLAMA_KV_ROWS_DISABLE"] = "1"
        config_home = Path(environment.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"))  # noqa: PTH111
        if (config_home / "llama.cpp" / "config.ini").exists():
            environment["XDG_CONFIG_HOME"] = str(folder.path)
        return environment

    def _read_help(self, environment: Mapping[str, str], folder: SocketFolder) -> str:
        """Return the output of `--help`. Raises EngineError, which is permanent unless the program got SIGKILL."""
        try:
            result = subprocess.run(
                build_command(self._path, "--help"),
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                errors="replace",
                env=environment,
                process_group=folder.process_group,
                timeout=_HELP_TIMEOUT_SECONDS,
                check=False,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            cause = FailureCause.INSTALLATION if isinstance(error, FileNotFoundError) else None
            raise EngineError(f"cannot run {self._path}: {error}", "no_backend", cause=cause) from error
        if result.returncode:
            last_line = result.stderr.strip().rpartition("\n")[2]
            reason = last_line or describe_exit_code(result.returncode)
            code = "load_failed" if result.returncode == -signal.SIGKILL else "no_backend"
            raise EngineError(f"cannot run {self._path}: {reason}", code, signal=exit_signal(result.returncode))
        return result.stdout


def check_arguments(program: Path, arguments: list[str], help_text: str) -> None:
    """Raise EngineError if a build's help lacks a flag or a draft method in `arguments`. Later builds rename them."""
    known = set(re.findall(r"[\w-]+", help_text))
    flags = [argument for argument in arguments if argument.startswith("--")]
    draft_types = arguments[arguments.index("--spec-type") + 1].split(",") if "--spec-type" in flags else []
    if missing := [name for name in (*flags, *draft_types) if name not in known]:
        remedy = f"run exo engine install for {PINNED_RELEASE}, the tested build"
        raise EngineError(f"{program} has no {missing[0]}: {remedy}", "no_backend")
