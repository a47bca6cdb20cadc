"""macOS memory figures, against the SDK's structure layout and, on a Mac, the system itself."""

import mmap
import os
import struct
import subprocess
import sys
from types import SimpleNamespace

import pytest

from exo_cli.engine.system.machine import macos_memory
from exo_cli.engine.system.machine.resources import memory_bytes


def test_footprint_is_the_eighth_counter_of_rusage_info(monkeypatch):
    def proc_pid_rusage(pid, flavor, buffer):
        buffer.raw = struct.pack("=16s10Q", b"u" * 16, *range(1, 11))
        return 0 if (pid, flavor) == (42, 0) else -1

    monkeypatch.setattr(macos_memory, "_libsystem", lambda: SimpleNamespace(proc_pid_rusage=proc_pid_rusage))
    assert macos_memory.physical_footprint_bytes(42) == 8
    assert macos_memory.physical_footprint_bytes(43) is None


class FakeMachHost:
    """A host whose file cache is all active, so that psutil would report only 1,000 + 300 pages."""

    def mach_host_self(self):
        return 7

    def host_statistics64(self, port, flavor, buffer, n_words):
        assert (port, flavor, n_words.contents.value) == (7, 4, 38)
        free, active, inactive, wired, purgeable, speculative = 1000, 70_000, 300, 5000, 40, 200
        compressor, throttled, file_backed, anonymous = 900, 1, 60_000, 10_500
        buffer.raw = struct.pack(
            "=4I9Q2I4Q4IQ", free, active, inactive, wired, *range(9), purgeable, speculative, *range(4),
            compressor, throttled, file_backed, anonymous, 2700,
        )  # fmt: skip
        return 0


def test_the_file_cache_is_available_memory(monkeypatch, tmp_path):
    monkeypatch.setattr(macos_memory, "_libsystem", FakeMachHost)
    assert memory_bytes(tmp_path)[1] == 60_840 * mmap.PAGESIZE


@pytest.mark.parametrize(
    ("pressure", "runner_pages", "locked_pages"), [("normal", 0, 5000), ("normal", 4000, 1000), ("warning", 0, None)]
)
def test_overcommitting_spares_wired_memory_and_needs_normal_pressure(
    monkeypatch, pressure, runner_pages, locked_pages
):
    monkeypatch.setattr(macos_memory, "_libsystem", FakeMachHost)
    monkeypatch.setattr(macos_memory, "pressure_level", lambda: pressure)
    expected = locked_pages and (14 << 30) - locked_pages * mmap.PAGESIZE
    assert macos_memory.overcommit_limit_bytes(16 << 30, runner_pages * mmap.PAGESIZE) == expected


def test_runners_keep_their_models_resident_unless_wiring_is_off(monkeypatch):
    monkeypatch.delenv("EXO_NO_WIRED_MEMORY", raising=False)
    environment = macos_memory.build_residency_environment()
    assert environment["MLX_METAL_RESIDENCY_REFRESH_INTERVAL_MS"] == "1000"
    assert 90 * 86_400 < int(environment["GGML_METAL_RESIDENCY_KEEP_ALIVE_S"]) < 2**31 // 200
    monkeypatch.setenv("EXO_NO_WIRED_MEMORY", "1")
    assert macos_memory.build_residency_environment() == {"GGML_METAL_NO_RESIDENCY": "1"}


@pytest.mark.skipif(sys.platform != "darwin", reason="needs macOS")
def test_figures_match_the_system():
    output = subprocess.run(["/usr/sbin/sysctl", "-n", "iogpu.wired_limit_mb"], capture_output=True, check=False).stdout
    assert macos_memory.wired_limit_mb() == (int(output) if output else None)
    allocation = os.urandom(64 << 20)
    assert macos_memory.physical_footprint_bytes(os.getpid()) > len(allocation)
    assert 0 < macos_memory.available_bytes() < memory_bytes()[0] - len(allocation)
