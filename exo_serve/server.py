"""Server lifecycle: listening, signal handling and graceful shutdown."""

import errno
import os
import signal
from collections.abc import AsyncIterator

import trio

from exo_cli.api import ConflictError, ExoError, Host, UsageError, rpc
from exo_serve.auth import is_loopback
from exo_serve.context import ServerContext
from exo_serve.routes import create_app
from exo_serve.worker import serve_app

SHUTDOWN_GRACE_SECONDS = 2.0
NODE_CHECK_TIMEOUT_SECONDS = 2.0


def run_server(host: Host, listen: str, context: ServerContext) -> None:
    """Serve until a signal arrives. A second signal exits immediately.

    Raises:
        UsageError: the address is invalid, or is not loopback and there are no API keys.
        ConflictError: the address cannot be bound.
    """
    address, port = parse_listen_address(listen)
    if not context.access_policy.keys and not is_loopback(address):
        raise UsageError(
            f"listening on non-loopback address {listen} requires API keys", "exo serve --api-key-file FILE"
        )
    trio.run(_main, host, address, port, context)


def parse_listen_address(listen: str) -> tuple[str, int]:
    """Split `HOST:PORT` into host and port. Raises UsageError."""
    address, _, port = listen.rpartition(":")
    if not address or not (port.isascii() and port.isdecimal()) or int(port) > 65535:
        raise UsageError(f"invalid --listen {listen!a}: expected HOST:PORT", "exo serve --listen 127.0.0.1:8000")
    return address.strip("[]"), int(port)


async def _main(host: Host, address: str, port: int, context: ServerContext) -> None:
    stopping = trio.Event()
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
        listeners = await _listen(host, address, port)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_handle_signals, signals, host, stopping)
            nursery.start_soon(_report_startup, host, context, listeners)
            await serve(context, listeners, stopping)
            nursery.cancel_scope.cancel()


async def serve(context: ServerContext, listeners: list[trio.SocketListener], stopping: trio.Event) -> None:
    """Serve until `stopping` is set, then give open responses a grace period to send their final error."""

    async def stop() -> None:
        await stopping.wait()
        context.stop()
        await trio.sleep(SHUTDOWN_GRACE_SECONDS)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(stop)
        await serve_app(create_app(context), listeners, stopping)
        nursery.cancel_scope.cancel()


async def _handle_signals(signals: AsyncIterator[int], host: Host, stopping: trio.Event) -> None:
    async for signum in signals:
        if stopping.is_set():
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


async def _report_startup(host: Host, context: ServerContext, listeners: list[trio.SocketListener]) -> None:
    for listener in listeners:
        address, port = listener.socket.getsockname()[:2]
        host.console.info(f"serving http://{f'[{address}]' if ':' in address else address}:{port}/v1")
    try:
        await context.node.call(rpc.instances(), deadline_seconds=NODE_CHECK_TIMEOUT_SECONDS)
    except ExoError as error:
        host.console.info(f"warning: {error.message}; requests will fail until a node is running")
