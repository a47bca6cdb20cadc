"""A bounded in-memory store of recent responses, for `previous_response_id` and `item_reference`."""

import json
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Self

from exo_cli.api import JsonObject

MAX_STORE_BYTES = 128 << 20
_ENTRY_OVERHEAD_BYTES = 256


@dataclass(frozen=True, slots=True)
class ResponseStore:
    """Maps a response ID to its conversation, and an output item's ID to that item, within one account.

    A full store evicts the least recently used entry of the account that holds the most. Each conversation is stored
    whole, so evicting its earlier turns does not break it.
    """

    max_bytes: int = MAX_STORE_BYTES
    _account_id: str | None = None
    _entries: defaultdict[str | None, OrderedDict[str, bytes]] = field(default_factory=lambda: defaultdict(OrderedDict))
    _size_bytes: Counter[str | None] = field(default_factory=Counter)

    def for_account(self, account_id: str | None) -> Self:
        """Return an account's view of this store."""
        return replace(self, _account_id=account_id)

    def add_response(self, response_id: str, history: Sequence[JsonObject], output: Sequence[JsonObject]) -> None:
        for item in output:
            self._put(item["id"], [item])
        self._put(response_id, [*history, *output])

    def get_items(self, key: str) -> bytes | None:
        """Return a JSON array of input items, or None if the ID is unknown or was evicted."""
        if key not in self._entries.get(self._account_id, ()):
            return None
        self._entries[self._account_id].move_to_end(key)
        return self._entries[self._account_id][key]

    def _put(self, key: str, items: list[JsonObject]) -> None:
        """Store items under a new `key`, evicting old entries. Keys derive from random IDs, so they never repeat."""
        data = json.dumps(items, ensure_ascii=False, separators=(",", ":")).encode(errors="replace")
        if len(data) + _ENTRY_OVERHEAD_BYTES > self.max_bytes:
            return
        self._entries[self._account_id][key] = data
        self._size_bytes[self._account_id] += len(data) + _ENTRY_OVERHEAD_BYTES
        while self._size_bytes.total() > self.max_bytes:
            [(largest, _)] = self._size_bytes.most_common(1)
            _, evicted = self._entries[largest].popitem(last=False)
            self._size_bytes[largest] -= len(evicted) + _ENTRY_OVERHEAD_BYTES
            if not self._entries[largest]:
                del self._entries[largest], self._size_bytes[largest]
