"""Enforce an llguidance grammar by rejection sampling. The server has no llguidance, and cannot start one midway.

The server generates freely while each token is checked here. At the first invalid one, the stream is cancelled, that
position is sampled again with the grammar's mask as logit biases, and generation continues from the KV cache. llama.cpp
applies its own grammars in the same order. Its GBNF would need no restarts, but cannot express all schemas.
"""

import re
import threading
from collections.abc import Mapping, Sequence
from typing import Any

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.llamacpp.client import ServerClient
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata
from exo_cli.engine.inference.text.structured_output import TokenChecker, TokenCheckerFactory

_BOOST = 1000.0
"""Outweighs any logit and bias, and leaves float32 four decimals."""
_END_OF_TURN = re.compile(rb"<\|.+\|>")
"""llama.cpp may end a response at such a token, whatever its type in the file."""


class Vocabulary:
    """The bytes of a server's tokens. They are fetched for the first grammar."""

    def __init__(self, client: ServerClient, metadata: TokenizerMetadata) -> None:
        self._client = client
        self.metadata = metadata
        self._lock = threading.Lock()
        self._factory: TokenCheckerFactory | None = None
        self.pieces: Sequence[bytes] = ()
        self.special_ids = frozenset[int]()

    def create_checker(self, grammar: str) -> TokenChecker:
        """Compile a Lark grammar, fetching the vocabulary on the first call. Raises EngineError if it is rejected."""
        with self._lock:
            if self._factory is None:
                self.pieces = self._client.token_bytes(range(self.metadata.vocab_size))
                end_ids = (token for token, piece in enumerate(self.pieces) if _END_OF_TURN.fullmatch(piece))
                self.special_ids = frozenset((*self.metadata.special_token_ids.values(), *end_ids))
                self._factory = TokenCheckerFactory(self.pieces, self.special_ids)
        return self._factory.create(grammar)


class Guide:
    """Tracks one grammar through a completion."""

    def __init__(self, vocabulary: Vocabulary, grammar: str, prefix: str) -> None:
        """`prefix` is the grammar's text that the prompt already has. Raises EngineError if either is rejected."""
        self._vocabulary = vocabulary
        self._checker = vocabulary.create_checker(grammar)
        if prefix and not self._checker.accept_text(prefix):
            raise EngineError("cannot enforce the JSON schema: the vocabulary cannot spell the start of the call")

    @property
    def is_accepting(self) -> bool:
        return self._checker.is_accepting

    @property
    def is_finished(self) -> bool:
        return self._checker.is_finished

    def accept(self, token: int, text: str, n_tokens: int) -> bool:
        """Advance by one token, or by the text of several. Return False if the grammar forbids that."""
        if n_tokens == 1:
            return self._checker.accept_token(token)
        return "\N{REPLACEMENT CHARACTER}" not in text and self._checker.accept_text(text)

    def ends_at(self, token: int) -> bool:
        """Whether a rejected token is the end of a complete response."""
        return token in self._vocabulary.special_ids and self._checker.is_accepting

    def mask_biases(self, request: Mapping[str, Any]) -> list[tuple[int, float | bool]]:
        """Return the request's `logit_bias` list, changed so that only tokens that the grammar allows are sampled."""
        mask = self._checker.compute_mask()
        biases = dict(request["logit_bias"])
        if self._checker.is_accepting:  # The response may end here.
            for token in self._vocabulary.metadata.eos_token_ids:
                mask[token] = 1
        is_mostly_banned = 2 * mask.count(0) > len(mask)
        can_boost = is_mostly_banned and request["repeat_penalty"] == 1  # Any other penalty would scale the boost.
        if can_boost:  # Boosting the few allowed tokens gives a shorter list than banning the rest.
            return [(token, biases.get(token, 0.0) + _BOOST) for token, is_allowed in enumerate(mask) if is_allowed]
        bans = {token: False for token, is_allowed in enumerate(mask) if not is_allowed}  # A bias of False bans.
        return list((biases | bans).items())
