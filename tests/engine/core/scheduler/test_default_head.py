"""Where a GGUF file's MTP head drafts by default, and how recovery drops default drafts."""

import pytest

from exo_cli.engine.core.placement.ledger import find_overcommitments
from exo_cli.engine.core.protocol.instance_json import instance_item
from exo_cli.engine.core.scheduler.instances import select_context
from exo_cli.engine.core.scheduler.model_specs import restore_command
from exo_cli.engine.store.catalogue import load_catalog
from tests.engine.core.scheduler.test_recovery import Household, make_card_pc
from tests.support.builders import make_place_command
from tests.support.households import make_household, make_mac, make_pc
from tests.support.tiers import sample_first

LOSS = ({"kind": "draft_speedup", "cause": "too slow"},)


def place(machine, model="qwen3.8-27b", **options):
    home = Household(machine)
    command = make_place_command(
        load_catalog()[model].gguf_card, engine="llamacpp", **{"context_tokens": 32768} | options
    )
    home.submit(select_context(home.state, command))
    return home


def list_fallbacks(home):
    home.report("Ready", [0])
    return [(each["kind"], each["cause"]) for each in instance_item(home.state, home.instance).get("fallbacks", ())]


@pytest.mark.parametrize(
    ("machine", "options", "draft"),
    [
        (make_card_pc(24), {}, "mtp"),
        (make_card_pc(24), {"draft": "lookup"}, "lookup"),
        (make_card_pc(24), {"context_tokens": 81920}, "lookup"),
        (make_card_pc(12), {}, "lookup"),
        (make_card_pc(16, 16), {}, "lookup"),
        (make_card_pc(), {}, "lookup"),
        (make_mac("mac", 64), {}, "lookup"),
    ],
)
def test_head_needs_room_beside_all_layers_on_one_gpu_other_than_metal(machine, options, draft):
    instance = place(machine, **options).instance
    assert instance.effective_draft == draft
    assert not find_overcommitments(make_household(machine), instance)


@pytest.mark.parametrize("gib", sample_first([64, 22, 24, 32, 96]))
def test_head_costs_no_context(gib):
    default, plain = (place(make_card_pc(gib), context_tokens=None, draft=draft).instance for draft in (None, "none"))
    assert default.context_tokens == plain.context_tokens


def test_head_leaves_four_slots_and_the_prompt_cache_on_a_24_gb_card():
    plan = place(make_card_pc(24)).instance.shards[0].offload
    assert (plan.defaults_to_mtp, plan.n_slots, plan.prompt_cache_bytes > 0) == (True, 4, True)


def test_default_head_reserves_as_much_as_a_requested_one():
    default, requested = (place(make_card_pc(32), draft=draft).instance.shards[0] for draft in (None, "mtp"))
    assert (default.memory_bytes, default.devices) == (requested.memory_bytes, requested.devices)


@pytest.mark.parametrize(("options", "fields"), [({}, {}), ({"force": True}, {"is_permanent": True})])
def test_first_crash_drops_the_head_for_good(options, fields):
    home = place(make_card_pc(24), **options)
    assert home.fail("engine_error", error_message="abort", **fields) == "replace"
    assert (home.instance.effective_draft, home.instance.failed_plans) == ("lookup", ())
    assert home.fail("engine_error") == "restart"
    command = restore_command(home.state, home.instance)
    home.delete()
    home.submit(command)
    assert home.instance.effective_draft == "lookup"
    assert list_fallbacks(home) == [("draft_head", "it failed with the head: abort")]


@pytest.mark.parametrize(("draft", "cause"), [("mtp", "engine_error"), (None, "signal"), (None, "disk_full")])
def test_head_stays_if_requested_or_blameless(draft, cause):
    assert place(make_card_pc(24), draft=draft).fail(cause) == "restart"


def test_slow_head_and_then_slow_lookup_are_each_dropped_once_between_requests():
    home = place(make_card_pc(24))
    for before, after, kind in (("mtp", "lookup", "draft_head"), ("lookup", "none", "drafts")):
        for status, draft in (("Running", before), ("Ready", after)):
            home.report(status, [0], fallbacks=LOSS)
            home.tick()
            assert home.instance.effective_draft == draft
        assert list_fallbacks(home) == [(kind, "too slow")]
    instance_id = home.instance.instance_id
    home.report("Ready", [0], fallbacks=LOSS)
    home.tick()
    assert home.instance.instance_id == instance_id


@pytest.mark.parametrize(("free_gib", "draft"), [(8, "none"), (6, "lookup")])
def test_slow_drafts_cost_no_context_after_other_programs_took_memory(free_gib, draft):
    home = Household(make_pc("pc", 16))
    first = home.place("qwen3-4b", engine="llamacpp")
    home.set_free_ram("pc", free_gib << 30)
    home.report("Ready", [0], fallbacks=LOSS)
    home.tick()
    assert (home.instance.context_tokens, home.instance.effective_draft) == (first.context_tokens, draft)


@pytest.mark.parametrize(
    ("ram_gib", "name", "draft"), [(64, "qwen3.6-35b-a3b", "lookup"), (10.5, "qwen3.5-9b", "none")]
)
def test_default_lookup_costs_no_context(ram_gib, name, draft):
    default, plain = (
        Household(make_pc("pc", ram_gib)).place(name, engine="llamacpp", draft=each) for each in (None, "none")
    )
    assert (default.context_tokens, default.effective_draft) == (plain.context_tokens, draft)


def test_limited_logits_do_not_trade_a_long_context_on_the_cpu_for_a_short_one_on_a_shared_gpu():
    instance = Household(make_mac("mac", 8)).place("gemma3-4b", engine="llamacpp")
    assert (instance.shards[0].devices, instance.context_tokens > 4096) == ((), True)


def test_requested_lookup_stays_although_it_is_slow():
    home = place(make_card_pc(12), draft="lookup")
    home.report("Ready", [0], fallbacks=LOSS)
    home.tick()
    assert home.instance.effective_draft == "lookup"


@pytest.mark.parametrize("context_tokens", [None, 65536])
def test_head_beside_experts_in_ram_displaces_few_of_them_and_costs_no_context(context_tokens):
    default, plain = (
        place(
            make_card_pc(12), "qwen3.6-35b-a3b", context_tokens=context_tokens, draft=draft, expert_cache=False
        ).instance
        for draft in (None, "none")
    )
    plan, plain_plan = default.shards[0].offload, plain.shards[0].offload
    assert (plan.defaults_to_mtp, plan.defaults_to_lookup) == (True, True)
    assert 0 < len(plan.cpu_expert_layers) <= 1.15 * len(plain_plan.cpu_expert_layers)
    assert (default.context_tokens, plan.batch_tokens) == (plain.context_tokens, plain_plan.batch_tokens)
