"""Build llama.cpp completion requests and parse their streamed responses.

Chat templates, output parsing and stop strings are handled here, not by the server. The token counts of all deltas sum
to the reported usage, which excludes the EOS token.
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
"""Receives a chunk and returns True to stop the stream."""
Ask = Callable[[dict[str, Any], Take], object]
PENALTIES = ("presence_penalty", "frequency_penalty")
"""A payload with these keys (always both or neither) must run through `StepwiseCompletion`."""


class Steps:
    """Requests a completion one token at a time and presents it as a single stream.

    Presence and frequency penalties must count only the output, but llama.cpp also counts the prompt. Each step
    therefore sends them as logit biases. Steps reuse the KV cache and cost a few percent more. The server withholds
    incomplete characters, so a multi-token character is requested in one step.
    """

    def __init__(self, ask: Ask, request: Mapping[str, Any], take: Take, context_tokens: int) -> None:
        self._ask, self._request, self._take = ask, request, take
        self._context_tokens, self._most = context_tokens, int(request["n_predict"])
        self._said = Counter[int]()
        self._answer: list[int | str] = []
        self._written = self._before = 0
        self._has_begun = self._is_over = False

    def run(self) -> None:
        """Request steps until the completion finishes."""
        tokens = 1
        while not self._is_over:
            self._before = self._written
            # _forward_chunk resets this if only the step's own token limit was reached.
            self._is_over = True
            self._ask(self._next(tokens), self._hear)
            tokens = tokens + 1 if self._written == self._before else 1

    def _next(self, tokens: int) -> dict[str, Any]:
        """Build the payload for the next `tokens` tokens, with the penalties as logit biases."""
        presence, frequency = (self._request[name] for name in PENALTIES)
        biases = dict(self._request["logit_bias"])
        for token, count in self._said.items():
            biases[token] = biases.get(token, 0.0) - presence - frequency * count
        digest = hashlib.sha256(f"{self._request['seed']} {self._written}".encode()).digest()
        return {
            **{name: value for name, value in self._request.items() if name not in PENALTIES},
            "prompt": [*self._request["prompt"], *self._answer],
            "logit_bias": list(biases.items()),
            "n_probs": self._request.get("n_probs", 1),
            "n_predict": tokens,
            "seed": int.from_bytes(digest[:4]) >> 1,
        }

    def _hear(self, chunk: Chunk) -> bool:
        """Pass a step's chunk to the callback with cumulative token counts. Return True to stop."""
        if (progress := chunk.get("prompt_progress")) is not None:
            if self._has_begun:
                return False
            remaining = self._context_tokens - int(progress["total"])
            self._most = remaining if self._most < 0 else min(remaining, self._most)
        elif chunk.get("choices"):
            [choice], self._has_begun = chunk["choices"], True
            num_generated = self._before + int(chunk["timings"]["predicted_n"])
            if choice["finish_reason"] == "length" and num_generated < self._most:
                self._is_over = False
                return False
            if choice["finish_reason"] is None:
                self._note(choice, num_generated - self._written)
                self._written = num_generated
            chunk = {**chunk, "timings": {"predicted_n": num_generated}}
        return self._take(chunk)

    def _note(self, choice: Chunk, tokens: int) -> None:
        token = int(choice["logprobs"]["content"][-1]["id"])
        self._said[token] += 1
        self._answer.append(token if tokens == 1 else choice["text"])


_TOKENS, _KINDS = "tokenizer.ggml.tokens", "tokenizer.ggml.token_type"
_NAMES = {"bos": "bos_token", "eos": "eos_token", "unknown": "unk_token", "padding": "pad_token"}
_ENDS = ("eos", "eot", "eom")


class Wording:
    """The chat template and special tokens from a GGUF header. Tokenization itself is left to llama.cpp.

    Files do not always list every EOS token, so any of `special_tokens` may end a response.
    """

    def __init__(self, file: Path) -> None:
        """Read the GGUF header. Raises EngineError if the file or its chat template is invalid."""
        metadata = _facts(file)
        tokens, token_types = _list(metadata, _TOKENS), _list(metadata, _KINDS)
        ids_by_name = {
            name: token_id
            for name in {*_NAMES, *_ENDS}
            if isinstance(token_id := metadata.get(f"tokenizer.ggml.{name}_token_id"), int)
            and 0 <= token_id < len(tokens)
        }
        special_token_ids = {
            token: token_id
            for token_id, (token, token_type) in enumerate(zip(tokens, token_types, strict=False))
            if token_type == CONTROL or (token_type == USER_DEFINED and token.startswith("<"))
        }
        special_token_ids |= {tokens[ids_by_name[name]]: ids_by_name[name] for name in _ENDS if name in ids_by_name}
        self.size = len(tokens)
        self.max_token_characters = max(map(len, tokens), default=0)
        # Longest first, because one token may be a prefix of another.
        self._marks = {
            special_token: special_token_ids[special_token]
            for special_token in sorted(special_token_ids, key=len, reverse=True)
            if special_token
        }
        self.marks = tuple(self._marks)
        self._source = source if isinstance(source := metadata.get("tokenizer.chat_template"), str) else ""
        vocab = frozenset(tokens)
        self.thinking = thinking_of(vocab.__contains__, self._source)
        variables: dict[str, object] = {
            variable: tokens[ids_by_name[name]] for name, variable in _NAMES.items() if name in ids_by_name
        }
        variables["enable_thinking"] = {"<think>", "</think>"} <= vocab
        self._template = ChatTemplate(self._source, variables) if self._source else None
        # SentencePiece tokens include a leading space, which must be stripped from the first one.
        is_sentencepiece = metadata.get("tokenizer.ggml.model") == "llama"
        self.begins_blank = is_sentencepiece and metadata.get("tokenizer.ggml.add_space_prefix") is not False

    def prompt(self, messages: Sequence[ChatMessage], tools: Sequence[Tool], think: bool | None) -> str:
        """Apply the chat template, or join the messages if there is none. Raises EngineError if they are rejected."""
        if self._template is None:
            return "\n".join(message.content for message in messages)
        return self._template.render(messages, tools, think)

    def writing(self) -> Writing | None:
        """Return the model's tool call format, or None if it does not support tools."""
        return writing_in(self._source)

    def cut(self, prompt: str) -> list[int | str]:
        """Replace a leading special token with its ID, so that llama.cpp does not prepend a second BOS."""
        special_token = None if self._template is None else next(filter(prompt.startswith, self.marks), None)
        return [prompt] if special_token is None else [self._marks[special_token], prompt.removeprefix(special_token)]


def _facts(file: Path) -> dict[str, object]:
    try:
        with file.open("rb") as stream, mmap.mmap(stream.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
            return facts_from_gguf(cast("bytes", mapped), len(mapped), (_TOKENS, _KINDS))
    except (OSError, ValueError) as error:
        raise EngineError(f"{file.name}: {error}", "bad_model") from error


def _list(facts: dict[str, object], name: str) -> list[Any]:
    value = facts.get(name)
    return value if isinstance(value, list) else []


_DRAWN_BY_LOT = 2**32 - 1
"""llama.cpp treats this value as a request for a random seed."""


class Request:
    """A generation request. `reserved_tokens` is the most KV cache it can use."""

    def __init__(
        self, task_id: str, params: ChatParams, cancelled: Cancelled, context_tokens: int, wording: Wording
    ) -> None:
        """Render the prompt. Raises EngineError if the request is invalid."""
        self._began = time.perf_counter()
        self._params, self._cancelled, self._context_tokens = params, cancelled, context_tokens
        self._sampling = _clamp_sampling(params.sampling.or_else(PLAIN), context_tokens, wording.size)
        self._seed = fresh_seed() if params.sampling.seed is None else params.sampling.seed
        _check(params, wording.size)
        self._prompt, self._speech = _opened(task_id, params, wording)
        characters = sum(len(part) for part in self._prompt if isinstance(part, str))
        if characters > max(LONG_PROMPT_CHARACTERS, context_tokens * wording.max_token_characters):
            reason = f"the prompt has {characters} characters; the context length is {context_tokens} tokens"
            raise EngineError(reason, "context_overflow")
        self._marks, self._begins_blank = wording.marks, wording.begins_blank
        self._held: tuple[str, Sequence[Chosen], int] | None = None
        self._due = None if params.top_logprobs is None else Due()
        self._letters: list[int] = []
        self._grammar: Grammar | None = None
        self._usage = Usage()
        self._reason: FinishReason | None = None
        self.failure: Exception | None = None
        # Upper bound until the server reports a count: one token per byte, plus BOS and a leading space.
        self._expect(2 + sum(len(part.encode()) if isinstance(part, str) else 1 for part in self._prompt))

    @property
    def is_over(self) -> bool:
        """Whether the request has finished or failed."""
        return self._reason is not None or self.failure is not None

    @convert_panics()
    def ask(self) -> dict[str, object]:
        """Build the completion request for the server or `StepwiseCompletion`.

        Raises:
            EngineError: The schema is invalid. The server would silently ignore it.
        """
        sampling, schema = self._sampling, self._params.json_schema
        payload: dict[str, object] = {
            "prompt": self._prompt,
            "logit_bias": self._params.logit_bias,
            "repeat_penalty": sampling.repetition_penalty,
            "repeat_last_n": sampling.repetition_context,
            "temperature": sampling.temperature,
            "top_k": sampling.top_k,
            "top_p": sampling.top_p,
            "min_p": sampling.min_p,
            "samplers": ["penalties", "top_k", "top_p", "min_p", "temperature"],
            "seed": min(self._seed, _DRAWN_BY_LOT - 1),
            "n_predict": -1 if sampling.max_tokens is None else sampling.max_tokens,
            "stream": True,
            "return_progress": True,
            "timings_per_token": True,
        }
        if self._params.top_logprobs is not None:
            payload["n_probs"] = max(1, self._params.top_logprobs)
        if _counts_words(sampling):
            payload |= {name: getattr(sampling, name) for name in PENALTIES}
        if schema is not None:
            self._grammar = of_letters(schema, self._letters)
            payload["grammar"] = as_text(schema)
        return payload

    def take(self, chunk: Chunk) -> Sequence[Said]:
        """Parse a server chunk into outputs. Raises EngineError for an error chunk."""
        if (error := chunk.get("error")) is not None:
            raise self._fault(error)
        if self._cancelled():
            self._reason = "cancelled"
            return ()
        if (progress := chunk.get("prompt_progress")) is not None:
            self._read(int(progress["total"]), int(progress["cache"]))
            return (Piece("", 0),)
        num_generated = int((chunk.get("timings") or {}).get("predicted_n", 0))
        return [output for choice in chunk.get("choices", ()) for output in self._hear(choice, num_generated)]

    def close(self) -> Iterator[Said | Result]:
        """Yield any buffered output, then the result. Raise the stored error if the request failed."""
        if self.failure is not None:
            raise self.failure
        if self._reason is None:
            raise EngineError("llama.cpp ended the response without a finish reason")
        outputs = list(self._speech.close(is_whole=self._reason == "stop"))
        logprobs = () if self._due is None else self._due.rest()
        yield from with_last(outputs, logprobs=logprobs) if logprobs else outputs
        seconds = time.perf_counter() - self._began
        usage = self._usage.model_copy(update={"seconds": seconds})
        yield Result(self._reason, usage, self._seed, stopped_by=self._speech.stopped_by)

    def _hear(self, choice: Chunk, written: int) -> Iterator[Said]:
        """Emit a choice's text, delaying it by one chunk if it ends in a special token that may be EOS."""
        pending, self._held = self._held, None
        reason = choice.get("finish_reason")
        if reason is None:
            yield from self._say(*pending) if pending else ()
            delta = choice["text"], _chosen(choice, self._params.top_logprobs), written
            if delta[0].endswith(self._marks):
                self._held = delta
            elif not self.is_over:
                yield from self._say(*delta)
            return
        if reason == "length":
            yield from self._say(*pending) if pending else ()
        else:
            text, written = pending[0] if pending else "", written - 1
            yield from self._say(text.removesuffix(next(filter(text.endswith, self._marks), "")), (), written)
        if not self.is_over:
            yield from self._say("", (), written)
            self._reason = "length" if reason == "length" else "stop"

    def _say(self, text: str, chosen: Sequence[Chosen], written: int) -> Iterator[Said]:
        """Parse `text` and update usage, logprobs and stop conditions. `num_generated` is cumulative."""
        tokens = max(0, written - self._usage.tokens)
        first_token_seconds = self._usage.first_token_seconds or time.perf_counter() - self._began
        self._usage = self._usage.model_copy(
            update={"tokens": self._usage.tokens + tokens, "first_token_seconds": first_token_seconds}
        )
        if text and self._begins_blank:
            text, self._begins_blank = text.removeprefix(" "), False
        outputs, logprobs = list(self._speech.feed(text)), tuple[Chosen, ...]()
        if self._due is not None:
            for entry in chosen:
                self._due.wait(entry, text)
            logprobs = self._due.free(self._speech.held_characters)
        yield from with_last(outputs, tokens=tokens, logprobs=logprobs)
        self._letters += text.encode()
        if self._speech.is_over or (self._grammar is not None and self._grammar.is_over):
            self._reason = "stop"

    def _read(self, prompt_tokens: int, cached_tokens: int) -> None:
        self._expect(prompt_tokens)
        self._usage = Usage(prompt_tokens=prompt_tokens, cached_tokens=cached_tokens)

    def _expect(self, prompt_tokens: int) -> None:
        limit = self._sampling.max_tokens
        self.most_tokens = min(self._context_tokens, prompt_tokens + (limit or self._context_tokens))

    def _fault(self, fault: Chunk) -> EngineError:
        if fault.get("type") == "exceed_context_size_error":
            return ContextOverflowError(int(fault["n_prompt_tokens"]), self._context_tokens)
        code = "bad_request" if fault.get("type") == "invalid_request_error" else "generation_failed"
        return EngineError(f"llama.cpp: {fault.get('message')}", code)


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
    return sampling.model_copy(update=values)


def _opened(task_id: str, params: ChatParams, wording: Wording) -> tuple[list[int | str], Speech]:
    """Return the prompt, including any forced start of the response, and the output parser."""
    prompt = wording.prompt(params.messages, params.offered, may_think(params))
    prompt_suffix, parser = listened(task_id, params, prompt[-MARK_CHARACTERS:], wording.thinking, wording.writing)
    return wording.cut(prompt + prompt_suffix), parser


def _counts_words(sampling: Sampling) -> bool:
    return any(getattr(sampling, name) for name in PENALTIES)


def _check(params: ChatParams, tokens: int) -> None:
    # llama.cpp silently ignores out-of-range token IDs.
    check_tokens("logit_bias", (token for token, _ in params.logit_bias), tokens)
    if params.json_schema is not None and _counts_words(params.sampling):
        # Penalties need stepwise requests, and a grammar cannot resume mid-output.
        reason = "the llamacpp engine cannot combine presence or frequency penalties with a JSON schema"
        raise EngineError(f"{reason}: remove one, or place the model with --engine mlx", "unsupported")


def _chosen(choice: Chunk, top: int | None) -> tuple[Chosen, ...]:
    """Parse a chunk's logprobs. For a multi-token character, the server reports only the last token."""
    if top is None:
        return ()
    return tuple(
        Chosen(**_chance(entry), top=tuple(Chance(**_chance(other)) for other in entry["top_logprobs"][:top]))
        for entry in (choice.get("logprobs") or {}).get("content", ())
    )


def _chance(said: Chunk) -> dict[str, Any]:
    text = bytes(said["bytes"]).decode("utf-8", "replace")
    return {"token": said["id"], "text": text, "logprob": max(said["logprob"], LEAST)}
