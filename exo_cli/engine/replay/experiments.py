"""Debugging modes of `exo replay`: compare reducers, rerun a recording, and edit, shrink or bisect a log."""

import importlib
import json
import operator
import shlex
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, redirect_stdout
from datetime import datetime
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, cast

from pydantic import TypeAdapter, ValidationError

from exo_cli.engine.core.errors import BadDataError, ExitCode, FailedError, NotFoundError, UsageError
from exo_cli.engine.core.events import Event
from exo_cli.engine.core.experiments import Recorded, first_index, shrunk, tried
from exo_cli.engine.core.history import Placed
from exo_cli.engine.core.invariants.findings import Finding, key_of
from exo_cli.engine.core.protocol.log_format import LINE_LIMIT_BYTES, BadLineError, NewerFormatError
from exo_cli.engine.core.protocol.views import moment
from exo_cli.engine.core.replay.recording import LIMIT_BYTES, Difference, Rerun, decode_beginning, decode_step
from exo_cli.engine.core.replay.reducer_diff import Parting, Reducer
from exo_cli.engine.core.replay.upstream import Translator
from exo_cli.engine.core.state import State
from exo_cli.engine.log.sources import open_source, piped_source
from exo_cli.engine.replay.source import STANDARD_INPUT, Lenient, Source, fold_of, fold_source
from exo_cli.engine.system.files import shown
from exo_cli.engine.system.installation import upgrade_command

_EXAMPLE = "exo replay LOG --reducer exo_cli.engine.core.reducer:apply"


def part(path: str, name: str, lenient: Lenient) -> dict[str, object]:
    """Find where the reducer `MODULE:FUNCTION` diverges from the built-in one. Return the report and exit code.

    Raises:
        UsageError: The name is malformed or cannot be imported.
        FailedError: The reducer raised an exception.
        NotFoundError, BadDataError: The log is missing or invalid.
    """
    comparison = Parting(reducer_called(name))

    def see(*args: Any) -> None:
        try:
            with redirect_stdout(sys.stderr):  # keep the reducer's prints out of the command's output
                comparison.see(*args)
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            index = args[1].index
            raise FailedError(
                f"{name} raised at record {index}: {_told(error)}",
                f"exo replay {shlex.quote(path)} --events --from {index} --to {index}",
            ) from error

    with Source(path) as source:
        fold = fold_of(source)
        fold.watch(see)
        fold_source(fold, source, lenient)
    item = comparison.item(fold.state) | {"torn_tail": fold.torn_tail}
    code = ExitCode.OK if comparison.event is None else ExitCode.DIFFERS
    return {"revision": fold.state.index, "item": item, "exit_code": int(code)}


def _told(error: BaseException) -> str:
    """Format an exception from user code, whose `__str__` may itself raise."""
    try:
        return f"{type(error).__name__}: {error}"
    except Exception:
        return type(error).__name__


def reducer_called(name: str) -> Reducer:
    """Import `MODULE:FUNCTION`, also searching the working directory. Raises UsageError."""
    module, colon, function = name.partition(":")
    if not (module and colon and function):
        raise UsageError(f"invalid reducer {name!a}: expected MODULE:FUNCTION", _EXAMPLE)
    cwd = str(Path.cwd())
    if cwd not in sys.path:
        sys.path.append(cwd)
    try:
        with redirect_stdout(sys.stderr):
            target: object = importlib.import_module(module)
        for attribute in function.split("."):
            target = getattr(target, attribute)
    except KeyboardInterrupt:
        raise
    except BaseException as error:
        raise UsageError(f"{name!a} cannot be imported: {_told(error)}", _EXAMPLE) from error
    if not callable(target):
        raise UsageError(f"{name!a} is not callable", _EXAMPLE)
    return cast("Reducer", target)


CHANGES_TOLD = 20


class _Line(NamedTuple):
    number: int
    bytes: bytes
    is_whole: bool


def rerun(path: str) -> dict[str, object]:
    """Replay a recording, and return the input count, first difference and exit code (10 if effects differ).

    Raises:
        NotFoundError: The file does not exist.
        BadDataError: The file is not a recording, has a newer format, or is corrupt before its last line.
    """
    name = "<stdin>" if path == STANDARD_INPUT else path
    with closing(piped_source(sys.stdin.buffer, name) if path == STANDARD_INPUT else open_source(Path(path))) as file:
        lines = _lines(file, name)
        first = next(lines, None)
        if first is None:
            raise BadDataError(f"{name} is empty: expected a recording", "exo node start --record FILE")
        try:
            header, state = decode_beginning(first.bytes)
        except BadLineError as error:
            raise _refusal(name, 1, error) from None
        replayer = Rerun(header, state)
        difference, torn_tail = _step_all(replayer, lines, name)
    item: dict[str, object] = {
        "path": name,
        "format": f"{header.kind}/{header.format}",
        "version": header.version,
        "node_id": header.node_id,
        "inputs": replayer.steps,
        "difference": None if difference is None else _item(difference),
        "torn_tail": torn_tail,
    }
    return {"item": item, "exit_code": ExitCode.OK if difference is None else ExitCode.DIFFERS}


def _step_all(machine: Rerun, lines: Iterator[_Line], name: str) -> tuple[Difference | None, str | None]:
    """Replay up to the first difference or torn line, and return (difference, torn tail description)."""
    for line in lines:
        if not line.is_whole:
            return None, f"line {line.number}, {len(line.bytes)} bytes"
        try:
            difference = machine.take(*decode_step(line.bytes))
        except BadLineError as error:
            raise _refusal(name, line.number, error) from None
        if difference is not None:
            return difference, None
    return None, None


def _lines(file: BinaryIO, name: str) -> Iterator[_Line]:
    """Yield numbered lines. Raises BadDataError on a read error or an oversized line."""
    number = 0
    try:
        while line := file.readline(LIMIT_BYTES + 1):
            number += 1
            if len(line) > LIMIT_BYTES:
                raise _refusal(name, number, BadLineError(f"longer than {LIMIT_BYTES} bytes"))
            yield _Line(number, line, line.endswith(b"\n"))
    except OSError as error:
        raise BadDataError(f"cannot read {name}: {error.strerror}", f"ls -l {shlex.quote(name)}") from None


def _refusal(name: str, number: int, error: BadLineError) -> BadDataError:
    is_newer = isinstance(error, NewerFormatError)
    hint = upgrade_command() if is_newer else "exo node start --record FILE"
    details: dict[str, object] = {"path": name, "line": number}
    return BadDataError(f"{name}: line {number} is invalid: {error}", hint, details=details)


def _item(difference: Difference) -> dict[str, object]:
    changes = difference.changes[:CHANGES_TOLD]
    return {
        "input": difference.number,
        "line": difference.number + 1,
        "type": difference.step.input["type"],
        "fields": {name: value for name, value in difference.step.input.items() if name != "type"},
        "at": moment(difference.step.at),
        "changes": [{"path": path, "recorded": recorded, "now": actual} for path, recorded, actual in changes],
        "more_changes": len(difference.changes) - len(changes),
    }


EVENT: TypeAdapter[Event] = TypeAdapter(Event)
_OPERATORS: dict[str, Callable[[Any, Any], bool]] = {
    "==": operator.eq, "!=": operator.ne, "<=": operator.le, ">=": operator.ge, "<": operator.lt, ">": operator.gt,
}  # fmt: skip
# Logs are untrusted: insert their content only as literals, or escaped in a comment. Users keep the generated tests, so
# import only public names.
_TEST = """# Minimal reproduction of {kind} for {id!a}. Fails until the bug is fixed.

import json
from datetime import datetime

from pydantic import TypeAdapter

from exo_cli.engine.core.events import Event
from exo_cli.engine.core.experiments import InMemoryLog
from exo_cli.engine.core.history import IndexedEvent
from exo_cli.engine.core.state import load

BASE = json.loads({base!r})
EVENTS = [
{events}
]


def test_no_{name}():
    adapter = TypeAdapter(Event)
    events = [
        IndexedEvent(index, adapter.validate_json(event), datetime.fromisoformat(at) if at else None)
        for index, (at, event) in enumerate(EVENTS, BASE["index"] + 1)
    ]
    findings = InMemoryLog(timed={timed}, base=load(BASE)).check_invariants(events).sorted_by_index()
    assert [(finding.kind, finding.id, finding.why) for finding in findings] == []
"""


def recorded(path: str, *, skip_bad: bool = False, skip_unknown: bool = False) -> Recorded:
    """Load all events of a log into memory. Raises NotFoundError or BadDataError."""
    with Source(path) as source:
        fold, log = fold_of(source), Recorded()
        fold.watch(log.see)
        fold_source(fold, source, Lenient(skip_bad, skip_unknown))
        log.timed = fold.timed
    return log


def trial(path: str, without: Sequence[int], added: Sequence[tuple[int, str]]) -> dict[str, object]:
    """Check a log with some events removed or inserted, and report how its findings change.

    `without` lists the indexes to remove. `added` pairs an index with an event file to insert before it.

    Raises:
        NotFoundError: An index or file does not exist.
        BadDataError: A file does not contain a valid event.
    """
    log = recorded(path)
    first = log.base.index + 1
    end = log.placed[-1].index + 1 if log.placed else first
    for index in (*without, *(index for index, _ in added)):
        if not first <= index <= end:
            raise NotFoundError(
                f"the log has no record {index}: valid indexes are {first} to {end - 1}", f"exo replay {shown(path)}"
            )
    edited = log.edited(without, [(index, _event(Path(file))) for index, file in added])
    result = tried(log, edited)
    return {
        "findings": [finding.item() for finding in result.findings.in_order()],
        "vanished": [finding.item() for finding in result.vanished],
        "new": [finding.item() for finding in result.new],
        "grave": result.findings.is_grave,
    }


def _event(file: Path) -> Event:
    """Load an event from a JSON file in the native or upstream exo format."""
    try:
        value = json.loads(_text(file))
        if isinstance(value, dict) and "type" not in value and len(cast("dict[str, object]", value)) == 1:
            [(kind, fields)] = cast("dict[str, dict[str, object]]", value).items()
            event = Translator().translate(kind, fields)
            if event is None:
                raise ValueError(f"{kind} does not affect the state")
            return event
        return EVENT.validate_python(value)
    except OSError as error:
        raise NotFoundError(f"cannot read event file {file}: {error.strerror}", f"ls -l {shown(file)}") from None
    except ValidationError as error:
        first_error = error.errors()[0]
        location = ".".join(str(part) for part in first_error["loc"])
        raise BadDataError(f"{file}: invalid event: {location} {first_error['msg']}", "exo replay --help") from None
    except (ValueError, RecursionError) as error:
        raise BadDataError(f"{file}: invalid event: {error}", "exo replay --help") from None


def _text(file: Path) -> bytes:
    with file.open("rb") as stream:
        data = stream.read(LINE_LIMIT_BYTES + 1)
    if len(data) > LINE_LIMIT_BYTES:
        raise ValueError(f"longer than {LINE_LIMIT_BYTES} bytes")
    return data


def shrink(path: str, wanted: str) -> tuple[Finding, list[Placed], str]:
    """Minimize a log for the finding `KIND:ID`, `KIND` or `ID`. Return the finding, events and pytest source.

    Raises:
        NotFoundError: No finding matches.
        UsageError: Several findings match.
    """
    log = recorded(path)
    matches = [candidate for candidate in log.judge(log.placed).in_order() if _is_called(candidate, wanted)]
    if not matches:
        raise NotFoundError(f"no finding matches {wanted!a}", f"exo replay {shown(path)} --check")
    if len(matches) > 1:
        lines = "".join(f"\n  {candidate.kind}:{candidate.id}" for candidate in matches[:20])
        raise UsageError(
            f"finding {wanted!a} is ambiguous{lines}", f"exo replay {shown(path)} --check", code="ambiguous"
        )
    [finding] = matches
    indexed_events = shrunk(log, finding)
    return finding, indexed_events, _written(finding, log, indexed_events)


def at_of(text: str | None) -> datetime | None:
    """Parse an optional ISO 8601 timestamp. Tests generated by 0.1.0 import this through `replaying.trials`."""
    return None if text is None else datetime.fromisoformat(text)


def _is_called(finding: Finding, wanted: str) -> bool:
    kind, name = key_of(finding)
    return wanted in {f"{kind}:{name}", kind, name}


def _written(finding: Finding, events: Recorded, placed: Sequence[Placed]) -> str:
    """Generate a pytest file that fails while the finding reproduces."""
    lines = [
        f"    ({(entry.at.isoformat() if entry.at and events.timed else None)!r}, "
        f"{EVENT.dump_json(entry.event, exclude_none=True).decode()!r}),"
        for entry in placed
    ]
    return _TEST.format(
        kind=finding.kind,
        id=finding.id,
        name=finding.kind,
        base=json.dumps(events.base.dump()),
        events="\n".join(lines),
        timed=events.timed,
    )


def bisect(path: str, wanted: str) -> int:
    """Return the first index at which `PATH op VALUE` is true of the state, or a matching finding starts.

    Raises:
        NotFoundError: The query never matches.
        UsageError: The query is malformed.
    """
    log = recorded(path)
    if (predicate := _predicate(wanted)) is not None:
        index = first_index(log, predicate)
    else:
        matches = [candidate for candidate in log.judge(log.placed).in_order() if _is_called(candidate, wanted)]
        index = min((candidate.since_index for candidate in matches), default=None)
    if index is None:
        raise NotFoundError(f"{wanted!a} never matches in the log", f"exo replay {shown(path)} --check")
    return index


def _predicate(text: str) -> Callable[[State], bool] | None:
    """Parse `PATH op VALUE` into a predicate on the state. Return None for a single word."""
    parts = text.split(maxsplit=2)
    if len(parts) == 1:
        return None
    if len(parts) != 3 or parts[1] not in _OPERATORS:
        raise UsageError(
            f"invalid condition {text!a} (expected PATH op VALUE, op one of {' '.join(_OPERATORS)})",
            "exo replay LOG --bisect 'runners.ID.status.type == RunnerFailed'",
        )
    path, compare, value = parts[0], _OPERATORS[parts[1]], _literal(parts[2])

    def holds(state: State) -> bool:
        try:
            return bool(compare(_at(state, path), value))
        except TypeError:
            return False  # the value is missing or not comparable

    return holds


def _literal(text: str) -> object:
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        return text


def _at(value: object, path: str) -> object:
    """Return the value at a dotted path, or None if it is missing. `.count` gives the size of a mapping."""
    while path:
        if isinstance(value, Mapping):
            entries = cast("Mapping[str, object]", value)
            name = max((key for key in entries if path == key or path.startswith(f"{key}.")), key=len, default=None)
            if name is None:
                return len(entries) if path == "count" else None
            value, path = entries[name], path[len(name) + 1 :]
        else:
            name, _, path = path.partition(".")
            if name.startswith("_") or callable(attribute := getattr(value, name, None)):
                return None
            value = attribute
    return value
