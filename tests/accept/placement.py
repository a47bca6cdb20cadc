"""Models and placement, in their long forms: the bars, a large model for three nodes, and chats while models go."""

import random
import time
from collections import Counter

import pytest

import bench.placement
import bench.store
from exo_cli.engine.core.errors import ExoError
from tests.e2e import test_model_sharing
from tests.e2e.cluster import wait_until
from tests.e2e.test_model_sharing import model, place_on_each
from tests.support.fake_hub import LARGE, NEEDED, Hub, running, safetensors

LARGE_BYTES = 200 << 20
CHATS = 60
ASKED = [{"role": "user", "content": "hello"}]

cluster = test_model_sharing.cluster


@pytest.mark.parametrize("measured", [bench.placement, bench.store], ids=["placement", "store"])
def test_the_bars(hold, measured):
    hold(measured.run())


@pytest.fixture
def hub():
    with running(Hub(files={**NEEDED, LARGE: safetensors(LARGE_BYTES)})) as hub:
        yield hub


def test_a_large_model_comes_from_outside_once(cluster, hub, figure):
    homes, began = cluster(3), time.monotonic()
    place_on_each(homes)
    wait_until(lambda: all(model(home).exists() for home in homes), "the model on every node", 120)
    seconds = time.monotonic() - began
    served, size = hub.served_bytes, len(hub.files[LARGE])
    figure("200 MB to three nodes", f"{served / size:.3f} times served, {seconds:.1f} s", "once")
    assert served == size
    assert all(model(home).read_bytes() == hub.files[LARGE] for home in homes)


def test_chats_that_begin_when_their_model_is_unloaded_are_not_cut_off(new_home, script, figure):
    """The master is on another node than the model, so it may decide before it hears of a chat."""
    first, second = new_home(), new_home()
    first.start(name="first")
    second.start(engine=script("token here"), name="second", peer=first)
    wait_until(lambda: len(first.nodes()) == 2, "two nodes")
    chance, ends = random.Random(5), Counter()
    for _ in range(CHATS):
        second.exo("place", "m", "--nodes", "second", "--keep-alive", "1s").ok()
        second.call("chat", model="m", messages=ASKED)
        time.sleep(chance.uniform(0.95, 1.25))
        try:
            ends[second.call("chat", model="m", messages=ASKED)["item"]["finish_reason"]] += 1
        except ExoError as error:
            ends[error.code] += 1
    events = [each["event"] for each in first.records()]
    cut_off = sum(each.get("task_status") == "Cancelled" for each in events)
    figure(f"{CHATS} chats about when their model goes", f"{dict(ends)}, {cut_off} in that moment", "none cut off")
    assert ends.keys() == {"stop", "no_instance"}, "answered, or told what lets exo chat place it again"
