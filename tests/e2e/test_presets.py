"""A name of one's own on two nodes: placed on the other one, chatted with, served, and listed with all there is."""

import pytest

from tests.e2e.cluster import wait_until
from tests.engine.store.test_locations import a_model

pytestmark = pytest.mark.long
SETTINGS = ("--context", 64, "--temperature", 0.25, "--top-k", 7, "--system", "Be brief.")


def test_a_preset_works_where_another_node_runs_it(new_home, script):
    ann, bob = new_home(), new_home()
    a_model(ann.path / "models/org--tiny")
    engine = script('token "yes"')
    ann.start(engine=engine, name="ann")
    bob.start(engine=engine, name="bob", peer=ann)
    wait_until(lambda: len(ann.nodes()) == 2, "two nodes")
    assert ann.exo("models", "add", "brief", "--from", "org/tiny", *SETTINGS).ok().out == "brief\n"

    placed = ann.exo("place", "brief", "--nodes", "bob", "-o", "json").ok().item
    assert (placed["model"], placed["context_tokens"]) == ("org/tiny", 64)
    said = ann.exo("chat", "-m", "brief", "--no-place", "--top-k", 3, "hello").ok()
    assert said.out == "yes\n"
    ann.wait_idle()
    [task] = [each["event"]["task"] for each in ann.records() if each["event"]["type"] == "TaskCreated"]
    assert (task["sampling"]["temperature"], task["sampling"]["top_k"]) == (0.25, 3)

    ann.clear()
    assert ann.exo("chat", "-m", "brief", "hello").ok().out == "yes\n", "it is placed when it is not"
    [instance] = ann.call("instances")["items"]
    assert (instance["context_tokens"], instance["presets"]) == (64, ["brief"])
    assert ann.exo("chat", "hello").ok().out == "yes\n"
    ann.clear()
    ann.exo("chat", "hello").ok()
    assert ann.call("instances")["items"][0]["presets"] == ["brief"], (
        "the last model is the name, not what it stands for"
    )

    for words in (("wait",), ("runners", "why"), ("runners", "restart"), ("delete",)):
        ann.exo(*words, "brief").ok()

    listed = bob.exo("models", "list", "--cluster", "-o", "json").ok()
    assert ("ann", "org/tiny", "whole") in [(each["node"], each["model"], each["status"]) for each in listed.items]
    ann.kill()
    listed = bob.exo("models", "list", "--cluster").ok()
    assert listed.err == "ann has not said what it has\n"
