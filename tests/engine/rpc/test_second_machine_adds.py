"""Joining a machine, or laying a cable, never makes the default plan slower."""

from itertools import permutations
from random import Random

import pytest

from exo_cli.engine.core.placement import choose_plan
from exo_cli.engine.core.scheduler.placement_request import plan_request
from exo_cli.engine.rpc.recommendations import Recommender
from exo_cli.engine.store.catalogue import load_catalog
from tests.engine.rpc.test_planner_properties import ENTRIES, SEEDS, build_request
from tests.support.builders import make_place_command
from tests.support.households import (
    ETHERNET,
    RPC_BUILD,
    THUNDERBOLT,
    WIFI,
    make_gpu,
    make_household,
    make_mac,
    make_pc,
    with_llamacpp_speeds,
    with_speed,
)
from tests.support.stand_in_node import StandInNode

MAX_SLOWDOWN = 1.05


def make_gaming_pc(name, ram_gib=64, card_gib=12, ram_gigabytes_per_second=35, runs_mlx=False):
    card = make_gpu(card_gib, runs_mlx=runs_mlx, llamacpp="cuda")
    facts = with_speed(make_pc(name, ram_gib, card, llama_rpc=RPC_BUILD))
    return with_llamacpp_speeds(facts, cpu=(ram_gigabytes_per_second, 0.5), nvidia0=(310, 15))


def draw_machine(rng, name):
    kind = rng.choice(("mac", "mac", "gaming", "gaming", "office"))
    if kind == "mac":
        ram_gib, bandwidth = rng.choice(((16, 60), (24, 100), (32, 180), (48, 230), (64, 400)))
        return with_speed(make_mac(name, ram_gib, bandwidth, llama_rpc=RPC_BUILD))
    if kind == "office":
        return with_speed(make_pc(name, rng.choice((16, 64)), llama_rpc=RPC_BUILD))
    return make_gaming_pc(name, rng.choice((32, 64)), rng.choice((8, 12, 24)), rng.choice((35, 60)), rng.random() < 0.3)


def list_steps(seed):
    """Yield a request, and its plans before and after each improvement of a household."""
    rng = Random(seed)
    machines = [draw_machine(rng, name) for name in "abc"]
    total_bytes = sum(facts.memory_bytes for facts in machines[:2])
    entries = [each for each in ENTRIES if each.card.supports("completion") and each.storage_bytes < 0.7 * total_bytes]
    entry = rng.choice([each for each in entries if each.storage_bytes > total_bytes / 16])
    request = build_request(entry, {"context_tokens": min(entry.card.context_length, rng.choice((8192, 65536)))})
    links = (WIFI, ETHERNET, THUNDERBOLT)
    plans = {
        (n_machines, speed): plan_request(make_household(*machines[:n_machines], link=link), request)
        for n_machines in (1, 2, 3)
        for speed, link in enumerate(links)
    }
    for old, new in permutations(plans, 2):
        if old[0] <= new[0] and old[1] <= new[1] and plans[old]:
            yield request, plans[old], plans[new]


@pytest.mark.parametrize("seeds", SEEDS)
def test_a_node_or_faster_link_never_lengthens_a_step(seeds):
    for seed in seeds:
        for request, old, new in list_steps(seed):
            # On the same hardware, MLX wins whatever the estimated sizes of the two formats are.
            plans = [new]
            if (old.problem.command.engine, new.problem.command.engine) == ("llamacpp", "mlx"):
                plans.append(plan_request(new.problem.state, request.amend(engine="llamacpp", nodes=new.node_ids)))
            assert min(plan.expected_seconds for plan in plans if plan) <= MAX_SLOWDOWN * old.expected_seconds, seed


@pytest.mark.parametrize("ram_gigabytes_per_second", [35, 60])
@pytest.mark.parametrize(("mac_gib", "bandwidth", "expected"), [(24, 100, "pc"), (32, 180, "pc"), (64, 800, "mac")])
def test_mac_that_joins_a_pc_takes_the_model_only_if_it_is_faster(
    ram_gigabytes_per_second, mac_gib, bandwidth, expected
):
    state = join_mac(mac_gib, bandwidth, ram_gigabytes_per_second=ram_gigabytes_per_second)
    request = build_request(load_catalog()["qwen3.6-35b-a3b"], {"context_tokens": 65536})
    assert plan_request(state, request).node_ids == (expected,)


def join_mac(ram_gib, bandwidth, **pc_options):
    mac = with_speed(make_mac("mac", ram_gib, bandwidth, llama_rpc=RPC_BUILD))
    return make_household(make_gaming_pc("pc", **pc_options), mac)


def test_head_counts_against_a_mac_that_would_otherwise_be_faster():
    def place(draft):
        command = make_place_command(
            load_catalog()["qwen3.8-27b"].gguf_card, engine="llamacpp", context_tokens=8192, draft=draft
        )
        return choose_plan(join_mac(64, 570, card_gib=24), command)

    assert place("lookup").node_ids == ("mac",)
    assert place(None).shards[0].offload.default_draft == "mtp"
    assert place(None).node_ids == ("pc",)
    assert len(place("mtp").node_ids) == 1


def test_split_with_experts_in_ram_gets_the_large_batch():
    request = build_request(load_catalog()["gpt-oss-120b"], {"context_tokens": 65536})
    plan = plan_request(join_mac(48, 230), request)
    assert [shard.offload.batch_tokens for shard in plan.shards] == [2048, 2048]


@pytest.mark.long
@pytest.mark.parametrize("mac", [(32, 180), (48, 230), (64, 400)])
def test_agent_gets_the_quick_model_and_hears_of_the_slow_one(mac):
    recommender = Recommender(join_mac(*mac), "auto", ())
    assert [item["name"] for item in recommender.list_choices("agent")][:2] == ["qwen4-35b-a3b", "qwen3.8-27b"]
    [note] = [note for note in recommender.describe_alternatives() if "exo launch" in note]
    assert note.startswith("qwen3.8-27b may answer better than qwen4-35b-a3b, at ")
    assert note.endswith("exo launch claude -m qwen3.8-27b")


@pytest.mark.long
def test_short_wait_keeps_the_better_model_and_names_the_quick_one():
    recommender = Recommender(make_household(with_speed(make_mac("mac", 32, 800))), "auto", ())
    assert recommender.recommend("agent")["name"] == "qwen3.8-27b"
    assert any(" is quicker than qwen3.8-27b" in note for note in recommender.describe_alternatives())


@pytest.mark.long
def test_split_that_wins_on_time_does_not_shorten_the_default_context():
    state = make_household(make_mac("large", 24), make_mac("small1", 16), make_mac("small2", 16))
    item = StandInNode(state).place("llama3.1-8b-8bit", dry_run=True)["item"]
    assert item["context_tokens"] >= 32768
