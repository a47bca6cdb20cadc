"""Reuse the tokens of text that earlier prompts had, so that a turn tokenizes only what is new in it."""

import threading
from collections import OrderedDict
from collections.abc import Callable, Sequence

from exo_cli.engine.inference.cache_salt import salted_digest
from exo_cli.engine.inference.text.control_tokens import ControlTokens

MAX_TOKENS = 1 << 20
"""Each takes eight bytes."""
MIN_SEGMENT_CHARACTERS = 1024
_ENTRY_OVERHEAD_TOKENS = 32


class TokenCache:
    """A thread-safe LRU cache around a tokenizer's `encode`, which must add no BOS or EOS.

    Tokenizers do not merge across a control token, so a text is cut into segments at those. Both neighbors include the
    token at a cut, because it may absorb whitespace on either side, or decide whether the next word gets a space.
    """

    def __init__(self, encode: Callable[[str], list[int]], control_tokens: ControlTokens) -> None:
        self._encode = encode
        self._control_tokens = control_tokens
        self._segments = OrderedDict[bytes, Sequence[int]]()
        self._interned_ids = dict[int, int]()  # One object per ID saves memory, and speeds up comparing prompts.
        self._size_tokens = 0
        self._lock = threading.Lock()

    def encode(self, text: str) -> list[int]:
        """Return the same tokens as the tokenizer does for all of `text`."""
        tokens = list[int]()
        start = 0
        overlap = ""
        while True:
            cut, control_token = self._control_tokens.find(text, start + MIN_SEGMENT_CHARACTERS)
            segment = self._encode_segment(text[start : cut + len(control_token)])
            if overlap:
                is_one_token = tokens[-1:] == list(segment[:1]) == list(self._encode_segment(overlap))
                if not is_one_token:  # To this tokenizer, it is ordinary text or part of a longer token.
                    return self._encode(text)
                tokens.pop()
            tokens += segment
            if not control_token:
                return tokens
            start, overlap = cut, control_token

    def _encode_segment(self, text: str) -> Sequence[int]:
        key = salted_digest(text)
        with self._lock:
            if key in self._segments:
                self._segments.move_to_end(key)
                return self._segments[key]
        tokens = tuple(self._interned_ids.setdefault(token, token) for token in self._encode(text))
        with self._lock:
            if key not in self._segments:
                self._segments[key] = tokens
                self._size_tokens += len(tokens) + _ENTRY_OVERHEAD_TOKENS
            while self._size_tokens > MAX_TOKENS:
                _, evicted = self._segments.popitem(last=False)
                self._size_tokens -= len(evicted) + _ENTRY_OVERHEAD_TOKENS
        return tokens
