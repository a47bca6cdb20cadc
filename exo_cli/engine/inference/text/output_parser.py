"""Split streamed model output into content, reasoning and tool calls, and apply stop strings.

The parsers work on text, not tokens. Their output does not depend on how the stream is chunked.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from exo_cli.engine.core.chunks import SampledTokenLogprob
from exo_cli.engine.core.models.tool_syntax import TO_FUNCTIONS
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineError, TextDelta
from exo_cli.engine.inference.text.structured_output import Choice, Constraint
from exo_cli.engine.inference.text.tool_formats import TOOL_FORMATS, get_harmony_recipient
from exo_cli.engine.inference.text.tool_grammar import ConstrainedCalls, needs_tool_grammar, requires_tool_grammar
from exo_cli.engine.inference.text.tool_parser import ToolCallFormat, ToolCallParser
from exo_cli.engine.inference.text.tool_prompt import select_tool_format
from exo_cli.engine.inference.text.tool_stream import CallStreamer


class StopFilter:
    """Truncates a text stream at the first stop string, buffering partial matches.

    The match that ends first wins, and the longest breaks a tie. Stop strings must not be empty.
    """

    def __init__(self, stops: Sequence[str]) -> None:
        self._stops = tuple(stops)
        self._max_stop_length = max(map(len, stops), default=0)
        self._first_characters = frozenset(stop[:1] for stop in stops)
        self._buffer = ""
        self.stopped = False
        self.matched_stop = self.remainder = ""
        """The stop string that matched and the text after it."""

    @property
    def buffered_characters(self) -> int:
        return len(self._buffer)

    def feed(self, text: str) -> str:
        """Return the text that is safe to emit. A match sets `stopped` and suppresses all later text."""
        if self.stopped or not self._stops:
            return "" if self.stopped else text
        if not self._buffer and self._first_characters.isdisjoint(text):
            return text  # Most tokens cannot start a match.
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
    "<think:opensource>": ReasoningMarkers("<think:opensource>", "</think:opensource>"),
}
"""Keyed by a token unique to each format. mlx-lm exposes these markers only through its tokenizers."""
_MARKERS_BY_TEMPLATE_TEXT = {
    "[THINK]": ReasoningMarkers("[THINK]", "[/THINK]"),
    "<seed:think>": ReasoningMarkers("<seed:think>", "</seed:think>"),
    "<mm:think>": ReasoningMarkers("<mm:think>", "</mm:think>", ignored=("</mm:think>",)),
    "<ifm|think>": ReasoningMarkers("<ifm|think>", "</ifm|think>"),
    "<|inner_prefix|>": ReasoningMarkers("<|inner_prefix|>", "<|inner_suffix|>"),
    "<|START_THINKING|>": ReasoningMarkers(
        "<|START_THINKING|>",
        "<|END_THINKING|>",
        ignored=("<|START_RESPONSE|>", "<|END_RESPONSE|>", "<|START_TEXT|>", "<|END_TEXT|>"),
    ),
    "[BEGIN FINAL RESPONSE]": ReasoningMarkers(
        "Here are my reasoning steps:",
        "[BEGIN FINAL RESPONSE]",
        ignored=("[BEGIN FINAL RESPONSE]", "[END FINAL RESPONSE]"),
    ),
    "<|begin|>assistant<|think|>": ReasoningMarkers(
        "<|think|>", "<|end|>", ignored=("<|begin|>assistant", "<|content|>", "<|end|>")
    ),
    "<|content_thinking|>": ReasoningMarkers(
        "<|content_thinking|>", "<|end_message|>", ignored=("<|message_model|>", "<|content_text|>", "<|end_message|>")
    ),
    " to=self<|message|>": ReasoningMarkers(
        " to=self<|message|>",
        "<|eom|>",
        ignored=("<|start|>assistant", " to=user<|message|>", " to=commentary<|message|>", "<|eom|>"),
    ),
}
"""These take precedence, because a vocabulary can contain markers that the model does not use."""


def detect_reasoning_markers(has_token: Callable[[str], bool], template: str) -> ReasoningMarkers | None:
    """Detect reasoning markers from the vocabulary or chat template. Return None for non-reasoning models."""
    detected = next((markers for text, markers in _MARKERS_BY_TEMPLATE_TEXT.items() if text in template), None)
    detected = detected or next((markers for token, markers in _MARKERS_BY_TOKEN.items() if has_token(token)), None)
    return detected or (ReasoningMarkers() if ReasoningMarkers().end in template else None)


ParsedOutput = TextDelta | ToolCall
ParserState = Literal["text", "reasoning", "call"]


class OutputParser:
    """Incremental parser for one response. Input is ignored once `is_finished` is set.

    Whitespace after a marker is dropped. Stop strings apply only to content. A truncated or malformed tool call is
    emitted as content, unless part of it has been streamed.
    """

    def __init__(
        self,
        stops: Sequence[str],
        reasoning_markers: ReasoningMarkers | None = None,
        tool_parser: ToolCallParser | None = None,
        *,
        initial_state: ParserState = "text",
        parallel_tool_calls: bool = True,
        json_schema: str | None = None,
        streams_calls: bool = False,
    ) -> None:
        """Start in `initial_state`, the section that the prompt left open."""
        self._streamer = CallStreamer(tool_parser) if tool_parser and streams_calls else None
        self.reasoning_tokens = 0
        self._reasoning_budget: int | None = None
        self._end_of_reasoning: Choice | None = None
        self._is_over_budget = False
        self._reasoning_markers, self._tool_parser = reasoning_markers, tool_parser
        self._parallel_tool_calls = parallel_tool_calls
        self._stop_filter = StopFilter(stops)
        self.is_finished = False
        self._state: ParserState = initial_state
        self._call_text = tool_parser.call_prefix if tool_parser and initial_state == "call" else ""
        self._is_after_marker = initial_state == "reasoning"
        self._has_content = False
        self._json_schema = json_schema
        self._constrains_calls = tool_parser is not None and tool_parser.is_constrained
        self._content_constraint: Constraint | None = json_schema
        if tool_parser and json_schema is not None:
            self._content_constraint = Choice(tool_parser.start_markers, json_schema)
        self._constrained_calls: ConstrainedCalls | None = None
        if initial_state == "call" and self._constrains_calls:
            self._start_constrained_calls().feed("")
        self._marker_filter = self._create_marker_filter()

    def limit_reasoning(self, tokens: int, end_marker: str) -> None:
        """Force the model to emit `end_marker` once it has reasoned for `tokens` tokens."""
        self._reasoning_budget, self._end_of_reasoning, self._is_over_budget = tokens, Choice((end_marker,)), not tokens

    @property
    def uses_grammar(self) -> bool:
        """Whether any part of the response may have a `constraint`."""
        return self._constrains_calls or self._json_schema is not None or self._end_of_reasoning is not None

    @property
    def constraint(self) -> Constraint | None:
        """The constraint on the output. Whenever this becomes another object, the engine starts a new grammar."""
        if self._is_over_budget and self._is_reasoning:
            return self._end_of_reasoning
        return self._constrained_calls.constraint if self._constrained_calls else self._content_constraint

    @property
    def buffered_characters(self) -> int:
        """Number of characters received but not yet emitted."""
        return (
            self._marker_filter.buffered_characters
            + self._stop_filter.buffered_characters
            + len(self._call_text)
            + (len(self._constrained_calls.partial_call) if self._constrained_calls else 0)
        )

    @property
    def stopped_by(self) -> str | None:
        """The stop string that matched, if any."""
        return self._stop_filter.matched_stop or None

    @property
    def _is_reasoning(self) -> bool:
        return self._state == "reasoning"

    def feed(self, text: str, tokens: int = 0) -> Iterator[ParsedOutput]:
        """Consume the text of the next `tokens` tokens."""
        if self._is_reasoning:
            self.reasoning_tokens += tokens
            if text and self._reasoning_budget is not None:  # A token without text is part of a character.
                self._is_over_budget = self.reasoning_tokens >= self._reasoning_budget
        yield from self._parse(text)
        if self._streamer and self._state == "call" and not self.is_finished:
            open_call = self._constrained_calls.open_arguments if self._constrained_calls else (self._call_text, None)
            if open_call:
                yield from self._limit_calls(self._streamer.update(*open_call))

    def _parse(self, text: str) -> Iterator[ParsedOutput]:
        while not self.is_finished:
            if self._constrained_calls:
                if tool_calls := self._constrained_calls.feed(text):
                    yield from self._emit_calls(tool_calls)
                self.is_finished |= self._constrained_calls.is_finished
                return
            yield from self._on_text(self._marker_filter.feed(text))
            if not self._marker_filter.stopped:
                return
            marker, text = self._marker_filter.matched_stop, self._marker_filter.remainder
            # Markers inside JSON strings are data.
            is_data = self._json_schema is not None and self._has_content
            yield from self._on_text(marker) if is_data else self._on_marker(marker)
            self._marker_filter = self._create_marker_filter()

    def feed_token(self, text: str) -> list[ParsedOutput]:
        """Consume one token's text and count the token on the last delta."""
        return annotate_last_delta(list(self.feed(text, 1)), tokens=1)

    def close(self, *, is_complete: bool) -> Iterator[ParsedOutput]:
        """Flush buffered text. `is_complete` is false if generation was truncated."""
        if self.is_finished:
            return
        yield from self._on_text(self._marker_filter.flush())
        if self._constrained_calls:
            yield from self._abandon_call(self._constrained_calls.partial_call)
        elif self._state == "call":
            yield from self._finish_tool_call(is_complete=is_complete)
        yield from self._flush_stop_filter()

    def _create_marker_filter(self) -> StopFilter:
        markers = set[str]()
        if self._reasoning_markers and self._state != "call":
            markers.add(self._reasoning_markers.start if self._state == "text" else self._reasoning_markers.end)
            markers.update(self._reasoning_markers.ignored)
        # Reasoning that merely mentions the start marker must not force a call.
        if self._tool_parser and not (self._constrains_calls and self._state == "reasoning"):
            markers.update([self._tool_parser.end] if self._state == "call" else self._tool_parser.start_markers)
        return StopFilter(sorted(markers - {""}))

    def _start_constrained_calls(self, tool: Tool | None = None) -> ConstrainedCalls:
        assert self._tool_parser is not None, "the call state requires a tool parser"
        self._call_text, self._constrained_calls = "", ConstrainedCalls(self._tool_parser, tool)
        return self._constrained_calls

    def _on_marker(self, marker: str) -> Iterator[ParsedOutput]:
        if self._state == "call":
            self._call_text += marker
            if self._tool_parser and marker == self._tool_parser.end:
                yield from self._finish_tool_call(is_complete=True)
            return
        yield from self._flush_stop_filter()
        self._is_after_marker = True
        if self._tool_parser and marker in self._tool_parser.start_markers:
            self._state, self._call_text = "call", marker
            if self._constrains_calls:
                self._start_constrained_calls()
        elif self._reasoning_markers and marker in self._reasoning_markers.ignored:
            self._state = "text"
        else:
            self._state = "reasoning" if self._state == "text" else "text"

    def _on_text(self, text: str) -> Iterator[ParsedOutput]:
        """Route marker-free text to the current tool call, reasoning or content."""
        if self._state == "call":
            self._call_text += text
            return
        if self._is_after_marker:
            text = text.lstrip()
            self._is_after_marker = not text
        if not text:
            return
        if self._state == "reasoning":
            yield TextDelta(text, 0, "reasoning")
        elif self._tool_parser and not self._tool_parser.start and not self._has_content:
            text = text.lstrip("\n")
            if text.startswith("{"):
                self._state, self._call_text = "call", text
            elif text:
                yield from self._emit_content(text)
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
        text, self._call_text, self._state = self._call_text, "", "text"
        assert self._tool_parser is not None, "the call state requires a tool parser"
        tool_calls = self._tool_parser.parse(text) if is_complete else []
        self._is_after_marker = bool(tool_calls)
        yield from self._emit_calls(tool_calls) if tool_calls else self._abandon_call(text)

    def _emit_calls(self, tool_calls: Sequence[ToolCall]) -> Iterator[ParsedOutput]:
        return self._limit_calls(self._streamer.finish(tool_calls) if self._streamer else tool_calls)

    def _limit_calls(self, outputs: Iterable[ParsedOutput]) -> Iterator[ParsedOutput]:
        """Finish after the first complete call, unless parallel calls are allowed."""
        for output in outputs:
            yield output
            if isinstance(output, ToolCall) and output.arguments and not self._parallel_tool_calls:
                self.is_finished = True
                return

    def _abandon_call(self, text: str) -> Iterator[ParsedOutput]:
        if not (self._streamer and self._streamer.has_started):
            yield from self._emit_content(text)
        if self._streamer:
            self._streamer.finish([])


def annotate_last_delta(
    outputs: Sequence[ParsedOutput], *, tokens: int = 0, logprobs: tuple[SampledTokenLogprob, ...] = ()
) -> list[ParsedOutput]:
    """Attach a token count and logprobs to the final text delta, appending an empty delta if needed."""
    if outputs and isinstance(last := outputs[-1], TextDelta):
        # This runs for every token, and `dataclasses.replace` is much slower than the constructor.
        return [*outputs[:-1], TextDelta(last.text, last.tokens + tokens, last.kind, logprobs, last.prompt_usage)]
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
        **options: Any,
    ) -> None:
        """Continue the partial `header` that ends the prompt. None means that content comes next."""
        super().__init__(stops, None, tool_parser, **options)
        self._header, self._content_constraint = header, None

    @property
    def buffered_characters(self) -> int:
        """Number of characters not yet emitted, including a partial header."""
        return super().buffered_characters + len(self._header or "")

    @property
    def _is_reasoning(self) -> bool:
        return self._header is None and self._state == "reasoning"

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
        self._header, self._is_after_marker = None, True
        if self._tool_parser and TO_FUNCTIONS in header:
            self._state, self._call_text = "call", header
            if self._constrains_calls and (tool := self._tool_parser.tools.get(get_harmony_recipient(header))):
                self._start_constrained_calls(tool)
        elif "<|channel|>analysis" in header:
            self._state = "reasoning"
        else:
            self._state, self._content_constraint = "text", self._json_schema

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
    get_tool_format: Callable[[], ToolCallFormat],
    *,
    supports_grammar: bool = True,
) -> tuple[str, OutputParser]:
    """Return a suffix to append to the prompt and the parser for the response.

    The suffix starts the response in order to force a tool call or skip reasoning.

    Raises:
        EngineError: The requested tools cannot be used.
    """
    tool_parser = _create_tool_parser(task_id, params, get_tool_format, supports_grammar)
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
    markers = None if params.json_schema is not None else reasoning_markers
    return prompt_suffix, OutputParser(
        params.stop, markers, tool_parser, initial_state=initial_state, **_get_parser_options(params)
    )


def _get_parser_options(params: ChatParams) -> dict[str, Any]:
    return {
        "parallel_tool_calls": params.several_calls,
        "json_schema": params.json_schema,
        "streams_calls": bool(params.stream_calls),
    }


def _create_tool_parser(
    task_id: str, params: ChatParams, get_tool_format: Callable[[], ToolCallFormat], supports_grammar: bool
) -> ToolCallParser | None:
    if params.must_call and not params.enabled_tools:
        raise EngineError(f"tool_choice {params.tool_choice!a} does not match any tool", "bad_request")
    if not params.enabled_tools:
        return None
    if requires_tool_grammar(params) and not supports_grammar:
        raise EngineError("this model's tokenizer does not support strict tools or JSON schemas", "bad_request")
    tool_format = select_tool_format(params, get_tool_format())
    is_constrained = supports_grammar and needs_tool_grammar(params, tool_format)
    n_calls = sum(len(message.calls) for message in params.messages)
    return ToolCallParser(
        task_id, tool_format, params.enabled_tools, is_constrained=is_constrained, n_earlier_calls=n_calls
    )


def _create_harmony_parser(
    params: ChatParams, prompt_end: str, tool_parser: ToolCallParser | None
) -> tuple[str, OutputParser]:
    is_in_content = prompt_end.rstrip().endswith(HARMONY_MARKERS.content_start)
    content_start = "" if is_in_content else HARMONY_MARKERS.content_start
    has_native_tools = tool_parser is not None and tool_parser.format is TOOL_FORMATS["harmony"]
    options = _get_parser_options(params)
    if tool_parser is not None and params.must_call:
        prompt_suffix = ("" if has_native_tools else content_start) + tool_parser.call_prefix
        return prompt_suffix, OutputParser(params.stop, None, tool_parser, initial_state="call", **options)
    has_schema = params.json_schema is not None
    if (has_schema and is_in_content) or (not has_native_tools and (has_schema or tool_parser is not None)):
        return content_start, OutputParser(params.stop, None, tool_parser, **options)
    if not is_in_content and resolve_enable_thinking(params) is not False:
        return "", HarmonyParser(params.stop, tool_parser, **options)
    if has_native_tools and not is_in_content:
        # Skip reasoning, but let the model choose between the channels for calls and content.
        prompt_suffix = f"{HARMONY_MARKERS.start}{HARMONY_MARKERS.end}<|start|>assistant<|channel|>"
        return prompt_suffix, HarmonyParser(params.stop, tool_parser, header="<|channel|>", **options)
    return content_start, HarmonyParser(params.stop, tool_parser, header=None, **options)
