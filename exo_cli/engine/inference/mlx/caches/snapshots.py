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


def _find_oldest_needed(leaves: Sequence[Any], snapshot_positions: list[int], rollback_target: int) -> int:
    """Return the position before which no snapshot is needed to roll `leaves` back to `rollback_target`."""
    if are_windows(leaves):  # A sliding window is restored from a later snapshot, and then trimmed.
        return rollback_target
    # A recurrent state cannot be trimmed, so it needs the last snapshot up to the target, if there is such a snapshot.
    return max((position for position in snapshot_positions if position <= rollback_target), default=rollback_target)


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
        snapshot_positions = [*self.snapshots, pass_start]  # Include the snapshot that could be taken now.
        oldest_needed = _find_oldest_needed(leaves, snapshot_positions, rollback_target=self._position - n_tentative)
        self.snapshots = {position: saved for position, saved in self.snapshots.items() if position >= oldest_needed}
        has_state_to_roll_back = bool(leaves) and n_tentative > 0
        if has_state_to_roll_back and pass_start >= oldest_needed:
            self.snapshots[pass_start] = copy.deepcopy(list(leaves))

    def rewind(self, leaves: Sequence[Any], count: int) -> int:
        """Roll `leaves` back by at least `count` positions and return the actual number. This drops all snapshots."""
        old_position = self._position
        target = old_position - count
        snapshots, self.snapshots = self.snapshots, {}
        if are_windows(leaves):
            # A window can be trimmed only within its latest forward pass. So if the target lies in an earlier pass,
            # first restore the snapshot from the end of that pass.
            pass_end = min((position for position in snapshots if position >= target), default=old_position)
            if pass_end in snapshots:
                restore_snapshot(leaves, snapshots[pass_end])
            if pass_end > target:
                for leaf in leaves:
                    _trim_window(leaf, pass_end - target)
            self._position = target
        else:  # A recurrent state cannot be trimmed, so go back to the last snapshot at or before the target.
            snapshot_position = max(position for position in snapshots if position <= target)
            restore_snapshot(leaves, snapshots[snapshot_position])
            self._position = snapshot_position
        return old_position - self._position
