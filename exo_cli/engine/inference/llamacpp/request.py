"""One request to the server of llama.cpp: what it is asked, and what the chunks that come back say.

It knows the server's words and none of its library. The server gets a prompt and gives text; what in it is answer,
reasoning and calls is told apart here as for any engine, and the server never hears of stop strings. Law: the tokens of
all pieces are those of the usage, and that which ends a text is none of them.

What a GGUF file says of the words of its model: its chat template, its marks, and the tokens that have a meaning.

It reads the header alone, and makes prompts as text: only llama.cpp cuts them into tokens. Which of the marks end an
answer is not in every file; who reads an answer finds out when it ends.

An answer of llama.cpp's server that is asked for token by token, and comes as if it had been one request.

Penalties on what an answer has said already count the answer alone; those of llama.cpp count the prompt too. So they
are biases here, new ones for each token. Each step goes on in the same cache, and takes a few percent longer than
without. Of a character in several tokens the server tells nothing before it is whole: these are asked for together.
"""

import hashlib
import mmap
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

from exo_cli.engine.core.chunks import Chance, Chosen, FinishReason, Usage
from exo_cli.engine.core.gguf import CONTROL, USER_DEFINED, facts_from_gguf
from exo_cli.engine.core.limits import LONG_PROMPT_CHARACTERS, MIN_SAMPLING_VALUE
from exo_cli.engine.core.tasks import PLAIN, ChatMessage, ChatParams, Sampling
from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference import Cancelled, ContextOverflowError, EngineError, Piece, Result, check_tokens
from exo_cli.engine.inference.panics import convert_panics
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.logprobs import LEAST, Due
from exo_cli.engine.inference.text.output_parser import (
    MARK_CHARACTERS,
    Said,
    Speech,
    listened,
    may_think,
    thinking_of,
    with_last,
)
from exo_cli.engine.inference.text.structured_output import Grammar, as_text, of_letters
from exo_cli.engine.inference.text.tool_parser import Writing, writing_in
from exo_cli.engine.system.random_ids import fresh_seed

Chunk = Mapping[str, Any]
Take = Callable[[Chunk], bool]
"""Gets a chunk, and says whether it wants no more."""
Ask = Callable[[dict[str, Any], Take], object]
PENALTIES = ("presence_penalty", "frequency_penalty")
"""Only a request that has both of them, in the server's words, is for steps."""


class Steps:
    """The steps of one answer."""

    def __init__(self, ask: Ask, request: Mapping[str, Any], take: Take, context_tokens: int) -> None:
        """Nothing is asked yet."""
        self._ask, self._request, self._take = ask, request, take
        self._context_tokens, self._most = context_tokens, int(request["n_predict"])
        self._said = Counter[int]()
        self._answer: list[int | str] = []
        self._written = self._before = 0
        """So many tokens are told, and were when this step began."""
        self._has_begun = self._is_over = False

    def run(self) -> None:
        """All of them."""
        tokens = 1
        while not self._is_over:
            self._before = self._written
            # Unless the server says that this was but a step.
            self._is_over = True
            self._ask(self._next(tokens), self._hear)
            tokens = tokens + 1 if self._written == self._before else 1

    def _next(self, tokens: int) -> dict[str, Any]:
        """What is asked, for so many tokens more."""
        presence, frequency = (self._request[name] for name in PENALTIES)
        biases = dict(self._request["logit_bias"])
        for token, count in self._said.items():
            biases[token] = biases.get(token, 0.0) - presence - frequency * count
        drawn = hashlib.sha256(f"{self._request['seed']} {self._written}".encode()).digest()
        return {
            **{name: value for name, value in self._request.items() if name not in PENALTIES},
            "prompt": [*self._request["prompt"], *self._answer],
            "logit_bias": list(biases.items()),
            "n_probs": self._request.get("n_probs", 1),
            "n_predict": tokens,
            "seed": int.from_bytes(drawn[:4]) >> 1,
        }

    def _hear(self, chunk: Chunk) -> bool:
        """A chunk of a step, as one of the whole answer."""
        if (progress := chunk.get("prompt_progress")) is not None:
            if self._has_begun:
                return False
            room = self._context_tokens - int(progress["total"])
            self._most = room if self._most < 0 else min(room, self._most)
        elif chunk.get("choices"):
            [choice], self._has_begun = chunk["choices"], True
            written = self._before + int(chunk["timings"]["predicted_n"])
            if choice["finish_reason"] == "length" and written < self._most:
                self._is_over = False
                return False
            if choice["finish_reason"] is None:
                self._note(choice, written - self._written)
                self._written = written
            chunk = {**chunk, "timings": {"predicted_n": written}}
        return self._take(chunk)

    def _note(self, choice: Chunk, tokens: int) -> None:
        token = int(choice["logprobs"]["content"][-1]["id"])
        self._said[token] += 1
        self._answer.append(token if tokens == 1 else choice["text"])


_TOKENS, _KINDS = "tokenizer.ggml.tokens", "tokenizer.ggml.token_type"
_NAMES = {"bos": "bos_token", "eos": "eos_token", "unknown": "unk_token", "padding": "pad_token"}
_ENDS = ("eos", "eot", "eom")


class Wording:
    """The words of one model. `size`: how many tokens it has; `marks`: special ones, some of which end an answer."""

    def __init__(self, file: Path) -> None:
        """Read the header.

        Raises:
            EngineError: the file is damaged, or its template is.
        """
        facts = _facts(file)
        tokens, kinds = _list(facts, _TOKENS), _list(facts, _KINDS)
        special = {
            name: number
            for name in {*_NAMES, *_ENDS}
            if isinstance(number := facts.get(f"tokenizer.ggml.{name}_token_id"), int) and 0 <= number < len(tokens)
        }
        marks = {
            token: number
            for number, (token, kind) in enumerate(zip(tokens, kinds, strict=False))
            if kind == CONTROL or (kind == USER_DEFINED and token.startswith("<"))
        }
        marks |= {tokens[special[name]]: special[name] for name in _ENDS if name in special}
        self.size = len(tokens)
        self.max_token_characters = max(map(len, tokens), default=0)
        # The longest first: one may be the beginning of another.
        self._marks = {mark: marks[mark] for mark in sorted(marks, key=len, reverse=True) if mark}
        self.marks = tuple(self._marks)
        self._source = source if isinstance(source := facts.get("tokenizer.chat_template"), str) else ""
        known = frozenset(tokens)
        self.thinking = thinking_of(known.__contains__, self._source)
        names: dict[str, object] = {called: tokens[special[name]] for name, called in _NAMES.items() if name in special}
        names["enable_thinking"] = {"<think>", "</think>"} <= known
        self._template = ChatTemplate(self._source, names) if self._source else None
        # Words of SentencePiece carry the blank before them, and the first one has none.
        is_pieces = facts.get("tokenizer.ggml.model") == "llama"
        self.begins_blank = is_pieces and facts.get("tokenizer.ggml.add_space_prefix") is not False

    def prompt(self, messages: Sequence[ChatMessage], tools: Sequence[Tool], think: bool | None) -> str:
        """The text of a prompt; without a template what was said, and no more. Raises as the template."""
        if self._template is None:
            return "\n".join(message.content for message in messages)
        return self._template.render(messages, tools, think)

    def writing(self) -> Writing | None:
        """How the model writes calls; None when it has not learnt to."""
        return writing_in(self._source)

    def cut(self, prompt: str) -> list[int | str]:
        """A prompt as llama.cpp is to take it: one that begins with a mark gets no second beginning before it."""
        mark = None if self._template is None else next(filter(prompt.startswith, self.marks), None)
        return [prompt] if mark is None else [self._marks[mark], prompt.removeprefix(mark)]


def _facts(file: Path) -> dict[str, object]:
    try:
        with file.open("rb") as opened, mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
            return facts_from_gguf(cast("bytes", mapped), len(mapped), (_TOKENS, _KINDS))
    except (OSError, ValueError) as error:
        raise EngineError(f"{file.name}: {error}", "bad_model") from error


def _list(facts: dict[str, object], name: str) -> list[Any]:
    found = facts.get(name)
    return found if isinstance(found, list) else []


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
