"""`exo batch` between two runs of LibreOffice, and with workbooks that are too large."""

import json
import subprocess
import sys
from xml.etree import ElementTree
from zipfile import ZIP_DEFLATED, ZipFile

import pytest

from tests.support.tables import write_table

OFFICE, TABLE = (f"{{urn:oasis:names:tc:opendocument:xmlns:{name}:1.0}}" for name in ("office", "table"))
pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def home(new_home, script):
    home = new_home()
    home.start(engine=script("slots 4", "echo"))
    return home


@pytest.fixture(scope="module")
def convert(tmp_path_factory):
    profile = tmp_path_factory.mktemp("profile").as_uri()

    def convert(path, suffix):
        command = ["soffice", f"-env:UserInstallation={profile}", "--headless", "--convert-to", suffix]
        if delimiter := {".csv": ",", ".tsv": "\t"}.get(path.suffix):  # UTF-8, US English, detect special numbers.
            command.append(f"--infilter=Text - txt - csv (StarCalc):{ord(delimiter)},34,76,1,,1033,false,true")
        subprocess.run([*command, "--outdir", path.parent, path], check=True, timeout=600, capture_output=True)
        return path.with_suffix(f".{suffix}")

    return convert


def read_second_row(path):
    """Return the type and the value of each cell, as LibreOffice saved them."""
    row = list(ElementTree.parse(path).iter(f"{TABLE}table-row"))[1]
    cells = []
    for cell in row:
        kind = "formula" if cell.get(f"{TABLE}formula") else cell.get(f"{OFFICE}value-type")
        cells.append((kind, cell.get(f"{OFFICE}value") or "".join(cell.itertext()).strip().removeprefix("'")))
    return cells


@pytest.mark.needs("libreoffice")
@pytest.mark.parametrize("suffix", ["csv", "tsv", "xlsx"])
def test_numbers_are_numbers_and_no_formula_is_evaluated(home, convert, tmp_path, suffix):
    answer = json.dumps({"refund": -12.5, "why": "=2+2"})
    source = write_table(tmp_path / "in.csv", [["a", "b", "c", "prompt"], ["-1,200.00", "-5%", "=1+1", answer]])
    assert read_second_row(convert(source, "fods"))[2] == ("formula", "2"), "the control"
    schema, out = '{"properties": {"refund": {}, "why": {}}}', tmp_path / f"out.{suffix}"
    home.exo("batch", source, "--out", out, "-m", "echo", "--json-schema", "-", stdin=schema).ok()
    cells = read_second_row(convert(out, "fods"))
    assert cells[:3] == [("float", "-1200"), ("percentage", "-0.05"), ("string", "=1+1")]
    index = cells.index(("float", "-12.5"))
    assert cells[index + 1] == ("string", "=2+2")


@pytest.mark.needs("libreoffice")
def test_workbook_from_libreoffice_keeps_its_types(home, convert, tmp_path):
    source = convert(write_table(tmp_path / "in.csv", ["abcd", ["2024-03-01", "7%", "=20+1", "é"]]), "xlsx")
    home.exo("batch", source, "--out", tmp_path / "out.xlsx", "-m", "echo", "--template", "{a} {b} {c} {d}").ok()
    assert read_second_row(convert(tmp_path / "out.xlsx", "fods"))[:5] == [
        ("date", "2024-03-01"), ("percentage", "0.07"), ("float", "21"), ("string", "é"),
        ("string", "2024-03-01 7% 21 é"),
    ]  # fmt: skip


@pytest.mark.skipif(sys.platform != "linux", reason="not run: needs ulimit -v")
@pytest.mark.parametrize("size_mib", [64, 600])
def test_oversized_workbook_is_refused_under_a_memory_cap(home, tmp_path, size_mib):
    small, large = write_table(tmp_path / "small.xlsx", [["prompt"], ["a"]]), tmp_path / "large.xlsx"
    with ZipFile(small) as source, ZipFile(large, "w", ZIP_DEFLATED, compresslevel=1) as target:
        for name in source.namelist():
            before, end_of_row, after = source.read(name).rpartition(b"</row>")
            with target.open(name, "w") as part:
                part.writelines([before, *[b"<c/>" * 2**18] * (size_mib if end_of_row else 0), end_of_row, after])
    home.shell(f"ulimit -v 400000; exo batch {large} -m echo --preview 1").failed(12, "is too large", "as CSV")
