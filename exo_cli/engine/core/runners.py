"""Runner statuses and their transition table.

A runner is the child process that holds one shard. Its supervisor reports each status with an `attempt`, the process
incarnation. Within an attempt, the status follows `TRANSITIONS`; reports may be coalesced, so any reachable status is
valid. `RunnerShutdown` removes the runner from the state.
"""

from enum import StrEnum
from typing import Annotated, Literal

from pydantic import Field

from exo_cli.engine.core.adoption import ServerStatus
from exo_cli.engine.core.devices import MAX_DEVICES, Bytes
from exo_cli.engine.core.failure_causes import Defect, FailureCause
from exo_cli.engine.core.fallbacks import Fallback, FallbackKind
from exo_cli.engine.core.lib.frozen import FrozenModel, SparseModel

OUTPUT_HEADING_PREFIX = "--- exo: "


class OutputSection(StrEnum):
    """The headings in a runner's log, which tell a bug report what it may include. They are stored: do not reword."""

    STARTUP = f"{OUTPUT_HEADING_PREFIX}before the first request ---"
    SERVING = f"{OUTPUT_HEADING_PREFIX}after the first request ---"
    EXIT = f"{OUTPUT_HEADING_PREFIX}exit ---"


class RunnerIdle(FrozenModel):
    """The process has started and has no model loaded. It listens for other ranks at `ring_endpoint` (`host:port`)."""

    type: Literal["RunnerIdle"] = "RunnerIdle"
    ring_endpoint: str | None = None


class RunnerConnecting(FrozenModel):
    """The runner is connecting to the other ranks."""

    type: Literal["RunnerConnecting"] = "RunnerConnecting"


class RunnerConnected(FrozenModel):
    """The runner has joined the process group of all ranks."""

    type: Literal["RunnerConnected"] = "RunnerConnected"


class RunnerLoading(FrozenModel):
    """The runner is loading weights. The layer counts refer to its shard."""

    type: Literal["RunnerLoading"] = "RunnerLoading"
    layers_loaded: int = 0
    total_layers: int = 0


class RunnerLoaded(FrozenModel):
    """All weights of the shard are in memory. `device_bytes` has the buffers that the engine reports on each GPU."""

    type: Literal["RunnerLoaded"] = "RunnerLoaded"
    device_bytes: tuple[Bytes, ...] = Field(default=(), max_length=MAX_DEVICES)


class RunnerWarmingUp(SparseModel):
    """The runner is executing a warmup request.

    Here and in a serving runner, `is_compiling` means that the work waits for GPU kernels to be compiled. It is absent
    before format 12.
    """

    type: Literal["RunnerWarmingUp"] = "RunnerWarmingUp"
    is_compiling: bool = False


class RunnerReady(SparseModel):
    """The runner is ready to serve requests. Runners with the same `cache_format`, a digest, can exchange prefixes."""

    type: Literal["RunnerReady"] = "RunnerReady"
    fallbacks: Annotated[tuple[Fallback, ...], Field(max_length=len(FallbackKind))] = ()
    server: ServerStatus | None = None
    cache_format: str = ""
    is_compiling: bool = False


class RunnerRunning(SparseModel):
    """The runner is serving at least one request. Reported after one second of activity.

    Other ranks than 0 log it only when they compile, so that a request's cost in the log does not grow with them.
    """

    type: Literal["RunnerRunning"] = "RunnerRunning"
    fallbacks: Annotated[tuple[Fallback, ...], Field(max_length=len(FallbackKind))] = ()
    server: ServerStatus | None = None
    cache_format: str = ""
    is_compiling: bool = False


class RunnerShuttingDown(FrozenModel):
    """The runner was told to shut down."""

    type: Literal["RunnerShuttingDown"] = "RunnerShuttingDown"


class RunnerShutdown(FrozenModel):
    """The process has exited and was reaped."""

    type: Literal["RunnerShutdown"] = "RunnerShutdown"


class RunnerFailed(FrozenModel):
    """The process died or reported a fatal error. `phase` is its status at the time.

    `is_network_error` marks a failed connection to another rank, and `is_permanent` an error that a retry would repeat.
    `path` is the file that `cause` is about. A runner reports what it knows, and its node adds the rest.
    """

    type: Literal["RunnerFailed"] = "RunnerFailed"
    error_message: str | None = None
    phase: str | None = None
    signal: int | None = None
    exit_code: int | None = None
    is_network_error: bool | None = None
    is_permanent: bool | None = None
    cause: FailureCause | None = None
    path: str | None = None
    defect: Defect | None = None


RunnerStatus = Annotated[
    RunnerIdle
    | RunnerConnecting
    | RunnerConnected
    | RunnerLoading
    | RunnerLoaded
    | RunnerWarmingUp
    | RunnerReady
    | RunnerRunning
    | RunnerShuttingDown
    | RunnerShutdown
    | RunnerFailed,
    Field(discriminator="type"),
]

_EXIT_STATUSES = ("RunnerShuttingDown", "RunnerShutdown", "RunnerFailed")

TRANSITIONS: dict[str, tuple[str, ...]] = {
    "RunnerIdle": ("RunnerConnecting", "RunnerLoading", *_EXIT_STATUSES),
    "RunnerConnecting": ("RunnerConnected", *_EXIT_STATUSES),
    "RunnerConnected": ("RunnerLoading", *_EXIT_STATUSES),
    "RunnerLoading": ("RunnerLoaded", *_EXIT_STATUSES),
    "RunnerLoaded": ("RunnerWarmingUp", *_EXIT_STATUSES),
    "RunnerWarmingUp": ("RunnerReady", *_EXIT_STATUSES),
    "RunnerReady": ("RunnerRunning", *_EXIT_STATUSES),
    "RunnerRunning": ("RunnerReady", *_EXIT_STATUSES),
    "RunnerShuttingDown": ("RunnerShutdown", "RunnerFailed"),
    "RunnerFailed": ("RunnerShuttingDown", "RunnerShutdown"),
    "RunnerShutdown": (),
}


def _transitive_closure() -> dict[str, frozenset[str]]:
    """Map each status to all statuses that one or more `TRANSITIONS` lead to."""
    closure: dict[str, frozenset[str]] = {}
    for start in TRANSITIONS:
        visited: set[str] = set()
        stack = [start]
        while stack:
            for successor in TRANSITIONS[stack.pop()]:
                if successor not in visited:
                    visited.add(successor)
                    stack.append(successor)
        closure[start] = frozenset(visited)
    return closure


REACHABLE = _transitive_closure()


def is_valid_transition(earlier: str, later: str) -> bool:
    """Return whether status `later` is reachable from `earlier` within one attempt, allowing skipped steps."""
    return later in REACHABLE[earlier] or (earlier == later and later in {"RunnerLoading", "RunnerWarmingUp"})


PRE_LOAD_STATUSES = frozenset({"RunnerIdle", "RunnerConnecting", "RunnerConnected"})
SERVING = frozenset({"RunnerReady", "RunnerRunning"})


def is_compiling(status: RunnerStatus | None) -> bool:
    """Return whether a status says that the runner is compiling GPU kernels."""
    return isinstance(status, RunnerWarmingUp | RunnerReady | RunnerRunning) and status.is_compiling


def get_fallbacks(status: RunnerStatus | None) -> tuple[Fallback, ...]:
    """Return the fallbacks that a status lists. A serving runner repeats its status when they change."""
    return status.fallbacks if isinstance(status, RunnerReady | RunnerRunning) else ()
