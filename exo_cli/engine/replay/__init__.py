"""Read and replay event logs for `exo replay`, without modifying them or needing a running node.

`source` opens a log and feeds it to `core.replay`; `query` collects the requested results along the way.
"""

import shlex
import sqlite3
from contextlib import closing
from pathlib import Path

import zstandard

from exo_cli.engine.core.errors import ExitCode, NotFoundError
from exo_cli.engine.core.protocol.views import moment
from exo_cli.engine.core.replay.fold import Fold
from exo_cli.engine.core.replay.upstream import differences
from exo_cli.engine.core.state import load
from exo_cli.engine.replay.index import Sidecar, sidecar_of, start_in
from exo_cli.engine.replay.parallel import fold_in_parts
from exo_cli.engine.replay.query import Questions, moment_in, no_times
from exo_cli.engine.replay.source import Lenient, Remote, Source, fold_lines, fold_of, fold_source
from exo_cli.engine.system.files import shown


def replay(
    path: str,
    *,
    at: int | str | None = None,
    check: bool = False,
    strict: bool = False,
    skip_bad: bool = False,
    skip_unknown: bool = False,
    questions: Questions | None = None,
    cache: Path | None = None,
) -> dict[str, object]:
    """Replay a log and return its state, findings, query results and exit code.

    `at` stops the replay at a timestamp or index (negative counts from the end). `cache` is the directory for the
    sidecar indexes of large logs.

    Raises:
        NotFoundError: the log, index or queried entity does not exist.
        UsageError: `at` is a timestamp but the log has none.
        BadDataError: the log is empty, corrupt, too new or contains an unknown event.
        UnavailableError: the upstream server is unreachable or its response is truncated.
    """
    questions = questions or Questions()
    at = questions.settle(path, at)
    use_sidecar = questions.are_quick(at) and not (check or skip_bad or skip_unknown)
    with Source(path) as source:
        if use_sidecar and cache is not None and (sidecar := sidecar_of(source, cache)) is not None:
            with closing(sidecar):
                try:
                    return _quickly(source, sidecar, path, at, questions, strict=strict)
                except (sqlite3.Error, zstandard.ZstdError, ValueError):
                    sidecar.discard()  # corrupt sidecar: fall back to reading the log
        final_state_only = questions.are_plain(at) and not (check or skip_bad or skip_unknown)
        if final_state_only and (fold := fold_in_parts(source)) is not None:
            questions.begin(fold, at)
            return _answer(fold, fold.result(), questions, path, _exit_code(fold, check=False, strict=strict))
        if source.remote is not None and at is None and source.remote.index >= 0:
            at = source.remote.index  # the log may have grown since the state was fetched
        # Entity histories and timelines both include findings.
        needs_checks = check or questions.lanes or questions.explain is not None
        fold = fold_of(source, check=needs_checks)
        stop_index = questions.begin(fold, at)
        fold_source(fold, source, Lenient(skip_bad, skip_unknown), strict=strict)
    if isinstance(at, str) and not fold.timed:
        raise no_times()
    if stop_index is not None and fold.state.index != stop_index:
        raise _not_there(path, fold, stop_index)
    if questions.end is not None and fold.state.index > questions.end:
        raise _not_there(path, fold, questions.end)
    item, code = fold.result(), _exit_code(fold, check, strict)
    if source.remote is not None and fold.state.index == source.remote.index:
        item["compared"] = _compared(fold, source.remote)
        code = ExitCode.DIFFERS if item["compared"] else code
    return _answer(fold, item, questions, path, code)


def _compared(fold: Fold, remote: Remote) -> list[dict[str, object]]:
    """Return the differences between the replayed state and the state an upstream server reports."""
    try:
        return differences(fold.state, remote.state)
    except ValueError as error:
        raise remote.not_it("/state", str(error)) from None


def _quickly(
    source: Source, sidecar: Sidecar, path: str, at: int | str | None, questions: Questions, *, strict: bool
) -> dict[str, object]:
    """Replay a log from the nearest checkpoint in its sidecar index."""
    fold = Fold()
    stop_index = questions.begin(fold, at)
    time = moment(moment_in(at)) if isinstance(at, str) else None
    checkpoint = sidecar.before(record=stop_index, time=time)
    if checkpoint is None:
        raise NotFoundError(f"the log {path} has no record at {at}", f"exo replay {shlex.quote(path)}")
    fold.resume(load(checkpoint.state), checkpoint.mark)
    questions.recall(sidecar)
    fold_lines(fold, source, Lenient(skip_bad=False, skip_unknown=False), start_in(source, checkpoint))
    if stop_index is not None and fold.state.index != stop_index:
        raise _not_there(path, fold, stop_index)
    item = fold.result()
    if questions.explain is not None:
        item |= {name: sidecar.get(name) for name in ("findings", "notes")}
    return _answer(fold, item, questions, path, _exit_code(fold, check=False, strict=strict))


def _answer(
    fold: Fold, item: dict[str, object], questions: Questions, path: str, exit_code: ExitCode
) -> dict[str, object]:
    query_results = questions.answers(fold, item, path)
    return {"revision": fold.state.index, "item": item | query_results, "exit_code": int(exit_code)}


def _not_there(path: str, fold: Fold, at: int) -> NotFoundError:
    if fold.first_index is None and fold.state.index > at:
        return NotFoundError(
            f"the log {path} begins at record {fold.state.index + 1}, after {at}", f"exo replay {shown(path)}"
        )
    if fold.is_done:
        location = f"after record {fold.state.index}" if fold.state.index < at else f"before {fold.state.index + 1}"
        return NotFoundError(
            f"the log {path} has no record {at}: it has a gap {location}", f"exo replay {shown(path)} --check"
        )
    return NotFoundError(
        f"the log {path} has no record {at}; the last record is {fold.state.index}", f"exo replay {shown(path)}"
    )


def _exit_code(fold: Fold, check: bool, strict: bool) -> ExitCode:
    """Return the exit code, in order of precedence: torn tail (if strict), state divergence, findings."""
    if strict and fold.torn_tail is not None:
        return ExitCode.BAD_DATA
    if fold.diverged:
        return ExitCode.DIVERGED
    if check and fold.findings.is_grave:
        return ExitCode.FAILED
    return ExitCode.OK
