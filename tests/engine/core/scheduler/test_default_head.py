"""Where a GGUF file's MTP head drafts by default, and how recovery drops it."""

import pytest

from exo_cli.engine.core.placement.ledger import find_overcommitments
from exo_cli.engine.core.protocol.instance_json import instance_item
from exo_cli.engine.core.scheduler.instances import restore_command, select_context
from tests.engine.core.scheduler.test_recovery import Household, make_card_pc
from tests.support.builders import make_place_command
from tests.support.households import make_household, make_mac
from tests.support.machines import make_mtp_card
from tests.support.tiers import sample_first

LOSS = ({"kind": "draft_speedup", "cause": "too slow"},)


def place(machine, **options):
    home = Household(machine)
    command = make_place_command(make_mtp_card(), engine="llamacpp", **{"context_tokens": 32768} | options)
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
        (make_card_pc(24), {"context_tokens": 81920}, "none"),
        (make_card_pc(12), {}, "none"),
        (make_card_pc(16, 16), {}, "none"),
        (make_card_pc(), {}, "none"),
        (make_mac("mac", 64), {}, "none"),
    ],
)
def test_head_needs_room_beside_the_whole_model_on_one_gpu_other_than_metal(machine, options, draft):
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
    assert (home.instance.effective_draft, home.instance.failed_plans) == ("none", ())
    assert home.fail("engine_error") == "restart"
    command = restore_command(home.instance)
    home.delete()
    home.submit(command)
    assert home.instance.effective_draft == "none"
    assert list_fallbacks(home) == [("draft_head", "it failed with the head: abort")]


@pytest.mark.parametrize(("draft", "cause"), [("mtp", "engine_error"), (None, "signal"), (None, "disk_full")])
def test_head_stays_if_requested_or_blameless(draft, cause):
    assert place(make_card_pc(24), draft=draft).fail(cause) == "restart"


def test_slow_head_is_dropped_between_requests():
    home = place(make_card_pc(24))
    for status, draft in (("Running", "mtp"), ("Ready", "none")):
        home.report(status, [0], fallbacks=LOSS)
        home.tick()
        assert home.instance.effective_draft == draft
    assert list_fallbacks(home) == [("draft_head", "too slow")]
