"""Resolving names, IDs and prefixes in RPC parameters."""

from types import SimpleNamespace

import pytest

from exo_cli.engine.core.errors import NotFoundError, UsageError
from exo_cli.engine.core.protocol.instance_json import instance_items, runner_items
from exo_cli.engine.rpc import names
from exo_cli.engine.rpc.handlers.completion import CompletionHandlers
from exo_cli.engine.rpc.handlers.models import LocalModelHandlers
from exo_cli.engine.rpc.names import resolve_instance, resolve_item, resolve_node
from tests.engine.store.test_locations import make_store
from tests.support.builders import make_card, make_instance, make_state
from tests.support.fake_hub import write_stub_model

NODES = [
    {"node_id": "n-aa1", "name": "big"},
    {"node_id": "n-aa2", "name": "laptop"},
    {"node_id": "n-bb3", "name": "laptop"},
    {"node_id": "n-cc4", "name": "n-aa1"},
    {"node_id": "laptop-9", "name": "odd"},
]
RUNNERS = [
    {"runner_id": "i-a-0", "instance_id": "i-a"},
    {"runner_id": "i-a-1", "instance_id": "i-a"},
    {"runner_id": "i-b-0", "instance_id": "i-b"},
]


def resolve_node_id(query):
    return resolve_node(query, NODES)["node_id"]


def resolve_restart_target(query):
    return resolve_item(query, RUNNERS, ("runner_id", "instance_id"), "runner", "exo runners", identity="instance_id")


@pytest.mark.parametrize(
    ("query", "node_id"),
    [("n-aa1", "n-aa1"), ("big", "n-aa1"), ("BIG", "n-aa1"), ("n-b", "n-bb3"), ("bi", "n-aa1"), ("odd", "laptop-9")],
)
def test_resolution_prefers_id_then_name_then_prefix(query, node_id):
    assert resolve_node_id(query) == node_id


@pytest.mark.parametrize(
    ("query", "candidates"),
    [("laptop", ["n-aa2", "n-bb3"]), ("n-aa", ["n-aa1", "n-aa2", "n-cc4"]), ("lap", ["n-aa2", "n-bb3", "laptop-9"])],
)
def test_ambiguous_node_lists_candidates(query, candidates):
    with pytest.raises(UsageError) as caught:
        resolve_node_id(query)
    assert (caught.value.code, caught.value.exit_code) == ("ambiguous", 2)
    assert caught.value.message.splitlines()[1:] == [f"  {candidate}" for candidate in candidates]


@pytest.mark.parametrize("query", ["", "n-x", "BI"])
def test_unknown_node_is_not_found(query):
    with pytest.raises(NotFoundError):
        resolve_node_id(query)


@pytest.mark.parametrize("query", ["i-a", "i-a-1", "i-a-"])
def test_runners_of_same_instance_resolve_to_single_target(query):
    assert resolve_restart_target(query)["instance_id"] == "i-a"


def test_runners_of_different_instances_are_ambiguous():
    with pytest.raises(UsageError, match="ambiguous"):
        resolve_restart_target("i-")


QWEN = "mlx-community/Qwen3-4B-4bit"


@pytest.fixture
def node(tmp_path):
    instances = [
        make_instance("i-aa", ("a", "b"), card=make_card(QWEN)),
        make_instance("i-b1", card=make_card("org/tiny")),
        make_instance("i-b2", card=make_card("org/tiny")),
        make_instance("i-cc", card=make_card("mine").model_copy(update={"path": "/data/mine"})),
    ]
    return SimpleNamespace(node_id="a", state=make_state(instances=instances), store=make_store(tmp_path))


async def find_instance_id(node, query):
    name = await names.resolve_model_name(node, query)
    return resolve_instance(name, node.state, instance_items(node.state))["instance_id"]


@pytest.mark.parametrize(
    ("query", "instance_id"),
    [
        *(
            (name, "i-aa")
            for name in ("i-a", "qwen3-4b", "qwen3-4b:latest", QWEN, QWEN.lower(), "Qwen3-4B-4bit", f"hf.co/{QWEN}")
        ),
        *((name, "i-cc") for name in ("mine", "/data/mine", "/data/mine/")),
        ("i-b2", "i-b2"),
    ],
)
async def test_instances_runners_and_requests_accept_the_same_names(node, query, instance_id):
    assert await find_instance_id(node, query) == instance_id
    runners = names.match_runners(await names.resolve_model_name(node, query), node.state, runner_items(node.state))
    assert {runner["instance_id"] for runner in runners} == {instance_id}
    target = await names.resolve_request_target(node, query)
    assert [key for key, each in node.state.instances.items() if names.serves_model(each, target)] == [instance_id]


@pytest.mark.parametrize("query", ["tiny", "i-b"])
async def test_name_of_several_instances_is_ambiguous(node, query):
    with pytest.raises(UsageError, match="is ambiguous\n  i-b1\n  i-b2"):
        await find_instance_id(node, query)


@pytest.mark.parametrize("query", ["qwen", "qwen3-4b-8bit", "other/Qwen3-4B-4bit", f"{QWEN}@v2", "/data", "b", ""])
async def test_other_models_and_hosts_do_not_name_an_instance(node, query):
    with pytest.raises(NotFoundError):
        await find_instance_id(node, query)


async def test_exact_name_of_a_stored_model_is_never_an_alias(node, tmp_path):
    write_stub_model(tmp_path / "models/tiny")
    assert await names.expand_alias(node, "tiny") == "tiny"


async def test_ollama_tag_names_the_catalog_model(node):
    assert await names.expand_alias(node, "gemma3:1b") == "gemma3-1b"
    assert await names.expand_alias(node, "gemma3:99b") == "gemma3:99b"


async def test_alias_of_stored_models_must_be_unique(node, tmp_path):
    write_stub_model(tmp_path / "models/ann--Small")
    assert await names.expand_alias(node, "small") == "ann/Small"
    write_stub_model(tmp_path / "models/bob--Small")
    with pytest.raises(UsageError, match="ann/Small\n  bob/Small"):
        await names.expand_alias(node, "small")


def test_host_name_selects_its_only_runner(node):
    [runner] = names.match_runners("B", node.state, runner_items(node.state))
    assert (runner["runner_id"], names.resolve_instance_or_host("b", node.state)["instance_id"]) == ("i-aa-1", "i-aa")
    with pytest.raises(UsageError, match="ambiguous"):
        names.resolve_instance_or_host("a", node.state)


@pytest.mark.parametrize(("query", "source"), [("i-aa-1", QWEN), ("i-c", "/data/mine"), ("mine", "/data/mine")])
async def test_placed_model_can_be_placed_again_by_any_name(node, query, source):
    assert await names.resolve_model_source(node, query) == source


async def test_directory_names_its_gguf_model_only_once_that_is_placed(node, tmp_path):
    (file := tmp_path / "x.gguf").touch()
    assert await names.expand_alias(node, str(tmp_path)) == str(tmp_path)
    node.state = make_state(instances=[make_instance(card=make_card("x").model_copy(update={"path": str(file)}))])
    assert await find_instance_id(node, str(tmp_path)) == "i"


async def test_files_are_never_removed_by_alias_or_by_a_path_that_exo_does_not_own(node, tmp_path):
    write_stub_model(folder := tmp_path / "models/ann--Small")
    with pytest.raises(NotFoundError) as caught:
        await LocalModelHandlers(node).remove_model({"model": "small"}, None)
    assert caught.value.details == {"full_name": "ann/Small"}
    write_stub_model(own := tmp_path / "mine")
    with pytest.raises(NotFoundError):
        await LocalModelHandlers(node).remove_model({"model": str(own)}, None)
    assert (folder / "config.json").exists()
    assert (own / "config.json").exists()


@pytest.mark.parametrize("query", ["instance/i-aa", "runner/i-aa-1"])
async def test_requests_accept_resource_names(node, query):
    assert await names.resolve_request_target(node, query) == await names.resolve_request_target(node, "i-aa")


def test_node_id_prefix_selects_runners(node):
    runners = [item | {"node_id": f"n-{item['node_id']}123"} for item in runner_items(node.state)]
    assert [item["runner_id"] for item in names.match_runners("n-b1", node.state, runners)] == ["i-aa-1"]


@pytest.mark.parametrize(("kind", "name"), [("instance", "tiny"), ("runner", "tiny"), ("model", "Small")])
async def test_completion_offers_the_names_that_tables_show(node, tmp_path, kind, name):
    write_stub_model(tmp_path / "models/ann--Small")
    node.runner_log_dir = tmp_path
    assert name in (await CompletionHandlers(node).complete({"kind": kind}, None))["lines"]
