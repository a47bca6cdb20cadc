"""Leadership transfer through `exo cluster promote` and `--no-vote`."""

import pytest

from tests.e2e.cluster import UNLIMITED_TOKENS, filter_alive, wait_until

pytestmark = pytest.mark.long


def get_master_ids(homes):
    return {home.call("status")["item"]["master"] for home in homes}


def test_promote_does_not_interrupt_chat(new_home, script):
    desk, laptop = new_home(), new_home()
    desk.start(engine=script("rate 50", 'repeat forever token "w{n} "'), name="desk")
    laptop.start(name="laptop", peer=desk)
    desk.exo("place", "m", "--nodes", "desk").ok()
    runners = desk.runner_processes()
    chat = laptop.spawn("chat", "hello", *UNLIMITED_TOKENS)
    chat.wait_for_output("w3 ")
    result = desk.exo("cluster", "promote", "laptop").ok()
    assert result.out == f"{laptop.show()['node_id']} is the master\n"
    wait_until(lambda: get_master_ids([desk, laptop]) == {laptop.show()["node_id"]}, "one master")
    laptop.exo("cluster", "promote", "laptop").ok()
    token_count = len(chat.out.split())
    wait_until(lambda: len(chat.out.split()) > token_count + 5, "more tokens")
    assert filter_alive(runners) == runners
    assert desk.exo("place", "other", "--new").ok().out.startswith("i-")
    assert desk.record_counts()["TermStarted"] == 2
    desk.exo("cluster", "promote", "unknown").failed(3, "node 'unknown' not found")


def test_non_voter_transfers_leadership_and_cannot_be_promoted(new_home):
    laptop, desk = new_home(), new_home()
    laptop.start("--no-vote", name="laptop")
    desk.start(name="desk", peer=laptop)
    wait_until(lambda: get_master_ids([desk, laptop]) == {desk.show()["node_id"]}, "the voter to become master")
    wait_until(lambda: [item["name"] for item in laptop.nodes() if item["voter"]] == ["desk"], "one voter")
    desk.exo("cluster", "promote", "laptop").failed(11, "--no-vote")
