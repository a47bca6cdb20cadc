"""Each rank's part of a rollback of rejected draft tokens: snapshots of sliding windows and recurrent states.

A position is tentative while a rollback may still discard it. A leaf is the cache of one layer.
"""

import copy
from collections.abc import Sequence
from typing import Any


def restore_snapshot(leaves: Sequence[Any], snapshot: Sequence[Any]) -> None:
    """Restore leaf caches in place from a `copy.deepcopy` of them. This consumes the snapshot."""
    for leaf, saved in zip(leaves, snapshot, strict=True):
        if hasattr(getattr(leaf, "cache", None), "overwrite"):  # Captured programs are linked to these buffers.
            saved.cache = leaf.cache.overwrite(saved.cache)
        leaf.__dict__ = vars(saved)


def are_windows(leaves: Sequence[Any]) -> bool:
    """Return whether all leaf caches are windows, which hold a whole forward pass until the next one."""
    return all(type(leaf).__name__ in ("RotatingKVCache", "ChunkedKVCache") for leaf in leaves)


def _trim_window(leaf: Any, count: int) -> None:
    """Discard the last `count` positions of a sliding window, which must be fewer than its last forward pass added."""
    is_full = not leaf.is_trimmable()
    leaf.trim(count)
    if is_full:  # Cut the buffer too, or the ring would treat the discarded positions as its oldest.
        leaf.keys, leaf.values = leaf.keys[..., : leaf._idx, :], leaf.values[..., : leaf._idx, :]


class SnapshotLog:
    """One rank's snapshots of a sequence's windows and recurrent states, taken before tentative forward passes."""

    def __init__(self) -> None:
        self.snapshots: dict[int, list[Any]] = {}
        self._position = 0

    def record(self, leaves: Sequence[Any], length: int, n_tentative: int) -> None:
        """Snapshot `leaves` if a rollback could return to here, and drop the snapshots that no rollback can reach.

        Call this before a forward pass of `length` positions, after which the last `n_tentative` may be discarded.
        """
        start = self._position
        self._position += length
        oldest_needed = self._position - n_tentative
        if not are_windows(leaves):
            # A recurrent state cannot be trimmed, so a rollback returns to the start of a pass.
            earlier_starts = [position for position in (*self.snapshots, start) if position <= oldest_needed]
            oldest_needed = max(earlier_starts, default=oldest_needed)
        self.snapshots = {position: saved for position, saved in self.snapshots.items() if position >= oldest_needed}
        if leaves and n_tentative and start >= oldest_needed:
            self.snapshots[start] = copy.deepcopy(list(leaves))

    def rewind(self, leaves: Sequence[Any], count: int) -> int:
        """Roll `leaves` back by at least `count` positions and return the actual number. This drops all snapshots."""
        target = self._position - count
        snapshots = self.snapshots
        self.snapshots = {}
        if are_windows(leaves):
            # Restore the nearest snapshot at or after the target, if there is one, and trim the rest.
            position = min((position for position in snapshots if position >= target), default=self._position)
        else:
            # A recurrent state cannot be trimmed, so the target moves back to a snapshot.
            target = max(position for position in snapshots if position <= target)
            position = target
        if position in snapshots:
            restore_snapshot(leaves, snapshots[position])
        if position > target:
            for leaf in leaves:
                _trim_window(leaf, position - target)
        count = self._position - target
        self._position = target
        return count
