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
_FORMAT_BY_SUFFIX: dict[str, InputFormat] = {
    ".csv": "csv", ".tsv": "csv", ".json": "jsonl", ".jsonl": "jsonl", ".ndjson": "jsonl",
}  # fmt: skip
_DELIMITERS = ",;\t|"
_MAX_TITLE_LINES = 20
_MAX_CELL_CHARACTERS = 16 << 20
"""No request holds more. The default of `csv` is shorter than many contexts."""
# Quotes and colons rule out the braces of a JSON example.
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


def read_rows(
    file: str, input_format: InputFormat | None, template: str | None, warn: Callable[[str], None]
) -> Iterator[Row | BadDataError]:
    """Yield each row that is not blank, or its error. Raises ExoError if the rest of the file cannot be read."""
    names = _list_placeholders("{prompt}" if template is None else template)
    if not names:
        raise UsageError("the template has no {NAME}, so all prompts would be equal", HELP_HINT)
    lines: Iterator[Line] = dropwhile(lambda line: not line[1].strip(), read_lines(file))
    if not (head := list(islice(lines, _MAX_TITLE_LINES))):
        return
    lines = chain(head, lines)
    input_format = input_format or _FORMAT_BY_SUFFIX.get(Path(file).suffix.lower())
    if input_format is None:
        input_format = _guess_format(head[0], names)
        warn(f"reading the input as {input_format}")
    rows: Iterable[tuple[int, JsonObject] | BadDataError]
    if input_format == "csv":
        rows = _read_csv(file, head, lines, names)
    elif input_format == "jsonl":
        rows = _read_jsonl(file, lines)
    else:
        rows = ((number, {"line": text}) for number, text in lines if text.strip())
        template = template or "{line}"
    for row in rows:
        yield row if isinstance(row, BadDataError) else _build_row(file, *row, template)


def _normalize(name: str) -> str:
    return name.strip().casefold()


def _list_placeholders(template: str) -> set[str]:
    return {_normalize(double or single) for double, single in _PLACEHOLDER.findall(template) if double or single}


def _guess_format(first: Line, names: set[str]) -> InputFormat:
    if re.match(r'\s*(\{\s*("|$)|\[\s*(\{|$))', first[1]):
        return "jsonl"
    has_columns = names not in ({"prompt"}, {"line"})
    return "csv" if has_columns or _find_header([first], names) else "lines"


def _build_row(file: str, line: int, fields: JsonObject, template: str | None) -> Row | BadDataError:
    if template is None and isinstance(fields.get("body"), dict):
        return Row(line, fields, None)
    values = {_normalize(name): value for name, value in fields.items()}
    texts = list[str]()

    def substitute(match: re.Match[str]) -> str:
        if (name := match[1] or match[2]) is None:
            return "{"
        value = fields[name] if name in fields else values[_normalize(name)]
        texts.append(
            value if isinstance(value, str) else "" if value is None else json.dumps(value, ensure_ascii=False)
        )
        return texts[-1]

    try:
        prompt = _PLACEHOLDER.sub(substitute, template or "{prompt}")
    except KeyError as error:
        return row_error(file, line, f"no value for {{{error.args[0]}}}; the row has: {', '.join(fields)[:200]}")
    if not "".join(texts).strip():
        return row_error(file, line, "the fields of the prompt are empty")
    return Row(line, fields, prompt)


def _read_jsonl(file: str, lines: Iterable[Line]) -> Iterator[tuple[int, JsonObject] | BadDataError]:
    is_first = True
    for number, text in lines:
        if not text.strip():
            continue
        if is_first and (text.lstrip().startswith("[") or text.strip() == "{"):
            program = quote(".[]" if "[" in text else ".")
            hint = Hint(f"jq -c {program} {quote(file)}", "converts it to JSONL")
            raise row_error(file, number, "expected one JSON object per line", hint)
        is_first = False
        try:
            row = parse_json_line(text, file, number)
        except BadDataError as error:
            yield error if "line" in error.details else row_error(file, number, error.message)
            continue
        yield (
            (number, cast("JsonObject", row)) if isinstance(row, dict) else row_error(file, number, "not a JSON object")
        )


def _find_header(head: list[Line], names: set[str]) -> tuple[int, str] | None:
    """Return the line number and delimiter of the first line that has a column for each name."""
    for number, text in head:
        cells = {delimiter: next(csv.reader([text[:100_000]], delimiter=delimiter), []) for delimiter in _DELIMITERS}
        matches = [delimiter for delimiter in _DELIMITERS if names <= set(map(_normalize, cells[delimiter]))]
        if matches:
            return number, max(matches, key=lambda delimiter: len(cells[delimiter]))
    return None


def _read_csv(
    file: str, head: list[Line], lines: Iterable[Line], names: set[str]
) -> Iterator[tuple[int, JsonObject] | BadDataError]:
    if (found := _find_header(head, names)) is None:
        reason = f"no header has the columns {', '.join(sorted(names))}; the first line is: {head[0][1][:200]}"
        raise row_error(file, head[0][0], reason, Hint("exo batch --template '{COLUMN}'", "names the columns to use"))
    header_line, delimiter = found
    records = _split_records(file, dropwhile(lambda line: line[0] < header_line, lines), header_line, delimiter)
    header = [name.strip() for name in next(records)[1]]
    if repeated := [name for name in header if name and header.count(name) > 1]:
        raise row_error(file, header_line, f"the column {repeated[0]!a} appears twice")
    while not header[-1]:
        header.pop()
    for number, cells in records:
        if any(cell.strip() for cell in cells[len(header) :]):
            yield row_error(file, number, f"more cells than the header's {len(header)}; quote text with {delimiter!a}")
        elif any(cell.strip() for cell in cells):
            yield number, {name: cell for name, cell in zip(header, cells, strict=False) if name}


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
