"""The Ollama API (chat, generate and model listings): request models and response serialization."""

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
"""A token count larger than any context length."""


class Options(Asking):
    """Sampling and runtime options."""

    temperature: Temperature | None = None
    top_p: Share | None = None
    top_k: int | None = Field(default=None, ge=0)
    min_p: float | None = Field(default=None, ge=0, le=1)
    seed: Seed | None = None
    num_predict: Count | Literal[-1, -2] | None = None
    """Negative values mean no limit."""
    stop: Stops | None = None
    repeat_penalty: float | None = Field(default=None, gt=0, le=10)
    repeat_last_n: int | None = Field(default=None, ge=-1)
    """0 disables the repetition penalty; -1 applies it to the whole context."""
    presence_penalty: Penalty | None = None
    frequency_penalty: Penalty | None = None
    # Unsupported: only the no-op value is accepted.
    mirostat: Zero | None = None
    # Ignored: placement determines the hardware and the context length.
    num_ctx: int | None = None
    num_batch: int | None = None
    num_gpu: int | None = None
    num_thread: int | None = None
    num_keep: int | None = None
    use_mmap: bool | None = None


class CalledFunction(Asking):
    """The function name and arguments of a tool call."""

    name: str
    arguments: dict[str, Any]
    index: int | None = None


class Call(Asking):
    """A tool call made by the model."""

    function: CalledFunction
    id: str | None = None


class Message(Asking):
    """A message in the conversation."""

    role: Literal["system", "user", "assistant", "tool"]
    content: str | None = None
    thinking: str | None = None
    images: list[Any] | None = Field(default=None, max_length=0)
    tool_calls: list[Call] | None = None
    tool_name: str | None = None
    tool_call_id: str | None = None


def _turns(messages: Sequence[Message]) -> list[Item]:
    """Convert messages to the node's format.

    Call IDs are optional in Ollama, so a tool result without one is paired with the first matching unanswered call.
    """
    converted, pending_calls = list[Item](), list[Item]()
    for message_index, message in enumerate(messages):
        if message.role == "tool":
            matches = [tool_call for tool_call in pending_calls if message.tool_name in {None, tool_call["name"]}]
            call_id = message.tool_call_id or (matches[0]["id"] if matches else "")
            pending_calls = [tool_call for tool_call in pending_calls if tool_call["id"] != call_id]
            converted.append(result(call_id, message.content or ""))
            continue
        calls = [
            call(tool_call.id or f"{message_index}.{call_index}", tool_call.function.name, tool_call.function.arguments)
            for call_index, tool_call in enumerate(message.tool_calls or ())
        ]
        pending_calls += calls
        converted.append(turn(message.role, message.content or "", message.thinking, calls))
    return converted


class _Request(Asking):
    model: str
    stream: bool = True
    options: Options | None = None
    think: bool | Literal["low", "medium", "high"] | None = None
    format: Literal["", "json"] | dict[str, Any] | None = None
    # Ignored: a model stays loaded for as long as it is placed.
    keep_alive: float | str | None = None

    @field_validator("model")
    @classmethod
    def _without_tag(cls, model: str) -> str:
        return model.removesuffix(":latest")

    def _asked(self, model: str | None, messages: Sequence[Item], **extra_params: object) -> Asked:
        options = self.options or Options()
        limit, repeat_window = options.num_predict, options.repeat_last_n
        sampling = choosing(options.temperature, options.top_p) | without_none(
            top_k=options.top_k,
            min_p=options.min_p,
            repetition_penalty=None if repeat_window == 0 else options.repeat_penalty,
            repetition_context=_ALL if repeat_window == -1 else repeat_window or None,
            presence_penalty=options.presence_penalty,
            frequency_penalty=options.frequency_penalty,
            seed=options.seed,
            max_tokens=limit if limit is not None and limit > 0 else None,
        )
        schema = json.dumps(self.format, ensure_ascii=False) if isinstance(self.format, dict) else None
        schema = ANY_OBJECT if self.format == "json" else schema
        chat = {"model": model, "messages": list(messages), "sampling": sampling, "stop": stops_of(options.stop)}
        think = None if self.think is None else bool(self.think)
        return Asked("chat", [chat | without_none(think=think, json_schema=schema, **extra_params)])


class ChatRequest(_Request):
    """Request body of `POST /api/chat`."""

    messages: list[Message] = Field(min_length=1)
    tools: list[FunctionTool] | None = None

    def asked(self, model: str | None) -> Asked:
        """Convert this request to a `chat` RPC request."""
        return self._asked(model, _turns(self.messages), tools=tools_of(self.tools))


class GenerateRequest(_Request):
    """Request body of `POST /api/generate`: a single-turn chat, or a text completion if `raw` is set."""

    prompt: str = ""
    """An empty prompt only loads the model."""
    system: str | None = None
    raw: bool | None = None
    suffix: Literal[""] | None = None
    template: Literal[""] | None = None
    images: list[Any] | None = Field(default=None, max_length=0)

    @field_validator("raw")
    @classmethod
    def _alone(cls, value: bool | None, info: ValidationInfo) -> bool | None:
        if value and info.data.get("system"):
            raise ValueError("cannot be combined with system")
        return value

    def asked(self, model: str | None) -> Asked:
        """Convert this request to a `chat` RPC request."""
        system = [{"role": "system", "content": self.system}] if self.system else []
        return self._asked(model, [*system, {"role": "user", "content": self.prompt}], raw=self.raw or None)


def errors(_status: int, error: ExoError) -> Item:
    """Build an Ollama error body."""
    return {"error": said(error)}


class LineVoice:
    """Serializes a generation in Ollama's format. Streams are NDJSON, with statistics in the last line."""

    kind = "application/x-ndjson"

    def __init__(self, body: _Request, saying: Callable[[Item], Item]) -> None:
        """Prepare the response to `body`. `wrap_content` maps generated content to the endpoint's response fields."""
        self._model, self._saying = body.model, saying

    @property
    def silence(self) -> bytes:
        """An empty delta, used as a keep-alive because NDJSON has no comments."""
        return self._line(_said(), done=False)

    def begin(self) -> bytes:
        """Return no bytes: Ollama streams have no opening event."""
        return b""

    def piece(self, piece: Piece) -> bytes:
        """Encode a text, reasoning or tool call delta."""
        return self._line(_said([piece]), done=False)

    def end(self, end: End) -> bytes:
        """Encode the final `done` line with token counts and durations."""
        return self._line(_said(), done=True, **_counts(end.item))

    def over(self) -> bytes:
        """Return no bytes: the `done` line already ended the stream."""
        return b""

    def broken(self, error: ExoError) -> bytes:
        """Encode an error line, which ends the stream."""
        return json.dumps(errors(500, error)).encode() + b"\n"

    def whole(self, pieces: Sequence[Piece], ends: Sequence[End]) -> Item:
        """Build the non-streaming response."""
        [end] = ends
        return self._document(_said(pieces), done=True, **_counts(end.item))

    def _document(self, said: Item, **fields: object) -> Item:
        return {"model": self._model, "created_at": now_text(), **self._saying(said), **fields}

    def _line(self, said: Item, **fields: object) -> bytes:
        return json.dumps(self._document(said, **fields)).encode() + b"\n"


def _said(pieces: Sequence[Piece] = ()) -> Item:
    calls = [
        {
            "id": tool_call["id"],
            "function": {"name": tool_call["name"], "arguments": json.loads(tool_call["arguments"])},
        }
        for tool_call in calls_in(pieces)
    ]
    thinking = text_in(pieces, kind="reasoning")
    return {"content": text_in(pieces), **without_none(thinking=thinking or None, tool_calls=calls or None)}


def chat_voice(_generation_id: str, body: ChatRequest) -> LineVoice:
    """Create the response serializer for `POST /api/chat`."""
    return LineVoice(body, lambda content: {"message": {"role": "assistant", **content}})


def generate_voice(_generation_id: str, body: GenerateRequest) -> LineVoice:
    """Create the response serializer for `POST /api/generate`."""
    return LineVoice(body, lambda content: {"response": content.pop("content"), **content})


def _counts(item: Item) -> Item:
    """Return the finish reason, token counts and durations (in nanoseconds) in Ollama's format."""
    usage = item["usage"]
    prefill_ns, total_ns = int((usage["first_token_seconds"] or 0) * _SECOND), int(usage["seconds"] * _SECOND)
    return {
        "done_reason": item["finish_reason"],
        "total_duration": total_ns,
        "load_duration": 0,
        "prompt_eval_count": usage["prompt_tokens"],
        "prompt_eval_duration": prefill_ns,
        "eval_count": usage["tokens"],
        "eval_duration": total_ns - prefill_ns,
    }


def loaded_item(body: GenerateRequest) -> Item:
    """Build the response to an empty prompt, which only loads the model."""
    return {"model": body.model, "created_at": now_text(), "response": "", "done": True, "done_reason": "load"}


_NEVER = "2318-01-01T00:00:00Z"
"""Far enough in the future that clients display it as "forever"."""


class ShowRequest(Asking):
    """Request body of `POST /api/show` and `/api/pull`. Older clients send `name`; newer ones also send `model`."""

    model: str = ""
    name: str = ""
    # Accepted but ignored.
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
        """The model name without its `:latest` tag."""
        return (self.model or self.name).removesuffix(":latest")


def tag_item(name: str) -> Item:
    """Describe a placed model for `GET /api/tags`."""
    digest = hashlib.sha256(name.encode()).hexdigest()  # clients display a prefix of the digest
    return {"name": name, "model": name, "modified_at": now_text(), "size": 0, "digest": digest, "details": {}}


def running_item(name: str, instance: Item) -> Item:
    """Describe a ready model for `GET /api/ps`."""
    return {**tag_item(name), "context_length": instance["context_tokens"], "expires_at": _NEVER}


def shown_item(instance: Item) -> Item:
    """Describe a placed model for `POST /api/show`. Clients read `<architecture>.context_length`."""
    model_info = {"general.architecture": "exo", "exo.context_length": instance["context_tokens"]}
    return {"modified_at": now_text(), "details": {}, "model_info": model_info, "capabilities": ["completion", "tools"]}
