"""Devices, reservations and idle GPUs in tables, JSON, replay, `exo place` and `exo doctor`."""

import json
import sys

import pytest

from exo_cli.cmdutil import hardware_checks
from exo_cli.engine.core.devices import Device, DeviceReservation, Host, OffloadPlan
from exo_cli.engine.core.events import InstanceCreated
from exo_cli.engine.core.placement.device_budgets import device_items
from exo_cli.engine.core.protocol.instance_json import instance_item, runner_items
from exo_cli.engine.core.replay.history import describe_event
from exo_cli.engine.core.replay.redaction import Redactor
from exo_cli.engine.node.facts import list_neighbor_runners
from exo_cli.engine.rpc.handlers.gpu_warnings import list_gpu_warnings
from exo_cli.engine.system.gpu.idle_gpus import advise
from exo_cli.engine.system.machine import wsl
from exo_cli.engine.system.machine.host import read_host_id
from exo_cli.engine.system.software import llama_server
from exo_cli.engine.system.software.llama_server import choose_build
from exo_cli.ui import views
from tests.support.builders import make_card, make_instance, make_node_facts, make_state
from tests.support.fake_gpus import GIB, FakePc, write_program
from tests.support.fake_llama_rpc import write_dated_program
from tests.support.fake_rpc_server import reply_with

RESERVATIONS = (
    "cpu 9.0 GiB (layers 0-3), nvidia0 10.0 GiB (layers 3-8, experts of 2 layers in RAM), amd0 5.0 GiB (layers 8-12)"
)


def make_device(device_id, **fields):
    backend = "cuda" if device_id.startswith("nvidia") else "vulkan"
    sizes = {"memory_bytes": 12 * GIB, "free_bytes": 12 * GIB}
    return Device(**{"device_id": device_id, "name": "Card", "backend": backend, **sizes, **fields})


def make_pc(*devices, name="a", host_id=None):
    host = Host(host_id=host_id or read_host_id(), free_bytes=60 * GIB)
    return make_node_facts(name, memory_bytes=64 * GIB, host=host, devices=devices, engines=("mlx", "llamacpp"))


def make_offloaded_instance(*devices):
    instance = make_instance(card=make_card(n_layers=12), engine="llamacpp")
    plan = OffloadPlan(cache_tokens=512, n_slots=1, batch_tokens=512, cpu_expert_layers=(3, 4))
    shard = instance.shards[0].model_copy(update={"memory_bytes": 24 * GIB, "devices": devices, "offload": plan})
    return instance.model_copy(update={"shards": (shard,)})


@pytest.fixture
def state():
    devices = [make_device("nvidia0", llamacpp_name="Vulkan0"), make_device("amd0", llamacpp_name="Vulkan1")]
    instance = make_offloaded_instance(
        DeviceReservation(device_id="nvidia0", memory_bytes=10 * GIB, n_layers=5, llamacpp_name="Vulkan0"),
        DeviceReservation(device_id="amd0", memory_bytes=5 * GIB, n_layers=5, llamacpp_name="Vulkan1"),
    )
    return make_state(nodes={"a": make_pc(*devices, make_device("intel0", shares_ram=True))}, instances=[instance])


def test_reservations_give_the_gpus_the_last_layers(state):
    [runner], instance = runner_items(state), state.instances["i"]
    assert [(part["device_id"], part["layers"], part["cpu_expert_layers"]) for part in runner["reservations"]] == [
        ("cpu", [0, 3], []), ("nvidia0", [3, 8], [3, 4]), ("amd0", [8, 12], []),
    ]  # fmt: skip
    assert RESERVATIONS in views.build_table(views.RUNNER, [runner]).rows[0]
    assert RESERVATIONS in views.build_table(views.INSTANCE, [instance_item(state, instance)]).rows[0]
    assert RESERVATIONS in describe_event(state, InstanceCreated(instance=instance))
    assert RESERVATIONS in views.build_table(views.RUNNER, [runner], is_piped=True).rows[0]


def test_node_show_and_top_list_the_devices(state, exo, node):
    item = {"node_id": "a", "name": "a", "devices": device_items(state, "a")}
    node(
        node=reply_with({"item": item}),
        nodes=reply_with({"items": [item]}),
        runners=reply_with({"items": [], "revision": 1}),
        status=reply_with({"item": {}}),
        tasks=reply_with({"items": []}),
    )
    assert "Card, cuda, 12.0 GiB, 10.0 GiB reserved, 1.4 GiB usable, used by llamacpp" in exo("node", "show").out
    assert json.loads(exo("node", "show", "-o", "json").out)["item"]["devices"][1]["reserved_bytes"] == 5 * GIB
    rows = [" ".join(line.split()) for line in exo("top").out.splitlines()]
    assert "amd0 a Card llamacpp 5.0 GiB 6.4 GiB 12.0 GiB" in rows
    assert "nvidia0 12.0 GiB, amd0 12.0 GiB, intel0 12.0 GiB (idle)" in views.build_table(views.NODE, [item]).rows[0]


def test_redacted_state_keeps_its_budgets(state):
    redacted = Redactor().redact_state(state)
    [node_id] = redacted.nodes
    assert read_host_id() not in json.dumps(redacted.dump())
    assert [item["reserved_bytes"] // GIB for item in device_items(redacted, node_id)] == [10, 5, 0]


def test_node_holds_its_figure_for_a_neighbor_that_cannot_measure_vram(state):
    others = {"b": make_pc(name="b"), "c": make_pc(name="c", host_id="other")}
    state.nodes |= make_state(nodes=others).nodes
    held = {key: [runner.device_bytes for runner in list_neighbor_runners(state, key)] for key in "abc"}
    assert held == {"a": [], "b": [{"nvidia0": 0, "amd0": 0}], "c": []}


@pytest.mark.skipif(sys.platform != "linux", reason="the commands are those of Linux")
@pytest.mark.parametrize(
    ("devices", "engine", "expected"),
    [
        ([make_device("nvidia0")], "mlx", {"nvidia0": ("no GPU backend", "exo engine install")}),
        ([make_device("nvidia0", memory_bytes=0, shares_ram=True)], None, {"nvidia0": ("GGUF", "exo engine install")}),
        ([make_device("nvidia0", memory_bytes=0)], None, {"nvidia0": ("nvidia-smi", "driver")}),
        ([make_device("nvidia0", runs_mlx=True)], "llamacpp", {"nvidia0": ("for GGUF", "exo engine install")}),
        ([make_device("nvidia0", runs_mlx=True)], "mlx", {}),
        (
            [make_device("nvidia0", runs_mlx=True), make_device("nvidia1")],
            "mlx",
            {"nvidia1": ("one card", "exo engine install")},
        ),
        ([make_device("nvidia0", compute_capability=(6, 1))], "mlx", {"nvidia0": ("MLX cannot", "exo engine install")}),
        ([make_device("amd0")], "mlx", {"amd0": ("GGUF file on a GPU build", "exo engine install")}),
        ([make_device("amd0", llamacpp_name="ROCm0")], "mlx", {"amd0": ("a GGUF file can", "--engine llamacpp")}),
        ([make_device("amd0", llamacpp_name="ROCm0"), make_device("intel0", shares_ram=True)], "llamacpp", {}),
        ([make_device("intel0", shares_ram=True)], None, {"intel0": ("may not beat the CPU", "exo engine install")}),
    ],
)
def test_idle_gpu_gets_the_command_of_its_vendor(devices, engine, expected):
    advice = advise(devices, engine)
    assert advice.keys() == expected.keys()
    for device_id, (message, command) in expected.items():
        assert message in advice[device_id].message
        assert command in advice[device_id].commands[0]


def test_place_warns_about_idle_gpus_and_sends_remote_users_to_doctor(exo, node):
    nodes = {"a": make_pc(make_device("amd0")), "b": make_pc(make_device("amd0"), name="b", host_id="other")}
    instance = make_instance(node_ids="ab")
    state = make_state(nodes=nodes, instances=[instance])
    item = {**instance_item(state, instance), "gpu_warnings": list(list_gpu_warnings(state, instance))}
    node(place=reply_with({"item": item}), nodes=reply_with({"items": []}))
    lines = exo("place", "model", "--no-wait").err.splitlines()
    assert [line[:28] for line in lines if "idle" in line] == [f"warning: on {name}, amd0 (Card) i" for name in "ab"]
    assert ["exo engine install" in line or "doctor" in line for line in lines if line.startswith("hint")] == [
        True,
        True,
    ]
    assert lines[lines.index("hint: exo doctor") + 1] == "      (on b)"


def test_place_warns_if_no_gpu_has_room(state):
    [warning] = list_gpu_warnings(state, make_offloaded_instance())
    assert warning["message"].endswith("runs on the CPU: there is no room on nvidia0, amd0")


def test_doctor_warns_only_about_accidents():
    def check(facts, nodes=(), selected=("amd0",)):
        return [(result.status, result.remedy) for result in hardware_checks.check_gpus(facts, nodes, selected)]

    idle, usable = make_pc(make_device("amd0")), make_pc(make_device("amd0", llamacpp_name="Vulkan0"))
    assert check(idle) == [("warning", "exo engine install")]
    assert check(make_pc(make_device("amd0", shares_ram=True))) == [("ok", "exo engine install")]
    assert check(usable) == check(idle, selected=()) == check(idle, [make_pc()]) == [("ok", None)]
    assert check(idle, [usable]) == check(make_pc(), [usable]) == [("ok", None)]
    assert check(usable, [idle]) == [("warning", "exo node stop && exo node start --detach")]


def test_doctor_says_why_mlx_fails_although_llamacpp_works():
    facts = make_pc().model_copy(update={"engines": ("llamacpp",)})
    engines, mlx = hardware_checks.check_engines(facts, "libcuda.so.1 is missing", None)
    assert (engines.status, mlx.status) == ("ok", "warning")
    assert mlx.detail == "only GGUF models run, because libcuda.so.1 is missing"


def test_doctor_names_the_remedy_for_a_build_that_is_too_old(tmp_path):
    build = choose_build(str(write_dated_program(tmp_path, 9222)))
    _, fault = hardware_checks.check_engines(make_pc(), None, build)
    assert (fault.status, fault.remedy) == ("warning", "exo engine install")
    assert "is b9222, which is older than b12651, so exo can only host it" in fault.detail


def test_installed_build_replaces_a_named_one_only_if_that_is_too_old(tmp_path, monkeypatch):
    installed = tmp_path / "installed"
    monkeypatch.setattr(llama_server, "find_installed_program", lambda: installed)
    assert llama_server.locate_program(str(write_dated_program(tmp_path, 9222))) == installed
    (tmp_path / "new").mkdir()
    supported = write_dated_program(tmp_path / "new", 12651)
    assert llama_server.locate_program(str(supported)) == supported


@pytest.mark.parametrize(("mode", "status"), [("nat", "warning"), (None, "warning"), ("mirrored", "ok")])
def test_doctor_explains_wsl_networking(tmp_path, monkeypatch, mode, status):
    pc, is_wsl2 = FakePc(tmp_path), wsl.is_wsl2
    monkeypatch.setenv("PATH", str(pc.bin))
    monkeypatch.setattr(wsl, "is_wsl2", lambda: is_wsl2(pc.root))
    assert list(hardware_checks.check_wsl_network()) == []
    pc.write({"proc/sys/kernel/osrelease": "6.6.87.2-microsoft-standard-WSL2"})
    if mode:
        write_program(pc.bin / "wslinfo", f"#!/bin/sh\necho {mode}\n")
    [result] = hardware_checks.check_wsl_network()
    assert (result.status, "networkingMode=mirrored" in result.detail) == (status, status == "warning")
    assert "New-NetFirewallHyperVRule" in result.remedy
    assert "-Protocol TCP -LocalPorts 7100-7199" in result.remedy
