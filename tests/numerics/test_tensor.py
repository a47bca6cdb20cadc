"""Uneven tensor parallelism: every architecture on tiny models, and a real model on three nodes."""

import os

import pytest

from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.strategies import tensor
from exo_cli.engine.system.home.cluster_files import write_secret
from tests.e2e.cluster import wait_until
from tests.engine.inference.reference_logits import find_mismatches
from tests.engine.inference.tensor_splits import SPLITS, measure_split_errors

pytestmark = pytest.mark.numerics


@pytest.mark.parametrize("quantized", [False, True], ids=["float", "4bit"])
@pytest.mark.parametrize("split", SPLITS)
def test_every_architecture_matches_its_unsplit_logits(tmp_path, split, quantized):
    errors = measure_split_errors(tmp_path, sorted(tensor.architectures), SPLITS[split], quantized=quantized)
    assert find_mismatches(errors) == {}


def test_smollm2_answers_on_three_nodes(model_cache, new_home):
    """Its 32 heads do not divide by three."""
    model = model_cache.checkpoint("1.7b")
    first, *others = homes = [new_home() for _ in range(3)]
    secret = Secret(os.urandom(32))
    for home in homes:
        write_secret(home.path / "data" / "secret", secret)
    first.start()
    for home in others:
        home.start(peer=first)
    wait_until(lambda: len(first.nodes()) == 3, "three nodes")
    options = "--strategy", "tensor", "--min-nodes", 3, "--context", 512, "-o", "json"
    item = first.exo("place", model, *options, seconds=600).ok().item
    assert (len(item["shares"]), item["encrypted"]) == (3, True)
    question = "What is the capital of France? Answer in one sentence."
    assert (
        "Paris"
        in first.exo("chat", "-m", model, "--temperature", 0, "--max-tokens", 16, question, seconds=300).ok().out
    )
