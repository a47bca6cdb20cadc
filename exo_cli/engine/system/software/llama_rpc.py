"""Read the version of a node's llama.cpp build, and detect whether it can serve a part of a split over RPC."""

import re
from functools import lru_cache
from pathlib import Path

from exo_cli.engine.core.topology import UNKNOWN_BUILD, LlamaRpcFacts
from exo_cli.engine.system.private_ports import has_private_ports
from exo_cli.engine.system.software.llama_server import (
    LlamaBuild,
    build_command,
    file_stamp,
    find_rpc_server,
    run_listing,
)

_FIRST_BUILD_WITH_LIMITED_LOGITS = 11549
"""The oldest that was checked: the wheel's."""
_VERSION = re.compile(r"version: (?:\S+ \(build )?(?P<number>\d{1,9})(?:, commit | \()(?P<commit>\w{1,7})", re.ASCII)


def probe_rpc(llama_server: Path | None, *, trusts_local_users: bool) -> LlamaRpcFacts | None:
    """Return the version and exposure of the RPC server beside `llama_server`, or None if there is no such server.

    It is exposed if other local users could reach its port: this system cannot hide it, and they are not trusted.
    """
    if llama_server is None or find_rpc_server(llama_server) is None:
        return None
    build, commit = read_build(llama_server, file_stamp(llama_server))
    return LlamaRpcFacts(
        build=build,
        commit=commit,
        is_exposed=not (trusts_local_users or has_private_ports()),
    )


def limits_logits(build: LlamaBuild | None) -> bool:
    """Return whether a build is known to allocate logits only for the positions that it samples."""
    if build is None or build.program is None:
        return build is not None  # The wheel does.
    name, _commit = read_build(build.program, file_stamp(build.program))
    number = re.fullmatch(r"b(\d{1,5})", name)  # A commit has more characters.
    return number is not None and int(number[1]) >= _FIRST_BUILD_WITH_LIMITED_LOGITS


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
