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
        pass_start = self._position
        self._position += length
        first_tentative = self._position - n_tentative
        if are_windows(leaves):  # A window can be trimmed to any position in its last pass.
            oldest_needed = first_tentative
        else:  # A recurrent state cannot, so a rollback returns to the start of the pass that had that position.
            pass_starts = (*self.snapshots, pass_start)
            oldest_needed = max((start for start in pass_starts if start <= first_tentative), default=first_tentative)
        self.snapshots = {position: saved for position, saved in self.snapshots.items() if position >= oldest_needed}
        may_return_here = n_tentative and pass_start >= oldest_needed
        if leaves and may_return_here:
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
