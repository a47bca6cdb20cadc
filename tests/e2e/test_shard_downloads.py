"""Each node downloads only the weight files that its shard needs."""

from collections import Counter

import pytest

from tests.engine.inference.tiny_models import split_weights
from tests.support.fake_hub import FakeHub, serve_hub
from tests.support.tiny_architectures import write_tiny_model

pytestmark = pytest.mark.long
CHAT_ARGS = ("chat", "hello", "--max-tokens", 12, "--temperature", 0)


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """Model files with two layers each: layers 0-5 in files 1-3, and the norm and LM head in file 4."""
    model_dir = split_weights(write_tiny_model(tmp_path_factory.mktemp("cut") / "m", "llama", narrow=True), 2)
    return {path.name: path.read_bytes() for path in model_dir.iterdir()}


def list_weight_file_numbers(home):
    return sorted(int(path.name[6:11]) for path in (home.paths.models / "org--tiny").glob("model-*"))


def test_node_downloads_shard_files_first_and_remainder_on_demand(new_home, files):
    with serve_hub(FakeHub(files=files)) as hub:
        first, second = new_home(), new_home()
        for name, home, options in (("first", first, {}), ("second", second, {"peer": first})):
            home.environment["HF_ENDPOINT"] = hub.url
            home.start(name=name, **options)

        instance = first.exo("place", "org/tiny", "--layers", "first=3,second=3", "-o", "json").ok().item
        assert (list_weight_file_numbers(first), list_weight_file_numbers(second)) == ([1, 2, 4], [2, 3])
        sharded_output = first.exo(*CHAT_ARGS).ok().out
        [local_model] = [
            item for item in second.exo("models", "list", "-o", "json").ok().items if item["model"] == "org/tiny"
        ]
        assert (local_model["state"], local_model["layers"]) == ("partial", [[2, 6]])
        second.exo("models", "path", "org/tiny").failed(3, "is missing model-00001-of-00004.safetensors")
        assert "only some layers are downloaded" in second.exo("models", "verify", "org/tiny").ok().err

        first.exo("delete", instance["instance_id"]).ok()
        second.exo("place", "org/tiny", "--nodes", "second").ok()
        assert (list_weight_file_numbers(first), list_weight_file_numbers(second)) == ([1, 2, 4], [1, 2, 3, 4])
        assert second.exo(*CHAT_ARGS).ok().out == sharded_output
        assert second.exo("models", "verify", "org/tiny", "-o", "json").ok().item["missing"] == []
        request_counts = Counter(
            item.file for item in hub.requests if item.file.endswith(".safetensors") and not item.byte_range
        )
        assert set(request_counts.values()) == {1}, "other copies came from the peer"

        second.clear()
        second.exo("models", "rm", "org/tiny").ok()
        assert not (second.paths.models / "org--tiny").exists()
        for home in (first, second):
            progress_kinds = {item["event"].get("download_progress", {}).get("kind") for item in home.records()}
            assert not progress_kinds & {"DownloadFailed", "DownloadPending"}
