"""What a llama.cpp program's `--version` says, and what follows from that."""

import re
from dataclasses import dataclass

OLDEST_BUILD = 12651
_OLDEST_MAJOR_VERSION = 1
"""That build's. It dates a program that reports no build number."""
_MIN_BUILD_NUMBER = 1000
"""The number counts a clone's commits, so a shallow clone reports a small one, and a source archive 0."""
_FIRST_BUILD_WITH_FRESH_SCRATCH_SIZES = 12971  # PR 33611
_FIRST_BUILD_WITH_EXPERT_CACHE_IN_GRAPH = 13435
_VERSION = re.compile(
    r"version: (?:(?P<major>\d{1,9})\.\S+ \(build )?(?P<number>\d{1,9})(?:, commit | \()(?P<commit>\w{1,7})", re.ASCII
)


@dataclass(frozen=True, slots=True)
class LlamaVersion:
    """A build's number and commit, if it reports them.

    A build without a number may be any supported one. So it counts as having the faults of all, and only the features
    of the oldest.
    """

    number: int | None = None
    commit: str | None = None
    is_too_old: bool = False

    @property
    def name(self) -> str:
        """The build's tag, else its commit or `UNKNOWN_BUILD`."""
        from exo_cli.engine.core.topology import UNKNOWN_BUILD  # A node starts its standby runner before pydantic.

        if self.number is not None:
            return f"b{self.number}"
        return self.commit or UNKNOWN_BUILD

    def is_at_least(self, build: int) -> bool:
        """Return whether the build is known to be `build` or a later one."""
        return (self.number or OLDEST_BUILD) >= build

    @property
    def caches_experts_in_graph(self) -> bool:
        """Whether it runs the expert cache inside the graph, with its prefill buffers doubling as cache."""
        return self.is_at_least(_FIRST_BUILD_WITH_EXPERT_CACHE_IN_GRAPH)

    @property
    def may_overrun_scratch(self) -> bool:
        """Whether it may reuse the scratch size of a remote GPU's attention for a longer context."""
        return not self.is_at_least(_FIRST_BUILD_WITH_FRESH_SCRATCH_SIZES)


def parse_version(version_text: str) -> LlamaVersion:
    """Parse the output of `--version`."""
    match = _VERSION.search(version_text)
    if match is None:
        return LlamaVersion()
    commit = None if match["commit"] == "unknown" else match["commit"]
    number = int(match["number"])
    if number >= _MIN_BUILD_NUMBER:
        return LlamaVersion(number, commit, is_too_old=number < OLDEST_BUILD)
    return LlamaVersion(None, commit, is_too_old=int(match["major"] or 0) < _OLDEST_MAJOR_VERSION)
