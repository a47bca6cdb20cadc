"""`exo replay` explains the loss of a node in the middle of an answer, from the log of a real cluster."""

import shlex

import pytest

from tests.e2e.cluster import UNLIMITED_TOKENS, wait_until

pytestmark = pytest.mark.long


def test_node_killed_mid_answer_is_one_incident(new_home, script):
    engine = script("rate 20", 'repeat forever token "w{n} "')
    homes = {name: new_home() for name in ("studio", "laptop", "mini")}
    for name, home in homes.items():
        home.start(engine=engine, name=name, peer=None if name == "studio" else homes["studio"])
    studio = homes["studio"]
    wait_until(lambda: len(studio.call("status")["item"]["voters"]) == 3, "three voters")
    studio.exo("place", "tiny", "--min-nodes", 2).ok()
    node_ids = {runner["node_id"] for runner in studio.runners()}
    victim = next(name for name in ("laptop", "mini") if homes[name].show()["node_id"] in node_ids)
    chat = studio.spawn("chat", "-m", "tiny", "hello", *UNLIMITED_TOKENS)
    chat.wait_for_output("w30 ")

    homes[victim].kill()

    def has_migrated():
        return any(record["event"].get("task", {}).get("migration") for record in studio.records())

    wait_until(has_migrated, "the migrated request")
    [incident] = [item for item in studio.exo("replay", "-o", "json").ok().item["incidents"] if item["models"]]
    assert (incident["kind"], incident["host"], incident["models"]) == ("node_lost", victim, ["tiny"])
    assert (incident["status"], incident["migrated"], len(incident["task_ids"])) == ("recovered", 1, 1)
    assert incident["recovery_seconds"] > 0
    assert f"node {victim} lost" in studio.exo(*shlex.split(incident["next"])[1:]).ok().out
