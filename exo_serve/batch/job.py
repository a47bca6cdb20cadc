"""The phases of a batch: check the input, recover the journal, run the pending rows and sort the output."""

import fcntl
import os
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from exo_cli.api import (
    BadDataError,
    BadStateError,
    ConflictError,
    FailedError,
    Hint,
    Host,
    UsageError,
    lock_target,
    quote,
    write_error,
)
from exo_serve.batch.dispatcher import MAX_REPORTED_ROWS, Dispatcher
from exo_serve.batch.index import RowIndex
from exo_serve.batch.journal import Journal
from exo_serve.batch.replicas import ReplicaOptions, provide_replicas
from exo_serve.batch.requests import RequestBuilder
from exo_serve.batch.rows import Row, row_error


def run_job(
    host: Host,
    file: str,
    rows: Iterable[Row | BadDataError],
    builder: RequestBuilder,
    out: Path,
    options: ReplicaOptions,
) -> None:
    """Run the rows that have no result in `out` yet, then rewrite `out` in input order.

    Raises BadStateError if the file is complete but some rows failed, and another ExoError if the job cannot finish.
    """
    is_csv = out.suffix.lower() == ".csv"
    try:
        with closing(RowIndex()) as index:
            columns = _check_rows(file, rows, builder, index, is_csv=is_csv)
            with _open_journal(out, csv_columns=columns if is_csv else None) as journal:
                index.add_records(journal.recover(host.console.info))  # The results of earlier runs.
                n_failed = _run_pending(host, file, index, journal, options)

                if unmatched_records := index.list_orphans():
                    old_path = journal.set_aside(unmatched_records)
                    host.console.info(f"moved {len(unmatched_records)} results that match no input row to {old_path}")
                journal.rewrite(index.iter_records())
    except BlockingIOError:
        raise ConflictError(f"another exo batch is writing {out}", f"wc -l {quote(out)}", code="locked") from None
    except OSError as error:
        raise write_error(out, error.strerror or str(error)) from None
    except sqlite3.OperationalError as error:
        hint = Hint("df /var/tmp", "or set TMPDIR to a directory with room for twice the input")
        raise FailedError(f"cannot write the temporary index of the input: {error}", hint) from None
    if n_failed:
        hint = Hint(f"cat {quote(out)}", "has each error; the same command runs these rows again")
        raise BadStateError(f"{n_failed} of {index.n_rows} rows failed", hint, code="rows_failed")
    host.console.success(f"{out} has all {index.n_rows} rows")


@contextmanager
def _open_journal(out: Path, csv_columns: list[str] | None) -> Iterator[Journal]:
    """Lock and open the output file, following symlinks. Raises BlockingIOError if another job holds the lock."""
    is_special_file = out.exists() and not out.is_file()  # Such as a pipe, which `Journal` will reject.
    path = out if is_special_file else Path(os.path.realpath(out))
    with lock_target(path, "a", fcntl.LOCK_EX | fcntl.LOCK_NB), closing(Journal(path, csv_columns)) as journal:
        yield journal


def _check_rows(
    file: str, rows: Iterable[Row | BadDataError], builder: RequestBuilder, index: RowIndex, *, is_csv: bool
) -> list[str]:
    """Validate and index every row. Return the input's column names for CSV output, or else [].

    Raises BadDataError if there are no rows or any are bad, reporting up to `MAX_REPORTED_ROWS` of them.
    """
    errors = list[BadDataError]()
    n_errors = 0
    columns = dict[str, None]()  # An ordered set.
    for row in rows:
        if isinstance(row, BadDataError):  # The row could not be parsed.
            error: BadDataError | None = row
        else:
            error = _index_row(file, row, builder, index, writes_csv=is_csv)
            if is_csv and error is None:
                columns.update(dict.fromkeys(row.fields))
        if error is not None:
            n_errors += 1
            if len(errors) < MAX_REPORTED_ROWS:
                errors.append(error)
    if n_errors == 1:
        raise errors[0]
    if errors:
        lines = [f"{n_errors} bad rows; nothing was run", *(error.message for error in errors)]
        raise BadDataError("\n".join(lines), *errors[0].hints, details=errors[0].details)
    if not index.n_rows:
        raise BadDataError("the input has no rows", f"head {quote(file)}")
    return list(columns)


def _index_row(
    file: str, row: Row, builder: RequestBuilder, index: RowIndex, *, writes_csv: bool
) -> BadDataError | None:
    """Build a row's request and add it to the index. Return the row's error if it is invalid.

    Raises UsageError if the row is an OpenAI batch request and the output file is CSV.
    """
    is_openai_request = row.prompt is None  # Such a row has a whole request body instead of a prompt.
    if writes_csv and is_openai_request:
        raise UsageError("OpenAI batch requests have no CSV output", f"exo batch {quote(file)} --out results.jsonl")
    model = builder.select_model(row)
    try:
        index.add_row(row.line, builder.build(row, model))
    except UsageError as error:
        return row_error(file, row.line, error.message)
    return None


def _run_pending(host: Host, file: str, index: RowIndex, journal: Journal, options: ReplicaOptions) -> int:
    """Run the rows without a result, one model at a time, and return how many failed."""
    pending = index.count_pending()
    dispatcher = Dispatcher(host, file, index, journal, n_pending=sum(pending.values()))
    if dispatcher.n_done:
        host.console.info(f"{dispatcher.n_done} of {index.n_rows} rows are already done")
    if pending:
        # A temporary node runs for as long as this connection is open.
        with host.connect_or_start("batch", start=options.start) as client:
            for model, capability in pending:
                client.reconnect()  # The node may have restarted.
                with provide_replicas(host, client, model, capability, options):
                    dispatcher.run(model, capability)
    return dispatcher.n_failed
