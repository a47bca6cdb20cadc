"""Resolving names, IDs and prefixes in RPC parameters."""

import pytest

from exo_cli.engine.core.errors import NotFoundError, UsageError
from exo_cli.engine.rpc.params import resolve_instance, resolve_item, resolve_node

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
    [("n-aa1", "n-aa1"), ("big", "n-aa1"), ("n-b", "n-bb3"), ("bi", "n-aa1"), ("odd", "laptop-9")],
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


@pytest.mark.parametrize("query", ["", "n-x", "BIG"])
def test_unknown_node_is_not_found(query):
    with pytest.raises(NotFoundError):
        resolve_node_id(query)


@pytest.mark.parametrize("query", ["i-a", "i-a-1", "i-a-"])
def test_runners_of_same_instance_resolve_to_single_target(query):
    assert resolve_restart_target(query)["instance_id"] == "i-a"


def test_runners_of_different_instances_are_ambiguous():
    with pytest.raises(UsageError, match="ambiguous"):
        resolve_restart_target("i-")


INSTANCES = [
    {"instance_id": "i-a", "model": "mlx-community/Qwen3-4B-4bit"},
    {"instance_id": "i-b", "model": "smollm2"},
    {"instance_id": "i-c", "model": "smollm2"},
    {"instance_id": "i-d", "status": "deleting"},
]


@pytest.mark.parametrize("query", ["i-a", "qwen3-4b", "mlx-community/Qwen3-4B-4bit"])
def test_instance_resolves_by_model_name(query):
    assert resolve_instance(query, INSTANCES) == INSTANCES[0]


def test_model_with_multiple_instances_is_ambiguous():
    with pytest.raises(UsageError, match="instance 'smollm2' is ambiguous\n  i-b\n  i-c"):
        resolve_instance("smollm2", INSTANCES)


@pytest.mark.parametrize("query", ["smol", "qwen3-4b-8bit", "Qwen3-4B-4bit", ""])
def test_partial_model_name_does_not_match(query):
    with pytest.raises(NotFoundError):
        resolve_instance(query, INSTANCES)
