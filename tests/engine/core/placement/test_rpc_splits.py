"""When llama.cpp splits a model, how it divides the layers, and the arguments that follow from the plan."""

from pathlib import Path

import pytest

from exo_cli.engine.core.errors import Rejection, rejection_to_error
from exo_cli.engine.core.placement import plan_placement
from exo_cli.engine.core.placement.ledger import find_overcommitments
from exo_cli.engine.core.placement.workloads import RequestSize
from exo_cli.engine.core.scheduler.placement_advice import add_advice
from exo_cli.engine.core.topology import LlamaRpcFacts, NodeSpeed
from exo_cli.engine.inference.llamacpp.settings import list_served_devices, plan_settings, server_arguments
from tests.support.builders import make_state
from tests.support.households import ETHERNET, WIFI, make_household, make_pc, without_engine
from tests.support.machines import (
    make_card_device,
    make_machine,
    make_unified_machine,
    plan_real_model,
    request_real_model,
    resolve_real_model,
)
from tests.support.tiers import sample_first

RPC = {"llama_rpc": LlamaRpcFacts(build="b13400")}


def make_cluster(*machines):
    return make_state(nodes={machine.name: machine for machine in machines})


def plan(state, name, **options):
    return plan_real_model(state, name, **{"engine": "llamacpp", "context_tokens": 8192} | options)


def place(state, name, **options):
    """Return the instance, after checking that it covers the model and fits every pool."""
    result = plan(state, name, **options)
    assert not isinstance(result, Rejection), result.reason
    instance = result.to_instance("c")
    assert not find_overcommitments(state, instance)
    assert [layer for shard in instance.shards for layer in shard.layers] == [*range(instance.model_card.n_layers)]
    for shard in instance.shards:
        assert [layer for part in shard.split_layers_by_device() for layer in part] == [*shard.layers]
    return instance


def count_layers(instance):
    return {shard.node_id: len(shard.layers) for shard in instance.shards}


def test_model_that_fits_one_node_is_not_split():
    state = make_cluster(
        make_machine("a", 64, make_card_device(24), **RPC), make_machine("b", 64, make_card_device(24), **RPC)
    )
    assert len(place(state, "qwen3-8b").shards) == 1
    assert len(place(make_cluster(make_machine("a", 64, **RPC), make_machine("b", 64, **RPC)), "qwen3-32b").shards) == 1


def test_large_model_takes_the_fewest_nodes_in_proportion_to_their_memory():
    state = make_cluster(*(make_machine(name, gib, **RPC) for name, gib in (("a", 24), ("b", 16), ("c", 12))))
    counts = count_layers(place(state, "qwen3-32b"))
    assert counts.keys() == {"a", "b"}
    assert counts["a"] > counts["b"] > 16


def test_much_faster_node_is_filled_first():
    speeds = {name: NodeSpeed(float16=rate, int8=rate, int4=rate) for name, rate in (("a", 10**10), ("b", 10**11))}
    state = make_cluster(*(make_machine(name, 20, speed=speed, **RPC) for name, speed in speeds.items()))
    counts = count_layers(place(state, "qwen3-32b"))
    assert counts["b"] > counts["a"]


@pytest.mark.long
def test_gpus_of_three_vendors_hold_a_model_that_would_fit_in_ram():
    amd = make_card_device(8, backend="vulkan", llamacpp_name="Vulkan0")
    state = make_cluster(
        make_machine("pc", 64, make_card_device(12), **RPC),
        make_unified_machine("mac", 16, 10, **RPC),
        make_machine("amd", 16, amd, **RPC),
    )
    instance = place(state, "qwen3-32b", engine="auto")
    assert (instance.engine, len(instance.shards), instance.prefers_tls) == ("llamacpp", 3, True)
    assert all(not shard.split_layers_by_device()[0] for shard in instance.shards)
    assert instance.weights_instance.node_ids == instance.node_ids[:1]


@pytest.mark.long
def test_node_keeps_its_gpu_while_others_have_room():
    """Without its GPU's buffers, a node near its limit could take another layer."""
    device = make_card_device(1.8, backend="vulkan", llamacpp_name="Vulkan0", shares_ram=True)
    for limit_mib in range(2600, 3600, 100):
        small = make_machine("small", 16, device, max_memory_bytes=limit_mib << 20, **RPC)
        state = make_cluster(make_machine("large", 27, **RPC), small)
        _, shard = place(state, "qwen3.6-35b-a3b", nodes=("large", "small"), min_nodes=2).shards
        assert (shard.node_id, len(shard.devices)) == ("small", 1), limit_mib


def test_only_rank0_keeps_experts_apart_from_their_layers():
    state = make_cluster(
        make_machine("pc", 48, make_card_device(12), **RPC), make_machine("b", 32, make_card_device(8), **RPC)
    )
    first, second = place(state, "gpt-oss-120b").shards
    assert (first.node_id, bool(first.offload.cpu_expert_layers), second.offload.cpu_expert_layers) == ("pc", True, ())
    assert [name for name, _ in list_served_devices(second)] == ["CPU", "CUDA0"]


@pytest.mark.parametrize(
    ("name", "n_layers", "graph_bytes"),
    [("qwen3-8b", 36, 29_400), ("qwen3-30b-a3b", 48, 59_800), ("qwen3.6-35b-a3b", 40, 90_300)],
)
def test_other_ranks_reserve_ram_for_the_graphs_that_their_servers_keep(name, n_layers, graph_bytes):
    """`graph_bytes` is the growth of a real server per graph and layer, for the first with Llama's layers."""
    state = make_cluster(*(make_machine(each, 32, make_card_device(48), **RPC) for each in "ab"))
    shards = [place(state, name, nodes=("a", "b"), layers=(n_layers - n, n)).shards[1] for n in (4, 20)]
    few, many = (shard.memory_bytes - shard.devices[0].memory_bytes for shard in shards)
    assert 1 < (many - few) / (16 * 1024 * graph_bytes) < 1.6


def test_nodes_on_one_host_gain_nothing_by_splitting():
    state = make_cluster(*(make_machine(name, 20, host_id="pc", **RPC) for name in "ab"))
    assert "more than available" in plan(state, "qwen3-32b").reason


@pytest.mark.parametrize(
    ("rpc", "reason", "hint"),
    sample_first(
        [
            (None, "the llama.cpp of b has no RPC server", "exo engine install  # on b"),
            (
                LlamaRpcFacts(build="b13520"),
                "upgrade it on a, which has build b13400, while b has b13520",
                "exo engine install --release b13520  # on a",
            ),
            (LlamaRpcFacts(build="f5e6915"), "the builds must match, but b has f5e6915 and a has b13400", "on b and a"),
            (LlamaRpcFacts(build="unknown"), "b does not report its build", "exo engine install"),
            (LlamaRpcFacts(build="b13400", is_exposed=True), "every user of b", "--trust-local-users"),
        ]
    ),
)
@pytest.mark.parametrize("options", sample_first([{}, {"min_nodes": 2}, {"nodes": ("a", "b"), "layers": (32, 32)}]))
def test_refusal_names_the_host(rpc, reason, hint, options):
    machines = make_machine("a", 18, **RPC), make_machine("b", 18, llama_rpc=rpc)
    rejection = plan(make_cluster(*(without_engine(each, "mlx") for each in machines)), "qwen3-32b", **options)
    assert reason in rejection.reason
    assert hint in rejection.hint


def test_shallow_clone_matches_the_release_of_its_commit():
    release = make_machine("a", 18, llama_rpc=LlamaRpcFacts(build="b12651", commit="f5e6915"))
    clone = make_machine("b", 18, llama_rpc=LlamaRpcFacts(build="f5e6915"))
    assert count_layers(place(make_cluster(release, clone), "qwen3-32b")).keys() == {"a", "b"}


def test_node_with_another_build_is_left_out():
    other = make_machine("b", 20, llama_rpc=LlamaRpcFacts(build="b1000"))
    state = make_cluster(make_machine("a", 18, **RPC), other, make_machine("c", 18, **RPC))
    assert count_layers(place(state, "qwen3-32b")).keys() == {"a", "c"}


def make_old_machine(name, llamacpp_name, card_gib=16):
    """Return a machine with only llama.cpp, whose build may overrun the scratch memory of a remote GPU."""
    card = make_card_device(card_gib, llamacpp_name=llamacpp_name)
    rpc = LlamaRpcFacts(build="b12651", may_overrun_scratch=True)
    return without_engine(make_machine(name, 8, card, llama_rpc=rpc), "mlx")


@pytest.mark.parametrize(
    ("gpu", "options", "is_refused"),
    [
        ("MTL0", {}, True),
        ("MTL0", {"processor": "cpu"}, False),
        ("SYCL0", {}, True),
        ("CUDA0", {}, False),
        ("CUDA0", {"kv_bits": 8}, True),
        ("ROCm0", {"kv_bits": 4}, True),
        ("Vulkan0", {"kv_bits": 8}, False),
    ],
)
def test_old_build_serves_no_gpu_whose_scratch_grows(gpu, options, is_refused):
    state = make_cluster(make_old_machine("a", "Vulkan0"), make_old_machine("b", gpu))
    options = options | {"engine": "llamacpp", "nodes": ("a", "b"), "layers": (18, 18)}
    result = plan_placement(state, resolve_real_model(state, "qwen3-8b", **options))
    assert isinstance(result, Rejection) == is_refused
    if is_refused:
        error = add_advice(rejection_to_error(result), state, request_real_model("qwen3-8b", **options))
        assert "the build on b is too old to serve its GPU" in error.message
        assert "exo engine install  # on each node of the split, then restart the node" in error.hints


@pytest.mark.parametrize("options", [{}, {"force": True, "context_tokens": 40960}])
def test_gpu_that_an_old_build_cannot_serve_takes_rank_0(options):
    machines = make_old_machine("a", "CUDA0"), make_old_machine("b", "CUDA0"), make_old_machine("mac", "MTL0", 8)
    assert plan(make_cluster(*machines), "qwen3-32b", min_nodes=3, **options).node_ids[0] == "mac"


def test_two_gpus_that_an_old_build_cannot_serve_never_share_a_split():
    macs = make_old_machine("mac1", "MTL0"), make_old_machine("mac2", "MTL0")
    assert "could give wrong text" in plan(make_cluster(*macs), "qwen3-32b", min_nodes=2).reason
    first, second = place(make_cluster(*macs, make_old_machine("pc", "CUDA0")), "qwen3-32b", min_nodes=2).node_ids
    assert (first[:3], second) == ("mac", "pc")


@pytest.mark.parametrize("options", [{"strategy": "tensor"}, {"transport": "tcp"}])
def test_split_is_always_an_encrypted_pipeline(options):
    state = make_cluster(make_machine("a", 18, **RPC), make_machine("b", 18, **RPC))
    assert "encrypted pipeline" in plan(state, "qwen3-32b", min_nodes=2, **options).reason


@pytest.mark.parametrize(
    ("name", "layers", "split", "head"),
    [
        ("qwen3-8b", (10, 26), "10,27", "^output=CUDA0"),
        ("gemma3-12b", (10, 38), "10,39", r"^(output|token_embd\.)=CPU"),
    ],
)
def test_output_head_stays_on_rank0(name, layers, split, head):
    state = make_cluster(make_machine("a", 32, make_card_device(12), **RPC), make_machine("b", 32, **RPC))
    instance = place(state, name, nodes=("a", "b"), layers=layers)
    arguments = server_arguments(plan_settings(instance, instance.shards[0], Path("m"), rpc_endpoints=["127.0.0.1:1"]))
    values = [arguments[arguments.index(flag) + 1] for flag in ("--device", "--tensor-split", "--override-tensor")]
    assert values == ["CUDA0,RPC0", split, head]
    assert arguments.index("--rpc") < arguments.index("--override-tensor") < arguments.index("--load-mode")


@pytest.mark.parametrize(("n_nodes", "link", "gain"), [(2, ETHERNET, 1.9), (3, ETHERNET, 1.3), (2, WIFI, 1.9)])
def test_last_rank_prefills_while_the_others_do(n_nodes, link, gain):
    state = make_household(*(make_pc(name, 64, **RPC) for name in "abc"), link=link)
    single, split = (plan(state, "qwen3-8b", min_nodes=count) for count in (1, n_nodes))

    def estimate_gain(n_tokens):
        times = [each.problem.speed.estimate(each.shards, RequestSize(n_tokens, 0)) for each in (single, split)]
        return times[0].seconds / times[1].seconds

    assert [each.shards[0].offload.batch_tokens for each in (single, split)] == [512, 128]
    assert gain < estimate_gain(8192) < n_nodes / (n_nodes - 1)
    assert estimate_gain(128) < 1
