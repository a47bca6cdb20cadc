"""Instance eviction under memory pressure and after the keep-alive expires."""

import pytest

from exo_cli.engine.core.events import Record
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.state import State
from tests.e2e.cluster import UNLIMITED_TOKENS, wait_until
from tests.support.builders import node_memory
from tests.support.tiny_architectures import write_tiny_model

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
MAX_MEMORY_BYTES = 2_000_000_000
RESIDENT_STATUSES = {"RunnerLoading", "RunnerLoaded", "RunnerWarmingUp", "RunnerReady", "RunnerRunning"}


@pytest.fixture
def home(new_home):
    home = new_home()
    home.environment |= {"EXO_STALL_SECONDS": "inf"}  # Tests suspend a runner to keep it busy.
    # Reservations grow with the number of heads, and so does the time to load. The cap keeps that number small.
    home.start("--cpu-dtype", "stored", "--max-memory", f"{MAX_MEMORY_BYTES}B", name="only")
    yield home
    home.clear()


@pytest.fixture
def models(tmp_path):
    """Three models that each need over half of the cap, using many heads to inflate activation memory."""
    heads = int(0.6 * MAX_MEMORY_BYTES) // (1280 * 512) // 64 * 64
    shape = {"num_hidden_layers": 1, "num_attention_heads": heads, "num_key_value_heads": 64, "head_dim": 2}
    return [write_tiny_model(tmp_path / name, "llama", narrow=True, **shape) for name in ("red", "green", "blue")]


def replay_states(home):
    """Yield each log record with the state after applying it."""
    state = State()
    for raw_record in home.records():
        record = Record.model_validate({name: value for name, value in raw_record.items() if name != "crc"})
        apply(state, record)
        yield record, state


@pytest.mark.parametrize("n_chats", [4, pytest.param(30, marks=pytest.mark.explore)])
def test_models_that_do_not_fit_together_evict_each_other(home, models, n_chats):
    for number in range(n_chats):
        result = home.exo(
            "chat", "-m", models[number % 3], "--max-tokens", 2, "--seed", 0, f"number {number}", "-o", "json"
        )
        assert result.ok().item["model"] == models[number % 3].name
    loads = 0
    for record, state in replay_states(home):
        loads += record.event.type == "InstanceCreated"
        assert all(item.reserved_bytes <= item.free_bytes - item.margin_bytes for item in node_memory(state).values())
        assert sum(item.status.type in RESIDENT_STATUSES for item in state.runners.values()) <= 1, record
    assert loads == n_chats
    counts = home.record_counts()
    assert (counts["InstanceCreated"], counts["InstanceDeleted"]) == (n_chats, n_chats - 1)


def test_busy_instance_is_not_evicted(home, models):
    red, green, _ = models
    chat, runner = start_suspended_chat(home, red)
    rejected = home.exo("place", green, "--evict").failed(9, "blocked by instances in use: i-", "(red)")
    assert "hint: exo delete i-" in rejected.err
    assert chat.process.poll() is None
    n_ended = home.record_counts()["TaskDeleted"]
    chat.process.terminate()
    chat.wait()
    runner.resume()
    wait_until(lambda: home.record_counts()["TaskDeleted"] > n_ended, "the end of the task")
    placement = home.exo("place", green, "--evict").ok()
    assert "evicting idle instance i-" in placement.err
    assert [item["model"] for item in home.runners()] == ["green"]


def start_suspended_chat(home, model):
    """Start a chat and suspend its runner mid-response, before the context fills. Return the chat and the runner."""
    while True:
        chat = home.spawn("chat", "-m", model, "count", *UNLIMITED_TOKENS)
        wait_until(lambda chat=chat: chat.out, "the first token")
        [runner] = home.runner_processes()
        runner.suspend()
        if home.call("tasks")["items"]:
            return chat, runner
        runner.resume()  # the chat already finished; retry


def test_chat_queues_until_busy_instance_can_be_evicted(home, models):
    red, green, _ = models
    blocking_chat, runner = start_suspended_chat(home, red)
    home.exo("chat", "-m", green, "hello", "--timeout", 6).failed(
        6, "timed out waiting for a ready instance", "is queued: waiting for the turn of i-"
    )
    chat = home.spawn("chat", "-m", green, "hello", "--max-tokens", 2, "--seed", 0)
    wait_until(lambda: "is queued: waiting for the turn of i-" in chat.err, "the queue message")
    runner.resume()
    blocking_chat.process.terminate()
    chat.wait().ok()
    assert [item["model"] for item in home.runners()] == ["green"]


def test_idle_instance_is_unloaded_after_keep_alive(new_home):
    home = new_home()
    home.start()
    home.exo("place", "smollm2", "--keep-alive", "3s", "--no-wait").ok()
    home.exo("chat", "hello", "--max-tokens", 2, "--seed", 0).ok()
    wait_until(lambda: not home.call("instances")["items"], "the instance to expire")
    assert {event["reason"] for event in home.events("InstanceDeleted")} == {"idle"}
    assert home.exo("chat", "hello", "--max-tokens", 2, "--seed", 0).ok().out, "the next chat reloads the model"
    assert home.events("InstanceCreated")[-1]["instance"]["keep_alive_seconds"] == 3, "keep-alive is preserved"
    home.clear()


def test_waiting_chat_places_model_elsewhere_when_node_dies(new_home, script):
    first, second = new_home(), new_home()
    first.start(engine=script("token here"), name="first")
    second.start(engine=script("on load sleep 600"), name="second", peer=first)
    second.exo("place", "m", "--nodes", "second", "--new", "--no-wait", "--no-reschedule").ok()
    wait_until(lambda: first.call("instances")["items"], "the instance")
    no_place_chat = first.spawn("chat", "-m", "m", "hello", "--no-place")
    chat = first.spawn("chat", "-m", "m", "hello", "--timeout", 60)
    wait_until(lambda: "waiting for i-" in chat.err and "waiting for i-" in no_place_chat.err, "both chats to queue")
    second.kill()
    with first.fast_forward():
        wait_until(lambda: len(first.nodes()) == 1, "the node to time out")
    assert chat.wait().ok().out == "here\n"
    no_place_chat.wait().failed(3, "m is not placed")
    [placement] = first.call("instances")["items"]
    assert placement["nodes"] == [first.show()["node_id"]]


def test_chat_on_follower_extends_keep_alive(new_home, script):
    """Tasks reach the log after one second; until then the master relies on the follower's activity reports."""
    first, second = new_home(), new_home()
    engine = script("rate 20", 'repeat 60 token "w{n} "')
    first.start(engine=engine, name="first")
    second.start("--keep-alive", "1s", engine=engine, name="second", peer=first)
    # The chat places the model itself, which could otherwise expire before the chat arrives.
    request = {"model": "m", "messages": [{"role": "user", "content": "count"}], "placement": {"nodes": ["second"]}}
    assert second.call("chat", place=True, deadline_seconds=100, **request)["item"]["usage"]["tokens"] == 60
    assert [event["instance"]["keep_alive_seconds"] for event in first.events("InstanceCreated")] == [1]
    wait_until(lambda: not first.call("instances")["items"], "the instance to expire")
    pinned = second.exo("place", "m", "--nodes", "second", "--keep-alive", "forever", "-o", "json").ok().item
    assert pinned["keep_alive_seconds"] is None
    changed = first.exo("place", "m", "--keep-alive", "1h", "-o", "json").ok().item
    assert changed["changed"] == "changed"
    assert first.exo("place", "m", "--keep-alive", "1h", "-o", "value=.changed").ok().out == "unchanged\n"
    assert (changed["instance_id"], changed["keep_alive_seconds"]) == (pinned["instance_id"], 3600)
    [event] = first.events("KeepAliveChanged")
    assert (event["instance_id"], event["keep_alive_seconds"]) == (pinned["instance_id"], 3600)
