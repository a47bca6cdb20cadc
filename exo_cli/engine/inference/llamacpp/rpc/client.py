"""Rank 0's end of a split: a loopback port for each other rank, which llama-server takes for an RPC server."""

import re
import socket
import struct
import threading
import time
from collections.abc import Callable, Sequence
from compression import zstd
from contextlib import suppress
from io import BufferedReader

import psutil

from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.inference import Cancelled, EngineError, GroupLostError, OperationCancelledError
from exo_cli.engine.inference.llamacpp.rpc.tensor_cache import BLOCK_BYTES, DIGEST_BYTES, digest_block
from exo_cli.engine.inference.llamacpp.rpc.tunnel import (
    LOOPBACK,
    LOSS_GRACE_SECONDS,
    READ_BYTES,
    Frame,
    Tunnel,
    close_socket,
    open_reader,
    read_blocks,
    read_local,
)
from exo_cli.engine.system.private_ports import has_private_ports

_REQUEST_HEADER = struct.Struct("<BQ")
"""The command and the size of its body, in every version of the protocol."""
_SET_TENSOR = 6
"""The command that fills a tensor. It has no reply, so nothing waits for it."""
_GRAPH_COMPUTE, _GRAPH_RECOMPUTE = 10, 16
"""The commands that run a batch. They have no reply either, which lets rank 0 go on to the next batch."""
_DEVICE_COUNT = 15
"""A command without effect. Its reply shows that the server has finished all earlier ones."""
_ATTENTION_MASK = re.compile(rb"[\x00\x80\xfc\xff]{256}")
"""The start of a block of zeros and negative infinities, in float16 or float32."""
_UNCACHED_BYTES, _MIN_CACHED_BYTES = 1 << 10, 32 << 10
"""A tensor's data follows its description, whose pointers differ on each load. Small requests are not worth a file."""
_POLL_SECONDS = 0.1


class RpcClient:
    """Relays llama-server's connections to one rank. During the load, a block that the rank has cached is not sent.

    llama-server aborts when a connection closes. So a lost tunnel leaves it waiting, and the rank at fault is the one
    that fails.

    Attributes:
        endpoint: The `host:port` for `--rpc`.
        listener_fd: The socket behind `endpoint`. llama-server must inherit it, so that no other user can take the
            port over while llama-server outlives a killed runner.
        weight_bytes: The weights that the rank has received or found in its cache.
        sent_bytes: The part of those that crossed the network.
    """

    def __init__(self, tunnel: Tunnel, rank: int, on_loss: Callable[[GroupLostError], None]) -> None:
        """Start relaying. Another thread calls `on_loss` some time after the tunnel breaks. Raises OSError."""
        self._tunnel = tunnel
        self._rank = rank
        self._on_loss = on_loss
        self._listener = socket.socket()
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, READ_BYTES)  # Batches must not queue up here.
        self._listener.bind((LOOPBACK, 0))
        self._listener.listen()
        self.endpoint = f"{LOOPBACK}:{self._listener.getsockname()[1]}"
        self.listener_fd = self._listener.fileno()
        self.weight_bytes = self.sent_bytes = 0
        self._connection: socket.socket | None = None
        self._cached: set[bytes] = set()
        self._is_loading = True
        self._is_rank_computing = False
        self._caught_up = threading.Event()  # Clear while the reply to this relay's own `_DEVICE_COUNT` is due.
        self._caught_up.set()
        self._closed = threading.Event()
        self._start_thread(self._receive_replies)

    def finish_load(self) -> None:
        """Stop caching, since later requests carry the activations of prompts."""
        self._is_loading = False
        with suppress(OSError):  # The receiving thread reports it.
            self._tunnel.send(Frame.LOADED)

    def forward_load_error(self, error: EngineError) -> bool:
        """If llama-server's load error names a buffer on this rank, send the error to the rank and return True."""
        device_name = re.compile(rf"RPC\d*\[{re.escape(self.endpoint)}\]")
        if not device_name.search(str(error)):
            return False
        message = device_name.sub("a", str(error))  # "RPC0[host:port] buffer" becomes "a buffer".
        with suppress(OSError):  # The receiving thread reports it.
            self._tunnel.send(Frame.LOAD_FAILED, message.encode(errors="replace"))
        return True

    def close(self) -> None:
        self._closed.set()
        self._tunnel.close()
        self._caught_up.set()
        for each in filter(None, (self._listener, self._connection)):
            close_socket(each)

    def _start_thread(self, relay: Callable[[], None]) -> None:
        """Run `relay` on a thread. If the tunnel breaks, call `on_loss` after a grace period, unless closed by then."""

        def run() -> None:
            try:
                relay()
            except OSError as error:
                if not self._closed.wait(LOSS_GRACE_SECONDS):
                    message = f"rank 0 lost its connection to rank {self._rank}: {error}"
                    self._on_loss(GroupLostError(message, is_network_error=True))

        threading.Thread(target=run, name=f"tunnel to rank {self._rank}", daemon=True).start()

    def _receive_replies(self) -> None:
        """Read the rank's inventory of cached blocks, start relaying requests, and then relay replies forever."""
        _, inventory = self._tunnel.receive()
        self._cached = {inventory[start : start + DIGEST_BYTES] for start in range(0, len(inventory), DIGEST_BYTES)}
        self._start_thread(self._send_requests)
        while True:
            _, data = self._tunnel.receive()
            if not self._caught_up.is_set():
                self._caught_up.set()
                continue
            self._is_rank_computing = False
            with suppress(OSError):  # llama-server has exited, which its backend reports.
                if self._connection is not None:
                    self._connection.sendall(data)

    def _send_requests(self) -> None:
        """Relay one connection after another. llama-server opens several while it starts, but never two at once."""
        while True:
            connection = self._listener.accept()[0]
            if has_private_ports() and not _is_own_connection(connection):
                connection.close()
                continue
            self._connection = connection
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._tunnel.send(Frame.OPEN)
            with open_reader(connection) as reader:
                self._relay_connection(reader)
            connection.close()

    def _relay_connection(self, reader: BufferedReader) -> None:
        """Forward llama-server's RPC requests through the tunnel, until llama-server closes the connection.

        A small request is sent whole. A large request is sent as a short head, followed by blocks that the other rank
        can cache. The head is never cached, because it describes the tensor with pointers that differ on each load.

        Only one batch may wait behind the one that the rank computes. Otherwise, a slow rank would fall as far behind
        as the socket buffers allow, and a cancellation or another client would have to wait for all those batches.
        """
        max_buffered_bytes = READ_BYTES
        buffered = bytearray()
        while True:
            header = read_local(reader, _REQUEST_HEADER.size)
            if len(header) != _REQUEST_HEADER.size:
                return
            command, body_bytes = _REQUEST_HEADER.unpack(header)
            if command in (_GRAPH_COMPUTE, _GRAPH_RECOMPUTE):
                if self._is_rank_computing:
                    self._caught_up.clear()
                    buffered += _REQUEST_HEADER.pack(_DEVICE_COUNT, 0)
                self._is_rank_computing = True
            is_small = body_bytes < _MIN_CACHED_BYTES
            head_bytes = body_bytes if is_small else _UNCACHED_BYTES
            buffered += header + read_local(reader, head_bytes)
            if command == _SET_TENSOR and is_small and len(buffered) < max_buffered_bytes:
                continue  # Each token takes many such requests, which need no reply. Send them with the next command.
            self._tunnel.send(Frame.DATA, bytes(buffered))
            buffered.clear()
            # During the load, blocks have the cache's size. Later, smaller blocks let encryption overlap with sending.
            block_bytes = BLOCK_BYTES if self._is_loading else READ_BYTES
            for block in read_blocks(reader, body_bytes - head_bytes, block_bytes):
                self._send_block(block)
            self._caught_up.wait()

    def _send_block(self, block: bytes) -> None:
        """Send a block of a request's body. During the load, send only its digest if the rank has it cached."""
        if not self._is_loading:
            # A mask has a value for each cached token, so it soon outweighs the hidden states. Those are not
            # compressed, because their size would then depend on the prompt.
            if _ATTENTION_MASK.match(block):
                self._tunnel.send(Frame.COMPRESSED, zstd.compress(block, level=1))
            else:
                self._tunnel.send(Frame.DATA, block)
            return
        digest = digest_block(block)
        if digest in self._cached:
            self._tunnel.send(Frame.CACHED_BLOCK, digest)
        else:
            self._tunnel.send(Frame.NEW_BLOCK, digest + block)
            self.sent_bytes += len(block)
        self.weight_bytes += len(block)


def _is_own_connection(connection: socket.socket) -> bool:
    """Return whether this process or a descendant holds the other end of an accepted loopback connection."""
    runner = psutil.Process()
    own_ends = set[tuple[object, object]]()
    for process in (runner, *runner.children(recursive=True)):
        with suppress(psutil.Error, OSError, RuntimeError):  # It has exited. On macOS, psutil may not wrap that error.
            established = (end for end in process.net_connections("tcp4") if end.status == psutil.CONN_ESTABLISHED)
            own_ends.update((end.laddr, end.raddr) for end in established)
    # Ask for the peer last. That fails after a reset, which would have freed a stranger's address for llama-server.
    with suppress(OSError):
        return (connection.getpeername(), connection.getsockname()) in own_ends
    return False


def defer_to_rank(clients: Sequence[RpcClient], error: EngineError, cancelled: Cancelled) -> None:
    """If a load failed on another rank's device, send `error` to that rank and wait for that rank to report it.

    That rank's report normally gets this load cancelled, which raises OperationCancelledError here. If this function
    returns instead, the caller must report the error itself.
    """
    was_forwarded = any(client.forward_load_error(error) for client in clients)
    if not was_forwarded:
        return
    deadline = time.monotonic() + LOSS_GRACE_SECONDS
    while time.monotonic() < deadline:
        if cancelled():
            raise OperationCancelledError("load")
        time.sleep(_POLL_SECONDS)


def describe_transfer(clients: Sequence[RpcClient]) -> str:
    """Format a note such as `sent 12 MiB of 1.1 GiB to 2 RPC servers`."""
    sent_bytes = sum(each.sent_bytes for each in clients)
    weight_bytes = sum(each.weight_bytes for each in clients)
    servers = "an RPC server" if len(clients) == 1 else f"{len(clients)} RPC servers"
    return f"sent {format_bytes(sent_bytes)} of {format_bytes(weight_bytes)} to {servers}"
