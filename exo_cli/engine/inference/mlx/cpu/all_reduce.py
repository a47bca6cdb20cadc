"""Sums across tensor ranks on CPUs: connects the kernels' native all-reduce, and falls back where it does not apply."""

import ctypes
import socket
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

import mlx.core as mx
import numpy as np

from exo_cli.engine.core.fallbacks import FallbackKind
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.inference.fallbacks import report_fallback
from exo_cli.engine.inference.mlx.cpu.kv_range import check_kv_range
from exo_cli.engine.inference.mlx.kernels import (
    Array,
    NativeCipher,
    Operation,
    RingLinks,
    SealedAllReduce,
    SocketAllReduce,
    Step,
    apply,
    load_openssl,
    plan_function,
)
from exo_cli.engine.inference.mlx.parallel import tensor_channel
from exo_cli.engine.inference.mlx.parallel.channels import derive_hop_keys, split_ring_address
from exo_cli.engine.inference.mlx.parallel.rank_timer import rank_timer
from exo_cli.engine.system import ring_sockets


def connect_all_reduce(
    addresses: Sequence[str], rank: int, key: Secret, all_agree: Callable[[bool], bool]
) -> SocketAllReduce | None:
    """Connect to both neighbors on the ring's ports, which MLX no longer listens on.

    Return None if any rank cannot bind its port. `all_agree` is a collective that returns whether every rank passed
    True, so a rank that fails must call it too.
    """
    size = len(addresses)
    own_address = split_ring_address(addresses[rank % size])
    next_address = split_ring_address(addresses[(rank + 1) % size])
    try:
        listener = ring_sockets.listen(own_address)
    except OSError as error:
        report_fallback(FallbackKind.ALL_REDUCE, f"cannot listen on {addresses[rank]}: {error.strerror or error}")
        all_agree(False)
        return None
    with listener:
        are_all_listening = all_agree(True)
        if not are_all_listening:
            return None
        keys = derive_hop_keys(key, addresses, rank)
        incoming, outgoing = ring_sockets.connect_neighbors(listener, next_address, rank, size, keys)
        return SocketAllReduce(_describe_links(rank, size, incoming.socket, outgoing.socket))


def create_sealed_all_reduce(channel: tensor_channel.TensorChannel, library: ctypes.CDLL) -> SealedAllReduce:
    """Return a native all-reduce over a channel's connections, with the channel's keys and nonces.

    Its messages have the channel's format, so one rank can use it while another uses the channel directly.
    """

    def create_cipher(cipher: tensor_channel.Cipher, *, seals: bool) -> NativeCipher:
        return NativeCipher(library, cipher.key.key, cipher.nonce, seals=seals, tag_bytes=tensor_channel.TAG_BYTES)

    links = _describe_links(channel.rank, channel.size, channel.incoming, channel.outgoing)
    return SealedAllReduce(links, create_cipher(channel.sealer, seals=True), create_cipher(channel.opener, seals=False))


def _describe_links(rank: int, size: int, incoming: socket.socket, outgoing: socket.socket) -> RingLinks:
    spin_seconds = tensor_channel.select_spin_seconds()
    return RingLinks(rank, size, incoming, outgoing, spin_seconds, tensor_channel.MAX_GATHER_BYTES)


@cache
def _get_encrypted_all_reduce(channel: tensor_channel.TensorChannel) -> SealedAllReduce | None:
    """Return the native all-reduce for an encrypted channel, or report a fallback and return None."""
    if (library := load_openssl()) is None:
        remedy = Hint.advice("use --strategy pipeline, or install exo with a Python that links OpenSSL dynamically")
        report_fallback(FallbackKind.ALL_REDUCE, "this Python does not export OpenSSL's ciphers", remedy)
        return None
    return create_sealed_all_reduce(channel, library)


class _AllSum(Operation):
    """Sums a float32 array across a group of ranks, which is an encrypted `TensorChannel` or an MLX group."""

    is_collective = True

    def __init__(self, all_reduce: SocketAllReduce | None, group: Any) -> None:
        self._all_reduce = all_reduce
        self._group = group

    def plan(self, inputs: Sequence[Array], outputs: Sequence[Array]) -> list[Step]:
        """Plan the sum with the first of these that applies: native tasks, a `TensorChannel`'s Python code, or MLX."""
        [x] = inputs
        [out] = outputs
        if self._all_reduce is not None and self._all_reduce.is_efficient(x.nbytes):
            # The all-reduce works in place, so copy x to `out` first. A cast from float32 to float32 is a plain copy.
            copy = plan_function("AsType", [x], out)
            return [copy, *self._all_reduce.plan(out.reshape(-1))]
        raise_earlier_errors = self.finish  # An earlier native sum may have failed, so check before sending more data.
        if isinstance(self._group, tensor_channel.TensorChannel):
            return [raise_earlier_errors, self._group.plan_all_reduce(x.reshape(-1), out.reshape(-1))]

        def sum_with_mlx() -> None:
            with rank_timer.waiting():
                total = tensor_channel.all_sum(mx.array(x), group=self._group)  # This forwards to MLX's `all_sum`.
                mx.eval(total)
            out[...] = np.asarray(total)

        return [raise_earlier_errors, sum_with_mlx]

    def finish(self) -> None:
        check_kv_range()
        if self._all_reduce is not None:
            rank_timer.add_wait(self._all_reduce.finish())


def all_sum(x: mx.array, *, group: Any, all_reduce: SocketAllReduce | None) -> mx.array:
    """Compute `mx.distributed.all_sum` as an operation that can run at once or be captured in a native program.

    A rank that replays a program therefore sends the same messages as a rank that runs the model's Python code.
    `all_reduce` is the native all-reduce for an MLX group, or None to use MLX's own. An encrypted `TensorChannel` group
    ignores that argument, and gets a native all-reduce that encrypts.
    """
    if x.dtype != mx.float32:  # The native all-reduce adds only float32.
        return tensor_channel.all_sum(x, group=group)
    is_encrypted = isinstance(group, tensor_channel.TensorChannel)
    native_all_reduce = _get_encrypted_all_reduce(group) if is_encrypted else all_reduce
    [total] = apply(_AllSum(native_all_reduce, group), [x], [(x.shape, x.dtype)])
    return total
