"""How an answer begins, and who listens to it: the same for every engine that makes its own prompts.

It knows prompts as text, and no tokens. Where a model has to call, or is not to think, the first words of its answer
are written in its stead.

What a model says on channels, told apart: gpt-oss writes messages, each with a header that says what it is.

    <|channel|>analysis<|message|>reasoning<|end|><|start|>assistant<|channel|>final<|message|>the answer

A message to `functions.NAME` is a call; one on any other channel than analysis is the answer. Headers come out as
nothing, unless it turns out that there was none, or that a call was cut off in its header. The laws are those of
`speech`.

What a model says, told apart: its answer, its reasoning, and the calls that it wants made.

It knows the marks between which they stand, and no tokens. Laws: what comes out does not depend on where the text is
cut; blanks right behind a mark belong to the mark; stop strings are looked for in the answer alone; a call that is cut
off or broken comes out as the text that it was.

The marks with which models tell what they think from what they answer.

It knows how families write them, and nothing of the text between them: that is told apart in `speech`, and where a
model opens channels in `channels`. mlx-lm knows most of them too, but only with its tokenizers around them.

Stop strings in a stream of text, however the text is cut.

It knows characters, not tokens. Law: the output does not depend on where the stream is cut; it ends right before the
first match, which is the one that is complete first (of those that end together, the longest).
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
    """Holds back what could be the beginning of a stop string. Empty stop strings are refused before they get here."""

    def __init__(self, stops: Sequence[str]) -> None:
        """Watch for any of `stops`."""
        self._stops = tuple(stops)
        self._longest = max(map(len, stops), default=0)
        self._held = ""
        self.stopped = False
        self.found = self.after = ""
        """The stop string that matched, and what had come behind it."""

    @property
    def held_characters(self) -> int:
        """How much it holds back."""
        return len(self._held)

    def feed(self, text: str) -> str:
        """The text that is free now; sets `stopped` at a match, after which nothing comes out any more."""
        if self.stopped or not self._stops:
            return "" if self.stopped else text
        pending = self._held + text
        matches = [(at + len(stop), at) for stop in self._stops if (at := pending.find(stop)) >= 0]
        if matches:
            end, start = min(matches)
            self.stopped, self._held = True, ""
            self.found, self.after = pending[start:end], pending[end:]
            return pending[:start]
        held = self._beginning(pending)
        self._held = pending[len(pending) - held :]
        return pending[: len(pending) - held]

    def release(self) -> str:
        """What was held back and is free because the stream has ended without a match."""
        text, self._held = self._held, ""
        return text

    def _beginning(self, text: str) -> int:
        """How many characters at the end of `text` could begin a stop string."""
        for length in range(min(self._longest - 1, len(text)), 0, -1):
            tail = text[len(text) - length :]
            if any(stop.startswith(tail) for stop in self._stops):
                return length
        return 0


@dataclass(frozen=True, slots=True)
class Thinking:
    """The marks around a model's reasoning. `silent` ones stand around the answer; `answer`, one of them, opens it."""

    start: str = "<think>"
    end: str = "</think>"
    answer: str = ""
    silent: tuple[str, ...] = ()


CHANNELS = Thinking("<|channel|>analysis<|message|>", "<|end|>", "<|channel|>final<|message|>")
"""Of gpt-oss: each message says on which channel it is."""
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
"""By a token that only the vocabularies of such models have."""


def thinking_of(has_token: Callable[[str], bool], template: str) -> Thinking | None:
    """The marks of a model with these tokens and this template; None when it does not think."""
    found = next((marks for token, marks in _BY_TOKEN.items() if has_token(token)), None)
    return found or (Thinking() if Thinking().end in template else None)


Said = Piece | ToolCall
State = Literal["text", "reasoning", "call"]


class Speech:
    """The text of one answer, given in pieces. `is_over`: whatever follows does not belong to it."""

    def __init__(
        self,
        stops: Sequence[str],
        thinking: Thinking | None = None,
        calls: CallReader | None = None,
        *,
        begins: State = "text",
        several_calls: bool = True,
    ) -> None:
        """`begins` is what the end of the prompt has opened already."""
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
        """How much of the text is still to come out, as whatever it may be."""
        return self._watch.held_characters + self._stops.held_characters + sum(map(len, self._call))

    @property
    def stopped_by(self) -> str | None:
        """The stop string that was found."""
        return self._stops.found or None

    def feed(self, text: str) -> Iterator[Said]:
        """What is free now."""
        while not self.is_over:
            yield from self._say(self._watch.feed(text))
            if not self._watch.stopped:
                return
            mark, text = self._watch.found, self._watch.after
            yield from self._turn(mark)
            self._watch = self._watch_for_marks()

    def take(self, text: str) -> list[Said]:
        """What is free now that one token said this; the count of it goes with the last piece."""
        return with_last(list(self.feed(text)), tokens=1)

    def close(self, *, is_whole: bool) -> Iterator[Said]:
        """What was held back. `is_whole`: the model came to its end, and was not cut off."""
        if self.is_over:
            return
        yield from self._say(self._watch.release())
        if self._state == "call":
            yield from self._end_call(is_whole=is_whole)
        yield from self._release()

    def _watch_for_marks(self) -> StopFilter:
        marks = set[str]()
        if self._thinking and self._state != "call":
            marks.add(self._thinking.start if self._state == "text" else self._thinking.end)
            marks.update(self._thinking.silent)
        if self._calls:
            marks.add(self._calls.end if self._state == "call" else self._calls.start)
        return StopFilter(sorted(marks - {""}))

    def _turn(self, mark: str) -> Iterator[Said]:
        """A mark stands here."""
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
        """Text without marks."""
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
        if free := self._stops.feed(text):
            yield Piece(free, 0)
        self.is_over = self._stops.stopped

    def _release(self) -> Iterator[Said]:
        """No stop string reaches over what is not the answer."""
        if held := self._stops.release():
            yield Piece(held, 0)

    def _end_call(self, *, is_whole: bool) -> Iterator[Said]:
        text, self._call, self._state = "".join(self._call), [], "text"
        assert self._calls is not None, "nobody else opens a call"
        calls = self._calls.read(text) if is_whole else []
        self._is_behind_mark = bool(calls)
        if not calls:
            yield from self._answer(text)
        elif self._several_calls:
            yield from calls
        else:
            yield calls[0]
            self.is_over = True


def with_last(said: Sequence[Said], *, tokens: int = 0, logprobs: tuple[Chosen, ...] = ()) -> list[Said]:
    """The same, and its last piece tells this too; where a call or nothing is the last, one without text does."""
    if said and isinstance(last := said[-1], Piece):
        return [*said[:-1], replace(last, tokens=last.tokens + tokens, logprobs=logprobs)]
    return [*said, Piece("", tokens, logprobs=logprobs)]


_MESSAGE = "<|message|>"
_MARKS = ("<|start|>", "<|channel|>", _MESSAGE, "<|end|>", "<|call|>", "<|return|>")
_RECIPIENT = "to="


class Channels(Speech):
    """The text of one answer, given in pieces. It begins in a header, unless the prompt has written that."""

    def __init__(
        self,
        stops: Sequence[str],
        calls: CallReader | None,
        *,
        header: str | None = "",
        several_calls: bool = True,
    ) -> None:
        """`header`: as much of it as the prompt says already; None where it says all, and what comes is the answer."""
        super().__init__(stops, None, calls, several_calls=several_calls)
        self._header = header

    @property
    def held_characters(self) -> int:
        """As in any speech."""
        return super().held_characters + len(self._header or "")

    def close(self, *, is_whole: bool) -> Iterator[Said]:
        """As in any speech."""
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
        """A header is complete: what follows is its message."""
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
        begun = self._header.lstrip()
        if begun and begun[0] != "<" and not begun.startswith(_RECIPIENT[: len(begun)]):
            # A model that has not learnt of channels, or has forgotten them.
            text, self._header, self._is_behind_mark = self._header, None, True
            yield from super()._say(text)


MARK_CHARACTERS = 64
"""A mark at the end of a prompt has no more, with the blanks behind it."""


def may_think(params: ChatParams) -> bool | None:
    """What the chat template is told: None leaves it to the model."""
    return False if params.json_schema is not None else params.think


def listened(
    task_id: str,
    params: ChatParams,
    prompt_end: str,
    thinking: Thinking | None,
    writing: Callable[[], Writing | None],
) -> tuple[str, Speech]:
    """What the prompt ends with besides, and who listens to what follows.

    Raises:
        EngineError: the tools that are asked for cannot be offered.
    """
    calls = _reader(task_id, params, writing)
    if thinking == CHANNELS:
        return _on_channels(params, prompt_end, calls)
    begins: State = "text"
    lead = ""
    if thinking:
        # Not anywhere in the prompt: somebody may write of such marks.
        if prompt_end.rstrip().endswith(thinking.start):
            begins = "reasoning"
        if begins == "reasoning" and (params.must_call or may_think(params) is False):
            begins, lead = "text", f"\n{thinking.end}\n\n{thinking.answer}"
    if calls is not None and params.must_call:
        begins, lead = "call", lead + calls.opening
    # Marks in the strings of a value are part of it.
    marks = None if params.json_schema is not None else thinking
    return lead, Speech(params.stop, marks, calls, begins=begins, several_calls=params.several_calls)


def _reader(task_id: str, params: ChatParams, writing: Callable[[], Writing | None]) -> CallReader | None:
    if params.must_call and not params.offered:
        raise EngineError(f"tool_choice is {params.tool_choice!a}, and there is no such tool", "bad_request")
    if not params.offered:
        return None
    if params.json_schema is not None:
        raise EngineError("an answer that is JSON of a schema calls no tools: leave out one of them", "bad_request")
    if (written := writing()) is None:
        raise EngineError("this model has not learnt to use tools: its chat template knows none", "bad_request")
    return CallReader(task_id, written, params.offered)


def _on_channels(params: ChatParams, prompt_end: str, calls: CallReader | None) -> tuple[str, Speech]:
    several = params.several_calls
    if calls is not None and params.must_call:
        return calls.opening, Channels(params.stop, calls, header=calls.opening, several_calls=several)
    if prompt_end.rstrip().endswith(CHANNELS.answer):
        lead = ""
    elif may_think(params) is False:
        lead = CHANNELS.answer
    else:
        return "", Channels(params.stop, calls, several_calls=several)
    if params.json_schema is not None:
        return lead, Speech(params.stop)
    return lead, Channels(params.stop, calls, header=None, several_calls=several)
