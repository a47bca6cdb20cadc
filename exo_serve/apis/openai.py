"""The OpenAI chat completions, completions, models and images APIs: request models and response serialization."""

import base64
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, ClassVar, Literal

from pydantic import BeforeValidator, Field, ValidationInfo, WithJsonSchema, field_validator

from exo_cli.api import ExoError
from exo_serve.apis.chat_types import (
    Call,
    Choice,
    ChosenTool,
    Effort,
    Format,
    FunctionTool,
    Sampled,
    TemplateWishes,
    call,
    calls_in,
    chosen,
    result,
    schema_of,
    thinks,
    tools_of,
    turn,
)
from exo_serve.generation import Asked, End, Item, Piece
from exo_serve.streaming import KEEP_ALIVE, KIND, event, now_seconds, said, status_of, text_in
from exo_serve.validation import Asking, Content, Count, Off, Seed, text_of, without_none

DONE = b"data: [DONE]\n\n"
_TYPES = {401: "authentication_error", 403: "permission_error", 404: "not_found_error", 429: "rate_limit_error"}
# Maps our error codes to those that OpenAI clients check for.
_CODES = {
    "busy": "rate_limit_exceeded",
    "context_overflow": "context_length_exceeded",
    "no_instance": "model_not_found",
    "wrong_key": "invalid_api_key",
}


class Message(Asking):
    """A message in the conversation. Response messages can be sent back unchanged."""

    role: Literal["system", "developer", "user", "assistant", "tool"]
    content: Content | None = None
    name: str | None = None
    refusal: None = None
    reasoning_content: str | None = None
    tool_calls: list[Call] | None = None
    tool_call_id: str | None = None
    # The OpenAI client includes these fields in every message.
    annotations: Annotated[list[Any], Field(max_length=0)] | None = None
    audio: None = None
    function_call: None = None

    @property
    def turn(self) -> Item:
        """This message in the node's format."""
        if self.role == "tool":
            return result(self.tool_call_id or "", text_of(self.content))
        calls = [
            call(tool_call.id, tool_call.function.name, tool_call.function.arguments)
            for tool_call in self.tool_calls or ()
        ]
        return turn(self.role, text_of(self.content), self.reasoning_content, calls)


class ChatRequest(Sampled):
    """Request body of `POST /v1/chat/completions`. OpenAI's bookkeeping fields are ignored."""

    messages: list[Message] = Field(min_length=1)
    max_completion_tokens: Count | None = None
    logprobs: bool | None = None
    top_logprobs: int | None = Field(default=None, ge=0, le=20)
    response_format: Format | None = None
    tools: list[FunctionTool] | None = None
    tool_choice: Choice | ChosenTool | None = None
    parallel_tool_calls: bool | None = None
    reasoning_effort: Effort | None = None
    chat_template_kwargs: TemplateWishes | None = None
    # Unsupported: only the no-op value is accepted.
    modalities: list[Literal["text"]] | None = None
    # Accepted but ignored.
    metadata: dict[str, str] | None = None
    store: Off | None = None
    service_tier: Literal["auto", "default"] | None = None
    safety_identifier: str | None = None
    prompt_cache_key: str | None = None

    @field_validator("top_logprobs")
    @classmethod
    def _beside_others(cls, value: int | None, info: ValidationInfo) -> int | None:
        if value and not info.data.get("logprobs"):
            raise ValueError("requires logprobs")
        return value

    def asked(self, model: str | None) -> Asked:
        """Convert this request to one `chat` RPC request per choice."""
        params = without_none(
            top_logprobs=(self.top_logprobs or 0) if self.logprobs else None,
            json_schema=schema_of(self.response_format),
            tools=tools_of(self.tools),
            tool_choice=chosen(self.tool_choice),
            several_calls=self.parallel_tool_calls,
            think=thinks(self.reasoning_effort, self.chat_template_kwargs),
        )
        messages = [message.turn for message in self.messages]
        return self.chats(model, self.max_completion_tokens or self.max_tokens, {"messages": messages, **params})


def errors(status: int, error: ExoError) -> Item:
    """Build an OpenAI error body."""
    error_type = _TYPES.get(status, "invalid_request_error" if status < 500 else "server_error")
    code = _CODES.get(error.code, error.code)
    return {"error": {"message": said(error), "type": error_type, "param": error.details.get("param"), "code": code}}


def broken(error: ExoError) -> bytes:
    """Encode an error event followed by `[DONE]`."""
    return event(errors(status_of(error), error)) + DONE


class ChatVoice:
    """Serializes a generation as an OpenAI chat completion."""

    kind = KIND
    silence = KEEP_ALIVE

    def __init__(self, generation_id: str, body: ChatRequest) -> None:
        """Prepare the response to the request `body`."""
        self._head = {"id": generation_id, "created": now_seconds(), "model": body.model}
        self._tells_usage = body.stream_options is not None and body.stream_options.include_usage
        self._n = body.n
        self._usage = list[Item]()
        self._n_calls = Counter[int]()

    def begin(self) -> bytes:
        """Encode each choice's opening chunk, which sets the assistant role."""
        return b"".join(self._chunk(choice, {"role": "assistant", "content": ""}, None) for choice in range(self._n))

    def piece(self, piece: Piece) -> bytes:
        """Encode a text, reasoning or tool call delta."""
        match piece.event["type"]:
            case "call":
                call_index = self._n_calls[piece.choice]
                self._n_calls[piece.choice] += 1
                delta: Item = {"tool_calls": [{"index": call_index, **_call(piece.event)}]}
            case "reasoning":
                delta = {"reasoning_content": piece.event["text"]}
            case _:
                delta = {"content": piece.event["text"]}
        return self._chunk(piece.choice, delta, None, piece.event.get("logprobs"))

    def end(self, end: End) -> bytes:
        """Record a choice's token usage and encode its finish reason."""
        self._usage.append(end.item["usage"])
        return self._chunk(end.choice, {}, _reason(end, self._n_calls[end.choice]))

    def over(self) -> bytes:
        """Encode the usage chunk, if requested, followed by `[DONE]`."""
        if not self._tells_usage:
            return DONE
        counts = {"object": "chat.completion.chunk", "choices": [], "usage": usage(self._usage)}
        return event({**self._head, **counts}) + DONE

    def broken(self, error: ExoError) -> bytes:
        """Encode an error event followed by `[DONE]`."""
        return broken(error)

    def whole(self, pieces: Sequence[Piece], ends: Sequence[End]) -> Item:
        """Build the non-streaming response."""
        choices = [
            {
                "index": end.choice,
                "message": _message(pieces, end.choice),
                "logprobs": _logprobs(likely_in(pieces, end.choice)),
                "finish_reason": _reason(end, len(calls_in(pieces, end.choice))),
            }
            for end in sorted(ends, key=lambda end: end.choice)
        ]
        counts = usage([end.item["usage"] for end in ends])
        return {**self._head, "object": "chat.completion", "choices": choices, "usage": counts}

    def _chunk(self, choice: int, delta: Item, reason: str | None, likely: list[Item] | None = None) -> bytes:
        choices = [{"index": choice, "delta": delta, "logprobs": _logprobs(likely), "finish_reason": reason}]
        return event({**self._head, "object": "chat.completion.chunk", "choices": choices})


def _logprobs(likely: list[Item] | None) -> Item | None:
    return {"content": likely, "refusal": None} if likely else None


def likely_in(pieces: Sequence[Piece], choice: int) -> list[Item]:
    """Return the token logprobs of one choice."""
    return [entry for piece in pieces if piece.choice == choice for entry in piece.event.get("logprobs", ())]


def _message(pieces: Sequence[Piece], choice: int) -> Item:
    text, calls = text_in(pieces, choice), [_call(tool_call) for tool_call in calls_in(pieces, choice)]
    reasoning = text_in(pieces, choice, "reasoning")
    message = {"role": "assistant", "content": text or None if calls else text, "refusal": None}
    return message | without_none(reasoning_content=reasoning or None, tool_calls=calls or None)


def _call(event: Item) -> Item:
    return {
        "id": event["id"],
        "type": "function",
        "function": {"name": event["name"], "arguments": event["arguments"]},
    }


def _reason(end: End, n_calls: int) -> str:
    """Return the OpenAI finish reason. A truncated response keeps "length" so that clients do not run its calls."""
    reason: str = end.item["finish_reason"]
    return "tool_calls" if n_calls and reason == "stop" else reason


def usage(counts: Sequence[Item]) -> Item:
    """Sum token usage over all choices. The shared prompt counts once, with the lowest cached token count."""
    prompt_tokens = max((entry["prompt_tokens"] for entry in counts), default=0)
    cached_tokens = min((entry["cached_tokens"] for entry in counts), default=0)
    tokens = sum(entry["tokens"] for entry in counts)
    totals = {"prompt_tokens": prompt_tokens, "completion_tokens": tokens, "total_tokens": prompt_tokens + tokens}
    return {**totals, "prompt_tokens_details": {"cached_tokens": cached_tokens}}


def model_item(name: str) -> Item:
    """Describe a placed model for `GET /v1/models`, with the fields of both the OpenAI and Anthropic APIs."""
    openai_fields: Item = {"id": name, "object": "model", "created": 0, "owned_by": "exo"}
    return openai_fields | {"type": "model", "display_name": name, "created_at": "1970-01-01T00:00:00Z"}


TOKENS = 16
"""OpenAI's default `max_tokens`. A raw completion may never emit a stop token."""
Prompt = Annotated[str, Field(min_length=1)]


class CompletionRequest(Sampled):
    """Request body of `POST /v1/completions`. The prompt bypasses the chat template."""

    prompt: Prompt | Annotated[list[Prompt], Field(min_length=1, max_length=1)]
    logprobs: int | None = Field(default=None, ge=0, le=20)
    # Unsupported: only the no-op values are accepted.
    echo: Off | None = None
    best_of: Literal[1] | None = None
    suffix: Literal[""] | None = None

    def asked(self, model: str | None) -> Asked:
        """Convert this request to one raw `chat` RPC request per choice."""
        text = self.prompt if isinstance(self.prompt, str) else self.prompt[0]
        params = {"messages": [{"role": "user", "content": text}], "raw": True}
        return self.chats(model, self.max_tokens or TOKENS, params | without_none(top_logprobs=self.logprobs))


class CompletionVoice:
    """Serializes a generation as an OpenAI text completion."""

    kind = KIND
    silence = KEEP_ALIVE

    def __init__(self, generation_id: str, body: CompletionRequest) -> None:
        """Prepare the response to the request `body`."""
        created = now_seconds()
        self._head = {"id": generation_id, "object": "text_completion", "created": created, "model": body.model}
        self._tells_usage = body.stream_options is not None and body.stream_options.include_usage
        self._usage = list[Item]()
        self._lengths = Counter[int]()
        """Characters sent so far, by choice."""

    def begin(self) -> bytes:
        """Return no bytes: completion streams have no opening event."""
        return b""

    def piece(self, piece: Piece) -> bytes:
        """Encode a text delta with its logprobs."""
        text, offset = piece.event["text"], self._lengths[piece.choice]
        self._lengths[piece.choice] += len(text)
        return self._chunk(piece.choice, text, _completion_logprobs(piece.event.get("logprobs", ()), offset), None)

    def end(self, end: End) -> bytes:
        """Record a choice's token usage and encode its finish reason."""
        self._usage.append(end.item["usage"])
        return self._chunk(end.choice, "", None, end.item["finish_reason"])

    def over(self) -> bytes:
        """Encode the usage chunk, if requested, followed by `[DONE]`."""
        counts = event({**self._head, "choices": [], "usage": usage(self._usage)}) if self._tells_usage else b""
        return counts + DONE

    def broken(self, error: ExoError) -> bytes:
        """Encode an error event followed by `[DONE]`."""
        return broken(error)

    def whole(self, pieces: Sequence[Piece], ends: Sequence[End]) -> Item:
        """Build the non-streaming response."""
        choices = [
            _choice(
                end.choice,
                text_in(pieces, end.choice),
                _completion_logprobs(likely_in(pieces, end.choice)),
                end.item["finish_reason"],
            )
            for end in sorted(ends, key=lambda end: end.choice)
        ]
        return {**self._head, "choices": choices, "usage": usage([end.item["usage"] for end in ends])}

    def _chunk(self, choice: int, text: str, logprobs: Item | None, reason: str | None) -> bytes:
        return event({**self._head, "choices": [_choice(choice, text, logprobs, reason)]})


def _choice(choice: int, text: str, logprobs: Item | None, reason: str | None) -> Item:
    return {"index": choice, "text": text, "logprobs": logprobs, "finish_reason": reason}


def _completion_logprobs(likely: Sequence[Item], at: int = 0) -> Item | None:
    """Convert logprobs to the completions API's parallel lists. `offset` is the first token's character offset."""
    if not likely:
        return None
    offsets = list[int]()
    for entry in likely:
        offsets.append(at)
        at += len(entry["token"])
    return {
        "tokens": [entry["token"] for entry in likely],
        "token_logprobs": [entry["logprob"] for entry in likely],
        "top_logprobs": [_by_token(entry) for entry in likely],
        "text_offset": offsets,
    }


def _by_token(chosen: Mapping[str, Sequence[Item]]) -> Item:
    return {candidate["token"]: candidate["logprob"] for candidate in chosen["top_logprobs"]}


class ImageRequest(Asking):
    """Request body of `POST /v1/images/generations`. The node validates `size` against its engine."""

    event_name: ClassVar[str] = "image_generation"

    model: str
    prompt: str = Field(min_length=1, max_length=32_000)
    n: int = Field(default=1, ge=1, le=10)
    size: str | None = None
    seed: Seed | None = None
    stream: bool = False
    # Unsupported: only the no-op values are accepted.
    response_format: Literal["b64_json"] | None = None
    output_format: Literal["png"] | None = None
    quality: Literal["auto", "standard"] | None = None
    background: Literal["auto"] | None = None
    # Ignored: the engine decides how many partial images to send.
    partial_images: int | None = Field(default=None, ge=0, le=3)
    user: str | None = None

    def asked(self, model: str | None) -> Asked:
        """Convert this request to an `image` RPC request."""
        return Asked("image", [self._wanted(model)])

    def _wanted(self, model: str | None) -> Item:
        return without_none(model=model, prompt=self.prompt, n=self.n, size=self.size, seed=self.seed)


def _as_base64(value: object) -> object:
    return base64.b64encode(value).decode() if isinstance(value, bytes) else value


class ImageEditRequest(ImageRequest):
    """Multipart form of `POST /v1/images/edits`, with the image as a file upload."""

    media_type: ClassVar[str] = "multipart/form-data"
    event_name: ClassVar[str] = "image_edit"

    image: Annotated[
        str, BeforeValidator(_as_base64), Field(min_length=1), WithJsonSchema({"type": "string", "format": "binary"})
    ]

    def asked(self, model: str | None) -> Asked:
        """Convert this request to an `image` RPC request that includes the source image."""
        return Asked("image", [{**self._wanted(model), "image": self.image}])


class ImageVoice:
    """Serializes partial and completed images in the OpenAI format."""

    kind = KIND
    silence = KEEP_ALIVE

    def __init__(self, _generation_id: str, body: ImageRequest) -> None:
        """Prepare the response to the request `body`."""
        self._name = body.event_name
        self._n_partial = 0

    def begin(self) -> bytes:
        """Return no bytes: image streams have no opening event."""
        return b""

    def piece(self, piece: Piece) -> bytes:
        """Encode a `partial_image` or `completed` event."""
        fields: Item = {"b64_json": piece.event["data"], "created_at": now_seconds(), "output_format": "png"}
        if not piece.event["partial"]:
            return event({"type": f"{self._name}.completed", **fields})
        self._n_partial += 1
        return event({"type": f"{self._name}.partial_image", "partial_image_index": self._n_partial - 1, **fields})

    def end(self, _end: End) -> bytes:
        """Return no bytes: each image has its own `completed` event."""
        return b""

    def over(self) -> bytes:
        """Return the `[DONE]` terminator."""
        return DONE

    def broken(self, error: ExoError) -> bytes:
        """Encode an error event followed by `[DONE]`."""
        return broken(error)

    def whole(self, pieces: Sequence[Piece], _ends: Sequence[End]) -> Item:
        """Build the non-streaming response from the completed images, in order."""
        images = {piece.event["number"]: piece.event["data"] for piece in pieces if not piece.event["partial"]}
        return {"created": now_seconds(), "data": [{"b64_json": images[index]} for index in sorted(images)]}
