"""Real nodes and a hub: a model comes from outside once, whoever dies or lies on the way."""

import signal
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from tests.e2e.cluster import called, wait_until
from tests.support.fake_hub import LARGE, NEEDED, Hub, running, safetensors

pytestmark = pytest.mark.long
LONG = safetensors(12 << 20)
FILES = {**NEEDED, LARGE: LONG}


@pytest.fixture
def hub():
    with running(Hub(files=FILES, slowness_seconds=0.01)) as hub:
        yield hub


@pytest.fixture
def cluster(new_home, hub):
    """A function that starts so many nodes that know each other; in the order of their ids."""
    started = []

    def start(count, *options, **environment):
        for _ in range(count):
            home = new_home()
            home.environment |= {"HF_ENDPOINT": hub.url} | environment
            home.start(*options, **({"peer": started[0]} if started else {}))
            started.append(home)
        wait_until(lambda: all(len(home.nodes()) == len(started) for home in started), "all nodes")
        return sorted(started, key=lambda home: home.show()["node_id"])

    yield start
    for home in started:
        home.close()


def model(home, file=LARGE):
    return home.paths.models / "org--tiny" / file


def partial(home):
    return home.paths.models / "org--tiny" / f".{LARGE}.partial"


def place_on_each(homes, by=None):
    """An instance on every node, all at about the same moment; asked `by` another node, or of each itself."""

    def place(home):
        (by or home).call("place", model="org/tiny", engine="mlx", new=True, nodes=[home.show()["node_id"]])

    with ThreadPoolExecutor() as pool:
        list(pool.map(place, homes))


def all_have_it(homes, seconds=60):
    wait_until(lambda: all(model(home).exists() for home in homes), "the model on every node", seconds)
    for home in homes:
        assert {name: model(home, name).read_bytes() for name in FILES} == FILES
        assert not partial(home).exists()


def fetching(homes):
    """The one node that asks the hub."""
    found = wait_until(lambda: [home for home in homes if called(home.children(), "files")], "a fetch")
    assert len(found) == 1
    return found[0]


def test_three_nodes_fetch_a_model_once(cluster, hub):
    homes = cluster(3)
    place_on_each(homes)
    all_have_it(homes)
    assert hub.served_bytes == len(LONG)
    assert [hub.spans(name) for name in FILES if name != "config.json"] == [[None]] * 2
    for home in homes:
        told = [each["event"]["download_progress"] for each in home.records() if "download_progress" in each["event"]]
        here = [each["downloaded_bytes"] for each in told if each["node_id"] == home.show()["node_id"]]
        assert here == sorted(here)


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
def test_when_the_node_that_fetches_is_gone_another_goes_on_from_there(cluster, hub, how):
    hub.slowness_seconds = 0.03
    homes = cluster(3)
    place_on_each(homes)
    first = fetching(homes)
    others = [home for home in homes if home is not first]
    wait_until(
        lambda: all(partial(home).exists() and partial(home).stat().st_size > 1 << 20 for home in others), "1 MB"
    )
    for process in (psutil.Process(first.pid), *first.children()):
        process.send_signal(how)
    all_have_it(others)
    began, went_on = hub.spans()
    assert began is None
    assert int(went_on.removeprefix("bytes=").rstrip("-")) > 1 << 20
    for process in (psutil.Process(first.pid), *first.children()) if how == signal.SIGSTOP else ():
        process.send_signal(signal.SIGCONT)


def test_wrong_bytes_of_a_node_get_no_name(cluster, hub):
    homes = cluster(3)
    place_on_each(homes[:1])
    all_have_it(homes[:1])
    with model(homes[0]).open("r+b") as file:
        file.seek(5 << 20)
        file.write(b"wrong")
    place_on_each(homes[1:])
    all_have_it(homes[1:])
    assert hub.served_bytes > len(LONG), "nobody else had the right ones"


def test_who_does_not_share_neither_asks_nor_gives(cluster, hub):
    [home] = alone = cluster(1, "--no-share")
    place_on_each(alone)
    all_have_it(alone)
    homes = [each for each in cluster(2) if each is not home]
    place_on_each(homes)
    all_have_it(homes)
    assert hub.served_bytes == 2 * len(LONG)


def test_a_node_without_a_way_out_has_it_from_the_others(cluster, hub):
    [first] = cluster(1)
    place_on_each([first])
    all_have_it([first])
    hub.status = 500
    [offline] = [home for home in cluster(1, HF_HUB_OFFLINE="1") if home is not first]
    place_on_each([offline], by=first)
    all_have_it([offline])
