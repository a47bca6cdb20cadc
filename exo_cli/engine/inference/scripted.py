"""The scripted engine: does on cue what a real one does by accident. The instance says `scripted:FILE`.

The format of the file is described in `exo_cli.engine.inference.scripted`. Tokens go through the same stop strings and
the same limit on their number as those of a model, and no more images come than were asked for; a cancel is obeyed at
every step except in `block hard`. It needs no model and no mlx.

Tasks that each are a generator of their own, going on in turn: for engines that have no batch.

It knows what a step gives, and nothing of what the generators do. One that has nothing to give yet gives the seconds
for which that will be so at least; it must not wait by itself, or all the others wait with it.

Reading the script of the scripted engine: text to directives, with the number of the line at fault.

The format, one directive a line; blank lines and lines that begin with `#` are ignored:

    token TEXT          one token of output; `"..."` is a JSON string (for blanks at the ends and for line ends);
                        {n} in it is the number of tokens before it in this request
    image DATA          one image, as base64; for image requests: they pass over tokens, as chats pass over images
    partial DATA        the same, of an image that is not finished
    echo                the last user message, one token a word; of an edit the image that was given
    sleep SECONDS       wait
    rate TOKENS         from here on at most so many tokens a second (0: as fast as they come)
    repeat N DIRECTIVE  do it N times; `repeat forever DIRECTIVE` until the request is cancelled or full
    block               never go on; a cancel (or the order to stop) ends it
    block hard          never go on, whatever happens
    raise MESSAGE       fail here
    abort               the process aborts (a real SIGABRT)
    exit CODE           the process exits
    print TEXT          print on standard output, as a library might
    finish REASON       the request ends here: stop (also the end of the script) or length
    layers N            while loading: report N layers as loaded
    once FILE DIRECTIVE only if FILE is not there yet; it is made (so that a restarted process gets past it)

    seats N             so many requests are at work at once (1 unless it is said)
    on PHASE DIRECTIVE  do it in that phase, not in a request; PHASE is connect, load, warmup, follow or stop

    request N:          the lines below are the body of the Nth request of this process (counted from 1)
    rank N:             the lines below hold on that rank only
    always:             the lines below are for requests without a body of their own, on every rank (as at the top)

How the ranks of a group find each other when no library does that. It knows addresses, and nothing of work.
"""

import base64
import json
import os
import re
import socket
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import repeat
from pathlib import Path
from typing import cast

from exo_cli.engine.core.chunks import FinishReason, Usage
from exo_cli.engine.core.images import Image
from exo_cli.engine.core.tasks import GenerationParams, ImageParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import (
    CalledOffError,
    Cancelled,
    EngineError,
    Loaded,
    Made,
    Piece,
    Progress,
    Result,
    Setting,
)
from exo_cli.engine.inference.text.output_parser import Speech, Thinking
from exo_cli.engine.inference.text.tool_parser import CallReader, writing

_MEET_SECONDS = 30.0
_POLL_SECONDS = 0.005


def meet(ring: Sequence[str], rank: int) -> None:
    """Return when all ranks are in here: each listens at its own endpoint and reaches all others.

    Raises:
        EngineError: somebody did not come within `_MEET_SECONDS`.
    """
    addresses = [(host.strip("[]"), int(port)) for host, _, port in (each.rpartition(":") for each in ring)]
    end = time.monotonic() + _MEET_SECONDS
    family = socket.AF_INET6 if ":" in addresses[rank][0] else socket.AF_INET
    with socket.create_server(addresses[rank], family=family, backlog=len(ring)) as server:
        for other in (address for at, address in enumerate(addresses) if at != rank):
            while True:
                try:
                    socket.create_connection(other, timeout=1.0).close()
                    break
                except OSError as error:
                    if time.monotonic() > end:
                        raise EngineError(f"no rank at {other[0]}:{other[1]}: {error}", "no_group") from None
                    time.sleep(_POLL_SECONDS)
        for _ in ring[1:]:
            server.settimeout(max(0.001, end - time.monotonic()))
            try:
                server.accept()[0].close()
            except TimeoutError:
                raise EngineError("not all ranks came", "no_group") from None


PHASES = ("connect", "load", "warmup", "follow", "stop")
REASONS = ("stop", "length")


@dataclass(frozen=True, slots=True)
class Directive:
    """One thing to do. `count` is None for ever; `inner` is what `repeat` and `once` do."""

    verb: str
    text: str = ""
    number: float = 0
    count: int | None = None
    inner: "Directive | None" = None


@dataclass(slots=True)
class Script:
    """What a rank does: bodies of requests by their number (0: any other), and directives by phase."""

    seats: int = 1
    requests: dict[int, list[Directive]] = field(default_factory=dict[int, list[Directive]])
    phases: dict[str, list[Directive]] = field(default_factory=dict[str, list[Directive]])

    def body(self, number: int) -> list[Directive]:
        """What the request of that number does."""
        return self.requests.get(number, self.requests.get(0, []))


def read_script(lines: Iterable[str], rank: int) -> Script:
    """The script as it holds for one rank.

    Raises:
        EngineError: a line is wrong; the message has its number.
    """
    script, request, here = Script(), 0, True
    for number, raw in enumerate(lines, 1):
        line = raw.strip()
        if not line or line.startswith("#"):
            continue
        try:
            if section := re.fullmatch(r"(request|rank|always)(?:\s+(\d+))?\s*:", line):
                request, here = _section(section[1], section[2], rank)
            elif line.startswith("seats "):
                script.seats = max(1, int(_number("seats", line.removeprefix("seats ").strip())))
            elif line.startswith("on "):
                phase, _, rest = line.removeprefix("on ").strip().partition(" ")
                if phase not in PHASES:
                    raise ValueError(f"unknown phase {phase!r} (known: {', '.join(PHASES)})")
                directive = _directive(rest)
                if here:
                    script.phases.setdefault(phase, []).append(directive)
            else:
                directive = _directive(line)
                if here:
                    script.requests.setdefault(request, []).append(directive)
        except ValueError as error:
            raise EngineError(f"script line {number}: {error}", "bad_script") from error
    return script


def _section(kind: str, number: str | None, rank: int) -> tuple[int, bool]:
    if (number is None) != (kind == "always"):
        raise ValueError("expected `request N:`, `rank N:` or `always:`")
    if kind == "rank":
        return 0, int(number or 0) == rank
    return int(number or 0), True


def _directive(line: str) -> Directive:
    verb, _, rest = line.strip().partition(" ")
    rest = rest.strip()
    if verb in ("token", "raise", "print"):
        return Directive(verb, text=_text(rest))
    if verb in ("image", "partial"):
        return Directive(verb, text=_picture(verb, rest))
    if verb in ("sleep", "rate", "exit", "layers"):
        return Directive(verb, number=_number(verb, rest))
    if verb in ("abort", "echo"):
        if rest:
            raise ValueError(f"{verb} takes nothing, got {rest!r}")
        return Directive(verb)
    if verb == "block" and rest in ("", "hard"):
        return Directive(verb, text=rest)
    if verb == "finish" and rest in REASONS:
        return Directive(verb, text=rest)
    if verb in ("repeat", "once"):
        argument, _, inner = rest.partition(" ")
        if not inner.strip():
            raise ValueError(f"{verb} needs an argument and a directive")
        if verb == "once":
            return Directive(verb, text=argument, inner=_directive(inner))
        count = None if argument == "forever" else int(_number(verb, argument))
        return Directive(verb, count=count, inner=_directive(inner))
    raise ValueError(f"cannot read {line!r}")


def _text(rest: str) -> str:
    if not rest.startswith('"'):
        return rest
    value: object = json.loads(rest)
    if not isinstance(value, str):
        raise ValueError(f"{rest} is no JSON string")
    return value


def _picture(verb: str, rest: str) -> str:
    try:
        if base64.b64decode(rest, validate=True):
            return rest
    except ValueError:
        pass
    raise ValueError(f"{verb} needs base64, got {rest[:40]!r}")


def _number(verb: str, rest: str) -> float:
    try:
        value = float(rest)
    except ValueError:
        raise ValueError(f"{verb} needs a number, got {rest!r}") from None
    if not 0 <= value < 1e9:
        raise ValueError(f"{verb} needs a number from 0, got {rest!r}")
    return value


Work = Iterator[Piece | ToolCall | Image | Result | float]
_LONGEST_WAIT_SECONDS = 0.005
"""How soon a cancel is noticed."""


class Turns:
    """The tasks at work."""

    def __init__(self) -> None:
        """Nobody is at work."""
        self._work: dict[str, Work] = {}

    def begin(self, task_id: str, work: Work) -> None:
        """Take one up."""
        self._work[task_id] = work

    def step(self) -> Iterator[tuple[str, Made]]:
        """Go on with each of them once; waits a moment when nobody has anything."""
        waits = [_LONGEST_WAIT_SECONDS]
        has_made = False
        for task_id, work in list(self._work.items()):
            made = _next(work)
            if isinstance(made, float):
                waits.append(made)
                continue
            has_made = True
            if isinstance(made, Result | Exception):
                del self._work[task_id]
            yield task_id, made
        if not has_made:
            time.sleep(max(0.0, min(waits)))


def _next(work: Work) -> Made | float:
    try:
        return next(work)
    except StopIteration:
        return EngineError("the engine ended without a result")
    except Exception as error:  # Whatever it is, it is this task's alone.
        return error


_FOR_EVER = float("inf")

Played = str | Image | float
"""What comes of a script: a token, an image, or for how many seconds there is nothing yet."""


class _FinishedError(Exception):
    """The request ends here, with a reason."""

    def __init__(self, reason: FinishReason) -> None:
        super().__init__(reason)
        self.reason = reason


class ScriptedEngine:
    """Follows a script. Requests are counted from 1 for the life of the process."""

    cache_bytes = 0

    def __init__(self, setting: Setting, argument: str) -> None:
        """Read the script named by `argument`."""
        self._setting = setting
        path = Path(argument)
        if not argument or not path.is_file():
            raise EngineError(f"the script {argument!a} is not there", "bad_script")
        self._script = read_script(path.read_text().splitlines(), setting.shard.rank)
        self.seats = self._script.seats
        self._turns = Turns()
        self._served = 0

    def connect(self, ring: Sequence[str], rank: int) -> None:
        """Wait until every rank of the group is there, after what the script does."""
        self._phase("connect", _never)
        if len(ring) > 1:
            meet(ring, rank)

    def load(self, model_path: Path, on_progress: Progress, cancelled: Cancelled) -> Loaded:
        """Read nothing; layers count up after what the script does."""
        total = len(self._setting.shard.layers)
        self._phase("load", cancelled, lambda loaded: on_progress(min(loaded, total), total))
        for loaded in range(1, total + 1):
            on_progress(loaded, total)
        return Loaded(model_bytes=0, note="scripted: no weights")

    def warmup(self, cancelled: Cancelled) -> None:
        """Do what the script says for it."""
        self._phase("warmup", cancelled)

    def skip(self) -> None:
        """Nobody waits."""

    def follow(self) -> None:
        """Return at once; the script may say more."""
        self._phase("follow", _never)

    def close(self) -> None:
        """Do what the script says for it."""
        self._phase("stop", _never)

    def begin(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        """As the seam says."""
        self._served += 1
        self._turns.begin(task_id, self._work(task_id, params, cancelled, self._script.body(self._served)))

    def step(self) -> Iterator[tuple[str, Made]]:
        """As the seam says."""
        return self._turns.step()

    def _work(self, task_id: str, params: GenerationParams, cancelled: Cancelled, body: Sequence[Directive]) -> Work:
        """Follow the body of this request."""
        play = _Play(_asked(params), cancelled, _no_layers)
        speech = _speech(task_id, params)
        reason: FinishReason = "stop"
        try:
            for made in play.run(body):
                yield from speech.take(made) if isinstance(made, str) else [made]
                play.count(made)
                if speech.is_over:
                    break
        except _FinishedError as finished:
            reason = finished.reason
        yield from speech.close(is_whole=reason == "stop")
        reason = "stop" if speech.is_over else reason
        yield Result(reason, play.usage(), play.asked.seed, stopped_by=speech.stopped_by)

    def _phase(self, phase: str, cancelled: Cancelled, layers: Callable[[int], None] | None = None) -> None:
        play = _Play(_Asked(), cancelled, layers or _no_layers)
        try:
            for made in play.run(self._script.phases.get(phase, [])):
                if isinstance(made, float):
                    time.sleep(min(made, _POLL_SECONDS))
        except _FinishedError as finished:
            if finished.reason == "cancelled":
                raise CalledOffError(phase) from None


def _never() -> bool:
    return False


def _no_layers(_loaded: int) -> None:
    """Layers are counted only while loading."""


def _speech(task_id: str, params: GenerationParams) -> Speech:
    """Scripts think, and write their calls, as most models do."""
    if isinstance(params, ImageParams):
        return Speech(())
    calls = CallReader(task_id, writing("json_tools"), params.offered) if params.offered else None
    return Speech(params.stop, Thinking(), calls, several_calls=params.several_calls)


@dataclass(frozen=True, slots=True)
class _Asked:
    """What a script has to know of a request, whatever it is for. A phase asks for nothing.

    `words` and `image` are what it echoes, `at_limit` is how it ends with the last of `limit` tokens or images, and
    `passes_over` has the directives that are for the others.
    """

    prompt: str = ""
    words: tuple[str, ...] = ()
    image: str | None = None
    limit: int | None = None
    at_limit: FinishReason = "length"
    passes_over: tuple[str, ...] = ()
    seed: int | None = None


def _asked(params: GenerationParams) -> _Asked:
    if isinstance(params, ImageParams):
        return _Asked(params.prompt, (), params.image, params.n, "stop", ("token",), seed=params.seed)
    users = [message.content for message in params.messages if message.role == "user"]
    words = users[-1].split() if users else []
    return _Asked(
        prompt=" ".join(message.content for message in params.messages),
        words=tuple(word if at == 0 else " " + word for at, word in enumerate(words)),
        limit=params.sampling.max_tokens,
        passes_over=("image", "partial"),
        seed=params.sampling.seed,
    )


class _Play:
    """One run through directives: a request, or a phase."""

    def __init__(self, asked: _Asked, cancelled: Cancelled, layers: Callable[[int], None]) -> None:
        self.asked = asked
        self._cancelled = cancelled
        self._layers = layers
        self._began = time.perf_counter()
        self._first: float | None = None
        self._tokens = self._images = 0
        self._rate = 0.0
        self._next = self._began

    def run(self, directives: Sequence[Directive]) -> Iterator[Played]:
        """The tokens or images that come of it; raises what the script says."""
        for directive in directives:
            self._check()
            yield from self._do(directive)

    def count(self, made: Played) -> None:
        """The limits that any engine obeys."""
        self._first = self._first or time.perf_counter() - self._began
        self._tokens += isinstance(made, str)
        self._images += isinstance(made, Image) and not made.partial
        if self.asked.limit is not None and self._tokens + self._images >= self.asked.limit:
            raise _FinishedError(self.asked.at_limit)

    def usage(self) -> Usage:
        """Counts and times so far; a prompt has as many tokens as words."""
        words = len(self.asked.prompt.split())
        seconds = time.perf_counter() - self._began
        return Usage(prompt_tokens=words, tokens=self._tokens, first_token_seconds=self._first, seconds=seconds)

    def _do(self, directive: Directive) -> Iterator[Played]:
        match directive.verb:
            case verb if verb in self.asked.passes_over:
                return
            case "token":
                yield from self._paced(directive.text.replace("{n}", str(self._tokens)))
            case "image" | "partial" as verb:
                yield from self._paced(Image(number=self._images, data=directive.text, partial=verb == "partial"))
            case "echo" if self.asked.image:
                yield from self._paced(Image(number=self._images, data=self.asked.image))
            case "echo":
                for word in self.asked.words:
                    self._check()
                    yield from self._paced(word)
            case "rate":
                self._rate = directive.number
                # Requests with the same rate write in the same steps, as those of a batch do.
                self._next = time.perf_counter() // (1 / self._rate) / self._rate if self._rate else 0.0
            case "repeat" if directive.inner:
                for _ in repeat(None) if directive.count is None else range(directive.count):
                    self._check()
                    yield from self._do(directive.inner)
            case "once" if directive.inner:
                if not Path(directive.text).exists():
                    Path(directive.text).touch()
                    yield from self._do(directive.inner)
            case "sleep":
                yield from self._wait(time.perf_counter() + directive.number)
            case "block" if not directive.text:
                yield from self._wait(_FOR_EVER)
            case _:
                self._act(directive)

    def _act(self, directive: Directive) -> None:
        match directive.verb:
            case "block":
                while True:
                    time.sleep(1)
            case "raise":
                raise RuntimeError(directive.text)
            case "finish":
                raise _FinishedError(cast("FinishReason", directive.text))
            case "layers":
                self._layers(int(directive.number))
            case _:
                _leave_or_print(directive)

    def _paced(self, made: Played) -> Iterator[Played]:
        if self._rate:
            self._next += 1 / self._rate
            yield from self._wait(self._next)
        yield made

    def _wait(self, until: float) -> Iterator[Played]:
        while (seconds := until - time.perf_counter()) > 0:
            self._check()
            yield seconds

    def _check(self) -> None:
        if self._cancelled():
            raise _FinishedError("cancelled")


def _leave_or_print(directive: Directive) -> None:
    match directive.verb:
        case "abort":
            os.abort()
        case "exit":
            os._exit(int(directive.number))
        case "print":
            sys.stdout.write(directive.text + "\n")
            sys.stdout.flush()
        case verb:
            raise AssertionError(f"the script reader let {verb} through")
