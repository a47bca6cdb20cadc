"""Tests for progress reporting while `exo replay` reads a log."""

import os
import pty
import select
import subprocess
import sys
import time

import pytest

from bench.synthetic_logs import generate_events, write_segments
from exo_cli.engine.log.segment import LogLimits
from exo_cli.engine.replay import replay
from exo_cli.engine.replay.source import LogSource


@pytest.fixture(scope="module")
def log(tmp_path_factory):
    """A log with both compressed and uncompressed segments."""
    return write_segments(
        tmp_path_factory.mktemp("log") / "log", generate_events(13_000), LogLimits(segment_bytes=1 << 19)
    )


@pytest.mark.long
def test_read_progress_is_monotonic(log, monkeypatch):
    updates = []
    monkeypatch.setattr(
        LogSource, "on_progress", staticmethod(lambda lines, fraction: updates.append((lines, fraction)))
    )
    replay(str(log))
    assert len(list(log.glob("*.zst"))) > 1
    assert updates == sorted(updates)
    assert updates[0] == (0, 0.0)
    assert 0.8 < updates[-1][1] <= 1
    assert [lines for lines, _ in updates] == list(range(0, updates[-1][0] + 1, 4096))


@pytest.mark.parametrize("name", ["late-status.bin", "node-lost.bin.zst"])
def test_progress_fraction_is_unknown_for_compressed_stream(name, monkeypatch):
    updates = []
    monkeypatch.setattr(
        LogSource, "on_progress", staticmethod(lambda lines, fraction: updates.append((lines, fraction)))
    )
    replay(f"tests/data/recordings/{name}")
    assert updates == [(0, None if name.endswith(".zst") else 0.0)]


@pytest.mark.long
def test_progress_is_shown_only_on_a_terminal(program_path, log):
    without_delay = (
        "import runpy, exo_cli.commands.replay as replay; replay.PROGRESS_DELAY_SECONDS = 0; "
        f"runpy.run_path({str(program_path)!r}, run_name='__main__')"
    )
    args = [sys.executable, "-c", without_delay, "replay", str(log), "--check"]
    parent_fd, child_fd = pty.openpty()
    with subprocess.Popen(
        args, stdout=subprocess.DEVNULL, stderr=child_fd, env={**os.environ, "TERM": "xterm"}
    ) as process:
        output, deadline = "", time.monotonic() + 60
        while (process.poll() is None or select.select([parent_fd], [], [], 0)[0]) and time.monotonic() < deadline:
            if select.select([parent_fd], [], [], 0.1)[0]:
                output += os.read(parent_fd, 65536).decode()
    os.close(parent_fd)
    os.close(child_fd)
    assert "records read" in output
    assert output.endswith("\x1b[2K"), "the progress line must be erased"
    assert subprocess.run(args, capture_output=True, check=True).stderr == b""
