"""Debugging modes of `exo replay`: compare reducers, rerun a recording, and edit, shrink or bisect a log.

A finding is a violated invariant. A recording (`--record`) has the inputs and effects of one node's state machine.
"""

import importlib
import json
import operator
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, redirect_stdout
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, cast

from pydantic import TypeAdapter, ValidationError

from exo_cli.engine.core.errors import BadDataError, ExitCode, FailedError, NotFoundError, UsageError
from exo_cli.engine.core.events import Event
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.invariants.findings import Finding
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.core.protocol.instance_json import format_rfc3339
from exo_cli.engine.core.protocol.log_format import (
    LOG_FORMAT_VERSION,
    MAX_LOG_LINE_BYTES,
    BadLineError,
    NewerFormatError,
)
from exo_cli.engine.core.replay.history import IndexedEvent
from exo_cli.engine.core.replay.log_editing import InMemoryLog, evaluate_edit, find_first_index, minimize_events
from exo_cli.engine.core.replay.recording import (
    MAX_RECORDING_LINE_BYTES,
    OlderRecordingError,
    RecordingReplayer,
    StepDifference,
    decode_recording_header,
    decode_step,
)
from exo_cli.engine.core.replay.reducer_diff import Reducer, ReducerDiff
from exo_cli.engine.core.replay.reports import EditCheck, InputDifference, ReducerComparison, Rerun, Result
from exo_cli.engine.core.replay.upstream import UpstreamTranslator
from exo_cli.engine.core.state import State
from exo_cli.engine.log.sources import open_file, open_stream
from exo_cli.engine.replay.names import Names
from exo_cli.engine.replay.source import STANDARD_INPUT, LogSource, SkipPolicy, create_fold, fold_source
from exo_cli.engine.system.filesystem.files import quote_path
from exo_cli.engine.system.software.installation import upgrade_command

_REDUCER_EXAMPLE = "exo replay LOG --reducer exo_cli.engine.core.reducer:apply"


def compare_reducer(path: str, name: str, lenient: SkipPolicy) -> Result[ReducerComparison]:
    """Find where the reducer `MODULE:FUNCTION` diverges from the built-in one. Return the report and exit code.

    Raises:
        UsageError: The name is malformed or cannot be imported.
        FailedError: The reducer raised an exception.
        NotFoundError, BadDataError: The log is missing or invalid.
    """
    comparison = ReducerDiff(import_reducer(name))

    def observe(state: State, entry: IndexedEvent, size: int) -> None:
        try:
            with redirect_stdout(sys.stderr):  # keep the reducer's prints out of the command's output
                comparison.observe(state, entry, size)
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # including SystemExit from the user's code
            index = entry.index
            raise FailedError(
                f"{name} raised at record {index}: {_format_exception(error)}",
                f"exo replay {quote(path)} --events --from {index} --to {index}",
            ) from error

    with LogSource(path) as source:
        fold = create_fold(source)
        fold.add_observer(observe)
        fold_source(fold, source, lenient)
    item: ReducerComparison = {
        **comparison.to_dict(fold.state),
        "torn_tail": fold.torn_tail,
        "hosts": fold.incidents.host_names,
    }
    code = ExitCode.OK if comparison.event is None else ExitCode.DIFFERS
    return {"revision": fold.state.index, "item": item, "exit_code": code}


def _format_exception(error: BaseException) -> str:
    """Format an exception from user code, whose `__str__` may itself raise."""
    try:
        return f"{type(error).__name__}: {error}"
    except Exception:
        return type(error).__name__


def import_reducer(name: str) -> Reducer:
    """Import `MODULE:FUNCTION`, also searching the working directory. Raises UsageError."""
    module, colon, function = name.partition(":")
    if not (module and colon and function):
        raise UsageError(f"invalid reducer {name!a}: expected MODULE:FUNCTION", _REDUCER_EXAMPLE)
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
        raise UsageError(f"{name!a} cannot be imported: {_format_exception(error)}", _REDUCER_EXAMPLE) from error
    if not callable(target):
        raise UsageError(f"{name!a} is not callable", _REDUCER_EXAMPLE)
    return cast("Reducer", target)


MAX_REPORTED_CHANGES = 20


class _Line(NamedTuple):
    number: int
    bytes: bytes
    is_complete: bool


def rerun_recording(path: str) -> Result[Rerun]:
    """Replay a recording, and return the input count, first difference and exit code (10 if effects differ).

    Raises:
        NotFoundError: The file does not exist.
        BadDataError: The file is not a recording, has another format, or is corrupt before its last line.
    """
    name = "<stdin>" if path == STANDARD_INPUT else path
    file = open_stream(sys.stdin.buffer, name) if path == STANDARD_INPUT else open_file(Path(path))
    with closing(file):
        lines = _read_lines(file, name)
        header_line = next(lines, None)
        if header_line is None:
            raise BadDataError(f"{name} is empty: expected a recording", "exo node start --record FILE")
        try:
            header, state = decode_recording_header(header_line.bytes)
        except OlderRecordingError as error:
            raise BadDataError(f"cannot rerun {name}: {error}", f"exo replay {quote(path)} --check") from None
        except BadLineError as error:
            raise _bad_line_error(name, 1, error) from None
        replayer = RecordingReplayer(header, state)
        difference, torn_tail = _replay_steps(replayer, lines, name)
    item: Rerun = {
        "path": name,
        "format": f"{header.kind}/{header.format}",
        "version": header.version,
        "node_id": header.node_id,
        "inputs": replayer.steps,
        "difference": None if difference is None else _serialize_difference(difference),
        "torn_tail": torn_tail,
    }
    return {"revision": None, "item": item, "exit_code": ExitCode.OK if difference is None else ExitCode.DIFFERS}


def _replay_steps(
    replayer: RecordingReplayer, lines: Iterator[_Line], name: str
) -> tuple[StepDifference | None, str | None]:
    """Replay steps until one's effects differ from the recorded ones, or the last line is incomplete.

    Return the difference and a description of the incomplete line. At most one of the two is not None.
    """
    for line in lines:
        if not line.is_complete:
            return None, f"line {line.number}, {format_count(len(line.bytes), 'byte')}"
        try:
            difference = replayer.replay_step(*decode_step(line.bytes))
        except BadLineError as error:
            raise _bad_line_error(name, line.number, error) from None
        if difference is not None:
            return difference, None
    return None, None


def _read_lines(file: BinaryIO, name: str) -> Iterator[_Line]:
    """Yield the non-blank lines with their numbers. Raises BadDataError on a read error or an oversized line."""
    number = 0
    try:
        while line := file.readline(MAX_RECORDING_LINE_BYTES + 1):
            number += 1
            if len(line) > MAX_RECORDING_LINE_BYTES:
                raise _bad_line_error(name, number, BadLineError(f"longer than {MAX_RECORDING_LINE_BYTES} bytes"))
            content = line.strip()
            if not content:
                continue
            if line.endswith(b"\n"):
                yield _Line(number, content + b"\n", is_complete=True)
            else:  # The file ends mid-line. Leave it unstripped, because its size is reported.
                yield _Line(number, line, is_complete=False)
    except OSError as error:
        raise BadDataError(f"cannot read {name}: {error.strerror}", f"ls -l {quote(name)}") from None


def _bad_line_error(name: str, number: int, error: BadLineError) -> BadDataError:
    is_newer = isinstance(error, NewerFormatError)
    hint = upgrade_command() if is_newer else "exo node start --record FILE"
    details: dict[str, object] = {"path": name, "line": number}
    return BadDataError(f"{name}: line {number} is invalid: {error}", hint, details=details)


def _serialize_difference(difference: StepDifference) -> InputDifference:
    changes = difference.changes[:MAX_REPORTED_CHANGES]
    return {
        "input": difference.number,
        "line": difference.number + 1,  # The header is line 1.
        "type": str(difference.step.input["type"]),
        "fields": {name: value for name, value in difference.step.input.items() if name != "type"},
        "at": format_rfc3339(difference.step.at),
        "changes": [{"path": path, "recorded": recorded, "actual": actual} for path, recorded, actual in changes],
        "more_changes": len(difference.changes) - len(changes),
    }


EVENT_ADAPTER: TypeAdapter[Event] = TypeAdapter(Event)
_OPERATORS: dict[str, Callable[[Any, Any], bool]] = {
    "==": operator.eq, "!=": operator.ne, "<=": operator.le, ">=": operator.ge, "<": operator.lt, ">": operator.gt,
}  # fmt: skip
# Logs are untrusted: insert their content only as literals, or escaped in a comment. Users keep the generated tests, so
# import only public names.
_TEST_TEMPLATE = """# Minimal reproduction of {kind} for {id!a}. Fails until the bug is fixed.

import json
from datetime import datetime

from pydantic import TypeAdapter

from exo_cli.engine.core.events import Event
from exo_cli.engine.core.protocol.upgrade import upgrade
from exo_cli.engine.core.replay.log_editing import InMemoryLog
from exo_cli.engine.core.replay.history import IndexedEvent
from exo_cli.engine.core.state import load

LOG_FORMAT = {log_format}
BASE = upgrade(json.loads({base!r}), LOG_FORMAT)
EVENTS = [
{events}
]


def test_no_{name}():
    adapter = TypeAdapter(Event)
    events = []
    for index, (at, text) in enumerate(EVENTS, BASE["index"] + 1):
        event = adapter.validate_python(upgrade(json.loads(text), LOG_FORMAT))
        events.append(IndexedEvent(index, event, datetime.fromisoformat(at) if at else None))
    log = InMemoryLog(timed={timed}, is_window={is_window}, base=load(BASE))
    findings = log.check_invariants(events).sorted_by_index()
    assert [(finding.kind, finding.id, finding.why) for finding in findings] == []
"""


def load_log_with_names(path: str, *, skip_bad: bool = False, skip_unknown: bool = False) -> tuple[InMemoryLog, Names]:
    """Load all events of a log, and its host and model names. Raises NotFoundError or BadDataError."""
    with LogSource(path) as source:
        fold = create_fold(source)
        log = InMemoryLog()
        fold.add_observer(log.observe)
        fold_source(fold, source, SkipPolicy(skip_bad, skip_unknown))
        log.timed = fold.timed
        log.is_window = fold.is_window
    return log, Names.of_fold(fold)


def check_edited_log(path: str, without: Sequence[int], added: Sequence[tuple[int, str]]) -> EditCheck:
    """Check a log with some events removed or inserted, and report how its findings change.

    `without` lists the indexes of the events to remove. `added` pairs an index with an event file to insert before it.
    The result has the edited log's findings, those that the edit made vanish ("removed"), and those it caused ("new").

    Raises:
        NotFoundError: An index or file does not exist.
        BadDataError: A file does not contain a valid event.
    """
    log, names = load_log_with_names(path)
    events = log.placed  # Despite its name, this list has every event of the log.
    first = log.base.index + 1
    end = events[-1].index + 1 if events else first  # An event inserted at `end` is appended.
    missing = [index for index in without if not first <= index < end]
    missing += [index for index, _ in added if not first <= index <= end]
    if missing:
        raise NotFoundError(
            f"the log has no record {missing[0]}: valid indexes are {first} to {end - 1}",
            f"exo replay {quote_path(path)}",
        )
    edited_events = log.apply_edits(without, [(index, _load_event(Path(file))) for index, file in added])
    result = evaluate_edit(log, edited_events)
    return {
        "findings": [finding.to_dict() for finding in result.findings.sorted_by_index()],
        "removed": [finding.to_dict() for finding in result.vanished],
        "new": [finding.to_dict() for finding in result.new],
        "hosts": dict(names.hosts),
        "fails_check": result.findings.fails_check,
    }


def _load_event(file: Path) -> Event:
    try:
        value = json.loads(_read_event_file(file))
        # A native event has a "type" field. An upstream one has the form {KIND: FIELDS}.
        is_upstream_event = isinstance(value, dict) and "type" not in value and len(value) == 1
        if is_upstream_event:
            [(kind, fields)] = value.items()
            event = UpstreamTranslator().translate(kind, fields)
            if event is None:
                raise ValueError(f"{kind} does not affect the state")
            return event
        return EVENT_ADAPTER.validate_python(value)
    except OSError as error:
        raise NotFoundError(f"cannot read event file {file}: {error.strerror}", f"ls -l {quote_path(file)}") from None
    except ValidationError as error:
        first_error = error.errors()[0]
        location = ".".join(str(part) for part in first_error["loc"])
        raise BadDataError(f"{file}: invalid event: {location} {first_error['msg']}", "exo replay --help") from None
    except (ValueError, RecursionError) as error:
        raise BadDataError(f"{file}: invalid event: {error}", "exo replay --help") from None


def _read_event_file(file: Path) -> bytes:
    with file.open("rb") as stream:
        data = stream.read(MAX_LOG_LINE_BYTES + 1)
    if len(data) > MAX_LOG_LINE_BYTES:
        raise ValueError(f"longer than {MAX_LOG_LINE_BYTES} bytes")
    return data


def shrink_log(path: str, query: str) -> tuple[Finding, list[IndexedEvent], str]:
    """Reduce a log to a minimal list of events that reproduces the finding `query` (`KIND:ID`, `KIND` or `ID`).

    Return the finding, those events, and the source of a pytest regression test.

    Raises:
        NotFoundError: No finding matches.
        UsageError: Several findings match.
    """
    log, names = load_log_with_names(path)
    matches = _match_findings(log, query, names)
    if not matches:
        raise NotFoundError(f"no finding matches {query!a}", f"exo replay {quote_path(path)} --check")
    if len(matches) > 1:
        lines = "".join(f"\n  {candidate.kind}:{candidate.id}" for candidate in matches[:20])
        raise UsageError(
            f"finding {query!a} is ambiguous{lines}", f"exo replay {quote_path(path)} --check", code="ambiguous"
        )
    [finding] = matches
    indexed_events = minimize_events(log, finding)
    return finding, indexed_events, _render_test(finding, log, indexed_events)


def _match_findings(log: InMemoryLog, query: str, names: Names) -> list[Finding]:
    """Return the findings of a log that `query` selects as `KIND`, `ID` or `KIND:ID`. A name may replace the ID."""

    def is_match(finding: Finding) -> bool:
        if query in {finding.kind, finding.id}:
            return True
        return names.matches_id(query.removeprefix(f"{finding.kind}:"), finding.id)  # `KIND:ID`, `KIND:NAME` or `NAME`

    all_events = log.placed
    return list(filter(is_match, log.check_invariants(all_events).sorted_by_index()))


def _render_test(finding: Finding, log: InMemoryLog, indexed_events: Sequence[IndexedEvent]) -> str:
    """Generate a pytest file that fails while the finding reproduces."""
    lines: list[str] = []
    for entry in indexed_events:
        timestamp = entry.at.isoformat() if entry.at and log.timed else None
        event_json = EVENT_ADAPTER.dump_json(entry.event, exclude_none=True).decode()
        lines.append(f"    ({timestamp!r}, {event_json!r}),")
    return _TEST_TEMPLATE.format(
        log_format=LOG_FORMAT_VERSION,
        kind=finding.kind,
        id=finding.id,
        name=finding.kind,
        base=json.dumps(log.base.dump()),
        events="\n".join(lines),
        timed=log.timed,
        is_window=log.is_window,
    )


def bisect_log(path: str, query: str) -> int:
    """Return the first index at which `PATH op VALUE` is true of the state, or a matching finding starts.

    Raises:
        NotFoundError: The query never matches.
        UsageError: The query is malformed.
    """
    log, names = load_log_with_names(path)
    if (predicate := _parse_predicate(query, names)) is not None:
        index = find_first_index(log, predicate)
    else:
        matches = _match_findings(log, query, names)
        index = min((candidate.since_index for candidate in matches), default=None)
    if index is None:
        raise NotFoundError(f"{query!a} never matches in the log", f"exo replay {quote_path(path)} --check")
    return index


def _parse_predicate(text: str, names: Names) -> Callable[[State], bool] | None:
    """Parse `PATH op VALUE` into a predicate on the state. Return None for a single word, which names a finding."""
    parts = text.split(maxsplit=2)
    if len(parts) == 1:
        return None
    if len(parts) != 3 or parts[1] not in _OPERATORS:
        raise UsageError(
            f"invalid condition {text!a} (expected PATH op VALUE, op one of {' '.join(_OPERATORS)})",
            "exo replay LOG --bisect 'runners.ID.status.type == RunnerFailed'",
        )
    path, symbol, literal = parts
    compare = _OPERATORS[symbol]
    literal_value = _parse_literal(literal)
    is_id_field = path.endswith(("master", "successor", "node_id", "model_id"))

    def predicate(state: State) -> bool:
        # PATH may contain host and model names. `state.downloads` supplies the model IDs that those names can mean.
        path_with_ids = names.resolve_path(path, state.downloads)
        actual = _get_value_at_path(state, path_with_ids)
        if is_id_field and isinstance(actual, str) and names.matches_id(literal.strip('"'), actual):
            return symbol in {"==", "<=", ">="}  # VALUE is a name for the ID in the state, so the two count as equal.
        try:
            return bool(compare(actual, literal_value))
        except TypeError:
            return False  # the value is missing or not comparable

    return predicate


def _parse_literal(text: str) -> object:
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        return text


def _get_value_at_path(value: object, path: str) -> object:
    """Follow a dotted path through keys and public fields, or return None. A final `.count` gives a mapping's size."""
    while path:
        if isinstance(value, Mapping):
            entries = cast("Mapping[str, object]", value)
            # Keys may contain dots, so take the longest one that the path starts with.
            leading_keys = [key for key in entries if path == key or path.startswith(f"{key}.")]
            longest_key = max(leading_keys, key=len, default=None)
            if longest_key is None:
                return len(entries) if path == "count" else None
            value = entries[longest_key]
            path = path.removeprefix(longest_key).removeprefix(".")
        else:
            field_name, _, path = path.partition(".")
            if field_name.startswith("_"):
                return None
            value = getattr(value, field_name, None)
            if callable(value):  # A method is not a field.
                return None
    return value
