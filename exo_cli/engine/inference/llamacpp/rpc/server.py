"""Another rank's end of a split: relays the tunnel's requests to llama.cpp's RPC server, and its replies back."""

import socket
import struct
import threading
from collections.abc import Callable
from compression import zstd
from contextlib import suppress

from exo_cli.engine.inference import EngineError, GroupLostError
from exo_cli.engine.inference.llamacpp.rpc.tensor_cache import DIGEST_BYTES, TensorCache
from exo_cli.engine.inference.llamacpp.rpc.tunnel import (
    LOSS_GRACE_SECONDS,
    MAX_PAYLOAD_BYTES,
    READ_BYTES,
    Frame,
    Tunnel,
    close_socket,
    open_reader,
    read_blocks,
    read_local,
)

_REPLY_HEADER = struct.Struct("<Q")


class ServerDisconnectedError(GroupLostError):
    """The RPC server closed its connection, which it does when it exits or rejects a request."""

    def __init__(self) -> None:
        super().__init__("the RPC server closed its connection")


class RpcRelay:
    """Serves one tunnel until it is closed.

    Attributes:
        weight_bytes: The weights that the server has been given.
        loaded: Set once rank 0 has loaded the model.
    """

    def __init__(
        self,
        tunnel: Tunnel,
        rank: int,
        connect: Callable[[], socket.socket],
        cache: TensorCache,
        on_failure: Callable[[EngineError], None],
    ) -> None:
        """Start relaying to the server that `connect` reaches. Other threads call `on_failure`."""
        self._tunnel = tunnel
        self._rank = rank
        self._connect = connect
        self._cache = cache
        self._on_failure = on_failure
        self._connection: socket.socket | None = None
        self._closed = threading.Event()
        self.weight_bytes = 0
        self.loaded = threading.Event()
        threading.Thread(target=self._run, name="tunnel to rank 0", daemon=True).start()

    def close(self) -> None:
        self._closed.set()
        self._tunnel.close()
        self._disconnect()

    def _run(self) -> None:
        """Send rank 0 the digests of the cached blocks, then handle its frames until the tunnel closes or fails."""
        try:
            self._tunnel.send(Frame.INVENTORY, b"".join(self._cache.list_digests())[:MAX_PAYLOAD_BYTES])
            while True:
                self._handle_frame(*self._tunnel.receive())
        except EngineError as error:
            if not self._closed.is_set():
                self._on_failure(error)
        except OSError as error:
            was_closed = self._closed.wait(LOSS_GRACE_SECONDS)  # Let the rank at fault report first.
            if not was_closed:
                message = f"rank {self._rank} lost its connection to rank 0: {error}"
                self._on_failure(GroupLostError(message, is_network_error=True))
        finally:
            self._cache.close()

    def _handle_frame(self, kind: Frame, payload: bytes) -> None:
        if kind is Frame.OPEN:
            self._reconnect()
        elif kind is Frame.LOADED:
            self._cache.close()
            self.loaded.set()
        elif kind is Frame.LOAD_FAILED:
            raise EngineError(payload.decode(errors="replace"), "load_failed")
        elif kind is Frame.DATA:
            self._send_to_server(payload)
        elif kind is Frame.COMPRESSED:
            self._send_to_server(zstd.decompress(payload))
        elif kind is Frame.NEW_BLOCK:
            digest, block = payload[:DIGEST_BYTES], payload[DIGEST_BYTES:]
            self._send_weights(block)
            self._cache.store(digest, block)
        else:  # A CACHED_BLOCK, whose payload is its digest.
            cached_block = self._cache.read(payload)
            if cached_block is None:
                raise EngineError("the tensor cache was damaged, and has been cleared", "load_failed")
            self._send_weights(cached_block)

    def _send_weights(self, block: bytes) -> None:
        self._send_to_server(block)
        self.weight_bytes += len(block)

    def _send_to_server(self, data: bytes) -> None:
        with suppress(OSError):
            if (connection := self._connection) is not None:
                connection.sendall(data)
                return
        raise ServerDisconnectedError  # There is no connection, or the write failed.

    def _reconnect(self) -> None:
        self._disconnect()
        try:
            self._connection = connection = self._connect()
        except OSError as error:
            raise ServerDisconnectedError from error
        threading.Thread(target=self._send_replies, args=(connection,), name="RPC replies", daemon=True).start()

    def _disconnect(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            close_socket(connection)

    def _send_replies(self, connection: socket.socket) -> None:
        """Relay the server's replies to rank 0. If the server closes the current connection, report a failure."""
        with open_reader(connection) as reader:
            while True:
                header = read_local(reader, _REPLY_HEADER.size)
                if len(header) != _REPLY_HEADER.size:
                    break
                (size,) = _REPLY_HEADER.unpack(header)
                blocks = read_blocks(reader, size, READ_BYTES)
                try:
                    # The server writes the size separately. Send it in one frame with the start of the body.
                    self._tunnel.send(Frame.DATA, header + next(blocks, b""))
                    for block in blocks:
                        self._tunnel.send(Frame.DATA, block)
                except OSError:
                    return  # The receiving thread reports it.
        if connection is self._connection:
            self._on_failure(ServerDisconnectedError())
