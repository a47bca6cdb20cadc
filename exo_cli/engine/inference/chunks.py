"""One request to the server of llama.cpp: what it is asked, and what the chunks that come back say.

It knows the server's words and none of its library. The server gets a prompt and gives text; what in it is answer,
reasoning and calls is told apart here as for any engine, and the server never hears of stop strings. Law: the tokens of
all pieces are those of the usage, and that which ends a text is none of them.
"""

import time
from collections.abc import Iterator, Sequence
from typing import Any

from exo_cli.engine.core.chunks import Chance, Chosen, FinishReason, Usage
from exo_cli.engine.core.limits import LONG_PROMPT_CHARACTERS, MIN_SAMPLING_VALUE
from exo_cli.engine.core.tasks import PLAIN, ChatParams, Sampling
from exo_cli.engine.fresh import fresh_seed
from exo_cli.engine.inference import Cancelled, ContextOverflowError, EngineError, Piece, Result, check_tokens
from exo_cli.engine.inference.due import LEAST, Due
from exo_cli.engine.inference.grammar import Grammar, as_text, of_letters
from exo_cli.engine.inference.listening import MARK_CHARACTERS, listened, may_think
from exo_cli.engine.inference.panics import convert_panics
from exo_cli.engine.inference.speech import Said, Speech, with_last
from exo_cli.engine.inference.stepwise import PENALTIES, Chunk
from exo_cli.engine.inference.wording import Wording

_DRAWN_BY_LOT = 2**32 - 1
"""As a seed this asks llama.cpp for any."""


class Request:
    """One request, from its words to its result. `most_tokens`: what it may take of the cache."""

    def __init__(
        self, task_id: str, params: ChatParams, cancelled: Cancelled, context_tokens: int, wording: Wording
    ) -> None:
        """Make the prompt. Raises EngineError where it is refused."""
        self._began = time.perf_counter()
        self._params, self._cancelled, self._context_tokens = params, cancelled, context_tokens
        self._sampling = _clamp_sampling(params.sampling.or_else(PLAIN), context_tokens, wording.size)
        self._seed = fresh_seed() if params.sampling.seed is None else params.sampling.seed
        _check(params, wording.size)
        self._prompt, self._speech = _opened(task_id, params, wording)
        characters = sum(len(part) for part in self._prompt if isinstance(part, str))
        if characters > max(LONG_PROMPT_CHARACTERS, context_tokens * wording.max_token_characters):
            reason = f"the prompt has {characters} characters; the context holds {context_tokens} tokens"
            raise EngineError(reason, "context_overflow")
        self._marks, self._begins_blank = wording.marks, wording.begins_blank
        self._held: tuple[str, Sequence[Chosen], int] | None = None
        self._due = None if params.top_logprobs is None else Due()
        self._letters: list[int] = []
        self._grammar: Grammar | None = None
        self._usage = Usage()
        self._reason: FinishReason | None = None
        self.failure: Exception | None = None
        # Until the server has counted: no token is shorter than a byte, and a mark and a blank may come before them.
        self._expect(2 + sum(len(part.encode()) if isinstance(part, str) else 1 for part in self._prompt))

    @property
    def is_over(self) -> bool:
        """Whether nothing more is wanted of the server."""
        return self._reason is not None or self.failure is not None

    @convert_panics()
    def ask(self) -> dict[str, object]:
        """As the server is asked, or in steps.

        Raises:
            EngineError: the schema is refused. The server would leave it out, and say nothing.
        """
        chosen, schema = self._sampling, self._params.json_schema
        asked: dict[str, object] = {
            "prompt": self._prompt,
            "logit_bias": self._params.logit_bias,
            "repeat_penalty": chosen.repetition_penalty,
            "repeat_last_n": chosen.repetition_context,
            "temperature": chosen.temperature,
            "top_k": chosen.top_k,
            "top_p": chosen.top_p,
            "min_p": chosen.min_p,
            "samplers": ["penalties", "top_k", "top_p", "min_p", "temperature"],
            "seed": min(self._seed, _DRAWN_BY_LOT - 1),
            "n_predict": -1 if chosen.max_tokens is None else chosen.max_tokens,
            "stream": True,
            "return_progress": True,
            "timings_per_token": True,
        }
        if self._params.top_logprobs is not None:
            asked["n_probs"] = max(1, self._params.top_logprobs)
        if _counts_words(chosen):
            asked |= {name: getattr(chosen, name) for name in PENALTIES}
        if schema is not None:
            self._grammar = of_letters(schema, self._letters)
            asked["grammar"] = as_text(schema)
        return asked

    def take(self, chunk: Chunk) -> Sequence[Said]:
        """What a chunk has set free; nothing where it is no step. Raises EngineError."""
        if (fault := chunk.get("error")) is not None:
            raise self._fault(fault)
        if self._cancelled():
            self._reason = "cancelled"
            return ()
        if (progress := chunk.get("prompt_progress")) is not None:
            self._read(int(progress["total"]), int(progress["cache"]))
            return (Piece("", 0),)
        written = int((chunk.get("timings") or {}).get("predicted_n", 0))
        return [said for choice in chunk.get("choices", ()) for said in self._hear(choice, written)]

    def close(self) -> Iterator[Said | Result]:
        """What was held back, and the result. Raises what the request has failed with."""
        if self.failure is not None:
            raise self.failure
        if self._reason is None:
            raise EngineError("llama.cpp ended an answer without a reason")
        said = list(self._speech.close(is_whole=self._reason == "stop"))
        logprobs = () if self._due is None else self._due.rest()
        yield from with_last(said, logprobs=logprobs) if logprobs else said
        seconds = time.perf_counter() - self._began
        usage = self._usage.model_copy(update={"seconds": seconds})
        yield Result(self._reason, usage, self._seed, stopped_by=self._speech.stopped_by)

    def _hear(self, choice: Chunk, written: int) -> Iterator[Said]:
        """A text that ends with a mark waits for what comes next: it may be what has ended the answer."""
        held, self._held = self._held, None
        reason = choice.get("finish_reason")
        if reason is None:
            yield from self._say(*held) if held else ()
            heard = choice["text"], _chosen(choice, self._params.top_logprobs), written
            if heard[0].endswith(self._marks):
                self._held = heard
            elif not self.is_over:
                yield from self._say(*heard)
            return
        if reason == "length":
            yield from self._say(*held) if held else ()
        else:
            text, written = held[0] if held else "", written - 1
            yield from self._say(text.removesuffix(next(filter(text.endswith, self._marks), "")), (), written)
        if not self.is_over:
            yield from self._say("", (), written)
            self._reason = "length" if reason == "length" else "stop"

    def _say(self, text: str, chosen: Sequence[Chosen], written: int) -> Iterator[Said]:
        """Text of the answer, of which so many tokens are written by now."""
        tokens = max(0, written - self._usage.tokens)
        first = self._usage.first_token_seconds or time.perf_counter() - self._began
        self._usage = self._usage.model_copy(
            update={"tokens": self._usage.tokens + tokens, "first_token_seconds": first}
        )
        if text and self._begins_blank:
            text, self._begins_blank = text.removeprefix(" "), False
        said, logprobs = list(self._speech.feed(text)), tuple[Chosen, ...]()
        if self._due is not None:
            for each in chosen:
                self._due.wait(each, text)
            logprobs = self._due.free(self._speech.held_characters)
        yield from with_last(said, tokens=tokens, logprobs=logprobs)
        self._letters += text.encode()
        if self._speech.is_over or (self._grammar is not None and self._grammar.is_over):
            self._reason = "stop"

    def _read(self, prompt_tokens: int, cached_tokens: int) -> None:
        self._expect(prompt_tokens)
        self._usage = Usage(prompt_tokens=prompt_tokens, cached_tokens=cached_tokens)

    def _expect(self, prompt_tokens: int) -> None:
        most = self._sampling.max_tokens
        self.most_tokens = min(self._context_tokens, prompt_tokens + (most or self._context_tokens))

    def _fault(self, fault: Chunk) -> EngineError:
        if fault.get("type") == "exceed_context_size_error":
            return ContextOverflowError(int(fault["n_prompt_tokens"]), self._context_tokens)
        code = "bad_request" if fault.get("type") == "invalid_request_error" else "generation_failed"
        return EngineError(f"llama.cpp: {fault.get('message')}", code)


def _clamp_sampling(sampling: Sampling, context_tokens: int, vocab_size: int) -> Sampling:
    """Fit values into llama.cpp's int32 and float32. It also allocates `repetition_context` entries up front."""
    values = sampling.model_dump(exclude_none=True)
    for name, most in (("top_k", vocab_size), ("repetition_context", context_tokens), ("max_tokens", context_tokens)):
        if name in values:
            values[name] = min(values[name], most)
    for name in ("top_p", "repetition_penalty"):
        values[name] = max(values[name], MIN_SAMPLING_VALUE)
    if values["temperature"] < MIN_SAMPLING_VALUE:
        values["temperature"] = 0.0
    return sampling.model_copy(update=values)


def _opened(task_id: str, params: ChatParams, wording: Wording) -> tuple[list[int | str], Speech]:
    """The prompt, which may begin the answer in the model's stead, and who listens to what follows."""
    prompt = wording.prompt(params.messages, params.offered, may_think(params))
    lead, speech = listened(task_id, params, prompt[-MARK_CHARACTERS:], wording.thinking, wording.writing)
    return wording.cut(prompt + lead), speech


def _counts_words(sampling: Sampling) -> bool:
    return any(getattr(sampling, name) for name in PENALTIES)


def _check(params: ChatParams, tokens: int) -> None:
    # llama.cpp would say nothing.
    check_tokens("logit_bias", (token for token, _ in params.logit_bias), tokens)
    if params.json_schema is not None and _counts_words(params.sampling):
        # These are asked for in steps, and a grammar cannot begin in the middle.
        why = "the engine llamacpp has no presence or frequency penalty beside a JSON schema"
        raise EngineError(f"{why}: leave out one, or place the model with --engine mlx", "unsupported")


def _chosen(choice: Chunk, top: int | None) -> tuple[Chosen, ...]:
    """How likely the tokens of a chunk were. Of a character that is written in several it has the last one alone."""
    if top is None:
        return ()
    return tuple(
        Chosen(**_chance(each), top=tuple(Chance(**_chance(other)) for other in each["top_logprobs"][:top]))
        for each in (choice.get("logprobs") or {}).get("content", ())
    )


def _chance(said: Chunk) -> dict[str, Any]:
    text = bytes(said["bytes"]).decode("utf-8", "replace")
    return {"token": said["id"], "text": text, "logprob": max(said["logprob"], LEAST)}
