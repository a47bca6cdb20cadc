"""Acceptance test fixtures and the summary table of measurements."""

import platform
from pathlib import Path

import psutil
import pytest

from tests.e2e.conftest import cache, new_home, script

__all__ = ["cache", "new_home", "script"]

_ROWS: list[tuple[str, str, str]] = []


@pytest.fixture
def figure():
    """Return a function that adds a label, measured value and target to the summary table."""

    def note(what: str, value: str, promised: str = "") -> None:
        _ROWS.append((what, value, promised))

    return note


@pytest.fixture
def hold(figure):
    """Return a function that records benchmark results and fails if any misses its threshold."""

    def judge(rows):
        for row in rows:
            threshold = "" if row.bar is None else f"{'>=' if row.at_least else '<='} {row.bar:g}"
            figure(row.what, f"{row.value:,.2f} {row.unit}", threshold)
        assert [row.what for row in rows if row.verdict == "MISSED"] == []

    return judge


def pytest_terminal_summary(terminalreporter):
    if not _ROWS:
        return
    memory = psutil.virtual_memory().total >> 30
    terminalreporter.section(f"measurements on {platform.node()}: {psutil.cpu_count()} cores, {memory} GiB")
    rows = [("metric", "measured", "target"), *_ROWS]
    widths = [max(len(row[column]) for row in rows) for column in range(3)]
    for row in rows:
        line = "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        terminalreporter.write_line(line.rstrip())


def pytest_collection_modifyitems(items):
    for item in items:
        if Path(__file__).parent in item.path.parents:
            item.add_marker(pytest.mark.accept)
