"""A node's host and GPUs, and the part of a shard that each GPU holds."""

import re
from typing import Annotated, Literal

from pydantic import Field

from exo_cli.engine.core.lib.frozen import FrozenModel, is_none

MAX_DEVICES = 32
CPU_ID = "cpu"
SYSTEM_BYTES = 3 << 30
"""The RAM that an operating system and its desktop are assumed to use with no application open."""
_USUAL_DRIVER_BYTES = 256 << 20
Backend = Literal["cuda", "rocm", "vulkan", "metal", "sycl", "other"]
DeviceId = Annotated[str, Field(pattern=r"^[A-Za-z0-9_.:-]{1,64}$")]
Bytes = Annotated[int, Field(ge=0, lt=1 << 60)]
Throughput = Annotated[int, Field(ge=1, lt=1 << 60)]
ComputeCapability = tuple[Annotated[int, Field(ge=0, lt=1000)], Annotated[int, Field(ge=0, lt=1000)]]
_BASIC_GPU_PATTERN = re.compile(
    r"\bU?HD Graphics|Xe Graphics|Iris|RAPHAEL|MENDOCINO|Core Processor|Radeon.* 610M", re.IGNORECASE
)
"""Intel's integrated GPUs before Arc, and the two compute units in a Ryzen desktop or budget chip."""


class Host(FrozenModel):
    """The machine that a node runs on. Nodes with the same `host_id` share its RAM and its devices.

    Attributes:
        free_bytes: The RAM that is available now. Unlike `NodeFacts.memory_available_bytes`, no GPU limit caps it.
        runner_bytes: The RAM that this node's runners would free on exit.
        boot_id: Changes when the machine reboots. `host_id` also changes with a new memory cgroup.
        overcommit_limit_bytes: The RAM that runners may take in all if macOS compresses or swaps other programs. Absent
            under memory pressure, on other systems, and before format 8.
    """

    host_id: str = Field(max_length=64)
    free_bytes: Bytes
    runner_bytes: Bytes = 0
    boot_id: Annotated[str, Field(max_length=64)] = ""
    overcommit_limit_bytes: Bytes = 0


class Device(FrozenModel):
    """A GPU. One that both engines can use is listed once.

    Attributes:
        device_id: What users and reservations call it. It is the same for every node on the host.
        name: The product name.
        memory_bytes: Its memory, or the most RAM that it may use.
        free_bytes: The part that no process uses. Where the driver cannot tell which process uses what, this is the
            last figure from a time when this node had no runner on the device.
        runner_bytes: The part that this node's runners use, if `free_bytes` excludes it.
        shares_ram: Whether its memory is the host's RAM, so that a reservation counts against both.
        max_memory_bytes: The limit that `--device` sets for all of this node's runners.
        runs_mlx: Whether this node's MLX runners compute on it. At most one device of a node does.
        llamacpp_name: Its name in the node's llama.cpp build, such as `CUDA0`. Null if that build cannot use it.
        compute_capability: That of an NVIDIA card, such as (8, 6). Absent before format 11.
        cuda_context_bytes: What CUDA's context takes of an NVIDIA card in each process. Absent before format 12.
    """

    device_id: DeviceId
    name: str = Field(max_length=128)
    backend: Backend
    memory_bytes: Bytes
    free_bytes: Bytes
    runner_bytes: Bytes = 0
    shares_ram: bool = False
    max_memory_bytes: Bytes | None = None
    runs_mlx: bool = False
    llamacpp_name: DeviceId | None = None
    compute_capability: ComputeCapability | None = Field(default=None, exclude_if=is_none)
    cuda_context_bytes: Bytes | None = Field(default=None, exclude_if=is_none)

    @property
    def driver_bytes(self) -> int:
        """What the driver takes of a card for each process that uses it, before any buffer or kernel is loaded."""
        if self.shares_ram:
            return 0
        return self.cuda_context_bytes or _USUAL_DRIVER_BYTES

    @property
    def is_integrated(self) -> bool:
        """Whether it shares the RAM and may be slower than the CPU, as those of Apple and NVIDIA never are."""
        return self.shares_ram and self.backend not in {"metal", "cuda"}

    @property
    def is_basic(self) -> bool:
        """Whether it is an integrated GPU of a family that is usually slower than the CPU."""
        return self.is_integrated and _BASIC_GPU_PATTERN.search(self.name) is not None

    @property
    def is_idle(self) -> bool:
        """Whether neither installed engine can use it."""
        return not self.runs_mlx and self.llamacpp_name is None


class DeviceSpeed(FrozenModel):
    """How fast llama.cpp ran a dense model on a GPU, or on `CPU_ID`, without the fixed costs of a step."""

    device_id: DeviceId
    bytes_per_second: Throughput
    prefill_weights_per_second: Throughput


class DeviceReservation(FrozenModel):
    """The part of a shard's memory that is on one GPU.

    With llama.cpp, the GPUs hold the model's last layers, in the order of their reservations, and the CPU holds the
    first. The output head counts as one more layer, after all others.
    """

    device_id: DeviceId
    memory_bytes: Bytes
    n_layers: int = Field(ge=0, le=10_001)
    llamacpp_name: DeviceId | None = None


class OffloadPlan(FrozenModel):
    """How llama.cpp must be configured to stay within a shard's reservations.

    Attributes:
        cache_tokens: The size of the KV cache that all slots share: one context or two.
        n_slots: The most requests that run at once. Sliding-window and recurrent layers keep a state for each.
        batch_tokens: The prefill batch size, which determines the compute buffers.
        prompt_cache_bytes: The RAM that is reserved for the caches of idle conversations, which may borrow more.
        n_checkpoints: How many copies of its sliding-window and recurrent state each slot keeps in RAM.
        cpu_expert_layers: The layers on a GPU whose experts are in RAM instead.
        expert_cache_bytes: The part of the GPU's reservation that caches those experts.
        lent_cache_bytes: What its compute buffer adds to that cache between prefills. Absent before format 11.
        mapped_bytes: The experts for which no RAM is reserved. They are paged in from the file.
        has_gpu_head: Whether the shard's last GPU, if any, holds the output head. In a split, only rank 0 has one.
        defaults_to_lookup: Whether prompt lookup is on without `--draft`. Absent before format 6.
        defaults_to_mtp: Whether the file's own MTP head drafts without `--draft`. Absent before format 8.
    """

    cache_tokens: int = Field(ge=1)
    n_slots: int = Field(ge=1, le=256)
    batch_tokens: int = Field(ge=1)
    prompt_cache_bytes: Bytes = 0
    n_checkpoints: int = Field(default=0, ge=0, le=256)
    cpu_expert_layers: tuple[int, ...] = Field(default=(), max_length=10_000)
    expert_cache_bytes: Bytes = 0
    lent_cache_bytes: Bytes = 0
    mapped_bytes: Bytes = 0
    has_gpu_head: bool = True
    defaults_to_lookup: bool = False
    defaults_to_mtp: bool = False

    @property
    def default_draft(self) -> Literal["mtp", "lookup", "none"]:
        """What drafts without `--draft`."""
        if self.defaults_to_mtp:
            return "mtp"
        return "lookup" if self.defaults_to_lookup else "none"
