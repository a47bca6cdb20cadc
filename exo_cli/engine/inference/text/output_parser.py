"""Split streamed model output into content, reasoning and tool calls, and apply stop strings.

The parsers work on text, not tokens. Their output does not depend on how the stream is chunked.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from exo_cli.engine.core.chunks import SampledTokenLogprob
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import EngineError, TextDelta
from exo_cli.engine.inference.text.tool_parser import TO_FUNCTIONS, ToolCallFormat, ToolCallParser


class StopFilter:
    """Truncates a text stream at the first stop string, buffering partial matches.

    The match that ends first wins, and the longest breaks a tie. Stop strings must not be empty.
    """

    def __init__(self, stops: Sequence[str]) -> None:
        self._stops = tuple(stops)
        self._max_stop_length = max(map(len, stops), default=0)
        self._buffer = ""
        self.stopped = False
        self.matched_stop = self.remainder = ""
        """The stop string that matched and the text after it."""

    @property
    def buffered_characters(self) -> int:
        """Length of the buffered partial match."""
        return len(self._buffer)

    def feed(self, text: str) -> str:
        """Return the text that is safe to emit. A match sets `stopped` and suppresses all later text."""
        if self.stopped or not self._stops:
            return "" if self.stopped else text
        pending = self._buffer + text
        matches = [(index + len(stop), index) for stop in self._stops if (index := pending.find(stop)) >= 0]
        if matches:
            end, start = min(matches)
            self.stopped, self._buffer = True, ""
            self.matched_stop, self.remainder = pending[start:end], pending[end:]
            return pending[:start]
        buffered = self._partial_match_length(pending)
        self._buffer = pending[len(pending) - buffered :]
        return pending[: len(pending) - buffered]

    def flush(self) -> str:
        """Return and clear the buffer when the stream ends without a match."""
        text, self._buffer = self._buffer, ""
        return text

    def _partial_match_length(self, text: str) -> int:
        """Return the length of the longest suffix of `text` that is a prefix of a stop string."""
        for length in range(min(self._max_stop_length - 1, len(text)), 0, -1):
            tail = text[len(text) - length :]
            if any(stop.startswith(tail) for stop in self._stops):
                return length
        return 0


@dataclass(frozen=True, slots=True)
class ReasoningMarkers:
    """Delimiters of a model's reasoning. `ignored` markers wrap the content, and `content_start` opens it."""

    start: str = "<think>"
    end: str = "</think>"
    content_start: str = ""
    ignored: tuple[str, ...] = ()


HARMONY_MARKERS = ReasoningMarkers("<|channel|>analysis<|message|>", "<|end|>", "<|channel|>final<|message|>")
"""The Harmony format of gpt-oss, in which each message names its channel."""
_KIMI3_MARKERS = ReasoningMarkers(
    "<|open|>think<|sep|>",
    "<|close|>think<|sep|>",
    "<|open|>response<|sep|>",
    ("<|open|>response<|sep|>", "<|close|>response<|sep|>", "<|close|>message<|sep|>"),
)
_MARKERS_BY_TOKEN = {
    "<|channel|>": HARMONY_MARKERS,
    "<think>": ReasoningMarkers(),
    "<longcat_think>": ReasoningMarkers("<longcat_think>", "</longcat_think>"),
    "\u25c1think\u25b7": ReasoningMarkers("\u25c1think\u25b7", "\u25c1/think\u25b7"),
    "<|think:start|>": ReasoningMarkers("<|think:start|>", "<|think:end|>"),
    "<|channel>": ReasoningMarkers("<|channel>thought", "<channel|>"),
    "<|end_of_msg|>": _KIMI3_MARKERS,
}
"""Keyed by a token unique to each format. mlx-lm exposes these markers only through its tokenizers."""


def detect_reasoning_markers(has_token: Callable[[str], bool], template: str) -> ReasoningMarkers | None:
    """Detect reasoning markers from the vocabulary or chat template. Return None for non-reasoning models."""
    detected = next((markers for token, markers in _MARKERS_BY_TOKEN.items() if has_token(token)), None)
    return detected or (ReasoningMarkers() if ReasoningMarkers().end in template else None)


ParsedOutput = TextDelta | ToolCall
ParserState = Literal["text", "reasoning", "call"]


class OutputParser:
    """Incremental parser for one response. Input is ignored once `is_finished` is set.

    Whitespace after a marker is dropped. Stop strings apply only to content. A truncated or malformed tool call is
    emitted as content.
    """

    def __init__(
        self,
        stops: Sequence[str],
        reasoning_markers: ReasoningMarkers | None = None,
        tool_parser: ToolCallParser | None = None,
        *,
        initial_state: ParserState = "text",
        parallel_tool_calls: bool = True,
    ) -> None:
        """Start in `initial_state`, the section that the prompt left open."""
        self._reasoning_markers, self._tool_parser, self._parallel_tool_calls = (
            reasoning_markers,
            tool_parser,
            parallel_tool_calls,
        )
        self._stop_filter = StopFilter(stops)
        self.is_finished = False
        self._state: ParserState = initial_state
        self._call_parts = [tool_parser.call_prefix] if tool_parser and initial_state == "call" else []
        self._is_after_marker = initial_state == "reasoning"
        self._has_content = False
        self._marker_filter = self._create_marker_filter()

    @property
    def buffered_characters(self) -> int:
        """Number of characters received but not yet emitted."""
        return (
            self._marker_filter.buffered_characters
            + self._stop_filter.buffered_characters
            + sum(map(len, self._call_parts))
        )

    @property
    def stopped_by(self) -> str | None:
        """The stop string that matched, if any."""
        return self._stop_filter.matched_stop or None

    def feed(self, text: str) -> Iterator[ParsedOutput]:
        """Consume `text` and yield the outputs it completes."""
        while not self.is_finished:
            yield from self._on_text(self._marker_filter.feed(text))
            if not self._marker_filter.stopped:
                return
            marker, text = self._marker_filter.matched_stop, self._marker_filter.remainder
            yield from self._on_marker(marker)
            self._marker_filter = self._create_marker_filter()

    def feed_token(self, text: str) -> list[ParsedOutput]:
        """Consume one token's text and count the token on the last delta."""
        return annotate_last_delta(list(self.feed(text)), tokens=1)

    def close(self, *, is_complete: bool) -> Iterator[ParsedOutput]:
        """Flush buffered text. `is_complete` is false if generation was truncated."""
        if self.is_finished:
            return
        yield from self._on_text(self._marker_filter.flush())
        if self._state == "call":
            yield from self._finish_tool_call(is_complete=is_complete)
        yield from self._flush_stop_filter()

    def _create_marker_filter(self) -> StopFilter:
        markers = set[str]()
        if self._reasoning_markers and self._state != "call":
            markers.add(self._reasoning_markers.start if self._state == "text" else self._reasoning_markers.end)
            markers.update(self._reasoning_markers.ignored)
        if self._tool_parser:
            markers.add(self._tool_parser.end if self._state == "call" else self._tool_parser.start)
        return StopFilter(sorted(markers - {""}))

    def _on_marker(self, marker: str) -> Iterator[ParsedOutput]:
        """Apply the state transition for `marker`."""
        if self._state == "call":
            self._call_parts.append(marker)
            if self._tool_parser and marker == self._tool_parser.end:
                yield from self._finish_tool_call(is_complete=True)
            return
        yield from self._flush_stop_filter()
        self._is_after_marker = True
        if self._tool_parser and marker == self._tool_parser.start:
            self._state, self._call_parts = "call", [marker]
        elif self._reasoning_markers and marker in self._reasoning_markers.ignored:
            self._state = "text"
        else:
            self._state = "reasoning" if self._state == "text" else "text"

    def _on_text(self, text: str) -> Iterator[ParsedOutput]:
        """Route marker-free text to the current tool call, reasoning or content."""
        if self._state == "call":
            self._call_parts.append(text)
            return
        if self._is_after_marker:
            text = text.lstrip()
            self._is_after_marker = not text
        if not text:
            return
        if self._state == "reasoning":
            yield TextDelta(text, 0, "reasoning")
        elif (
            self._tool_parser
            and not self._tool_parser.start
            and not self._has_content
            and text.startswith(self._tool_parser.call_prefix)
        ):
            self._state, self._call_parts = "call", [text]
        else:
            yield from self._emit_content(text)

    def _emit_content(self, text: str) -> Iterator[ParsedOutput]:
        self._has_content = True
        if content := self._stop_filter.feed(text):
            yield TextDelta(content, 0)
        self.is_finished = self._stop_filter.stopped

    def _flush_stop_filter(self) -> Iterator[ParsedOutput]:
        """Emit buffered content, since a stop string cannot span reasoning or a tool call."""
        if buffered := self._stop_filter.flush():
            yield TextDelta(buffered, 0)

    def _finish_tool_call(self, *, is_complete: bool) -> Iterator[ParsedOutput]:
        text, self._call_parts, self._state = "".join(self._call_parts), [], "text"
        assert self._tool_parser is not None, "the call state requires a tool parser"
        tool_calls = self._tool_parser.parse(text) if is_complete else []
        self._is_after_marker = bool(tool_calls)
        if not tool_calls:
            yield from self._emit_content(text)
        elif self._parallel_tool_calls:
            yield from tool_calls
        else:
            yield tool_calls[0]
            self.is_finished = True


def annotate_last_delta(
    outputs: Sequence[ParsedOutput], *, tokens: int = 0, logprobs: tuple[SampledTokenLogprob, ...] = ()
) -> list[ParsedOutput]:
    """Attach a token count and logprobs to the final text delta, appending an empty delta if needed."""
    if outputs and isinstance(last := outputs[-1], TextDelta):
        return [*outputs[:-1], replace(last, tokens=last.tokens + tokens, logprobs=logprobs)]
    return [*outputs, TextDelta("", tokens, logprobs=logprobs)]


_MESSAGE = "<|message|>"
_HARMONY_TOKENS = ("<|start|>", "<|channel|>", _MESSAGE, "<|end|>", "<|call|>", "<|return|>")
_RECIPIENT = "to="


class HarmonyParser(OutputParser):
    """Parser for the Harmony format of gpt-oss, in which each message has a channel header.

        <|channel|>analysis<|message|>reasoning<|end|><|start|>assistant<|channel|>final<|message|>content

    A message to `functions.NAME` is a tool call, and any channel other than analysis is content. A header is emitted
    only if it turns out to be plain text or a truncated tool call.
    """

    def __init__(
        self,
        stops: Sequence[str],
        tool_parser: ToolCallParser | None,
        *,
        header: str | None = "",
        parallel_tool_calls: bool = True,
    ) -> None:
        """Continue the partial `header` that ends the prompt. None means that content comes next."""
        super().__init__(stops, None, tool_parser, parallel_tool_calls=parallel_tool_calls)
        self._header = header

    @property
    def buffered_characters(self) -> int:
        """Number of characters not yet emitted, including a partial header."""
        return super().buffered_characters + len(self._header or "")

    def close(self, *, is_complete: bool) -> Iterator[ParsedOutput]:
        """Flush buffered text, including a partial header that is plain text or a truncated tool call."""
        yield from super().close(is_complete=is_complete)
        if self._header and not self.is_finished and (self._header[0] != "<" or TO_FUNCTIONS in self._header):
            text, self._header = self._header, None
            yield from self._emit_content(text)
            yield from self._flush_stop_filter()

    def _create_marker_filter(self) -> StopFilter:
        return StopFilter(_HARMONY_TOKENS)

    def _on_marker(self, marker: str) -> Iterator[ParsedOutput]:
        if self._header is not None:
            if marker == _MESSAGE:
                self._start_message(self._header + marker)
            else:
                self._header += marker
        elif marker != _MESSAGE:
            if self._state == "call":
                yield from self._finish_tool_call(is_complete=True)
            yield from self._flush_stop_filter()
            self._header = marker

    def _start_message(self, header: str) -> None:
        """Select the parser state from a complete header."""
        self._header, self._is_after_marker = None, True
        if self._tool_parser and TO_FUNCTIONS in header:
            self._state, self._call_parts = "call", [header]
        else:
            self._state = "reasoning" if "<|channel|>analysis" in header else "text"

    def _on_text(self, text: str) -> Iterator[ParsedOutput]:
        if self._header is None:
            yield from super()._on_text(text)
            return
        self._header += text
        stripped = self._header.lstrip()
        if stripped and stripped[0] != "<" and not stripped.startswith(_RECIPIENT[: len(stripped)]):
            # The model is not using the Harmony format.
            text, self._header, self._is_after_marker = self._header, None, True
            yield from super()._on_text(text)


MAX_MARKER_CHARACTERS = 64
"""Maximum length of a marker at the end of a prompt, including trailing whitespace."""


def resolve_enable_thinking(params: ChatParams) -> bool | None:
    """Return the chat template's `enable_thinking` value; None keeps the model's default."""
    return False if params.json_schema is not None else params.think


def create_output_parser(
    task_id: str,
    params: ChatParams,
    prompt_end: str,
    reasoning_markers: ReasoningMarkers | None,
    get_tool_format: Callable[[], ToolCallFormat | None],
) -> tuple[str, OutputParser]:
    """Return a suffix to append to the prompt and the parser for the response.

    The suffix starts the response in order to force a tool call or skip reasoning.

    Raises:
        EngineError: The requested tools cannot be used.
    """
    tool_parser = _create_tool_parser(task_id, params, get_tool_format)
    if reasoning_markers == HARMONY_MARKERS:
        return _create_harmony_parser(params, prompt_end, tool_parser)
    initial_state: ParserState = "text"
    prompt_suffix = ""
    if reasoning_markers:
        # Check only the end of the prompt, because messages may quote the marker.
        if prompt_end.rstrip().endswith(reasoning_markers.start):
            initial_state = "reasoning"
        if initial_state == "reasoning" and (params.must_call or resolve_enable_thinking(params) is False):
            initial_state, prompt_suffix = "text", f"\n{reasoning_markers.end}\n\n{reasoning_markers.content_start}"
    if tool_parser is not None and params.must_call:
        initial_state, prompt_suffix = "call", prompt_suffix + tool_parser.call_prefix
    # Markers inside JSON strings are data.
    markers = None if params.json_schema is not None else reasoning_markers
    return prompt_suffix, OutputParser(
        params.stop, markers, tool_parser, initial_state=initial_state, parallel_tool_calls=params.several_calls
    )


def _create_tool_parser(
    task_id: str, params: ChatParams, get_tool_format: Callable[[], ToolCallFormat | None]
) -> ToolCallParser | None:
    if params.must_call and not params.enabled_tools:
        raise EngineError(f"tool_choice {params.tool_choice!a} does not match any tool", "bad_request")
    if not params.enabled_tools:
        return None
    if params.json_schema is not None:
        raise EngineError("tools cannot be combined with a JSON schema", "bad_request")
    if (tool_format := get_tool_format()) is None:
        raise EngineError("this model's chat template does not support tools", "bad_request")
    return ToolCallParser(task_id, tool_format, params.enabled_tools)


def _create_harmony_parser(
    params: ChatParams, prompt_end: str, tool_parser: ToolCallParser | None
) -> tuple[str, OutputParser]:
    parallel_tool_calls = params.several_calls
    if tool_parser is not None and params.must_call:
        return tool_parser.call_prefix, HarmonyParser(
            params.stop, tool_parser, header=tool_parser.call_prefix, parallel_tool_calls=parallel_tool_calls
        )
    if prompt_end.rstrip().endswith(HARMONY_MARKERS.content_start):
        prompt_suffix = ""
    elif resolve_enable_thinking(params) is False:
        prompt_suffix = HARMONY_MARKERS.content_start
    else:
        return "", HarmonyParser(params.stop, tool_parser, parallel_tool_calls=parallel_tool_calls)
    if params.json_schema is not None:
        return prompt_suffix, OutputParser(params.stop)
    return prompt_suffix, HarmonyParser(params.stop, tool_parser, header=None, parallel_tool_calls=parallel_tool_calls)
