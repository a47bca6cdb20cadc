"""Request models shared by the chat APIs, and their conversion to the node's `chat` RPC parameters.

The names of the request models in this package are published as schema names in the OpenAPI document.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, Literal, get_args

from pydantic import Field

from exo_cli.api import JsonObject, rpc
from exo_serve.apis.content import (
    Content,
    Fallback,
    Parts,
    build_content_fields,
    choose_fallbacks,
    convert_content,
    convert_image,
)
from exo_serve.generation import ChoiceDelta, NodeRequest
from exo_serve.validation import (
    MAX_CHOICES,
    SEED_LIMIT,
    ByType,
    CommonSampling,
    GenerationRequest,
    Limit,
    OpaqueItem,
    RequestModel,
    Stops,
    chat_params,
    drop_none,
    field_error,
    normalize_stops,
    warn_ignored,
)

ANY_OBJECT_SCHEMA = '{"type": "object"}'


class NamedSchema(RequestModel):
    """A named JSON schema. Without `strict`, constraints that cannot be enforced are dropped instead of rejected."""

    name: str = ""
    schema_: dict[str, Any] | None = Field(default=None, alias="schema")
    description: str | None = None
    strict: bool | None = None


class TextFormat(RequestModel):
    """Response format for unconstrained text."""

    type: Literal["text"]


class ObjectFormat(RequestModel):
    """Response format for any JSON object. llama.cpp clients may add a schema."""

    type: Literal["json_object"]
    schema_: dict[str, Any] | None = Field(default=None, alias="schema")


class SchemaText(NamedSchema):
    """Response format with an inline schema, as in the Responses and Anthropic APIs."""

    type: Literal["json_schema"]


class SchemaFormat(RequestModel):
    """Response format for JSON that matches a schema."""

    type: Literal["json_schema"]
    json_schema: NamedSchema


ResponseFormat = Annotated[TextFormat | ObjectFormat | SchemaFormat, Field(discriminator="type")]


def to_json_schema(response_format: TextFormat | ObjectFormat | SchemaFormat | NamedSchema | None) -> str | None:
    """Return the serialized JSON schema for a response format, or None if the output is unconstrained."""
    match response_format:
        case ObjectFormat(schema_=None):
            return ANY_OBJECT_SCHEMA
        case SchemaFormat():
            return to_json_schema(response_format.json_schema)
        case NamedSchema(schema_=None) if response_format.model_extra:
            # The schema is probably among the unknown fields, at the wrong nesting level.
            raise field_error("schema", "field required in a json_schema format")
        case NamedSchema() | ObjectFormat():
            return json.dumps(response_format.schema_ or {}, ensure_ascii=False)
        case _:
            return None


def build_schema_params(response_format: TextFormat | ObjectFormat | SchemaFormat | NamedSchema | None) -> JsonObject:
    """Build the node's `json_schema`. Unless the format is strict, `relax_schema` drops unenforceable constraints."""
    unwrapped_format = response_format.json_schema if isinstance(response_format, SchemaFormat) else response_format
    schema = to_json_schema(unwrapped_format)
    is_strict = isinstance(unwrapped_format, NamedSchema) and unwrapped_format.strict
    may_relax = schema is not None and not is_strict
    return chat_params(json_schema=schema, relax_schema=may_relax or None)


TokenId = Annotated[str, Field(pattern=r"^[0-9]{1,9}$")]
LogitBias = Annotated[float, Field(ge=-100, le=100)]


class StreamOptions(RequestModel):
    """Options for streaming responses."""

    include_usage: bool = False
    include_obfuscation: bool = False


class ThinkingBudget(RequestModel):
    """The most tokens that the model may reason for, under the names that llama.cpp and vLLM use."""

    thinking_budget_tokens: Limit = None
    thinking_token_budget: Limit = None

    def build_budget_params(self) -> JsonObject:
        budget = self.thinking_token_budget if self.thinking_budget_tokens is None else self.thinking_budget_tokens
        return chat_params(reasoning_budget=budget)


class SamplingRequest(CommonSampling, GenerationRequest):
    """Fields shared by chat completion and text completion requests."""

    stream: bool = False
    stream_options: StreamOptions | None = None
    n: int = Field(default=1, ge=1, le=MAX_CHOICES)
    max_tokens: Limit = None
    stop: Stops | None = None
    repetition_penalty: float | None = Field(default=None, gt=0, le=10)
    logit_bias: dict[TokenId, LogitBias] | None = Field(default=None, max_length=1024)
    response_format: ResponseFormat | None = None
    user: str | None = None

    def build_chat_requests(self, model: str | None, max_tokens: int | None, extra_params: JsonObject) -> NodeRequest:
        """Build one `chat` RPC request per choice, each including `extra_params`.

        Choice k uses `seed + k`, so that choices differ but each is reproducible.
        """
        sampling = self.build_common_sampling() | drop_none(
            repetition_penalty=self.repetition_penalty,
            max_tokens=max_tokens or None,
        )
        biases = [(int(token), bias) for token, bias in (self.logit_bias or {}).items()]
        schema_params = build_schema_params(self.response_format)
        request_params = chat_params(model=model, stop=normalize_stops(self.stop), logit_bias=biases or None)
        shared_params = request_params | schema_params | extra_params
        choices = []
        for index in range(self.n):
            if self.seed is None:  # If the model has a default seed, the node adds `choice_index` to it.
                choices.append(shared_params | chat_params(sampling=sampling, choice_index=index or None))
            else:
                seed = (self.seed + index) % SEED_LIMIT
                choices.append(shared_params | chat_params(sampling=sampling | {"seed": seed}))
        return NodeRequest(rpc.chat, choices)


Schema = dict[str, Any]
ToolChoiceMode = Literal["none", "auto", "required"]
ReasoningEffort = Literal["none", "minimal", "low", "medium", "high", "xhigh"] | str
Arguments = str | dict[str, Any] | list[Any]
_MAX_NAME_CHARS = 256


class Function(RequestModel):
    """A function that the model can call. With `strict`, the arguments always match its schema."""

    name: str
    description: str | None = None
    parameters: Schema | None = None
    strict: bool | None = None

    def to_node_tool(self) -> JsonObject:
        return build_tool(self.name, self.description, self.parameters, strict=self.strict)


class Custom(RequestModel):
    """A tool with free-form text input. Its grammar is shown to the model but not enforced."""

    name: str
    description: str = ""
    format: dict[str, Any] = Field(default_factory=dict)

    def to_node_tool(self) -> JsonObject:
        """Convert this definition to a function with one string argument, `input`."""
        description = self.description
        match self.format:
            case {"definition": str(grammar)} | {"grammar": {"definition": str(grammar)}}:
                # The grammar is shown to the model but not enforced, so log the warning
                # "ignoring the grammar, except as a prompt, of custom tool NAME".
                warn_ignored("the grammar, except as a prompt, of custom tool", self.name)
                description += f"\nThe input must match this grammar:\n{grammar}"
            case _:
                pass
        schema = {"type": "object", "properties": {"input": {"type": "string"}}, "required": ["input"]}
        return build_tool(self.name, description, schema)


def extract_custom_input(arguments: str) -> str:
    """Return the text input of a custom tool from the arguments that the model generated."""
    text = json.loads(arguments).get("input")
    return text if isinstance(text, str) else arguments


class FunctionTool(RequestModel):
    """A function tool, or a reference to one, in the OpenAI and Ollama format."""

    type: Literal["function"] = "function"
    function: Function


class CustomTool(RequestModel):
    """A custom tool, or a reference to one, in the OpenAI format."""

    type: Literal["custom"]
    custom: Custom


AnyTool = Annotated[FunctionTool | CustomTool | OpaqueItem, ByType()]


class ToolSubset(RequestModel):
    """The tools that the model may call."""

    mode: ToolChoiceMode = "auto"
    tools: list[AnyTool]


class AllowedTools(RequestModel):
    """A `tool_choice` that restricts the model to some of the tools."""

    type: Literal["allowed_tools"]
    allowed_tools: ToolSubset


ToolChoice = ToolChoiceMode | Annotated[FunctionTool | CustomTool | AllowedTools | OpaqueItem, ByType()]


def build_tool(
    name: str, description: str | None, parameters: Schema | None, *, strict: bool | None = None
) -> JsonObject:
    """Build a tool definition in the node's format."""
    return {"name": name, **drop_none(description=description, parameters=parameters, strict=strict or None)}


def build_tool_params(
    tools: list[JsonObject], mode: str | None, allowed: Sequence[str] | None = None, hosted: Sequence[str] = ()
) -> JsonObject:
    """Build the node's `tools` and `tool_choice`.

    Args:
        mode: "none", "auto", "required", or None for the default.
        allowed: The names of the tools that the model may call, or None for all.
        hosted: The types of the request's provider-run tools, such as web search, which are ignored with a warning.

    Raises:
        UsageError: A call is required but no tool is allowed, or the request has only hosted tools, whose results the
            model would have to invent.
    """
    allowed_tools = [tool for tool in tools if allowed is None or tool["name"] in allowed]
    _check_tools(allowed_tools, mode, hosted)
    if not allowed_tools:
        return chat_params(tool_choice=mode)
    if mode == "required":
        if allowed and len(allowed) == 1:  # The node forces a call to the tool that `tool_choice` names.
            [name] = allowed
            is_named_like_mode = name in get_args(ToolChoiceMode)  # The node would mistake such a name for the mode.
            if not is_named_like_mode:
                return chat_params(tools=tools, tool_choice=name)
        return chat_params(tools=allowed_tools, tool_choice=mode)
    # The model sees only the allowed tools. But when no call is forced, it may still write a call to an excluded tool.
    # With `only_offered_tools`, the node returns such a call as plain text, so that the client does not run the tool.
    excludes_tools = len(allowed_tools) < len(tools)
    return chat_params(tools=allowed_tools, tool_choice=mode, only_offered_tools=excludes_tools or None)


def _check_tools(allowed_tools: Sequence[JsonObject], mode: str | None, hosted: Sequence[str]) -> None:
    """Raise UsageError if the request needs a tool but allows none. Warn of `hosted` (provider-run) tool types."""
    if hosted and not allowed_tools and mode != "none":
        reason = "hosted tools and built-in tool types are not supported; define a function that the client runs"
        raise field_error("tools", f"this request depends on {hosted[0][:64]!a}, but {reason}")
    for tool_type in hosted:
        warn_ignored("tool of type", tool_type)
    if mode == "required" and not allowed_tools:
        raise field_error("tool_choice", "does not match any tool (hosted tools such as web search are not supported)")


def convert_tool_params(tools: Sequence[AnyTool], choice: ToolChoice | None) -> JsonObject:
    """Convert OpenAI or Ollama `tools` and `tool_choice` to the node's parameters."""
    hosted = list_hosted_tools(tools)
    node_tools = _convert_tools(tools)
    if choice is None or isinstance(choice, str):
        return build_tool_params(node_tools, choice, hosted=hosted)
    # Choosing one tool is the same as requiring a call from a subset with only that tool.
    subset = choice.allowed_tools if isinstance(choice, AllowedTools) else ToolSubset(mode="required", tools=[choice])
    allowed_names = [tool["name"] for tool in _convert_tools(subset.tools)]
    return build_tool_params(node_tools, subset.mode, allowed_names, hosted)


def list_hosted_tools(tools: Iterable[object]) -> list[str]:
    """Return the types of the tools that the provider would run or define, such as web search."""
    return [tool.type for tool in tools if isinstance(tool, OpaqueItem)]


def _convert_tools(tools: Iterable[AnyTool]) -> list[JsonObject]:
    """Convert function and custom tools to the node's format, skipping hosted tools."""
    node_tools = list[JsonObject]()
    for tool in tools:
        if isinstance(tool, FunctionTool):
            node_tools.append(tool.function.to_node_tool())
        elif isinstance(tool, CustomTool):
            node_tools.append(tool.custom.to_node_tool())
    return node_tools


class CalledFunction(RequestModel):
    """The name and arguments of a tool call. A custom tool has `input` instead of `arguments`."""

    name: str = ""
    arguments: Arguments = ""
    input: str | None = None
    index: int | None = None


class Call(RequestModel):
    """A tool call made by the model."""

    id: str | int = ""
    type: Literal["function", "custom"] | str = "function"
    function: CalledFunction | None = None
    custom: CalledFunction | None = None


class Message(RequestModel):
    """A message in the OpenAI or Ollama format, which clients often mix. Responses can be sent back unchanged."""

    role: Literal["system", "developer", "user", "assistant", "tool", "function"]
    content: Content = ""
    refusal: str = ""
    images: list[Any] | None = None
    reasoning_content: str | None = None
    reasoning: Any = None
    thinking: Any = None
    tool_calls: list[Call] | None = None
    function_call: CalledFunction | None = None
    tool_call_id: str | int = ""
    tool_name: str | None = None
    name: str | None = None
    # Accepted but ignored.
    annotations: list[Any] | None = None
    audio: Any = None

    def to_parts(self, fallback: Fallback) -> Parts:
        images = [part for image in self.images or () for part in convert_image(image, fallback)]
        return images + convert_content(self.content, fallback) + convert_content(self.refusal, fallback)

    def to_node_calls(self, message_index: int) -> list[JsonObject]:
        """Convert the tool calls, deriving missing IDs from their position."""
        calls = self.tool_calls or [Call(function=self.function_call)]  # `function_call` is OpenAI's older field.
        node_calls = list[JsonObject]()
        for call_index, call in enumerate(calls):
            function = call.function or call.custom
            if function is None:
                continue
            has_id = call.id != ""  # An omitted or null ID is parsed as "".
            call_id = str(call.id) if has_id else f"{message_index}.{call_index}"
            arguments = function.arguments if function.input is None else {"input": function.input}
            node_calls.append(build_tool_call(call_id, function.name, arguments))
        return node_calls


def convert_messages(messages: Sequence[Message]) -> list[JsonObject]:
    """Convert messages to the node's format, pairing each tool result with its call."""
    converted = list[JsonObject]()
    unanswered_calls = dict[str, str]()  # The tool's name, by call ID.
    # A message's fallback says whether content that the model cannot read is rejected, replaced or dropped.
    fallbacks = choose_fallbacks([message.role for message in messages])
    for index, message in enumerate(messages):
        content = message.to_parts(fallbacks[index])
        if message.role in {"tool", "function"}:
            call_id = _find_answered_call_id(message, unanswered_calls)
            unanswered_calls.pop(call_id, None)
            converted.append(build_tool_result(call_id, content))
        else:
            calls = message.to_node_calls(index)
            if calls and index and messages[index - 1].role != "assistant":
                unanswered_calls.clear()  # A result without an ID answers the latest reply.
            unanswered_calls |= {call["id"]: call["name"] for call in calls}
            reasoning = message.reasoning_content or message.reasoning or message.thinking
            reasoning_text = reasoning if isinstance(reasoning, str) else None
            converted.append(build_message(message.role, content, reasoning_text, calls))
    return converted


def _find_answered_call_id(result: Message, unanswered_calls: Mapping[str, str]) -> str:
    """Return the ID of the call that a tool result answers, or "" if no call matches.

    `unanswered_calls` maps call IDs to tool names. A result without an ID answers the first call to the tool that it
    names. If the result names no tool either, it answers the first call.
    """
    if result.tool_call_id != "":  # An omitted or null ID is parsed as "".
        return str(result.tool_call_id)
    name = result.tool_name or result.name
    matching_ids = (call_id for call_id, tool in unanswered_calls.items() if not name or name == tool)
    return next(matching_ids, "")


class TemplateKwargs(RequestModel):
    """Chat template variables (`chat_template_kwargs`), as accepted by other inference servers."""

    enable_thinking: bool | None = None

    def model_post_init(self, _context: object, /) -> None:
        """Log nothing: unknown fields are passed to the template."""


class Reasoning(RequestModel):
    """Reasoning options. `max_tokens` is the thinking budget, as in OpenRouter. Only Responses has a `summary`."""

    max_tokens: Limit = None
    effort: ReasoningEffort | None = None
    enabled: bool | None = None
    summary: Literal["auto"] | str | None = None


def build_tool_call(call_id: str, name: str, arguments: Arguments) -> JsonObject:
    """Build a tool call in the node's format, with JSON-encoded arguments."""
    arguments_json = arguments if isinstance(arguments, str) else json.dumps(arguments)
    return {"id": _clamp_name(call_id), "name": _clamp_name(name), "arguments": arguments_json or "{}"}


def _clamp_name(name: str) -> str:
    """Truncate a tool name or call ID to the node's limit, or replace an empty one."""
    return name[:_MAX_NAME_CHARS] or "unknown"  # Some proxies append long signatures to IDs.


def build_message(
    role: str, content: str | Parts, reasoning: str | None = None, calls: Sequence[JsonObject] = ()
) -> JsonObject:
    """Build a chat message in the node's format."""
    return {
        "role": role,
        **build_content_fields(content),
        **drop_none(reasoning=reasoning or None, calls=list(calls) or None),
    }


def build_tool_result(call_id: str, content: str | Parts) -> JsonObject:
    """Build a tool result message in the node's format."""
    return {"role": "tool", **build_content_fields(content), "call_id": _clamp_name(call_id)}


def collect_tool_calls(pieces: Sequence[ChoiceDelta], choice: int = 0) -> list[rpc.GenerationEvent]:
    """Return the tool call events of one choice."""
    return [piece.event for piece in pieces if piece.choice == choice and piece.event["type"] == "call"]


def build_template_params(
    reasoning: Reasoning | bool | str | None, template_kwargs: Mapping[str, Any] | None, effort: str | None = None
) -> JsonObject:
    """Build the node's reasoning and chat template parameters.

    The node's `think` turns reasoning on or off. APIs have several names for this switch, and the first boolean wins:
    `enable_thinking` or `thinking` in `template_kwargs`, then `reasoning.enabled`. Without one, the effort decides.
    """
    if isinstance(reasoning, Reasoning):
        options = reasoning
    elif isinstance(reasoning, str):
        options = Reasoning(effort=reasoning)
    else:
        options = Reasoning(enabled=reasoning)
    variables = drop_none(**(template_kwargs or {}))
    effort = effort or options.effort
    # `thinking` remains a template variable, so that a value other than a boolean still reaches the template.
    switches = (variables.pop("enable_thinking", None), variables.get("thinking"), options.enabled)
    think = next((switch for switch in switches if isinstance(switch, bool)), None)
    if think is None and effort:
        think = effort not in {"none", "minimal"}
    return chat_params(
        think=think,
        reasoning_effort=effort or None,
        reasoning_budget=options.max_tokens,
        template_kwargs=variables or None,
    )
