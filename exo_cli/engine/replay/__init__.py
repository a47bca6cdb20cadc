"""Read and replay event logs for `exo replay`, without modifying them or needing a running node.

`source` opens a log and feeds it to a fold (`core.replay`), which applies the records to a state; `query` collects the
requested results along the way. Findings are violated invariants. "Upstream" is the original exo project.
"""

from pathlib import Path

from exo_cli.engine.core.errors import ExitCode, NotFoundError
from exo_cli.engine.core.invariants.convergence import scan_violations
from exo_cli.engine.core.invariants.findings import LOG_ENTITY_ID, Key
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.reports import Replay, Result
from exo_cli.engine.core.replay.upstream import diff_upstream_state
from exo_cli.engine.replay.abandoned import make_lookup_error
from exo_cli.engine.replay.index import Sidecar
from exo_cli.engine.replay.query import ReplayQuery, parse_timestamp
from exo_cli.engine.replay.source import (
    LogSource,
    SkipPolicy,
    UpstreamClient,
    create_fold,
    fold_lines,
    fold_source,
    is_pipe,
    iter_upstream_warnings,
    make_empty_log_error,
)
from exo_cli.engine.replay.time_range import Warn, locate_end, make_no_timestamps_error


def replay(
    path: str,
    *,
    at: int | str | None = None,
    check: bool = False,
    strict: bool = False,
    skip_bad: bool = False,
    skip_unknown: bool = False,
    query: ReplayQuery | None = None,
    cache: Path | None = None,
    warn: Warn = lambda _message: None,
) -> Result[Replay]:
    """Replay a log and return its state, incidents, findings, query results and exit code.

    Args:
        at: The timestamp or record index at which to stop. A negative index counts from the end.
        check: Check the invariants, and fail if one is violated.
        strict: Fail on an incomplete last record, and on an unknown event in a log of upstream (the original) exo.
        cache: The directory for sidecars, which hold the checkpoints of large logs.
        warn: Receives a warning if the log's clock leaves the record at the time `at` in doubt, and for what an
            upstream log lacks.

    Raises:
        NotFoundError: the log, index or queried entity does not exist.
        UsageError: `at` is a timestamp but the log has none.
        BadDataError: the log is empty, corrupt, too new or contains an unknown event.
        UnavailableError: the upstream server is unreachable or its response is truncated.
    """
    query = query or ReplayQuery()
    at = query.resolve_indexes(path, at)
    if isinstance(at, str):
        at = _resolve_time(path, at, warn)
    skip_policy = SkipPolicy(skip_bad, skip_unknown)
    lists_past_findings = check or query.needs_findings
    with LogSource(path) as source:
        # A running upstream server that sends its whole log. Its index is -1 before the first event.
        remote = source.remote if source.window is None else None
        if at is None and remote is not None and remote.index >= 0:
            at = remote.index  # Stop at the state that the server reported, since its log may have grown.
        # The checks slow a replay. Our own files can be read again, so they get them only if they end badly.
        is_checked = lists_past_findings or source.is_upstream or not source.files
        fold = create_fold(source, check=is_checked)
        # A checkpoint has neither the state of the checks nor the effect of skipped lines.
        if is_checked or any(skip_policy):
            cache = None
        required_index = _run_query(query, fold, source, at, skip_policy, cache, strict=strict)
    for warning in iter_upstream_warnings(fold, source):
        warn(warning)
    if isinstance(at, str) and not fold.timed:
        raise make_no_timestamps_error()
    _check_stop_point(path, fold, exact_index=required_index, max_index=query.stop_index)
    fold.dismiss_splice_before(query.first)
    if not is_checked and not query.state_only:
        _add_stale_state(fold, path, skip_policy, cache)
    if not lists_past_findings:
        _drop_past_findings(fold)
    result = _build_result(fold, query.build_report(fold.result(), path), check=check, strict=strict)
    if remote is not None:
        _add_upstream_differences(result, fold, remote)
    return result


def _run_query(
    query: ReplayQuery,
    fold: LogFold,
    source: LogSource,
    at: int | str | None,
    skip_policy: SkipPolicy,
    cache: Path | None,
    *,
    strict: bool,
) -> int | None:
    """Feed a log to a fold and its query, from a checkpoint if `cache` has one. Return as `ReplayQuery.attach` does."""
    if cache is None:
        required_index = query.attach(fold, at)
        fold_source(fold, source, skip_policy, strict=strict)
        return required_index
    sidecar = Sidecar(source, cache)
    has_resumed = sidecar.resume(fold, query.find_first_needed_index(at))
    required_index = query.attach(fold, at)
    if not fold_lines(fold, sidecar.iter_lines(fold), skip_policy) and not has_resumed:
        raise make_empty_log_error(source)
    return required_index


def _drop_past_findings(fold: LogFold) -> None:
    """Forget the findings that have been resolved, except damage to the log itself, which affects every result."""
    fold.findings.resolved = [each for each in fold.findings.resolved if each.id == LOG_ENTITY_ID]


def _add_stale_state(fold: LogFold, path: str, skip_policy: SkipPolicy, cache: Path | None) -> None:
    """If a log's final state is wrong, read the log again with the checks, which tell since when."""
    violations = scan_violations(fold.state)
    if not violations or (cache is not None and _are_recent(violations, fold.state.index, path, cache)):
        return
    with LogSource(path) as source:
        checked = create_fold(source, check=True)
        checked.stop_at(fold.state.index)
        fold_source(checked, source, skip_policy, strict=False)
    checked.result()
    fold.findings.active |= {key: each for key, each in checked.findings.active.items() if key in violations}


def _are_recent(violations: set[Key], last_index: int, path: str, cache: Path) -> bool:
    """Return whether the records since the last checkpoint show that no violation is overdue, as in a shutdown."""
    with LogSource(path) as source:
        checked, sidecar = create_fold(source, check=True), Sidecar(source, cache)
        if not sidecar.resume(checked, last_index) or violations & scan_violations(checked.state):
            return False
        checked.stop_at(last_index)
        fold_lines(checked, source.iter_lines(SkipPolicy(), sidecar.start), SkipPolicy())
    checked.result()
    return violations.isdisjoint(checked.findings.active)


def _resolve_time(path: str, at: str, warn: Warn) -> int | str | None:
    """Return the index of the last record up to a time, or None if that is the whole log.

    Return the time itself, for the fold to watch, if the log is a pipe or begins later.
    """
    if is_pipe(path):
        return at
    boundary = locate_end(path, parse_timestamp(at), warn)
    if boundary.last_index is None:
        return at
    return None if boundary.is_last else boundary.last_index


def _check_stop_point(path: str, fold: LogFold, *, exact_index: int | None, max_index: int | None) -> None:
    """Raise NotFoundError unless the replay stopped at `exact_index`, and not after `max_index`. None skips a check."""
    if exact_index is not None and fold.state.index != exact_index:
        raise _make_missing_record_error(path, fold, exact_index)
    if max_index is not None and fold.state.index > max_index:
        raise _make_missing_record_error(path, fold, max_index)


def _add_upstream_differences(result: Result[Replay], fold: LogFold, remote: UpstreamClient) -> None:
    """Compare the replayed state with the one that an upstream server reports, if both are at the same record."""
    if fold.state.index != remote.index:
        return
    try:
        differences = diff_upstream_state(fold.state, remote.state)
    except ValueError as error:
        raise remote.make_bad_response_error("/state", str(error)) from None
    result["item"]["upstream_differences"] = differences
    if differences:
        result["exit_code"] = ExitCode.DIFFERS


def _make_missing_record_error(path: str, fold: LogFold, missing_index: int) -> NotFoundError:
    """Build the error for a missing record, which lies before the log's start, after its end, or in a gap."""
    state_index = fold.state.index
    has_applied_nothing = fold.first_index is None
    if has_applied_nothing and state_index > missing_index:  # The log's initial snapshot is already past the record.
        return make_lookup_error(f"the log {path} begins at record {state_index + 1}, after {missing_index}", path)
    message = f"the log {path} has no record {missing_index}"
    has_read_whole_log = not fold.is_done  # `is_done` means that the fold stopped early, at a later index.
    if has_read_whole_log:
        return make_lookup_error(f"{message}; the last record is {state_index}", path)
    if state_index < missing_index:
        return make_lookup_error(f"{message}: it has a gap after record {state_index}", path, "--check")
    # The fold has loaded a snapshot that follows the gap. The records continue right after that snapshot's index.
    return make_lookup_error(f"{message}: it has a gap before {state_index + 1}", path, "--check")


def _build_result(fold: LogFold, item: Replay, *, check: bool, strict: bool) -> Result[Replay]:
    """Wrap a report with its exit code. A torn last record fails only with `strict`, and findings only with `check`."""
    if strict and fold.torn_tail is not None:
        code = ExitCode.BAD_DATA
    elif fold.diverged or fold.splice_index is not None:
        code = ExitCode.DIVERGED
    elif check and fold.findings.fails_check:
        code = ExitCode.FAILED
    else:
        code = ExitCode.OK
    return {"revision": fold.state.index, "item": item, "exit_code": code}
