"""Discard rejected draft tokens from caches of any type.

Attention caches are trimmed. A recurrent state cannot be, so every rank returns to a snapshot from before the forward
pass, and rank 0 feeds the accepted tokens of that pass again. This treats the model as a black box.
"""

from typing import cast

import mlx.core as mx

from exo_cli.engine.inference.mlx.model_runner import LogitsFuture, ModelRunner
from exo_cli.engine.inference.mlx.spec_decode.hidden_states import HiddenStateLog
from exo_cli.engine.inference.mlx.vision.inputs import ImageInputs

_MAX_COMBINED_PASS_POSITIONS = 8
"""Up to this length, one forward pass is faster than two."""


class BatchRunner:
    """Runs one decode batch from rank 0, and rolls back its rejected draft tokens.

    A position is tentative while `discard` may remove it. A recurrent state can only return to the start of a forward
    pass, so `discard` may also remove accepted tokens from the cache. These lost tokens are fed to the model again,
    before or with the next step. Only a batch of one row has drafts, and so only such a batch has lost tokens.

    `_hidden_states` is a log of that one row's hidden states, from which a multi-token prediction head drafts.
    """

    def __init__(self, model_runner: ModelRunner, batch: int, hidden_states: HiddenStateLog | None = None) -> None:
        """`batch` is the index of the decode batch in `model_runner`."""
        self._model_runner = model_runner
        self._batch = batch
        self._hidden_states = hidden_states
        self._undoable_tokens: list[int] = []  # The inputs of the forward passes that a rollback could still undo.
        self._lost_tokens: list[int] = []  # The accepted tokens that a rollback has removed from the cache.
        self._cache_end_positions: mx.array | None = None  # This is set only if images have shifted positions.

    @property
    def n_lost(self) -> int:
        """The number of positions that the next `decode` computes in addition to its own."""
        return len(self._lost_tokens)

    def decode(self, tokens: mx.array, n_tentative: int = 0, rope_positions: mx.array | None = None) -> LogitsFuture:
        """Start a step with tokens [B, 1], or [1, L] for a batch of one row. Its logits are [B * L, V].

        The step first recomputes any accepted tokens that a rollback has lost from the cache. They get no logits.

        Args:
            tokens: The next tokens of each row.
            n_tentative: The number of unverified positions at the end of the sequence, which `discard` may remove.
                The count may include positions from earlier steps.
            rope_positions: The position of each row's first token [B, 1, 1], if images have shifted it.
        """
        n_prepended = 0
        if self.n_lost + tokens.shape[1] > _MAX_COMBINED_PASS_POSITIONS:
            self._recompute_lost_tokens()  # The lost tokens get a forward pass of their own.
        elif self._lost_tokens:  # The lost tokens go in front of `tokens`, so the pass starts where the cache ends.
            n_prepended = len(self._lost_tokens)
            tokens = mx.concatenate([mx.array([self._lost_tokens], tokens.dtype), tokens], axis=1)
            rope_positions = self._cache_end_positions
            self._lost_tokens = []

        self._remember_for_rollback(tokens, n_tentative, rope_positions)
        future = self._forward(tokens, rope_positions, n_tentative, n_recomputed=n_prepended)
        if self._hidden_states:  # Wrap the future, so that it also logs the hidden states of the new tokens.
            return self._hidden_states.track(future, tokens[:, n_prepended:], self._batch)
        return future

    def _remember_for_rollback(self, tokens: mx.array, n_tentative: int, rope_positions: mx.array | None) -> None:
        """Record a forward pass over tokens [B, L], if `discard` could still undo the pass."""
        # `discard` may remove the last `n_tentative` positions of the whole sequence, which can be more than L.
        n_positions = tokens.shape[1]
        if n_tentative < n_positions:  # A rollback cannot reach the earlier passes, so forget their tokens.
            self._undoable_tokens = []
        if n_tentative:
            only_row = cast("list[list[int]]", tokens.tolist())[0]  # Drafts are used only when B is 1.
            self._undoable_tokens += only_row
            self._cache_end_positions = None if rope_positions is None else rope_positions + n_positions

    def discard(self, count: int) -> None:
        """Remove the last `count` positions, which must be tentative."""
        n_removed = self._model_runner.trim(count, self._batch)  # A rollback to a snapshot can exceed `count`.
        removed_tokens = self._undoable_tokens[-n_removed:]
        # Only the last `count` of those were rejected. The others were accepted, and must be fed to the model again.
        self._lost_tokens = removed_tokens[:-count]
        self._undoable_tokens = []  # All remaining positions are final.
        if self._cache_end_positions is not None:
            self._cache_end_positions = self._cache_end_positions - n_removed
        if self._hidden_states:  # The logged hidden states of the lost tokens are still valid, so they are kept.
            self._hidden_states.discard(count)

    def add(self, cache_id: int, count: int) -> None:
        """Move the `count` rows of the KV cache `cache_id` into the batch."""
        self._recompute_lost_tokens()  # Tokens that a rollback removed can be fed again only while there is one row.
        self._model_runner.add_to_batch(cache_id, count, self._batch)
        if self._hidden_states:  # The log follows a single row, so it starts over whenever the rows change.
            self._hidden_states.clear()

    def remove(self, row: int, cache_id: int) -> None:
        """Remove a row from the batch. Its KV cache is stored as `cache_id`, or freed if that is 0."""
        # Only a batch of one row has lost tokens, so any lost tokens belong to the row that is leaving.
        if cache_id:  # A stored cache must include the accepted tokens that a rollback has removed.
            self._recompute_lost_tokens()
        self._lost_tokens = []
        self._model_runner.remove_from_batch(row, cache_id, self._batch)
        if self._hidden_states:  # The log follows a single row, so it starts over whenever the rows change.
            self._hidden_states.clear()

    def _recompute_lost_tokens(self) -> None:
        if tokens := self._lost_tokens:
            self._lost_tokens = []
            self._forward(mx.array([tokens]), self._cache_end_positions, n_tentative=0, n_recomputed=len(tokens))

    def _forward(
        self, tokens: mx.array, rope_positions: mx.array | None, n_tentative: int, n_recomputed: int
    ) -> LogitsFuture:
        if rope_positions is not None:
            self._model_runner.set_image_inputs(ImageInputs(positions=rope_positions))
        return self._model_runner.decode(tokens, self._batch, n_tentative, n_recomputed)
