"""macOS memory and CPU figures that psutil does not provide, which are None on other systems, and what exo wires."""

import ctypes
import mmap
import os
import platform
import struct
import sys
from functools import cache
from typing import NamedTuple

NO_WIRING_ENV = "EXO_NO_WIRED_MEMORY"
_RUSAGE_INFO_V0 = 0
# struct rusage_info_v0 in <sys/resource.h>: a UUID and ten counters, of which ri_phys_footprint is the eighth.
_RUSAGE_FOOTPRINT = struct.Struct("=16x56xQ16x")
_HOST_VM_INFO64 = 4
# Revision 1 of struct vm_statistics64 in <mach/vm_statistics.h>: the fields of `_PageCounts`.
_VM_PAGE_COUNTS = struct.Struct("=I8xI72xII40xI12x")
_PRESSURE_LEVELS = {1: "normal", 2: "warning", 4: "critical"}
_MIN_PAGEABLE_BYTES = 2 << 30
"""What an overcommitted Mac keeps for the programs in use and the compressor. A judgement, not a measurement."""


class _PageCounts(NamedTuple):
    free: int
    wired: int
    purgeable: int
    speculative: int
    file_backed: int


@cache
def _libsystem() -> ctypes.CDLL | None:
    return ctypes.CDLL("/usr/lib/libSystem.B.dylib") if sys.platform == "darwin" else None


@cache
def _host_port(library: ctypes.CDLL) -> int:
    """Return the host's Mach port. Each call of mach_host_self would add a reference to it."""
    return int(library.mach_host_self())


def _allows_wiring() -> bool:
    return os.environ.get(NO_WIRING_ENV, "0") in ("", "0")


def keeps_weights_wired() -> bool:
    """Return whether the weights on Metal stay wired while idle. Both engines need the residency sets of macOS 15."""
    macos_major = int(platform.mac_ver()[0].partition(".")[0] or 0)
    return macos_major >= 15 and _allows_wiring()


def build_residency_environment() -> dict[str, str]:
    """Return a runner's default variables for Metal. macOS 26 unwires an idle model unless its engine keeps asking."""
    if not _allows_wiring():
        return {"GGML_METAL_NO_RESIDENCY": "1"}
    return {
        "MLX_METAL_RESIDENCY_REFRESH_INTERVAL_MS": "1000",
        "GGML_METAL_RESIDENCY_KEEP_ALIVE_S": "10000000",  # 115 days. llama.cpp multiplies it by 200 in a 32-bit int.
    }


def available_bytes() -> int | None:
    """Return free memory plus what Activity Monitor calls cached files.

    psutil omits the active part of the file cache, which a download or a checksum fills, and includes the inactive
    pages of programs, which can only be compressed or swapped.
    """
    if (pages := _read_page_counts()) is None:
        return None
    # Speculative pages are counted both as free and as file-backed.
    return (pages.free + pages.file_backed - pages.speculative + pages.purgeable) * mmap.PAGESIZE


def overcommit_limit_bytes(total_bytes: int, runner_wired_bytes: int) -> int | None:
    """Return the RAM that runners could have if macOS compressed or swapped other programs, or None under pressure.

    Wired memory, such as another server's model, cannot be moved.
    """
    pages = _read_page_counts()
    if pages is None or pressure_level() != "normal":
        return None
    other_wired_bytes = max(0, pages.wired * mmap.PAGESIZE - runner_wired_bytes)
    return max(0, total_bytes - other_wired_bytes - _MIN_PAGEABLE_BYTES)


def _read_page_counts() -> _PageCounts | None:
    statistics = ctypes.create_string_buffer(_VM_PAGE_COUNTS.size)
    n_words = ctypes.pointer(ctypes.c_uint32(_VM_PAGE_COUNTS.size // 4))
    library = _libsystem()
    if library is None:
        return None
    error_code = library.host_statistics64(_host_port(library), _HOST_VM_INFO64, statistics, n_words)
    return None if error_code else _PageCounts(*_VM_PAGE_COUNTS.unpack(statistics.raw))


def wired_limit_mb() -> int | None:
    """Return the `iogpu.wired_limit_mb` sysctl, the user's GPU memory limit. 0 selects the system default."""
    return _read_integer_sysctl(b"iogpu.wired_limit_mb")


def pressure_level() -> str | None:
    """Return the memory pressure that Activity Monitor shows: normal, warning or critical."""
    return _PRESSURE_LEVELS.get(_read_integer_sysctl(b"kern.memorystatus_vm_pressure_level") or 0)


def count_cores() -> tuple[int, int] | None:
    """Return the number of physical cores, and of those in the fastest class."""
    if not (n_cores := _read_integer_sysctl(b"hw.physicalcpu")):
        return None
    return n_cores, _read_integer_sysctl(b"hw.perflevel0.physicalcpu") or n_cores


def _read_integer_sysctl(name: bytes) -> int | None:
    value = ctypes.c_uint64()  # Little-endian, so a 32-bit sysctl also reads correctly.
    return value.value if _read_sysctl(name, value) else None


def _read_sysctl(name: bytes, buffer: ctypes.c_uint64 | ctypes.Array[ctypes.c_char]) -> bool:
    library = _libsystem()
    if library is None:
        return False
    size = ctypes.c_size_t(ctypes.sizeof(buffer))
    error_code = library.sysctlbyname(name, ctypes.pointer(buffer), ctypes.pointer(size), None, ctypes.c_size_t(0))
    return not error_code


def boot_session_id() -> str | None:
    """Return the UUID that the kernel drew when it booted."""
    value = ctypes.create_string_buffer(64)
    return value.value.decode() if _read_sysctl(b"kern.bootsessionuuid", value) else None


def physical_footprint_bytes(pid: int) -> int | None:
    """Return the memory charged to a process. Unlike RSS, it includes Metal buffers."""
    usage = ctypes.create_string_buffer(_RUSAGE_FOOTPRINT.size)
    library = _libsystem()
    if library is None:
        return None
    error_code = library.proc_pid_rusage(pid, _RUSAGE_INFO_V0, usage)
    return None if error_code else int(_RUSAGE_FOOTPRINT.unpack(usage.raw)[0])
