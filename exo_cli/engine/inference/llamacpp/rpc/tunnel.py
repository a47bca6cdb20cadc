"""The encrypted connection between rank 0 and another rank, which carries llama.cpp's RPC connections one at a time.

`ring_sockets` authenticates both ends and agrees on a session key. Each frame is then sealed with AES-256-GCM, with
its header as associated data and a counter as the nonce.
"""

import socket
import struct
import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress
from enum import IntEnum
from io import BufferedReader
from itertools import count

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.topology import address_host
from exo_cli.engine.inference import Cancelled, EngineError
from exo_cli.engine.system import ring_sockets

LOOPBACK = "127.0.0.1"
MAX_PAYLOAD_BYTES = 8 << 20
READ_BYTES = 256 << 10
"""The most that a relay forwards at once, so that encryption overlaps with sending."""
LOSS_GRACE_SECONDS = 20.0
"""How long a rank outlives its tunnel. The rank at fault reports first, or its node is found to be lost."""
_HEADER, _NONCE, _TAG_BYTES = struct.Struct("<BI"), struct.Struct("<IQ"), 16
_NOT_AUTHENTIC = "a message was altered, repeated or out of order"


class Frame(IntEnum):
    """The kinds of frame. Only `DATA` and `INVENTORY` go to rank 0."""

    DATA = 0
    """Bytes of the current RPC connection."""
    OPEN = 1
    """llama-server has connected. Its previous connection has ended."""
    INVENTORY = 2
    """The RPC server is ready, and the cache has the blocks with these digests."""
    NEW_BLOCK = 3
    """A digest, and then bytes like those of `DATA` that the cache should keep."""
    CACHED_BLOCK = 4
    """The digest of a block in the inventory, which stands for its bytes."""
    LOADED = 5
    """The model is loaded, so no more blocks follow."""
    LOAD_FAILED = 6
    """The message of an error that llama-server had with this rank's devices."""
    COMPRESSED = 7
    """Bytes like those of `DATA`, compressed with Zstandard."""


class Tunnel:
    """One end of a tunnel. Any thread may send, and one may receive. Both raise OSError once it is lost."""

    def __init__(self, connection: ring_sockets.Connection, *, is_rank0: bool) -> None:
        self._socket = connection.socket
        self._aead = AESGCM(connection.session_key.key)
        self._socket.setblocking(True)
        self._reader = open_reader(self._socket)
        self._is_rank0 = is_rank0
        self._n_sent = count()
        self._n_received = count()
        self._send_lock = threading.Lock()

    def send(self, kind: Frame, payload: bytes = b"") -> None:
        header = _HEADER.pack(kind, len(payload))
        with self._send_lock:
            nonce = _NONCE.pack(self._is_rank0, next(self._n_sent))  # The direction, and the frame's number.
            self._socket.sendall(header + self._aead.encrypt(nonce, payload, header))

    def receive(self) -> tuple[Frame, bytes]:
        """Read and decrypt the next frame. Raises ConnectionError if it is oversized or not authentic."""
        header = self._read(_HEADER.size)
        kind, size = _HEADER.unpack(header)
        if size > MAX_PAYLOAD_BYTES:
            raise ConnectionError(_NOT_AUTHENTIC)
        nonce = _NONCE.pack(not self._is_rank0, next(self._n_received))  # The sender's direction and counter.
        ciphertext = self._read(size + _TAG_BYTES)
        with suppress(InvalidTag):
            payload = self._aead.decrypt(nonce, ciphertext, header)
            return Frame(kind), payload
        raise ConnectionError(_NOT_AUTHENTIC)

    def _read(self, size: int) -> bytes:
        with suppress(ValueError):  # Another thread has closed the file.
            data = self._reader.read(size)
            if len(data) == size:
                return data
        raise ConnectionError("the connection was closed")

    def close(self) -> None:
        """Close the tunnel and wake the threads that wait on it. Idempotent."""
        close_socket(self._socket)
        self._reader.close()


def open_reader(connection: socket.socket) -> BufferedReader:
    """Return a reader that takes all that has arrived on a socket with one system call."""
    return BufferedReader(socket.SocketIO(connection, "rb"), READ_BYTES)


def read_local(reader: BufferedReader, size: int) -> bytes:
    """Read `size` bytes from one of llama.cpp's programs, or fewer if it has gone, which is not the tunnel's error."""
    try:
        return reader.read(size)
    except OSError:
        return b""


def read_blocks(reader: BufferedReader, size: int, block_bytes: int) -> Iterator[bytes]:
    """Like `read_local`, but yield the bytes in blocks."""
    while size and (block := read_local(reader, min(size, block_bytes))):
        size -= len(block)
        yield block


def close_socket(connection: socket.socket) -> None:
    """Close a socket, and wake the threads that are blocked on it, which `close` alone does not."""
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
    connection.close()


def open_tunnel(ring: Sequence[str], own_rank: int, rank: int, key: Secret, cancelled: Cancelled) -> Tunnel:
    """Open `own_rank`'s end of the tunnel from rank 0, which dials, to `rank`, which listens. Raises EngineError."""
    ports = [int(address.rpartition(":")[2]) for address in ring]  # `ring` has each rank's `host:port`.
    listen_address = (address_host(ring[rank]), ports[rank])
    hop_key = key.derive_hop_key(ports, receiver=rank)
    try:
        if own_rank == 0:
            connection = ring_sockets.dial_peer(listen_address, f"rank {rank}", hop_key, cancelled)
            return Tunnel(connection, is_rank0=True)
        with ring_sockets.listen(listen_address) as listener:
            connection = ring_sockets.accept_peer(listener, "rank 0", hop_key, cancelled)
            return Tunnel(connection, is_rank0=False)
    except OSError as error:
        message = f"rank {own_rank} cannot join the ring {', '.join(ring)}: {error}"
        raise EngineError(message, "no_ring", is_network_error=True) from error
