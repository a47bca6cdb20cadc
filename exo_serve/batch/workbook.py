"""Read and write .xlsx workbooks a row at a time. openpyxl is imported late, because that takes half a second."""

import datetime
import re
import warnings
import zlib
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from decimal import Decimal
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple
from zipfile import ZIP_DEFLATED, BadZipFile, ZipFile

from exo_cli.api import (
    BadDataError,
    ConflictError,
    ExoError,
    Hint,
    NotFoundError,
    UsageError,
    open_atomic,
    prompt_templates,
    quote,
)

MAX_ROWS = 1 << 20
_MAX_CELL_CHARACTERS = 32_767
_MAX_XML_BYTES = 256 << 20
_MAX_COMPRESSION_RATIO = 100
_SIGNATURE = b"exo batch"
"""The start of the archive's comment. Up to 0.7.0, it was all of it."""
_NUMBER = re.compile(r"-?(?:0|[1-9][0-9]*|[1-9][0-9]{0,2}(?P<groups>,[0-9]{3})+)(?P<fraction>\.[0-9]+)?(?P<percent>%?)")
_FORMAT_LITERAL = re.compile(r'"([^"]*)"|\\(.)|\[\$([^]-]*)(?:-[^]]*)?\]|([ $]|[^\0-\x7f])|[_*].|\[[A-Za-z]+\]')
"""Quoted or escaped text, a currency or a symbol, which the groups hold, or else padding or a color."""
_DISPLAY_FORMAT = re.compile(
    rf"(?P<prefix>(?:{_FORMAT_LITERAL.pattern})*)(?P<whole>[#0]++(?:,[#0]++)*)\.?(?P<zeros>0*)#*(?P<percent>%?)"
    rf"(?P<suffix>(?:{_FORMAT_LITERAL.pattern})*)(;|$)"
)
_CONVERT_HINT = Hint.advice("save the sheet as CSV, which may have any size")


class UncomputedFormula(str):
    """The text of a formula that has no saved result."""

    __slots__ = ()


class Cell(NamedTuple):
    """A workbook cell's value, and how it is displayed."""

    value: Any
    number_format: str = "General"

    def to_json(self) -> object:
        """Return the value for prompts and text outputs. Dates, percentages and zero-padded codes become text."""
        match self.value:
            case datetime.date() | datetime.time() | datetime.timedelta():
                return str(self.value).removesuffix(" 00:00:00")
            case int() | float() if self.number_format.endswith(("0%", "0 %", r"0\ %")):
                return f"{100 * self.value:.15g}%"
            case int() if re.fullmatch("00+", self.number_format):
                return str(self.value).zfill(len(self.number_format))
            case float():
                return float(f"{self.value:.15g}")  # The precision that a spreadsheet shows.
            case _:
                return self.value

    def to_prompt(self, *, formats_all_numbers: bool) -> object:
        """Like `to_json`, but a number with a currency or unit is formatted as displayed, without rounding."""
        match = _DISPLAY_FORMAT.match(self.number_format)
        if not match or type(self.value) not in (int, float):
            return self.to_json()
        prefix = _FORMAT_LITERAL.sub(r"\1\2\3\4", match["prefix"]).lstrip()
        suffix = _FORMAT_LITERAL.sub(r"\1\2\3\4", match["suffix"]).rstrip()
        if not (prefix or suffix or formats_all_numbers):
            return self.to_json()
        number = Decimal(f"{abs(self.value) * (100 if match['percent'] else 1):.15g}")
        whole, _, fraction = format(number, ",f" if "," in match["whole"] else "f").partition(".")
        digits = f"{whole.zfill(match['whole'].count('0'))}.{fraction.ljust(len(match['zeros']), '0')}".rstrip(".")
        return f"{'-' if self.value < 0 else ''}{prefix}{digits}{match['percent']}{suffix}"


def parse_number(value: object, *, has_decimal_comma: bool = False) -> Cell:
    """Turn text into a number with a format that displays the same digits. Codes such as 007 stay text."""
    if not isinstance(value, str):
        return Cell(value)
    text = value
    if has_decimal_comma and re.fullmatch(r"-?[1-9]\d{0,2}[.,]\d{3}%?", text):  # Either thousands or decimals.
        return Cell(value)
    if has_decimal_comma and re.search(r",\d+%?\Z", text):
        text = text.translate(str.maketrans(",.", ".,"))
    match = _NUMBER.fullmatch(text)
    if not match or sum(map(str.isdigit, text)) > 15 or re.fullmatch(r"-[0.%]+", text):
        return Cell(value)
    number_format = ("#,##0" if match["groups"] else "0") + re.sub(r"\d", "0", match["fraction"] or "")
    return Cell(float(text.replace(",", "").replace("%", "e-2")), number_format + match["percent"])


@contextmanager
def _translate_errors(file: str) -> Iterator[None]:
    try:
        yield
    except ExoError:
        raise
    except FileNotFoundError:
        raise NotFoundError(f"no such file: {file}", f"ls {quote(Path(file).parent)}") from None
    except Exception as error:  # For a damaged file, openpyxl raises whatever its parsers do.
        reason = (str(error) or type(error).__name__).splitlines()[0]
        hint = Hint.advice("save it as .xlsx without a password, or as CSV")
        raise BadDataError(f"cannot read {file} as an .xlsx workbook: {reason}", hint) from None


def read_sheets(file: str, name: str | None) -> Iterator[tuple[str, int, Iterator[tuple[int, list[Cell]]]]]:
    """Yield the sheet `name`, or each visible one: its name, the number of such sheets, and its rows by number."""
    with _translate_errors(file), Path(file).open("rb") as stream:
        archive = ZipFile(stream)
        parts = [part for part in archive.infolist() if "/media/" not in part.filename]
        size = sum(part.file_size for part in parts)
        max_size = min(_MAX_XML_BYTES, (8 << 20) + _MAX_COMPRESSION_RATIO * sum(part.compress_size for part in parts))
        if size > max_size:
            message = f"{file} is too large: it unpacks to {size >> 20} MiB, and its limit is {max_size >> 20} MiB"
            raise BadDataError(message, _CONVERT_HINT)

        def read_results(title: str) -> Iterator[tuple[int, Any]]:
            """Read a sheet again, only if it has formulas: openpyxl gives either those or their results."""
            sheet = _load_workbook(stream, data_only=True)[title]
            sheet.reset_dimensions()
            yield from enumerate(sheet.rows, 1)

        sheets = _load_workbook(stream, data_only=False).worksheets
        selected = [sheet for sheet in sheets if (sheet.title == name if name else sheet.sheet_state == "visible")]
        if name and not selected:
            hint = Hint.advice(f"its sheets are: {', '.join(sheet.title for sheet in sheets)}")
            raise NotFoundError(f"{file} has no sheet {name!r}", hint)
        # XlsxWriter, which pandas uses, saves 0 for every formula, and asks the next program to compute them.
        settings = (archive.read(part) for part in parts if part.filename.endswith("workbook.xml"))
        placeholders = (None, 0) if any(b'fullCalcOnLoad="1"' in xml for xml in settings) else (None,)
        for sheet in selected:
            yield sheet.title, len(selected), _read_rows(file, sheet, read_results(sheet.title), placeholders)


def _load_workbook(stream: BinaryIO, *, data_only: bool) -> Any:
    from openpyxl.reader.excel import ExcelReader

    warnings.filterwarnings("ignore", module="openpyxl")  # They are about features that saving would lose.
    reader = ExcelReader(stream, read_only=True, keep_links=False, data_only=data_only)
    for part in reader.archive.infolist():
        if part.filename.lower().endswith("styles.xml"):  # openpyxl looks for them only where Excel puts them.
            reader.archive.NameToInfo.setdefault("xl/styles.xml", part)
    reader.read()
    return reader.wb


def _read_rows(
    file: str, sheet: Any, result_rows: Iterator[tuple[int, Any]], placeholders: tuple[int | None, ...]
) -> Iterator[tuple[int, list[Cell]]]:
    sheet.reset_dimensions()  # Some programs store wrong ones.
    with _translate_errors(file):
        for number, row in enumerate(sheet.rows, 1):
            if number > MAX_ROWS:
                raise BadDataError(f"{file} is too large: it has more than {MAX_ROWS} rows", _CONVERT_HINT)
            results = row
            if any(cell.data_type == "f" for cell in row):
                results = next(cells for result_number, cells in result_rows if result_number == number)
            cells = list[Cell]()
            for cell, result in zip(row, results, strict=True):
                value = result.value
                if cell.data_type == "f" and value in placeholders and result.data_type == "n":
                    value = UncomputedFormula(getattr(cell.value, "text", cell.value))
                elif isinstance(value, str):
                    value = re.sub("_x(00[01][0-9A-F]|005F|FFF[EF])_", lambda match: chr(int(match[1], 16)), value)
                cells.append(Cell(value, cell.number_format or "General"))
            if any(cell.value is not None for cell in cells):
                yield number, cells


def check_output(path: Path, n_rows: int) -> None:
    """Raise an error unless the rows fit in a sheet, and any file at `path` is as `write_workbook` left it."""
    if n_rows >= MAX_ROWS:
        raise UsageError(f"a sheet holds at most {MAX_ROWS - 1} rows", Hint.advice("write a .csv file instead"))
    if not path.exists() or not path.stat().st_size:
        return
    with suppress(BadZipFile), ZipFile(path) as archive:
        if archive.comment in (_SIGNATURE, _sign(archive)):
            return
    hint = Hint(f"ls -l {quote(path)}", "rename it, and run the same command again")
    raise ConflictError(f"{path} was saved by another program; not overwriting it", hint)


def write_workbook(path: Path, rows: Iterable[Iterable[Cell]]) -> int:
    """Replace a file with one sheet, in which no text is a formula. Return the number of cells that were shortened."""
    from openpyxl import Workbook
    from openpyxl.cell import WriteOnlyCell
    from openpyxl.writer.excel import ExcelWriter

    workbook = Workbook(write_only=True)
    n_shortened = 0
    with closing(workbook.create_sheet("results")) as sheet:
        sheet.freeze_panes = "A2"
        for row in rows:
            cells = []
            for value, number_format in row:
                loses_digits = isinstance(value, int | float) and not abs(value) < 1e15
                if isinstance(value, str | list | dict) or loses_digits:
                    text = prompt_templates.format_value(value).encode(errors="replace").decode()
                    not_in_xml = "[\0-\x08\x0b-\x1f\ufffe\uffff]|_(?=x[0-9A-Fa-f]{4}_)"
                    text = re.sub(not_in_xml, lambda match: f"_x{ord(match[0]):04X}_", text)
                    n_shortened += len(text) > _MAX_CELL_CHARACTERS
                    cell = WriteOnlyCell(sheet, text)
                    cell.data_type = "s"
                else:
                    cell = WriteOnlyCell(sheet, value)
                if number_format != "General":
                    cell.number_format = number_format
                cells.append(cell)
            sheet.append(cells)
    with open_atomic(path, replace=True) as file, ZipFile(file, "w", ZIP_DEFLATED) as archive:
        ExcelWriter(workbook, archive).write_data()
        archive.comment = _sign(archive)
    return n_shortened


def _sign(archive: ZipFile) -> bytes:
    """Return the comment of an unedited output. Most programs drop it when they save, but some edit in place."""
    return b"%s %08x" % (_SIGNATURE, zlib.crc32(str([part.CRC for part in archive.infolist()]).encode()))
