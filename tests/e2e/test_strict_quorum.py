"""Loss and recovery of quorum in a --strict cluster."""

import pytest

from exo_cli.engine.core.consensus.terms import term_epoch
from tests.e2e.cluster import wait_until

pytestmark = pytest.mark.long


def test_strict_cluster_rejects_writes_until_quorum_returns(new_home, script):
    first, second = new_home(), new_home()
    first.start("--strict", engine=script("echo"), name="first")
    second.start(engine=script("echo"), name="second", peer=first)
    second.exo("place", "m", "--nodes", "second").ok()
    assert "strict" in second.exo("status").ok().out
    first.kill()
    wait_until(lambda: second.call("status")["item"]["health"] != "ok", "degraded health")
    rejected = wait_until(lambda: (result := second.exo("place", "other")).code == 5 and result, "a rejection")
    rejected.failed(5, "--strict", "no quorum (unreachable voters:")
    assert second.exo("chat", "hello", "--no-place").ok().out == "hello\n", "chats need no master"
    wait_until(lambda: "no quorum (unreachable voters:" in second.exo("status").ok().out, "the reason")
    wait_until(lambda: "no quorum (unreachable voters: first)" in second.exo("replay").ok().out, "the incident")
    assert "runner states may be out of date" in second.exo("runners").ok().err
    first.start(name="first")
    wait_until(lambda: second.exo("place", "other", "--new").code == 0, "writes to resume")
    assert second.call("status")["item"]["strict"] is True
    assert "out of date" not in second.exo("runners").ok().err
    assert len({term_epoch(record["term"]) for record in second.records()}) == 1, "the epoch is unchanged"
    second.exo("node", "start", "--strict", "--peer", first.address).failed(
        2, "--strict creates a cluster and cannot be used with --peer"
    )
