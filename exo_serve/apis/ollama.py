"""Tags: what Ollama's clients are told of the models that are there, which to them are files with tags.

Ollama's chat, generate and tags: their bodies and documents. A stream is one JSON document a line.
"""

import hashlib
import json
from collections.abc import Callable, Sequence
from typing import Any, Literal

from pydantic import Field, ValidationInfo, field_validator

from exo_cli.api import ExoError
from exo_serve.apis.chat_types import ANY_OBJECT, FunctionTool, call, calls_in, result, tools_of, turn
from exo_serve.generation import Asked, End, Item, Piece
from exo_serve.streaming import now_text, said, text_in
from exo_serve.validation import (
    Asking,
    Count,
    Penalty,
    Seed,
    Share,
    Stops,
    Temperature,
    Zero,
    choosing,
    stops_of,
    without_none,
)

_SECOND = 1_000_000_000
_ALL = 1 << 30
"""More tokens than any context has."""


class Options(Asking):
    """How to sample."""

    temperature: Temperature | None = None
    top_p: Share | None = None
    top_k: int | None = Field(default=None, ge=0)
    min_p: float | None = Field(default=None, ge=0, le=1)
    seed: Seed | None = None
    num_predict: Count | Literal[-1, -2] | None = None
    """Below 0: as many as there are."""
    stop: Stops | None = None
    repeat_penalty: float | None = Field(default=None, gt=0, le=10)
    repeat_last_n: int | None = Field(default=None, ge=-1)
    """0: of none, -1: of all."""
    presence_penalty: Penalty | None = None
    frequency_penalty: Penalty | None = None
    # What would do nothing may be asked for.
    mirostat: Zero | None = None
    # Without effect: who places a model says where it runs, and its context is as long as its memory allows.
    num_ctx: int | None = None
    num_batch: int | None = None
    num_gpu: int | None = None
    num_thread: int | None = None
    num_keep: int | None = None
    use_mmap: bool | None = None


class CalledFunction(Asking):
    """What was called."""

    name: str
    arguments: dict[str, Any]
    index: int | None = None


class Call(Asking):
    """A call that the model wanted made."""

    function: CalledFunction
    id: str | None = None


class Message(Asking):
    """One turn."""

    role: Literal["system", "user", "assistant", "tool"]
    content: str | None = None
    thinking: str | None = None
    images: list[Any] | None = Field(default=None, max_length=0)
    tool_calls: list[Call] | None = None
    tool_name: str | None = None
    tool_call_id: str | None = None


def _turns(messages: Sequence[Message]) -> list[Item]:
    """Turns as the node takes them. Calls have names here: a result is of the first call that it can be of."""
    turns, waiting = list[Item](), list[Item]()
    for at, each in enumerate(messages):
        if each.role == "tool":
            fitting = [one for one in waiting if each.tool_name in {None, one["name"]}]
            call_id = each.tool_call_id or (fitting[0]["id"] if fitting else "")
            waiting = [one for one in waiting if one["id"] != call_id]
            turns.append(result(call_id, each.content or ""))
            continue
        calls = [
            call(one.id or f"{at}.{number}", one.function.name, one.function.arguments)
            for number, one in enumerate(each.tool_calls or ())
        ]
        waiting += calls
        turns.append(turn(each.role, each.content or "", each.thinking, calls))
    return turns


class _Request(Asking):
    model: str
    stream: bool = True
    options: Options | None = None
    think: bool | Literal["low", "medium", "high"] | None = None
    format: Literal["", "json"] | dict[str, Any] | None = None
    # Without effect: a model stays for as long as it is placed.
    keep_alive: float | str | None = None

    @field_validator("model")
    @classmethod
    def _without_tag(cls, model: str) -> str:
        return model.removesuffix(":latest")

    def _asked(self, model: str | None, messages: Sequence[Item], **more: object) -> Asked:
        options = self.options or Options()
        limit, back = options.num_predict, options.repeat_last_n
        sampling = choosing(options.temperature, options.top_p) | without_none(
            top_k=options.top_k,
            min_p=options.min_p,
            repetition_penalty=None if back == 0 else options.repeat_penalty,
            repetition_context=_ALL if back == -1 else back or None,
            presence_penalty=options.presence_penalty,
            frequency_penalty=options.frequency_penalty,
            seed=options.seed,
            max_tokens=limit if limit is not None and limit > 0 else None,
        )
        schema = json.dumps(self.format, ensure_ascii=False) if isinstance(self.format, dict) else None
        schema = ANY_OBJECT if self.format == "json" else schema
        chat = {"model": model, "messages": list(messages), "sampling": sampling, "stop": stops_of(options.stop)}
        think = None if self.think is None else bool(self.think)
        return Asked("chat", [chat | without_none(think=think, json_schema=schema, **more)])


class ChatRequest(_Request):
    """`POST /api/chat`."""

    messages: list[Message] = Field(min_length=1)
    tools: list[FunctionTool] | None = None

    def asked(self, model: str | None) -> Asked:
        """As the node takes it."""
        return self._asked(model, _turns(self.messages), tools=tools_of(self.tools))


class GenerateRequest(_Request):
    """`POST /api/generate`: a chat of one turn, or a text to go on with where it is `raw`."""

    prompt: str = ""
    """Without one the model is only to be there."""
    system: str | None = None
    raw: bool | None = None
    suffix: Literal[""] | None = None
    template: Literal[""] | None = None
    images: list[Any] | None = Field(default=None, max_length=0)

    @field_validator("raw")
    @classmethod
    def _alone(cls, value: bool | None, info: ValidationInfo) -> bool | None:
        if value and info.data.get("system"):
            raise ValueError("goes without system, which has no place in such a text")
        return value

    def asked(self, model: str | None) -> Asked:
        """As the node takes it."""
        system = [{"role": "system", "content": self.system}] if self.system else []
        return self._asked(model, [*system, {"role": "user", "content": self.prompt}], raw=self.raw or None)


def errors(_status: int, error: ExoError) -> Item:
    """An error as Ollama's clients know it."""
    return {"error": said(error)}


class LineVoice:
    """Documents that each have a piece of the text, the last one the counts."""

    kind = "application/x-ndjson"

    def __init__(self, body: _Request, saying: Callable[[Item], Item]) -> None:
        """An answer to `body`; `saying` puts what is said into the fields where its documents have it."""
        self._model, self._saying = body.model, saying

    @property
    def silence(self) -> bytes:
        """A piece without text: these streams know no comment."""
        return self._line(_said(), done=False)

    def begin(self) -> bytes:
        """They begin with what is said."""
        return b""

    def piece(self, piece: Piece) -> bytes:
        """Its text, its reasoning, or a call."""
        return self._line(_said([piece]), done=False)

    def end(self, end: End) -> bytes:
        """The counts, which are the mark too."""
        return self._line(_said(), done=True, **_counts(end.item))

    def over(self) -> bytes:
        """All is said."""
        return b""

    def broken(self, error: ExoError) -> bytes:
        """The error, which is the mark too."""
        return json.dumps(errors(500, error)).encode() + b"\n"

    def whole(self, pieces: Sequence[Piece], ends: Sequence[End]) -> Item:
        """One document with all that was said."""
        [end] = ends
        return self._document(_said(pieces), done=True, **_counts(end.item))

    def _document(self, said: Item, **fields: object) -> Item:
        return {"model": self._model, "created_at": now_text(), **self._saying(said), **fields}

    def _line(self, said: Item, **fields: object) -> bytes:
        return json.dumps(self._document(said, **fields)).encode() + b"\n"


def _said(pieces: Sequence[Piece] = ()) -> Item:
    calls = [
        {"id": each["id"], "function": {"name": each["name"], "arguments": json.loads(each["arguments"])}}
        for each in calls_in(pieces)
    ]
    thinking = text_in(pieces, kind="reasoning")
    return {"content": text_in(pieces), **without_none(thinking=thinking or None, tool_calls=calls or None)}


def chat_voice(_generation_id: str, body: ChatRequest) -> LineVoice:
    """An answer to a chat."""
    return LineVoice(body, lambda said: {"message": {"role": "assistant", **said}})


def generate_voice(_generation_id: str, body: GenerateRequest) -> LineVoice:
    """An answer to a prompt."""
    return LineVoice(body, lambda said: {"response": said.pop("content"), **said})


def _counts(item: Item) -> Item:
    """Durations are in nanoseconds."""
    usage = item["usage"]
    first, total = int((usage["first_token_seconds"] or 0) * _SECOND), int(usage["seconds"] * _SECOND)
    return {
        "done_reason": item["finish_reason"],
        "total_duration": total,
        "load_duration": 0,
        "prompt_eval_count": usage["prompt_tokens"],
        "prompt_eval_duration": first,
        "eval_count": usage["tokens"],
        "eval_duration": total - first,
    }


def loaded_item(body: GenerateRequest) -> Item:
    """The answer to who asks nothing, so that the model is loaded."""
    return {"model": body.model, "created_at": now_text(), "response": "", "done": True, "done_reason": "load"}


_NEVER = "2318-01-01T00:00:00Z"
"""So far away clients say that it is for ever."""


class ShowRequest(Asking):
    """`POST /api/show` and `/api/pull`. Older clients say `name`, and newer ones both."""

    model: str = ""
    name: str = ""
    # Without effect: there is one answer for all.
    stream: bool | None = None
    insecure: bool | None = None
    username: str | None = None
    password: str | None = None
    verbose: bool | None = None
    system: str | None = None
    template: str | None = None
    options: dict[str, Any] | None = None

    @property
    def wanted(self) -> str:
        """The model."""
        return (self.model or self.name).removesuffix(":latest")


def tag_item(name: str) -> Item:
    """A placed model as one of `GET /api/tags`."""
    digest = hashlib.sha256(name.encode()).hexdigest()  # clients show the beginning of it
    return {"name": name, "model": name, "modified_at": now_text(), "size": 0, "digest": digest, "details": {}}


def running_item(name: str, instance: Item) -> Item:
    """A placed model that is ready, as one of `GET /api/ps`."""
    return {**tag_item(name), "context_length": instance["context_tokens"], "expires_at": _NEVER}


def shown_item(instance: Item) -> Item:
    """A placed model as `POST /api/show` has it. Clients look for the context under the name of the architecture."""
    about = {"general.architecture": "exo", "exo.context_length": instance["context_tokens"]}
    return {"modified_at": now_text(), "details": {}, "model_info": about, "capabilities": ["completion", "tools"]}
