"""The Anthropic Messages API: request models and response serialization."""

import json
from collections.abc import Sequence
from typing import Annotated, Any, Literal, TypeVar

from pydantic import Field

from exo_cli.api import ExoError
from exo_serve.apis.chat_types import call, result, tool, turn
from exo_serve.generation import Asked, End, Item, Piece
from exo_serve.streaming import KIND, blocks_in, event, said, status_of
from exo_serve.validation import Asking, Count, Share, Stop, TextPart, choosing, text_of, without_none

_Kind = TypeVar("_Kind", bound=Asking)

_TYPES = {
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    429: "rate_limit_error",
    503: "overloaded_error",
    504: "timeout_error",
}
_REASONS = {"stop": "end_turn", "length": "max_tokens"}


class Block(TextPart):
    """A text content block."""

    type: Literal["text"]
    # Ignored: prefix caching is always on.
    cache_control: dict[str, str] | None = None
    citations: None = None


Text = str | list[Block]


class ThinkingBlock(Asking):
    """A content block with the model's reasoning."""

    type: Literal["thinking"]
    thinking: str
    signature: str = ""


class CallBlock(Asking):
    """A content block with a tool call made by the model."""

    type: Literal["tool_use"]
    id: str
    name: str
    input: dict[str, Any]
    cache_control: dict[str, str] | None = None
    caller: dict[str, str] | None = None


class ResultBlock(Asking):
    """A tool result. `is_error` is ignored: the model sees only the content."""

    type: Literal["tool_result"]
    tool_use_id: str
    content: Text = ""
    is_error: bool = False
    cache_control: dict[str, str] | None = None


AnyBlock = Annotated[Block | ThinkingBlock | CallBlock | ResultBlock, Field(discriminator="type")]


class Message(Asking):
    """A message in the conversation."""

    role: Literal["user", "assistant"]
    content: str | list[AnyBlock]

    @property
    def turns(self) -> list[Item]:
        """This message in the node's format: one message per tool result, then one for the other blocks."""
        if isinstance(self.content, str):
            return [turn(self.role, self.content)]
        results = [result(block.tool_use_id, text_of(block.content)) for block in _of(self.content, ResultBlock)]
        reasoning = "".join(block.thinking for block in _of(self.content, ThinkingBlock))
        calls = [call(block.id, block.name, block.input) for block in _of(self.content, CallBlock)]
        text = text_of(_of(self.content, Block))
        return [*results, turn(self.role, text, reasoning, calls)] if text or calls or not results else results


def _of(blocks: Sequence[Any], kind: type[_Kind]) -> list[_Kind]:
    return [block for block in blocks if isinstance(block, kind)]


class Thinking(Asking):
    """Enables or disables reasoning. `budget_tokens` is ignored."""

    type: Literal["disabled", "enabled", "adaptive"]
    budget_tokens: Count | None = None
    display: Literal["summarized"] | None = None


class Tool(Asking):
    """A tool that the model can call."""

    name: str
    type: Literal["custom"] | None = None
    description: str | None = None
    input_schema: dict[str, Any]
    strict: bool | None = None
    cache_control: dict[str, str] | None = None


class ToolChoice(Asking):
    """Controls whether the model must call a tool, and which one."""

    type: Literal["auto", "any", "none", "tool"]
    name: str | None = None
    disable_parallel_tool_use: bool | None = None

    @property
    def wish(self) -> Item:
        """The equivalent parameters of the node's `chat` RPC."""
        tool_choice = {"any": "required", "tool": self.name or ""}.get(self.type, self.type)
        return {"tool_choice": tool_choice, "several_calls": not self.disable_parallel_tool_use}


class MessagesRequest(Asking):
    """Request body of `POST /v1/messages`."""

    model: str
    max_tokens: Count
    messages: list[Message] = Field(min_length=1)
    system: Text | None = None
    stream: bool = False
    stop_sequences: Annotated[list[Stop], Field(max_length=16)] | None = None
    temperature: Annotated[float, Field(ge=0, le=1)] | None = None
    top_p: Share | None = None
    top_k: int | None = Field(default=None, ge=0)
    thinking: Thinking | None = None
    tools: list[Tool] | None = None
    tool_choice: ToolChoice | None = None
    # Accepted but ignored.
    metadata: dict[str, str | None] | None = None
    service_tier: Literal["auto", "standard_only"] | None = None

    def asked(self, model: str | None) -> Asked:
        """Convert this request to a `chat` RPC request."""
        system = [] if self.system is None else [{"role": "system", "content": text_of(self.system)}]
        messages = [entry for message in self.messages for entry in message.turns]
        sampling = choosing(self.temperature, self.top_p) | without_none(top_k=self.top_k, max_tokens=self.max_tokens)
        chat = {"model": model, "messages": system + messages, "sampling": sampling, "stop": self.stop_sequences or []}
        tools = [tool(entry.name, entry.description, entry.input_schema) for entry in self.tools or ()]
        tool_params = self.tool_choice.wish if self.tool_choice else {}
        think = None if self.thinking is None else self.shows_thinking
        return Asked("chat", [chat | tool_params | without_none(tools=tools or None, think=think)])

    @property
    def shows_thinking(self) -> bool:
        """Whether the response includes thinking blocks. Clients expect them only if they enabled thinking."""
        return self.thinking is not None and self.thinking.type != "disabled"


def errors(status: int, error: ExoError) -> Item:
    """Build an Anthropic error body."""
    error_type = _TYPES.get(status, "invalid_request_error" if status < 500 else "api_error")
    return {"type": "error", "error": {"type": error_type, "message": said(error)}}


class MessageVoice:
    """Serializes a generation as an Anthropic message with text, thinking and tool use blocks."""

    kind = KIND
    silence = event({"type": "ping"}, "ping")

    def __init__(self, generation_id: str, body: MessagesRequest) -> None:
        """Prepare the response to the request `body`."""
        self._head = {"id": generation_id, "type": "message", "role": "assistant", "model": body.model}
        self._shows_thinking = body.shows_thinking
        self._index = -1
        self._open: str | None = None
        self._has_called = False

    def begin(self) -> bytes:
        """Encode the `message_start` event."""
        placeholders = {"stop_reason": None, "stop_sequence": None, "usage": {"input_tokens": 0, "output_tokens": 0}}
        return _event("message_start", message={**self._head, "content": [], **placeholders})

    def piece(self, piece: Piece) -> bytes:
        """Encode a content delta, starting a new block for a tool call or when the content type changes."""
        output = piece.event
        if output["type"] == "reasoning" and not self._shows_thinking:
            return b""
        start_events = b"" if output["type"] == self._open != "call" else self._close() + self._begin(output)
        match output["type"]:
            case "call":
                self._has_called = True
                delta: Item = {"type": "input_json_delta", "partial_json": output["arguments"]}
            case "reasoning":
                delta = {"type": "thinking_delta", "thinking": output["text"]}
            case _:
                delta = {"type": "text_delta", "text": output["text"]}
        return start_events + _event("content_block_delta", index=self._index, delta=delta)

    def end(self, end: End) -> bytes:
        """Close the last block and encode the stop reason and token usage."""
        delta = _ended(end, has_called=self._has_called)
        # Even an empty message needs one content block.
        start_events = self._begin({"type": "chunk", "text": ""}) if self._index < 0 else b""
        return start_events + self._close() + _event("message_delta", delta=delta, usage=_usage(end.item))

    def over(self) -> bytes:
        """Encode the `message_stop` event."""
        return _event("message_stop")

    def broken(self, error: ExoError) -> bytes:
        """Encode an `error` event, which ends the stream."""
        return event(errors(status_of(error), error), "error")

    def whole(self, pieces: Sequence[Piece], ends: Sequence[End]) -> Item:
        """Build the non-streaming response."""
        [end] = ends
        outputs = [block for block in blocks_in(pieces) if block["type"] != "reasoning" or self._shows_thinking]
        blocks = [_block(block) for block in outputs or [{"type": "chunk", "text": ""}]]
        stop_fields = _ended(end, has_called=any(block["type"] == "call" for block in outputs))
        return {**self._head, "content": blocks, **stop_fields, "usage": _usage(end.item)}

    def _begin(self, said: Item) -> bytes:
        self._index += 1
        self._open = said["type"]
        empty = {"arguments": "{}"} if said["type"] == "call" else {"text": ""}
        return _event("content_block_start", index=self._index, content_block=_block(said | empty))

    def _close(self) -> bytes:
        was_open, self._open = self._open, None
        return _event("content_block_stop", index=self._index) if was_open else b""


def _block(said: Item) -> Item:
    match said["type"]:
        case "call":
            return {"type": "tool_use", "id": said["id"], "name": said["name"], "input": json.loads(said["arguments"])}
        case "reasoning":
            return {"type": "thinking", "thinking": said["text"], "signature": ""}
        case _:
            return {"type": "text", "text": said["text"]}


def _ended(end: End, *, has_called: bool) -> Item:
    """Return the `stop_reason` and `stop_sequence` fields of a finished message."""
    reason, stop = _REASONS[end.item["finish_reason"]], end.item.get("stopped_by")
    if reason == "end_turn" and (stop or has_called):
        reason = "stop_sequence" if stop else "tool_use"
    return {"stop_reason": reason, "stop_sequence": stop}


def _event(name: str, **fields: object) -> bytes:
    return event({"type": name, **fields}, name)


def _usage(item: Item) -> Item:
    """Convert token usage to Anthropic's format, where `input_tokens` excludes cached tokens."""
    counts = item["usage"]
    cached_tokens = counts["cached_tokens"]
    uncached_tokens = counts["prompt_tokens"] - cached_tokens
    return {
        "input_tokens": uncached_tokens,
        "cache_read_input_tokens": cached_tokens,
        "output_tokens": counts["tokens"],
    }
