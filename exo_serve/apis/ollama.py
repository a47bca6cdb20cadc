"""The Ollama API (chat, generate and model listings): request models and response serialization."""

import hashlib
import json
from collections.abc import Callable, Sequence
from typing import Any, Literal

from pydantic import Field, ValidationInfo, field_validator

from exo_cli.api import ExoError
from exo_serve.apis.chat_types import (
    ANY_OBJECT_SCHEMA,
    FunctionTool,
    build_message,
    build_tool_call,
    build_tool_result,
    collect_tool_calls,
    convert_tools,
)
from exo_serve.generation import ChoiceDelta, ChoiceResult, JsonObject, NodeRequest
from exo_serve.streaming import format_error_message, join_delta_text, now_rfc3339
from exo_serve.validation import (
    Count,
    Penalty,
    Probability,
    RequestModel,
    Seed,
    Stops,
    Temperature,
    Zero,
    build_sampling_params,
    drop_none,
    normalize_stops,
)

_NANOSECONDS_PER_SECOND = 1_000_000_000
_WHOLE_CONTEXT = 1 << 30
"""A token count larger than any context length."""


class Options(RequestModel):
    """Sampling and runtime options."""

    temperature: Temperature | None = None
    top_p: Probability | None = None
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


class CalledFunction(RequestModel):
    """The function name and arguments of a tool call."""

    name: str
    arguments: dict[str, Any]
    index: int | None = None


class Call(RequestModel):
    """A tool call made by the model."""

    function: CalledFunction
    id: str | None = None


class Message(RequestModel):
    """A message in the conversation."""

    role: Literal["system", "user", "assistant", "tool"]
    content: str | None = None
    thinking: str | None = None
    images: list[Any] | None = Field(default=None, max_length=0)
    tool_calls: list[Call] | None = None
    tool_name: str | None = None
    tool_call_id: str | None = None


def _convert_messages(messages: Sequence[Message]) -> list[JsonObject]:
    """Convert messages to the node's format.

    Call IDs are optional in Ollama, so a tool result without one is paired with the first matching unanswered call.
    """
    converted, pending_calls = list[JsonObject](), list[JsonObject]()
    for message_index, message in enumerate(messages):
        if message.role == "tool":
            matches = [tool_call for tool_call in pending_calls if message.tool_name in {None, tool_call["name"]}]
            call_id = message.tool_call_id or (matches[0]["id"] if matches else "")
            pending_calls = [tool_call for tool_call in pending_calls if tool_call["id"] != call_id]
            converted.append(build_tool_result(call_id, message.content or ""))
            continue
        calls = [
            build_tool_call(
                tool_call.id or f"{message_index}.{call_index}", tool_call.function.name, tool_call.function.arguments
            )
            for call_index, tool_call in enumerate(message.tool_calls or ())
        ]
        pending_calls += calls
        converted.append(build_message(message.role, message.content or "", message.thinking, calls))
    return converted


class _BaseRequest(RequestModel):
    model: str
    stream: bool = True
    options: Options | None = None
    think: bool | Literal["low", "medium", "high"] | None = None
    format: Literal["", "json"] | dict[str, Any] | None = None
    # Ignored: a model stays loaded for as long as it is placed.
    keep_alive: float | str | None = None

    @field_validator("model")
    @classmethod
    def _strip_latest_tag(cls, model: str) -> str:
        return model.removesuffix(":latest")

    def _build_chat_request(
        self, model: str | None, messages: Sequence[JsonObject], **extra_params: object
    ) -> NodeRequest:
        options = self.options or Options()
        limit, repeat_window = options.num_predict, options.repeat_last_n
        sampling = build_sampling_params(options.temperature, options.top_p) | drop_none(
            top_k=options.top_k,
            min_p=options.min_p,
            repetition_penalty=None if repeat_window == 0 else options.repeat_penalty,
            repetition_context=_WHOLE_CONTEXT if repeat_window == -1 else repeat_window or None,
            presence_penalty=options.presence_penalty,
            frequency_penalty=options.frequency_penalty,
            seed=options.seed,
            max_tokens=limit if limit is not None and limit > 0 else None,
        )
        schema = json.dumps(self.format, ensure_ascii=False) if isinstance(self.format, dict) else None
        schema = ANY_OBJECT_SCHEMA if self.format == "json" else schema
        chat = {"model": model, "messages": list(messages), "sampling": sampling, "stop": normalize_stops(options.stop)}
        think = None if self.think is None else bool(self.think)
        return NodeRequest("chat", [chat | drop_none(think=think, json_schema=schema, **extra_params)])


class ChatRequest(_BaseRequest):
    """Request body of `POST /api/chat`."""

    messages: list[Message] = Field(min_length=1)
    tools: list[FunctionTool] | None = None

    def to_node_request(self, model: str | None) -> NodeRequest:
        """Convert this request to a `chat` RPC request."""
        return self._build_chat_request(model, _convert_messages(self.messages), tools=convert_tools(self.tools))


class GenerateRequest(_BaseRequest):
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
    def _reject_raw_with_system(cls, value: bool | None, info: ValidationInfo) -> bool | None:
        if value and info.data.get("system"):
            raise ValueError("cannot be combined with system")
        return value

    def to_node_request(self, model: str | None) -> NodeRequest:
        """Convert this request to a `chat` RPC request."""
        system = [{"role": "system", "content": self.system}] if self.system else []
        return self._build_chat_request(
            model, [*system, {"role": "user", "content": self.prompt}], raw=self.raw or None
        )


def format_ollama_error(_status: int, error: ExoError) -> JsonObject:
    """Build an Ollama error body."""
    return {"error": format_error_message(error)}


class OllamaSerializer:
    """Serializes a generation in Ollama's format. Streams are NDJSON, with statistics in the last line."""

    content_type = "application/x-ndjson"

    def __init__(self, body: _BaseRequest, wrap_content: Callable[[JsonObject], JsonObject]) -> None:
        """Prepare the response to `body`. `wrap_content` maps generated content to the endpoint's response fields."""
        self._model, self._wrap_content = body.model, wrap_content

    @property
    def keep_alive_frame(self) -> bytes:
        """An empty delta, used as a keep-alive because NDJSON has no comments."""
        return self._encode_line(_collect_content(), done=False)

    def serialize_start(self) -> bytes:
        """Return no bytes: Ollama streams have no opening event."""
        return b""

    def serialize_delta(self, piece: ChoiceDelta) -> bytes:
        """Encode a text, reasoning or tool call delta."""
        return self._encode_line(_collect_content([piece]), done=False)

    def serialize_result(self, end: ChoiceResult) -> bytes:
        """Encode the final `done` line with token counts and durations."""
        return self._encode_line(_collect_content(), done=True, **_format_stats(end.item))

    def serialize_done(self) -> bytes:
        """Return no bytes: the `done` line already ended the stream."""
        return b""

    def serialize_error(self, error: ExoError) -> bytes:
        """Encode an error line, which ends the stream."""
        return json.dumps(format_ollama_error(500, error)).encode() + b"\n"

    def build_response(self, pieces: Sequence[ChoiceDelta], ends: Sequence[ChoiceResult]) -> JsonObject:
        """Build the non-streaming response."""
        [end] = ends
        return self._build_document(_collect_content(pieces), done=True, **_format_stats(end.item))

    def _build_document(self, content: JsonObject, **fields: object) -> JsonObject:
        return {"model": self._model, "created_at": now_rfc3339(), **self._wrap_content(content), **fields}

    def _encode_line(self, content: JsonObject, **fields: object) -> bytes:
        return json.dumps(self._build_document(content, **fields)).encode() + b"\n"


def _collect_content(pieces: Sequence[ChoiceDelta] = ()) -> JsonObject:
    calls = [
        {
            "id": tool_call["id"],
            "function": {"name": tool_call["name"], "arguments": json.loads(tool_call["arguments"])},
        }
        for tool_call in collect_tool_calls(pieces)
    ]
    thinking = join_delta_text(pieces, kind="reasoning")
    return {"content": join_delta_text(pieces), **drop_none(thinking=thinking or None, tool_calls=calls or None)}


def create_chat_serializer(_generation_id: str, body: ChatRequest) -> OllamaSerializer:
    """Create the response serializer for `POST /api/chat`."""
    return OllamaSerializer(body, lambda content: {"message": {"role": "assistant", **content}})


def create_generate_serializer(_generation_id: str, body: GenerateRequest) -> OllamaSerializer:
    """Create the response serializer for `POST /api/generate`."""
    return OllamaSerializer(body, lambda content: {"response": content.pop("content"), **content})


def _format_stats(item: JsonObject) -> JsonObject:
    """Return the finish reason, token counts and durations (in nanoseconds) in Ollama's format."""
    usage = item["usage"]
    prefill_ns, total_ns = (
        int((usage["first_token_seconds"] or 0) * _NANOSECONDS_PER_SECOND),
        int(usage["seconds"] * _NANOSECONDS_PER_SECOND),
    )
    return {
        "done_reason": item["finish_reason"],
        "total_duration": total_ns,
        "load_duration": 0,
        "prompt_eval_count": usage["prompt_tokens"],
        "prompt_eval_duration": prefill_ns,
        "eval_count": usage["tokens"],
        "eval_duration": total_ns - prefill_ns,
    }


def format_load_response(body: GenerateRequest) -> JsonObject:
    """Build the response to an empty prompt, which only loads the model."""
    return {"model": body.model, "created_at": now_rfc3339(), "response": "", "done": True, "done_reason": "load"}


_NEVER_EXPIRES = "2318-01-01T00:00:00Z"
"""Far enough in the future that clients display it as "forever"."""


class ShowRequest(RequestModel):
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
    def requested_model(self) -> str:
        """The model name without its `:latest` tag."""
        return (self.model or self.name).removesuffix(":latest")


def format_tag(name: str) -> JsonObject:
    """Describe a placed model for `GET /api/tags`."""
    digest = hashlib.sha256(name.encode()).hexdigest()  # clients display a prefix of the digest
    return {"name": name, "model": name, "modified_at": now_rfc3339(), "size": 0, "digest": digest, "details": {}}


def format_running_model(name: str, instance: JsonObject) -> JsonObject:
    """Describe a ready model for `GET /api/ps`."""
    return {**format_tag(name), "context_length": instance["context_tokens"], "expires_at": _NEVER_EXPIRES}


def format_model_details(instance: JsonObject) -> JsonObject:
    """Describe a placed model for `POST /api/show`. Clients read `<architecture>.context_length`."""
    model_info = {"general.architecture": "exo", "exo.context_length": instance["context_tokens"]}
    return {
        "modified_at": now_rfc3339(),
        "details": {},
        "model_info": model_info,
        "capabilities": ["completion", "tools"],
    }
