"""A test engine that follows a script, selected with `scripted:FILE`. It needs neither a model nor MLX.

It exists only in a node whose own environment has `EXO_SCRIPTED_ENGINE=1`.

Stop strings, token limits and image counts apply as with a real model. Cancellation is checked at every step except
in `block hard`. A script has one directive per line; blank lines and lines starting with `#` are ignored:

    token TEXT          emit a token; `"..."` is a JSON string (for surrounding spaces and newlines);
                        {n} expands to the number of tokens the request has emitted
    image DATA          emit a base64 image; image requests ignore tokens, and chats ignore images
    partial DATA        emit a partial image
    echo                emit the last user message, one token per word, or the input image of an edit
    sleep SECONDS       wait
    rate TOKENS         limit later output to TOKENS per second (0: unlimited)
    repeat N DIRECTIVE  run DIRECTIVE N times; `repeat forever` runs until cancellation or the token limit
    block               block until cancellation or shutdown
    block hard          block forever, ignoring cancellation
    raise MESSAGE       raise an exception
    abort               abort the process with SIGABRT
    exit CODE           exit the process
    print TEXT          write to stdout, as a library might
    finish REASON       finish the request with stop (the default at the end of the script) or length
    layers N            report N layers as loaded (load phase only)
    once FILE DIRECTIVE create FILE and run DIRECTIVE unless FILE exists, so that a restarted process skips it

    slots N             set the maximum number of concurrent requests (default 1)
    record FILE         append each chat request to FILE as a line of JSON, prompt included
    on PHASE DIRECTIVE  run DIRECTIVE during connect, load, warmup, follow, check (of health) or stop

    request N:          start a section for the process's Nth request (from 1)
    turn N:             start a section for requests that offer tools and hold N - 1 tool results
    after TEXT:         start a section for requests that offer tools and hold TEXT in a message; the latest TEXT wins
    rank N:             start a section for rank N only
    always:             return to the default section: all ranks, and requests without their own section

Requests with a JSON schema skip the `turn` and `after` sections.
A resumed request runs its directives from the start, without waits or side effects until it passes its checkpoint.
"""

import base64
import json
import os
import re
import socket
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import repeat
from pathlib import Path
from typing import cast

from exo_cli.engine.core.chunks import FinishReason, GeneratedToken, Usage
from exo_cli.engine.core.images import Image
from exo_cli.engine.core.tasks import ChatParams, EmbeddingParams, GenerationParams, ImageParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference import (
    Cancelled,
    EngineConfig,
    EngineError,
    EngineOutput,
    GenerationResult,
    LoadResult,
    OperationCancelledError,
    Progress,
    TextDelta,
)
from exo_cli.engine.inference.text.output_parser import OutputParser, ReasoningMarkers
from exo_cli.engine.inference.text.partial_response import attach_tokens, merge_replayed
from exo_cli.engine.inference.text.tool_formats import TOOL_FORMATS
from exo_cli.engine.inference.text.tool_parser import ToolCallParser

_RENDEZVOUS_TIMEOUT_SECONDS = 30.0
_POLL_SECONDS = 0.005


def _dial_rank(peer: tuple[str, int], deadline: float) -> None:
    """Connect to a rank once, retrying until the monotonic `deadline`. Raises EngineError after that."""
    while True:
        try:
            socket.create_connection(peer, timeout=1.0).close()
            break
        except OSError as error:
            if time.monotonic() > deadline:
                raise EngineError(f"cannot reach the rank at {peer[0]}:{peer[1]}: {error}", "no_group") from None
            time.sleep(_POLL_SECONDS)


def rendezvous(ring: Sequence[str], rank: int) -> None:
    """Block until every rank has connected to all others. Raises EngineError on timeout."""
    addresses = []
    for endpoint in ring:
        host, _, port = endpoint.rpartition(":")
        addresses.append((host.strip("[]"), int(port)))
    deadline = time.monotonic() + _RENDEZVOUS_TIMEOUT_SECONDS
    family = socket.AF_INET6 if ":" in addresses[rank][0] else socket.AF_INET
    with socket.create_server(addresses[rank], family=family, backlog=len(ring)) as server:
        # All ranks can dial before any accepts, because the connections wait in the backlog.
        for peer_rank, peer in enumerate(addresses):
            if peer_rank != rank:
                _dial_rank(peer, deadline)
        for _ in range(len(ring) - 1):  # Accept one connection from each other rank.
            server.settimeout(max(0.001, deadline - time.monotonic()))  # 0 would make it non-blocking.
            try:
                connection, _address = server.accept()
                connection.close()
            except TimeoutError:
                raise EngineError("timed out waiting for all ranks to connect", "no_group") from None


PHASES = ("connect", "load", "warmup", "follow", "check", "stop")
FINISH_REASONS = ("stop", "length")
_DEFAULT_SECTION = 0
"""The key of the default section in `Script.requests`. Real requests count from 1."""


@dataclass(frozen=True, slots=True)
class Directive:
    """One script instruction. `repeat` and `once` run `inner`; a `count` of None repeats forever."""

    verb: str
    text: str = ""
    number: float = 0
    count: int | None = None
    inner: Directive | None = None


@dataclass(slots=True)
class Script:
    """One rank's directives, by request number (0 is the default), by turn, by cue text and by phase."""

    max_concurrent_requests: int = 1
    recording: Path | None = None
    requests: dict[int, list[Directive]] = field(default_factory=dict[int, list[Directive]])
    turns: dict[int, list[Directive]] = field(default_factory=dict[int, list[Directive]])
    cues: dict[str, list[Directive]] = field(default_factory=dict[str, list[Directive]])
    phases: dict[str, list[Directive]] = field(default_factory=dict[str, list[Directive]])

    def request_directives(self, number: int, params: ChatParams | ImageParams | None = None) -> list[Directive]:
        """Return the directives of the first section that matches a request: `request N`, `after`, `turn` or default.

        Of several `after` sections, the one whose text (its cue) occurs last in the messages wins.
        """
        if number in self.requests:
            return self.requests[number]
        default = self.requests.get(_DEFAULT_SECTION, [])
        if not isinstance(params, ChatParams) or not params.enabled_tools or params.json_schema:
            return default  # `after` and `turn` apply only to chats with tools and no schema.
        text = "\n".join(message.content for message in params.messages)
        if cues := [cue for cue in self.cues if cue in text]:
            return self.cues[max(cues, key=text.rfind)]
        n_tool_results = sum(message.role == "tool" for message in params.messages)
        return self.turns.get(1 + n_tool_results, default)


def parse_script(lines: Iterable[str], rank: int) -> Script:
    """Parse a script, in the syntax of the module docstring, for one `rank`. Raises EngineError for an invalid line.

    Directives in another rank's section are validated and then dropped. `record` and `slots` are settings of the whole
    script, so they apply in any section.
    """
    script = Script()
    # `current_section` is always one of the lists inside `script`, so appending to it adds to the script.
    current_section = script.requests.setdefault(_DEFAULT_SECTION, [])
    applies_to_rank = True
    for line_number, raw in enumerate(lines, 1):
        line = raw.strip()
        if not line or line.startswith("#"):
            continue
        try:
            if header := re.fullmatch(r"(request|turn|rank|always)(?:\s+(\d+))?\s*:", line):
                kind, argument = header.groups()
                section_number, applies_to_rank = _parse_section(kind, argument, rank)
                sections = script.turns if kind == "turn" else script.requests
                current_section = sections.setdefault(section_number, [])
            elif after_header := re.fullmatch(r"after\s+(?P<cue>.+):", line):  # A cue is text to find in a request.
                current_section = script.cues.setdefault(after_header["cue"], [])
                applies_to_rank = True
            elif line.startswith("record "):
                script.recording = Path(line.removeprefix("record ").strip())
            elif line.startswith("slots "):
                slots = _parse_number("slots", line.removeprefix("slots ").strip())
                script.max_concurrent_requests = max(1, int(slots))
            elif line.startswith("on "):
                phase, directive = _parse_phase_directive(line.removeprefix("on ").strip())
                if applies_to_rank:
                    script.phases.setdefault(phase, []).append(directive)
            else:
                directive = _parse_directive(line)
                if applies_to_rank:
                    current_section.append(directive)
        except ValueError as error:
            raise EngineError(f"script line {line_number}: {error}", "bad_script") from error
    return script


def _parse_section(kind: str, number: str | None, rank: int) -> tuple[int, bool]:
    """Return a section's request or turn number (0 for the default), and whether the section applies to `rank`."""
    needs_number = kind != "always"
    has_number = number is not None
    if has_number != needs_number:
        raise ValueError("expected `request N:`, `turn N:`, `rank N:` or `always:`")
    if kind == "rank":
        return _DEFAULT_SECTION, int(number or 0) == rank
    return int(number or 0), True


def _parse_phase_directive(text: str) -> tuple[str, Directive]:
    phase, _, rest = text.partition(" ")
    if phase not in PHASES:
        raise ValueError(f"unknown phase {phase!r} (known: {', '.join(PHASES)})")
    return phase, _parse_directive(rest)


def _parse_directive(line: str) -> Directive:
    """Parse one `VERB [ARGUMENTS]` line of the syntax in the module docstring. Raises ValueError if it is invalid."""
    verb, _, rest = line.strip().partition(" ")
    rest = rest.strip()
    if verb in ("token", "raise", "print"):
        return Directive(verb, text=_parse_text(rest))
    if verb in ("image", "partial"):
        return Directive(verb, text=_validate_base64(verb, rest))
    if verb in ("sleep", "rate", "exit", "layers"):
        return Directive(verb, number=_parse_number(verb, rest))
    if verb in ("abort", "echo"):
        if rest:
            raise ValueError(f"{verb} takes no argument, got {rest!r}")
        return Directive(verb)
    if verb == "block" and rest in ("", "hard"):
        return Directive(verb, text=rest)
    if verb == "finish" and rest in FINISH_REASONS:
        return Directive(verb, text=rest)
    if verb in ("repeat", "once"):
        argument, _, inner = rest.partition(" ")
        if not inner.strip():
            raise ValueError(f"{verb} needs an argument and a directive")
        if verb == "once":
            return Directive(verb, text=argument, inner=_parse_directive(inner))
        count = None if argument == "forever" else int(_parse_number(verb, argument))
        return Directive(verb, count=count, inner=_parse_directive(inner))
    raise ValueError(f"invalid directive {line!r}")


def _parse_text(rest: str) -> str:
    if not rest.startswith('"'):
        return rest
    return str(json.loads(rest))


def _validate_base64(verb: str, rest: str) -> str:
    with suppress(ValueError):
        if base64.b64decode(rest, validate=True):
            return rest
    raise ValueError(f"{verb} needs base64, got {rest[:40]!r}")


def _parse_number(verb: str, rest: str) -> float:
    try:
        value = float(rest)
    except ValueError:
        raise ValueError(f"{verb} needs a number, got {rest!r}") from None
    if not 0 <= value < 1e9:
        raise ValueError(f"{verb} needs a non-negative number below 1e9, got {rest!r}")
    return value


TaskGenerator = Iterator[TextDelta | ToolCall | Image | GenerationResult | float]
_MAX_SLEEP_SECONDS = 0.005
"""Bounds cancellation latency."""


class RoundRobinScheduler:
    """Interleaves one generator per task.

    A generator must not block. When it has no output ready, it yields the minimum number of seconds to wait.
    """

    def __init__(self) -> None:
        self._generators: dict[str, TaskGenerator] = {}

    def add_task(self, task_id: str, generator: TaskGenerator) -> None:
        self._generators[task_id] = generator

    def step(self) -> Iterator[tuple[str, EngineOutput]]:
        """Advance every task once, sleeping briefly if none produced output."""
        delays = [_MAX_SLEEP_SECONDS]
        has_output = False
        for task_id, generator in list(self._generators.items()):
            output = _next_output(generator)
            if isinstance(output, float):  # The task has nothing yet, and asks to wait this long.
                delays.append(output)
                continue
            has_output = True
            if isinstance(output, GenerationResult | Exception):
                del self._generators[task_id]
            yield task_id, output
        if not has_output:
            time.sleep(max(0.0, min(delays)))


def _next_output(generator: TaskGenerator) -> EngineOutput | float:
    """Advance a task's generator, and return its output, its delay in seconds, or the error that ended it."""
    try:
        return next(generator)
    except StopIteration:
        return EngineError("the engine ended without a result")
    except Exception as error:  # Fail only this task.
        return error


_FOREVER = float("inf")
_REPLAYED_VERBS = frozenset({"token", "echo", "rate", "repeat"})

ScriptOutput = str | Image | float
"""A token, an image, or the number of seconds until the next output."""


class _RequestFinishedError(Exception):
    """Raised to finish the request with `reason`."""

    def __init__(self, reason: FinishReason) -> None:
        super().__init__(reason)
        self.reason = reason


class ScriptedEngine:
    """An `Engine` driven by a script. Requests are numbered from 1 in each process."""

    cache_bytes = 0

    def __init__(self, setting: EngineConfig, argument: str) -> None:
        self._config = setting
        path = Path(argument)
        if not argument or not path.is_file():
            raise EngineError(f"script {argument!a} not found", "bad_script")
        self._script = parse_script(path.read_text().splitlines(), setting.shard.rank)
        self.max_concurrent_requests = self._script.max_concurrent_requests
        self._scheduler = RoundRobinScheduler()
        self._request_count = 0

    def connect(self, ring: Sequence[str], rank: int) -> None:
        self._run_phase("connect")
        if len(ring) > 1:
            rendezvous(ring, rank)

    def load(self, model_path: Path, on_progress: Progress, cancelled: Cancelled) -> LoadResult:
        """Run the script's load phase, whose `layers` directives report progress, and then report every layer."""
        total = len(self._config.shard.layers)
        self._run_phase("load", cancelled, lambda loaded: on_progress(min(loaded, total), total))
        for loaded in range(1, total + 1):
            on_progress(loaded, total)
        return LoadResult(model_bytes=0, note="scripted: no weights")

    def warmup(self, cancelled: Cancelled) -> None:
        self._run_phase("warmup", cancelled)

    def check_health(self, cancelled: Cancelled) -> None:
        with suppress(OperationCancelledError):
            self._run_phase("check", cancelled)

    def skip(self) -> None:
        """Do nothing: scripted ranks do not wait for rank 0."""

    def follow(self) -> None:
        self._run_phase("follow")

    def close(self) -> None:
        self._run_phase("stop")

    def add_request(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        """Schedule the directives for the next request. One that only counts tokens runs none, and gets no number."""
        if isinstance(params, EmbeddingParams):
            raise EngineError("the scripted engine does not support embeddings", "unsupported")
        if self._script.recording and isinstance(params, ChatParams):
            with self._script.recording.open("a", encoding="utf-8") as file:
                file.write(params.model_dump_json(exclude_defaults=True) + "\n")
        directives: Sequence[Directive] = ()
        only_counts_tokens = isinstance(params, ChatParams) and params.count_only
        if not only_counts_tokens:
            self._request_count += 1
            directives = self._script.request_directives(self._request_count, params)
        self._scheduler.add_task(task_id, self._generate(task_id, params, cancelled, directives))

    def step(self) -> Iterator[tuple[str, EngineOutput]]:
        return self._scheduler.step()

    def _generate(
        self, task_id: str, params: ChatParams | ImageParams, cancelled: Cancelled, directives: Sequence[Directive]
    ) -> TaskGenerator:
        """Run a request's directives, and yield its parsed output, the delays in between, and finally its result.

        A request with a `checkpoint` can be resumed elsewhere. It then replays the tokens of its earlier attempts.
        """
        interpreter = _Interpreter(_build_script_request(params), cancelled, on_layers=None)
        checkpoint = params.checkpoint if isinstance(params, ChatParams) else None
        parser = _create_parser(checkpoint.request_id if checkpoint else task_id, params)
        if isinstance(params, ChatParams) and params.report_prompt:  # Report the prompt's size before any output.
            yield TextDelta(text="", tokens=0, prompt_usage=interpreter.usage())
        script_reason: FinishReason = "stop"
        try:
            for output in interpreter.run(directives):
                if not isinstance(output, str):  # An image or a delay needs no parsing.
                    yield output
                elif interpreter.is_replaying:  # An earlier attempt has already counted this token.
                    yield from merge_replayed(parser.feed(output, tokens=0))
                elif checkpoint:  # Report the token, so that a later attempt can replay it. Its ID is a dummy.
                    yield from attach_tokens(parser.feed_token(output), GeneratedToken(0))
                else:
                    yield from parser.feed_token(output)
                interpreter.record_output(output)
                if parser.must_truncate:
                    script_reason = "length"
                if parser.is_finished or parser.must_truncate:
                    break
        except _RequestFinishedError as finished:  # A `finish` directive, cancellation or the request's limit.
            script_reason = finished.reason
        yield from parser.close(is_complete=script_reason == "stop")
        # The parser may have ended the response itself, for example at a stop string.
        reason: FinishReason = "stop" if parser.is_finished else script_reason
        usage = interpreter.usage().model_copy(update={"call_issues": parser.call_issues, "loop": parser.loop})
        yield GenerationResult(reason, usage, interpreter.request.seed, stopped_by=parser.stopped_by)

    def _run_phase(
        self, phase: str, cancelled: Cancelled = lambda: False, on_layers: Callable[[int], None] | None = None
    ) -> None:
        """Run the `on PHASE` directives, sleeping through their waits. Raises OperationCancelledError if cancelled."""
        interpreter = _Interpreter(_ScriptRequest(), cancelled, on_layers)
        try:
            for output in interpreter.run(self._script.phases.get(phase, [])):
                if isinstance(output, float):  # The rest of a wait, repeated until it is over or cancelled.
                    time.sleep(min(output, _POLL_SECONDS))
        except _RequestFinishedError as finished:
            if finished.reason == "cancelled":
                raise OperationCancelledError(phase) from None


def _create_parser(task_id: str, params: ChatParams | ImageParams) -> OutputParser:
    """Create a parser for the most common format: `<think>` tags and JSON tool calls."""
    if isinstance(params, ImageParams):
        return OutputParser(())
    calls = ToolCallParser(task_id, TOOL_FORMATS["hermes"], params.enabled_tools, messages=params.messages)
    parser = OutputParser(
        params.stop,
        ReasoningMarkers(),
        calls if params.enabled_tools else None,
        parallel_tool_calls=params.several_calls,
        streams_calls=bool(params.stream_calls),
    )
    if params.enabled_tools:
        parser.end_loops(1)
    return parser


@dataclass(frozen=True, slots=True)
class _ScriptRequest:
    """The parts of a chat or image request that a script uses. Phases use the defaults.

    `echo` emits `words` or `image`. The request finishes with `limit_reason` after `limit` tokens or images.
    """

    prompt: str = ""
    words: tuple[str, ...] = ()
    image: str | None = None
    limit: int | None = None
    limit_reason: FinishReason = "length"
    ignored_verbs: tuple[str, ...] = ()
    seed: int | None = None
    replayed_tokens: int = 0


def _build_script_request(params: ChatParams | ImageParams) -> _ScriptRequest:
    if isinstance(params, ImageParams):
        return _ScriptRequest(
            prompt=params.prompt,
            image=params.image,
            limit=params.n,
            limit_reason="stop",
            ignored_verbs=("token",),
            seed=params.seed,
        )
    user_messages = [message.content for message in params.messages if message.role == "user"]
    words = user_messages[-1].split() if user_messages else []
    return _ScriptRequest(
        prompt=" ".join(message.content for message in params.messages),
        words=tuple(word if index == 0 else " " + word for index, word in enumerate(words)),
        limit=params.sampling.max_tokens,
        ignored_verbs=("image", "partial"),
        seed=params.sampling.seed,
        replayed_tokens=len(params.checkpoint.tokens) if params.checkpoint else 0,
    )


class _Interpreter:
    """Executes the directives of one request or phase."""

    def __init__(self, request: _ScriptRequest, cancelled: Cancelled, on_layers: Callable[[int], None] | None) -> None:
        self.request = request
        self._cancelled = cancelled
        self._on_layers = on_layers
        self._start_time = time.perf_counter()
        self._first_token_seconds: float | None = None
        self._n_tokens = self._n_images = 0
        self._rate = 0.0
        self._next_emit_time = self._start_time

    @property
    def is_replaying(self) -> bool:
        """Whether an earlier attempt already generated the next token."""
        return self._n_tokens < self.request.replayed_tokens

    def run(self, directives: Sequence[Directive]) -> Iterator[ScriptOutput]:
        for directive in directives:
            self._check_cancelled()
            yield from self._execute(directive)

    def record_output(self, output: ScriptOutput) -> None:
        """Count an output, and raise _RequestFinishedError at the request's limit."""
        if not self._first_token_seconds:
            self._first_token_seconds = time.perf_counter() - self._start_time
        if isinstance(output, str):
            self._n_tokens += 1
        elif isinstance(output, Image) and not output.partial:
            self._n_images += 1
        if self.request.limit is not None and self._n_tokens + self._n_images >= self.request.limit:
            raise _RequestFinishedError(self.request.limit_reason)

    def usage(self) -> Usage:
        words = len(self.request.prompt.split())  # Each counts as one prompt token.
        seconds = time.perf_counter() - self._start_time
        return Usage(
            prompt_tokens=words, tokens=self._n_tokens, first_token_seconds=self._first_token_seconds, seconds=seconds
        )

    def _execute(self, directive: Directive) -> Iterator[ScriptOutput]:
        """Run one directive and yield its output, unless the request ignores it or a replay skips it."""
        is_skipped_by_replay = self.is_replaying and directive.verb not in _REPLAYED_VERBS
        if directive.verb in self.request.ignored_verbs or is_skipped_by_replay:
            return
        match directive.verb:
            case "token":
                yield from self._throttle(directive.text.replace("{n}", str(self._n_tokens)))
            case "image" | "partial" as verb:
                yield from self._throttle(Image(number=self._n_images, data=directive.text, partial=verb == "partial"))
            case "echo" if self.request.image:
                yield from self._throttle(Image(number=self._n_images, data=self.request.image))
            case "echo":
                for word in self.request.words:
                    self._check_cancelled()
                    yield from self._throttle(word)
            case "rate":
                self._set_rate(directive.number)
            case "repeat" if directive.inner:
                repetitions = repeat(None) if directive.count is None else range(directive.count)
                for _ in repetitions:
                    self._check_cancelled()
                    yield from self._execute(directive.inner)
            case "once" if directive.inner:
                if not Path(directive.text).exists():
                    Path(directive.text).touch()
                    yield from self._execute(directive.inner)
            case "sleep":
                yield from self._wait_until(time.perf_counter() + directive.number)
            case "block" if not directive.text:
                yield from self._wait_until(_FOREVER)
            case _:
                self._execute_side_effect(directive)

    def _execute_side_effect(self, directive: Directive) -> None:
        match directive.verb:
            case "block":  # `block hard`: a plain `block` is handled by `_execute`.
                while True:
                    time.sleep(1)
            case "raise":
                raise RuntimeError(directive.text)
            case "finish":
                raise _RequestFinishedError(cast("FinishReason", directive.text))
            case "layers":
                if self._on_layers:
                    self._on_layers(int(directive.number))
            case "abort":
                os.abort()
            case "exit":
                os._exit(int(directive.number))
            case "print":
                sys.stdout.write(directive.text + "\n")
                sys.stdout.flush()
            case verb:
                raise AssertionError(f"unhandled directive {verb}")

    def _set_rate(self, rate: float) -> None:
        self._rate = rate
        if not rate:
            self._next_emit_time = 0.0
            return
        # Round down to a whole token interval, so that requests with equal rates emit in the same step, like a batch.
        n_intervals = time.perf_counter() // (1 / rate)
        self._next_emit_time = n_intervals / rate

    def _throttle(self, output: ScriptOutput) -> Iterator[ScriptOutput]:
        """Yield the delays that the `rate` directive requires, and then `output`."""
        if self._rate and not self.is_replaying:
            self._next_emit_time += 1 / self._rate
            yield from self._wait_until(self._next_emit_time)
        yield output

    def _wait_until(self, until: float) -> Iterator[ScriptOutput]:
        while (seconds := until - time.perf_counter()) > 0:
            self._check_cancelled()
            yield seconds

    def _check_cancelled(self) -> None:
        if self._cancelled():
            raise _RequestFinishedError("cancelled")
