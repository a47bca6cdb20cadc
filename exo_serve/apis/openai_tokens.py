"""Recover the text of token IDs from OpenAI's tokenizer, which LangChain sends to any embedding model by default."""

import logging
import math
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

import trio

if TYPE_CHECKING:
    from tiktoken import Encoding

_DOWNLOAD_TIMEOUT_SECONDS, _RETRY_SECONDS = 30.0, 300.0
_EDGE_TOKENS, _MIN_CUT_TOKENS = 4, 64
_LOG = logging.getLogger(__name__)


class _Vocabulary:
    """cl100k_base, which tiktoken downloads once and keeps on disk. After a failure, requests do not wait for it."""

    def __init__(self) -> None:
        self._encoding: Encoding | None = None
        self._retry_at = -math.inf

    async def load(self) -> "Encoding | None":
        if self._encoding is None and time.monotonic() >= self._retry_at:
            try:
                with trio.fail_after(_DOWNLOAD_TIMEOUT_SECONDS):
                    self._encoding = await trio.to_thread.run_sync(_get_encoding, abandon_on_cancel=True)
            except (OSError, ValueError, trio.TooSlowError) as error:
                self._retry_at = time.monotonic() + _RETRY_SECONDS
                _LOG.warning(
                    "warning: cannot download cl100k_base, so its token IDs are refused: %s", type(error).__name__
                )
        return self._encoding


_vocabulary = _Vocabulary()


async def decode_openai_tokens(inputs: Sequence[list[int]]) -> list[str | None]:
    """Return the text that encodes to each input, or None if there is none or the vocabulary is unavailable."""
    if (encoding := await _vocabulary.load()) is None:
        return [None] * len(inputs)
    return await trio.to_thread.run_sync(lambda: [_decode(encoding, token_ids) for token_ids in inputs])


def _get_encoding() -> "Encoding":
    import tiktoken

    return tiktoken.get_encoding("cl100k_base")


def _decode(encoding: "Encoding", token_ids: list[int]) -> str | None:
    """Decode and check by encoding again. A long input may be a slice of a document, cut inside a word or character."""
    try:
        text = encoding.decode(token_ids, errors="ignore")
        encoded = encoding.encode_ordinary(text)
    except (KeyError, ValueError):
        return None
    if len(token_ids) < _MIN_CUT_TOKENS:
        return text if encoded == token_ids else None
    interior = token_ids[_EDGE_TOKENS:-_EDGE_TOKENS]
    return (
        text if any(encoded[start : start + len(interior)] == interior for start in range(2 * _EDGE_TOKENS)) else None
    )
