"""OpenAI's responses: their documents and events. A response is a row of items: messages, thoughts and calls.

What OpenAI's responses are asked with. Nothing is stored: each request brings its conversation.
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
    """A part of a turn; what stands beside the text of an answer is passed over."""

    annotations: list[Any] | None = None
    logprobs: list[Any] | None = None


class Turn(Asking):
    """One turn; those that this server answered with may be given back as they were."""

    type: Literal["message"] = "message"
    role: Literal["system", "developer", "user", "assistant"]
    content: str | list[Part]
    id: str | None = None
    status: str | None = None


class CallTurn(Asking):
    """A call that the model wanted made."""

    type: Literal["function_call"]
    call_id: str
    name: str
    arguments: str
    id: str | None = None
    status: str | None = None


class ResultTurn(Asking):
    """What came of a call."""

    type: Literal["function_call_output"]
    call_id: str
    output: str | list[Part]
    id: str | None = None
    status: str | None = None


class ReasoningPart(Asking):
    """What the model thought."""

    type: Literal["reasoning_text", "summary_text"]
    text: str


class ReasoningTurn(Asking):
    """What the model thought before what follows."""

    type: Literal["reasoning"]
    id: str | None = None
    summary: list[ReasoningPart] | None = None
    content: list[ReasoningPart] | None = None
    encrypted_content: None = None
    status: str | None = None


AnyTurn = Turn | CallTurn | ResultTurn | ReasoningTurn


def _turns(items: Sequence[AnyTurn]) -> list[Item]:
    """Turns as the node takes them: what the model thought, said and called without a break is one."""
    turns = list[Item]()
    for each in items:
        match each:
            case ResultTurn():
                turns.append(result(each.call_id, text_of(each.output)))
                continue
            case CallTurn():
                new = turn("assistant", "", None, [call(each.call_id, each.name, each.arguments)])
            case ReasoningTurn():
                new = turn("assistant", "", "".join(part.text for part in each.content or ()))
            case _:
                new = turn(each.role, text_of(each.content))
        last = turns[-1] if turns else new
        if new["role"] == last["role"] == "assistant" and last is not new and not (new["content"] and last["content"]):
            calls = [*last.get("calls", ()), *new.get("calls", ())]
            reasoning = last.get("reasoning", "") + new.get("reasoning", "")
            turns[-1] = turn("assistant", last["content"] + new["content"], reasoning, calls)
        else:
            turns.append(new)
    return turns


class SchemaText(NamedSchema):
    """JSON of a schema."""

    type: Literal["json_schema"]


class TextOptions(Asking):
    """How the text is to be."""

    format: Annotated[TextFormat | ObjectFormat | SchemaText, Field(discriminator="type")] | None = None
    verbosity: Literal["medium"] | None = None


class Tool(Function):
    """A function that a model may have called."""

    type: Literal["function"]


class ChosenTool(Asking):
    """The tool that has to be called."""

    type: Literal["function"]
    name: str


class Reasoning(Asking):
    """Whether the model is to think."""

    effort: Effort | None = None
    summary: Literal["auto"] | None = None


class ResponseRequest(Asking):
    """`POST /v1/responses`."""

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
    # What would do nothing may be asked for.
    truncation: Literal["disabled"] | None = None
    include: list[Any] | None = Field(default=None, max_length=0)
    # Without effect.
    store: bool | None = None
    metadata: dict[str, str] | None = None
    user: str | None = None
    safety_identifier: str | None = None
    prompt_cache_key: str | None = None

    def asked(self, model: str | None) -> Asked:
        """As the node takes it."""
        turns: Sequence[AnyTurn] = (
            [Turn(role="user", content=self.input)] if isinstance(self.input, str) else self.input
        )
        system = [{"role": "system", "content": self.instructions}] if self.instructions else []
        messages = system + _turns(turns)
        sampling = choosing(self.temperature, self.top_p) | without_none(max_tokens=self.max_output_tokens)
        wishes = without_none(
            tools=[tool(each.name, each.description, each.parameters) for each in self.tools or ()] or None,
            tool_choice=self.tool_choice.name if isinstance(self.tool_choice, ChosenTool) else self.tool_choice,
            several_calls=self.parallel_tool_calls,
            think=thinks(self.reasoning.effort) if self.reasoning else None,
            json_schema=schema_of(self.text.format if self.text else None),
        )
        return Asked("chat", [{"model": model, "messages": messages, "sampling": sampling, "stop": [], **wishes}])


_NOTHING: Item = {"type": "chunk", "text": ""}
# What the node calls a kind of text, and what it is called here.
_PARTS = {"chunk": "output_text", "reasoning": "reasoning_text"}


class ResponseVoice:
    """A response."""

    kind = KIND
    silence = KEEP_ALIVE

    def __init__(self, generation_id: str, body: ResponseRequest) -> None:
        """An answer to `body`."""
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
            "tools": [{"strict": False, **each.model_dump(exclude_none=True)} for each in body.tools or ()],
            "error": None,
            "incomplete_details": None,
        }
        self._output = list[Item]()
        self._open: Item | None = None
        self._texts = list[str]()
        self._n_events = 0

    def begin(self) -> bytes:
        """A response without anything."""
        response = {**self._response, "status": "in_progress", "output": [], "usage": None}
        return self._event("response.created", response=response) + self._event(
            "response.in_progress", response=response
        )

    def piece(self, piece: Piece) -> bytes:
        """More of an item, or a new one."""
        said = piece.event
        if said["type"] == "call":
            return self._close("completed") + self._add_call(said)
        begun = b""
        if self._open is None or self._open["type"] != said["type"]:
            begun = self._close("completed") + self._begin(said)
        self._texts.append(said["text"])
        return begun + self._text_event("delta", delta=said["text"])

    def end(self, end: End) -> bytes:
        """The last item, and all of them once more, as these streams have it."""
        # A response says something, even if that is nothing.
        begun = b"" if self._open or self._output else self._begin(_NOTHING)
        closed = self._close(_status(end.item))
        response = self._whole(end.item, self._output)
        return begun + closed + self._event(f"response.{response['status']}", response=response)

    def over(self) -> bytes:
        """The response said that it is whole."""
        return b""

    def broken(self, error: ExoError) -> bytes:
        """The error; no other event follows one."""
        written = errors(status_of(error), error)["error"]
        return self._event("error", **{name: written[name] for name in ("code", "message", "param")})

    def whole(self, pieces: Sequence[Piece], ends: Sequence[End]) -> Item:
        """The response."""
        [end] = ends
        blocks = blocks_in(pieces) or [_NOTHING]
        last = len(blocks) - 1
        status = _status(end.item)
        output = [self._item(at, said, status if at == last else "completed") for at, said in enumerate(blocks)]
        return self._whole(end.item, output)

    # -- items --------------------------------------------------------------------------------------------------------

    def _begin(self, said: Item) -> bytes:
        """A new text."""
        self._open, self._texts = said, []
        item = {**self._item(len(self._output), said, "in_progress"), "content": []}
        added = self._event("response.output_item.added", output_index=len(self._output), item=item)
        return added + self._event("response.content_part.added", **self._place, part=_part(said["type"], ""))

    def _close(self, status: str) -> bytes:
        """The text that is open is whole."""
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
        """Calls come whole."""
        item = self._item(len(self._output), said, "completed")
        place = {"item_id": item["id"], "output_index": len(self._output)}
        begun = {**item, "arguments": "", "status": "in_progress"}
        return (
            self._event("response.output_item.added", output_index=len(self._output), item=begun)
            + self._event("response.function_call_arguments.delta", **place, delta=said["arguments"])
            + self._event(
                "response.function_call_arguments.done", **place, name=said["name"], arguments=said["arguments"]
            )
            + self._done(item)
        )

    def _done(self, item: Item) -> bytes:
        self._output.append(item)
        return self._event("response.output_item.done", output_index=len(self._output) - 1, item=item)

    @property
    def _place(self) -> Item:
        """Of the text that is open."""
        at = len(self._output)
        return {"item_id": self._item(at, self._open or _NOTHING, "")["id"], "output_index": at, "content_index": 0}

    def _item(self, at: int, said: Item, status: str) -> Item:
        """What the node said, as an item; `at` is its place."""
        own = str(self._response["id"]).removeprefix("resp_") + (f"_{at}" if at else "")
        match said["type"]:
            case "call":
                call = {"call_id": said["id"], "name": said["name"], "arguments": said["arguments"]}
                return {"id": f"fc_{own}", "type": "function_call", "status": status, **call}
            case "reasoning":
                parts = [_part("reasoning", said["text"])]
                return {"id": f"rs_{own}", "type": "reasoning", "status": status, "summary": [], "content": parts}
            case _:
                message = {"id": f"msg_{own}", "type": "message", "role": "assistant", "status": status}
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
        """Of the text that is open."""
        part = _PARTS[(self._open or _NOTHING)["type"]]
        more: Item = {"logprobs": []} if part == "output_text" else {}
        return self._event(f"response.{part}.{what}", **self._place, **fields, **more)

    def _event(self, name: str, /, **fields: object) -> bytes:
        self._n_events += 1
        return event({"type": name, "sequence_number": self._n_events - 1, **fields}, name)


def _status(item: Item) -> str:
    return "incomplete" if item["finish_reason"] == "length" else "completed"


def _part(kind: str, text: str) -> Item:
    more: Item = {"annotations": [], "logprobs": []} if kind == "chunk" else {}
    return {"type": _PARTS[kind], "text": text, **more}
