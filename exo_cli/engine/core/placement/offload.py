"""Fit a GGUF model to one machine: which of its layers and experts go on each GPU, and which stay in RAM.

Every token reads all dense weights and the KV cache, but only a few experts. So the GPUs first get the dense weights
and caches of as many layers as fit, and then the experts of as many. llama.cpp requires the GPUs to hold the last
layers, in consecutive ranges, and the last GPU to hold the output head. In a split, the same goes for each `Stage`.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import NamedTuple

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.devices import Device, DeviceReservation, OffloadPlan
from exo_cli.engine.core.models.families import find_family
from exo_cli.engine.core.models.layout import GgufLayout
from exo_cli.engine.core.placement.engines import engine_profile
from exo_cli.engine.core.placement.gguf_drafts import (
    count_draft_tokens,
    count_head_bytes,
    count_verification_bytes,
    find_draft_head,
    is_lookup_cheap,
)
from exo_cli.engine.core.placement.gguf_memory import GgufMemory, count_rpc_graph_bytes
from exo_cli.engine.core.protocol.commands import PlaceInstance

DEVICE_MARGIN_BYTES = 384 << 20
"""What a process takes on a card besides its buffers: the driver's context, the kernels and their scratch space."""
HOST_MARGIN_BYTES, GPU_LIBRARY_BYTES = 64 << 20, 512 << 20
"""RAM besides the buffers and the runner: the server's graphs, and a GPU's driver, libraries and shader compiler."""
TUNNEL_BYTES = 48 << 20
"""RAM of each rank of a split for its cipher, the blocks in transit and the helper of its private network."""
PROJECTOR_WORKSPACE_BYTES = 512 << 20
CPU_BATCH_TOKENS, FULL_CPU_BATCH_TOKENS = 96, 512
"""The batch on a CPU while memory is short or another client waits, and otherwise: the default of llama.cpp."""
EXPERT_BATCH_TOKENS = (2048, 1024)
"""The batches to try if experts stay in RAM beside a card. Prefill copies them to the card once per batch."""
MAX_SLOTS = 8
_N_CHECKPOINTS = 3
"""Per slot. With a prompt cache, the server keeps one, and the room of the others goes to the engine's saved states."""


class MachineBudget(NamedTuple):
    """The bytes that a new shard may use on a node: in RAM, on each GPU that llama.cpp can use, and in total."""

    ram_bytes: int
    devices: Sequence[tuple[Device, int]] = ()
    total_bytes: int | None = None


@dataclass(frozen=True, slots=True)
class Offload:
    """A model's place on a machine. `excess_bytes` is what it takes beyond the budget that it was planned for."""

    plan: OffloadPlan
    devices: tuple[DeviceReservation, ...]
    memory_bytes: int
    excess_bytes: int

    def holds_on_gpus(self, n_layers: int) -> bool:
        """Return whether all of a shard's `n_layers` are on GPUs, with their experts."""
        n_gpu_layers = sum(device.n_layers for device in self.devices) - self.plan.has_gpu_head
        return n_gpu_layers == n_layers and not self.plan.cpu_expert_layers


class Stage(NamedTuple):
    """A rank's part of a split. All ranks share one batch size, which is large if any of them has a GPU.

    The first rank also has the embeddings, the output head, any draft model and projector, and the saved states. Other
    ranks keep each layer on one device, since every change of device there costs a round trip from the first.
    """

    layers: range
    is_first: bool
    group_has_gpu: bool


class Settings(NamedTuple):
    """How much llama.cpp keeps besides the weights. `gpu_batch_tokens` applies if the plan uses a GPU."""

    n_contexts: int
    n_slots: int
    has_prompt_cache: bool = True
    n_checkpoints: int = _N_CHECKPOINTS
    gpu_batch_tokens: int = engine_profile("llamacpp").gpu_batch_tokens
    cpu_batch_tokens: int = CPU_BATCH_TOKENS


SETTINGS = (
    Settings(2, MAX_SLOTS),
    Settings(2, 4),
    Settings(2, 2),
    Settings(1, 1),
    Settings(1, 1, has_prompt_cache=False),
    Settings(1, 1, has_prompt_cache=False, n_checkpoints=1),
)
"""From the most useful to the smallest. One request may fill a context, so concurrency needs two."""
_CONCURRENCY_RAM_FRACTION = 0.75
"""Concurrency is not worth the last of the RAM, which other models and programs need too."""


def plan_stage(
    command: PlaceInstance, context_tokens: int, settings: Settings, budget: MachineBudget, stage: Stage | None = None
) -> Offload:
    """Fit a stage, by default the whole model, to a machine with one choice of settings."""
    ram_bytes = int(budget.ram_bytes * _CONCURRENCY_RAM_FRACTION) if settings.n_slots > 1 else budget.ram_bytes
    return _Planner(command, context_tokens, settings, budget._replace(ram_bytes=ram_bytes), stage).plan()


def _split_name(llamacpp_name: str) -> tuple[str, int]:
    """Split a name such as `CUDA10` into its backend and its index."""
    backend = llamacpp_name.rstrip("0123456789")
    return backend, int(llamacpp_name.removeprefix(backend) or 0)


def can_cache_experts(layout: GgufLayout, n_gpus: int, first_expert_layer: int) -> bool:
    """Return whether an unsplit model can use an expert cache: its only GPU must hold some experts, but not all.

    The GPUs hold the experts from `first_expert_layer` on.
    """
    has_experts = [layer.expert_bytes > 0 for layer in layout.layers]
    return n_gpus == 1 and any(has_experts[:first_expert_layer]) and any(has_experts[first_expert_layer:])


class _GpuPart(NamedTuple):
    device: Device
    memory_bytes: int
    n_layers: int

    def to_reservation(self) -> DeviceReservation:
        return DeviceReservation(
            device_id=self.device.device_id,
            memory_bytes=self.memory_bytes,
            n_layers=self.n_layers,
            llamacpp_name=self.device.llamacpp_name,
        )


class _Assignment(NamedTuple):
    """The GPUs hold the layers from `first_layer` on, and the experts from `first_expert_layer` on."""

    first_layer: int
    first_expert_layer: int
    devices: tuple[_GpuPart, ...] = ()
    expert_cache_bytes: int = 0


class _Planner:
    """Fits a stage to one machine with one choice of settings.

    Layers count from the stage's first, and an output head on a GPU is one more layer, so `_end` is after the head.
    Each `_*_sums[n]` is the size of the first n layers.
    """

    def __init__(
        self,
        command: PlaceInstance,
        context_tokens: int,
        settings: Settings,
        budget: MachineBudget,
        stage: Stage | None,
    ) -> None:
        self._command = command
        self._context_tokens = context_tokens
        self._settings = settings
        self._budget = budget
        self._card = card = command.model_card
        self._stage = stage
        self._is_first = stage is None or stage.is_first
        # The draft model of an instance from before format 5 has no layout.
        draft = command.draft
        self._draft = draft if isinstance(draft, ModelCard) and draft.gguf_layout else None
        self._draft_head = find_draft_head(card, command.draft)

        self._gpu_memory = self._size_model(card, on_gpu=True)
        self._layout = layout = self._gpu_memory.layout
        # In a split, the head is moved to rank 0 by its name, which a tied head shares with the embeddings.
        self._has_gpu_head = stage is None or (stage.is_first and not layout.is_tied)
        pattern = layout.pattern[stage.layers.start : stage.layers.stop] if stage else layout.pattern
        self._n_layers = len(pattern)
        self._end = len(pattern) + self._has_gpu_head

        def prefix_sums(spec_bytes: Sequence[int], head_bytes: int = 0) -> list[int]:
            """Return the size of the first n layers for every n, given the size of each distinct layer spec."""
            layer_bytes = [spec_bytes[index] for index in pattern]
            return list(accumulate([*layer_bytes, head_bytes], initial=0))

        dense_bytes = [spec.dense_bytes for spec in layout.specs]
        dense_and_cache_bytes = [spec.dense_bytes + self._gpu_memory.cache_bytes(spec) for spec in layout.specs]
        self._dense_sums = prefix_sums(dense_bytes, layout.output_bytes)
        self._dense_and_cache_sums = prefix_sums(dense_and_cache_bytes, layout.output_bytes)
        self._expert_sums = prefix_sums([spec.expert_bytes for spec in layout.specs])
        self._graph_bytes = 0
        if not self._is_first:
            self._graph_bytes = prefix_sums([count_rpc_graph_bytes(spec) for spec in layout.specs])[-1]
        self._cpu_only = _Assignment(first_layer=self._end, first_expert_layer=self._end)

    def _size_model(self, card: ModelCard, *, on_gpu: bool) -> GgufMemory:
        """Choose the batch and cache sizes for the model or its draft model, and return its memory with those."""
        # The tokens of an image may attend to each other, so they must fit in one batch.
        needs_large_batch = on_gpu or self._card.projector_bytes or (self._stage and self._stage.group_has_gpu)
        batch_tokens = self._settings.gpu_batch_tokens if needs_large_batch else self._settings.cpu_batch_tokens
        count_image_tokens = find_family(self._card.family).count_image_batch_tokens
        # Only the roomy settings (over two slots) fit a full-size image. Otherwise llama.cpp scales it down to the
        # batch, which is better than losing a layer, a cache or a second slot.
        if self._card.projector_bytes and count_image_tokens and self._settings.n_slots > 2:
            batch_tokens = max(batch_tokens, count_image_tokens(self._card.hidden_size))
        batch_tokens = self._command.batch_tokens or batch_tokens
        layout = card.gguf_layout
        if layout and layout.pooling:  # An embedding or reranking model may need its whole input in one batch.
            can_split_input = layout.pooling == "last" and layout.has_cache
            if not can_split_input:
                batch_tokens = self._context_tokens

        cache_tokens = self._settings.n_contexts * self._context_tokens
        kv_bits = self._command.kv_bits if card is self._card else None  # A draft model's cache is not quantized.
        n_snapshots = count_draft_tokens(self._draft_head) if self._draft_head else 0
        return GgufMemory(card, cache_tokens, self._settings.n_slots, batch_tokens, kv_bits, n_snapshots)

    def plan(self) -> Offload:
        """Return the plan that puts the most on the GPUs, or else the alternative that exceeds the budget least."""
        devices = self._select_devices()
        most_on_gpus = self._reserve(self._use_expert_cache(self._assign(devices)))
        options = [most_on_gpus]
        # Metal would wire the whole span of a mapped file in which it has tensors, including the experts between them.
        can_mmap_experts = all(device.backend != "metal" for device, _ in devices)
        if most_on_gpus.excess_bytes or (most_on_gpus.plan.mapped_bytes and not can_mmap_experts):
            # Using a GPU less can save memory if it shares the RAM or a limit: it has larger buffers, and cannot page.
            options.append(self._reserve(self._assign(devices, with_experts=False)))
            options.append(self._reserve(self._cpu_only))
        if not can_mmap_experts:
            options = [option for option in options if not (option.devices and option.plan.mapped_bytes)]
        return min(options, key=lambda option: option.excess_bytes)

    def _select_devices(self) -> list[tuple[Device, int]]:
        """Return the GPUs to use with their budgets, largest first. An integrated GPU would slow a discrete one."""
        discrete = [(device, size) for device, size in self._budget.devices if not device.shares_ram]
        return sorted(discrete or self._budget.devices, key=lambda entry: -entry[1])

    def _assign(self, devices: Sequence[tuple[Device, int]], *, with_experts: bool = True) -> _Assignment:
        """Return the assignment with the most weights on GPUs, using the fewest `devices` (largest first) for that."""
        options = [self._cpu_only]
        for count in range(1, len(devices) + 1):
            # Layers follow llama.cpp's own device order, which its Python wheel cannot change.
            ordered = sorted(devices[:count], key=lambda entry: _split_name(entry[0].llamacpp_name or ""))
            options += self._list_assignments(ordered, with_experts=with_experts)
        return max(options, key=self._count_gpu_dense_and_expert_bytes)

    def _use_expert_cache(self, assignment: _Assignment) -> _Assignment:
        """If an expert cache is requested and possible, move all experts to RAM and cache them in the freed VRAM."""
        if not self._command.expert_cache or self._stage is not None:
            return assignment
        if not can_cache_experts(self._layout, len(assignment.devices), assignment.first_expert_layer):
            return assignment
        _, gpu_expert_bytes = self._count_gpu_dense_and_expert_bytes(assignment)
        return assignment._replace(first_expert_layer=self._n_layers, expert_cache_bytes=gpu_expert_bytes)

    def _list_assignments(self, devices: Sequence[tuple[Device, int]], *, with_experts: bool) -> Iterator[_Assignment]:
        """Yield the assignments that use all of `devices`: without experts, and with as many as fit."""

        def holds_all_layers(first_expert_layer: int) -> bool:
            return self._fill(devices, first_expert_layer).first_layer == 0

        # Rank 0 starts with no experts on the GPUs. A later rank keeps each layer on one device, with its experts.
        base = self._fill(devices, first_expert_layer=self._n_layers if self._is_first else 0)
        options = [base]
        if with_experts and self._is_first and base.first_layer == 0:  # All layers fit, so experts get the rest.
            first_expert_layer = bisect_left(range(self._n_layers), True, key=holds_all_layers)
            options.append(self._fill(devices, first_expert_layer))
        yield from (option for option in options if len(option.devices) == len(devices))

    def _fill(self, devices: Sequence[tuple[Device, int]], first_expert_layer: int) -> _Assignment:
        """Assign as many of the last layers to the GPUs as fit, with their experts from `first_expert_layer` on.

        If any weights stay in RAM, rank 0 also needs a staging buffer, through which prefill copies them to a GPU.
        """
        without_staging = self._fill_with_staging(devices, first_expert_layer, staging_bytes=0)
        has_weights_in_ram = without_staging.first_layer != 0 or self._expert_sums[first_expert_layer] != 0
        if not self._is_first or not has_weights_in_ram:
            return without_staging
        return self._fill_with_staging(devices, first_expert_layer, self._layout.largest_tensor_bytes)

    def _fill_with_staging(
        self, devices: Sequence[tuple[Device, int]], first_expert_layer: int, staging_bytes: int
    ) -> _Assignment:
        """Fill the GPUs backwards, from the last layer on the last GPU, leaving `staging_bytes` free on the first."""
        end = self._end
        parts = list[_GpuPart]()
        for position, (device, usable_bytes) in reversed(list(enumerate(devices))):
            is_last_gpu = not parts
            fixed_bytes = self._gpu_memory.compute_bytes(has_head=self._has_gpu_head and is_last_gpu)
            fixed_bytes += 0 if device.shares_ram else DEVICE_MARGIN_BYTES
            if position == 0 and self._is_first:
                fixed_bytes += staging_bytes + self._count_draft_and_projector_bytes(on_gpu=True)
            if is_last_gpu:
                fixed_bytes += self._count_builtin_mtp_bytes(on_gpu=True)
            count_bytes = partial(self._count_gpu_bytes, end, first_expert_layer)
            n_layers = bisect_right(range(1, end + 1), usable_bytes - fixed_bytes, key=count_bytes)
            if n_layers:
                parts.insert(0, _GpuPart(device, fixed_bytes + count_bytes(n_layers), n_layers))
            end -= n_layers
        return _Assignment(end, max(end, first_expert_layer), tuple(parts))

    def _count_gpu_bytes(self, end: int, first_expert_layer: int, n_layers: int) -> int:
        """Return the weights and caches of the `n_layers` before `end`, without experts before `first_expert_layer`."""
        start = end - n_layers
        expert_start = min(end, max(start, first_expert_layer))
        expert_bytes = self._expert_sums[end] - self._expert_sums[expert_start]
        return self._dense_and_cache_sums[end] - self._dense_and_cache_sums[start] + expert_bytes

    def _count_gpu_dense_and_expert_bytes(self, assignment: _Assignment) -> tuple[int, int]:
        dense_bytes = self._dense_sums[self._end] - self._dense_sums[assignment.first_layer]
        return dense_bytes, self._expert_sums[self._end] - self._expert_sums[assignment.first_expert_layer]

    def _count_draft_and_projector_bytes(self, *, on_gpu: bool) -> int:
        """Return the size of any draft model and image encoder. They go on the first GPU, or else in RAM."""
        size = self._card.projector_bytes + PROJECTOR_WORKSPACE_BYTES if self._card.projector_bytes else 0
        if self._draft is not None:
            size += self._size_model(self._draft, on_gpu=on_gpu).resident_bytes()
        if self._draft_head is not None and self._draft_head.is_whole_file:
            size += count_head_bytes(self._size_model(self._card, on_gpu=on_gpu), self._draft_head)
        return size

    def _count_builtin_mtp_bytes(self, *, on_gpu: bool) -> int:
        """Return the buffers of the model's own MTP head, if it drafts. They go on the last GPU, or else in RAM."""
        if self._draft_head is None or self._draft_head.is_whole_file:
            return 0
        return count_head_bytes(self._size_model(self._card, on_gpu=on_gpu), self._draft_head)

    def _defaults_to_lookup(self, assignment: _Assignment) -> bool:
        """Return whether the instance speculates with prompt lookup by default. Only the first rank decides."""
        if self._command.draft is not None or not self._is_first:
            return False
        if self._stage:  # The first rank of a split does not know where the others keep experts.
            has_experts_in_ram = self._layout.has_experts
        else:
            has_experts_in_ram = self._expert_sums[assignment.first_expert_layer] > 0
        return is_lookup_cheap(self._card, has_experts_in_ram=has_experts_in_ram)

    def _count_speculation_ram(self, plan: OffloadPlan, *, on_gpu: bool) -> int:
        """Return the RAM for drafting and verifying, except for a draft model's layers, or 0 without speculation."""
        if self._command.draft in (None, "none") and not plan.defaults_to_lookup:
            return 0
        size = count_verification_bytes(self._size_model(self._card, on_gpu=on_gpu), self._draft_head)
        size += self._draft.embedding_bytes if self._draft else 0
        return size if on_gpu else size + self._count_builtin_mtp_bytes(on_gpu=False)

    def _count_ram(self, assignment: _Assignment, plan: OffloadPlan, checkpoint_bytes: int) -> int:
        """Return the RAM that a stage needs besides its GPUs' memory: the process, the CPU's weights, and buffers."""
        card = self._card
        profile = engine_profile("llamacpp")
        on_gpu = bool(assignment.devices)
        ram_bytes = profile.runner_bytes + HOST_MARGIN_BYTES + (GPU_LIBRARY_BYTES if on_gpu else 0)
        ram_bytes += self._dense_and_cache_sums[assignment.first_layer]
        ram_bytes += self._expert_sums[assignment.first_expert_layer]
        if self._stage:  # The sender of a tensor holds it twice, and the receiver once more than it keeps.
            ram_bytes += TUNNEL_BYTES + (2 if self._is_first else 1) * self._layout.largest_tensor_bytes
        memory = self._size_model(card, on_gpu=on_gpu)
        if not self._is_first:
            has_cpu_layers = assignment.first_layer > 0
            if has_cpu_layers:
                ram_bytes += memory.compute_bytes(has_head=False)
            return ram_bytes + self._graph_bytes

        # Only rank 0 runs the server, with its tokenizer, logits, saved states and embeddings.
        ram_bytes += (profile.vocab_token_bytes + 4 * plan.n_slots) * card.vocab_size
        if not on_gpu:
            ram_bytes += self._count_draft_and_projector_bytes(on_gpu=False)
        ram_bytes += self._count_speculation_ram(plan, on_gpu=on_gpu) + memory.pooling_bytes()
        ram_bytes += memory.compute_bytes(has_head=not (on_gpu and self._has_gpu_head))
        ram_bytes += plan.prompt_cache_bytes + plan.n_slots * plan.n_checkpoints * checkpoint_bytes
        if not self._has_gpu_head:
            ram_bytes += self._layout.output_bytes
        return ram_bytes + self._layout.input_bytes

    def _reserve(self, assignment: _Assignment) -> Offload:
        """Turn an assignment into a plan with its memory. With `--mmap-experts`, experts over budget stay on disk."""
        settings = self._settings
        budget = self._budget
        memory = self._size_model(self._card, on_gpu=bool(assignment.devices))
        checkpoint_bytes = memory.checkpoint_bytes(self._context_tokens)
        prompt_cache_bytes = 0
        if settings.has_prompt_cache and not self._layout.pooling:
            prompt_cache_bytes = memory.sequence_bytes(self._context_tokens) + settings.n_checkpoints * checkpoint_bytes
        gpu_layers_without_experts = range(assignment.first_layer, assignment.first_expert_layer)
        expert_sums = self._expert_sums
        cpu_expert_layers = tuple(i for i in gpu_layers_without_experts if expert_sums[i + 1] > expert_sums[i])
        plan = OffloadPlan(
            cache_tokens=memory.cache_tokens,
            n_slots=memory.n_slots,
            batch_tokens=memory.batch_tokens,
            prompt_cache_bytes=prompt_cache_bytes,
            n_checkpoints=settings.n_checkpoints,
            cpu_expert_layers=cpu_expert_layers,
            expert_cache_bytes=assignment.expert_cache_bytes,
            has_gpu_head=self._has_gpu_head,
            defaults_to_lookup=self._defaults_to_lookup(assignment),
        )

        # The GPUs were filled within their budgets, so only the RAM or the node's total can be exceeded.
        vram_bytes = sum(part.memory_bytes for part in assignment.devices if not part.device.shares_ram)
        total_bytes = self._count_ram(assignment, plan, checkpoint_bytes)
        total_bytes += sum(part.memory_bytes for part in assignment.devices)
        excess_bytes = max(0, total_bytes - vram_bytes - budget.ram_bytes)
        if budget.total_bytes is not None:
            excess_bytes = max(excess_bytes, total_bytes - budget.total_bytes)
        mapped_bytes = 0
        if self._command.mmap_experts and self._stage is None:
            mapped_bytes = min(excess_bytes, expert_sums[assignment.first_expert_layer])
            plan = plan.model_copy(update={"mapped_bytes": mapped_bytes})
        return Offload(
            plan,
            tuple(part.to_reservation() for part in assignment.devices),
            total_bytes - mapped_bytes,
            excess_bytes - mapped_bytes,
        )
