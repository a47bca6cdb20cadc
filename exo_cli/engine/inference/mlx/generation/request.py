"""Per-request state on rank 0: prompt, sampler, output and stop conditions."""

import json
import time
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

from exo_cli.engine.core.chunks import FinishReason, GeneratedToken, SampledTokenLogprob, TokenLogprob, Usage
from exo_cli.engine.core.limits import LONG_PROMPT_CHARACTERS
from exo_cli.engine.core.prompt_checksums import checksum_prompt
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference import (
    Cancelled,
    ContextOverflowError,
    EngineError,
    GenerationResult,
    TextDelta,
    check_tokens,
)
from exo_cli.engine.inference.cache_salt import salt_tokens, use_salt
from exo_cli.engine.inference.mlx.caches.kv_cache import NO_CACHE_ID
from exo_cli.engine.inference.mlx.generation.prompt_logprobs import PromptScorer
from exo_cli.engine.inference.mlx.generation.sampler import LogprobCollector, Sampler, make_logits_processors
from exo_cli.engine.inference.mlx.generation.sampling_ops import Array, to_mlx
from exo_cli.engine.inference.text.call_ban import ban_call_marker
from exo_cli.engine.inference.text.output_parser import ParsedOutput, annotate_last_delta
from exo_cli.engine.inference.text.partial_response import attach_tokens, merge_replayed, resolve_seed
from exo_cli.engine.inference.text.prompt import prepare_prompt
from exo_cli.engine.inference.text.structured_output import Step
from exo_cli.engine.inference.text.tokenizer import ModelTokenizer

if TYPE_CHECKING:
    from exo_cli.engine.inference.mlx.vision.prompt import PromptImages
    from exo_cli.engine.inference.text.structured_output import Constraint, Grammar

_SLICE_CHARACTERS = 1 << 14
_TYPICAL_TOKEN_CHARACTERS = 3


class Request:
    """A generation request.

    `cache_id` identifies its KV cache outside a decode batch, and is `NO_CACHE_ID` while it waits or decodes.
    `num_computed_tokens` counts the positions in its KV cache. `scheduled_at` is when its prefill first began.
    A resumable request has a checkpoint: the tokens generated before an interruption. It starts out empty.
    """

    def __init__(
        self,
        task_id: str,
        params: ChatParams,
        cancelled: Cancelled,
        tokenizer: ModelTokenizer,
        context_tokens: int,
        images: PromptImages | None = None,
    ) -> None:
        """Prepare the prompt and sampler. Raises EngineError if the request is invalid or its prompt is too long."""
        self._start_time = time.perf_counter()
        self.task_id = task_id
        self.client_id = params.client_id
        self.cache_salt = params.cache_salt
        self._history_tag = params.history_tag
        self.cancelled = cancelled
        self.images = images
        self._reports_prompt_usage = params.report_prompt
        self.output_tokens: list[int] = []
        self.cache_id = NO_CACHE_ID
        self.num_computed_tokens = self.cached_tokens = 0
        self.draft_tokens = self.accepted_draft_tokens = 0  # Token counts of speculative decoding.

        _precheck_length(params, tokenizer, context_tokens)
        rendered, self._parser = prepare_prompt(task_id, params, tokenizer)
        self._recorder = rendered.recorder
        self._init_prompt(rendered.content, tokenizer, add_special_tokens=bool(params.raw))
        if params.count_only:  # The client only wants to know the prompt's length.
            self._max_tokens = 0
        else:
            self._max_tokens = _max_output_tokens(len(self.prompt), context_tokens, params.sampling.max_tokens)
            self._parser.reserve_answer(context_tokens - len(self.prompt), params.sampling.max_tokens)
        self.scorer = _create_scorer(params, self.prompt, tokenizer, context_tokens)  # Computes prompt logprobs.
        self._init_sampling(params, tokenizer)
        self._init_output(params, tokenizer, context_tokens, continues_text=rendered.continues_text)
        self._queued_at = time.perf_counter()
        self.scheduled_at: float | None = None

    def _init_prompt(self, content: str | Sequence[int], tokenizer: ModelTokenizer, add_special_tokens: bool) -> None:
        """Set `prompt` to the token IDs of `content`, which is either text or already token IDs, and validate them."""
        if isinstance(content, str):
            self.prompt = tokenizer.encode(content, add_special_tokens=add_special_tokens)
        else:
            self.prompt = list(content)
        self.prompt_text = str(content)
        self._checksums = checksum_prompt(self.prompt_text)  # The result reports these, to help explain cache misses.
        # The prefix cache must tell images apart. Besides recording where the images are, `locate` returns a copy of
        # the prompt in which each image token is replaced with the hash of its image.
        self._input_prompt = self.prompt if self.images is None else self.images.locate(self.prompt_text, self.prompt)
        self._prefix_cache_key = salt_tokens(self._input_prompt, self.cache_salt, self._history_tag)
        if tokenizer.vocab_size is not None:
            check_tokens("the prompt", self.prompt, tokenizer.vocab_size)

    def _init_sampling(self, params: ChatParams, tokenizer: ModelTokenizer) -> None:
        sampling = tokenizer.sampling_defaults.resolve(params, may_reason=self._parser.may_reason)
        self._seed = resolve_seed(params)
        self._logprobs = (
            None if params.top_logprobs is None else LogprobCollector(params.top_logprobs, tokenizer.decode_token)
        )
        self._create_grammar = tokenizer.create_grammar
        self._vocabulary = tokenizer.grammar_compiler  # The compiler is kept only to look up the bytes of tokens.
        self._constraint: Constraint | None = None  # The format that the output must follow, such as a JSON schema.
        self._grammar: Grammar | None = None  # The compiled form of `_constraint`, which masks the logits.
        logit_bias = ban_call_marker(params, tokenizer.template, tokenizer.find_token)
        self._processors = make_logits_processors(sampling, logit_bias, self.prompt, self.output_tokens)
        self._update_grammar()  # If the output is constrained from the start, this adds a mask to the processors.
        self.sampler = Sampler(sampling, self._seed, self._processors, self._logprobs)
        # Sharing the seed gives a draft model the same Gumbel noise, so that similar logits yield the same token.
        self.draft_sampler = Sampler(sampling, self._seed)

    def _init_output(
        self, params: ChatParams, tokenizer: ModelTokenizer, context_tokens: int, *, continues_text: bool
    ) -> None:
        """Set up detokenization and the stop conditions, and replay the checkpoint of an interrupted response."""
        self.error: Exception | None = None
        self.skips_cache = params.benchmark not in {None, "cached"}
        self.allows_drafts = params.benchmark is not True
        self._eos_token_ids = frozenset[int]() if params.benchmark else tokenizer.eos_token_ids
        self._detokenizer = tokenizer.create_detokenizer(continues_text=continues_text)
        self._output_texts: list[str] = []
        self._tokenizer = tokenizer
        self._eos_replacement = ""
        self._update_eos_replacement()
        self._first_token_seconds: float | None = None
        self._num_generated = 0
        # A request that only counts its prompt's tokens has nothing to generate, so it is finished from the start.
        self.finish_reason: FinishReason | None = "stop" if params.count_only else None
        checkpoint = params.checkpoint
        self._is_resumable = bool(checkpoint)  # A resumable request has a checkpoint even on its first attempt.
        self._replayed_outputs = self._replay(checkpoint.tokens, tokenizer, context_tokens) if checkpoint else []

    @property
    def input_tokens(self) -> list[int]:
        """Prompt tokens followed by output tokens. Each token of an image is replaced with its negative cache key."""
        return self._input_prompt + self.output_tokens

    @property
    def tokens(self) -> list[int]:
        """The salted `input_tokens`, by which the prefix cache knows this sequence."""
        return self._prefix_cache_key + self.output_tokens

    @property
    def is_prefilling(self) -> bool:
        """Whether the prefill of this queued request has begun, which is when the request gets a KV cache."""
        return self.cache_id != NO_CACHE_ID

    @property
    def is_scoring(self) -> bool:
        """Whether the logprobs of some prompt tokens are still to be computed."""
        return self.scorer is not None and not self.scorer.is_finished

    @property
    def reusable_tokens(self) -> list[int]:
        """The tokens to look up in the prefix cache. A prompt being scored offers just one, so that it never hits."""
        return self.prompt[:1] if self.is_scoring else self.tokens

    @property
    def rope_position(self) -> int:
        """The position of the next token to decode."""
        return self.num_computed_tokens if self.images is None else self.images.rope_position(self.num_computed_tokens)

    @property
    def remaining_tokens(self) -> int:
        """The number of tokens left before the token limit or the end of the context."""
        return self._max_tokens - self._num_generated

    @property
    def is_last_step(self) -> bool:
        """Whether the next token reaches the token limit."""
        return self.remaining_tokens <= 1

    @property
    def has_grammar(self) -> bool:
        """Whether a grammar constrains the next token."""
        return self._grammar is not None

    def pop_prompt_logprobs(self) -> list[TextDelta]:
        return self.scorer.pop_outputs() if self.scorer else []

    def append_token(self, token: int) -> list[ParsedOutput]:
        """Append a sampled token and return its parsed output. Set `finish_reason` if it ends the response."""
        if not self._first_token_seconds:
            self._first_token_seconds = time.perf_counter() - self._start_time
        # A request that resumes an interrupted response begins by repeating the output of the earlier tokens.
        outputs = self._replayed_outputs
        self._replayed_outputs = []
        is_first_token = not self.output_tokens
        if self._reports_prompt_usage and is_first_token:
            usage = Usage(prompt_tokens=len(self.prompt), cached_tokens=self.cached_tokens)
            outputs.append(TextDelta(text="", tokens=0, prompt_usage=usage))
        if self.finish_reason is not None:
            # Two kinds of request are finished from the start: one that only counts its prompt's tokens, and one that
            # resumes a response that was already complete. Prefill still samples a token, which yields no output.
            self.output_tokens.append(token)
            return outputs
        logprob = None
        if self._logprobs is not None:
            logprob = self._add_token_bytes(self._logprobs.read(token, len(self.output_tokens)))
        with use_salt(self.cache_salt):  # The token may begin a new grammar.
            parsed = self._process_token(token, logprob)
        if self._is_resumable:  # The IDs are needed to resume this response after an interruption.
            return outputs + attach_tokens(parsed, GeneratedToken(token, logprob))
        return outputs + parsed

    def _add_token_bytes[Logprob: TokenLogprob](self, logprob: Logprob) -> Logprob:
        """Return `logprob` with the raw bytes of each token that is only part of a character, also in its `top`."""
        update: dict[str, object] = {}
        if self._vocabulary is not None and "\N{REPLACEMENT CHARACTER}" in logprob.text:
            update["data"] = tuple(self._vocabulary.get_token_bytes(logprob.token))
        if isinstance(logprob, SampledTokenLogprob):
            update["top"] = tuple(map(self._add_token_bytes, logprob.top))
        return logprob.model_copy(update=update) if update else logprob

    def _replay(
        self, tokens: Sequence[GeneratedToken], tokenizer: ModelTokenizer, context_tokens: int
    ) -> list[ParsedOutput]:
        """Parse a checkpoint's tokens and return their output. The scheduler prefills them, as after a preemption."""
        if len(tokens) > self._max_tokens:
            raise ContextOverflowError(len(self.prompt) + len(tokens), context_tokens)
        if tokenizer.vocab_size is not None:
            check_tokens("the checkpoint", (token.token_id for token in tokens), tokenizer.vocab_size)
        outputs = [output for token in tokens for output in self._process_token(token.token_id, token.logprob)]
        if self.finish_reason is not None:
            self._set_grammar(None)
        return merge_replayed(outputs)

    def _process_token(self, token: int, logprob: SampledTokenLogprob | None) -> list[ParsedOutput]:
        """Detokenize and parse one output token, check the stop conditions, and return the output that is ready."""
        self.output_tokens.append(token)
        if token in self._eos_token_ids:
            self._output_texts.append(self._tokenizer.decode([token]))
            self.finish_reason = "stop"
            return []
        self._num_generated += 1
        text = self._detokenizer.add_token(token)
        self._output_texts.append(text)
        outputs = self._parser.feed_token(text)
        self._update_grammar()
        self._update_eos_replacement()
        # The grammar of a `Step` covers only a part of the answer, so its end does not stop generation.
        whole_answer_grammar = None if isinstance(self._constraint, Step) else self._grammar
        if self._parser.is_finished or (whole_answer_grammar and whole_answer_grammar.is_finished):
            self.finish_reason = "stop"
        elif self._num_generated == self._max_tokens or self._parser.must_truncate:
            self.finish_reason = "length"
        if self._logprobs is None or logprob is None:
            return outputs
        # A token's logprob is held back for as long as the parser buffers its text.
        self._logprobs.push(logprob, text)
        return annotate_last_delta(outputs, logprobs=self._logprobs.pop_ready(self._parser.buffered_characters))

    def finish(self, reason: FinishReason) -> Iterator[ParsedOutput | GenerationResult]:
        """Yield the output that is still buffered, and then the result with its usage."""
        yield from self._replayed_outputs
        rest = self._detokenizer.flush()
        if self._parser.constraint is not None:  # Part of a character would break the grammar, and discard the step.
            rest = rest.rstrip("\N{REPLACEMENT CHARACTER}")
        with use_salt(self.cache_salt):
            outputs = [*self._parser.feed(rest), *self._parser.close(is_complete=reason == "stop")]
        logprobs = () if self._logprobs is None else self._logprobs.flush()
        if logprobs:
            yield from annotate_last_delta(outputs, logprobs=logprobs)
        else:
            yield from outputs
        usage = Usage(
            prompt_tokens=len(self.prompt),
            cached_tokens=self.cached_tokens,
            tokens=self._num_generated,
            reasoning_tokens=self._parser.reasoning_tokens,
            call_issues=self._parser.call_issues,
            warning=self._parser.warning,
            loop=self._parser.loop,
            draft_tokens=self.draft_tokens,
            accepted_draft_tokens=self.accepted_draft_tokens,
            first_token_seconds=self._first_token_seconds,
            seconds=time.perf_counter() - self._start_time,
        )
        if self._parser.is_finished:  # The flushed text may have ended the response.
            reason = "stop"
        finished_at = self._start_time + usage.seconds
        queue_left_at = self.scheduled_at or finished_at  # A request that was never scheduled waited until its end.
        yield GenerationResult(
            reason,
            usage,
            self._seed,
            stopped_by=self._parser.stopped_by,
            queue_seconds=queue_left_at - self._queued_at,
            prompt_checksums=self._checksums,
            generated_text=self._recorder.join(self._output_texts, self._parser) if self._recorder else "",
        )

    def _update_eos_replacement(self) -> None:
        """Have the sampler replace EOS, since the next step may start on a token before it is parsed.

        If the marker has several tokens, the model completes it after the first.
        """
        marker = self._parser.eos_replacement
        if marker == self._eos_replacement:
            return
        self._eos_replacement = marker
        # SentencePiece may put a space before the marker.
        tokens = [token for token in self._tokenizer.encode(marker) if self._tokenizer.decode_token(token).strip()]
        self.sampler.replacements = dict.fromkeys(self._eos_token_ids, tokens[0]) if tokens else {}

    def _update_grammar(self) -> None:
        constraint = self._parser.constraint
        if constraint is self._constraint:
            return
        self._constraint = constraint
        try:
            grammar = None if constraint is None else self._create_grammar(constraint, self.output_tokens)
            self._set_grammar(grammar)
        except (EngineError, ImportError) as error:
            self._drop_grammar(error)

    def _set_grammar(self, grammar: Grammar | None) -> None:
        """Replace the grammar that constrains sampling. None removes the constraint."""
        # While there is a grammar, `_mask_logits` is the last logits processor. It is not left in place as a no-op,
        # because greedy requests can share one batched argmax only if they have no processors at all.
        if self._grammar is not None:
            self._processors.pop()
        if grammar is not None:
            self._processors.append(self._mask_logits)
        self._grammar = grammar

    def _mask_logits(self, logits: Array) -> Array:
        """Mask the tokens that the grammar forbids. If the grammar fails and is optional, continue without it."""
        try:
            return logits if self._grammar is None else self._grammar(to_mlx(logits))
        except EngineError as error:
            self._drop_grammar(error)
            return logits

    def _drop_grammar(self, error: Exception) -> None:
        """Continue without the grammar that failed, or raise `error` if the request depends on it."""
        if not self._parser.drop_constraint():
            raise error
        self._set_grammar(None)


def _precheck_length(params: ChatParams, tokenizer: ModelTokenizer, context_tokens: int) -> None:
    """Reject text far beyond the context without tokenizing all of it, which would stall every other request.

    Slicing makes the count approximate, so anything up to twice the context is left to the exact check. Reasoning
    from earlier turns is not counted, because templates drop it.
    """
    parts = [json.dumps(tool.model_dump(), ensure_ascii=False) for tool in params.listed_tools]
    parts += [params.suffix or "", json.dumps(params.template_kwargs, ensure_ascii=False)]
    for message in params.messages:
        content = message.content
        if message.role == "assistant":
            _, _, content = content.rpartition("</think>")
        parts.append(content)
        parts.extend(call.arguments for call in message.calls)
    text = "\n".join(parts)
    if len(text) <= max(LONG_PROMPT_CHARACTERS, 2 * context_tokens * _TYPICAL_TOKEN_CHARACTERS):
        return
    n_tokens = 0
    for start in range(0, len(text), _SLICE_CHARACTERS):
        n_tokens += len(tokenizer.encode(text[start : start + _SLICE_CHARACTERS]))
        if n_tokens > 2 * context_tokens:
            reason = f"the prompt has more than {2 * context_tokens} tokens; the context length is {context_tokens}"
            raise EngineError(reason, "context_overflow")


def _create_scorer(
    params: ChatParams, prompt: list[int], tokenizer: ModelTokenizer, context_tokens: int
) -> PromptScorer | None:
    """Return a scorer if the request asks for prompt logprobs, else None."""
    if params.prompt_logprobs is None:
        return None
    if not prompt or params.images:
        raise EngineError("prompt logprobs require a prompt of text", "bad_request")
    if len(prompt) > context_tokens:  # Scoring needs no room for output, so the prompt may fill the context.
        raise ContextOverflowError(len(prompt), context_tokens)
    return PromptScorer(prompt, params.prompt_logprobs, partial(_describe_token, tokenizer))


def _describe_token(tokenizer: ModelTokenizer, token: int) -> tuple[str, tuple[int, ...]]:
    """Return a token's text, and its raw bytes if it is only part of a character."""
    text = tokenizer.decode_token(token)
    vocabulary = tokenizer.grammar_compiler
    is_partial = "\N{REPLACEMENT CHARACTER}" in text
    if is_partial and vocabulary:
        return text, tuple(vocabulary.get_token_bytes(token))
    return text, ()


def _max_output_tokens(prompt_tokens: int, context_tokens: int, max_tokens: int | None) -> int:
    """Cap `max_tokens` at the remaining context. Raises EngineError if the prompt is empty or too long."""
    if prompt_tokens == 0:
        raise EngineError("the prompt is empty", "bad_request")
    remaining = context_tokens - prompt_tokens
    if remaining < 1:
        raise ContextOverflowError(prompt_tokens, context_tokens)
    return remaining if max_tokens is None else min(remaining, max_tokens)
