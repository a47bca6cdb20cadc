"""What a model answers, as it is written: running text for people, or JSON for programs."""

import json
import os
from enum import StrEnum

from exo_cli.engine.client.endpoint import Message
from exo_cli.ui import views
from exo_cli.ui.console import PROSE, Console, visible, wants_color


class AnswerFormat(StrEnum):
    """The answer as text, as one document, or as the chunks of the field's chat interface."""

    TEXT = "text"
    JSON = "json"
    JSONL = "jsonl"


class AnswerWriter:
    """An answer of a model: text as it comes, chunks of the field's chat interface, or one document.

    What a model thinks is no answer: beside running text it goes to stderr, dim on a terminal.
    """

    def __init__(self, console: Console, form: AnswerFormat) -> None:
        """Begin an answer."""
        self.console = console
        self.form = form
        self.text = self.reasoning = ""
        self.calls = list[Message]()
        self.logprobs = list[object]()
        self.about: Message = {}
        self._is_thinking = self._is_in_line = False

    @property
    def has_begun(self) -> bool:
        """Whether anything was said."""
        return bool(self.text or self.reasoning or self.calls)

    def chunk(self, piece: str, logprobs: list[object] | None = None) -> None:
        """Take a piece of the answer; `logprobs` are of the tokens that end in it, where they were asked for."""
        self._end_thoughts()
        self.text += piece
        self.logprobs += logprobs or ()
        if self.form is AnswerFormat.TEXT:
            # Before it is written: a Ctrl-C may come in between.
            self._is_in_line = not piece.endswith("\n") if piece else self._is_in_line
            self.console.text(piece)
        elif self.form is AnswerFormat.JSONL:
            self._line({"role": "assistant", "content": piece}, {"finish_reason": None}, logprobs)

    def think(self, piece: str, logprobs: list[object] | None = None) -> None:
        """Take a piece of what the model says to itself, as `chunk` does."""
        self.reasoning += piece
        self.logprobs += logprobs or ()
        if self.form is AnswerFormat.TEXT:
            self._is_thinking = True
            self._mutter(visible(piece, PROSE))
        elif self.form is AnswerFormat.JSONL:
            self._line({"role": "assistant", "reasoning_content": piece}, {"finish_reason": None}, logprobs)

    def call(self, event: Message) -> None:
        """Take a call that the model wants made: a line of JSON."""
        self._end_thoughts()
        arguments = event["arguments"]
        if self.form is AnswerFormat.TEXT:
            self._end_line()
            self.console.json_line({"id": event["id"], "name": event["name"], "arguments": json.loads(arguments)})
        elif self.form is AnswerFormat.JSONL:
            function = {"name": event["name"], "arguments": arguments}
            call = {"index": len(self.calls), "id": event["id"], "type": "function", "function": function}
            self._line({"role": "assistant", "tool_calls": [call]}, {"finish_reason": None})
        self.calls.append({name: event[name] for name in ("id", "name", "arguments")})

    def end(self) -> None:
        """The answer is over, well or not: text gets its line end."""
        self._end_thoughts()
        if self.form is AnswerFormat.TEXT:
            self._end_line()

    def finish(self, item: Message) -> None:
        """It ended well: the document, or the last chunk with what it took."""
        if self.form is AnswerFormat.JSON:
            likely = {"content": self.logprobs} if self.logprobs else None
            more = {"reasoning": self.reasoning, "calls": self.calls, "logprobs": likely}
            said = {"text": self.text, **{name: value for name, value in more.items() if value}}
            self.console.document(views.item_document("Chat", None, {**item, **said}))
        elif self.form is AnswerFormat.JSONL:
            has_called = self.calls and item.get("finish_reason") == "stop"
            self._line({}, {**item, "finish_reason": "tool_calls"} if has_called else item)

    def _end_line(self) -> None:
        if self._is_in_line:
            self.console.text("\n")
            self._is_in_line = False

    def _end_thoughts(self) -> None:
        """On a terminal the answer begins on a line of its own."""
        if self._is_thinking:
            self._is_thinking = False
            self._mutter("" if self.reasoning.endswith("\n") else "\n")

    def _mutter(self, text: str) -> None:
        err = self.console.err
        err.write(f"\x1b[2m{text}\x1b[0m" if text and wants_color(err, self.console.color, os.environ) else text)
        err.flush()

    def _line(self, delta: Message, item: Message, logprobs: list[object] | None = None) -> None:
        choice: Message = {"index": 0, "delta": delta, "finish_reason": item.get("finish_reason")}
        if logprobs:
            choice["logprobs"] = {"content": logprobs}
        whose: Message = {"id": self.about.get("task_id"), "model": self.about.get("model")}
        figures: Message = {key: item[key] for key in ("usage", "seed") if key in item}
        self.console.json_line({"object": "chat.completion.chunk", **whose, "choices": [choice], **figures})
