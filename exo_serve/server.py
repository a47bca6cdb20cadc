"""Server lifecycle: listening, signal handling and graceful shutdown."""

import errno
import os
import signal
from collections.abc import AsyncIterator
from functools import partial

import trio

from exo_cli.api import ConflictError, ExoError, Host, UsageError
from exo_serve.auth import is_loopback
from exo_serve.context import Desk
from exo_serve.http import Server
from exo_serve.routes import handle

LAST_WORDS_SECONDS = 2.0
NODE_SECONDS = 2.0


def run(host: Host, listen: str, desk: Desk) -> None:
    """Serve until a signal arrives. A second signal exits immediately.

    Raises:
        UsageError: the address is invalid, or is not loopback and there are no API keys.
        ConflictError: the address cannot be bound.
    """
    address, port = split(listen)
    if not desk.gate.keys and not is_loopback(address):
        raise UsageError(
            f"listening on non-loopback address {listen} requires API keys", "exo serve --api-key-file FILE"
        )
    trio.run(_main, host, address, port, desk)


def split(listen: str) -> tuple[str, int]:
    """Split `HOST:PORT` into host and port. Raises UsageError."""
    address, _, port = listen.rpartition(":")
    if not address or not (port.isascii() and port.isdecimal()) or int(port) > 65535:
        raise UsageError(f"invalid --listen {listen!a}: expected HOST:PORT", "exo serve --listen 127.0.0.1:8000")
    return address.strip("[]"), int(port)


async def _main(host: Host, address: str, port: int, desk: Desk) -> None:
    stopping = trio.Event()
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
        listeners = await _listen(host, address, port)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_heed, signals, host, stopping)
            nursery.start_soon(_say_where, host, desk, listeners)
            await serve(desk, listeners, stopping)
            nursery.cancel_scope.cancel()


async def serve(desk: Desk, listeners: list[trio.SocketListener], stopping: trio.Event) -> None:
    """Serve until `stopping` is set, then give open responses a grace period to send their final error."""
    server = Server(partial(handle, desk))

    async def stop() -> None:
        await stopping.wait()
        server.stop()
        desk.stop()
        await trio.sleep(LAST_WORDS_SECONDS)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(stop)
        await server.run(listeners)
        nursery.cancel_scope.cancel()


async def _heed(signals: AsyncIterator[int], host: Host, stopping: trio.Event) -> None:
    async for signum in signals:
        if stopping.is_set():
            os._exit(128 + signum)
        host.console.say("stopping")
        stopping.set()


async def _listen(host: Host, address: str, port: int) -> list[trio.SocketListener]:
    try:
        return await trio.open_tcp_listeners(port, host=address)
    except OSError as error:
        reason = error.strerror or str(error)
        if error.errno == errno.EADDRINUSE and (holder := host.port_holder(port)):
            reason = f"port is in use by {holder}"
        raise ConflictError(f"cannot listen on {address}:{port}: {reason}", "exo serve --listen 127.0.0.1:0") from None


async def _say_where(host: Host, desk: Desk, listeners: list[trio.SocketListener]) -> None:
    for listener in listeners:
        address, port = listener.socket.getsockname()[:2]
        host.console.say(f"serving http://{f'[{address}]' if ':' in address else address}:{port}/v1")
    try:
        await desk.node.call("instances", deadline_seconds=NODE_SECONDS)
    except ExoError as error:
        host.console.say(f"warning: {error.message}; requests will fail until a node is running")
