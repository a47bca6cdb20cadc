"""Replacing a divergent log suffix while keeping the shared history."""

import os
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.messages import LogRepair, Snapshot
from exo_cli.engine.log import repair
from exo_cli.engine.log.disk import DiskLog
from exo_cli.engine.log.reader import ScannedLine, scan_log
from tests.engine.log.test_disk import make_header, make_record
from tests.support.memory_log import MemoryLog

MASTER_TERMS = [1, 1, 2, 2, 2, 5, 5]
HEADER = make_header(6, 5).model_copy(update={"adopted_from": {"index": 0, "term": 0}})


def fill(log, terms, rotate_after=()):
    for term in terms:
        log.append([make_record(log.last_index + 1).model_copy(update={"term": term})])
        if log.last_index in rotate_after:
            log.rotate(make_header(log.last_index, term))
    return log


def request_repair(follower, master=None):
    master = master or fill(MemoryLog(make_header()), MASTER_TERMS)
    snapshot = Snapshot(index=6, term=5, state={}, state_hash="")
    return repair.attach_repair(master, repair.build_snapshot_request(follower), snapshot).repair


def run_repair(follower, master=None):
    plan = request_repair(follower, master)
    follower.repair(plan.index, repair.verify_repair(follower, plan, HEADER), HEADER)


def stored_terms(directory):
    lines = [entry.line for entry in scan_log(directory) if isinstance(entry, ScannedLine)]
    return [line.term for line in lines if isinstance(line, Record)]


@pytest.fixture
def open_log():
    with ExitStack() as stack:

        def open_directory(directory):
            log = DiskLog.open_or_create(directory, make_header, sync=False)
            stack.callback(log.close)
            return log

        yield open_directory


@pytest.mark.parametrize("on_disk", [True, False])
@pytest.mark.parametrize("rotate_after", [(), (1,), (3,)])
@pytest.mark.parametrize(
    ("terms", "common_index"),
    [([1, 1, 2, 3, 3], 2), ([1, 1, 1, 1], 1), ([1, 1, *[2] * 9], 4), ([1, 3, 4, 4], 0), (MASTER_TERMS, 6)],
)
def test_follower_ends_with_the_masters_history(tmp_path, open_log, on_disk, rotate_after, terms, common_index):
    log = fill(open_log(tmp_path) if on_disk else MemoryLog(make_header()), terms, rotate_after)
    assert request_repair(log).index == common_index
    run_repair(log)
    fill(log, [6])
    assert [record.term for record in log.read(0)] == [*MASTER_TERMS, 6]
    assert [log.term_at(index) for index in (-2, -1, 2, 7, 8)] == [None, 0, 2, 6, None]


def test_only_changed_segments_are_abandoned(tmp_path, open_log):
    run_repair(fill(open_log(tmp_path), [1, 1, 2, 3, 3], rotate_after=[1]))
    [abandoned] = (tmp_path / "abandoned").iterdir()
    assert (stored_terms(tmp_path), stored_terms(abandoned)) == (MASTER_TERMS, [2, 3, 3])


@pytest.mark.parametrize("cause", ["too large", "not retained"])
def test_prefix_survives_when_the_master_cannot_fill_the_gap(tmp_path, open_log, monkeypatch, cause):
    if cause == "too large":
        monkeypatch.setattr(repair, "MAX_REPAIR_BYTES", 1)
    log = fill(open_log(tmp_path), [1, 1, 2, 3, 3])
    run_repair(log, fill(MemoryLog(make_header(4, 2)), [5, 5]) if cause == "not retained" else None)
    fill(log, [6]).close()
    assert stored_terms(tmp_path) == [1, 1, 2, 6]
    assert log.first_index == open_log(tmp_path).first_index == 7, "followers must not be served across the gap"


def test_repair_that_does_not_match_the_log_is_not_applied():
    log = fill(MemoryLog(make_header()), [3, 3])
    assert request_repair(log) is None
    assert repair.verify_repair(log, LogRepair(index=1, term=1), HEADER) is None
    assert repair.verify_repair(log, LogRepair(index=1, term=3, lines=("torn",) * 5), HEADER) == []


def test_crash_at_any_step_leaves_the_old_or_the_new_history(tmp_path, open_log, monkeypatch):
    old_terms, images = [1, 1, 2, 3, 3], []
    log = fill(open_log(tmp_path / "log"), old_terms, rotate_after=[3])

    def with_crash_image(operation):
        def run(*args):
            images.append(shutil.copytree(log.directory, tmp_path / str(len(images))))
            return operation(*args)

        return run

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", with_crash_image(Path.rename))
        patch.setattr(os, "fsync", with_crash_image(os.fsync))
        run_repair(log)
    histories = set()
    for image in images:
        histories.add(tuple(record.term for record in fill(open_log(image), [6]).read(0)))
        assert not [*image.glob("*.tmp"), *image.glob("*.repaired")]
    assert histories == {(*old_terms, 6), (*MASTER_TERMS, 6)}
