"""SmolLM3-3B, a reasoning model, converted to 4 bits, on one node and split over two."""

import json
import sys

import pytest

from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.loading.quantize import quantize_model
from tests.models.conversion import check_perplexity, convert_model
from tests.models.model_cache import REPOS
from tests.models.weather_tool import MESSAGES, TOOLS

pytestmark = [pytest.mark.numerics, pytest.mark.timeout(3600)]
ON_ONE_NODE = pytest.mark.parametrize("chat", [1], ids="{}node".format, indirect=True)
"""For long answers that test a parser, which only the first rank runs."""


@pytest.fixture(scope="module", params=[1, 2], ids="{}node".format)
def chat(request, model_cache, get_cluster):
    """A function that runs `exo chat` with greedy decoding and returns its item."""
    model_cache.checkpoint("3b")
    first, *others = nodes = get_cluster("mlx", request.param)
    model, path = convert_model(first, REPOS["3b"])
    for node in others:
        node.exo("models", "import", path, model)
    names = ",".join(node.name for node in nodes)
    instance = first.exo(
        "place", model, "--context", 1024, "--min-nodes", len(nodes), "--nodes", names, "--timeout", "30m"
    )
    try:
        assert set(instance["nodes"]) == {node.id for node in nodes}
        yield lambda *args: first.exo("chat", "--no-start", "--no-place", "--temperature", 0, *args)
    finally:
        first.exo("delete", instance["instance_id"])


def test_answers_without_reasoning(chat):
    answer = chat("--no-think", "What is the capital of France? Answer in one word.")
    assert "Paris" in answer["text"]
    assert (answer["finish_reason"], answer.get("reasoning")) == ("stop", None)


@ON_ONE_NODE
def test_reasoning_is_separate_from_the_answer(chat):
    """Without its default system prompt, the converted model may leave its reasoning empty."""
    answer = chat("What is 2 + 3? Give only the number.")
    assert "5" in answer["text"]
    assert answer["finish_reason"] == "stop"
    assert answer["reasoning"].strip()
    assert "think>" not in answer["reasoning"] + answer["text"]


def test_answers_after_its_reasoning_is_cut(chat):
    answer = chat("--max-tokens", 64, "What is 17 times 3?")
    assert answer["reasoning"].endswith("Time to give the final answer.\n")
    assert "51" in answer["text"]


@ON_ONE_NODE
def test_chooses_a_valid_tool_call(chat, tmp_path):
    (tmp_path / "tools.json").write_text(json.dumps(TOOLS))
    answer = chat("--no-think", "--tools", tmp_path / "tools.json", MESSAGES[0]["content"])
    calls = [(call["name"], json.loads(call["arguments"])) for call in answer.get("calls", ())]
    assert calls == [("get_weather", {"city": "Oslo"})], answer


@pytest.mark.parametrize("bits", [4, 8])
def test_perplexity_is_within_one_percent_of_mlx_lm(bits, model_cache, tmp_path):
    if sys.platform != "linux" or device.on_gpu():
        pytest.skip("needs Linux without a GPU")
    path = quantize_model(model_cache.checkpoint("3b"), model_cache.root / f"SmolLM3-3B-{bits}bit", bits)
    check_perplexity(path, tmp_path)
