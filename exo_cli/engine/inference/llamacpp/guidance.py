"""Enforce an llguidance grammar by rejection sampling, where the server has no llguidance or the grammar starts midway.

The server generates freely while each token is checked here. At the first invalid one, the stream is cancelled, that
position is sampled again with the grammar's mask as logit biases, and generation continues from the KV cache. llama.cpp
applies its own grammars in the same order. Its GBNF would need no restarts, but cannot express all schemas.
"""

import codecs
import re
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.llamacpp.backend import (
    Chunk,
    ChunkCallback,
    CompletionHandler,
    Payload,
    as_single_prompt,
    derive_seed,
    parse_token_id,
)
from exo_cli.engine.inference.llamacpp.client import ServerClient
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata
from exo_cli.engine.inference.text.structured_output import TokenChecker, TokenCheckerFactory

_BOOST = 1000.0
"""Outweighs any logit and bias, and leaves float32 four decimals."""
_END_OF_TURN = re.compile(rb"<\|.+\|>")
"""llama.cpp may end a response at such a token, whatever its type in the file."""
_DRAFT_COUNTS = ("draft_n", "draft_n_accepted")


class Vocabulary:
    """The bytes of a server's tokens. They are fetched for the first grammar."""

    def __init__(self, client: ServerClient, metadata: TokenizerMetadata) -> None:
        self._client, self.metadata = client, metadata
        self._lock = threading.Lock()
        self._factory: TokenCheckerFactory | None = None
        self.pieces: Sequence[bytes] = ()
        self.special_ids = frozenset[int]()

    def create_checker(self, grammar: str) -> TokenChecker:
        """Compile a Lark grammar. Raises EngineError if it is rejected."""
        with self._lock:
            if self._factory is None:
                self.pieces = self._client.token_bytes(range(self.metadata.vocab_size))
                barred = (token for token, piece in enumerate(self.pieces) if _END_OF_TURN.fullmatch(piece))
                self.special_ids = frozenset((*self.metadata.special_token_ids.values(), *barred))
                self._factory = TokenCheckerFactory(self.pieces, self.special_ids)
        return self._factory.create(grammar)


class GuidedCompletion:
    """Presents the requests of one constrained completion as a single stream."""

    def __init__(
        self,
        stream: CompletionHandler,
        sample_token: Callable[[Payload], Chunk],
        vocabulary: Vocabulary,
        payload: Payload,
        on_chunk: ChunkCallback,
    ) -> None:
        """`payload` needs a `grammar` and a positive `n_predict`."""
        self._stream, self._sample_token, self._vocabulary, self._on_chunk = stream, sample_token, vocabulary, on_chunk
        self._payload = {name: value for name, value in payload.items() if not name.startswith("grammar")}
        self._checker = vocabulary.create_checker(payload["grammar"])
        if (prefix := payload.get("grammar_prefix")) and not self._checker.accept_text(prefix):
            raise EngineError("cannot enforce the JSON schema: the vocabulary cannot spell the start of the call")
        self._output: list[int | str] = []
        self._n_requests = self._n_tokens = self._n_tokens_before_stream = 0
        self._draft_counts, self._stream_draft_counts = Counter[str](), Counter[str]()
        self._is_finished = False

    def run(self) -> None:
        """Generate until the grammar, the token limit or the callback ends the completion."""
        while not self._is_finished:
            self._n_tokens_before_stream = self._n_tokens
            self._stream(self._build_payload(), self._check_chunk)
            self._draft_counts += self._stream_draft_counts
            self._stream_draft_counts.clear()
            if not self._is_finished:
                self._resample_character()

    def _build_payload(self) -> Payload:
        payload = self._payload | {
            "prompt": as_single_prompt([*self._payload["prompt"], *self._output]),
            "n_predict": self._payload["n_predict"] - self._n_tokens,
        }
        if self._n_requests:
            payload |= {"seed": derive_seed(payload["seed"], self._n_requests), "cache_prompt": True}
        self._n_requests += 1
        return payload

    def _check_chunk(self, chunk: Chunk) -> bool:
        """Forward a valid chunk. Return True to stop the stream, which leaves a rejected position to be resampled."""
        if "choices" not in chunk:
            if "error" in chunk or self._n_requests == 1:
                self._is_finished = self._on_chunk(chunk) or "error" in chunk
            return self._is_finished
        [choice], timings = chunk["choices"], chunk["timings"]
        self._stream_draft_counts = Counter({name: timings.get(name, 0) for name in _DRAFT_COUNTS})
        n_tokens = self._n_tokens_before_stream + timings["predicted_n"] - self._n_tokens
        if choice["finish_reason"] is not None:  # The server withheld part of a character, or has more EOS tokens.
            if not n_tokens:
                raise EngineError("cannot enforce the JSON schema: the model ended its response early")
            return True
        token, text = parse_token_id(chunk), choice["text"]
        # The server reports only the last token of a character that has several.
        is_whole = n_tokens <= 1 or self._vocabulary.pieces[token] == text.encode()
        if is_whole and self._checker.accept_token(token):
            self._output.append(token)
        elif not is_whole and "\N{REPLACEMENT CHARACTER}" not in text and self._checker.accept_text(text):
            self._output += self._vocabulary.metadata.spell_continuation(text)
        else:
            if token in self._vocabulary.special_ids and self._checker.is_accepting:
                self._finish("stop", self._n_tokens + 1)
            return True
        self._n_tokens += 1 if is_whole else n_tokens
        self._emit(text, token, choice["logprobs"]["content"])
        return self._is_finished

    def _resample_character(self) -> None:
        """Sample allowed tokens until they end in a whole character, which a stream must start from."""
        decoder, text = codecs.getincrementaldecoder("utf-8")("replace"), ""
        while self._n_tokens < self._payload["n_predict"]:
            response = self._sample_token(self._build_payload() | {"logit_bias": self._mask_to_biases()})
            if "error" in response:
                self._is_finished = True
                self._on_chunk(response)
                return
            if not self._checker.accept_token(token := response["tokens"][0]):
                if not self._checker.is_accepting:
                    raise EngineError("cannot enforce the JSON schema: the model can produce no allowed token")
                self._finish("stop", self._n_tokens + 1)
                return
            self._output.append(token)
            self._n_tokens += 1
            text += decoder.decode(self._vocabulary.pieces[token])
            if not decoder.getstate()[0]:
                entries = response.get("completion_probabilities", ())
                self._emit(text, token, [entry | {"bytes": list(text.encode())} for entry in entries])
                return
        self._finish("length", self._n_tokens)

    def _mask_to_biases(self) -> list[tuple[int, float | bool]]:
        """Ban the disallowed tokens, or boost the allowed ones if those are fewer. A penalty would scale the boost."""
        mask, biases = self._checker.compute_mask(), dict(self._payload["logit_bias"])
        if self._checker.is_accepting:
            for token in self._vocabulary.metadata.eos_token_ids:
                mask[token] = 1
        if 2 * mask.count(0) > len(mask) and self._payload["repeat_penalty"] == 1:
            return [(token, biases.get(token, 0.0) + _BOOST) for token, is_allowed in enumerate(mask) if is_allowed]
        return list((biases | {token: False for token, is_allowed in enumerate(mask) if not is_allowed}).items())

    def _emit(self, text: str, token: int, logprobs: Sequence[Mapping[str, Any]]) -> None:
        self._is_finished = self._send({"text": text, "logprobs": {"content": logprobs}}, self._n_tokens, token)
        if self._is_finished:
            return
        if self._checker.is_finished:
            self._finish("stop", self._n_tokens + 1)
        elif self._n_tokens >= self._payload["n_predict"]:
            self._finish("length", self._n_tokens)

    def _finish(self, reason: str, n_tokens: int) -> None:
        """End the stream. An empty chunk stands in for EOS, so that a final special token is not taken for that."""
        self._is_finished = True
        if reason == "length" or not self._send({}, self._n_tokens):
            self._send({"finish_reason": reason}, n_tokens)

    def _send(self, choice: Mapping[str, object], n_tokens: int, token: int = -1) -> bool:
        counts = {name: self._draft_counts[name] + self._stream_draft_counts[name] for name in _DRAFT_COUNTS}
        choices = [{"text": "", "finish_reason": None, **choice}]
        timings = {"predicted_n": n_tokens, **counts}
        return self._on_chunk({"choices": choices, "timings": timings, "tokens": [token]})
