"""The sidecar index gives the same results as a full fold."""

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

N_EVENTS = 3000


def is_shutdown(event):
    return isinstance(event, RunnerStatusUpdated) and isinstance(event.runner_status, RunnerShutdown)


@pytest.fixture(scope="module")
def healthy_log(tmp_path_factory):
    return write_segments(
        tmp_path_factory.mktemp("logs") / "log", generate_events(N_EVENTS), LogLimits(segment_bytes=150_000)
    )


@pytest.fixture(scope="module")
def faulty_log(tmp_path_factory):
    """Every third runner never shuts down."""
    counter = count()
    events = [event for event in generate_events(N_EVENTS) if not is_shutdown(event) or next(counter) % 3]
    return write_segments(tmp_path_factory.mktemp("logs") / "log", events, LogLimits(segment_bytes=150_000))


@pytest.fixture(autouse=True)
def _index_short_logs(monkeypatch):
    monkeypatch.setattr(index, "MIN_INDEXED_BYTES", 0)
    monkeypatch.setattr(index, "QUIET_SECONDS", 0)
    monkeypatch.setattr(index, "CHECKPOINT_INTERVAL", 512)


def replay_or_error(path, cache, at=None, **options):
    try:
        return replay(str(path), at=at, query=ReplayQuery(**options), cache=cache)
    except ExoError as error:
        return type(error), str(error), error.hints


def get_entity_ids(path):
    state = replay(str(path))["item"]["state"]
    return [*state["runners"], *state["instances"], *state["nodes"], *state["past_instances"]]


def test_index_is_as_private_as_a_log(tmp_path):
    log = write_segments(tmp_path / "log", list(generate_events(20)), LogLimits())
    replay_or_error(log, tmp_path / "cache", 3)
    assert [file.stat().st_mode & 0o777 for file in (tmp_path / "cache").iterdir()] == [0o600]


@pytest.mark.long
def test_indexed_queries_match_full_fold(healthy_log, tmp_path):
    cache, rng = tmp_path / "cache", random.Random(1)
    for at in (0, 1, 511, 512, 513, N_EVENTS - 1, N_EVENTS, 1 << 70, -1, -N_EVENTS, *rng.sample(range(N_EVENTS), 5)):
        assert replay_or_error(healthy_log, cache, at) == replay_or_error(healthy_log, None, at), at
    for at in ("2025-01-01T00:00:00Z", "2026-01-01T00:03:20.1Z", "2026-01-01T00:03:20.2Z", "2030-01-01"):
        assert replay_or_error(healthy_log, cache, at) == replay_or_error(healthy_log, None, at), at
    for name in [
        *rng.sample(get_entity_ids(healthy_log), 8),
        "tiny",
        "t-",
        "i-",
        "n-0",
        "t-000000000900",
        "nothing",
        "",
    ]:
        assert replay_or_error(healthy_log, cache, explain=name) == replay_or_error(healthy_log, None, explain=name), (
            name
        )
        assert replay_or_error(healthy_log, cache, why=name) == replay_or_error(healthy_log, None, why=name), name
    bounded = {"explain": "n-0", "first": 100, "last": -100}
    assert replay_or_error(healthy_log, cache, **bounded) == replay_or_error(healthy_log, None, **bounded)
    assert [path.suffix for path in cache.iterdir()] == [".sqlite"]


@pytest.mark.long
def test_indexed_explain_includes_findings(faulty_log, tmp_path):
    findings = replay(str(faulty_log), check=True)["item"]["findings"]
    assert findings
    for finding in findings[:5]:
        result = replay_or_error(faulty_log, tmp_path, explain=finding["id"])
        assert result == replay_or_error(faulty_log, None, explain=finding["id"])
        assert result["item"]["history"]["findings"] == [finding]


@pytest.mark.long
def test_index_handles_log_ending_on_checkpoint(tmp_path):
    """A footer with a wrong hash follows the last checkpoint. Queries that stop before it must not report it."""
    path, cache = (
        write_segments(tmp_path / "log", generate_events(1025), LogLimits(segment_bytes=100_000)),
        tmp_path / "cache",
    )
    newest = max(path.iterdir())
    *lines, last = newest.read_bytes().splitlines(keepends=True)
    newest.write_bytes(b"".join([*lines, encode_footer(decode_line(last).model_copy(update={"state_hash": "0"}))]))
    assert replay_or_error(path, cache, -1) == replay_or_error(path, None, -1)
    assert replay_or_error(path, cache, why="i-") == replay_or_error(path, None, why="i-")
    assert replay_or_error(path, cache, why="i-")["exit_code"] == 13
    assert len(list(cache.iterdir())) == 1


@pytest.mark.long
def test_equivalent_paths_share_one_index(healthy_log, tmp_path, monkeypatch):
    monkeypatch.chdir(healthy_log.parent)
    (tmp_path / "link").symlink_to(healthy_log)
    cache, inodes = tmp_path / "cache", set()
    for path in (healthy_log, healthy_log.name, f"./{healthy_log.name}", tmp_path / "link"):
        assert replay_or_error(path, cache, 2000) == replay_or_error(path, None, 2000)
        inodes |= {file.stat().st_ino for file in cache.iterdir()}
    assert len(inodes) == 1


@pytest.mark.long
@pytest.mark.skipif(sys.platform == "darwin", reason="macOS requires UTF-8 file names")
def test_log_with_non_utf8_path_is_indexed(healthy_log, tmp_path):
    log, cache = shutil.copytree(healthy_log, tmp_path / os.fsdecode(b"l\xff")), tmp_path / "cache"
    assert (
        replay_or_error(log, cache, 2000)
        == replay_or_error(log, cache, 2000)
        == replay_or_error(healthy_log, None, 2000)
    )
    assert len(list(cache.iterdir())) == 1


@pytest.mark.long
def test_log_with_gap_is_not_indexed(healthy_log, tmp_path):
    path, cache = tmp_path / "events.log", tmp_path / "cache"
    lines = max(healthy_log.iterdir()).read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join(lines[:9] + lines[10:]))
    assert replay_or_error(path, cache, why="i-") == replay_or_error(path, None, why="i-")
    assert list(cache.iterdir()) == []


@pytest.mark.long
def test_index_is_rebuilt_when_log_changes(healthy_log, tmp_path):
    copy, cache = tmp_path / "log", tmp_path / "cache"
    shutil.copytree(healthy_log, copy)
    before = replay_or_error(copy, cache, -1)
    newest = max(copy.iterdir())
    lines = newest.read_bytes().splitlines(keepends=True)
    newest.write_bytes(b"".join(lines[:-20]))
    assert replay_or_error(copy, cache, -1) == replay_or_error(copy, None, -1) != before
    os.utime(newest, (1, 1))
    [sidecar] = cache.iterdir()
    inode = sidecar.stat().st_ino
    replay_or_error(copy, cache, -1)
    assert [file.stat().st_ino for file in cache.iterdir()] != [inode]


@pytest.mark.long
def test_corrupt_index_is_rebuilt(healthy_log, tmp_path):
    cache = tmp_path / "cache"
    first = replay_or_error(healthy_log, cache, 2000)
    [sidecar] = cache.iterdir()
    for junk in (b"", b"junk" * 1000, sidecar.read_bytes()[:5000]):
        sidecar.write_bytes(junk)
        assert replay_or_error(healthy_log, cache, 2000) == first
    sidecar.unlink()
    assert replay_or_error(healthy_log, cache, 2000) == first


@pytest.mark.long
def test_corrupt_checkpoint_falls_back_to_log_and_rebuilds_index(healthy_log, tmp_path):
    cache = tmp_path / "cache"
    first = replay_or_error(healthy_log, cache, 2000)
    [sidecar] = cache.iterdir()
    with closing(sqlite3.connect(sidecar)) as connection:
        [(state,)] = connection.execute(
            "SELECT state FROM checkpoint WHERE record <= 2000 ORDER BY record DESC LIMIT 1"
        )
        connection.execute("UPDATE checkpoint SET state = ?", (state[:-9] + bytes([state[-9] ^ 4]) + state[-8:],))
        connection.commit()
    assert replay_or_error(healthy_log, cache, 2000) == first
    assert not sidecar.exists()
    assert replay_or_error(healthy_log, cache, 2000) == first
    assert sidecar.exists()


@pytest.mark.long
def test_partly_corrupt_log_is_not_indexed(healthy_log, tmp_path):
    broken, cache = shutil.copytree(healthy_log, tmp_path / "log"), tmp_path / "cache"
    last = max(broken.iterdir())
    last.write_bytes(last.read_bytes().replace(b'{"index":2990,', b'{"index":29x0,'))
    assert replay_or_error(broken, cache, 100) == replay_or_error(broken, None, 100)
    assert list(cache.iterdir()) == []


def test_unwritable_cache_falls_back_to_full_fold(healthy_log, tmp_path):
    cache = tmp_path / "file"
    cache.write_text("not a directory")
    assert replay_or_error(healthy_log, cache, 17) == replay_or_error(healthy_log, None, 17)


def test_recently_written_log_is_not_indexed(healthy_log, tmp_path, monkeypatch):
    monkeypatch.setattr(index, "QUIET_SECONDS", 1e9)
    assert replay_or_error(healthy_log, tmp_path / "cache", 17) == replay_or_error(healthy_log, None, 17)
    assert not (tmp_path / "cache").exists()
