"""The probe: addresses, what runners hold, and asking for mlx once."""

import json
import os
import socket
import subprocess
import sys
from types import SimpleNamespace

import psutil
import pytest

from exo_cli.engine import probe
from exo_cli.engine.core.errors import InfeasibleError
from exo_cli.engine.probe import (
    Backends,
    gpu_memory_bytes,
    interface_addresses,
    probe_backends,
    probe_node,
    threads_per_runner,
)
from exo_cli.engine.rpc.handlers.instances import check_architecture
from tests.support.builders import a_card, a_wish


@pytest.fixture(autouse=True)
def fresh():
    probe._probe_backends_cached.cache_clear()
    yield
    probe._probe_backends_cached.cache_clear()


def interfaces(monkeypatch, **addresses):
    down = {"eth9"}
    stats = {name: SimpleNamespace(isup=name not in down, speed=2500 * (name != "lo")) for name in addresses}
    families = {
        name: [SimpleNamespace(family=socket.AF_INET6 if ":" in one else socket.AF_INET, address=one) for one in some]
        for name, some in addresses.items()
    }
    monkeypatch.setattr(psutil, "net_if_stats", lambda: stats)
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: families)


def test_addresses_in_order_of_reach(monkeypatch):
    interfaces(
        monkeypatch,
        lo=["127.0.0.1", "::1"],
        eth0=["fe80::1%eth0", "2001:db8::1", "169.254.3.4", "10.0.0.5"],
        eth9=["10.9.9.9"],
    )
    assert interface_addresses() == ("10.0.0.5", "2001:db8::1", "169.254.3.4", "fe80::1%eth0")


def test_loopback_when_there_is_nothing_else(monkeypatch):
    interfaces(monkeypatch, lo=["127.0.0.1", "::1"])
    assert interface_addresses() == ("127.0.0.1", "::1")


@pytest.mark.parametrize(
    ("n_cores", "runners", "threads"),
    [(8, 1, 7), (8, 3, 2), (2, 1, 1), (2, 5, 1), (1, 1, 1), (8, 0, 7)],
)
def test_threads(n_cores, runners, threads):
    assert threads_per_runner(n_cores, runners) == threads


ANSWER = {
    "backends": ["mlx_metal", "mlx_cpu"],
    "engines": ["mlx"],
    "memory": {"working_set_bytes": 5, "bytes_per_second": 4_000_000_000},
}


def a_child(monkeypatch, tmp_path, code, deadline_seconds=20.0):
    """A child that counts how often it is asked."""
    count = tmp_path / "asked"
    script = f"open({str(count)!r}, 'a').write('x')\n{code}"
    monkeypatch.setattr(probe, "PROBE_COMMAND", (sys.executable, "-c", script))
    monkeypatch.setattr(probe, "PROBE_TIMEOUT_SECONDS", deadline_seconds)
    return lambda: len(count.read_text())


def test_mlx_is_asked_for_once(monkeypatch, tmp_path):
    asked = a_child(monkeypatch, tmp_path, f"print({json.dumps(ANSWER)!r})")
    expected = Backends(("mlx_metal", "mlx_cpu"), ("mlx",), 5, 4e9)
    for _ in range(3):
        assert probe_backends(tmp_path / "cache") == expected
    probe._probe_backends_cached.cache_clear()
    assert probe_backends(tmp_path / "cache") == expected
    assert asked() == 1
    monkeypatch.setattr(probe, "version", lambda name: "99")
    assert probe_backends(tmp_path / "cache") == expected
    assert asked() == 2


@pytest.mark.parametrize("text", ["", "[]", '{"installed": 1}', '{"installed": "x", "found": {}}'])
def test_a_damaged_memory_is_no_answer(monkeypatch, tmp_path, text):
    asked = a_child(monkeypatch, tmp_path, f"print({json.dumps(ANSWER)!r})")
    (tmp_path / "backends.json").write_text(text)
    assert probe_backends(tmp_path).names == ("mlx_metal", "mlx_cpu")
    assert asked() == 1


@pytest.mark.parametrize(
    ("code", "fault"),
    [
        ("print('mlx needs glibc 2.35'); raise SystemExit(1)", "mlx needs glibc 2.35"),
        ("print('no json')", "mlx could not be asked"),
        ("print('[]')", "[]"),
        ("raise SystemExit(3)", "asking for mlx ended with code 3"),
        ("import time; time.sleep(9)", "mlx did not answer within 1 s"),
    ],
)
def test_without_mlx_there_is_a_reason_and_it_is_not_remembered(monkeypatch, tmp_path, code, fault):
    a_child(monkeypatch, tmp_path, code, deadline_seconds=1.0)
    found = probe_backends(tmp_path / "cache")
    assert found.names == ()
    assert found.fault.startswith(fault)
    assert not (tmp_path / "cache").exists()


def test_facts_of_a_node(monkeypatch, tmp_path):
    a_child(monkeypatch, tmp_path, f"print({json.dumps(ANSWER)!r})")
    facts = probe_node("laptop", ("10.0.0.5:7101",), log_dir="/x/log", cache=tmp_path)
    assert (facts.name, facts.addresses, facts.backends, facts.engines) == (
        "laptop", ("10.0.0.5:7101",), ("mlx_metal", "mlx_cpu"), ("mlx",),
    )  # fmt: skip
    assert (facts.memory_available_bytes, facts.model_memory_bytes) == (5, 5), "Metal gives no more"
    assert facts.bytes_per_second == 4e9
    assert facts.log_dir == "/x/log"
    assert facts.platform.startswith(sys.platform)
    assert probe_node("laptop", cache=tmp_path).addresses == interface_addresses()


def test_what_runners_hold_is_there_for_models(monkeypatch, tmp_path):
    a_child(monkeypatch, tmp_path, "raise SystemExit(1)")
    gone = subprocess.run([sys.executable, "-c", "import os; print(os.getpid())"], capture_output=True, check=True)
    alone = probe_node("laptop", cache=tmp_path, runner_pids=[int(gone.stdout)])
    assert alone.model_memory_bytes == alone.memory_available_bytes
    beside = probe_node("laptop", cache=tmp_path, runner_pids=[os.getpid()])
    assert beside.model_memory_bytes - beside.memory_available_bytes > 10 << 20


def test_the_speed_of_a_link(monkeypatch):
    interfaces(monkeypatch, lo=["127.0.0.1"], eth0=["10.0.0.5", "2001:db8::1"])
    speeds = {"10.0.0.5:7101": 2500, "[2001:db8::1]:7101": 2500, "127.0.0.1:7101": None, "10.0.0.9:1": None}
    assert {address: probe._link_megabits(address) for address in speeds} == speeds


def test_where_interfaces_are_a_secret_nobody_knows_their_speed(monkeypatch):
    def refuse():
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(psutil, "net_if_addrs", refuse)
    assert probe._link_megabits("10.0.0.5:7101") is None


SMI = """#!/bin/sh
case "$1 $2" in
"--id=GPU-7 --query-gpu=memory.free") echo "{free}" ;;
"--id=GPU-7 --query-compute-apps=pid,used_memory") printf '12, 300\\n13, 500\\n14, [N/A]\\n' ;;
*) exit 9 ;;
esac
"""


@pytest.mark.parametrize(("free", "expected"), [("1000", 1300 << 20), ("[N/A]", None)])
def test_cuda_has_a_memory_of_its_own(monkeypatch, tmp_path, free, expected):
    program = tmp_path / "smi"
    program.write_text(SMI.format(free=free))
    program.chmod(0o755)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "GPU-7,GPU-8")
    assert gpu_memory_bytes([12, 14], str(program)) == expected
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    assert gpu_memory_bytes([12], str(program)) is None
    assert gpu_memory_bytes([12], str(tmp_path / "none")) is None


def test_the_real_child_is_asked(tmp_path):
    found = probe_backends(tmp_path)
    assert "mlx_cpu" in found.names, found.fault
    assert "mlx" in found.engines
    assert found.bytes_per_second > 1e8


@pytest.mark.parametrize("family", ["llama", "gpt2", "mamba", "phi-msft", "lille-130m"])
def test_what_mlx_lm_has_is_let_through(family):
    check_architecture(a_wish(a_card(family=family), engine="mlx"))


def test_a_family_that_mlx_lm_lacks_is_refused_before_anything_is_fetched():
    card = a_card(family="t5")
    with pytest.raises(InfeasibleError, match="of the family 't5', and mlx-lm has no models of it"):
        check_architecture(a_wish(card, engine="mlx"))
    check_architecture(a_wish(card, engine="of-others"))
    check_architecture(a_wish(card.model_copy(update={"own_code": True}), engine="mlx"))
