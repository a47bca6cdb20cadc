"""A strict cluster does nothing without most of its voters, says so, and goes on when they are back."""

import pytest

from tests.e2e.cluster import wait_until

pytestmark = pytest.mark.long


def test_who_is_left_waits_and_says_for_whom(new_home, script):
    first, second = new_home(), new_home()
    first.start("--strict", engine=script("echo"), name="first")
    second.start(engine=script("echo"), name="second", peer=first)
    wait_until(lambda: all(len(home.nodes()) == 2 for home in (first, second)), "two nodes")
    second.exo("place", "m", "--nodes", "second").ok()
    assert "strict" in second.exo("status").ok().out
    first.kill()
    wait_until(lambda: second.call("status")["item"]["health"] != "ok", "word of it")
    refused = wait_until(lambda: (done := second.exo("place", "other")).code == 5 and done, "a refusal", 20)
    refused.failed(5, "--strict", "waits for them")
    assert second.exo("chat", "hello", "--no-place").ok().out == "hello\n", "no master is needed for that"
    wait_until(lambda: "waits for them" in second.exo("status").ok().out, "the reason")
    first.start(name="first")
    wait_until(lambda: second.exo("place", "other", "--new").code == 0, "it goes on", 20)
    assert second.call("status")["item"]["strict"] is True
    assert len({each["term"] >> 16 for each in second.records()}) == 1, "no epoch began meanwhile"
    second.exo("node", "start", "--strict", "--peer", first.address).failed(2, "--strict is for the node that founds")
