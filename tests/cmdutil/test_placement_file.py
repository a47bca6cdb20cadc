"""Placement files for `exo apply`: validation and pruning order."""

import json

import pytest

from exo_cli.cmdutil import placement_file
from exo_cli.engine.core.errors import ConflictError, InfeasibleError, WaitTimeoutError
from exo_cli.engine.store.catalogue import load_catalog
from tests.support.fake_rpc_server import fail_with, reply_with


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
    ids = {"instance_id": instance_id, "placement_id": instance_id}
    return {**ids, "model": model, "status": "ready", "keep_alive_seconds": None}


def test_duplicate_model_under_alias_is_rejected(exo, node):
    node(instances=reply_with({"items": []}), place=reply_with({"item": {"model": "org/a", "matching_instances": []}}))
    outcome = exo("apply", "-f", "-", stdin="[models.a]\n[models.'org/a']")
    assert outcome.code == 12
    assert "a and org/a are the same model" in outcome.err


@pytest.fixture
def full_node(node):
    """Start a node with `old` and `other`, where `big` fits only after a deletion. Return the deleted IDs."""

    def start(*plans, wait=None):
        deleted_ids, remaining = [], list(plans)

        def place(params):
            if params.get("dry_run"):
                return {"item": {"model": "big", "matching_instances": []}}
            if not deleted_ids:
                raise InfeasibleError("not enough memory", "exo models fit")
            return {"item": make_instance_item("i-3", "big")}
            yield {}

        def plan_rollout(_params):
            if (plan := remaining.pop(0)) is None:
                raise InfeasibleError("big needs 1 GiB", "exo place big --force", details={"position": 0})
            return {"items": [{"delete_first": plan}]}
            yield {}

        def delete(params):
            deleted_ids.append(params["instance_id"])
            return {"item": {}}
            yield {}

        node(
            instances=reply_with({"items": [make_instance_item("i-1", "old"), make_instance_item("i-2", "other")]}),
            place=place,
            plan_rollout=plan_rollout,
            delete=delete,
            wait=wait or reply_with({"item": make_instance_item("i-3", "big")}),
        )
        return deleted_ids

    return start


@pytest.mark.parametrize("first_plan", [["i-2"], []], ids=["as-planned", "memory-taken-meanwhile"])
def test_only_the_instances_in_the_way_are_deleted_first(exo, full_node, first_plan):
    full_node(first_plan, ["i-2"])
    outcome = exo("apply", "--prune", "-f", "-", stdin="[models.big]")
    assert outcome.out == "deleted i-2 other\ncreated i-3 big\ndeleted i-1 old\n"


@pytest.mark.parametrize("command", [("apply",), ("apply", "--dry-run"), ("diff",)])
def test_file_that_does_not_fit_exits_9_and_deletes_nothing(exo, full_node, command):
    deleted_ids = full_node(None)
    outcome = exo(*command, "--prune", "-f", "-", stdin="[models.big]\nreplicas = 2")
    assert (outcome.code, outcome.out, deleted_ids) == (9, "", [])
    assert "no room for replica 1 of 2: big needs 1 GiB" in outcome.err
    assert "--force" not in outcome.err


def test_impossible_options_are_to_be_changed_in_the_file(exo, node):
    refusal = InfeasibleError("3 nodes are needed", "exo place big --context 512")
    node(instances=reply_with({"items": []}), place=fail_with(refusal))
    outcome = exo("diff", "-f", "-", stdin="[models.big]\nmin-nodes = 3")
    assert (outcome.code, "exo place" in outcome.err) == (9, False)
    assert "big: 3 nodes are needed" in outcome.err
    assert "change the options of big in the file" in outcome.err


def test_plan_is_checked_again_before_an_early_deletion(exo, full_node):
    deleted_ids = full_node(["i-2"], None)
    assert (exo("apply", "--prune", "-f", "-", stdin="[models.big]").code, deleted_ids) == (9, [])


def test_failed_instance_is_replaced(exo, node):
    node(
        instances=reply_with({"items": [make_instance_item("i-1", "a") | {"status": "failed"}]}),
        place=reply_with({"item": {"model": "a", "matching_instances": ["i-1"]}}),
        plan_rollout=reply_with({"items": [{"delete_first": ["i-1"]}]}),
    )
    created, deleted = json.loads(exo("diff", "-o", "json", "-f", "-", stdin="[models.a]").out)["items"]
    assert (created["action"], deleted["why"]) == ("created", "has failed; deleted first to make room for a")


@pytest.mark.parametrize("is_listed", [False, True])
def test_catalog_name_replaces_its_other_format_unless_that_is_listed(exo, node, is_listed):
    entry = load_catalog()["smollm2"]

    def place(params):
        is_mlx = params["model"] == entry.repository
        return {
            "item": {
                "model": entry.repository if is_mlx else entry.gguf,
                "matching_instances": ["i-1"] if is_mlx else [],
            }
        }
        yield {}

    node(
        instances=reply_with({"items": [make_instance_item("i-1", entry.repository)]}),
        place=place,
        plan_rollout=reply_with({"items": [{"delete_first": []}]}),
    )
    text = "[models.smollm2]\nengine = 'llamacpp'\n" + is_listed * f"[models.'{entry.repository}']"
    items = json.loads(exo("apply", "--dry-run", "-o", "json", "-f", "-", stdin=text).out)["items"]
    assert [(item["action"], item["model"]) for item in items] == [
        ("created", entry.gguf),
        ("unchanged" if is_listed else "deleted", entry.repository),
    ]


def test_placements_that_keep_changing_exit_11(exo, node, monkeypatch):
    monkeypatch.setattr(placement_file, "_MAX_PLANS", 2)
    node(
        instances=reply_with({"items": []}),
        place=reply_with({"item": {"model": "a", "matching_instances": []}}),
        plan_rollout=fail_with(ConflictError("changed", code="placements_changed")),
    )
    outcome = exo("apply", "-f", "-", stdin="[models.a]")
    assert (outcome.code, outcome.out) == (11, "")
    assert "changed during each of 2 attempts" in outcome.err


@pytest.mark.parametrize(("text", "code"), [("[models]", 0), ("[models.big]", 6)])
def test_no_wait_leaves_a_busy_instance_draining_unless_its_memory_is_needed(exo, full_node, text, code):
    full_node(["i-2"], ["i-2"], wait=fail_with(WaitTimeoutError("not deleted")))
    outcome = exo("apply", "--prune", "--no-wait", "-f", "-", stdin=text)
    assert (outcome.code, "i-2 is still finishing" in outcome.err, "created" in outcome.out) == (code, not code, False)
