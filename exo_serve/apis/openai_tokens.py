"""Recover the text of token IDs from OpenAI's tokenizer, which LangChain sends to any embedding model by default."""

import logging
import math
import os
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from exo_cli.api import JsonObject
from exo_serve.validation import drop_none

if TYPE_CHECKING:
    from tiktoken import Encoding

_DOWNLOAD_TIMEOUT_SECONDS, _RETRY_SECONDS = 30.0, 300.0
_EDGE_TOKENS, _MIN_SLICE_TOKENS = 4, 64
_OFFLINE_VARIABLES, _TRUE_VALUES = ("EXO_OFFLINE", "HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"), ("1", "true", "yes", "on")
_CACHE_FILE = "9b5ad71b2ce5302211f9c61530b329a4922fc6a4"
"""The SHA-1 of the vocabulary's URL."""
_LOG = logging.getLogger(__name__)


class _UnavailableError(Exception):
    """Says why the vocabulary is unavailable."""


class _Vocabulary:
    """Loads cl100k_base, which tiktoken downloads once. After a failed download, loads fail fast until a retry."""

    def __init__(self) -> None:
        self._encoding: Encoding | None = None
        self._retry_at = -math.inf
        self._failure = ""

    async def load(self) -> Encoding:
        """Return the vocabulary. Raises _UnavailableError if it is not on disk, and cannot or may not be downloaded."""
        if self._encoding is not None:
            return self._encoding
        offline_variable = _find_offline_variable()
        if offline_variable and not _is_cached():
            raise _UnavailableError(f"it is not in tiktoken's cache, and {offline_variable} forbids downloading it")
        if time.monotonic() >= self._retry_at:
            try:
                with trio.fail_after(_DOWNLOAD_TIMEOUT_SECONDS):
                    self._encoding = await trio.to_thread.run_sync(_get_encoding, abandon_on_cancel=True)
            except (OSError, ValueError, trio.TooSlowError) as error:
                self._retry_at = time.monotonic() + _RETRY_SECONDS
                self._failure = type(error).__name__  # The error's message may have a proxy's credentials.
                _LOG.warning("warning: cannot download cl100k_base, so its token IDs are refused: %s", self._failure)
        if self._encoding is None:
            raise _UnavailableError(f"its download failed with {self._failure}")
        return self._encoding


_vocabulary = _Vocabulary()


async def decode_openai_tokens(inputs: Sequence[list[int]]) -> list[JsonObject]:
    """Build the node's embedding inputs from token IDs that may come from OpenAI's cl100k_base.

    Each input has its `token_ids`, plus `text` if they decode, or `decode_error` if the vocabulary is unavailable.
    """
    try:
        encoding = await _vocabulary.load()
    except _UnavailableError as error:
        return [{"token_ids": ids, "decode_error": str(error)} for ids in inputs]
    return await trio.to_thread.run_sync(
        lambda: [drop_none(token_ids=ids, text=_decode_if_round_trips(encoding, ids)) for ids in inputs]
    )


def _find_offline_variable() -> str | None:
    for name in _OFFLINE_VARIABLES:
        if os.environ.get(name, "").strip().lower() in _TRUE_VALUES:
            return name
    return None


def _is_cached() -> bool:
    """Whether the vocabulary is in tiktoken's cache. tiktoken has no offline mode in which to try loading it."""
    default = os.environ.get("DATA_GYM_CACHE_DIR", Path(tempfile.gettempdir(), "data-gym-cache"))
    directory = os.environ.get("TIKTOKEN_CACHE_DIR", default)
    return bool(directory) and os.access(Path(directory, _CACHE_FILE), os.R_OK)


def _get_encoding() -> Encoding:
    import tiktoken

    return tiktoken.get_encoding("cl100k_base")


def _decode_if_round_trips(encoding: Encoding, token_ids: list[int]) -> str | None:
    """Return the text of the token IDs, or None if encoding that text does not give the same IDs.

    A long input may be a slice of a document, cut inside a word or character, so its edge tokens need not match.
    """
    try:
        text = encoding.decode(token_ids, errors="ignore")
        reencoded = encoding.encode_ordinary(text)
    except KeyError, ValueError:
        return None
    if len(token_ids) < _MIN_SLICE_TOKENS:
        return text if reencoded == token_ids else None
    # The tokens next to a cut may encode differently, so look only for the interior, near its original position.
    interior = token_ids[_EDGE_TOKENS:-_EDGE_TOKENS]
    for start in range(2 * _EDGE_TOKENS):
        if reencoded[start : start + len(interior)] == interior:
            return text
    return None
