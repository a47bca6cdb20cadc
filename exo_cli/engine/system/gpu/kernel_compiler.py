"""Tells whether this process is compiling CUDA kernels, which can take a minute each.

MLX calls NVRTC in the middle of an evaluation, and gives no sign of it. CPU time is no sign either, because waiting
for a hung card spins too. So this drops NVRTC's code from the page tables, and later sees whether any of it is back.
The code stays in the page cache, and costs the compiler only minor faults.
"""

import ctypes
import mmap
import os
from pathlib import Path

MAX_COMPILE_SECONDS = 1800.0
"""How long one piece of work may compile kernels, in addition to its usual timeout."""
COMPILING_LINE, COMPILE_REPORT_SECONDS = b"compiling\n", 1.0
"""What a one-shot job prints while it compiles, and how often."""
_LIBRARY_PREFIX = "libnvrtc.so"
_ENTRY_BYTES = 8
# The flags in the last byte of an entry of /proc/PID/pagemap; see proc_pid_pagemap(5).
_PRESENT, _SWAPPED, _FILE_BACKED = 0x80, 0x40, 0x20


class CompilerMonitor:
    """Watches the NVRTC that is loaded when it is created. It sees nothing if there is none, or without Linux."""

    def __init__(self) -> None:
        self._segments = _find_code_segments()
        self.poll()

    def poll(self) -> bool:
        """Return whether the compiler has run since the last call."""
        has_run = False
        for segment in self._segments:
            flags = _read_page_flags(segment)
            is_modified = any(each & (_PRESENT | _SWAPPED) and not each & _FILE_BACKED for each in flags)
            if is_modified:  # Dropping such a page would lose its changes, such as a debugger's breakpoint.
                continue
            if any(each & _PRESENT for each in flags):
                has_run = _drop_pages(segment) or has_run
        return has_run


def _find_code_segments() -> list[range]:
    """Return the address ranges of NVRTC's code."""
    try:
        lines = Path("/proc/self/maps").read_text(errors="replace").splitlines()
    except OSError:
        return []
    segments = []
    for line in lines:
        addresses, permissions, rest = line.split(maxsplit=2)
        if permissions == "r-xp" and rest.rpartition("/")[2].startswith(_LIBRARY_PREFIX):
            start, end = addresses.split("-")
            segments.append(range(int(start, 16), int(end, 16)))
    return segments


def _read_page_flags(segment: range) -> set[int]:
    """Return the distinct flag bytes of a segment's pages, or none if the system does not tell."""
    first_page, n_pages = segment.start // mmap.PAGESIZE, len(segment) // mmap.PAGESIZE
    try:
        with Path("/proc/self/pagemap").open("rb", buffering=0) as file:
            entries = os.pread(file.fileno(), n_pages * _ENTRY_BYTES, first_page * _ENTRY_BYTES)
    except OSError:
        return set()
    return set(entries[_ENTRY_BYTES - 1 :: _ENTRY_BYTES])


def _drop_pages(segment: range) -> bool:
    """Unmap a segment's pages until their next use. Return False if they stay, as locked pages do."""
    madvise = ctypes.CDLL(None).madvise
    return bool(madvise(ctypes.c_void_p(segment.start), ctypes.c_size_t(len(segment)), mmap.MADV_DONTNEED) == 0)
