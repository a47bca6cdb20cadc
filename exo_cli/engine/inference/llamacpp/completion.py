"""Present the llama.cpp server requests that make up one completion as a single stream.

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
_MAX_TOKENS_WITHOUT_DRAFT = 2
"""The server has no switch for drafts per request, but leaves no room for one in a request for this many tokens."""
_SUSPECT_REPEATS = 32


class Completion:
    """Generates the output for one payload. Each request sends the prompt and the output so far to the same server
    slot, and reuses that slot's KV cache. The `lease` holds the slot, and the `gate` pauses a long prefill to give
    other clients a turn. The caller's `on_chunk` receives each *chunk* (a stream message), and returns True to stop.

    The caller gets cumulative token counts, and progress only before the first output.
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
        self._request_template = {name: value for name, value in payload.items() if name not in PENALTIES}
        # The presence and frequency penalties are sent as logit biases, which takes one request per token.
        self._penalties = [payload[name] for name in PENALTIES if name in payload]
        # With speculative decoding, a draft token that lacks its logprobs takes another request too.
        self._drafts_may_lack_logprobs = "n_probs" in payload and backend.settings.speculates

        # The server cannot start in the middle of a grammar. If a request might have to, enforce the grammar locally.
        may_take_several_requests = bool(self._penalties) or self._drafts_may_lack_logprobs
        may_start_mid_grammar = may_take_several_requests or "grammar_prefix" in payload
        self._local_grammar: Guide | None = None
        if "grammar" in payload and (may_start_mid_grammar or not backend.enforces_grammars):
            grammar = self._request_template.pop("grammar")
            prefix = self._request_template.pop("grammar_prefix", "")
            self._local_grammar = Guide(backend.vocabulary, grammar, prefix)

        # `_tokens` starts as the prompt, and the output is appended to it.
        self._tokens = list(self._request_template.pop("prompt_tokens", None) or backend.tokenize(payload))
        self._prompt_length = len(self._tokens)
        self._free_context_tokens = backend.settings.context_tokens - self._prompt_length
        self._max_tokens = self._free_context_tokens
        if payload["n_predict"] >= 0:
            self._max_tokens = min(self._max_tokens, payload["n_predict"])

        # The output so far.
        self._has_output = self._is_finished = False
        self._n_output_tokens = self._n_output_before_request = 0
        self._final_run_length = 0  # The length of the run of equal tokens that ends the output.
        self._token_counts = Counter[int]()
        self._finished_draft_counts = Counter[str]()  # The drafted and accepted tokens of all finished requests.
        self._request_draft_counts = Counter[str]()  # The same counts for the current request.

        # The requests so far.
        self._n_requests = self._request_max_tokens = 0
        self._n_empty_requests = 0  # Consecutive requests that hit their token limit without producing text.
        self._sent_prompt_length = self._previous_prefill_end = 0
        self._single_token_prompt_length: int | None = None  # Set if the latest request asked for only one token.

        # What a response can require of the next request.
        self._must_pause_prefill = False  # It is another client's turn.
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
                self._gate.pause(self._prefill)
                self._is_finished = self._poll_cancellation()
            elif self._n_output_tokens >= self._max_tokens:
                self._is_finished = True
                self._send({"finish_reason": "length"}, self._n_output_tokens)
            elif self._must_resample:  # The latest token broke the grammar, or came without its logprobs or text.
                self._resample_character()
            elif self._reserve_next_request():  # If the client cancels instead, this call sets `_is_finished`.
                self._send_next_request()
            if self._must_check_for_nan:
                self._check_for_nan()

    def _poll_cancellation(self) -> bool:
        """Send the caller an empty chunk, so that it can notice a cancellation. Return True if it says to stop."""
        return self._on_chunk({})

    def _check_for_nan(self) -> None:
        """Sample one extra token with its logprob, and raise EngineError if the logprob shows NaN logits."""
        self._must_check_for_nan = False
        request = self._build_request(max_tokens=1) | {"n_probs": 1}
        request.pop("grammar", None)  # The server would apply the grammar from its start, in the middle of the output.
        # NaN logits make the server repeat one token. If the client has already received such repeats, the code
        # INVALID_OUTPUT keeps the response from being resumed on another runner.
        ends_with_repeats = self._final_run_length >= 2
        error_code = INVALID_OUTPUT if ends_with_repeats else "generation_failed"
        for entry in self._backend.sample_token(request).get("completion_probabilities", ()):
            check_logprob(entry, error_code)

    def _reserve_next_request(self) -> bool:
        """Set the next request's token limit, and wait until the KV cache has room for that request.

        If the client cancels during the wait, finish the completion and return False.
        """
        context_tokens = self._backend.settings.context_tokens
        remaining = self._max_tokens - self._n_output_tokens
        # The output's KV cache is reserved in fixed steps, and a request normally generates one step. If the server
        # enforces the grammar, the whole output is one step, because a second request would restart the grammar.
        step_tokens = remaining if "grammar" in self._request_template else count_step_tokens(context_tokens)
        self._request_max_tokens = min(remaining, self._choose_request_limit(usual_limit=step_tokens))

        # Even a short request reserves the rest of its step: at output token 70, with steps of 64, up to token 128.
        left_in_step = min(remaining, step_tokens - self._n_output_tokens % step_tokens)
        reserved_length = len(self._tokens) + max(self._request_max_tokens, left_in_step)
        if not self._lease.reserve(self._tokens, min(context_tokens, reserved_length)):
            self._is_finished = True
            self._poll_cancellation()  # The caller has yet to notice the cancellation.
        return not self._is_finished

    def _choose_request_limit(self, usual_limit: int) -> int:
        """Return how many tokens the next request should ask for."""
        if self._penalties:  # The penalties are sent as logit biases, which change after each token.
            limit = 1
        elif self._must_avoid_drafts:  # A request this short leaves the server no room for a speculative draft.
            limit = _MAX_TOKENS_WITHOUT_DRAFT
        else:
            limit = usual_limit
        # The server sends no text for an incomplete UTF-8 character, so a short request can come back empty.
        # Raise the limit after each consecutive empty request, until the whole character fits.
        return limit * (1 + self._n_empty_requests)

    def _send_next_request(self) -> None:
        """Send one request: a prefill up to the next stop or chunk end, if any remains, or else one that generates.

        A stop is a prompt position at which the slot may be saved. Nothing is sent if the prefill must pause first.
        """
        self._gate.enter(self._prefill)
        stop = self._lease.find_stop()
        chunk_end = self._plan_prefill_chunk()
        if self._must_pause_prefill:  # `_plan_prefill_chunk` sets this when the prefill's time slice is over.
            return
        prefill_ends = [position for position in (stop, chunk_end) if position]
        if not prefill_ends:
            self._request_output()
            return
        end = min(prefill_ends)
        self._prefill_to(end)
        was_interrupted = self._is_finished or self._must_pause_prefill
        if end == stop and not was_interrupted:
            self._lease.reach_stop(end)

    def _request_output(self) -> None:
        """Run one streaming request that continues the output, and pass its chunks to the caller."""
        self._n_output_before_request = self._n_output_tokens
        self._backend.stream(self._build_request(self._request_max_tokens), self._forward_chunk)
        self._finished_draft_counts += self._request_draft_counts
        self._request_draft_counts.clear()
        # `_n_requests` sets the next request's seed. A request that was paused during its prefill is not counted,
        # so that pauses do not change the sampled text.
        if not self._must_pause_prefill:
            self._n_requests += 1

    def _plan_prefill_chunk(self) -> int | None:
        """Return the position up to which the next request should prefill, or None to send the whole prompt.

        This also reports the progress to the gate, and sets `_must_pause_prefill` if the gate answers with a pause.
        """
        if not self._prefill.is_chunked or self._prefill.is_done:
            return None
        n_cached_in_slot = self._lease.claim.position
        start = max(n_cached_in_slot, self._previous_prefill_end)  # Move on even if the server reported less progress.
        self._must_pause_prefill = self._gate.record_progress(self._prefill, processed=start, total=len(self._tokens))
        end = start + self._gate.count_chunk_tokens(self._prefill)
        return end if end < len(self._tokens) else None

    def _prefill_to(self, end: int) -> None:
        """Have the server prefill the first `end` tokens, and discard the one token that it generates."""
        self._sent_prompt_length = end
        prompt = self._backend.spell_prompt(self._request_template, self._tokens[:end])
        request = {"prompt": prompt, "n_predict": 1, "temperature": 0, "stream": True, "return_progress": True}
        images = {"images": self._request_template.get("images")}
        self._backend.stream(request | images | self._lease.request_fields, self._forward_progress)
        self._previous_prefill_end = end

    def _build_request(self, max_tokens: int) -> Payload:
        """Return a request for up to `max_tokens` more output tokens, and remember the length of its prompt."""
        request = self._request_template | self._lease.request_fields | {"n_predict": max_tokens}
        self._sent_prompt_length = len(self._tokens)
        request["prompt"] = self._tokens.copy()
        if self._request_template.get("images"):  # `_tokens` has only placeholders for images, so use the original.
            request["prompt"] = [*self._request_template["prompt"], *self._tokens[self._prompt_length :]]
        if self._penalties:
            request["logit_bias"] = self._compute_penalized_biases()
        self._vary_seed(request)

        # After a request for one token, the slot caches exactly that request's prompt. Some llama.cpp builds abort if
        # the next request has the same prompt, so that next request must bypass the cache.
        if self._n_requests > 0:
            has_same_prompt = self._single_token_prompt_length == len(self._tokens)
            request["cache_prompt"] = not (has_same_prompt and self._backend.aborts_on_repeat)
        self._single_token_prompt_length = len(self._tokens) if max_tokens == 1 else None
        return request

    def _vary_seed(self, request: Payload) -> None:
        """Change the seed in `request`, so that it does not draw the same random numbers as an earlier request."""
        # With penalties, each request samples one token. A seed that depends on the token's position stays the same if
        # another node resumes the response. A local grammar rules that out, because it may sample a position twice.
        if self._penalties and self._local_grammar is None:
            request["seed"] = derive_seed(request["seed"], self._n_output_tokens)
        elif self._n_requests > 0:
            request["seed"] = derive_seed(request["seed"], self._n_requests)

    def _compute_penalized_biases(self) -> list[tuple[int, float]]:
        presence, frequency = self._penalties
        biases = dict(self._request_template["logit_bias"])
        for token, count in self._token_counts.items():
            biases[token] = biases.get(token, 0.0) - presence - frequency * count
        return list(biases.items())

    def _forward_progress(self, chunk: Chunk) -> bool:
        """Handle an error or a report of prefill progress. Return True if the request must stop."""
        if "error" in chunk:
            self._finish_with_error(chunk)
        elif (progress := chunk.get("prompt_progress")) is not None:
            processed = int(progress["processed"])
            self._lease.record_progress(int(progress["cache"]), processed)
            self._report_progress_to_caller(processed, request_prompt_tokens=int(progress["total"]))
            self._decide_whether_to_pause(processed)
        return self._is_finished or self._must_pause_prefill

    def _report_progress_to_caller(self, processed: int, request_prompt_tokens: int) -> None:
        """Send the caller the prefill's progress through the original prompt, and finish if the caller says to stop."""
        if self._has_output:  # The caller gets progress only before the first output.
            self._is_finished = self._poll_cancellation()
            return
        # The request's prompt may lack the end of the original prompt, or may include the output of an earlier attempt.
        n_unsent = len(self._tokens) - self._sent_prompt_length
        prompt_tokens = request_prompt_tokens + n_unsent - self._n_output_tokens
        report = {"total": prompt_tokens, "cache": self._lease.cached_tokens, "processed": processed}
        self._is_finished = self._on_chunk({"prompt_progress": report})

    def _decide_whether_to_pause(self, processed: int) -> None:
        """Set `_must_pause_prefill` if the gate wants the running request to give other clients a turn.

        A chunked prefill, which sends ever longer prefixes of the prompt, asks the gate between its requests instead.
        """
        min_expected = self._previous_prefill_end - MIN_PREFIX_TOKENS  # The server may recompute the last few tokens.
        if self._prefill.is_chunked and processed < min_expected:
            # The server has lost the previous prefix's cache, and might do so every time. Stop chunking and pausing.
            self._prefill.is_chunked = self._prefill.may_pause = False
        if not self._prefill.is_chunked:
            self._must_pause_prefill = self._gate.record_progress(self._prefill, processed, self._sent_prompt_length)

    def _forward_chunk(self, chunk: Chunk) -> bool:
        """Handle one chunk of a request that generates output. Return True to stop the request."""
        if "error" in chunk or "prompt_progress" in chunk:
            return self._forward_progress(chunk)
        self._has_output = True
        self._prefill.is_done = True
        self._record_prompt_as_cached()
        [choice] = chunk["choices"]
        timings = chunk["timings"]
        self._request_draft_counts = Counter({name: timings.get(name, 0) for name in _DRAFT_COUNTS})
        n_new_tokens = self._n_output_before_request + timings["predicted_n"] - self._n_output_tokens
        if choice["finish_reason"] is not None:
            self._end_request(choice["finish_reason"], n_withheld=n_new_tokens)
            return True
        return self._forward_token(parse_token_id(chunk), choice, n_new_tokens)

    def _record_prompt_as_cached(self) -> None:
        """Tell the lease that the server has prefilled the whole prompt of the latest request."""
        self._lease.claim.sent_tokens = self._sent_prompt_length

    def _forward_token(self, token: int, choice: Chunk, n_reported: int) -> bool:
        """Pass a generated token to the caller, unless it must be sampled again. Return True to stop the request.

        `n_reported` is the number of new tokens according to the server.
        """
        text = choice["text"]
        logprobs = (choice.get("logprobs") or {}).get("content", ())
        if self._drafts_may_lack_logprobs and not logprobs:  # The server omits logprobs for speculative draft tokens.
            self._must_resample = True
            self._must_avoid_drafts = True
            return True
        # A chunk holds several tokens only if one character is split across them. `n_reported` alone cannot tell,
        # because some llama.cpp builds report the length of a whole draft with the draft's first token.
        is_split_character = n_reported > 1 and not self._is_spelled_by(token, text)
        n_tokens = n_reported if is_split_character else 1
        if self._local_grammar is not None and not self._local_grammar.accept(token, text, n_tokens):
            if self._local_grammar.ends_at(token):  # The token is an EOS that follows a complete response.
                self._finish_with_stop()
            else:
                self._must_resample = True
            return True
        self._append_output(token, text, n_tokens)
        self._emit(text, token, logprobs)
        return self._is_finished or self._stop_if_repeating()

    def _is_spelled_by(self, token: int, text: str) -> bool:
        """Whether `token` alone spells `text`. Of a multi-token character, the server reports only the last token."""
        return text.isascii() or self._backend.client.token_bytes([token]) == [text.encode()]

    def _stop_if_repeating(self) -> bool:
        """Return True to stop the stream and check for NaN logits, if a token keeps repeating and a resume is safe."""
        can_continue = "grammar" not in self._request_template and not self._backend.aborts_on_repeat
        self._must_check_for_nan = self._final_run_length == _SUSPECT_REPEATS and can_continue
        return self._must_check_for_nan

    def _end_request(self, reason: str, n_withheld: int) -> None:
        """Handle a request's finish reason: finish the completion, or return so that `run` sends another request.

        The server sent no text for the last `n_withheld` tokens, which are an incomplete character or an EOS token.
        Raises EngineError if the model stopped before the local grammar was complete.
        """
        if self._local_grammar is not None and n_withheld:
            self._must_resample = True  # The grammar could not check the withheld tokens, so sample them again.
            return
        n_emitted_by_request = self._n_output_tokens - self._n_output_before_request
        hit_request_limit = reason == "length" and n_emitted_by_request + n_withheld >= self._request_max_tokens
        total_tokens = self._n_output_tokens + n_withheld
        if hit_request_limit and total_tokens < self._max_tokens:
            # The completion goes on. If this request produced no text, the next request gets a higher limit.
            self._n_empty_requests = 0 if n_emitted_by_request else self._n_empty_requests + 1
            return
        # If the grammar were complete, the completion would have finished at the grammar's last token.
        if self._local_grammar is not None and reason != "length":
            raise EngineError("cannot enforce the JSON schema: the model ended its response early")
        self._is_finished = True
        self._must_check_for_nan = self._should_check_for_nan(reason)
        self._send({"finish_reason": reason}, total_tokens)

    def _should_check_for_nan(self, reason: str) -> bool:
        """Whether to send an extra request that checks for NaN logits, as the output is empty or repeats one token."""
        has_varied_tokens = self._final_run_length != self._n_output_tokens
        is_too_short_to_tell = reason == "length" and self._n_output_tokens <= 1
        if has_varied_tokens or is_too_short_to_tell:
            return False
        # Without any output, the extra request would resend the same prompt, which makes some llama.cpp builds abort.
        would_abort_server = self._n_output_tokens == 0 and self._backend.aborts_on_repeat
        return not would_abort_server

    def _resample_character(self) -> None:
        """Sample a replacement for a token that broke the grammar or lacked logprobs or text, and emit the new text.

        Each request samples one token, until the tokens form a whole UTF-8 character: a stream can only start at a
        character boundary. EOS, an error, a cancellation or the token limit ends the loop early.
        """
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        text = ""
        self._must_resample = False
        self._n_empty_requests = 0  # The requests below always return their token, so they need no raised limit.
        while self._n_output_tokens < self._max_tokens and self._reserve_next_request():  # Waits for KV cache room.
            response = self._sample_allowed_token()
            if "error" in response:
                self._finish_with_error(response)
                return
            self._record_prompt_as_cached()
            token = response["tokens"][0]
            if not self._accept_unless_eos(token, response):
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
        """Request one token without streaming. With a local grammar, logit biases rule out the tokens it forbids."""
        request = self._build_request(self._request_max_tokens)
        if self._local_grammar is not None:
            request["logit_bias"] = self._local_grammar.mask_biases(request)
        response = self._backend.sample_token(request)
        self._n_requests += 1
        return response

    def _accept_unless_eos(self, token: int, response: Chunk) -> bool:
        """Return False if a token from `_sample_allowed_token` is EOS. Otherwise advance any local grammar by it.

        Raises EngineError if the grammar is incomplete but allows none of the model's tokens.
        """
        if self._local_grammar is None:
            return bool(response["stop_type"] != "eos")
        if self._local_grammar.accept(token, text="", n_tokens=1):
            return True
        # The forbidden tokens were masked out. So a rejected token is EOS, unless the grammar cannot end here.
        if not self._local_grammar.is_accepting:
            raise EngineError("cannot enforce the JSON schema: the model can produce no allowed token")
        return False

    def _append_output(self, token: int, text: str = "", n_tokens: int = 1) -> None:
        """Append one `token` to the output, or else a character that is split across `n_tokens` tokens.

        For a split character, the server reports only the `text` and the ID of the last `token`.
        """
        is_repeat = self._tokens[-1:] == [token]
        self._final_run_length = self._final_run_length + 1 if is_repeat else 1
        if n_tokens == 1:
            self._tokens.append(token)
        else:  # Get token IDs from the text. `spell_continuation` keeps the tokenizer from adding a leading space.
            self._tokens += self._backend.client.tokenize(self._backend.metadata.spell_continuation(text))
        self._token_counts[token] += 1  # The penalties count only the token IDs that the server reported.
        self._n_output_tokens += n_tokens

    def _emit(self, text: str, token: int, logprobs: Sequence[Mapping[str, Any]]) -> None:
        self._is_finished = self._send({"text": text, "logprobs": {"content": logprobs}}, self._n_output_tokens, token)
        if not self._is_finished and self._local_grammar is not None and self._local_grammar.is_finished:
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
