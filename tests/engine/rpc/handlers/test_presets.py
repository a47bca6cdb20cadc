"""Model presets: storage, setting precedence and routing."""

import shutil
from types import SimpleNamespace

import pytest

from exo_cli.engine.core.errors import BadDataError, ConflictError, NotFoundError, UsageError
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.scheduler.routing import RoutingTable
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.handlers.models import LocalModelHandlers, ModelImportHandlers
from exo_cli.engine.rpc.handlers.presets import PresetHandlers
from exo_cli.engine.rpc.handlers.router import RequestRouter
from exo_cli.engine.rpc.handlers.status import StatusHandlers
from exo_cli.engine.rpc.names import serves_model
from exo_cli.engine.store.presets import Preset, PresetStore
from tests.engine.store.test_locations import make_store
from tests.support.builders import (
    INVALID_MODEL_NAMES,
    RoutingNode,
    make_card,
    make_instance,
    make_master_replica,
    make_state,
)
from tests.support.fake_hub import CONFIG, write_stub_model
from tests.support.tiers import sample_first

MAX_CONTEXT = CONFIG["max_position_embeddings"]
PRESET_PARAMS = {"name": "brief", "from": "org/tiny", "context_tokens": 64, "sampling": {"temperature": 0.2}}


def make_chat(*roles, **sampling):
    return ChatParams(messages=[{"role": role, "content": role} for role in roles], sampling=Sampling(**sampling))


@pytest.fixture
def node(tmp_path):
    """A node with two instances of a model, one limited to a 32-token context."""
    write_stub_model(tmp_path / "models/org--tiny")
    card = make_card("org/tiny")
    small = make_instance("small", card=card).model_copy(update={"context_tokens": 32})
    state = make_state(
        instances=[small, make_instance("large", card=card)], runners={"small-0": "Ready", "large-0": "Ready"}
    )
    replica = make_master_replica()
    return SimpleNamespace(
        routing_table=RoutingTable(),
        temporary=None,
        leftover_ids=(),
        now=RoutingNode().now,
        node_id="a",
        secret=Secret(bytes(32)),
        has_cluster_secret=False,
        state=state,
        replica=replica,
        store=make_store(tmp_path),
        list_conditions=list,
    )


async def add_preset(node, **params):
    return (await PresetHandlers(node).add_preset(params, None))["item"]


async def test_preset_is_listed_with_base_model_and_settings(node, tmp_path):
    item = await add_preset(node, **PRESET_PARAMS, system="Be brief.") | {"capabilities": ["completion"]}
    assert item == {
        **(await LocalModelHandlers(node).models({"model": "org/tiny"}, None))["items"][0],
        "model": "brief", "source": "preset", "instances": ["large"], "from": "org/tiny", "context_tokens": 64,
        "sampling": {"temperature": 0.2}, "logit_bias": None, "system": "Be brief.",
    }  # fmt: skip
    assert (await LocalModelHandlers(node).models({"model": "brief"}, None))["items"] == [item]
    names = [entry["model"] for entry in (await LocalModelHandlers(node).models({}, None))["items"]]
    assert [name for name in names if name != "smollm2"] == ["brief", "org/tiny"]
    assert "brief" in node.store.names()
    assert (await node.store.resolve("brief")).model_id == "org/tiny"
    assert (await LocalModelHandlers(node).pull_model({"model": "brief"}, None))["item"]["path"] == item["path"]


async def test_preset_inherits_unset_fields_from_parent(node):
    await add_preset(node, **PRESET_PARAMS, system="Be brief.")
    item = await add_preset(node, name="free", **{"from": "brief"}, sampling={"temperature": 1.0, "top_k": 5})
    assert (item["from"], item["context_tokens"], item["system"]) == ("org/tiny", 64, "Be brief.")
    assert item["sampling"] == {"temperature": 1.0, "top_k": 5}
    updated = await add_preset(node, name="free", **{"from": "free"}, sampling={"top_k": 6}, replace=True)
    assert updated["sampling"] == {"temperature": 1.0, "top_k": 6}


@pytest.mark.parametrize(
    ("overrides", "error_type", "message"),
    sample_first(
        [
            *(({"name": name}, UsageError, "model name") for name in INVALID_MODEL_NAMES),
            ({"name": "me/brief"}, UsageError, "must not contain / or @"),
            ({"name": "qwen3-4b"}, UsageError, "is the short name of"),
            ({"name": "smollm2"}, UsageError, "is the short name of"),
            ({"name": "own"}, ConflictError, "own already exists"),
            ({"name": "taken"}, ConflictError, r"preset taken already exists \(for org/tiny\)"),
            ({"context_tokens": MAX_CONTEXT + 1}, UsageError, f"supports at most {MAX_CONTEXT} tokens"),
            ({"sampling": {"temperature": 11}}, UsageError, "sampling.temperature"),
            ({"sampling": {"heat": 1}}, UsageError, "sampling.heat"),
            ({"from": ""}, UsageError, "model name is empty"),
        ]
    ),
)
async def test_invalid_preset_is_rejected(node, tmp_path, overrides, error_type, message):
    write_stub_model(tmp_path / "models/own")
    await add_preset(node, **PRESET_PARAMS | {"name": "taken"})
    with pytest.raises(error_type, match=message):
        await add_preset(node, **PRESET_PARAMS | overrides)
    assert node.store.presets.names() == ["taken"]


async def test_import_rejects_name_of_existing_preset(node, tmp_path):
    await add_preset(node, **PRESET_PARAMS)
    with pytest.raises(ConflictError, match="brief is a preset for org/tiny"):
        await ModelImportHandlers(node).import_model(
            {"path": str(tmp_path / "models/org--tiny"), "model": "brief"}, None
        )


async def test_removing_preset_claims_no_files_that_are_gone(node, tmp_path):
    await add_preset(node, **PRESET_PARAMS)
    shutil.rmtree(tmp_path / "models/org--tiny")
    assert "kept" not in (await LocalModelHandlers(node).remove_model({"model": "brief"}, None))["item"]


async def test_removing_preset_keeps_model_files(node, tmp_path):
    file = tmp_path / "models/.presets/brief.json"
    await add_preset(node, **PRESET_PARAMS)
    assert file.is_file()
    item = (await LocalModelHandlers(node).remove_model({"model": "brief"}, None))["item"]
    assert item == {"model": "brief", "deleted": [str(file)], "kept": "org/tiny"}
    assert (tmp_path / "models/org--tiny").is_dir()
    with pytest.raises(NotFoundError):
        await LocalModelHandlers(node).remove_model({"model": "brief"}, None)


async def test_preset_can_refer_to_model_path(node, tmp_path):
    folder = write_stub_model(tmp_path / "elsewhere/some")
    item = await add_preset(node, **PRESET_PARAMS | {"from": str(folder)})
    assert (item["from"], item["path"], item["state"]) == (str(folder), str(folder), "complete")
    for file in folder.iterdir():
        file.unlink()
    folder.rmdir()
    [item] = (await LocalModelHandlers(node).models({"model": "brief"}, None))["items"]
    assert (item["state"], item["path"]) == ("absent", None)


def test_request_settings_override_preset():
    preset = Preset(name="a", model="m", sampling=Sampling(temperature=0.2, top_k=5), system="Be brief.")
    chat = preset.apply_defaults(make_chat("user", temperature=0.9, max_tokens=3))
    assert chat.sampling == Sampling(temperature=0.9, top_k=5, max_tokens=3)
    assert [message.content for message in chat.messages] == ["Be brief.", "user"]
    biased = preset.model_copy(update={"logit_bias": ((1, 2.0),)})
    assert biased.apply_defaults(chat).logit_bias == ((1, 2.0),)
    assert biased.apply_defaults(chat.model_copy(update={"logit_bias": ((3, 4.0),)})).logit_bias == ((3, 4.0),)
    for role in ("system", "developer"):
        assert preset.apply_defaults(make_chat(role, "user")).messages == make_chat(role, "user").messages


def test_corrupt_preset_is_skipped_in_listing_and_named_in_error(tmp_path):
    presets = PresetStore(tmp_path)
    presets.save(Preset(name="good", model="m"))
    (tmp_path / "bad.json").write_text("{")
    (tmp_path / "..x.json").write_text("{}")
    assert presets.all() == [Preset(name="good", model="m")]
    with pytest.raises(BadDataError, match=r"bad\.json"):
        presets.get("bad")
    assert presets.get("../models/x") is None


async def test_router_skips_instance_with_smaller_context_than_preset(node):
    await add_preset(node, **PRESET_PARAMS)
    preset = node.store.presets.get("brief")
    assert (await RequestRouter(node).route("org/tiny", make_chat("user"), None)).instance.instance_id == "small"
    assert (await RequestRouter(node).route("brief", make_chat("user"), None, preset)).instance.instance_id == "large"
    items = (await StatusHandlers(node).instances({}, None))["items"]
    assert {item["instance_id"]: item["presets"] for item in items} == {"small": [], "large": ["brief"]}


async def test_placement_plan_uses_preset_context_and_base_model(node):
    await add_preset(node, **PRESET_PARAMS)
    node.options = SimpleNamespace(keep_alive_seconds=None)
    node.engine_name = lambda _: "mlx"
    for params, tokens in (({}, 64), ({"context_tokens": 128}, 128)):
        plan = await InstanceHandlers(node).place_model({"model": "brief", "dry_run": True, "new": True, **params})
        assert (plan["item"]["request"]["model"], plan["item"]["context_tokens"]) == ("org/tiny", tokens)


def test_instance_matches_its_model_path():
    instance = make_instance("i", card=make_card("mine", source="folder", path="/a/mine"))
    assert [serves_model(instance, name) for name in (None, "mine", "/a/mine", "/b/mine")] == [True, True, True, False]


def test_preset_supplies_stop_seed_and_example_messages():
    examples = [{"role": "user", "content": "question"}, {"role": "assistant", "content": "answer"}]
    preset = Preset(name="a", model="b", system="own", stop=["."], messages=examples, sampling=Sampling(seed=7))
    chat = preset.apply_defaults(make_chat("user"), choice_index=2)
    assert [message.content for message in chat.messages] == ["own", "question", "answer", "user"]
    assert (chat.stop, chat.sampling.seed) == ((".",), 9)
    chat = preset.apply_defaults(make_chat("system", "user", seed=1).model_copy(update={"stop": ("!",)}))
    assert [message.content for message in chat.messages] == ["system", "question", "answer", "user"]
    assert (chat.stop, chat.sampling.seed) == (("!",), 1)
    assert len(preset.apply_defaults(make_chat("user").model_copy(update={"raw": True})).messages) == 1


async def test_any_spelling_of_a_tagged_preset_matches_the_instances_with_its_context(node):
    await add_preset(node, **PRESET_PARAMS | {"name": "brief:v2"})
    assert (await StatusHandlers(node).instances({"model": "Brief:V2"}, None))["matches"] == ["large"]
