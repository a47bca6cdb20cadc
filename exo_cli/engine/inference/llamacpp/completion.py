"""Present the requests that make up one completion as a single stream.

The server cannot change a request while it runs, but a request that ends or is cancelled leaves its KV cache in its
slot. So one loop sends the prompt and the output so far again whenever:

- the prefill reaches a position at which the slot is saved, ends a chunk, or pauses for another client;
- the output has used the KV cache that was reserved for it;
- a token changes the presence and frequency penalties, which llama.cpp would also apply to the prompt's tokens;
- a token breaks a grammar that the server does not enforce;
- a token lacks the requested logprobs, which most builds omit when they verify a draft;
- a token keeps repeating or the output is empty, which are the server's only signs of NaN logits.
"""

import codecs
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from exo_cli.engine.core.chunks import GeneratedToken
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.health_check import INVALID_OUTPUT
from exo_cli.engine.inference.llamacpp.backend import (
    PENALTIES,
    Backend,
    Chunk,
    ChunkCallback,
    Payload,
    check_logprob,
    count_step_tokens,
    derive_seed,
    parse_token_id,
)
from exo_cli.engine.inference.llamacpp.guidance import Guide
from exo_cli.engine.inference.llamacpp.prefill_gate import Prefill, PrefillGate
from exo_cli.engine.inference.llamacpp.slots import SlotLease
from exo_cli.engine.inference.prefixes import MIN_PREFIX_TOKENS

_DRAFT_COUNTS = ("draft_n", "draft_n_accepted")
_UNDRAFTED_TOKENS = 2
"""The server has no switch for drafts per request, but leaves no room for one in a request for this many tokens."""
_SUSPECT_REPEATS = 32


class Completion:
    """Runs one payload. The callback gets cumulative token counts, and progress only before the first output."""

    def __init__(
        self,
        backend: Backend,
        lease: SlotLease,
        gate: PrefillGate,
        prefill: Prefill,
        payload: Payload,
        on_chunk: ChunkCallback,
    ) -> None:
        """Raises EngineError if the payload's grammar or one of its images is rejected."""
        self._backend = backend
        self._lease = lease
        self._on_chunk = on_chunk
        self._gate = gate
        self._prefill = prefill
        self._payload = {name: value for name, value in payload.items() if name not in PENALTIES}
        self._penalties = [payload[name] for name in PENALTIES if name in payload]
        self._guide: Guide | None = None
        self._may_lose_logprobs = "n_probs" in payload and backend.settings.speculates
        self._avoids_drafts = False

        # A `Guide` enforces the grammar here if the server has no grammars, or would have to start one midway.
        may_resend = self._penalties or self._may_lose_logprobs
        may_start_midway = may_resend or "grammar_prefix" in payload
        if "grammar" in payload and (may_start_midway or not backend.enforces_grammars):
            grammar = self._payload.pop("grammar")
            prefix = self._payload.pop("grammar_prefix", "")
            self._guide = Guide(backend.vocabulary, grammar, prefix)

        # The prompt, to which the output is appended.
        self._tokens = list(self._payload.pop("prompt_tokens", None) or backend.tokenize(payload))
        self._prompt_length = len(self._tokens)
        self._room = backend.settings.context_tokens - self._prompt_length
        self._max_tokens = self._room if payload["n_predict"] < 0 else min(self._room, payload["n_predict"])

        # The progress of the output and of the requests.
        self._token_counts = Counter[int]()
        self._draft_counts = Counter[str]()  # Of the finished requests.
        self._stream_draft_counts = Counter[str]()  # Of the current request.
        self._n_tokens = self._n_tokens_before_stream = 0  # Output tokens: in all, and before the current request.
        self._n_repeats = 0  # The length of the run of equal tokens that ends the output.
        self._n_requests = self._request_max_tokens = 0
        self._n_empty_requests = 0  # Consecutive requests that hit their limit without any output.
        self._sent_length = 0  # The length of the latest request's prompt.
        self._single_token_prompt_length = 0  # Set by `_build_request` if it asks for one token, and otherwise 0.
        self._chunk_end = 0  # Where the latest partial prefill ended.
        self._has_output = self._is_finished = False
        self._must_pause = self._must_resample = self._must_verify_logits = False

    def run(self, generated: Sequence[GeneratedToken] = ()) -> None:
        """Send requests until the completion ends, continuing after any tokens already `generated`."""
        if self._room <= 0:
            self._on_chunk({"error": {"type": "exceed_context_size_error", "n_prompt_tokens": self._prompt_length}})
            return
        for token in generated:
            self._record_text(token.token_id, token.text, token.n_tokens)
        while not self._is_finished:
            if self._must_pause:
                self._must_pause = False
                self._gate.pause(self._prefill)
                self._is_finished = self._on_chunk({})  # An empty chunk lets the callback notice a cancellation.
            elif self._n_tokens >= self._max_tokens:
                self._finish("length", self._n_tokens)
            elif self._must_resample:
                self._resample_character()
            elif self._reserve():
                self._stream()
            if self._must_verify_logits:
                self._verify_logits()

    def _verify_logits(self) -> None:
        """Sample one more token with its logprob, and raise EngineError if that is not finite."""
        self._must_verify_logits = False
        self._request_max_tokens = 1
        request = self._build_request() | {"n_probs": 1}
        request.pop("grammar", None)
        for entry in self._backend.sample_token(request).get("completion_probabilities", ()):
            # After a repeated token, the text that was already sent is invalid too.
            check_logprob(entry, INVALID_OUTPUT if self._n_repeats > 1 else "generation_failed")

    def _reserve(self) -> bool:
        """Set the next request's token limit, and wait until the KV cache has room for it. False means cancelled."""
        context_tokens = self._backend.settings.context_tokens
        remaining = self._max_tokens - self._n_tokens
        # Output is reserved in fixed steps, but all at once under a server grammar, which cannot restart midway.
        step_tokens = remaining if "grammar" in self._payload else count_step_tokens(context_tokens)
        self._request_max_tokens = min(remaining, self._count_request_tokens(step_tokens))

        # Reserve the rest of the current step, or more if the request goes beyond it.
        left_in_step = min(remaining, step_tokens - self._n_tokens % step_tokens)
        reserved_length = len(self._tokens) + max(self._request_max_tokens, left_in_step)
        if not self._lease.reserve(self._tokens, min(context_tokens, reserved_length)):
            self._is_finished = True
            self._on_chunk({})
        return not self._is_finished

    def _count_request_tokens(self, step_tokens: int) -> int:
        """Return how many tokens the next request should ask for."""
        if self._penalties:  # The penalties change with each token.
            n_tokens = 1
        elif self._avoids_drafts:
            n_tokens = _UNDRAFTED_TOKENS
        else:
            n_tokens = step_tokens
        # The server withholds an incomplete character, so a request that got no further must ask for more.
        return n_tokens * (1 + self._n_empty_requests)

    def _stream(self) -> None:
        """Send one request: a prefill up to the next stop or chunk end, if any remains, or else one that generates.

        A stop is a prompt position at which the slot may be saved. Nothing is sent if the prefill must pause first.
        """
        self._gate.enter(self._prefill)
        stop = self._lease.find_stop()
        chunk_end = self._find_chunk_end()
        if self._must_pause:  # `_find_chunk_end` sets this when the prefill's time slice is over.
            return
        prefill_ends = [position for position in (stop, chunk_end) if position]
        if not prefill_ends:
            self._generate()
            return
        end = min(prefill_ends)
        self._prefill_to(end)
        was_interrupted = self._is_finished or self._must_pause
        if end == stop and not was_interrupted:
            self._lease.reach_stop(end)

    def _generate(self) -> None:
        self._n_tokens_before_stream = self._n_tokens
        self._backend.stream(self._build_request(), self._forward_chunk)
        self._draft_counts += self._stream_draft_counts
        self._stream_draft_counts.clear()
        if not self._must_pause:
            self._n_requests += 1

    def _find_chunk_end(self) -> int | None:
        """Return where the prompt's next chunk ends, or None to send all the rest. The gate may set `_must_pause`."""
        if not self._prefill.is_chunked or self._prefill.is_done:
            return None
        position = max(self._lease.claim.position, self._chunk_end)
        self._must_pause = self._gate.record_progress(self._prefill, position, len(self._tokens))
        end = position + self._gate.count_chunk_tokens(self._prefill)
        return end if end < len(self._tokens) else None

    def _prefill_to(self, end: int) -> None:
        """Have the server prefill the first `end` tokens, and discard the one token that it generates."""
        self._sent_length = end
        prompt = self._backend.spell_prompt(self._payload, self._tokens[:end])
        request = {"prompt": prompt, "n_predict": 1, "temperature": 0, "stream": True, "return_progress": True}
        images = {"images": self._payload.get("images")}
        self._backend.stream(request | images | self._lease.request_fields, self._forward_progress)
        self._chunk_end = end

    def _build_request(self) -> Payload:
        """Return the request that continues the output so far, with penalties as logit biases and a fresh seed."""
        request = self._payload | self._lease.request_fields | {"n_predict": self._request_max_tokens}
        self._sent_length = len(self._tokens)
        request["prompt"] = self._tokens.copy()
        if self._payload.get("images"):  # `_tokens` has only placeholders for them.
            request["prompt"] = [*self._payload["prompt"], *self._tokens[self._prompt_length :]]
        if self._penalties:
            request["logit_bias"] = self._compute_penalized_biases()

        is_follow_up = self._n_requests > 0
        if self._penalties and self._guide is None:  # Seed by position, so that a migration keeps the same seeds.
            request["seed"] = derive_seed(request["seed"], self._n_tokens)
        elif is_follow_up:
            request["seed"] = derive_seed(request["seed"], self._n_requests)

        # A request for one token leaves exactly its prompt in the slot. Build 9222 aborts if a recurrent slot is then
        # sent the same prompt, so bypass the cache in that case.
        if is_follow_up:
            repeats_slot_content = self._single_token_prompt_length == len(self._tokens)
            request["cache_prompt"] = not (repeats_slot_content and self._backend.aborts_on_repeat)
        self._single_token_prompt_length = len(self._tokens) if self._request_max_tokens == 1 else 0
        return request

    def _compute_penalized_biases(self) -> list[tuple[int, float]]:
        presence, frequency = self._penalties
        biases = dict(self._payload["logit_bias"])
        for token, count in self._token_counts.items():
            biases[token] = biases.get(token, 0.0) - presence - frequency * count
        return list(biases.items())

    def _forward_progress(self, chunk: Chunk) -> bool:
        """Pass on an error, or prefill progress relative to the whole prompt. Return True to stop the stream."""
        if "error" in chunk:
            self._on_chunk(chunk)
            self._is_finished = True
        elif (progress := chunk.get("prompt_progress")) is not None:
            processed = int(progress["processed"])
            self._lease.record_progress(int(progress["cache"]), processed)
            # The server's total counts only what was sent: add the rest of the prompt, and subtract earlier output.
            n_unsent = len(self._tokens) - self._sent_length
            prompt_tokens = int(progress["total"]) + n_unsent - self._n_tokens
            report = {"total": prompt_tokens, "cache": self._lease.cached_tokens, "processed": processed}
            self._is_finished = self._on_chunk({} if self._has_output else {"prompt_progress": report})
            if self._prefill.is_chunked and processed < self._chunk_end - MIN_PREFIX_TOKENS:
                # The server has lost the earlier chunks, and might do so every time. Stop chunking and pausing.
                self._prefill.is_chunked = self._prefill.may_pause = False
            if not self._prefill.is_chunked:  # A chunked prefill reports to the gate between its requests instead.
                self._must_pause = self._gate.record_progress(self._prefill, processed, self._sent_length)
        return self._is_finished or self._must_pause

    def _forward_chunk(self, chunk: Chunk) -> bool:
        """Record a generated chunk and pass it on, unless it must be sampled again. Return True to stop the stream."""
        if "error" in chunk or "prompt_progress" in chunk:
            return self._forward_progress(chunk)
        self._has_output = self._prefill.is_done = True
        self._lease.claim.sent_tokens = self._sent_length
        [choice] = chunk["choices"]
        timings = chunk["timings"]
        self._stream_draft_counts = Counter({name: timings.get(name, 0) for name in _DRAFT_COUNTS})
        n_new_tokens = self._n_tokens_before_stream + timings["predicted_n"] - self._n_tokens
        if choice["finish_reason"] is not None:
            self._end_stream(choice["finish_reason"], n_new_tokens)
            return True

        token = parse_token_id(chunk)
        text = choice["text"]
        logprobs = (choice.get("logprobs") or {}).get("content", ())
        if self._may_lose_logprobs and not logprobs:  # It was a draft token, so sample it again without drafts.
            self._must_resample = self._avoids_drafts = True
            return True
        # Only a multi-token character counts as several tokens, though some builds count a whole draft at its first.
        if n_new_tokens <= 1 or self._is_spelled_by(token, text):
            n_new_tokens = 1
        if self._guide is not None and not self._guide.accept(token, text, n_new_tokens):
            self._must_resample = True
            if self._guide.ends_at(token):
                self._finish("stop", self._n_tokens + 1)
            return True
        self._record_text(token, text, n_new_tokens)
        self._emit(text, token, logprobs)
        return self._is_finished or self._stop_if_repeating()

    def _is_spelled_by(self, token: int, text: str) -> bool:
        """Whether `token` alone spells `text`. Of a multi-token character, the server reports only the last token."""
        return text.isascii() or self._backend.client.token_bytes([token]) == [text.encode()]

    def _stop_if_repeating(self) -> bool:
        """Return True to stop the stream and check for NaN logits, if a token keeps repeating and a resume is safe."""
        can_continue = "grammar" not in self._payload and not self._backend.aborts_on_repeat
        self._must_verify_logits = self._n_repeats == _SUSPECT_REPEATS and can_continue
        return self._must_verify_logits

    def _end_stream(self, reason: str, n_withheld: int) -> None:
        """Handle the end of a request: resample, leave the next request to `run`, or finish the completion.

        The request's last `n_withheld` tokens came without text. Raises EngineError if the grammar is left incomplete.
        """
        if self._guide is not None and n_withheld:  # They are part of a character, or another EOS token.
            self._must_resample = True
            return
        n_tokens = self._n_tokens + n_withheld
        hit_request_limit = reason == "length" and n_tokens - self._n_tokens_before_stream >= self._request_max_tokens
        if hit_request_limit and n_tokens < self._max_tokens:  # The completion continues with another request.
            has_progressed = self._n_tokens != self._n_tokens_before_stream
            self._n_empty_requests = 0 if has_progressed else self._n_empty_requests + 1
            return
        if self._guide is not None and reason != "length":  # `_emit` would have finished a complete grammar.
            raise EngineError("cannot enforce the JSON schema: the model ended its response early")
        self._is_finished = True
        self._must_verify_logits = self._should_verify_output(reason)
        self._send({"finish_reason": reason}, n_tokens)

    def _should_verify_output(self, reason: str) -> bool:
        """Whether to check for NaN logits, because the finished output is empty or is one token throughout."""
        has_varied_tokens = self._n_repeats != self._n_tokens
        is_too_short_to_tell = reason == "length" and self._n_tokens <= 1
        if has_varied_tokens or is_too_short_to_tell:
            return False
        # After an empty output, the check would repeat the prompt, on which some builds abort.
        return self._n_tokens > 0 or not self._backend.aborts_on_repeat

    def _resample_character(self) -> None:
        """Sample one token per request, under any grammar's mask, until the tokens form a whole UTF-8 character.

        A stream can only start at a character boundary. Raises EngineError if the grammar allows no token.
        """
        guide = self._guide
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        text = ""
        self._must_resample = False
        self._n_empty_requests = 0
        while self._n_tokens < self._max_tokens and self._reserve():
            request = self._build_request()
            if guide is not None:
                request["logit_bias"] = guide.mask_biases(request)
            response = self._backend.sample_token(request)
            self._n_requests += 1
            if "error" in response:
                self._forward_progress(response)
                return
            self._lease.claim.sent_tokens = self._sent_length
            token = response["tokens"][0]
            if guide is None:
                is_eos = response["stop_type"] == "eos"
            else:  # Under the mask, the grammar rejects a token only if that is EOS, or if no token is allowed.
                is_eos = not guide.accept(token, text="", n_tokens=1)
                if is_eos and not guide.is_accepting:
                    raise EngineError("cannot enforce the JSON schema: the model can produce no allowed token")
            if is_eos:
                self._finish("stop", self._n_tokens + 1)
                return
            self._record_text(token, text="", n_tokens=1)
            text += decoder.decode(self._backend.client.token_bytes([token])[0])
            incomplete_bytes, _ = decoder.getstate()
            if not incomplete_bytes:
                entries = response.get("completion_probabilities", ())
                self._emit(text, token, [entry | {"bytes": list(text.encode())} for entry in entries])
                return

    def _record_text(self, token: int, text: str, n_tokens: int) -> None:
        """Append to the output the `n_tokens` that spell `text` and end in `token`."""
        is_repeat = self._tokens[-1:] == [token]
        self._n_repeats = self._n_repeats + 1 if is_repeat else 1
        if n_tokens == 1:
            self._tokens.append(token)
        else:
            self._tokens += self._backend.client.tokenize(self._backend.metadata.spell_continuation(text))
        self._token_counts[token] += 1
        self._n_tokens += n_tokens

    def _emit(self, text: str, token: int, logprobs: Sequence[Mapping[str, Any]]) -> None:
        self._is_finished = self._send({"text": text, "logprobs": {"content": logprobs}}, self._n_tokens, token)
        if not self._is_finished and self._guide is not None and self._guide.is_finished:
            self._finish("stop", self._n_tokens + 1)

    def _finish(self, reason: str, n_tokens: int) -> None:
        """End the completion and send its finish reason. For a stop, `n_tokens` includes an EOS token."""
        self._is_finished = True
        if reason != "length":
            # An empty chunk stands in for EOS, so that the callback does not take a final special token for EOS.
            should_stop = self._send({}, self._n_tokens)
            if should_stop:
                return
        self._send({"finish_reason": reason}, n_tokens)

    def _send(self, choice: Mapping[str, object], n_tokens: int, token: int = -1) -> bool:
        """Pass `choice` to the callback as a chunk with cumulative counts. Return True if the callback says to stop."""
        counts = {name: self._draft_counts[name] + self._stream_draft_counts[name] for name in _DRAFT_COUNTS}
        choices = [{"text": "", "finish_reason": None, **choice}]
        return self._on_chunk({"choices": choices, "timings": {"predicted_n": n_tokens, **counts}, "tokens": [token]})
