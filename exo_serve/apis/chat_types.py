"""Request models shared by the chat APIs, and their conversion to the node's `chat` RPC parameters.

The names of the request models in this package are published as schema names in the OpenAPI document.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Annotated, Any, Literal

from pydantic import Field

from exo_serve.generation import Asked, Item, Piece
from exo_serve.validation import (
    CHOICES_AT_MOST,
    SEEDS,
    Asking,
    Count,
    Penalty,
    Seed,
    Share,
    Stops,
    Temperature,
    choosing,
    stops_of,
    without_none,
)

ANY_OBJECT = '{"type": "object"}'


class NamedSchema(Asking):
    """A named JSON schema. It is always enforced, regardless of `strict`."""

    name: str
    schema_: dict[str, Any] | None = Field(default=None, alias="schema")
    description: str | None = None
    strict: bool | None = None


class TextFormat(Asking):
    """Response format for unconstrained text."""

    type: Literal["text"]


class ObjectFormat(Asking):
    """Response format for any JSON object."""

    type: Literal["json_object"]


class SchemaFormat(Asking):
    """Response format for JSON that matches a schema."""

    type: Literal["json_schema"]
    json_schema: NamedSchema


Format = Annotated[TextFormat | ObjectFormat | SchemaFormat, Field(discriminator="type")]


def schema_of(wanted: TextFormat | ObjectFormat | SchemaFormat | NamedSchema | None) -> str | None:
    """Return the serialized JSON schema for a response format, or None if the output is unconstrained."""
    match wanted:
        case ObjectFormat():
            return ANY_OBJECT
        case SchemaFormat():
            return schema_of(wanted.json_schema)
        case NamedSchema():
            return json.dumps(wanted.schema_ or {}, ensure_ascii=False)
        case _:
            return None


TokenNumber = Annotated[str, Field(pattern=r"^[0-9]{1,9}$")]
Bias = Annotated[float, Field(ge=-100, le=100)]


class StreamOptions(Asking):
    """Options for streaming responses."""

    include_usage: bool = False
    include_obfuscation: bool = False


class Sampled(Asking):
    """Fields shared by chat completion and text completion requests. `user` is ignored."""

    model: str
    stream: bool = False
    stream_options: StreamOptions | None = None
    n: int = Field(default=1, ge=1, le=CHOICES_AT_MOST)
    temperature: Temperature | None = None
    top_p: Share | None = None
    top_k: int | None = Field(default=None, ge=0)
    min_p: float | None = Field(default=None, ge=0, le=1)
    max_tokens: Count | None = None
    seed: Seed | None = None
    stop: Stops | None = None
    frequency_penalty: Penalty | None = None
    presence_penalty: Penalty | None = None
    repetition_penalty: float | None = Field(default=None, gt=0, le=10)
    logit_bias: dict[TokenNumber, Bias] | None = Field(default=None, max_length=1024)
    user: str | None = None

    def chats(self, model: str | None, max_tokens: int | None, asked: Item) -> Asked:
        """Build one `chat` RPC request per choice, each including `extra_params`.

        Choice k uses `seed + k`, so that choices differ but each is reproducible.
        """
        sampling = choosing(self.temperature, self.top_p) | without_none(
            top_k=self.top_k,
            min_p=self.min_p,
            frequency_penalty=self.frequency_penalty,
            presence_penalty=self.presence_penalty,
            repetition_penalty=self.repetition_penalty,
            max_tokens=max_tokens,
        )
        biases = [(int(token), bias) for token, bias in (self.logit_bias or {}).items()] or None
        chat = {"model": model, "stop": stops_of(self.stop), **without_none(logit_bias=biases), **asked}
        seeds = [None if self.seed is None else (self.seed + choice) % SEEDS for choice in range(self.n)]
        return Asked("chat", [{**chat, "sampling": sampling | without_none(seed=seed)} for seed in seeds])


Schema = dict[str, Any]
Choice = Literal["none", "auto", "required"]
Effort = Literal["none", "minimal", "low", "medium", "high", "xhigh"]


class Function(Asking):
    """A function that the model can call. Arguments are fitted to its schema where possible."""

    name: str
    description: str | None = None
    parameters: Schema | None = None
    strict: bool | None = None


class FunctionTool(Asking):
    """A tool definition in the OpenAI and Ollama format."""

    type: Literal["function"] = "function"
    function: Function


class CalledFunction(Asking):
    """The function name and JSON-encoded arguments of a tool call."""

    name: str
    arguments: str


class Call(Asking):
    """A tool call made by the model."""

    id: str
    type: Literal["function"] = "function"
    function: CalledFunction


class ChosenFunction(Asking):
    """The function named by `tool_choice`."""

    name: str


class ChosenTool(Asking):
    """A `tool_choice` that forces a call to a specific tool."""

    type: Literal["function"]
    function: ChosenFunction


class TemplateWishes(Asking):
    """Chat template arguments (`chat_template_kwargs`), as accepted by other inference servers."""

    enable_thinking: bool | None = None


def tool(name: str, description: str | None, parameters: Schema | None) -> Item:
    """Build a tool definition in the node's format."""
    return {"name": name, **without_none(description=description, parameters=parameters)}


def tools_of(tools: Iterable[FunctionTool] | None) -> list[Item] | None:
    """Convert tool definitions to the node's format. Return None if there are none."""
    if not tools:
        return None
    return [tool(entry.function.name, entry.function.description, entry.function.parameters) for entry in tools]


def call(call_id: str, name: str, arguments: str | Mapping[str, Any]) -> Item:
    """Build a tool call in the node's format, with JSON-encoded arguments."""
    arguments_json = arguments if isinstance(arguments, str) else json.dumps(arguments)
    return {"id": call_id, "name": name, "arguments": arguments_json or "{}"}


def turn(role: str, content: str, reasoning: str | None = None, calls: Sequence[Item] = ()) -> Item:
    """Build a chat message in the node's format."""
    return {"role": role, "content": content, **without_none(reasoning=reasoning or None, calls=list(calls) or None)}


def result(call_id: str, content: str) -> Item:
    """Build a tool result message in the node's format."""
    return {"role": "tool", "content": content, "call_id": call_id}


def calls_in(pieces: Sequence[Piece], choice: int = 0) -> list[Item]:
    """Return the tool call events of one choice."""
    return [piece.event for piece in pieces if piece.choice == choice and piece.event["type"] == "call"]


def chosen(choice: Choice | ChosenTool | None) -> str | None:
    """Convert `tool_choice` to the node's format: a mode or a tool name."""
    return choice.function.name if isinstance(choice, ChosenTool) else choice


def thinks(effort: Effort | None, wishes: TemplateWishes | None = None) -> bool | None:
    """Return whether to enable reasoning, or None for the model's default. `template_kwargs` overrides `effort`."""
    if wishes is not None:
        return wishes.enable_thinking
    return None if effort is None else effort not in {"none", "minimal"}
