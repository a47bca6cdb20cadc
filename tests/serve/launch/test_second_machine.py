"""What `exo models fit` says of a second machine and `exo launch` offers, against the real planner."""

import re

import pytest

from exo_cli.engine.rpc.recommendations import Recommender
from exo_serve.launch.agents import AGENTS
from exo_serve.launch.placement import ModelRequest, prepare_instance
from tests.support.households import (
    ETHERNET,
    HOUSEHOLDS,
    RPC_BUILD,
    make_household,
    make_link_lossy,
    make_mac,
    make_neighbor,
    make_pc,
)
from tests.support.launch_host import make_launch_host
from tests.support.stand_in_node import StandInNode
from tests.support.tiers import sample_first

MAC, TWIN = make_mac("mac", 64, 350), make_mac("twin", 64, 350)
SLOW_LINK = ETHERNET._replace(bytes_per_second=1_000_000)


@pytest.mark.parametrize(
    ("other", "link", "answers", "expected_nodes"),
    sample_first(
        [
            (TWIN, ETHERNET, {"Split": "y"}, [["mac", "twin"]]),
            (TWIN, ETHERNET, {"Split": "n", "Load": "y"}, [["mac"], ["twin"]]),
            (TWIN, ETHERNET, {"Split": "", "Load": ""}, [["mac"]]),
            (TWIN, SLOW_LINK, {"Load": "n"}, [["mac"]]),
            (make_mac("full", 64, 350, free_disk_bytes=1 << 30), ETHERNET, {}, [["mac"]]),
            (make_pc("cpu", 64), ETHERNET, {}, [["mac"]]),
            (make_neighbor(MAC, "neighbor"), ETHERNET, {}, [["mac"]]),
        ]
    ),
)
def test_launch_offers_only_what_is_faster(other, link, answers, expected_nodes):
    node, questions = StandInNode(make_household(MAC, other, link=link)), []

    def ask(question):
        questions.append(question.split()[0])
        return answers[questions[-1]]

    prepare_instance(make_launch_host(node, ask=ask), None, ModelRequest(AGENTS["claude"], "qwen3.8-27b"), [])
    assert questions == list(answers)
    assert [sorted(instance.node_ids) for instance in node.state.instances.values()] == expected_nodes


def test_no_split_is_offered_over_a_lossy_link():
    state = make_household(MAC, TWIN)
    make_link_lossy(state, "mac", "twin")
    item = StandInNode(state).place("qwen3.8-27b", context_tokens=65536, dry_run=True)["item"]
    assert [use["kind"] for use in item["second_machine"]] == ["replica"]


@pytest.mark.long
@pytest.mark.parametrize("household", ["mac-and-pc-cable", "mac-and-pc-rpc-cable", "mac-and-pc-rpc-wifi"])
def test_a_possible_split_does_not_move_an_agent_to_the_slower_machine(household):
    item = StandInNode(HOUSEHOLDS[household]()).place("qwen3.6-35b-a3b", context_tokens=65536, dry_run=True)["item"]
    assert [shard["node_id"] for shard in item["shards"]] == ["pc"]
    assert not any(use["is_faster"] for use in item["second_machine"])


def describe(*nodes, link=ETHERNET):
    return list(Recommender(make_household(*nodes, link=link), "auto", ()).describe_second_machine())


@pytest.mark.long
def test_fit_predicts_for_a_lone_machine_what_a_pair_gets():
    lone, pair = (
        [int(each) for each in re.findall(r"(\d+) s\b", str(describe(*nodes)))] for nodes in ([MAC], [MAC, TWIN])
    )
    assert lone == pytest.approx(pair, abs=1)
    split_cold, single_cold, *_ = pair
    assert 1.7 < single_cold / split_cold <= 2


@pytest.mark.long
def test_fit_names_a_useless_split_and_a_larger_model():
    macs = (make_mac(name, 64, 350, llama_rpc=RPC_BUILD) for name in ("mac", "twin"))
    assert "does little" in describe(*macs, link=SLOW_LINK)[0]
    [note] = describe(make_mac("a", 16), make_mac("b", 16))
    assert re.fullmatch(r"a split gives an agent gpt-oss-20b at \d+ s per step; a alone would run qwen3.5-9b .*", note)
