"""Keep `exo serve` running for a node with `--serve`.

A server that cannot start never stops the node, whose models may be part of a cluster. It is a fault in the node's
status, and is retried. If the node is killed, the server exits because its stdin closes.
"""

import json
import logging
import subprocess
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import TYPE_CHECKING

import trio

from exo_cli.engine.client.server_command import parse_server_error
from exo_cli.engine.core.errors import ExoError, FailedError
from exo_cli.engine.runner.supervisor import LineBuffer, OverlongLineError

if TYPE_CHECKING:
    from exo_cli.engine.core.protocol import rpc

MIN_RETRY_SECONDS, MAX_RETRY_SECONDS = 0.5, 30.0
STOP_TIMEOUT_SECONDS = 3.0
_MAX_LINE_BYTES = 1 << 16
_LOG = logging.getLogger(__name__)


class ServerSupervisor:
    """Runs the server. `item` is its current status, as RPC clients see it."""

    def __init__(self, argv: list[str]) -> None:
        self._argv = argv
        self.item: rpc.Server = {"state": "starting"}

    async def run(self) -> None:
        """Restart the server whenever it exits, with exponential backoff. Cancellation stops it."""
        delay_seconds = MIN_RETRY_SECONDS
        while True:
            started_at = trio.current_time()
            error = await self._run_once()
            if error.message != self.item.get("error"):  # Log a repeated error only once.
                _LOG.warning("the HTTP server is down: %s", error.message)
            had_started = self.item["state"] == "running"
            state = "restarting" if had_started else "failed"
            self.item = {"state": state, "error": error.message, "hints": list(error.hints)}
            if trio.current_time() - started_at > MAX_RETRY_SECONDS:  # A long run resets the backoff.
                delay_seconds = MIN_RETRY_SECONDS
            await trio.sleep(delay_seconds)
            delay_seconds = min(2 * delay_seconds, MAX_RETRY_SECONDS)

    async def _run_once(self) -> ExoError:
        """Run the server until it exits, and return the reason."""
        pipe = subprocess.PIPE
        try:
            # A separate session shields the server from Ctrl-C, so that the node decides when it stops.
            process = await trio.lowlevel.open_process(
                self._argv, stdin=pipe, stdout=pipe, stderr=pipe, start_new_session=True
            )
        except OSError as error:
            return FailedError(f"cannot run {self._argv[0]}: {error.strerror}")
        assert process.stdin and process.stdout and process.stderr, "all three are pipes"  # noqa: PT018
        async with process.stdin, process.stdout, process.stderr, trio.open_nursery() as nursery:
            nursery.start_soon(self._read_address, process.stdout, process.pid)
            try:
                last_line = await _log_stderr(process.stderr)
                await process.wait()
            finally:
                await _stop(process)
        exit_code = await process.wait()
        return parse_server_error(exit_code, last_line, node_command="exo node restart")

    async def _read_address(self, stream: trio.abc.ReceiveStream, pid: int) -> None:
        """Mark the server as running, with the address that it prints on stdout as JSON."""
        async for line in _read_lines(stream):
            with suppress(ValueError, TypeError):
                self.item = json.loads(line) | {"state": "running", "pid": pid}
                _LOG.info("serving %s", self.item.get("url"))


async def _log_stderr(stream: trio.abc.ReceiveStream) -> str:
    """Log the server's stderr until it closes. Return the last line, where a failing server prints its error."""
    line = ""
    async for line in _read_lines(stream):
        if not line.startswith('{"error"'):  # `ServerSupervisor.run` logs the error.
            _LOG.info("%s", line)
    return line


async def _read_lines(stream: trio.abc.ReceiveStream) -> AsyncIterator[str]:
    """Yield a stream's lines as text. An overlong line discards what is buffered."""
    buffer = LineBuffer(_MAX_LINE_BYTES)
    async for chunk in stream:
        try:
            for line in buffer.feed(bytes(chunk)):
                yield line.decode(errors="replace")
        except OverlongLineError:
            buffer = LineBuffer(_MAX_LINE_BYTES)


async def _stop(process: trio.Process) -> None:
    """Terminate the process, kill it after a timeout, and reap it, so that a restarted node finds the port free."""
    with trio.CancelScope(shield=True):
        process.terminate()
        with trio.move_on_after(STOP_TIMEOUT_SECONDS):
            await process.wait()
        process.kill()
        await process.wait()
