"""Restart by exec. The process keeps its PID, terminal and service manager, and loads the package that is installed."""

import logging
import os
import subprocess
import sys
from typing import NoReturn

import trio

from exo_cli.engine.client.daemon import NODE_ARGV
from exo_cli.engine.core.errors import ExitCode, FailedError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.log_format import LOG_FORMAT_VERSION
from exo_cli.engine.system.home.remembered_options import to_arguments
from exo_cli.engine.system.software.build import running_package

_LOG = logging.getLogger(__name__)
# Asks the installed version, which may be any, for its log format. Keep the constant's name and module.
_EXIT_WITH_LOG_FORMAT = (
    "import exo_cli.engine.core.protocol.log_format as log; raise SystemExit(log.LOG_FORMAT_VERSION)"
)


class Restarter:
    """Holds what a node was started with, and the options of a requested restart in `next_options`."""

    def __init__(self) -> None:
        """Copy the environment, before the node confines it to its devices."""
        self._environment = dict(os.environ)
        self.next_options: JsonObject | None = None

    async def check(self, options: JsonObject) -> None:
        """Raise FailedError unless the installed package accepts the options and can read the log.

        This runs before the node stops, because nobody may be at the machine to recover from a failed restart.
        """
        with trio.move_on_after(rpc.RESTART_CHECK_SECONDS):
            if (refusal := await self._run_check(options)) is not None:
                raise refusal
            if await trio.to_thread.run_sync(running_package().describe_change):
                await self._check_log_format()
            return
        raise _build_refusal(f"its check took over {rpc.RESTART_CHECK_SECONDS:g} s")

    async def _run_check(self, options: JsonObject) -> FailedError | None:
        """Run `exo node start --check` in a subprocess, and return the error to raise if it fails."""
        argv = [*_build_argv(options), "--check", "--color=never"]
        try:
            process = await trio.run_process(
                argv, stdout=subprocess.DEVNULL, capture_stderr=True, check=False, env=self._environment
            )
        except OSError as error:
            reason = f"cannot run {sys.executable}: {error.strerror}"
            return _build_refusal(reason, hint="exo node stop && exo node start --detach")
        if process.returncode == 0:
            return None
        lines = process.stderr.decode(errors="replace").strip().splitlines() or ["no error message"]
        error_line = next((line for line in lines if line.startswith("error: ")), lines[-1])
        exit_code = ExitCode.USAGE if process.returncode == ExitCode.USAGE else ExitCode.FAILED
        return _build_refusal(error_line.removeprefix("error: "), exit_code=exit_code)

    async def _check_log_format(self) -> None:
        argv = [sys.executable, "-P", "-c", _EXIT_WITH_LOG_FORMAT]
        process = await trio.run_process(argv, check=False, env=self._environment)
        version = process.returncode
        if 1 < version < LOG_FORMAT_VERSION:  # Python exits with 1 on an error.
            raise FailedError(
                f"the node keeps running, because its log has format {LOG_FORMAT_VERSION}, "
                f"and the installed version reads only up to {version}",
                Hint.advice("install the newer version again on that machine"),
                Hint("exo cluster leave", "there, to go back instead; this drops its log and its placements"),
            )

    def execute(self, options: JsonObject) -> NoReturn:
        """Exec a new node with `options`, once this process's node has stopped. Raises FailedError."""
        _LOG.info("restarting")
        logging.shutdown()
        try:
            os.execve(sys.executable, _build_argv(options), self._environment)
        except OSError as error:
            raise FailedError(f"cannot run {sys.executable}: {error.strerror}", "exo node start --detach") from None


def _build_refusal(reason: str, *, hint: str = "exo doctor", exit_code: ExitCode = ExitCode.FAILED) -> FailedError:
    message = f"the node keeps running, because it would not start again: {reason[:500]}"
    return FailedError(message, Hint(hint, "on that machine"), exit_code=exit_code)


def _build_argv(options: JsonObject) -> list[str]:
    return [*NODE_ARGV, "--reset", *to_arguments(options)]
