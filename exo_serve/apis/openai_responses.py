"""The OpenAI Responses API: request models and response serialization.

Responses are not stored, so each request must include the whole conversation.
"""

from collections.abc import Sequence
from typing import Annotated, Any, Literal

from pydantic import Field

from exo_cli.api import ExoError
from exo_serve.apis.chat_types import (
    Choice,
    Effort,
    Function,
    NamedSchema,
    ObjectFormat,
    TextFormat,
    call,
    result,
    schema_of,
    thinks,
    tool,
    turn,
)
from exo_serve.apis.openai import errors
from exo_serve.generation import Asked, End, Item, Piece
from exo_serve.streaming import KEEP_ALIVE, KIND, blocks_in, event, now_seconds, status_of
from exo_serve.validation import Asking, Count, Share, Temperature, TextPart, choosing, text_of, without_none


class Part(TextPart):
    """A text content part. Annotations and logprobs are ignored."""

    annotations: list[Any] | None = None
    logprobs: list[Any] | None = None


class Turn(Asking):
    """A message input item. Output messages can be sent back unchanged."""

    type: Literal["message"] = "message"
    role: Literal["system", "developer", "user", "assistant"]
    content: str | list[Part]
    id: str | None = None
    status: str | None = None


class CallTurn(Asking):
    """An input item with a tool call made by the model."""

    type: Literal["function_call"]
    call_id: str
    name: str
    arguments: str
    id: str | None = None
    status: str | None = None


class ResultTurn(Asking):
    """An input item with a tool result."""

    type: Literal["function_call_output"]
    call_id: str
    output: str | list[Part]
    id: str | None = None
    status: str | None = None


class ReasoningPart(Asking):
    """Reasoning text or a summary of it."""

    type: Literal["reasoning_text", "summary_text"]
    text: str


class ReasoningTurn(Asking):
    """An input item with the model's reasoning for the items that follow it."""

    type: Literal["reasoning"]
    id: str | None = None
    summary: list[ReasoningPart] | None = None
    content: list[ReasoningPart] | None = None
    encrypted_content: None = None
    status: str | None = None


AnyTurn = Turn | CallTurn | ResultTurn | ReasoningTurn


def _turns(items: Sequence[AnyTurn]) -> list[Item]:
    """Convert input items to node messages, merging consecutive assistant reasoning, text and tool calls."""
    messages = list[Item]()
    for item in items:
        match item:
            case ResultTurn():
                messages.append(result(item.call_id, text_of(item.output)))
                continue
            case CallTurn():
                message = turn("assistant", "", None, [call(item.call_id, item.name, item.arguments)])
            case ReasoningTurn():
                message = turn("assistant", "", "".join(part.text for part in item.content or ()))
            case _:
                message = turn(item.role, text_of(item.content))
        previous = messages[-1] if messages else message
        if (
            message["role"] == previous["role"] == "assistant"
            and previous is not message
            and not (message["content"] and previous["content"])
        ):
            calls = [*previous.get("calls", ()), *message.get("calls", ())]
            reasoning = previous.get("reasoning", "") + message.get("reasoning", "")
            messages[-1] = turn("assistant", previous["content"] + message["content"], reasoning, calls)
        else:
            messages.append(message)
    return messages


class SchemaText(NamedSchema):
    """Response format for JSON that matches a schema."""

    type: Literal["json_schema"]


class TextOptions(Asking):
    """Options for the text output."""

    format: Annotated[TextFormat | ObjectFormat | SchemaText, Field(discriminator="type")] | None = None
    verbosity: Literal["medium"] | None = None


class Tool(Function):
    """A function that the model can call."""

    type: Literal["function"]


class ChosenTool(Asking):
    """A `tool_choice` that forces a call to a specific tool."""

    type: Literal["function"]
    name: str


class Reasoning(Asking):
    """Reasoning options. `effort` only enables or disables reasoning."""

    effort: Effort | None = None
    summary: Literal["auto"] | None = None


class ResponseRequest(Asking):
    """Request body of `POST /v1/responses`."""

    model: str
    input: str | list[AnyTurn] = Field(min_length=1)
    instructions: str | None = None
    max_output_tokens: Count | None = None
    temperature: Temperature | None = None
    top_p: Share | None = None
    stream: bool = False
    tools: list[Tool] | None = None
    tool_choice: Choice | ChosenTool | None = None
    parallel_tool_calls: bool | None = None
    reasoning: Reasoning | None = None
    text: TextOptions | None = None
    # Unsupported: only the no-op values are accepted.
    truncation: Literal["disabled"] | None = None
    include: list[Any] | None = Field(default=None, max_length=0)
    # Accepted but ignored.
    store: bool | None = None
    metadata: dict[str, str] | None = None
    user: str | None = None
    safety_identifier: str | None = None
    prompt_cache_key: str | None = None

    def asked(self, model: str | None) -> Asked:
        """Convert this request to a `chat` RPC request."""
        items: Sequence[AnyTurn] = (
            [Turn(role="user", content=self.input)] if isinstance(self.input, str) else self.input
        )
        system = [{"role": "system", "content": self.instructions}] if self.instructions else []
        messages = system + _turns(items)
        sampling = choosing(self.temperature, self.top_p) | without_none(max_tokens=self.max_output_tokens)
        params = without_none(
            tools=[
                tool(definition.name, definition.description, definition.parameters) for definition in self.tools or ()
            ]
            or None,
            tool_choice=self.tool_choice.name if isinstance(self.tool_choice, ChosenTool) else self.tool_choice,
            several_calls=self.parallel_tool_calls,
            think=thinks(self.reasoning.effort) if self.reasoning else None,
            json_schema=schema_of(self.text.format if self.text else None),
        )
        return Asked("chat", [{"model": model, "messages": messages, "sampling": sampling, "stop": [], **params}])


_NOTHING: Item = {"type": "chunk", "text": ""}
# Maps the node's event types to content part types.
_PARTS = {"chunk": "output_text", "reasoning": "reasoning_text"}


class ResponseVoice:
    """Serializes a generation as a sequence of message, reasoning and function call output items."""

    kind = KIND
    silence = KEEP_ALIVE

    def __init__(self, generation_id: str, body: ResponseRequest) -> None:
        """Prepare the response to the request `body`."""
        self._response: Item = {
            "id": generation_id,
            "object": "response",
            "created_at": now_seconds(),
            "model": body.model,
            "instructions": body.instructions,
            "metadata": body.metadata or {},
            "max_output_tokens": body.max_output_tokens,
            "temperature": body.temperature,
            "top_p": body.top_p,
            "parallel_tool_calls": body.parallel_tool_calls is not False,
            "tool_choice": body.model_dump(include={"tool_choice"})["tool_choice"] or "auto",
            "tools": [{"strict": False, **definition.model_dump(exclude_none=True)} for definition in body.tools or ()],
            "error": None,
            "incomplete_details": None,
        }
        self._output = list[Item]()
        self._open: Item | None = None
        self._texts = list[str]()
        self._n_events = 0

    def begin(self) -> bytes:
        """Encode the `response.created` and `response.in_progress` events."""
        response = {**self._response, "status": "in_progress", "output": [], "usage": None}
        return self._event("response.created", response=response) + self._event(
            "response.in_progress", response=response
        )

    def piece(self, piece: Piece) -> bytes:
        """Encode a delta, starting a new output item for a tool call or when the content type changes."""
        block = piece.event
        if block["type"] == "call":
            return self._close("completed") + self._add_call(block)
        start_events = b""
        if self._open is None or self._open["type"] != block["type"]:
            start_events = self._close("completed") + self._begin(block)
        self._texts.append(block["text"])
        return start_events + self._text_event("delta", delta=block["text"])

    def end(self, end: End) -> bytes:
        """Close the last output item and encode the final event, which repeats the whole response."""
        # Even an empty response needs one output item.
        start_events = b"" if self._open or self._output else self._begin(_NOTHING)
        close_events = self._close(_status(end.item))
        response = self._whole(end.item, self._output)
        return start_events + close_events + self._event(f"response.{response['status']}", response=response)

    def over(self) -> bytes:
        """Return no bytes: the final response event already ended the stream."""
        return b""

    def broken(self, error: ExoError) -> bytes:
        """Encode an `error` event, which ends the stream."""
        details = errors(status_of(error), error)["error"]
        return self._event("error", **{name: details[name] for name in ("code", "message", "param")})

    def whole(self, pieces: Sequence[Piece], ends: Sequence[End]) -> Item:
        """Build the non-streaming response."""
        [end] = ends
        blocks = blocks_in(pieces) or [_NOTHING]
        last = len(blocks) - 1
        status = _status(end.item)
        output = [
            self._item(index, block, status if index == last else "completed") for index, block in enumerate(blocks)
        ]
        return self._whole(end.item, output)

    # -- items --------------------------------------------------------------------------------------------------------

    def _begin(self, said: Item) -> bytes:
        """Open a message or reasoning item and encode its `added` events."""
        self._open, self._texts = said, []
        item = {**self._item(len(self._output), said, "in_progress"), "content": []}
        added = self._event("response.output_item.added", output_index=len(self._output), item=item)
        return added + self._event("response.content_part.added", **self._place, part=_part(said["type"], ""))

    def _close(self, status: str) -> bytes:
        """Close the open message or reasoning item, if any, and encode its `done` events."""
        if self._open is None:
            return b""
        text = "".join(self._texts)
        done = self._text_event("done", text=text) + self._event(
            "response.content_part.done", **self._place, part=_part(self._open["type"], text)
        )
        item = self._item(len(self._output), {**self._open, "text": text}, status)
        self._open = None
        return done + self._done(item)

    def _add_call(self, said: Item) -> bytes:
        """Encode all events of a function call item at once, because the node sends only complete calls."""
        item = self._item(len(self._output), said, "completed")
        location = {"item_id": item["id"], "output_index": len(self._output)}
        empty_item = {**item, "arguments": "", "status": "in_progress"}
        return (
            self._event("response.output_item.added", output_index=len(self._output), item=empty_item)
            + self._event("response.function_call_arguments.delta", **location, delta=said["arguments"])
            + self._event(
                "response.function_call_arguments.done", **location, name=said["name"], arguments=said["arguments"]
            )
            + self._done(item)
        )

    def _done(self, item: Item) -> bytes:
        self._output.append(item)
        return self._event("response.output_item.done", output_index=len(self._output) - 1, item=item)

    @property
    def _place(self) -> Item:
        """The ID and indices that identify the open item's content part in stream events."""
        index = len(self._output)
        return {
            "item_id": self._item(index, self._open or _NOTHING, "")["id"],
            "output_index": index,
            "content_index": 0,
        }

    def _item(self, at: int, said: Item, status: str) -> Item:
        """Convert a text, reasoning or tool call block to the output item at `index`."""
        id_suffix = str(self._response["id"]).removeprefix("resp_") + (f"_{at}" if at else "")
        match said["type"]:
            case "call":
                call = {"call_id": said["id"], "name": said["name"], "arguments": said["arguments"]}
                return {"id": f"fc_{id_suffix}", "type": "function_call", "status": status, **call}
            case "reasoning":
                parts = [_part("reasoning", said["text"])]
                return {"id": f"rs_{id_suffix}", "type": "reasoning", "status": status, "summary": [], "content": parts}
            case _:
                message = {"id": f"msg_{id_suffix}", "type": "message", "role": "assistant", "status": status}
                return message | {"content": [_part("chunk", said["text"])]}

    def _whole(self, item: Item, output: Sequence[Item]) -> Item:
        status = _status(item)
        counts = item["usage"]
        return {
            **self._response,
            "status": status,
            "incomplete_details": None if status == "completed" else {"reason": "max_output_tokens"},
            "output": list(output),
            "usage": {
                "input_tokens": counts["prompt_tokens"],
                "input_tokens_details": {"cached_tokens": counts["cached_tokens"]},
                "output_tokens": counts["tokens"],
                "output_tokens_details": {"reasoning_tokens": 0},
                "total_tokens": counts["prompt_tokens"] + counts["tokens"],
            },
        }

    # -- events -------------------------------------------------------------------------------------------------------

    def _text_event(self, what: str, **fields: object) -> bytes:
        """Encode a `delta` or `done` event for the open item's text."""
        part = _PARTS[(self._open or _NOTHING)["type"]]
        extra_fields: Item = {"logprobs": []} if part == "output_text" else {}
        return self._event(f"response.{part}.{what}", **self._place, **fields, **extra_fields)

    def _event(self, name: str, /, **fields: object) -> bytes:
        self._n_events += 1
        return event({"type": name, "sequence_number": self._n_events - 1, **fields}, name)


def _status(item: Item) -> str:
    return "incomplete" if item["finish_reason"] == "length" else "completed"


def _part(kind: str, text: str) -> Item:
    extra_fields: Item = {"annotations": [], "logprobs": []} if kind == "chunk" else {}
    return {"type": _PARTS[kind], "text": text, **extra_fields}
