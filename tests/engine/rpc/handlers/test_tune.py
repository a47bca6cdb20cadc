"""`exo bench --tune` on the real planner and decider, with invented timings."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.errors import BadStateError, InfeasibleError, UsageError
from exo_cli.engine.core.events import DownloadKind, DownloadProgress
from exo_cli.engine.core.instance import TunableOptions
from exo_cli.engine.core.protocol.commands import DeleteInstance
from exo_cli.engine.core.scheduler.drainer import plan_replacement
from exo_cli.engine.core.scheduler.tuning import (
    RunRates,
    choose_depth,
    choose_trial_workload,
    estimate_profile,
    list_trial_values,
)
from exo_cli.engine.inference.llamacpp.settings import plan_settings, server_arguments
from exo_cli.engine.rpc.handlers import tune
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.store.catalogue import load_catalog
from tests.support.households import RPC_BUILD, make_gpu, make_household, make_mac, make_pc
from tests.support.stand_in_node import StandInNode

MOE, DENSE = (load_catalog()[name].gguf for name in ("qwen3-30b-a3b", "qwen3-8b"))


def make_node(*gpus):
    return StandInNode(make_household(make_pc("pc", 64, *gpus, cores=16, threads=8), make_pc("other", 32)))


def make_node_with_old_build():
    """Return a PC with a 12 GB card, whose llama.cpp caches experts only on request."""
    pc = make_pc("pc", 64, make_gpu(12, llamacpp="cuda"), cores=16, threads=8, caches_experts_in_graph=False)
    return StandInNode(make_household(pc))


def make_cluster(**options):
    """Return a PC that runs a model, and a Mac that has joined it since."""
    pc = make_pc("pc", 64, make_gpu(12, llamacpp="cuda"), llama_rpc=RPC_BUILD)
    node = StandInNode(make_household(pc, make_mac("mac", 32, 100, llama_rpc=RPC_BUILD)))
    mac = node.state.nodes.pop("mac")
    node.place(MOE, context_tokens=32768, **options)
    node.state.nodes["mac"] = mac
    return node


def favor(*node_ids):
    return lambda instance: 20 if {*instance.node_ids} == {*node_ids} else 10


def list_raced(rows):
    return {frozenset(row["node_names"]) for row in rows if row["measured_seconds"]}


def describe(node):
    instance = find_instance(node)
    shards = [shard.model_copy(update={"runner_id": "r"}) for shard in instance.shards]
    return shards, TunableOptions.of(instance), instance.placement.is_trial, instance.placement.before_trial


def find_instance(node):
    [instance] = node.state.instances.values()
    return instance


def delete(node):
    trio.run(InstanceHandlers(node).submit, DeleteInstance(instance_id=find_instance(node).instance_id), {})


@pytest.fixture
def run_tune(monkeypatch):
    """Tune a node's instance. `speed(instance)` returns the rate of every test, or one for each run."""

    def run(node, speed, *, is_shared=lambda instance: False, copies=(), **params):
        async def select_instance(*_):
            return find_instance(node)

        async def ignore(*_):
            await trio.lowlevel.checkpoint()

        async def list_copies(*_):
            return {"items": copies}

        def create_session(_node, _generation, instance, *_):
            async def measure_rates(_depth_tokens):
                rates = rate if isinstance(rate := speed(instance), list) else [rate] * 3
                return RunRates(rates, rates, rates)

            return SimpleNamespace(measure_rates=measure_rates, was_shared=is_shared(instance))

        monkeypatch.setattr(tune, "select_instance", select_instance)
        monkeypatch.setattr(tune.ClusterModelHandlers, "cluster_models", list_copies)
        monkeypatch.setattr(tune, "has_requests", ignore)
        monkeypatch.setattr(tune, "instance_status", lambda *_: ("ready", ""))
        monkeypatch.setattr(tune, "BenchmarkSession", create_session)
        return trio.run(tune.TuneHandlers(node, None).tune, {"runs": 3, **params}, ignore)["items"]

    return run


@pytest.mark.long
def test_winners_are_kept_and_become_the_defaults_on_those_nodes(run_tune):
    node = make_node(make_gpu(12, llamacpp="cuda"))
    placement_id = node.place(MOE, context_tokens=16384, draft="lookup")["item"]["instance_id"]
    rows = run_tune(node, lambda each: 10 * (1 + (each.threads == 4)) * (1 + (each.batch_tokens == 4096)))
    [chosen] = [row for row in rows if row["is_chosen"]]
    assert (chosen["options"], chosen["speedup"]) == ("--cpu-threads 4 --prefill-batch 4096 --draft lookup", 4)
    instance = find_instance(node)
    assert (instance.placement_id, instance.shards[0].offload.batch_tokens) == (placement_id, 4096)
    assert node.place(MOE, dry_run=True)["item"]["matching_instances"] == [chosen["instance_id"]]
    delete(node)
    assert "threads" not in node.place(MOE, dry_run=True, nodes=["other"])["item"]
    item = node.place(MOE, threads=2)["item"]
    assert item["tuning_note"] == "using --prefill-batch 4096 from exo bench --tune"
    assert TunableOptions.of(find_instance(node)) == TunableOptions(threads=2, batch_tokens=4096)


@pytest.mark.long
def test_note_says_why_a_saved_draft_is_not_used(run_tune):
    node = make_node(make_gpu(12, llamacpp="cuda"))
    node.place(DENSE)
    run_tune(node, lambda each: 20 if each.batch_tokens == 4096 else 10)
    delete(node)
    [tuning] = node.state.tunings
    node.state.tunings = (tuning.model_copy(update={"options": TunableOptions(draft="mtp")}),)
    note = node.place(DENSE, dry_run=True)["item"]["tuning_note"]
    assert note.startswith("not using --draft mtp from exo bench --tune: found no MTP head in ")


@pytest.mark.long
def test_expert_cache_is_tried_where_it_has_an_effect(run_tune):
    node = make_node_with_old_build()
    node.place(MOE, context_tokens=16384)
    run_tune(node, lambda each: 20 if each.shards[0].offload.expert_cache_bytes else 10)
    delete(node)
    assert node.place(MOE, context_tokens=16384)["item"]["tuning_note"] == "using --expert-cache from exo bench --tune"
    assert "tuning_note" not in node.place(MOE, context_tokens=16384, expert_cache=False, dry_run=True)["item"]
    node = make_node(make_gpu(12, llamacpp="cuda"))
    placed = node.place(MOE)["item"]["instance_id"]
    assert node.place(MOE, expert_cache=True, dry_run=True)["item"]["matching_instances"] == [placed]
    [warning] = make_node(make_gpu(48, llamacpp="cuda")).place(MOE, expert_cache=True)["item"]["gpu_warnings"]
    assert warning["message"].startswith("--expert-cache has no effect")


@pytest.mark.long
def test_default_expert_cache_is_turned_off_if_it_loses(run_tune):
    node = make_node(make_gpu(12, llamacpp="cuda"))
    node.place(MOE, context_tokens=16384)
    run_tune(node, lambda each: 10 if each.has_expert_cache else 20)
    delete(node)
    node.place(MOE, context_tokens=16384)
    assert not find_instance(node).has_expert_cache


@pytest.mark.long
def test_expert_cache_that_wins_only_with_a_cpu_share_is_found(run_tune):
    node = make_node(make_gpu(12, llamacpp="cuda"))
    node.place(MOE, context_tokens=16384)
    rates = {(False, None): 10, (False, 50): 10, (True, None): 8, (True, 50): 14, (True, 95): 12}
    run_tune(node, lambda each: rates[each.shards[0].offload.expert_cache_bytes > 0, each.expert_cpu_percent])
    instance = find_instance(node)
    arguments = server_arguments(plan_settings(instance, instance.shards[0], Path("m.gguf")))
    assert arguments[arguments.index("--moe-cache-cpu-share") + 1] == "0.5"
    delete(node)
    node.place(MOE, context_tokens=16384, expert_cache=False)
    assert not find_instance(node).shards[0].offload.expert_cache_bytes


@pytest.mark.parametrize(
    ("context_tokens", "rate", "depth"), [(65536, 1500, 30000), (65536, 100, 3000), (4096, 900, 2048)]
)
def test_decode_is_timed_at_an_agents_depth_if_that_fits_and_is_quick_to_prefill(context_tokens, rate, depth):
    assert choose_depth(SimpleNamespace(context_tokens=context_tokens), rate) == depth


def test_expert_cache_is_not_tried_on_a_card_without_experts():
    node = make_node(make_gpu(4, llamacpp="cuda"))
    node.place(MOE, context_tokens=32768)
    instance = find_instance(node)
    assert 0 < len(instance.shards[0].offload.cpu_expert_layers) < instance.model_card.n_layers
    assert list_trial_values(node.state, instance, "expert_cache") == []


def test_tuning_again_can_return_to_the_default(run_tune):
    node = make_node()
    node.place(DENSE, nodes=["pc"])
    run_tune(node, lambda each: 20 if each.threads == 16 else 10)
    run_tune(node, lambda each: 10 if each.threads else 20)
    delete(node)
    assert "tuning_note" not in node.place(DENSE, nodes=["pc"])["item"]
    assert find_instance(node).threads is None


@pytest.mark.parametrize(
    "rates",
    [[10, 10.9, 10], [10, [9, 20, 20], 10], [5, 10, 10, 10, 10], [10, 20, 10, 10, 10]],
    ids=["small gain", "overlapping runs", "slow first trial", "lucky trial"],
)
def test_noise_changes_nothing(run_tune, rates):
    node, remaining = make_node(), iter(rates)
    node.place(DENSE, nodes=["pc"])
    rows = run_tune(node, lambda _: next(remaining, 10))
    assert [row["result"] for row in rows if row["is_chosen"]] == ["original"]
    assert (TunableOptions.of(find_instance(node)), node.state.tunings) == (TunableOptions(), ())


@pytest.mark.parametrize("disturbed", range(3))
def test_one_disturbed_trial_does_not_hide_a_gain(run_tune, disturbed):
    node, trials = make_node(), iter([[8, 20, 20] if index == disturbed else 20 for index in range(3)])
    node.place(DENSE, nodes=["pc"])
    run_tune(node, lambda each: next(trials, 20) if each.threads == 4 else 10)
    assert find_instance(node).threads == 4


@pytest.mark.long
def test_integrated_gpu_is_compared_with_the_cpu(run_tune):
    node = make_node(make_gpu(16, "amd", llamacpp="vulkan", shares_ram=True))
    assert node.place(DENSE)["item"]["reservations"]
    run_tune(node, lambda each: 10 if each.shards[0].devices else 20)
    delete(node)
    assert "gpu_warnings" not in node.place(DENSE)["item"]
    assert find_instance(node).shards[0].devices == ()
    with_card = make_node(make_gpu(12, llamacpp="cuda"))
    with_card.state.tunings = node.state.tunings
    assert with_card.place(DENSE)["item"]["reservations"]


def test_only_other_options_run_as_trials(run_tune):
    node, trials = make_node(), {}
    node.place(DENSE, nodes=["pc"])

    def speed(instance):
        trials[TunableOptions.of(instance).format()] = instance.placement.is_trial
        return 20 if instance.draft == "none" else 10

    run_tune(node, speed)
    assert [options for options, is_trial in trials.items() if not is_trial] == [""]
    assert (find_instance(node).draft, find_instance(node).placement.is_trial) == ("none", False)


def test_failed_trial_is_reported_and_skipped(run_tune):
    def speed(instance):
        if instance.threads == 4:
            raise BadStateError("the runner crashed")
        return 20 if instance.threads else 10

    node = make_node()
    node.place(DENSE, nodes=["pc"])
    rows = json.loads(json.dumps(run_tune(node, speed)))
    assert [(row["options"], row["error"]) for row in rows if row["result"] == "failed"] == [
        ("--cpu-threads 4", "the runner crashed")
    ]
    assert find_instance(node).threads == 16


def test_other_requests_end_the_tuning_and_restore_the_options(run_tune):
    node = make_node()
    node.place(DENSE, nodes=["pc"], threads=3)
    with pytest.raises(BadStateError, match="serving other requests"):
        run_tune(node, lambda each: 10 if each.threads == 3 else 20, is_shared=lambda each: each.draft == "none")
    assert (TunableOptions.of(find_instance(node)), node.state.tunings) == (TunableOptions(threads=3), ())
    with pytest.raises(UsageError, match="at least 3"):
        run_tune(node, lambda _: 10, runs=2)


@pytest.mark.parametrize("option", [{"batch_tokens": 64}, {"processor": "cpu"}])
def test_llamacpp_options_are_refused_on_mlx(option):
    with pytest.raises(InfeasibleError, match="requires a GGUF file on the llamacpp engine"):
        make_node().place("qwen3-8b", engine="mlx", **option)


@pytest.mark.parametrize(("threads", "kept"), [(4, 4), (16, None)])
def test_replacement_on_a_smaller_machine_drops_too_many_threads(threads, kept):
    node = make_node()
    node.place(DENSE, nodes=["pc"], threads=threads)
    instance = find_instance(node)
    del node.state.nodes["pc"]
    assert plan_replacement(node.state, instance).to_instance("x", instance).threads == kept


@pytest.mark.parametrize(("context_tokens", "is_faster"), [(8192, False), (32_768, True)])
def test_only_an_agent_trades_decode_for_prefill(context_tokens, is_faster):
    node = make_node(make_gpu(12, llamacpp="cuda"))
    node.place(MOE, context_tokens=context_tokens, expert_cache=False, batch_tokens=512)
    workload = choose_trial_workload(find_instance(node), is_race=False)
    original, trial = (
        estimate_profile(node.state, find_instance(node), workload, RunRates([prefill], [decode], [decode]), 512)
        for prefill, decode in ((200, 30), (600, 21))
    )
    assert trial.is_clearly_faster(original) == is_faster


@pytest.mark.long
@pytest.mark.parametrize("winner", [{"pc"}, {"mac"}, {"pc", "mac"}], ids=["pc", "mac", "split"])
def test_race_keeps_the_fastest_nodes_and_declares_nothing(run_tune, winner):
    node = make_cluster()
    [declaration], placement_id = node.state.declarations.values(), find_instance(node).placement_id
    rows = run_tune(node, favor(*winner), allow_download=True)
    assert list_raced(rows) == {frozenset(each) for each in (["pc"], ["mac"], ["pc", "mac"])}
    assert all(row["predicted_seconds"] for row in rows)
    [chosen] = [row for row in rows if row["is_chosen"]]
    instance = find_instance(node)
    assert {*chosen["node_names"]} == {*instance.node_ids} == winner
    assert (instance.placement_id, instance.context_tokens) == (placement_id, 32768)
    assert (instance.placement.is_trial, instance.placement.before_trial) == (False, None)
    assert list(node.state.declarations.values()) == [declaration]
    delete(node)
    assert {*node.place(MOE, context_tokens=32768)["item"]["nodes"]} == winner
    assert node.state.declarations[declaration.model_id].specs == declaration.specs


@pytest.mark.long
def test_saved_winner_yields_to_flags_replicas_memory_and_a_later_race(run_tune):
    def plan(**options):
        return node.place(MOE, dry_run=True, **{"context_tokens": 32768, **options})["item"]

    node = make_cluster()
    run_tune(node, favor("pc", "mac"), allow_download=True)
    assert "tuning_note" not in plan()
    delete(node)
    assert plan()["tuning_note"].endswith(", which won in exo bench --tune")
    assert len(plan(nodes=["pc", "mac"])["nodes"]) == 1
    mac = node.state.nodes.pop("mac")
    assert plan()["nodes"] == ["pc"]
    node.state.nodes["mac"] = mac
    node.place(MOE, context_tokens=32768)
    run_tune(node, favor("pc"), allow_download=True)
    assert plan(new=True)["nodes"] == ["mac"]
    delete(node)
    assert plan()["nodes"] == ["pc"]


@pytest.mark.long
def test_options_are_tuned_on_the_winner_and_saved_for_its_nodes(run_tune):
    node = make_cluster()
    run_tune(node, lambda each: 20 if each.threads == 4 else 10)
    run_tune(node, lambda each: favor("mac")(each) * (1 + (each.batch_tokens == 4096)), allow_download=True)
    assert TunableOptions.of(find_instance(node)) == TunableOptions(batch_tokens=4096)
    run_tune(node, lambda each: 20 if each.threads == 4 and each.node_ids == ("pc",) else 10, allow_download=True)
    assert TunableOptions.of(find_instance(node)) == TunableOptions(threads=4)


@pytest.mark.long
def test_nothing_is_downloaded_without_consent(run_tune):
    node = make_cluster()
    card, n_records = find_instance(node).model_card, len(node.records)
    rows = run_tune(node, None, dry_run=True)
    assert [(row["result"], row["download_bytes"] > 0) for row in rows] == [("not_tried", True)] * 2
    assert len(node.records) == n_records
    progress = DownloadProgress(node_id="mac", model_id=card.model_id, kind=DownloadKind.COMPLETED)
    node.state.downloads["mac"] = {card.model_id: progress}
    assert list_raced(run_tune(node, favor("mac"))) == {frozenset(["pc"])}  # The Mac has removed its copy.
    run_tune(node, favor("mac"), copies=[{"node_id": "mac", "model": card.model_id}])
    assert find_instance(node).node_ids == ("mac",)


@pytest.mark.long
def test_draft_model_counts_as_a_download(run_tune):
    sizes = []
    for options in ({}, {"draft": load_catalog()["qwen3-0.6b"].gguf}):
        rows = run_tune(make_cluster(**options), None, dry_run=True)
        sizes += (row["download_bytes"] for row in rows if row["node_names"] == ["mac"])
    assert sizes[0] < sizes[1]


@pytest.mark.parametrize(
    "options", [{"nodes": ["pc"]}, {"nodes": ["pc"], "layers": [48]}, {"reschedule": False}, {"force": True}]
)
def test_race_stays_within_what_the_owner_declared(run_tune, options):
    assert run_tune(make_cluster(**options), None, dry_run=True) == []


def test_race_leaves_replicas_on_separate_machines(run_tune):
    node = make_cluster()
    instance = find_instance(node)
    node.place(MOE, context_tokens=32768, new=True)
    assert tune.list_rivals(node.state, instance) == []


@pytest.mark.long
@pytest.mark.parametrize("n_trials", range(1, 8))
def test_interrupted_race_leaves_the_model_as_it_was(run_tune, n_trials):
    node, disturbances = make_cluster(), iter([False] * n_trials)
    before = describe(node)
    with pytest.raises(BadStateError, match="serving other requests"):
        run_tune(node, favor("mac"), is_shared=lambda _: next(disturbances, True), allow_download=True)
    assert (describe(node), node.state.tunings) == (before, ())


@pytest.mark.long
def test_placement_that_fails_is_reported_and_left(run_tune):
    def speed(instance):
        if "mac" in instance.node_ids:
            raise BadStateError("the runner crashed")
        return 10

    node = make_cluster()
    before = describe(node)
    rows = run_tune(node, speed, allow_download=True)
    assert [row["result"] for row in rows if "mac" in row["node_names"]] == ["failed"] * 2
    assert describe(node) == before


def test_second_tuning_is_refused_during_a_trial(run_tune):
    node = make_cluster()
    trial = tune.ReconfigureInstance(instance_id=find_instance(node).instance_id, options={"threads": 1}, is_trial=True)
    trio.run(InstanceHandlers(node).submit, trial, {})
    with pytest.raises(BadStateError, match="is being tuned"):
        run_tune(node, favor("pc"))
