"""The plans and refusals that the owners of typical households would expect."""

import shlex
from functools import partial

import pytest

from exo_cli.engine.core.errors import InfeasibleError
from exo_cli.engine.core.placement import score
from exo_cli.engine.core.scheduler.decider import decide
from exo_cli.engine.core.topology import LlamaRpcFacts
from exo_cli.engine.rpc.recommendations import Recommender
from exo_cli.engine.store.catalogue import load_catalog
from exo_serve.launch.agents import AGENTS
from exo_serve.launch.placement import ModelRequest, prepare_instance
from tests.support import stand_in_node
from tests.support.builders import make_state
from tests.support.households import (
    HOUSEHOLDS,
    RPC_BUILD,
    WIFI,
    make_gpu,
    make_household,
    make_mac,
    make_pc,
    with_speed,
)
from tests.support.launch_host import make_launch_host
from tests.support.stand_in_node import StandInNode
from tests.support.tiers import sample, sample_first


def plan(household, model, **params):
    return StandInNode(HOUSEHOLDS[household]()).place(model, dry_run=True, **params)["item"]


def refuse(household, model, **params):
    """Return the refusal of a real `place`, which must equal that of its dry run."""
    errors = []
    for dry_run in (True, False):
        with pytest.raises(InfeasibleError) as raised:
            StandInNode(HOUSEHOLDS[household]()).place(model, dry_run=dry_run, **params)
        errors.append(raised.value)
    assert (errors[0].message, errors[0].hints) == (errors[1].message, errors[1].hints)
    return errors[0]


def list_gpu_layers(item):
    return [range(*part["layers"]) for part in item.get("reservations", ()) if part["device_id"] != "cpu"]


@pytest.mark.parametrize(("model", "context_tokens"), [("phi4", 16_384), ("gemma3-12b", 32_768)])
def test_faster_card_does_not_cost_the_default_context_that_a_mac_holds(model, context_tokens):
    item = plan("mac-and-pc-cable", model)
    assert (item["nodes"], item["context_tokens"]) == (["mac"], context_tokens)
    assert plan("mac-and-pc-cable", model, context_tokens=8192)["nodes"] == ["pc"]


def test_small_model_is_not_recommended_for_a_slight_gain_in_speed():
    assert Recommender(HOUSEHOLDS["strix-halo"](), "auto", ()).recommend("agent")["total_bytes"] > 10 << 30


def test_documented_install_places_the_recommended_model_and_says_what_the_card_needs():
    item = plan("nvidia-pc", "qwen3.6-35b-a3b")
    assert (item["engine"], item["context_tokens"] >= 32_768) == ("llamacpp", True)
    assert item["format_note"].endswith("because the MLX conversion does not fit in memory")
    assert "no installed llama.cpp build drives it" in item["gpu_warnings"][0]["message"]
    notes = list(Recommender(HOUSEHOLDS["nvidia-pc"](), "auto", ()).describe_unused_cards())
    assert notes[-1] == "with a GPU build of llama.cpp, an agent would get qwen4-35b-a3b"


def test_default_head_spreads_no_layers_to_a_second_card():
    default, plain = (plan("two-cards", "qwen3.6-27b", engine="llamacpp", draft=draft) for draft in (None, "lookup"))
    assert default["tokens_per_second"] == plain["tokens_per_second"]


def test_plan_says_if_it_serves_one_request_at_a_time():
    assert plan("amd-pc", "qwen3.6-35b-a3b", draft="lookup")["max_concurrent_requests"] == 1
    assert plan("amd-pc", "qwen3-0.6b")["max_concurrent_requests"] > 1


@pytest.mark.parametrize(
    "options", sample_first([{}, {"min_nodes": 2}, {"transport": "tls"}, {"strategy": "pipeline"}])
)
def test_options_keep_a_split_on_two_gpus(options):
    item = plan("two-vulkan-pcs-rpc", "qwen3-32b", **options)
    assert (len(item["nodes"]), sum(map(len, list_gpu_layers(item)))) == (2, 64)


@pytest.mark.long
def test_split_takes_the_format_that_fits():
    item = plan("mac-and-pc-rpc-cable", "gpt-oss-120b", min_nodes=2)
    assert (item["engine"], sorted(item["nodes"])) == ("llamacpp", ["mac", "pc"])


def test_throttled_node_keeps_its_reservation():
    item = plan("shared-host", "qwen3-32b")
    assert sorted(item["nodes"]) == ["laptop", "second"]


def test_split_avoids_a_lossy_link():
    assert sorted(plan("lossy-link", "qwen3-32b")["nodes"]) == ["large", "small2"]


def test_mac_is_preferred_to_a_larger_cpu():
    assert plan("mac-and-cpu-laptop", "qwen3-8b")["nodes"] == ["mac"]


def test_default_context_is_shortened_rather_than_leave_the_gpu():
    item = plan("nvidia-pc", "gemma3-12b")
    assert (item["engine"], item["context_tokens"] < 8192) == ("mlx", True)


def test_unidentified_builds_do_not_count_as_equal():
    nodes = (make_pc(name, 20, llama_rpc=LlamaRpcFacts(build="unknown")) for name in "ab")
    with pytest.raises(InfeasibleError, match="does not report its build"):
        StandInNode(make_household(*nodes)).place("qwen3-32b", engine="llamacpp", min_nodes=2)


def test_real_files_that_are_larger_than_their_estimate_give_way_to_the_other_format(monkeypatch):
    entry, find_card = load_catalog()["qwen3-8b"], stand_in_node.find_catalog_card

    def find_larger_card(model_id):
        name = load_catalog()["qwen3-32b"].repository if model_id == entry.repository else model_id
        return find_card(name).model_copy(update={"model_id": model_id})

    monkeypatch.setattr(stand_in_node, "find_catalog_card", find_larger_card)
    item = plan("nvidia-pc-gpu-build", entry.name)
    assert (item["model"], item["format_note"].endswith("does not fit")) == (entry.gguf, True)


# Refusals


@pytest.mark.long
def test_refusal_names_the_setup_that_would_let_another_machine_help():
    error = refuse("mac-and-pc-cable", "qwen3.5-122b-a10b")
    assert "-GGUF:" in error.message.splitlines()[0]
    assert "it would fit with a split over llama.cpp's RPC" in error.message
    assert error.hints[0] == "exo place qwen3.5-122b-a10b --mmap-experts"
    assert "exo engine install" in error.hints[1]
    assert plan("mac-and-pc-rpc-cable", "qwen3.5-122b-a10b")["engine"] == "llamacpp"


@pytest.mark.long
def test_refusal_names_the_build_that_would_let_the_gpu_help():
    assert (
        "it would fit with a GPU build of llama.cpp on pc"
        in refuse("nvidia-pc", "gpt-oss-120b", context_tokens=131_072).message
    )


@pytest.mark.parametrize(
    ("household", "model", "params", "change"),
    sample_first(
        [
            ("nvidia-pc", "qwen3-32b", {"engine": "mlx"}, "on the llamacpp engine"),
            ("nvidia-pc", "mlx-community/Qwen3-32B-4bit", {}, "as unsloth/Qwen3-32B-GGUF:Q4_K_M"),
            ("mac-24", "qwen3-32b-8bit", {}, "as unsloth/Qwen3-32B-GGUF:Q4_K_M"),
            ("mac-8", "llama3.2-3b", {"context_tokens": 131_072}, "tokens of context"),
            ("two-macs", "phi4-mini", {"strategy": "tensor"}, "with the pipeline strategy"),
        ]
    ),
)
def test_refusal_has_a_command_that_works(household, model, params, change):
    error = refuse(household, model, **params)
    assert change in error.details["nearest"]["what"]
    _, _, name, *words = shlex.split(error.hints[0])
    options = {flag.removeprefix("--"): value for flag, value in zip(words[::2], words[1::2], strict=True)}
    options["context_tokens"] = int(options.pop("context", 0)) or None
    assert plan(household, name, **options)["missing_bytes"] == 0


# Explanations


@pytest.mark.parametrize("options", sample_first([{}, {"min_nodes": 2}, {"strategy": "auto"}]))
@pytest.mark.parametrize("household", sample(["mac-and-pc-rpc-cable", "mac-and-cpu-laptop"], "mac-and-cpu-laptop"))
@pytest.mark.sweep(2)
def test_every_candidate_is_chosen_or_has_one_reason(household, options):
    items = StandInNode(HOUSEHOLDS[household]()).place("qwen3-14b", dry_run=True, all=True, **options)["items"]
    assert {(item["engine"], item["model"]) for item in items} == {
        *zip(("mlx", "llamacpp"), load_catalog()["qwen3-14b"].model_ids, strict=True)
    }
    assert sum(item["is_chosen"] for item in items) == 1
    assert all(sum(map(bool, (item["is_chosen"], item["why_not"], item["lost_because"]))) == 1 for item in items)


def test_candidates_on_a_cpu_say_so():
    items = StandInNode(HOUSEHOLDS["amd-pc"]()).place("qwen3-8b", dry_run=True, all=True)["items"]
    verdicts = [(item["engine"], item["lost_because"]) for item in items if not item["why_not"]]
    assert verdicts == [("llamacpp", None), ("mlx", "runs mostly on CPUs")]


def test_manual_lists_every_criterion_in_order(pytestconfig):
    page, position = (pytestconfig.rootpath / "docs/concepts/placement.md").read_text(), 0
    for criterion in score.CRITERIA:
        position = page.index(f"`{criterion.reason}`", position)


def test_launch_shrinks_the_cache_rather_than_leave_the_gpu():
    node = StandInNode(make_household(make_pc("pc", 64, make_gpu(12, runs_mlx=True))))
    host = make_launch_host(node)
    item = prepare_instance(host, None, ModelRequest(AGENTS["claude"], "llama3.2-3b-8bit"), [])
    assert (item["engine"], len(list_gpu_layers(item))) == ("mlx", 1)
    assert host.warnings[0].startswith("65536 tokens of context do not fit the GPU; using")


# Other models


def place_idle(node, model, **params):
    instance = node.state.instances[node.place(model, **params)["item"]["instance_id"]]
    node.state.runners |= make_state(runners=dict.fromkeys(instance.runner_ids, "Ready")).runners
    return instance.instance_id


def test_eviction_frees_more_than_a_few_tokens_for_the_stored_format():
    repository = load_catalog()["qwen3-14b"].repository
    node = StandInNode(HOUSEHOLDS["mac-24"](), stored_ids=[repository])
    idle_id = place_idle(node, "qwen3-8b", context_tokens=12_000)
    item = node.place("qwen3-14b", evict=True)["item"]
    assert (item["model"], item["context_tokens"], item["evicted"]) == (repository, 32_768, [idle_id])


def test_slightly_longer_context_is_not_worth_a_download():
    entry = load_catalog()["mistral-small-24b"]
    for stored_ids, expected in (((), entry.gguf), ([entry.repository], entry.repository)):
        node = StandInNode(HOUSEHOLDS["mac-24"](), stored_ids=stored_ids)
        assert node.place(entry.name, dry_run=True)["item"]["model"] == expected


def test_small_gpu_is_not_added_to_a_faster_cpu():
    state = make_household(with_speed(make_pc("pc", 64)), with_speed(make_mac("mac", 8, 20)), link=WIFI)
    assert StandInNode(state).place("qwen3-14b", dry_run=True)["item"]["nodes"] == ["pc"]


@pytest.mark.long
def test_busy_model_makes_place_take_another_format_and_a_request_wait(monkeypatch):
    node = StandInNode(HOUSEHOLDS["nvidia-pc"]())
    busy_id = place_idle(node, "qwen3-8b")
    monkeypatch.setattr(stand_in_node, "decide", partial(decide, busy=[busy_id]))
    with pytest.raises(InfeasibleError) as raised:
        node.place("qwen3-4b", evict=True, takes_turns=True)
    assert raised.value.details["in_use"] == [busy_id]
    item = node.place("qwen3-4b", evict=True)["item"]
    assert (item["engine"], "evicted" in item) == ("llamacpp", False)


def test_hint_keeps_the_engine_that_was_asked_for():
    error = refuse("mac-24", "qwen3-14b", engine="mlx", context_tokens=40_960, min_nodes=2)
    assert error.hints[0].startswith("exo place qwen3-14b --engine mlx")


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "sizes"), [("gemma4-26b-a4b", [(32, 8), (32, 8)]), ("qwen3-30b-a3b", [(64, 16), (16, 8)])]
)
def test_near_tie_of_a_split_and_one_node_does_not_cut_the_default_context(name, sizes):
    pcs = [
        with_speed(make_pc(f"pc{index}", ram_gib, make_gpu(card_gib, llamacpp="cuda"), llama_rpc=RPC_BUILD))
        for index, (ram_gib, card_gib) in enumerate(sizes)
    ]
    assert StandInNode(make_household(*pcs)).place(name, dry_run=True)["item"]["context_tokens"] >= 32_768
