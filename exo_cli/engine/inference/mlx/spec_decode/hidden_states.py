"""Keeps the final hidden states of a request that decodes alone, on rank 0, for a drafter that needs them."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import mlx.core as mx

_MAX_POSITIONS = 256


@dataclass(slots=True)
class _Step:
    """A decode step of L positions. Its `hidden` states [L, 1, D] are None while the step is in flight."""

    hidden: mx.array | None = None

    def get_hidden(self, index: int) -> mx.array:
        """Return the hidden state [1, D] of the step's position `index`."""
        assert self.hidden is not None, "the step has finished"
        return self.hidden[index]


class HiddenStateLog:
    """Records the hidden states of the latest consecutive positions of one row.

    Each position is stored as (step, index): the decode step that computes the position, and its index in that step.
    The hidden states are the input of the stage's `compute_logits`, where `attach` intercepts them.
    """

    def __init__(self) -> None:
        self._positions: list[tuple[_Step, int]] = []
        self._latest_hidden: mx.array | None = None
        self._batch: int | None = None
        self._is_continuation = False

    def attach(self, stage: Any) -> None:
        """Wrap a stage's `compute_logits`, so that each call leaves its input hidden states in `_latest_hidden`."""
        compute_logits = stage.compute_logits

        def observe(hidden: mx.array) -> Any:
            self._latest_hidden = hidden
            return compute_logits(hidden)

        stage.compute_logits = observe

    def track(self, logits_future: Callable[[], mx.array], tokens: mx.array, batch: int) -> Callable[[], mx.array]:
        """Log the positions of a decode step, and wrap `logits_future` so that it also saves their hidden states.

        `batch` is the index of the step's decode batch. A step whose `tokens` [B, L] have several rows is not logged.
        """
        has_several_rows = len(tokens) > 1
        if batch != self._batch or has_several_rows or len(self._positions) >= _MAX_POSITIONS:
            self.clear()  # The logged positions must be consecutive, of one row, and bounded in number.
        if has_several_rows:
            return logits_future
        step = _Step()
        self._batch = batch
        self._positions += [(step, index) for index in range(tokens.shape[1])]

        def wait_for_logits() -> mx.array:
            logits = logits_future()
            # The future has just called `compute_logits`, which `attach` has wrapped to save its input.
            step.hidden = self._latest_hidden
            return logits

        return wait_for_logits

    def discard(self, count: int) -> None:
        del self._positions[-count:]

    def clear(self) -> None:
        self._positions = []
        self._latest_hidden = None
        self._is_continuation = False

    def take(self) -> tuple[mx.array | None, bool]:
        """Remove and return the logged hidden states [1, N, D], and whether they directly follow those last taken.

        Return (None, False) if there are none, or if a step is still in flight.
        """
        if not self._positions:
            return None, False
        latest_step, _ = self._positions[-1]
        if latest_step.hidden is None:
            return None, False
        rows = [step.get_hidden(index) for step, index in self._positions]  # N arrays of shape [1, D].
        hidden = mx.concatenate(rows)[None]
        is_continuation = self._is_continuation
        self._positions = []
        self._is_continuation = True
        return hidden, is_continuation
