"""Peer downloads: a cluster fetches each model from the hub once and tolerates failed or corrupt peers."""

import signal
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from exo_cli.engine.core.protocol import rpc
from tests.e2e.cluster import filter_by_argument, wait_until
from tests.support.fake_hub import REQUIRED_FILES, SKIP_MODEL_CHECK, WEIGHTS_FILE, FakeHub, make_safetensors, serve_hub

pytestmark = pytest.mark.long
WEIGHTS = make_safetensors(12 << 20)
FILES = {**REQUIRED_FILES, WEIGHTS_FILE: WEIGHTS}


@pytest.fixture
def hub():
    with serve_hub(FakeHub(files=FILES, chunk_delay_seconds=0.01)) as hub:
        yield hub


@pytest.fixture
def start_nodes(new_home, hub):
    """Factory that adds `count` nodes to the cluster and returns all nodes sorted by ID."""
    started = []

    def start(count, *options, **environment):
        for _ in range(count):
            home = new_home()
            home.environment |= SKIP_MODEL_CHECK | {"HF_ENDPOINT": hub.url} | environment
            home.start(*options, **({"peer": started[0]} if started else {}))
            started.append(home)
        wait_until(lambda: all(len(home.nodes()) == len(started) for home in started), "all nodes")
        return sorted(started, key=lambda home: home.show()["node_id"])

    yield start
    for home in started:
        home.close()


def get_model_file(home, file=WEIGHTS_FILE):
    return home.paths.models / "org--tiny" / file


def get_partial_file(home):
    return home.paths.models / "org--tiny" / f".{WEIGHTS_FILE}.partial"


def place_on_each(homes, via=None):
    """Place an instance on every node concurrently. Each request goes to `via`, or to the target node by default."""

    def place(home):
        with (via or home).client() as client:
            client.call(rpc.place(model="org/tiny", engine="mlx", new=True, nodes=[home.show()["node_id"]]))

    with ThreadPoolExecutor() as pool:
        list(pool.map(place, homes))


def wait_for_downloads(homes, seconds=60):
    wait_until(lambda: all(get_model_file(home).exists() for home in homes), "the model on every node", seconds)
    for home in homes:
        assert {name: get_model_file(home, name).read_bytes() for name in FILES} == FILES
        assert not get_partial_file(home).exists()


def find_hub_downloader(homes):
    """Wait for a node to start downloading from the hub, and assert that it is the only one."""
    downloaders = wait_until(
        lambda: [home for home in homes if filter_by_argument(home.children(), "files")], "a fetch"
    )
    assert len(downloaders) == 1
    return downloaders[0]


def test_three_nodes_download_from_hub_once(start_nodes, hub):
    homes = start_nodes(3)
    place_on_each(homes)
    wait_for_downloads(homes)
    assert hub.served_bytes == len(WEIGHTS)
    assert [hub.requested_ranges(name) for name in FILES if name != "config.json"] == [[None]] * 2
    for home in homes:
        updates = [
            item["event"]["download_progress"] for item in home.records() if "download_progress" in item["event"]
        ]
        byte_counts = [item["downloaded_bytes"] for item in updates if item["node_id"] == home.show()["node_id"]]
        assert byte_counts == sorted(byte_counts)


@pytest.mark.parametrize("signum", [pytest.param(signal.SIGKILL, marks=pytest.mark.slow), signal.SIGSTOP])
def test_peer_resumes_hub_download_when_downloader_fails(start_nodes, hub, signum):
    hub.stall_at = 8 << 20
    homes = start_nodes(3)
    place_on_each(homes)
    first = find_hub_downloader(homes)
    others = [home for home in homes if home is not first]
    wait_until(
        lambda: all(
            get_partial_file(home).exists() and get_partial_file(home).stat().st_size > 1 << 20 for home in others
        ),
        "1 MB",
    )
    for process in (psutil.Process(first.pid), *first.children()):
        process.send_signal(signum)
    wait_for_downloads(others)
    first_range, resumed_range = hub.requested_ranges()
    assert first_range is None
    assert int(resumed_range.removeprefix("bytes=").rstrip("-")) > 1 << 20
    for process in (psutil.Process(first.pid), *first.children()) if signum == signal.SIGSTOP else ():
        process.send_signal(signal.SIGCONT)


def test_corrupt_peer_data_is_discarded(start_nodes, hub):
    homes = start_nodes(3)
    place_on_each(homes[:1])
    wait_for_downloads(homes[:1])
    with get_model_file(homes[0]).open("r+b") as file:
        file.seek(5 << 20)
        file.write(b"wrong")
    place_on_each(homes[1:])
    wait_for_downloads(homes[1:])
    assert hub.served_bytes > len(WEIGHTS), "only the hub has a valid copy"


def test_no_share_node_does_not_serve_peers(start_nodes, hub):
    [home] = isolated = start_nodes(1, "--no-share")
    place_on_each(isolated)
    wait_for_downloads(isolated)
    homes = [peer for peer in start_nodes(2) if peer is not home]
    place_on_each(homes)
    wait_for_downloads(homes)
    assert hub.served_bytes == 2 * len(WEIGHTS)


def test_offline_node_downloads_from_peers(start_nodes, hub):
    [first] = start_nodes(1)
    place_on_each([first])
    wait_for_downloads([first])
    hub.status = 500
    [offline] = [home for home in start_nodes(1, HF_HUB_OFFLINE="1") if home is not first]
    place_on_each([offline], via=first)
    wait_for_downloads([offline])
