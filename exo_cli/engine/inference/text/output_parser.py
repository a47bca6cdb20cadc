"""Split streamed model output into content, reasoning and tool calls, and apply stop strings.

The parsers work on text, not tokens. Their output does not depend on how the stream is chunked. A marker counts only
where the model's format allows it, and is text everywhere else.
"""

import re
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from exo_cli.engine.core.chunks import CallIssue, SampledTokenLogprob
from exo_cli.engine.core.models.tool_syntax import TO_FUNCTIONS
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineError, TextDelta
from exo_cli.engine.inference.text.call_templates import Partial
from exo_cli.engine.inference.text.markers import MarkerFinder, QuoteTracker
from exo_cli.engine.inference.text.structured_output import Choice, Constraint
from exo_cli.engine.inference.text.tool_formats import TOOL_FORMATS, get_harmony_recipient
from exo_cli.engine.inference.text.tool_grammar import GuidedCalls, requires_tool_grammar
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
        self.matched_stop = ""

    @property
    def buffered_characters(self) -> int:
        return len(self._buffer)

    def feed(self, text: str) -> str:
        """Return the text that is safe to emit. A match sets `stopped` and suppresses all later text."""
        if self.stopped:
            return ""
        if not self._stops:
            return text
        if not self._buffer and self._first_characters.isdisjoint(text):
            return text  # Most tokens cannot start a match.
        pending = self._buffer + text
        matches = []
        for stop in self._stops:
            start = pending.find(stop)
            if start >= 0:
                matches.append((start + len(stop), start))
        if matches:
            end, start = min(matches)  # The earliest end wins, then the longest match.
            self.stopped = True
            self._buffer = ""
            self.matched_stop = pending[start:end]
            return pending[:start]
        n_held_back = self._partial_match_length(pending)
        self._buffer = pending[len(pending) - n_held_back :]
        return pending[: len(pending) - n_held_back]

    def flush(self) -> str:
        """Return and clear the buffer when the stream ends without a match."""
        text = self._buffer
        self._buffer = ""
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
    """Delimiters of a model's reasoning, which can only begin a message.

    Attributes:
        content_start: What a prompt ends with to skip the reasoning.
        openers, closers: The markers that may precede and follow the content.
        message_start: The marker that begins another message of the same response, after `end` or a closer.
    """

    start: str = "<think>"
    end: str = "</think>"
    content_start: str = ""
    openers: tuple[str, ...] = ()
    closers: tuple[str, ...] = ()
    message_start: str = ""

    @property
    def wrappers(self) -> tuple[str, ...]:
        """The markers that are dropped before the content."""
        return tuple(filter(None, (*self.openers, *self.closers, self.message_start)))


HARMONY_MARKERS = ReasoningMarkers("<|channel|>analysis<|message|>", "<|end|>", "<|channel|>final<|message|>")
"""The Harmony format of gpt-oss, in which each message names its channel."""
_KIMI3_MARKERS = ReasoningMarkers(
    "<|open|>think<|sep|>",
    "<|close|>think<|sep|>",
    "<|open|>response<|sep|>",
    openers=("<|open|>response<|sep|>",),
    closers=("<|close|>response<|sep|>", "<|close|>message<|sep|>"),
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
    "<mm:think>": ReasoningMarkers("<mm:think>", "</mm:think>", openers=("</mm:think>",)),
    "<ifm|think>": ReasoningMarkers("<ifm|think>", "</ifm|think>"),
    "<|inner_prefix|>": ReasoningMarkers("<|inner_prefix|>", "<|inner_suffix|>"),
    "<|START_THINKING|>": ReasoningMarkers(
        "<|START_THINKING|>",
        "<|END_THINKING|>",
        openers=("<|START_RESPONSE|>", "<|START_TEXT|>"),
        closers=("<|END_RESPONSE|>", "<|END_TEXT|>"),
    ),
    "[BEGIN FINAL RESPONSE]": ReasoningMarkers(
        "Here are my reasoning steps:",
        "[BEGIN FINAL RESPONSE]",
        openers=("[BEGIN FINAL RESPONSE]",),
        closers=("[END FINAL RESPONSE]",),
    ),
    "<|begin|>assistant<|think|>": ReasoningMarkers(
        "<|think|>", "<|end|>", openers=("<|content|>",), closers=("<|end|>",), message_start="<|begin|>assistant"
    ),
    "<|content_thinking|>": ReasoningMarkers(
        "<|content_thinking|>",
        "<|end_message|>",
        openers=("<|content_text|>",),
        closers=("<|end_message|>",),
        message_start="<|message_model|>",
    ),
    " to=self<|message|>": ReasoningMarkers(
        " to=self<|message|>",
        "<|eom|>",
        openers=(" to=user<|message|>", " to=commentary<|message|>"),
        closers=("<|eom|>",),
        message_start="<|start|>assistant",
    ),
}
"""These take precedence, because a vocabulary can contain markers that the model does not use."""


def detect_reasoning_markers(has_token: Callable[[str], bool], template: str) -> ReasoningMarkers | None:
    """Detect reasoning markers from the vocabulary or chat template. Return None for non-reasoning models."""
    for text, markers in _MARKERS_BY_TEMPLATE_TEXT.items():
        if text in template:
            return markers
    for token, markers in _MARKERS_BY_TOKEN.items():
        if has_token(token):
            return markers
    default = ReasoningMarkers()
    return default if default.end in template else None


ParsedOutput = TextDelta | ToolCall
ParserState = Literal["text", "reasoning", "call"]

_Step = Generator[ParsedOutput, None, bool]
"""Yields output, and returns False if the parser needs more text."""
_MarkerStep = Generator[ParsedOutput, None, bool | Partial]
"""Yields output. Returns True if it consumed the text, False if that is plain text, or `Partial.MATCH` to wait."""
_BLANK_LINES = re.compile(r"(?:[ \t]*\r?\n)*")
_MAX_CHARACTERS_TO_QUOTE = 4
"""How much may lie between a quoted end of reasoning and the closing quote, as in the pattern `"</think>\\s*"`."""


class OutputParser:
    """Incremental parser for one response. Input is ignored once `is_finished` is set.

    A response consists of sections (content, reasoning or tool calls), which markers such as `<think>` delimit. Blank
    lines after a marker are dropped. Stop strings apply only to content. A truncated or malformed tool call is emitted
    as content, unless part of it has been streamed.

    Text that looks like a call but lacks its markers, or is inside reasoning or a quotation, is held back. It is a
    call only if the response ends with it, without closing the reasoning or the quotation.
    """

    def __init__(
        self,
        stops: Sequence[str],
        reasoning_markers: ReasoningMarkers | None = None,
        tool_parser: ToolCallParser | None = None,
        *,
        initial_state: ParserState = "text",
        has_reasoned: bool = False,
        prefill: str = "",
        parallel_tool_calls: bool = True,
        json_schema: str | None = None,
        streams_calls: bool = False,
    ) -> None:
        """Start in `initial_state`, the section that the prompt left open, which may already hold `prefill`."""
        self.reasoning_tokens = 0
        self._reasoning_budget: int | None = None
        self._end_of_reasoning: Choice | None = None
        self._is_over_budget = False
        self._explain_missing_reasoning: Callable[[], str | None] = lambda: None

        self._markers = reasoning_markers
        self._streamer = CallStreamer(tool_parser) if tool_parser and streams_calls else None
        self._tool_parser = tool_parser
        self._parallel_tool_calls = parallel_tool_calls
        self._stop_filter = StopFilter(stops)

        self.is_finished = False
        self._pending = ""  # Text that has arrived but is not parsed yet.
        self._call_text = ""  # The open tool call, unless `_guide` holds it.
        self._at_eof = False  # No more text will arrive.
        self._is_complete = False  # Generation has ended without being truncated.
        self._ends_after_calls = False  # Any further content ends the response instead of being emitted.
        self._may_reason = initial_state == "text" and not has_reasoned
        self._has_content = bool(prefill)

        self._json_schema = json_schema
        self._content_constraint: Constraint | None = json_schema
        if tool_parser and json_schema is not None:  # The response may be a tool call instead of the JSON value.
            self._content_constraint = Choice(tool_parser.start_markers, json_schema)
        self._finders = _create_marker_finders(reasoning_markers, tool_parser)
        self._guide: GuidedCalls | None = None  # Follows the open call if a grammar constrains it.

        self._enter_section(initial_state)
        # Unlike later sections, the first one may have begun in the prompt, and need not follow a marker.
        self._quotes.feed(prefill)
        self._is_at_section_start = not prefill and bool(reasoning_markers or tool_parser)
        self._is_after_marker = initial_state == "reasoning"
        if tool_parser and initial_state == "call":
            self._open_call(tool_parser.call_prefix)
            list(self._parse(""))  # Let the guide set the constraint for the first token.

    def limit_reasoning(self, tokens: int, end_marker: str) -> None:
        """Force the model to emit `end_marker` once it has reasoned for `tokens` tokens."""
        self._reasoning_budget = tokens
        self._end_of_reasoning = Choice((end_marker,))
        self._is_over_budget = not tokens

    def expect_reasoning(self, explain: Callable[[], str | None]) -> None:
        """Note that the request asked for reasoning. If none comes, `explain` supplies the `warning`."""
        self._explain_missing_reasoning = explain

    @property
    def warning(self) -> str | None:
        """What a finished response lacks that the request asked for."""
        return None if self.reasoning_tokens else self._explain_missing_reasoning()

    @property
    def constraint(self) -> Constraint | None:
        """The constraint on the output. Whenever this becomes another object, the engine starts a new grammar."""
        if self._is_over_budget and self._is_reasoning:
            return self._end_of_reasoning
        return self._guide.constraint if self._guide else self._content_constraint

    @property
    def step_text(self) -> str:
        """The text generated so far under the current grammar of a tool call, or "" if no call is constrained."""
        return self._guide.step_text if self._guide else ""

    def allows(self, text: str) -> bool:
        """Whether the current grammar of a tool call, if any, allows `text` next."""
        return self._guide is None or self._guide.allows(text)

    def drop_constraint(self) -> bool:
        """Continue the open call without its grammar. Return False if it has none, or the request requires one."""
        if self._guide is None or self._guide.constraint is None or self._calls.requires_grammar:
            return False
        self._guide.abandon()
        return True

    @property
    def call_issues(self) -> dict[CallIssue, int]:
        """The counts of the problems with this response's calls. The unary plus drops counts of zero."""
        return dict(+self._tool_parser.issues) if self._tool_parser else {}

    @property
    def buffered_characters(self) -> int:
        """Number of characters received but not yet emitted."""
        call = (self._guide.preview or "") if self._guide else self._call_text
        return len(self._pending) + self._stop_filter.buffered_characters + len(call)

    @property
    def stopped_by(self) -> str | None:
        """The stop string that matched, if any."""
        return self._stop_filter.matched_stop or None

    @property
    def _is_reasoning(self) -> bool:
        return self._state == "reasoning"

    @property
    def _calls(self) -> ToolCallParser:
        assert self._tool_parser is not None, "only a request with tools has calls"
        return self._tool_parser

    def feed(self, text: str, tokens: int = 0) -> Iterator[ParsedOutput]:
        """Parse the text of the next `tokens` tokens and yield its outputs, including part of a streamed call."""
        if self._is_reasoning:
            self.reasoning_tokens += tokens
            if text and self._reasoning_budget is not None:  # A token without text is part of a character.
                self._is_over_budget = self.reasoning_tokens >= self._reasoning_budget
        yield from self._parse(text)
        is_in_call = self._state == "call" and not self.is_finished
        if self._streamer and is_in_call:
            partial_call = self._guide.preview if self._guide else self._call_text
            if partial_call:
                yield from self._stop_after_single_call(self._streamer.update(partial_call))

    def feed_token(self, text: str) -> list[ParsedOutput]:
        """Consume one token's text and count the token on the last delta."""
        return annotate_last_delta(list(self.feed(text, 1)), tokens=1)

    def close(self, *, is_complete: bool) -> Iterator[ParsedOutput]:
        """Flush buffered text. `is_complete` is false if generation was truncated."""
        self._at_eof = True
        self._is_complete = is_complete
        yield from self._parse("")
        if not self.is_finished and self._state == "call":
            yield from self._finish_call(is_complete=is_complete)
        yield from self._flush_stop_filter()

    def _parse(self, text: str) -> Iterator[ParsedOutput]:
        """Append `text` to the pending text, and parse until the response is finished or more text is needed."""
        self._pending += text
        while not self.is_finished and (self._pending or self._guide):
            can_continue = yield from self._advance()
            if not can_continue:
                return

    def _enter_section(self, state: ParserState) -> None:
        """Start a section after a marker."""
        self._state = state
        self._quotes = QuoteTracker()
        self._is_at_section_start = self._is_after_marker = True

    def _take(self, length: int) -> str:
        text = self._pending[:length]
        self._pending = self._pending[length:]
        return text

    def _advance(self) -> _Step:
        """Emit the pending text up to the next marker, then handle that marker. Return False if more text is needed."""
        if self._guide:
            return (yield from self._advance_guide(self._guide))
        if self._is_at_section_start and self._state != "call":
            return (yield from self._advance_start())

        is_json_content = self._json_schema is not None and self._state == "text"
        if is_json_content:  # A marker inside a JSON string is data.
            index, marker = len(self._pending), ""
        else:
            index, marker = self._finders[self._state].find(self._pending)
        if self._at_eof and not marker:  # An incomplete marker at the end of the stream is text.
            index = len(self._pending)
        yield from self._emit(self._take(index))
        if not marker or self.is_finished:
            return False

        consumed = yield from self._on_marker(marker)
        if consumed is Partial.MATCH:
            return False
        if not consumed:  # Here the marker is ordinary text.
            yield from self._emit(self._take(len(marker)))
        return True

    def _on_marker(self, marker: str) -> _MarkerStep:
        """Handle the marker that starts the pending text, by ending the current section or opening a call.

        Return True if it was consumed, False if it is ordinary text here, or `Partial.MATCH` if more text must decide.
        """
        if self._state == "call":
            if self._calls.ends_in_value(self._call_text):  # The marker is inside an argument's value.
                return False
            if marker == self._calls.end:  # A start marker also ends the call, but stays pending to open the next.
                self._call_text += self._take(len(marker))
            yield from self._finish_call(is_complete=True)
            return True
        if self._tool_parser and marker in self._tool_parser.start_markers:
            return (yield from self._on_call_marker(index=0, marker=marker))
        if self._state == "text":
            return (yield from self._on_closer())
        # The marker ends the reasoning, unless the model is only quoting it.
        is_quoted = self._is_quoted(marker)
        if is_quoted is Partial.MATCH:
            return Partial.MATCH
        if is_quoted:
            return False
        self._take(len(marker))
        self._enter_section("text")
        return True

    def _is_quoted(self, marker: str) -> bool | Partial:
        """Whether the end-of-reasoning `marker` is quoted: an open quotation on this line closes right after it.

        Return `Partial.MATCH` if more text must decide. A marker that the reasoning budget forced is never quoted.
        """
        quote = None if self._is_over_budget else self._quotes.inline_quote
        if quote is None:
            return False
        quote_character = quote.delimiter[0]
        rest = self._pending[len(marker) :]
        gap = rf"\S{{0,{_MAX_CHARACTERS_TO_QUOTE}}}"
        # A quote character before a letter does not close the quotation, as in "I'll". So the next character must be
        # known, unless the stream has ended.
        no_letter = r"(?!\w)" if self._at_eof else r"\W"
        closing_quote = gap + quote_character + no_letter
        if re.match(closing_quote, rest):
            return True
        incomplete_closing_quote = f"{gap}{quote_character}?"
        if re.fullmatch(incomplete_closing_quote, rest) and not self._at_eof:
            return Partial.MATCH
        return False

    def _advance_start(self) -> _Step:
        """Parse the start of a section, where blank lines, opening markers and calls without markers can occur.

        Return False if more text is needed.
        """
        text = self._pending.lstrip()
        if not text and not self._at_eof:  # There is only whitespace so far.
            return False
        if self._state == "text" and text:
            consumed = self._skip_opener(text)
            if consumed is False and self._tool_parser:  # There is no opener, so try a call.
                consumed = yield from self._on_leading_call(text)
            if consumed is Partial.MATCH:
                return False
            if consumed:
                return True

        # The section's body starts here.
        if self._is_after_marker and not text:  # Drop a body that is only whitespace.
            self._pending = ""
        elif self._is_after_marker and (blank_lines := _BLANK_LINES.match(self._pending)):
            self._take(blank_lines.end())
        self._is_at_section_start = self._may_reason = False
        return True

    def _skip_opener(self, text: str) -> bool | Partial:
        """Consume the marker that `text` begins with, if it opens reasoning or wraps the content.

        Return whether a marker was consumed, or `Partial.MATCH` if more text could complete one.
        """
        if (markers := self._markers) is None:
            return False
        candidates = (*markers.wrappers, markers.start) if self._may_reason else markers.wrappers
        for marker in candidates:
            if text.startswith(marker.lstrip()):
                self._pending = text.removeprefix(marker.lstrip())
                self._may_reason = marker == markers.message_start  # Reasoning can only begin a message.
                self._enter_section("reasoning" if marker == markers.start else "text")
                return True
        is_partial = not self._at_eof and any(marker.lstrip().startswith(text) for marker in candidates)
        return Partial.MATCH if is_partial else False

    def _on_leading_call(self, text: str) -> _MarkerStep:
        """Handle a tool call, with or without its start marker, at the beginning of the content `text`.

        Return True if the text was consumed, False if it is plain text, or `Partial.MATCH` to wait for more.
        """
        index, marker = self._finders["text"].find(self._pending)
        starts_with_marker = self._pending[:index].strip() == ""
        if starts_with_marker:
            if marker in self._calls.start_markers:
                return (yield from self._on_call_marker(index, marker))
            if not self._at_eof:  # The marker is incomplete, or it is a closer.
                return Partial.MATCH
        if self._json_schema is not None:  # Without a marker, the text is the requested JSON value.
            return False
        return (yield from self._on_unmarked_call(text))

    def _on_unmarked_call(self, text: str) -> _MarkerStep:
        """Handle content that may begin with a tool call, although it has no start marker."""
        format_has_marker = bool(self._calls.start)
        if format_has_marker and self._has_content:  # A call may omit its marker only before any content.
            return False
        native_match = self._calls.match_unmarked_call(text)
        bare_opener = self._calls.bare_opener.match(text)
        if native_match is True:  # The format has no start marker, so this is an ordinary call.
            self._pending = text
            self._open_call(marker="")
            return True
        is_undecided = native_match is Partial.MATCH or bare_opener is Partial.MATCH
        if is_undecided and not self._at_eof:
            return Partial.MATCH
        if not isinstance(bare_opener, re.Match):  # The text does not look like a call.
            return False
        name = bare_opener.groupdict().get("name")
        names_unknown_tool = name and name not in self._calls.tools
        if format_has_marker and names_unknown_tool:  # A missing marker is forgiven only for an offered tool.
            return False
        return (yield from self._on_misplaced_call(text))

    def _on_call_marker(self, index: int, marker: str) -> _MarkerStep:
        """Open a tool call if one follows the start `marker` at `index` of the pending text.

        Return True if the text was consumed, False if it is plain text, or `Partial.MATCH` to wait for more.
        """
        rest = self._pending[index + len(marker) :]
        quote = self._quotes.quote
        # A marker that begins a quotation, or is quoted within reasoning, is only a mention.
        if quote and (quote.is_empty or self._state == "reasoning"):
            return False

        is_in_unquoted_content = quote is None and self._state == "text"
        is_on_own_line = is_in_unquoted_content and self._quotes.line.strip() == "" and rest.startswith("\n")
        is_certainly_call = is_on_own_line or self._json_schema is not None
        if not is_certainly_call:  # The marker may be prose, so it counts only if the start of a call follows it.
            opener = self._calls.opener.match(rest)
            if opener is None:
                return False
            if opener is Partial.MATCH:
                return False if self._at_eof else Partial.MATCH

        if not is_in_unquoted_content:  # The call is inside reasoning or a quotation.
            return (yield from self._on_misplaced_call(self._pending[index:]))
        yield from self._flush_stop_filter()
        self._pending = rest
        self._open_call(marker)
        return True

    def _on_misplaced_call(self, text: str) -> _MarkerStep:
        """Handle what looks like a call but lacks its marker, or is inside reasoning or a quotation.

        `text` is the end of the pending text. It is held back as long as it could consist only of calls, and is emitted
        as calls only if the response ends with it.
        """
        if self._markers and self._state == "reasoning" and self._markers.end in text:  # The call was only a draft.
            return False
        wrappers = self._markers.wrappers if self._markers else ()
        sections = self._calls.split_sections(text, wrappers, is_complete=self._at_eof)
        if sections is None:  # The text has something besides calls.
            return False
        if not self._at_eof:
            return Partial.MATCH
        calls = self._calls.parse_misplaced(sections) if self._is_complete else []
        if not calls:  # The response was truncated, or the calls are invalid.
            return False
        self._pending = ""
        yield from self._flush_stop_filter()
        yield from self._stop_after_single_call(calls)
        return True

    def _on_closer(self) -> _MarkerStep:
        """Drop markers that close the content, like `</answer>`, if a message, a call or the stream's end follows."""
        assert self._markers is not None, "a closer was found"
        closers = self._markers.closers
        rest = _strip_leading_markers(self._pending, closers)
        call_starts = self._tool_parser.start_markers if self._tool_parser else ()
        next_starts = tuple(start for start in (self._markers.message_start, *call_starts) if start)
        may_become_marker = any(marker.startswith(rest) and marker != rest for marker in closers + next_starts)
        if may_become_marker and not self._at_eof:
            return Partial.MATCH
        if rest and not rest.startswith(next_starts):  # More content follows the closer.
            return False
        yield from self._flush_stop_filter()
        self._pending = rest
        self._enter_section("text")
        return True

    def _open_call(self, marker: str, tool: Tool | None = None, *, is_constrained: bool = True) -> None:
        """Start a tool call after `marker`, under a grammar if possible. `tool` is given if `marker` names it."""
        self._state = "call"
        self._content_constraint = None
        self._may_reason = False
        if is_constrained and self._calls.is_constrained:
            quotable_markers = (self._markers.start, self._markers.end) if self._markers else ()
            self._guide = GuidedCalls(self._calls, marker, tool, quotable_markers)
        else:
            self._call_text = marker
            self._calls.issues["unconstrained"] += 1

    def _advance_guide(self, guide: GuidedCalls) -> _Step:
        """Feed the pending text to the `guide` of a constrained call, and emit the calls that it completes.

        Once the guide is done, take back the text that it did not consume. Return False if more text is needed.
        """
        text = self._take(len(self._pending))
        for call in guide.feed(text):
            yield from self._emit_calls([call])
            if self.is_finished:
                return False
        if guide.state in ("open", "between") and not self._at_eof:  # It is within a call, or between two calls.
            return False

        self._guide = None
        self._pending = "" if guide.state == "between" else guide.text  # Text between calls is dropped.
        if guide.state in ("open", "abandoned"):  # Parse the unfinished call again, without a grammar.
            self._call_text = guide.marker
            return True
        # Allow no content after these calls: a model that has not learned the format would invent their results.
        lacks_end_marker = guide.state == "left"
        self._ends_after_calls = lacks_end_marker or self._calls.requires_grammar or self._calls.format.is_generic
        self._enter_section("text")
        return True

    def _emit(self, text: str) -> Iterator[ParsedOutput]:
        """Route text to the current tool call, reasoning or content."""
        if self._state == "call":
            self._call_text += text
        elif text and self._state == "reasoning":
            self._quotes.feed(text)
            yield TextDelta(text, 0, "reasoning")
        elif text and self._ends_after_calls:
            self.is_finished = True
        elif text:
            self._quotes.feed(text)
            self._has_content = True
            if content := self._stop_filter.feed(text):
                yield TextDelta(content, 0)
            self.is_finished = self._stop_filter.stopped

    def _flush_stop_filter(self) -> Iterator[ParsedOutput]:
        """Emit buffered content, since a stop string cannot span reasoning or a tool call."""
        if buffered := self._stop_filter.flush():
            yield TextDelta(buffered, 0)

    def _finish_call(self, *, is_complete: bool) -> Iterator[ParsedOutput]:
        """Emit the open call. A malformed or truncated one becomes content, unless part of it has been streamed."""
        text = self._call_text
        self._call_text = ""
        self._enter_section("text")
        calls = self._calls.parse(text) if is_complete else []
        if calls:
            yield from self._emit_calls(calls)
            return
        self._calls.issues["malformed" if is_complete else "truncated"] += 1
        self._is_at_section_start = self._ends_after_calls = False  # The response continues as ordinary content.
        was_streamed = self._streamer is not None and self._streamer.has_started
        if not was_streamed:
            yield from self._emit(text)
            self._quotes = QuoteTracker()  # Forget any quotation that the broken call has left open.
        if self._streamer:
            self._streamer.finish(calls=[])  # Reset it for the next call.

    def _emit_calls(self, tool_calls: Sequence[ToolCall]) -> Iterator[ParsedOutput]:
        return self._stop_after_single_call(self._streamer.finish(tool_calls) if self._streamer else tool_calls)

    def _stop_after_single_call(self, outputs: Iterable[ParsedOutput]) -> Iterator[ParsedOutput]:
        """Pass outputs through, and finish the response after one complete call unless parallel calls are allowed."""
        for output in outputs:
            yield output
            is_whole_call = isinstance(output, ToolCall) and output.arguments  # A streamed header has no arguments.
            if is_whole_call and not self._parallel_tool_calls:
                self.is_finished = True
                return


def _strip_leading_markers(text: str, markers: Sequence[str]) -> str:
    while marker := next(filter(text.startswith, markers), None):
        text = text.removeprefix(marker).lstrip()
    return text


def _create_marker_finders(markers: ReasoningMarkers | None, calls: ToolCallParser | None) -> dict[str, MarkerFinder]:
    """Return a finder for each parser state, for the markers that can end its section."""
    call_starts = calls.start_markers if calls else ()
    closers = markers.closers if markers else ()
    return {
        "text": MarkerFinder([*call_starts, *closers]),
        "reasoning": MarkerFinder([*call_starts, markers.end if markers else ""]),
        "call": MarkerFinder([*call_starts, calls.end if calls else ""]),
    }


def annotate_last_delta(
    outputs: Sequence[ParsedOutput], *, tokens: int = 0, logprobs: tuple[SampledTokenLogprob, ...] = ()
) -> list[ParsedOutput]:
    """Attach a token count and logprobs to the final text delta, appending an empty delta if needed."""
    last = outputs[-1] if outputs else None
    if isinstance(last, TextDelta):
        # This runs for every token, and `dataclasses.replace` is much slower than the constructor.
        return [*outputs[:-1], TextDelta(last.text, last.tokens + tokens, last.kind, logprobs, last.prompt_usage)]
    return [*outputs, TextDelta("", tokens, logprobs=logprobs)]


_MESSAGE = "<|message|>"
_MESSAGE_ENDS = MarkerFinder(("<|end|>", "<|call|>", "<|return|>"))
_NEXT_HEADERS = ("<|start|>assistant", "<|channel|>")
_FIRST_HEADERS = ("<|start|>", "<|channel|>", _MESSAGE, "to=")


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
        self._is_in_header = header is not None
        self._pending = header or ""
        self._content_constraint = None
        self._finders = dict.fromkeys(self._finders, _MESSAGE_ENDS)

    @property
    def _is_reasoning(self) -> bool:
        return not self._is_in_header and self._state == "reasoning"

    def _advance(self) -> _Step:
        """Parse a message's header once it is whole, or else its body. Return False if more text is needed."""
        if not self._is_in_header:
            return (yield from super()._advance())
        text = self._pending.lstrip()
        may_be_header = any(text.startswith(start) or start.startswith(text) for start in _FIRST_HEADERS)
        if may_be_header:
            header, header_end, body = self._pending.partition(_MESSAGE)
            if header_end:
                self._pending = body
                self._start_message(header + header_end)
                return True
            if not self._at_eof:
                return False
            if text.startswith("<|") and TO_FUNCTIONS not in text:  # Drop a truncated header, except that of a call.
                self._pending = ""
                return True
        # The text is content: either the model is not using the Harmony format, or its call was cut off.
        self._is_in_header = False
        self._enter_section("text")
        return True

    def _on_leading_call(self, text: str) -> _MarkerStep:
        """Handle a tool call that the model wrote at the start of its content, without addressing it to a tool.

        Return True if the text was consumed, False if it is plain text, or `Partial.MATCH` to wait for more.
        """
        if self._json_schema is not None:
            return False
        bare_opener = self._calls.bare_opener.match(text)
        if bare_opener is None:
            return False
        if bare_opener is Partial.MATCH:
            return False if self._at_eof else Partial.MATCH
        return (yield from self._on_misplaced_call(text))

    def _on_marker(self, marker: str) -> _MarkerStep:
        """End the message at `marker` if another message's header or the end of the response follows."""
        rest = self._pending[len(marker) :]
        is_forced_by_budget = self._is_over_budget and self._is_reasoning
        is_certain_end = is_forced_by_budget or rest.startswith(_NEXT_HEADERS)
        if not is_certain_end:
            may_become_header = any(header.startswith(rest) for header in _NEXT_HEADERS)
            if not may_become_header:  # The message continues, so the marker is part of its text.
                return False
            if not self._at_eof:
                return Partial.MATCH
        if self._state == "call":
            if rest and self._calls.ends_in_value(self._call_text):  # The marker is inside an argument's value.
                return False
            yield from self._finish_call(is_complete=True)
        yield from self._flush_stop_filter()
        self._pending = rest
        self._is_in_header = True
        return True

    def _start_message(self, header: str) -> None:
        """Enter the section that a message's `header` names: a tool call, reasoning or content."""
        self._is_in_header = False
        if self._tool_parser and TO_FUNCTIONS in header:
            tool = self._tool_parser.tools.get(get_harmony_recipient(header))
            self._open_call(header, tool, is_constrained=tool is not None)
        elif "<|channel|>analysis" in header:
            self._enter_section("reasoning")
        else:
            self._enter_section("text")
            self._content_constraint = self._json_schema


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
    prefill: str = "",
) -> tuple[str, OutputParser]:
    """Return a suffix to append to the prompt and the parser for the response.

    The suffix starts the response in order to force a tool call or skip reasoning. `prefill` is content that the
    response continues.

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
        skips_reasoning = params.must_call or resolve_enable_thinking(params) is False
        if initial_state == "reasoning" and skips_reasoning:  # Close the reasoning that the template opened.
            initial_state = "text"
            prompt_suffix = f"\n{reasoning_markers.end}\n\n{reasoning_markers.content_start}"
    if tool_parser is not None and params.must_call:
        initial_state = "call"
        prompt_suffix = prompt_suffix + tool_parser.call_prefix

    markers = None if params.json_schema is not None else reasoning_markers  # JSON output has no reasoning.
    has_reasoned = markers is not None and _ends_after_reasoning(prompt_end + prompt_suffix, markers)
    options = _get_parser_options(params) | {"has_reasoned": has_reasoned, "prefill": prefill}
    return prompt_suffix, OutputParser(params.stop, markers, tool_parser, initial_state=initial_state, **options)


def _ends_after_reasoning(prompt: str, markers: ReasoningMarkers) -> bool:
    endings = (markers.end, markers.content_start) if markers.content_start else (markers.end,)
    return prompt.rstrip().endswith(endings)


def _get_parser_options(params: ChatParams) -> dict[str, Any]:
    return {
        "parallel_tool_calls": params.several_calls,
        "json_schema": params.json_schema,
        "streams_calls": bool(params.stream_calls),
    }


def _create_tool_parser(
    task_id: str, params: ChatParams, get_tool_format: Callable[[], ToolCallFormat], supports_grammar: bool
) -> ToolCallParser | None:
    """Return the parser for a request's tool calls, or None if no tool is enabled. Raises EngineError."""
    if params.must_call and not params.enabled_tools:
        raise EngineError(f"tool_choice {params.tool_choice!a} does not match any tool", "bad_request")
    if not params.enabled_tools:
        return None
    if requires_tool_grammar(params) and not supports_grammar:
        raise EngineError("this model's tokenizer does not support strict tools or JSON schemas", "bad_request")
    tool_format = select_tool_format(params, get_tool_format())
    n_earlier_calls = sum(len(message.calls) for message in params.messages)
    return ToolCallParser(
        task_id,
        tool_format,
        params.enabled_tools,
        is_constrained=supports_grammar,
        requires_grammar=params.must_call or requires_tool_grammar(params),
        only_offered_tools=bool(params.only_offered_tools),
        n_earlier_calls=n_earlier_calls,
    )


def _create_harmony_parser(
    params: ChatParams, prompt_end: str, tool_parser: ToolCallParser | None
) -> tuple[str, OutputParser]:
    """Return the prompt suffix and the parser for gpt-oss. Output that has no channel headers gets the plain parser."""
    is_in_final_channel = prompt_end.rstrip().endswith(HARMONY_MARKERS.content_start)
    open_final_channel = "" if is_in_final_channel else HARMONY_MARKERS.content_start
    has_native_tools = tool_parser is not None and tool_parser.format is TOOL_FORMATS["harmony"]
    options = _get_parser_options(params)

    if tool_parser is not None and params.must_call:
        prompt_suffix = ("" if has_native_tools else open_final_channel) + tool_parser.call_prefix
        return prompt_suffix, OutputParser(params.stop, None, tool_parser, initial_state="call", **options)

    has_schema = params.json_schema is not None
    has_only_content = is_in_final_channel and has_schema
    # Without Harmony's own calls, JSON or a generic call must go in the final channel.
    needs_final_channel = not has_native_tools and (has_schema or tool_parser is not None)
    if has_only_content or needs_final_channel:
        return open_final_channel, OutputParser(params.stop, None, tool_parser, **options)

    if is_in_final_channel:  # The prompt has chosen the channel, so content comes next.
        return "", HarmonyParser(params.stop, tool_parser, header=None, **options)
    may_reason = resolve_enable_thinking(params) is not False
    if may_reason:  # The model chooses its channel.
        return "", HarmonyParser(params.stop, tool_parser, **options)
    if has_native_tools:  # Skip reasoning, but let the model choose between the channels for calls and content.
        prompt_suffix = f"{HARMONY_MARKERS.start}{HARMONY_MARKERS.end}<|start|>assistant<|channel|>"
        return prompt_suffix, HarmonyParser(params.stop, tool_parser, header="<|channel|>", **options)
    return open_final_channel, HarmonyParser(params.stop, tool_parser, header=None, **options)
