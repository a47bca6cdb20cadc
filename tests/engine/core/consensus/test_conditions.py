"""How conditions are tracked, logged, stored in snapshots and redacted."""

import json

import pytest

from exo_cli.engine.core.consensus.conditions import ConditionTracker
from exo_cli.engine.core.consensus.effects import ConditionsChanged, Effects, Now, RequestReceived
from exo_cli.engine.core.consensus.failure_detector import LOST_SECONDS, FailureDetector
from exo_cli.engine.core.consensus.lag_monitor import LAG_SECONDS, LagMonitor
from exo_cli.engine.core.events import By, ConditionCleared, ConditionRaised, Record
from exo_cli.engine.core.health import MAX_CONDITIONS, Condition, ConditionKind
from exo_cli.engine.core.protocol.messages import VoteRequest
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.replay.redaction import Redactor
from exo_cli.engine.core.state import load
from tests.support.builders import make_state, wall_time
from tests.support.replica_harness import make_voter, nth_term


def make_condition(kind=ConditionKind.MEMORY_PRESSURE, node_id="a", **fields):
    return Condition(**{"kind": kind, "node_id": node_id, "observer_id": node_id} | fields)


def at(seconds):
    return Now(seconds, wall_time(seconds))


def log(state, *events):
    for event in events:
        record = Record(index=state.index + 1, term=state.term, at=wall_time(0), by=By(node="a"), event=event)
        apply(state, record)
    return record


class Observer:
    """Node `a`, and the heartbeats that it gets from `b`."""

    def __init__(self):
        self.state, self.members, self.now = make_state(nodes=("a", "b")), FailureDetector(), 0.0
        self.state.term, self.state.index = 1, 10
        self.tracker, self.monitor = ConditionTracker("a", "a", self.members), LagMonitor("a", self.members)

    def hear(self, *conditions, head=10):
        peer = self.members.record_contact("b", 1, "b:7101", self.now)
        peer.term, peer.head, peer.conditions = 1, head, conditions

    def run(self, seconds, head=None):
        """Tick as master, with `b` at `head` or silent, and return the kinds of the conditions at the end."""
        for _ in range(int(seconds * 2)):
            self.now += 0.5
            if head is not None:
                self.hear(head=head)
            self.tracker.tick(tuple(self.monitor.check(self.state, self.now)), self.state, at(self.now))
        return [condition.kind for condition in self.tracker.list_current(self.state, self.now)]


@pytest.fixture
def observer():
    return Observer()


def test_condition_keeps_its_start_while_its_detail_changes(observer):
    for seconds in (1, 2):
        observer.tracker.set_reported([make_condition(detail=str(seconds))], observer.state, at(seconds))
    assert observer.tracker.own == (make_condition(detail="2", host="a", since=wall_time(1)),)


def test_condition_that_disables_a_node_survives_the_limit(observer):
    others = [make_condition(ConditionKind.RUNNER_STALLED, subject=f"r-{n}") for n in range(MAX_CONDITIONS)]
    observer.tracker.set_reported([*others, make_condition(ConditionKind.LOG_UNWRITABLE)], observer.state, at(0))
    assert len(observer.tracker.own) == MAX_CONDITIONS
    assert not observer.tracker.can_write("a")


def test_heartbeats_override_the_log_while_they_arrive(observer):
    log(observer.state, ConditionRaised(condition=(logged := make_condition(node_id="b"))))
    observer.hear()
    assert list(observer.tracker.list_events(observer.state, 0)) == [ConditionCleared(condition=logged)]
    assert observer.tracker.list_current(observer.state, LOST_SECONDS + 1) == [logged]


def test_only_the_master_drops_the_conditions_of_an_unheard_former_member(observer):
    log(observer.state, ConditionRaised(condition=(logged := make_condition(ConditionKind.LOG_UNWRITABLE, "c"))))
    assert observer.tracker.list_current(observer.state, 0) == [logged]
    assert observer.run(1, head=observer.state.index) == []


def test_master_ignores_that_a_rival_finds_it_lagging(observer):
    observer.run(1)
    observer.hear(make_condition(ConditionKind.LOG_LAGGING, observer_id="b"))
    assert not observer.tracker.is_disabled("a", observer.state, observer.now)


def test_slow_progress_is_no_lag(observer):
    assert [observer.run(LAG_SECONDS - 1, head) for head in (1, 2)] == [[], []]
    assert observer.run(2, head=2) == [ConditionKind.LOG_LAGGING]
    assert observer.run(1, head=3) == []


def test_missed_heartbeats_neither_cause_nor_end_lag(observer):
    assert observer.run(8, head=1) + observer.run(9) == []
    assert observer.run(8, head=1) == observer.run(5) == [ConditionKind.LOG_LAGGING]


def test_follower_with_intermittent_heartbeats_lags_too(observer):
    for _ in range(4):
        assert observer.run(0.5, head=1) + observer.run(5) == []
    observer.run(0.5, head=1)
    assert observer.run(5) == [ConditionKind.LOG_LAGGING]


def test_new_master_takes_over_the_logged_lag(observer):
    log(observer.state, ConditionRaised(condition=make_condition(ConditionKind.LOG_LAGGING, "b", observer_id="c")))
    assert observer.run(0.5, head=1) == [ConditionKind.LOG_LAGGING]


@pytest.mark.parametrize("kind", [ConditionKind.MEMORY_PRESSURE, ConditionKind.LOG_UNWRITABLE])
def test_voter_grants_no_vote_while_it_cannot_write(kind):
    voter, body = make_voter("a"), VoteRequest(term=nth_term(4), last_term=nth_term(3), last_index=20, is_pre_vote=True)
    voter.step(ConditionsChanged((make_condition(kind),)))
    request = RequestReceived(make_voter("b").replica.build_envelope(body), None)
    response = voter.replica.election.handle_vote_request(request, body, at(voter.seconds), Effects())
    assert response.granted == (kind is ConditionKind.MEMORY_PRESSURE)


def test_reducer_identifies_a_condition_by_its_key():
    state, other = make_state(), make_condition(node_id="b")
    conditions = (make_condition(detail="old"), other, make_condition(detail="new"))
    log(state, *(ConditionRaised(condition=condition) for condition in conditions))
    assert state.conditions == state.copy().conditions == conditions[1:]
    log(state, *[ConditionCleared(condition=make_condition())] * 2)
    assert state.conditions == (other,)


def test_snapshot_keeps_conditions():
    state = make_state()
    log(state, ConditionRaised(condition=make_condition(detail="swapping", since=wall_time(1.5))))
    restored = load(json.loads(json.dumps(state.dump())))
    assert (restored.conditions, restored.hash()) == (state.conditions, state.hash())
    restored.conditions = ()
    assert restored.hash() != state.hash()


@pytest.mark.long
def test_redaction_hides_a_condition_consistently():
    state, redactor = make_state(), Redactor()
    fields = {name: f"secret-{name}" for name in ("observer_id", "peer_id", "subject", "host", "peer_host")}
    fields["detail"] = "secret-host drops packets from secret-peer_host"
    condition = make_condition(ConditionKind.LINK_MTU, "secret-node", since=wall_time(1), **fields)
    record = redactor.redact_record(log(state, ConditionRaised(condition=condition)))
    assert "secret" not in record.model_dump_json()
    assert (record.event.condition.kind, record.event.condition.since) == (condition.kind, condition.since)
    assert redactor.redact_state(state).conditions == (record.event.condition,)
