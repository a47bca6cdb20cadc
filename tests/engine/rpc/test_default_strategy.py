"""What the default strategy chooses, and which declarations keep a pipeline, checked through the real handlers."""

import pytest

from exo_cli.engine.core.placement.command_line import format_place_command
from exo_cli.engine.core.scheduler.model_specs import spec_command
from exo_cli.engine.core.state import load
from tests.engine.rpc.test_saved_placements import reload
from tests.sim.rollouts import Operator
from tests.support.builders import make_download
from tests.support.households import (
    ETHERNET,
    LOOPBACK,
    THUNDERBOLT,
    Link,
    make_household,
    make_mac,
    make_pc,
    with_speed,
)
from tests.support.reconciling import declared_specs
from tests.support.stand_in_node import CatalogStore, StandInNode, find_catalog_card

MODEL, MIXTURE = "llama3.1-8b", "qwen3-30b-a3b"
OPTIONS = {"engine": "mlx", "context_tokens": 4096}
DISTANT = Link(0.02, ETHERNET.bytes_per_second)


def make_node(link=LOOPBACK, **facts):
    return StandInNode(make_household(*(with_speed(make_pc(name, 64, **facts)) for name in "ab"), link=link))


def summarize(item):
    return item["strategy"], len(item["nodes"])


def preview(node, model=MODEL, **options):
    return node.place(model, dry_run=True, **OPTIONS | options)["item"]


def apply(state, options="", **params):
    operator = Operator(state, {})
    operator.store = CatalogStore()
    reply = operator.apply(f'[models."{MODEL}"]\nengine = "mlx"\ncontext = 4096\n{options}', **params)
    return operator.state, reply


@pytest.mark.parametrize(
    ("link", "min_nodes", "expected"),
    [
        (LOOPBACK, 1, ("tensor", 2)),
        (LOOPBACK, 2, ("tensor", 2)),
        (ETHERNET, 2, ("tensor", 2)),
        (DISTANT, 1, ("pipeline", 1)),
        (DISTANT, 2, ("pipeline", 2)),
        (None, 2, ("pipeline", 2)),
    ],
)
def test_link_decides_the_strategy(link, min_nodes, expected):
    assert summarize(preview(make_node(link), min_nodes=min_nodes)) == expected


@pytest.mark.parametrize(("holders", "strategy"), [("", "pipeline"), ("a", "pipeline"), ("ab", "tensor")])
def test_small_gain_is_not_worth_a_download(holders, strategy):
    node, model_id = make_node(Link(8e-4, 400_000_000)), find_catalog_card(preview(make_node())["model"]).model_id
    node.state.downloads = {name: {model_id: make_download(name, model_id, "Completed")} for name in holders}
    tensor, pipeline = (preview(node, strategy=each, min_nodes=2) for each in ("tensor", "pipeline"))
    assert 1.1 < tensor["tokens_per_second"] / pipeline["tokens_per_second"] < 1.25
    assert preview(node, min_nodes=2)["strategy"] == strategy


@pytest.mark.parametrize(
    ("node", "model"),
    [
        (make_node(), MIXTURE),
        (make_node(fast_kernels=False), MODEL),
        (StandInNode(make_household(make_pc("a", 64), make_pc("b", 64), link=LOOPBACK)), MODEL),
        (StandInNode(make_household(*(with_speed(make_mac(name, 64, 20)) for name in "ab"), link=THUNDERBOLT)), MODEL),
    ],
    ids=["mixture", "slow kernels", "unmeasured", "encrypting GPUs"],
)
def test_doubtful_tensor_split_must_be_asked_for(node, model):
    rows = node.place(model, dry_run=True, all=True, min_nodes=2, **OPTIONS)["items"]
    splits = {row["strategy"]: row["lost_because"] for row in rows if row["n_nodes"] == 2}
    assert splits == {"pipeline": None, "tensor": "needs --strategy tensor"}
    assert preview(node, model, strategy="tensor")["strategy"] == "tensor"


def test_gpus_are_not_split_for_speed_alone():
    node = StandInNode(make_household(*(with_speed(make_mac(name, 64)) for name in "ab"), link=THUNDERBOLT))
    assert summarize(preview(node, context_tokens=65_536)) == ("pipeline", 1)


@pytest.mark.parametrize(("n_replicas", "node_counts"), [(1, [2]), (2, [1, 1])])
def test_replicas_stay_on_separate_machines(n_replicas, node_counts):
    _, reply = apply(make_node().state, f"replicas = {n_replicas}", dry_run=True)
    assert [len(item["nodes"]) for item in reply["planned"]] == node_counts


def test_default_is_declared_but_not_stated():
    node = make_node()
    node.place(MODEL, **OPTIONS)
    [spec] = declared_specs(node.state).values()
    assert (spec.strategy, "strategy" in spec.stated) == ("auto", False)
    assert "--strategy" not in format_place_command(spec_command(node.state, spec))
    assert summarize(reload(node, MODEL)) == ("tensor", 2)
    assert apply(node.state)[0].declarations == node.state.declarations


def test_declaration_without_a_strategy_keeps_its_pipeline():
    node = make_node()
    node.place(MODEL, strategy="pipeline", **OPTIONS)
    snapshot = node.state.dump()
    [declaration] = snapshot["declarations"].values()
    for spec in (declaration["groups"][0]["spec"], *declaration["revision"]["specs"]):
        spec["strategy"] = None  # As release 0.9.0 stored it.
        spec["stated"].remove("strategy")
    node.state = load(snapshot)

    assert apply(node.state)[0].declarations == node.state.declarations
    assert summarize(reload(node, MODEL)) == ("pipeline", 1)
    assert summarize(preview(node, context_tokens=2048)) == ("pipeline", 1)
    node.place(MODEL, keep_alive_seconds=60)
    assert [spec.strategy for spec in declared_specs(node.state).values()] == [None]
    node.place(MODEL, strategy="auto")
    assert [spec.strategy for spec in declared_specs(node.state).values()] == ["auto"]
