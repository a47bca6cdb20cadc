"""The Anthropic Messages API: request models and response serialization.

A deferred tool (`defer_loading`) is one that a tool search can load later. `definitions` maps the name of each
loaded tool to its JSON definition. Node events of type `chunk` carry the text of the answer.
"""

import json
import re
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Final, Literal

from pydantic import Field, JsonValue

from exo_cli.api import ExoError, JsonObject, rpc
from exo_serve.apis.chat_types import (
    Arguments,
    SchemaText,
    build_message,
    build_schema_params,
    build_template_params,
    build_tool,
    build_tool_call,
    build_tool_params,
    build_tool_result,
    list_hosted_tools,
)
from exo_serve.apis.content import (
    Content,
    Fallback,
    Parts,
    TextPart,
    choose_fallbacks,
    convert_content,
    flatten_system_prompt,
)
from exo_serve.apis.opaque_reasoning import decode_reasoning, encode_reasoning
from exo_serve.apis.streamed_call import StreamedCall
from exo_serve.generation import ChoiceDelta, ChoiceResult, NodeRequest
from exo_serve.streaming import (
    LOOP_ERROR_CODE,
    ResponseSerializer,
    encode_sse,
    format_error_message,
    format_warning,
    get_http_status,
    merge_content_blocks,
)
from exo_serve.validation import (
    ByType,
    GenerationRequest,
    Limit,
    OpaqueItem,
    Probability,
    RequestModel,
    Stops,
    Temperature,
    build_sampling_params,
    chat_params,
    drop_none,
    normalize_stops,
)

_ERROR_TYPES = {
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    429: "rate_limit_error",
    503: "overloaded_error",
    504: "timeout_error",
}
_BlockType = Literal["chunk", "reasoning", "call"]
_TEXT_BLOCK: Final = "chunk"
_THINKING_BLOCK: Final = "reasoning"
_STOP_REASONS = {"stop": "end_turn", "length": "max_tokens"}
# The specification requires these fields, even if they are null.
_NULL_STOP_FIELDS = dict.fromkeys(("stop_reason", "stop_sequence", "stop_details", "container"))
_NULL_USAGE_FIELDS = dict.fromkeys(("cache_creation", "inference_geo", "server_tool_use", "service_tier"))
# Claude Code starts the system prompt with this line. It can change with each request, which defeats the prefix cache.
_BILLING_HEADER = re.compile(r"\Ax-anthropic-billing-header:.*\n?")


class ThinkingBlock(RequestModel):
    """A content block with the model's reasoning. If that is not displayed, the signature holds it."""

    type: Literal["thinking"]
    thinking: str = ""
    signature: str = ""


class CallBlock(RequestModel):
    """A content block with a tool call made by the model."""

    type: Literal["tool_use"]
    id: str
    name: str
    input: Arguments = ""
    cache_control: dict[str, JsonValue] | None = None
    caller: dict[str, JsonValue] | None = None


class ResultBlock(RequestModel):
    """A tool result."""

    type: Literal["tool_result"]
    tool_use_id: str
    content: Content = ""
    is_error: bool = False
    cache_control: dict[str, JsonValue] | None = None

    @property
    def loaded_tools(self) -> list[str]:
        """The names of the tools that a tool search found."""
        if isinstance(self.content, str):
            return []
        parts = (part.model_dump() for part in self.content)
        return [str(part.get("tool_name")) for part in parts if part.get("type") == "tool_reference"]

    def to_parts(self, definitions: Mapping[str, str]) -> Parts:
        """Return the result's content, followed by the JSON `definitions` of the tools that it loads.

        A failed result is prefixed with "Error:" unless it already says so, because chat templates have no error flag.
        """
        parts = convert_content(self.content, "placeholder")
        parts += [definitions[name] for name in self.loaded_tools if name in definitions]
        says_error = any(isinstance(part, str) and "error" in part[:64].lower() for part in parts)
        if self.is_error and not says_error:
            return ["Error:", *parts]
        return parts


AnyBlock = Annotated[TextPart | ThinkingBlock | CallBlock | ResultBlock | OpaqueItem, ByType()]


class Message(RequestModel):
    """A message in the conversation."""

    role: Literal["user", "assistant", "system", "developer"]
    content: str | list[AnyBlock] = ""

    @property
    def results(self) -> list[ResultBlock]:
        return [block for block in self.content if isinstance(block, ResultBlock)]

    @property
    def author(self) -> str:
        """The role, or "tool" for a user's message that only carries results."""
        has_only_results = bool(self.content) and len(self.results) == len(self.content)
        return "tool" if self.role == "user" and has_only_results else self.role

    @property
    def calls(self) -> list[CallBlock]:
        return [block for block in self.content if isinstance(block, CallBlock)]

    @property
    def reasoning(self) -> str:
        blocks = (block for block in self.content if isinstance(block, ThinkingBlock))
        return "".join(block.thinking or decode_reasoning(block.signature) for block in blocks)

    def to_node_messages(self, fallback: Fallback, definitions: Mapping[str, str]) -> list[JsonObject]:
        """Return this message in the node's format: one message per tool result, then one for the other blocks.

        `fallback` applies to the other blocks that the model cannot read. `definitions` go into tool search results.
        """
        if isinstance(self.content, str):
            return [build_message(self.role, self.content)]
        result_messages = [build_tool_result(block.tool_use_id, block.to_parts(definitions)) for block in self.results]
        calls = [build_tool_call(block.id, block.name, block.input) for block in self.calls]
        other_blocks = [block for block in self.content if isinstance(block, TextPart | OpaqueItem)]
        content = convert_content(other_blocks, fallback)
        is_tool_reply = bool(result_messages) and not calls  # Any calls must be sent, in a message with `self.role`.
        if is_tool_reply and not content:
            return result_messages
        return [*result_messages, build_message(self.role, content, self.reasoning, calls)]


class Thinking(RequestModel):
    """Enables or disables reasoning. It is ended after `budget_tokens`."""

    type: Literal["disabled", "enabled", "adaptive"] | str
    budget_tokens: Limit = None
    display: Literal["summarized", "omitted"] | str | None = None


class Tool(RequestModel):
    """A tool that the model can call."""

    name: str
    type: Literal["custom", "function"] = "custom"
    description: str | None = None
    input_schema: dict[str, Any]
    strict: bool | None = None
    defer_loading: bool | None = None
    # Accepted but ignored.
    eager_input_streaming: bool | None = None
    cache_control: dict[str, JsonValue] | None = None


class ToolChoice(RequestModel):
    """Controls whether the model must call a tool, and which one."""

    type: Literal["auto", "any", "none", "tool"]
    name: str | None = None
    disable_parallel_tool_use: bool | None = None

    def to_node_params(self, tools: list[JsonObject], hosted: Sequence[str]) -> JsonObject:
        mode = "required" if self.type in {"any", "tool"} else self.type
        allowed_names = [self.name or ""] if self.type == "tool" else None
        params = build_tool_params(tools, mode, allowed_names, hosted)
        return params | chat_params(several_calls=not self.disable_parallel_tool_use)


class OutputConfig(RequestModel):
    """The reasoning effort and the JSON schema of the output."""

    effort: str | int | None = None
    format: SchemaText | None = None


class MessagesRequest(GenerationRequest):
    """Request body of `POST /v1/messages` and `/v1/messages/count_tokens`."""

    max_tokens: Limit = None
    messages: list[Message] = Field(min_length=1)
    system: Content | None = None
    stream: bool = False
    stop_sequences: Stops | None = None
    temperature: Temperature | None = None
    top_p: Probability | None = None
    top_k: Limit = None
    thinking: Thinking | None = None
    tools: list[Annotated[Tool | OpaqueItem, ByType()]] | None = None
    tool_choice: ToolChoice | None = None
    output_config: OutputConfig | None = None
    output_format: SchemaText | None = None
    chat_template_kwargs: dict[str, Any] | None = None
    # Accepted but ignored.
    metadata: dict[str, JsonValue] | None = None
    service_tier: Literal["auto", "standard_only"] | str | None = None

    def _convert_messages(self, loaded_tool_definitions: Mapping[str, str]) -> list[JsonObject]:
        """Convert the system prompt and the messages to the node's format."""
        system = _BILLING_HEADER.sub("", flatten_system_prompt(self.system or ""))
        # An explicitly empty system prompt replaces the default of the template or preset.
        is_explicitly_empty = self.system in ("", [])
        messages = [build_message("system", system)] if system or is_explicitly_empty else []
        # A message's fallback says whether content that the model cannot read is rejected, replaced or dropped.
        fallbacks = choose_fallbacks([message.author for message in self.messages])
        for message, fallback in zip(self.messages, fallbacks, strict=True):
            messages += message.to_node_messages(fallback, loaded_tool_definitions)
        return messages

    def to_node_request(self, model: str | None) -> NodeRequest:
        definitions = self._collect_loaded_definitions()
        sampling = build_sampling_params(self.temperature, self.top_p)
        sampling |= drop_none(top_k=self.top_k, max_tokens=self.max_tokens or None)
        is_count_only = self.max_tokens == 0  # The client wants only the prompt's token count.
        streams_calls = bool(self.stream and self.tools)
        output_config = self.output_config or OutputConfig()
        params = chat_params(
            model=model,
            messages=self._convert_messages(definitions),
            sampling=sampling,
            stop=normalize_stops(self.stop_sequences),
            think=None if self.thinking is None else self.thinking.type != "disabled",
            reasoning_budget=self.thinking.budget_tokens if self.thinking else None,
            reasoning_effort=str(output_config.effort) if output_config.effort else None,
            **build_schema_params(output_config.format or self.output_format),
            count_only=is_count_only or None,
            report_prompt=self.stream or None,
            stream_calls=streams_calls or None,
        )
        params |= build_template_params(None, self.chat_template_kwargs)
        return NodeRequest(rpc.chat, [params | self._build_tool_params()])

    def _collect_loaded_definitions(self) -> dict[str, str]:
        """Return the JSON definition, by name, of each deferred tool that a tool search result has loaded.

        The definition is shown in that result. Adding it to the tool list at the start of the prompt would invalidate
        the prefix cache for the whole conversation.
        """
        loaded = {name for message in self.messages for result in message.results for name in result.loaded_tools}
        definitions = dict[str, str]()
        for tool in self.tools or ():
            if isinstance(tool, Tool) and tool.defer_loading and tool.name in loaded:
                definition = build_tool(tool.name, tool.description, tool.input_schema)
                definitions[tool.name] = json.dumps(definition, ensure_ascii=False)
        return definitions

    def _build_tool_params(self) -> JsonObject:
        """Build the node's `tools` and `tool_choice`.

        A `deferred` tool stays out of the list at the start of the prompt, whether or not a search has loaded it. But
        exo runs no hosted search, so a request that relies on one has all of its tools listed.
        """
        hosted = list_hosted_tools(self.tools or ())
        has_hosted_search = any(tool_type.startswith("tool_search") for tool_type in hosted)
        tools = list[JsonObject]()
        for tool in self.tools or ():
            if not isinstance(tool, Tool):
                continue
            node_tool = build_tool(tool.name, tool.description, tool.input_schema, strict=tool.strict)
            if tool.defer_loading and not has_hosted_search:
                node_tool["deferred"] = True
            tools.append(node_tool)
        # `build_tool_params` rejects a request that depends on hosted (provider-run) tools, such as web search.
        # Skip that check if the client only wants a token count.
        is_count_only = self.max_tokens == 0
        if is_count_only:
            hosted = []
        if self.tool_choice:
            return self.tool_choice.to_node_params(tools, hosted)
        return build_tool_params(tools, None, hosted=hosted)

    @property
    def includes_thinking(self) -> bool:
        """Whether the response includes thinking blocks. Clients expect them only if they enabled thinking."""
        return self.thinking is not None and self.thinking.type != "disabled"

    @property
    def displays_thinking(self) -> bool:
        return self.thinking is not None and self.includes_thinking and self.thinking.display != "omitted"


def format_anthropic_error(status: int, error: ExoError) -> JsonObject:
    """Build an Anthropic error body."""
    error_type = _ERROR_TYPES.get(status, "invalid_request_error" if status < 500 else "api_error")
    return {"type": "error", "error": {"type": error_type, "message": format_error_message(error)}, "request_id": None}


class MessageSerializer(ResponseSerializer):
    """Serializes a generation as an Anthropic message with text, thinking and tool use blocks.

    Clients that do not enable thinking get no thinking block. With `display: omitted`, the block's text is empty and
    its signature encodes the reasoning, so that the client sends it back.

    A block's type is the type of the node events that fill it: `chunk` (text), `reasoning` (thinking) or `call`.
    """

    def __init__(self, generation_id: str, body: MessagesRequest) -> None:
        self._common_fields = {"id": generation_id, "type": "message", "role": "assistant", "model": body.model}
        self._sends_thinking_blocks = body.includes_thinking
        self._shows_thinking_text = body.displays_thinking
        self._hidden_reasoning = list[str]()
        self._block_index = -1
        self._open_block_type: _BlockType | None = None
        self._last_call: StreamedCall | None = None
        self._has_tool_calls = False
        self._has_started = False

    def serialize_keep_alive(self) -> bytes:
        return _encode_event("ping")

    def serialize_empty_event(self) -> bytes:
        """Encode a delta without text as a keep-alive. It extends the open block, or opens the likely first block."""
        likely_first: _BlockType = _THINKING_BLOCK if self._sends_thinking_blocks else _TEXT_BLOCK
        block_type = self._open_block_type or likely_first
        empty: rpc.GenerationEvent = {"type": block_type, "text": ""}
        if block_type == "call":  # A `call` event would complete the call, whereas an `arguments` event extends it.
            empty["type"] = "arguments"
        return self._start_message_once(empty) + self._encode_content(empty)

    def serialize_delta(self, piece: ChoiceDelta) -> bytes:
        """Encode `message_start` if needed, then a content delta. A `prompt` event has only token counts."""
        if piece.event["type"] == "prompt":  # Some engines omit it, and report the counts only in the result.
            return self._start_message_once(piece.event)
        return self._start_message_once(piece.event) + self._encode_content(piece.event)

    def _start_message_once(self, counts: rpc.Usage | rpc.GenerationEvent) -> bytes:
        """Encode the `message_start` event with the prompt's token counts, unless it was already sent."""
        if self._has_started:
            return b""
        self._has_started = True
        fields: JsonObject = {"content": [], **_NULL_STOP_FIELDS, "usage": _format_usage(counts, 0)}
        return _encode_event("message_start", message=self._common_fields | fields)

    def _encode_content(self, event: rpc.GenerationEvent) -> bytes:
        """Encode a delta of text, reasoning or a tool call, starting a new block when the content type changes."""
        if event["type"] in {"call_start", "arguments", "call"}:
            return self._encode_call_delta(event)
        if event["type"] == "reasoning" and not self._shows_thinking_text:
            return self._hide_reasoning(event["text"])
        return self._encode_text_delta(event["type"], event["text"])

    def _hide_reasoning(self, text: str) -> bytes:
        """Save reasoning text for the thinking block's signature, and encode at most an empty delta in its place."""
        self._hidden_reasoning.append(text)
        if not self._sends_thinking_blocks:
            return b""
        must_open_block = self._open_block_type != _THINKING_BLOCK
        is_keep_alive = not text  # `serialize_empty_event` sends an empty text to keep the client from timing out.
        if must_open_block or is_keep_alive:
            return self._encode_text_delta(_THINKING_BLOCK, "")
        return b""

    def _encode_text_delta(self, block_type: str, text: str) -> bytes:
        """Encode a delta of a thinking or text block. First start a new block, unless the open one has this type."""
        is_thinking = block_type == _THINKING_BLOCK
        start_events = b""
        if block_type != self._open_block_type:
            start_events = self._start_block(_THINKING_BLOCK if is_thinking else _TEXT_BLOCK)
        field = "thinking" if is_thinking else "text"
        delta = {"type": f"{field}_delta", field: text}
        return start_events + _encode_event("content_block_delta", index=self._block_index, delta=delta)

    def _encode_call_delta(self, event: rpc.GenerationEvent) -> bytes:
        """Encode the new part of a tool call's arguments. Each call gets its own block."""
        start_events = b""
        if self._last_call is None or not self._last_call.is_continued_by(event):
            self._last_call = StreamedCall(event)
            start_events = self._start_block("call", event["id"], event["name"])
        # Only a complete call may lead to the stop reason `tool_use`, or SDKs would run a truncated one.
        if event["type"] == "call":
            self._has_tool_calls = True
        delta = {"type": "input_json_delta", "partial_json": self._last_call.add_event(event)}
        return start_events + _encode_event("content_block_delta", index=self._block_index, delta=delta)

    def serialize_result(self, end: ChoiceResult) -> bytes:
        """Close the last content block, and encode the `message_delta` with the stop reason and usage."""
        delta = _format_stop_reason(end, has_tool_calls=self._has_tool_calls)
        usage = _format_usage(end.item["usage"], end.item["usage"]["tokens"])
        message_start = self._start_message_once(end.item["usage"])  # A generation without output needs this too.
        # Even an empty message needs one content block.
        has_blocks = self._block_index >= 0
        block_start = b"" if has_blocks else self._start_block(_TEXT_BLOCK)
        return (
            message_start
            + block_start
            + self._close_block()
            + _encode_event("message_delta", delta=delta, usage=usage, **format_warning(end.item))
        )

    def serialize_done(self) -> bytes:
        return _encode_event("message_stop")

    def serialize_error(self, error: ExoError) -> bytes:
        # Claude Code retries a stream that fails before it has completed a block. That helps, except after a loop.
        block_stop = self._close_block() if error.code == LOOP_ERROR_CODE else b""
        return block_stop + encode_sse(format_anthropic_error(get_http_status(error), error), "error")

    def build_response(self, pieces: Sequence[ChoiceDelta], ends: Sequence[ChoiceResult]) -> JsonObject:
        [end] = ends
        outputs = merge_content_blocks(pieces)
        blocks = list[JsonObject]()
        for output in outputs:
            if output["type"] != "reasoning":
                blocks.append(_format_block(output))
            elif self._shows_thinking_text:
                blocks.append({"type": "thinking", "thinking": output["text"], "signature": encode_reasoning("")})
            elif self._sends_thinking_blocks:  # The text is hidden in the signature, which the client sends back.
                blocks.append({"type": "thinking", "thinking": "", "signature": encode_reasoning(output["text"])})
        if not blocks:  # Even an empty message needs one content block.
            blocks.append(_format_block({"type": "chunk", "text": ""}))
        has_tool_calls = any(output["type"] == "call" for output in outputs)
        stop_fields = _format_stop_reason(end, has_tool_calls=has_tool_calls)
        usage = _format_usage(end.item["usage"], end.item["usage"]["tokens"])
        return {**self._common_fields, "content": blocks, **stop_fields, "usage": usage, **format_warning(end.item)}

    def _start_block(self, kind: _BlockType, call_id: str = "", name: str = "") -> bytes:
        """Close the open content block, and encode the start of an empty one of this kind."""
        stop_event = self._close_block()
        self._open_block_type = kind
        self._block_index += 1
        block = _format_block({"type": kind, "text": "", "arguments": "{}", "id": call_id, "name": name})
        return stop_event + _encode_event("content_block_start", index=self._block_index, content_block=block)

    def _close_block(self) -> bytes:
        """Encode the end of the open block, if there is one. A thinking block first gets its signature."""
        block_type = self._open_block_type
        if block_type is None:
            return b""
        self._open_block_type = None
        signature = b""
        if block_type == _THINKING_BLOCK:  # Clients discard one that has no signature.
            delta = {"type": "signature_delta", "signature": encode_reasoning("".join(self._hidden_reasoning))}
            self._hidden_reasoning = []
            signature = _encode_event("content_block_delta", index=self._block_index, delta=delta)
        return signature + _encode_event("content_block_stop", index=self._block_index)


class TokenCountSerializer(MessageSerializer):
    """Serializes the response of `POST /v1/messages/count_tokens`."""

    def build_response(self, _pieces: Sequence[ChoiceDelta], ends: Sequence[ChoiceResult]) -> JsonObject:
        return {"input_tokens": ends[0].item["usage"]["prompt_tokens"]}


def _format_block(output: rpc.GenerationEvent) -> JsonObject:
    match output["type"]:
        case "call":
            call = {"id": output["id"], "name": output["name"], "input": json.loads(output["arguments"])}
            return {"type": "tool_use", **call, "caller": {"type": "direct"}}
        case "reasoning":
            return {"type": "thinking", "thinking": output["text"], "signature": ""}
        case _:
            return {"type": "text", "text": output["text"]}  # Vercel's AI SDK 6 rejects a null `citations`.


def _format_stop_reason(end: ChoiceResult, *, has_tool_calls: bool) -> JsonObject:
    reason = _STOP_REASONS[end.item["finish_reason"]]
    stop_sequence = end.item.get("stopped_by")
    if reason == "end_turn" and stop_sequence:
        reason = "stop_sequence"
    elif reason == "end_turn" and has_tool_calls:
        reason = "tool_use"
    return {**_NULL_STOP_FIELDS, "stop_reason": reason, "stop_sequence": stop_sequence}


def _encode_event(name: str, **fields: object) -> bytes:
    return encode_sse({"type": name, **fields}, name)


def _format_usage(counts: rpc.Usage | rpc.GenerationEvent, output_tokens: int) -> JsonObject:
    """Convert token usage to Anthropic's format, where `input_tokens` excludes cached tokens."""
    cached_tokens = counts.get("cached_tokens", 0)
    return {
        "input_tokens": counts.get("prompt_tokens", 0) - cached_tokens,
        "cache_read_input_tokens": cached_tokens,
        "cache_creation_input_tokens": 0,
        "output_tokens": output_tokens,
        **_NULL_USAGE_FIELDS,
    }
