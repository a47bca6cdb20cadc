"""KeyedBackoff: per-key exponential backoff from 0.5 s to 10 s."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from exo_cli.engine.core.scheduler.planner import KeyedBackoff


def test_delay_doubles_up_to_cap():
    backoff, now, delays = KeyedBackoff(), 100.0, []
    for _ in range(8):
        backoff.record_failure("k", now)
        delays.append(backoff.retry_at("k") - now)
        now = backoff.retry_at("k")
    assert delays == [0.5, 1.0, 2.0, 4.0, 8.0, 10.0, 10.0, 10.0]
    assert backoff.attempts("k") == 8


def test_first_attempt_is_immediate_and_keys_are_independent():
    backoff = KeyedBackoff()
    assert backoff.may_proceed("k", 0.0)
    assert backoff.attempts("k") == 0
    backoff.record_failure("k", 0.0)
    assert not backoff.may_proceed("k", 0.49)
    assert backoff.may_proceed("k", 0.5)
    assert backoff.may_proceed("other", 0.0)
    assert backoff.keys() == {"k"}
    assert backoff.retry_at("k") == 0.5


def test_blocked_key_proceeds_only_after_reset():
    backoff = KeyedBackoff()
    backoff.block("k")
    assert not backoff.may_proceed("k", 1e12)
    backoff.reset("k")
    backoff.reset("never failed")
    assert backoff.may_proceed("k", 0.0)
    backoff.record_failure("k", 0.0)
    assert backoff.retry_at("k") == 0.5


def test_delay_does_not_overflow_after_many_failures():
    backoff = KeyedBackoff()
    for _ in range(2000):
        backoff.record_failure("k", 0.0)
    assert backoff.retry_at("k") == 10.0


@pytest.mark.long
@given(st.lists(st.tuples(st.sampled_from("ab"), st.floats(0, 1e6)), max_size=30))
def test_delay_stays_between_base_and_cap(failures):
    backoff = KeyedBackoff(base_seconds=0.25, cap_seconds=3.0)
    for key, now in failures:
        backoff.record_failure(key, now)
        assert now + 0.25 <= backoff.retry_at(key) <= now + 3.0
