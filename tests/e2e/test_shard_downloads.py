"""A model of several files over two real nodes: each fetches the files of its own layers, and the rest later."""

from collections import Counter

import pytest

from tests.e2e.cluster import wait_until
from tests.engine.inference.tiny_models import cut_weights, write_model
from tests.support.fake_hub import Hub, running

pytestmark = pytest.mark.long
SAY = ("chat", "hello", "--max-tokens", 12, "--temperature", 0)


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """Two layers a file: 0 to 5 are in the first three, the norm and the head in the fourth."""
    folder = cut_weights(write_model(tmp_path_factory.mktemp("cut") / "m", "llama"), 2)
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def numbers(home):
    """Which files of weights a node has."""
    return sorted(int(path.name[6:11]) for path in (home.paths.models / "org--tiny").glob("model-*"))


def test_a_node_fetches_what_its_shard_needs_and_later_the_rest(new_home, files):
    with running(Hub(files=files)) as hub:
        first, second = new_home(), new_home()
        for name, home, options in (("first", first, {}), ("second", second, {"peer": first})):
            home.environment["HF_ENDPOINT"] = hub.url
            home.start(name=name, **options)
        wait_until(lambda: len(first.nodes()) == len(second.nodes()) == 2, "two nodes")

        split = first.exo("place", "org/tiny", "--layers", "first=3,second=3", "-o", "json", seconds=90).ok().item
        assert (numbers(first), numbers(second)) == ([1, 2, 4], [2, 3])
        said = first.exo(*SAY, seconds=60).ok().out
        [here] = [each for each in second.exo("models", "list", "-o", "json").ok().items if each["model"] == "org/tiny"]
        assert (here["status"], here["layers"]) == ("partial", [[2, 6]])
        second.exo("models", "path", "org/tiny").failed(3, "lacks model-00001-of-00004.safetensors")
        assert "only some of its layers" in second.exo("models", "verify", "org/tiny").ok().err

        first.exo("delete", split["instance_id"]).ok()
        second.exo("place", "org/tiny", "--nodes", "second", seconds=90).ok()
        assert (numbers(first), numbers(second)) == ([1, 2, 4], [1, 2, 3, 4])
        assert second.exo(*SAY, seconds=60).ok().out == said
        assert second.exo("models", "verify", "org/tiny", "-o", "json").ok().item["missing"] == []
        asked = Counter(each.file for each in hub.asked if each.file.endswith(".safetensors"))
        assert set(asked.values()) == {1}, "all else came from the other node"

        second.clear()
        second.exo("models", "rm", "org/tiny").ok()
        assert not (second.paths.models / "org--tiny").exists()
        for home in (first, second):
            told = {each["event"].get("download_progress", {}).get("kind") for each in home.records()}
            assert not told & {"DownloadFailed", "DownloadPending"}
