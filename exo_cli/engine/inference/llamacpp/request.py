"""Build llama.cpp completion requests and parse their streamed responses.

Chat templates, output parsing and stop strings are handled here, not by the server. The token counts of all deltas sum
to the reported usage, which excludes the EOS token.
"""

import math
import time
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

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


class _HeldToken(NamedTuple):
    """The arguments of `_emit_text` for a token that is held back because it may be EOS."""

    text: str
    logprobs: Sequence[SampledTokenLogprob]
    num_generated: int
    token_id: int


class Request:
    """A generation request.

    A *constraint* is the grammar that the output must follow at present. The server takes one grammar per completion.
    When the constraint changes, the completion is stopped and another one resumes from the KV cache. `segment` holds
    the tokens since that change. A `Step` is the constraint for one part of a tool call. It is only checked here until
    a token violates it, so a valid call needs no restart, and keeps its speculation.

    A *checkpoint* has the tokens of an interrupted response that this request resumes. They are prefilled, but the
    server cannot start its grammar or random generator midway. A segment that is constrained, or sampled with the
    client's seed, is therefore decoded again and compared. If it differs, it is prefilled after all, and the grammar
    can only validate the rest.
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

        # Render the prompt, with a marker in place of each image.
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
        _reject_huge_prompt(self._prompt, context_tokens, tokenizer_metadata.max_token_characters)

        # The state of the response.
        self._special_tokens = tokenizer_metadata.special_tokens
        self._strip_leading_space = tokenizer_metadata.adds_space_prefix and not prompt.continues_text
        self._held_token: _HeldToken | None = None
        self._logprobs = None if params.top_logprobs is None else LogprobBuffer()
        self._output_bytes: list[int] = []
        self._grammar: Grammar | None = None
        self._violated_step: Step | None = None
        self._constraint = self._needed_constraint
        self._special_token_ids = tokenizer_metadata.special_token_ids
        self._output_texts: list[str] = []
        self._resumed_tokens = 0  # The output tokens that precede the current completion.
        self._spell_continuation = tokenizer_metadata.spell_continuation
        self.segment: list[GeneratedToken] = []
        self._prompt_token_ids: list[int] = []
        self._segment_prompt: list[int | str] = []
        self._unreported_tokens: list[GeneratedToken] = []
        self._expected = deque[GeneratedToken]()  # What the server should now decode again.
        self._has_diverged = self._omits_server_grammar = False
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
        """The constraint that the server has to enforce: the parser's, except for a step that was not violated."""
        constraint = self._parser.constraint
        return None if isinstance(constraint, Step) and constraint is not self._violated_step else constraint

    def _enforce_step(self) -> bool:
        """Mark the current step of a tool call as violated, so that the next completion has the server enforce it.

        Return False if the output is not in such a step, or if the server already enforces it.
        """
        step = self._parser.constraint
        if not isinstance(step, Step) or step is self._constraint:
            return False
        self._violated_step = step
        return True

    def drop_constraint(self) -> bool:
        """Continue without a step that the server failed to enforce. Return False if the request depends on it."""
        return isinstance(self._constraint, Step) and self._parser.drop_constraint()

    @convert_panics()
    def replay(self) -> list[ParsedOutput]:
        """Feed any checkpoint's tokens through the parser and return their output. This may finish the request."""
        checkpoint = self._params.checkpoint
        outputs = list[ParsedOutput]()
        if checkpoint is None or not checkpoint.tokens:
            return outputs
        self._record_prompt_usage(checkpoint.prompt_tokens, cached_tokens=0)
        for token in checkpoint.tokens:
            self._update_segment()
            logprobs = (token.logprob,) if token.logprob else ()
            num_generated = self._usage.tokens + token.n_tokens
            outputs += self._emit_text(token.text, logprobs, num_generated, token.token_id)
        self._unreported_tokens.clear()  # The checkpoint already has them.
        total_tokens = checkpoint.prompt_tokens + self._usage.tokens
        if self._usage.tokens == self._sampling.max_tokens:
            self._finish_reason = self._finish_reason or "length"
        elif total_tokens > self._context_tokens:
            raise ContextOverflowError(total_tokens, self._context_tokens)
        return merge_replayed(outputs)

    def _update_segment(self) -> None:
        """Start the first segment, or a new one, whose prompt includes the output so far, if the constraint changed."""
        has_segment = bool(self._segment_prompt)
        if has_segment and self._needed_constraint is self._constraint:
            return
        if not has_segment:
            _validate_schemas(self._params)
            self._segment_prompt = self._prompt
        else:
            *head, last_text = self._prompt
            output = "".join(self._output_texts)
            self._segment_prompt = [*head, f"{last_text}{output}"]
        self._constraint = self._needed_constraint
        self._resumed_tokens = self._usage.tokens
        if self._constraint is None or isinstance(self._constraint, Step):  # The parser itself checks a step.
            self._grammar = None
        else:
            self._grammar = create_byte_grammar(self._constraint, self._output_bytes)
        self.segment = []
        self._omits_server_grammar = False

    def _resume_segment(self) -> list[int | str]:
        """Decide how the next completion gets past the segment's tokens, and return the prompt parts to append.

        A constrained or seeded segment is decoded again and compared with `_expected`, so nothing is appended. Any
        other segment, or one whose comparison has just failed, is prefilled, and the server then gets no grammar.
        """
        has_diverged = self._has_diverged
        self._has_diverged = False
        is_seeded = self._params.sampling.seed is not None and bool(self._sampling.temperature)
        # The server cannot start its grammar or its random generator in the middle of a segment.
        needs_decoding = self._constraint is not None or is_seeded
        if needs_decoding and not has_diverged:
            self._expected = deque(self.segment)
            return []
        self._resumed_tokens = self._usage.tokens
        self._omits_server_grammar = True
        return [part for token in self.segment for part in self._to_prompt_parts(token)]

    def _to_prompt_parts(self, token: GeneratedToken) -> Sequence[int | str]:
        return [token.token_id] if token.n_tokens == 1 else self._spell_continuation(token.text)

    @property
    def resumed_output(self) -> Sequence[GeneratedToken]:
        """The tokens that the last payload's prompt leaves out, because its penalties must count them."""
        return self.segment.copy() if self._penalties_count_segment() else ()

    def _penalties_count_segment(self) -> bool:
        return self._constraint is None and _has_occurrence_penalty(self._sampling)

    def count_prompt(self, backend: Backend) -> None:
        """Finish the request with only its prompt's length."""
        self._usage = Usage(prompt_tokens=len(backend.tokenize({"prompt": self._prompt, "images": self._images})))
        self._finish_reason = "stop"

    @convert_panics()
    def create_claim(self, backend: Backend) -> SlotClaim:
        """Tokenize the prompt, and return its request for a slot, with the turn boundaries at which to cache it."""

        def encode(text: str) -> list[int]:
            if self._images:  # Match the prompt, in which `_prepare_text` has made the same replacement.
                text = text.replace(BREAK, ZERO_WIDTH_SPACE)
            parts = self._metadata.split_prompt(text)
            return backend.tokenize({"prompt": parts, "images": self._images}, add_special_tokens=False)

        params = self._rendered_params
        tokens = backend.tokenize({"prompt": as_single_prompt(self._prompt), "images": self._images})
        self._prompt_token_ids = tokens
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
        self._draft_counts.append((0, 0))  # The completion's chunks update this entry.
        self._held_token = None
        prompt = self._segment_prompt.copy()
        if not self._penalties_count_segment():  # Otherwise, `Completion` gets the segment as `resumed_output`.
            prompt += self._resume_segment()
        sampling = self._sampling
        completion_seed = self._seed ^ self._resumed_tokens  # Each starting position gets its own random numbers.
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
            "seed": min(completion_seed, _RANDOM_SEED_SENTINEL - 1),
            "n_predict": -1 if sampling.max_tokens is None else sampling.max_tokens - self._resumed_tokens,
            "stream": True,
            "return_progress": True,
            "timings_per_token": True,
        }
        if self._prompt_token_ids and prompt == self._prompt:
            payload["prompt_tokens"] = self._prompt_token_ids  # Saves tokenizing the prompt again.
        if self._images:
            payload["images"] = self._images
        if self._params.benchmark:
            payload |= {"ignore_eos": True, "cache_prompt": False}
        if self._params.top_logprobs is not None:
            payload["n_probs"] = max(1, self._params.top_logprobs)
        if self._constraint is not None and not self._omits_server_grammar:
            payload["grammar"] = to_llamacpp_grammar(self._constraint, self._special_token_ids)
            if isinstance(self._constraint, Step):
                payload["grammar_prefix"] = self._parser.step_text
        if _has_occurrence_penalty(sampling):
            payload |= {name: getattr(sampling, name) for name in PENALTIES}
        return payload

    def process_chunk(self, chunk: Chunk) -> Sequence[ParsedOutput]:
        """Parse a server chunk (an error, prefill progress or text) into outputs. Raises EngineError for an error."""
        if self.must_resume:  # The chunk belongs to an obsolete completion.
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
            return (self._process_prefill_progress(progress),)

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

    def _process_prefill_progress(self, progress: Chunk) -> TextDelta:
        """Return an empty delta with the prefill's progress. On request, the first one also has the prompt's usage."""
        reports_prompt_usage = self._params.report_prompt and not self._usage.prompt_tokens
        if not self._usage.tokens:  # After that, the server's prompt may include output tokens.
            self._record_prompt_usage(int(progress["total"]), int(progress["cache"]))
        prefill = PrefillProgress(
            prefilled_tokens=int(progress["processed"]),
            prompt_tokens=int(progress["total"]),
            cached_tokens=int(progress["cache"]),
        )
        return TextDelta("", 0, prompt_usage=self._usage if reports_prompt_usage else None, prefill=prefill)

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
        """Emit a chunk's text and handle its finish reason. Text that may be EOS is held back until the next chunk."""
        held = self._held_token
        self._held_token = None
        reason = choice.get("finish_reason")
        if held and reason in (None, "length"):  # The model did not stop, so the held token was not EOS.
            yield from self._emit_text(*held)
        if reason is None:
            text = choice["text"]
            logprobs = _parse_logprobs(choice, self._params.top_logprobs)
            may_be_eos = text.endswith(self._special_tokens)
            if may_be_eos:
                self._held_token = _HeldToken(text, logprobs, num_generated, token_id)
            elif not self.is_finished and not self.must_resume:  # The held token may have ended this completion.
                yield from self._emit_text(text, logprobs, num_generated, token_id)
            return
        if reason != "length":  # The model stopped. Drop its EOS token from both the text and the count.
            held_text = held.text if held else ""
            eos_text = next(filter(held_text.endswith, self._special_tokens), "")
            num_generated -= 1
            yield from self._emit_text(held_text.removesuffix(eos_text), (), num_generated)
        yield from self._end_response(reason, num_generated)

    def _end_response(self, reason: str, num_generated: int) -> Iterator[ParsedOutput]:
        """Set the finish reason once the server has ended a completion.

        If the model stopped inside a tool call, the request continues instead, with the server enforcing that step.
        Raises EngineError if a response that was resumed without its grammar stops before its JSON is complete.
        """
        if self.is_finished:
            return
        is_truncated = reason == "length"
        if not is_truncated and self._enforce_step():
            return
        yield from self._emit_text("", (), num_generated)
        if not is_truncated and self._omits_server_grammar and self._grammar and not self._grammar.is_accepting:
            raise EngineError("cannot enforce the JSON schema: the resumed response ended early")
        self._finish_reason = "length" if is_truncated else "stop"

    def _emit_text(
        self, text: str, token_logprobs: Sequence[SampledTokenLogprob], num_generated: int, token_id: int = -1
    ) -> Iterator[ParsedOutput]:
        """Parse `text`, yield its outputs, and update usage, logprobs and stop conditions.

        `num_generated` is cumulative.
        """
        if not self._parser.allows(text) and self._enforce_step():
            return  # The text violates a step of a tool call. The next completion replaces it under a grammar.
        n_new_tokens = max(0, num_generated - self._usage.tokens)
        self._record_output(text, token_logprobs, n_new_tokens, token_id)
        if text and self._strip_leading_space:
            text = text.removeprefix(" ")
            self._strip_leading_space = False
        outputs = list(self._parser.feed(text, n_new_tokens))
        logprobs = self._align_logprobs(token_logprobs, text)
        self._output_bytes += text.encode()
        # The grammar counts only while it is still the current constraint.
        is_complete = self._parser.is_finished or (not self.must_resume and self._grammar and self._grammar.is_finished)
        outputs = annotate_last_delta(outputs, tokens=n_new_tokens, logprobs=logprobs)
        yield from self._attach_unreported_tokens(outputs)
        if is_complete:
            self._finish_reason = "stop"
        elif self.must_resume and self._usage.tokens >= (self._sampling.max_tokens or self._context_tokens):
            self._finish_reason = "length"  # No tokens are left for another completion.

    def _record_output(self, text: str, logprobs: Sequence[SampledTokenLogprob], n_tokens: int, token_id: int) -> None:
        """Add generated text to the usage and the output, and to any checkpoint unless `token_id` is -1 (unknown)."""
        first_token_seconds = self._usage.first_token_seconds or time.perf_counter() - self._start_time
        self._usage = self._usage.model_copy(
            update={"tokens": self._usage.tokens + n_tokens, "first_token_seconds": first_token_seconds}
        )
        self._output_texts.append(text)
        if self._params.checkpoint and token_id >= 0:
            token = GeneratedToken(token_id, logprobs[0] if logprobs else None, text, n_tokens)
            self.segment.append(token)
            self._unreported_tokens.append(token)

    def _align_logprobs(self, entries: Sequence[SampledTokenLogprob], text: str) -> tuple[SampledTokenLogprob, ...]:
        """Buffer the logprobs of `text`, and return those of all tokens whose text the parser no longer holds back."""
        if self._logprobs is None:
            return ()
        for entry in entries:
            self._logprobs.push(entry, text)
        return self._logprobs.pop_ready(self._parser.buffered_characters)

    def _attach_unreported_tokens(self, outputs: list[ParsedOutput]) -> list[ParsedOutput]:
        """Attach the tokens that the client's checkpoint lacks to `outputs`, and return the outputs.

        A grammar cannot resume midway. So under a grammar, tokens are withheld until an output is visible to the
        client: until then, an interrupted segment can simply start over.
        """
        if self._unreported_tokens and (self._grammar is None or any(map(is_visible, outputs))):
            outputs = attach_tokens(outputs, *self._unreported_tokens)
            self._unreported_tokens = []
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
    """Return a prompt's text, without `BREAK`s if it has images. Raises EngineError if the template dropped an image.

    A prompt with images can hold no token IDs, so an invisible character breaks up quoted control tokens instead.
    """
    if not n_images:
        return text
    if len(set(IMAGE_MARKER.findall(text))) < n_images:
        raise EngineError("the chat template dropped an image", "bad_request")
    return text.replace(BREAK, ZERO_WIDTH_SPACE)


def _reject_huge_prompt(prompt: Sequence[int | str], context_tokens: int, max_token_characters: int) -> None:
    """Raise EngineError, without tokenizing, if even the longest tokens could not make a huge prompt fit."""
    characters = sum(len(part) for part in prompt if isinstance(part, str))
    if characters > max(LONG_PROMPT_CHARACTERS, context_tokens * max_token_characters):
        reason = f"the prompt has {characters} characters; the context length is {context_tokens} tokens"
        raise EngineError(reason, "context_overflow")


def _validate_schemas(params: ChatParams) -> None:
    validate_strict_tools(params.enabled_tools)
    if (schema := build_response_schema(params)) is not None:
        to_llamacpp_grammar(schema, {})  # This raises EngineError for an invalid schema.


def _clamp_sampling(sampling: Sampling, context_tokens: int, vocab_size: int) -> Sampling:
    """Clamp sampling values to what llama.cpp's int32 and float32 can hold, and to what it can run efficiently."""
    values = sampling.model_dump(exclude_none=True)
    # The server allocates `repetition_context` entries up front.
    for name, limit in (("top_k", vocab_size), ("repetition_context", context_tokens), ("max_tokens", context_tokens)):
        if name in values:
            values[name] = min(values[name], limit)
    for name in ("top_p", "repetition_penalty"):
        values[name] = max(values[name], MIN_SAMPLING_VALUE)
    if values["temperature"] < MIN_SAMPLING_VALUE:
        values["temperature"] = 0.0
    # Without any filter, the server would compute a softmax over the whole vocabulary for each token. This floor drops
    # only the tokens whose logit, divided by the temperature, is more than `SAMPLING_RANGE` below the best.
    values["min_p"] = max(values["min_p"], math.exp(-SAMPLING_RANGE * values["temperature"]))
    return sampling.model_copy(update=values)


def _has_occurrence_penalty(sampling: Sampling) -> bool:
    return any(getattr(sampling, name) for name in PENALTIES)


def _validate_params(params: ChatParams, vocab_size: int) -> None:
    """Raise EngineError for what the server cannot do. It would silently ignore out-of-range token IDs."""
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
