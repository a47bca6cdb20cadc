"""OpenAI's images: made from a prompt, or by changing one; their bodies, documents and events.

OpenAI's completions: a model goes on with a text as it is, without a chat template; bodies, documents and events.

OpenAI's chat completions and models: their bodies, documents and events.
"""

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
# The codes that programs look for.
_CODES = {
    "busy": "rate_limit_exceeded",
    "context_overflow": "context_length_exceeded",
    "no_instance": "model_not_found",
    "wrong_key": "invalid_api_key",
}


class Message(Asking):
    """One turn; one that this server answered with may be given back as it was."""

    role: Literal["system", "developer", "user", "assistant", "tool"]
    content: Content | None = None
    name: str | None = None
    refusal: None = None
    reasoning_content: str | None = None
    tool_calls: list[Call] | None = None
    tool_call_id: str | None = None
    # What OpenAI's client writes into every turn.
    annotations: Annotated[list[Any], Field(max_length=0)] | None = None
    audio: None = None
    function_call: None = None

    @property
    def turn(self) -> Item:
        """As the node takes it."""
        if self.role == "tool":
            return result(self.tool_call_id or "", text_of(self.content))
        calls = [call(each.id, each.function.name, each.function.arguments) for each in self.tool_calls or ()]
        return turn(self.role, text_of(self.content), self.reasoning_content, calls)


class ChatRequest(Sampled):
    """`POST /v1/chat/completions`. The fields without effect are those that only keep books at OpenAI."""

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
    # What would do nothing may be asked for.
    modalities: list[Literal["text"]] | None = None
    # Without effect.
    metadata: dict[str, str] | None = None
    store: Off | None = None
    service_tier: Literal["auto", "default"] | None = None
    safety_identifier: str | None = None
    prompt_cache_key: str | None = None

    @field_validator("top_logprobs")
    @classmethod
    def _beside_others(cls, value: int | None, info: ValidationInfo) -> int | None:
        if value and not info.data.get("logprobs"):
            raise ValueError("needs logprobs")
        return value

    def asked(self, model: str | None) -> Asked:
        """As the node takes it."""
        asked = without_none(
            top_logprobs=(self.top_logprobs or 0) if self.logprobs else None,
            json_schema=schema_of(self.response_format),
            tools=tools_of(self.tools),
            tool_choice=chosen(self.tool_choice),
            several_calls=self.parallel_tool_calls,
            think=thinks(self.reasoning_effort, self.chat_template_kwargs),
        )
        messages = [each.turn for each in self.messages]
        return self.chats(model, self.max_completion_tokens or self.max_tokens, {"messages": messages, **asked})


def errors(status: int, error: ExoError) -> Item:
    """An error as OpenAI's clients know it."""
    kind = _TYPES.get(status, "invalid_request_error" if status < 500 else "server_error")
    code = _CODES.get(error.code, error.code)
    return {"error": {"message": said(error), "type": kind, "param": error.details.get("param"), "code": code}}


def broken(error: ExoError) -> bytes:
    """The end of a stream that did not end well: the error, and the mark."""
    return event(errors(status_of(error), error)) + DONE


class ChatVoice:
    """Chat completions."""

    kind = KIND
    silence = KEEP_ALIVE

    def __init__(self, generation_id: str, body: ChatRequest) -> None:
        """An answer to `body`."""
        self._head = {"id": generation_id, "created": now_seconds(), "model": body.model}
        self._tells_usage = body.stream_options is not None and body.stream_options.include_usage
        self._n = body.n
        self._usage = list[Item]()
        self._n_calls = Counter[int]()

    def begin(self) -> bytes:
        """Every choice is the assistant's."""
        return b"".join(self._chunk(choice, {"role": "assistant", "content": ""}, None) for choice in range(self._n))

    def piece(self, piece: Piece) -> bytes:
        """Its text, its reasoning, or a call."""
        match piece.event["type"]:
            case "call":
                at = self._n_calls[piece.choice]
                self._n_calls[piece.choice] += 1
                delta: Item = {"tool_calls": [{"index": at, **_call(piece.event)}]}
            case "reasoning":
                delta = {"reasoning_content": piece.event["text"]}
            case _:
                delta = {"content": piece.event["text"]}
        return self._chunk(piece.choice, delta, None, piece.event.get("logprobs"))

    def end(self, end: End) -> bytes:
        """Why it ended."""
        self._usage.append(end.item["usage"])
        return self._chunk(end.choice, {}, _reason(end, self._n_calls[end.choice]))

    def over(self) -> bytes:
        """The counts if they are wanted, and the mark."""
        if not self._tells_usage:
            return DONE
        counts = {"object": "chat.completion.chunk", "choices": [], "usage": usage(self._usage)}
        return event({**self._head, **counts}) + DONE

    def broken(self, error: ExoError) -> bytes:
        """The error, and the mark."""
        return broken(error)

    def whole(self, pieces: Sequence[Piece], ends: Sequence[End]) -> Item:
        """A chat completion."""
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
    """How likely the tokens of one of the answers were."""
    return [each for piece in pieces if piece.choice == choice for each in piece.event.get("logprobs", ())]


def _message(pieces: Sequence[Piece], choice: int) -> Item:
    text, calls = text_in(pieces, choice), [_call(each) for each in calls_in(pieces, choice)]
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
    """Whoever is asked to call something goes on then; an answer that was cut off is not one to go on with."""
    reason: str = end.item["finish_reason"]
    return "tool_calls" if n_calls and reason == "stop" else reason


def usage(counts: Sequence[Item]) -> Item:
    """The counts of all choices; the prompt is the same for each and counts once, as it was for the first."""
    prompt = max((each["prompt_tokens"] for each in counts), default=0)
    known = min((each["cached_tokens"] for each in counts), default=0)
    tokens = sum(each["tokens"] for each in counts)
    totals = {"prompt_tokens": prompt, "completion_tokens": tokens, "total_tokens": prompt + tokens}
    return {**totals, "prompt_tokens_details": {"cached_tokens": known}}


def model_item(name: str) -> Item:
    """A placed model as one of a list; Anthropic's clients, which ask at the same place, look for the last three."""
    written: Item = {"id": name, "object": "model", "created": 0, "owned_by": "exo"}
    return written | {"type": "model", "display_name": name, "created_at": "1970-01-01T00:00:00Z"}


TOKENS = 16
"""An answer has so many when nothing is said of it, as at OpenAI: a model that only goes on may never end."""
Prompt = Annotated[str, Field(min_length=1)]


class CompletionRequest(Sampled):
    """`POST /v1/completions`."""

    prompt: Prompt | Annotated[list[Prompt], Field(min_length=1, max_length=1)]
    logprobs: int | None = Field(default=None, ge=0, le=20)
    # What would do nothing may be asked for.
    echo: Off | None = None
    best_of: Literal[1] | None = None
    suffix: Literal[""] | None = None

    def asked(self, model: str | None) -> Asked:
        """As the node takes it. Choices have seeds as those of a chat."""
        text = self.prompt if isinstance(self.prompt, str) else self.prompt[0]
        asked = {"messages": [{"role": "user", "content": text}], "raw": True}
        return self.chats(model, self.max_tokens or TOKENS, asked | without_none(top_logprobs=self.logprobs))


class CompletionVoice:
    """Text completions."""

    kind = KIND
    silence = KEEP_ALIVE

    def __init__(self, generation_id: str, body: CompletionRequest) -> None:
        """An answer to `body`."""
        created = now_seconds()
        self._head = {"id": generation_id, "object": "text_completion", "created": created, "model": body.model}
        self._tells_usage = body.stream_options is not None and body.stream_options.include_usage
        self._usage = list[Item]()
        self._lengths = Counter[int]()
        """How much each choice has said."""

    def begin(self) -> bytes:
        """They begin with what is said."""
        return b""

    def piece(self, piece: Piece) -> bytes:
        """Its text."""
        text, at = piece.event["text"], self._lengths[piece.choice]
        self._lengths[piece.choice] += len(text)
        return self._chunk(piece.choice, text, _completion_logprobs(piece.event.get("logprobs", ()), at), None)

    def end(self, end: End) -> bytes:
        """Why it ended."""
        self._usage.append(end.item["usage"])
        return self._chunk(end.choice, "", None, end.item["finish_reason"])

    def over(self) -> bytes:
        """The counts if they are wanted, and the mark."""
        counts = event({**self._head, "choices": [], "usage": usage(self._usage)}) if self._tells_usage else b""
        return counts + DONE

    def broken(self, error: ExoError) -> bytes:
        """The error, and the mark."""
        return broken(error)

    def whole(self, pieces: Sequence[Piece], ends: Sequence[End]) -> Item:
        """A text completion."""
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
    """Chances of tokens as this API has them: lists side by side. The first token stands `at` so many characters."""
    if not likely:
        return None
    offsets = list[int]()
    for each in likely:
        offsets.append(at)
        at += len(each["token"])
    return {
        "tokens": [each["token"] for each in likely],
        "token_logprobs": [each["logprob"] for each in likely],
        "top_logprobs": [_by_token(each) for each in likely],
        "text_offset": offsets,
    }


def _by_token(chosen: Mapping[str, Sequence[Item]]) -> Item:
    return {each["token"]: each["logprob"] for each in chosen["top_logprobs"]}


class ImageRequest(Asking):
    """`POST /v1/images/generations`. Sizes are judged by the node, which knows those of its engines."""

    event_name: ClassVar[str] = "image_generation"

    model: str
    prompt: str = Field(min_length=1, max_length=32_000)
    n: int = Field(default=1, ge=1, le=10)
    size: str | None = None
    seed: Seed | None = None
    stream: bool = False
    # What would do nothing may be asked for.
    response_format: Literal["b64_json"] | None = None
    output_format: Literal["png"] | None = None
    quality: Literal["auto", "standard"] | None = None
    background: Literal["auto"] | None = None
    # Without effect: an engine tells of an image what it has, as often as it does.
    partial_images: int | None = Field(default=None, ge=0, le=3)
    user: str | None = None

    def asked(self, model: str | None) -> Asked:
        """As the node takes it."""
        return Asked("image", [self._wanted(model)])

    def _wanted(self, model: str | None) -> Item:
        return without_none(model=model, prompt=self.prompt, n=self.n, size=self.size, seed=self.seed)


def _as_base64(value: object) -> object:
    return base64.b64encode(value).decode() if isinstance(value, bytes) else value


class ImageEditRequest(ImageRequest):
    """`POST /v1/images/edits`: a form, in which the image is a file."""

    media_type: ClassVar[str] = "multipart/form-data"
    event_name: ClassVar[str] = "image_edit"

    image: Annotated[
        str, BeforeValidator(_as_base64), Field(min_length=1), WithJsonSchema({"type": "string", "format": "binary"})
    ]

    def asked(self, model: str | None) -> Asked:
        """As the node takes it."""
        return Asked("image", [{**self._wanted(model), "image": self.image}])


class ImageVoice:
    """Images, each whole when its last picture has come."""

    kind = KIND
    silence = KEEP_ALIVE

    def __init__(self, _generation_id: str, body: ImageRequest) -> None:
        """An answer to `body`."""
        self._name = body.event_name
        self._n_partial = 0

    def begin(self) -> bytes:
        """They begin with the first picture."""
        return b""

    def piece(self, piece: Piece) -> bytes:
        """A picture."""
        said: Item = {"b64_json": piece.event["data"], "created_at": now_seconds(), "output_format": "png"}
        if not piece.event["partial"]:
            return event({"type": f"{self._name}.completed", **said})
        self._n_partial += 1
        return event({"type": f"{self._name}.partial_image", "partial_image_index": self._n_partial - 1, **said})

    def end(self, _end: End) -> bytes:
        """Each image said so itself."""
        return b""

    def over(self) -> bytes:
        """The mark."""
        return DONE

    def broken(self, error: ExoError) -> bytes:
        """The error, and the mark."""
        return broken(error)

    def whole(self, pieces: Sequence[Piece], _ends: Sequence[End]) -> Item:
        """The images, in their order."""
        made = {piece.event["number"]: piece.event["data"] for piece in pieces if not piece.event["partial"]}
        return {"created": now_seconds(), "data": [{"b64_json": made[number]} for number in sorted(made)]}
