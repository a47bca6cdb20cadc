"""A bounded in-memory store of recent responses, for `previous_response_id` and `item_reference`."""

import json
from collections import OrderedDict
from collections.abc import Sequence

from exo_cli.api import JsonObject

MAX_STORE_BYTES = 128 << 20
_ENTRY_OVERHEAD_BYTES = 256


class ResponseStore:
    """Maps a response ID to its conversation, and an output item's ID to that item. Evicts the least recently used.

    Each conversation is stored whole, so evicting its earlier turns does not break it.
    """

    def __init__(self, max_bytes: int = MAX_STORE_BYTES) -> None:
        self._max_bytes = max_bytes
        self._size_bytes = 0
        self._entries = OrderedDict[str, bytes]()

    def add_response(self, response_id: str, history: Sequence[JsonObject], output: Sequence[JsonObject]) -> None:
        for item in output:
            self._put(item["id"], [item])
        self._put(response_id, [*history, *output])

    def get_items(self, key: str) -> bytes | None:
        """Return a JSON array of input items, or None if the ID is unknown or was evicted."""
        if key in self._entries:
            self._entries.move_to_end(key)
        return self._entries.get(key)

    def _put(self, key: str, items: list[JsonObject]) -> None:
        """Store items under a new `key`, evicting old entries. Keys derive from random IDs, so they never repeat."""
        data = json.dumps(items, ensure_ascii=False, separators=(",", ":")).encode(errors="replace")
        if len(data) + _ENTRY_OVERHEAD_BYTES > self._max_bytes:
            return
        self._entries[key] = data
        self._size_bytes += len(data) + _ENTRY_OVERHEAD_BYTES
        while self._size_bytes > self._max_bytes:
            _, evicted = self._entries.popitem(last=False)
            self._size_bytes -= len(evicted) + _ENTRY_OVERHEAD_BYTES
