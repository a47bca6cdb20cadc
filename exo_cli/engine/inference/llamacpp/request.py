"""Build llama.cpp completion requests and parse their streamed responses.

Chat templates, output parsing and stop strings are handled here, not by the server. The token counts of all deltas sum
to the reported usage, which excludes the EOS token.
"""

import math
import time
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

from exo_cli.engine.core.chunks import (
    FinishReason,
    GeneratedToken,
    PrefillProgress,
    SampledTokenLogprob,
    TokenLogprob,
    Usage,
)
from exo_cli.engine.core.limits import LONG_PROMPT_CHARACTERS, MIN_SAMPLING_VALUE
from exo_cli.engine.core.prompt_checksums import checksum_prompt
from exo_cli.engine.core.sampling import DEFAULT_SAMPLING, Sampling
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference import (
    SAMPLING_RANGE,
    Cancelled,
    ContextOverflowError,
    EngineError,
    GenerationResult,
    TextDelta,
    check_tokens,
)
from exo_cli.engine.inference.llamacpp.backend import (
    PENALTIES,
    Backend,
    Chunk,
    Payload,
    as_single_prompt,
    check_logprob,
    count_step_tokens,
    max_prompt_tokens,
    parse_token_id,
)
from exo_cli.engine.inference.llamacpp.images import IMAGE_MARKER, ZERO_WIDTH_SPACE, extract_images
from exo_cli.engine.inference.llamacpp.slot_table import SlotClaim
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata
from exo_cli.engine.inference.panics import convert_panics
from exo_cli.engine.inference.text.control_tokens import BREAK
from exo_cli.engine.inference.text.json_schema import build_response_schema
from exo_cli.engine.inference.text.logprobs import MIN_LOGPROB, LogprobBuffer
from exo_cli.engine.inference.text.output_parser import ParsedOutput, annotate_last_delta
from exo_cli.engine.inference.text.partial_response import attach_tokens, is_visible, merge_replayed, resolve_seed
from exo_cli.engine.inference.text.prompt import prepare_prompt
from exo_cli.engine.inference.text.structured_output import (
    Constraint,
    Grammar,
    Step,
    create_byte_grammar,
    to_llamacpp_grammar,
)
from exo_cli.engine.inference.text.tool_grammar import validate_strict_tools
from exo_cli.engine.inference.text.turn_boundaries import find_turn_boundaries

_RANDOM_SEED_SENTINEL = 2**32 - 1
"""llama.cpp treats this value as a request for a random seed."""


class Request:
    """A generation request.

    The server takes one grammar per completion. When the constraint changes, the completion is stopped and another one
    resumes from the KV cache. `segment` holds the tokens since that change. The steps of a tool call are only checked
    here until a token breaks one, so a valid call needs no restart, and keeps its speculation.

    A checkpoint is prefilled, but the server cannot start its grammar or random generator midway. A segment that is
    constrained, or sampled with the client's seed, is therefore decoded again and compared. If it differs, it is
    prefilled after all, and the grammar can only validate the rest.
    """

    def __init__(
        self,
        task_id: str,
        params: ChatParams,
        cancelled: Cancelled,
        context_tokens: int,
        tokenizer_metadata: TokenizerMetadata,
        *,
        has_projector: bool = False,
    ) -> None:
        """Render the prompt. Raises EngineError if the request is invalid."""
        self._start_time = time.perf_counter()
        self._params = params
        self._cancelled = cancelled
        self._context_tokens = context_tokens
        self.counts_only = bool(params.count_only)
        sampling = params.sampling.with_defaults(tokenizer_metadata.default_sampling).with_defaults(DEFAULT_SAMPLING)
        self._sampling = _clamp_sampling(sampling, context_tokens, tokenizer_metadata.vocab_size)
        self._seed = resolve_seed(params)
        _validate_params(params, tokenizer_metadata.vocab_size)
        params, self._images = extract_images(params, has_projector=has_projector)
        self._rendered_params = params
        self._metadata = tokenizer_metadata
        prompt, self._parser = prepare_prompt(task_id, params, tokenizer_metadata)
        if not prompt.content:
            raise EngineError("the prompt is empty", "bad_request")
        self._checksums = checksum_prompt(IMAGE_MARKER.sub("", str(prompt.content)))  # Markers differ between runners.
        self._prompt: list[int | str]
        if isinstance(prompt.content, str):
            text = _prepare_text(prompt.content, len(self._images))
            self._prompt = tokenizer_metadata.split_prompt(text, raw=bool(params.raw))
        else:
            self._prompt = list(prompt.content)
        characters = sum(len(part) for part in self._prompt if isinstance(part, str))
        if characters > max(LONG_PROMPT_CHARACTERS, context_tokens * tokenizer_metadata.max_token_characters):
            reason = f"the prompt has {characters} characters; the context length is {context_tokens} tokens"
            raise EngineError(reason, "context_overflow")
        self._special_tokens = tokenizer_metadata.special_tokens
        self._strip_leading_space = tokenizer_metadata.adds_space_prefix and not prompt.continues_text
        self._pending_delta: tuple[str, Sequence[SampledTokenLogprob], int, int] | None = None
        self._logprobs = None if params.top_logprobs is None else LogprobBuffer()
        self._output_bytes: list[int] = []
        self._grammar: Grammar | None = None
        self._broken_step: Step | None = None
        self._constraint = self._needed_constraint
        self._special_token_ids = tokenizer_metadata.special_token_ids
        self._output_texts: list[str] = []
        self._resumed_tokens = 0
        self._spell_continuation = tokenizer_metadata.spell_continuation
        self.segment: list[GeneratedToken] = []
        self._tokenized: list[int] = []
        self._segment_prompt: list[int | str] = []
        self._unreported: list[GeneratedToken] = []
        self._expected = deque[GeneratedToken]()
        self._has_diverged = self._is_unconstrained = False
        self._usage = Usage()
        self._draft_counts: list[tuple[int, int]] = []  # Drafted and accepted tokens of each completion.
        self._finish_reason: FinishReason | None = None
        self.failure: Exception | None = None
        # Upper bound until the server reports a count.
        self._prompt_tokens = context_tokens if self._images else max_prompt_tokens(self._prompt)

    @property
    def reserved_tokens(self) -> int:
        """About how much KV cache it holds or waits for. The output is reserved a step at a time."""
        n_output = self._usage.tokens + count_step_tokens(self._context_tokens)
        return min(self._context_tokens, self._prompt_tokens + min(n_output, self._sampling.max_tokens or n_output))

    @property
    def is_finished(self) -> bool:
        return self._finish_reason is not None or self.failure is not None

    @property
    def must_resume(self) -> bool:
        """Whether the current completion is obsolete and the response continues with a new payload."""
        return not self.is_finished and (self._has_diverged or self._needed_constraint is not self._constraint)

    @property
    def _needed_constraint(self) -> Constraint | None:
        """The constraint that the server has to enforce."""
        constraint = self._parser.constraint
        return None if isinstance(constraint, Step) and constraint is not self._broken_step else constraint

    def _enforce_step(self) -> bool:
        """Have the server enforce the current step of a call. Return False if there is none, or it already does."""
        step = self._parser.constraint
        if not isinstance(step, Step) or step is self._constraint:
            return False
        self._broken_step = step
        return True

    def drop_constraint(self) -> bool:
        """Continue without a step that the server failed to enforce. Return False if the request depends on it."""
        return isinstance(self._constraint, Step) and self._parser.drop_constraint()

    @convert_panics()
    def replay(self) -> list[ParsedOutput]:
        """Restore the state in the request's checkpoint and return its output. This may finish the request."""
        checkpoint = self._params.checkpoint
        outputs = list[ParsedOutput]()
        if checkpoint is None or not checkpoint.tokens:
            return outputs
        self._record_prompt_usage(checkpoint.prompt_tokens, 0)
        for token in checkpoint.tokens:
            self._update_segment()
            logprobs = (token.logprob,) if token.logprob else ()
            outputs += self._emit_text(token.text, logprobs, self._usage.tokens + token.n_tokens, token.token_id)
        self._unreported.clear()
        if self._usage.tokens == self._sampling.max_tokens:
            self._finish_reason = self._finish_reason or "length"
        elif checkpoint.prompt_tokens + self._usage.tokens > self._context_tokens:
            raise ContextOverflowError(checkpoint.prompt_tokens + self._usage.tokens, self._context_tokens)
        return merge_replayed(outputs)

    def _update_segment(self) -> None:
        """Start the first segment, or a new one if the constraint has changed."""
        if not self._segment_prompt:
            validate_strict_tools(self._params.enabled_tools)
            if (schema := build_response_schema(self._params)) is not None:
                to_llamacpp_grammar(schema, {})  # This only validates the schema.
            self._segment_prompt = self._prompt
        elif self._needed_constraint is self._constraint:
            return
        else:
            *head, last_text = self._prompt
            output = "".join(self._output_texts)
            self._segment_prompt = [*head, f"{last_text}{output}"]
        self._constraint = self._needed_constraint
        self._resumed_tokens = self._usage.tokens
        tracked = None if isinstance(self._constraint, Step) else self._constraint  # The parser tracks a step.
        self._grammar = None if tracked is None else create_byte_grammar(tracked, self._output_bytes)
        self.segment = []
        self._is_unconstrained = False

    def _continue_segment(self) -> list[int | str]:
        """Return the tokens to prefill after the segment's prompt, or none if they must be decoded again."""
        has_diverged = self._has_diverged
        self._has_diverged = False
        is_seeded = self._params.sampling.seed is not None and bool(self._sampling.temperature)
        if (self._constraint is not None or is_seeded) and not has_diverged:
            self._expected = deque(self.segment)
            return []
        self._resumed_tokens = self._usage.tokens
        self._is_unconstrained = True
        return [part for token in self.segment for part in self._to_prompt_parts(token)]

    def _to_prompt_parts(self, token: GeneratedToken) -> Sequence[int | str]:
        return [token.token_id] if token.n_tokens == 1 else self._spell_continuation(token.text)

    @property
    def resumed_output(self) -> Sequence[GeneratedToken]:
        """The tokens that the last payload's prompt leaves out, because its penalties must count them."""
        return self.segment.copy() if self._constraint is None and _has_occurrence_penalty(self._sampling) else ()

    def count_prompt(self, backend: Backend) -> None:
        """Finish the request with only its prompt's length."""
        self._usage = Usage(prompt_tokens=len(backend.tokenize({"prompt": self._prompt, "images": self._images})))
        self._finish_reason = "stop"

    @convert_panics()
    def create_claim(self, backend: Backend) -> SlotClaim:
        """Describe the prompt for the slot table."""

        def encode(text: str) -> list[int]:
            parts = self._metadata.split_prompt(text.replace(BREAK, ZERO_WIDTH_SPACE) if self._images else text)
            return backend.tokenize({"prompt": parts, "images": self._images}, add_special_tokens=False)

        params = self._rendered_params
        tokens = backend.tokenize({"prompt": as_single_prompt(self._prompt), "images": self._images})
        self._tokenized = tokens
        self._prompt_tokens = len(tokens)
        boundaries = find_turn_boundaries(params, self._metadata, encode, len(tokens))
        starts_turn = not params.raw and params.messages[-1].role == "user"
        last_batch_start = len(tokens) - backend.settings.plan.batch_tokens
        if params.raw and last_batch_start > 0:
            boundaries.insert(0, last_batch_start)  # Without messages, an edit is likeliest near the end.
        return SlotClaim(tokens, self.reserved_tokens, boundaries, starts_turn, uses_cache=not params.benchmark)

    @convert_panics()
    def build_payload(self) -> Payload:
        """Build the payload of the next `Completion`.

        Raises:
            EngineError: The schema is invalid. The server would silently ignore it.
        """
        self._update_segment()
        self._draft_counts.append((0, 0))
        sampling = self._sampling
        self._pending_delta = None
        is_stepwise = self._constraint is None and _has_occurrence_penalty(sampling)
        prompt = self._segment_prompt + ([] if is_stepwise else self._continue_segment())
        payload: Payload = {
            "prompt": as_single_prompt(prompt),
            "logit_bias": self._params.logit_bias,
            "repeat_penalty": sampling.repetition_penalty,
            "repeat_last_n": sampling.repetition_context,
            "temperature": sampling.temperature,
            "top_k": sampling.top_k,
            "top_p": sampling.top_p,
            "min_p": sampling.min_p,
            "samplers": ["penalties", "top_k", "top_p", "min_p", "temperature"],
            "seed": min(self._seed ^ self._resumed_tokens, _RANDOM_SEED_SENTINEL - 1),
            "n_predict": -1 if sampling.max_tokens is None else sampling.max_tokens - self._resumed_tokens,
            "stream": True,
            "return_progress": True,
            "timings_per_token": True,
        }
        if self._tokenized and prompt == self._prompt:
            payload["prompt_tokens"] = self._tokenized
        if self._images:
            payload["images"] = self._images
        if self._params.benchmark:
            payload |= {"ignore_eos": True, "cache_prompt": False}
        if self._params.top_logprobs is not None:
            payload["n_probs"] = max(1, self._params.top_logprobs)
        if self._constraint is not None and not self._is_unconstrained:
            payload["grammar"] = to_llamacpp_grammar(self._constraint, self._special_token_ids)
            if isinstance(self._constraint, Step):
                payload["grammar_prefix"] = self._parser.step_text
        if _has_occurrence_penalty(sampling):
            payload |= {name: getattr(sampling, name) for name in PENALTIES}
        return payload

    def process_chunk(self, chunk: Chunk) -> Sequence[ParsedOutput]:
        """Parse a server chunk into outputs. Raises EngineError for an error chunk."""
        if self.must_resume:
            return ()
        if (error := chunk.get("error")) is not None:
            if self._usage.tokens and "n_prompt_tokens" in error:  # The output so far fills the context.
                self._finish_reason = "length"
                return ()
            raise self._convert_error(error)
        if self._cancelled():
            self._finish_reason = "cancelled"
            return ()
        if (progress := chunk.get("prompt_progress")) is not None:
            should_report = self._params.report_prompt and not self._usage.prompt_tokens
            if not self._usage.tokens:
                self._record_prompt_usage(int(progress["total"]), int(progress["cache"]))
            prefill = PrefillProgress(
                prefilled_tokens=int(progress["processed"]),
                prompt_tokens=int(progress["total"]),
                cached_tokens=int(progress["cache"]),
            )
            return (TextDelta("", 0, prompt_usage=self._usage if should_report else None, prefill=prefill),)
        timings = chunk.get("timings") or {}
        if "draft_n" in timings:
            self._draft_counts[-1] = int(timings["draft_n"]), int(timings["draft_n_accepted"])
        num_generated = self._resumed_tokens + int(timings.get("predicted_n", 0))
        if not chunk.get("choices"):
            return ()
        [choice] = chunk["choices"]
        token_id = parse_token_id(chunk)
        if not self._expected:
            return list(self._process_choice(choice, num_generated, token_id))
        # The server is decoding a checkpoint's tokens again, so compare them instead of emitting them.
        expected = self._expected.popleft()
        if (token_id, choice["text"]) != (expected.token_id, expected.text):
            self._has_diverged = True
            self._expected.clear()
        return ()

    def finish(self) -> Iterator[ParsedOutput | GenerationResult]:
        """Yield any buffered output, then the result. Raise the stored error if the request failed."""
        if self.failure is not None:
            raise self.failure
        if self._finish_reason is None:
            raise EngineError("llama.cpp ended the response without a finish reason")
        outputs = [] if self._params.count_only else list(self._parser.close(is_complete=self._finish_reason == "stop"))
        logprobs = () if self._logprobs is None else self._logprobs.flush()
        if logprobs:
            outputs = annotate_last_delta(outputs, logprobs=logprobs)
        yield from outputs
        seconds = time.perf_counter() - self._start_time
        usage = self._usage.model_copy(
            update={
                "seconds": seconds,
                "reasoning_tokens": self._parser.reasoning_tokens,
                "call_issues": self._parser.call_issues,
                "warning": self._parser.warning,
                "draft_tokens": sum(drafted for drafted, _ in self._draft_counts),
                "accepted_draft_tokens": sum(accepted for _, accepted in self._draft_counts),
            }
        )
        yield GenerationResult(
            self._finish_reason, usage, self._seed, stopped_by=self._parser.stopped_by, prompt_checksums=self._checksums
        )

    def _process_choice(self, choice: Chunk, num_generated: int, token_id: int) -> Iterator[ParsedOutput]:
        """Emit a choice's text, delaying it by one chunk if it ends in a special token that may be EOS."""
        pending = self._pending_delta
        self._pending_delta = None
        reason = choice.get("finish_reason")
        if pending and reason in (None, "length"):  # It was not EOS.
            yield from self._emit_text(*pending)
        if reason is None:
            text = choice["text"]
            delta = text, _parse_logprobs(choice, self._params.top_logprobs), num_generated, token_id
            if text.endswith(self._special_tokens):
                self._pending_delta = delta
            elif not self.is_finished and not self.must_resume:
                yield from self._emit_text(*delta)
            return
        if reason != "length":
            # Drop the EOS token from both the text and the count.
            text = pending[0] if pending else ""
            eos_text = next(filter(text.endswith, self._special_tokens), "")
            num_generated -= 1
            yield from self._emit_text(text.removesuffix(eos_text), (), num_generated)
        yield from self._end_response(reason, num_generated)

    def _end_response(self, reason: str, num_generated: int) -> Iterator[ParsedOutput]:
        """Finish the request, unless the model has stopped inside a call that the server can still enforce."""
        if self.is_finished:
            return
        is_truncated = reason == "length"
        if not is_truncated and self._enforce_step():
            return
        yield from self._emit_text("", (), num_generated)
        if not is_truncated and self._is_unconstrained and self._grammar and not self._grammar.is_accepting:
            raise EngineError("cannot enforce the JSON schema: the resumed response ended early")
        self._finish_reason = "length" if is_truncated else "stop"

    def _emit_text(
        self, text: str, token_logprobs: Sequence[SampledTokenLogprob], num_generated: int, token_id: int = -1
    ) -> Iterator[ParsedOutput]:
        """Parse `text` and update usage, logprobs and stop conditions. `num_generated` is cumulative."""
        if not self._parser.allows(text) and self._enforce_step():
            return
        tokens = max(0, num_generated - self._usage.tokens)
        first_token_seconds = self._usage.first_token_seconds or time.perf_counter() - self._start_time
        self._usage = self._usage.model_copy(
            update={"tokens": self._usage.tokens + tokens, "first_token_seconds": first_token_seconds}
        )
        self._output_texts.append(text)
        if self._params.checkpoint and token_id >= 0:
            logprob = token_logprobs[0] if token_logprobs else None
            token = GeneratedToken(token_id, logprob, text, tokens)
            self.segment.append(token)
            self._unreported.append(token)
        if text and self._strip_leading_space:
            text = text.removeprefix(" ")
            self._strip_leading_space = False
        outputs = list(self._parser.feed(text, tokens))
        logprobs = self._align_logprobs(token_logprobs, text)
        self._output_bytes += text.encode()
        is_complete = self._parser.is_finished or (not self.must_resume and self._grammar and self._grammar.is_finished)
        outputs = annotate_last_delta(outputs, tokens=tokens, logprobs=logprobs)
        yield from self._report_tokens(outputs)
        if is_complete:
            self._finish_reason = "stop"
        elif self.must_resume and self._usage.tokens >= (self._sampling.max_tokens or self._context_tokens):
            self._finish_reason = "length"

    def _align_logprobs(self, entries: Sequence[SampledTokenLogprob], text: str) -> tuple[SampledTokenLogprob, ...]:
        """Return the logprobs of the tokens whose text the parser has released."""
        if self._logprobs is None:
            return ()
        for entry in entries:
            self._logprobs.push(entry, text)
        return self._logprobs.pop_ready(self._parser.buffered_characters)

    def _report_tokens(self, outputs: list[ParsedOutput]) -> list[ParsedOutput]:
        """Attach the unreported tokens to `outputs`, which adds them to the checkpoint.

        A grammar cannot resume midway, so its tokens wait until the client sees output. Until then, it can restart.
        """
        if self._unreported and (self._grammar is None or any(map(is_visible, outputs))):
            outputs = attach_tokens(outputs, *self._unreported)
            self._unreported = []
        return outputs

    def _record_prompt_usage(self, prompt_tokens: int, cached_tokens: int) -> None:
        self._prompt_tokens = prompt_tokens
        self._usage = Usage(prompt_tokens=prompt_tokens, cached_tokens=cached_tokens)

    def _convert_error(self, error: Chunk) -> EngineError:
        if error.get("type") == "exceed_context_size_error":
            return ContextOverflowError(int(error["n_prompt_tokens"]), self._context_tokens)
        code = "bad_request" if error.get("type") == "invalid_request_error" else "generation_failed"
        return EngineError(f"llama.cpp: {error.get('message')}", code)


def _prepare_text(text: str, n_images: int) -> str:
    """Adapt a prompt's text to its images. Raises EngineError if the chat template has dropped one.

    A prompt with images can hold no token IDs, so an invisible character breaks up quoted control tokens.
    """
    if not n_images:
        return text
    if len(set(IMAGE_MARKER.findall(text))) < n_images:
        raise EngineError("the chat template dropped an image", "bad_request")
    return text.replace(BREAK, ZERO_WIDTH_SPACE)


def _clamp_sampling(sampling: Sampling, context_tokens: int, vocab_size: int) -> Sampling:
    """Fit values into llama.cpp's int32 and float32. It also allocates `repetition_context` entries up front."""
    values = sampling.model_dump(exclude_none=True)
    for name, limit in (("top_k", vocab_size), ("repetition_context", context_tokens), ("max_tokens", context_tokens)):
        if name in values:
            values[name] = min(values[name], limit)
    for name in ("top_p", "repetition_penalty"):
        values[name] = max(values[name], MIN_SAMPLING_VALUE)
    if values["temperature"] < MIN_SAMPLING_VALUE:
        values["temperature"] = 0.0
    # Without any filter, the server would compute a softmax over the whole vocabulary for each token.
    values["min_p"] = max(values["min_p"], math.exp(-SAMPLING_RANGE * values["temperature"]))
    return sampling.model_copy(update=values)


def _has_occurrence_penalty(sampling: Sampling) -> bool:
    return any(getattr(sampling, name) for name in PENALTIES)


def _validate_params(params: ChatParams, vocab_size: int) -> None:
    # llama.cpp silently ignores out-of-range token IDs.
    check_tokens("logit_bias", (token for token, _ in params.logit_bias), vocab_size)
    check_tokens("the prompt", params.prompt_token_ids or (), vocab_size)
    if params.prompt_logprobs is not None:
        reason = "the llamacpp engine cannot report prompt logprobs, because llama.cpp's server does not compute them"
        raise EngineError(f"{reason}: place the model with --engine mlx", "unsupported")


def _parse_logprobs(choice: Chunk, top: int | None) -> tuple[SampledTokenLogprob, ...]:
    """Parse a chunk's logprobs. For a multi-token character, the server reports only the last token."""
    if top is None:
        return ()
    entries = (choice.get("logprobs") or {}).get("content", ())
    logprobs = []
    for entry in entries:
        fields = _parse_logprob_entry(entry)
        alternatives = tuple(TokenLogprob(**_parse_logprob_entry(other)) for other in entry["top_logprobs"][:top])
        logprobs.append(SampledTokenLogprob(**fields, top=alternatives))
    return tuple(logprobs)


def _parse_logprob_entry(entry: Chunk) -> dict[str, Any]:
    check_logprob(entry)
    text = bytes(entry["bytes"]).decode("utf-8", "replace")
    data = tuple(entry["bytes"]) if "\N{REPLACEMENT CHARACTER}" in text else ()
    return {"token": entry["id"], "text": text, "data": data, "logprob": max(entry["logprob"], MIN_LOGPROB)}
