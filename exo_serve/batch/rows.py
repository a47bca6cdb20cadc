"""Read the rows of a batch from lines, tables, JSON or whole files, and fill the prompt template."""

import csv
import os
import re
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, dropwhile, islice
from pathlib import Path
from typing import Literal, NamedTuple, cast

from exo_cli.api import BadDataError, ConflictError, Hint, JsonObject, UsageError, parse_json_line, quote, read_lines
from exo_serve.batch.template import bind_template, format_value
from exo_serve.batch.workbook import Cell, read_sheets

HELP_HINT = "exo batch --help"
MODELS_HINT = Hint("exo models fit", "lists the models that fit")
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
_HEAD_LINES = 50
"""How far to look for a header, which may follow a title."""


class Row(NamedTuple):
    """An input row. Without a `prompt` or a `problem`, its `fields` are a request or a conversation.

    Attributes:
        problem: Why this row fails while the others run.
        cells: The `fields` as a workbook stores them.
        delimiter: Set if the row is from a delimited file, whose numbers are text.
    """

    file: str
    line: int
    fields: JsonObject
    prompt: str | None = None
    problem: str | None = None
    cells: dict[str, Cell] | None = None
    delimiter: str | None = None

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


def _format_position(file: str, line: int) -> str:
    return f"{'<stdin>' if file == '-' else file}:{line}"


@dataclass(frozen=True, slots=True)
class RowReader:
    """The input options. `note` reports each guess, and may get the same message many times.

    The readers yield each non-blank row or its error, and raise ExoError if the rest of a file cannot be read.
    """

    note: Callable[[str], None]
    template: str | None = None
    input_format: InputFormat | None = None
    has_header: bool = True
    quotes: bool | None = None
    sheet: str | None = None
    encoding: str | None = None

    def read(self, paths: Sequence[str], out: Path | None = None) -> Iterator[Row | BadDataError]:
        """Read files and folders. A folder's hidden files and the job's own output are left out."""
        csv.field_size_limit(MAX_CELL_CHARACTERS)
        endings = ("", ".jsonl", ".jsonl.old") if out and out.suffix.lower() == ".xlsx" else ("", ".old")
        own_files = {os.path.realpath(out) + ending for ending in endings if out}
        are_tables = all(Path(path).suffix.lower() in _FORMAT_BY_SUFFIX for path in paths)
        for path in paths:
            if os.path.realpath(path) in own_files:
                raise ConflictError(f"{path} is both input and output", Hint.advice("choose another --out"))
            if os.path.isdir(path):  # noqa: PTH112  Unlike Path.is_dir, this never raises.
                for file in _list_files(path):
                    if os.path.realpath(file) not in own_files:
                        yield from self._read_file(file, self.input_format or "files")
            elif len(paths) > 1 and not are_tables:
                yield from self._read_file(path, self.input_format or "files")
            else:
                yield from self._read_file(path, self.input_format or _FORMAT_BY_SUFFIX.get(Path(path).suffix.lower()))

    def _read_file(self, file: str, input_format: InputFormat | None) -> Iterable[Row | BadDataError]:
        lines = read_lines(file, partial(self._transcode, file))
        head = list[Line]()
        if input_format not in ("xlsx", "files"):
            head = list(islice(dropwhile(lambda line: not line[1].strip(), lines), _HEAD_LINES))
            if not head:
                return []
            lines = chain(head, lines)
        if input_format is None:
            input_format = self._guess_format(file, head)
            self.note(f"reading the input as {input_format}; --input-format changes that")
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
                return self._read_json(file, head[0], lines)
            case "lines":
                return (self._fill(Row(file, n, {"line": text}), "{line}") for n, text in lines if text.strip())
            case "files":
                try:
                    return [self._fill(Row(file, 1, {"file": file, "text": _join_lines(file, lines)}), "{text}")]
                except BadDataError as error:
                    problem = re.sub(rf"^{re.escape(file)}[:\d]+ ", "", error.message)
                    return [Row(file, 1, {"file": file, "text": None}, problem=problem)]

    def _transcode(self, file: str, line: bytes) -> bytes:
        """Convert a line to UTF-8 from `--encoding`, or from Windows-1252 if it looks like Excel's Western CSV."""
        with suppress(UnicodeError):
            return line.decode(self.encoding or "utf-8").encode()
        if b"\0" in line:
            return line  # `read_lines` reports binary data.
        if not self.encoding and not re.search(rb"[\x80-\xff]{4}", line):
            with suppress(UnicodeError):
                line = line.decode("cp1252").encode()
                self.note(f"warning: reading {file} as Windows-1252; --encoding changes that")
                return line
        hint = Hint.advice("save it as UTF-8, or name its --encoding, such as cp1251, gbk or shift_jis")
        raise BadDataError(f"{file}: not {self.encoding or 'UTF-8'} text: {line[:30]!r}", hint)

    def _guess_format(self, file: str, head: list[Line]) -> InputFormat:
        start = "".join(head[0][1].split())
        if start in ("{", "[") or start.startswith(('{"', "[{")):
            return "jsonl"
        if not self.has_header or self._find_delimiter(file, head[:1], "csv"):
            return "csv"
        if self.template is None or self._count_used_columns(("line",)):
            return "lines"
        if self._count_used_columns(("file", "text")) and Path(file).suffix.lower() not in ("", ".txt"):
            return "files"  # A pattern such as *.md that matched only one.
        return "csv"

    def _fill(self, row: Row, default_template: str, columns: tuple[str, ...] = ()) -> Row | BadDataError:
        columns = columns or tuple(row.fields)
        bound = bind_template(self.template or default_template, columns)
        if bound.missing or not bound.columns:
            names = ", ".join(bound.missing or bound.doubtful) or "any {NAME} of the template"
            return row_error(row.file, row.line, f"no value for {names}; the row has: {', '.join(columns)[:200]}")
        for text in bound.doubtful:
            self.note(f"warning: {text} is not a column, so it stays in the prompt as it is")
        prompt = bound.render(row.fields)
        return row._replace(prompt=prompt, problem=None if prompt else "the fields of the prompt are empty")

    def _read_json(self, file: str, first: Line, lines: Iterable[Line]) -> Iterator[Row | BadDataError]:
        """Read JSONL, or one JSON document. The items of an array are numbered like lines."""
        number, text = first
        is_document = text.lstrip().startswith("[") or text.strip() == "{"
        if is_document:
            hint = Hint(f"jq -c '.[]' {quote(file)}", "converts it to JSONL, which may have any size")
            lines = [(number, _join_lines(file, lines, hint))]
        for number, text in lines:
            if not text.strip():
                continue
            try:
                value = parse_json_line(text, file, number)
            except BadDataError as error:
                yield error if "line" in error.details else row_error(file, number, error.message)
                continue
            items = enumerate(value, 1) if is_document and isinstance(value, list) else [(number, value)]
            for line, item in items:
                row = Row(file, line, cast("JsonObject", item))
                match item:
                    case {"body": dict()} if self.template is None:
                        yield row
                    case {"messages": [*_, {"role": "assistant"}]} if not self.template and "prompt" not in row.fields:
                        self.note(f"warning: conversations in {file} end with an answer, which the model sees")
                        yield row
                    case {"messages": list()} | {"params": dict()} if not self.template and "prompt" not in row.fields:
                        yield row
                    case dict():
                        yield self._fill(row, "{prompt}")
                    case _:
                        yield row_error(file, line, "not a JSON object")

    def _read_workbook(self, file: str) -> Iterator[Row | BadDataError]:
        """Read `--sheet`, or the first visible sheet that has the template's columns."""
        first_head = list[Record]()
        for name, n_sheets, records in read_sheets(file, self.sheet, self.note):
            head: list[Record] = list(islice(records, _HEAD_LINES))
            first_head = first_head or head
            if header := self._find_header(head):
                if n_sheets > 1:
                    self.note(f"reading only the sheet {name!r}; --sheet selects another")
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
        if delimiter == "\t" and self.quotes is None:
            records = self._split_tsv(file, lines, header)
        else:
            records = _split_records(file, lines, delimiter, quotes=self.quotes is not False)
        yield from self._read_table(file, records, header, delimiter)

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
                    self.note(f"removing the quotes around cells of {file}; --no-quotes keeps them")
                else:
                    self.note(f"warning: reading the quotes in {file} as text; with --quotes, they enclose cells")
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
        bound = bind_template(self._table_template, columns)
        return 0 if bound.missing else len(set(bound.columns))

    def _name_columns(self, cells: Sequence[str | Cell]) -> tuple[str, ...]:
        """Return a unique name for each cell of a header. A blank or repeated one gets its number."""
        if not self.has_header:
            return tuple(str(number) for number in range(1, len(cells) + 1))
        names = [format_value(_get_field(cell)).strip() for cell in cells]
        counts = Counter(names)
        for index, name in enumerate(names):
            while not names[index] or counts[names[index]] > (names[index] == name):
                names[index] = f"{names[index]} {UNNAMED_PREFIX}{index + 1})".strip()
        return tuple(names)

    def _header_error(self, file: str, record: Record) -> BadDataError:
        line, cells = record
        columns = self._name_columns(cells)
        bound = bind_template(self._table_template, columns)
        names = ", ".join(bound.missing or bound.doubtful) or "any {NAME} of the template"
        reason = f"no header has a column for {names}; this row has: {', '.join(columns)[:400]}"
        example = quote(f"Summarize: {{{columns[-1][:80]}}}")
        hint = Hint(f"exo batch {quote(file)} --template {example} --preview 3", "names the columns to use")
        advice = Hint.advice(
            "with --no-header, the columns are {1}, {2}, ...; with --input-format files, a file is a row"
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
        for line, cells in records:
            values = [_get_field(cell) for cell in cells]
            n_filled = _count_until_blank(values)
            if not n_filled:
                continue
            if n_filled > len(columns):
                if delimiter and self.has_header:
                    reason = f"more cells than the header's {len(columns)}; quote text with {delimiter!a}"
                    yield row_error(file, line, reason)
                    continue
                columns = self._name_columns([*header_cells, *[""] * (n_filled - len(header_cells))])
            if delimiter and self.quotes is None and columns[1:] and _may_be_merged(cells, delimiter, len(columns)):
                self.note(f"warning: quotes in {file} join lines that look like rows; --no-quotes parts them")
            names = columns[: max(n_named, n_filled)] if self.has_header else columns  # Drop trailing delimiters.
            stored = {name: cell for name, cell in zip(names, cells, strict=False) if isinstance(cell, Cell)}
            row = Row(file, line, dict(zip(names, values, strict=False)), cells=stored, delimiter=delimiter)
            yield self._fill(row, self._table_template, columns)


def _get_field(cell: str | Cell) -> object:
    return cell if isinstance(cell, str) else cell.to_json()


def _count_until_blank(values: Iterable[object]) -> int:
    """Return the number of values without the blank ones at the end."""
    return max((number for number, value in enumerate(values, 1) if format_value(value).strip()), default=0)


def _may_be_merged(cells: Sequence[object], delimiter: str, width: int) -> bool:
    """Return whether a record has several lines, each of which would be a whole row if its quotes were text."""
    lines = delimiter.join(map(str, cells)).split("\n")
    return len(lines) > 1 and all(line.count(delimiter) == width - 1 for line in lines if line)


def _split_records(file: str, lines: Iterable[Line], delimiter: str, *, quotes: bool) -> Iterator[Record]:
    remaining = iter(lines)
    for number, text in remaining:
        if not quotes or '"' not in text:
            yield number, text.split(delimiter)
            continue
        record_lines = (f"{text}\n" for _, text in chain([(number, text)], remaining))
        try:
            yield number, next(csv.reader(record_lines, delimiter=delimiter, strict=True))
        except csv.Error as error:
            hint = Hint.advice("correct the row, or add --no-quotes if all quotes are text")
            raise row_error(file, number, f"invalid CSV, probably a stray quote: {error}", hint) from None


def _join_lines(file: str, lines: Iterable[Line], *hints: str) -> str:
    texts = list[str]()
    size = 0
    for number, text in lines:
        size += len(text) + 1
        if size > MAX_CELL_CHARACTERS:
            raise row_error(file, number, f"the file is larger than {MAX_CELL_CHARACTERS >> 20} MiB", *hints)
        texts.append(text)
    return "\n".join(texts)


def _list_files(folder: str) -> Iterator[str]:
    """Yield the regular files in a folder and below it, by name, without hidden ones or links to folders."""
    try:
        for path in sorted(Path(folder).iterdir()):
            if path.name.startswith("."):
                continue
            if path.is_file():
                yield str(path)
            elif path.is_dir() and not path.is_symlink():
                yield from _list_files(str(path))
    except OSError as error:
        raise BadDataError(f"cannot read {folder}: {error.strerror}", f"ls -l {quote(folder)}") from None
