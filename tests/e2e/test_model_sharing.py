"""Peer downloads: a cluster fetches each model from the hub once and tolerates failed or corrupt peers."""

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
    """Factory that adds `count` nodes to the cluster and returns all nodes sorted by ID."""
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
    """Place an instance on every node concurrently. Each request goes to `via`, or to the target node by default."""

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
    """Wait for a node to start downloading from the hub, and assert that it is the only one."""
    downloaders = wait_until(lambda: [home for home in homes if called(home.children(), "files")], "a fetch")
    assert len(downloaders) == 1
    return downloaders[0]


def test_three_nodes_download_from_hub_once(cluster, hub):
    homes = cluster(3)
    place_on_each(homes)
    all_have_it(homes)
    assert hub.served_bytes == len(LONG)
    assert [hub.spans(name) for name in FILES if name != "config.json"] == [[None]] * 2
    for home in homes:
        updates = [
            item["event"]["download_progress"] for item in home.records() if "download_progress" in item["event"]
        ]
        byte_counts = [item["downloaded_bytes"] for item in updates if item["node_id"] == home.show()["node_id"]]
        assert byte_counts == sorted(byte_counts)


@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGSTOP])
def test_peer_resumes_hub_download_when_downloader_fails(cluster, hub, signum):
    hub.slowness_seconds = 0.03
    homes = cluster(3)
    place_on_each(homes)
    first = fetching(homes)
    others = [home for home in homes if home is not first]
    wait_until(
        lambda: all(partial(home).exists() and partial(home).stat().st_size > 1 << 20 for home in others), "1 MB"
    )
    for process in (psutil.Process(first.pid), *first.children()):
        process.send_signal(signum)
    all_have_it(others)
    first_range, resumed_range = hub.spans()
    assert first_range is None
    assert int(resumed_range.removeprefix("bytes=").rstrip("-")) > 1 << 20
    for process in (psutil.Process(first.pid), *first.children()) if signum == signal.SIGSTOP else ():
        process.send_signal(signal.SIGCONT)


def test_corrupt_peer_data_is_discarded(cluster, hub):
    homes = cluster(3)
    place_on_each(homes[:1])
    all_have_it(homes[:1])
    with model(homes[0]).open("r+b") as file:
        file.seek(5 << 20)
        file.write(b"wrong")
    place_on_each(homes[1:])
    all_have_it(homes[1:])
    assert hub.served_bytes > len(LONG), "only the hub has a valid copy"


def test_no_share_node_does_not_serve_peers(cluster, hub):
    [home] = isolated = cluster(1, "--no-share")
    place_on_each(isolated)
    all_have_it(isolated)
    homes = [peer for peer in cluster(2) if peer is not home]
    place_on_each(homes)
    all_have_it(homes)
    assert hub.served_bytes == 2 * len(LONG)


def test_offline_node_downloads_from_peers(cluster, hub):
    [first] = cluster(1)
    place_on_each([first])
    all_have_it([first])
    hub.status = 500
    [offline] = [home for home in cluster(1, HF_HUB_OFFLINE="1") if home is not first]
    place_on_each([offline], by=first)
    all_have_it([offline])
