"""The disk tier of `--save-prefixes`, which keeps *states*: copies of a llama.cpp slot's KV cache.

An *anchor* is a state at which other conversations branch off. A *step* is the state after one request, which the
conversation's next request replaces. Each state has two files: its data is in `state-<id>`, and its tokens and the
positions of its checkpoints are in a small *token file*, `anchor-<id>` or `step-<id>`, after which an entry is named.
"""

import hashlib
import json
import time
from array import array
from collections.abc import Sequence
from pathlib import Path

from exo_cli.engine.inference.cache_files import CacheFiles
from exo_cli.engine.inference.cache_salt import get_history_tag
from exo_cli.engine.inference.llamacpp.slot_table import SavedState, StateKind, find_best_entry, match_prompt
from exo_cli.engine.inference.prefixes import MIN_PREFIX_TOKENS, RESTORE_SPEEDUP, PrefixEntry, shares_prefix
from exo_cli.engine.system.filesystem.file_identity import identify_file

_GROWTH_DIVISOR = 25
"""A file holds a whole conversation, so one is written only after this fraction of it is new."""
_MAX_WAIT_SECONDS = 2.0
_ANCHOR, _STEP, _STATE = "anchor", "step", "state"


def fingerprint_server(files: Sequence[Path], mode: Sequence[object]) -> str:
    """Hash what determines a state: the model's files, and the build and settings in `mode`."""
    identities = [(str(file.resolve()), *identify_file(file)[1:]) for file in files]
    return hashlib.sha256(json.dumps(["llama.cpp, with checkpoints", identities, mode]).encode()).hexdigest()[:32]


class DiskStates:
    """One model's saved states. The size limit may delete any file at any time."""

    def __init__(self, files: CacheFiles, *, is_trimmable: bool) -> None:
        self._files = files
        self._is_trimmable = is_trimmable
        self._entries: dict[str, PrefixEntry] = {}
        for name in files.list_names():
            is_token_file = name.startswith((_ANCHOR, _STEP))
            if is_token_file and (data := files.read(name)) is not None:
                self._entries[name] = _unpack_entry(data, is_trimmable=is_trimmable)

    def load(self, prompt: Sequence[int], cached_tokens: int) -> SavedState | None:
        """Read the best state for a prompt, or return None if prefilling after `cached_tokens` is about as quick."""
        while True:
            names = list(self._entries)
            entries = [self._entries[name] for name in names]
            best_index = find_best_entry(entries, prompt, cached_tokens, RESTORE_SPEEDUP)
            if best_index is None:
                return None
            name = names[best_index]
            if (data := self._files.read(_state_file_name(name))) is not None:
                self._files.touch([name, _state_file_name(name)])
                kind = StateKind.ANCHOR if name.startswith(_ANCHOR) else StateKind.STEP
                return SavedState(entries[best_index], data, kind)
            self._delete(name)  # Its state file is missing or damaged, so try the next best.

    def is_due(self, tokens: list[int], kind: StateKind) -> bool:
        """Whether the state after `tokens` is worth writing, because enough of its tokens are not on disk yet.

        This also forgets the entries whose files the size limit has deleted.
        """
        if not self._files.may_save(get_history_tag(tokens)):
            return False
        self._entries = {
            name: entry for name, entry in self._entries.items() if self._files.contains(_state_file_name(name))
        }
        new_tokens = len(tokens) - self._count_tokens_on_disk(tokens)
        if new_tokens < MIN_PREFIX_TOKENS:
            return False
        if kind is StateKind.ANCHOR and not self._is_trimmable:
            return True  # This model's cache cannot be cut back, so no later state could serve a branch from here.
        # Each file holds the whole conversation. To limit the writes, wait until a fixed fraction of it is new.
        return new_tokens >= len(tokens) // _GROWTH_DIVISOR

    def _count_tokens_on_disk(self, tokens: list[int]) -> int:
        """Return the length of the longest prefix of `tokens` that a saved state can restore."""
        padded_tokens = [*tokens, 0]  # `match_prompt` never counts a prompt's last token, so append a dummy token.
        return max((match_prompt(entry, padded_tokens) for entry in self._entries.values()), default=0)

    def store(self, state: SavedState) -> None:
        """Write a state in the background if it `is_due` and fits, and delete its conversation's old steps."""
        tokens = state.entry.tokens
        if len(state.data) > self._files.limit_bytes or not self.is_due(tokens, state.kind):
            return
        if not self._files.wait_for_room(time.monotonic() + _MAX_WAIT_SECONDS):
            return

        prefix_names = self._list_prefixes_shortest_first(tokens)
        earlier_steps = [name for name in prefix_names if name.startswith(_STEP)]
        earlier_anchors = [name for name in prefix_names if name.startswith(_ANCHOR)]
        for name in earlier_steps[:-1]:  # Keep the latest step, in case the next prompt diverges from the new state.
            self._delete(name)
        self._write(state, earlier_anchors)

    def _write(self, state: SavedState, earlier_anchors: Sequence[str]) -> None:
        """Write a state's two files, and mark the anchors that the state continues as recently used."""
        tokens = state.entry.tokens
        packed_tokens = _pack_entry(state.entry)
        label = _ANCHOR if state.kind is StateKind.ANCHOR else _STEP
        token_file = f"{label}-{len(tokens)}-{hashlib.sha256(packed_tokens).hexdigest()[:32]}"
        state_file = _state_file_name(token_file)
        anchor_files = [file for anchor in earlier_anchors for file in (anchor, _state_file_name(anchor))]
        # `touch` assigns ever older mtimes along this list, so that the new files are evicted before their anchors.
        files = [*anchor_files, token_file, state_file]
        mtimes_ns = dict(zip(files, self._files.touch(files), strict=True))
        history_tag = get_history_tag(tokens)
        self._files.write(token_file, [memoryview(packed_tokens)], mtimes_ns[token_file], history_tag)
        self._files.write(state_file, [memoryview(state.data)], mtimes_ns[state_file], history_tag)
        self._entries[token_file] = state.entry

    def discard(self, state: SavedState) -> None:
        """Delete the files of a state that the server could not use."""
        names = [name for name, entry in self._entries.items() if entry.tokens == state.entry.tokens]
        for name in names:
            self._delete(name)

    def close(self) -> None:
        self._files.flush(_MAX_WAIT_SECONDS)

    def _list_prefixes_shortest_first(self, tokens: list[int]) -> list[str]:
        """Return the names of the entries whose prompts `tokens` begins with, shortest first."""
        names = [
            name for name, entry in self._entries.items() if shares_prefix(entry.tokens, tokens, entry.prompt_length)
        ]
        return sorted(names, key=lambda name: len(self._entries[name].tokens))

    def _delete(self, name: str) -> None:
        del self._entries[name]
        self._files.delete([name, _state_file_name(name)])


def _pack_entry(entry: PrefixEntry) -> bytes:
    return array("q", [entry.prompt_length, len(entry.checkpoints), *entry.checkpoints, *entry.tokens]).tobytes()


def _unpack_entry(data: memoryview, *, is_trimmable: bool) -> PrefixEntry:
    prompt_length, n_checkpoints, *numbers = data.cast("q").tolist()
    checkpoints = dict.fromkeys(numbers[:n_checkpoints], 0)
    return PrefixEntry(numbers[n_checkpoints:], is_trimmable, checkpoints, prompt_length)


def _state_file_name(name: str) -> str:
    """Return the name of the state whose tokens are in the file `name`."""
    return f"{_STATE}-{name.partition('-')[2]}"
