"""The encrypted channel of a tensor-parallel group, which carries both frames and all-reduces.

Each array is sealed with AES-256-GCM, under its connection's session key and with a counter as the nonce. TLS does the
same in records of 16 KiB, which takes three times as long for the megabytes of a prefill chunk.
"""

import math
import os
import select
import time
from collections.abc import Callable, Sequence
from typing import Any, cast

import mlx.core as mx
import numpy as np
from numpy.typing import NDArray

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.inference import patches
from exo_cli.engine.inference.mlx.parallel.channels import Channel, derive_hop_keys, join_error, split_ring_address
from exo_cli.engine.inference.mlx.parallel.rank_timer import rank_timer
from exo_cli.engine.system import ring_sockets
from exo_cli.engine.system.machine.resources import is_cpu_throttled

_mlx_all_sum: Callable[..., mx.array] = patches.get_original(mx.distributed, "all_sum")
MAX_GATHER_BYTES = 1 << 16
"""Up to this size, the number of hops matters more than the bytes sent."""
TAG_BYTES, _NONCE_BYTES = 16, 12
_NOTHING = memoryview(bytearray())


def select_spin_seconds() -> float:
    """Return how long to poll before sleeping, or 0 under a CPU quota. Waking up takes longer than most waits."""
    return 0.0 if is_cpu_throttled() else 0.005


class Cipher:
    """One direction of a connection. Nonces include the sender, because two ranks use one connection both ways."""

    def __init__(self, connection: ring_sockets.Connection, sender: int) -> None:
        from cryptography.exceptions import InvalidTag  # Slow to import, and every CPU runner loads this module.
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self._aead = AESGCM(connection.session_key.key)
        self._invalid_tag = InvalidTag
        self.key = connection.session_key
        self.nonce = np.array([0, sender], "<u8")  # The counter and the sender. Only 12 bytes are used.

    def seal(self, data: memoryview) -> memoryview:
        return memoryview(self._aead.encrypt(self._take_nonce(), data, None))

    def open(self, sealed: memoryview) -> bytes:
        try:
            return self._aead.decrypt(self._take_nonce(), sealed, None)
        except self._invalid_tag:
            raise ConnectionError("a message was altered, repeated or out of order") from None

    def _take_nonce(self) -> bytes:
        nonce = self.nonce.tobytes()[:_NONCE_BYTES]
        self.nonce[0] += 1
        return nonce


class TensorChannel(Channel):
    """Neighbors send and receive arrays of the same sizes in the same order, so the stream needs no framing."""

    group = None

    def __init__(
        self, addresses: Sequence[str], rank: int, key: Secret, is_interrupted: Callable[[], bool] = lambda: False
    ) -> None:
        """Block until all ranks have proved that they hold `key`. Raises EngineError."""
        self.rank = rank
        self.size = len(addresses)
        self._spin_seconds = select_spin_seconds()
        own_address = split_ring_address(addresses[rank])
        next_address = split_ring_address(addresses[(rank + 1) % self.size])
        keys = derive_hop_keys(key, addresses, rank)
        try:
            with ring_sockets.listen(own_address) as listener:
                incoming, outgoing = ring_sockets.connect_neighbors(
                    listener, next_address, rank, self.size, keys, is_interrupted
                )
            self.incoming = incoming.socket
            self.outgoing = outgoing.socket
            self.opener = Cipher(incoming, (rank - 1) % self.size)
            self.sealer = Cipher(outgoing, rank)
            # This vote is a barrier. exo lets the last rank begin connecting only while every other rank has the status
            # "connecting". A rank that returned as soon as it had both neighbors would leave that status too early.
            self.all_agree(True)
        except OSError as error:
            raise join_error(addresses, rank, error) from error

    def send(self, arrays: Sequence[mx.array], *, blocking: bool) -> None:
        for array in arrays:
            self._exchange(memoryview(memoryview(cast("bytes", array)).tobytes()), _NOTHING)

    def receive(self, shape: tuple[int, ...], dtype: mx.Dtype) -> mx.array:
        data = np.empty(math.prod(shape), f"i{dtype.size}")
        self._exchange(_NOTHING, _as_bytes(data))
        array = mx.array(data.reshape(shape))
        return array if array.dtype == dtype else array.view(dtype)

    def all_agree(self, vote: bool) -> bool:
        n_votes = np.empty(1, np.float32)
        self.plan_all_reduce(np.array([vote], np.float32), n_votes)()
        return bool(n_votes[0] == self.size)

    def plan_all_reduce(self, x: NDArray[Any], out: NDArray[Any]) -> Callable[[], None]:
        """Return a function that sums every rank's contiguous float32 `x` into `out`, with equal bits on all.

        Large vectors are reduced in chunks. Otherwise every rank gathers all vectors and adds them in rank order.
        """
        rank = self.rank
        size = self.size
        if size > 2 and x.nbytes > MAX_GATHER_BYTES:
            return lambda: self._reduce_in_chunks(x, out)
        # `parts` holds each rank's vector, in rank order.
        if size == 2:  # `out` can receive the other rank's vector, which saves a buffer.
            parts = [x, out] if rank == 0 else [out, x]
        else:
            parts = [x if owner == rank else np.empty_like(x) for owner in range(size)]
        # Each hop around the ring sends the vector that arrived last, starting with this rank's own.
        hops: list[tuple[memoryview, memoryview]] = []
        for hop in range(size - 1):
            sent = parts[(rank - hop) % size]
            received = parts[(rank - hop - 1) % size]
            hops.append((_as_bytes(sent), _as_bytes(received)))
        first, second, *others = parts

        def gather_and_sum() -> None:
            with rank_timer.waiting():
                for source, target in hops:
                    self._exchange(source, target)
            np.add(first, second, out)
            for part in others:
                np.add(out, part, out)

        return gather_and_sum

    def close(self) -> None:
        self.incoming.close()
        self.outgoing.close()

    def _reduce_in_chunks(self, x: NDArray[Any], out: NDArray[Any]) -> None:
        """Sum `x` into `out` with a ring all-reduce: reduce-scatter, then all-gather (Patarasuk and Yuan, 2009)."""
        out[:] = x
        rank = self.rank
        size = self.size
        chunks = np.array_split(out, self.size)
        with rank_timer.waiting():
            for step in range(2 * (size - 1)):
                source = chunks[(rank - step) % size]
                target = chunks[(rank - step - 1) % size]
                is_reducing = step < size - 1  # Reduce-scatter adds to `target`. All-gather then overwrites it.
                received = np.empty_like(target) if is_reducing else target
                self._exchange(_as_bytes(source), _as_bytes(received))
                if is_reducing:
                    target += received

    def _exchange(self, source: memoryview, target: memoryview) -> None:
        """Send `source` encrypted to the next rank, and fill `target` from the previous one. Either may be empty."""
        received_ciphertext = _as_bytes(np.empty(len(target) + TAG_BYTES, np.uint8)) if target else _NOTHING
        self._transfer(self.sealer.seal(source) if source else _NOTHING, received_ciphertext)
        if target:
            target[:] = self.opener.open(received_ciphertext)

    def _transfer(self, source: memoryview, target: memoryview) -> None:
        """Send all of `source` while filling `target`. Doing one after the other deadlocks once socket buffers fill."""
        while source or target:
            n_remaining_before = len(source) + len(target)
            if source:
                try:  # `contextlib.suppress` would slow every all-reduce.
                    n_sent = self.outgoing.send(source)
                    source = source[n_sent:]
                except BlockingIOError:
                    pass
            if target:
                try:
                    n_received = self.incoming.recv_into(target)
                    if not n_received:
                        raise ConnectionResetError("the previous rank closed the connection")
                    target = target[n_received:]
                except BlockingIOError:
                    pass
            if len(source) + len(target) == n_remaining_before:  # Neither socket was ready.
                self._wait([self.incoming] if target else [], [self.outgoing] if source else [])

    def _wait(self, readers: list[Any], writers: list[Any]) -> None:
        """Wait until a socket is ready: poll until the spin time is over, and then block."""
        deadline = time.monotonic() + self._spin_seconds
        while True:
            timeout = 0 if time.monotonic() < deadline else None
            if any(select.select(readers, writers, [], timeout)):
                return
            os.sched_yield()


def _as_bytes(vector: NDArray[Any]) -> memoryview:
    return vector.data.cast("B")


def all_sum(x: mx.array, *, group: Any) -> mx.array:
    """Compute `mx.distributed.all_sum`, also accepting a `TensorChannel` as the group, which evaluates `x` eagerly."""
    if not isinstance(group, TensorChannel):
        return _mlx_all_sum(x, group=group)
    widened = x.astype(mx.float32).reshape(-1)
    mx.eval(widened)  # An error during NumPy's implicit evaluation would abort the process.
    out = np.empty(x.size, np.float32)
    group.plan_all_reduce(np.ascontiguousarray(widened), out)()
    return mx.array(out.reshape(x.shape)).astype(x.dtype)
