"""ReplicaLog: index assignment, monotonic terms and the unstable tail."""

import pytest

from exo_cli.engine.core.consensus.log import ReplicaLog
from exo_cli.engine.core.events import By, TaskDeleted
from tests.support.builders import make_record, wall_time

BY = By(node="a")


def make_events(*names):
    return [TaskDeleted(task_id=name) for name in names]


def make_master_log(term=3, last_index=9):
    log = ReplicaLog("a", term, last_index)
    log.become_master(log.term + 1)
    return log


def test_proposals_get_consecutive_indexes():
    log = make_master_log()
    first = log.propose(make_events("x", "y"), BY, wall_time(0))
    second = log.propose(make_events("z"), BY, wall_time(1))
    assert [record.index for record in first + second] == [10, 11, 12]
    assert {record.term for record in first + second} == {4}
    assert log.propose([], BY, wall_time(1)) == []


def test_only_master_can_propose():
    with pytest.raises(AssertionError, match="only the master"):
        ReplicaLog("a", 1, 0).propose(make_events("x"), BY, wall_time(0))


def test_mark_durable_returns_each_record_once():
    log = make_master_log()
    x, y, z = log.propose(make_events("x", "y", "z"), BY, wall_time(0))
    assert log.mark_durable(9) == []
    assert log.mark_durable(11) == [x, y]
    assert log.mark_durable(11) == []
    assert log.mark_durable(12) == [z]


def test_indexes_are_reused_after_dropping_unstable_records():
    log = make_master_log()
    log.propose(make_events("x"), BY, wall_time(0))
    log.mark_durable(10)
    lost = log.propose(make_events("y", "z"), BY, wall_time(0))
    assert log.drop_unstable() == lost
    assert [record.index for record in log.propose(make_events("again"), BY, wall_time(0))] == [11]


def test_term_increases_on_append_and_election():
    follower = ReplicaLog("b", 2, 9)
    follower.append([make_record(make_events("x")[0], 10, term=5)])
    follower.append([make_record(make_events("y")[0], 11, term=5)])
    assert follower.term == 5
    follower.become_master(follower.term + 1)
    assert follower.term == 6


def test_append_with_index_gap_raises():
    with pytest.raises(AssertionError, match="record 12 does not follow 9"):
        ReplicaLog("b", 2, 9).append([make_record(make_events("x")[0], 12)])


def test_restore_resets_role_term_and_unstable_records():
    log = make_master_log()
    log.propose(make_events("x"), BY, wall_time(0))
    log.restore(7, 100)
    assert (log.is_master, log.term, log.last_index, log.unstable) == (False, 7, 100, [])


def test_record_timestamps_are_truncated_to_milliseconds():
    (record,) = make_master_log().propose(make_events("x"), BY, wall_time(1.2345678))
    assert record.at == wall_time(1.234)
