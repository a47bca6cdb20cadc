"""Split streamed model output into content, reasoning and tool calls, and apply stop strings.

The parsers work on text, not tokens. Their output does not depend on how the stream is chunked.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from exo_cli.engine.core.chunks import Chosen
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import EngineError, Piece
from exo_cli.engine.inference.text.tool_parser import TO_FUNCTIONS, CallReader, Writing


class StopFilter:
    """Truncates a text stream at the first stop string, buffering partial matches.

    The match that ends first wins, and the longest breaks a tie. Stop strings must not be empty.
    """

    def __init__(self, stops: Sequence[str]) -> None:
        self._stops = tuple(stops)
        self._longest = max(map(len, stops), default=0)
        self._held = ""
        self.stopped = False
        self.found = self.after = ""
        """The stop string that matched and the text after it."""

    @property
    def held_characters(self) -> int:
        """Length of the buffered partial match."""
        return len(self._held)

    def feed(self, text: str) -> str:
        """Return the text that is safe to emit. A match sets `stopped` and suppresses all later text."""
        if self.stopped or not self._stops:
            return "" if self.stopped else text
        pending = self._held + text
        matches = [(index + len(stop), index) for stop in self._stops if (index := pending.find(stop)) >= 0]
        if matches:
            end, start = min(matches)
            self.stopped, self._held = True, ""
            self.found, self.after = pending[start:end], pending[end:]
            return pending[:start]
        buffered = self._beginning(pending)
        self._held = pending[len(pending) - buffered :]
        return pending[: len(pending) - buffered]

    def release(self) -> str:
        """Return and clear the buffer when the stream ends without a match."""
        text, self._held = self._held, ""
        return text

    def _beginning(self, text: str) -> int:
        """Return the length of the longest suffix of `text` that is a prefix of a stop string."""
        for length in range(min(self._longest - 1, len(text)), 0, -1):
            tail = text[len(text) - length :]
            if any(stop.startswith(tail) for stop in self._stops):
                return length
        return 0


@dataclass(frozen=True, slots=True)
class Thinking:
    """Delimiters of a model's reasoning. `ignored` markers wrap the content, and `content_start` opens it."""

    start: str = "<think>"
    end: str = "</think>"
    answer: str = ""
    silent: tuple[str, ...] = ()


CHANNELS = Thinking("<|channel|>analysis<|message|>", "<|end|>", "<|channel|>final<|message|>")
"""The Harmony format of gpt-oss, in which each message names its channel."""
_KIMI3 = Thinking(
    "<|open|>think<|sep|>",
    "<|close|>think<|sep|>",
    "<|open|>response<|sep|>",
    ("<|open|>response<|sep|>", "<|close|>response<|sep|>", "<|close|>message<|sep|>"),
)
_BY_TOKEN = {
    "<|channel|>": CHANNELS,
    "<think>": Thinking(),
    "<longcat_think>": Thinking("<longcat_think>", "</longcat_think>"),
    "\u25c1think\u25b7": Thinking("\u25c1think\u25b7", "\u25c1/think\u25b7"),
    "<|think:start|>": Thinking("<|think:start|>", "<|think:end|>"),
    "<|channel>": Thinking("<|channel>thought", "<channel|>"),
    "<|end_of_msg|>": _KIMI3,
}
"""Keyed by a token unique to each format. mlx-lm exposes these markers only through its tokenizers."""


def thinking_of(has_token: Callable[[str], bool], template: str) -> Thinking | None:
    """Detect reasoning markers from the vocabulary or chat template. Return None for non-reasoning models."""
    detected = next((markers for token, markers in _BY_TOKEN.items() if has_token(token)), None)
    return detected or (Thinking() if Thinking().end in template else None)


Said = Piece | ToolCall
State = Literal["text", "reasoning", "call"]


class Speech:
    """Incremental parser for one response. Input is ignored once `is_finished` is set.

    Whitespace after a marker is dropped. Stop strings apply only to content. A truncated or malformed tool call is
    emitted as content.
    """

    def __init__(
        self,
        stops: Sequence[str],
        thinking: Thinking | None = None,
        calls: CallReader | None = None,
        *,
        begins: State = "text",
        several_calls: bool = True,
    ) -> None:
        """Start in `initial_state`, the section that the prompt left open."""
        self._thinking, self._calls, self._several_calls = thinking, calls, several_calls
        self._stops = StopFilter(stops)
        self.is_over = False
        self._state: State = begins
        self._call = [calls.opening] if calls and begins == "call" else []
        self._is_behind_mark = begins == "reasoning"
        self._has_answered = False
        self._watch = self._watch_for_marks()

    @property
    def held_characters(self) -> int:
        """Number of characters received but not yet emitted."""
        return self._watch.held_characters + self._stops.held_characters + sum(map(len, self._call))

    @property
    def stopped_by(self) -> str | None:
        """The stop string that matched, if any."""
        return self._stops.found or None

    def feed(self, text: str) -> Iterator[Said]:
        """Consume `text` and yield the outputs it completes."""
        while not self.is_over:
            yield from self._say(self._watch.feed(text))
            if not self._watch.stopped:
                return
            marker, text = self._watch.found, self._watch.after
            yield from self._turn(marker)
            self._watch = self._watch_for_marks()

    def take(self, text: str) -> list[Said]:
        """Consume one token's text and count the token on the last delta."""
        return with_last(list(self.feed(text)), tokens=1)

    def close(self, *, is_whole: bool) -> Iterator[Said]:
        """Flush buffered text. `is_complete` is false if generation was truncated."""
        if self.is_over:
            return
        yield from self._say(self._watch.release())
        if self._state == "call":
            yield from self._end_call(is_whole=is_whole)
        yield from self._release()

    def _watch_for_marks(self) -> StopFilter:
        markers = set[str]()
        if self._thinking and self._state != "call":
            markers.add(self._thinking.start if self._state == "text" else self._thinking.end)
            markers.update(self._thinking.silent)
        if self._calls:
            markers.add(self._calls.end if self._state == "call" else self._calls.start)
        return StopFilter(sorted(markers - {""}))

    def _turn(self, mark: str) -> Iterator[Said]:
        """Apply the state transition for `marker`."""
        if self._state == "call":
            self._call.append(mark)
            if self._calls and mark == self._calls.end:
                yield from self._end_call(is_whole=True)
            return
        yield from self._release()
        self._is_behind_mark = True
        if self._calls and mark == self._calls.start:
            self._state, self._call = "call", [mark]
        elif self._thinking and mark in self._thinking.silent:
            self._state = "text"
        else:
            self._state = "reasoning" if self._state == "text" else "text"

    def _say(self, text: str) -> Iterator[Said]:
        """Route marker-free text to the current tool call, reasoning or content."""
        if self._state == "call":
            self._call.append(text)
            return
        if self._is_behind_mark:
            text = text.lstrip()
            self._is_behind_mark = not text
        if not text:
            return
        if self._state == "reasoning":
            yield Piece(text, 0, "reasoning")
        elif self._calls and not self._calls.start and not self._has_answered and text.startswith(self._calls.opening):
            self._state, self._call = "call", [text]
        else:
            yield from self._answer(text)

    def _answer(self, text: str) -> Iterator[Said]:
        self._has_answered = True
        if content := self._stops.feed(text):
            yield Piece(content, 0)
        self.is_over = self._stops.stopped

    def _release(self) -> Iterator[Said]:
        """Emit buffered content, since a stop string cannot span reasoning or a tool call."""
        if buffered := self._stops.release():
            yield Piece(buffered, 0)

    def _end_call(self, *, is_whole: bool) -> Iterator[Said]:
        text, self._call, self._state = "".join(self._call), [], "text"
        assert self._calls is not None, "the call state requires a tool parser"
        tool_calls = self._calls.read(text) if is_whole else []
        self._is_behind_mark = bool(tool_calls)
        if not tool_calls:
            yield from self._answer(text)
        elif self._several_calls:
            yield from tool_calls
        else:
            yield tool_calls[0]
            self.is_over = True


def with_last(said: Sequence[Said], *, tokens: int = 0, logprobs: tuple[Chosen, ...] = ()) -> list[Said]:
    """Attach a token count and logprobs to the final text delta, appending an empty delta if needed."""
    if said and isinstance(last := said[-1], Piece):
        return [*said[:-1], replace(last, tokens=last.tokens + tokens, logprobs=logprobs)]
    return [*said, Piece("", tokens, logprobs=logprobs)]


_MESSAGE = "<|message|>"
_MARKS = ("<|start|>", "<|channel|>", _MESSAGE, "<|end|>", "<|call|>", "<|return|>")
_RECIPIENT = "to="


class Channels(Speech):
    """Parser for the Harmony format of gpt-oss, in which each message has a channel header.

        <|channel|>analysis<|message|>reasoning<|end|><|start|>assistant<|channel|>final<|message|>content

    A message to `functions.NAME` is a tool call, and any channel other than analysis is content. A header is emitted
    only if it turns out to be plain text or a truncated tool call.
    """

    def __init__(
        self,
        stops: Sequence[str],
        calls: CallReader | None,
        *,
        header: str | None = "",
        several_calls: bool = True,
    ) -> None:
        """Continue the partial `header` that ends the prompt. None means that content comes next."""
        super().__init__(stops, None, calls, several_calls=several_calls)
        self._header = header

    @property
    def held_characters(self) -> int:
        """Number of characters not yet emitted, including a partial header."""
        return super().held_characters + len(self._header or "")

    def close(self, *, is_whole: bool) -> Iterator[Said]:
        """Flush buffered text, including a partial header that is plain text or a truncated tool call."""
        yield from super().close(is_whole=is_whole)
        if self._header and not self.is_over and (self._header[0] != "<" or TO_FUNCTIONS in self._header):
            text, self._header = self._header, None
            yield from self._answer(text)
            yield from self._release()

    def _watch_for_marks(self) -> StopFilter:
        return StopFilter(_MARKS)

    def _turn(self, mark: str) -> Iterator[Said]:
        if self._header is not None:
            if mark == _MESSAGE:
                self._open(self._header + mark)
            else:
                self._header += mark
        elif mark != _MESSAGE:
            if self._state == "call":
                yield from self._end_call(is_whole=True)
            yield from self._release()
            self._header = mark

    def _open(self, header: str) -> None:
        """Select the parser state from a complete header."""
        self._header, self._is_behind_mark = None, True
        if self._calls and TO_FUNCTIONS in header:
            self._state, self._call = "call", [header]
        else:
            self._state = "reasoning" if "<|channel|>analysis" in header else "text"

    def _say(self, text: str) -> Iterator[Said]:
        if self._header is None:
            yield from super()._say(text)
            return
        self._header += text
        stripped = self._header.lstrip()
        if stripped and stripped[0] != "<" and not stripped.startswith(_RECIPIENT[: len(stripped)]):
            # The model is not using the Harmony format.
            text, self._header, self._is_behind_mark = self._header, None, True
            yield from super()._say(text)


MARK_CHARACTERS = 64
"""Maximum length of a marker at the end of a prompt, including trailing whitespace."""


def may_think(params: ChatParams) -> bool | None:
    """Return the chat template's `enable_thinking` value; None keeps the model's default."""
    return False if params.json_schema is not None else params.think


def listened(
    task_id: str,
    params: ChatParams,
    prompt_end: str,
    thinking: Thinking | None,
    writing: Callable[[], Writing | None],
) -> tuple[str, Speech]:
    """Return a suffix to append to the prompt and the parser for the response.

    The suffix starts the response in order to force a tool call or skip reasoning.

    Raises:
        EngineError: The requested tools cannot be used.
    """
    tool_parser = _reader(task_id, params, writing)
    if thinking == CHANNELS:
        return _on_channels(params, prompt_end, tool_parser)
    initial_state: State = "text"
    prompt_suffix = ""
    if thinking:
        # Check only the end of the prompt, because messages may quote the marker.
        if prompt_end.rstrip().endswith(thinking.start):
            initial_state = "reasoning"
        if initial_state == "reasoning" and (params.must_call or may_think(params) is False):
            initial_state, prompt_suffix = "text", f"\n{thinking.end}\n\n{thinking.answer}"
    if tool_parser is not None and params.must_call:
        initial_state, prompt_suffix = "call", prompt_suffix + tool_parser.opening
    # Markers inside JSON strings are data.
    markers = None if params.json_schema is not None else thinking
    return prompt_suffix, Speech(
        params.stop, markers, tool_parser, begins=initial_state, several_calls=params.several_calls
    )


def _reader(task_id: str, params: ChatParams, writing: Callable[[], Writing | None]) -> CallReader | None:
    if params.must_call and not params.offered:
        raise EngineError(f"tool_choice {params.tool_choice!a} does not match any tool", "bad_request")
    if not params.offered:
        return None
    if params.json_schema is not None:
        raise EngineError("tools cannot be combined with a JSON schema", "bad_request")
    if (tool_format := writing()) is None:
        raise EngineError("this model's chat template does not support tools", "bad_request")
    return CallReader(task_id, tool_format, params.offered)


def _on_channels(params: ChatParams, prompt_end: str, calls: CallReader | None) -> tuple[str, Speech]:
    parallel_tool_calls = params.several_calls
    if calls is not None and params.must_call:
        return calls.opening, Channels(params.stop, calls, header=calls.opening, several_calls=parallel_tool_calls)
    if prompt_end.rstrip().endswith(CHANNELS.answer):
        prompt_suffix = ""
    elif may_think(params) is False:
        prompt_suffix = CHANNELS.answer
    else:
        return "", Channels(params.stop, calls, several_calls=parallel_tool_calls)
    if params.json_schema is not None:
        return prompt_suffix, Speech(params.stop)
    return prompt_suffix, Channels(params.stop, calls, header=None, several_calls=parallel_tool_calls)
