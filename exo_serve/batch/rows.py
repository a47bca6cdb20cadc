"""Read the rows of a batch from lines, tables, JSON or whole files, and fill the prompt template."""

import csv
import json
import os
import re
import tempfile
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, dropwhile, islice, tee
from pathlib import Path
from typing import Literal, NamedTuple, cast

from exo_cli.api import (
    IMAGE_SUFFIXES,
    BadDataError,
    ConflictError,
    FileLister,
    Hint,
    JsonObject,
    UsageError,
    parse_json_line,
    prompt_templates,
    quote,
    read_lines,
)
from exo_serve.batch.files import TARGET_BY_UNREADABLE_SUFFIX, read_picture
from exo_serve.batch.formula_guard import remove_guard
from exo_serve.batch.workbook import Cell, UncomputedFormula, read_sheets

HELP_HINT = "exo batch --help"
MODELS_HINT = Hint("exo models fit", "lists the models that fit")
SKIP_HINT = Hint.advice("with --skip-bad, a bad row gets an error and the others run")
_ENCODING_ADVICE = (
    "correct the bad lines, or if none of the file is UTF-8, name its --encoding: cp1252 (Western), "
    "cp1250 (Central European), cp1254 (Turkish), cp1251, gbk, shift_jis, mac_roman, utf-16-le, ..."
)
FORMULA_HINT = Hint.advice("to compute formulas, open the workbook in a spreadsheet program, recalculate and save it")
RESULT_COLUMNS = ("output", "finish_reason", "error", "record_id")
OWN_CSV_HEADER = ".".join(f'"{name}"' for name in RESULT_COLUMNS)
"""The pattern of these columns as exo writes them, with any delimiter."""
MAX_CELL_CHARACTERS = 16 << 20
"""No request holds more. The default of `csv` is shorter than many contexts."""
UNNAMED_PREFIX = "(column "
InputFormat = Literal["lines", "csv", "tsv", "xlsx", "jsonl", "files"]
Line = tuple[int, str]
"""A line number and the text of that line."""
Record = tuple[int, Sequence[str | Cell]]
"""The number of the line on which a table's row starts, and its cells."""
_FORMAT_BY_SUFFIX: dict[str, InputFormat] = {
    ".csv": "csv", ".tsv": "tsv", ".tab": "tsv", ".json": "jsonl", ".jsonl": "jsonl", ".ndjson": "jsonl",
    ".xlsx": "xlsx", ".xlsm": "xlsx", ".xls": "xlsx", ".ods": "xlsx", ".numbers": "xlsx",
}  # fmt: skip
"""The workbook reader refuses the last three, and says how to convert them."""
_NO_DELIMITER = "\x1f"
"""For a file of one column, whose commas a spreadsheet may not have quoted."""
_UNDECODABLE = "\ufdd0"
"""A noncharacter that stands for invalid bytes until their row is known."""
_LONG_LINE = "\ufdd1"
"""Likewise for a line that is too long."""
_LONG_LINE_PROBLEM = f"line is longer than {MAX_CELL_CHARACTERS >> 20} MiB"
_STRAY_QUOTE = "invalid CSV, probably a stray quote"
_HEAD_LINES = 50
"""How far to look for a header, which may follow a title."""


class Row(NamedTuple):
    """An input row. Without a `prompt` or a `problem`, its `fields` are a request or a conversation.

    Attributes:
        problem: Why this row fails while the others run.
        remedy: The hint for that problem, if it has one of its own.
        cells: The `fields` as a workbook stores them.
        delimiter: Set if the row is from a delimited file, whose numbers are text.
        image_digest: Set if `file` is a picture, which goes with the prompt.
        is_optional: Whether it is a picture from a folder, which is skipped among texts if the model cannot see it.
    """

    file: str
    line: int
    fields: JsonObject
    prompt: str | None = None
    problem: str | None = None
    remedy: str | None = None
    cells: dict[str, Cell] | None = None
    delimiter: str | None = None
    image_digest: str | None = None
    is_optional: bool = False

    @property
    def position(self) -> str:
        return _format_position(self.file, self.line)


class _Header(NamedTuple):
    """A record that names the template's columns."""

    n_used_columns: int
    line: int
    width: int

    def rank(self) -> tuple[int, int, int]:
        return self.n_used_columns, -self.line, self.width


def row_error(file: str, line: int, reason: str, *hints: str) -> BadDataError:
    """Build the error for a bad row."""
    message = f"{_format_position(file, line)}: {reason}"
    return BadDataError(message, *(hints or [HELP_HINT]), details={"path": file, "line": line})


def strip_position(error: BadDataError, file: str) -> str:
    """Return the reason in a bad row's error."""
    return re.sub(rf"^({re.escape(file)}|<stdin>)([:\d]+| is) ", "", error.message)


def _format_position(file: str, line: int) -> str:
    return f"{'<stdin>' if file == '-' else file}:{line}"


@dataclass(frozen=True, slots=True)
class RowReader:
    """The input options. `note` reports each guess, and may get the same message many times.

    The readers yield each non-blank row or its error, and raise ExoError if the rest of a file cannot be read.
    An option applies to all files, so with `has_several_files`, none is suggested as the cure for one of them.
    A preset's template is meant for any input, so its only field may also stand for a line or a whole file.
    With `is_streamed`, rows run before the input ends, so a missing key is reported at once.
    """

    note: Callable[[str], None]
    template: str | None = None
    input_format: InputFormat | None = None
    has_header: bool = True
    quotes: bool | None = None
    sheet: str | None = None
    encoding: str | None = None
    skips_bad: bool = False
    embeds: bool = False
    lister: FileLister = field(default_factory=FileLister)
    has_several_files: bool = False
    is_preset_template: bool = False
    is_streamed: bool = False

    def read(self, paths: Sequence[str], out: Path | None = None) -> Iterator[Row | BadDataError]:
        """Read files and folders."""
        csv.field_size_limit(MAX_CELL_CHARACTERS)
        inputs = self._list_inputs(paths, out)
        is_all_text = not any(
            file.lower().endswith((*IMAGE_SUFFIXES, *TARGET_BY_UNREADABLE_SUFFIX)) for file, _ in inputs
        )
        if self.template is not None and "}" not in self.template and inputs and is_all_text:
            raise UsageError("the template has no {NAME}, so all prompts would be equal", HELP_HINT)
        named_files = set(paths)
        reader = replace(self, has_several_files=len(inputs) > 1)
        for file, input_format in inputs:
            for row in reader._read_file(file, self.input_format or input_format):
                if isinstance(row, BadDataError):
                    yield row
                elif file not in named_files and file.lower().endswith(IMAGE_SUFFIXES):
                    yield row._replace(is_optional=True)
                else:
                    yield self._fail_if_marked(row) if self.skips_bad else row

    def _format_option(self, option: str) -> str:
        """Return how to apply an option to just the file in question."""
        return f"{option} in a job for that file alone" if self.has_several_files else option

    @property
    def _encoding_advice(self) -> str:
        if not self.has_several_files:
            return _ENCODING_ADVICE
        return f"convert that file to {self.encoding or 'UTF-8'}, and leave the others as they are"

    def _fail_if_marked(self, row: Row) -> Row:
        """Give a row its problem if one of its lines was unreadable."""
        text = prompt_templates.format_value(row.fields)
        for mark, problem in ((_LONG_LINE, _LONG_LINE_PROBLEM), (_UNDECODABLE, f"not {self.encoding or 'UTF-8'} text")):
            if mark in text:
                return row._replace(fields=json.loads(text.replace(mark, "\ufffd")), problem=problem)
        return row

    def _list_inputs(self, paths: Sequence[str], out: Path | None) -> list[tuple[str, InputFormat | None]]:
        """Return each file with the format that its name suggests. The job's own output is left out."""
        endings = ("", ".jsonl", ".jsonl.old") if out and out.suffix.lower() == ".xlsx" else ("", ".old")
        own_files = {os.path.realpath(out) + ending for ending in endings if out}
        are_tables = all(Path(path).suffix.lower() in _FORMAT_BY_SUFFIX for path in paths)
        binary_suffixes: tuple[str, ...] = ()
        if self.input_format == "xlsx":
            binary_suffixes = (".xlsx", ".xlsm")
        elif self.input_format in (None, "files") and not self.embeds:
            binary_suffixes = IMAGE_SUFFIXES
        inputs = list[tuple[str, InputFormat | None]]()
        for path in self.lister.check_names(paths) if len(paths) > 1 else paths:
            suffix = Path(path).suffix.lower()
            if os.path.realpath(path) in own_files:
                raise ConflictError(f"{path} is both input and output", Hint.advice("choose another --out"))
            if os.path.isdir(path):  # noqa: PTH112
                files = self.lister.walk(path, binary_suffixes=binary_suffixes, outputs=own_files)
                inputs += [(file, "files") for file in files]
            elif (len(paths) > 1 and not are_tables) or suffix in (*IMAGE_SUFFIXES, *TARGET_BY_UNREADABLE_SUFFIX):
                inputs.append((path, "files"))
            else:
                inputs.append((path, _FORMAT_BY_SUFFIX.get(suffix)))
        for line in self.lister.format_skipped():
            self.note(line)
        return inputs

    def _read_file(self, file: str, input_format: InputFormat | None) -> Iterable[Row | BadDataError]:
        lines = self._read_lines(file)
        head = list[Line]()
        if input_format not in ("xlsx", "files"):
            head = list(islice(dropwhile(lambda line: not line[1].strip(), lines), 1))
            if not head:
                return []
            if self._needs_lookahead(file, input_format, list(_strip_ends(head))):
                head += islice(lines, _HEAD_LINES - 1)
            lines = chain(head, lines)
            head = list(_strip_ends(head))
        if input_format is None:
            input_format = self._guess_format(file, head)
            self.note(f"reading the input as {input_format}; {self._format_option('--input-format')} changes that")
        for flag, is_set, formats in (
            ("--no-header", not self.has_header, ("csv", "tsv", "xlsx")),
            ("--quotes/--no-quotes", self.quotes is not None, ("csv", "tsv")),
            ("--sheet", self.sheet, ("xlsx",)),
            ("--encoding", self.encoding, ("csv", "tsv", "jsonl", "lines", "files")),
        ):
            if is_set and input_format not in formats:
                raise UsageError(f"{flag} does not apply to the input format {input_format}", HELP_HINT)

        match input_format:
            case "csv" | "tsv":
                return self._read_delimited(file, head, lines, input_format)
            case "xlsx":
                return self._read_workbook(file)
            case "jsonl":
                return self._read_json(file, head, _strip_ends(lines))
            case "lines":
                bound = self._bind_text("line", ("line",))
                if bound.unmatched:
                    raise self._template_error(Row(file, head[0][0], {"line": None}), bound.unmatched)
                return (
                    self._fill(Row(file, n, {"line": text}), bound) for n, text in _strip_ends(lines) if text.strip()
                )
            case "files":
                return [self._read_whole_file(file)]

    def _needs_lookahead(self, file: str, input_format: InputFormat | None, head: list[Line]) -> bool:
        """Return whether a table or a JSON document may start with a line. Other rows need not wait for a slow pipe."""
        match input_format or self._guess_format(file, head):
            case "jsonl":
                return _may_start_document(head[0][1].strip())
            case "csv" | "tsv":
                return True
            case _:
                return False

    def _bind_text(self, name: str, columns: tuple[str, ...]) -> prompt_templates.BoundTemplate:
        """Bind the template to the columns of a line or a file, whose text is in the column `name`."""
        template = self.template or f"{{{name}}}"
        bound = prompt_templates.bind_template(template, columns)
        if self.is_preset_template and bound.unmatched:
            return prompt_templates.bind_sole_field(template, name) or bound
        return bound

    def _read_whole_file(self, file: str) -> Row:
        """Read a text file or a picture as one row. Raises BadDataError only if the template is wrong."""
        row = Row(file, 1, {"file": file, "text": None})
        suffix = Path(file).suffix.lower()
        if target := TARGET_BY_UNREADABLE_SUFFIX.get(suffix):
            return row._replace(problem=f"cannot read {suffix[1:].upper()} files; convert it to {target}")
        bound = self._bind_text("text", tuple(row.fields))
        if bound.missing:
            raise self._template_error(row, bound.missing)
        try:
            if suffix in IMAGE_SUFFIXES:
                _, digest = read_picture(file)
                prompt = bound.render(row.fields) or "".join(bound.texts).strip() or "Describe this picture."
                return row._replace(prompt=prompt, image_digest=digest)
            lines = replace(self, skips_bad=False)._read_lines(file)
            row.fields["text"] = _join_lines(file, _strip_ends(lines))
        except BadDataError as error:
            remedy = next((hint for hint in error.hints if self._encoding_advice in hint), None)
            return row._replace(problem=strip_position(error, file), remedy=remedy)
        if not bound.columns:
            return row._replace(problem="not a picture, and the template has no {text}")
        return self._fill(row, bound)

    def _read_lines(self, file: str) -> Iterator[Line]:
        """Return the lines with their endings. With `--skip-bad`, a bad one gets a mark for `_fail_if_marked`."""

        def replace_long(number: int) -> str:
            if not self.skips_bad:
                raise row_error(file, number, _LONG_LINE_PROBLEM, SKIP_HINT)
            return _LONG_LINE

        def replace_invalid(number: int, reason: str, text: str) -> str:
            if not self.skips_bad:
                raise row_error(file, number, reason, Hint.advice(self._encoding_advice), SKIP_HINT)
            self.note(f"warning: {file} has lines that are not text; {self._encoding_advice}")
            return text.replace("\ufffd", _UNDECODABLE)

        return read_lines(
            file, encoding=self.encoding, keeps_ends=True, replace_long=replace_long, replace_invalid=replace_invalid
        )

    def _guess_format(self, file: str, head: list[Line]) -> InputFormat:
        start = "".join(head[0][1].split())
        if start in ("{", "[") or start.startswith(('{"', "[{")):
            return "jsonl"
        if not self.has_header or self._find_delimiter(file, head[:1], "csv"):
            return "csv"
        if self.template is None or self._count_used_columns(("line",)):
            return "lines"
        if not self._bind_text("text", ("file", "text")).unmatched and Path(file).suffix.lower() not in ("", ".txt"):
            return "files"  # A pattern such as *.md that matched only one.
        if not self._bind_text("line", ("line",)).unmatched:
            return "lines"
        return "csv"

    def _template_error(self, row: Row, placeholders: Iterable[str]) -> BadDataError:
        reason = f"no value for {', '.join(placeholders)}; the row has: {', '.join(row.fields)[:200]}"
        hint = Hint.advice(f"no row has one, so correct the {self._format_option('--template')}")
        return row_error(row.file, row.line, reason, hint)

    def _reject(self, row: Row, reason: str) -> Row | BadDataError:
        return row._replace(problem=reason) if self.skips_bad else row_error(row.file, row.line, reason)

    def _fill(self, row: Row, bound: prompt_templates.BoundTemplate, values: JsonObject | None = None) -> Row:
        for text in bound.doubtful:
            self.note(f"warning: {text} is not a column, so it stays in the prompt as it is")
        for name in bound.columns:
            if isinstance(row.fields.get(name), UncomputedFormula):
                return row._replace(problem=f"the formula in {name!r} has no saved result", remedy=FORMULA_HINT)
        prompt = bound.render(values or row.fields)
        return row._replace(prompt=prompt, problem=None if prompt else "the fields of the prompt are empty")

    def _read_json(self, file: str, head: list[Line], lines: Iterable[Line]) -> Iterator[Row | BadDataError]:
        """Read requests, conversations and objects for the template. A missing key is null, unless no row has it."""
        template = self.template or "{prompt}"
        first_row = None
        n_rows = 0
        n_unmatched = Counter[str]()
        for row in self._parse_json(file, head, lines):
            if isinstance(row, BadDataError) or row.problem:
                yield row
                continue
            first_row = first_row or row
            n_rows += 1
            may_be_request = not self.template and "prompt" not in row.fields
            match row.fields:
                case {"body": dict()} if self.template is None:
                    yield row
                case {"messages": [*_, {"role": "assistant"}]} if may_be_request:
                    self.note(f"warning: conversations in {file} end with an answer, which the model sees")
                    yield row
                case {"messages": list()} | {"params": dict()} if may_be_request:
                    yield row
                case {"custom_id": _, "url": _} if may_be_request:
                    yield self._reject(row, "body: an object is required")
                case _:
                    values = prompt_templates.add_nested_fields(row.fields, template)
                    bound = prompt_templates.bind_template(template, tuple(values))
                    n_unmatched.update(bound.unmatched)
                    if self.is_streamed and bound.unmatched:
                        self.note(f"warning: a row has no value for {', '.join(bound.unmatched)}")
                    yield self._fill(row, bound, values)
        if first_row and (unknown := [name for name, n in n_unmatched.items() if n == n_rows]):
            raise self._template_error(first_row, unknown)
        for name, n in n_unmatched.items():
            self.note(f"warning: {name} is missing in {n} of {n_rows} rows of {file}")

    def _parse_json(self, file: str, head: list[Line], lines: Iterable[Line]) -> Iterator[Row | BadDataError]:
        """Parse JSONL, or one JSON document. The items of an array are numbered like lines."""
        first, *others = (text.strip() for _, text in head if text.strip())
        is_document = _may_start_document(first)
        if others and others[0].startswith("{") and not first.endswith(("[", ",", ":")):
            is_document = False  # No document continues so. It is JSONL with a bad first row.
        if is_document:
            hint = Hint(f"jq -c '.[]' {quote(file)}", "converts it to JSONL, which may have any size")
            lines = [(head[0][0], _join_lines(file, lines, hint))]
        for number, text in lines:
            if not text.strip():
                continue
            try:
                value = parse_json_line(text, file, number)
            except BadDataError as error:
                if is_document:
                    raise
                if "line" in error.details and not self.skips_bad:
                    yield error
                else:
                    yield self._reject(Row(file, number, {"line": text}), strip_position(error, file))
                continue
            items = enumerate(value, 1) if is_document and isinstance(value, list) else [(number, value)]
            for line, item in items:
                if isinstance(item, dict):
                    yield Row(file, line, cast("JsonObject", item))
                else:
                    yield self._reject(Row(file, line, {"line": item}), "not a JSON object")

    def _read_workbook(self, file: str) -> Iterator[Row | BadDataError]:
        """Read `--sheet`, or the first visible sheet that has the template's columns."""
        first_head = list[Record]()
        for name, n_sheets, records in read_sheets(file, self.sheet):
            head: list[Record] = list(islice(records, _HEAD_LINES))
            first_head = first_head or head
            if header := self._find_header(head):
                if n_sheets > 1:
                    self.note(f"reading only the sheet {name!r}; {self._format_option('--sheet')} selects another")
                yield from self._read_table(file, chain(head, records), header, None)
                return
        if first_head:
            raise self._header_error(file, max(first_head, key=lambda record: len(record[1])))

    def _read_delimited(
        self, file: str, head: list[Line], lines: Iterable[Line], input_format: InputFormat
    ) -> Iterator[Row | BadDataError]:
        found = self._find_delimiter(file, head, input_format)
        if found is None:
            number, text = head[0]
            delimiter = max(",;\t|", key=text.count)
            raise self._header_error(file, (number, next(csv.reader([text], delimiter=delimiter))))
        header, delimiter = found
        if delimiter == _NO_DELIMITER and any(re.match(r'[^"]*[,;\t|]', text) for _, text in head):
            self.note(f"reading {file} as one column")
        lines = dropwhile(lambda line: line[0] < header.line, lines)
        bad_lines = set[int]() if self.skips_bad else None
        is_own = re.search(OWN_CSV_HEADER, head[0][1])
        if not is_own:  # In exo's own output, a carriage return in a cell is part of its text.
            lines = _strip_ends(lines)
        if delimiter == "\t" and self.quotes is None and not is_own:
            records = self._split_tsv(file, lines, header)
        else:
            hint = Hint.advice(f"correct the row, or add {self._format_option('--no-quotes')} if all quotes are text")
            quotes = self.quotes is not False
            records = _split_records(file, lines, delimiter, hint, quotes=quotes, bad_lines=bad_lines)
        for row in self._read_table(file, records, header, delimiter):
            if bad_lines and isinstance(row, Row) and row.line in bad_lines:
                yield row._replace(problem=_STRAY_QUOTE)
            else:
                yield row

    def _split_tsv(self, file: str, lines: Iterable[Line], header: _Header) -> Iterator[Record]:
        """Split TSV, which spreadsheets quote like CSV and other programs do not. Only the whole file shows which."""
        with tempfile.TemporaryFile("w+", encoding="utf-8", newline="\n") as copy:

            def split(*, quotes: bool) -> Iterator[Record]:
                copy.seek(0)
                numbered = enumerate((text[:-1] for text in copy), header.line)
                return _split_records(file, numbered, "\t", quotes=quotes)

            quotes = False
            for _, text in lines:
                copy.write(f"{text}\n")
                quotes = quotes or text.startswith('"') or '\t"' in text
            if quotes:
                try:
                    multiline = (cells for _, cells in split(quotes=True) if any("\n" in str(cell) for cell in cells))
                    quotes = {_may_be_merged(cells, "\t", header.width) for cells in multiline} != {True}
                except BadDataError:
                    quotes = False
                if quotes:
                    self.note(
                        f"removing the quotes around cells of {file}; {self._format_option('--no-quotes')} keeps them"
                    )
                else:
                    option = self._format_option("--quotes")
                    self.note(f"warning: reading the quotes in {file} as text; with {option}, they enclose cells")
            yield from split(quotes=quotes)

    def _find_delimiter(self, file: str, head: list[Line], input_format: InputFormat) -> tuple[_Header, str] | None:
        """Return the best header that any delimiter gives, and that delimiter."""
        delimiters = "\t,;|" if input_format == "tsv" else f"{_NO_DELIMITER},;\t|"
        candidates = list[tuple[_Header, str]]()
        for delimiter in delimiters:
            records = list[Record]()
            for index, (number, text) in enumerate(head):  # Start anew on each line, as a title may have a stray quote.
                try:
                    records.append(next(_split_records(file, head[index:], delimiter, quotes=self.quotes is not False)))
                except BadDataError:
                    records.append((number, text.split(delimiter)))
            if header := self._find_header(records):
                candidates.append((header, delimiter))
        if self.has_header or not candidates:
            return max(candidates, key=lambda candidate: candidate[0].rank(), default=None)
        # The first row is text with commas of its own, so take the delimiter that the most lines have, or the rarer.
        n_lines = {each: sum(each in text for _, text in head) for each in delimiters}
        header, delimiter = candidates[0]
        if input_format == "csv" and max(n_lines.values()) > len(head) / 2:
            header, delimiter = max(reversed(candidates), key=lambda candidate: n_lines[candidate[1]])
        if delimiter != _NO_DELIMITER:
            self.note(f"splitting the rows of {file} at {delimiter!r}")
        return header, delimiter

    def _find_header(self, head: list[Record]) -> _Header | None:
        """Return the header among the first records. With `--no-header`, it stands for the first record."""
        if not self.has_header and head:
            head = [(head[0][0], max((cells for _, cells in head), key=len))]
        headers = (_Header(self._count_used_columns(self._name_columns(cells)), n, len(cells)) for n, cells in head)
        return max((header for header in headers if header.n_used_columns), key=_Header.rank, default=None)

    @property
    def _table_template(self) -> str:
        return self.template or ("{prompt}" if self.has_header else "{1}")

    def _count_used_columns(self, columns: tuple[str, ...]) -> int:
        """Return how many of the columns the template uses, or 0 if it needs another."""
        bound = prompt_templates.bind_template(self._table_template, columns)
        return 0 if bound.missing else len(set(bound.columns))

    def _name_columns(self, cells: Sequence[str | Cell]) -> tuple[str, ...]:
        """Return a unique name for each cell of a header. A blank or repeated one gets its number."""
        if not self.has_header:
            return tuple(str(number) for number in range(1, len(cells) + 1))
        is_own = _is_own_header(cells)
        names = [prompt_templates.format_value(_get_field(cell, is_own=is_own)).strip() for cell in cells]
        counts = Counter(names)
        for index, name in enumerate(names):
            while not names[index] or counts[names[index]] > (names[index] == name):
                names[index] = f"{names[index]} {UNNAMED_PREFIX}{index + 1})".strip()
        return tuple(names)

    def _header_error(self, file: str, record: Record) -> BadDataError:
        line, cells = record
        columns = self._name_columns(cells)
        bound = prompt_templates.bind_template(self._table_template, columns)
        names = ", ".join(bound.unmatched)
        reason = f"no header has a column for {names}; this row has: {', '.join(columns)[:400]}"
        example = quote(f"Summarize: {{{columns[-1][:80]}}}")
        hint = Hint(f"exo batch {quote(file)} --template {example} --preview 3", "names the columns to use")
        advice = Hint.advice(
            f"with {self._format_option('--no-header')}, the columns are {{1}}, {{2}}, ...; "
            f"with {self._format_option('--input-format files')}, a file is a row"
        )
        return row_error(file, line, reason, hint, advice)

    def _read_table(
        self, file: str, records: Iterator[Record], header: _Header, delimiter: str | None
    ) -> Iterator[Row | BadDataError]:
        if header.line > 1:
            self.note(f"skipping the rows above {_format_position(file, header.line)}")
        records = dropwhile(lambda record: record[0] < header.line, records)
        header_cells = next(records)[1] if self.has_header else [""] * header.width
        columns = self._name_columns(header_cells)
        n_named = _count_until_blank(map(_get_field, header_cells))
        is_own = _is_own_header(header_cells)
        for line, cells in records:
            values = [_get_field(cell, is_own=is_own) for cell in cells]
            n_filled = _count_until_blank(values)
            if not n_filled:
                continue
            if n_filled > len(columns):
                if delimiter and self.has_header:
                    reason = f"more cells than the header's {len(columns)}; quote text with {delimiter!a}"
                    last = len(columns) - 1
                    values[last:] = [delimiter.join(map(str, values[last:]))]
                    yield self._reject(Row(file, line, dict(zip(columns, values, strict=True))), reason)
                    continue
                columns = self._name_columns([*header_cells, *[""] * (n_filled - len(header_cells))])
            if delimiter and self.quotes is None and columns[1:] and _may_be_merged(cells, delimiter, len(columns)):
                option = self._format_option("--no-quotes")
                self.note(f"warning: quotes in {file} join lines that look like rows; {option} parts them")
            names = columns[: max(n_named, n_filled)] if self.has_header else columns  # Drop trailing delimiters.
            stored = {name: cell for name, cell in zip(names, cells, strict=False) if isinstance(cell, Cell)}
            row = Row(file, line, dict(zip(names, values, strict=False)), cells=stored, delimiter=delimiter)
            bound = prompt_templates.bind_template(self._table_template, columns)
            shown = {name: stored[name].to_prompt(formats_all_numbers=is_own) for name in stored.keys() & bound.columns}
            yield self._fill(row, bound, row.fields | shown)


def _strip_ends(lines: Iterable[Line]) -> Iterator[Line]:
    return ((number, text.rstrip("\r\n")) for number, text in lines)


def _may_start_document(line: str) -> bool:
    return line.startswith("[") or line == "{"


def _is_own_header(cells: Sequence[str | Cell]) -> bool:
    """Return whether a table is an output of `exo batch`."""
    return set(RESULT_COLUMNS) <= set(map(_get_field, cells))


def _get_field(cell: str | Cell, *, is_own: bool = False) -> object:
    if isinstance(cell, Cell):
        return cell.to_json()
    return remove_guard(cell) if is_own else cell


def _count_until_blank(values: Iterable[object]) -> int:
    """Return the number of values without the blank ones at the end."""
    return max(
        (number for number, value in enumerate(values, 1) if prompt_templates.format_value(value).strip()), default=0
    )


def _may_be_merged(cells: Sequence[object], delimiter: str, width: int) -> bool:
    """Return whether a record has several lines, each of which would be a whole row if its quotes were text."""
    lines = delimiter.join(map(str, cells)).split("\n")
    return len(lines) > 1 and all(line.count(delimiter) == width - 1 for line in lines if line)


def _split_records(
    file: str, lines: Iterable[Line], delimiter: str, *hints: str, quotes: bool, bad_lines: set[int] | None = None
) -> Iterator[Record]:
    """Split lines into records. A stray quote raises BadDataError, unless `bad_lines` can take its line's number."""
    source = iter(lines)
    returned = deque[Line]()

    def take_line() -> Line | None:
        return returned.popleft() if returned else next(source, None)

    while line := take_line():
        number, text = line
        text = text.rstrip("\r\n")
        if not quotes or '"' not in text:
            yield number, text.split(delimiter)
            continue
        following, copies = tee(iter(take_line, None))
        texts = (text if text.endswith(("\r", "\n")) else f"{text}\n" for _, text in chain([line], following))
        reader = csv.reader(texts, delimiter=delimiter, strict=True)
        try:
            yield number, next(reader)
        except csv.Error as error:
            if bad_lines is None:
                raise row_error(file, number, f"{_STRAY_QUOTE}: {error}", *hints, SKIP_HINT) from None
            returned.extendleft(reversed(list(islice(copies, reader.line_num - 1))))
            bad_lines.add(number)
            yield number, text.split(delimiter)


def _join_lines(file: str, lines: Iterable[Line], *hints: str) -> str:
    texts = list[str]()
    size = 0
    for number, text in lines:
        size += len(text) + 1
        if size > MAX_CELL_CHARACTERS:
            raise row_error(file, number, f"the file is larger than {MAX_CELL_CHARACTERS >> 20} MiB", *hints)
        texts.append(text)
    return "\n".join(texts)
