"""Each rank's part of a rollback of rejected draft tokens: snapshots of sliding windows and recurrent states.

A position is tentative while a rollback may still discard it. A leaf is the cache of one layer.
"""

import copy
from collections.abc import Sequence
from typing import Any


def restore_snapshot(leaves: Sequence[Any], snapshot: Sequence[Any]) -> None:
    """Restore leaf caches in place from a `copy.deepcopy` of them. This consumes the snapshot."""
    for leaf, saved in zip(leaves, snapshot, strict=True):
        # A recurrent leaf has a list of states, `leaf.cache`. That list has an `overwrite` method if a compiled CPU
        # graph holds the addresses of the states' buffers. The leaf must then keep the same buffers.
        must_keep_buffers = hasattr(leaf, "cache") and hasattr(leaf.cache, "overwrite")
        if must_keep_buffers:
            refilled_buffers = leaf.cache.overwrite(saved.cache)  # Copies the saved values into the buffers.
            leaf.__dict__ = vars(saved)
            leaf.cache = refilled_buffers
        else:
            leaf.__dict__ = vars(saved)


def are_windows(leaves: Sequence[Any]) -> bool:
    """Return whether all leaf caches are windows, which hold a whole forward pass until the next one."""
    return all(type(leaf).__name__ in ("RotatingKVCache", "ChunkedKVCache") for leaf in leaves)


def _trim_window(window: Any, count: int) -> None:
    """Discard the last `count` positions of an mlx-lm sliding-window cache.

    `count` must be less than the number of positions that the last forward pass added.
    """
    # mlx-lm reports a full ring buffer as untrimmable, but `trim` still moves its write index back.
    was_full = not window.is_trimmable()
    window.trim(count)
    if was_full:  # Cut the buffer too, or the ring would treat the discarded positions as its oldest.
        write_index = window._idx
        window.keys, window.values = window.keys[..., :write_index, :], window.values[..., :write_index, :]


class SnapshotLog:
    """One rank's snapshots of a sequence's windows and recurrent states, taken before tentative forward passes."""

    def __init__(self) -> None:
        self.snapshots: dict[int, list[Any]] = {}  # By the position at which each was taken.
        self._position = 0

    def record(self, leaves: Sequence[Any], length: int, n_tentative: int) -> None:
        """Before a forward pass, snapshot `leaves` if a rollback may need them, and drop the obsolete snapshots.

        The pass adds `length` positions. A rollback may then discard up to the last `n_tentative` positions of the
        sequence, which can include positions from earlier passes.
        """
        pass_start = self._position
        self._position += length
        earliest_target = self._position - n_tentative  # No rollback goes back further than this.
        if are_windows(leaves):
            # A rollback restores a snapshot at or after its target, and then trims the windows back to the target.
            oldest_needed = earliest_target
        else:
            # Recurrent states cannot be trimmed, so a rollback restores the last snapshot at or before its target.
            candidates = [position for position in (*self.snapshots.keys(), pass_start) if position <= earliest_target]
            oldest_needed = max(candidates, default=earliest_target)
        self.snapshots = {position: saved for position, saved in self.snapshots.items() if position >= oldest_needed}
        if leaves and n_tentative > 0 and pass_start >= oldest_needed:
            self.snapshots[pass_start] = copy.deepcopy(list(leaves))

    def rewind(self, leaves: Sequence[Any], count: int) -> int:
        """Roll `leaves` back by at least `count` positions and return the actual number. This drops all snapshots."""
        target = self._position - count
        snapshots = self.snapshots
        self.snapshots = {}
        if are_windows(leaves):
            # Restore the nearest snapshot at or after the target, if there is one, and trim the rest.
            trim_from = min((position for position in snapshots if position >= target), default=self._position)
        else:
            # A recurrent state cannot be trimmed, so the target moves back to a snapshot.
            target = max(position for position in snapshots if position <= target)
            trim_from = target
        if trim_from in snapshots:
            restore_snapshot(leaves, snapshots[trim_from])
        if trim_from > target:
            for leaf in leaves:
                _trim_window(leaf, trim_from - target)
        count = self._position - target
        self._position = target
        return count
