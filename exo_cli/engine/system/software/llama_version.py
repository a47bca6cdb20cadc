"""Which build of llama.cpp a program is, and what follows from that."""

import re
import sys
from functools import lru_cache
from pathlib import Path

from exo_cli.engine.core.topology import UNKNOWN_BUILD
from exo_cli.engine.system.software.llama_server import (
    LlamaBuild,
    build_command,
    file_stamp,
    read_help_words,
    run_listing,
)

_FIRST_BUILD_BY_OPTION = {
    "--moe-cache-fit": 13435,
    "--service-sock": 13177,
    "--moe-cache-mib": 11480,
    "--mmproj-device": 10541,
}
"""Options that date a build, the newest first."""
_WHEEL_BUILD = 11549
_FIRST_BUILD_WITH_LIMITED_LOGITS = _WHEEL_BUILD
"""The oldest that was checked: the wheel's."""
_BUILDS_WITH_UNCHECKED_KV_ROWS = range(12059, 12931)
"""From llama.cpp's PR 29510 to its PR 32532."""
_BUILDS_WITH_STALE_SCRATCH_SIZES = range(10637, 12971)
"""From llama.cpp's PR 18626 to its PR 33611."""
_BUILDS_WITH_SHARED_PROMPTS = range(13445, sys.maxsize)
"""From llama.cpp's PR 32358."""
_VERSION = re.compile(r"version: (?:\S+ \(build )?(?P<number>\d{1,9})(?:, commit | \()(?P<commit>\w{1,7})", re.ASCII)


def limits_logits(build: LlamaBuild | None) -> bool:
    """Return whether a build is known to allocate logits only for the positions that it samples."""
    if build is None or build.program is None:
        return build is not None  # The wheel does.
    return bound_build_number(build.program).start >= _FIRST_BUILD_WITH_LIMITED_LOGITS


def caches_experts_in_graph(build: LlamaBuild | None) -> bool:
    """Return whether a build runs the expert cache inside the graph, with its prefill buffers doubling as cache."""
    if build is None or build.program is None:
        return False
    return bound_build_number(build.program).start >= _FIRST_BUILD_BY_OPTION["--moe-cache-fit"]


def find_max_build(program: Path | None) -> int | None:
    """Return the highest build number that a program, or with None the wheel, may have. None means any."""
    if program is None:
        return _WHEEL_BUILD
    stop = bound_build_number(program).stop
    return None if stop == sys.maxsize else stop - 1


def may_send_unsupported_kv_rows(program: Path) -> bool:
    """Return whether a build may have a remote GPU attend over lists of cache rows, without asking whether it can.

    Vulkan then ignores the lists and reads the cells of other conversations. CUDA before Turing aborts.
    """
    return _overlap(bound_build_number(program), _BUILDS_WITH_UNCHECKED_KV_ROWS)


def may_overrun_scratch(program: Path) -> bool:
    """Return whether a build may reuse the scratch size of a remote GPU's attention for a longer context."""
    return _overlap(bound_build_number(program), _BUILDS_WITH_STALE_SCRATCH_SIZES)


def may_share_prompts(options: frozenset[str]) -> bool:
    """Return whether a build with these options may let a request reuse the prompt of another that is running."""
    return _overlap(_date_by_options(options), _BUILDS_WITH_SHARED_PROMPTS)


def _overlap(first: range, second: range) -> bool:
    return first.start < second.stop and second.start < first.stop


def bound_build_number(program: Path) -> range:
    """Return the build numbers that a program may have: the one that it reports, or else all that its help allows.

    The number counts a clone's commits. So a shallow clone or a fork may report one that its options contradict.
    """
    stamp = file_stamp(program)
    possible = _date_by_options(read_help_words(program, stamp))
    name, _commit = read_build(program, stamp)
    reported = re.fullmatch(r"b(\d{1,5})", name)  # A commit has more characters.
    if reported and (number := int(reported[1])) in possible:
        return range(number, number + 1)
    return possible


def _date_by_options(options: frozenset[str]) -> range:
    """Return the build numbers that agree with the options in a help text. Without a help text, any does."""
    stop = sys.maxsize
    if not options:
        return range(stop)
    for option, first_build in _FIRST_BUILD_BY_OPTION.items():
        if option in options:
            return range(first_build, stop)
        stop = first_build
    return range(stop)


@lru_cache(maxsize=2)
def read_build(llama_server: Path, _stamp: tuple[int, ...]) -> tuple[str, str | None]:
    """Run `--version` and return the build's name and, if that adds anything, its commit. `_stamp` keys the cache."""
    try:
        version_text = run_listing(build_command(llama_server, "--version"), with_stderr=True)
    except OSError:
        return UNKNOWN_BUILD, None
    build = parse_build(version_text)
    match = _VERSION.search(version_text)
    if match is None or match["commit"] == UNKNOWN_BUILD:
        return build, None
    if match["commit"] == build:  # A build without a number is already named after its commit.
        return build, None
    return build, match["commit"]


def parse_build(version_text: str) -> str:
    """Return the build's name in `--version` output: its number, as in `b9222`, else its commit or `UNKNOWN_BUILD`."""
    if (match := _VERSION.search(version_text)) is None:
        return UNKNOWN_BUILD
    has_build_number = int(match["number"]) > 1  # A build from an archive or a shallow clone reports 0 or 1.
    return f"b{match['number']}" if has_build_number else match["commit"]
