"""A sample of the fault search, and the bugs that it must find. `python -m tests.sim.search` runs all of it."""

from collections import deque

import pytest

from exo_cli.engine.core.protocol.messages import Vote
from tests.sim import mutations
from tests.sim.search import past_bugs
from tests.sim.search.cases import CASES
from tests.sim.search.checkpoint import Checkpoint
from tests.sim.search.explorer import Search
from tests.sim.search.faults import Fault
from tests.sim.world import InvariantViolationError
from tests.support.replica_harness import nth_term

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("name", "depth", "faults"),
    [
        ("promote-2-default", 1, "*"),
        ("found-2-strict", 1, "*"),
        ("idle-2-default", 2, "sleep:n1 full_disk:n0"),
        ("idle-3-strict", 2, "crash:n0 cut:n1:n2"),
        ("idle-3-default", 2, "sleep:n0 no_inbound:n1"),
        ("idle-3-default", 2, "no_inbound:n0 crash:n0"),
        ("split-3-default", 1, "restart:n0"),
    ],
)
@pytest.mark.sweep(2)
def test_sample_has_no_counterexample(name, depth, faults):
    search = Search(CASES[name], depth, faults.split())
    assert [str(counterexample) for counterexample in search.find_counterexamples()] == []
    assert 0 < search.n_pruned < search.n_runs


@pytest.mark.parametrize(
    ("mutation", "name", "faults", "violation"),
    [
        (past_bugs.displace_rejoining_instances, "partition-3-default", "*", "still writes"),
        (past_bugs.campaign_against_any_rival, "idle-2-default", "restart:n0 no_outbound:n0", "still writes"),
        (past_bugs.ask_only_members_for_votes, "idle-3-strict", "crash:n[12]", "do not have one master"),
        (past_bugs.never_report_a_missing_runner, "download-2-default", "sleep:n1 blip:*", "state has None"),
        (
            past_bugs.report_a_missing_runner_only_after_a_snapshot,
            "download-2-default",
            "sleep:n1 blip:*",
            "state has None",
        ),
        (mutations.disable_epochs, "idle-3-default", "isolate:n0", "two masters|elsewhere"),
    ],
)
@pytest.mark.sweep(2)
def test_search_finds_bug_and_replays_it(mutation, name, faults, violation):
    case = CASES[name]
    with pytest.MonkeyPatch.context() as patch:
        mutation(patch)
        path = next(Search(case, case.depth, faults.split()).find_counterexamples()).path
        with pytest.raises(InvariantViolationError, match=violation):
            Search(case, depth=0).replay(case.start(), path)
    Search(case, depth=0).replay(case.start(), path)


def test_sole_voter_overtakes_a_node_that_is_many_terms_ahead(monkeypatch):
    """The search misses this bug, because none of its sequences takes a node so far ahead of a sole voter."""

    def settle():
        case = CASES["idle-2-strict"]
        cluster = case.start()
        cluster.nodes["n1"].replica.election.last_vote = Vote(term=nth_term(100), candidate="n1")
        Search(case, depth=0).replay(cluster, [])

    settle()
    past_bugs.forget_the_term_that_deposed_a_master(monkeypatch)
    with pytest.raises(InvariantViolationError, match="still writes"):
        settle()


def test_restored_cluster_behaves_like_the_original():
    def trace_crash(cluster):
        cluster.trace = deque()
        cluster.inject(Fault("crash", "n0"))
        cluster.run(cluster.now + 15)
        return cluster.format_trace(len(cluster.trace))

    original = CASES["split-3-default"].start()
    for _ in range(10):
        assert original.run_to_write(5)
    checkpoint = Checkpoint(original)
    assert trace_crash(original) == trace_crash(checkpoint.restore()) == trace_crash(checkpoint.restore())
