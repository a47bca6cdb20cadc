"""The sidecar of a long log: every answer that comes from it is the one that the whole fold gives."""

import os
import random
import shutil
import sqlite3
import sys
from contextlib import closing
from itertools import count

import pytest

from bench.synthetic_logs import generate_events, write_segments
from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.events import RunnerStatusUpdated
from exo_cli.engine.core.protocol.log_format import decode_line, encode_footer
from exo_cli.engine.core.runners import RunnerShutdown
from exo_cli.engine.log.segment import LogLimits
from exo_cli.engine.replay import index, replay
from exo_cli.engine.replay.query import ReplayQuery

EVENTS = 3000


def is_shutdown(event):
    return isinstance(event, RunnerStatusUpdated) and isinstance(event.runner_status, RunnerShutdown)


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    return write_segments(
        tmp_path_factory.mktemp("logs") / "log", generate_events(EVENTS), LogLimits(segment_bytes=150_000)
    )


@pytest.fixture(scope="module")
def faulty(tmp_path_factory):
    """Every third runner never shuts down."""
    number = count()
    events = [each for each in generate_events(EVENTS) if not is_shutdown(each) or next(number) % 3]
    return write_segments(tmp_path_factory.mktemp("logs") / "log", events, LogLimits(segment_bytes=150_000))


@pytest.fixture(autouse=True)
def _short_logs_too(monkeypatch):
    monkeypatch.setattr(index, "MIN_INDEXED_BYTES", 0)
    monkeypatch.setattr(index, "QUIET_SECONDS", 0)
    monkeypatch.setattr(index, "CHECKPOINT_INTERVAL", 512)


def answer(path, cache, at=None, **asked):
    try:
        return replay(str(path), at=at, query=ReplayQuery(**asked), cache=cache)
    except ExoError as error:
        return type(error), str(error), error.hints


def names_in(path):
    state = replay(str(path))["item"]["state"]
    return [*state["runners"], *state["instances"], *state["nodes"], *state["past_instances"]]


@pytest.mark.long
def test_every_answer_is_that_of_the_whole_fold(healthy, tmp_path):
    cache, dice = tmp_path / "cache", random.Random(1)
    for at in (0, 1, 511, 512, 513, EVENTS - 1, EVENTS, 1 << 70, -1, -EVENTS, *dice.sample(range(EVENTS), 5)):
        assert answer(healthy, cache, at) == answer(healthy, None, at), at
    for at in ("2025-01-01T00:00:00Z", "2026-01-01T00:03:20.1Z", "2026-01-01T00:03:20.2Z", "2030-01-01"):
        assert answer(healthy, cache, at) == answer(healthy, None, at), at
    for name in [*dice.sample(names_in(healthy), 8), "tiny", "t-", "i-", "n-0", "t-000000000900", "nothing", ""]:
        assert answer(healthy, cache, explain=name) == answer(healthy, None, explain=name), name
        assert answer(healthy, cache, why=name) == answer(healthy, None, why=name), name
    bounded = {"explain": "n-0", "first": 100, "last": -100}
    assert answer(healthy, cache, **bounded) == answer(healthy, None, **bounded)
    assert [path.suffix for path in cache.iterdir()] == [".sqlite"]


@pytest.mark.long
def test_what_is_wrong_is_told_from_it_too(faulty, tmp_path):
    found = replay(str(faulty), check=True)["item"]["findings"]
    assert found
    for each in found[:5]:
        told = answer(faulty, tmp_path, explain=each["id"])
        assert told == answer(faulty, None, explain=each["id"])
        assert told["item"]["story"]["findings"] == [each]


def test_a_log_that_ends_where_a_state_is_kept_anyhow(tmp_path):
    """At a multiple of STRIDE, with a closing behind it, whose hash is wrong: who stops before that is not told."""
    path, cache = (
        write_segments(tmp_path / "log", generate_events(1025), LogLimits(segment_bytes=100_000)),
        tmp_path / "cache",
    )
    newest = max(path.iterdir())
    *lines, last = newest.read_bytes().splitlines(keepends=True)
    newest.write_bytes(b"".join([*lines, encode_footer(decode_line(last).model_copy(update={"state_hash": "0"}))]))
    assert answer(path, cache, -1) == answer(path, None, -1)
    assert answer(path, cache, why="i-") == answer(path, None, why="i-")
    assert answer(path, cache, why="i-")["exit_code"] == 13
    assert len(list(cache.iterdir())) == 1


@pytest.mark.long
def test_however_a_log_is_called_it_has_one_sidecar(healthy, tmp_path, monkeypatch):
    monkeypatch.chdir(healthy.parent)
    (tmp_path / "link").symlink_to(healthy)
    cache, made = tmp_path / "cache", set()
    for called in (healthy, healthy.name, f"./{healthy.name}", tmp_path / "link"):
        assert answer(called, cache, 2000) == answer(called, None, 2000)
        made |= {each.stat().st_ino for each in cache.iterdir()}
    assert len(made) == 1


@pytest.mark.skipif(sys.platform == "darwin", reason="names of files are text there")
def test_a_log_whose_name_is_no_text_has_one(healthy, tmp_path):
    log, cache = shutil.copytree(healthy, tmp_path / os.fsdecode(b"l\xff")), tmp_path / "cache"
    assert answer(log, cache, 2000) == answer(log, cache, 2000) == answer(healthy, None, 2000)
    assert len(list(cache.iterdir())) == 1


def test_a_log_with_a_hole_has_none(healthy, tmp_path):
    path, cache = tmp_path / "events.log", tmp_path / "cache"
    lines = max(healthy.iterdir()).read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join(lines[:9] + lines[10:]))
    assert answer(path, cache, why="i-") == answer(path, None, why="i-")
    assert list(cache.iterdir()) == []


@pytest.mark.long
def test_it_is_made_anew_when_the_log_is_another(healthy, tmp_path):
    copy, cache = tmp_path / "log", tmp_path / "cache"
    shutil.copytree(healthy, copy)
    before = answer(copy, cache, -1)
    newest = max(copy.iterdir())
    lines = newest.read_bytes().splitlines(keepends=True)
    newest.write_bytes(b"".join(lines[:-20]))
    assert answer(copy, cache, -1) == answer(copy, None, -1) != before
    os.utime(newest, (1, 1))
    [sidecar] = cache.iterdir()
    made = sidecar.stat().st_ino
    answer(copy, cache, -1)
    assert [each.stat().st_ino for each in cache.iterdir()] != [made]


@pytest.mark.long
def test_a_sidecar_that_is_damaged_is_made_anew(healthy, tmp_path):
    cache = tmp_path / "cache"
    first = answer(healthy, cache, 2000)
    [sidecar] = cache.iterdir()
    for junk in (b"", b"junk" * 1000, sidecar.read_bytes()[:5000]):
        sidecar.write_bytes(junk)
        assert answer(healthy, cache, 2000) == first
    sidecar.unlink()
    assert answer(healthy, cache, 2000) == first


@pytest.mark.long
def test_one_that_is_damaged_in_the_middle_is_told_by_the_log_and_made_anew(healthy, tmp_path):
    cache = tmp_path / "cache"
    first = answer(healthy, cache, 2000)
    [sidecar] = cache.iterdir()
    with closing(sqlite3.connect(sidecar)) as base:
        [(state,)] = base.execute("SELECT state FROM checkpoint WHERE record <= 2000 ORDER BY record DESC LIMIT 1")
        base.execute("UPDATE checkpoint SET state = ?", (state[:-9] + bytes([state[-9] ^ 4]) + state[-8:],))
        base.commit()
    assert answer(healthy, cache, 2000) == first
    assert not sidecar.exists()
    assert answer(healthy, cache, 2000) == first
    assert sidecar.exists()


def test_a_log_of_which_only_a_part_can_be_read_has_none(healthy, tmp_path):
    broken, cache = shutil.copytree(healthy, tmp_path / "log"), tmp_path / "cache"
    last = max(broken.iterdir())
    last.write_bytes(last.read_bytes().replace(b'{"index":2990,', b'{"index":29x0,'))
    assert answer(broken, cache, 100) == answer(broken, None, 100)
    assert list(cache.iterdir()) == []


def test_a_cache_that_cannot_be_written_costs_only_time(healthy, tmp_path):
    cache = tmp_path / "file"
    cache.write_text("no folder")
    assert answer(healthy, cache, 17) == answer(healthy, None, 17)


def test_a_log_that_was_just_written_to_is_folded(healthy, tmp_path, monkeypatch):
    monkeypatch.setattr(index, "QUIET_SECONDS", 1e9)
    assert answer(healthy, tmp_path / "cache", 17) == answer(healthy, None, 17)
    assert not (tmp_path / "cache").exists()
