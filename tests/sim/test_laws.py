"""The laws of the desired state, in scripted scenarios and on fixed seeds."""

import pytest

from exo_cli.engine.core.scheduler.resizing import RETURN_SECONDS
from tests.sim.laws import (
    LawError,
    LawScenario,
    Version,
    run_seed,
)
from tests.sim.owner_commands import CommandScenario

pytestmark = pytest.mark.long


def start_with(version):
    """Return a scenario in which `version` has answered."""
    scenario = LawScenario()
    scenario.apply(version)
    scenario.chat()
    assert not scenario.violations
    return scenario


def test_ordinary_history_breaks_no_law():
    scenario = start_with(Version(replicas=2))
    scenario.crash_during_rollout(Version(replicas=2))  # The same file starts no rollout.
    scenario.toggle_node("n1")
    scenario.chat()
    scenario.toggle_node("n1")
    scenario.apply(Version(context=512, keep_alive="5s"))
    scenario.idle()
    assert scenario.gateway.list_instances() == []
    scenario.chat()
    scenario.check(LawError)


@pytest.mark.parametrize("way", ["chat_with_num_ctx", "chat_with_long_prompt", "launch"])
def test_request_for_a_longer_context_leaves_the_declaration_alone(way):
    scenario = start_with(Version(replicas=2))
    scenario.ask_for_longer_context(way, 1024)
    scenario.check(LawError)


@pytest.mark.parametrize("way", ["chat_with_num_ctx", "chat_with_long_prompt", "launch"])
def test_one_replica_gets_the_longer_context_until_it_has_been_idle(way):
    scenario = start_with(Version(replicas=2, context=256))

    def list_contexts():
        return sorted(item["context_tokens"] for item in scenario.gateway.list_instances())

    scenario.ask_for_longer_context(way, 1024)
    declared, resized = list_contexts()
    assert (declared, resized >= 1024) == (256, True)
    scenario.world.run(scenario.world.now + RETURN_SECONDS + 15)
    assert list_contexts() == [256, 256]


def test_request_that_wakes_a_model_while_a_node_is_absent_leaves_the_declaration_alone():
    scenario = start_with(Version(keep_alive="5s"))
    scenario.toggle_node("n1")
    scenario.chat()
    scenario.check(LawError)


def test_keep_alive_of_one_second_is_exported():
    scenario = start_with(Version(keep_alive="1h"))
    scenario.apply(Version(keep_alive="1s"))
    scenario.idle()
    scenario.check(LawError)


def test_file_may_name_an_absent_node():
    scenario = start_with(Version(nodes=("n0",)))
    scenario.toggle_node("n1")
    scenario.apply(Version(nodes=("n0", "n1")))
    scenario.check(LawError)


def test_idle_model_survives_a_version_that_cannot_load():
    scenario = start_with(Version(keep_alive="5s"))
    scenario.idle()
    scenario.apply(Version(fault="cannot load"))
    scenario.chat()
    scenario.check(LawError)


def test_revert_drops_a_key_that_the_good_version_omitted():
    scenario = start_with(Version(is_terse=True))
    scenario.apply(Version(fault="cannot load"))
    scenario.chat()
    scenario.check(LawError)


def test_model_survives_a_version_that_loads_and_then_crashes():
    scenario = start_with(Version(replicas=2))
    scenario.apply(Version(replicas=2, fault="crashes"))
    scenario.chat()
    scenario.check(LawError)


@pytest.mark.parametrize("fault", [None, "cannot load"])
def test_crash_during_a_rollout_loses_nothing(fault):
    scenario = start_with(Version(replicas=2))
    scenario.crash_during_rollout(Version(replicas=2, context=512, fault=fault))
    scenario.check(LawError)


@pytest.mark.parametrize(
    "seed", [*range(8), *(pytest.param(seed, marks=pytest.mark.explore) for seed in range(8, 300))]
)
@pytest.mark.sweep(3)
def test_laws_hold(seed):
    run_seed(seed).check(LawError)


@pytest.mark.parametrize(
    "seed", [*range(12), *(pytest.param(seed, marks=pytest.mark.explore) for seed in range(12, 300))]
)
@pytest.mark.sweep(3)
def test_declarations_depend_only_on_the_owners_commands(seed):
    CommandScenario(seed).run()
