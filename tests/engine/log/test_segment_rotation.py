"""Segment rotation, compression and pruning, including crash recovery."""

import errno
import shutil
from pathlib import Path

import pytest
import zstandard

from exo_cli.engine.core.events import InstanceCreated, InstanceDeleted, NodeJoined, RunnerStatusUpdated
from exo_cli.engine.core.protocol.log_format import SegmentFooter, SegmentHeader
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.state import State
from exo_cli.engine.log import segment
from exo_cli.engine.log.disk import DiskLog
from exo_cli.engine.log.reader import list_segments
from exo_cli.engine.log.segment import LogLimits
from exo_cli.engine.replay import replay
from tests.support.builders import make_instance, make_node_facts, make_record, make_status
from tests.support.tiers import sample_first

LIMITS = LogLimits(segment_bytes=4000, total_bytes=1 << 20)


def make_header(state):
    return SegmentHeader(
        version="1",
        cluster_id="c",
        node_id="a",
        base_index=state.index,
        base_term=state.term,
        state_hash=state.hash(),
        state=state.dump(),
    )


def generate_events():
    yield NodeJoined(node_id="a", facts=make_node_facts("a"), incarnation=1)
    for number in range(40):
        name = f"i{number}"
        yield InstanceCreated(instance=make_instance(name))
        for status in ("Idle", "Ready", "Shutdown"):
            yield RunnerStatusUpdated(runner_id=f"{name}-0", runner_status=make_status(status), attempt=1)
        yield InstanceDeleted(instance_id=name)


def write_log(folder, limits=LIMITS):
    """Write a log of several segments and return the state hash after each record."""
    state = State()
    log = DiskLog.open_or_create(folder, lambda: make_header(State()), sync=False, limits=limits)
    hashes = []
    for index, event in enumerate(generate_events()):
        record = make_record(event, index, seconds=index)
        log.append([record])
        apply(state, record)
        hashes.append(state.hash())
        if log.is_full:
            log.rotate(make_header(state))
    log.close(SegmentFooter(index=state.index, term=state.term, state_hash=state.hash()))
    assert log.warnings == []
    return hashes


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "log"


@pytest.mark.long
def test_closed_segments_are_compressed_except_newest(folder):
    hashes = write_log(folder)
    names = [path.name for path in list_segments(folder)]
    assert len(names) > 5
    assert [name.endswith(".zst") for name in names] == [True] * (len(names) - 2) + [False] * 2
    result = replay(str(folder), check=True, strict=True)
    assert (result["revision"], result["exit_code"]) == (len(hashes) - 1, 0)
    assert (result["item"]["first_index"], result["item"]["findings"]) == (0, [])
    assert result["item"]["state_hash"] == hashes[-1]


@pytest.mark.long
def test_any_suffix_of_the_segments_replays_alone(folder):
    hashes = write_log(folder)
    while len(paths := list_segments(folder)) > 1:
        paths[0].unlink()
        result = replay(str(folder), check=True)
        assert (result["item"]["state_hash"], result["exit_code"]) == (hashes[-1], 0)
        index = min(int(list_segments(folder)[0].name[:20]) + 3, len(hashes) - 1)
        assert replay(str(folder), at=index)["item"]["state_hash"] == hashes[index]


@pytest.mark.long
def test_single_compressed_segment_replays_alone(folder):
    hashes = write_log(folder)
    first, second = list_segments(folder)[:2]
    last = int(second.name[:20]) - 1
    assert replay(str(first), strict=True)["item"]["state_hash"] == hashes[last]


@pytest.mark.long
def test_oldest_segments_are_pruned_at_size_limit(folder):
    hashes = write_log(folder, LogLimits(segment_bytes=4000, total_bytes=12_000))
    assert sum(path.stat().st_size for path in list_segments(folder)) < 12_000 + 4500
    assert int(list_segments(folder)[0].name[:20]) > 0
    assert replay(str(folder), check=True)["item"]["state_hash"] == hashes[-1]


@pytest.mark.long
def test_log_with_compressed_segments_reopens_and_restarts(folder):
    hashes = write_log(folder)
    entries = []
    log = DiskLog.open_or_create(
        folder, lambda: pytest.fail("the log already exists"), visit=entries.append, limits=LIMITS
    )
    assert (log.last_index, log.first_index) == (len(hashes) - 1, int(list_segments(folder)[-2].name[:20]))
    state = State()
    log.restart(make_header(state))
    log.close()
    [abandoned] = (folder / "abandoned").iterdir()
    assert len(list_segments(abandoned)) > 5
    assert len(list_segments(folder)) == 1


@pytest.mark.parametrize("leftover", sample_first(["temp-file", "both"]))
def test_interrupted_compression_is_cleaned_up_on_open(folder, leftover):
    hashes = write_log(folder)
    compressed = list_segments(folder)[2]
    plain = compressed.with_suffix("")
    if leftover == "temp-file":
        (folder / f"{compressed.name}.tmp").write_bytes(compressed.read_bytes()[:100])
    else:
        with compressed.open("rb") as file, plain.open("wb") as output:
            zstandard.ZstdDecompressor().copy_stream(file, output)
    before = replay(str(folder))["item"]["state_hash"]
    assert before == hashes[-1]
    DiskLog.open_or_create(folder, lambda: pytest.fail("the log already exists"), limits=LIMITS).close()
    assert not list(folder.glob("*.tmp"))
    assert plain.exists() != compressed.exists()
    assert replay(str(folder))["item"]["state_hash"] == hashes[-1]


def test_failed_rotation_leaves_log_writable(folder, monkeypatch):
    state = State()
    log = DiskLog.open_or_create(folder, lambda: make_header(state), limits=LIMITS)
    record = make_record(next(generate_events()), 0)
    log.append([record])
    apply(state, record)

    def raise_disk_full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr("exo_cli.engine.log.disk.write_durably", raise_disk_full)
        with pytest.raises(OSError, match="No space"):
            log.rotate(make_header(state))
    log.append([make_record(NodeJoined(node_id="b", facts=make_node_facts("b"), incarnation=1), 1)])
    log.close()
    assert replay(str(folder))["revision"] == 1


@pytest.mark.long
def test_compression_failure_yields_warning(folder, monkeypatch):
    write_log(folder)
    shutil.copy(list_segments(folder)[-1], folder / f"{10**6:020}.log")

    def raise_io_error(_path: Path):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(segment, "compress_segment", raise_io_error)
    assert list(segment.compact_segments(folder, LIMITS)) == [
        f"cannot compress or prune segments in {folder}: Input/output error"
    ]
