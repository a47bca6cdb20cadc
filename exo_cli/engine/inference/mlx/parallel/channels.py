"""Transports that move arrays from each rank to the next: MLX's own backends, and TLS."""

import json
import math
import os
import tempfile
from collections.abc import Callable, Sequence
from typing import Protocol, cast

import mlx.core as mx
import numpy as np

from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.topology import address_host
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx import device

_TLS_CONNECT_SECONDS = 60.0
_CPU_SPIN_SECONDS = 0.25
"""How long a CPU rank polls for a frame. After a sleep, its core runs the next layers about a tenth slower."""
_MAX_REPLIES_PER_RANK = 4
"""Bounds the frames on their way back to rank 0, which has about one decode batch or query in flight per rank."""


class Channel(Protocol):
    """An ordered connection to the neighboring ranks. Its methods raise RuntimeError or OSError once it is lost."""

    group: mx.distributed.Group | None
    """The group for collective operations, if MLX carries the traffic."""

    def send(self, arrays: Sequence[mx.array], *, blocking: bool) -> None:
        """Send arrays to the next rank. Only sends to rank 0 may be non-blocking."""

    def receive(self, shape: tuple[int, ...], dtype: mx.Dtype) -> mx.array:
        """Block until the previous rank has sent an array, and return it."""

    def all_agree(self, vote: bool) -> bool:
        """Block until every rank has voted, and return whether all voted True."""


class MlxChannel(Channel):
    """A channel over an MLX distributed group, which does not encrypt."""

    def __init__(self, group: mx.distributed.Group) -> None:
        self.group = group
        self._size = group.size()
        self._next = (group.rank() + 1) % self._size
        self._previous = (group.rank() - 1) % self._size
        self._async_stream = mx.new_stream(mx.cpu)

    def send(self, arrays: Sequence[mx.array], *, blocking: bool) -> None:
        """Send at least one array to the next rank. Sends run in order, so blocking waits only for the last."""
        stream = None if blocking else self._async_stream
        for array in arrays:
            sent = mx.distributed.send(array, self._next, group=self.group, stream=stream)
            mx.async_eval(sent)  # type: ignore[no-untyped-call]  # its stub has no types
        if blocking:
            mx.eval(sent)

    def receive(self, shape: tuple[int, ...], dtype: mx.Dtype) -> mx.array:
        array = mx.distributed.recv(shape, dtype, self._previous, group=self.group)
        mx.eval(array)
        return array

    def all_agree(self, vote: bool) -> bool:
        return mx.distributed.all_sum(mx.array(int(vote)), group=self.group).item() == self._size


class TlsChannel(Channel):
    """A channel over the TLS-PSK transport that nodes use. It has no all-reduce, so it serves only pipelines."""

    group = None

    def __init__(
        self, addresses: Sequence[str], rank: int, key: Secret, is_interrupted: Callable[[], bool] = lambda: False
    ) -> None:
        """Block until all ranks have proved that they hold `key`. Raises EngineError."""
        from exo_cli.engine.net.ring_link import RingLink

        self._size = len(addresses)
        self._unread = memoryview(b"")  # The rest of the last message, which may hold several arrays.
        self._spin_seconds = 0.0 if device.on_gpu() else _CPU_SPIN_SECONDS
        # Rank 0 queues replies, so that the last rank never blocks. Other ranks apply backpressure to prefill.
        max_queued_frames = _MAX_REPLIES_PER_RANK * self._size if rank == 0 else 0
        own_address = split_ring_address(addresses[rank % self._size])
        next_address = split_ring_address(addresses[(rank + 1) % self._size])
        keys = derive_hop_keys(key, addresses, rank)
        try:
            self._link = RingLink(own_address, next_address, keys, max_queued_frames, is_interrupted)
            self._link.wait_connected(_TLS_CONNECT_SECONDS)
            # The vote is a barrier. No rank may return early, because the scheduler tells the last rank to connect
            # only while all others are still in the state RunnerConnecting.
            self.all_agree(vote=True)
        except (ExoError, OSError) as error:
            raise join_error(addresses, rank, error) from error

    def send(self, arrays: Sequence[mx.array], *, blocking: bool) -> None:
        self._link.send(b"".join(memoryview(cast("bytes", array)).tobytes() for array in arrays))

    def receive(self, shape: tuple[int, ...], dtype: mx.Dtype) -> mx.array:
        """Read the next array from the current message, or wait for a new message if that one is used up."""
        data = self._unread or self._link.receive(self._spin_seconds)
        size = math.prod(shape) * dtype.size
        self._unread = data[size:]
        # NumPy has no bfloat16, so read integers of the same size.
        array = mx.array(np.frombuffer(data[:size], f"i{dtype.size}").reshape(shape))
        return array if array.dtype == dtype else array.view(dtype)

    def all_agree(self, vote: bool) -> bool:
        """Pass the AND of the votes so far around the ring. After size - 1 hops, it includes every rank's."""
        for _ in range(self._size - 1):
            self._link.send(bytes([vote]))
            vote &= bool(self._link.receive()[0])
        return vote

    def close(self) -> None:
        self._link.close()


def split_ring_address(address: str) -> tuple[str, int]:
    """Split `host:port`, where an IPv6 host need not be in brackets."""
    return address_host(address), int(address.rpartition(":")[2])


def derive_hop_keys(key: Secret, addresses: Sequence[str], rank: int) -> tuple[Secret, Secret]:
    """Return the keys of a rank's incoming and outgoing connection."""
    ports = [split_ring_address(address)[1] for address in addresses]  # Ranks may know a host by other addresses.
    return key.derive_hop_key(ports, rank), key.derive_hop_key(ports, (rank + 1) % len(ports))


def join_error(addresses: Sequence[str], rank: int, error: Exception) -> EngineError:
    """Describe why a rank could not connect to its neighbors."""
    message = f"rank {rank} cannot join the ring {', '.join(addresses)}: {error}"
    return EngineError(message, "no_ring", is_network_error=True)


def init_tcp_group(addresses: Sequence[str], rank: int) -> mx.distributed.Group:
    """Join MLX's TCP ring, blocking until both neighbors have. Raises EngineError."""
    try:
        # MLX requires a hostfile. An anonymous file leaves nothing behind if the rank is killed here.
        with tempfile.TemporaryFile("w+") as file:
            json.dump([[address] for address in addresses], file)
            file.seek(0)
            os.environ["MLX_HOSTFILE"] = f"/dev/fd/{file.fileno()}"
            os.environ["MLX_RANK"] = str(rank)
            group = mx.distributed.init(backend="ring", strict=True)
    except (RuntimeError, ValueError) as error:
        raise join_error(addresses, rank, error) from error
    finally:
        for variable in ("MLX_HOSTFILE", "MLX_RANK"):
            os.environ.pop(variable, None)
    if (group.rank(), group.size()) != (rank, len(addresses)):
        raise EngineError(
            f"MLX reports rank {group.rank()} of {group.size()}, expected {rank} of {len(addresses)}", "no_ring"
        )
    return group
