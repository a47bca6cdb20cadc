"""Split streamed model output into content, reasoning and tool calls, and apply stop strings.

The parsers work on text, not tokens. Their output does not depend on how the stream is chunked. A marker counts only
where the model's format allows it. Elsewhere it is text, except that a stray reasoning marker is dropped.
"""

import re
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Literal

from exo_cli.engine.core.chunks import CallIssue, LoopSection, SampledTokenLogprob
from exo_cli.engine.core.limits import REASONING_CUT_WARNING
from exo_cli.engine.core.models.tool_syntax import TO_FUNCTIONS
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineError, TextDelta
from exo_cli.engine.inference.text.call_templates import Partial
from exo_cli.engine.inference.text.loop_detector import LoopDetector
from exo_cli.engine.inference.text.markers import MarkerFinder, QuoteTracker
from exo_cli.engine.inference.text.structured_output import Choice, Constraint
from exo_cli.engine.inference.text.tool_formats import TOOL_FORMATS, get_harmony_recipient
from exo_cli.engine.inference.text.tool_grammar import GuidedCalls, HeldCallGuide, requires_tool_grammar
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


class _Outcome(Enum):
    """What a handler has decided about the start of the unparsed text."""

    CONSUMED = auto()
    PLAIN_TEXT = auto()
    NEEDS_MORE_TEXT = auto()


_Step = Generator[ParsedOutput, None, bool]
"""Yields output, and returns False if the parser needs more text."""
_MarkerStep = Generator[ParsedOutput, None, _Outcome]
_BLANK_LINES = re.compile(r"(?:[ \t]*\r?\n)*")
_UP_TO_FOUR_NON_SPACES = r"\S{0,4}"
"""What may lie between a quoted end of reasoning and the closing quote, as in the pattern `"</think>\\s*"`."""
_END_OF_THOUGHT = re.compile(r"(?:^|[\w.!?\u3002])$")
"""The line before a stray end of reasoning. Prose that mentions the marker has a space or a bracket there."""
_NO_TOKENS = 0
"""The token count of a new delta. `annotate_last_delta` adds the real count later."""
_MIN_ANSWER_TOKENS = 8
"""A smaller reserve would hold little more than the end of the reasoning."""
_MAX_ANSWER_TOKENS = 8192
_CONCLUSION = "...\n\nTime to give the final answer.\n"
"""Ends reasoning that is cut short. After a bare end marker, a model continues its sentence instead of answering."""
_CONCLUSION_TOKENS = 12
_MIN_BUDGET_TO_CONCLUDE = 24
_LOOP_LIMIT_CHARACTERS: dict[LoopSection, int] = {"reasoning": 16_384, "answer": 32_768}
"""A late stop costs only time. These fit a 64 by 64 zero matrix, and several hundred equal rows of a table."""
_LOOP_WARNINGS: dict[LoopSection, str] = {
    "reasoning": "the reasoning was ended because it kept repeating itself",
    "answer": "the answer was ended because it kept repeating itself; to allow that, set loop_tolerance to 0",
}


class OutputParser:
    """Incremental parser for one response. Input is ignored once `is_finished` is set.

    A response consists of *sections*, which markers such as `<think>` delimit. `_state` is the kind of the current
    section: "text" (content), "reasoning" or "call" (a tool call). Blank lines after a marker are dropped. Stop strings
    apply only to content. A truncated or malformed call is emitted as content, unless part of it has been streamed.

    - The *pending* text has arrived, but is not parsed yet. `stripped_pending` is `_pending.lstrip()`.
    - A *wrapper* is a marker that is dropped from the content: `<answer>`, `</answer>`, or the start of another message
      in the same response. A *closer* is a wrapper that follows the content.
    - A call in reasoning, in a quotation, or copied from the input is text. A *held* call may be either: it lacks its
      start marker, or follows text that may be quoting it. It counts as a call only if the response ends with it.
    - A call in reasoning that has been closed does count if the model wrote nothing else at all.
    - A *guide* exists while a grammar constrains tool calls. It collects their text, and supplies the next grammar.
    - `_calls` is the parser for tool calls. Its matchers return `Partial.MATCH` if more text could complete a match.

    The parsing methods are generators that yield the parsed output. A `_Step` also returns whether parsing can continue
    without more text. A `_MarkerStep` returns an `_Outcome`, which says what became of the pending text.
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
        """Start in `initial_state`, the section that the prompt left open.

        `prefill` is assistant text that the response continues. `has_reasoned` means the prompt ends after reasoning.
        """
        # Settings.
        self._markers = reasoning_markers
        self._call_streamer = CallStreamer(tool_parser) if tool_parser and streams_calls else None
        self._tool_parser = tool_parser
        self._parallel_tool_calls = parallel_tool_calls
        self._stop_filter = StopFilter(stops)
        self._json_schema = json_schema
        self._content_constraint: Constraint | None = json_schema
        if tool_parser and json_schema is not None:  # The response may start a tool call instead of the JSON value.
            self._content_constraint = Choice(literals=tool_parser.start_markers, schema=json_schema)
        self._finders = _create_marker_finders(reasoning_markers, tool_parser)

        # Reasoning. `limit_reasoning`, `reserve_answer` and `expect_reasoning` may change these defaults.
        self.reasoning_tokens = 0
        self._reasoning_budget: int | None = None
        self._end_of_reasoning: Choice | None = None
        self._end_marker = self._unwritten_conclusion = ""
        self._is_over_reasoning_budget = self._is_budget_automatic = self._was_reasoning_cut = False
        self._has_left_reasoning = False
        self._explain_missing_reasoning: Callable[[], str | None] = lambda: None  # This supplies `warning`.
        self.effort_warning: str | None = None  # The `warning` if the model reasons at a level other than requested.

        self._loop_detectors: dict[LoopSection, LoopDetector] = {}
        self.loop: LoopSection | None = None  # The last section in which a loop was found.

        # The progress of the response.
        self.is_finished = False  # The parser itself has ended the response, for example at a stop string.
        self.has_dropped_output = False  # It did so at output that the client does not get, such as a second call.
        self._has_last_call = False  # The only call that the request allows has been emitted.
        self._reasoning_pieces: list[str] = []
        self._pending = ""
        self._at_eof = False  # No more text will arrive.
        self._was_truncated = False
        self._forbids_further_content = False  # Some tool calls must be the last part of the response.
        self._may_start_reasoning = initial_state == "text" and not has_reasoned
        self._has_content = bool(prefill)
        self._has_mentioned_reasoning = bool(reasoning_markers and reasoning_markers.start in prefill)
        self._is_reasoning_in_content = False  # Reasoning began after content, so it is returned as content.
        self._has_mentioned_call = False  # A start marker was text, so a header after it is text too.
        self._issues = tool_parser.issues if tool_parser else Counter[CallIssue]()

        # The current section.
        self._state: ParserState = initial_state
        self._quote_tracker = QuoteTracker()  # Tells whether a marker is inside quotes or a code block.
        self._quote_tracker.feed(prefill)
        self._looks_for_leading_markers = bool(reasoning_markers or tool_parser) and not self._has_content
        self._drops_leading_blank_lines = initial_state == "reasoning"  # The prompt then ends with a marker.
        self._guide: GuidedCalls | None = None  # This follows the open tool call while a grammar constrains it.
        self._held_guide: HeldCallGuide | None = None  # This follows a held call.
        self._call_text = ""  # The text of the open tool call, if there is no guide.
        if tool_parser and initial_state == "call":
            self._open_call(tool_parser.call_prefix)
            # Run the parser once without text, so that the guide sets the grammar for the first token.
            list(self._parse(""))

    def limit_reasoning(self, tokens: int | None, end_marker: str) -> None:
        """Force the model to emit `end_marker` after `tokens` tokens of reasoning, or as `reserve_answer` decides."""
        self._reasoning_budget = tokens
        self._end_marker = end_marker
        self._unwritten_conclusion = _CONCLUSION if (tokens or 0) >= _MIN_BUDGET_TO_CONCLUDE else ""
        self._end_of_reasoning = Choice((self._unwritten_conclusion + end_marker,))
        self._is_over_reasoning_budget = tokens == 0

    def reserve_answer(self, free_context_tokens: int, max_tokens: int | None) -> None:
        """Keep a quarter of the output's room for the answer. A request's own budget yields only to the context."""
        room = free_context_tokens
        if self._reasoning_budget is None and max_tokens is not None:
            room = min(room, max_tokens)
        n_reserved = min(room // 4, _MAX_ANSWER_TOKENS)
        if self._end_of_reasoning is None or n_reserved < _MIN_ANSWER_TOKENS:
            return
        if self._reasoning_budget is None or room - n_reserved < self._reasoning_budget:
            self.limit_reasoning(room - n_reserved, self._end_marker)
            self._is_budget_automatic = True

    @property
    def eos_replacement(self) -> str:
        """The marker that takes the place of an EOS here, or "" if the response may end.

        A model may end its turn inside its reasoning, as Qwen does after writing a call there, which leaves the client
        with nothing. Only the first reasoning section is closed, so that a response with several can still end.
        """
        if not self._is_reasoning or self._has_left_reasoning or self._is_over_reasoning_budget:
            return ""
        return "" if self._pending.strip() else self._end_marker  # Pending text may already be the marker.

    def close_reasoning(self) -> None:
        """Force the model to emit the end marker next."""
        self.limit_reasoning(0, self._end_marker)
        self._is_budget_automatic = False

    def end_loops(self, tolerance: float) -> None:
        """Close reasoning that falls into a loop. If an answer that may be cut does, set `must_truncate`."""
        for section, limit in _LOOP_LIMIT_CHARACTERS.items():
            self._loop_detectors[section] = LoopDetector(limit * tolerance)

    @property
    def must_truncate(self) -> bool:
        """Whether the engine has to end the response as if it had reached its token limit."""
        return self.loop == "answer"

    @property
    def may_reason(self) -> bool:
        """Before any output, whether the prompt has opened the reasoning or leaves that to the model."""
        return self._is_reasoning or (self._markers is not None and self._may_start_reasoning)

    def expect_reasoning(self, explain: Callable[[], str | None]) -> None:
        """Note that the request asked for reasoning. If none comes, `explain` supplies the `warning`."""
        self._explain_missing_reasoning = explain

    @property
    def warning(self) -> str | None:
        """What a finished response lacks that the request asked for."""
        if self.loop:
            return _LOOP_WARNINGS[self.loop]
        if self._was_reasoning_cut and self._is_budget_automatic:
            return REASONING_CUT_WARNING
        return self.effort_warning if self.reasoning_tokens else self._explain_missing_reasoning()

    @property
    def constraint(self) -> Constraint | None:
        """The constraint on the output. Whenever this becomes another object, the engine starts a new grammar."""
        if self._is_over_reasoning_budget and self._is_reasoning:
            return self._end_of_reasoning
        return self._any_guide.constraint if self._any_guide else self._content_constraint

    @property
    def step_text(self) -> str:
        """The text generated so far under the current grammar of a tool call, or "" if no call is constrained."""
        return self._any_guide.step_text if self._any_guide else ""

    def allows(self, text: str) -> bool:
        """Whether the current grammar of a tool call, if any, allows `text` next."""
        return self._any_guide is None or self._any_guide.allows(text)

    def drop_constraint(self) -> bool:
        """Continue the open call without its grammar. Return False if it has none, or the request requires one."""
        if self._any_guide is None or self._any_guide.constraint is None or self._calls.requires_grammar:
            return False
        self._any_guide.abandon()
        return True

    @property
    def call_issues(self) -> dict[CallIssue, int]:
        """The counts of the problems with this response's calls and reasoning. The unary plus drops zeros."""
        return dict(+self._issues)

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
    def is_quoting(self) -> bool:
        """Whether a call that began here would only be shown or considered."""
        return self._is_reasoning or self._is_reasoning_in_content or self._quote_tracker.is_quoting

    @property
    def _any_guide(self) -> GuidedCalls | None:
        return self._guide or self._held_guide

    @property
    def _reasoning_tags(self) -> tuple[str, ...]:
        return (self._markers.start, self._markers.end) if self._markers else ()

    @property
    def _calls(self) -> ToolCallParser:
        assert self._tool_parser is not None, "only a request with tools has calls"
        return self._tool_parser

    def feed(self, text: str, tokens: int = 0) -> Iterator[ParsedOutput]:
        """Parse the `text` of the next `tokens` tokens, and yield its outputs, including any tool call deltas."""
        was_forced = self._is_over_reasoning_budget
        if self._is_reasoning:
            self.reasoning_tokens += tokens
            # Empty text means that a multi-byte character is incomplete. The budget must not end the reasoning there.
            if text and self._reasoning_budget is not None and not was_forced:
                n_concluding = _CONCLUSION_TOKENS if self._unwritten_conclusion else 0
                self._is_over_reasoning_budget = self.reasoning_tokens + n_concluding >= self._reasoning_budget
        yield from self._parse(text)
        if text and tokens and self._loop_detectors and not self.is_finished:
            self._check_for_loop(text)
        if self._is_over_reasoning_budget and self._is_reasoning and self._end_of_reasoning:
            self._was_reasoning_cut = True
            if was_forced and text and not self._pending:
                self._follow_conclusion(text)
        if self._state == "call" and not self.is_finished:
            yield from self._stream_open_call()

    def _stream_open_call(self) -> Iterator[ParsedOutput]:
        # A guide's `preview` is the text of the open call, or None if that text cannot be streamed yet.
        if self._call_streamer and (text := self._guide.preview if self._guide else self._call_text):
            yield from self._emit_up_to_call_limit(self._call_streamer.update(text))

    def _check_for_loop(self, text: str) -> None:
        """Pass a token to its section's detector. Reasoning that cannot be closed, or not again, counts as answer."""
        can_close = self._is_reasoning and self._end_of_reasoning is not None and not self._is_over_reasoning_budget
        section: LoopSection = "reasoning" if can_close else "answer"
        detector = self._loop_detectors[section]
        detector.feed(text)
        may_end = self._is_reasoning or self._may_cut_answer
        if not may_end or not detector.check():
            return
        self.loop = section
        if can_close:
            self.limit_reasoning(self.reasoning_tokens + _CONCLUSION_TOKENS, self._end_marker)
            self._is_over_reasoning_budget = True

    @property
    def _may_cut_answer(self) -> bool:
        """Only an agent's prose may be cut: it runs unattended, and writes its data in calls."""
        if self._tool_parser is None or self._json_schema is not None:
            return False
        return self._state == "text" and not self._pending.strip()  # Pending text may be a held call.

    def _follow_conclusion(self, text: str) -> None:
        """Leave only the end marker to write, if the budget is spent or `text` does not continue the conclusion.

        The latter happens when a response resumes in a smaller context, and replays reasoning beyond its new budget.
        """
        if self._unwritten_conclusion.startswith(text) and self.reasoning_tokens < (self._reasoning_budget or 0):
            self._unwritten_conclusion = self._unwritten_conclusion.removeprefix(text)
        else:
            self._unwritten_conclusion = ""
            self._end_of_reasoning = Choice((self._end_marker,))

    def feed_token(self, text: str) -> list[ParsedOutput]:
        """Consume one token's text and count the token on the last delta."""
        return annotate_last_delta(list(self.feed(text, 1)), tokens=1)

    def close(self, *, is_complete: bool) -> Iterator[ParsedOutput]:
        """Flush buffered text. `is_complete` is false if generation was truncated."""
        self._at_eof = True
        self._was_truncated = not is_complete
        detector = self._loop_detectors.get("answer")
        if detector and not is_complete and self._may_cut_answer and detector.check_truncated():
            self.loop = "answer"
        yield from self._parse("")
        if not self.is_finished and self._state == "call":
            yield from self._finish_call(is_complete=is_complete)
        has_answer = self._has_content or (self._tool_parser and self._tool_parser.n_calls)
        if self._state == "reasoning" and not has_answer:
            self._issues["unfinished_reasoning"] = 1
        elif is_complete and self._tool_parser and self._markers and not has_answer:
            yield from self._emit_reasoning_as_calls()
        self.is_finished |= self._has_last_call  # A limit that cuts only the call's end marker truncates nothing.
        yield from self._flush_stop_filter()

    def _emit_reasoning_as_calls(self) -> Iterator[ParsedOutput]:
        """Yield the calls of closed reasoning that consists only of whole calls. Among prose, one may be a thought."""
        reasoning = "".join(self._reasoning_pieces).strip()
        if not reasoning.endswith(self._calls.end):
            return
        call_texts = self._calls.split_sections(reasoning, fillers=(), is_complete=True)
        if tool_calls := self._calls.parse_held(call_texts or (), may_be_bare=False):
            self._issues["repaired"] = len(tool_calls)
            yield from self._emit_up_to_call_limit(tool_calls)

    def _parse(self, text: str) -> Iterator[ParsedOutput]:
        """Append `text` to the pending text, and parse until the response is finished or more text is needed."""
        self._pending += text
        # A guide must run even without pending text, to set its first grammar or to handle the end of the stream.
        while not self.is_finished and (self._pending or self._guide):
            can_continue = yield from self._advance()
            if not can_continue:
                return

    def _enter_section(self, state: ParserState) -> None:
        """Start a section after a marker."""
        self._has_left_reasoning |= self._state == "reasoning"
        self._state = state
        self._quote_tracker = QuoteTracker()
        self._looks_for_leading_markers = self._drops_leading_blank_lines = True

    def _take(self, length: int) -> str:
        text = self._pending[:length]
        self._pending = self._pending[length:]
        return text

    def _advance(self) -> _Step:
        """Emit the pending text up to the next marker, then handle that marker. Return False if more text is needed."""
        if self._guide:  # A grammar constrains the open tool call, so the guide finds the call's end.
            return (yield from self._advance_guide(self._guide))
        if self._looks_for_leading_markers and self._state != "call":  # A call has no blank lines or wrappers to skip.
            return (yield from self._advance_section_start())
        is_json_content = self._json_schema is not None and self._state == "text"
        if is_json_content:  # A marker inside a JSON string is data, so do not look for markers.
            yield from self._emit(self._take(len(self._pending)))
            return False

        # Without a whole marker, `marker` is "", and `text_length` excludes any incomplete marker at the end.
        text_length, marker = self._finders[self._state].find(self._pending)
        if self._at_eof and not marker:  # An incomplete marker at the end of the stream is text.
            text_length = len(self._pending)
        yield from self._emit(self._take(text_length))
        if not marker or self.is_finished:
            return False

        outcome = yield from self._on_marker(marker)
        if outcome is _Outcome.NEEDS_MORE_TEXT:
            return False
        if outcome is _Outcome.PLAIN_TEXT:
            yield from self._emit(self._take(len(marker)))
        return True

    def _on_marker(self, marker: str) -> _MarkerStep:
        """Handle the `marker` that starts the pending text, by ending the current section or opening a tool call."""
        if self._state == "call":
            return (yield from self._on_marker_in_call(marker))
        if self._state == "reasoning":
            return self._on_end_of_reasoning(marker)
        if self._tool_parser and marker in self._tool_parser.start_markers:
            outcome = yield from self._on_call_marker(marker, marker_index=0)
            self._has_mentioned_call |= outcome is _Outcome.PLAIN_TEXT
            return outcome
        if self._markers and marker in self._markers.closers:  # Such as `</answer>`.
            return (yield from self._on_closer())
        if marker in self._reasoning_tags:
            return self._on_reasoning_tag_in_content(marker)
        return (yield from self._on_header_tag())

    def _on_reasoning_tag_in_content(self, marker: str) -> _Outcome:
        """Drop an end of reasoning that nothing has opened, unless the content is about such markers."""
        start, _ = self._reasoning_tags
        self._has_mentioned_reasoning |= marker == start
        tracker = self._quote_tracker
        is_quoted = tracker.is_quoting or bool(tracker.inline_quote)
        self._is_reasoning_in_content = marker == start and not is_quoted and not tracker.line.strip()
        if self._has_mentioned_reasoning or is_quoted or not _END_OF_THOUGHT.search(tracker.line):
            return _Outcome.PLAIN_TEXT
        self._take(len(marker))
        self._issues["stray_marker"] += 1
        self._quote_tracker = QuoteTracker()
        return _Outcome.CONSUMED

    def _on_header_tag(self) -> _MarkerStep:
        """Handle a tag such as `<function=` in content. Qwen3-Coder often omits the start marker before it."""
        if self.is_quoting or self._quote_tracker.inline_quote or self._has_mentioned_call:
            return _Outcome.PLAIN_TEXT
        match = self._calls.match_offered_call(self._pending)
        if match is Partial.MATCH and not self._at_eof:
            return _Outcome.NEEDS_MORE_TEXT
        if match is not True:
            return _Outcome.PLAIN_TEXT
        return (yield from self._on_held_call(self._pending))

    def _on_marker_in_call(self, marker: str) -> _MarkerStep:
        """Finish the open tool call at `marker`, which is either its end marker or the next call's start marker."""
        if self._calls.ends_in_value(self._call_text):  # The marker is inside an argument's value.
            return _Outcome.PLAIN_TEXT
        # An end marker belongs to this call. A start marker stays pending, so that it can open the next call.
        if marker == self._calls.end:
            self._call_text += self._take(len(marker))
        yield from self._finish_call(is_complete=True)
        return _Outcome.CONSUMED

    def _on_end_of_reasoning(self, marker: str) -> _Outcome:
        """End the reasoning at `marker`, unless the model is only quoting the marker, as in `the "</think>" tag`."""
        # Once the reasoning budget is spent, a grammar forces the model to write the marker, so it is no quotation.
        open_quote = "" if self._is_over_reasoning_budget else self._quote_tracker.inline_quote
        if open_quote:
            quote_character = open_quote[0]
            after_marker = self._pending[len(marker) :]
            if _closes_quotation(after_marker, quote_character, at_eof=self._at_eof):
                return _Outcome.PLAIN_TEXT
            # The closing quote may still come after a few more characters, as in `"</think>..."`. A quote at the very
            # end of the text is undecided too, because a letter may follow and make it an apostrophe, as in "I'll".
            is_undecided = re.fullmatch(f"{_UP_TO_FOUR_NON_SPACES}{quote_character}?", after_marker)
            if is_undecided and not self._at_eof:
                return _Outcome.NEEDS_MORE_TEXT
        self._take(len(marker))
        self._has_mentioned_reasoning |= self._quote_tracker.is_quoting  # The marker may be part of an example.
        self._enter_section("text")
        return _Outcome.CONSUMED

    def _advance_section_start(self) -> _Step:
        """Parse what may precede the body of a section: blank lines, a marker such as `<think>`, or a tool call."""
        stripped_pending = self._pending.lstrip()
        if not stripped_pending and not self._at_eof:  # There is only whitespace so far.
            return False
        is_in_content = self._state == "text"
        if is_in_content and stripped_pending:
            outcome = self._skip_leading_marker(stripped_pending)
            found_no_marker = outcome is _Outcome.PLAIN_TEXT
            if found_no_marker and self._tool_parser:
                outcome = yield from self._on_leading_call(stripped_pending)
            if outcome is _Outcome.NEEDS_MORE_TEXT:
                return False
            if outcome is _Outcome.CONSUMED:
                return True

        # There is no marker or tool call, so the section's body starts here.
        if self._drops_leading_blank_lines:
            if not stripped_pending:  # The whole body is whitespace.
                self._pending = ""
            elif blank_lines := _BLANK_LINES.match(self._pending):
                self._take(blank_lines.end())
        self._looks_for_leading_markers = False
        self._may_start_reasoning = False  # Reasoning can start only at the beginning of a message.
        return True

    def _skip_leading_marker(self, stripped_pending: str) -> _Outcome:
        """Consume a leading marker such as `<think>` or `<answer>`, and enter the section that follows the marker.

        Leading whitespace is ignored. Return NEEDS_MORE_TEXT for an incomplete marker, and PLAIN_TEXT for no marker.
        """
        if (markers := self._markers) is None:
            return _Outcome.PLAIN_TEXT
        reasoning_start = markers.start
        expected = (*markers.wrappers, reasoning_start) if self._may_start_reasoning else markers.wrappers
        candidates = expected if self._has_content else (*expected, *self._reasoning_tags)
        for marker in candidates:
            if stripped_pending.startswith(marker.lstrip()):
                rest = stripped_pending.removeprefix(marker.lstrip())
                if marker == reasoning_start and marker not in expected:
                    if not rest.strip(" ") and not self._at_eof:
                        return _Outcome.NEEDS_MORE_TEXT
                    if re.match(" +[a-z]", rest):  # The marker is the subject of a sentence.
                        return _Outcome.PLAIN_TEXT
                if marker not in expected:
                    self._issues["stray_marker"] += 1
                self._pending = rest
                starts_another_message = marker == markers.message_start
                self._may_start_reasoning = starts_another_message  # Each message may begin with its own reasoning.
                self._enter_section("reasoning" if marker == reasoning_start else "text")
                return _Outcome.CONSUMED
        if not self._at_eof and any(marker.lstrip().startswith(stripped_pending) for marker in candidates):
            return _Outcome.NEEDS_MORE_TEXT
        return _Outcome.PLAIN_TEXT

    def _on_leading_call(self, stripped_pending: str) -> _MarkerStep:
        """Handle a tool call, with or without its start marker, at the beginning of a content section."""
        # `marker_index` is where a whole or incomplete marker starts. Without either, it is the end of the text.
        marker_index, whole_marker = self._finders["text"].find(self._pending)
        starts_with_marker = self._pending[:marker_index].strip() == ""
        if starts_with_marker and whole_marker in self._calls.start_markers:
            return (yield from self._on_call_marker(whole_marker, marker_index))
        if (
            starts_with_marker and not whole_marker and not self._at_eof
        ):  # More text may still complete a call's start marker.
            return _Outcome.NEEDS_MORE_TEXT
        if self._json_schema is not None:  # The text is the requested JSON value, even if it looks like a call.
            return _Outcome.PLAIN_TEXT
        if self._has_content or not stripped_pending.startswith(self._calls.format.bare_starts):
            return _Outcome.PLAIN_TEXT
        call_start = self._calls.bare_opener.match(stripped_pending)
        if call_start is Partial.MATCH and not self._at_eof:
            return _Outcome.NEEDS_MORE_TEXT
        if not isinstance(call_start, re.Match):
            return _Outcome.PLAIN_TEXT
        return (yield from self._on_held_call(stripped_pending, may_be_bare=True))

    def _on_call_marker(self, marker: str, marker_index: int) -> _MarkerStep:
        """Open a tool call at the start `marker` in the pending text, unless the model only talks about the call."""
        text = self._pending[marker_index:]
        after_marker = text[len(marker) :]
        allows_prose = self._json_schema is None  # With a schema, the grammar allows only a JSON value or a call.
        is_doubtful = allows_prose and (self._quote_tracker.may_be_quoting or self._has_mentioned_reasoning)
        is_alone_on_line = self._quote_tracker.line.strip() == "" and after_marker.startswith("\n")
        if is_doubtful or (allows_prose and not is_alone_on_line):
            call_start = self._calls.opener.match(after_marker)  # The start of a call, such as `{`, must follow.
            if call_start is None:
                return _Outcome.PLAIN_TEXT
            if call_start is Partial.MATCH:
                return _Outcome.PLAIN_TEXT if self._at_eof else _Outcome.NEEDS_MORE_TEXT

        if self.is_quoting:
            self._issues["fenced"] = 1
            return _Outcome.PLAIN_TEXT
        self._content_constraint = None  # The grammar that allowed the marker ends with it.
        if outcome := self._check_copy(text):
            return outcome
        if is_doubtful:
            return (yield from self._on_held_call(text))
        yield from self._flush_stop_filter()  # Emit the content that precedes the call.
        self._pending = after_marker
        self._open_call(marker)
        return _Outcome.CONSUMED

    def _check_copy(self, text: str) -> _Outcome | None:
        """Return None unless the call that begins `text` is, so far, a copy of one in the input."""
        copy_length = self._calls.measure_copy(text)
        if not copy_length:
            return None
        if copy_length == len(text) and not self._at_eof:
            return _Outcome.NEEDS_MORE_TEXT
        if self._calls.repeats_own_calls(text[:copy_length]):
            return None
        self._issues["fenced"] = 1
        return _Outcome.PLAIN_TEXT

    def _on_held_call(self, text: str, *, may_be_bare: bool = False) -> _MarkerStep:
        """Hold back `text` while it could consist only of calls, and yield the calls if the response ends with them.

        `text` runs from the first call to the end of the pending text.
        """
        ignorable_markers = self._markers.wrappers if self._markers else ()  # An example is `</answer>`.
        # Split the text into one piece per call. Until the stream ends, the text may end with an unfinished call.
        call_texts = self._calls.split_sections(text, ignorable_markers, is_complete=self._at_eof)
        self._guide_held_calls(call_texts or ())
        if call_texts is not None and not self._at_eof:
            return _Outcome.NEEDS_MORE_TEXT
        is_cut = call_texts is not None and self._was_truncated
        tool_calls = [] if is_cut else self._calls.parse_held(call_texts or (), may_be_bare=may_be_bare)
        if not tool_calls:
            if self._calls.match_offered_call(self._calls.strip_start(text)) is True:
                self._issues["truncated" if is_cut else "malformed"] = 1
            return _Outcome.PLAIN_TEXT
        self._pending = ""
        yield from self._flush_stop_filter()
        yield from self._emit_up_to_call_limit(tool_calls)
        return _Outcome.CONSUMED

    def _guide_held_calls(self, call_texts: Sequence[str]) -> None:
        """Constrain the last of the calls that are held back, once the first is recognizable as a call."""
        if not call_texts or self._at_eof or not self._calls.is_constrained:
            self._held_guide = None
            return
        may_be_mention = self._quote_tracker.line.strip() and "\n" not in call_texts[0]
        if may_be_mention or self._calls.match_offered_call(self._calls.strip_start(call_texts[0])) is not True:
            return
        index = len(call_texts) - 1
        if self._held_guide is None or self._held_guide.index != index:
            self._held_guide = HeldCallGuide(self._calls, index, self._reasoning_tags)
        self._held_guide.follow(call_texts[index])

    def _on_closer(self) -> _MarkerStep:
        """Drop the closers, such as `</answer>`, at the start of the pending text, if they really end the content.

        The content ends if the closers are followed by another message, by a tool call or by the end of the stream.
        """
        assert self._markers is not None, "a closer was found"
        closers = self._markers.closers
        rest = _strip_leading_markers(self._pending, closers)
        call_starts = self._tool_parser.start_markers if self._tool_parser else ()
        next_starts = tuple(start for start in (self._markers.message_start, *call_starts) if start)
        may_become_marker = any(marker.startswith(rest) and marker != rest for marker in closers + next_starts)
        if may_become_marker and not self._at_eof:  # This includes an empty `rest`.
            return _Outcome.NEEDS_MORE_TEXT
        is_end_of_stream = not rest
        has_content_ended = is_end_of_stream or (rest.startswith(next_starts) and not self.is_quoting)
        if not has_content_ended:
            return _Outcome.PLAIN_TEXT
        yield from self._flush_stop_filter()
        self._pending = rest
        self._enter_section("text")
        return _Outcome.CONSUMED

    def _open_call(self, marker: str, tool: Tool | None = None, *, may_use_grammar: bool = True) -> None:
        """Start a tool call after `marker`. The call is constrained if `may_use_grammar` and the engine allow that.

        Pass `tool` if the marker already says which tool is called, as a Harmony header does.
        """
        self._state = "call"
        self._content_constraint = None  # The JSON schema for the content must not apply to the call or after it.
        self._may_start_reasoning = False
        engine_supports_grammar = self._calls.is_constrained
        if may_use_grammar and engine_supports_grammar:
            self._guide = GuidedCalls(self._calls, marker, tool, self._reasoning_tags)
        else:
            self._call_text = marker
            self._calls.issues["unconstrained"] += 1

    def _advance_guide(self, guide: GuidedCalls) -> _Step:
        """Feed the pending text to the `guide`, and yield the tool calls that the text completes.

        Return True if the guide is done and ordinary parsing can continue. Return False if more text is needed, or if
        the response is finished.
        """
        text = self._take(len(self._pending))
        for call in guide.feed(text):
            yield from self._emit_calls([call])
            if self.is_finished:
                return False
        if self._has_last_call and guide.state != "between":
            has_next_call = guide.state in ("open", "abandoned")
            self.has_dropped_output = has_next_call or guide.text.strip() not in ("", _CALL_END)
            self.is_finished = True
            return False
        guide_expects_text = guide.state in ("open", "between")  # The guide is within a call, or between two calls.
        if guide_expects_text and not self._at_eof:
            return False
        self._remove_guide(guide)
        return True

    def _remove_guide(self, guide: GuidedCalls) -> None:
        """Return to ordinary parsing, because `guide` no longer constrains the tool calls or the stream has ended."""
        self._guide = None
        is_call_unfinished = guide.state in ("open", "abandoned")
        if is_call_unfinished:  # Parse the call's text again, now without a grammar.
            self._call_text = guide.marker
            self._pending = guide.text
            return
        # A guide is removed between calls only at the end of the stream. Its text is then a useless fragment of markup.
        self._pending = "" if guide.state == "between" else guide.text
        self._forbids_further_content = self._must_end_after_calls(omitted_end_marker=guide.state == "left")
        self._enter_section("text")

    def _must_end_after_calls(self, *, omitted_end_marker: bool) -> bool:
        """Whether the response must end after its constrained tool calls, instead of continuing with content."""
        # A model that has not learned the tool format would go on to invent the results of its calls. An omitted end
        # marker is a sign of such a model. The generic format is our own, so no model has learned it.
        may_invent_results = omitted_end_marker or self._calls.format.is_generic
        # No grammar constrains the content after the calls, so a request that requires a grammar must end here too.
        return may_invent_results or self._calls.requires_grammar

    def _emit(self, text: str) -> Iterator[ParsedOutput]:
        """Add `text` to the open tool call, or yield it as reasoning or content, depending on the current section."""
        if not text:
            return
        if self._state == "call":
            self._call_text += text
        elif self._state == "reasoning":
            self._quote_tracker.feed(text)  # The tracker can then tell whether a later marker is quoted.
            self._reasoning_pieces.append(text)
            yield TextDelta(text, _NO_TOKENS, "reasoning")
        elif self._forbids_further_content:  # The earlier tool calls must end the response, so drop the text.
            self.is_finished = self.has_dropped_output = True
        else:
            self._quote_tracker.feed(text)
            self._has_content = True
            if content := self._stop_filter.feed(text):
                yield TextDelta(content, _NO_TOKENS)
            self.is_finished = self._stop_filter.stopped  # A stop string ends the response.

    def _flush_stop_filter(self) -> Iterator[ParsedOutput]:
        """Emit buffered content, since a stop string cannot span reasoning or a tool call."""
        if buffered := self._stop_filter.flush():
            yield TextDelta(buffered, 0)

    def _finish_call(self, *, is_complete: bool) -> Iterator[ParsedOutput]:
        """Parse and yield the open tool call, and return to content. `is_complete` is false for a truncated call."""
        call_text = self._call_text
        self._call_text = ""
        self._enter_section("text")
        tool_calls = self._calls.parse(call_text) if is_complete else []
        if tool_calls:
            yield from self._emit_calls(tool_calls)
            return
        self._calls.issues["malformed" if is_complete else "truncated"] += 1
        yield from self._emit_broken_call(call_text)

    def _emit_broken_call(self, call_text: str) -> Iterator[ParsedOutput]:
        """Yield a malformed or truncated tool call as content, unless part of the call has already been streamed."""
        # The response continues as ordinary content, so no new section starts and further content is allowed.
        self._looks_for_leading_markers = False
        self._forbids_further_content = False
        was_streamed = self._call_streamer and self._call_streamer.has_started
        if not was_streamed:
            yield from self._emit(call_text)
            self._quote_tracker = QuoteTracker()  # Forget any quotation that the broken call has left open.
        if self._call_streamer:
            self._call_streamer.finish(calls=[])  # Reset the streamer for the next call.

    def _emit_calls(self, tool_calls: Sequence[ToolCall]) -> Iterator[ParsedOutput]:
        outputs = self._call_streamer.finish(tool_calls) if self._call_streamer else tool_calls
        return self._emit_up_to_call_limit(outputs)

    def _emit_up_to_call_limit(self, outputs: Iterable[ParsedOutput]) -> Iterator[ParsedOutput]:
        """Pass outputs through, and finish the response after one complete call unless parallel calls are allowed.

        A guide reports a call before its end marker. The model may still write that, so that the next prompt can repeat
        the reply as it is cached.
        """
        for output in outputs:
            if self._has_last_call:
                self.is_finished = self.has_dropped_output = True
                return
            yield output
            is_whole_call = isinstance(output, ToolCall) and output.arguments  # A streamed header has no arguments.
            if is_whole_call and not self._parallel_tool_calls:
                self._has_last_call = True
                self.is_finished = self._guide is None


def _closes_quotation(text: str, quote_character: str, *, at_eof: bool) -> bool:
    """Whether a closing `quote_character` comes within the first few characters of `text`."""
    # A quote character before a letter closes nothing, as in "I'll". So the next character must be known, unless the
    # stream has ended.
    no_letter_follows = r"(?!\w)" if at_eof else r"\W"
    return bool(re.match(_UP_TO_FOUR_NON_SPACES + quote_character + no_letter_follows, text))


def _may_start_with(text: str, prefixes: Sequence[str]) -> bool:
    """Whether `text` starts with one of the `prefixes`, or could do so once more text arrives."""
    return any(text.startswith(prefix) or prefix.startswith(text) for prefix in prefixes)


def _strip_leading_markers(text: str, markers: Sequence[str]) -> str:
    while marker := next(filter(text.startswith, markers), None):
        text = text.removeprefix(marker).lstrip()
    return text


def _create_marker_finders(markers: ReasoningMarkers | None, calls: ToolCallParser | None) -> dict[str, MarkerFinder]:
    """Return a finder for each parser state, for the markers that can end its section."""
    call_starts = calls.start_markers if calls else ()
    call_ends = (calls.end,) if calls else ()
    reasoning_ends = (markers.end,) if markers else ()
    content_ends = markers.closers if markers else ()  # Some reasoning models close their content, as with `</answer>`.
    header_tags = (calls.format.header_tag,) if calls else ()
    reasoning_tags = (markers.start, markers.end) if markers else ()
    return {
        "text": MarkerFinder([*call_starts, *content_ends, *header_tags, *reasoning_tags]),
        "reasoning": MarkerFinder(reasoning_ends),
        "call": MarkerFinder([*call_starts, *call_ends]),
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
_CALL_END = "<|call|>"
_MESSAGE_ENDS = MarkerFinder(("<|end|>", _CALL_END, "<|return|>"))
_MESSAGE_START = "<|start|>assistant"
_NEXT_HEADERS = (_MESSAGE_START, "<|channel|>")
_HEADERS_WITHOUT_CALL = Choice((HARMONY_MARKERS.start, HARMONY_MARKERS.content_start))
_HEADER_STARTS = ("<|start|>", "<|channel|>", _MESSAGE, "to=")


class HarmonyParser(OutputParser):
    """Parser for the Harmony format of gpt-oss, in which each message has a channel header.

        <|channel|>analysis<|message|>reasoning<|end|><|start|>assistant<|channel|>final<|message|>content

    A message whose header has `to=functions.NAME` is a tool call, and any channel other than analysis is content. A
    header is emitted only if it turns out to be plain text or a truncated tool call.

    As in `OutputParser`, the *pending* text is not parsed yet, and `_calls` is the parser for tool calls. A
    `_MarkerStep` yields parsed output, and returns an `_Outcome`, which says what became of the pending text.
    """

    def __init__(
        self,
        stops: Sequence[str],
        tool_parser: ToolCallParser | None,
        *,
        header: str | None = "",
        forbids_calls: bool = False,
        **options: Any,
    ) -> None:
        """Start inside a message's header, or directly in the content if `header` is None.

        `header` is the part of the header that the prompt already has. By default, the model writes the whole header.
        With `forbids_calls`, a grammar allows only the headers of reasoning and content.
        """
        # Harmony marks reasoning with a channel, so there are no reasoning markers.
        super().__init__(stops, reasoning_markers=None, tool_parser=tool_parser, **options)
        self._is_in_header = header is not None
        self._pending = header or ""
        self._header_constraint = _HEADERS_WITHOUT_CALL if forbids_calls else None
        # A JSON schema is enforced only after a header has chosen a content channel.
        self._content_constraint = self._header_constraint if header == "" else None
        # The base class has a marker finder per kind of section. In Harmony, all kinds end at the same markers.
        self._finders = dict.fromkeys(self._finders, _MESSAGE_ENDS)

    @property
    def _is_reasoning(self) -> bool:
        return not self._is_in_header and self._state == "reasoning"

    def _advance(self) -> _Step:
        """Parse the current message's header or its body. Return False if more text is needed."""
        if self._is_in_header:
            return self._advance_header()
        return (yield from super()._advance())

    def _advance_header(self) -> bool:
        """Consume a message's header once it is whole, and start the message. Return False if more text is needed."""
        if self._header_constraint and self._pending == _MESSAGE_START:
            self._content_constraint = self._header_constraint
        text = self._pending.lstrip()
        may_be_header = _may_start_with(text, _HEADER_STARTS)
        header, header_end, body = self._pending.partition(_MESSAGE)
        copy_outcome = None
        if header_end and self._tool_parser and TO_FUNCTIONS in header:
            copy_outcome = self._check_copy(self._pending[header.index(TO_FUNCTIONS) :])
        if may_be_header and header_end and copy_outcome is None:
            self._pending = body
            self._start_message(header + header_end)
        elif may_be_header and not self._at_eof and copy_outcome is not _Outcome.PLAIN_TEXT:
            return False
        elif may_be_header and text.startswith("<|") and TO_FUNCTIONS not in text:
            self._pending = ""  # The stream ended within a header's markup, and the header names no tool.
        else:  # The text is content: the model is not using the Harmony format, or its call is cut off or copied.
            self._is_in_header = False
            self._enter_section("text")
        return True

    def _on_marker(self, marker: str) -> _MarkerStep:
        """End the current message at `marker`, such as `<|end|>`, unless the marker is part of the message's text."""
        after_marker = self._pending[len(marker) :]
        # Once the reasoning budget is spent, a grammar forces the model to write the marker, so it always counts.
        was_marker_forced = self._is_over_reasoning_budget and self._is_reasoning
        if not was_marker_forced:  # The marker counts only before the next header, or at the end of the response.
            if not _may_start_with(after_marker, _NEXT_HEADERS):
                return _Outcome.PLAIN_TEXT
            if after_marker and self._state == "text" and self.is_quoting:
                return _Outcome.PLAIN_TEXT
            has_next_header = after_marker.startswith(_NEXT_HEADERS)
            if not has_next_header and not self._at_eof:
                return _Outcome.NEEDS_MORE_TEXT
        if self._state == "call":
            # A marker inside an argument's value is text, except at the very end of the response.
            is_end_of_response = self._at_eof and not after_marker
            if not is_end_of_response and self._calls.ends_in_value(self._call_text):
                return _Outcome.PLAIN_TEXT
            yield from self._finish_call(is_complete=True)
        yield from self._flush_stop_filter()
        self._pending = after_marker
        self._is_in_header = True
        return _Outcome.CONSUMED

    def _start_message(self, header: str) -> None:
        """Enter the section that a message's `header` names: a tool call, reasoning or content."""
        self._is_in_header = False
        if self._tool_parser and TO_FUNCTIONS in header:
            tool = self._tool_parser.tools.get(get_harmony_recipient(header))
            self._open_call(header, tool, may_use_grammar=tool is not None)
        elif "<|channel|>analysis" in header:
            self._enter_section("reasoning")
            self._content_constraint = None
        else:
            self._enter_section("text")
            self._content_constraint = self._json_schema


MAX_MARKER_CHARACTERS = 64
"""Maximum length of a marker at the end of a prompt, including trailing whitespace."""


def resolve_enable_thinking(params: ChatParams) -> bool | None:
    """Return the chat template's `enable_thinking` value; None keeps the model's default."""
    if params.json_schema is not None:
        return False
    has_effort = params.reasoning_effort not in {None, "none", "minimal"}
    if params.think is None and (has_effort or params.reasoning_budget):  # Either would do nothing without reasoning.
        return True
    return params.think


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
        forbids_calls = params.forbids_calls and supports_grammar
        return _create_harmony_parser(params, prompt_end, tool_parser, forbids_calls=forbids_calls)
    prompt_suffix, initial_state = _choose_response_start(params, prompt_end, reasoning_markers, tool_parser)
    if params.json_schema is not None:  # A schema turns reasoning off, so the parser needs no reasoning markers.
        reasoning_markers = None
    has_reasoned = _ends_after_reasoning(prompt_end + prompt_suffix, reasoning_markers) if reasoning_markers else False
    options: dict[str, Any] = _get_parser_options(params) | {"has_reasoned": has_reasoned, "prefill": prefill}
    parser = OutputParser(params.stop, reasoning_markers, tool_parser, initial_state=initial_state, **options)
    return prompt_suffix, parser


def _choose_response_start(
    params: ChatParams, prompt_end: str, markers: ReasoningMarkers | None, tool_parser: ToolCallParser | None
) -> tuple[str, ParserState]:
    """Return the text to append to the prompt, and the kind of section in which the response then starts."""
    text_to_skip_reasoning = ""
    if markers and prompt_end.rstrip().endswith(markers.start):  # The chat template has opened the reasoning.
        skips_reasoning = params.must_call or resolve_enable_thinking(params) is False
        if not skips_reasoning:
            return "", "reasoning"
        text_to_skip_reasoning = f"\n{markers.end}\n\n{markers.content_start}"
    if tool_parser is not None and params.must_call:  # Begin the call for the model.
        return text_to_skip_reasoning + tool_parser.call_prefix, "call"
    return text_to_skip_reasoning, "text"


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
    return ToolCallParser(
        task_id,
        tool_format,
        params.enabled_tools,
        is_constrained=supports_grammar,
        requires_grammar=params.must_call or requires_tool_grammar(params),
        only_offered_tools=bool(params.only_offered_tools),
        messages=params.messages,
    )


def _create_harmony_parser(
    params: ChatParams, prompt_end: str, tool_parser: ToolCallParser | None, *, forbids_calls: bool
) -> tuple[str, OutputParser]:
    """Return the text to append to a gpt-oss prompt, and the parser for the response.

    Each gpt-oss message starts with a header that names its channel, and content belongs in the `final` channel. If the
    response has to be a single message, its header goes into the prompt, and the plain parser suffices.
    """
    final_header = HARMONY_MARKERS.content_start
    is_in_final_channel = prompt_end.rstrip().endswith(final_header)
    text_to_enter_final_channel = "" if is_in_final_channel else final_header
    uses_harmony_calls = tool_parser is not None and tool_parser.format is TOOL_FORMATS["harmony"]
    options = _get_parser_options(params)

    if tool_parser is not None and params.must_call:  # Begin the call for the model.
        header = "" if uses_harmony_calls else text_to_enter_final_channel  # Other formats write calls as content.
        parser = OutputParser(params.stop, tool_parser=tool_parser, initial_state="call", **options)
        return header + tool_parser.call_prefix, parser

    has_schema = params.json_schema is not None
    if uses_harmony_calls:  # The model needs headers to call tools, unless a JSON value has to come next.
        is_single_message = has_schema and is_in_final_channel
    else:  # A JSON value is content, and so is a call in another format.
        is_single_message = has_schema or tool_parser is not None
    if is_single_message:
        return text_to_enter_final_channel, OutputParser(params.stop, tool_parser=tool_parser, **options)

    if is_in_final_channel:  # Content comes next, but further messages may follow.
        return "", HarmonyParser(params.stop, tool_parser, header=None, **options)
    return _start_harmony_response(
        params, tool_parser, uses_harmony_calls=uses_harmony_calls, forbids_calls=forbids_calls
    )


def _start_harmony_response(
    params: ChatParams, tool_parser: ToolCallParser | None, *, uses_harmony_calls: bool, forbids_calls: bool
) -> tuple[str, OutputParser]:
    """Return the text that skips gpt-oss's reasoning if the request disables it, and a parser for what follows."""
    options = _get_parser_options(params)
    may_reason = resolve_enable_thinking(params) is not False
    if may_reason:  # The model writes the whole header, and so chooses its channel.
        return "", HarmonyParser(params.stop, tool_parser, forbids_calls=forbids_calls, **options)
    if uses_harmony_calls:  # Write an empty reasoning message, and let the model choose between a call and content.
        empty_reasoning = HARMONY_MARKERS.start + HARMONY_MARKERS.end
        unfinished_header = "<|channel|>"
        prompt_suffix = f"{empty_reasoning}<|start|>assistant{unfinished_header}"
        return prompt_suffix, HarmonyParser(params.stop, tool_parser, header=unfinished_header, **options)
    # Write the whole header of a content message. With `header=None`, the parser starts directly in the content.
    return HARMONY_MARKERS.content_start, HarmonyParser(params.stop, tool_parser, header=None, **options)
