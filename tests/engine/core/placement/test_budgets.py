"""The budgets of hosted servers."""

from hypothesis import given
from hypothesis import strategies as st

from exo_cli.engine.core.hosting import HostedServer
from exo_cli.engine.core.placement import choose_plan
from exo_cli.engine.core.placement.ledger import RAM, Ledger, find_overcommitments
from exo_cli.engine.core.placement.reports import explain_plan, explain_speed
from exo_cli.engine.core.scheduler.server_choice import build_server_card
from tests.support.builders import make_place_command, make_state
from tests.support.machines import GIB, make_card_device, make_machine, make_unified_machine

SIZES = st.none() | st.sampled_from([0, GIB, 10 * GIB, 100 * GIB])


def plan_on(machine, **budget):
    server = HostedServer(name="s", model_ids=("m",), **budget)
    state = make_state(
        nodes={"other": make_machine("other", 256), "pc": machine.model_copy(update={"servers": (server,)})}
    )
    return state, choose_plan(state, make_place_command(build_server_card(server, "m"), engine="hosted:s"))


@given(st.lists(st.sampled_from([4, 12]), max_size=2), SIZES, SIZES)
def test_server_holds_what_it_is_granted_or_else_everything(cards_gib, ram_bytes, vram_bytes):
    cards = [make_card_device(gib, index) for index, gib in enumerate(cards_gib)]
    state, plan = plan_on(make_machine("pc", 64, *cards), ram_bytes=ram_bytes, vram_bytes=vram_bytes)
    instance = plan.to_instance("x")
    assert instance.node_ids == ("pc",)
    assert bool(plan.missing_bytes) == bool(find_overcommitments(state, instance))
    assert explain_plan(plan).lines
    assert explain_speed(state, instance)["tokens_per_second"] is None
    before = Ledger(state).budget("pc")
    taken = Ledger(state).list_charges(plan.shards[0].claim)
    assert taken[RAM] == before[RAM] if ram_bytes is None else 0 < taken[RAM] - ram_bytes < GIB // 8
    on_cards = [taken.get(card.device_id, 0) for card in cards]
    if vram_bytes is None:
        assert on_cards == [before[card.device_id] for card in cards]
    elif cards:
        assert sum(on_cards) == vram_bytes


def test_server_on_a_mac_leaves_nothing_for_mlx_by_default():
    state, plan = plan_on(make_unified_machine("pc", 64, 48))
    state.instances["i"] = plan.to_instance("x")
    assert (plan.missing_bytes, Ledger(state).for_engine("pc", "mlx").usable_bytes) == (0, 0)


def test_memory_that_becomes_free_later_also_belongs_to_the_server():
    state, plan = plan_on(make_machine("pc", 64, make_card_device(12, free_bytes=4 * GIB)), ram_bytes=GIB)
    after_game = state.nodes["pc"].facts.model_copy(update={"devices": (make_card_device(12),)})
    state = make_state(nodes={"pc": after_game}, instances=[plan.to_instance("x")])
    budget = Ledger(state).budget("pc")
    assert budget["gpu0"] == 0 < budget[RAM]
