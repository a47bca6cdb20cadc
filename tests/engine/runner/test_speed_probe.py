"""When a node's speed is measured, and how the result is cached."""

import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.errors import FailedError
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.topology import NodeSpeed
from exo_cli.engine.node.facts import FactsProbe
from exo_cli.engine.rpc.handlers.models import call_without_node
from exo_cli.engine.rpc.handlers.speed import SpeedHandlers, list_unmeasured_nodes
from exo_cli.engine.runner import json_job
from exo_cli.engine.runner.speed_probe import SpeedProbe, subtract_reservations
from exo_cli.engine.system.gpu.gpus import Gpu
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.engine.system.node_options import NodeOptions
from tests.support.builders import MIB, make_card, make_node_facts, make_place_command, make_state
from tests.support.households import make_gpu, make_household, make_mac, make_pc
from tests.support.stand_in_node import StandInNode
from tests.support.tiers import sample_first

SPEED = NodeSpeed(float16=1, int8=2, int4=3)
PC = make_pc("pc", 64, make_gpu(12, llamacpp="cuda"), threads=8)


@pytest.fixture
def jobs(monkeypatch):
    """Stand in for the benchmarks. Each takes `seconds`, and raises its entry in `errors`."""
    jobs = SimpleNamespace(started=[], errors={}, seconds=0)

    async def run(arguments, _environment, _seconds):
        name = "mlx" if arguments[0] == "--measure-speed" else arguments[3]
        jobs.started.append(name)
        await trio.sleep(jobs.seconds)
        if name in jobs.errors:
            raise jobs.errors[name]
        if name == "mlx":
            return SPEED
        return {"device_id": name, "bytes_per_second": 4e11, "prefill_weights_per_second": 1e13}

    monkeypatch.delenv("EXO_SKIP_SPEED_PROBE")
    monkeypatch.setattr("os.getloadavg", lambda: (0, 0, 0))
    monkeypatch.setattr("exo_cli.engine.runner.speed_probe.blas_environment", lambda *_: {})
    monkeypatch.setattr("exo_cli.engine.runner.speed_probe.install_fingerprint", lambda: "1")
    monkeypatch.setattr("exo_cli.engine.runner.speed_probe.run_json_job", run)
    return jobs


async def start_twice(facts=PC, cpu_dtype=None, llama_server=None, is_busy=bool):
    probe = SpeedProbe(find_paths(), cpu_dtype, llama_server)
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            assert probe.start(nursery, facts, trio.lowlevel.checkpoint, is_busy)
    return probe


@pytest.mark.parametrize(
    ("change", "repeated"),
    [
        ({}, []),
        ({"cpu_dtype": "stored"}, ["mlx"]),
        ({"llama_server": Path(sys.executable)}, ["nvidia0", "cpu"]),
        ({"facts": make_pc("pc", 64, make_gpu(24, llamacpp="cuda"), threads=8)}, ["nvidia0"]),
    ],
)
async def test_each_device_is_measured_once_per_configuration(jobs, change, repeated):
    find_paths().cache.mkdir(parents=True)
    (find_paths().cache / "speed.json").write_text("{")
    facts = (await start_twice()).add_speeds(PC)
    assert (facts.speed, [speed.device_id for speed in facts.llamacpp_speeds]) == (SPEED, ["nvidia0", "cpu"])
    await start_twice(**change)
    assert jobs.started == ["nvidia0", "cpu", "mlx", *repeated]


async def test_mac_measures_mlx_first(jobs):
    await start_twice(make_mac("mac", 64))
    assert (jobs.started[0], len(jobs.started)) == ("mlx", 3)


async def test_speeds_of_an_overloaded_machine_are_not_kept(jobs, monkeypatch):
    monkeypatch.setattr("os.getloadavg", lambda: (9999, 0, 0))
    assert (await start_twice()).add_speeds(PC).speed == SPEED
    assert SpeedProbe(find_paths(), None, None).add_speeds(PC) == PC


@pytest.mark.parametrize(
    ("program", "reason"),
    sample_first([("exit('no backend')", "no backend"), ("print('{}')", "validation"), ("", "Expecting")]),
)
async def test_failed_measurement_is_reported_and_not_repeated(jobs, monkeypatch, program, reason):
    monkeypatch.setattr("exo_cli.engine.runner.speed_probe.run_json_job", json_job.run_json_job)
    monkeypatch.setattr(json_job, "RUNNER_ARGV", (sys.executable, "-c", program))
    probe = await start_twice()
    with pytest.raises(FailedError, match=f"llamacpp on nvidia0: .*{reason}"):
        probe.start(None, PC, None, bool)


async def test_measurement_yields_to_a_model(jobs, autojump_clock):
    jobs.seconds = 5
    probe = await start_twice(is_busy=lambda: trio.current_time() > 1)
    assert (jobs.started, probe.add_speeds(PC), trio.current_time() < 2) == (["nvidia0"], PC, True)
    with pytest.raises(FailedError, match="busy"):
        probe.start(None, PC, None, lambda: True)
    await probe.run(PC)
    assert jobs.started == ["nvidia0", "nvidia0", "cpu", "mlx"]


async def test_full_gpu_is_left_alone(jobs):
    facts = make_pc("pc", 64, make_gpu(1, llamacpp="cuda"))
    probe = await start_twice(facts)
    assert probe.find_problem(probe.add_speeds(facts)) == "llamacpp on nvidia0: less than 1 GiB is free"


@pytest.mark.long
@pytest.mark.parametrize(("model", "has_room"), [("qwen3.6-35b-a3b", False), ("llama3.2-3b", True)])
def test_vram_of_a_placed_model_is_left_alone(jobs, model, has_room):
    state = make_household(PC)
    StandInNode(state).place(model, context_tokens=8192)
    trio.run(start_twice, subtract_reservations(PC, state, "pc"))
    assert ("nvidia0" in jobs.started) == has_room


async def test_vram_of_a_measurement_counts_as_free(monkeypatch):
    def probe_node(*_, runners, monitor, **__):
        return make_pc("pc", 64, *monitor.read_devices(runners, has_mlx_gpu=False, shared_bytes=0))

    gpu = Gpu("amd0", "", "", "vulkan", memory_bytes=12 << 30, free_bytes=11 << 30, llamacpp_name="Vulkan0")
    inventory = SimpleNamespace(gpus=[gpu], caps={}, build=None, environment={})
    monkeypatch.setattr("exo_cli.engine.node.facts.discover_devices", lambda _: inventory)
    monkeypatch.setattr("exo_cli.engine.node.facts.probe_node", probe_node)
    monkeypatch.setattr("exo_cli.engine.system.machine.memory_monitor.read_free_vram_bytes", lambda *_: 10 << 30)
    probe = FactsProbe("pc", NodeOptions(on_demand=True), find_paths(), trio.Event(), has_cluster_secret=False)
    free_gib = []
    for probe.speed_probe.is_running in (True, False, False):
        facts = await probe.probe("127.0.0.1:1")
        free_gib.append(facts.devices[0].free_bytes >> 30)
    assert free_gib == [11, 11, 10]


@pytest.mark.long
def test_first_menu_uses_the_measurements_and_names_a_failure(jobs, monkeypatch):
    monkeypatch.setattr("exo_cli.engine.rpc.handlers.models.probe_node", lambda *_, **__: PC)
    monkeypatch.setattr("exo_cli.engine.rpc.handlers.models.free_download_bytes", lambda _: 1 << 40)
    jobs.errors["mlx"] = ChildProcessError("exit -11")
    assert "speeds on" not in call_without_node(rpc.recommend_models(purpose="chat"), print).get("note", "")
    reply = call_without_node(rpc.recommend_models(purpose="chat", measure_speeds=True), print)
    assert reply["items"][0]["speed_source"] == "measured"
    assert reply["note"] == "warning: speeds on pc are estimated: mlx on cpu: exit -11"


@pytest.mark.parametrize(
    ("layer_mib", "options", "expected"),
    [
        (100, {}, ["a", "b", "c"]),
        (10, {"min_nodes": 2}, []),
        (100, {"nodes": ("a", "b")}, ["a", "b"]),
        (100, {"nodes": ("a", "b"), "layers": (6, 6)}, []),
        (10, {"strategy": "auto", "nodes": ("b", "c")}, ["b", "c"]),
        (10, {"strategy": "auto", "engine": "scripted"}, []),
    ],
)
def test_only_placements_that_depend_on_speed_measure_it(layer_mib, options, expected):
    state = make_state(nodes={name: make_node_facts(name) for name in "abc"})
    command = make_place_command(make_card(layer_bytes=layer_mib * MIB), **options)
    assert list_unmeasured_nodes(state, command, lists_all=False, states_auto="strategy" in options) == expected


@pytest.mark.parametrize(
    ("machine", "is_measured"),
    [
        (make_pc("a", 64), False),
        (make_mac("a", 32), False),
        (make_pc("a", 64, make_gpu(12, llamacpp="cuda")), False),
        (make_pc("a", 64, make_gpu(12, llamacpp="cuda", runs_mlx=True)), True),
        (make_pc("a", 64, make_gpu(12, llamacpp="cuda"), make_gpu(8, index=1, llamacpp="cuda")), True),
        (make_pc("a", 64, make_gpu(16, "amd", llamacpp="vulkan", shares_ram=True)), True),
    ],
)
def test_one_machine_is_measured_only_if_it_has_a_choice_of_processors(machine, is_measured):
    state, command = make_state(nodes={"a": machine}), make_place_command(make_card(layer_bytes=100 * MIB))
    assert bool(list_unmeasured_nodes(state, command, lists_all=False)) == is_measured
    assert list_unmeasured_nodes(state, command, lists_all=True) == ["a"]


async def test_placement_outlives_stuck_and_unreachable_nodes(autojump_clock):
    async def request_peer(*_):
        raise trio.BrokenResourceError

    state = make_state(nodes={name: make_node_facts(name) for name in "ab"})
    node = SimpleNamespace(node_id="a", state=state, start_speed_probe=lambda: True, request_peer=request_peer)
    assert await SpeedHandlers(node).measure_nodes(["a", "b"], 30) == {
        "a": "the measurement is still running",
        "b": "no response",
    }
    assert await SpeedHandlers(node).measure_cluster() == {"b": "no response"}
