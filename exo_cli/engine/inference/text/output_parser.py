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
            end, start = min(matches)
            self.stopped = True
            self._buffer = ""
            self.matched_stop = pending[start:end]
            return pending[:start]
        buffered = self._partial_match_length(pending)
        self._buffer = pending[len(pending) - buffered :]
        return pending[: len(pending) - buffered]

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
_BLANK_LINES = re.compile(r"(?:[ \t]*\r?\n)*")
_MAX_CHARACTERS_TO_QUOTE = 4
"""How much may lie between a quoted end of reasoning and the closing quote, as in the pattern `"</think>\\s*"`."""


class OutputParser:
    """Incremental parser for one response. Input is ignored once `is_finished` is set.

    Blank lines after a marker are dropped. Stop strings apply only to content. A truncated or malformed tool call is
    emitted as content, unless part of it has been streamed.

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
        self._streamer = CallStreamer(tool_parser) if tool_parser and streams_calls else None
        self.reasoning_tokens = 0
        self._reasoning_budget: int | None = None
        self._end_of_reasoning: Choice | None = None
        self._is_over_budget = False
        self._explain_missing_reasoning: Callable[[], str | None] = lambda: None
        self._markers = reasoning_markers
        self._tool_parser = tool_parser
        self._parallel_tool_calls = parallel_tool_calls
        self._stop_filter = StopFilter(stops)
        self.is_finished = False
        self._pending = self._call_text = ""
        self._is_closing = self._is_complete = self._ends_after_calls = False
        self._may_reason = initial_state == "text" and not has_reasoned
        self._has_content = bool(prefill)
        self._json_schema = json_schema
        self._content_constraint: Constraint | None = json_schema
        if tool_parser and json_schema is not None:
            self._content_constraint = Choice(tool_parser.start_markers, json_schema)
        starts = tool_parser.start_markers if tool_parser else ()
        closers = reasoning_markers.closers if reasoning_markers else ()
        self._finders = {
            "text": MarkerFinder([*starts, *closers]),
            "reasoning": MarkerFinder([*starts, reasoning_markers.end if reasoning_markers else ""]),
            "call": MarkerFinder([*starts, tool_parser.end if tool_parser else ""]),
        }
        self._guide: GuidedCalls | None = None
        self._enter(initial_state)
        self._quotes.feed(prefill)
        self._is_at_start = not prefill and bool(reasoning_markers or tool_parser)
        self._is_after_marker = initial_state == "reasoning"
        if tool_parser and initial_state == "call":
            self._open_call(tool_parser.call_prefix)
            list(self._parse(""))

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
        """The output that the constraint covers so far, if that is a step of a call."""
        return self._guide.step_text if self._guide else ""

    def allows(self, text: str) -> bool:
        """Whether the current step of a call, if any, allows `text` next."""
        return self._guide is None or self._guide.allows(text)

    def drop_constraint(self) -> bool:
        """Continue without a constraint that the engine cannot enforce. Return False if the request depends on it."""
        if self._guide is None or self._guide.constraint is None or self._calls.requires_grammar:
            return False
        self._guide.abandon()
        return True

    @property
    def call_issues(self) -> dict[CallIssue, int]:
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
        """Consume the text of the next `tokens` tokens."""
        if self._is_reasoning:
            self.reasoning_tokens += tokens
            if text and self._reasoning_budget is not None:  # A token without text is part of a character.
                self._is_over_budget = self.reasoning_tokens >= self._reasoning_budget
        yield from self._parse(text)
        is_streaming = self._state == "call" and not self.is_finished
        if self._streamer and is_streaming:
            call = self._guide.preview if self._guide else self._call_text
            if call:
                yield from self._limit_calls(self._streamer.update(call))

    def feed_token(self, text: str) -> list[ParsedOutput]:
        """Consume one token's text and count the token on the last delta."""
        return annotate_last_delta(list(self.feed(text, 1)), tokens=1)

    def close(self, *, is_complete: bool) -> Iterator[ParsedOutput]:
        """Flush buffered text. `is_complete` is false if generation was truncated."""
        self._is_closing = True
        self._is_complete = is_complete
        yield from self._parse("")
        if not self.is_finished and self._state == "call":
            yield from self._finish_call(is_complete=is_complete)
        yield from self._flush_stop_filter()

    def _parse(self, text: str) -> Iterator[ParsedOutput]:
        self._pending += text
        while not self.is_finished and (self._pending or self._guide):
            can_continue = yield from self._advance()
            if not can_continue:
                return

    def _enter(self, state: ParserState) -> None:
        """Start a section after a marker."""
        self._state = state
        self._quotes = QuoteTracker()
        self._is_at_start = self._is_after_marker = True

    def _take(self, length: int) -> str:
        text = self._pending[:length]
        self._pending = self._pending[length:]
        return text

    def _advance(self) -> _Step:
        """Emit the pending text up to the next marker, and handle that. Return False if more text is needed."""
        if self._guide:
            return (yield from self._advance_guide(self._guide))
        if self._is_at_start and self._state != "call":
            return (yield from self._advance_start())
        # Markers inside JSON strings are data.
        is_data = self._json_schema is not None and self._state == "text"
        if is_data:
            index, marker = len(self._pending), ""
        else:
            index, marker = self._finders[self._state].find(self._pending)
        if self._is_closing and not marker:  # The start of a marker can no longer become one.
            index = len(self._pending)
        yield from self._emit(self._take(index))
        if not marker or self.is_finished:
            return False
        verdict = yield from self._on_marker(marker)
        if verdict is False:
            yield from self._emit(self._take(len(marker)))
        return verdict is not Partial.MATCH

    def _on_marker(self, marker: str) -> Generator[ParsedOutput, None, bool | Partial]:
        """Handle the marker that starts the pending text.

        Return True if it was consumed, False if it is ordinary text here, or `Partial.MATCH` if more text must decide.
        """
        if self._state == "call":
            if self._calls.ends_in_value(self._call_text):
                return False
            if marker == self._calls.end:
                self._call_text += self._take(len(marker))
            yield from self._finish_call(is_complete=True)
            return True
        if self._tool_parser and marker in self._tool_parser.start_markers:
            return (yield from self._on_call_marker(0, marker))
        if self._state == "text":
            return (yield from self._on_closer())
        is_quoted = self._is_quoted(marker)
        if is_quoted is Partial.MATCH:
            return Partial.MATCH
        if is_quoted:
            return False
        self._take(len(marker))
        self._enter("text")
        return True

    def _is_quoted(self, marker: str) -> bool | Partial:
        """Whether a quotation on this line closes right after `marker`. Any other end of reasoning is the real one."""
        quote = None if self._is_over_budget else self._quotes.inline_quote
        if quote is None:
            return False
        mark = quote.delimiter[0]
        rest = self._pending[len(marker) :]
        gap = rf"\S{{0,{_MAX_CHARACTERS_TO_QUOTE}}}"
        # Before a letter, the mark belongs to the answer, as in "I'll".
        no_letter = r"(?!\w)" if self._is_closing else r"\W"
        if re.match(gap + mark + no_letter, rest):
            return True
        if re.fullmatch(f"{gap}{mark}?", rest) and not self._is_closing:
            return Partial.MATCH
        return False

    def _advance_start(self) -> _Step:
        """Handle what can only begin a section: blank lines, reasoning, wrappers and calls without markers."""
        text = self._pending.lstrip()
        if not text and not self._is_closing:
            return False
        if self._state == "text" and text:
            verdict = self._skip_opener(text)
            if verdict is False and self._tool_parser:
                verdict = yield from self._on_leading_call(text)
            if verdict is not False:
                return verdict is True
        if self._is_after_marker and (blank := _BLANK_LINES.match(self._pending)):
            self._take(blank.end() if text else len(self._pending))
        self._is_at_start = self._may_reason = False
        return True

    def _skip_opener(self, text: str) -> bool | Partial:
        """Consume a wrapper or the start of reasoning, if `text` begins with one. Return as `_on_marker` does."""
        if (markers := self._markers) is None:
            return False
        candidates = (*markers.wrappers, markers.start) if self._may_reason else markers.wrappers
        for marker in candidates:
            if text.startswith(marker.lstrip()):
                self._pending = text.removeprefix(marker.lstrip())
                self._may_reason = marker == markers.message_start
                self._enter("reasoning" if marker == markers.start else "text")
                return True
        is_partial = not self._is_closing and any(marker.lstrip().startswith(text) for marker in candidates)
        return Partial.MATCH if is_partial else False

    def _on_leading_call(self, text: str) -> Generator[ParsedOutput, None, bool | Partial]:
        """Handle a call, with or without its marker, that begins the section `text`. Return as `_on_marker` does."""
        index, marker = self._finders["text"].find(self._pending)
        if not self._pending[:index].strip():
            if marker in self._calls.start_markers:
                return (yield from self._on_call_marker(index, marker))
            if not self._is_closing:
                return Partial.MATCH
        if self._json_schema is not None or (self._has_content and self._calls.start):
            return False
        is_call = self._calls.match_unmarked_call(text)
        bare = self._calls.bare_opener.match(text)
        if is_call is True:
            self._pending = text
            self._open_call("")
            return True
        if Partial.MATCH in (is_call, bare) and not self._is_closing:
            return Partial.MATCH
        if not isinstance(bare, re.Match):
            return False
        name = bare.groupdict().get("name")
        if self._calls.start and name and name not in self._calls.tools:
            return False
        return (yield from self._on_misplaced_call(text))

    def _on_call_marker(self, index: int, marker: str) -> Generator[ParsedOutput, None, bool | Partial]:
        """Open a call if one follows the `marker` at `index` of the pending text. Return as `_on_marker` does."""
        rest = self._pending[index + len(marker) :]
        quote = self._quotes.quote
        is_in_place = quote is None and self._state == "text"
        if quote and (quote.is_empty or self._state == "reasoning"):
            return False
        is_on_own_line = is_in_place and not self._quotes.line.strip() and rest.startswith("\n")
        if self._json_schema is None and not is_on_own_line:
            if (opener := self._calls.opener.match(rest)) is None:
                return False
            if opener is Partial.MATCH:
                return False if self._is_closing else Partial.MATCH
        if not is_in_place:
            return (yield from self._on_misplaced_call(self._pending[index:]))
        yield from self._flush_stop_filter()
        self._pending = rest
        self._open_call(marker)
        return True

    def _on_misplaced_call(self, text: str) -> Generator[ParsedOutput, None, bool | Partial]:
        """Handle what looks like a call but lacks its marker, or is inside reasoning or a quotation.

        `text` ends the pending text. It is held back while it could be all calls, and emitted as calls only if the
        response ends with it. Return as `_on_marker` does.
        """
        if self._markers and self._state == "reasoning" and self._markers.end in text:
            return False
        wrappers = self._markers.wrappers if self._markers else ()
        sections = self._calls.split_sections(text, wrappers, is_complete=self._is_closing)
        if sections is None:
            return False
        if not self._is_closing:
            return Partial.MATCH
        calls = self._calls.parse_misplaced(sections) if self._is_complete else []
        if not calls:
            return False
        self._pending = ""
        yield from self._flush_stop_filter()
        yield from self._limit_calls(calls)
        return True

    def _on_closer(self) -> Generator[ParsedOutput, None, bool | Partial]:
        """Drop the markers that close the content, if a message, a call or the end of the response follows."""
        assert self._markers is not None, "a closer was found"
        closers = self._markers.closers
        rest = self._pending
        while closer := next(filter(rest.startswith, closers), None):
            rest = rest.removeprefix(closer).lstrip()
        call_starts = self._tool_parser.start_markers if self._tool_parser else ()
        followers = (self._markers.message_start, *call_starts)
        if not self._is_closing and any(marker.startswith(rest) and marker != rest for marker in closers + followers):
            return Partial.MATCH
        if rest and not rest.startswith(tuple(filter(None, followers))):
            return False
        yield from self._flush_stop_filter()
        self._pending = rest
        self._enter("text")
        return True

    def _open_call(self, marker: str, tool: Tool | None = None, *, is_constrained: bool = True) -> None:
        self._state = "call"
        self._content_constraint = None
        self._may_reason = False
        if is_constrained and self._calls.is_constrained:
            text_markers = (self._markers.start, self._markers.end) if self._markers else ()
            self._guide = GuidedCalls(self._calls, marker, tool, text_markers)
        else:
            self._call_text = marker
            self._calls.issues["unconstrained"] += 1

    def _advance_guide(self, guide: GuidedCalls) -> _Step:
        """Feed the pending text to the guide and emit its calls. Once it is done, parse the text that it has left."""
        for call in guide.feed(self._take(len(self._pending))):
            yield from self._emit_calls([call])
            if self.is_finished:
                return False
        if guide.state in ("open", "between") and not self._is_closing:
            return False
        self._guide = None
        self._pending = "" if guide.state == "between" else guide.text
        if guide.state in ("open", "abandoned"):
            self._call_text = guide.marker
        else:
            # A model that has not learned the format goes on to invent the result.
            self._ends_after_calls = (
                guide.state == "left" or self._calls.requires_grammar or self._calls.format.is_generic
            )
            self._enter("text")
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
        self._enter("text")
        calls = self._calls.parse(text) if is_complete else []
        if calls:
            yield from self._emit_calls(calls)
            return
        self._calls.issues["malformed" if is_complete else "truncated"] += 1
        self._is_at_start = self._ends_after_calls = False
        if not (self._streamer and self._streamer.has_started):
            yield from self._emit(text)
            self._quotes = QuoteTracker()
        if self._streamer:
            self._streamer.finish([])

    def _emit_calls(self, tool_calls: Sequence[ToolCall]) -> Iterator[ParsedOutput]:
        return self._limit_calls(self._streamer.finish(tool_calls) if self._streamer else tool_calls)

    def _limit_calls(self, outputs: Iterable[ParsedOutput]) -> Iterator[ParsedOutput]:
        """Finish after the first complete call, unless parallel calls are allowed."""
        for output in outputs:
            yield output
            if isinstance(output, ToolCall) and output.arguments and not self._parallel_tool_calls:
                self.is_finished = True
                return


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
        header, has_message, rest = self._pending.partition(_MESSAGE)
        is_header = any(text.startswith(start) or start.startswith(text) for start in _FIRST_HEADERS)
        if is_header and has_message:
            self._pending = rest
            self._start_message(header + _MESSAGE)
        elif is_header and not self._is_closing:
            return False
        elif text.startswith("<|") and is_header and TO_FUNCTIONS not in text:
            self._pending = ""
        else:  # The model is not using the Harmony format, or was cut off.
            self._is_in_header = False
            self._enter("text")
        return True

    def _on_leading_call(self, text: str) -> Generator[ParsedOutput, None, bool | Partial]:
        if self._json_schema is not None:
            return False
        bare = self._calls.bare_opener.match(text)
        if bare is None:
            return False
        if bare is Partial.MATCH:
            return False if self._is_closing else Partial.MATCH
        return (yield from self._on_misplaced_call(text))

    def _on_marker(self, marker: str) -> Generator[ParsedOutput, None, bool | Partial]:
        """End the message if another one or the end of the response follows."""
        rest = self._pending[len(marker) :]
        is_forced_end = self._is_over_budget and self._is_reasoning
        if not rest.startswith(_NEXT_HEADERS) and not is_forced_end:
            if not any(header.startswith(rest) for header in _NEXT_HEADERS):
                return False
            if not self._is_closing:
                return Partial.MATCH
        if self._state == "call":
            if rest and self._calls.ends_in_value(self._call_text):
                return False
            yield from self._finish_call(is_complete=True)
        yield from self._flush_stop_filter()
        self._pending = rest
        self._is_in_header = True
        return True

    def _start_message(self, header: str) -> None:
        self._is_in_header = False
        if self._tool_parser and TO_FUNCTIONS in header:
            tool = self._tool_parser.tools.get(get_harmony_recipient(header))
            self._open_call(header, tool, is_constrained=tool is not None)
        elif "<|channel|>analysis" in header:
            self._enter("reasoning")
        else:
            self._enter("text")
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
        if initial_state == "reasoning" and (params.must_call or resolve_enable_thinking(params) is False):
            initial_state = "text"
            prompt_suffix = f"\n{reasoning_markers.end}\n\n{reasoning_markers.content_start}"
    if tool_parser is not None and params.must_call:
        initial_state = "call"
        prompt_suffix = prompt_suffix + tool_parser.call_prefix
    markers = None if params.json_schema is not None else reasoning_markers
    has_reasoned = False
    if markers is not None:
        reasoning_ends = (markers.end, markers.content_start or markers.end)
        has_reasoned = (prompt_end + prompt_suffix).rstrip().endswith(reasoning_ends)
    options = _get_parser_options(params) | {"has_reasoned": has_reasoned, "prefill": prefill}
    return prompt_suffix, OutputParser(params.stop, markers, tool_parser, initial_state=initial_state, **options)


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
    n_calls = sum(len(message.calls) for message in params.messages)
    return ToolCallParser(
        task_id,
        tool_format,
        params.enabled_tools,
        is_constrained=supports_grammar,
        requires_grammar=params.must_call or requires_tool_grammar(params),
        only_offered_tools=bool(params.only_offered_tools),
        n_earlier_calls=n_calls,
    )


def _create_harmony_parser(
    params: ChatParams, prompt_end: str, tool_parser: ToolCallParser | None
) -> tuple[str, OutputParser]:
    """Return the prompt suffix and the parser for gpt-oss. Output that has no channel headers gets the plain parser."""
    is_in_content = prompt_end.rstrip().endswith(HARMONY_MARKERS.content_start)
    content_start = "" if is_in_content else HARMONY_MARKERS.content_start
    has_native_tools = tool_parser is not None and tool_parser.format is TOOL_FORMATS["harmony"]
    options = _get_parser_options(params)
    if tool_parser is not None and params.must_call:
        prompt_suffix = ("" if has_native_tools else content_start) + tool_parser.call_prefix
        return prompt_suffix, OutputParser(params.stop, None, tool_parser, initial_state="call", **options)
    has_schema = params.json_schema is not None
    has_only_content = is_in_content and has_schema
    needs_final_channel = not has_native_tools and (has_schema or tool_parser is not None)
    if has_only_content or needs_final_channel:
        return content_start, OutputParser(params.stop, None, tool_parser, **options)
    if not is_in_content and resolve_enable_thinking(params) is not False:
        return "", HarmonyParser(params.stop, tool_parser, **options)
    if has_native_tools and not is_in_content:
        # Skip reasoning, but let the model choose between the channels for calls and content.
        prompt_suffix = f"{HARMONY_MARKERS.start}{HARMONY_MARKERS.end}<|start|>assistant<|channel|>"
        return prompt_suffix, HarmonyParser(params.stop, tool_parser, header="<|channel|>", **options)
    return content_start, HarmonyParser(params.stop, tool_parser, header=None, **options)
