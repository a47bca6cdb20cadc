"""How a row and its result appear in the output: as a JSON record, or as the cells of a table."""

import csv
import io
import json
from collections.abc import Iterable, Sequence
from contextlib import suppress

from exo_cli.api import JsonObject, prompt_templates
from exo_serve.batch.formula_guard import add_guard
from exo_serve.batch.requests import RowRequest
from exo_serve.batch.rows import RESULT_COLUMNS
from exo_serve.batch.workbook import Cell, parse_number


class Layout:
    """The output's columns: the input's, `RESULT_COLUMNS`, then a schema's properties. JSONL has no `delimiter`."""

    def __init__(self, delimiter: str | None, columns: Sequence[str] = (), properties: Sequence[str] = ()) -> None:
        self.delimiter = delimiter
        self._columns = columns
        self._properties = properties
        self.has_escaped_formula = False
        self.has_replaced_nul = False
        self.names = [_rename(name, "input_", columns) if name in RESULT_COLUMNS else name for name in columns]
        self.names += RESULT_COLUMNS
        for name in properties:
            self.names.append(_rename(name, "output_", self.names))
        # Without the byte order mark, Excel assumes a legacy encoding.
        self.header = "\ufeff".encode() + self._format_csv(self.names, delimiter) if delimiter else b""

    def format_record(self, request: RowRequest, result: JsonObject) -> bytes:
        fields = request.row.fields
        if self.delimiter:
            return self._format_csv([*map(fields.get, self._columns), *self._list_values(result)], self.delimiter)
        record = build_record(request, result)
        return f"{json.dumps(record, ensure_ascii=False)}\n".encode(errors="backslashreplace")

    def list_cells(self, request: RowRequest, result: JsonObject) -> list[Cell]:
        """Return a row of a workbook."""
        row = request.row
        if row.delimiter:
            has_decimal_comma = row.delimiter == ";"
            cells = [parse_number(row.fields.get(name), has_decimal_comma=has_decimal_comma) for name in self._columns]
        else:
            cells = [(row.cells or {}).get(name, Cell(row.fields.get(name))) for name in self._columns]
        output, *others = self._list_values(result)
        return [*cells, parse_number(output), *map(Cell, others)]

    def _list_values(self, result: JsonObject) -> list[object]:
        properties = [None] * len(self._properties)
        if properties:
            with suppress(ValueError, TypeError, AttributeError):  # A failure or a tool call has no such object.
                properties = list(map(json.loads(result["output"]).get, self._properties))
        error = result["error"]["message"] if result["error"] else None
        return [result.get("tool_calls") or result["output"], result["finish_reason"], error, result["id"], *properties]

    def _format_csv(self, values: Iterable[object], delimiter: str) -> bytes:
        """Format one record. Text that a spreadsheet would evaluate as a formula gets a leading apostrophe."""
        texts = list(map(prompt_templates.format_value, values))
        cells = list(map(add_guard, texts))
        self.has_escaped_formula |= cells != texts
        self.has_replaced_nul |= any("\0" in text for text in texts)
        buffer = io.StringIO()
        csv.writer(buffer, delimiter=delimiter, quoting=csv.QUOTE_ALL).writerow(cells)
        return buffer.getvalue().replace("\0", "\ufffd").encode(errors="replace")


def build_record(request: RowRequest, result: JsonObject) -> JsonObject:
    """Return a row's record in JSONL: its result, with its input or its custom ID."""
    source = {"input": request.row.fields} if request.custom_id is None else {"custom_id": request.custom_id}
    return {"id": result["id"], **source, **result}


def _rename(name: str, prefix: str, taken: Sequence[str]) -> str:
    while name in taken:
        name = prefix + name
    return name
