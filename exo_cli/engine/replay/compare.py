"""Compare the logs of several nodes. The authoritative log is the most up-to-date one that has not diverged.

For a node's home directory, its `abandoned/` logs (records dropped to follow another master) and its journal (a local
diagnostic file) are read too, because failures that a node could not report appear in no log.
"""

import json
import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack

from exo_cli.engine.core.errors import ExitCode, UsageError
from exo_cli.engine.core.events import Record, TermStarted
from exo_cli.engine.core.hints import quote
from exo_cli.engine.core.invariants.findings import UNREPORTED
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.core.replay.log_diff import (
    ComparableRecord,
    JournalFailure,
    LogDiff,
    LogSummary,
    UnreportedFailures,
    align_by_index,
)
from exo_cli.engine.core.replay.reports import LogComparison, Replay, Result
from exo_cli.engine.core.state import load
from exo_cli.engine.log.reader import ScannedLine, TornTail
from exo_cli.engine.log.upstream import RawUpstreamEvent
from exo_cli.engine.replay import replay
from exo_cli.engine.replay.abandoned import list_abandoned_logs
from exo_cli.engine.replay.journal import read_journal_entries, read_node_id
from exo_cli.engine.replay.query import ReplayQuery, finding_mentions
from exo_cli.engine.replay.source import LogSource, SkipPolicy, is_pipe

# The journal is a 16 MiB ring; only its most recent failures are looked up.
MAX_JOURNAL_FAILURES = 10_000
_MAX_REJECTIONS_PER_FAILURE = 3


def compare_logs(paths: Sequence[str], *, check: bool, skip_policy: SkipPolicy) -> Result[LogComparison]:
    """Return a comparison of the logs, the authoritative history, findings and an exit code.

    The findings include the failures that a node wrote to its own journal but never got into the authoritative log.
    The exit code is DIFFERS if the given logs diverge. With `check`, the history's invariants are checked too, and
    findings give the exit code FAILED.

    Raises:
        UsageError: a log is repeated or is a pipe, or native and upstream logs are mixed.
        NotFoundError, BadDataError: see `replay`.
    """
    if len(set(map(os.path.realpath, paths))) < len(paths):
        raise UsageError("the same log was given more than once", "exo replay --help")
    if any(map(is_pipe, paths)):
        raise UsageError("cannot compare a pipe: each log must be read twice", "exo replay --help")
    diff, unlogged_failures = _diff_logs(paths, skip_policy)
    authoritative = diff.authoritative_log
    query = ReplayQuery(peer_logs=tuple(path for path in paths if path != authoritative.path))
    result = replay(authoritative.path, check=check, query=query, **skip_policy._asdict())
    replayed = result["item"]
    final_state = load(replayed["state"])
    journal_findings = [finding.to_dict() for finding in unlogged_failures.iter_findings(final_state)]
    needs_action = any(finding["until_index"] is None for finding in journal_findings)
    item: LogComparison = {
        "logs": [log.to_dict(authoritative.last_index) for log in diff.logs],
        "last_common_index": diff.last_common_index,
        "first_difference": diff.first_difference,
        "authoritative_log": authoritative.path,
        "findings": [*journal_findings, *replayed["findings"]],
        "events": replayed["events"],
        "state_hash": replayed["state_hash"],
        "notes": replayed["notes"],
        "hosts": replayed["hosts"],
        "incidents": replayed["incidents"],
        "incidents_omitted": replayed["incidents_omitted"],
    }
    has_replay_error = result["exit_code"] not in {ExitCode.OK, ExitCode.FAILED}
    if has_replay_error:
        code = result["exit_code"]
    elif diff.first_difference:
        code = ExitCode.DIFFERS
    elif check and (needs_action or result["exit_code"] == ExitCode.FAILED):
        code = ExitCode.FAILED
    else:
        code = ExitCode.OK
    return {"revision": authoritative.last_index, "item": item, "exit_code": code}


def explain_across_logs(
    paths: Sequence[str], entity_id: str, *, check: bool, skip_policy: SkipPolicy
) -> tuple[Result[Replay], str]:
    """Return an entity's history from the authoritative log and every node's journal, and that log's path.

    Raises the same errors as `compare_logs` and `replay`.
    """
    comparison = compare_logs(paths, check=False, skip_policy=skip_policy)["item"]
    authoritative_path = comparison["authoritative_log"]
    query = ReplayQuery(explain=entity_id, peer_logs=tuple(path for path in paths if path != authoritative_path))
    result = replay(authoritative_path, check=check, query=query, **skip_policy._asdict())
    history = result["item"]["history"]
    unreported = (finding for finding in comparison["findings"] if finding["kind"] == UNREPORTED)
    history["findings"] += [finding for finding in unreported if finding_mentions(finding, history["id"])]
    return result, authoritative_path


def _diff_logs(paths: Sequence[str], skip_policy: SkipPolicy) -> tuple[LogDiff, UnreportedFailures]:
    """Compare the current and abandoned logs index by index.

    Return their differences, and the failures that a node's journal has but the authoritative records lack.
    """
    with ExitStack() as stack:
        current_sources = [stack.enter_context(LogSource(path)) for path in paths]
        if len({source.is_upstream for source in current_sources}) > 1:
            raise UsageError("cannot compare native logs with upstream exo logs", "exo replay --help")
        current_logs = [LogSummary(path) for path in paths]
        abandoned_paths = [str(directory) for source in current_sources for directory in list_abandoned_logs(source)]
        abandoned_sources = [stack.enter_context(LogSource(path)) for path in abandoned_paths]
        abandoned_logs = [LogSummary(path, is_current=False) for path in abandoned_paths]

        diff = LogDiff(current_logs + abandoned_logs)
        unreported = UnreportedFailures([failure for path in paths for failure in _iter_journal_failures(path)])
        record_streams: list[Iterator[ComparableRecord]] = []
        for summary, source in zip(diff.logs, current_sources + abandoned_sources, strict=True):
            if source.is_upstream:
                record_streams.append(_iter_upstream_records(source))
            else:
                record_streams.append(_iter_native_records(summary, source, skip_policy))
        for records_at_index in align_by_index(record_streams):
            authoritative_record = diff.observe(records_at_index)
            unreported.observe(records_at_index, authoritative_record)
    return diff, unreported


def _iter_native_records(summary: LogSummary, source: LogSource, skip_policy: SkipPolicy) -> Iterator[ComparableRecord]:
    """Yield a native log's records, and fill in `summary` from its header, terms and torn tail along the way."""
    for entry in source.iter_lines(skip_policy):
        if isinstance(entry, TornTail):
            summary.torn = True
        elif isinstance(entry, ScannedLine) and isinstance(entry.line, SegmentHeader):
            _init_summary_from_header(summary, entry.line)
        elif isinstance(entry, ScannedLine) and isinstance(entry.line, Record):
            record = entry.line
            if isinstance(record.event, TermStarted):
                summary.cluster_id = record.event.cluster_id
            content = (record.term, record.at, record.by, record.cause, record.event)  # It must match across logs.
            text = record.event.model_dump_json(exclude={"type"})
            yield ComparableRecord(record.index, record.term, content, record.event.type, text, record.at, record.event)


def _init_summary_from_header(summary: LogSummary, header: SegmentHeader) -> None:
    """Copy a log's identity and starting position from its first header. Later headers are ignored."""
    if summary.node_id is not None:
        return
    summary.node_id = header.node_id
    summary.cluster_id = header.cluster_id
    summary.base_index = header.base_index
    summary.adopted_from = header.adopted_from
    summary.last_index = header.base_index
    summary.last_term = header.base_term


def _iter_upstream_records(source: LogSource) -> Iterator[ComparableRecord]:
    """Yield an upstream log's events, with term 0 and their position as the index."""
    for index, entry in enumerate(source.iter_upstream_events()):
        if isinstance(entry, TornTail):
            return
        text = _serialize_upstream_event(entry)
        yield ComparableRecord(index, term=0, content=(entry.kind, text), type=entry.kind, text=text)


def _serialize_upstream_event(entry: RawUpstreamEvent) -> str:
    try:
        return json.dumps(entry.fields, default=str, sort_keys=True)
    except TypeError:  # msgpack allows non-string keys
        return repr(entry.fields)


def _iter_journal_failures(path: str) -> Iterator[JournalFailure]:
    """Yield the well-formed failures in the journal of a log's node, each with the rejections that mention its ID."""
    entries = list(read_journal_entries(path, "failed", "refused"))
    if not entries:
        return
    node_id = read_node_id(path) or quote(path)
    rejections = [str(entry.get("reason", "")) for entry in entries if entry["kind"] == "refused"]
    failures = [entry for entry in entries if entry["kind"] == "failed"]
    for failure in failures[-MAX_JOURNAL_FAILURES:]:
        entity_id = failure.get("id")
        index = failure.get("index")
        attempt = failure.get("attempt")
        if isinstance(entity_id, str) and isinstance(index, int) and isinstance(attempt, int | None):
            related_rejections = tuple(dict.fromkeys(reason for reason in rejections if entity_id in reason))
            yield JournalFailure(
                node_id=node_id,
                id=entity_id,
                attempt=attempt,
                instance_id=str(failure.get("instance", "")),
                at=str(failure.get("at")),
                index=index,
                error=str(failure.get("error", "")),
                rejections=related_rejections[:_MAX_REJECTIONS_PER_FAILURE],
            )
