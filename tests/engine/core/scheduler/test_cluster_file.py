"""The cluster as a placement file and back, and the values that `exo diff` prints."""

import tomllib

import pytest

from exo_cli.engine.core.errors import BadDataError, InfeasibleError
from exo_cli.engine.core.events import DeleteReason, InstanceDeleted
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.placement.command_line import format_model_table
from tests.engine.core.scheduler.test_converger import Cluster, table
from tests.sim.rollouts import find_round_trip_change
from tests.support.builders import make_card
from tests.support.reconciling import declared_specs


def check_round_trip(cluster, **n_replicas):
    """Check that the printed file changes nothing, and gives an empty cluster the same placements. Return it."""
    assert find_round_trip_change(cluster.state) is None
    text = cluster.export()
    empty = Cluster(**n_replicas)
    assert [each.partition("@")[0] for each in empty.settle(text)] == [
        each.partition("@")[0] for each in cluster.summarize()
    ]
    assert empty.export() == text
    assert find_round_trip_change(empty.state) is None
    return tomllib.loads(text)["models"]


def test_empty_cluster():
    assert check_round_trip(Cluster(a=1), a=1) == {}


@pytest.mark.long
@pytest.mark.parametrize(
    ("params", "expected"),
    [
        ({}, {}),
        ({"context_tokens": 256, "threads": 2, "pin": True}, {"context": 256, "cpu-threads": 2, "pin": True}),
        ({"keep_alive_seconds": 90, "reschedule": False}, {"keep-alive": "90s", "reschedule": False}),
        ({"nodes": ["b", "a"], "layers": [4, 8]}, {"nodes": ["b", "a"], "layers": [4, 8]}),
        ({"min_nodes": 2, "transport": "tcp"}, {"min-nodes": 2, "transport": "tcp"}),
        ({"strategy": "auto", "draft": "none"}, {"strategy": "auto", "draft": "none"}),
        ({"engine": "scripted"}, {"engine": "scripted"}),
    ],
)
def test_placement(params, expected):
    cluster = Cluster(a=2, b=2)
    cluster.place("m", **params)
    cluster.settle()
    assert check_round_trip(cluster, a=2, b=2) == {"m": {"replicas": 1, **expected}}


@pytest.mark.long
@pytest.mark.parametrize("contexts", [(128, 256), (None, 256), (256, 128), (128, 128, 256)])
def test_placements_of_one_model_with_different_options(contexts):
    cluster = Cluster(a=4)
    for context in contexts:
        cluster.place("m", context_tokens=context, pin=context == 256 or None, new=True)
    cluster.settle()
    tables = check_round_trip(cluster, a=4)["m"]
    assert {each.get("context"): each["replicas"] for each in tables} == {n: contexts.count(n) for n in contexts}


def test_model_that_only_a_request_has_loaded_is_left_out():
    cluster = Cluster(a=1)
    cluster.place("m", again=True, takes_turns=True)
    assert cluster.export() == "[models]"


@pytest.mark.long
def test_further_table_is_rolled_out_and_may_stay_unloaded():
    cluster = Cluster(a=2)
    cluster.settle("[[models.m]]\ncontext = 128\n[[models.m]]\ncontext = 256")
    text = "[[models.m]]\ncontext = 128\n[[models.m]]\ncontext = 512\n[[models.m]]\ncontext = 64\nunloaded = 1"
    assert cluster.settle(text) == ["m:128@a", "m:512@a"]
    assert [each.get("unloaded") for each in check_round_trip(cluster, a=2)["m"]] == [None, None, 1]


def test_further_table_that_does_not_fit_changes_nothing():
    cluster = Cluster(a=1)
    cluster.settle(table(128))
    with pytest.raises(InfeasibleError, match="no room for a model"):
        cluster.apply("[[models.m]]\ncontext = 128\n[[models.m]]\ncontext = 256")
    assert cluster.settle() == ["m:128@a"]


@pytest.mark.long
def test_unloaded_models_stay_unloaded_and_keep_their_options():
    cluster = Cluster(a=1)
    for name in "xy":
        instance_id = cluster.place(name, context_tokens=128)["item"]["instance_id"]
        cluster.log(InstanceDeleted(instance_id=instance_id, reason=DeleteReason.IDLE))
    cluster.settle(table(256))
    assert check_round_trip(cluster, a=1)["x"] == {"replicas": 1, "unloaded": 1, "context": 128}

    text = table(512, name="x", extra="unloaded = 1")
    assert cluster.changes(text) == [("changed", "context 128 -> 512")]
    assert cluster.settle(text) == ["m:256@a"]
    assert declared_specs(cluster.state)["x"].context_tokens == 512
    assert cluster.changes(table(256, extra="unloaded = 1")) == [("unchanged", None)]


@pytest.mark.parametrize("text", ["[models.m]\nunloaded = 2", "[models.m]\nunloaded = -1"])
def test_invalid_unloaded(text):
    with pytest.raises(BadDataError, match="unloaded"):
        Cluster(a=2).apply(text)


@pytest.mark.long
def test_running_or_failed_rollout_is_printed_as_declared():
    cluster = Cluster(a=2)
    cluster.settle(table(128))
    cluster.apply(table(256))
    cluster.step()
    assert "context = 256" in cluster.export()
    assert find_round_trip_change(cluster.state) is None
    assert cluster.load(failing_context=256) == ["m:128@a"]
    assert tomllib.loads(cluster.export())["models"] == {"m": {"replicas": 1, "context": 256}}


@pytest.mark.parametrize("folder", ['a"b', "a\\b", "a\nb", "a\x7f\x9b\u202eb", "\U0001f600\U000e0001 ü", "a]#'"])
def test_any_path_and_node_name_is_valid_and_printable_toml(folder):
    card = make_card("m", path=f"/{folder}/m")
    lines = format_model_table(ModelSpec(model_card=card, nodes=("n",), node_names=(folder,), stated=("nodes",)))
    assert all(line.isprintable() for line in lines)
    assert tomllib.loads("\n".join(lines)) == {"models": {card.path: {"replicas": 1, "nodes": [folder]}}}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (table(256, 2), [("unchanged", None), ("created", "replicas 1 -> 2")]),
        (table(256, 0), [("deleted", "replicas 1 -> 0")]),
        (table(256, extra="pin = true\nnodes = ['a']"), [("changed", "nodes unset -> a, pin false -> true")]),
        (
            table(128, extra="cpu-threads = 4"),
            [("created", "0 of 1 replicas match the file"), ("deleted", "context 256 -> 128, cpu-threads unset -> 4")],
        ),
    ],
)
def test_diff_has_values(text, expected):
    cluster = Cluster(a=3)
    cluster.settle(table(256))
    assert cluster.changes(text) == expected


def test_diff_names_changed_weights():
    cluster = Cluster(a=2)
    cluster.settle(table(256))
    cluster.digests["m"] = "2" * 64
    _, deleted = cluster.apply(table(256), dry_run=True)["items"]
    assert deleted["differences"] == [{"key": "weights", "old": "1" * 12, "new": "2" * 12}]
