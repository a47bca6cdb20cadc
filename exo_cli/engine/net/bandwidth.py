"""Bandwidth tests over plain TCP.

The cluster's TLS is CPU-bound below 1 Gbit/s, so it cannot tell Wi-Fi from Thunderbolt. A member therefore asks over
TLS for a port and a one-time token. It sends the token, then length-prefixed blocks of zeros, each of which the
receiver acknowledges with one byte.
"""

import hmac
import secrets
from collections.abc import Sequence
from contextlib import suppress

import trio

from exo_cli.engine.core.protocol.messages import BandwidthTestOffer
from exo_cli.engine.net.addresses import choose_bind_host, reserve_port

TEST_SECONDS = 10.0
_CONNECT_SECONDS = 3.0
_SAMPLE_SECONDS = 0.05
_SAMPLES = 3
_MIN_BLOCK_BYTES, _MAX_BLOCK_BYTES = 32 << 10, 8 << 20
_LENGTH_BYTES = 4


class BandwidthServer:
    """Receives one test at a time, so that senders do not compete. It listens only until the sender connects."""

    def __init__(self, nursery: trio.Nursery, ports: Sequence[int]) -> None:
        """Borrow one of `ports` for each test."""
        self._nursery = nursery
        self._ports = ports
        self._lock = trio.Lock()

    async def offer(self, host: str) -> BandwidthTestOffer | None:
        """Wait for earlier tests to end, start listening on `host`, and return the port and token for the sender.

        Return None if the wait times out, or if no port is free (`_serve` then raises OSError).
        """
        max_wait_seconds = TEST_SECONDS / 2  # Answer well before the sender's request times out, after `TEST_SECONDS`.
        with suppress(OSError), trio.move_on_after(max_wait_seconds):
            offer: BandwidthTestOffer | None = await self._nursery.start(self._serve, choose_bind_host(host))
            return offer
        return None

    async def _serve(self, host: str, task_status: trio.TaskStatus[BandwidthTestOffer]) -> None:
        """Listen on a free port, report that port and a one-time token through `task_status`, and receive one test."""
        async with self._lock:
            if (reservation := reserve_port(host, self._ports)) is None:
                raise OSError("no free port")
            with reservation:
                offer = BandwidthTestOffer(port=reservation.getsockname()[1], token=secrets.token_hex(16))
                [listener] = await trio.open_tcp_listeners(offer.port, host=host)
                task_status.started(offer)
                await _receive_test(listener, offer.token)


async def _receive_test(listener: trio.SocketListener, token: str) -> None:
    """Accept one sender, close the listener, and receive its blocks. A failed or slow test ends silently."""
    with suppress(OSError, trio.BrokenResourceError, trio.TooSlowError), trio.move_on_after(TEST_SECONDS):
        with listener.socket, trio.fail_after(_CONNECT_SECONDS + 1):
            stream = await listener.accept()
        async with stream:
            await _discard_blocks(stream, token.encode())


async def _receive_exactly(stream: trio.SocketStream, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (chunk := await stream.receive_some(size - len(data))):
            raise trio.BrokenResourceError("connection closed")
        data += chunk
    return data


async def _discard_blocks(stream: trio.SocketStream, token: bytes) -> None:
    """Check the sender's token, then read and acknowledge its blocks until it disconnects."""
    if not hmac.compare_digest(await _receive_exactly(stream, len(token)), token):
        return
    buffer = bytearray(1 << 20)
    while True:
        remaining = int.from_bytes(await _receive_exactly(stream, _LENGTH_BYTES))
        while remaining:
            received = await stream.socket.recv_into(buffer, min(remaining, len(buffer)))
            if not received:
                return
            remaining -= received
        await stream.send_all(b"\0")


async def measure_bandwidth(host: str, offer: BandwidthTestOffer) -> int | None:
    """Return the bytes per second to `host`, or None if the offered port is blocked.

    Raises:
        trio.BrokenResourceError, trio.TooSlowError: the test was interrupted.
    """
    try:
        with trio.fail_after(_CONNECT_SECONDS):
            stream = await trio.open_tcp_stream(host, offer.port)
    except OSError, trio.TooSlowError:
        return None
    with stream.socket, trio.fail_after(TEST_SECONDS):
        await stream.send_all(offer.token.encode())
        rtt_seconds = min([await _time_block(stream, size=0) for _ in range(_SAMPLES)])
        block_bytes = _MIN_BLOCK_BYTES
        block_times = list[float]()
        while len(block_times) < _SAMPLES:
            block_times.append(await _time_block(stream, block_bytes))
            is_too_short = block_times[-1] < max(_SAMPLE_SECONDS, 4 * rtt_seconds)
            if is_too_short and block_bytes < _MAX_BLOCK_BYTES:  # Start over with a block that takes longer to send.
                block_bytes = 4 * block_bytes
                block_times = []
    fastest_seconds = min(block_times)  # Other load only adds delay.
    transfer_seconds = max(fastest_seconds - rtt_seconds, fastest_seconds / 2)  # Deduct at most half for the RTT.
    return round(block_bytes / transfer_seconds)


async def _time_block(stream: trio.SocketStream, size: int) -> float:
    """Send a block of `size` zeros, and return the seconds until the receiver acknowledges it."""
    block = size.to_bytes(_LENGTH_BYTES) + bytes(size)
    started_at = trio.current_time()
    await stream.send_all(block)
    await _receive_exactly(stream, 1)
    return trio.current_time() - started_at
