"""A Mac with a published memory reading gets a useful model, or learns that other programs are in the way."""

import pytest
import trio

from exo_cli.engine.core.errors import InfeasibleError
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.protocol.commands import DeleteInstance, ReportRunner, RestartInstance
from exo_cli.engine.core.runners import (
    RunnerFailed,
    RunnerIdle,
    RunnerLoaded,
    RunnerLoading,
    RunnerReady,
    RunnerWarmingUp,
)
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.handlers.model_search import ModelSearchHandlers
from exo_serve.launch.agents import AGENTS
from exo_serve.launch.placement import ModelRequest, prepare_instance
from tests.support.households import MAC_READINGS, make_household, make_mac_in_use
from tests.support.launch_host import make_launch_host
from tests.support.reconciling import declared_specs, run_reconciler
from tests.support.stand_in_node import StandInNode
from tests.support.tiers import sample, sample_first

MODEL = "qwen3.5-9b"
BLAME = "other programs use 13.1 GiB of 16.0 GiB on mac; without them, "


def make_node(reading="mini-16", **options):
    return StandInNode(make_household(make_mac_in_use("mac", reading, **options)))


def recommend(node, purpose):
    return trio.run(ModelSearchHandlers(node).recommend_models, {"purpose": purpose}, None)


def submit(node, command):
    trio.run(InstanceHandlers(node).submit, command, {})


def refuse(node, model=MODEL, **params):
    with pytest.raises(InfeasibleError) as raised:
        node.place(model, **params)
    return raised.value


@pytest.mark.parametrize("reading", sample(MAC_READINGS, "mini-16"))
@pytest.mark.sweep(2)
def test_the_recommended_chat_model_loads_as_advertised(reading):
    node = make_node(reading)
    reply = recommend(node, "chat")
    best = reply["items"][0]
    assert best["total_bytes"] > (1 if reading == "air-8" else 5) << 30
    if best["overcommits"]:
        assert "other programs use" in reply["note"]
        assert f"With {best['context_tokens']} tokens" in refuse(node, best["name"]).details["overcommit_offer"]
    placed = node.place(best["name"], overcommit=best["overcommits"])["item"]
    assert (placed["model"], placed["context_tokens"]) == (best["model"], best["context_tokens"])


@pytest.mark.long
@pytest.mark.parametrize("reading", ["air-8", "mac-24"])
def test_launch_asks_once_for_the_recommended_model(reading):
    node, offers = make_node(reading), []
    best = recommend(node, "agent")["items"][0]
    host = make_launch_host(
        node, offer_overcommit=lambda error: "overcommit_offer" in error.details and not offers.append(error)
    )
    placed = prepare_instance(host, None, ModelRequest(AGENTS["claude"], best["name"]), [])
    assert placed["context_tokens"] >= AGENTS["claude"].min_context_tokens
    assert len(offers) == best["overcommits"]


@pytest.mark.long
def test_under_pressure_there_is_no_offer_and_each_message_names_the_programs():
    node = make_node(is_under_pressure=True)
    reply = recommend(node, "agent")
    assert (reply["items"], reply["note"]) == ([], f"{BLAME}{MODEL} would fit")
    assert BLAME in node.fit_models(MODEL)["note"]
    for error in refuse(node), refuse(node, overcommit=True):
        assert BLAME in error.message
        assert "overcommit_offer" not in error.details
        assert "--force" not in str(error.hints)


@pytest.mark.parametrize("engine", sample_first(["mlx", "llamacpp"]))
def test_consent_is_bounded_and_not_saved(engine):
    node = make_node()
    refuse(node, "gpt-oss-20b", engine=engine, overcommit=True)
    instance_id = node.place(MODEL, engine=engine, overcommit=True)["item"]["instance_id"]
    submit(node, DeleteInstance(instance_id=instance_id, unload=True))
    assert "overcommit_offer" in refuse(node, again=True).details
    node.place(MODEL, again=True, overcommit=True)
    assert [spec.engine for spec in declared_specs(node.state).values()] == [engine]


@pytest.mark.long
def test_a_refusal_lists_the_contexts_that_overcommitting_allows():
    node = make_node()
    error = refuse(node, context_tokens=262_144)
    assert f"{BLAME}it fits with" in error.message
    assert "overcommit_offer" in refuse(node, **error.details["overcommit_contexts"][0]).details


def test_idle_models_make_room_before_other_programs():
    node = make_node()
    idle_id = node.place("qwen3-0.6b", context_tokens=512)["item"]["instance_id"]
    [runner_id] = node.state.instances[idle_id].runner_ids
    for status in RunnerIdle(), RunnerLoading(), RunnerLoaded(), RunnerWarmingUp(), RunnerReady():
        submit(node, ReportRunner(node_id="mac", runner_id=runner_id, status=status, attempt=1))
    assert node.place("qwen3.5-4b", overcommit=True, evict=True)["item"]["evicted"] == [idle_id]


def test_after_a_crash_only_the_user_restarts_the_model():
    node = make_node()
    instance_id = node.place(MODEL, overcommit=True)["item"]["instance_id"]
    [runner_id] = node.state.instances[instance_id].runner_ids
    for status in RunnerIdle(), RunnerFailed(error_message="crash", cause=FailureCause.ENGINE_ERROR):
        submit(node, ReportRunner(node_id="mac", runner_id=runner_id, status=status, attempt=1))
    run_reconciler(node.state)
    assert node.state.failures[instance_id].terminal
    healthy = node.state.nodes["mac"]
    node.state.nodes["mac"] = make_node(is_under_pressure=True).state.nodes["mac"]
    with pytest.raises(InfeasibleError):
        submit(node, RestartInstance(instance_id=instance_id))
    node.state.nodes["mac"] = healthy
    submit(node, RestartInstance(instance_id=instance_id))
    assert runner_id not in node.state.runners
