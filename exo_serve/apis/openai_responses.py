"""The OpenAI Responses API: request models and response serialization.

Responses are not stored, so each request must include the whole conversation.
"""

from collections.abc import Sequence
from typing import Annotated, Any, Literal

from pydantic import Field

from exo_cli.api import ExoError
from exo_serve.apis.chat_types import (
    Function,
    NamedSchema,
    ObjectFormat,
    ReasoningEffort,
    TextFormat,
    ToolChoiceMode,
    build_message,
    build_tool,
    build_tool_call,
    build_tool_result,
    resolve_thinking,
    to_json_schema,
)
from exo_serve.apis.openai import format_openai_error
from exo_serve.generation import ChoiceDelta, ChoiceResult, JsonObject, NodeRequest
from exo_serve.streaming import (
    SSE_CONTENT_TYPE,
    SSE_KEEP_ALIVE,
    encode_sse,
    get_http_status,
    merge_content_blocks,
    now_seconds,
)
from exo_serve.validation import (
    Count,
    Probability,
    RequestModel,
    Temperature,
    TextPart,
    build_sampling_params,
    drop_none,
    flatten_content,
)


class Part(TextPart):
    """A text content part. Annotations and logprobs are ignored."""

    annotations: list[Any] | None = None
    logprobs: list[Any] | None = None


class Turn(RequestModel):
    """A message input item. Output messages can be sent back unchanged."""

    type: Literal["message"] = "message"
    role: Literal["system", "developer", "user", "assistant"]
    content: str | list[Part]
    id: str | None = None
    status: str | None = None


class CallTurn(RequestModel):
    """An input item with a tool call made by the model."""

    type: Literal["function_call"]
    call_id: str
    name: str
    arguments: str
    id: str | None = None
    status: str | None = None


class ResultTurn(RequestModel):
    """An input item with a tool result."""

    type: Literal["function_call_output"]
    call_id: str
    output: str | list[Part]
    id: str | None = None
    status: str | None = None


class ReasoningPart(RequestModel):
    """Reasoning text or a summary of it."""

    type: Literal["reasoning_text", "summary_text"]
    text: str


class ReasoningTurn(RequestModel):
    """An input item with the model's reasoning for the items that follow it."""

    type: Literal["reasoning"]
    id: str | None = None
    summary: list[ReasoningPart] | None = None
    content: list[ReasoningPart] | None = None
    encrypted_content: None = None
    status: str | None = None


InputItem = Turn | CallTurn | ResultTurn | ReasoningTurn


def _convert_input(items: Sequence[InputItem]) -> list[JsonObject]:
    """Convert input items to node messages, merging consecutive assistant reasoning, text and tool calls."""
    messages = list[JsonObject]()
    for item in items:
        match item:
            case ResultTurn():
                messages.append(build_tool_result(item.call_id, flatten_content(item.output)))
                continue
            case CallTurn():
                message = build_message(
                    "assistant", "", None, [build_tool_call(item.call_id, item.name, item.arguments)]
                )
            case ReasoningTurn():
                message = build_message("assistant", "", "".join(part.text for part in item.content or ()))
            case _:
                message = build_message(item.role, flatten_content(item.content))
        previous = messages[-1] if messages else message
        if (
            message["role"] == previous["role"] == "assistant"
            and previous is not message
            and not (message["content"] and previous["content"])
        ):
            calls = [*previous.get("calls", ()), *message.get("calls", ())]
            reasoning = previous.get("reasoning", "") + message.get("reasoning", "")
            messages[-1] = build_message("assistant", previous["content"] + message["content"], reasoning, calls)
        else:
            messages.append(message)
    return messages


class SchemaText(NamedSchema):
    """Response format for JSON that matches a schema."""

    type: Literal["json_schema"]


class TextOptions(RequestModel):
    """Options for the text output."""

    format: Annotated[TextFormat | ObjectFormat | SchemaText, Field(discriminator="type")] | None = None
    verbosity: Literal["medium"] | None = None


class Tool(Function):
    """A function that the model can call."""

    type: Literal["function"]


class ChosenTool(RequestModel):
    """A `tool_choice` that forces a call to a specific tool."""

    type: Literal["function"]
    name: str


class Reasoning(RequestModel):
    """Reasoning options. `effort` only enables or disables reasoning."""

    effort: ReasoningEffort | None = None
    summary: Literal["auto"] | None = None


class ResponseRequest(RequestModel):
    """Request body of `POST /v1/responses`."""

    model: str
    input: str | list[InputItem] = Field(min_length=1)
    instructions: str | None = None
    max_output_tokens: Count | None = None
    temperature: Temperature | None = None
    top_p: Probability | None = None
    stream: bool = False
    tools: list[Tool] | None = None
    tool_choice: ToolChoiceMode | ChosenTool | None = None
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

    def to_node_request(self, model: str | None) -> NodeRequest:
        """Convert this request to a `chat` RPC request."""
        items: Sequence[InputItem] = (
            [Turn(role="user", content=self.input)] if isinstance(self.input, str) else self.input
        )
        system = [{"role": "system", "content": self.instructions}] if self.instructions else []
        messages = system + _convert_input(items)
        sampling = build_sampling_params(self.temperature, self.top_p) | drop_none(max_tokens=self.max_output_tokens)
        params = drop_none(
            tools=[
                build_tool(definition.name, definition.description, definition.parameters)
                for definition in self.tools or ()
            ]
            or None,
            tool_choice=self.tool_choice.name if isinstance(self.tool_choice, ChosenTool) else self.tool_choice,
            several_calls=self.parallel_tool_calls,
            think=resolve_thinking(self.reasoning.effort) if self.reasoning else None,
            json_schema=to_json_schema(self.text.format if self.text else None),
        )
        return NodeRequest("chat", [{"model": model, "messages": messages, "sampling": sampling, "stop": [], **params}])


_EMPTY_TEXT: JsonObject = {"type": "chunk", "text": ""}
# Maps the node's event types to content part types.
_PART_TYPES = {"chunk": "output_text", "reasoning": "reasoning_text"}


class ResponsesApiSerializer:
    """Serializes a generation as a sequence of message, reasoning and function call output items."""

    content_type = SSE_CONTENT_TYPE
    keep_alive_frame = SSE_KEEP_ALIVE

    def __init__(self, generation_id: str, body: ResponseRequest) -> None:
        """Prepare the response to the request `body`."""
        self._response: JsonObject = {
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
        self._output = list[JsonObject]()
        self._open_block: JsonObject | None = None
        self._text_deltas = list[str]()
        self._n_events = 0

    def serialize_start(self) -> bytes:
        """Encode the `response.created` and `response.in_progress` events."""
        response = {**self._response, "status": "in_progress", "output": [], "usage": None}
        return self._encode_event("response.created", response=response) + self._encode_event(
            "response.in_progress", response=response
        )

    def serialize_delta(self, piece: ChoiceDelta) -> bytes:
        """Encode a delta, starting a new output item for a tool call or when the content type changes."""
        block = piece.event
        if block["type"] == "call":
            return self._close_text_item("completed") + self._encode_tool_call(block)
        start_events = b""
        if self._open_block is None or self._open_block["type"] != block["type"]:
            start_events = self._close_text_item("completed") + self._start_text_item(block)
        self._text_deltas.append(block["text"])
        return start_events + self._encode_text_event("delta", delta=block["text"])

    def serialize_result(self, end: ChoiceResult) -> bytes:
        """Close the last output item and encode the final event, which repeats the whole response."""
        # Even an empty response needs one output item.
        start_events = b"" if self._open_block or self._output else self._start_text_item(_EMPTY_TEXT)
        close_events = self._close_text_item(_response_status(end.item))
        response = self._format_response(end.item, self._output)
        return start_events + close_events + self._encode_event(f"response.{response['status']}", response=response)

    def serialize_done(self) -> bytes:
        """Return no bytes: the final response event already ended the stream."""
        return b""

    def serialize_error(self, error: ExoError) -> bytes:
        """Encode an `error` event, which ends the stream."""
        details = format_openai_error(get_http_status(error), error)["error"]
        return self._encode_event("error", **{name: details[name] for name in ("code", "message", "param")})

    def build_response(self, pieces: Sequence[ChoiceDelta], ends: Sequence[ChoiceResult]) -> JsonObject:
        """Build the non-streaming response."""
        [end] = ends
        blocks = merge_content_blocks(pieces) or [_EMPTY_TEXT]
        last = len(blocks) - 1
        status = _response_status(end.item)
        output = [
            self._format_item(index, block, status if index == last else "completed")
            for index, block in enumerate(blocks)
        ]
        return self._format_response(end.item, output)

    # -- items --------------------------------------------------------------------------------------------------------

    def _start_text_item(self, block: JsonObject) -> bytes:
        """Open a message or reasoning item and encode its `added` events."""
        self._open_block, self._text_deltas = block, []
        item = {**self._format_item(len(self._output), block, "in_progress"), "content": []}
        added = self._encode_event("response.output_item.added", output_index=len(self._output), item=item)
        return added + self._encode_event(
            "response.content_part.added", **self._open_item_location, part=_format_content_part(block["type"], "")
        )

    def _close_text_item(self, status: str) -> bytes:
        """Close the open message or reasoning item, if any, and encode its `done` events."""
        if self._open_block is None:
            return b""
        text = "".join(self._text_deltas)
        done = self._encode_text_event("done", text=text) + self._encode_event(
            "response.content_part.done",
            **self._open_item_location,
            part=_format_content_part(self._open_block["type"], text),
        )
        item = self._format_item(len(self._output), {**self._open_block, "text": text}, status)
        self._open_block = None
        return done + self._finish_item(item)

    def _encode_tool_call(self, block: JsonObject) -> bytes:
        """Encode all events of a function call item at once, because the node sends only complete calls."""
        item = self._format_item(len(self._output), block, "completed")
        location = {"item_id": item["id"], "output_index": len(self._output)}
        empty_item = {**item, "arguments": "", "status": "in_progress"}
        return (
            self._encode_event("response.output_item.added", output_index=len(self._output), item=empty_item)
            + self._encode_event("response.function_call_arguments.delta", **location, delta=block["arguments"])
            + self._encode_event(
                "response.function_call_arguments.done", **location, name=block["name"], arguments=block["arguments"]
            )
            + self._finish_item(item)
        )

    def _finish_item(self, item: JsonObject) -> bytes:
        self._output.append(item)
        return self._encode_event("response.output_item.done", output_index=len(self._output) - 1, item=item)

    @property
    def _open_item_location(self) -> JsonObject:
        """The ID and indices that identify the open item's content part in stream events."""
        index = len(self._output)
        return {
            "item_id": self._format_item(index, self._open_block or _EMPTY_TEXT, "")["id"],
            "output_index": index,
            "content_index": 0,
        }

    def _format_item(self, index: int, block: JsonObject, status: str) -> JsonObject:
        """Convert a text, reasoning or tool call block to the output item at `index`."""
        id_suffix = str(self._response["id"]).removeprefix("resp_") + (f"_{index}" if index else "")
        match block["type"]:
            case "call":
                call = {"call_id": block["id"], "name": block["name"], "arguments": block["arguments"]}
                return {"id": f"fc_{id_suffix}", "type": "function_call", "status": status, **call}
            case "reasoning":
                parts = [_format_content_part("reasoning", block["text"])]
                return {"id": f"rs_{id_suffix}", "type": "reasoning", "status": status, "summary": [], "content": parts}
            case _:
                message = {"id": f"msg_{id_suffix}", "type": "message", "role": "assistant", "status": status}
                return message | {"content": [_format_content_part("chunk", block["text"])]}

    def _format_response(self, item: JsonObject, output: Sequence[JsonObject]) -> JsonObject:
        status = _response_status(item)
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

    def _encode_text_event(self, suffix: str, **fields: object) -> bytes:
        """Encode a `delta` or `done` event for the open item's text."""
        part = _PART_TYPES[(self._open_block or _EMPTY_TEXT)["type"]]
        extra_fields: JsonObject = {"logprobs": []} if part == "output_text" else {}
        return self._encode_event(f"response.{part}.{suffix}", **self._open_item_location, **fields, **extra_fields)

    def _encode_event(self, name: str, /, **fields: object) -> bytes:
        self._n_events += 1
        return encode_sse({"type": name, "sequence_number": self._n_events - 1, **fields}, name)


def _response_status(item: JsonObject) -> str:
    return "incomplete" if item["finish_reason"] == "length" else "completed"


def _format_content_part(kind: str, text: str) -> JsonObject:
    extra_fields: JsonObject = {"annotations": [], "logprobs": []} if kind == "chunk" else {}
    return {"type": _PART_TYPES[kind], "text": text, **extra_fields}
