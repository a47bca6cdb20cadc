"""Request models shared by the chat APIs, and their conversion to the node's `chat` RPC parameters.

The names of the request models in this package are published as schema names in the OpenAPI document.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, Literal

from pydantic import Field

from exo_serve.generation import ChoiceDelta, JsonObject, NodeRequest
from exo_serve.validation import (
    MAX_CHOICES,
    SEED_LIMIT,
    Count,
    Penalty,
    Probability,
    RequestModel,
    Seed,
    Stops,
    Temperature,
    build_sampling_params,
    drop_none,
    normalize_stops,
)

ANY_OBJECT_SCHEMA = '{"type": "object"}'


class NamedSchema(RequestModel):
    """A named JSON schema. It is always enforced, regardless of `strict`."""

    name: str
    schema_: dict[str, Any] | None = Field(default=None, alias="schema")
    description: str | None = None
    strict: bool | None = None


class TextFormat(RequestModel):
    """Response format for unconstrained text."""

    type: Literal["text"]


class ObjectFormat(RequestModel):
    """Response format for any JSON object."""

    type: Literal["json_object"]


class SchemaFormat(RequestModel):
    """Response format for JSON that matches a schema."""

    type: Literal["json_schema"]
    json_schema: NamedSchema


ResponseFormat = Annotated[TextFormat | ObjectFormat | SchemaFormat, Field(discriminator="type")]


def to_json_schema(response_format: TextFormat | ObjectFormat | SchemaFormat | NamedSchema | None) -> str | None:
    """Return the serialized JSON schema for a response format, or None if the output is unconstrained."""
    match response_format:
        case ObjectFormat():
            return ANY_OBJECT_SCHEMA
        case SchemaFormat():
            return to_json_schema(response_format.json_schema)
        case NamedSchema():
            return json.dumps(response_format.schema_ or {}, ensure_ascii=False)
        case _:
            return None


TokenId = Annotated[str, Field(pattern=r"^[0-9]{1,9}$")]
LogitBias = Annotated[float, Field(ge=-100, le=100)]


class StreamOptions(RequestModel):
    """Options for streaming responses."""

    include_usage: bool = False
    include_obfuscation: bool = False


class SamplingRequest(RequestModel):
    """Fields shared by chat completion and text completion requests. `user` is ignored."""

    model: str
    stream: bool = False
    stream_options: StreamOptions | None = None
    n: int = Field(default=1, ge=1, le=MAX_CHOICES)
    temperature: Temperature | None = None
    top_p: Probability | None = None
    top_k: int | None = Field(default=None, ge=0)
    min_p: float | None = Field(default=None, ge=0, le=1)
    max_tokens: Count | None = None
    seed: Seed | None = None
    stop: Stops | None = None
    frequency_penalty: Penalty | None = None
    presence_penalty: Penalty | None = None
    repetition_penalty: float | None = Field(default=None, gt=0, le=10)
    logit_bias: dict[TokenId, LogitBias] | None = Field(default=None, max_length=1024)
    user: str | None = None

    def build_chat_requests(self, model: str | None, max_tokens: int | None, extra_params: JsonObject) -> NodeRequest:
        """Build one `chat` RPC request per choice, each including `extra_params`.

        Choice k uses `seed + k`, so that choices differ but each is reproducible.
        """
        sampling = build_sampling_params(self.temperature, self.top_p) | drop_none(
            top_k=self.top_k,
            min_p=self.min_p,
            frequency_penalty=self.frequency_penalty,
            presence_penalty=self.presence_penalty,
            repetition_penalty=self.repetition_penalty,
            max_tokens=max_tokens,
        )
        biases = [(int(token), bias) for token, bias in (self.logit_bias or {}).items()] or None
        chat = {"model": model, "stop": normalize_stops(self.stop), **drop_none(logit_bias=biases), **extra_params}
        seeds = [None if self.seed is None else (self.seed + choice) % SEED_LIMIT for choice in range(self.n)]
        return NodeRequest("chat", [{**chat, "sampling": sampling | drop_none(seed=seed)} for seed in seeds])


Schema = dict[str, Any]
ToolChoiceMode = Literal["none", "auto", "required"]
ReasoningEffort = Literal["none", "minimal", "low", "medium", "high", "xhigh"]


class Function(RequestModel):
    """A function that the model can call. Arguments are fitted to its schema where possible."""

    name: str
    description: str | None = None
    parameters: Schema | None = None
    strict: bool | None = None


class FunctionTool(RequestModel):
    """A tool definition in the OpenAI and Ollama format."""

    type: Literal["function"] = "function"
    function: Function


class CalledFunction(RequestModel):
    """The function name and JSON-encoded arguments of a tool call."""

    name: str
    arguments: str


class Call(RequestModel):
    """A tool call made by the model."""

    id: str
    type: Literal["function"] = "function"
    function: CalledFunction


class ChosenFunction(RequestModel):
    """The function named by `tool_choice`."""

    name: str


class ChosenTool(RequestModel):
    """A `tool_choice` that forces a call to a specific tool."""

    type: Literal["function"]
    function: ChosenFunction


class TemplateWishes(RequestModel):
    """Chat template arguments (`chat_template_kwargs`), as accepted by other inference servers."""

    enable_thinking: bool | None = None


def build_tool(name: str, description: str | None, parameters: Schema | None) -> JsonObject:
    """Build a tool definition in the node's format."""
    return {"name": name, **drop_none(description=description, parameters=parameters)}


def convert_tools(tools: Iterable[FunctionTool] | None) -> list[JsonObject] | None:
    """Convert tool definitions to the node's format. Return None if there are none."""
    if not tools:
        return None
    return [build_tool(entry.function.name, entry.function.description, entry.function.parameters) for entry in tools]


def build_tool_call(call_id: str, name: str, arguments: str | Mapping[str, Any]) -> JsonObject:
    """Build a tool call in the node's format, with JSON-encoded arguments."""
    arguments_json = arguments if isinstance(arguments, str) else json.dumps(arguments)
    return {"id": call_id, "name": name, "arguments": arguments_json or "{}"}


def build_message(
    role: str, content: str, reasoning: str | None = None, calls: Sequence[JsonObject] = ()
) -> JsonObject:
    """Build a chat message in the node's format."""
    return {"role": role, "content": content, **drop_none(reasoning=reasoning or None, calls=list(calls) or None)}


def build_tool_result(call_id: str, content: str) -> JsonObject:
    """Build a tool result message in the node's format."""
    return {"role": "tool", "content": content, "call_id": call_id}


def collect_tool_calls(pieces: Sequence[ChoiceDelta], choice: int = 0) -> list[JsonObject]:
    """Return the tool call events of one choice."""
    return [piece.event for piece in pieces if piece.choice == choice and piece.event["type"] == "call"]


def convert_tool_choice(choice: ToolChoiceMode | ChosenTool | None) -> str | None:
    """Convert `tool_choice` to the node's format: a mode or a tool name."""
    return choice.function.name if isinstance(choice, ChosenTool) else choice


def resolve_thinking(effort: ReasoningEffort | None, template_kwargs: TemplateWishes | None = None) -> bool | None:
    """Return whether to enable reasoning, or None for the model's default. `template_kwargs` overrides `effort`."""
    if template_kwargs is not None:
        return template_kwargs.enable_thinking
    return None if effort is None else effort not in {"none", "minimal"}
