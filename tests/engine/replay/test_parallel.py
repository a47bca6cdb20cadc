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
def intact_log(tmp_path_factory):
    """Return a log with both compressed and uncompressed segments."""
    return write_segments(
        tmp_path_factory.mktemp("log") / "log", generate_events(5000), LogLimits(segment_bytes=1 << 17)
    )


@pytest.fixture
def log(intact_log, tmp_path, monkeypatch):
    """Return a mutable copy of the log, with the size threshold for parallel folds disabled."""
    monkeypatch.setattr(parallel, "MIN_PARALLEL_BYTES", 0)
    monkeypatch.setattr(parallel, "usable_cpu_count", lambda: 3)
    return shutil.copytree(intact_log, tmp_path / "log")


def list_uncompressed(log):
    return sorted(log.glob("*.log"))


def leave_intact(log):
    pass


def add_torn_tail(log):
    with list_uncompressed(log)[-1].open("ab") as file:
        file.write(b'{"index":5')


def add_empty_segment(log):
    header = decode_line(list_uncompressed(log)[-1].read_bytes().splitlines()[0])
    state = replay(str(log))["item"]
    base = {"base_index": 4999, "state": state["state"], "state_hash": state["state_hash"]}
    (log / f"{5000:020}.log").write_bytes(encode_header(header.model_copy(update=base)))


def truncate_middle_segment(log):
    list_uncompressed(log)[0].write_bytes(list_uncompressed(log)[0].read_bytes()[:-5])


def corrupt_footer_hash(log):
    *lines, last = list_uncompressed(log)[0].read_bytes().splitlines(keepends=True)
    wrong = encode_footer(decode_line(last).model_copy(update={"state_hash": "0" * 64}))
    list_uncompressed(log)[0].write_bytes(b"".join(lines) + wrong)


def remove_segment(log):
    sorted(log.iterdir())[3].unlink()


def flip_bit(log):
    raw = bytearray(list_uncompressed(log)[0].read_bytes())
    raw[len(raw) // 2] ^= 1
    list_uncompressed(log)[0].write_bytes(raw)


PARALLEL_CASES = [leave_intact, add_torn_tail, add_empty_segment]
FALLBACK_CASES = [truncate_middle_segment, corrupt_footer_hash, remove_segment, flip_bit]


def replay_or_error(log):
    try:
        return replay(str(log))
    except ExoError as error:
        return error.message


@pytest.mark.long
@pytest.mark.parametrize("change", [*PARALLEL_CASES, *FALLBACK_CASES])
def test_parallel_fold_matches_sequential_fold(log, monkeypatch, change):
    change(log)
    folds = []

    def fold_and_record(source):
        folds.append(parallel.fold_in_parallel(source))
        return folds[-1]

    monkeypatch.setattr(engine_replay, "fold_in_parallel", fold_and_record)
    parallel_result = replay_or_error(log)
    assert [fold is not None for fold in folds] == [change in PARALLEL_CASES]
    monkeypatch.setattr(engine_replay, "fold_in_parallel", lambda _source: None)
    assert parallel_result == replay_or_error(log)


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


def test_short_log_is_not_folded_in_parallel(intact_log):
    with LogSource(str(intact_log)) as source:
        assert parallel.fold_in_parallel(source) is None
