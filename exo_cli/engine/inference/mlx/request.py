"""Per-request state on rank 0: prompt, sampler, output and stop conditions."""

import json
import time
from collections.abc import Iterator

from exo_cli.engine.core.chunks import FinishReason, Usage
from exo_cli.engine.core.limits import LONG_PROMPT_CHARACTERS
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.inference import Cancelled, ContextOverflowError, EngineError, Result, check_tokens
from exo_cli.engine.inference.mlx.sampler import Odds, Sampler, changes_for
from exo_cli.engine.inference.text.output_parser import MARK_CHARACTERS, Said, Speech, listened, may_think, with_last
from exo_cli.engine.inference.text.tokenizer import Vocabulary
from exo_cli.engine.system.random_ids import fresh_seed

_SLICE_CHARACTERS = 1 << 14


class Request:
    """A generation request.

    `cache_id` identifies its detached KV cache, and is 0 while it waits or decodes. `num_computed_tokens` counts the
    positions in its KV cache.
    """

    def __init__(
        self, task_id: str, params: ChatParams, cancelled: Cancelled, vocabulary: Vocabulary, context_tokens: int
    ) -> None:
        """Tokenize the prompt and set up sampling.

        Raises:
            EngineError: The prompt or schema is invalid, or the prompt is too long (`context_overflow`).
        """
        self._began = time.perf_counter()
        self.task_id, self.cancelled = task_id, cancelled
        _precheck_length(params, vocabulary, context_tokens)
        self.prompt, self._speech = (_raw if params.raw else _opened)(task_id, params, vocabulary)
        if vocabulary.size is not None:
            check_tokens("the prompt", self.prompt, vocabulary.size)
        self.written: list[int] = []
        self.number = self.at = self.cached_tokens = 0
        self._limit = _token_limit(len(self.prompt), context_tokens, params.sampling.max_tokens)
        self._seed = fresh_seed() if params.sampling.seed is None else params.sampling.seed
        self._odds = None if params.top_logprobs is None else Odds(params.top_logprobs, vocabulary.word)
        self._grammar = None if params.json_schema is None else vocabulary.grammar(params.json_schema, self.written)
        processors = changes_for(params.sampling, params.logit_bias, self.prompt, self.written)
        processors += () if self._grammar is None else (self._grammar,)
        self.sampler = Sampler(params.sampling, self._seed, processors, self._odds)
        self.fault: Exception | None = None
        self._ends, self._text = vocabulary.ends, vocabulary.stream()
        self._first_token_seconds: float | None = None
        self._tokens = 0
        self.reason: FinishReason | None = None

    @property
    def tokens(self) -> list[int]:
        """Prompt tokens followed by output tokens."""
        return self.prompt + self.written

    @property
    def is_last(self) -> bool:
        """Whether the next token reaches the token limit."""
        return self._tokens + 1 >= self._limit

    def take(self, token: int) -> list[Said]:
        """Append a sampled token and return the parsed output. Set `finish_reason` if generation ends."""
        self._first_token_seconds = self._first_token_seconds or time.perf_counter() - self._began
        self.written.append(token)
        if token in self._ends:
            self.reason = "stop"
            return []
        self._tokens += 1
        text = self._text.add(token)
        outputs = self._speech.take(text)
        if self._speech.is_over or (self._grammar is not None and self._grammar.is_over):
            self.reason = "stop"
        elif self._tokens == self._limit:
            self.reason = "length"
        if self._odds is None:
            return outputs
        self._odds.add(token, text)
        return with_last(outputs, logprobs=self._odds.free(self._speech.held_characters))

    def close(self, reason: FinishReason) -> Iterator[Said | Result]:
        """Yield any buffered output, then the result."""
        outputs = [*self._speech.feed(self._text.rest()), *self._speech.close(is_whole=reason == "stop")]
        logprobs = () if self._odds is None else self._odds.rest()
        yield from with_last(outputs, logprobs=logprobs) if logprobs else outputs
        usage = Usage(
            prompt_tokens=len(self.prompt),
            cached_tokens=self.cached_tokens,
            tokens=self._tokens,
            first_token_seconds=self._first_token_seconds,
            seconds=time.perf_counter() - self._began,
        )
        reason = "stop" if self._speech.is_over else reason
        yield Result(reason, usage, self._seed, stopped_by=self._speech.stopped_by)


def _precheck_length(params: ChatParams, vocabulary: Vocabulary, context_tokens: int) -> None:
    """Reject text far beyond the context without tokenizing all of it, which would stall every other request.

    Slicing makes the count approximate, so anything up to twice the context is left to the exact check. Reasoning
    from earlier turns is not counted, because templates drop it.
    """
    parts = [json.dumps(tool.model_dump(), ensure_ascii=False) for tool in params.offered]
    for message in params.messages:
        parts.append(message.content.rpartition("</think>")[2] if message.role == "assistant" else message.content)
        parts.extend(call.arguments for call in message.calls)
    text, tokens = "\n".join(parts), 0
    if len(text) <= LONG_PROMPT_CHARACTERS:
        return
    for start in range(0, len(text), _SLICE_CHARACTERS):
        tokens += len(vocabulary.encode(text[start : start + _SLICE_CHARACTERS]))
        if tokens > 2 * context_tokens:
            reason = f"the prompt has more than {2 * context_tokens} tokens; the context length is {context_tokens}"
            raise EngineError(reason, "context_overflow")


def _opened(task_id: str, params: ChatParams, vocabulary: Vocabulary) -> tuple[list[int], Speech]:
    """Return the prompt tokens, including any forced start of the response, and the output parser."""
    prompt = vocabulary.prompt(params.messages, params.offered, may_think(params))
    # Nearly every token has at least one character, so this many tokens cover a marker.
    prompt_end = vocabulary.decode(prompt[-MARK_CHARACTERS:])
    prompt_suffix, parser = listened(task_id, params, prompt_end, vocabulary.thinking, vocabulary.writing)
    return (prompt + vocabulary.encode(prompt_suffix) if prompt_suffix else prompt), parser


def _token_limit(prompt_tokens: int, context_tokens: int, max_tokens: int | None) -> int:
    """Cap `max_tokens` at the remaining context. Raises EngineError if the prompt is empty or too long."""
    if prompt_tokens == 0:
        raise EngineError("the prompt is empty", "bad_request")
    remaining = context_tokens - prompt_tokens
    if remaining < 1:
        raise ContextOverflowError(prompt_tokens, context_tokens)
    return remaining if max_tokens is None else min(remaining, max_tokens)


def _raw(_task_id: str, params: ChatParams, vocabulary: Vocabulary) -> tuple[list[int], Speech]:
    """Return the prompt tokens without a chat template, and a parser that applies only stop strings."""
    text = "".join(message.content for message in params.messages)
    return vocabulary.encode(text, begins=True), Speech(params.stop)
