"""A node's devices and their memory, on fake PCs."""

import copy
import itertools
import os
import signal
import subprocess
import sys

import pytest

from exo_cli.engine.core.devices import DeviceReservation
from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.node.facts import list_neighbor_runners
from exo_cli.engine.system import hardware
from exo_cli.engine.system.gpu import nvidia
from exo_cli.engine.system.gpu.device_inventory import discover_devices
from exo_cli.engine.system.machine.host import read_host_id
from exo_cli.engine.system.machine.memory_monitor import IDLE_QUERY_SECONDS, MemoryMonitor, RunnerProcess
from exo_cli.engine.system.node_options import CPU_ONLY_ENV, MLX_CARD_ENV, NodeOptions
from exo_cli.engine.system.software.llama_server import find_llama_server
from exo_cli.engine.system.software.llama_version import OLDEST_BUILD
from tests.e2e.cluster import wait_until
from tests.support.builders import make_instance, make_state
from tests.support.fake_gpus import GIB, MIB, FakePc, card_uuid, write_llama_server, write_program
from tests.support.machines import make_card_device, make_machine

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="a Mac has one GPU")
RTX_3060, RTX_4090, RX_7900 = "NVIDIA GeForce RTX 3060", "NVIDIA GeForce RTX 4090", "Radeon RX 7900 XTX (RADV NAVI31)"
LAVAPIPE = ("Vulkan0", "llvmpipe (LLVM 20.1.2, 256 bits)", 8000)
RUNNER = RunnerProcess(os.getpid())


@pytest.fixture
def pc(tmp_path, monkeypatch):
    """A PC without GPUs, llama.cpp or a CUDA driver."""
    pc = FakePc(tmp_path)
    monkeypatch.setenv("PATH", str(pc.bin))
    for name in ("EXO_LLAMA_SERVER", "EXO_EMULATE_GPU", "CUDA_VISIBLE_DEVICES"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(pc.lib))
    return pc


@pytest.fixture(scope="module")
def driver_answers():
    return {}


@pytest.fixture
def cached_driver(pc, driver_answers, monkeypatch):
    """Ask the driver only once about each of its states, because every query starts a process."""
    query_driver = nvidia._query_driver

    def query_once(query, root):
        files = [pc.driver / name for name in ("cards", "processes", "cuda-order")]
        key = (query, *(file.read_bytes() for file in files if file.exists()))
        if key not in driver_answers:
            driver_answers[key] = query_driver(query, root)
        return copy.deepcopy(driver_answers[key])

    monkeypatch.setattr(nvidia, "_query_driver", query_once)


@pytest.fixture
def two_cards(pc, cached_driver):
    """CUDA puts the faster card first, and NVML second. llama.cpp has two backends."""
    pc.set_nvidia(0x01, RTX_3060, 12288, 12000)
    pc.set_nvidia(0x0A, RTX_4090, 24564, 24000)
    pc.set_cuda_order(0x0A, 0x01)
    cuda = [("CUDA0", RTX_4090, 24080), ("CUDA1", RTX_3060, 11900)]
    write_llama_server(pc.bin, ("Vulkan0", RTX_3060, 12288), ("Vulkan1", RTX_4090, 24564), *cuda)
    return pc


def start_monitor(pc, *selection, clock=lambda: 0.0):
    return MemoryMonitor(discover_devices(NodeOptions(devices=selection), pc.root), pc.root, clock)


def read_devices(monitor, *runners, has_mlx_gpu=True):
    return {d.device_id: d for d in monitor.read_devices(runners, has_mlx_gpu=has_mlx_gpu, shared_bytes=64 * GIB)}


def summarize(monitor):
    return [(d.device_id, d.backend, d.llamacpp_name, d.runs_mlx) for d in read_devices(monitor).values()]


@pytest.mark.parametrize(
    ("setting", "build", "is_used"),
    [
        ("auto", OLDEST_BUILD, True),
        ("auto", 1, True),
        ("auto", OLDEST_BUILD - 1, False),
        ("llama-server", OLDEST_BUILD, True),
        ("llama-server", OLDEST_BUILD - 1, False),
        ("none", OLDEST_BUILD, False),
        ("wheel", OLDEST_BUILD, True),  # as stored by 0.10.0
    ],
)
def test_choice_of_llama_cpp(pc, monkeypatch, setting, build, is_used):
    program = write_llama_server(pc.bin, ("BLAS", "OpenBLAS", 0), LAVAPIPE, build=build)
    monkeypatch.setenv("EXO_LLAMA_SERVER", setting)
    expected = program if is_used else None
    assert find_llama_server() == expected
    inventory = discover_devices(NodeOptions(), pc.root)
    assert len(inventory.gpus) == is_used
    monkeypatch.setenv("EXO_LLAMA_SERVER", inventory.environment["EXO_LLAMA_SERVER"])
    monkeypatch.setenv("PATH", "")
    assert find_llama_server() == expected, "a runner follows its node"


@pytest.mark.parametrize("subcommand", ["serve", "serve-child"])
def test_llama_is_run_with_the_subcommand_that_starts_no_service(pc, subcommand):
    server = write_llama_server(pc.root / "hidden", LAVAPIPE)
    program = write_program(pc.bin / "llama", f'#!/bin/sh\n[ "$1" = {subcommand} ] && shift && exec {server} "$@"\n')
    assert find_llama_server() == program
    assert summarize(start_monitor(pc)) == [("vulkan0", "vulkan", "Vulkan0", False)]


def test_program_is_listed_once_until_it_changes(pc):
    write_llama_server(pc.bin)
    assert summarize(start_monitor(pc)) == summarize(start_monitor(pc)) == []
    assert (pc.bin / "llama-server.calls").read_text() == "run\n"
    write_llama_server(pc.bin, LAVAPIPE)
    assert summarize(start_monitor(pc)) == [("vulkan0", "vulkan", "Vulkan0", False)]


@pytest.mark.parametrize(
    ("script", "message"),
    [
        (None, "does not exist"),
        ("echo 'libcudart.so.12: cannot open shared object file' >&2; exit 127", "failed: libcudart.so.12"),
        ("echo hello", "is not a llama-server"),
    ],
)
def test_configured_program_must_work(pc, script, message):
    program = pc.bin / "llama-server"
    if script:
        write_program(program, f"#!/bin/sh\n{script}\n")
    with pytest.raises(UsageError, match=message):
        discover_devices(NodeOptions(llama_server=str(program)), pc.root)
    assert discover_devices(NodeOptions(), pc.root).environment == {"EXO_LLAMA_SERVER": "none"}


def test_cards_without_an_engine_are_idle(pc):
    pc.add_pci("0000:00:02.0", "0x8086")
    pc.add_pci("0000:00:1f.0", "0x8086", {"class": "0x060100"})
    pc.add_pci("0000:02:00.0", "0x1a03")  # a server's management chip
    pc.add_amd(0x03, 24 * GIB, used_bytes=GIB)
    pc.add_pci("0000:04:00.0", "0x10de")  # no driver
    pc.add_pci("0000:05:00.0", "0x1002", {"drm/renderD129/dev": "226:129"})  # not passed to this container
    devices = read_devices(start_monitor(pc))
    assert [(d.device_id, d.is_idle, d.shares_ram, d.free_bytes // GIB) for d in devices.values()] == [
        ("intel0", True, True, 64), ("amd0", True, False, 23), ("nvidia0", True, False, 0),
    ]  # fmt: skip


def test_card_seen_by_both_engines_and_two_backends_is_listed_once(two_cards):
    monitor = start_monitor(two_cards)
    assert summarize(monitor) == [("nvidia0", "cuda", "CUDA1", False), ("nvidia1", "cuda", "CUDA0", True)]
    assert read_devices(monitor)["nvidia1"].free_bytes == 24000 * MIB
    assert "CUDA_VISIBLE_DEVICES" not in monitor.inventory.environment
    assert monitor.inventory.environment[MLX_CARD_ENV] == card_uuid(0x0A)


@pytest.mark.parametrize("name", ["nvidia0", "CUDA1", "vulkan0"])
def test_selected_card_keeps_its_id_and_is_the_only_one_that_runners_see(two_cards, name):
    monitor = start_monitor(two_cards, f"{name}=8GiB")
    assert summarize(monitor) == [("nvidia0", "cuda", "CUDA0", True)]
    assert read_devices(monitor)["nvidia0"].max_memory_bytes == 8 * GIB
    assert monitor.inventory.environment["CUDA_VISIBLE_DEVICES"] == card_uuid(0x01)
    assert monitor.inventory.environment[MLX_CARD_ENV] == card_uuid(0x01)
    assert CPU_ONLY_ENV not in monitor.inventory.environment


@pytest.mark.parametrize("name", ["cpu", "none"])
def test_cpu_selects_no_gpu(two_cards, name):
    inventory = start_monitor(two_cards, name).inventory
    assert inventory.gpus == ()
    assert (inventory.environment["CUDA_VISIBLE_DEVICES"], inventory.environment[CPU_ONLY_ENV]) == ("", "1")
    assert inventory.environment[MLX_CARD_ENV] == card_uuid(0x0A), "a CUDA build of MLX cannot start without a card"


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("gpu7", rf"unknown device 'gpu7'; available: nvidia0 \({RTX_3060}\), nvidia1 .*, cpu"),
        ("nvidia0,CUDA1", "nvidia0 is listed twice"),
        ("nvidia0=lots", "invalid size 'lots'"),
        ("nvidia0=999999999TB", "invalid size"),
        ("nvidia0,", "empty name"),
        ("cpu,nvidia0", "selects no GPU"),
        ("cpu=1GB", "takes no size"),
    ],
)
def test_invalid_selection_is_a_usage_error(two_cards, value, message):
    with pytest.raises(UsageError, match=message):
        start_monitor(two_cards, value)


@pytest.mark.parametrize(
    ("variable", "expected"),
    [("1", ["nvidia1"]), ("GPU-00000001", ["nvidia0"]), ("0,7,1", ["nvidia0"]), ("", []), ("-1", [])],
)
def test_cuda_visible_devices_hides_cards_from_vulkan_too(pc, cached_driver, monkeypatch, variable, expected):
    pc.set_nvidia(0x01, RTX_3060, 12288, 12000)
    pc.set_nvidia(0x0A, RTX_4090, 24564, 24000)
    write_llama_server(pc.bin, ("Vulkan0", RTX_4090, 24564), ("Vulkan1", RTX_3060, 12288))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", variable)
    assert list(read_devices(start_monitor(pc))) == expected


def test_card_without_nvml_takes_its_size_from_llama_cpp(pc):
    pc.add_pci("0000:01:00.0", "0x10de")
    write_llama_server(pc.bin, ("CUDA0", RTX_3060, 11900))
    monitor = start_monitor(pc)
    assert summarize(monitor) == [("nvidia0", "cuda", "CUDA0", True)]
    assert read_devices(monitor)["nvidia0"].free_bytes == 11800 * MIB


def test_driver_reports_the_capability_and_cuda_version_of_each_card_that_answers(pc):
    pc.set_nvidia(0x01, "lost", 12288, 12000)
    pc.set_nvidia(0x0A, RTX_4090, 24564, 24000, capability=(8, 9), cuda=(12, 8))
    [gpu] = start_monitor(pc).inventory.gpus
    assert (gpu.name, gpu.pci_address, gpu.memory_bytes) == (RTX_4090, "0000:0a:00.0", 24564 * MIB)
    assert (gpu.compute_capability, gpu.cuda_version) == ((8, 9), (12, 8))


@pytest.mark.parametrize(
    ("name", "capability", "n_cores", "measured_mib"),
    [
        ("RTX 4060 Ti", (8, 9), 4352, 107),  # From llama.cpp's PR 23604, as is the next.
        ("RTX PRO 6000", (12, 0), 24064, 555),
        ("RTX 3090", (8, 6), 10496, 256),  # From InvokeAI's issue 9413.
    ],
)
def test_driver_bytes_cover_the_measured_cuda_context(pc, name, capability, n_cores, measured_mib):
    pc.set_nvidia(0x01, name, 12288, 12000, capability=capability, n_cores=n_cores)
    assert 1 <= read_devices(start_monitor(pc))["nvidia0"].driver_bytes / (measured_mib * MIB) < 1.15


def test_card_that_reports_no_cores_has_the_usual_driver_bytes(pc):
    pc.set_nvidia(0x01, RTX_3060, 12288, 12000)
    assert read_devices(start_monitor(pc))["nvidia0"].driver_bytes == 256 * MIB


def test_driver_that_is_not_loaded_lists_no_card(pc):
    pc.set_nvidia(0x01, RTX_3060, 12288, 12000)
    (pc.driver / "cards").unlink()
    assert nvidia.list_nvidia_cards(pc.root) == []
    assert len(pc.list_nvml_callers()) == 1


def test_machine_without_the_driver_starts_no_process(pc, monkeypatch):
    monkeypatch.delattr(subprocess, "Popen")
    assert nvidia.list_nvidia_cards(pc.root) == []


@pytest.mark.long
def test_hung_driver_is_neither_awaited_nor_asked_again(pc, monkeypatch):
    pc.set_nvidia(0x01, RTX_3060, 12288, 12000)
    (pc.driver / "hangs").touch()
    with monkeypatch.context() as patch:
        patch.setattr(nvidia, "QUERY_TIMEOUT_SECONDS", 0.5)
        patch.setattr(subprocess.Popen, "kill", lambda _: None)  # A process that is stuck in the kernel ignores it.
        assert nvidia.list_nvidia_cards(pc.root) == []
    [pid] = wait_until(lambda: (pc.driver / "calls").exists() and pc.list_nvml_callers(), "the query")
    try:
        (pc.driver / "hangs").unlink()
        assert nvidia.list_nvidia_cards(pc.root) == []
        assert pc.list_nvml_callers() == [pid]
    finally:
        os.kill(pid, signal.SIGKILL)
    wait_until(lambda: nvidia.list_nvidia_cards(pc.root), "the card")


def test_jetson_has_a_gpu_that_shares_its_ram(pc):
    pc.add_jetson()
    write_llama_server(pc.bin, ("CUDA0", "Orin", 7607), ("Vulkan0", "NVIDIA Tegra Orin (nvgpu)", 7607))
    monitor = start_monitor(pc, "nvidia0")
    [device] = read_devices(monitor).values()
    assert (device.llamacpp_name, device.runs_mlx, device.shares_ram) == ("CUDA0", True, True)
    assert monitor.inventory.environment["CUDA_VISIBLE_DEVICES"] == "0"
    assert len(start_monitor(pc).inventory.gpus) == 1
    assert nvidia.has_nvidia_driver(pc.root)


def test_mac_has_one_gpu_for_both_engines(pc, monkeypatch):
    monkeypatch.setenv("EXO_EMULATE_GPU", "1")
    write_llama_server(pc.bin, ("MTL0", "Apple M4 Max", 49152), ("BLAS", "Accelerate", 0))
    [device] = read_devices(start_monitor(pc)).values()
    assert (device.device_id, device.name, device.llamacpp_name) == ("metal", "Apple M4 Max", "MTL0")
    assert (device.runs_mlx, device.shares_ram, device.memory_bytes) == (True, True, 64 * GIB)
    assert start_monitor(pc, "cpu").inventory.environment[CPU_ONLY_ENV] == "1"


def test_card_with_a_generic_name_is_not_taken_for_the_integrated_gpu(pc):
    pc.add_amd(0x03, 16 * GIB)
    pc.add_amd(0x0E, GIB // 2, is_apu=True)
    write_llama_server(pc.bin, ("Vulkan0", "AMD Radeon Graphics (RADV GFX1201)", 16304))
    [device] = (device for device in read_devices(start_monitor(pc)).values() if device.llamacpp_name)
    assert (device.device_id, device.shares_ram) == ("amd0", False)


def test_vulkan_devices_are_matched_with_discrete_and_integrated_cards(pc):
    pc.add_pci("0000:00:02.0", "0x8086")
    pc.add_pci("0000:07:00.0", "0x8086")
    pc.add_amd(0x03, 24 * GIB)
    pc.add_amd(0x0E, GIB // 2, is_apu=True)
    listed = [
        ("Vulkan0", "AMD Radeon 780M Graphics (RADV PHOENIX)", 24000),
        ("Vulkan1", "Intel(R) Arc(tm) A770 Graphics (DG2)", 16288),
        ("Vulkan2", RX_7900, 24560),
        ("Vulkan3", "Intel(R) UHD Graphics 770 (ADL-S GT1)", 16000),
        ("Vulkan4", *LAVAPIPE[1:]),
        ("ROCm0", "Radeon RX 7900 XTX", 24560),
    ]
    write_llama_server(pc.bin, *listed)
    devices = read_devices(start_monitor(pc))
    assert {key: (d.llamacpp_name, d.shares_ram, d.memory_bytes // MIB) for key, d in devices.items()} == {
        "intel0": ("Vulkan3", True, 16000),
        "amd0": ("ROCm0", False, 24576),
        "intel1": ("Vulkan1", False, 16288),
        "amd1": ("Vulkan0", True, 24000),
        "vulkan4": ("Vulkan4", True, 8000),
    }


def test_unified_memory_shares_ram_unless_the_firmware_reserved_it(pc):
    pc.set_nvidia(0x01, "NVIDIA GB10", None, None)
    pc.add_amd(0xC5, 96 * GIB, is_apu=True)
    devices = read_devices(start_monitor(pc)).values()
    assert [(d.shares_ram, d.memory_bytes // GIB) for d in devices] == [(True, 64), (False, 96)]


@pytest.mark.parametrize(("reserved_gib", "expected"), [(96, (False, 96)), (1, (True, 64))])
def test_raised_gtt_limit_does_not_hide_reserved_memory(pc, reserved_gib, expected):
    pc.write({"proc/meminfo": f"MemTotal: {(127 - reserved_gib) << 20} kB\nMemAvailable: 1 kB"})
    pc.add_amd(0xC5, reserved_gib * GIB, gtt_bytes=120 * GIB, is_apu=True)
    [device] = read_devices(start_monitor(pc)).values()
    assert (device.shares_ram, device.memory_bytes // GIB) == expected


def test_runner_vram_is_separated_from_that_of_other_processes(two_cards):
    monitor, runner = start_monitor(two_cards), RunnerProcess(os.getpid(), {"nvidia1": 15 * GIB})
    two_cards.set_nvidia(0x0A, RTX_4090, 24564, 7000)
    with subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE) as server:
        two_cards.set_processes((0x0A, server.pid, 15000), (0x0A, 1, 2000))
        devices = read_devices(monitor, runner)
    assert [(d.free_bytes // MIB, d.runner_bytes // MIB) for d in devices.values()] == [(12000, 0), (7000, 15000)]
    assert read_devices(monitor)["nvidia1"].free_bytes == 22000 * MIB


@pytest.mark.parametrize("platform", ["wsl", "amd"])
def test_unattributed_vram_keeps_the_figure_from_before_the_runner(pc, platform):
    def set_free(mib):
        if platform == "wsl":
            pc.set_nvidia(0x01, RTX_4090, 24576, mib, wsl=True)
            pc.set_processes((0x01, os.getpid(), None))
        else:
            pc.add_amd(0x03, 24 * GIB, used_bytes=24 * GIB - mib * MIB)
            write_llama_server(pc.bin, ("Vulkan0", RX_7900, 24560))

    def read_budget(*runners):
        (device,) = read_devices(monitor, *runners).values()
        return (device.free_bytes + device.runner_bytes) // MIB

    set_free(24000)
    monitor = start_monitor(pc, clock=iter(range(0, 1000, 100)).__next__)
    set_free(9000)
    assert read_budget(RUNNER) == 24000
    assert read_budget() == 24000, "the driver has not freed the deleted model yet"
    set_free(20000)
    assert read_budget() == 20000
    assert nvidia.has_nvidia_driver(pc.root) == (platform == "wsl")


@pytest.mark.parametrize(
    ("own_mib", "logged_mib", "free_mib"),
    [(0, 8000, 4000), (2000, 8000, 2000), (0, 1000, 4000), (0, 0, 12000), (2000, 0, 10000)],
    ids=["idle", "busy", "out of date", "unmeasured", "busy and unmeasured"],
)
def test_vram_of_another_node_is_free_as_soon_as_its_runner_exits(pc, cached_driver, own_mib, logged_mib, free_mib):
    """The runner of node `a` holds 8000 MiB, of which the log knows `logged_mib`."""
    pc.set_nvidia(0x01, RTX_3060, 12288, 12000)
    monitor = start_monitor(pc, clock=itertools.count(step=IDLE_QUERY_SECONDS).__next__)
    card = make_card_device(12, device_id="nvidia0", runner_bytes=logged_mib * MIB)
    nodes = {"a": make_machine("a", 64, card, host_id="pc"), "b": make_machine("b", 64, host_id="pc")}
    instance = make_instance()
    reservation = DeviceReservation(device_id="nvidia0", memory_bytes=9 * GIB, n_layers=1)
    shards = (copy_with(instance.shards[0], {"devices": (reservation,)}),)
    state = make_state(nodes=nodes, instances=[copy_with(instance, {"shards": shards})])

    pc.set_nvidia(0x01, RTX_3060, 12288, 4000 - own_mib)
    pc.set_processes((0x01, os.getpid(), own_mib))
    runners = [*list_neighbor_runners(state, "b"), *([RUNNER] if own_mib else [])]
    device = read_devices(monitor, *runners)["nvidia0"]
    assert (device.free_bytes // MIB, device.runner_bytes // MIB) == (free_mib, own_mib)
    pc.write_pci("0000:01:00.0", {"power/runtime_status": "suspended"})
    assert read_devices(monitor)["nvidia0"].free_bytes == 12000 * MIB


def test_idle_cards_are_rarely_queried_and_never_woken(pc):
    pc.set_nvidia(0x01, RTX_3060, 12288, 12000)
    monitor = start_monitor(pc, clock=iter(range(0, 1000, 10)).__next__)
    for _ in range(6):
        read_devices(monitor)
    assert len(pc.list_nvml_callers()) == 2
    pc.write_pci("0000:01:00.0", {"power/runtime_status": "suspended"})
    for _ in range(20):
        assert read_devices(monitor)["nvidia0"].free_bytes == 12000 * MIB
    assert len(pc.list_nvml_callers()) == 2


@pytest.mark.long
def test_runner_ram_includes_child_processes(pc):
    child = f"{sys.executable} -Sc 'import sys; data = b\"x\" * (64 << 20); print(flush=True); sys.stdin.read()'; :"
    with subprocess.Popen(["/bin/sh", "-c", child], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as runner:
        runner.stdout.readline()
        assert start_monitor(pc).read_host(GIB, [RunnerProcess(runner.pid)]).runner_bytes > 64 * MIB


def test_buffers_of_an_integrated_gpu_count_as_runner_ram(pc):
    pc.add_amd(0x0E, GIB // 2, is_apu=True)
    monitor = start_monitor(pc)
    monitor.read_host(60 * GIB, [])
    runners = [RunnerProcess(os.getpid(), {"amd0": 20 * GIB})]
    assert monitor.read_host(45 * GIB, runners).runner_bytes == 15 * GIB
    assert 20 * GIB < monitor.read_host(10 * GIB, runners).runner_bytes < 30 * GIB, "the rest is foreign use"


def test_experts_in_pinned_ram_count_as_runner_ram(two_cards):
    monitor = start_monitor(two_cards)
    monitor.read_host(60 * GIB, [])
    runners = [RunnerProcess(os.getpid(), {"nvidia0": 10 * GIB}, host_bytes=40 * GIB)]
    assert monitor.read_host(25 * GIB, runners).runner_bytes == 35 * GIB
    assert monitor.read_host(5 * GIB, runners).runner_bytes == 40 * GIB, "the rest is foreign use"


@pytest.mark.parametrize(
    ("selection", "budget_mib", "backend"), [((), 24000, "gpu"), (("nvidia0=8GiB",), 8192, "gpu"), (("cpu",), 0, "cpu")]
)
def test_older_facts_follow_the_selection(two_cards, monkeypatch, selection, budget_mib, backend):
    names = ("mlx_cuda", "mlx_cpu") if backend == "gpu" else ("mlx_cpu",)
    monkeypatch.setattr(hardware, "probe_backends", lambda _: hardware.Backends(names, ("mlx", "llamacpp")))
    facts = hardware.probe_node("pc", monitor=start_monitor(two_cards, *selection))
    assert facts.backends == (*names, f"llamacpp_{backend}")
    assert facts.model_memory_bytes == (budget_mib * MIB or facts.host.free_bytes)


def test_host_id_follows_the_kernel_and_the_memory_limit(pc):
    def read_id(boot_id, cgroup):
        pc.write({"proc/sys/kernel/random/boot_id": boot_id, "proc/self/cgroup": f"0::/{cgroup}"})
        return read_host_id(pc.root)

    pc.write({"proc/meminfo": "MemTotal: 67108864 kB\nMemAvailable: 1 kB"})
    limits = {"a/memory.max": GIB, "a/inner/memory.max": "max", "b/memory.max": GIB, "free/memory.max": 128 * GIB}
    pc.write(limits, "sys/fs/cgroup")
    assert read_id("one", "") == read_id("one", "free")
    assert read_id("one", "a") == read_id("one", "a/inner")
    assert len({read_id("one", ""), read_id("clone", ""), read_id("one", "a"), read_id("one", "b")}) == 4
