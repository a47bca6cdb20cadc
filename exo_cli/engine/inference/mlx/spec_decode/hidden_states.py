"""Keeps the final hidden states of a request that decodes alone, on rank 0, for a drafter that needs them."""

from collections.abc import Callable
from typing import Any

import mlx.core as mx

_MAX_POSITIONS = 256


class HiddenStateLog:
    """Records the hidden states of the latest consecutive positions of one row.

    Each position is stored as (result, index). `result` is a list that receives the hidden states of its forward pass
    when they arrive, and `index` selects the position within them.
    """

    def __init__(self) -> None:
        self._positions: list[tuple[list[mx.array], int]] = []
        self._latest_hidden: list[mx.array] = []
        self._batch: int | None = None
        self._is_continuation = False

    def attach(self, stage: Any) -> None:
        """Wrap a stage's `compute_logits`, so that each call leaves its input hidden states in `_latest_hidden`."""
        compute_logits = stage.compute_logits

        def observe(hidden: mx.array) -> Any:
            self._latest_hidden = [hidden]
            return compute_logits(hidden)

        stage.compute_logits = observe

    def track(self, logits_future: Callable[[], mx.array], tokens: mx.array, batch: int) -> Callable[[], mx.array]:
        """Log a decode step's positions if it has one row. Return a logits future that also saves hidden states."""
        has_several_rows = len(tokens) > 1
        if batch != self._batch or has_several_rows or len(self._positions) >= _MAX_POSITIONS:
            self.clear()  # The logged positions must be consecutive, of one row, and bounded in number.
        if has_several_rows:
            return logits_future
        result: list[mx.array] = []  # Empty until the step finishes. All its positions share this list.
        self._batch = batch
        self._positions += [(result, index) for index in range(tokens.shape[1])]

        def wait_for_logits() -> mx.array:
            logits = logits_future()  # This calls the wrapper from `attach`, which sets `_latest_hidden`.
            result[:] = self._latest_hidden
            return logits

        return wait_for_logits

    def discard(self, count: int) -> None:
        del self._positions[-count:]

    def clear(self) -> None:
        self._positions = []
        self._latest_hidden = []
        self._is_continuation = False

    def take(self) -> tuple[mx.array | None, bool]:
        """Remove and return the logged hidden states [1, N, D], and whether they directly follow those last taken.

        Return (None, False) if there are none, or if a step is still in flight.
        """
        if not self._positions:
            return None, False
        latest_result, _ = self._positions[-1]
        if not latest_result:  # A result is empty while its step is in flight, and then holds one array [L, 1, D].
            return None, False
        hidden = mx.concatenate([result[0][index] for result, index in self._positions])[None]
        is_continuation = self._is_continuation
        self._positions = []
        self._is_continuation = True
        return hidden, is_continuation
