"""ReplicaLog: index assignment, monotonic terms and the unstable tail."""

import pytest

from exo_cli.engine.core.consensus.log import ReplicaLog
from exo_cli.engine.core.events import By, TaskDeleted
from tests.support.builders import a_record, at

BY = By(node="a")


def events(*names):
    return [TaskDeleted(task_id=name) for name in names]


def a_master(term=3, last_index=9):
    log = ReplicaLog("a", term, last_index)
    log.become_master(log.term + 1)
    return log


def test_proposals_get_consecutive_indexes():
    log = a_master()
    first = log.propose(events("x", "y"), BY, at(0))
    second = log.propose(events("z"), BY, at(1))
    assert [record.index for record in first + second] == [10, 11, 12]
    assert {record.term for record in first + second} == {4}
    assert log.propose([], BY, at(1)) == []


def test_only_master_can_propose():
    with pytest.raises(AssertionError, match="only the master"):
        ReplicaLog("a", 1, 0).propose(events("x"), BY, at(0))


def test_mark_durable_returns_each_record_once():
    log = a_master()
    x, y, z = log.propose(events("x", "y", "z"), BY, at(0))
    assert log.mark_durable(9) == []
    assert log.mark_durable(11) == [x, y]
    assert log.mark_durable(11) == []
    assert log.mark_durable(12) == [z]


def test_indexes_are_reused_after_dropping_unstable_records():
    log = a_master()
    log.propose(events("x"), BY, at(0))
    log.mark_durable(10)
    lost = log.propose(events("y", "z"), BY, at(0))
    assert log.drop_unstable() == lost
    assert [record.index for record in log.propose(events("again"), BY, at(0))] == [11]


def test_term_increases_on_append_and_election():
    follower = ReplicaLog("b", 2, 9)
    follower.append([a_record(events("x")[0], 10, term=5)])
    follower.append([a_record(events("y")[0], 11, term=5)])
    assert follower.term == 5
    follower.become_master(follower.term + 1)
    assert follower.term == 6


def test_append_with_index_gap_raises():
    with pytest.raises(AssertionError, match="record 12 does not follow 9"):
        ReplicaLog("b", 2, 9).append([a_record(events("x")[0], 12)])


def test_restore_resets_role_term_and_unstable_records():
    log = a_master()
    log.propose(events("x"), BY, at(0))
    log.restore(7, 100)
    assert (log.is_master, log.term, log.last_index, log.unstable) == (False, 7, 100, [])


def test_record_timestamps_are_truncated_to_milliseconds():
    (record,) = a_master().propose(events("x"), BY, at(1.2345678))
    assert record.at == at(1.234)
