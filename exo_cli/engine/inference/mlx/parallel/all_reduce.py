"""A low-latency all-reduce of NumPy buffers over TCP, for tensor-parallel decode on CPUs.

MLX's ring passes each all-reduce through several threads and needs 2 (N - 1) hops. This one stays on the calling thread
and needs N - 1, because it gathers every rank's whole buffer.
"""

import os
import select
import socket
import time
from collections.abc import Callable, Sequence
from typing import Self

import numpy as np
from numpy.typing import NDArray

from exo_cli.engine.inference.mlx.parallel.channels import split_ring_address

_MAX_GATHER_BYTES = 1 << 16
_CONNECT_SECONDS = 60.0
_SPIN_SECONDS = 0.005
"""How long to poll before sleeping. Waking up costs more than a typical wait."""


class SocketAllReduce:
    """Sums float32 buffers in rank order, so that all ranks get the same bits."""

    def __init__(self, rank: int, size: int, incoming: socket.socket, outgoing: socket.socket) -> None:
        """Take ownership of the connections from the previous rank and to the next."""
        self._rank, self._size, self._incoming, self._outgoing = rank, size, incoming, outgoing
        for connection in (incoming, outgoing):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setblocking(False)

    @classmethod
    def connect(cls, addresses: Sequence[str], rank: int, all_agree: Callable[[bool], bool]) -> Self | None:
        """Connect on the ring's ports, which MLX no longer listens on. Return None if a rank cannot bind its port."""
        size = len(addresses)
        own, following = (split_ring_address(addresses[index % size]) for index in (rank, rank + 1))
        try:
            listener = socket.create_server(own, family=socket.AF_INET6 if ":" in own[0] else socket.AF_INET)
        except OSError:
            all_agree(False)
            return None
        with listener:
            if not all_agree(True):
                return None
            listener.settimeout(_CONNECT_SECONDS)
            if size == 2:  # On a shared connection, the data carries the TCP acknowledgments.
                shared = listener.accept()[0] if rank else socket.create_connection(following, _CONNECT_SECONDS)
                return cls(rank, size, shared, shared)
            outgoing = socket.create_connection(following, _CONNECT_SECONDS)
            return cls(rank, size, listener.accept()[0], outgoing)

    def is_efficient(self, size_bytes: int) -> bool:
        """Return whether to prefer this to MLX's ring, which sends fewer bytes among three or more ranks."""
        return self._size == 2 or size_bytes <= _MAX_GATHER_BYTES

    def __call__(self, buffer: NDArray[np.float32]) -> None:
        """Replace a contiguous buffer with its sum over all ranks. Raises OSError."""
        parts = [buffer] * self._size
        for source in range(self._rank, self._rank - self._size + 1, -1):
            parts[source - 1] = np.empty_like(buffer)
            self._exchange(parts[source].data.cast("B"), parts[source - 1].data.cast("B"))
        np.add(sum(parts[1:-1], parts[0]), parts[-1], out=buffer)

    def _exchange(self, unsent: memoryview, unfilled: memoryview) -> None:
        """Send and receive together, since the ranks would deadlock on a buffer that is larger than the socket's."""
        spin_until = time.perf_counter() + _SPIN_SECONDS
        while unsent or unfilled:
            if unsent:
                try:  # noqa: SIM105  # a context manager costs more than the system call
                    unsent = unsent[self._outgoing.send(unsent) :]
                except BlockingIOError:
                    pass
            timeout = 0 if time.perf_counter() < spin_until else None
            readers, writers = [self._incoming] * bool(unfilled), [self._outgoing] * bool(unsent)
            if (readers or writers) and select.select(readers, writers, (), timeout)[0]:
                if not (count := self._incoming.recv_into(unfilled)):
                    raise ConnectionError("the previous rank closed the connection")
                unfilled = unfilled[count:]
            else:
                os.sched_yield()

    def close(self) -> None:
        """Close the connections."""
        self._incoming.close()
        self._outgoing.close()
