"""Move loaded weights into transparent huge pages. Streaming them through 4 KiB pages is up to a third slower."""

import ctypes
import threading
from collections.abc import Iterable
from pathlib import Path

from exo_cli.engine.system.machine.numa import spread_pages

_SETTINGS = Path("/sys/kernel/mm/transparent_hugepage")
_MADV_HUGEPAGE, _MADV_COLLAPSE = 14, 25
_MAX_GAP_BYTES = 64 << 10
"""Allocations this close together are separated by the allocator's headers and padding."""
_background_moves: list[threading.Thread] = []


def use_huge_pages_in_background(extents: Iterable[range]) -> None:
    """Run `use_huge_pages` in a thread. It copies every page, during which the memory stays usable."""
    thread = threading.Thread(target=use_huge_pages, args=[list(extents)], daemon=True)
    thread.start()
    _background_moves.append(thread)


def wait_for_huge_pages() -> None:
    """Wait for `use_huge_pages_in_background`, which would take a core from the first requests."""
    while _background_moves:
        _background_moves.pop().join()


def use_huge_pages(extents: Iterable[range]) -> None:
    """Ask Linux to back these address ranges with huge pages. It may refuse, which only costs speed."""
    try:
        if "[never]" in (_SETTINGS / "enabled").read_text():
            return
        page_bytes = int((_SETTINGS / "hpage_pmd_size").read_text())
    except OSError:
        return
    madvise = ctypes.CDLL(None).madvise
    for pages in find_whole_pages(extents, page_bytes):
        # Linux 6.1 collapses the pages at once. Earlier versions do so in the background.
        for advice in (_MADV_HUGEPAGE, _MADV_COLLAPSE):
            madvise(ctypes.c_void_p(pages.start), ctypes.c_size_t(len(pages)), advice)
        spread_pages(pages[::page_bytes])  # Collapsing prefers one NUMA node.


def find_whole_pages(extents: Iterable[range], page_bytes: int) -> list[range]:
    """Merge nearby address ranges, and shrink each to whole pages. A partly used page would waste memory."""
    merged: list[range] = []
    for extent in sorted(extents, key=lambda extent: extent.start):
        if merged and extent.start <= merged[-1].stop + _MAX_GAP_BYTES:
            merged[-1] = range(merged[-1].start, max(merged[-1].stop, extent.stop))
        else:
            merged.append(extent)
    aligned = (_shrink_to_pages(extent, page_bytes) for extent in merged)
    return [pages for pages in aligned if pages]


def _shrink_to_pages(extent: range, page_bytes: int) -> range:
    first_page = (extent.start + page_bytes - 1) // page_bytes  # Round up.
    end_page = extent.stop // page_bytes
    return range(first_page * page_bytes, end_page * page_bytes)
