"""Model presets in a two-node cluster."""

import re

import pytest

from tests.e2e.cluster import wait_until
from tests.support.fake_hub import write_stub_model

pytestmark = pytest.mark.long
SETTINGS = ("--context", 64, "--temperature", 0.25, "--top-k", 7, "--system", "Be brief.")


def test_preset_applies_to_instance_on_remote_node(new_home, script):
    ann, bob = new_home(), new_home()
    write_stub_model(ann.path / "models/org--tiny")
    engine = script('token "yes"')
    ann.start(engine=engine, name="ann")
    bob.start(engine=engine, name="bob", peer=ann)
    assert ann.exo("models", "add", "brief", "--from", "org/tiny", *SETTINGS).ok().out == "brief\n"

    placement = ann.exo("place", "brief", "--nodes", "bob", "-o", "json").ok().item
    assert (placement["model"], placement["context_tokens"]) == ("org/tiny", 64)
    result = ann.exo("chat", "-m", "brief", "--no-place", "--top-k", 3, "hello").ok()
    assert result.out == "yes\n"
    ann.wait_idle()
    [event] = wait_until(lambda: ann.events("TaskCreated"), "the task to be logged")
    assert (event["task"]["sampling"]["temperature"], event["task"]["sampling"]["top_k"]) == (0.25, 3)

    ann.clear()
    assert ann.exo("chat", "-m", "brief", "hello").ok().out == "yes\n", "the preset is placed on demand"
    [instance] = ann.call("instances")["items"]
    assert (instance["context_tokens"], instance["presets"]) == (64, ["brief"])
    ann.clear()
    ann.exo("chat", "hello").ok()
    assert ann.call("instances")["items"][0]["context_tokens"] == 64, (
        "the last used model is the preset, not its base model"
    )
    assert ann.exo("chat", "hello").ok().out == "yes\n"

    for argv in (("wait",), ("runners", "why"), ("runners", "restart"), ("delete",)):
        ann.exo(*argv, "brief").ok()

    listing = bob.exo("models", "list", "--cluster", "-o", "json").ok()
    assert ("ann", "org/tiny", "complete") in [(item["node"], item["model"], item["state"]) for item in listing.items]
    ann.kill()
    with bob.fast_forward():
        listing = bob.exo("models", "list", "--cluster").ok()
    assert listing.err == "no response from ann\n"


def test_preset_limits_a_chat_that_sets_no_limit(new_home, script, tmp_path):
    home = new_home()
    write_stub_model(home.path / "models/org--tiny")
    home.start(engine=script("repeat forever token x"))
    preset = '{"item": {"model": "short", "from": "org/tiny", "sampling": {"max_tokens": 3}}}'
    (tmp_path / "preset.json").write_text(preset)
    (tmp_path / "schema.json").write_text("{}")
    home.exo("models", "add", "-f", tmp_path / "preset.json").ok()
    result = home.exo("chat", "-m", "short", "hello").ok()
    assert (result.out, result.err.splitlines()[-1]) == ("xxx\n", "stopped at 3 tokens (the preset's max_tokens)")
    result = home.exo("chat", "-m", "short", "hello", "--json-schema", tmp_path / "schema.json")
    assert (result.code, result.out) == (7, "xxx\n")


def test_batch_prefers_the_preset_to_the_config(new_home, script):
    home = new_home()
    write_stub_model(home.path / "models/org--tiny")
    home.start(engine=script("repeat forever token x"))
    home.exo("models", "add", "short", "--from", "org/tiny", "--max-tokens", 3, "--system", "Be brief.").ok()
    home.exo("config", "set", "batch.max-tokens", 7).ok()
    home.exo("config", "set", "batch.system", "Be verbose.").ok()
    for arguments, length in ((["short"], 3), (["org/tiny"], 7), (["short", "--max-tokens", 5], 5)):
        preview = home.exo("batch", "-", "--preview", 1, "-m", *arguments, stdin="hello").ok().out
        assert max(map(len, re.findall("x+", preview))) == length
        assert ("Be verbose." in preview) == (arguments == ["org/tiny"])
