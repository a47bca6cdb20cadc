"""The hardware probe: addresses, memory and cached backend detection."""

import json
import os
import socket
import subprocess
import sys
from types import SimpleNamespace

import psutil
import pytest

from exo_cli.engine.core.errors import InfeasibleError
from exo_cli.engine.core.placement import plan_placement
from exo_cli.engine.core.scheduler.placement_policy import ModelFormat, resolve_command
from exo_cli.engine.core.state import Node, State
from exo_cli.engine.system import hardware as probe
from exo_cli.engine.system.hardware import (
    Backends,
    interface_addresses,
    probe_backends,
    probe_node,
)
from exo_cli.engine.system.machine.memory_monitor import RunnerProcess
from tests.support.builders import make_card, make_place_command, make_state


@pytest.fixture(autouse=True)
def clear_probe_cache():
    probe._probe_backends_cached.cache_clear()
    yield
    probe._probe_backends_cached.cache_clear()


def stub_interfaces(monkeypatch, **addresses):
    down = {"eth9"}
    stats = {name: SimpleNamespace(isup=name not in down, speed=2500 * (name != "lo")) for name in addresses}
    entries = {
        name: [SimpleNamespace(family=socket.AF_INET6 if ":" in ip else socket.AF_INET, address=ip) for ip in ips]
        for name, ips in addresses.items()
    }
    monkeypatch.setattr(psutil, "net_if_stats", lambda: stats)
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: entries)


def test_addresses_are_sorted_by_reachability(monkeypatch):
    stub_interfaces(
        monkeypatch,
        lo=["127.0.0.1", "::1"],
        eth0=["fe80::1%eth0", "2001:db8::1", "169.254.3.4", "10.0.0.5"],
        eth9=["10.9.9.9"],
    )
    assert interface_addresses() == ("10.0.0.5", "2001:db8::1", "169.254.3.4", "fe80::1%eth0")


def test_addresses_fall_back_to_loopback(monkeypatch):
    stub_interfaces(monkeypatch, lo=["127.0.0.1", "::1"])
    assert interface_addresses() == ("127.0.0.1", "::1")


PROBE_OUTPUT = {
    "backends": ["mlx_metal", "mlx_cpu"],
    "engines": ["mlx"],
    "memory": {"working_set_bytes": 5, "bytes_per_second": 4_000_000_000},
}


def stub_probe_process(monkeypatch, tmp_path, code, deadline_seconds=20.0):
    """Replace the probe subprocess with `code` and return a function that counts its runs."""
    count = tmp_path / "calls"
    script = f"open({str(count)!r}, 'a').write('x')\n{code}"
    monkeypatch.setattr(probe, "PROBE_COMMAND", (sys.executable, "-c", script))
    monkeypatch.setattr(probe, "PROBE_TIMEOUT_SECONDS", deadline_seconds)
    return lambda: len(count.read_text())


@pytest.mark.long
def test_backend_probe_is_cached_per_version(monkeypatch, tmp_path):
    packages = tmp_path / "site-packages"
    packages.mkdir()
    monkeypatch.syspath_prepend(packages)
    count_calls = stub_probe_process(monkeypatch, tmp_path, f"print({json.dumps(PROBE_OUTPUT)!r})")
    expected = Backends(("mlx_metal", "mlx_cpu"), ("mlx",), 5, 4e9)
    for _ in range(3):
        assert probe_backends(tmp_path / "cache") == expected
    probe._probe_backends_cached.cache_clear()
    assert probe_backends(tmp_path / "cache") == expected
    assert count_calls() == 1
    (packages / "mlx-99.dist-info").mkdir()
    (packages / "mlx-99.dist-info" / "METADATA").write_text("Name: mlx\nVersion: 99\n")
    assert probe_backends(tmp_path / "cache") == expected
    assert count_calls() == 2


@pytest.mark.parametrize("text", ["", "[]", '{"installed": 1}', '{"installed": "x", "found": {}}'])
def test_corrupt_probe_cache_is_ignored(monkeypatch, tmp_path, text):
    count_calls = stub_probe_process(monkeypatch, tmp_path, f"print({json.dumps(PROBE_OUTPUT)!r})")
    (tmp_path / "backends.json").write_text(text)
    assert probe_backends(tmp_path).names == ("mlx_metal", "mlx_cpu")
    assert count_calls() == 1


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("print('mlx needs glibc 2.35'); raise SystemExit(1)", "mlx needs glibc 2.35"),
        (f"print({json.dumps(PROBE_OUTPUT | {'backends': [], 'fault': 'no libcuda'})!r})", "no libcuda"),
        ("print('no json')", "mlx probe failed"),
        ("print('[]')", "[]"),
        ("raise SystemExit(3)", "mlx probe exited with code 3"),
        ("import time; time.sleep(600)", "mlx probe timed out after 1 s"),
    ],
)
def test_failed_probe_reports_reason_and_is_not_cached(monkeypatch, tmp_path, code, message):
    stub_probe_process(monkeypatch, tmp_path, code, deadline_seconds=1.0 if "sleep" in code else 60.0)
    backends = probe_backends(tmp_path / "cache")
    assert backends.names == ()
    assert backends.fault.startswith(message)
    assert not (tmp_path / "cache").exists()


@pytest.mark.long
def test_probe_that_gets_little_cpu_time_outlasts_its_timeout(monkeypatch, tmp_path):
    trickle = "import time\nfor _ in range(7):\n    time.sleep(0.15)\n    sum(range(10**6))\n"
    stub_probe_process(monkeypatch, tmp_path, f"{trickle}print({json.dumps(PROBE_OUTPUT)!r})", deadline_seconds=1.0)
    assert probe_backends().engines == ("mlx",)


def test_probe_node_collects_facts(monkeypatch, tmp_path):
    stub_probe_process(monkeypatch, tmp_path, f"print({json.dumps(PROBE_OUTPUT)!r})")
    facts = probe_node("laptop", ("10.0.0.5:7101",), log_dir="/x/log", cache=tmp_path)
    assert (facts.name, facts.addresses, facts.backends, facts.engines) == (
        "laptop", ("10.0.0.5:7101",), ("mlx_metal", "mlx_cpu"), ("mlx",),
    )  # fmt: skip
    assert (facts.memory_available_bytes, facts.model_memory_bytes) == (5, 5), "capped by the Metal working set"
    assert facts.bytes_per_second == 4e9
    assert facts.log_dir == "/x/log"
    assert facts.platform.startswith(sys.platform)
    assert probe_node("laptop", cache=tmp_path).addresses == interface_addresses()


def test_runner_memory_counts_toward_model_memory(monkeypatch, tmp_path):
    stub_probe_process(monkeypatch, tmp_path, "raise SystemExit(1)")
    exited = subprocess.run([sys.executable, "-c", "import os; print(os.getpid())"], capture_output=True, check=True)
    without_runner = probe_node("laptop", cache=tmp_path, runners=[RunnerProcess(int(exited.stdout))])
    assert without_runner.model_memory_bytes == without_runner.memory_available_bytes
    with_runner = probe_node("laptop", cache=tmp_path, runners=[RunnerProcess(os.getpid())])
    assert with_runner.model_memory_bytes - with_runner.memory_available_bytes > 10 << 20


def test_link_speed_is_looked_up_by_address(monkeypatch):
    stub_interfaces(monkeypatch, lo=["127.0.0.1"], eth0=["10.0.0.5", "2001:db8::1"])
    speeds = {"10.0.0.5:7101": 2500, "[2001:db8::1]:7101": 2500, "127.0.0.1:7101": None, "10.0.0.9:1": None}
    assert {address: probe._link_megabits(address) for address in speeds} == speeds


def test_link_speed_is_unknown_when_permission_is_denied(monkeypatch):
    def deny():
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(psutil, "net_if_addrs", deny)
    assert probe._link_megabits("10.0.0.5:7101") is None


@pytest.mark.long
def test_real_probe_detects_mlx_cpu(tmp_path):
    backends = probe_backends(tmp_path)
    assert "mlx_cpu" in backends.names, backends.fault
    assert "mlx" in backends.engines
    assert backends.bytes_per_second > 1e8


def check_architecture(command):
    model = ModelFormat(command.model_card, is_known_to_mlx_lm=probe.supports_architecture(command.model_card.family))
    assert resolve_command(make_state(), command, model) == command


@pytest.mark.parametrize("architecture", ["llama", "gpt2", "mamba", "phi-msft", "lille-130m"])
def test_architecture_supported_by_mlx_lm_is_accepted(architecture):
    check_architecture(make_place_command(make_card(family=architecture), engine="mlx"))


def test_unsupported_architecture_is_rejected_before_download():
    card = make_card(family="t5")
    with pytest.raises(InfeasibleError, match="has architecture 't5', which mlx-lm does not support") as refusal:
        check_architecture(make_place_command(card, engine="mlx"))
    assert list(refusal.value.hints) == ["pip install 'exo-cli[multimodal]'"]
    check_architecture(make_place_command(card, engine="third-party"))
    check_architecture(make_place_command(card.model_copy(update={"own_code": True}), engine="mlx"))


def test_gpu_limit_is_named_in_rejections_and_reread_when_raised(monkeypatch, tmp_path):
    monkeypatch.setenv("EXO_EMULATE_GPU", "1")  # Lists a Metal device.
    monkeypatch.setattr(probe, "memory_bytes", lambda: (64 << 30, 60 << 30))
    command = make_place_command(make_card(n_layers=50, layer_bytes=1 << 30))

    def plan_with_limit(gib):
        output = PROBE_OUTPUT | {"memory": {"working_set_bytes": gib << 30}, "engines": [command.engine]}
        stub_probe_process(monkeypatch, tmp_path, f"print({json.dumps(output)!r})")
        monkeypatch.setattr(probe, "wired_limit_mb", lambda: gib << 10)
        facts = probe_node("studio", ("127.0.0.1:7101",), cache=tmp_path)
        return plan_placement(State(nodes={"a": Node(facts=facts)}), command)

    reason = plan_with_limit(48).reason
    assert "studio: macOS limits the GPU to 48.0 GiB of 64.0 GiB" in reason
    assert "sudo sysctl iogpu.wired_limit_mb=" in reason
    assert plan_with_limit(58).missing_bytes == 0


def test_loaded_metal_buffers_count_towards_the_model_budget(monkeypatch):
    monkeypatch.setattr(probe, "probe_backends", lambda _: Backends(("mlx_metal",), ("mlx",), 56 << 30))
    monkeypatch.setattr(probe, "memory_bytes", lambda: (64 << 30, 10 << 30))
    monkeypatch.setattr(
        "exo_cli.engine.system.machine.memory_monitor.physical_footprint_bytes",
        lambda pid: 40 << 30 if pid == os.getpid() else 0,
    )
    assert probe_node("studio", runners=[RunnerProcess(os.getpid())]).model_memory_bytes >> 30 == 50
