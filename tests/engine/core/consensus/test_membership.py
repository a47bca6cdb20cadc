"""Membership: signs of life by incarnation, silence past the deadline, suspicion after three missed pulses."""

from exo_cli.engine.core.consensus.membership import (
    HEARTBEAT_INTERVAL_SECONDS,
    LOST_SECONDS,
    SUSPECT_SECONDS,
    FailureDetector,
)


def test_silence():
    members = FailureDetector()
    members.record_contact("a", 1, "a:1", 0.0)
    assert members.timed_out_peers(LOST_SECONDS) == []
    assert members.timed_out_peers(LOST_SECONDS + 0.1) == ["a"]
    members.record_contact("a", 1, "a:1", LOST_SECONDS)
    assert members.timed_out_peers(LOST_SECONDS + 0.1) == []


def test_suspicion_after_three_missed_pulses():
    assert SUSPECT_SECONDS == 3 * HEARTBEAT_INTERVAL_SECONDS
    members = FailureDetector()
    assert not members.is_suspect("a", 100.0), "of whom nothing was heard there is no opinion"
    members.record_contact("a", 1, "a:1", 0.0)
    assert not members.is_suspect("a", SUSPECT_SECONDS)
    assert members.is_suspect("a", SUSPECT_SECONDS + 0.01)


def test_an_older_incarnation_is_not_heard():
    members = FailureDetector()
    members.record_contact("a", 2, "a:2", 0.0)
    assert members.record_contact("a", 1, "a:1", 5.0) is None
    assert members.peers["a"].address == "a:2"
    assert members.peers["a"].seen_at == 0.0
    assert members.record_contact("a", 3, "a:3", 6.0) is not None


def test_live_figures_stay_within_an_incarnation():
    members = FailureDetector()
    sign = members.record_contact("a", 1, "a:1", 0.0)
    assert sign is not None
    sign.open_streams = 4
    again = members.record_contact("a", 1, "a:1", 1.0)
    assert again is not None
    assert again.open_streams == 4
    anew = members.record_contact("a", 2, "a:1", 2.0)
    assert anew is not None
    assert anew.open_streams == 0


def test_who_slept_holds_it_against_nobody():
    members = FailureDetector()
    members.compensate_for_suspend(0.0)
    members.record_contact("a", 1, "a:1", 0.5)
    members.compensate_for_suspend(1.0)
    members.compensate_for_suspend(121.0)
    assert members.timed_out_peers(121.0) == []
    for now in range(122, 140):
        members.compensate_for_suspend(float(now))
    assert members.timed_out_peers(139.0) == ["a"]


def test_who_is_expected_and_never_comes_is_silent():
    members = FailureDetector()
    members.record_contact("a", 1, "a:1", 0.0)
    members.track(["a", "b"], 5.0)
    assert members.timed_out_peers(LOST_SECONDS + 1.0) == ["a"]
    assert members.timed_out_peers(LOST_SECONDS + 5.1) == ["a", "b"]
    assert members.record_contact("b", 0, "b:1", 20.0) is not None, "any incarnation may come"
    members.remove("a")
    members.remove("a")
    assert members.timed_out_peers(1000.0) == ["b"]
