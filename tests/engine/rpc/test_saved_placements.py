"""An unloaded model returns as its owner placed it, checked through the real handlers."""

from random import Random
from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.errors import InfeasibleError, NotFoundError, UnavailableError
from exo_cli.engine.core.placement_options import PlacementOptions, options_of
from exo_cli.engine.core.protocol.commands import ReportNodeLost
from exo_cli.engine.core.state import load
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.store.adapters import card_from_adapter_config
from tests.support import stand_in_node
from tests.support.builders import make_state
from tests.support.households import make_gpu, make_household, make_mac, make_pc
from tests.support.reconciling import declared_specs
from tests.support.stand_in_node import StandInNode

MODEL = "qwen3-4b"
COMMON = {"context_tokens": 2048, "kv_bits": 8, "threads": 2, "keep_alive_seconds": 60, "force": True, "pin": True}
COMMON |= {"reschedule": False, "draft": "none"}
# The model, the options that go together, and those that are drawn independently.
CASES = [
    (MODEL, {"engine": "mlx"}, {"min_nodes": 2, "strategy": "auto", "transport": "tcp", "draft": "qwen3-0.6b"}),
    (MODEL, {"nodes": ["b", "a"], "layers": [10, 26], "engine": "mlx"}, {"adapter": "org/lora"}),
    (MODEL, {"engine": "llamacpp"}, {"batch_tokens": 64, "processor": "cpu", "nodes": ["b"]}),
    ("qwen3-30b-a3b", {"engine": "llamacpp"}, {"mmap_experts": True, "expert_cache": False, "expert_cpu_percent": 50}),
]


def make_node(**options):
    return StandInNode(make_household(make_mac("a", 32), make_pc("b", 64, make_gpu(12, llamacpp="cuda"))), **options)


def call(node, method, **params):
    return trio.run(getattr(InstanceHandlers(node), method), params, None)


def reload(node, model=MODEL, **params):
    """Unload every instance, restart from a snapshot, and return the item of the instance that a request gets."""
    for instance_id in list(node.state.instances):
        call(node, "delete", instance_id=instance_id, unload=True)
    node.state = load(node.state.dump())
    return node.place(model, again=True, evict=True, takes_turns=True, **params)["item"]


def describe(node):
    [instance] = node.state.instances.values()
    return instance.model_dump_json().replace(instance.instance_id, "")


@pytest.mark.long
def test_every_option_survives_an_unload(monkeypatch):
    find_card = stand_in_node.find_catalog_card
    covered = {"new", "evict", "overcommit"}  # These describe only the call.
    adapter = card_from_adapter_config("org/lora", {"peft_type": "LORA"}, 1000)
    adapter = adapter.model_copy(update={"commit": "0" * 40})
    monkeypatch.setattr(stand_in_node, "find_catalog_card", lambda name: adapter if "lora" in name else find_card(name))
    for seed in range(24):
        rng, node, (model, required, optional) = Random(seed), make_node(), CASES[seed % len(CASES)]
        options = required | {key: value for key, value in (COMMON | optional).items() if rng.random() < 0.5}
        node.place(model, **options)
        before = describe(node)
        reload(node, options.get("adapter", model))
        assert describe(node) == before, options
        covered |= options.keys()
    assert covered == options_of(PlacementOptions).keys()


@pytest.mark.long
def test_only_the_owner_changes_what_is_saved():
    node = make_node()
    item = node.place(MODEL, context_tokens=1024, kv_bits=8)["item"]
    node.place(MODEL, keep_alive_seconds=600)
    call(node, "set_keep_alive", instance_id=item["instance_id"], keep_alive_seconds=1)
    node.place(MODEL, new=True, reschedule=False)
    for requested, expected in ((4096, 4096), (512, 1024), (None, 1024)):
        item = reload(node, context_tokens=requested)
        assert (item["context_tokens"], item["kv_bits"], item["keep_alive_seconds"]) == (expected, 8, 600)
    node.place(MODEL, context_tokens=2048)
    call(node, "delete", instance_id=item["instance_id"])
    item = reload(node)
    assert (item["context_tokens"], item.get("kv_bits")) == (2048, 8)


@pytest.mark.parametrize("way", ["loaded", "unloaded", "files"])
def test_deletion_forgets_a_placement(way):
    node = make_node()
    node.place(MODEL, context_tokens=1024, nodes=["a"])
    call(node, "delete", instance_id=MODEL, unload=way != "loaded")
    if way == "unloaded":
        call(node, "delete", instance_id=MODEL)
    elif way == "files":
        trio.run(InstanceHandlers(node).forget_model, MODEL)
    assert declared_specs(node.state) == {}


def test_deleting_one_replica_saves_the_other():
    node = make_node()
    node.place(MODEL, context_tokens=1024)
    call(node, "delete", instance_id=node.place(MODEL, context_tokens=2048, new=True)["item"]["instance_id"])
    assert reload(node)["context_tokens"] == 1024


@pytest.mark.long
def test_pin_changes_in_place_and_is_named_in_a_refusal():
    node = StandInNode(make_household(make_mac("a", 32)))
    node.place("qwen3-32b", context_tokens=512, keep_alive_seconds=60)
    item = node.place("qwen3-32b", pin=True)["item"]
    assert (item["changed"], item["pin"], item["keep_alive_seconds"]) == ("changed", True, 60)
    with pytest.raises(InfeasibleError, match="pinned, and so not evicted") as raised:
        node.place("qwen3-30b-a3b", evict=True, takes_turns=True)
    assert "in_use" not in raised.value.details
    assert "pin" not in node.place("qwen3-32b", pin=False)["item"]


@pytest.mark.long
def test_saved_force_covers_neither_a_neighbor_nor_a_longer_context():
    node = StandInNode(make_household(make_mac("a", 16)))
    node.place("qwen3-32b", context_tokens=512, force=True)
    with pytest.raises(InfeasibleError):
        reload(node, "qwen3-32b", context_tokens=8192)
    other, request = node.place(MODEL)["item"], {"again": True, "evict": True, "takes_turns": True}
    with pytest.raises(InfeasibleError, match="blocked by instances in use"):
        node.place("qwen3-32b", **request)
    node.state.runners |= make_state(runners={other["runners"][0]: "Ready"}).runners
    assert node.place("qwen3-32b", **request)["item"]["evicted"] == [other["instance_id"]]


def test_guest_gets_only_the_stored_format():
    with pytest.raises(NotFoundError, match="neither placed nor stored"):
        make_node().place(MODEL, stored_only=True)
    for model_id in stand_in_node.load_catalog()[MODEL].model_ids:
        assert make_node(stored_ids=[model_id]).place(MODEL, stored_only=True)["item"]["model"] == model_id


def test_guest_cannot_download_the_base_of_a_stored_adapter(monkeypatch):
    find_card, base = stand_in_node.find_catalog_card, stand_in_node.load_catalog()[MODEL].repository
    adapter = card_from_adapter_config("org/lora", {"peft_type": "LORA", "base_model_name_or_path": base}, 1000)
    adapter = adapter.model_copy(update={"commit": "0" * 40})
    monkeypatch.setattr(stand_in_node, "find_catalog_card", lambda name: adapter if "lora" in name else find_card(name))
    with pytest.raises(NotFoundError, match=f"{base}' is neither placed nor stored"):
        make_node(stored_ids=["org/lora"]).place("org/lora", stored_only=True)
    assert make_node(stored_ids=["org/lora", base]).place("org/lora", stored_only=True)["item"]["model"] == "org/lora"


@pytest.mark.parametrize("options", [{"nodes": ["b"]}, {"nodes": ["b", "a"], "layers": [10, 26]}])
def test_saved_placement_waits_for_a_lost_node_but_not_for_a_retired_one(options):
    node = make_node()
    node.state.roster = {"a": 0, "b": 1}
    node.discovery = SimpleNamespace(known_peers=SimpleNamespace(lost_names={"b": "lap"}))
    instance_id = node.place(MODEL, engine="mlx", context_tokens=2048, pin=True, **options)["item"]["instance_id"]
    call(node, "delete", instance_id=instance_id, unload=True)
    trio.run(InstanceHandlers(node).submit, ReportNodeLost(node_id="b"), {})
    with pytest.raises(UnavailableError, match="lap, which is not in contact"):
        reload(node)
    trio.run(InstanceHandlers(node).submit, ReportNodeLost(node_id="b", reason="retired"), {})
    item = reload(node)
    assert (item["nodes"], item["context_tokens"], item["pin"]) == (["a"], 2048, True)
