"""Tools, calls of them and their results, between the words of the APIs and those of the node.

What OpenAI's ways to ask for text have in common: how each token is chosen, what ends an answer, and how many.

The formats that an answer can be asked to have, and the JSON schema that each means to the node.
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
"""The schema of it."""


class NamedSchema(Asking):
    """A schema, and what else is said of it. An answer is held to it whether that is `strict` or not."""

    name: str
    schema_: dict[str, Any] | None = Field(default=None, alias="schema")
    description: str | None = None
    strict: bool | None = None


class TextFormat(Asking):
    """Any text."""

    type: Literal["text"]


class ObjectFormat(Asking):
    """Any JSON object."""

    type: Literal["json_object"]


class SchemaFormat(Asking):
    """JSON of a schema."""

    type: Literal["json_schema"]
    json_schema: NamedSchema


Format = Annotated[TextFormat | ObjectFormat | SchemaFormat, Field(discriminator="type")]


def schema_of(wanted: TextFormat | ObjectFormat | SchemaFormat | NamedSchema | None) -> str | None:
    """The JSON schema of an answer, as the node takes it."""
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
    """What a stream tells beside its text."""

    include_usage: bool = False
    include_obfuscation: bool = False


class Sampled(Asking):
    """The fields of both. `user` is without effect: it only keeps books at OpenAI."""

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
        """A chat for each choice, as the node takes them; `asked` is what else each has.

        Choice k has the given seed + k: they differ, and each can be had again.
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
        return Asked("chat", [{**chat, "sampling": sampling | without_none(seed=each)} for each in seeds])


Schema = dict[str, Any]
Choice = Literal["none", "auto", "required"]
Effort = Literal["none", "minimal", "low", "medium", "high", "xhigh"]


class Function(Asking):
    """A function that a model may have called. Its arguments are made to fit the schema as far as they go."""

    name: str
    description: str | None = None
    parameters: Schema | None = None
    strict: bool | None = None


class FunctionTool(Asking):
    """A tool, as OpenAI and Ollama have it."""

    type: Literal["function"] = "function"
    function: Function


class CalledFunction(Asking):
    """What was called; the arguments are JSON as text."""

    name: str
    arguments: str


class Call(Asking):
    """A call that the model wanted made."""

    id: str
    type: Literal["function"] = "function"
    function: CalledFunction


class ChosenFunction(Asking):
    """Its name."""

    name: str


class ChosenTool(Asking):
    """The tool that has to be called."""

    type: Literal["function"]
    function: ChosenFunction


class TemplateWishes(Asking):
    """What other servers hand to the chat template."""

    enable_thinking: bool | None = None


def tool(name: str, description: str | None, parameters: Schema | None) -> Item:
    """A tool as the node takes it."""
    return {"name": name, **without_none(description=description, parameters=parameters)}


def tools_of(tools: Iterable[FunctionTool] | None) -> list[Item] | None:
    """The tools of a request, as the node takes them."""
    if not tools:
        return None
    return [tool(each.function.name, each.function.description, each.function.parameters) for each in tools]


def call(call_id: str, name: str, arguments: str | Mapping[str, Any]) -> Item:
    """A call that somebody tells of, as the node takes it."""
    said = arguments if isinstance(arguments, str) else json.dumps(arguments)
    return {"id": call_id, "name": name, "arguments": said or "{}"}


def turn(role: str, content: str, reasoning: str | None = None, calls: Sequence[Item] = ()) -> Item:
    """A turn as the node takes it."""
    return {"role": role, "content": content, **without_none(reasoning=reasoning or None, calls=list(calls) or None)}


def result(call_id: str, content: str) -> Item:
    """What came of a call, as the node takes it."""
    return {"role": "tool", "content": content, "call_id": call_id}


def calls_in(pieces: Sequence[Piece], choice: int = 0) -> list[Item]:
    """The calls that one of the answers wants made."""
    return [piece.event for piece in pieces if piece.choice == choice and piece.event["type"] == "call"]


def chosen(choice: Choice | ChosenTool | None) -> str | None:
    """What has to be called, as the node takes it."""
    return choice.function.name if isinstance(choice, ChosenTool) else choice


def thinks(effort: Effort | None, wishes: TemplateWishes | None = None) -> bool | None:
    """Whether the model is to think, by how hard it is to try."""
    if wishes is not None:
        return wishes.enable_thinking
    return None if effort is None else effort not in {"none", "minimal"}
