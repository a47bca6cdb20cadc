"""The `ensure` RPC, with the real handlers on a simulated cluster."""

import pytest

from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.protocol import rpc
from tests.sim.laws import MODEL, LawScenario, Version


def start(**options):
    scenario = LawScenario()
    scenario.apply(Version(**options))
    return scenario


def ensure(scenario, **params):
    return scenario.gateway.call(rpc.ensure(**{"model": MODEL} | params))["item"]


def list_contexts(scenario):
    return sorted(item["context_tokens"] for item in scenario.gateway.list_instances())


def test_missing_model_is_loaded_once():
    scenario = LawScenario()
    first, second = ensure(scenario), ensure(scenario, model=None)
    assert (first["status"], first["changed"], first["capabilities"]) == ("ready", "created", ["completion"])
    assert (second["instance_id"], second["changed"]) == (first["instance_id"], "unchanged")


def test_loading_instance_is_returned_without_wait():
    scenario = LawScenario()
    first, second = ensure(scenario, wait=False), ensure(scenario, wait=False)
    assert (first["status"] != "ready", second["instance_id"]) == (True, first["instance_id"])


@pytest.mark.parametrize(
    ("params", "message"),
    [
        ({"place": False}, "no instance of"),
        ({"context_tokens": 8192, "preferred_context_tokens": 16_384}, "supports at most 4096"),
        ({"capability": "embedding"}, "does not support embeddings"),
        ({"capability": "flight"}, "capability must be one of"),
    ],
)
def test_refusal_loads_nothing(params, message):
    scenario = LawScenario()
    with pytest.raises(ExoError, match=message):
        ensure(scenario, **params)
    assert list_contexts(scenario) == []


def test_preferred_context_is_capped_at_the_models():
    assert ensure(LawScenario(), context_tokens=512, preferred_context_tokens=65_536)["context_tokens"] == 4096


def test_other_cache_precision_needs_another_instance():
    scenario = LawScenario()
    assert [ensure(scenario, kv_bits=bits).get("kv_bits") for bits in (None, 8)] == [None, 8]


@pytest.mark.long
def test_longer_context_replaces_one_replica_until_it_is_idle():
    scenario = start(replicas=2, context=256, keep_alive="forever")
    assert ensure(scenario, context_tokens=1024)["context_tokens"] == 1024
    scenario.world.run(scenario.world.now + 30)
    assert list_contexts(scenario) == [256, 1024]
    scenario.world.run(scenario.world.now + 16 * 60)
    assert list_contexts(scenario) == [256, 256]
