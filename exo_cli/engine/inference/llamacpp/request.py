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
from exo_cli.engine.core.sampling import Sampling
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
from exo_cli.engine.inference.cache_salt import salt_tokens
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
from exo_cli.engine.inference.llamacpp.slot_claim import SlotClaim
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata
from exo_cli.engine.inference.panics import convert_panics
from exo_cli.engine.inference.text.call_ban import ban_call_marker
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

_MAX_SEED = 2**32 - 2
"""llama.cpp treats 2**32 - 1 as a request for a random seed."""
_UNKNOWN_TOKEN_ID = -1
_MAX_TOP_P_ERROR = 1e-3


class _HeldToken(NamedTuple):
    """The arguments of `_emit_text` for a token that is held back because it may be EOS."""

    text: str
    logprobs: Sequence[SampledTokenLogprob]
    num_generated: int
    token_id: int


class Request:
    """A generation request, which runs on the server as one or more *completions*.

    - A *prompt* is a list of token IDs and strings. The *response* is the output of all completions together.
    - The *constraint* is the grammar that the output must follow at present. The server takes one grammar per
      completion, so a change of constraint stops the completion, and a new completion resumes from the KV cache.
    - The *segment* is the tokens generated since the constraint last changed. Without a checkpoint, it stays empty.
    - A `Step` is the constraint for one part of a tool call. The parser checks a step, and the server is told to
      enforce the step only after a token has violated it. A valid tool call thus needs no new completion.
    - The *checkpoint* is the caller's record of the generated tokens, from which an interrupted response is resumed.
      Those tokens are prefilled, or generated again if the server would have to resume a grammar or a client's seed.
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
        self.cache_salt = params.cache_salt
        self._cancelled = cancelled
        self._context_tokens = context_tokens
        self.counts_only = bool(params.count_only)
        self._seed = resolve_seed(params)
        _validate_params(params, tokenizer_metadata.vocab_size)

        # Render the prompt, with a marker in place of each image.
        self._params_with_image_markers, self._images = extract_images(params, has_projector=has_projector)
        self._metadata = tokenizer_metadata
        prompt, self._parser = prepare_prompt(task_id, self._params_with_image_markers, tokenizer_metadata)
        if not prompt.content:
            raise EngineError("the prompt is empty", "bad_request")
        sampling = tokenizer_metadata.sampling_defaults.resolve(params, may_reason=self._parser.may_reason)
        self._sampling = _clamp_sampling(sampling, context_tokens, tokenizer_metadata.vocab_size)
        self._logit_bias = ban_call_marker(params, self._metadata.template, self._metadata.special_token_ids.get)
        self._prompt_text = str(prompt.content)
        # Checksums show where two requests' prompts diverge. They omit the image markers, which are random.
        self._checksums = checksum_prompt(IMAGE_MARKER.sub("", self._prompt_text))
        self._prompt: list[int | str]
        if isinstance(prompt.content, str):
            text = _adapt_text_to_images(prompt.content, len(self._images))
            self._prompt = tokenizer_metadata.split_prompt(text, raw=bool(params.raw))
        else:
            self._prompt = list(prompt.content)
        _reject_huge_prompt(self._prompt, context_tokens, tokenizer_metadata.max_token_characters)
        self._prompt_token_ids: list[int] = []  # Empty until the prompt is tokenized.
        # This count is only an upper bound until the prompt is tokenized.
        self._n_prompt_tokens = context_tokens if self._images else max_prompt_tokens(self._prompt)

        # The output so far.
        self._special_tokens = tokenizer_metadata.special_tokens
        self._strip_leading_space = tokenizer_metadata.adds_space_prefix and not prompt.continues_text
        self._held_token: _HeldToken | None = None  # A special token that is not emitted yet, because it may be EOS.
        self._logprobs = None if params.top_logprobs is None else LogprobBuffer()
        self._recorder = prompt.recorder
        self._output_texts: list[str] = []
        self._eos_text = ""
        self._output_bytes: list[int] = []  # The output's UTF-8 byte values, which `_grammar_checker` reads.
        self._unreported_tokens: list[GeneratedToken] = []  # The tokens that the checkpoint does not have yet.
        self._usage = Usage()
        self._draft_counts: list[tuple[int, int]] = []  # Drafted and accepted tokens of each completion.
        self._finish_reason: FinishReason | None = None
        self.failure: Exception | None = None

        # The current constraint and its segment.
        constraint = self._parser.constraint
        self._server_constraint: Constraint | None = None if isinstance(constraint, Step) else constraint
        self._step_to_enforce: Step | None = None  # The server enforces a step only after the model has violated it.
        self._grammar_checker: Grammar | None = None
        self.segment: list[GeneratedToken] = []
        self._segment_prompt: list[int | str] = []  # The prompt, followed by the output that precedes the segment.

        # How the current completion resumes: the segment is either appended to its prompt, or generated again.
        self._n_output_tokens_in_prompt = 0
        self._is_segment_in_prompt = False
        self._expected_tokens = deque[GeneratedToken]()  # The tokens that the server has yet to generate again.
        self._has_diverged = False  # Whether the server generated something other than an expected token.

    @property
    def reserved_tokens(self) -> int:
        """About how much KV cache it holds or waits for. The output is reserved a step at a time."""
        n_output = self._usage.tokens + count_step_tokens(self._context_tokens)
        return min(self._context_tokens, self._n_prompt_tokens + min(n_output, self._sampling.max_tokens or n_output))

    @property
    def is_finished(self) -> bool:
        return self._finish_reason is not None or self.failure is not None

    @property
    def must_resume(self) -> bool:
        """Whether the current completion is obsolete and the response continues with a new payload."""
        return not self.is_finished and (self._has_diverged or self._needed_constraint is not self._server_constraint)

    @property
    def _needed_constraint(self) -> Constraint | None:
        """The constraint that the server has to enforce: the parser's, except for a step that was not violated."""
        constraint = self._parser.constraint
        return None if isinstance(constraint, Step) and constraint is not self._step_to_enforce else constraint

    def _find_unenforced_step(self) -> Step | None:
        """Return the `Step` that the output must follow now, or None if there is none or the server enforces it."""
        required = self._parser.constraint
        is_enforced_by_server = required is self._server_constraint
        return required if isinstance(required, Step) and not is_enforced_by_server else None

    def drop_constraint(self) -> bool:
        """Continue without a step that the server failed to enforce. Return False if the request depends on it."""
        return isinstance(self._server_constraint, Step) and self._parser.drop_constraint()

    @convert_panics()
    def replay(self) -> list[ParsedOutput]:
        """Process the checkpoint's tokens, if any, as if they had just been generated, and return their output.

        This may finish the request. Raises ContextOverflowError if the prompt and these tokens exceed the context.
        """
        checkpoint = self._params.checkpoint
        outputs = list[ParsedOutput]()
        if checkpoint is None or not checkpoint.tokens:
            return outputs
        self._record_prompt_usage(checkpoint.prompt_tokens, cached_tokens=0)
        self._parser.reserve_answer(self._context_tokens - checkpoint.prompt_tokens, self._sampling.max_tokens)
        for token in checkpoint.tokens:
            self._start_segment_if_needed()
            logprobs = (token.logprob,) if token.logprob else ()
            num_generated = self._usage.tokens + token.n_tokens
            # This call adds the token to `_usage.tokens`, and sets `_finish_reason` if the token ends the response.
            outputs += self._emit_text(token.text, logprobs, num_generated, token.token_id)
        self._unreported_tokens.clear()  # The checkpoint already has them.
        total_tokens = checkpoint.prompt_tokens + self._usage.tokens
        if self._usage.tokens == self._sampling.max_tokens:
            self._finish_reason = self._finish_reason or "length"
        elif total_tokens > self._context_tokens:
            raise ContextOverflowError(total_tokens, self._context_tokens)
        return merge_replayed(outputs)

    def _start_segment_if_needed(self) -> None:
        """Start the first segment, or a new one if the constraint changed. Raises EngineError for an invalid schema."""
        is_first_segment = not self._segment_prompt
        if is_first_segment:
            _validate_schemas(self._params)  # Checked only once, before any output.
            self._start_segment(self._prompt)
        elif self._needed_constraint is not self._server_constraint:
            *leading_parts, final_string = self._prompt  # A rendered prompt always ends with a string.
            output = "".join(self._output_texts)
            self._start_segment([*leading_parts, f"{final_string}{output}"])

    def _start_segment(self, prompt_and_output: list[int | str]) -> None:
        """Switch to the needed constraint, and start an empty segment after the prompt and all the output so far."""
        self._segment_prompt = prompt_and_output
        self._server_constraint = self._needed_constraint
        self._n_output_tokens_in_prompt = self._usage.tokens
        if self._server_constraint is None or isinstance(self._server_constraint, Step):  # The parser checks a step.
            self._grammar_checker = None
        else:
            self._grammar_checker = create_byte_grammar(self._server_constraint, self._output_bytes)
        self.segment = []
        self._is_segment_in_prompt = False

    def _resume_segment(self) -> list[int | str]:
        """Prepare the next completion to continue the segment, and return the parts to append to its prompt.

        Normally the segment's tokens are appended. But the server cannot start a grammar or a seeded random generator
        midway, so in those cases the server must generate the tokens again, and nothing is appended. If such an attempt
        has just produced different tokens, the segment is appended after all.
        """
        has_diverged = self._has_diverged
        self._has_diverged = False
        has_client_seed = self._params.sampling.seed is not None
        is_greedy = not self._sampling.temperature
        must_regenerate = self._server_constraint is not None or (has_client_seed and not is_greedy)
        if must_regenerate and not has_diverged:
            self._expected_tokens = deque(self.segment)
            return []
        self._n_output_tokens_in_prompt = self._usage.tokens  # All the output so far is now part of the prompt.
        self._is_segment_in_prompt = True
        return [part for token in self.segment for part in self._to_prompt_parts(token)]

    def _to_prompt_parts(self, token: GeneratedToken) -> Sequence[int | str]:
        return [token.token_id] if token.n_tokens == 1 else self._metadata.spell_continuation(token.text)

    @property
    def resumed_output(self) -> Sequence[GeneratedToken]:
        """The tokens that the last payload's prompt leaves out, because its penalties must count them."""
        return self.segment.copy() if self._passes_segment_separately() else ()

    def _passes_segment_separately(self) -> bool:
        return self._server_constraint is None and _needs_penalty_biases(self._sampling)

    def count_prompt(self, backend: Backend) -> None:
        """Finish the request with only its prompt's length."""
        self._usage = Usage(prompt_tokens=len(backend.tokenize({"prompt": self._prompt, "images": self._images})))
        self._finish_reason = "stop"

    @convert_panics()
    def create_claim(self, backend: Backend) -> SlotClaim:
        """Tokenize the prompt and remember its tokens. Return a claim for a server slot and its KV cache."""

        def encode_suffix(text: str) -> list[int]:
            """Tokenize a suffix of the rendered prompt. Unlike the whole prompt, a suffix gets no BOS."""
            if self._images:  # A prompt with images is sent as one string, so it cannot be split at a quoted token.
                text = _escape_quoted_control_tokens(text)
            parts = self._metadata.split_prompt(text)
            return backend.tokenize({"prompt": parts, "images": self._images}, add_special_tokens=False)

        params = self._params_with_image_markers
        tokens = backend.tokenize({"prompt": as_single_prompt(self._prompt), "images": self._images})
        self._prompt_token_ids = tokens
        self._n_prompt_tokens = len(tokens)
        self._parser.reserve_answer(self._context_tokens - len(tokens), self._sampling.max_tokens)
        boundaries = find_turn_boundaries(params, self._prompt_text, self._metadata, encode_suffix, len(tokens))
        boundaries = boundaries.skip_unmergeable(tokens, self._metadata.special_token_ids.values())
        # A long turn that the template will rewrite needs a copy. Taken a little sooner, that serves an edit too.
        is_rewritten = len(boundaries.continuations) > 1
        return SlotClaim(
            salt_tokens(tokens, self.cache_salt, params.history_tag),
            self.reserved_tokens,
            boundaries.positions,
            boundaries.positions if is_rewritten else boundaries.continuations,
            starts_turn=not params.raw and params.messages[-1].role == "user",
            uses_cache=params.benchmark in {None, "cached"},
            has_images=bool(self._images),
            cache_salt=self.cache_salt,
            cancelled=self._cancelled,
        )

    @convert_panics()
    def build_payload(self) -> Payload:
        """Reset the state that belongs to one completion, and return the payload for the next `Completion`.

        Raises:
            EngineError: The schema is invalid. The server would silently ignore it.
        """
        self._start_segment_if_needed()
        self._draft_counts.append((0, 0))  # The completion's chunks update this entry.
        self._held_token = None  # Discard any token that the previous completion held back.
        prompt = self._segment_prompt.copy()
        # With penalties, the caller may pass the segment to `Completion` separately, so that its tokens are counted.
        if not self._passes_segment_separately():
            prompt += self._resume_segment()  # Sets `_is_segment_in_prompt` if it returns the segment's tokens.
        sampling = self._sampling
        start_position = self._n_output_tokens_in_prompt
        completion_seed = self._seed ^ start_position  # Each starting position gets its own random numbers.
        payload: Payload = {
            "prompt": as_single_prompt(prompt),
            "logit_bias": self._logit_bias,
            "repeat_penalty": sampling.repetition_penalty,
            "repeat_last_n": sampling.repetition_context,
            "temperature": sampling.temperature,
            "top_k": sampling.top_k,
            "top_p": sampling.top_p,
            **_plan_samplers(sampling, self._metadata.vocab_size),
            "seed": min(completion_seed, _MAX_SEED),
            "n_predict": -1 if sampling.max_tokens is None else sampling.max_tokens - start_position,
            "stream": True,
            "return_progress": True,
            "timings_per_token": True,
            "cache_salt": self.cache_salt,
            "history_tag": self._params.history_tag,
        }
        is_original_prompt = prompt == self._prompt  # No output has been appended.
        if is_original_prompt and self._prompt_token_ids:
            payload["prompt_tokens"] = self._prompt_token_ids  # Saves tokenizing the prompt again.
        if self._images:
            payload["images"] = self._images
        if self._params.benchmark:
            payload |= {"ignore_eos": True, "cache_prompt": self._params.benchmark == "cached"}
        if self._params.top_logprobs is not None:
            payload["n_probs"] = max(1, self._params.top_logprobs)
        # The server cannot start a grammar midway, so it gets no grammar if the prompt ends with the segment's tokens.
        if self._server_constraint is not None and not self._is_segment_in_prompt:
            payload["grammar"] = to_llamacpp_grammar(self._server_constraint, self._metadata.special_token_ids)
            if isinstance(self._server_constraint, Step):
                payload["grammar_prefix"] = self._parser.step_text
        if _needs_penalty_biases(sampling):
            payload |= {name: getattr(sampling, name) for name in PENALTIES}
        elif sampling.presence_penalty:
            payload |= {"presence_penalty": sampling.presence_penalty, "penalized_prompt_tokens": start_position}
        return payload

    def process_chunk(self, chunk: Chunk) -> Sequence[ParsedOutput]:
        """Parse a chunk into outputs, and set the finish reason if the response ends. Raises any server error."""
        if self.must_resume:  # A new completion is about to replace this one, so its remaining chunks are ignored.
            return ()
        if (error := chunk.get("error")) is not None:
            is_context_overflow = "n_prompt_tokens" in error  # Only an overflow error reports the prompt's length.
            has_output = self._usage.tokens > 0
            if is_context_overflow and has_output:  # The original prompt fit, but the output has filled the context.
                self._finish_reason = "length"
                return ()
            raise self._convert_error(error)
        if self._cancelled():
            self._finish_reason = "cancelled"
            return ()
        if (progress := chunk.get("prompt_progress")) is not None:
            return (self._process_prefill_progress(progress),)
        return self._process_output_chunk(chunk)

    def _process_output_chunk(self, chunk: Chunk) -> Sequence[ParsedOutput]:
        """Record a chunk's speculative draft counts, and return the outputs for its token or finish reason, if any."""
        timings = chunk.get("timings") or {}
        if "draft_n" in timings:  # The counts are cumulative, so they replace the current completion's entry.
            self._draft_counts[-1] = int(timings["draft_n"]), int(timings["draft_n_accepted"])
        if not chunk.get("choices"):
            return ()
        [choice] = chunk["choices"]
        token_id = parse_token_id(chunk)
        if self._expected_tokens:  # The server is regenerating checkpoint tokens, which the client already has.
            self._check_regenerated_token(token_id, choice)
            return ()
        num_generated = self._n_output_tokens_in_prompt + int(timings.get("predicted_n", 0))
        return list(self._process_choice(choice, num_generated, token_id))

    def _check_regenerated_token(self, token_id: int, choice: Chunk) -> None:
        """Compare a token with the checkpoint's next token. If they differ, give up on regenerating the segment."""
        expected = self._expected_tokens.popleft()
        if (token_id, choice["text"]) != (expected.token_id, expected.text):
            self._has_diverged = True
            self._expected_tokens.clear()

    def _process_prefill_progress(self, progress: Chunk) -> TextDelta:
        """Record the prompt's token counts, and return a delta without text that reports the prefill's progress.

        If the client set `report_prompt`, the delta in which the counts first become known also carries them as usage.
        """
        were_counts_known = bool(self._usage.prompt_tokens)
        has_output = bool(self._usage.tokens)
        if not has_output:  # Once there is output, the prompt that the server reports may include that output.
            self._record_prompt_usage(int(progress["total"]), int(progress["cache"]))
        prefill = PrefillProgress(
            prefilled_tokens=int(progress["processed"]),
            prompt_tokens=int(progress["total"]),
            cached_tokens=int(progress["cache"]),
        )
        prompt_usage = self._usage if self._params.report_prompt and not were_counts_known else None
        return TextDelta(text="", tokens=0, prompt_usage=prompt_usage, prefill=prefill)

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
                "loop": self._parser.loop,
                "draft_tokens": sum(drafted for drafted, _ in self._draft_counts),
                "accepted_draft_tokens": sum(accepted for _, accepted in self._draft_counts),
            }
        )
        pieces = [*self._output_texts, self._eos_text]
        if self._finish_reason == "length" and self._parser.is_finished:  # The buffered text has ended the response.
            self._finish_reason = "stop"
        yield GenerationResult(
            self._finish_reason,
            usage,
            self._seed,
            stopped_by=self._parser.stopped_by,
            prompt_checksums=self._checksums,
            generated_text=self._recorder.join(pieces, self._parser) if self._recorder else "",
        )

    def _process_choice(self, choice: Chunk, num_generated: int, token_id: int) -> Iterator[ParsedOutput]:
        """Yield the outputs for a `choice` in OpenAI's format, which has either a token or a finish reason.

        The server sends EOS as ordinary text, and reports only in the next choice that the model has stopped. So text
        that ends with a special token is held back until the next choice shows whether that token was EOS.
        """
        held = self._held_token
        self._held_token = None
        reason = choice.get("finish_reason")
        has_model_stopped = reason not in (None, "length")
        if has_model_stopped:  # Leave EOS out of both the count and the text.
            num_without_eos = num_generated - 1
            text_before_eos = self._strip_final_special_token(held.text) if held else ""
            yield from self._emit_text(text_before_eos, token_logprobs=(), num_generated=num_without_eos)
            yield from self._end_completion(num_without_eos, has_model_stopped=True)
            if held and self.is_finished and not self._parser.is_finished:
                self._eos_text = held.text.removeprefix(text_before_eos)
            return
        if held:  # The special token was not EOS after all.
            yield from self._emit_text(held.text, held.logprobs, held.num_generated, held.token_id)
        if reason == "length":
            yield from self._end_completion(num_generated, has_model_stopped=False)
        else:
            yield from self._emit_or_hold_token(choice, num_generated, token_id)

    def _strip_final_special_token(self, text: str) -> str:
        for special_token in self._special_tokens:
            if text.endswith(special_token):
                return text.removesuffix(special_token)
        return text

    def _emit_or_hold_token(self, choice: Chunk, num_generated: int, token_id: int) -> Iterator[ParsedOutput]:
        """Emit a chunk's token. A special token may be EOS, so it is held back until the next chunk instead."""
        text = choice["text"]
        logprobs = _parse_logprobs(choice, self._params.top_logprobs)
        if text.endswith(self._special_tokens):
            self._held_token = _HeldToken(text, logprobs, num_generated, token_id)
            return
        if self.is_finished or self.must_resume:  # The previous token finished the response or changed the constraint.
            return
        yield from self._emit_text(text, logprobs, num_generated, token_id)

    def _end_completion(self, num_generated: int, *, has_model_stopped: bool) -> Iterator[ParsedOutput]:
        """Finish the response now that a completion has ended, unless the model stopped inside a call or reasoning.

        Raises EngineError if a response that was resumed without its grammar stops before its JSON is complete.
        """
        if self.is_finished:
            return
        if has_model_stopped and (unfinished_step := self._find_unenforced_step()) is not None:
            self._step_to_enforce = unfinished_step  # `must_resume` now asks for a completion that enforces this step.
            return
        # Count any final tokens that came without text.
        yield from self._emit_text(text="", token_logprobs=(), num_generated=num_generated)
        if has_model_stopped and self._parser.eos_replacement:
            self._parser.close_reasoning()  # `must_resume` now asks for a completion that writes the marker.
            return
        # The server gets no grammar for a segment that is resumed as part of the prompt.
        stopped_without_grammar = has_model_stopped and self._is_segment_in_prompt
        if stopped_without_grammar and self._grammar_checker and not self._grammar_checker.is_accepting:
            raise EngineError("cannot enforce the JSON schema: the resumed response ended early")
        self._finish_reason = "stop" if has_model_stopped else "length"

    def _emit_text(
        self,
        text: str,
        token_logprobs: Sequence[SampledTokenLogprob],
        num_generated: int,
        token_id: int = _UNKNOWN_TOKEN_ID,
    ) -> Iterator[ParsedOutput]:
        """Add `text` to the response and yield its parsed outputs. Set the finish reason if the response ends here.

        Text that would make a tool call invalid is dropped. `num_generated` counts the output so far, including `text`.
        """
        if not self._parser.allows(text) and (step := self._find_unenforced_step()) is not None:
            self._step_to_enforce = step  # `must_resume` now asks for a completion that enforces this step.
            return
        n_new_tokens = max(0, num_generated - self._usage.tokens)
        self._record_output(text, token_logprobs, n_new_tokens, token_id)
        outputs = self._parse_text(text, token_logprobs, n_new_tokens)
        is_complete = self._parser.is_finished or self._is_grammar_finished()
        yield from self._attach_tokens_for_checkpoint(outputs)

        if is_complete:
            self._finish_reason = "stop"
        elif self._parser.must_truncate:
            self._finish_reason = "length"
        elif self.must_resume and self._usage.tokens >= (self._sampling.max_tokens or self._context_tokens):
            self._finish_reason = "length"  # A new completion is needed, but no tokens are left for it.

    def _parse_text(self, text: str, logprobs: Sequence[SampledTokenLogprob], n_tokens: int) -> list[ParsedOutput]:
        """Feed the text of `n_tokens` tokens to the parser, and return its outputs with that count and the logprobs."""
        if text and self._strip_leading_space:  # SentencePiece puts a space before the response's first word.
            text = text.removeprefix(" ")
            self._strip_leading_space = False
        outputs = list(self._parser.feed(text, n_tokens))
        ready_logprobs = self._align_logprobs(logprobs, text)
        self._output_bytes += text.encode()  # `_grammar_checker` reads these bytes.
        return annotate_last_delta(outputs, tokens=n_tokens, logprobs=ready_logprobs)

    def _is_grammar_finished(self) -> bool:
        """Whether the output has reached the end of the current constraint's grammar."""
        if self.must_resume:  # The constraint has just changed, so the checker still has the previous grammar.
            return False
        return bool(self._grammar_checker and self._grammar_checker.is_finished)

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
        """Buffer the logprob of `text`, and return the buffered logprobs whose text the parser has already emitted."""
        if self._logprobs is None:
            return ()
        for entry in entries:  # There is at most one entry, even if `text` took several tokens.
            self._logprobs.push(entry, text)
        return self._logprobs.pop_ready(self._parser.buffered_characters)

    def _attach_tokens_for_checkpoint(self, outputs: list[ParsedOutput]) -> list[ParsedOutput]:
        """Return `outputs` with the newly generated tokens attached, so that the caller adds them to the checkpoint.

        Under a grammar, the tokens are held back until the client sees some output. The server cannot resume a grammar
        midway, so an interrupted segment is easiest to redo if none of its tokens are in the checkpoint.
        """
        if self._unreported_tokens and (self._grammar_checker is None or any(map(is_visible, outputs))):
            outputs = attach_tokens(outputs, *self._unreported_tokens)
            self._unreported_tokens = []
        return outputs

    def _record_prompt_usage(self, prompt_tokens: int, cached_tokens: int) -> None:
        self._n_prompt_tokens = prompt_tokens
        self._usage = Usage(prompt_tokens=prompt_tokens, cached_tokens=cached_tokens)

    def _convert_error(self, error: Chunk) -> EngineError:
        if error.get("type") == "exceed_context_size_error":
            return ContextOverflowError(int(error["n_prompt_tokens"]), self._context_tokens)
        code = "bad_request" if error.get("type") == "invalid_request_error" else "generation_failed"
        return EngineError(f"llama.cpp: {error.get('message')}", code)


def _adapt_text_to_images(text: str, n_images: int) -> str:
    """Adapt a rendered prompt for being sent with images, if it has any. Raises EngineError if an image is missing."""
    if not n_images:
        return text
    if len(set(IMAGE_MARKER.findall(text))) < n_images:
        raise EngineError("the chat template dropped an image", "bad_request")
    return _escape_quoted_control_tokens(text)


def _escape_quoted_control_tokens(text: str) -> str:
    """Keep the server from recognizing control tokens, such as `<|im_end|>`, that a message merely quotes.

    Rendering has put a `BREAK` marker inside each quoted token, and a prompt is normally split at those markers.
    A prompt with images must be sent as a single text, so an invisible character takes each marker's place.
    """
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
    return sampling.model_copy(update=values)


def _plan_samplers(sampling: Sampling, vocab_size: int) -> Payload:
    """Return the server's `samplers` in order, and its `min_p`.

    A softmax, top-p or a penalty takes the server milliseconds for a whole vocabulary. So `min_p` gets a floor that
    drops the tokens that cannot be drawn, and it runs before those samplers unless the request needs it after them.
    """
    floor = math.exp(-SAMPLING_RANGE * (sampling.temperature or 0))  # The temperature is applied last.
    is_top_k_first = bool(sampling.top_k) and not sampling.presence_penalty  # That is the cheapest filter.
    if sampling.min_p or sampling.repetition_penalty != 1 or is_top_k_first:
        samplers = ["penalties", "top_k", "top_p", "min_p", "temperature"]
        return {"samplers": samplers, "min_p": max(sampling.min_p or 0, floor)}
    tail_mass = 1 - (sampling.top_p or 1)
    if tail_mass and sampling.temperature:  # Top-p needs the total probability, so the floor must hardly change that.
        floor = min(tail_mass, _MAX_TOP_P_ERROR) / (sampling.top_k or vocab_size)
    floor *= math.exp(-abs(sampling.presence_penalty or 0))  # The penalty moves a token this much closer to the best.
    return {"samplers": ["min_p", "penalties", "top_k", "top_p", "temperature"], "min_p": floor}


def _needs_penalty_biases(sampling: Sampling) -> bool:
    """Whether the penalties must be sent as logit biases, which is exact but takes one request for each token.

    A presence penalty alone is many models' default, so the server applies it when sampling, and can still draft.
    """
    is_window_taken = sampling.repetition_penalty != 1  # The server has one window for all penalties.
    is_greedy = not sampling.temperature
    return bool(sampling.frequency_penalty or (sampling.presence_penalty and (is_window_taken or is_greedy)))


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
