"""Present the llama.cpp server requests that make up one completion as a single stream.

The server cannot change a request while it runs, but a request that ends or is cancelled leaves its KV cache in its
slot. So one loop sends the prompt and the output so far again whenever:

- the prefill reaches a stop, ends a chunk, or pauses for another client or for a copy of its slot;
- the output has used the KV cache that was reserved for it;
- a token changes the presence and frequency penalties, which llama.cpp would also apply to the prompt's tokens;
- the output has doubled, and with it the window of a presence penalty that the server applies;
- a token breaks the grammar;
- a token lacks the requested logprobs, which the server omits when it verifies a draft;
- a token keeps repeating or the output is empty, which are the server's only signs of NaN logits.
"""

import codecs
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from exo_cli.engine.core.chunks import GeneratedToken
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.cache_salt import salt_tokens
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
_MAX_TOKENS_WITHOUT_DRAFT = 2
"""The server has no switch for drafts per request, but leaves no room for one in a request for this many tokens."""
_SUSPECT_REPEATS = 32


class Completion:
    """Generates the output for one payload, through requests that all reuse the KV cache of one server slot.

    - The caller's `on_chunk` receives each stream message (a `Chunk`), and returns True to finish the completion.
      The caller gets cumulative token counts, and progress only before the first output.
    - The `lease` holds the slot. The `gate` pauses long prefills so that clients take turns, and `prefill` is the
      gate's record of this response. A *chunked prefill* sends a longer prefix of the prompt with each request.
    - A grammar is enforced here and not by the server: a token that breaks it is sampled again.
    """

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
        # If the server applies the presence penalty, this says how many of the prompt's last tokens are earlier output.
        self._n_penalized_prompt_tokens: int | None = payload.get("penalized_prompt_tokens")
        local_penalties = PENALTIES if self._n_penalized_prompt_tokens is None else ()
        self._penalties = [payload[name] for name in local_penalties if name in payload]
        self._drafts_may_lack_logprobs = "n_probs" in payload and backend.settings.speculates
        self._grammar: Guide | None = None
        if "grammar" in payload:
            self._grammar = Guide(backend.vocabulary, payload["grammar"], prefix=payload.get("grammar_prefix", ""))
        fields_handled_here = {
            *local_penalties,
            "penalized_prompt_tokens",
            "prompt_tokens",
            "cache_salt",
            "history_tag",
            "grammar",
            "grammar_prefix",
        }
        self._request_template = {name: value for name, value in payload.items() if name not in fields_handled_here}

        # `_tokens` starts as the salted prompt, and the output is appended to it. The lease sees the same list.
        prompt = payload.get("prompt_tokens") or backend.tokenize(payload)
        self._first_token = prompt[:1]  # The salt replaces it in `_tokens`.
        self._tokens = salt_tokens(prompt, payload.get("cache_salt", ""), payload.get("history_tag", 0))
        self._prompt_length = len(self._tokens)
        self._free_context_tokens = backend.settings.context_tokens - self._prompt_length
        self._max_tokens = self._free_context_tokens
        if payload["n_predict"] >= 0:
            self._max_tokens = min(self._max_tokens, payload["n_predict"])
        if self._max_tokens == 1:  # A single token cannot repeat, so only its logprob can show NaN logits.
            self._request_template.setdefault("n_probs", 1)

        # The output so far.
        self._has_output = self._is_finished = False
        self._n_output_tokens = self._n_tokens_from_request = 0
        self._n_equal_trailing_tokens = 0  # For example, 3 for the output [5, 7, 7, 7].
        self._token_counts = Counter[int]()
        self._finished_draft_counts = Counter[str]()  # The drafted and accepted tokens of all finished requests.
        self._request_draft_counts = Counter[str]()  # The same counts for the current request.

        # The requests so far.
        self._n_requests = self._request_max_tokens = 0
        self._n_empty_requests = 0  # Consecutive requests that hit their token limit without producing text.
        self._sent_prompt_length = 0  # The length of the latest request's prompt.
        self._previous_prefill_end = 0  # The length of the latest prefix that was sent only to be prefilled.

        # What a response can require of the next request.
        self._must_pause_prefill = False  # It is another client's turn.
        self._must_copy_slot = False  # Other requests wait for the prompt that has just been prefilled.
        self._must_resample = False  # The latest token was unusable.
        self._must_avoid_drafts = False  # A draft token lacked its logprobs.
        self._must_check_for_nan = False  # The output suggests NaN logits.

    def run(self, generated: Sequence[GeneratedToken] = ()) -> None:
        """Send requests until the completion ends, continuing after any tokens already `generated`.

        The methods that handle each response set the `_must_*` flags, which select this loop's next action.
        """
        if self._free_context_tokens <= 0:
            self._on_chunk({"error": {"type": "exceed_context_size_error", "n_prompt_tokens": self._prompt_length}})
            return
        for token in generated:
            self._append_output(token.token_id, token.text, token.n_tokens)
        while not self._is_finished:
            if self._must_pause_prefill:
                self._must_pause_prefill = False
                self._gate.pause(self._prefill)  # Blocks while other clients take their turn.
                self._is_finished = self._poll_cancellation()
            elif self._n_output_tokens >= self._max_tokens:
                self._is_finished = True
                self._send({"finish_reason": "length"}, self._n_output_tokens)
            elif self._must_resample:  # The latest token broke the grammar, or came without its logprobs or text.
                self._resample_character()
            else:
                was_cancelled = not self._reserve_next_request()
                if not was_cancelled:
                    self._send_next_request()
            if self._must_check_for_nan:
                self._check_for_nan()

    def prefill(self, end: int, chunk_tokens: int) -> int:
        """Instead of `run`, prefill the prompt's first `end` tokens. Return how many of them were not cached.

        A cancellation takes effect between two chunks, so that the slot's content is known and can be continued.
        """
        if not self._lease.reserve(self._tokens, end + 1):
            return 0
        claim = self._lease.claim
        start = claim.position
        while claim.position < end and not self._is_finished and not self._prefill.cancelled():
            with self._lease.open_request(min(claim.position + chunk_tokens, end)) as request:
                self._prefill_to(request.end, self._handle_progress_or_error)
        return claim.position - start

    def _poll_cancellation(self) -> bool:
        """Send the caller an empty chunk, so that it can notice a cancellation. Return True if it says to stop."""
        return self._on_chunk({})

    def _check_for_nan(self) -> None:
        """Sample one extra token with its logprob, and raise EngineError if the logprob shows NaN logits."""
        self._must_check_for_nan = False
        # NaN logits make the server repeat one token. If the client has already received such repeats, the code
        # INVALID_OUTPUT keeps the response from being resumed on another runner.
        ends_with_repeats = self._n_equal_trailing_tokens >= 2
        error_code = INVALID_OUTPUT if ends_with_repeats else "generation_failed"
        response = self._sample_token(self._build_request(max_tokens=1) | {"n_probs": 1})
        for entry in response.get("completion_probabilities", ()):
            check_logprob(entry, error_code)

    def _reserve_next_request(self) -> bool:
        """Set the next request's token limit, and wait until the KV cache has room for that request.

        If the client cancels during the wait, finish the completion and return False.
        """
        n_remaining = self._max_tokens - self._n_output_tokens
        block_tokens = count_step_tokens(self._backend.settings.context_tokens)  # The output is generated in blocks.
        self._request_max_tokens = min(n_remaining, self._choose_request_limit(block_tokens))
        was_cancelled = not self._lease.reserve(self._tokens, self._count_tokens_to_reserve(block_tokens))
        if was_cancelled:
            self._is_finished = True
            self._poll_cancellation()  # Calls `on_chunk`, so that the caller sets the finish reason "cancelled".
        return not was_cancelled

    def _count_tokens_to_reserve(self, block_tokens: int) -> int:
        """Return how much KV cache the next request reserves. Even a short request reserves up to a block's end."""
        n_left_in_block = block_tokens - self._n_output_tokens % block_tokens  # 58 after 70 tokens, in blocks of 64.
        n_wanted = max(self._request_max_tokens, n_left_in_block)
        n_remaining = self._max_tokens - self._n_output_tokens
        return min(self._backend.settings.context_tokens, len(self._tokens) + min(n_wanted, n_remaining))

    def _choose_request_limit(self, usual_limit: int) -> int:
        """Return how many tokens the next request should ask for."""
        if self._penalties:  # The penalties are sent as logit biases, which change after each token.
            limit = 1
        elif self._must_avoid_drafts:  # A request this short leaves the server no room for a speculative draft.
            limit = _MAX_TOKENS_WITHOUT_DRAFT
        else:
            limit = usual_limit
        if self._n_penalized_prompt_tokens is not None:  # The window slides, so widen it before it loses too much.
            limit = min(limit, max(1, self._n_penalized_prompt_tokens + self._n_output_tokens))
        # The server sends no text for an incomplete UTF-8 character, so a short request can come back empty.
        # Raise the limit after each consecutive empty request, until the whole character fits.
        return limit * (1 + self._n_empty_requests)

    def _send_next_request(self) -> None:
        """Send one request that prefills a part of the prompt or generates output, unless the prefill must pause."""
        self._gate.enter(self._prefill)  # Tell the gate that this client has work, and so needs turns.
        chunk_end = self._plan_prefill_chunk()
        if self._must_pause_prefill:  # `_plan_prefill_chunk` sets this when it is another client's turn.
            return
        with self._lease.open_request(chunk_end or len(self._tokens)) as request:
            if request.end < len(self._tokens):
                self._prefill_to(request.end, self._handle_progress_or_error)
            else:
                self._request_output(uses_cache=request.uses_cache)

    def _request_output(self, *, uses_cache: bool) -> None:
        """Run one streaming request that continues the output, and pass its chunks to the caller."""
        self._n_tokens_from_request = 0
        self._must_copy_slot = False
        request = self._build_request(self._request_max_tokens)
        if not uses_cache:
            request["cache_prompt"] = False
        self._backend.stream(request, self._handle_chunk)
        self._finished_draft_counts += self._request_draft_counts
        self._request_draft_counts.clear()
        # `_n_requests` sets the next request's seed. A request that was paused before its output is not counted,
        # so that pauses do not change the sampled text.
        if not self._must_pause_prefill and not self._must_copy_slot:
            self._n_requests += 1

    def _sample_token(self, request: Payload) -> Chunk:
        """Run a request for one token without streaming, after any prefill that the lease demands."""
        while True:
            with self._lease.open_request(len(self._tokens)) as allowed:
                if allowed.end < len(self._tokens):
                    self._prefill_to(allowed.end, self._record_progress)
                    continue
                if not allowed.uses_cache:
                    request["cache_prompt"] = False
                response = self._backend.sample_token(request)
                if "error" not in response:
                    self._lease.record_prefill(int(response["timings"]["cache_n"]))
                    self._lease.record_end(allowed.end)
                return response

    def _plan_prefill_chunk(self) -> int | None:
        """Return the position up to which the next request should prefill, or None to send the whole prompt.

        This also reports the progress to the gate, and sets `_must_pause_prefill` if the gate answers with a pause.
        """
        if not self._prefill.is_chunked or self._prefill.is_done:
            return None
        n_cached_in_slot = self._lease.claim.position
        start = max(n_cached_in_slot, self._previous_prefill_end)  # Move on even if the server reported less progress.
        self._must_pause_prefill = self._gate.record_progress(self._prefill, processed=start, total=len(self._tokens))
        chunk_tokens = self._gate.count_chunk_tokens(self._prefill)
        if chunk_tokens is None:
            self._prefill.is_chunked = False
            return None
        end = start + chunk_tokens
        return end if end < len(self._tokens) else None

    def _prefill_to(self, end: int, on_chunk: ChunkCallback) -> None:
        """Have the server prefill the first `end` tokens, and discard the one token that it generates."""
        self._sent_prompt_length = end
        prompt = self._backend.spell_prompt(self._request_template, self._first_token + self._tokens[1:end])
        request = {"prompt": prompt, "n_predict": 1, "temperature": 0, "stream": True, "return_progress": True}
        images = {"images": self._request_template.get("images")}
        was_interrupted = False

        def handle_chunk(chunk: Chunk) -> bool:
            nonlocal was_interrupted
            was_interrupted = on_chunk(chunk)
            return was_interrupted

        self._backend.stream(request | images | self._lease.request_fields, handle_chunk)
        if not was_interrupted:
            self._previous_prefill_end = end
            self._lease.record_end(end)

    def _build_request(self, max_tokens: int) -> Payload:
        """Return a request for up to `max_tokens` more output tokens, and remember the length of its prompt."""
        request = self._request_template | self._lease.request_fields | {"n_predict": max_tokens}
        self._sent_prompt_length = len(self._tokens)
        request["prompt"] = self._first_token + self._tokens[1:]
        if self._request_template.get("images"):  # `_tokens` has only placeholders for images, so use the original.
            request["prompt"] = [*self._request_template["prompt"], *self._tokens[self._prompt_length :]]
        if self._penalties:
            request["logit_bias"] = self._compute_penalized_biases()
        if self._n_penalized_prompt_tokens is not None:  # A wider window would penalize the prompt, and so EOS.
            request["repeat_last_n"] = self._n_penalized_prompt_tokens + self._n_output_tokens
        self._vary_seed(request)
        if self._n_requests > 0:  # The first request keeps the payload's value of `cache_prompt`.
            request["cache_prompt"] = True
        return request

    def _vary_seed(self, request: Payload) -> None:
        """Change the seed in `request`, so that it does not draw the same random numbers as an earlier request."""
        # Penalties need a new request for each token. A grammar may need several requests for the same token.
        has_one_request_per_token = bool(self._penalties) and self._grammar is None
        if has_one_request_per_token:
            # Use the output's length, because the request count restarts at 0 when an interrupted response resumes.
            request["seed"] = derive_seed(request["seed"], self._n_output_tokens)
        elif self._n_requests > 0:  # The first request keeps the payload's seed.
            request["seed"] = derive_seed(request["seed"], self._n_requests)

    def _compute_penalized_biases(self) -> list[tuple[int, float]]:
        presence, frequency = self._penalties
        biases = dict(self._request_template["logit_bias"])
        for token, count in self._token_counts.items():
            biases[token] = biases.get(token, 0.0) - presence - frequency * count
        return list(biases.items())

    def _handle_progress_or_error(self, chunk: Chunk) -> bool:
        """Handle an error or a report of prefill progress. Return True if the request must stop."""
        if "error" in chunk:
            self._finish_with_error(chunk)
        elif (progress := chunk.get("prompt_progress")) is not None:
            processed = int(progress["processed"])
            self._record_progress(chunk)
            self._report_progress_to_caller(processed, server_prompt_length=int(progress["total"]))
            self._end_chunking_if_cache_was_lost(processed)
            self._decide_whether_to_pause(processed)
        return self._is_finished or self._must_pause_prefill

    def _record_progress(self, chunk: Chunk) -> bool:
        """Tell the lease of any prefill progress in a chunk. The request goes on."""
        if (progress := chunk.get("prompt_progress")) is not None:
            self._lease.record_progress(int(progress["cache"]), int(progress["processed"]))
        return False

    def _report_progress_to_caller(self, n_prefilled: int, server_prompt_length: int) -> None:
        """Send the caller the prefill's progress through the whole prompt, and finish if the caller says to stop."""
        if self._has_output:  # The caller gets progress only before the first output.
            self._is_finished = self._poll_cancellation()
            return
        n_resumed_tokens = self._n_output_tokens  # Any output at this point was passed to `run` to resume a response.
        whole_prompt_length = len(self._tokens) - n_resumed_tokens
        # The server tokenizes a prompt with images again, so add any difference from the length that was sent.
        total = whole_prompt_length + (server_prompt_length - self._sent_prompt_length)
        report = {"total": total, "cache": self._lease.cached_tokens, "processed": n_prefilled}
        self._is_finished = self._on_chunk({"prompt_progress": report})

    def _end_chunking_if_cache_was_lost(self, n_prefilled: int) -> None:
        """If the server lost the cache of a chunked prefill, prefill the rest without chunks or pauses."""
        tolerance_tokens = MIN_PREFIX_TOKENS  # It is normal for the server to recompute a few tokens.
        was_cache_lost = n_prefilled < self._previous_prefill_end - tolerance_tokens
        if self._prefill.is_chunked and was_cache_lost:  # Each further request might lose the cache again.
            self._prefill.is_chunked = self._prefill.may_pause = False

    def _decide_whether_to_pause(self, n_prefilled: int) -> None:
        """Report the prefilled tokens to the gate, which answers whether to pause for another client's turn."""
        if not self._prefill.is_chunked:  # A chunked prefill asks the gate only between requests.
            self._must_pause_prefill = self._gate.record_progress(self._prefill, n_prefilled, self._sent_prompt_length)

    def _handle_chunk(self, chunk: Chunk) -> bool:
        """Handle one chunk of a request that generates output. Return True to stop the request."""
        if "error" in chunk:
            return self._handle_progress_or_error(chunk)
        if (progress := chunk.get("prompt_progress")) is not None:
            must_stop = self._handle_progress_or_error(chunk)
            if progress["processed"] == progress["total"]:
                self._must_copy_slot = not self._lease.end_prefill()
            return must_stop or self._must_copy_slot
        self._has_output = True
        self._prefill.is_done = True
        [choice] = chunk["choices"]
        timings = chunk["timings"]
        self._request_draft_counts = Counter({name: timings.get(name, 0) for name in _DRAFT_COUNTS})
        n_generated_by_request = timings["predicted_n"]
        n_new_tokens = n_generated_by_request - self._n_tokens_from_request  # Subtract the tokens of earlier chunks.
        if choice["finish_reason"] is not None:  # The final chunk has no text, but may count more tokens.
            self._lease.record_end(self._sent_prompt_length + n_generated_by_request - 1)
            self._end_request(choice["finish_reason"], n_textless_tokens=n_new_tokens)
            return True
        return self._handle_token(parse_token_id(chunk), choice, n_new_tokens)

    def _handle_token(self, token: int, choice: Chunk, n_reported: int) -> bool:
        """Pass a generated token to the caller, unless the token must be sampled again.

        `n_reported` is the number of new tokens according to the server. Return True to stop the request, because
        the completion is finished, or because `run` must first resample the token or check for NaN logits.
        """
        text = choice["text"]
        logprobs = (choice.get("logprobs") or {}).get("content", ())
        for entry in logprobs:
            check_logprob(entry)
        if self._drafts_may_lack_logprobs and not logprobs:  # The server omits logprobs for speculative draft tokens.
            self._must_resample = True
            self._must_avoid_drafts = True
            return True
        n_tokens = self._count_tokens_in_text(text, last_token=token, n_reported=n_reported)
        if self._grammar is not None and not self._grammar.accept(token, text, n_tokens):
            if self._grammar.ends_at(token):  # The token is an EOS that follows a complete response.
                self._finish_with_stop()
            else:
                self._must_resample = True
            return True
        self._append_output(token, text, n_tokens)
        self._lease.record_output()
        self._n_tokens_from_request += n_tokens
        self._emit(text, token, logprobs)
        return self._is_finished or self._stop_if_repeating()

    def _count_tokens_in_text(self, text: str, last_token: int, n_reported: int) -> int:
        """Return how many tokens produced a chunk's `text`: one, unless a non-ASCII character spans several."""
        if n_reported <= 1 or text.isascii():
            return 1
        # The server's count may be too high, because it may count all tokens of a speculative draft at once.
        is_single_token = self._backend.client.token_bytes([last_token]) == [text.encode()]
        return 1 if is_single_token else n_reported

    def _stop_if_repeating(self) -> bool:
        """Return True to stop the stream and check for NaN logits, if a token keeps repeating."""
        self._must_check_for_nan = self._n_equal_trailing_tokens == _SUSPECT_REPEATS
        return self._must_check_for_nan

    def _end_request(self, finish_reason: str, n_textless_tokens: int) -> None:
        """Finish the completion at the end of a request, unless `run` must send another request.

        The server sent no text for the last `n_textless_tokens`, which are an incomplete character or an EOS token.
        """
        n_generated_by_request = self._n_tokens_from_request + n_textless_tokens
        hit_request_limit = finish_reason == "length" and n_generated_by_request >= self._request_max_tokens
        n_total_tokens = self._n_output_tokens + n_textless_tokens
        if self._grammar is not None and n_textless_tokens:
            self._must_resample = True  # The grammar could not check the textless tokens, so sample them again.
        elif hit_request_limit and n_total_tokens < self._max_tokens:  # The next request continues the output.
            self._n_empty_requests = 0 if self._n_tokens_from_request else self._n_empty_requests + 1
        else:
            self._finish_with_server_reason(finish_reason, n_total_tokens)

    def _finish_with_server_reason(self, finish_reason: str, n_total_tokens: int) -> None:
        """End the completion as the server reported. Raises EngineError if the model stopped within a grammar."""
        is_grammar_unfinished = self._grammar is not None  # `_emit` ends the completion when a grammar finishes.
        if is_grammar_unfinished and finish_reason != "length":
            raise EngineError("cannot enforce the JSON schema: the model ended its response early")
        self._is_finished = True
        self._must_check_for_nan = self._should_check_for_nan(finish_reason)
        self._send({"finish_reason": finish_reason}, n_total_tokens)

    def _should_check_for_nan(self, finish_reason: str) -> bool:
        """Whether the finished output suggests NaN logits."""
        if finish_reason == "length":  # NaN logits may have begun anywhere, and repeat one token from there on.
            return self._n_equal_trailing_tokens >= 2
        return self._n_equal_trailing_tokens == self._n_output_tokens  # It is empty, or all one token.

    def _resample_character(self) -> None:
        """Generate and emit the next character again, after its token broke the grammar or lacked logprobs or text.

        A character may span several tokens, and a stream cannot start inside a character. So this requests one token
        at a time until the character is whole. EOS, an error, a cancellation or the token limit ends the loop early.
        """
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        text = ""
        self._must_resample = False
        self._n_empty_requests = 0  # The requests below always return a token, so no request is empty.
        while self._n_output_tokens < self._max_tokens:
            was_cancelled = not self._reserve_next_request()
            if was_cancelled:
                return
            response = self._sample_allowed_token()
            if "error" in response:
                self._finish_with_error(response)
                return
            token = response["tokens"][0]
            is_eos = self._detect_eos_or_advance_grammar(token, response)
            if is_eos:
                self._finish_with_stop()
                return
            self._append_output(token)
            text += decoder.decode(self._backend.client.token_bytes([token])[0])
            incomplete_bytes, _ = decoder.getstate()
            if not incomplete_bytes:
                entries = response.get("completion_probabilities", ())
                self._emit(text, token, logprobs=[entry | {"bytes": list(text.encode())} for entry in entries])
                return

    def _sample_allowed_token(self) -> Chunk:
        """Request one token without streaming. With a grammar, logit biases rule out the tokens it forbids."""
        request = self._build_request(max_tokens=1)
        if self._grammar is not None:
            request["logit_bias"] = self._grammar.mask_biases(request)
        response = self._sample_token(request)
        self._n_requests += 1
        return response

    def _detect_eos_or_advance_grammar(self, token: int, response: Chunk) -> bool:
        """Return whether a token from `_sample_allowed_token` is EOS. Any other token advances the grammar.

        Raises EngineError if the grammar is incomplete but allows none of the model's tokens.
        """
        if self._grammar is None:
            return bool(response["stop_type"] == "eos")
        has_advanced = self._grammar.accept(token, text="", n_tokens=1)  # A single token needs no text.
        if has_advanced:
            return False
        grammar_may_end_here = self._grammar.is_accepting
        if not grammar_may_end_here:
            raise EngineError("cannot enforce the JSON schema: the model can produce no allowed token")
        return True  # Of the tokens that the grammar rejects, the sampler was allowed to pick only EOS.

    def _append_output(self, token: int, text: str = "", n_tokens: int = 1) -> None:
        """Append generated tokens to the output, and update the counts for the penalties and the NaN check.

        If a character spans several tokens, the server reports only the last `token`. All IDs then come from `text`.
        """
        is_repeat = self._tokens[-1:] == [token]
        self._n_equal_trailing_tokens = self._n_equal_trailing_tokens + 1 if is_repeat else 1
        if n_tokens == 1:
            self._tokens.append(token)
        else:
            # Tokenizing `text` directly could add a leading space, so first convert it to prompt parts that avoid that.
            prompt_parts = self._backend.metadata.spell_continuation(text)
            self._tokens += self._backend.client.tokenize(prompt_parts)
        self._token_counts[token] += 1  # The penalties count only the token IDs that the server reported.
        self._n_output_tokens += n_tokens

    def _emit(self, text: str, token: int, logprobs: Sequence[Mapping[str, Any]]) -> None:
        self._is_finished = self._send({"text": text, "logprobs": {"content": logprobs}}, self._n_output_tokens, token)
        if not self._is_finished and self._grammar is not None and self._grammar.is_finished:
            self._finish_with_stop()

    def _finish_with_stop(self) -> None:
        """End the completion with the finish reason "stop", as if the model had generated EOS next."""
        self._is_finished = True
        # If the last text before a "stop" is a special token, the caller drops that token as EOS.
        # Send an empty text first, so that a special token at the end of the real output is kept.
        should_stop = self._send({"text": ""}, self._n_output_tokens)
        if not should_stop:
            n_tokens_with_eos = self._n_output_tokens + 1  # The server's final count includes EOS too.
            self._send({"finish_reason": "stop"}, n_tokens_with_eos)

    def _finish_with_error(self, error_chunk: Chunk) -> None:
        self._on_chunk(error_chunk)
        self._is_finished = True

    def _send(self, choice: Mapping[str, object], n_tokens: int, token: int = -1) -> bool:
        """Pass `choice` to the callback as a chunk with cumulative counts. Return True if the callback says to stop."""
        counts = {name: self._finished_draft_counts[name] + self._request_draft_counts[name] for name in _DRAFT_COUNTS}
        choices = [{"text": "", "finish_reason": None, **choice}]
        return self._on_chunk({"choices": choices, "timings": {"predicted_n": n_tokens, **counts}, "tokens": [token]})
