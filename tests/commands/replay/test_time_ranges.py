"""Local times and durations in `--at`, `--from` and `--to`. Records are 0.2 s apart, from midnight UTC."""

import json
import time
from datetime import datetime

import pytest

from bench.synthetic_logs import write_segments
from exo_cli.cmdutil import log_position
from tests.commands.replay.test_incidents import FAILOVER, RECORDINGS


@pytest.fixture
def log(exo, tmp_path, monkeypatch):
    """A log that began at 05:30:00 local time, 62 seconds ago."""
    path = str(write_segments(tmp_path / "log", FAILOVER))
    start = datetime.fromisoformat(json.loads(exo("replay", path, "--events", "-o", "jsonl").out.splitlines()[0])["at"])
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "IST-5:30")
        patch.setattr(log_position, "time", type("Clock", (), {"time": lambda: start.timestamp() + 62}))
        time.tzset()
        yield path
    time.tzset()


@pytest.mark.parametrize(
    ("options", "first", "last"),
    [
        ("--from 5:30:01 --to 05:30:02", 5, 10),
        ("--from 1m --to 59s", 10, 15),
        ("--from 3 --at 05:30:01", 3, 5),
        ("--from -2 --to 05:31", len(FAILOVER) - 2, len(FAILOVER) - 1),
        ("--from 23:00 --to 05:30", 0, 0),
        ("--from 05:30:03 --to 06:00", 15, len(FAILOVER) - 1),
    ],
)
def test_times_select_records(exo, log, options, first, last):
    rows = map(json.loads, exo("replay", log, "--events", "-o", "jsonl", *options.split()).out.splitlines())
    assert [row["index"] for row in rows if "what" in row] == list(range(first, last + 1))


@pytest.mark.parametrize(
    ("options", "code", "message"),
    [
        ("--from 25:00", 2, "--from: invalid index or timestamp: '25:00'"),
        ("--from 999999d", 2, "--from: invalid"),
        ("--from 1m --to 2m", 2, "--to is earlier than --from"),
        ("--to 1h", 3, "has no record up to"),
        ("--from 1s", 0, "the log has no record since"),
    ],
)
def test_empty_or_invalid_range_is_reported(exo, log, options, code, message):
    outcome = exo("replay", log, "--events", *options.split())
    assert (outcome.code, outcome.out) == (code, "")
    assert message in outcome.err


def test_upstream_log_has_no_times(exo):
    assert "no timestamps" in exo("replay", str(RECORDINGS / "clean.bin"), "--events", "--from", "10m").err
