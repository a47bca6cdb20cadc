"""Names of one's own for models: what is kept, which settings count, and what answers under such a name."""

from types import SimpleNamespace

import pytest

from exo_cli.engine.core.consensus.membership import FailureDetector
from exo_cli.engine.core.errors import BadDataError, ConflictError, NotFoundError, UsageError
from exo_cli.engine.core.tasks import ChatParams, Sampling
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.handlers.models import LocalModelHandlers, ModelImportHandlers
from exo_cli.engine.rpc.handlers.presets import PresetHandlers as Surface
from exo_cli.engine.rpc.handlers.presets import serves_model
from exo_cli.engine.rpc.handlers.router import RequestRouter
from exo_cli.engine.rpc.handlers.status import StatusHandlers
from exo_cli.engine.store.presets import Preset, PresetStore
from tests.engine.store.test_locations import a_model, a_store
from tests.support.builders import NO_MODEL_NAMES, a_card, a_state, an_instance
from tests.support.fake_hub import CONFIG

LONGEST = CONFIG["max_position_embeddings"]
ASKED = {"name": "brief", "from": "org/tiny", "context_tokens": 64, "sampling": {"temperature": 0.2}}


def a_chat(*roles, **sampling):
    return ChatParams(messages=[{"role": role, "content": role} for role in roles], sampling=Sampling(**sampling))


@pytest.fixture
def node(tmp_path):
    """A machine with one model and two instances of it, one of them with little room."""
    a_model(tmp_path / "models/org--tiny")
    card = a_card("org/tiny")
    small = an_instance("small", card=card).model_copy(update={"context_tokens": 32})
    state = a_state(
        instances=[small, an_instance("large", card=card)], runners={"small-0": "Ready", "large-0": "Ready"}
    )
    return SimpleNamespace(node_id="a", state=state, store=a_store(tmp_path))


async def add(node, **params):
    return (await Surface(node).add_preset(params, None))["item"]


async def test_a_preset_is_told_as_the_model_and_the_settings(node, tmp_path):
    item = await add(node, **ASKED, system="Be brief.")
    assert item == {
        **(await LocalModelHandlers(node).models({"model": "org/tiny"}, None))["items"][0],
        "model": "brief", "keeper": "preset", "instances": ["large"], "from": "org/tiny", "context_tokens": 64,
        "sampling": {"temperature": 0.2}, "logit_bias": None, "system": "Be brief.",
    }  # fmt: skip
    assert (await LocalModelHandlers(node).models({"model": "brief"}, None))["items"] == [item]
    listed = [each["model"] for each in (await LocalModelHandlers(node).models({}, None))["items"]]
    assert [name for name in listed if name != "smollm2"] == ["brief", "org/tiny"]
    assert "brief" in node.store.names()
    assert (await node.store.resolve("brief")).model_id == "org/tiny"
    assert (await LocalModelHandlers(node).pull_model({"model": "brief"}, None))["item"]["path"] == item["path"]


async def test_what_is_not_said_is_as_the_parent_has_it(node):
    await add(node, **ASKED, system="Be brief.")
    item = await add(node, name="free", **{"from": "brief"}, sampling={"temperature": 1.0, "top_k": 5})
    assert (item["from"], item["context_tokens"], item["system"]) == ("org/tiny", 64, "Be brief.")
    assert item["sampling"] == {"temperature": 1.0, "top_k": 5}
    changed = await add(node, name="free", **{"from": "free"}, sampling={"top_k": 6}, replace=True)
    assert changed["sampling"] == {"temperature": 1.0, "top_k": 6}


@pytest.mark.parametrize(
    ("changed", "kind", "says"),
    [
        *(({"name": name}, UsageError, "model name") for name in NO_MODEL_NAMES),
        ({"name": "me/brief"}, UsageError, "has a / or an @"),
        ({"name": "qwen3-4b"}, UsageError, "is the short name of"),
        ({"name": "smollm2"}, UsageError, "is the short name of"),
        ({"name": "own"}, ConflictError, "own is there already"),
        ({"name": "taken"}, ConflictError, "taken is a name for org/tiny already"),
        ({"context_tokens": LONGEST + 1}, UsageError, f"takes {LONGEST} tokens at most"),
        ({"sampling": {"temperature": 11}}, UsageError, "sampling.temperature"),
        ({"sampling": {"heat": 1}}, UsageError, "sampling.heat"),
        ({"from": ""}, UsageError, "a model name is empty"),
    ],
)
async def test_what_makes_no_preset(node, tmp_path, changed, kind, says):
    a_model(tmp_path / "models/own")
    await add(node, **ASKED | {"name": "taken"})
    with pytest.raises(kind, match=says):
        await add(node, **ASKED | changed)
    assert node.store.presets.names() == ["taken"]


async def test_a_name_is_given_once(node, tmp_path):
    await add(node, **ASKED)
    with pytest.raises(ConflictError, match="brief is a name for org/tiny"):
        await ModelImportHandlers(node).import_model(
            {"path": str(tmp_path / "models/org--tiny"), "model": "brief"}, None
        )


async def test_only_the_name_is_deleted(node, tmp_path):
    file = tmp_path / "models/.presets/brief.json"
    await add(node, **ASKED)
    assert file.is_file()
    item = (await LocalModelHandlers(node).remove_model({"model": "brief"}, None))["item"]
    assert item == {"model": "brief", "deleted": [str(file)], "kept": "org/tiny"}
    assert (tmp_path / "models/org--tiny").is_dir()
    with pytest.raises(NotFoundError):
        await LocalModelHandlers(node).remove_model({"model": "brief"}, None)


async def test_a_model_at_a_path_can_have_a_name(node, tmp_path):
    folder = a_model(tmp_path / "elsewhere/some")
    item = await add(node, **ASKED | {"from": str(folder)})
    assert (item["from"], item["path"], item["status"]) == (str(folder), str(folder), "whole")
    for file in folder.iterdir():
        file.unlink()
    folder.rmdir()
    [item] = (await LocalModelHandlers(node).models({"model": "brief"}, None))["items"]
    assert (item["status"], item["path"]) == ("absent", None)


def test_a_chat_counts_before_a_preset():
    preset = Preset(name="a", model="m", sampling=Sampling(temperature=0.2, top_k=5), system="Be brief.")
    chat = preset.apply_defaults(a_chat("user", temperature=0.9, max_tokens=3))
    assert chat.sampling == Sampling(temperature=0.9, top_k=5, max_tokens=3)
    assert [each.content for each in chat.messages] == ["Be brief.", "user"]
    biased = preset.model_copy(update={"logit_bias": ((1, 2.0),)})
    assert biased.apply_defaults(chat).logit_bias == ((1, 2.0),)
    assert biased.apply_defaults(chat.model_copy(update={"logit_bias": ((3, 4.0),)})).logit_bias == ((3, 4.0),)
    for role in ("system", "developer"):
        assert preset.apply_defaults(a_chat(role, "user")).messages == a_chat(role, "user").messages


def test_a_damaged_one_is_named_and_in_nobody_s_way(tmp_path):
    presets = PresetStore(tmp_path)
    presets.save(Preset(name="good", model="m"))
    (tmp_path / "bad.json").write_text("{")
    (tmp_path / "..x.json").write_text("{}")
    assert presets.all() == [Preset(name="good", model="m")]
    with pytest.raises(BadDataError, match=r"bad\.json"):
        presets.get("bad")
    assert presets.get("../models/x") is None


async def test_an_instance_with_too_little_room_is_not_asked(node):
    await add(node, **ASKED)
    preset = node.store.presets.get("brief")
    assert (await RequestRouter(node).route("org/tiny", a_chat("user"), None)).instance.instance_id == "small"
    assert (await RequestRouter(node).route("brief", a_chat("user"), None, preset)).instance.instance_id == "large"
    items = (await StatusHandlers(node).instances({}, None))["items"]
    assert {item["instance_id"]: item["presets"] for item in items} == {"small": [], "large": ["brief"]}


async def test_a_plan_has_the_room_and_names_the_model(node):
    await add(node, **ASKED)
    node.options = SimpleNamespace(keep_alive_seconds=None)
    node.engine_name = lambda _: "mlx"
    node.replica = SimpleNamespace(membership=FailureDetector())
    for params, tokens in (({}, 64), ({"context_tokens": 128}, 128)):
        plan = await InstanceHandlers(node).place({"model": "brief", "dry_run": True, "new": True, **params}, None)
        assert (plan["item"]["wish"]["model"], plan["item"]["context_tokens"]) == ("org/tiny", tokens)


def test_a_path_is_another_name_of_a_model():
    placed = an_instance("i", card=a_card("mine", source="folder", path="/a/mine"))
    assert [serves_model(placed, name) for name in (None, "mine", "/a/mine", "/b/mine")] == [True, True, True, False]
