"""Write a model's streamed response as text, JSON or JSON Lines."""

import json
import os
import time
from collections.abc import Sequence
from enum import StrEnum
from typing import TYPE_CHECKING, cast

from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views
from exo_cli.ui.console import PROSE_CONTROLS, Console, sanitize, should_use_color

if TYPE_CHECKING:
    from exo_cli.ui.markdown_stream import MarkdownStream

_QUIET_SECONDS = 15.0


class AnswerFormat(StrEnum):
    """Response format: plain text, one JSON document, or OpenAI chat completion chunks."""

    TEXT = "text"
    JSON = "json"
    JSONL = "jsonl"


class AnswerWriter:
    """Writes one streamed model response to the console, in the output format `form`.

    In text format, reasoning goes to stderr (dimmed on a terminal). `metadata` holds the request's `started` event.
    """

    def __init__(
        self, console: Console, form: AnswerFormat, *, markdown: bool = False, shows_reasoning: bool = True
    ) -> None:
        """`markdown` renders Markdown, but only on a color terminal: without styles, its source is easier to read."""
        self.console = console
        self.form = form
        self.text = ""
        self.reasoning = ""
        self.calls = list[JsonObject]()
        self.logprobs = list[rpc.Logprob]()
        self.metadata = cast("rpc.GenerationEvent", {})
        self._in_reasoning = False
        self._has_partial_line = False
        self._renders_markdown = (
            markdown
            and console.on_terminal
            and os.environ.get("TERM") != "dumb"
            and should_use_color(console.out, console.color, os.environ)
        )
        self._shows_reasoning = shows_reasoning
        self._markdown: MarkdownStream | None = None
        self._started_at = time.monotonic()

    @property
    def has_output(self) -> bool:
        return bool(self.text or self.reasoning or self.calls)

    def update_progress(self) -> None:
        """Erase the progress line before new output.

        A JSON document is written only at the end, so a slow response in that format shows its length so far instead.
        """
        if self.form is AnswerFormat.JSON and time.monotonic() - self._started_at >= _QUIET_SECONDS:
            self.console.progress(f"generating: {len(self.text) + len(self.reasoning)} characters so far")
        else:
            self.console.end_progress()

    def write_text(self, piece: str, logprobs: list[rpc.Logprob] | None = None) -> None:
        """Write a text delta, with the logprobs (if requested) of the tokens that end in it."""
        self._end_reasoning()
        self.text += piece
        self.logprobs += logprobs or ()
        if self.form is AnswerFormat.TEXT and self._renders_markdown:
            self._write_markdown(piece)
        elif self.form is AnswerFormat.TEXT:
            # Update before writing, because Ctrl-C may interrupt the write.
            if piece:
                self._has_partial_line = not piece.endswith("\n")
            self.console.text(piece)
        elif self.form is AnswerFormat.JSONL:
            self._write_chunk({"role": "assistant", "content": piece}, {"finish_reason": None}, logprobs)

    def write_reasoning(self, piece: str, logprobs: list[rpc.Logprob] | None = None) -> None:
        """Write a reasoning delta (if hidden, only "thinking"), with any logprobs of the tokens that end in it."""
        self.reasoning += piece
        self.logprobs += logprobs or ()
        if self.form is AnswerFormat.TEXT and not self._shows_reasoning:
            if self.console.can_redraw and not self.text:  # Show the progress line only until the answer begins.
                self.console.progress("thinking")
        elif self.form is AnswerFormat.TEXT:
            self._end_markdown()
            self.console.end_progress()
            self._in_reasoning = True
            self._write_dimmed(sanitize(piece, PROSE_CONTROLS))
        elif self.form is AnswerFormat.JSONL:
            delta = {"role": "assistant", "reasoning_content": piece, "reasoning": piece}
            self._write_chunk(delta, {"finish_reason": None}, logprobs)

    def write_tool_call(self, event: rpc.GenerationEvent) -> None:
        self._end_reasoning()
        arguments = event["arguments"]
        if self.form is AnswerFormat.TEXT:
            self._end_line()
            self.console.json_line({"id": event["id"], "name": event["name"], "arguments": json.loads(arguments)})
        elif self.form is AnswerFormat.JSONL:
            function = {"name": event["name"], "arguments": arguments}
            call = {"index": len(self.calls), "id": event["id"], "type": "function", "function": function}
            self._write_chunk({"role": "assistant", "tool_calls": [call]}, {"finish_reason": None})
        self.calls.append({"id": event["id"], "name": event["name"], "arguments": arguments})

    def pause(self) -> None:
        """Prepare for a progress line in mid-response: on a terminal, start a new line so that no text is lost."""
        self._end_reasoning()
        if self._markdown is not None:
            self._markdown.flush()  # stays open, because the response may resume inside a block
        elif self.console.out.isatty():
            self._end_line()

    def end(self) -> None:
        """Terminate any partial output line. Call this on both success and failure."""
        self._end_reasoning()
        if self.form is AnswerFormat.TEXT:
            self._end_line()

    def finish(
        self, item: rpc.Completion, conversation_id: int | None = None, skipped: Sequence[JsonObject] = ()
    ) -> None:
        """Write the JSON document, or the final chunk with token usage, of a successful response."""
        extras = {name: value for name, value in (("conversation_id", conversation_id), ("skipped", skipped)) if value}
        if self.form is AnswerFormat.JSON:
            logprobs = {"content": self.logprobs} if self.logprobs else None
            optional_fields = {"reasoning": self.reasoning, "calls": self.calls, "logprobs": logprobs}
            present_fields = {name: value for name, value in optional_fields.items() if value}
            content = {"text": self.text, **present_fields}
            self.console.document(views.item_document("Chat", None, {**item, **content, **extras}))
        elif self.form is AnswerFormat.JSONL:
            stopped_to_call_tools = self.calls and item.get("finish_reason") == "stop"
            final_item = {**item, "finish_reason": "tool_calls"} if stopped_to_call_tools else item
            self._write_chunk({}, {**final_item, **extras})

    def _write_markdown(self, piece: str) -> None:
        """Pass text to the Markdown renderer, which is started (and rich imported) on first use."""
        self.console.end_progress()
        if self._markdown is None:
            from exo_cli.ui.markdown_stream import MarkdownStream
            from exo_cli.ui.rich_console import RichConsole

            self._markdown = MarkdownStream(RichConsole(color=True, file=self.console.out))
        self.console.is_mid_line = True
        self._markdown.write(sanitize(piece, PROSE_CONTROLS))

    def _end_markdown(self) -> None:
        stream = self._markdown
        if stream is not None:
            self._markdown = None
            self.console.end_progress()
            stream.close()
            self.console.is_mid_line = False

    def _end_line(self) -> None:
        self._end_markdown()
        if self._has_partial_line:
            self.console.text("\n")
            self._has_partial_line = False

    def _end_reasoning(self) -> None:
        """Terminate the reasoning output so that the response starts on a new line."""
        if self._in_reasoning:
            self._in_reasoning = False
            self._write_dimmed("" if self.reasoning.endswith("\n") else "\n")

    def _write_dimmed(self, text: str) -> None:
        err = self.console.err
        if text and should_use_color(err, self.console.color, os.environ):
            text = f"\x1b[2m{text}\x1b[0m"
        err.write(text)
        err.flush()
        self.console.is_mid_line = self._in_reasoning  # Keep the console's wait notice from overwriting the reasoning.

    def _write_chunk(self, delta: JsonObject, item: views.Item, logprobs: list[rpc.Logprob] | None = None) -> None:
        """Print an OpenAI chat completion chunk, with the finish reason, usage, seed and IDs that `item` has."""
        choice: JsonObject = {"index": 0, "delta": delta, "finish_reason": item.get("finish_reason")}
        if logprobs:
            choice["logprobs"] = {"content": logprobs}
        identity: JsonObject = {"id": self.metadata.get("task_id"), "model": self.metadata.get("model")}
        stats: JsonObject = {key: item[key] for key in ("usage", "seed", "conversation_id", "skipped") if key in item}
        self.console.json_line({"object": "chat.completion.chunk", **identity, "choices": [choice], **stats})
