"""Keep `exo serve` running for a node with `--serve`.

A server that cannot start or does not answer never stops the node, whose models may be part of a cluster. It is a
condition, and is restarted. If the node is killed, the server exits because its stdin closes.
"""

import json
import logging
import subprocess
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import trio

from exo_cli.engine.client.server_command import SERVER_START_TIMEOUT_SECONDS, parse_server_error
from exo_cli.engine.core.errors import ExoError, FailedError
from exo_cli.engine.core.health import ConditionKind
from exo_cli.engine.node.conditions import ConditionBoard
from exo_cli.engine.runner.supervisor import LineBuffer, OverlongLineError

if TYPE_CHECKING:
    from exo_cli.engine.core.protocol import rpc

MIN_RETRY_SECONDS, MAX_RETRY_SECONDS = 0.5, 30.0
STOP_TIMEOUT_SECONDS = 3.0
PROBE_SECONDS = 5.0
MISSES_TO_REPORT, MISSES_TO_RESTART = 2, 6
"""Counting probes instead of seconds excludes a suspend."""
_MAX_LINE_BYTES = 1 << 16
_LOG = logging.getLogger(__name__)


class ServerSupervisor:
    """Runs the server. `item` is its current status, as RPC clients see it."""

    def __init__(self, argv: list[str], board: ConditionBoard) -> None:
        self._argv = argv
        self._board = board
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
            # The last output of a crashed server may quote a request, which must stay out of the event log.
            detail = error.message.partition(":")[0] if error.message.startswith("it exited") else error.message
            self._board.report("server", self._board.build(ConditionKind.SERVER_DOWN, detail))
            if trio.current_time() - started_at > MAX_RETRY_SECONDS:  # A long run resets the backoff.
                delay_seconds = MIN_RETRY_SECONDS
            await trio.sleep(delay_seconds)
            delay_seconds = min(2 * delay_seconds, MAX_RETRY_SECONDS)

    async def _run_once(self) -> ExoError:
        """Run the server until it exits or stops answering, and return the reason."""
        pipe = subprocess.PIPE
        try:
            # A separate session shields the server from Ctrl-C, so that the node decides when it stops.
            process = await trio.lowlevel.open_process(
                self._argv, stdin=pipe, stdout=pipe, stderr=pipe, start_new_session=True
            )
        except OSError as error:
            return FailedError(f"cannot run {self._argv[0]}: {error.strerror}")
        assert process.stdin and process.stdout and process.stderr, "all three are pipes"  # noqa: PT018
        stdout, stderr = process.stdout, process.stderr
        reason: ExoError = FailedError("it did not answer, and was killed")

        async def wait_for_exit() -> None:
            nonlocal reason
            line = ""
            async for line in _read_lines(stderr):
                if not line.startswith('{"error"'):  # `run` logs the error.
                    _LOG.info("%s", line)
            reason = parse_server_error(await process.wait(), line, node_command="exo node restart")
            nursery.cancel_scope.cancel()

        async with process.stdin, stdout, stderr, trio.open_nursery() as nursery:
            nursery.start_soon(wait_for_exit)
            try:
                await self._watch(stdout, process.pid)
                nursery.cancel_scope.cancel()
            finally:
                await _stop(process)
        return reason

    async def _watch(self, stdout: trio.abc.ReceiveStream, pid: int) -> None:
        """Read the address that the server prints, and probe it. Return once the server has to be restarted."""
        with trio.move_on_after(SERVER_START_TIMEOUT_SECONDS) as startup:
            async with aclosing(_read_lines(stdout)) as lines:
                async for line in lines:
                    with suppress(ValueError, TypeError):
                        self.item = json.loads(line) | {"state": "running", "pid": pid}
                        break
                else:
                    await trio.sleep_forever()  # It is exiting, and will say why.
        if startup.cancelled_caught:
            return
        _LOG.info("serving %s", url := self.item.get("url", ""))
        n_misses = 0
        while n_misses < MISSES_TO_RESTART:
            n_misses += 1
            with trio.move_on_after(PROBE_SECONDS):
                if await _answers(url):
                    n_misses = 0
                    self._board.report("server")
                await trio.sleep_forever()
            if n_misses >= MISSES_TO_REPORT:
                self._board.report("server", self._board.build(ConditionKind.SERVER_DOWN, "it does not answer"))


async def _answers(url: str) -> bool:
    """Return whether the server responds to a request that needs neither an API key nor a model."""
    address = urlsplit(url.replace("//0.0.0.0:", "//127.0.0.1:").replace("//[::]:", "//[::1]:"))
    with suppress(OSError, trio.BrokenResourceError):
        async with await trio.open_tcp_stream(address.hostname or "", address.port or 0) as stream:
            await stream.send_all(b"OPTIONS / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            return (await stream.receive_some()).startswith(b"HTTP/")
    return False


async def _read_lines(stream: trio.abc.ReceiveStream) -> AsyncGenerator[str]:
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
