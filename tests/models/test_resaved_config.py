"""SmolLM2 as transformers 5 saves it, which moves the RoPE base. With the default base, it forgets distant text."""

import json
import shutil

import pytest
from transformers import AutoConfig

from tests.support.tiers import sample

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

FILLER = "Rain fell over quiet hills, and rivers ran down to meet a calm sea. "
# transformers answers "My dog is Zanzibar." A model of this size fails many other wordings.
PROMPT = f"My dog is called Zanzibar. Zanzibar is a good dog.\n\n{FILLER * 156}\n\nWhat is the name of my dog?"


@pytest.fixture(scope="module")
def resaved(model_cache, tmp_path_factory):
    folder = shutil.copytree(model_cache.checkpoint("135m"), tmp_path_factory.mktemp("resaved") / "smollm2")
    AutoConfig.from_pretrained(folder).save_pretrained(folder)
    config = json.loads((folder / "config.json").read_text())
    assert "rope_theta" not in config
    assert config["rope_parameters"]["rope_theta"] == 100_000
    yield folder
    shutil.rmtree(folder)


@pytest.mark.parametrize("n_nodes", sample([1, 2], 2, rest=pytest.mark.numerics), ids="{}node".format)
def test_long_recall(resaved, get_cluster, n_nodes):
    nodes = get_cluster("mlx", n_nodes)
    exo, names = nodes[0].exo, ",".join(node.name for node in nodes)
    try:
        instance = exo(
            "place", resaved, "--context", 3072, "--min-nodes", n_nodes, "--nodes", names, "--timeout", "30m"
        )
        answer = exo("chat", "--no-start", "--no-place", "--temperature", 0, "--max-tokens", 16, PROMPT)
    finally:
        for instance_id in {runner["instance_id"] for runner in exo("runners")}:
            exo("delete", instance_id)
    assert len(instance["nodes"]) == n_nodes
    assert answer["usage"]["prompt_tokens"] >= 2500
    assert "Zanzibar" in answer["text"]
