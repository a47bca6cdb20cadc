"""Placement files for `exo apply`: validation and pruning order."""

import json

import pytest

from exo_cli.engine.core.errors import InfeasibleError
from exo_cli.engine.store.catalogue import load_catalog
from tests.support.fake_rpc_server import reply_with


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("x = ", "<stdin>:1:5: invalid TOML"),
        ("", "file is empty"),
        ("[model.a]", "'model' is not a table of models"),
        ("models = 3", "'models' is not a table"),
        ("[models]\na = 3", "'a' must be a table"),
        ("[models.a]\nreplica = 3", "a: unknown key 'replica'; expected one of replicas, nodes, min-nodes"),
        ("[models.a]\nreplicas = true", "a: replicas must be a number"),
        ("[models.a]\nreplicas = -1", "between 0 and 1000"),
        ("[models.a]\nkeep-alive = 'soon'", "a: keep-alive: invalid duration 'soon'"),
        ("[models.a]\nnodes = 'a'", "a: nodes must be a list"),
    ],
)
def test_invalid_placement_file_exits_12_without_contacting_node(exo, text, message):
    for command in ("apply", "diff"):
        outcome = exo(command, "-f", "-", stdin=text)
        assert (outcome.code, outcome.out) == (12, "")
        assert message in outcome.err


def test_missing_placement_file_exits_3(exo):
    assert exo("apply", "-f", "nowhere.toml").code == 3


def make_instance_item(instance_id, model):
    return {"instance_id": instance_id, "model": model, "status": "ready", "keep_alive_seconds": None}


def test_duplicate_model_under_alias_is_rejected(exo, node):
    node(instances=reply_with({"items": []}), place=reply_with({"item": {"model": "org/a", "fitting": []}}))
    outcome = exo("apply", "-f", "-", stdin="[models.a]\n[models.'org/a']")
    assert outcome.code == 12
    assert "a and org/a are the same model" in outcome.err


def test_prune_deletes_first_when_capacity_is_insufficient(exo, node):
    deleted_ids = []

    def place(params):
        if params.get("dry_run"):
            return {"item": {"model": "big", "fitting": []}}
        if not deleted_ids:
            raise InfeasibleError("not enough memory", "exo models fit")
        return {"item": make_instance_item("i-2", "big")}
        yield {}

    def delete(params):
        deleted_ids.append(params["instance_id"])
        return {"item": {}}
        yield {}

    node(
        instances=reply_with({"items": [make_instance_item("i-1", "old")]}),
        place=place,
        delete=delete,
        wait=reply_with({"item": make_instance_item("i-2", "big")}),
    )
    text = "[models.big]"
    assert exo("apply", "-f", "-", stdin=text).code == 9
    assert exo("apply", "--prune", "-f", "-", stdin=text).out == "deleted i-1 old\ncreated i-2 big\n"


@pytest.mark.parametrize("is_listed", [False, True])
def test_catalog_name_replaces_its_other_format_unless_that_is_listed(exo, node, is_listed):
    entry = load_catalog()["smollm2"]

    def place(params):
        is_mlx = params["model"] == entry.repository
        return {"item": {"model": entry.repository if is_mlx else entry.gguf, "fitting": ["i-1"] if is_mlx else []}}
        yield {}

    node(instances=reply_with({"items": [make_instance_item("i-1", entry.repository)]}), place=place)
    text = "[models.smollm2]\nengine = 'llamacpp'\n" + is_listed * f"[models.'{entry.repository}']"
    items = json.loads(exo("apply", "--dry-run", "-o", "json", "-f", "-", stdin=text).out)["items"]
    assert [(item["action"], item["model"]) for item in items] == [
        ("created", entry.gguf),
        ("unchanged" if is_listed else "deleted", entry.repository),
    ]
