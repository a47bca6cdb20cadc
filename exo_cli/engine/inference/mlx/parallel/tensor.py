"""Tensor parallelism: each rank holds a slice of every layer.

Rank 0 embeds the tokens and sends the embeddings around the ring. All ranks then run the step together, and the
sliced layers all-reduce their outputs. An all-reduce cannot be aborted, so a failure on one rank restarts the whole
group.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import mlx.core as mx

from exo_cli.engine.core.placement.runtime_memory import MIN_CHUNK_TOKENS
from exo_cli.engine.inference import GroupLostError, patches
from exo_cli.engine.inference.mlx.caches.kv_cache import PromptCache, cache_state
from exo_cli.engine.inference.mlx.model_runner import Stage
from exo_cli.engine.inference.mlx.parallel.ring import FollowerRank, FrameHeader, HiddenFuture, LeaderRank, Ring
from exo_cli.engine.inference.mlx.parallel.tensor_channel import all_sum
from exo_cli.engine.inference.mlx.parallel.tensor_slicing import slice_layer
from exo_cli.engine.inference.mlx_lm_imports import get_model_parts

_MAX_LAYER_SECONDS, _FIRST_CHUNK_TOKENS = 1.0, 256
"""Metal aborts a command buffer that waits about 5 s, so on a GPU each prefill pass sizes the next for the link."""


def shard_model(model: Any, ring: Ring, shares: Sequence[int] = ()) -> None:
    """Reduce every layer to this rank's slice. `shares` are the ranks' relative sizes, equal by default.

    Raises:
        EngineError: the layers cannot be divided among the ranks.
    """
    all_reduce_group: Any = ring.group  # MLX's distributed group, or None if the ring uses an encrypted channel.
    if all_reduce_group is None:
        # The layers pass their group to `mx.distributed.all_sum`. The replacement takes the channel as its group.
        patches.replace_function(mx.distributed, "all_sum", all_sum)
        all_reduce_group = ring.channel
    for layer in get_model_parts(model).backbone.layers:
        slice_layer(layer, ring.rank, shares or [1] * ring.size, all_reduce_group)


class Leader(LeaderRank):
    """Rank 0 of a tensor-parallel group, which also computes the embeddings and logits."""

    def __init__(self, stage: Stage, ring: Ring) -> None:
        super().__init__(stage, ring)
        if self.is_lazy:
            self.max_chunk_tokens = _FIRST_CHUNK_TOKENS

    def _forward(self, tokens: mx.array, cache: PromptCache, header: FrameHeader) -> HiddenFuture:
        """Send the embeddings to all ranks and run the layers. Return a function that gives the final hidden states.

        On a GPU, a decode step returns while its layers are still running, and a prefill updates `max_chunk_tokens`.
        """
        is_on_gpu = self.is_lazy  # The base class sets `is_lazy` to `device.on_gpu()`.
        embeddings = self._stage.embed(tokens)
        # On a GPU, this evaluation first waits for the previous step's all-reduces, which may hang or fail.
        guard = _guard_all_reduces(self._ring) if is_on_gpu else nullcontext()
        with guard:
            mx.eval(embeddings)
        self._ring.send(header, embeddings)
        _wait_for_ranks_if_prefill(self._ring, header)  # A GPU must not wait in an all-reduce for a rank that is late.
        start_time = time.perf_counter()
        hidden = _run_layers(self._stage, self._ring, embeddings, cache, blocking=header.is_prefill or not is_on_gpu)
        # Metal aborts GPU work that waits too long for an all-reduce, so a slow link needs shorter prefill chunks.
        if is_on_gpu and header.is_prefill and tokens.size >= MIN_CHUNK_TOKENS:
            self._resize_chunks(tokens.size, time.perf_counter() - start_time, n_layers=len(cache))
        return lambda: header.select_outputs(hidden)

    def _resize_chunks(self, n_tokens: int, seconds: float, n_layers: int) -> None:
        """Given the time to prefill `n_tokens`, size later chunks so that a layer takes about `_MAX_LAYER_SECONDS`."""
        layer_seconds = seconds / max(1, n_layers)
        max_tokens = max(MIN_CHUNK_TOKENS, int(n_tokens * _MAX_LAYER_SECONDS / layer_seconds))
        self.max_chunk_tokens = 1 << (max_tokens.bit_length() - 1)  # Rounded down to a power of two.


class Follower(FollowerRank):
    """A tensor-parallel rank other than 0."""

    def _handle_compute(self, header: FrameHeader) -> None:
        """Forward the embeddings to the next rank, then run this rank's slice of the layers."""
        hidden = self._ring.receive_hidden(header, self._stage.hidden_size)
        if not self._is_last_rank:
            self._ring.send(header, hidden)
        _wait_for_ranks_if_prefill(self._ring, header)
        _run_layers(self._stage, self._ring, hidden, self._select_cache(header), blocking=True)


def _wait_for_ranks_if_prefill(ring: Ring, header: FrameHeader) -> None:
    """Wait for all ranks before a prefill, so that no GPU waits in an all-reduce for an idle or busy rank."""
    if header.is_prefill:
        ring.barrier()


def _run_layers(stage: Stage, ring: Ring, hidden: mx.array, cache: PromptCache, *, blocking: bool) -> mx.array:
    """Run all layers. Every rank must evaluate the same arrays so that their all-reduce calls match up."""
    with _guard_all_reduces(ring):
        hidden = stage.forward_hidden(hidden, cache)
        evaluate = mx.eval if blocking else mx.async_eval
        evaluate(hidden, cache_state(cache))
    return hidden


@contextmanager
def _guard_all_reduces(ring: Ring) -> Iterator[None]:
    """Guard a block of all-reduces with the ring's watchdog, and raise any error in it as GroupLostError."""
    try:
        with ring.guard_communication():
            yield
    except GroupLostError:
        raise
    except Exception as error:  # Any failure leaves the other ranks blocked in an all-reduce.
        raise GroupLostError(f"rank {ring.rank} failed to run its shard: {error}") from error
