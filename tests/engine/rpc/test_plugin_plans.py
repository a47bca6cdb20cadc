"""Placement follows the descriptor that a node reports for an engine plugin."""

import pytest

from exo_cli.engine.core.engine_descriptor import DescribedEngine, EngineDescriptor
from exo_cli.engine.core.errors import InfeasibleError
from exo_cli.engine.core.placement import plan_placement
from exo_cli.engine.core.placement.ledger import Ledger
from exo_cli.engine.core.scheduler.rescheduler import _has_lost_device
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.topology import NodeFacts
from exo_cli.engine.dataplane.response import ResponseTracker
from exo_cli.engine.store.catalogue import load_catalog
from tests.support.builders import make_card, make_place_command, make_state
from tests.support.households import make_gpu, make_household, make_pc
from tests.support.machines import GIB, resolve_engine
from tests.support.stand_in_node import StandInNode

MODEL = "qwen3-8b"
CARD = make_gpu(12, llamacpp="cuda")
GGUF = make_card(source="gguf", path="/m.gguf")


def make_node(*gpus, **fields):
    """Build a PC with the plugin `acme`, which has a descriptor if there are `fields`."""
    described = (DescribedEngine(engine="acme", descriptor=EngineDescriptor(**fields)),) if fields else ()
    return make_pc("pc", 64, *gpus, engines=("mlx", "llamacpp", "acme"), plugin_descriptors=described)


def place(node):
    state = make_state(nodes={"pc": node})
    return plan_placement(state, make_place_command(GGUF, engine="acme:x")).to_instance("k-1")


def resolve(node, card=GGUF, **options):
    return resolve_engine(make_state(nodes={"pc": node}), make_place_command(card, engine="acme", **options))


@pytest.mark.parametrize(
    ("fields", "source"), [({}, "repository"), ({"formats": ("gguf",)}, "gguf"), ({"can_resume": True}, "repository")]
)
def test_catalog_name_means_a_format_that_the_plugin_reads(fields, source):
    item = StandInNode(make_household(make_node(CARD, **fields))).place(MODEL, dry_run=True, engine="acme")["item"]
    assert (item["model"], item["engine"]) == (getattr(load_catalog()[MODEL], source), "acme")


@pytest.mark.parametrize(
    ("formats", "card", "reason"),
    [(("gguf",), make_card(), "only GGUF files"), (("safetensors",), GGUF, "only safetensors models")],
)
def test_other_format_is_refused(formats, card, reason):
    with pytest.raises(InfeasibleError, match=f"the acme engine runs {reason}"):
        resolve(make_node(formats=formats), card)


def test_gpu_plugin_reserves_the_largest_card_of_its_kind():
    node = make_node(make_gpu(8, index=1), CARD, make_gpu(24, "amd"), devices=("cuda",), runner_bytes=GIB)
    instance = place(node)
    [shard] = instance.shards
    assert [(each.device_id, each.memory_bytes) for each in shard.devices] == [(CARD.device_id, shard.memory_bytes)]
    assert shard.memory_bytes > GIB
    idle, loaded = (Ledger(make_state(nodes={"pc": node}, instances=each)) for each in ((), (instance,)))
    assert idle.device("pc", CARD).usable_bytes - loaded.device("pc", CARD).usable_bytes == shard.memory_bytes
    assert idle.ram("pc").usable_bytes == loaded.ram("pc").usable_bytes


def test_gpu_plugin_is_moved_only_if_its_card_has_gone():
    instance = place(make_node(CARD, devices=("cuda",)))
    for gpus, is_lost in (([CARD], False), ([], True)):
        state = make_state(nodes={"pc": make_node(*gpus, devices=("cuda",))}, instances=[instance])
        assert _has_lost_device(state, instance) == is_lost


@pytest.mark.parametrize("fields", [{}, {"devices": ("cpu",)}, {"devices": ("metal", "cpu")}])
def test_plugin_that_cannot_use_the_card_is_planned_in_ram(fields):
    [shard] = place(make_node(CARD, **fields)).shards
    assert shard.devices == ()
    assert shard.memory_bytes > GGUF.storage_bytes


def test_plugin_that_needs_a_gpu_is_refused_without_one():
    state = make_state(nodes={"pc": make_node(devices=("cuda", "rocm"))})
    rejection = plan_placement(state, make_place_command(GGUF, engine="acme"))
    assert rejection.reason == "no node has the acme engine and a cuda or rocm GPU"


def test_unmanaged_memory_is_not_reserved():
    [shard] = place(make_node(CARD, devices=("cuda",), memory="none")).shards
    assert (shard.memory_bytes, shard.devices) == (0, ())


@pytest.mark.parametrize(
    ("option", "value"), [("kv_bits", 8), ("draft", "lookup"), ("adapter", make_card(model_id="tuned"))]
)
def test_plugin_takes_only_the_options_that_it_declares(option, value):
    assert getattr(resolve(make_node(options=(option,)), make_card(), **{option: value}), option) == value
    with pytest.raises(InfeasibleError, match="acme"):
        resolve(make_node(), make_card(), **{option: value})


@pytest.mark.parametrize("can_resume", [False, True])
def test_only_a_plugin_that_can_resume_gets_a_checkpoint(can_resume):
    response = ResponseTracker(ChatParams(messages=(ChatMessage(role="user", content="Hi"),)), now=0)
    params = response.start_attempt("acme:x", [make_node(can_resume=can_resume)])
    assert (params.checkpoint is not None) == can_resume


def test_descriptor_travels_in_the_facts():
    node = make_node(formats=("gguf",), devices=("cuda",))
    assert NodeFacts.model_validate_json(node.model_dump_json()) == node
    assert "plugin_descriptors" not in make_node().model_dump()
