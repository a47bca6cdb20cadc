"""The protocol between ranks, shared by all parallelism strategies.

Rank 0 owns the prompts, LM head, sampling and scheduling; other ranks never see text or tokens. KV cache operations
travel around the ring, so every rank holds the same requests in the same order. When no request is running, rank 0
sends END and all ranks return to waiting on their supervisor pipes.

A frame is a `FrameHeader`, followed by hidden states for COMPUTE. MLX does not check that sender and receiver agree on
a dtype, so the header records it. The generic fields of a header depend on its `Op`; see `FrameHeader`.
"""

import json
import math
import os
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import TYPE_CHECKING, Any, cast

import mlx.core as mx
import numpy as np

from exo_cli.engine.core.placement.runtime_memory import MAX_CHUNK_TOKENS
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.inference import GroupLostError
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.caches.kv_cache import KVCacheStore, PromptCache
from exo_cli.engine.inference.mlx.caches.rank_cache import RankCache, RankMethod
from exo_cli.engine.inference.mlx.cpu.kv_range import check_kv_range
from exo_cli.engine.inference.mlx.model_runner import LogitsFuture, Stage, positions_to_rows, release_prefill_buffers
from exo_cli.engine.inference.mlx.parallel.channels import Channel, MlxChannel, init_tcp_group
from exo_cli.engine.inference.mlx.parallel.rank_timer import rank_timer
from exo_cli.engine.inference.mlx.vision.inputs import SHARED_FIELDS, ImageInputs
from exo_cli.engine.system.machine.resources import usable_cpu_count

if TYPE_CHECKING:
    from exo_cli.engine.inference.mlx.kernels import SocketAllReduce

HiddenFuture = Callable[[], mx.array]
"""Blocks until the final hidden states [N, 1, D] of the positions that need logits are available."""
_CLEAR_POOL_EVERY_STEPS = 256
_DTYPES = (mx.float32, mx.float16, mx.bfloat16, mx.int32)
_WAIT_HISTORY_SIZE = 8
_HEADROOM_TTL_SECONDS = 1.0
_SLEEP_FRACTION = 0.7
"""Fraction of the shortest recent wait to sleep. Using the minimum adapts quickly when waits get shorter."""


_TIMEOUT_SECONDS = 2000.0
"""Timeout for one ring operation. It is longer than every runner watchdog timeout, so that those fire first."""
RING_TIMEOUT_ENV = "EXO_RING_SECONDS"


class Op(IntEnum):
    """Frame type: a forward pass (COMPUTE), an earlier rank's failure (FAILED), END, or a KV cache operation."""

    COMPUTE = 1
    FAILED = 2
    END = 3
    FORK = 4
    JOIN = 5
    LEAVE = 6
    DROP = 7
    CLEAR = 8
    CHECKPOINT = 9
    RESTORE = 10
    HEADROOM = 11
    TRIM = 12
    BROADCAST = 13
    GATHER = 14
    START_TIMER = 20
    STOP_TIMER = 21
    IMAGE_INPUT = 30


@dataclass(frozen=True, slots=True)
class FrameHeader:
    """The fixed-size header of a ring frame, sent as int32 values in field order.

    `target` is the ID of an unbatched KV cache; for FAILED it is the failed rank, and for END the number of finished
    tasks. `source` is the cache that FORK copies or the row that LEAVE removes. JOIN adds `rows` rows to `batch`.
    CHECKPOINT and RESTORE copy from `source`. HEADROOM returns to rank 0 with the least free MiB in `positions`.
    STOP_TIMER returns with the compute time of rank `target`: `source` seconds (-1: unknown), `positions` microseconds.

    COMPUTE is followed by `rows` x `positions` hidden states. It uses the cache of `batch` if `target` is 0.
    In a pipeline, `stage_microseconds` is the time of the slowest stage so far.
    TRIM discards the last `positions` of that cache. For `tentative` and `recomputed`, see `ModelRunner.decode`.
    BROADCAST and GATHER are followed by a `RankCache` call as JSON. GATHER returns to rank 0 with each rank's result.
    IMAGE_INPUT is followed by field `target` of the next COMPUTE's `ImageInputs`, [`rows`, `positions`, `source`].
    """

    op: Op
    target: int = 0
    source: int = 0
    positions: int = 0
    rows: int = 1
    batch: int = 0
    needs_logits: bool = False
    dtype_index: int = 0
    tentative: int = 0
    recomputed: int = 0
    stage_microseconds: int = 0
    scores_prompt: int = 0

    @property
    def is_prefill(self) -> bool:
        """Whether a COMPUTE frame runs on an unbatched cache, as prefill does, and not on a decode batch."""
        return self.target != 0

    def select_outputs(self, hidden: mx.array) -> mx.array:
        """Return the positions of `hidden` [B, L, D] that need logits, as [N, 1, D]."""
        if self.is_prefill and not self.scores_prompt:  # Without prompt logprobs, prefill needs only the last position.
            return hidden[:, -1:, :]
        # `recomputed` is 0 except after a rejected draft, when that many leading positions only rebuild the KV cache.
        return positions_to_rows(hidden, start=self.recomputed)

    def to_ints(self) -> list[int]:
        return [int(getattr(self, name)) for name in self.__slots__]


class Ring:
    """This rank's connection to the previous and next ranks.

    MLX busy-waits while receiving, so ranks wait here only during a task. If a machine has more ranks than cores, a
    receiver first sleeps for most of its shortest recent wait to free the core for the sender. Otherwise it stays
    awake, because a core is slow for a while after each sleep.
    """

    def __init__(self, addresses: Sequence[str], rank: int, *, channel: Channel | None = None) -> None:
        """Use `channel`, or join MLX's TCP ring and block until all ranks have joined.

        Raises:
            EngineError: the ring cannot be established.
        """
        self.rank = rank
        self.size = len(addresses)
        self._tcp_addresses = None if channel else addresses
        self.channel = channel or MlxChannel(init_tcp_group(addresses, rank))
        self.group = self.channel.group
        self._next = (rank + 1) % self.size
        self._previous = (rank - 1) % self.size
        hosts = [address.rpartition(":")[0] for address in addresses]
        self.local_ranks = hosts.count(hosts[rank])
        busy_waits = self.group is not None  # Only an MLX channel has a group.
        self._is_oversubscribed = busy_waits and self.local_ranks > usable_cpu_count()
        self._recent_waits: deque[float] = deque(maxlen=_WAIT_HISTORY_SIZE)
        self._waiting_since: float | None = None
        self._vote_history: list[tuple[bool, bool]] = []
        self._timeout_seconds = float(os.environ.get(RING_TIMEOUT_ENV, _TIMEOUT_SECONDS))
        self.on_timeout: Callable[[Exception], None] = lambda _: None  # Called just before the process exits.
        threading.Thread(target=self._run_watchdog, daemon=True).start()

    @property
    def is_waiting(self) -> bool:
        """Whether a ring operation is in progress."""
        return self._waiting_since is not None

    def replace_channel(self, channel: Channel) -> None:
        """Continue with the same ranks on a new channel. This cannot replace an MLX group: sharded layers keep it."""
        self.channel = channel

    def send(self, header: FrameHeader, hidden: mx.array | None = None, *, blocking: bool = True) -> None:
        """Send a frame to the next rank, asynchronously unless `blocking`. COMPUTE carries `hidden` [B, L, D]."""
        parts = []
        if hidden is not None:
            header = replace(header, dtype_index=_DTYPES.index(hidden.dtype))
            parts.append(hidden)
            # Evaluate before sending the header, so that a rank that fails here can still send FAILED.
            mx.eval(parts)
            check_kv_range()
        with self.guard_communication(self._next):
            self.channel.send([mx.array(header.to_ints(), mx.int32), *parts], blocking=blocking)

    def receive(self) -> FrameHeader:
        """Block until the previous rank sends a header, and return it."""
        start = time.perf_counter()
        if self._is_oversubscribed and len(self._recent_waits) == _WAIT_HISTORY_SIZE:
            with rank_timer.waiting():  # MLX busy-waits, so first leave the core to the sender.
                time.sleep(_SLEEP_FRACTION * min(self._recent_waits))
        with self.guard_communication(self._previous):
            fields = self.channel.receive((len(FrameHeader.__slots__),), mx.int32)
            op, target, source, positions, rows, batch, needs_logits, *others = cast("list[int]", fields.tolist())
        self._recent_waits.append(time.perf_counter() - start)
        return FrameHeader(Op(op), target, source, positions, rows, batch, bool(needs_logits), *others)

    def receive_hidden(self, header: FrameHeader, hidden_size: int) -> mx.array:
        """Receive the hidden states [B, L, D] that follow a COMPUTE header."""
        with self.guard_communication(self._previous):
            return self.channel.receive((header.rows, header.positions, hidden_size), _DTYPES[header.dtype_index])

    def send_json(self, op: Op, value: object) -> None:
        """Send a frame whose payload is JSON, padded with spaces to whole int32 words."""
        text = json.dumps(value, separators=(",", ":")).encode()
        words = np.frombuffer(text + b" " * (-len(text) % 4), np.int32)
        self.send(FrameHeader(op, positions=len(words)), mx.array(words).reshape(1, -1, 1))

    def receive_json(self, header: FrameHeader) -> Any:
        return json.loads(np.asarray(self.receive_hidden(header, 1)).tobytes())

    def all_agree(self, vote: bool) -> bool:
        """Block until every rank has voted, and return whether all voted True. Record both for `repeat_votes`."""
        with self.guard_communication():
            result = self.channel.all_agree(vote)
        self._vote_history.append((vote, result))
        return result

    def barrier(self) -> None:
        """Block, without involving a GPU, until every rank has called this."""
        with self.guard_communication(self._previous):
            self.channel.all_agree(True)

    def repeat_votes(self) -> None:
        """Repeat the `all_agree` calls that this rank made while loading, for ranks that are now reloading.

        A rank that rejoins keeps its weights, so it raises GroupLostError if a result differs from the recorded one.
        """
        recorded_votes = self._vote_history
        self._vote_history = []  # `all_agree` records each vote again.
        for vote, recorded_result in recorded_votes:
            if self.all_agree(vote) != recorded_result:
                raise GroupLostError(f"rank {self.rank} must load again, because the options of another node changed")

    def open_all_reduce(self, is_usable: bool, key: Secret) -> SocketAllReduce | None:
        """Connect an all-reduce over direct sockets. All ranks must call this.

        Returns None unless the ring uses MLX's TCP backend and every rank passed a true `is_usable`.
        """
        if self._tcp_addresses is None or not self.all_agree(is_usable):
            return None
        from exo_cli.engine.inference.mlx.cpu.all_reduce import connect_all_reduce

        with self.guard_communication():
            return connect_all_reduce(self._tcp_addresses, self.rank, key, self.channel.all_agree)

    @contextmanager
    def guard_communication(self, peer_rank: int | None = None) -> Iterator[None]:
        """Guard communication with `peer_rank` (None: all) with the watchdog, and raise errors as GroupLostError."""
        self._waiting_since = time.monotonic()
        try:
            timer = rank_timer.collective_pass() if peer_rank is None else rank_timer.waiting()
            with timer:
                yield
        except (RuntimeError, OSError) as error:
            peer = "its group" if peer_rank is None else f"rank {peer_rank}"
            message = f"rank {self.rank} lost its connection to {peer}: {error}"
            raise GroupLostError(message, is_network_error=True) from error
        finally:
            self._waiting_since = None

    def _run_watchdog(self) -> None:
        """Exit the process if a ring operation times out.

        MLX does not always detect a dead neighbor, and a collective operation cannot be canceled.
        """
        while True:
            time.sleep(min(1.0, self._timeout_seconds / 4))
            since = self._waiting_since
            if since is not None and time.monotonic() - since > self._timeout_seconds:
                message = f"rank {self.rank} timed out after {self._timeout_seconds:g} s waiting for its group"
                self.on_timeout(GroupLostError(message, is_network_error=True))
                os._exit(1)


class LeaderRank(ABC):
    """Base class for rank 0: replicates KV cache operations to all ranks. Subclasses provide the forward pass."""

    num_microbatches, max_chunk_tokens, stage_seconds, step_overhead_tokens = 1, MAX_CHUNK_TOKENS, math.inf, 0.0

    def __init__(self, stage: Stage, ring: Ring) -> None:
        self._stage = stage
        self._ring = ring
        self.kv_caches = KVCacheStore(stage.new_cache, allows_padded_prefill=stage.allows_padded_prefill)
        self.rank_cache = RankCache(self.kv_caches, lambda: stage.placeholders)
        self._headroom_bytes = 0
        self._headroom_expiry = 0.0
        self.is_lazy = device.on_gpu()  # Whether a decode step may return before it has been computed.

    @abstractmethod
    def _forward(self, tokens: mx.array, cache: PromptCache, header: FrameHeader) -> HiddenFuture:
        """Start a forward pass of tokens [B, L] on all ranks.

        Call the returned function only if `header.needs_logits` is set.
        """

    def fork(self, cache_id: int, source: int, length: int) -> None:
        self._broadcast_cache_op(FrameHeader(Op.FORK, cache_id, source, length))

    def save_checkpoint(self, checkpoint_id: int, source: int) -> None:
        self._broadcast_cache_op(FrameHeader(Op.CHECKPOINT, checkpoint_id, source))

    def restore_checkpoint(self, cache_id: int, checkpoint_id: int) -> None:
        self._broadcast_cache_op(FrameHeader(Op.RESTORE, cache_id, checkpoint_id))

    def broadcast(self, method: RankMethod, *args: Any) -> None:
        self._ring.send_json(Op.BROADCAST, [method, args, []])
        self.rank_cache.call(method, *args)

    def gather(self, method: RankMethod, *args: Any) -> list[Any]:
        """Call a `RankCache` method on every rank. Return the results in rank order, with None for a failed rank."""
        self._drain_results()
        own_result = self.rank_cache.call(method, *args)
        self._ring.send_json(Op.GATHER, [method, args, [own_result]])
        reply_header = self._ring.receive()  # The frame returns after each follower has appended its result.
        _method, _args, results = self._ring.receive_json(reply_header)
        return list(results)

    def _drain_results(self) -> None:  # noqa: B027  # Only a pipeline has any.
        """Receive the results of all forward passes in flight, so that the next frame is the reply to a query."""

    def available_bytes(self) -> int:
        """Return the least free device memory of all ranks. The answer is reused, because asking stalls a pipeline."""
        if time.monotonic() >= self._headroom_expiry:
            self._headroom_bytes = self._query_headroom()
            self._headroom_expiry = time.monotonic() + _HEADROOM_TTL_SECONDS
        return self._headroom_bytes

    def _query_headroom(self) -> int:
        """Send this rank's free MiB around the ring, where each rank lowers it to its own. Return the bytes."""
        self._drain_results()
        self._ring.send(FrameHeader(Op.HEADROOM, positions=device.available_bytes() >> 20))
        return self._ring.receive().positions << 20

    def reset(self) -> None:
        """Forget this rank's caches and unfinished passes, without using the ring."""
        self.rank_cache.clear()
        self._stage.image_inputs = None

    def start_timers(self) -> None:
        rank_timer.start()
        self._ring.send(FrameHeader(Op.START_TIMER))

    def stop_timers(self) -> list[float | None]:
        """Return each rank's compute time in seconds since `start_timers`, or None where it is unknown."""
        self._drain_results()
        own_seconds = rank_timer.stop()
        # Each follower fills in the STOP_TIMER frame that names it. The frames come back in order.
        followers = range(1, self._ring.size)
        for rank in followers:
            self._ring.send(FrameHeader(Op.STOP_TIMER, target=rank))
        compute_seconds = [own_seconds]
        for _ in followers:
            reply = self._ring.receive()
            # A header has no fields for a time, so the reply reuses two others. An unknown time is sent as -1 seconds.
            seconds, microseconds = reply.source, reply.positions
            is_known = seconds >= 0
            compute_seconds.append(seconds + microseconds / 1e6 if is_known else None)
        return compute_seconds

    def add_to_batch(self, cache_id: int, count: int, batch: int) -> None:
        self._broadcast_cache_op(FrameHeader(Op.JOIN, cache_id, rows=count, batch=batch))

    def remove_from_batch(self, row: int, cache_id: int, batch: int) -> None:
        self._broadcast_cache_op(FrameHeader(Op.LEAVE, cache_id, row, batch=batch))

    def trim(self, count: int, batch: int) -> int:
        n_removed = self.kv_caches.trim(count, batch)
        self._ring.send(FrameHeader(Op.TRIM, positions=count, batch=batch))
        return n_removed

    def drop(self, cache_id: int) -> None:
        self._broadcast_cache_op(FrameHeader(Op.DROP, cache_id))

    def clear(self) -> None:
        self._drain_results()
        self.rank_cache.clear()
        self._ring.send(FrameHeader(Op.CLEAR))

    def set_image_inputs(self, inputs: ImageInputs | None) -> None:
        """Set the image inputs of the next forward pass, and send other ranks the fields that they need."""
        self._stage.image_inputs = inputs
        if inputs is None:
            return
        for index, name in enumerate(SHARED_FIELDS):
            value = getattr(inputs, name)
            if value is not None:
                rows, positions, width = value.shape
                # An IMAGE_INPUT header reuses `target` for the index in `SHARED_FIELDS`, and `source` for the width.
                header = FrameHeader(Op.IMAGE_INPUT, target=index, source=width, positions=positions, rows=rows)
                self._ring.send(header, value)

    def prefill(self, cache_id: int, tokens: mx.array, return_logits: bool) -> LogitsFuture | None:
        """Start to prefill tokens [B, L] on all ranks. If asked to, return a function that waits for the logits [B, V].

        The KV cache `cache_id` has a row for each of the B prompts, and is not yet part of a decode batch.
        """
        header = FrameHeader(
            Op.COMPUTE, cache_id, positions=tokens.shape[1], rows=tokens.shape[0], needs_logits=return_logits
        )
        # `_forward` returns a function, because other ranks may still be computing when this rank's part is done.
        wait_for_hidden = self._forward(tokens, self.kv_caches.get(cache_id), header)
        release_prefill_buffers()
        return (lambda: self.compute_logits(wait_for_hidden())) if return_logits else None

    def prefill_hidden(self, cache_id: int, tokens: mx.array) -> mx.array:
        header = FrameHeader(Op.COMPUTE, cache_id, positions=tokens.shape[1], needs_logits=True, scores_prompt=True)
        hidden = self._forward(tokens, self.kv_caches.get(cache_id), header)
        release_prefill_buffers()
        return hidden()

    def compute_logits(self, hidden: mx.array) -> mx.array:
        return self._stage.compute_logits(hidden)

    def decode(self, tokens: mx.array, batch: int, n_tentative: int = 0, n_recomputed: int = 0) -> LogitsFuture:
        """Start a decode step of `batch` on all ranks, and return a function that waits for its logits.

        The last `n_tentative` of the tokens [B, L] are speculative, so `trim` may discard them. The first
        `n_recomputed` only rebuild the cache, and get no logits.
        """
        rows, length = tokens.shape
        header = FrameHeader(
            Op.COMPUTE,
            positions=length,
            rows=rows,
            batch=batch,
            needs_logits=n_recomputed < length,
            tentative=n_tentative,
            recomputed=n_recomputed,
        )
        self.kv_caches.prepare_decode(batch, length, n_tentative)
        hidden = self._forward(tokens, self.kv_caches.batch_cache(batch), header)
        return lambda: self.compute_logits(hidden())

    def finish_tasks(self, tasks: int) -> None:
        """Send END with the number of finished tasks, releasing the other ranks from `follow`."""
        self._drain_results()
        self._ring.send(FrameHeader(Op.END, tasks))
        mx.clear_cache()

    def _broadcast_cache_op(self, header: FrameHeader) -> None:
        apply_cache_op(self.kv_caches, header)
        self._ring.send(header)


class FollowerRank(ABC):
    """Base class for ranks other than 0: executes frames from the ring. Subclasses provide the forward pass.

    `rows` is the store of all this rank's KV caches. `rank_cache` wraps that store, and evicts, saves and loads cached
    prefixes as rank 0 directs.

    When a pipeline rank fails in a forward pass, it keeps the error in `_failure` and sends FAILED instead of a result.
    That rank and all later ranks then skip forward passes, until rank 0 sends CLEAR to reset every rank.
    """

    def __init__(self, stage: Stage, ring: Ring) -> None:
        self._stage = stage
        self._ring = ring
        self._is_last_rank = ring.rank == ring.size - 1
        self.rows = KVCacheStore(stage.new_cache)
        # `RankCache` takes a getter for the placeholders, which are the indexes of other ranks' layer caches.
        self.rank_cache = RankCache(self.rows, get_placeholders=lambda: stage.placeholders, rank=ring.rank)
        self._failure: Exception | None = None
        self._has_skipped_pass = False  # Whether this rank or an earlier one has failed since the last CLEAR.
        self._steps = 0

    @abstractmethod
    def _handle_compute(self, header: FrameHeader) -> None:
        """Run this rank's part of a COMPUTE frame, or forward a FAILED frame."""

    def reset(self) -> None:
        """Forget this rank's caches and its failure, without using the ring."""
        self.rank_cache.clear()
        self._failure = None
        self._has_skipped_pass = False

    def follow(self) -> tuple[int, Exception | None]:
        """Process frames until END. Return the number of finished tasks and this rank's first error, if any."""
        first_failure: Exception | None = None  # A CLEAR frame resets `self._failure`, so the error is also kept here.
        header = self._receive_frame()
        while header.op is not Op.END:
            if header.op is Op.COMPUTE or header.op is Op.FAILED:
                self._handle_forward_pass(header)
                first_failure = first_failure or self._failure
            elif header.op is Op.BROADCAST or header.op is Op.GATHER:
                self._handle_rank_cache_call(header)
            elif header.op is Op.HEADROOM:
                # This frame collects the least free memory of all ranks. It reuses `positions` for that number of MiB.
                least_free_mib = min(header.positions, device.available_bytes() >> 20)
                self._ring.send(replace(header, positions=least_free_mib))
            elif header.op is Op.START_TIMER or header.op is Op.STOP_TIMER:
                self._handle_timer(header)
            else:
                self._handle_cache_op(header)
            header = self._receive_frame()
        if not self._is_last_rank:  # Pass END on.
            self._ring.send(header)
        mx.clear_cache()
        return header.target, first_failure  # In END, `target` is the number of finished tasks.

    def _handle_forward_pass(self, header: FrameHeader) -> None:
        """Handle a COMPUTE or FAILED frame, and note whether a failure made this rank skip the forward pass."""
        is_decode = header.op is Op.COMPUTE and not header.is_prefill
        has_failed_before = self._failure is not None
        if is_decode and not has_failed_before:
            n_draft_positions = header.tentative  # These positions may be rolled back.
            with self._raise_errors_as_group_lost():
                self.rows.prepare_decode(header.batch, header.positions, n_draft_positions)
        # This call sets `_failure` if the pass fails. After a failure, the call only receives and forwards frames.
        self._handle_compute(header)
        self._release_buffers(header)
        if header.op is Op.FAILED or self._failure is not None:
            self._has_skipped_pass = True

    def _handle_cache_op(self, header: FrameHeader) -> None:
        """Apply a cache operation and pass it on. A rank that has skipped a forward pass applies none until CLEAR."""
        if header.op is Op.CLEAR:
            self._failure = None
            self._has_skipped_pass = False
            self.rank_cache.clear()  # This also empties the KV cache store, `self.rows`.
        elif not self._has_skipped_pass:
            with self._raise_errors_as_group_lost():
                apply_cache_op(self.rows, header)
        if not self._is_last_rank:
            self._ring.send(header)

    def _receive_frame(self) -> FrameHeader:
        """Return the next header other than IMAGE_INPUT, and give the stage the image inputs that came before it."""
        image_fields: dict[str, mx.array] = {}
        header = self._ring.receive()
        while header.op is Op.IMAGE_INPUT:
            # An IMAGE_INPUT header reuses `target` for an index in `SHARED_FIELDS`, and `source` for the array's width.
            field_index, width = header.target, header.source
            value = self._ring.receive_hidden(header, width)  # The array is sent in the same way as hidden states.
            image_fields[SHARED_FIELDS[field_index]] = value
            if not self._is_last_rank:
                self._ring.send(header, value)
            header = self._ring.receive()
        self._stage.image_inputs = ImageInputs(**image_fields) if image_fields else None
        return header

    def _handle_rank_cache_call(self, header: FrameHeader) -> None:
        """Run the `RankCache` call of a BROADCAST or GATHER, and pass it on. After a failure, its result is None.

        A BROADCAST is passed on first, so that ranks run it in parallel. A GATHER carries the results to rank 0.
        """
        method, args, earlier_results = self._ring.receive_json(header)
        if header.op is Op.BROADCAST and not self._is_last_rank:
            self._ring.send_json(Op.BROADCAST, [method, args, earlier_results])
        with self._raise_errors_as_group_lost():
            own_result = None if self._has_skipped_pass else self.rank_cache.call(method, *args)
        if header.op is Op.GATHER:
            self._ring.send_json(Op.GATHER, [method, args, [*earlier_results, own_result]])

    def _handle_timer(self, header: FrameHeader) -> None:
        """Start this rank's timer, or stop it if a STOP_TIMER frame names this rank. Then pass the frame on."""
        if header.op is Op.START_TIMER:
            rank_timer.start()
            if not self._is_last_rank:
                self._ring.send(header)
            return
        if header.target == self._ring.rank:
            compute_seconds = rank_timer.stop()
            seconds, microseconds = -1, 0  # This stands for an unknown time.
            if compute_seconds is not None:
                seconds, microseconds = divmod(round(compute_seconds * 1e6), 10**6)
            header = replace(header, source=seconds, positions=microseconds)  # The header has no fields for a time.
        self._ring.send(header)  # Even the last rank sends it, because rank 0 collects the times.

    def _release_buffers(self, header: FrameHeader) -> None:
        """Empty MLX's buffer pool, which grows with the context: after a GPU's prefill, and now and then in decode."""
        self._steps += 1
        if header.is_prefill and header.positions > 1:
            release_prefill_buffers()
        elif self._steps % _CLEAR_POOL_EVERY_STEPS == 0:
            mx.clear_cache()

    @contextmanager
    def _raise_errors_as_group_lost(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # Usually out of memory. Cache IDs would no longer match across ranks.
            raise GroupLostError(f"rank {self._ring.rank} failed to keep its KV caches in sync: {error}") from error

    def _select_cache(self, header: FrameHeader) -> PromptCache:
        return self.rows.get(header.target) if header.is_prefill else self.rows.batch_cache(header.batch)


def apply_cache_op(caches: KVCacheStore, header: FrameHeader) -> None:
    """Apply the operation in `header` to this rank's KV caches."""
    match header.op:
        case Op.FORK:
            caches.fork(header.target, header.source, header.positions)
        case Op.CHECKPOINT:
            caches.save_checkpoint(header.target, header.source)
        case Op.RESTORE:
            caches.restore_checkpoint(header.target, header.source)
        case Op.JOIN:
            caches.add_to_batch(header.target, header.rows, header.batch)
        case Op.LEAVE:
            caches.remove_from_batch(header.source, header.target, header.batch)
        case Op.TRIM:
            caches.trim(header.positions, header.batch)
        case Op.DROP:
            caches.drop(header.target)
        case _:
            raise AssertionError(f"{header.op!r} is not a cache operation")
