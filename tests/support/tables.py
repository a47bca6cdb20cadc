"""Write the inputs and read the outputs of `exo batch` without its code."""

import csv
import json

import openpyxl


def write_table(path, rows, delimiter=None):
    """Write a header and its rows in the format of the suffix. `.tab` is TSV without quoting."""
    if path.suffix == ".xlsx":
        workbook = openpyxl.Workbook()
        for number, row in enumerate(rows, 1):
            for column, value in enumerate(row, 1):
                cell = workbook.active.cell(number, column, value)
                if isinstance(value, str):
                    cell.data_type = "s"
        workbook.save(path)
    elif path.suffix == ".jsonl":
        path.write_text("".join(json.dumps(dict(zip(rows[0], row, strict=True))) + "\n" for row in rows[1:]))
    elif path.suffix == ".tab":
        path.write_text("".join("\t".join(row) + "\n" for row in rows))
    else:
        with path.open("w", newline="") as file:
            csv.writer(file, delimiter=delimiter or {".csv": ",", ".tsv": "\t"}[path.suffix]).writerows(rows)
    return path


def read_table(path, delimiter=None):
    """Return an output's header and rows. Those of JSONL have the input, the output and the finish reason."""
    if path.suffix == ".xlsx":
        sheet = openpyxl.load_workbook(path, data_only=True).active
        return [["" if value is None else value for value in row] for row in sheet.values]
    if path.suffix == ".jsonl":
        records = [json.loads(line) for line in path.read_bytes().splitlines()]
        rows = ([*record["input"].values(), record["output"], record["finish_reason"]] for record in records)
        header = [*records[0]["input"], "output", "finish_reason"]
        return [header, *(["" if value is None else value for value in row] for row in rows)]
    with path.open(encoding="utf-8-sig", newline="") as file:
        return list(csv.reader(file, delimiter=delimiter or {".csv": ",", ".tsv": "\t"}[path.suffix]))
