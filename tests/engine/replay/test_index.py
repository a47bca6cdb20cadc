"""A replay that resumes from a checkpoint gives the same results as a full one, and reads less."""

import os
import shutil
import sqlite3
import sys
from contextlib import closing
from itertools import islice

import pytest

from bench.synthetic_logs import SyntheticCluster, generate_events, write_segments
from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.invariants.convergence import scan_violations
from exo_cli.engine.core.protocol.log_format import decode_line, encode_footer
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.state import load
from exo_cli.engine.log.segment import LogLimits
from exo_cli.engine.replay import index, replay
from exo_cli.engine.replay.query import ReplayQuery

N_EVENTS = 1200
LIMITS = LogLimits(segment_bytes=70_000)
MAX_RECORDS_PER_CHECKPOINT = 250


@pytest.fixture(scope="module")
def intact_log(tmp_path_factory):
    """A log with both compressed and uncompressed segments."""
    return write_segments(tmp_path_factory.mktemp("logs") / "log", generate_events(N_EVENTS), LIMITS)


@pytest.fixture
def cache(tmp_path, monkeypatch):
    monkeypatch.setattr(index, "CHECKPOINT_BYTES", 25_000)
    return tmp_path / "cache"


@pytest.fixture
def log(intact_log, tmp_path, cache):
    """A mutable copy of the log, which has been indexed."""
    path = shutil.copytree(intact_log, tmp_path / "log")
    replay(str(path), cache=cache)
    return path


@pytest.fixture
def lines_fed(monkeypatch):
    lines, feed = [], LogFold.feed
    monkeypatch.setattr(LogFold, "feed", lambda self, line, size=0: (lines.append(line), feed(self, line, size)))
    return lines


def replay_or_error(path, cache, at=None, **options):
    rows = []
    try:
        query = ReplayQuery(on_event=rows.append if options.pop("events", False) else None, **options)
        return replay(str(path), at=at, query=query, cache=cache), rows
    except ExoError as error:
        return type(error), str(error), error.hints


QUERIES = [
    {},
    {"why": "tiny"},
    {"why": "nothing"},
    {"at": 0},
    {"at": 700},
    {"at": -1},
    {"at": 1 << 70},
    {"at": "2026-01-01T00:03:20.1Z"},
    {"at": "2030-01-01"},
    {"first": -50},
    {"first": 900, "last": 950, "events": True},
    {"first": 1100, "stats": True},
]


@pytest.mark.long
@pytest.mark.parametrize("query", QUERIES, ids=str)
def test_query_resumes_from_a_checkpoint(log, cache, lines_fed, query):
    result = replay_or_error(log, cache, **query)
    assert len(lines_fed) < MAX_RECORDS_PER_CHECKPOINT
    assert result == replay_or_error(log, None, **query)


@pytest.mark.long
@pytest.mark.parametrize("query", [{"why": "t-000000000100"}, {"explain": "n-0"}, {"at": "2025-01-01"}], ids=str)
def test_query_that_needs_the_start_gets_it(log, cache, query):
    assert replay_or_error(log, cache, **query) == replay_or_error(log, None, **query)


@pytest.mark.long
def test_index_outlives_appends_rotation_and_compression(log, cache, lines_fed):
    compressed = list(log.glob("*.zst"))
    shutil.rmtree(log)
    write_segments(log, islice(SyntheticCluster(0).events(), N_EVENTS + 600), LIMITS)
    assert len(list(log.glob("*.zst"))) > len(compressed)
    result = replay_or_error(log, cache, why="tiny")
    assert 600 <= len(lines_fed) < 600 + MAX_RECORDS_PER_CHECKPOINT
    assert result == replay_or_error(log, None, why="tiny")


def list_uncompressed(log):
    return sorted(log.glob("*.log"))


def add_torn_tail(log):
    with list_uncompressed(log)[-1].open("ab") as file:
        file.write(b'{"index":5')


def truncate_middle_segment(log):
    list_uncompressed(log)[0].write_bytes(list_uncompressed(log)[0].read_bytes()[:-5])


def corrupt_footer_hash(log):
    *lines, last = list_uncompressed(log)[0].read_bytes().splitlines(keepends=True)
    wrong = encode_footer(decode_line(last).model_copy(update={"state_hash": "0" * 64}))
    list_uncompressed(log)[0].write_bytes(b"".join(lines) + wrong)


def remove_segment(log):
    sorted(log.iterdir())[1].unlink()


def prune_oldest_segment(log):
    min(log.iterdir()).unlink()


def flip_bit(log):
    raw = bytearray(min(log.iterdir()).read_bytes())
    raw[len(raw) // 2] ^= 1
    min(log.iterdir()).write_bytes(raw)


def restore_other_history(log):
    shutil.rmtree(log)
    write_segments(log, generate_events(N_EVENTS, seed=1), LIMITS)


@pytest.mark.long
@pytest.mark.parametrize(
    "change",
    [
        add_torn_tail,
        truncate_middle_segment,
        corrupt_footer_hash,
        remove_segment,
        prune_oldest_segment,
        flip_bit,
        restore_other_history,
    ],
)
def test_index_hides_no_change_of_the_log(log, cache, change):
    before = replay_or_error(log, cache)
    change(log)
    assert replay_or_error(log, cache) == replay_or_error(log, cache) == replay_or_error(log, None) != before


@pytest.mark.long
def test_other_source_of_the_same_version_reads_the_whole_log(log, cache, lines_fed, tmp_path, monkeypatch):
    core = shutil.copytree(index._CORE_DIRECTORY, tmp_path / "core", ignore=shutil.ignore_patterns("__pycache__"))
    monkeypatch.setattr(index, "_CORE_DIRECTORY", core)
    replay(str(log), cache=cache)
    assert len(lines_fed) < MAX_RECORDS_PER_CHECKPOINT
    (core / "reducer.py").write_text("")
    replay(str(log), cache=cache)
    assert len(lines_fed) > N_EVENTS


@pytest.mark.long
def test_runner_that_is_still_shutting_down_costs_no_full_read(tmp_path, cache, lines_fed):
    log = str(write_segments(tmp_path / "log", generate_events(1450), LIMITS))
    full = replay(log, cache=cache)
    assert scan_violations(load(full["item"]["state"]))
    lines_fed.clear()
    assert replay(log, cache=cache) == full
    assert len(lines_fed) < 2 * MAX_RECORDS_PER_CHECKPOINT


def test_index_is_as_private_as_a_log(log, cache):
    assert [file.stat().st_mode & 0o777 for file in cache.iterdir()] == [0o600]


def test_small_log_has_no_index(intact_log, tmp_path):
    replay(str(intact_log), cache=tmp_path / "cache")
    assert not (tmp_path / "cache").exists()


@pytest.mark.long
def test_equivalent_paths_share_one_index(log, cache, tmp_path, monkeypatch):
    monkeypatch.chdir(log.parent)
    (tmp_path / "link").symlink_to(log)
    for path in (log.name, tmp_path / "link"):
        assert replay_or_error(path, cache, 1000) == replay_or_error(path, None, 1000)
    assert len(list(cache.iterdir())) == 1


@pytest.mark.long
@pytest.mark.skipif(sys.platform == "darwin", reason="macOS requires UTF-8 file names")
def test_log_with_non_utf8_path_is_indexed(intact_log, cache, tmp_path):
    log = shutil.copytree(intact_log, tmp_path / os.fsdecode(b"l\xff"))
    assert replay_or_error(log, cache) == replay_or_error(log, cache) == replay_or_error(intact_log, None)
    assert len(list(cache.iterdir())) == 1


def corrupt_checkpoints(sidecar):
    with closing(sqlite3.connect(sidecar)) as connection, connection:
        connection.execute("UPDATE checkpoint SET fold = substr(fold, 1, 100)")


@pytest.mark.long
@pytest.mark.parametrize(
    "damage",
    [corrupt_checkpoints, lambda path: path.write_bytes(b""), lambda path: path.write_bytes(b"junk" * 1000)],
    ids=["checkpoints", "empty", "junk"],
)
def test_corrupt_index_is_rebuilt(log, cache, lines_fed, damage):
    first = replay_or_error(log, cache)
    damage(next(cache.iterdir()))
    assert replay_or_error(log, cache) == first
    lines_fed.clear()
    assert replay_or_error(log, cache) == first
    assert len(lines_fed) < MAX_RECORDS_PER_CHECKPOINT


@pytest.mark.long
def test_unwritable_cache_falls_back_to_full_fold(intact_log, cache):
    cache.write_text("not a directory")
    assert replay_or_error(intact_log, cache) == replay_or_error(intact_log, None)
