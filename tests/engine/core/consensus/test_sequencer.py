"""ReorderBuffer releases records exactly once and in index order, whatever their arrival order."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from exo_cli.engine.core.consensus.log import MAX_BUFFERED_RECORDS, ReorderBuffer
from exo_cli.engine.core.events import TaskDeleted
from tests.support.builders import make_record


def make_records(*indexes, prefix="t"):
    return [make_record(TaskDeleted(task_id=f"{prefix}{index}"), index) for index in indexes]


def offer_indexes(buffer, *indexes):
    return [record.index for record in buffer.offer(make_records(*indexes))]


def test_new_buffer_is_empty():
    buffer = ReorderBuffer(0)
    assert (buffer.next_index, offer_indexes(buffer)) == (0, [])


def test_ordered_records_are_released_immediately():
    buffer = ReorderBuffer(0)
    assert (offer_indexes(buffer, 0, 1, 2), buffer.next_index) == ([0, 1, 2], 3)


def test_shuffled_records_are_released_in_order():
    assert offer_indexes(ReorderBuffer(0), 2, 0, 1) == [0, 1, 2]


def test_records_after_gap_are_held_until_gap_is_filled():
    buffer = ReorderBuffer(0)
    assert (offer_indexes(buffer, 0, 2), buffer.next_index) == ([0], 1)
    assert (offer_indexes(buffer, 1), buffer.next_index) == ([1, 2], 3)


def test_first_record_wins_on_index_conflict():
    buffer = ReorderBuffer(0)
    assert buffer.offer(make_records(1, prefix="first")) == []
    assert buffer.offer(make_records(1, prefix="second")) == []
    released = buffer.offer(make_records(0))
    assert [record.event.task_id for record in released] == ["t0", "first1"]


def test_already_released_indexes_are_ignored():
    buffer = ReorderBuffer(0)
    assert offer_indexes(buffer, 0, 1) == [0, 1]
    assert offer_indexes(buffer, 0, 1) == []
    assert buffer.offer(make_records(1, prefix="other")) == []
    assert (offer_indexes(buffer, 4, 2), buffer.next_index) == ([2], 3)
    assert offer_indexes(buffer, 3) == [3, 4]


def test_first_missing_index_finds_gap_up_to_head():
    buffer = ReorderBuffer(3)
    assert buffer.first_missing_index(2) is None
    assert buffer.first_missing_index(3) == 3
    offer_indexes(buffer, 5)
    assert buffer.first_missing_index(5) == 3


def test_reset_discards_records_covered_by_snapshot():
    buffer = ReorderBuffer(0)
    offer_indexes(buffer, 3, 6, 7)
    buffer.reset(5)
    assert offer_indexes(buffer, 3, 4) == []
    assert offer_indexes(buffer, 5) == [5, 6, 7]


def test_buffer_size_is_bounded():
    buffer = ReorderBuffer(0)
    buffer.offer(make_records(*range(1, MAX_BUFFERED_RECORDS + 50)))
    released = offer_indexes(buffer, 0)
    assert len(released) == MAX_BUFFERED_RECORDS + 1
    assert buffer.first_missing_index(MAX_BUFFERED_RECORDS + 49) == MAX_BUFFERED_RECORDS + 1


@pytest.mark.long
@given(st.lists(st.integers(0, 12), max_size=60), st.integers(1, 4))
def test_any_arrival_order_releases_contiguous_prefix(order, batch_size):
    buffer, released = ReorderBuffer(0), []
    for start in range(0, len(order), batch_size):
        released += offer_indexes(buffer, *order[start : start + batch_size])
    assert released == list(range(len(released)))
    first_missing = next(index for index in range(14) if index not in order)
    assert len(released) == first_missing == buffer.next_index
