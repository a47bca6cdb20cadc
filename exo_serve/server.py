"""Server lifecycle: listening, signal handling and graceful shutdown."""

import errno
import json
import logging
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from exo_cli.api import (
    ConflictError,
    ExoError,
    Hint,
    Host,
    ServeAddress,
    UsageError,
    parse_serve_address,
    quote,
    rpc,
)
from exo_serve.context import ServerContext
from exo_serve.routes import create_app
from exo_serve.validation import drop_none
from exo_serve.worker import serve_app

SHUTDOWN_GRACE_SECONDS = 2.0
NODE_CHECK_TIMEOUT_SECONDS = 2.0
_OnListening = Callable[[list[str], trio.Event], Awaitable[None]]
"""Receives the server's URLs, and the event that stops it."""


class _TerminalLog(logging.Handler):
    """Prints warnings, wrapped between words."""

    def __init__(self, host: Host) -> None:
        super().__init__(logging.WARNING)
        self._console = host.console

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(OSError):  # A closed terminal must not fail a request.
            for line in self.format(record).split("\n"):
                self._console.note(line)


def run_server(host: Host, listen: str, context: ServerContext, hints: list[str]) -> None:
    """Serve until a signal arrives. A second signal exits immediately. `hints` tell clients how to connect.

    Raises ConflictError if the address cannot be bound.
    """
    if host.console.can_redraw:
        logging.getLogger("exo_serve").addHandler(_TerminalLog(host))
    _run(host, listen, context, partial(_report_startup, host, context, hints))


def run_supervised_server(
    host: Host, listen: str, context: ServerContext, hints: list[str], api_key_file: Path | None
) -> None:
    """Serve as a child process of a node: print the URL as JSON, and stop when the node closes stdin.

    Raises the errors of `run_server`, with hints for `exo node start --serve` instead of `exo serve`.
    """
    key_file = str(api_key_file.absolute()) if api_key_file else None

    async def announce_and_await_eof(urls: list[str], stopping: trio.Event) -> None:
        host.console.data(json.dumps({"url": urls[0], **drop_none(api_key_file=key_file, hints=hints or None)}))
        await trio.to_thread.run_sync(os.read, 0, 1, abandon_on_cancel=True)  # Blocks until stdin closes.
        stopping.set()

    try:
        _run(host, listen, context, announce_and_await_eof)
    except ConflictError as error:
        port = parse_listen_address(listen).port
        suggested_address = "8000"  # If the address cannot be bound for another reason, suggest a loopback port.
        if "in use" in error.message:
            next_port = port % 65535 + 1  # Wraps around to 1.
            suggested_address = listen.removesuffix(str(port)) + str(next_port)
        error.hints = (
            Hint(f"exo node start --serve {quote(suggested_address)}", "free that address, or choose another"),
        )
        raise


def _run(host: Host, listen: str, context: ServerContext, on_listening: _OnListening) -> None:
    trio.run(_main, host, parse_listen_address(listen), context, on_listening)


def parse_listen_address(listen: str) -> ServeAddress:
    """Parse `--listen`. Raises UsageError."""
    if (address := parse_serve_address(listen)) is None:
        message = f"invalid --listen {listen!a}: expected PORT, https://HOST:PORT or http://HOST:PORT"
        raise UsageError(message, "exo serve --listen 127.0.0.1:8000")
    return address


async def _main(host: Host, address: ServeAddress, context: ServerContext, on_listening: _OnListening) -> None:
    stopping = trio.Event()
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
        listeners = await _listen(host, address.host, address.port)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_handle_signals, signals, host, stopping)
            nursery.start_soon(
                on_listening, [_format_url(address.scheme or "http", listener) for listener in listeners], stopping
            )
            await serve(context, listeners, stopping)
            nursery.cancel_scope.cancel()


async def serve(context: ServerContext, listeners: list[trio.SocketListener], stopping: trio.Event) -> None:
    """Serve until `stopping` is set, then give open responses a grace period to send their final error."""

    async def stop_with_grace_period() -> None:
        await stopping.wait()
        context.stop()
        await trio.sleep(SHUTDOWN_GRACE_SECONDS)
        nursery.cancel_scope.cancel()  # Cut off the responses that are still open.

    async with trio.open_nursery() as nursery:
        nursery.start_soon(stop_with_grace_period)
        with context.node.reuse_connections():
            await serve_app(create_app(context), listeners, stopping, context.create_tls_context)
        nursery.cancel_scope.cancel()  # All responses have ended, so skip the rest of the grace period.


async def _handle_signals(signals: AsyncIterator[int], host: Host, stopping: trio.Event) -> None:
    async for signum in signals:
        if stopping.is_set():  # A signal during the graceful shutdown exits at once.
            os._exit(128 + signum)
        host.console.info("stopping")
        stopping.set()


async def _listen(host: Host, address: str, port: int) -> list[trio.SocketListener]:
    try:
        return await trio.open_tcp_listeners(port, host=address)
    except OSError as error:
        reason = error.strerror or str(error)
        if error.errno == errno.EADDRINUSE and (holder := host.port_holder(port)):
            reason = f"port is in use by {holder}"
        raise ConflictError(f"cannot listen on {address}:{port}: {reason}", "exo serve --listen 127.0.0.1:0") from None


def _format_url(scheme: str, listener: trio.SocketListener) -> str:
    address, port = listener.socket.getsockname()[:2]
    url_host = f"[{address}]" if ":" in address else address
    return f"{scheme}://{url_host}:{port}"


async def _report_startup(
    host: Host, context: ServerContext, hints: list[str], urls: list[str], _stopping: trio.Event
) -> None:
    for url in urls:
        host.console.info(f"serving {url}/v1")
    for hint in hints:
        host.console.hint(hint)
    try:
        reply = await context.node.call(rpc.instances(), deadline_seconds=NODE_CHECK_TIMEOUT_SECONDS)
    except ExoError as error:
        host.console.warning(f"{error.message}; requests will fail until a node responds", *error.hints)
        return
    if host.is_interactive and context.auto_place:
        host.console.note("a request loads the model that it names; clients can also pull and delete models")
    elif host.is_interactive and not reply["items"]:
        host.console.info("warning: no model is loaded; to let requests load one, add --auto-place")
