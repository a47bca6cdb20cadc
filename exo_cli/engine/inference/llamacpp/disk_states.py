"""The disk tier of `--save-prefixes`: each state is a file, beside a small one that lists its tokens."""

import hashlib
import json
import time
from array import array
from collections.abc import Sequence
from pathlib import Path

from exo_cli.engine.inference.cache_files import CacheFiles
from exo_cli.engine.inference.llamacpp.slot_table import SavedState, StateKind, find_best_entry, match_prompt
from exo_cli.engine.inference.prefixes import MIN_PREFIX_TOKENS, RESTORE_SPEEDUP, PrefixEntry, common_prefix_length
from exo_cli.engine.system.filesystem.file_identity import identify_file

_GROWTH_DIVISOR = 25
"""A file holds a whole conversation, so one is written only after this fraction of it is new."""
_MAX_WAIT_SECONDS = 2.0
_ANCHOR, _STEP, _STATE = "anchor", "step", "state"


def fingerprint_server(files: Sequence[Path], mode: Sequence[object]) -> str:
    """Hash what determines a state: the model's files, and the build and settings in `mode`."""
    identities = [(str(file.resolve()), *identify_file(file)[1:]) for file in files]
    return hashlib.sha256(json.dumps(["llama.cpp", identities, mode]).encode()).hexdigest()[:32]


class DiskStates:
    """One model's saved states. The size limit may delete any file at any time."""

    def __init__(self, files: CacheFiles, *, is_trimmable: bool) -> None:
        self._files = files
        self._is_trimmable = is_trimmable
        self._entries: dict[str, PrefixEntry] = {}
        for name in files.list_names():
            if name.startswith((_ANCHOR, _STEP)) and (data := files.read(name)) is not None:
                tokens = data.cast("q").tolist()
                self._entries[name] = PrefixEntry(tokens, is_trimmable, {}, len(tokens))

    def load(self, prompt: Sequence[int], cached_tokens: int) -> SavedState | None:
        """Return the best state for a prompt, if reading it is quicker than prefilling after `cached_tokens`."""
        while True:
            index = find_best_entry(list(self._entries.values()), prompt, cached_tokens, RESTORE_SPEEDUP)
            if index is None:
                return None
            name = list(self._entries)[index]
            if (data := self._files.read(_name_state(name))) is not None:
                self._files.touch([name, _name_state(name)])
                kind = StateKind.ANCHOR if name.startswith(_ANCHOR) else StateKind.STEP
                return SavedState(self._entries[name], data, kind)
            self._delete(name)

    def is_due(self, tokens: list[int], kind: StateKind) -> bool:
        """Whether the state after `tokens` adds enough to those on disk."""
        if kind is StateKind.INTERVAL:
            return False
        # Forget the states that the size limit has deleted.
        self._entries = {
            name: entry for name, entry in self._entries.items() if self._files.contains(_name_state(name))
        }
        next_prompt = [*tokens, 0]  # `match_prompt` never counts the last token.
        covered = max((match_prompt(entry, next_prompt) for entry in self._entries.values()), default=0)
        # Without the anchor at a turn's end, a template that rewrites the turn would lose all since the one before.
        min_tokens = 0 if kind is StateKind.ANCHOR and not self._is_trimmable else len(tokens) // _GROWTH_DIVISOR
        return len(tokens) - covered >= max(MIN_PREFIX_TOKENS, min_tokens)

    def store(self, state: SavedState) -> None:
        """Write a state in the background if it is due, and delete all but the last of its earlier steps."""
        tokens = state.entry.tokens
        if len(state.data) > self._files.limit_bytes or not self.is_due(tokens, state.kind):
            return
        if not self._files.wait_for_room(time.monotonic() + _MAX_WAIT_SECONDS):
            return
        prefixes = [
            name
            for name, entry in sorted(self._entries.items(), key=lambda item: len(item[1].tokens))
            if common_prefix_length(entry.tokens, tokens) == len(entry.tokens)
        ]
        earlier_steps = [name for name in prefixes if name.startswith(_STEP)]
        for name in earlier_steps[:-1]:
            self._delete(name)
            prefixes.remove(name)
        packed = array("q", tokens).tobytes()
        label = _ANCHOR if state.kind is StateKind.ANCHOR else _STEP
        name = f"{label}-{len(tokens)}-{hashlib.sha256(packed).hexdigest()[:32]}"
        # Earlier steps keep their age, so that they make room for this one.
        anchors = [prefix for prefix in prefixes if prefix.startswith(_ANCHOR)]
        used_files = list[str]()
        for used in (*anchors, name):
            used_files += [used, _name_state(used)]
        times = self._files.touch(used_files)
        tokens_used_at_ns, used_at_ns = times[-2:]
        self._files.write(name, [memoryview(packed)], tokens_used_at_ns)
        self._files.write(_name_state(name), [memoryview(state.data)], used_at_ns)
        self._entries[name] = state.entry

    def discard(self, state: SavedState) -> None:
        """Delete the files of a state that the server could not use."""
        names = [name for name, entry in self._entries.items() if entry.tokens == state.entry.tokens]
        for name in names:
            self._delete(name)

    def close(self) -> None:
        self._files.flush(_MAX_WAIT_SECONDS)

    def _delete(self, name: str) -> None:
        del self._entries[name]
        self._files.delete([name, _name_state(name)])


def _name_state(name: str) -> str:
    """Return the name of the state whose tokens are in the file `name`."""
    return f"{_STATE}-{name.partition('-')[2]}"
