"""Keep accounts apart in a runner's caches, whose hits would tell one account what another has sent.

A request's `cache_salt` is part of every key. Prefix caches compare salted tokens. The caches of tokenized text, images
and grammars lie deep in the text code, so they read the salt from the context of the request that is being handled.
"""

import hashlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache, wraps
from typing import Any, cast

_current_salt = ContextVar("cache_salt", default="")
_TOKEN_ID_LIMIT = 2**31


@contextmanager
def use_salt(salt: str) -> Iterator[None]:
    """Make `salted_digest` and `salted_lru_cache` use a request's salt, in this thread."""
    token = _current_salt.set(salt)
    try:
        yield
    finally:
        _current_salt.reset(token)


def salted_digest(text: str) -> bytes:
    """Return the SHA-256 of the current salt and a text."""
    return hashlib.sha256(f"{_current_salt.get()}\n{text}".encode(errors="surrogatepass")).digest()


def salted_lru_cache[Function: Callable[..., object]](max_size: int) -> Callable[[Function], Function]:
    """Like `lru_cache`, with the current salt in each key."""

    def decorate(function: Function) -> Function:
        @lru_cache(max_size)
        def call_cached(_salt: str, *args: Any, **kwargs: Any) -> object:
            return function(*args, **kwargs)

        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> object:
            return call_cached(_current_salt.get(), *args, **kwargs)

        return cast("Function", call)

    return decorate


def salt_tokens(tokens: list[int], salt: str, history_tag: int) -> list[int]:
    """Return a prompt's key in the prefix caches, which shares no prefix with a key that has another salt or tag.

    The key is a copy whose first token is replaced with a negative hash of that token and any salt. Any tag goes into
    that token's high bits, and so follows the sequence through every cache and transfer.
    """
    key = tokens.copy()
    if key and salt:
        digest = hashlib.sha256(f"{salt}\n{key[0]}".encode()).digest()
        key[0] = -1 - int.from_bytes(digest[:7])
    if key and history_tag:
        key[0] = history_tag * _TOKEN_ID_LIMIT + key[0] % _TOKEN_ID_LIMIT
    return key


def get_history_tag(key: list[int]) -> int:
    """Return the tag of a key from `salt_tokens`, or 0."""
    return max(key[0], 0) // _TOKEN_ID_LIMIT if key else 0
