"""Anthropic's messages: their bodies, documents and events."""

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
    """A part of a message that is text."""

    type: Literal["text"]
    # Without effect: what was read before is kept anyhow.
    cache_control: dict[str, str] | None = None
    citations: None = None


Text = str | list[Block]


class ThinkingBlock(Asking):
    """What the model thought."""

    type: Literal["thinking"]
    thinking: str
    signature: str = ""


class CallBlock(Asking):
    """A call that the model wanted made."""

    type: Literal["tool_use"]
    id: str
    name: str
    input: dict[str, Any]
    cache_control: dict[str, str] | None = None
    caller: dict[str, str] | None = None


class ResultBlock(Asking):
    """What came of a call. A model reads of a failure in the text."""

    type: Literal["tool_result"]
    tool_use_id: str
    content: Text = ""
    is_error: bool = False
    cache_control: dict[str, str] | None = None


AnyBlock = Annotated[Block | ThinkingBlock | CallBlock | ResultBlock, Field(discriminator="type")]


class Message(Asking):
    """One turn."""

    role: Literal["user", "assistant"]
    content: str | list[AnyBlock]

    @property
    def turns(self) -> list[Item]:
        """As the node takes it: a turn for each result, and one for the rest."""
        if isinstance(self.content, str):
            return [turn(self.role, self.content)]
        results = [result(each.tool_use_id, text_of(each.content)) for each in _of(self.content, ResultBlock)]
        reasoning = "".join(each.thinking for each in _of(self.content, ThinkingBlock))
        calls = [call(each.id, each.name, each.input) for each in _of(self.content, CallBlock)]
        text = text_of(_of(self.content, Block))
        return [*results, turn(self.role, text, reasoning, calls)] if text or calls or not results else results


def _of(blocks: Sequence[Any], kind: type[_Kind]) -> list[_Kind]:
    return [each for each in blocks if isinstance(each, kind)]


class Thinking(Asking):
    """Whether the model is to think before it answers; how long is its own affair."""

    type: Literal["disabled", "enabled", "adaptive"]
    budget_tokens: Count | None = None
    display: Literal["summarized"] | None = None


class Tool(Asking):
    """A function that a model may have called."""

    name: str
    type: Literal["custom"] | None = None
    description: str | None = None
    input_schema: dict[str, Any]
    strict: bool | None = None
    cache_control: dict[str, str] | None = None


class ToolChoice(Asking):
    """Whether a tool has to be called, and which."""

    type: Literal["auto", "any", "none", "tool"]
    name: str | None = None
    disable_parallel_tool_use: bool | None = None

    @property
    def wish(self) -> Item:
        """As the node takes it."""
        chosen = {"any": "required", "tool": self.name or ""}.get(self.type, self.type)
        return {"tool_choice": chosen, "several_calls": not self.disable_parallel_tool_use}


class MessagesRequest(Asking):
    """`POST /v1/messages`."""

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
    # Without effect.
    metadata: dict[str, str | None] | None = None
    service_tier: Literal["auto", "standard_only"] | None = None

    def asked(self, model: str | None) -> Asked:
        """As the node takes it."""
        system = [] if self.system is None else [{"role": "system", "content": text_of(self.system)}]
        turns = [each for message in self.messages for each in message.turns]
        sampling = choosing(self.temperature, self.top_p) | without_none(top_k=self.top_k, max_tokens=self.max_tokens)
        chat = {"model": model, "messages": system + turns, "sampling": sampling, "stop": self.stop_sequences or []}
        tools = [tool(each.name, each.description, each.input_schema) for each in self.tools or ()]
        wishes = self.tool_choice.wish if self.tool_choice else {}
        think = None if self.thinking is None else self.shows_thinking
        return Asked("chat", [chat | wishes | without_none(tools=tools or None, think=think)])

    @property
    def shows_thinking(self) -> bool:
        """Whoever did not ask for thoughts does not expect any in an answer."""
        return self.thinking is not None and self.thinking.type != "disabled"


def errors(status: int, error: ExoError) -> Item:
    """An error as Anthropic's clients know it."""
    kind = _TYPES.get(status, "invalid_request_error" if status < 500 else "api_error")
    return {"type": "error", "error": {"type": kind, "message": said(error)}}


class MessageVoice:
    """A message of blocks: of text, of thoughts, and one a call."""

    kind = KIND
    silence = event({"type": "ping"}, "ping")

    def __init__(self, generation_id: str, body: MessagesRequest) -> None:
        """An answer to `body`."""
        self._head = {"id": generation_id, "type": "message", "role": "assistant", "model": body.model}
        self._shows_thinking = body.shows_thinking
        self._index = -1
        self._open: str | None = None
        self._has_called = False

    def begin(self) -> bytes:
        """An empty message."""
        open_yet = {"stop_reason": None, "stop_sequence": None, "usage": {"input_tokens": 0, "output_tokens": 0}}
        return _event("message_start", message={**self._head, "content": [], **open_yet})

    def piece(self, piece: Piece) -> bytes:
        """More of a block, or a new one."""
        said = piece.event
        if said["type"] == "reasoning" and not self._shows_thinking:
            return b""
        begun = b"" if said["type"] == self._open != "call" else self._close() + self._begin(said)
        match said["type"]:
            case "call":
                self._has_called = True
                delta: Item = {"type": "input_json_delta", "partial_json": said["arguments"]}
            case "reasoning":
                delta = {"type": "thinking_delta", "thinking": said["text"]}
            case _:
                delta = {"type": "text_delta", "text": said["text"]}
        return begun + _event("content_block_delta", index=self._index, delta=delta)

    def end(self, end: End) -> bytes:
        """Why it ended, and the counts."""
        delta = _ended(end, has_called=self._has_called)
        # A message has a block, even when nothing was said.
        begun = self._begin({"type": "chunk", "text": ""}) if self._index < 0 else b""
        return begun + self._close() + _event("message_delta", delta=delta, usage=_usage(end.item))

    def over(self) -> bytes:
        """The mark."""
        return _event("message_stop")

    def broken(self, error: ExoError) -> bytes:
        """The error, which is the mark too."""
        return event(errors(status_of(error), error), "error")

    def whole(self, pieces: Sequence[Piece], ends: Sequence[End]) -> Item:
        """The message."""
        [end] = ends
        said = [each for each in blocks_in(pieces) if each["type"] != "reasoning" or self._shows_thinking]
        blocks = [_block(each) for each in said or [{"type": "chunk", "text": ""}]]
        ended = _ended(end, has_called=any(each["type"] == "call" for each in said))
        return {**self._head, "content": blocks, **ended, "usage": _usage(end.item)}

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
    """Why a message ended, and the stop string if one did it."""
    reason, stop = _REASONS[end.item["finish_reason"]], end.item.get("stopped_by")
    if reason == "end_turn" and (stop or has_called):
        reason = "stop_sequence" if stop else "tool_use"
    return {"stop_reason": reason, "stop_sequence": stop}


def _event(name: str, **fields: object) -> bytes:
    return event({"type": name, **fields}, name)


def _usage(item: Item) -> Item:
    """Here the tokens of the prompt that were known already are no part of the others."""
    counts = item["usage"]
    known = counts["cached_tokens"]
    read = counts["prompt_tokens"] - known
    return {"input_tokens": read, "cache_read_input_tokens": known, "output_tokens": counts["tokens"]}
