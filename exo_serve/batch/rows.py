"""Read the rows of a batch from plain lines, CSV or JSONL, and fill the prompt template."""

import csv
import json
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, dropwhile, islice
from pathlib import Path
from typing import Literal, NamedTuple, cast

from exo_cli.api import BadDataError, Hint, JsonObject, UsageError, parse_json_line, quote, read_lines

HELP_HINT = "exo batch --help"
InputFormat = Literal["lines", "csv", "jsonl"]
Line = tuple[int, str]
"""A line number and the text of that line."""
_FORMAT_BY_SUFFIX: dict[str, InputFormat] = {
    ".csv": "csv", ".tsv": "csv", ".json": "jsonl", ".jsonl": "jsonl", ".ndjson": "jsonl",
}  # fmt: skip
_DELIMITERS = ",;\t|"
_MAX_TITLE_LINES = 20
_MAX_CELL_CHARACTERS = 16 << 20
"""No request holds more. The default of `csv` is shorter than many contexts."""
# Matches an escaped brace, {{NAME}} or {NAME}. A name has no quotes or colons, so JSON examples are left alone.
_PLACEHOLDER = re.compile(r"""\\\{|\{\{([^{}"':\n]+)\}\}|\{([^{}"':\n]+)\}""")


class Row(NamedTuple):
    """An input row. It has no `prompt` if its `fields` are an OpenAI batch request."""

    line: int
    fields: JsonObject
    prompt: str | None


def row_error(file: str, line: int, reason: str, hint: str = HELP_HINT) -> BadDataError:
    """Build the error for a bad row."""
    return BadDataError(f"{format_position(file, line)}: {reason}", hint, details={"path": file, "line": line})


def format_position(file: str, line: int) -> str:
    """Return `FILE:LINE`."""
    return f"{'<stdin>' if file == '-' else file}:{line}"


def format_value(value: object) -> str:
    """Return a field's value as text: a string unchanged, nothing for null, and JSON for anything else."""
    if isinstance(value, str):
        return value
    if value is None:
        return ""
    return json.dumps(value, ensure_ascii=False)


def read_rows(
    file: str, input_format: InputFormat | None, template: str | None, warn: Callable[[str], None]
) -> Iterator[Row | BadDataError]:
    """Parse the input file and yield each non-blank row with its prompt, or that row's error.

    The format is `input_format`, else that of the file's suffix, else a guess. Raises ExoError if the rest of the file
    cannot be read.
    """
    placeholders = _list_placeholders("{prompt}" if template is None else template)
    if not placeholders:
        raise UsageError("the template has no {NAME}, so all prompts would be equal", HELP_HINT)
    lines: Iterator[Line] = dropwhile(_is_blank, read_lines(file))
    head = list(islice(lines, _MAX_TITLE_LINES))  # A title may precede the header of a CSV file.
    if not head:
        return
    lines = chain(head, lines)  # Put back what was read ahead.
    input_format = input_format or _FORMAT_BY_SUFFIX.get(Path(file).suffix.lower())
    if input_format is None:
        input_format = _guess_format(head[0], placeholders)
        warn(f"reading the input as {input_format}")

    rows: Iterable[tuple[int, JsonObject] | BadDataError]
    if input_format == "csv":
        rows = _read_csv(file, head, lines, placeholders)
    elif input_format == "jsonl":
        rows = _read_jsonl(file, lines)
    else:  # Each plain line is a row with the one field `line`.
        rows = ((number, {"line": text}) for number, text in lines if text.strip())
        template = template or "{line}"

    for row in rows:
        if isinstance(row, BadDataError):
            yield row
        else:
            number, fields = row
            yield _build_row(file, number, fields, template)


def _is_blank(line: Line) -> bool:
    _, text = line
    return not text.strip()


def _normalize_name(name: str) -> str:
    return name.strip().casefold()


def _list_placeholders(template: str) -> set[str]:
    return {_normalize_name(double or single) for double, single in _PLACEHOLDER.findall(template) if double or single}


def _guess_format(first_line: Line, placeholders: set[str]) -> InputFormat:
    """Guess the format from the first line and the names of the template's placeholders."""
    _, text = first_line
    without_spaces = "".join(text.split())
    if without_spaces in ("{", "[") or without_spaces.startswith(('{"', "[{")):
        return "jsonl"
    # The default templates are "{prompt}" and "{line}". Any other placeholders must refer to the columns of a table.
    has_custom_placeholders = placeholders != {"prompt"} and placeholders != {"line"}
    return "csv" if has_custom_placeholders or _find_header([first_line], placeholders) else "lines"


def _build_row(file: str, line: int, fields: JsonObject, template: str | None) -> Row | BadDataError:
    """Fill the template with a row's fields, or return the row's error. An OpenAI batch request gets no prompt."""
    if template is None and isinstance(fields.get("body"), dict):
        return Row(line, fields, None)
    values_by_normalized_name = {_normalize_name(name): value for name, value in fields.items()}
    substituted_texts = list[str]()

    def substitute(match: re.Match[str]) -> str:
        name = match[1] or match[2]  # From {{NAME}} or {NAME}.
        if name is None:  # An escaped brace.
            return "{"
        value = fields[name] if name in fields else values_by_normalized_name[_normalize_name(name)]
        text = format_value(value)
        substituted_texts.append(text)
        return text

    try:
        prompt = _PLACEHOLDER.sub(substitute, template or "{prompt}")
    except KeyError as error:  # `substitute` found no field for a name.
        return row_error(file, line, f"no value for {{{error.args[0]}}}; the row has: {', '.join(fields)[:200]}")
    if not "".join(substituted_texts).strip():  # The caller has checked that the template has a placeholder.
        return row_error(file, line, "the fields of the prompt are empty")
    return Row(line, fields, prompt)


def _read_jsonl(file: str, lines: Iterable[Line]) -> Iterator[tuple[int, JsonObject] | BadDataError]:
    """Yield each object with its line number, or the line's error. Raises BadDataError for a plain JSON document."""
    is_first = True
    for number, text in lines:
        if not text.strip():
            continue
        starts_json_document = is_first and (text.lstrip().startswith("[") or text.strip() == "{")
        if starts_json_document:
            jq_filter = quote(".[]" if "[" in text else ".")
            hint = Hint(f"jq -c {jq_filter} {quote(file)}", "converts it to JSONL")
            raise row_error(file, number, "expected one JSON object per line", hint)
        is_first = False
        try:
            row = parse_json_line(text, file, number)
        except BadDataError as error:
            yield error if "line" in error.details else row_error(file, number, error.message)
            continue
        if isinstance(row, dict):
            yield number, cast("JsonObject", row)
        else:
            yield row_error(file, number, "not a JSON object")


def _find_header(head: list[Line], placeholders: set[str]) -> tuple[int, str] | None:
    """Return the line number and delimiter of the first line with a column for every placeholder, or None.

    If several delimiters work, the one that gives the most columns wins.
    """
    for number, text in head:
        n_columns_by_delimiter = dict[str, int]()
        for delimiter in _DELIMITERS:
            cells = next(csv.reader([text[:100_000]], delimiter=delimiter), [])  # Within csv's default field limit.
            if placeholders <= {_normalize_name(cell) for cell in cells if cell.strip()}:
                n_columns_by_delimiter[delimiter] = len(cells)
        if n_columns_by_delimiter:
            return number, max(n_columns_by_delimiter, key=lambda delimiter: n_columns_by_delimiter[delimiter])
    return None


def _read_csv(
    file: str, head: list[Line], lines: Iterable[Line], placeholders: set[str]
) -> Iterator[tuple[int, JsonObject] | BadDataError]:
    """Find the header in `head`, then yield the line number and fields of each record after it, or its error."""
    found = _find_header(head, placeholders)
    if found is None:
        number, text = head[0]
        columns = ", ".join(name or "''" for name in sorted(placeholders))
        reason = f"no header has the columns {columns}; the first line is: {text[:200]}"
        raise row_error(file, number, reason, Hint("exo batch --template '{COLUMN}'", "names the columns to use"))
    header_line, delimiter = found
    table_lines = ((number, text) for number, text in lines if number >= header_line)
    records = _split_records(file, table_lines, header_line, delimiter)
    _, header_cells = next(records)
    header = _parse_header(file, header_line, header_cells)
    for number, cells in records:
        extra_cells = cells[len(header) :]
        if any(cell.strip() for cell in extra_cells):
            yield row_error(file, number, f"more cells than the header's {len(header)}; quote text with {delimiter!a}")
        elif any(cell.strip() for cell in cells):  # Skip blank records. A short one lacks its last fields.
            yield number, {name: cell for name, cell in zip(header, cells, strict=False) if name}


def _parse_header(file: str, line: int, cells: list[str]) -> list[str]:
    """Return the column names in `cells`, which must not all be blank. Raises BadDataError if a name repeats."""
    header = [name.strip() for name in cells]
    if repeated := [name for name in header if name and header.count(name) > 1]:
        raise row_error(file, line, f"the column {repeated[0]!a} appears twice")
    while not header[-1]:  # Drop the unnamed columns that trailing delimiters add.
        header.pop()
    return header


def _split_records(
    file: str, lines: Iterable[Line], first_line: int, delimiter: str
) -> Iterator[tuple[int, list[str]]]:
    """Yield the cells of each CSV record with the line on which it starts."""
    csv.field_size_limit(_MAX_CELL_CHARACTERS)
    reader = csv.reader((f"{text}\n" for _, text in lines), delimiter=delimiter, strict=True)
    number = first_line
    try:
        for cells in reader:
            yield number, cells
            number = first_line + reader.line_num
    except csv.Error as error:
        raise row_error(file, number, f"invalid CSV, probably a stray quote: {error}") from None
