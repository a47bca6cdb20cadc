"""Catalog names mean the MLX conversion or the GGUF file, alike for every command."""

from types import SimpleNamespace

import pytest

from exo_cli.engine.core.errors import NotFoundError, UnavailableError, UsageError
from exo_cli.engine.core.ids import validate_model_name
from exo_cli.engine.core.models.gguf_layout import with_gguf_layout
from exo_cli.engine.core.models.hub_names import normalize_hub_name
from exo_cli.engine.core.placement import choose_plan
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.rpc.catalog_names import choose_entry_format, resolve_catalog_name
from exo_cli.engine.rpc.handlers.model_search import ModelSearchHandlers
from exo_cli.engine.rpc.handlers.models import LocalModelHandlers
from exo_cli.engine.rpc.names import serves_model
from exo_cli.engine.store.catalogue import load_catalog, shorten_model_name
from exo_cli.engine.store.manifest import Manifest
from tests.engine.store.test_external_gguf import GGUF, write_file
from tests.engine.store.test_locations import make_store
from tests.support.builders import make_state
from tests.support.fake_hub import COMMIT, sha256, write_imported_model, write_stub_model
from tests.support.machines import make_card_device, make_machine, make_unified_machine
from tests.support.real_width_ggufs import read_real_width_model

MACHINES = {
    "amd": make_machine("amd", 64, make_card_device(12, backend="vulkan")),
    "nvidia": make_machine("nvidia", 64, make_card_device(12, runs_mlx=True)),
    "mlx-only": make_machine("mlx-only", 64, make_card_device(12, runs_mlx=True, llamacpp_name=None), engines=("mlx",)),
    "mac": make_unified_machine("mac", 64, 48),
    "cpu": make_machine("cpu", 64),
    "llamacpp-only": make_machine("llamacpp-only", 64, backends=["llamacpp_cpu"], engines=("llamacpp",)),
}
ENTRY = load_catalog()["qwen3-8b"]


def state_of(*machines, instances=()):
    return make_state(nodes={name: MACHINES[name] for name in machines}, instances=instances)


def choose(state, name="qwen3-8b", stored=(), **options):
    entry = load_catalog()[name]
    command = PlaceInstance(model_card=entry.card, **{"engine": "auto"} | options)
    stored_ids = [entry.model_ids[kind == "gguf"] for kind in stored]
    return "gguf" if choose_entry_format(state, entry, command, stored_ids).model_id == entry.gguf else "mlx"


def plan_instance(state, card, engine):
    return choose_plan(state, PlaceInstance(model_card=card, engine=engine)).to_instance(card.model_id)


@pytest.mark.parametrize(
    ("machines", "name", "options", "expected"),
    [
        (["amd"], "qwen3-8b", {}, "gguf"),
        (["amd"], "qwen3-8b", {"stored": ["mlx"]}, "gguf"),
        (["amd"], "qwen3-235b-a22b-2507", {"mmap_experts": True}, "gguf"),
        (["amd"], "qwen3-8b", {"engine": "mlx"}, "mlx"),
        (["amd", "cpu"], "qwen3-8b", {"min_nodes": 2}, "mlx"),
        (["amd"], "qwen3.6-27b", {"draft": "mtp"}, "gguf"),
        (["nvidia"], "qwen3.6-35b-a3b", {"draft": "mtp"}, "gguf"),
        (["mac"], "qwen3.6-35b-a3b", {"draft": "mtp"}, "mlx"),
        (["amd", "mac"], "qwen3-8b", {}, "gguf"),  # The card is assumed to be much faster.
        (["amd", "mac"], "qwen3-8b", {"nodes": ("amd",)}, "gguf"),
        (["nvidia"], "qwen3-8b", {}, "mlx"),
        (["nvidia"], "qwen3-8b", {"context_tokens": 40960}, "gguf"),
        (["nvidia"], "qwen3-30b-a3b", {}, "gguf"),
        (["nvidia", "cpu"], "qwen3-30b-a3b", {}, "gguf"),
        (["mlx-only"], "qwen3-30b-a3b", {}, "mlx"),
        (["mac"], "qwen3-30b-a3b", {}, "mlx"),
        (["mac"], "qwen3-30b-a3b", {"engine": "llamacpp"}, "gguf"),
        (["mac"], "qwen3-30b-a3b", {"mmap_experts": True}, "gguf"),
        (["cpu"], "qwen3-8b", {}, "mlx"),
        (["cpu"], "qwen3-8b", {"stored": ["gguf"]}, "gguf"),
        (["cpu"], "qwen3-8b", {"stored": ["gguf", "mlx"]}, "mlx"),
        (["llamacpp-only"], "qwen3-8b", {}, "gguf"),
    ],
)
def test_format_follows_the_options_and_then_the_gpus(machines, name, options, expected):
    assert choose(state_of(*machines), name, **options) == expected


async def test_other_models_change_the_format_of_a_placement_but_not_of_a_download(tmp_path):
    other = plan_instance(state_of("nvidia"), load_catalog()["llama3.1-8b"].card, "mlx")
    node = make_node(tmp_path, "nvidia")
    node.state = state_of("nvidia", instances=[other])
    assert choose_plan(node.state, PlaceInstance(model_card=ENTRY.card, context_tokens=8192)).missing_bytes
    assert choose(node.state) == "gguf"
    assert await resolve_catalog_name(node, ENTRY.name) == (ENTRY.name, None)


def test_placed_format_keeps_the_name():
    on_llamacpp = plan_instance(state_of("amd"), ENTRY.gguf_card, "llamacpp")
    state = state_of("amd", "mac", instances=[on_llamacpp])
    assert (choose(state), choose(state, nodes=("mac",))) == ("gguf", "mlx")
    assert choose(state_of("amd", instances=[plan_instance(state_of("amd"), ENTRY.card, "mlx")])) == "mlx"
    assert [serves_model(on_llamacpp, name) for name in (ENTRY.name, ENTRY.repository)] == [True, False]


@pytest.mark.long
def test_file_with_the_head_is_chosen_unless_only_the_one_without_is_stored():
    entry = load_catalog()["qwen3.6-35b-a3b"]
    command = PlaceInstance(model_card=entry.card, engine="auto")
    with_head, headless = (f"unsloth/Qwen3.6-35B-A3B{suffix}-GGUF:UD-Q4_K_M" for suffix in ("-MTP", ""))
    for stored, expected in (((), with_head), ((headless,), headless), ((headless, with_head), with_head)):
        assert choose_entry_format(state_of("amd"), entry, command, stored).model_id == expected
        assert shorten_model_name(expected) == entry.name


def test_each_gguf_file_is_a_normalized_name_of_one_entry():
    for entry in (entry for entry in load_catalog().values() if entry.gguf):
        assert (normalize_hub_name(entry.gguf), validate_model_name(entry.gguf)) == (entry.gguf, None)
        assert shorten_model_name(entry.gguf) == entry.name
        assert {4: "4", 8: "Q8_0", None: "16"}[entry.card.bits] in entry.gguf.partition(":")[2]


@pytest.mark.long
@pytest.mark.parametrize("name", ["qwen3-8b", "qwen3-30b-a3b", "qwen3.6-35b-a3b", "gemma4-31b", "gpt-oss-20b"])
def test_estimate_is_close_to_the_plan_from_a_header(name):
    cards = load_catalog()[name].gguf_card, with_gguf_layout(*read_real_width_model(name))
    commands = (PlaceInstance(model_card=card, engine="llamacpp", context_tokens=8192) for card in cards)
    estimated, real = (choose_plan(state_of("amd"), command).shards[0].memory_bytes for command in commands)
    assert 0.95 < estimated / real < 1.15


@pytest.mark.parametrize(("name", "file_gb"), [("nemotron3-nano", 22.8), ("qwen3.5-2b", 1.28), ("gemma4-e2b", 3.11)])
def test_estimate_is_close_to_the_published_size(name, file_gb):
    assert load_catalog()[name].gguf_card.storage_bytes / 1e9 == pytest.approx(file_gb, rel=0.06)


def make_node(tmp_path, machine):
    store, state = make_store(tmp_path), state_of(machine)
    return SimpleNamespace(node_id=machine, state=state, store=store, engine_name=lambda name: name or "auto")


def store_gguf(tmp_path):
    folder = write_file(tmp_path / "models/unsloth--Qwen3-8B-GGUF--Q4_K_M/m.gguf").parent
    Manifest(ENTRY.gguf, COMMIT, {"m.gguf": len(GGUF)}, {"m.gguf": sha256(GGUF)}).write(folder)
    return folder


def store_mlx(tmp_path):
    return write_imported_model(tmp_path / "models/mlx-community--Qwen3-8B-4bit")


async def test_model_commands_agree_on_the_gguf_file(tmp_path):
    node, folder, other = make_node(tmp_path, "amd"), store_gguf(tmp_path), store_mlx(tmp_path)
    handlers, params = LocalModelHandlers(node), {"model": "qwen3-8b"}
    pulled = (await handlers.pull_model(params, None))["item"]
    assert pulled["format_note"] == f"qwen3-8b is {ENTRY.gguf} here, because the MLX conversion runs mostly on CPUs"
    assert pulled["path"] == (await handlers.models(params, None))["items"][0]["path"] == str(folder)
    fits = (await ModelSearchHandlers(node).fit_models({"words": "qwen3-8b"}, None))["items"]
    assert {item["name"]: item["model"] for item in fits}["qwen3-8b"] == ENTRY.gguf
    with pytest.raises(UsageError, match="two formats"):
        await handlers.remove_model(params, None)
    assert (await handlers.remove_model({"model": ENTRY.repository}, None))["item"]["deleted"] == [str(other)]
    assert (await handlers.remove_model(params, None))["item"]["deleted"] == [str(folder)]


async def test_offline_node_uses_the_stored_format_with_a_warning(tmp_path):
    node = make_node(tmp_path, "amd")
    with pytest.raises(UnavailableError, match=ENTRY.gguf):
        await resolve_catalog_name(node, "qwen3-8b")
    store_mlx(tmp_path)
    name, note = await resolve_catalog_name(node, "qwen3-8b")
    assert name == "qwen3-8b"
    assert note.startswith(f"warning: using {ENTRY.repository} instead of {ENTRY.gguf}, although the MLX conv")


async def test_missing_gguf_file_is_replaced_only_by_a_conversion_that_fits(tmp_path):
    async def resolve(name):
        if ":" in name or name == ENTRY.repository:
            raise NotFoundError(f"{name} is not on the hub")

    for machine, expected in (("amd", "qwen3-30b-a3b"), ("nvidia", load_catalog()["qwen3-30b-a3b"].gguf)):
        node = make_node(tmp_path, machine)
        node.store.resolve = resolve
        assert (await resolve_catalog_name(node, "qwen3-30b-a3b")).name == expected
    node.state = state_of("amd")
    with pytest.raises(NotFoundError, match=ENTRY.gguf):
        await resolve_catalog_name(node, ENTRY.name)


async def test_import_that_predates_the_catalog_name_keeps_it(tmp_path):
    write_stub_model(tmp_path / "models/qwen3-8b")
    assert await resolve_catalog_name(make_node(tmp_path, "amd"), "qwen3-8b") == ("qwen3-8b", None)
