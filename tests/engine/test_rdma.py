"""RDMA over Thunderbolt without the hardware: tool output fixtures, and MLX's own configurator and launcher."""

import json
import os
from argparse import ArgumentParser
from pathlib import Path
from types import SimpleNamespace

import mlx.core as mx
import pytest
from mlx._distributed_utils import config, launch
from mlx._distributed_utils.common import Host, Hostfile

from exo_cli.engine.core.errors import InfeasibleError
from exo_cli.engine.core.placement import choose_plan
from exo_cli.engine.core.rdma import device_matrix
from exo_cli.engine.core.scheduler.drainer import plan_replacement
from exo_cli.engine.core.scheduler.placement_advice import suggest_alternative
from exo_cli.engine.core.scheduler.placement_policy import resolve_transport
from exo_cli.engine.core.scheduler.placement_request import PlacementRequest
from exo_cli.engine.core.scheduler.planner import plan_next_action
from exo_cli.engine.core.tasks import ConnectToGroup
from exo_cli.engine.core.topology import NodeSpeed
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.parallel.jaccl import JacclChannel
from exo_cli.engine.system.machine.thunderbolt import detect_rdma, run_tool
from tests.support.builders import (
    MIB,
    make_card,
    make_download,
    make_instance,
    make_local_state,
    make_node_facts,
    make_place_command,
    make_state,
)
from tests.support.fake_macs import PROFILER, TRIANGLE, tool_outputs
from tests.support.machines import list_options


def detect(outputs, version="26.2", **options):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("platform.mac_ver", lambda: (version, (), "arm64"))
        return detect_rdma(run=outputs.__getitem__, **{"has_jaccl": True} | options)


def mac(name, cables=TRIANGLE, **options):
    return make_node_facts(name, rdma=detect(tool_outputs(name, cables), **options).facts)


def cluster(names="abc", cables=TRIANGLE):
    return make_state(nodes={name: mac(name, cables) for name in names})


def plan(state, **fields):
    return choose_plan(state, resolve_transport(make_place_command(transport="rdma", **fields)))


@pytest.mark.parametrize(
    ("command", "old", "new", "problem", "devices"),
    [
        ("rdma_ctl status", "enabled", "disabled", "RDMA is disabled", []),
        ("ibv_devices", "rdma_en2", "", "port 1 has no RDMA device", ["rdma_en4"]),
        ("ifconfig -a", "inet 192.0.2.13", "", "port 3 has no IPv4 address", ["rdma_en2"]),
        ("ifconfig -a", "8822<", "8863<UP,", "Thunderbolt Bridge", []),
        (PROFILER, "80 Gb/s", "40 Gb/s", "requires Thunderbolt 5", []),
        (PROFILER, "{", "", "no Thunderbolt cable", []),
    ],
)
def test_detection_names_the_problem(command, old, new, problem, devices):
    outputs = tool_outputs("a")
    assert not detect(outputs).problems
    facts = detect(outputs | {command: outputs[command].replace(old, new)}).facts
    assert problem in facts.problem
    assert [port.device for port in facts.ports] == devices


def test_missing_tool_has_no_output():
    assert run_tool("exo-absent-tool status") == ""


@pytest.mark.parametrize(
    ("second", "reason"),
    [
        (make_node_facts("b"), "b was not started with --rdma"),
        (mac("b", version=""), "b: RDMA requires macOS 26.2"),
        (mac("b", version="26.1.9"), "b: RDMA requires macOS 26.2"),
        (mac("b", version="26.10"), "a has macOS 26.2, but b has 26.10"),
        (mac("b", has_jaccl=False), "b: MLX lacks the jaccl backend"),
        (mac("b", address="[fd00::1]:7101"), "requires an IPv4 address"),
        (mac("b", TRIANGLE[1:]), "no Thunderbolt 5 cable connects a and b"),
    ],
)
def test_placement_and_launch_are_refused_with_the_reason(second, reason):
    state = make_state(nodes={"a": mac("a"), "b": second})
    assert reason in plan(state, min_nodes=2).reason
    with pytest.raises(ValueError, match=reason):
        device_matrix(state, "ab")


def test_placement_uses_only_a_full_mesh():
    instance = plan(cluster("abcd", [("b1", "d1")]), min_nodes=2).to_instance("i")
    assert (sorted(instance.node_ids), instance.strategy, instance.transport) == (["b", "d"], "tensor", "rdma")
    ring = [("a1", "b2"), ("b1", "c2"), ("c1", "d2"), ("d1", "a2")]
    assert "connects a and c" in plan(cluster("abcd", ring), min_nodes=4).reason
    assert len(plan(cluster("abcd", [*ring, ("a3", "c3"), ("b3", "d3")]), min_nodes=4).shards) == 4
    with pytest.raises(InfeasibleError, match="tensor strategy"):
        plan(cluster(), strategy="pipeline")


def test_listed_plans_can_use_rdma():
    speed = NodeSpeed(float16=10**12, int8=10**12, int4=10**12)
    state = make_state(nodes={name: make_node_facts(name, rdma=mac(name).rdma, speed=speed) for name in "ab"})
    options = list(list_options(state, make_place_command(transport="rdma")))
    assert {option.strategy for option in options if not option.why_not} == {"tensor"}
    assert [option.strategy for option in options if option.is_auto] == ["tensor"]


def test_suggested_pipeline_does_not_ask_for_rdma():
    sizes = {"a": 32_000 * MIB, "b": 1000 * MIB}
    nodes = {name: make_node_facts(name, memory_bytes=size, rdma=mac(name).rdma) for name, size in sizes.items()}
    command = resolve_transport(make_place_command(make_card(layer_bytes=1000 * MIB), transport="rdma"))
    suggestion = suggest_alternative(make_state(nodes=nodes), PlacementRequest.for_command(command)).command
    assert ("--strategy pipeline" in suggestion, "--transport" in suggestion) == (True, False)


def test_drain_falls_back_to_a_smaller_mesh():
    card = make_card(layer_bytes=1000 * MIB)
    instance = make_instance("i", "abcd", transport="rdma").model_copy(
        update={"model_card": card, "strategy": "tensor"}
    )
    nodes = {name: make_node_facts(name, memory_bytes=12_000 * MIB, rdma=mac(name).rdma) for name in "abc"}
    replacement = plan_replacement(make_state(nodes=nodes), instance).to_instance("j")
    assert (len(replacement.shards), replacement.transport) == (2, "rdma")


def test_both_ends_choose_the_same_of_two_crossed_cables():
    assert device_matrix(cluster("ab", [("a1", "b2"), ("a2", "b1")]), "ab") == ((None, "rdma_en2"), ("rdma_en3", None))


@pytest.mark.parametrize(("first", "expected"), [("Idle", "a"), ("Connecting", "bc")])
def test_the_coordinator_connects_first(first, expected):
    runners = {"i-0": first, "i-1": "Idle", "i-2": "Idle"}
    instance = make_instance("i", "abc", transport="rdma")
    state = make_state(instances=[instance], runners=runners, downloads=map(make_download, "abc"))
    actions = {
        node: plan_next_action(make_local_state(node, state, dict([runner])), state, {}, 0.0)
        for node, runner in zip("abc", runners.items(), strict=True)
    }
    assert "".join(node for node, action in actions.items() if isinstance(action, ConnectToGroup)) == expected


def mlx_launch_settings(order, hostfile, monkeypatch):
    """Return each rank's settings as `mlx.distributed_config` and `mlx.launch` derive them from the fixtures."""

    def fake_ssh(argv, **_):
        if argv[2] == "ipconfig":
            return SimpleNamespace(stdout="127.0.0.1")
        return SimpleNamespace(stdout=tool_outputs(argv[1])[" ".join(argv[2:])].encode())

    launched, hosts = [], [Host(rank, name, [], []) for rank, name in enumerate(order)]
    monkeypatch.setattr(config, "run", fake_ssh)
    monkeypatch.setattr("builtins.input", lambda _: "")
    monkeypatch.setattr(launch, "_launch_with_io", lambda _type, ranks, _verbose: launched.extend(ranks))
    args = SimpleNamespace(verbose=False, env=[], auto_setup=False, output_hostfile=hostfile)
    config.configure_jaccl(args, hosts, config.IPConfigurator(hosts, *config.extract_connectivity(hosts, False)), [])
    args = SimpleNamespace(verbose=False, env=[], backend="jaccl", cwd=None, python=None, starting_port=7110)
    launch.launch_jaccl(ArgumentParser(), Hostfile.from_file(hostfile).hosts, args, ["true"])
    return [
        {"MLX_RANK": str(rank), **files, **dict(entry.split("=") for entry in env)}
        for (rank, _host, _python, _cwd, files, env, _command), _ in launched
    ]


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # MLX leaves the hostfile open.
@pytest.mark.parametrize("order", ["ab", "abc", "cab"])
def test_ranks_get_the_settings_of_the_mlx_launcher(order, tmp_path, monkeypatch):
    settings, inherited = [], set(os.environ)

    def init(**options):
        assert options == {"backend": "jaccl", "strict": True}
        added = {name: value for name, value in os.environ.items() if name not in inherited}
        settings.append(added | {"MLX_IBV_DEVICES": json.dumps(json.loads(Path(added["MLX_IBV_DEVICES"]).read_text()))})
        return SimpleNamespace(rank=lambda: int(added["MLX_RANK"]), size=lambda: len(order))

    monkeypatch.setattr(mx.distributed, "init", init)
    monkeypatch.setenv("MLX_JACCL_RING", "1")
    for rank in range(len(order)):
        JacclChannel("127.0.0.1:7110", device_matrix(cluster(), order), rank)
    assert settings == mlx_launch_settings(order, tmp_path / "hosts.json", monkeypatch)


@pytest.mark.skipif(mx.distributed.is_available("jaccl"), reason="this MLX has jaccl")
def test_missing_backend_is_an_error_and_not_a_fallback():
    with pytest.raises(EngineError, match="cannot join the RDMA group"):
        JacclChannel("127.0.0.1:7110", device_matrix(cluster(), "ab"), 0)
