"""What goes over the pipes of a runner: orders to the child, reports from it. One JSON object a line.

Orders come on the child's standard input; end of file there means that the node is gone, and the child ends at once.
Reports leave on the child's original standard output, which the child moves away from fd 1 before anything can print.
"""

import json
from contextlib import suppress
from typing import Annotated, Literal

from pydantic import Field, TypeAdapter

from exo_cli.engine.core.chunks import Chosen, FinishReason, TextKind, Usage
from exo_cli.engine.core.ids import AnId
from exo_cli.engine.core.images import Image
from exo_cli.engine.core.limits import MAX_REQUEST_BYTES
from exo_cli.engine.core.runners import RunnerStatus, Value
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.tasks import GenerationParams
from exo_cli.engine.core.tools import ToolCall


class Assign(Value):
    """The first order: which shard this process is for. `model_path` is a folder, or a GGUF file, on this machine."""

    type: Literal["Assign"] = "Assign"
    instance: Instance
    runner_id: AnId
    threads: int = Field(ge=1)
    precision: Literal["auto", "stored", "float32"] = "auto"


class Connect(Value):
    """Join the group: `ring` has `host:port` of every rank in order."""

    type: Literal["Connect"] = "Connect"
    ring: tuple[str, ...]


class Load(Value):
    """Read the weights of the shard from `model_path`."""

    type: Literal["Load"] = "Load"
    model_path: str


class Warmup(Value):
    """Run the path of a request once."""

    type: Literal["Warmup"] = "Warmup"


class Generate(Value):
    """Work on a task. Rank 0 gets the params; the other ranks get None and follow rank 0 through the group."""

    type: Literal["Generate"] = "Generate"
    task_id: AnId
    params: GenerationParams | None = None


class Cancel(Value):
    """Stop a task within a step or a prefill chunk. Unknown ids are ignored."""

    type: Literal["Cancel"] = "Cancel"
    task_id: AnId


class Stop(Value):
    """End: free the model, report RunnerShutdown, exit 0."""

    type: Literal["Stop"] = "Stop"


Order = Annotated[Assign | Connect | Load | Warmup | Generate | Cancel | Stop, Field(discriminator="type")]


class StatusReport(Value):
    """The status of the runner, as the child sees it. A RunnerFailed is followed by exit."""

    type: Literal["StatusReport"] = "StatusReport"
    status: RunnerStatus


class StepText(Value):
    """What one task wrote in a step. Without a token a part of its prompt was read, or held-back text came free."""

    task_id: AnId
    text: str = ""
    tokens: int = 0
    kind: TextKind = "text"
    logprobs: tuple[Chosen, ...] = ()
    call: ToolCall | None = None


class StepImage(Value):
    """An image that one task produced in a step."""

    task_id: AnId
    image: Image


class Step(Value):
    """One frame carries a step of all tasks that were in it (rank 0 only); `texts` are in their order."""

    type: Literal["Step"] = "Step"
    texts: tuple[StepText, ...] = ()
    images: tuple[StepImage, ...] = ()


class Done(Value):
    """A task ended; exactly one for each Generate, whatever happened. A task that fails fails alone."""

    type: Literal["Done"] = "Done"
    task_id: AnId
    reason: FinishReason
    error: str | None = None
    code: str | None = None
    usage: Usage = Usage()
    seed: int | None = None
    digest: str | None = None
    stopped_by: str | None = None


class Memory(Value):
    """What is held: `resident_bytes` by the process, `model_bytes` of weights, `cache_bytes` of requests.

    Of `prompt_tokens` that all requests had, `cached_tokens` were known and not read again. `note` is on the weights.
    """

    type: Literal["Memory"] = "Memory"
    resident_bytes: int
    model_bytes: int = 0
    cache_bytes: int = 0
    prompt_tokens: int = 0
    cached_tokens: int = 0
    note: str | None = None


Report = Annotated[StatusReport | Step | Done | Memory, Field(discriminator="type")]

ORDERS: TypeAdapter[Order] = TypeAdapter(Order)
REPORTS: TypeAdapter[Report] = TypeAdapter(Report)
LIMIT_BYTES = 16 * 1024 * 1024
ORDER_LIMIT_BYTES = 4 * MAX_REQUEST_BYTES
"""A chat of many short turns is written nearly three times as long here as by the client, who may write 16 MiB."""


def encode(frame: Value) -> bytes:
    """One line, newline included."""
    return frame.model_dump_json().encode() + b"\n"


def encode_order(order: Order) -> bytes:
    """Encode an order, replacing a request that cannot be sent with one that the runner rejects as `bad_request`.

    The request cannot simply be dropped: the other ranks already count it, and rank 0 must tell them to skip it.
    """
    if not isinstance(order, Generate):
        return encode(order)
    with suppress(ValueError):
        if len(line := encode(order)) <= ORDER_LIMIT_BYTES:
            return line
    return json.dumps({"type": order.type, "task_id": order.task_id, "params": "unencodable"}).encode() + b"\n"
