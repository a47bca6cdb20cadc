"""Models that take turns: one goes when another one needs its memory, or when nobody has used it for a while."""

import pytest

from exo_cli.engine.core.events import Record
from exo_cli.engine.core.placement.memory import node_memory
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.state import State
from tests.e2e.cluster import FOR_EVER, wait_until
from tests.engine.inference.tiny_models import write_model

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
CHATS = 30
HOLDING = {"RunnerLoading", "RunnerLoaded", "RunnerWarmingUp", "RunnerReady", "RunnerRunning"}


@pytest.fixture
def home(new_home):
    home = new_home()
    home.start(name="only")
    yield home
    home.clear()


@pytest.fixture
def models(home, tmp_path):
    """Three models that take more than half of the memory each: a step takes more with each head, of many."""
    [node] = home.nodes()
    heads = int(0.6 * node["memory_available_bytes"]) // (1280 * 512) // 2 * 2
    shape = {"num_hidden_layers": 1, "num_attention_heads": heads, "head_dim": 2}
    return [write_model(tmp_path / name, "llama", **shape) for name in ("red", "green", "blue")]


def folded(home):
    """The state after each record of the log."""
    state = State()
    for plain in home.records():
        record = Record.model_validate({name: value for name, value in plain.items() if name != "crc"})
        apply(state, record)
        yield record, state


def test_models_that_fit_one_at_a_time_take_turns(home, models):
    for number in range(CHATS):
        said = home.exo(
            "chat", "-m", models[number % 3], "--max-tokens", 2, f"number {number}", "-o", "json", seconds=100
        )
        assert said.ok().item["model"] == models[number % 3].name
    loads = 0
    for record, state in folded(home):
        loads += record.event.type == "InstanceCreated"
        assert all(each.reserved_bytes <= each.free_bytes - each.margin_bytes for each in node_memory(state).values())
        assert sum(each.status.type in HOLDING for each in state.runners.values()) <= 1, record
    assert loads == CHATS
    counts = home.record_counts()
    assert (counts["InstanceCreated"], counts["InstanceDeleted"]) == (CHATS, CHATS - 1)


def test_what_is_in_use_is_not_deleted_for_another(home, models):
    red, green, _ = models
    chat, runner = standing_still(home, red)
    refused = home.exo("place", green, "--evict").failed(9, "in use, and in the way: i-", "(red)")
    assert "hint: exo delete i-" in refused.err
    assert chat.process.poll() is None
    runner.resume()
    chat.process.terminate()
    chat.wait(10)
    home.wait_idle()
    placed = home.exo("place", green, "--evict", seconds=100).ok()
    assert "is idle, and goes for it" in placed.err
    assert [each["model"] for each in home.runners()] == ["green"]


def standing_still(home, model):
    """A chat in the middle of its answer, and its runner, stopped: else it comes to the end of its context."""
    while True:
        chat = home.begin("chat", "-m", model, "count", *FOR_EVER)
        wait_until(lambda chat=chat: chat.out, "an answer", 60)
        [runner] = home.runner_processes()
        runner.suspend()
        if home.call("tasks")["items"]:
            return chat, runner
        runner.resume()  # it was there already


def test_a_chat_waits_its_turn_for_a_model_that_is_in_use(home, models):
    red, green, _ = models
    long, runner = standing_still(home, red)
    home.exo("chat", "-m", green, "hello", "--timeout", 2).failed(6, "had no turn within 2 s: i-")
    chat = home.begin("chat", "-m", green, "hello", "--max-tokens", 2)
    wait_until(lambda: "waits its turn: i-" in chat.err, "a word on stderr", 20)
    runner.resume()
    long.process.terminate()
    chat.wait(100).ok()
    assert [each["model"] for each in home.runners()] == ["green"]


def test_a_model_that_nobody_uses_is_unloaded(home):
    home.exo("place", "smollm2", "--keep-alive", "3s", seconds=100).ok()
    home.exo("chat", "hello", "--max-tokens", 2).ok()
    wait_until(lambda: not home.call("instances")["items"], "its end", 20)
    [deleted] = [each["event"] for each in home.records() if each["event"]["type"] == "InstanceDeleted"]
    assert deleted["reason"] == "idle"
    assert home.exo("chat", "hello", "--max-tokens", 2).ok().out, "the next chat brings it back"
    assert [each["keep_alive_seconds"] for each in home.call("instances")["items"]] == [3], "for as long as before"


def test_who_waits_for_a_model_gets_it_elsewhere_when_its_node_dies(new_home, script):
    first, second = new_home(), new_home()
    first.start(engine=script("token here"), name="first")
    second.start(engine=script("on load sleep 600"), name="second", peer=first)
    wait_until(lambda: len(first.nodes()) == 2, "two nodes")
    second.exo("place", "m", "--nodes", "second", "--keep-alive", "1h", "--no-wait").ok()
    wait_until(lambda: first.call("instances")["items"], "the instance")
    refused = first.begin("chat", "-m", "m", "hello", "--no-place")
    chat = first.begin("chat", "-m", "m", "hello", "--timeout", 60)
    wait_until(lambda: "waiting for i-" in chat.err and "waiting for i-" in refused.err, "both wait")
    second.kill()
    assert chat.wait(60).ok().out == "here\n"
    refused.wait(10).failed(3, "m is not placed")
    [placed] = first.call("instances")["items"]
    assert (placed["nodes"], placed["keep_alive_seconds"]) == ([first.show()["node_id"]], 3600)


def test_a_chat_on_another_node_keeps_its_model(new_home, script):
    """The log hears of it only after a second; until then the master knows it from what that node tells."""
    first, second = new_home(), new_home()
    engine = script("rate 20", 'repeat 60 token "w{n} "')
    first.start(engine=engine, name="first")
    second.start("--keep-alive", "1s", engine=engine, name="second", peer=first)
    wait_until(lambda: len(first.nodes()) == 2, "two nodes")
    placed = second.exo("place", "m", "--nodes", "second", "-o", "json").ok().item
    assert placed["keep_alive_seconds"] == 1
    said = first.exo("chat", "-m", "m", "count").ok()
    assert said.out.split()[-1] == "w59"
    wait_until(lambda: not first.call("instances")["items"], "its end", 10)
    again = second.exo("place", "m", "--nodes", "second", "--keep-alive", "forever", "-o", "json").ok().item
    assert again["keep_alive_seconds"] is None
    changed = first.exo("place", "m", "--keep-alive", "1h", "-o", "json").ok().item
    assert changed["changed"] == "changed"
    assert first.exo("place", "m", "--keep-alive", "1h", "-o", "value=.changed").ok().out == "unchanged\n"
    assert (changed["instance_id"], changed["keep_alive_seconds"]) == (again["instance_id"], 3600)
    [told] = [each["event"] for each in first.records() if each["event"]["type"] == "KeepAliveChanged"]
    assert told == {"type": "KeepAliveChanged", "instance_id": again["instance_id"], "keep_alive_seconds": 3600}
