"""Compare the logs of several nodes.

For a node's home directory, the `abandoned/` logs and the journal are read too, because failures that a node could not
report appear in no log.
"""

import json
import os
import shlex
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, cast

from exo_cli.engine.core.errors import BadDataError, ExitCode, UsageError
from exo_cli.engine.core.events import Record, TermStarted
from exo_cli.engine.core.invariants.findings import UNREPORTED
from exo_cli.engine.core.protocol.log_format import Header
from exo_cli.engine.core.replay.log_diff import Alignment, Copy, Failure, Position, Unreported, in_step
from exo_cli.engine.core.state import load
from exo_cli.engine.log.reader import Entry, Torn, segments_of
from exo_cli.engine.log.upstream import Foreign
from exo_cli.engine.replay import replay
from exo_cli.engine.replay.query import Questions, concerns, node_of, notes_of
from exo_cli.engine.replay.source import Lenient, Source, is_pipe
from exo_cli.engine.system.files import shown

# The journal is a 16 MiB ring; only its most recent failures are looked up.
FAILURES_KEPT = 10_000


def compare(paths: Sequence[str], *, check: bool, lenient: Lenient) -> dict[str, object]:
    """Return a comparison of the logs, the authoritative history, findings and an exit code.

    The exit code is 10 if current logs diverge. With `check`, the history's invariants are checked and findings give
    exit code 1.

    Raises:
        UsageError: a log is repeated or is a pipe, or native and upstream logs are mixed.
        NotFoundError, BadDataError: see `replay`.
    """
    if len(set(map(_real, paths))) < len(paths):
        raise UsageError("the same log was given more than once", "exo replay --help")
    if any(map(is_pipe, paths)):
        raise UsageError("cannot compare a pipe: each log must be read twice", "exo replay --help")
    with ExitStack() as stack:
        sources = [stack.enter_context(Source(path)) for path in paths]
        if len({source.is_recording for source in sources}) > 1:
            raise UsageError("cannot compare native logs with upstream exo logs", "exo replay --help")
        current_logs = [Copy(path) for path in paths]
        abandoned_dirs = [directory for source in sources for directory in _abandoned(source)]
        sources += [stack.enter_context(Source(str(directory))) for directory in abandoned_dirs]
        diff = Alignment([*current_logs, *(Copy(str(directory), is_kept=False) for directory in abandoned_dirs)])
        unreported = Unreported([failure for path in paths for failure in _failures(path)])
        logs = [_positions(summary, source, lenient) for summary, source in zip(diff.copies, sources, strict=True)]
        for row in in_step(logs):
            unreported.see(row, diff.see(row))
    authoritative = diff.head
    result = replay(authoritative.path, check=check, skip_bad=lenient.skip_bad, skip_unknown=lenient.skip_unknown)
    history = cast("dict[str, Any]", result["item"])
    findings = [finding.item() for finding in unreported.findings(load(history["state"]))]
    item = diff.item() | {"history": authoritative.path, "findings": [*findings, *history["findings"]]}
    item |= {name: history[name] for name in ("events", "state_hash", "notes")}
    if result["exit_code"] not in {ExitCode.OK, ExitCode.FAILED}:
        code = result["exit_code"]
    elif diff.difference:
        code = ExitCode.DIFFERS
    else:
        code = ExitCode.FAILED if check and (findings or result["exit_code"]) else ExitCode.OK
    return {"revision": authoritative.last_index, "item": item, "exit_code": code}


def explain(paths: Sequence[str], name: str, *, check: bool, lenient: Lenient) -> dict[str, object]:
    """Return an entity's history from the authoritative log, with related entries from every node's journal.

    Raises the same errors as `compare_logs` and `replay`.
    """
    comparison = cast("dict[str, Any]", compare(paths, check=False, lenient=lenient)["item"])
    authoritative_path = str(comparison["history"])
    query = Questions(explain=name, beside=tuple(path for path in paths if path != authoritative_path))
    result = replay(
        authoritative_path, check=check, questions=query, skip_bad=lenient.skip_bad, skip_unknown=lenient.skip_unknown
    )
    history = cast("dict[str, Any]", result["item"])["story"]
    unreported = (finding for finding in comparison["findings"] if finding["kind"] == UNREPORTED)
    history["findings"] += [finding for finding in unreported if concerns(finding, history["id"])]
    return result


def _real(path: str) -> str:
    return os.path.realpath(path)


def _abandoned(source: Source) -> list[Path]:
    """Return the directories under `abandoned/` that contain log segments."""
    abandoned_dir = source.folder / "abandoned" if source.folder is not None else None
    if abandoned_dir is None or not abandoned_dir.is_dir():
        return []
    return sorted(path for path in abandoned_dir.iterdir() if path.is_dir() and segments_of(path))


def _positions(copy: Copy, source: Source, lenient: Lenient) -> Iterator[Position]:
    """Iterate over a log's records, copying its header metadata into `summary`."""
    return _foreign(source) if source.is_recording else _ours(copy, source, lenient)


def _ours(copy: Copy, source: Source, lenient: Lenient) -> Iterator[Position]:
    for entry in source.lines(lenient):
        if isinstance(entry, Torn):
            copy.torn = True
        elif isinstance(entry, Entry) and isinstance(entry.line, Header):
            _introduce(copy, entry.line)
        elif isinstance(entry, Entry) and isinstance(entry.line, Record):
            line = entry.line
            if isinstance(line.event, TermStarted):
                copy.cluster_id = line.event.cluster_id
            content = (line.term, line.at, line.by, line.cause, line.event)
            text = line.event.model_dump_json(exclude={"type"})
            yield Position(line.index, line.term, content, line.event.type, text, line.at, line.event)


def _introduce(copy: Copy, header: Header) -> None:
    if copy.node_id is None:
        copy.node_id, copy.base_index = header.node_id, header.base_index
        copy.adopted_from, copy.last_index, copy.last_term = header.adopted_from, header.base_index, header.base_term
        copy.cluster_id = header.cluster_id


def _foreign(source: Source) -> Iterator[Position]:
    """Yield an upstream log's events, with term 0 and their position as the index."""
    for index, entry in enumerate(source.events()):
        if isinstance(entry, Torn):
            return
        try:
            text = _text_of(entry)
        except RecursionError:
            why = f"{source.name}: event {index} (byte {entry.offset}) is nested too deeply"
            raise BadDataError(why, f"ls -l {shown(source.name)}") from None
        yield Position(index, 0, (entry.kind, text), entry.kind, text)


def _text_of(seen: Foreign) -> str:
    """Serialize an event's fields with sorted keys, for comparison."""
    try:
        return json.dumps(seen.fields, default=str, sort_keys=True)
    except TypeError:  # msgpack allows non-string keys
        return repr(seen.fields)


def _failures(path: str) -> Iterator[Failure]:
    """Yield the failures recorded in the journal of the node that owns a log."""
    entries = list(notes_of(path, "failed", "refused"))
    if not entries:
        return
    node_id = node_of(path) or shlex.quote(path)
    rejections = [str(entry.get("reason", "")) for entry in entries if entry["kind"] == "refused"]
    for failure in [entry for entry in entries if entry["kind"] == "failed"][-FAILURES_KEPT:]:
        entity_id, index, attempt = failure.get("id"), failure.get("index"), failure.get("attempt")
        if isinstance(entity_id, str) and isinstance(index, int) and isinstance(attempt, int | None):
            yield Failure(
                node_id=node_id,
                id=entity_id,
                attempt=attempt,
                instance_id=str(failure.get("instance", "")),
                at=str(failure.get("at")),
                index=index,
                error=str(failure.get("error", "")),
                refused=tuple(dict.fromkeys(reason for reason in rejections if entity_id in reason))[:3],
            )
