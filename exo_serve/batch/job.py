"""The phases of a batch: check the input, recover earlier results, run the pending rows and write the output.

Without an output file, there are no phases: each row runs as it is read.
"""

import fcntl
import os
import signal
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import chain
from pathlib import Path

from exo_cli.api import (
    BadDataError,
    BadStateError,
    Client,
    ConflictError,
    ExoError,
    FailedError,
    FileLister,
    Format,
    Hint,
    Host,
    Kind,
    SkipReason,
    UsageError,
    format_count,
    format_elapsed,
    lock_target,
    prompt_templates,
    quote,
    rpc,
    short_schemas,
    write_error,
)
from exo_serve.batch import workbook
from exo_serve.batch.dispatcher import MAX_REPORTED_ROWS, Dispatcher
from exo_serve.batch.index import RowIndex
from exo_serve.batch.journal import Journal, is_jsonl_output
from exo_serve.batch.layout import Layout
from exo_serve.batch.replicas import ReplicaOptions, identify_model, place_model, spread_replicas
from exo_serve.batch.requests import RequestBuilder, RowRequest, ServedModel, suggest_more_room
from exo_serve.batch.rows import HELP_HINT, SKIP_HINT, Row, strip_position
from exo_serve.batch.stream import StreamDispatcher
from exo_serve.batch.tally import Tally
from exo_serve.instances import select_matches

_DELIMITER_BY_SUFFIX = {".csv": ",", ".tsv": "\t", ".xlsx": None}
_SKIPPED_FILE = Kind("SkippedFile", "file", "path", ())
_ROWS_PER_PROGRESS_UPDATE = 1000
_MAX_PREVIEW_CHARACTERS = 2000


class Job:
    """One run of `exo batch`."""

    def __init__(
        self,
        host: Host,
        builder: RequestBuilder,
        options: ReplicaOptions,
        lister: FileLister,
        *,
        skips_bad: bool = False,
    ) -> None:
        self._skips_bad = skips_bad
        self._host = host
        self._console = host.console
        self._builder = builder
        self._options = options
        self._lister = lister
        self._optional_pictures = dict[int, str]()
        self._index = RowIndex()
        self._dispatcher = Dispatcher(host, self._index)
        self._tally = Tally(() if builder.embeds else short_schemas.list_labels(builder.chat_defaults))

    @property
    def _n_answered(self) -> int:
        return self._index.n_done - self._dispatcher.failures.total()

    def run(
        self, rows: Iterable[Row | BadDataError], out: Path | None, delimiter: str | None, n_preview: int | None
    ) -> None:
        """Run the rows that have no result in `out` yet, or show the first `n_preview` and leave `out` alone.

        With neither, print each row's record.

        Raises BadStateError if the job finished but some rows failed, and another ExoError if it cannot finish.
        """
        try:
            with closing(self._index):
                if n_preview:
                    self._preview(rows, n_preview)
                elif out:
                    self._write(rows, out, delimiter if out.suffix.lower() == ".csv" else None)
                    if self._host.format in (Format.JSON, Format.JSONL):
                        self._host.show_list(_SKIPPED_FILE, {"items": self._lister.list_skipped()})
                else:
                    self._stream(rows)
                for request, result in self._index.iter_results():  # This includes those of earlier runs.
                    self._tally.add(request, result)
                self._report_labels()
                self._report_problems()
        except BlockingIOError:
            raise ConflictError(f"another exo batch is writing {out}", f"wc -l {quote(out)}", code="locked") from None
        except BrokenPipeError:
            raise
        except OSError as error:
            if not out and not n_preview:  # It is about stdout, as in any command.
                raise
            raise write_error(out or Path("a temporary file"), error.strerror or str(error)) from None
        except sqlite3.OperationalError as error:
            hint = Hint("df /var/tmp", "or set TMPDIR to a directory with more room")
            raise FailedError(f"cannot write the temporary index of the input: {error}", hint) from None
        finally:
            if self._dispatcher.stop_signal:
                signal.signal(self._dispatcher.stop_signal, signal.SIG_DFL)
                signal.raise_signal(self._dispatcher.stop_signal)
        if out and not n_preview:
            n_rows = self._index.n_rows
            self._console.success(f"{out} has all {n_rows} rows" if n_rows > 1 else f"{out} has 1 row")

    def _write(self, rows: Iterable[Row | BadDataError], out: Path, delimiter: str | None) -> None:
        path = Path(os.path.realpath(out))
        suffix = out.suffix.lower()
        has_content = path.exists() and path.stat().st_size > 0
        if has_content and suffix in (".tsv", ".xlsx") and is_jsonl_output(path):
            self._console.warning(f"exo 0.5.0 began {out} as JSONL, so it stays JSONL")
            suffix = ".jsonl"
        if suffix == ".json":
            hint = Hint(f"jq -s . {quote(out)}", "prints them as an array; or name the output *.jsonl")
            self._console.warning(f"{out} gets a JSON object per line, not one JSON document", hint)
        columns = self._check_rows(rows, suffix, suggests_delimiter=suffix == ".csv" and not delimiter)
        layout = Layout(delimiter or _DELIMITER_BY_SUFFIX.get(suffix), columns, self._builder.list_properties())
        journal_path = path
        if suffix == ".xlsx":  # Nothing can be appended to a workbook.
            journal_path = path.with_name(f"{path.name}.jsonl")
            workbook.check_output(path, self._index.n_rows)
        with (
            lock_target(journal_path, "a", fcntl.LOCK_EX | fcntl.LOCK_NB),
            closing(Journal(journal_path, layout, self._index, self._console.info)) as journal,
        ):
            try:
                with self._connect() as client:
                    self._run_pending(client, journal)
            except KeyboardInterrupt, ExoError, OSError:
                if suffix == ".xlsx" and self._n_answered and (journal.has_new_records or not has_content):
                    try:
                        self._write_workbook(path, journal_path, layout)
                        self._console.info(f"{out} has {self._index.n_done} of {self._index.n_rows} rows")
                    except (ExoError, OSError) as error:  # The error that stopped the job matters more.
                        self._console.warning(f"the finished rows are only in {journal_path.name}: {error}")
                raise
            journal.finish()
            if layout.has_escaped_formula:
                self._console.info("cells that look like formulas got an apostrophe; an .xlsx output needs none")
            if layout.has_replaced_nul:
                self._console.warning("NUL characters became U+FFFD; a .jsonl or .xlsx output keeps them")
            if suffix == ".xlsx":
                self._write_workbook(path, journal_path, layout)

    def _write_workbook(self, path: Path, journal_path: Path, layout: Layout) -> None:
        workbook.check_output(path, self._index.n_rows)  # It may have been edited meanwhile.
        results = self._index.iter_results()
        if not self._dispatcher.stop_signal:  # Otherwise the terminal may be gone.
            results = self._track("writing", results)
        cells = (layout.list_cells(*each) for each in results)
        n_shortened = workbook.write_workbook(path, chain([map(workbook.Cell, layout.names)], cells))
        if n_shortened:
            count = format_count(n_shortened, "cell")
            self._console.warning(f"shortened {count} to Excel's limit; {journal_path.name} has the whole text")

    def _stream(self, rows: Iterable[Row | BadDataError]) -> None:
        """Answer the rows as they arrive. An input without any needs no node."""
        stream = StreamDispatcher(self._host, self._index, self._build_requests(rows), self._tally)
        self._dispatcher = stream
        if stream.peek() is None:
            return
        with self._connect() as client, ExitStack() as cleanup:
            while request := stream.peek():
                name, capability = request.route
                client.reconnect()  # The node may have restarted.
                placed = None
                if not _list_instances(client, name):
                    placed = self._place(client, name, capability, has_texts=request.row.is_optional)
                if request.row.is_optional and not self._accepts_images(client, name):
                    self._console.note(f"skipped {request.row.file}, because {name} does not accept images")
                    stream.skip()
                    continue
                model = identify_model(self._host, client, name)
                self._run_when_ready(client, model, placed, None, cleanup)

    def _build_requests(self, rows: Iterable[Row | BadDataError]) -> Iterator[RowRequest]:
        """Yield each row's request, up to the first malformed one. That raises BadDataError."""
        for row in rows:
            try:
                if isinstance(row, BadDataError):
                    raise row
                yield self._build_request(row)
            except BadDataError as error:
                raise BadDataError(error.message, SKIP_HINT, details=error.details) from None

    def _preview(self, rows: Iterable[Row | BadDataError], n_rows: int) -> None:
        self._check_rows(rows)
        with self._connect() as client:
            n_total = self._index.n_rows
            self._index.keep_first(n_rows)
            self._run_pending(client, None)
        for request, result in self._index.iter_results():
            self._console.text(f"--- {request.row.position}\n")
            for label, value in request.describe(result):
                text = prompt_templates.format_value(value)
                if len(text) > _MAX_PREVIEW_CHARACTERS:
                    half = _MAX_PREVIEW_CHARACTERS // 2
                    text = f"{text[:half]} [{len(text) - 2 * half} more characters] {text[-half:]}"
                self._console.text(f"{label}: {text}\n")
        if n_answered := self._n_answered:
            seconds = self._dispatcher.busy_seconds
            self._console.info(
                f"{format_count(n_answered, 'row')} took {format_elapsed(seconds)}; "
                f"at that rate, all {n_total} take {format_elapsed(seconds * n_total / n_answered)}"
            )

    def _track[T](self, verb: str, items: Iterable[T]) -> Iterator[T]:
        """Yield the items, and show their count if there are many."""
        for count, item in enumerate(items, 1):
            if count % _ROWS_PER_PROGRESS_UPDATE == 0:
                self._console.progress(f"{verb} rows: {count}")
            yield item
        self._console.end_progress()

    def _check_rows(
        self, rows: Iterable[Row | BadDataError], suffix: str = "", *, suggests_delimiter: bool = False
    ) -> list[str]:
        """Validate and index every row. Return the input's column names if the output's suffix is that of a table.

        Raises BadDataError if there are no rows or any are bad, reporting up to `MAX_REPORTED_ROWS` of them.
        """
        errors = list[BadDataError]()
        n_errors = 0
        n_problems = 0
        warns_of_losses = suffix == ".xlsx"
        columns = dict[str, None]()  # An ordered set.
        for row in self._track("checking", rows):
            try:
                if isinstance(row, BadDataError):
                    raise row
                request = self._build_request(row, self._index.add_row)
            except BadDataError as error:
                n_errors += 1
                errors = [*errors, error][:MAX_REPORTED_ROWS]
                continue
            if row.is_optional:
                self._optional_pictures[self._index.n_rows] = row.file
            elif request.row.problem and n_problems < MAX_REPORTED_ROWS:
                n_problems += 1
                self._console.warning(f"{row.position}: {request.row.problem}")
            if warns_of_losses and row.cells:
                hint = Hint.advice(
                    "other sheets, formulas, column widths, styles, links, comments and charts stay there"
                )
                self._console.warning(
                    f"the output gets only this table's values and number formats from {row.file}", hint
                )
                warns_of_losses = False
            if suffix in _DELIMITER_BY_SUFFIX:
                if request.custom_id is not None:
                    command = f"exo batch {quote(row.file)} --out results.jsonl"
                    raise UsageError(f"OpenAI batch requests have no {suffix[1:].upper()} output", command)
                columns.update(dict.fromkeys(row.fields))
            if suggests_delimiter and row.delimiter == ";":
                self._console.info("the output has commas; --delimiter ';' writes semicolons, like the input")
                suggests_delimiter = False
        if errors:
            lines = [error.message for error in errors]
            if n_errors > 1:
                lines.insert(0, f"{n_errors} bad rows; nothing was run")
            raise BadDataError("\n".join(lines), SKIP_HINT, details=errors[0].details)
        if not self._index.n_rows:
            advice = Hint.advice("to send a skipped file, name it alone")
            raise BadDataError("the input has no rows", advice if self._lister.skipped else HELP_HINT)
        return list(columns)

    def _build_request(self, row: Row, add: Callable[[RowRequest], None] = lambda _: None) -> RowRequest:
        """Build and `add` a row's request. An invalid one raises BadDataError, or with `--skip-bad` fails alone."""
        try:
            request = self._builder.build(row)
            add(request)
        except BadDataError as error:
            if not self._skips_bad:
                raise
            request = self._builder.build(row._replace(problem=strip_position(error, row.file)))
            if isinstance(row.fields.get("custom_id"), str) and "messages" not in row.fields:
                request = request._replace(custom_id=row.fields["custom_id"])
            add(request)
        return request

    @contextmanager
    def _connect(self) -> Iterator[Client]:
        """Connect to a node, which settles whether the optional pictures are rows."""
        # The first connection keeps an on-demand node running.
        with self._host.connect_or_start("batch", start=self._options.start), self._host.connect() as client:
            for name, capability in self._index.list_models():
                if capability == "completion" and self._optional_pictures and not self._accepts_images(client, name):
                    self._skip_pictures(name)
            yield client

    def _place(self, client: Client, name: str, capability: str, *, has_texts: bool) -> rpc.Instance:
        try:
            return place_model(self._host, client, name, capability, self._options)
        except ExoError:
            if capability != "vision" or not has_texts:
                raise
            return place_model(self._host, client, name, "completion", self._options)  # The texts can still run.

    def _accepts_images(self, client: Client, name: str) -> bool:
        instances = _list_instances(client, name) or [self._place(client, name, "vision", has_texts=True)]
        return any("vision" in item.get("capabilities", ()) for item in instances)

    def _skip_pictures(self, model: str) -> None:
        count = format_count(len(self._optional_pictures), "picture")
        self._console.note(f"skipped {count}, because {model} does not accept images")
        for number, file in self._optional_pictures.items():
            self._index.remove_row(number)
            self._lister.skipped[file] = SkipReason.IMAGE

    def _run_pending(self, client: Client, journal: Journal | None) -> None:
        """Run the rows without a result, one model at a time. Only a placed model shows which weights would answer."""
        index = self._index
        self._dispatcher.fail_bad_rows()
        for name, capability in index.list_models():
            client.reconnect()  # The node may have restarted.
            placed = None
            if not _list_instances(client, name):
                placed = self._place(client, name, capability, has_texts=(name, "completion") in index.list_models())
            model = identify_model(self._host, client, name)
            n_done_before = index.n_done
            n_pending = sum(self._track("preparing", index.match_rows(model, capability)))
            if index.n_done > n_done_before:
                self._console.info(f"{self._n_answered} of {index.n_rows} rows are already done")
                if not model.has_known_weights:
                    hint = Hint.advice("if they have, choose another --out")
                    self._console.warning(f"cannot tell whether the weights of {name} have changed", hint)
            if index.n_other_source:
                count = format_count(index.n_other_source, "row")
                self._console.info(f"repeating {count}, because the adopted model or --kv-bits has changed")
            if n_pending:
                with ExitStack() as cleanup:
                    self._run_when_ready(client, model, placed, journal, cleanup)

    def _run_when_ready(
        self,
        client: Client,
        model: ServedModel,
        placed: rpc.Instance | None,
        journal: Journal | None,
        cleanup: ExitStack,
    ) -> None:
        """Wait for `placed` or another replica, and dispatch the rows. `cleanup` unloads what `--spread` adds."""
        instances = _list_instances(client, model.name)
        if not placed and all(item["status"] != "ready" for item in instances):
            placed = min(instances, key=lambda item: item["status"] == "failed", default=None)
        if placed:
            self._host.wait_until_ready(client, placed, timeout_seconds=None)
        if self._options.spread:
            spread_replicas(self._host, client, model.name, cleanup)
        self._dispatcher.run(model, journal)

    def _report_labels(self) -> None:
        counts = self._tally.labels
        if counts and self._tally.n_rows:
            self._console.note(f"labels: {', '.join(f'{label} {count}' for label, count in counts.items())}")

    def _report_problems(self) -> None:
        """Warn of doubtful results. Raises BadStateError if any row failed."""
        index = self._index
        n_rows = self._tally.n_rows
        if index.n_unknown_source:
            count = format_count(index.n_unknown_source, "result")
            self._console.warning(f"kept {count} of exo 0.6.0 or earlier, which did not record all of their settings")
        for (model, context_tokens, is_adopted), n_cut in self._tally.cuts.items():
            if self._builder.embeds:
                self._console.warning(f"the context cut off {n_cut} of {format_count(n_rows, 'text')}")
                continue
            cause = "context" if context_tokens else "token limit"
            message = f"the {cause} cut off {n_cut} of {format_count(n_rows, 'answer')}"
            self._console.warning(message, suggest_more_room(model, context_tokens, is_adopted=is_adopted))
        if failures := self._dispatcher.failures:
            message = f"{failures.total()} of {format_count(n_rows, 'row')} failed"
            raise BadStateError(message, *dict.fromkeys(self._dispatcher.hints.values()), code="rows_failed")


def _list_instances(client: Client, model: str) -> list[rpc.Instance]:
    return select_matches(client.call(rpc.instances(model=model)))
