"""macOS memory figures, against the SDK's structure layout and, on a Mac, the system itself."""

import os
import struct
import subprocess
import sys
from types import SimpleNamespace

import pytest

from exo_cli.engine.system import macos_memory


def test_footprint_is_the_eighth_counter_of_rusage_info(monkeypatch):
    def proc_pid_rusage(pid, flavor, buffer):
        buffer.raw = struct.pack("=16s10Q", b"u" * 16, *range(1, 11))
        return 0 if (pid, flavor) == (42, 0) else -1

    monkeypatch.setattr(macos_memory, "_libsystem", lambda: SimpleNamespace(proc_pid_rusage=proc_pid_rusage))
    assert macos_memory.physical_footprint_bytes(42) == 8
    assert macos_memory.physical_footprint_bytes(43) is None


@pytest.mark.skipif(sys.platform != "darwin", reason="needs macOS")
def test_figures_match_the_system():
    output = subprocess.run(["/usr/sbin/sysctl", "-n", "iogpu.wired_limit_mb"], capture_output=True, check=False).stdout
    assert macos_memory.wired_limit_mb() == (int(output) if output else None)
    allocation = os.urandom(64 << 20)
    assert macos_memory.physical_footprint_bytes(os.getpid()) > len(allocation)
