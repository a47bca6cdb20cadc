"""Keep accounts apart in a runner's caches, whose hits would tell one account what another has sent.

A request's `cache_salt` is part of every key. Prefix caches compare salted tokens. The caches of tokenized text, images
and grammars lie deep in the text code, so they read the salt from the context of the request that is being handled.
"""

import hashlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache, wraps
from typing import Any, TypeVar, cast

_Function = TypeVar("_Function", bound=Callable[..., object])
_current_salt = ContextVar("cache_salt", default="")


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


def salted_lru_cache(max_size: int) -> Callable[[_Function], _Function]:
    """Like `lru_cache`, with the current salt in each key."""

    def decorate(function: _Function) -> _Function:
        @lru_cache(max_size)
        def call_cached(_salt: str, *args: Any, **kwargs: Any) -> object:
            return function(*args, **kwargs)

        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> object:
            return call_cached(_current_salt.get(), *args, **kwargs)

        return cast("_Function", call)

    return decorate


def salt_tokens(tokens: list[int], salt: str) -> list[int]:
    """Return a prompt's key in the prefix caches, which shares no prefix with any key that has another salt.

    The key is a copy whose first token is replaced with a negative hash of that token and any salt.
    """
    if not salt or not tokens:
        return tokens.copy()
    digest = hashlib.sha256(f"{salt}\n{tokens[0]}".encode()).digest()
    return [-1 - int.from_bytes(digest[:7]), *tokens[1:]]
