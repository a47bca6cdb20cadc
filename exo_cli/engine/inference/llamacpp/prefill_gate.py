"""Share a llama.cpp server's time among clients by pausing long prefills.

The server fills each batch with the prompt of its first slot that has one, and adds one token per stream. It has no
setting against that. A cancelled request leaves its KV cache behind, though, so sending it again continues the prefill.
"""

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from exo_cli.engine.core.fair_share import DECODE_SECONDS_PER_PREFILL_SECOND, ClientId
from exo_cli.engine.inference import Cancelled
from exo_cli.engine.inference.llamacpp.backend import Chunk, ChunkCallback, CompletionHandler, Payload

_MIN_SLICE_SECONDS, _MIN_SLICE_BATCHES = 0.5, 2
_CANCEL_BATCHES = 2
"""The server notices a cancellation at its next progress report, when it has begun yet another batch."""
_MIN_SIMILARITY = 0.1
"""The server returns a prompt to its slot only if that holds more than this part of it (`--slot-prompt-similarity`)."""
_MAX_WAIT_SLICES = 2
"""How long a paused prefill gives way to other prompts, which may never run out."""
_POLL_SECONDS = 0.01


@dataclass(eq=False, slots=True)
class _Prefill:
    """A request's progress. Its slice is the `n_batches` since `slice_start` in which other clients had work."""

    client: ClientId
    batch_tokens: int
    is_done: bool = False
    may_pause: bool = True
    cached_tokens: int | None = None
    processed_tokens: int = 0
    slice_start: float | None = None
    n_batches: int = 0
    batch_seconds: float = 0.0


class PrefillGate:
    """Pauses a prefill after each slice, for other clients' prompts and then their streams. Thread-safe."""

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._clock, self._sleep = clock, sleep
        self._lock = threading.Lock()
        self._open: set[_Prefill] = set()
        self._paused: list[_Prefill] = []
        self._decode_until = self._prompts_until = -math.inf
        self._wait_seconds = 0.0

    @contextmanager
    def open_request(
        self, client: ClientId, complete: CompletionHandler, cancelled: Cancelled, batch_tokens: int
    ) -> Iterator[CompletionHandler]:
        """Yield a replacement for `complete`, to be used for all completions of one request."""
        prefill = _Prefill(client, batch_tokens)
        with self._lock:
            self._open.add(prefill)
        try:
            yield partial(self._complete, prefill, complete, cancelled)
        finally:
            with self._lock:
                self._open.remove(prefill)

    def _complete(
        self,
        prefill: _Prefill,
        complete: CompletionHandler,
        cancelled: Cancelled,
        payload: Payload,
        on_chunk: ChunkCallback,
    ) -> None:
        prefill.may_pause &= payload.get("cache_prompt", True)
        is_pausing = False

        def forward(chunk: Chunk) -> bool:
            nonlocal is_pausing
            prefill.is_done |= bool(chunk.get("choices"))
            if prefill.is_done or (progress := chunk.get("prompt_progress")) is None:
                return on_chunk(chunk)
            if prefill.cached_tokens is None:  # What earlier slices computed is no cache hit.
                prefill.cached_tokens = int(progress["cache"])
            if on_chunk({**chunk, "prompt_progress": {**progress, "cache": prefill.cached_tokens}}):
                return True
            is_pausing = self._record_progress(prefill, int(progress["processed"]), int(progress["total"]))
            return is_pausing

        complete(payload, forward)
        while is_pausing:
            is_pausing = False
            self._pause(prefill, cancelled)
            if cancelled() and on_chunk({}):
                return
            complete(payload, forward)

    def _record_progress(self, prefill: _Prefill, processed: int, total: int) -> bool:
        """Return whether the prefill should pause."""
        # If the server lost a paused prompt's cache, another pause might repeat that forever.
        prefill.may_pause &= processed >= prefill.processed_tokens
        prefill.processed_tokens, now = processed, self._clock()
        with self._lock:
            is_contended = bool(self._list_others(prefill))
        if not is_contended or prefill.slice_start is None:
            prefill.slice_start, prefill.n_batches = now, 0
            return False
        prefill.n_batches += 1
        prefill.batch_seconds = (now - prefill.slice_start) / prefill.n_batches
        is_due = prefill.n_batches >= _MIN_SLICE_BATCHES and now - prefill.slice_start >= _MIN_SLICE_SECONDS
        is_midway = _MIN_SIMILARITY * total < processed < total - (_CANCEL_BATCHES + 1) * prefill.batch_tokens
        return prefill.may_pause and is_due and is_midway

    def _pause(self, prefill: _Prefill, cancelled: Cancelled) -> None:
        """Block until it is this prefill's turn again. The server is still running its last batch."""
        slice_seconds = (prefill.n_batches + _CANCEL_BATCHES) * prefill.batch_seconds
        prefill.slice_start = None
        with self._lock:
            self._paused.append(prefill)
            slice_end = max(self._clock() + prefill.batch_seconds, self._decode_until)
            self._decode_until = slice_end + DECODE_SECONDS_PER_PREFILL_SECOND * slice_seconds
            self._wait_seconds = _MAX_WAIT_SLICES * slice_seconds
            self._prompts_until = slice_end + self._wait_seconds
        while True:
            with self._lock:
                if cancelled() or self._may_resume(prefill):
                    self._paused.remove(prefill)
                    self._decode_until = min(self._decode_until, self._clock())
                    self._prompts_until = self._clock() + self._wait_seconds
                    return
            self._sleep(_POLL_SECONDS)

    def _may_resume(self, prefill: _Prefill) -> bool:
        others, now = self._list_others(prefill), self._clock()
        if not others:
            return True
        has_streams = any(other.is_done for other in others)
        has_prompts = any(not other.is_done and other not in self._paused for other in self._open)
        is_waiting = (has_streams and now < self._decode_until) or (has_prompts and now < self._prompts_until)
        return prefill is self._paused[0] and not is_waiting

    def _list_others(self, prefill: _Prefill) -> list[_Prefill]:
        return [other for other in self._open if other.client != prefill.client]
