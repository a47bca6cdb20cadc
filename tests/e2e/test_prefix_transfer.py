"""A conversation's cache follows it between the replicas of two real nodes."""

import threading
import time
from contextlib import contextmanager

import pytest

from tests.e2e.cluster import wait_until
from tests.e2e.rpc_splits import share_secret
from tests.engine.inference.llamacpp.random_gguf import write_model
from tests.engine.inference.llamacpp_env import BACKEND_ENVS
from tests.support.agent_traffic import invent_text
from tests.support.tiers import sample

pytestmark = pytest.mark.slow
CONTEXT = 16384
ENGINES = ("mlx", "llamacpp")
ONLY_Z = [[ord("z"), 100]]


@pytest.fixture(scope="module")
def homes(new_home):
    desk, laptop = homes = new_home(), new_home()
    for home in homes:
        home.environment |= BACKEND_ENVS["llamacpp"]()
    share_secret(homes)
    desk.start("--threads", 1, name="desk")
    laptop.start("--threads", 1, name="laptop", peer=desk)
    return homes


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """A model whose prefill takes much longer than a copy of its cache."""
    return write_model(tmp_path_factory.mktemp("model") / "m.gguf", hidden=128, intermediate=8192, context=CONTEXT)


@pytest.fixture
def engine(request, homes):
    yield request.param
    homes[0].exo("node", "uncordon", "laptop").ok()
    homes[0].clear()


@pytest.fixture
def place(homes, model, engine):
    options = "--engine", engine, "--context", CONTEXT, "--draft", "none", "--new"
    return lambda node: homes[0].exo("place", model, *options, "--nodes", node, seconds=120).ok().out.strip()


def chat(home, messages, text, max_tokens=2, **params):
    """Add a turn to `messages`, and return its result."""
    messages.append({"role": "user", "content": text})
    item = home.call(
        "chat",
        messages=messages,
        sampling={"max_tokens": max_tokens},
        logit_bias=ONLY_Z,
        deadline_seconds=120,
        **params,
    )["item"]
    messages.append({"role": "assistant", "content": "z" * max_tokens})
    assert item["usage"]["tokens"] == max_tokens
    return item


def is_warm(item):
    return item["usage"]["cached_tokens"] > 0.95 * item["usage"]["prompt_tokens"]


def explain_transfer(home, item):
    task_id = item["task_id"]
    wait_until(lambda: any(event["task_id"] == task_id for event in home.events("TaskDeleted")), "the logged task")
    report = home.exo("replay", "--why", task_id).ok().out
    [line] = [line for line in report.splitlines() if line.strip().startswith("transfer")]
    return line


@contextmanager
def throttle(home):
    """Let a node's runner work only a small part of the time."""
    processes, is_over = home.children(), threading.Event()

    def alternate():
        while not is_over.wait(0.002):
            for process in processes:
                process.suspend()
            time.sleep(0.05)
            for process in processes:
                process.resume()

    thread = threading.Thread(target=alternate)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


@pytest.mark.parametrize("engine", sample(ENGINES, "mlx", rest=pytest.mark.explore), indirect=True)
def test_drain_hands_over_every_conversation(homes, place):
    desk, laptop = homes
    place("laptop")
    conversations = {"first": [], "second": []}
    for name, messages in conversations.items():
        chat(desk, messages, invent_text(name, 1000))
    desk.exo("node", "drain", "laptop", seconds=120).ok()
    assert laptop.runner_processes() == []
    assert [is_warm(chat(desk, messages, "and?")) for messages in conversations.values()] == [True, True]
    assert not [file for home in homes for file in home.find_files_containing(invent_text("first", 1000)[:40].encode())]


def test_model_that_was_placed_before_a_peer_joined_hands_over_its_conversation(new_home, model):
    desk, laptop = homes = new_home(), new_home()
    for home in homes:
        home.environment |= BACKEND_ENVS["llamacpp"]()
    share_secret(homes)
    desk.start("--threads", 1, name="desk")
    desk.exo("place", model, "--engine", "llamacpp", "--context", CONTEXT, seconds=120).ok()
    chat(desk, messages := [], invent_text("alone", 1000))
    laptop.start("--threads", 1, name="laptop", peer=desk)
    desk.exo("node", "drain", "desk", seconds=120).ok()
    assert is_warm(chat(desk, messages, "and?"))
    for home in homes:
        home.stop()


@pytest.mark.parametrize("engine", sample(ENGINES, "llamacpp", rest=pytest.mark.explore), indirect=True)
def test_rollout_keeps_the_conversation(homes, model, engine):
    desk, _ = homes
    messages, turns = [], []
    for context, text in ((CONTEXT - 1024, invent_text("rollout", 1000)), (CONTEXT, "and?")):
        placement = f"[models.'{model}']\nengine = '{engine}'\ncontext = {context}\nnodes = ['desk']"
        desk.exo("apply", "-f", "-", stdin=placement, seconds=120).ok()
        turns.append(chat(desk, messages, text))
    assert turns[0]["instance_id"] != turns[1]["instance_id"]
    assert is_warm(turns[1])


@pytest.mark.explore  # The router decides by the speeds that it has measured.
@pytest.mark.parametrize("engine", ["mlx"], indirect=True)
def test_remote_prefill_then_a_move_from_a_lost_source(homes, place):
    desk, laptop = homes
    prefiller, decoder = place("laptop"), place("desk")
    for index in range(3):
        chat(desk, [], invent_text(f"a{index}", 600), model=prefiller)
        chat(desk, [], "hi", 100, model=decoder)
        with throttle(laptop):
            chat(desk, [], "hi", 40, model=prefiller)
        with throttle(desk):
            chat(desk, [], invent_text(f"b{index}", 600), model=decoder)
    for _ in range(3):  # The router expects answers as long as the recent ones.
        chat(desk, [], "hi", 400, model=decoder)
    item = chat(desk, [], invent_text("remote", 4000), 200)
    assert (item["instance_id"], is_warm(item)) == (decoder, True)
    assert f"from {prefiller}, which prefilled for" in explain_transfer(desk, item)

    moved, lost = [], []
    chat(desk, moved, invent_text("moved", 4000), model=prefiller)
    item = chat(desk, moved, "and?", model=decoder)
    assert is_warm(item)
    assert "cached tokens" in explain_transfer(desk, item)

    chat(desk, lost, invent_text("lost", 4000), model=prefiller)
    [runner] = laptop.runner_processes()
    runner.suspend()
    lost.append({"role": "user", "content": "and?"})
    with desk.client() as client:
        events = []
        for event in client.stream("chat", model=decoder, messages=lost, sampling={"max_tokens": 5}, logit_bias=ONLY_Z):
            events.append(event)
            if event.get("text", "").startswith("copying"):
                runner.kill()
    assert "".join(event["text"] for event in events if event["type"] == "chunk") == "zzzzz"
    [started] = [event for event in events if event["type"] == "started"]
    assert "copied nothing" in explain_transfer(desk, started)
