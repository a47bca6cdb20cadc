"""Local times and durations in `--at`, `--from` and `--to`. Records are 0.2 s apart, from midnight UTC."""

import json
import time
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from bench.synthetic_logs import START_TIME, encode_segment_header, write_segments
from exo_cli.cmdutil import log_position
from exo_cli.engine.core import events
from exo_cli.engine.core.protocol.log_format import encode_record
from exo_cli.engine.core.state import State
from exo_cli.engine.replay import replay
from tests.commands.replay.test_incidents import CRASH, FAILOVER, RECORDINGS, SERVING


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


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "first", "last"),
    [
        ("--from 5:30:01 --to 05:30:02", 5, 10),
        ("--from 1m --to 59s", 10, 15),
        ("--from 3 --at 05:30:01", 3, 5),
        ("--from -2 --to 05:31", len(FAILOVER) - 2, len(FAILOVER) - 1),
        ("--from 0001-01-01T00:00Z --to 9999-12-31T23:59:59Z", 0, len(FAILOVER) - 1),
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


YEARS = 2 * 365 * 86400
JUMPS = {"ahead": 50 * YEARS, "an hour ahead": 3600, "reset": -25 * YEARS}


def write_jumping_log(path, jump_seconds):
    """Records are 100 s apart, and the 8th and 9th have a wrong clock. A runner crashes in the 11th."""
    idle = events.TaskDeleted(task_id="t-none")
    lines = [encode_segment_header(State())]
    for index, event in enumerate([*SERVING, idle, idle, idle, CRASH]):
        at = START_TIME + timedelta(seconds=100 * index + (jump_seconds if index in {7, 8} else 0))
        lines.append(encode_record(events.Record(index=index, term=1, at=at, by=events.By(node="n-a"), event=event)))
    path.write_bytes(b"".join(lines))
    return str(path)


@pytest.mark.parametrize("jump", JUMPS)
@pytest.mark.parametrize("options", ["--to 1s", "--at 1s", "--from 2026-01-01T00:10:50Z --to 2026-01-01T00:20:00Z"])
def test_clock_jump_is_named_and_hides_no_incident(exo, tmp_path, jump, options):
    log = write_jumping_log(tmp_path / "log", JUMPS[jump])
    incidents = json.loads(exo("replay", log, "-o", "json", *options.split()).out)["item"]["incidents"]
    assert [item["kind"] for item in incidents] == ["clock_jumped", "runner_crashed"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("jump", "option", "seconds", "first", "last", "is_in_doubt"),
    [
        ("ahead", "--to", 450, 0, 4, False),
        ("ahead", "--to", 750, 0, 8, True),
        ("ahead", "--to", 950, 0, 9, False),
        ("ahead", "--from", 750, 7, 10, True),
        ("ahead", "--from", 950, 10, 10, False),
        ("an hour ahead", "--to", 750, 0, 8, True),
        ("an hour ahead", "--from", 950, 7, 10, True),
        ("reset", "--to", 450, 0, 4, False),
        ("reset", "--to", 750, 0, 8, False),
        ("reset", "--from", 750, 7, 10, True),
        ("reset", "--from", 950, 10, 10, False),
    ],
)
def test_range_has_every_record_that_may_lie_in_it(exo, tmp_path, jump, option, seconds, first, last, is_in_doubt):
    at = (START_TIME + timedelta(seconds=seconds)).isoformat()
    outcome = exo("replay", write_jumping_log(tmp_path / "log", JUMPS[jump]), "--events", "-o", "jsonl", option, at)
    assert [json.loads(line)["index"] for line in outcome.out.splitlines()] == list(range(first, last + 1))
    assert ("too many records" in outcome.err) == is_in_doubt


def test_jump_into_the_future_does_not_end_a_piped_log(tmp_path, monkeypatch):
    with Path(write_jumping_log(tmp_path / "log", JUMPS["ahead"])).open() as stream:
        monkeypatch.setattr("sys.stdin", stream)
        assert replay("-", at="2026-01-01T00:15:50Z")["revision"] == 9
