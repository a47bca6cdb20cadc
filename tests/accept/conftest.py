"""Acceptance test fixtures and the summary table of measurements.

Homes fork their processes. A test that measures start-up or memory, or limits memory, passes `forks=False`.
"""

import platform
from pathlib import Path

import psutil
import pytest

from tests.e2e.conftest import cache, forks, new_home, script
from tests.models.model_cache import ModelCache

__all__ = ["cache", "forks", "new_home", "script"]

_ROWS: list[tuple[str, str, str]] = []


@pytest.fixture(scope="session")
def model_cache():
    return ModelCache()


@pytest.fixture
def record_metric():
    """Return a function that adds a label, measured value and target to the summary table."""

    def record(label: str, value: str, target: str = "") -> None:
        _ROWS.append((label, value, target))

    return record


@pytest.fixture
def assert_thresholds(record_metric):
    """Return a function that records benchmark results and fails if any misses its threshold."""

    def check(rows):
        for row in rows:
            threshold = "" if row.bar is None else f"{'>=' if row.at_least else '<='} {row.bar:g}"
            record_metric(row.what, f"{row.value:,.2f} {row.unit}", threshold)
        assert [row.what for row in rows if row.verdict == "MISSED"] == []

    return check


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
