"""The OpenAI Responses API: request models and response serialization."""

import json
from collections.abc import Callable, Sequence
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field, JsonValue, TypeAdapter

from exo_cli.api import ExoError, JsonObject, UsageError, rpc
from exo_serve.apis.chat_types import (
    Arguments,
    Custom,
    Function,
    ObjectFormat,
    Reasoning,
    SchemaText,
    TextFormat,
    ThinkingBudget,
    ToolChoiceMode,
    build_message,
    build_schema_params,
    build_template_params,
    build_tool_call,
    build_tool_params,
    build_tool_result,
    extract_custom_input,
    list_hosted_tools,
)
from exo_serve.apis.content import Content, Fallback, choose_fallbacks, convert_content
from exo_serve.apis.opaque_reasoning import decode_reasoning, encode_reasoning
from exo_serve.apis.openai import format_openai_error
from exo_serve.apis.streamed_call import StreamedCall
from exo_serve.body_limits import MAX_BODY_BYTES, weigh_json
from exo_serve.generation import ChoiceDelta, ChoiceResult, NodeRequest
from exo_serve.response_store import ResponseStore
from exo_serve.streaming import (
    ResponseSerializer,
    encode_sse,
    format_warning,
    get_http_status,
    has_content,
    merge_content_blocks,
    now_seconds,
)
from exo_serve.validation import (
    ByType,
    GenerationRequest,
    Limit,
    OpaqueItem,
    Penalty,
    Probability,
    RequestModel,
    Seed,
    Stops,
    Temperature,
    build_sampling_params,
    chat_params,
    drop_none,
    field_error,
    normalize_stops,
    warn_ignored,
)


class Tool(Function):
    """A function that the model can call."""

    type: Literal["function"]


class FreeformTool(Custom):
    """A custom tool, which takes text instead of JSON."""

    type: Literal["custom"]


class Namespace(RequestModel):
    """A named group of tools."""

    type: Literal["namespace"]
    name: str
    description: str = ""
    tools: list[Annotated[Tool | FreeformTool | OpaqueItem, ByType()]]


AnyTool = Annotated[Tool | FreeformTool | Namespace | OpaqueItem, ByType()]


def _qualify(namespace: str | None, name: str) -> str:
    """Return the name that the model sees for a tool. Chat templates have no namespaces."""
    return f"{namespace.removesuffix('__')}__{name}" if namespace else name


def _unpack_namespaces(entries: Sequence[AnyTool]) -> list[tuple[str | None, Tool | FreeformTool | OpaqueItem]]:
    """Return each tool with its namespace."""
    tools = list[tuple[str | None, Tool | FreeformTool | OpaqueItem]]()
    for entry in entries:
        if isinstance(entry, Namespace):
            tools += [(entry.name, tool) for tool in entry.tools]
        else:
            tools.append((None, entry))
    return tools


def _convert_tools(entries: Sequence[AnyTool]) -> dict[str, JsonObject]:
    """Return the tools in the node's format by their qualified names, skipping hosted tools."""
    tools = dict[str, JsonObject]()
    for namespace, tool in _unpack_namespaces(entries):
        if not isinstance(tool, OpaqueItem):
            name = _qualify(namespace, tool.name)
            tools[name] = tool.to_node_tool() | {"name": name}
    return tools


class _Item(RequestModel):
    id: str | int | None = None
    status: str | None = None


class Turn(_Item):
    """A message input item. Output messages can be sent back unchanged."""

    type: Literal["message"] = "message"
    role: Literal["system", "developer", "user", "assistant"]
    content: Content = ""


class CallTurn(_Item):
    """An input item with a tool call made by the model. A custom tool has `input` instead of `arguments`."""

    type: Literal["function_call", "custom_tool_call"]
    call_id: str = ""
    name: str
    namespace: str | None = None
    arguments: Arguments = ""
    input: str = ""


class ResultTurn(_Item):
    """An input item with a tool result."""

    type: Literal["function_call_output", "custom_tool_call_output"]
    call_id: str = ""
    output: Content = ""


class ReasoningPart(RequestModel):
    """Reasoning text or a summary of it."""

    type: Literal["reasoning_text", "summary_text"] | str
    text: str = ""


class ReasoningTurn(_Item):
    """An input item with the model's reasoning for the items that follow it."""

    type: Literal["reasoning"]
    summary: list[ReasoningPart] | None = None
    content: list[ReasoningPart] | None = None
    encrypted_content: Any = None

    @property
    def text(self) -> str:
        """The reasoning, from whichever field the client kept. Proxies move it to the summary."""
        if content := "\n".join(part.text for part in self.content or ()):
            return content
        if self.encrypted_content:
            return decode_reasoning(self.encrypted_content)
        return "\n".join(part.text for part in self.summary or ())


class ToolsTurn(_Item):
    """An input item that makes more tools available."""

    type: Literal["additional_tools", "tool_search_output"]
    tools: list[AnyTool]


class ItemReference(RequestModel):
    """An input item that stands for an output item of a stored response."""

    type: Literal["item_reference"] = "item_reference"
    id: str


def _tag_reference(item: object) -> object:
    """Give an item that has only an `id` the type of a reference, which Open Responses makes optional."""
    if isinstance(item, dict) and drop_none(**item).keys() == {"id"}:
        return {**item, "type": "item_reference"}
    return item


InputItem = Annotated[
    Turn | CallTurn | ResultTurn | ReasoningTurn | ToolsTurn | ItemReference | OpaqueItem,
    ByType(),
    BeforeValidator(_tag_reference),
]
_INPUT_ITEMS = TypeAdapter[list[InputItem]](list[InputItem])


class _ItemLoader:
    """Loads the stored items that one request refers to, up to a total of `MAX_BODY_BYTES`."""

    def __init__(self, store: ResponseStore, reserve: Callable[[int], None]) -> None:
        self._store = store
        self._reserve = reserve
        self._size_bytes = 0

    def load(self, key: str, param: str, code: str) -> list[InputItem]:
        """Return the items stored under the ID `key`, which came from the request field `param`.

        Raises UsageError with `code` if the ID is unknown, or with `too_large` once the size limit is exceeded.
        """
        data = self._store.get_items(key)
        if data is None:
            reason = "only recent responses to your API key or user are kept, until a restart; resend the full history"
            raise UsageError(f"{param}: {key[:128]!a} not found: {reason}", code=code, details={"param": param})
        self._size_bytes += weigh_json(data)
        if self._size_bytes > MAX_BODY_BYTES:
            raise UsageError(f"{param}: the stored items exceed {MAX_BODY_BYTES} bytes", code="too_large")
        self._reserve(self._size_bytes)
        return _INPUT_ITEMS.validate_json(data)


def _convert_item(item: InputItem, fallback: Fallback) -> JsonObject | None:
    """Convert an input item to a node message. Return None if it has nothing that the model can read."""
    match item:
        case Turn():
            return build_message(item.role, convert_content(item.content, fallback))
        case ResultTurn():
            return build_tool_result(item.call_id, convert_content(item.output, fallback))
        case CallTurn():
            arguments = item.arguments if item.type == "function_call" else {"input": item.input}
            call = build_tool_call(item.call_id, _qualify(item.namespace, item.name), arguments)
            return build_message("assistant", "", calls=[call])
        case ReasoningTurn() if reasoning := item.text:
            return build_message("assistant", "", reasoning=reasoning)
        case ToolsTurn() if tools := _convert_tools(item.tools):
            definitions = (json.dumps(tool, ensure_ascii=False) for tool in tools.values())
            return build_message("developer", "\n".join(["These tools are now available:", *definitions]))
        case OpaqueItem(type="compaction"):
            reason = "the earlier conversation is in a compaction item that only its provider can decrypt"
            raise field_error("input", f"{reason}; resend the full history, or start a new conversation")
        case OpaqueItem() if _find_author(item) == "tool":
            call_id = str(item.model_dump().get("call_id") or "")
            return build_tool_result(call_id, convert_content([item], fallback))
        case OpaqueItem() if fallback == "reject":
            raise UsageError(f"an input item of type {item.type!a:.64} is not supported", code="unsupported")
        case OpaqueItem():
            warn_ignored("input item of type", item.type)
        case _:
            pass
    return None


def _find_author(item: InputItem) -> str:
    """Return an item's role. The API names every tool's result `*_output`, and a user's parts `input_*`."""
    if isinstance(item, Turn):
        return item.role
    if isinstance(item, ToolsTurn) or item.type.endswith("_output"):
        return "tool"
    return "user" if item.type.startswith("input_") else "assistant"


def _convert_input(items: Sequence[InputItem]) -> list[JsonObject]:
    """Convert input items to node messages, merging consecutive assistant reasoning, text and tool calls."""
    messages = list[JsonObject]()
    fallbacks = choose_fallbacks([_find_author(item) for item in items])
    for item, fallback in zip(items, fallbacks, strict=True):
        message = _convert_item(item, fallback)
        if message is None:
            continue
        if messages and _can_merge(messages[-1], message):
            previous = messages[-1]
            calls = [*previous.get("calls", ()), *message.get("calls", ())]
            reasoning = previous.get("reasoning", "") + message.get("reasoning", "")
            messages[-1] = build_message("assistant", previous["content"] + message["content"], reasoning, calls)
        else:
            messages.append(message)
    return messages


def _can_merge(first: JsonObject, second: JsonObject) -> bool:
    both_have_text = bool(first["content"] and second["content"])
    return bool(first["role"] == second["role"] == "assistant") and not both_have_text


class TextOptions(RequestModel):
    """Options for the text output."""

    format: Annotated[TextFormat | ObjectFormat | SchemaText, Field(discriminator="type")] | None = None
    verbosity: Literal["low", "medium", "high"] | str | None = None


class ChosenTool(RequestModel):
    """A reference to a tool. As `tool_choice`, it forces a call."""

    type: Literal["function", "custom"] | str
    name: str = ""
    namespace: str | None = None


class ChosenTools(RequestModel):
    """A `tool_choice` that restricts the model to some of the tools."""

    type: Literal["allowed_tools"]
    mode: ToolChoiceMode = "auto"
    tools: list[ChosenTool]


class ResponseRequest(GenerationRequest, ThinkingBudget):
    """Request body of `POST /v1/responses`."""

    input: str | list[InputItem] = ""
    instructions: str | None = None
    max_output_tokens: Limit = None
    stop: Stops | None = None
    seed: Seed = None
    top_k: Limit = None
    temperature: Temperature | None = None
    top_p: Probability | None = None
    presence_penalty: Penalty | None = None
    frequency_penalty: Penalty | None = None
    stream: bool = False
    tools: list[AnyTool] | None = None
    tool_choice: ToolChoiceMode | Annotated[ChosenTools | ChosenTool, ByType()] | None = None
    parallel_tool_calls: bool | None = None
    reasoning: Reasoning | None = None
    text: TextOptions | None = None
    chat_template_kwargs: dict[str, Any] | None = None
    previous_response_id: str | None = None
    store: bool | None = None
    include: list[Any] | None = None
    top_logprobs: int | None = Field(default=None, ge=0, le=20)
    # Accepted but ignored.
    truncation: Literal["auto", "disabled"] | None = None
    metadata: dict[str, JsonValue] | None = None
    user: str | None = None
    safety_identifier: str | None = None
    prompt_cache_key: str | None = None

    @property
    def items(self) -> list[InputItem]:
        if not self.input:
            return []
        return [Turn(role="user", content=self.input)] if isinstance(self.input, str) else self.input

    def resolve_references(
        self, store: ResponseStore, reserve: Callable[[int], None] = lambda _size_bytes: None
    ) -> ResponseRequest:
        """Return this request with the whole conversation in `input`. Raises UsageError for an unknown ID."""
        items = list[InputItem]()
        loader = _ItemLoader(store, reserve)
        if self.previous_response_id:
            items += loader.load(self.previous_response_id, "previous_response_id", "previous_response_not_found")
        for item in self.items:
            if isinstance(item, ItemReference):
                items += loader.load(item.id, "input", "item_not_found")
            else:
                items.append(item)
        return self.model_copy(update={"input": items})

    def to_node_request(self, model: str | None) -> NodeRequest:
        if self.max_output_tokens == 0:  # The field's type admits 0, and turns -1 into None.
            raise field_error("max_output_tokens", "should be greater than or equal to 1")
        system = [{"role": "system", "content": self.instructions}] if self.instructions else []
        opening, conversation = self._split_items()
        messages = system + _convert_input([item for item in opening if not isinstance(item, ToolsTurn)] + conversation)
        if not messages or not self.input:
            raise field_error("input", "contains no messages")

        sampling = build_sampling_params(self.temperature, self.top_p)
        sampling = sampling | drop_none(max_tokens=self.max_output_tokens, seed=self.seed, top_k=self.top_k)
        sampling |= drop_none(presence_penalty=self.presence_penalty, frequency_penalty=self.frequency_penalty)
        top_logprobs = self.top_logprobs or 0
        wants_logprobs = top_logprobs > 0 or "message.output_text.logprobs" in (self.include or ())
        streams_calls = bool(self.stream and self.flatten_tools())
        params = chat_params(
            model=model,
            messages=messages,
            sampling=sampling,
            stop=normalize_stops(self.stop),
            several_calls=self.parallel_tool_calls,
            top_logprobs=top_logprobs if wants_logprobs else None,
            stream_calls=streams_calls or None,
            **build_schema_params(self.text.format if self.text else None),
        )
        params |= self._build_tool_params() | self.build_budget_params()

        # In this API, the model does not continue a final assistant message, but starts a new one.
        template_defaults = {"add_generation_prompt": True} if messages[-1]["role"] == "assistant" else {}
        params |= build_template_params(self.reasoning, template_defaults | (self.chat_template_kwargs or {}))
        return NodeRequest(rpc.chat, [params])

    def flatten_tools(self) -> dict[str, tuple[str | None, Tool | FreeformTool]]:
        """Map each qualified tool name to its namespace and definition, skipping hosted tools."""
        return {
            _qualify(namespace, tool.name): (namespace, tool)
            for namespace, tool in _unpack_namespaces(self._list_tools(self.items))
            if not isinstance(tool, OpaqueItem)
        }

    def _split_items(self) -> tuple[list[InputItem], list[InputItem]]:
        """Return the instructions and tools with which the input opens, and the other items."""
        items = self.items
        for index, item in enumerate(items):
            is_instruction = isinstance(item, Turn) and item.role in {"system", "developer"}
            if not is_instruction and not isinstance(item, ToolsTurn):
                return items[:index], items[index:]
        return items, []

    def _list_tools(self, items: Sequence[InputItem]) -> list[AnyTool]:
        """Return the request's tools, and those that `items` add."""
        return (self.tools or []) + [tool for item in items if isinstance(item, ToolsTurn) for tool in item.tools]

    def _build_tool_params(self) -> JsonObject:
        """Build the node's tool parameters, with namespaces folded into the tool names.

        A tool that the conversation adds is defined in that place, and `deferred` keeps it out of the prompt's start.
        """
        opening, _ = self._split_items()
        listed = _convert_tools(self._list_tools(opening))
        entries = self._list_tools(self.items)
        tools = [
            tool if name in listed else tool | {"deferred": True} for name, tool in _convert_tools(entries).items()
        ]
        choice = self.tool_choice
        hosted = list_hosted_tools(tool for _, tool in _unpack_namespaces(entries))
        if choice is None or isinstance(choice, str):
            return build_tool_params(tools, choice, hosted=hosted)
        if isinstance(choice, ChosenTools):
            allowed_names = [_qualify(tool.namespace, tool.name) for tool in choice.tools]
            return build_tool_params(tools, choice.mode, allowed_names, hosted)
        return build_tool_params(tools, "required", [_qualify(choice.namespace, choice.name)], hosted)


_EMPTY_TEXT: rpc.GenerationEvent = {"type": "chunk", "text": ""}
# Maps the node's event types to content part types.
_PART_TYPES = {"chunk": "output_text", "reasoning": "reasoning_text"}


class ResponsesApiSerializer(ResponseSerializer):
    """Serializes a generation as a sequence of message, reasoning and function call output items.

    A block is a node event of type `chunk` (answer text), `reasoning` or `call`. While streaming, at most one item is
    open: `_open_block` for text or `_open_call` for a call. `_output` has the finished items, so its length is the open
    item's index.
    """

    def __init__(self, generation_id: str, body: ResponseRequest, store: ResponseStore | None = None) -> None:
        """Set the fields that every response object repeats. `store` gets the result, unless the request opts out."""
        self._store = None if body.store is False else store
        self._input = body.items
        self._response: JsonObject = {
            "id": generation_id,
            "object": "response",
            "created_at": now_seconds(),
            "model": body.model,
            "instructions": body.instructions,
            "metadata": body.metadata or {},
            "max_output_tokens": body.max_output_tokens,
            "temperature": 1.0 if body.temperature is None else body.temperature,
            "top_p": 1.0 if body.top_p is None else body.top_p,
            "presence_penalty": body.presence_penalty or 0.0,
            "frequency_penalty": body.frequency_penalty or 0.0,
            "top_logprobs": body.top_logprobs or 0,
            "text": {"format": _format_text_format(body.text)},
            "reasoning": body.reasoning and body.reasoning.model_dump(include={"effort", "summary"}),
            "safety_identifier": body.safety_identifier,
            "prompt_cache_key": body.prompt_cache_key,
            "truncation": "disabled",
            "service_tier": "default",
            "background": False,
            "parallel_tool_calls": body.parallel_tool_calls is not False,
            "tool_choice": body.model_dump(include={"tool_choice"}, exclude_none=True).get("tool_choice", "auto"),
            "tools": [_format_tool(tool) for tool in body.tools or () if not isinstance(tool, OpaqueItem)],
            "store": self._store is not None,
            "previous_response_id": body.previous_response_id,
            **dict.fromkeys(("error", "incomplete_details", "completed_at", "max_tool_calls", "usage")),
        }
        self._tools = body.flatten_tools()
        # Clients that keep the history themselves send the reasoning back as `encrypted_content`.
        self._encodes_reasoning = body.store is False or "reasoning.encrypted_content" in (body.include or ())
        self._has_summary = body.reasoning is not None and body.reasoning.summary not in {None, "none"}
        self._output = list[JsonObject]()
        self._open_block: rpc.GenerationEvent | None = None
        self._open_call: StreamedCall | None = None
        self._text_deltas = list[str]()
        self._logprobs = list[rpc.Logprob]()
        self._n_events = 0

    def serialize_start(self) -> bytes:
        return self._encode_status("response.created") + self._encode_status("response.in_progress")

    def serialize_keep_alive(self) -> bytes:
        """Repeat `response.in_progress`, because Codex's idle timeout ignores SSE comments."""
        return self._encode_status("response.in_progress")

    def serialize_delta(self, piece: ChoiceDelta) -> bytes:
        """Encode a delta, starting a new output item for a tool call or when the content type changes."""
        block = piece.event
        if block["type"] in {"call_start", "arguments", "call"}:
            return self._encode_call_event(block)
        if not has_content(block):
            return b""
        start_events = b""
        if self._open_block is None or self._open_block["type"] != block["type"]:
            start_events = self._close_item("completed") + self._start_text_item(block)
        self._text_deltas.append(block["text"])
        logprobs = block.get("logprobs", [])
        self._logprobs += logprobs
        delta_event = self._encode_text_event("delta", logprobs, delta=block["text"])
        return start_events + delta_event + self._encode_summary_event("text.delta", delta=block["text"])

    def serialize_result(self, end: ChoiceResult) -> bytes:
        """Close the last output item and encode the final event, which repeats the whole response."""
        # Even an empty response needs one output item.
        has_item = self._open_block or self._open_call or self._output
        start_events = b"" if has_item else self._start_text_item(_EMPTY_TEXT)
        close_events = self._close_item(_response_status(end.item))
        response = self._finish_response(end.item, self._output)
        return start_events + close_events + self._encode_event(f"response.{response['status']}", response=response)

    def serialize_error(self, error: ExoError) -> bytes:
        """End the stream with `response.failed`, which Codex reads, and `error`, on which the SDKs raise."""
        status = get_http_status(error)
        details = format_openai_error(status, error)["error"]
        code = details["code"]
        if code not in {"rate_limit_exceeded", "context_length_exceeded"}:  # A response has an enumeration of codes.
            code = "invalid_prompt" if status == 400 else "server_error"
        response = {**self._response, "status": "failed", "error": details | {"code": code}, "output": self._output}
        failed = self._encode_event("response.failed", response=response)
        fields = {name: details[name] for name in ("code", "message", "param")}
        return failed + self._encode_event("error", **fields, error=details)  # The specifications differ in nesting.

    def build_response(self, pieces: Sequence[ChoiceDelta], ends: Sequence[ChoiceResult]) -> JsonObject:
        [end] = ends
        blocks = merge_content_blocks(pieces) or [_EMPTY_TEXT]
        output = list[JsonObject]()
        for index, block in enumerate(blocks):
            may_be_truncated = index == len(blocks) - 1 and block["type"] != "call"
            status = _response_status(end.item) if may_be_truncated else "completed"
            output.append(self._format_item(index, block, status))
        return self._finish_response(end.item, output)

    def rebuild_response(self, response: JsonObject) -> JsonObject:
        """Return the response to an equivalent request, with the fields and the form of reasoning of this one."""
        output = list(response["output"])
        for index, item in enumerate(output):
            if item["type"] == "reasoning":
                block: rpc.GenerationEvent = {"type": "reasoning", "text": item["content"][0]["text"]}
                output[index] = self._format_item(index, block, item["status"])
        outcome = {name: response[name] for name in ("created_at", "completed_at", "incomplete_details", "usage")}
        return {**response, **self._response, **outcome, "output": output}

    # -- items --------------------------------------------------------------------------------------------------------

    def _start_text_item(self, block: rpc.GenerationEvent) -> bytes:
        """Open a message or reasoning item, and encode the events that add it and its empty content part."""
        self._open_block = block
        self._text_deltas = []
        self._logprobs = []
        item = {**self._format_item(len(self._output), block, "in_progress"), "content": []}
        added = self._encode_event("response.output_item.added", output_index=len(self._output), item=item)
        part = _format_content_part({"type": block["type"], "text": ""})
        added += self._encode_event("response.content_part.added", **self._open_item_location, part=part)
        return added + self._encode_summary_event("part.added", part={"type": "summary_text", "text": ""})

    def _close_item(self, status: str) -> bytes:
        """Encode the events that end the open item, if there is one. `status` applies only to a text item."""
        call = self._open_call
        if call is not None:  # A call that is still open was truncated or malformed.
            self._open_call = None
            return self._finish_item(self._format_call(call, "incomplete"))
        if self._open_block is None:
            return b""
        text = "".join(self._text_deltas)
        block: rpc.GenerationEvent = {"type": self._open_block["type"], "text": text, "logprobs": self._logprobs}
        done_events = self._encode_text_event("done", self._logprobs, text=text)
        part = _format_content_part(block)
        done_events += self._encode_event("response.content_part.done", **self._open_item_location, part=part)
        done_events += self._encode_summary_event("text.done", text=text)
        done_events += self._encode_summary_event("part.done", part={"type": "summary_text", "text": text})
        self._open_block = None
        return done_events + self._finish_item(self._format_item(len(self._output), block, status))

    def _encode_call_event(self, event: rpc.GenerationEvent) -> bytes:
        """Encode a tool call event. If it starts a new call, first close the open item and add one for the call."""
        call = self._open_call
        if call is not None and call.is_continued_by(event):
            return self._extend_call(call, event)
        close_events = self._close_item("completed")
        _namespace, tool = self._tools.get(event["name"], (None, None))
        call = StreamedCall(event, is_custom=isinstance(tool, FreeformTool))
        self._open_call = call
        item = self._format_call(call, "in_progress")
        added_event = self._encode_event("response.output_item.added", output_index=len(self._output), item=item)
        return close_events + added_event + self._extend_call(call, event)

    def _extend_call(self, call: StreamedCall, event: rpc.GenerationEvent) -> bytes:
        """Encode the arguments that `event` adds to the open call, and close the call if `event` completes it."""
        delta = call.add_event(event)
        is_complete = event["type"] == "call"
        item = self._format_call(call, "completed" if is_complete else "in_progress")
        field = "input" if call.is_custom else "arguments"
        event_prefix = f"response.{item['type']}_{field}"  # Such as `response.function_call_arguments`.
        location = {"item_id": item["id"], "output_index": len(self._output)}
        delta_event = self._encode_event(f"{event_prefix}.delta", **location, delta=delta) if delta else b""
        if not is_complete:
            return delta_event

        self._open_call = None
        whole_call = {"name": item["name"], field: item[field]}
        done_event = self._encode_event(f"{event_prefix}.done", **location, **whole_call)
        return delta_event + done_event + self._finish_item(item)

    def _format_call(self, call: StreamedCall, status: str) -> JsonObject:
        block: rpc.GenerationEvent = {**call.header, "type": "call", "arguments": call.arguments}
        return self._format_item(len(self._output), block, status)

    def _finish_item(self, item: JsonObject) -> bytes:
        self._output.append(item)
        return self._encode_event("response.output_item.done", output_index=len(self._output) - 1, item=item)

    @property
    def _open_item_location(self) -> JsonObject:
        """The ID and indices that identify the open item's content part in stream events."""
        index = len(self._output)
        item_id = self._format_item(index, self._open_block or _EMPTY_TEXT, "")["id"]
        return {"item_id": item_id, "output_index": index, "content_index": 0}

    def _format_item(self, index: int, block: rpc.GenerationEvent, status: str) -> JsonObject:
        id_suffix = str(self._response["id"]).removeprefix("resp_")
        if index:
            id_suffix += f"_{index}"
        match block["type"]:
            case "call":
                return self._format_call_block(block, id_suffix, status)
            case "reasoning":
                item: JsonObject = {"id": f"rs_{id_suffix}", "type": "reasoning", "status": status, "summary": []}
                is_finished = status in {"completed", "incomplete"}
                if self._has_summary and is_finished:
                    item["summary"] = [{"type": "summary_text", "text": block["text"]}]
                if self._encodes_reasoning and is_finished:
                    item["encrypted_content"] = encode_reasoning(block["text"])
                return item | {"content": [_format_content_part(block)]}
            case _:
                message = {"id": f"msg_{id_suffix}", "type": "message", "role": "assistant", "status": status}
                return message | {"content": [_format_content_part(block)]}

    def _format_call_block(self, block: rpc.GenerationEvent, id_suffix: str, status: str) -> JsonObject:
        """Format a call as an output item, with the tool's namespace and name as the request gave them."""
        namespace, tool = self._tools.get(block["name"], (None, None))
        name = tool.name if tool else block["name"]
        call = drop_none(status=status, call_id=block["id"], name=name, namespace=namespace)
        if isinstance(tool, FreeformTool):
            # Withhold incomplete input: a truncated patch or script could still be valid, and be run.
            text = extract_custom_input(block["arguments"]) if status == "completed" else ""
            return {"id": f"ctc_{id_suffix}", "type": "custom_tool_call", **call, "input": text}
        return {"id": f"fc_{id_suffix}", "type": "function_call", **call, "arguments": block["arguments"]}

    def _finish_response(self, generation: rpc.Generation, output: Sequence[JsonObject]) -> JsonObject:
        """Build the final response object, and store the conversation unless the request opted out."""
        if self._store is not None:
            history = [turn.model_dump(exclude_none=True, warnings=False) for turn in self._input]
            self._store.add_response(self._response["id"], history, output)
        status = _response_status(generation)
        counts = generation["usage"]
        return {
            **self._response,
            "status": status,
            "completed_at": now_seconds() if status == "completed" else None,
            "incomplete_details": None if status == "completed" else {"reason": "max_output_tokens"},
            "output": list(output),
            "usage": {
                "input_tokens": counts["prompt_tokens"],
                "input_tokens_details": {"cached_tokens": counts["cached_tokens"], "cache_write_tokens": 0},
                "output_tokens": counts["tokens"],
                "output_tokens_details": {"reasoning_tokens": counts.get("reasoning_tokens", 0)},
                "total_tokens": counts["prompt_tokens"] + counts["tokens"],
            },
            **format_warning(generation),
        }

    # -- events -------------------------------------------------------------------------------------------------------

    def _encode_status(self, name: str) -> bytes:
        return self._encode_event(name, response={**self._response, "status": "in_progress", "output": []})

    def _encode_summary_event(self, suffix: str, **fields: object) -> bytes:
        """Encode an event of a requested summary. It repeats the reasoning, because some clients read nothing else."""
        if not self._has_summary or self._open_block is None or self._open_block["type"] != "reasoning":
            return b""
        location = self._open_item_location
        location["summary_index"] = location.pop("content_index")
        return self._encode_event(f"response.reasoning_summary_{suffix}", **location, **fields)

    def _encode_text_event(self, suffix: str, logprobs: Sequence[rpc.Logprob], **fields: object) -> bytes:
        """Encode the open text item's `delta` or `done` event (`suffix`). Reasoning events carry no logprobs."""
        part_type = _PART_TYPES[(self._open_block or _EMPTY_TEXT)["type"]]
        extra_fields: JsonObject = {"logprobs": _format_logprobs(logprobs)} if part_type == "output_text" else {}
        name = f"response.{part_type}.{suffix}"
        return self._encode_event(name, **self._open_item_location, **fields, **extra_fields)

    def _encode_event(self, name: str, /, **fields: object) -> bytes:
        self._n_events += 1
        return encode_sse({"type": name, "sequence_number": self._n_events - 1, **fields}, name)


def _format_tool(tool: Tool | FreeformTool | Namespace) -> JsonObject:
    """Return a tool as the request defined it. A function always has all of its fields."""
    defaults: JsonObject = {"strict": False, "description": None, "parameters": None} if isinstance(tool, Tool) else {}
    return defaults | tool.model_dump(exclude_unset=True)


def _format_text_format(options: TextOptions | None) -> JsonObject:
    given = options.format if options else None
    if not isinstance(given, SchemaText):
        return {"type": given.type if given else "text"}
    return {"description": "", "schema": {}, "strict": False} | given.model_dump(by_alias=True, exclude_none=True)


def _response_status(item: rpc.Generation) -> str:
    return "incomplete" if item["finish_reason"] == "length" else "completed"


def _format_content_part(block: rpc.GenerationEvent) -> JsonObject:
    part: JsonObject = {"type": _PART_TYPES[block["type"]], "text": block["text"]}
    if block["type"] == "chunk":
        part |= {"annotations": [], "logprobs": _format_logprobs(block.get("logprobs", ()))}
    return part


def _format_logprobs(logprobs: Sequence[rpc.Logprob]) -> list[JsonObject]:
    """Format logprobs for this API, in which `bytes` cannot be null."""
    formatted = list[JsonObject]()
    for entry in logprobs:
        fields: JsonObject = {"token": entry["token"], "logprob": entry["logprob"], "bytes": entry["bytes"] or []}
        if "top_logprobs" in entry:
            fields["top_logprobs"] = _format_logprobs(entry["top_logprobs"])
        formatted.append(fields)
    return formatted
