"""Placement acceptance tests: benchmarks, peer model sharing and keep-alive races."""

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


@pytest.mark.parametrize("benchmark", [bench.placement, bench.store], ids=["placement", "store"])
def test_placement_benchmarks_meet_thresholds(hold, benchmark):
    hold(benchmark.run())


@pytest.fixture
def hub():
    with running(Hub(files={**NEEDED, LARGE: safetensors(LARGE_BYTES)})) as hub:
        yield hub


def test_large_model_is_downloaded_from_hub_once(cluster, hub, figure):
    homes, start = cluster(3), time.monotonic()
    place_on_each(homes)
    wait_until(lambda: all(model(home).exists() for home in homes), "the model on every node", 120)
    seconds = time.monotonic() - start
    served, size = hub.served_bytes, len(hub.files[LARGE])
    figure("200 MB to three nodes", f"{served / size:.3f} times served, {seconds:.1f} s", "once")
    assert served == size
    assert all(model(home).read_bytes() == hub.files[LARGE] for home in homes)


def test_chats_racing_keep_alive_expiry_are_not_interrupted(new_home, script, figure):
    """The model runs on a follower, so the master may unload it before learning of a new chat."""
    first, second = new_home(), new_home()
    first.start(name="first")
    second.start(engine=script("token here"), name="second", peer=first)
    wait_until(lambda: len(first.nodes()) == 2, "two nodes")
    rng, outcomes = random.Random(5), Counter()
    for _ in range(CHATS):
        second.exo("place", "m", "--nodes", "second", "--keep-alive", "1s").ok()
        second.call("chat", model="m", messages=ASKED)
        time.sleep(rng.uniform(0.95, 1.25))
        try:
            outcomes[second.call("chat", model="m", messages=ASKED)["item"]["finish_reason"]] += 1
        except ExoError as error:
            outcomes[error.code] += 1
    events = [record["event"] for record in first.records()]
    n_canceled = sum(event.get("task_status") == "Cancelled" for event in events)
    figure(f"{CHATS} chats near keep-alive expiry", f"{dict(outcomes)}, {n_canceled} raced", "none interrupted")
    assert outcomes.keys() == {"stop", "no_instance"}, "a chat must complete or fail with the retryable no_instance"
