"""The JSON lines protocol between a node and its runner processes.

Commands arrive on the runner's stdin; EOF means that the node died, and the runner exits immediately. Reports use the
original stdout, which the runner moves off fd 1 before any library can print.
"""

import json
from contextlib import suppress
from typing import Annotated, Literal

from pydantic import Field, TypeAdapter

from exo_cli.engine.core.chunks import (
    Embeddings,
    FinishReason,
    GeneratedToken,
    PrefillProgress,
    SampledTokenLogprob,
    TextKind,
    Usage,
)
from exo_cli.engine.core.ids import Identifier
from exo_cli.engine.core.images import Image, ImageProgress
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import FrozenModel, is_none
from exo_cli.engine.core.limits import MAX_REQUEST_BYTES
from exo_cli.engine.core.prompt_checksums import PromptChecksums
from exo_cli.engine.core.rdma import DeviceMatrix
from exo_cli.engine.core.runners import RunnerStatus
from exo_cli.engine.core.tasks import ChatParams, GenerationParams, TransferResult
from exo_cli.engine.core.tools import ToolCall


class Assign(FrozenModel):
    """Assign a shard to the runner. Always the first command."""

    type: Literal["Assign"] = "Assign"
    instance: Instance
    runner_id: Identifier
    threads: int = Field(ge=1)
    precision: Literal["auto", "stored", "float32"] = "auto"
    has_reserved_gpu: bool = False
    n_gpu_timeouts: int = 0


class Connect(FrozenModel):
    """Connect to the other ranks. `ring` lists every rank's `host:port` in rank order. All ranks prove `key`.

    `rdma_devices` enables RDMA, for which the address of rank 0 is the coordinator.
    """

    type: Literal["Connect"] = "Connect"
    ring: tuple[str, ...]
    rdma_devices: DeviceMatrix | None = Field(default=None, exclude_if=is_none)
    key: str | None = Field(default=None, repr=False, exclude_if=is_none)


class Load(FrozenModel):
    """Load the shard's weights from `model_path`, a local directory or GGUF file, and any files that go with them."""

    type: Literal["Load"] = "Load"
    model_path: str
    draft_path: str | None = Field(default=None, exclude_if=is_none)
    adapter_path: str | None = Field(default=None, exclude_if=is_none)
    projector_path: str | None = Field(default=None, exclude_if=is_none)


class Warmup(FrozenModel):
    """Warm up the engine by running the request path once."""

    type: Literal["Warmup"] = "Warmup"


class Generate(FrozenModel):
    """Start a task. Only rank 0 receives `params`; the other ranks follow it over the ring."""

    type: Literal["Generate"] = "Generate"
    task_id: Identifier
    params: GenerationParams | None = None


class Cancel(FrozenModel):
    """Stop a task within a step or a prefill chunk. Unknown ids are ignored."""

    type: Literal["Cancel"] = "Cancel"
    task_id: Identifier


class LimitCache(FrozenModel):
    """Set how much memory the prefix cache of each rank may use beyond its reservation. It starts with none."""

    type: Literal["LimitCache"] = "LimitCache"
    spare_bytes: tuple[int, ...]


class LimitThreads(FrozenModel):
    """Use at most this many of the assigned threads, because other runners are busy. None lifts the limit."""

    type: Literal["LimitThreads"] = "LimitThreads"
    threads: int | None = Field(ge=1)


class PauseIdlePrefill(FrozenModel):
    """Pause idle prefill because another instance is busy on the same nodes, or let it continue."""

    type: Literal["PauseIdlePrefill"] = "PauseIdlePrefill"
    is_paused: bool


class Transfer(FrozenModel):
    """Send prefixes to another runner or receive them, if both have the same `weights`. See `TransferRequest`."""

    type: Literal["Transfer"] = "Transfer"
    transfer_id: Identifier
    is_sender: bool
    address: tuple[str, int]
    key: str = Field(repr=False)
    weights: str
    timeout_seconds: float
    params: ChatParams | None = None


class Disconnect(FrozenModel):
    """Cancel all earlier commands, leave the group and report RunnerIdle. The next Load reuses the weights."""

    type: Literal["Disconnect"] = "Disconnect"


class Ping(FrozenModel):
    """Report a Pong at once, whatever the engine is doing."""

    type: Literal["Ping"] = "Ping"


class Stop(FrozenModel):
    """Free the model, report RunnerShutdown and exit with code 0."""

    type: Literal["Stop"] = "Stop"


RunnerCommand = Annotated[
    Assign
    | Connect
    | Load
    | Warmup
    | Generate
    | Cancel
    | LimitCache
    | LimitThreads
    | PauseIdlePrefill
    | Transfer
    | Disconnect
    | Ping
    | Stop,
    Field(discriminator="type"),
]


class StatusReport(FrozenModel):
    """A runner status change.

    The process exits after reporting RunnerFailed, whose `signal` is the one that killed the engine's server, if any.
    """

    type: Literal["StatusReport"] = "StatusReport"
    status: RunnerStatus


class StepText(FrozenModel):
    """One task's text output in a step. `tokens` is 0 for prefill progress or a flush of buffered text."""

    task_id: Identifier
    text: str = ""
    tokens: int = 0
    kind: TextKind = "text"
    logprobs: tuple[SampledTokenLogprob, ...] = ()
    call: ToolCall | None = None
    progress: ImageProgress | PrefillProgress | None = Field(default=None, exclude_if=is_none)
    prompt_usage: Usage | None = Field(default=None, exclude_if=is_none)
    generated: tuple[GeneratedToken, ...] = Field(default=(), exclude_if=lambda value: not value)


class StepImage(FrozenModel):
    """An image that one task produced in a step."""

    task_id: Identifier
    image: Image


class Step(FrozenModel):
    """The ordered outputs of all tasks in one or more engine steps. Only rank 0 sends it."""

    type: Literal["Step"] = "Step"
    texts: tuple[StepText, ...] = ()
    images: tuple[StepImage, ...] = ()


class Done(FrozenModel):
    """The final result of a task. Every Generate gets exactly one, even on failure."""

    type: Literal["Done"] = "Done"
    task_id: Identifier
    reason: FinishReason
    error: str | None = None
    code: str | None = None
    usage: Usage = Usage()
    seed: int | None = None
    digest: str | None = None
    stopped_by: str | None = None
    queue_seconds: float = Field(default=0.0, exclude_if=lambda value: not value)
    embeddings: Embeddings | None = Field(default=None, exclude_if=is_none)
    prompt_checksums: PromptChecksums | None = Field(default=None, exclude_if=is_none)
    generated_text: str = Field(default="", exclude_if=lambda value: not value)


class Transferred(FrozenModel):
    """The end of a Transfer. Only the sender counts what was copied."""

    type: Literal["Transferred"] = "Transferred"
    transfer_id: Identifier
    result: TransferResult


class Memory(FrozenModel):
    """Memory usage of the process, its weights and its KV caches, with prefix cache counters.

    `cached_tokens` counts the cache hits among all `prompt_tokens` so far. `note` describes how the weights are held.
    `idle_prefills` counts the answers that await idle prefill, which has prefilled `idle_prefilled_tokens` so far.
    """

    type: Literal["Memory"] = "Memory"
    resident_bytes: int
    model_bytes: int = 0
    cache_bytes: int = 0
    prompt_tokens: int = 0
    cached_tokens: int = 0
    note: str | None = None
    idle_prefills: int = 0
    idle_prefilled_tokens: int = 0


class Pong(FrozenModel):
    """The answer to a Ping. It shows that the process is alive, not that it makes progress.

    Attributes:
        awaits_ring: Whether the engine may be waiting for another rank, or None if it does not tell.
        unreachable_rank: A neighbor that has acknowledged none of this rank's data since the last Ping.
        redials: Whether the engine replaces a dead ring connection by itself.
        is_server_silent: Whether the engine's server has not answered since the last Ping, although it has work.
        is_compiling: Whether the process has compiled GPU kernels since the last Ping.
    """

    type: Literal["Pong"] = "Pong"
    awaits_ring: bool | None = None
    unreachable_rank: int | None = None
    redials: bool = False
    is_server_silent: bool = Field(default=False, exclude_if=lambda value: not value)
    is_compiling: bool = Field(default=False, exclude_if=lambda value: not value)


Report = Annotated[StatusReport | Step | Done | Transferred | Memory | Pong, Field(discriminator="type")]

COMMAND_ADAPTER: TypeAdapter[RunnerCommand] = TypeAdapter(RunnerCommand)
REPORT_ADAPTER: TypeAdapter[Report] = TypeAdapter(Report)
MAX_REPORT_BYTES = 16 * 1024 * 1024
MAX_COMMAND_BYTES = 4 * MAX_REQUEST_BYTES
"""A conversation of many short turns can nearly triple in size when the client's request is re-encoded."""


def encode(frame: FrozenModel) -> bytes:
    """Encode a frame as one newline-terminated JSON line."""
    return frame.model_dump_json().encode() + b"\n"


def encode_command(command: RunnerCommand) -> bytes:
    """Encode a command, replacing a request that cannot be sent with one that the runner rejects as `bad_request`.

    The request cannot simply be dropped: the other ranks already count it, and rank 0 must tell them to skip it.
    """
    if not isinstance(command, Generate):
        return encode(command)
    with suppress(ValueError):
        line = encode(command)
        if len(line) <= MAX_COMMAND_BYTES:
            return line
    return json.dumps({"type": command.type, "task_id": command.task_id, "params": "unencodable"}).encode() + b"\n"
