"""FailureDetector: timeouts, suspicion and incarnations."""

from exo_cli.engine.core.consensus.failure_detector import (
    HEARTBEAT_INTERVAL_SECONDS,
    LOST_SECONDS,
    SUSPECT_SECONDS,
    FailureDetector,
)


def test_peer_times_out_without_contact():
    detector = FailureDetector()
    detector.record_contact("a", 1, "a:1", 0.0)
    assert detector.timed_out_peers(LOST_SECONDS) == []
    assert detector.timed_out_peers(LOST_SECONDS + 0.1) == ["a"]
    detector.record_contact("a", 1, "a:1", LOST_SECONDS)
    assert detector.timed_out_peers(LOST_SECONDS + 0.1) == []


def test_peer_is_suspect_after_three_missed_heartbeats():
    assert SUSPECT_SECONDS == 3 * HEARTBEAT_INTERVAL_SECONDS
    detector = FailureDetector()
    assert not detector.is_suspect("a", 100.0), "an unknown peer is not suspect"
    detector.record_contact("a", 1, "a:1", 0.0)
    assert not detector.is_suspect("a", SUSPECT_SECONDS)
    assert detector.is_suspect("a", SUSPECT_SECONDS + 0.01)


def test_contact_from_older_incarnation_is_ignored_while_the_newer_one_is_alive():
    detector = FailureDetector()
    detector.record_contact("a", 2, "a:2", 0.0)
    assert detector.record_contact("a", 1, "a:1", SUSPECT_SECONDS) is None
    assert detector.peers["a"].address == "a:2"
    assert detector.peers["a"].seen_at == 0.0
    assert detector.record_contact("a", 3, "a:3", 6.0) is not None
    assert detector.record_contact("a", 1, "a:1", 6.1 + SUSPECT_SECONDS).incarnation == 1


def test_open_stream_count_resets_with_new_incarnation():
    detector = FailureDetector()
    peer = detector.record_contact("a", 1, "a:1", 0.0)
    assert peer is not None
    peer.open_streams = 4
    same_peer = detector.record_contact("a", 1, "a:1", 1.0)
    assert same_peer is not None
    assert same_peer.open_streams == 4
    restarted_peer = detector.record_contact("a", 2, "a:1", 2.0)
    assert restarted_peer is not None
    assert restarted_peer.open_streams == 0


def test_local_suspend_does_not_time_out_peers():
    detector = FailureDetector()
    detector.compensate_for_suspend(0.0)
    detector.record_contact("a", 1, "a:1", 0.5)
    detector.compensate_for_suspend(1.0)
    detector.compensate_for_suspend(121.0)
    assert detector.timed_out_peers(121.0) == []
    for now in range(122, 140):
        detector.compensate_for_suspend(float(now))
    assert detector.timed_out_peers(139.0) == ["a"]


def test_tracked_peer_times_out_without_first_contact():
    detector = FailureDetector()
    detector.record_contact("a", 1, "a:1", 0.0)
    detector.track(["a", "b"], 5.0)
    assert detector.timed_out_peers(LOST_SECONDS + 1.0) == ["a"]
    assert detector.timed_out_peers(LOST_SECONDS + 5.1) == ["a", "b"]
    assert detector.record_contact("b", 0, "b:1", 20.0) is not None, "any incarnation is accepted on first contact"
    detector.remove("a")
    detector.remove("a")
    assert detector.timed_out_peers(1000.0) == ["b"]
