"""A parallel fold gives the same result as a sequential fold, including on corrupt logs."""

import os
import shutil

import pytest

from bench.synthetic_logs import generate_events, write_segments
from exo_cli.engine import replay as engine_replay
from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.protocol.log_format import decode_line, encode_footer, encode_header
from exo_cli.engine.log.segment import LogLimits
from exo_cli.engine.replay import parallel, replay
from exo_cli.engine.replay.source import LogSource


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    """Return a log with both compressed and uncompressed segments."""
    return write_segments(
        tmp_path_factory.mktemp("log") / "log", generate_events(5000), LogLimits(segment_bytes=1 << 17)
    )


@pytest.fixture
def log(whole, tmp_path, monkeypatch):
    """Return a mutable copy of the log, with the size threshold for parallel folds disabled."""
    monkeypatch.setattr(parallel, "MIN_PARALLEL_BYTES", 0)
    monkeypatch.setattr(parallel, "usable_cpu_count", lambda: 3)
    return shutil.copytree(whole, tmp_path / "log")


def plain(log):
    return sorted(log.glob("*.log"))


def nothing(log):
    pass


def a_torn_end(log):
    with plain(log)[-1].open("ab") as file:
        file.write(b'{"index":5')


def an_empty_segment_at_the_end(log):
    header = decode_line(plain(log)[-1].read_bytes().splitlines()[0])
    state = replay(str(log))["item"]
    base = {"base_index": 4999, "state": state["state"], "state_hash": state["state_hash"]}
    (log / f"{5000:020}.log").write_bytes(encode_header(header.model_copy(update=base)))


def a_torn_middle(log):
    plain(log)[0].write_bytes(plain(log)[0].read_bytes()[:-5])


def a_wrong_closing(log):
    *lines, last = plain(log)[0].read_bytes().splitlines(keepends=True)
    wrong = encode_footer(decode_line(last).model_copy(update={"state_hash": "0" * 64}))
    plain(log)[0].write_bytes(b"".join(lines) + wrong)


def a_missing_segment(log):
    sorted(log.iterdir())[3].unlink()


def damage(log):
    raw = bytearray(plain(log)[0].read_bytes())
    raw[len(raw) // 2] ^= 1
    plain(log)[0].write_bytes(raw)


FITTING = [nothing, a_torn_end, an_empty_segment_at_the_end]
OTHERS = [a_torn_middle, a_wrong_closing, a_missing_segment, damage]


def told(log):
    try:
        return replay(str(log))
    except ExoError as error:
        return error.message


@pytest.mark.long
@pytest.mark.parametrize("change", [*FITTING, *OTHERS])
def test_parallel_fold_matches_sequential_fold(log, monkeypatch, change):
    change(log)
    with LogSource(str(log)) as source:
        assert (parallel.fold_in_parallel(source) is not None) == (change in FITTING)
    parallel_result = told(log)
    monkeypatch.setattr(engine_replay, "fold_in_parallel", lambda _source: None)
    assert parallel_result == told(log)


def test_spawn_failure_falls_back_to_sequential_fold(log, monkeypatch):
    monkeypatch.setattr(parallel.sys, "executable", "/nonexistent")
    with LogSource(str(log)) as source:
        assert parallel.fold_in_parallel(source) is None


def test_worker_progress_is_relayed(monkeypatch):
    updates = []
    monkeypatch.setattr(
        LogSource, "on_progress", staticmethod(lambda lines, fraction: updates.append((lines, fraction)))
    )
    read_fd, write_fd = os.pipe()
    os.write(write_fd, b"...")
    os.close(write_fd)
    parallel._relay_progress(read_fd)
    os.close(read_fd)
    assert updates == [(3 * 4096, None)]


def test_short_log_is_not_folded_in_parallel(whole):
    with LogSource(str(whole)) as source:
        assert parallel.fold_in_parallel(source) is None
