"""Fit a GGUF model to one machine: which of its layers and experts go on each GPU, and which stay in RAM.

Every token reads all dense weights and the KV cache, but only a few experts. So the GPUs first get the dense weights
and caches of as many layers as fit, and then the experts of as many. llama.cpp requires the GPUs to hold the last
layers, in consecutive ranges, and the last GPU to hold the output head. In a split, the same goes for each `Stage`.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate
from typing import NamedTuple

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.devices import Device, DeviceReservation, OffloadPlan
from exo_cli.engine.core.engines import LLAMACPP, engine_profile
from exo_cli.engine.core.models.families import find_family
from exo_cli.engine.core.models.layout import GgufLayout
from exo_cli.engine.core.placement.gguf_drafts import (
    LOOKUP_DRAFT_TOKENS,
    count_draft_tokens,
    count_head_bytes,
    count_verification_bytes,
    defaults_to_lookup,
    find_draft_head,
)
from exo_cli.engine.core.placement.gguf_memory import GgufMemory, count_rpc_graph_bytes
from exo_cli.engine.core.protocol.commands import PlaceInstance

_KERNEL_BYTES = 128 << 20
"""What llama.cpp takes of a card besides its buffers and the driver's context: its kernels and their scratch space."""
HOST_MARGIN_BYTES, GPU_LIBRARY_BYTES = 64 << 20, 512 << 20
"""RAM besides the buffers and the runner: the server's graphs, and a GPU's driver, libraries and shader compiler."""
TUNNEL_BYTES = 48 << 20
"""RAM of each rank of a split for its cipher and the blocks in transit."""
PROJECTOR_WORKSPACE_BYTES = 512 << 20
_LAZY_ROWS_BYTES = 256 << 20
"""Page cache and page tables for the recent rows of a lookup table on disk."""
CPU_BATCH_TOKENS, FULL_CPU_BATCH_TOKENS = 96, 512
"""The batch on a CPU while memory is short, and otherwise: the default of llama.cpp."""
SPLIT_CPU_BATCH_TOKENS = 128
"""The batch of a dense model on the CPUs of several nodes. A rank idles during a prompt's first or last batch."""
EXPERT_BATCH_TOKENS = (2048, 1024)
"""The batches to try if experts stay in RAM beside a card. Prefill copies them to the card once per batch."""
_LENDING_BATCH_TOKENS = 32
"""From this size on, a batch needs the part of the compute buffer that is otherwise lent to the expert cache."""
_HEAD_MASK_BATCH_TOKENS = 128
"""With the usual batch and a long context, a mask for each head would fill a whole card."""
_FIRST_CAPABILITY_WITH_ROW_LISTS = (7, 5)
MAX_SLOTS = 8
N_CHECKPOINTS = 3
"""Per slot, which serves one step. `checkpoint_memory` adds more to the chosen plan."""


class MachineBudget(NamedTuple):
    """The bytes that a new shard may use on a node: in RAM, on each GPU that llama.cpp can use, and in total."""

    ram_bytes: int
    devices: Sequence[tuple[Device, int]] = ()
    total_bytes: int | None = None
    limits_logits: bool = False
    caches_experts_in_graph: bool = False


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
    n_checkpoints: int = N_CHECKPOINTS
    gpu_batch_tokens: int = engine_profile(LLAMACPP).gpu_batch_tokens
    cpu_batch_tokens: int = CPU_BATCH_TOKENS
    defaults_to_mtp: bool = False
    allows_lookup: bool = True
    caches_experts: bool = False

    def add_prompt_cache(self) -> Settings:
        """Return these settings with what the smallest in `SETTINGS` that has a prompt cache has."""
        return self._replace(has_prompt_cache=True, n_checkpoints=N_CHECKPOINTS, allows_lookup=True)


SETTINGS = (
    Settings(2, MAX_SLOTS),
    Settings(2, 4),
    Settings(2, 2),
    Settings(1, 1),
    Settings(1, 1, has_prompt_cache=False),
    Settings(1, 1, has_prompt_cache=False, n_checkpoints=1),
    Settings(1, 1, has_prompt_cache=False, n_checkpoints=1, allows_lookup=False),
)
"""From the most useful to the smallest. One request may fill a context, so concurrency needs two."""
MTP_SETTINGS = tuple(
    Settings(n_contexts, n_slots, defaults_to_mtp=True)
    for n_contexts, n_slots in ((2, MAX_SLOTS), (2, 4), (1, 4), (1, 3), (2, 2), (1, 2), (1, 1))
)
"""The same with a default MTP head. It takes the second context before the fourth slot: drafts make up for two long
requests that take turns, but not for four short ones. It never takes the prompt cache, which saves more than it does.
"""
_MIN_SLOTS_FOR_FULL_IMAGES = 3
_CONCURRENCY_RAM_FRACTION = 0.75
"""Concurrency is not worth the last of the RAM, which other models and programs need too."""


def plan_stage(
    command: PlaceInstance, context_tokens: int, settings: Settings, budget: MachineBudget, stage: Stage | None = None
) -> Offload:
    """Fit a stage, by default the whole model, to a machine with one choice of settings."""
    ram_bytes = int(budget.ram_bytes * _CONCURRENCY_RAM_FRACTION) if settings.n_slots > 1 else budget.ram_bytes
    return _Planner(command, context_tokens, settings, budget._replace(ram_bytes=ram_bytes), stage).plan()


def count_checkpoint_bytes(command: PlaceInstance, context_tokens: int) -> int:
    """Return the size of one checkpoint of a slot, which is 0 for a model with only full attention."""
    memory = GgufMemory(command.model_card, context_tokens, n_slots=1, batch_tokens=1, kv_bits=command.kv_bits)
    return memory.checkpoint_bytes(context_tokens)


def _llamacpp_order(device_and_budget: tuple[Device, int]) -> tuple[str, int]:
    """Return the sort key of a device that llama.cpp calls, say, `CUDA10`: its backend and its index."""
    device, _ = device_and_budget
    llamacpp_name = device.llamacpp_name or ""
    backend = llamacpp_name.rstrip("0123456789")
    return backend, int(llamacpp_name.removeprefix(backend) or 0)


def can_cache_experts(layout: GgufLayout, n_gpus: int, first_expert_layer: int) -> bool:
    """Return whether an unsplit model can use an expert cache: its only GPU must hold some experts, but not all.

    The GPUs hold the experts from `first_expert_layer` on.
    """
    has_experts = [layer.expert_bytes > 0 for layer in layout.layers]
    return n_gpus == 1 and any(has_experts[:first_expert_layer]) and any(has_experts[first_expert_layer:])


def runs_cache_in_graph(budget: MachineBudget, device: Device) -> bool:
    """Return whether a GPU looks up and fills the expert cache itself. Others wait for the host at every layer."""
    return budget.caches_experts_in_graph and device.backend == "cuda" and not device.shares_ram


def _reads_row_lists(device: Device) -> bool:
    """Return whether a card's attention can read a list of the cache's rows, instead of masking the whole cache."""
    if device.backend == "cuda":
        return device.compute_capability is None or device.compute_capability >= _FIRST_CAPABILITY_WITH_ROW_LISTS
    return device.backend == "vulkan"


def count_margin_bytes(device: Device) -> int:
    """Return what llama.cpp takes of a card besides the buffers that it reports."""
    return 0 if device.shares_ram else device.driver_bytes + _KERNEL_BYTES


def _prefix_sums(pattern: Sequence[int], spec_bytes: Sequence[int], head_bytes: int = 0) -> list[int]:
    """Return the size of the first n layers for every n. Layer i takes `spec_bytes[pattern[i]]`; the head is last."""
    layer_bytes = [spec_bytes[index] for index in pattern]
    return list(accumulate([*layer_bytes, head_bytes], initial=0))


def _can_offload_output_head(layout: GgufLayout, stage: Stage | None) -> bool:
    """Return whether a rank may put the output head on a GPU. `stage` is None if the model is not split."""
    if stage is None:
        return True
    # In a split, only rank 0 has the output head, and llama.cpp finds that head by its tensor name.
    # A tied head has the same tensor name as the embeddings, so it must stay in RAM with the embeddings.
    return stage.is_first and not layout.is_tied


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
    lent_cache_bytes: int = 0

    @property
    def has_all_layers_on_gpus(self) -> bool:
        return self.first_layer == 0


class _Planner:
    """Fits a whole model, or one rank's stage of a model that is split across machines, to one machine.

    An assignment puts the layers from `first_layer` on onto GPUs, and the experts from `first_expert_layer` on. The
    rest stays in RAM. Layers are numbered from the start of the stage. Each `_*_bytes_before[n]` is the total size of
    the layers before layer n. A GPU budget is a pair of a GPU and its usable bytes. If `_can_offload_output_head` is
    set, the output head counts as one more layer after the last, so that it is the first to go on a GPU.

    Rank 0 runs llama.cpp's server, and is the only rank of an unsplit model. A card is a model's metadata. A slot
    serves one request at a time. "The head" is the output head. For speculative decoding, `_draft_card` is a separate
    file that drafts tokens, and `_draft_head` is a drafter that reads the model's hidden states, such as an MTP head.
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
        self._is_split = stage is not None
        self._is_rank0 = stage is None or stage.is_first
        self._split_has_gpu = stage is not None and stage.group_has_gpu
        draft = command.draft  # Either a card or the name of a drafting method. Only a card with a layout can be sized.
        self._draft_card = draft if isinstance(draft, ModelCard) and draft.gguf_layout else None
        self._draft_head = find_draft_head(card, "mtp" if settings.defaults_to_mtp else draft)
        self._gpu_sizing = self._size_model(card, on_gpu=True)  # Calculates the model's buffer sizes on a GPU.
        self._layout = layout = self._gpu_sizing.layout

        # `layout.specs` has the distinct layer types, and the pattern has each layer's index into them.
        pattern = layout.pattern[stage.layers.start : stage.layers.stop] if stage else layout.pattern
        self._n_layers = len(pattern)
        self._can_offload_output_head = _can_offload_output_head(layout, stage)
        self._end_layer = self._n_layers + 1 if self._can_offload_output_head else self._n_layers
        self._cpu_only = _Assignment(first_layer=self._end_layer, first_expert_layer=self._end_layer)

        dense_bytes = [spec.dense_bytes for spec in layout.specs]
        dense_and_cache_bytes = [spec.dense_bytes + self._gpu_sizing.cache_bytes(spec) for spec in layout.specs]
        self._dense_bytes_before = _prefix_sums(pattern, dense_bytes, head_bytes=layout.output_bytes)
        self._dense_and_cache_bytes_before = _prefix_sums(pattern, dense_and_cache_bytes, layout.output_bytes)
        self._expert_bytes_before = _prefix_sums(pattern, [spec.expert_bytes for spec in layout.specs])
        self._rpc_graph_bytes = 0
        if not self._is_rank0:  # Later ranks get their compute graphs over RPC.
            graph_bytes = [count_rpc_graph_bytes(spec) for spec in layout.specs]
            self._rpc_graph_bytes = sum(graph_bytes[index] for index in pattern)

    def _size_model(self, card: ModelCard, *, on_gpu: bool) -> GgufMemory:
        """Return a calculator of llama.cpp's buffer sizes for the model or its draft model, with these settings."""
        limits_logits = self._budget.limits_logits and card.supports("completion")
        return GgufMemory(
            card,
            batch_tokens=self._choose_batch_tokens(card.gguf_layout, on_gpu=on_gpu),
            cache_tokens=self._settings.n_contexts * self._context_tokens,
            n_slots=self._settings.n_slots,
            kv_bits=self._command.kv_bits if card is self._card else None,  # A draft model's cache is not quantized.
            # Any token from a draft head may be rejected, so a recurrent state is saved for each token of a draft.
            n_snapshots=count_draft_tokens(self._draft_head) if self._draft_head else 0,
            max_logit_rows=self._settings.n_slots * (1 + LOOKUP_DRAFT_TOKENS) if limits_logits else None,
            has_single_mask=limits_logits and on_gpu and self._has_single_mask(card.gguf_layout),
            is_pipelined=on_gpu and len(self._select_devices()) > 1,
        )

    def _has_single_mask(self, layout: GgufLayout | None) -> bool:
        """Return whether the GPUs hold one attention mask, or in its place the smaller scores of listed blocks."""
        devices = [device for device, _ in self._select_devices()]
        if self._is_split or len(devices) != 1:
            return False
        if layout is None or layout.block_selection is None:
            return True
        return layout.block_selection == "list" and _reads_row_lists(devices[0])

    def _choose_batch_tokens(self, layout: GgufLayout | None, *, on_gpu: bool) -> int:
        """Return the prefill batch size: the user's choice or a default, unless the model's inputs need more."""
        if layout and layout.pooling:  # An embedding or reranking model.
            # An input can span batches only if the result comes from the last token, and a cache has the earlier ones.
            can_split_input = layout.pooling == "last" and layout.has_cache
            if not can_split_input:
                return self._context_tokens
        if self._command.batch_tokens:
            return self._command.batch_tokens

        settings = self._settings
        uses_gpu = on_gpu or self._split_has_gpu  # All ranks of a split share one batch size.
        reads_images = bool(self._card.projector_bytes)  # All tokens of an image must fit in one batch.
        batch_tokens = settings.gpu_batch_tokens if uses_gpu or reads_images else settings.cpu_batch_tokens
        if layout and layout.has_head_masks and not reads_images:
            return min(batch_tokens, _HEAD_MASK_BATCH_TOKENS)
        has_memory_to_spare = settings.n_slots >= _MIN_SLOTS_FOR_FULL_IMAGES  # Many slots imply plenty of memory.
        count_image_tokens = find_family(self._card.family).count_image_batch_tokens  # Only some families define this.
        if reads_images and has_memory_to_spare and count_image_tokens is not None:
            # Make room for a full-size image. With a smaller batch, llama.cpp scales images down to fit.
            return max(batch_tokens, count_image_tokens(self._card.hidden_size))
        return batch_tokens

    def plan(self) -> Offload:
        """Return the offload that puts the most on the GPUs if it fits, or else the one that is least over budget."""
        gpu_budgets = self._select_devices()
        has_metal = any(device.backend == "metal" for device, _ in gpu_budgets)

        def is_usable(offload: Offload) -> bool:
            # Metal locks the mapped file in RAM, so experts cannot be paged in from disk while a Metal GPU is in use.
            pages_experts_with_metal = has_metal and offload.devices and offload.plan.mapped_bytes
            return not pages_experts_with_metal

        assignment = self._use_expert_cache(self._assign_layers(gpu_budgets), gpu_budgets)
        most_on_gpus = self._to_offload(assignment)
        if most_on_gpus.excess_bytes == 0 and is_usable(most_on_gpus):
            return most_on_gpus
        # GPU memory may count against the RAM, or against the node's total budget. Putting less on the GPUs can then
        # help, because a CPU needs smaller buffers and can page experts in from disk.
        experts_in_ram = self._to_offload(self._assign_layers(gpu_budgets, with_experts=False))
        all_in_ram = self._to_offload(self._cpu_only)
        usable = [offload for offload in (most_on_gpus, experts_in_ram, all_in_ram) if is_usable(offload)]
        return min(usable, key=lambda offload: offload.excess_bytes)

    def _select_devices(self) -> list[tuple[Device, int]]:
        """Return the GPUs to use with their budgets, largest first. An integrated GPU would slow a discrete one."""
        discrete = [(device, size) for device, size in self._budget.devices if not device.shares_ram]
        return sorted(discrete or self._budget.devices, key=lambda entry: -entry[1])

    def _assign_layers(self, devices: Sequence[tuple[Device, int]], *, with_experts: bool = True) -> _Assignment:
        """Return the assignment with the most weights on GPUs. Try the largest device, the largest two, and so on."""
        options = [self._cpu_only]
        for count in range(1, len(devices) + 1):
            # Layers follow llama.cpp's own device order.
            ordered = sorted(devices[:count], key=_llamacpp_order)
            options += self._list_assignments(ordered, with_experts=with_experts)
        # Dense weights count before experts. A tie goes to the earlier option, which has fewer devices.
        return max(options, key=self._count_gpu_dense_and_expert_bytes)

    def _use_expert_cache(self, assignment: _Assignment, gpu_budgets: Sequence[tuple[Device, int]]) -> _Assignment:
        """If the settings have an expert cache and one is possible, fill the GPU with it, instead of experts."""
        if not self._settings.caches_experts or self._is_split:  # A split across machines has no expert cache.
            return assignment
        if not can_cache_experts(self._layout, len(assignment.devices), assignment.first_expert_layer):
            return assignment
        [part] = assignment.devices
        cached_end, staging_bytes = self._place_head_experts(assignment)
        freed_bytes = self._expert_bytes_before[cached_end] - self._expert_bytes_before[assignment.first_expert_layer]
        spare_bytes = next(size for device, size in gpu_budgets if device == part.device) - part.memory_bytes
        cache_bytes = freed_bytes + spare_bytes - staging_bytes
        if cache_bytes <= 0:
            return assignment
        return assignment._replace(
            first_expert_layer=cached_end,
            devices=(part._replace(memory_bytes=part.memory_bytes + spare_bytes),),
            expert_cache_bytes=cache_bytes,
            lent_cache_bytes=self._count_lent_bytes(part.device),
        )

    def _place_head_experts(self, assignment: _Assignment) -> tuple[int, int]:
        """Return the end of the layers whose experts go to RAM, and the size of any staging buffer for a head's.

        A model's own draft head cannot use the cache. So its experts stay on the GPU, unless that leaves no cache.
        """
        head = self._draft_head
        if head is None or head.is_whole_file:
            return self._n_layers, 0
        head_start = self._n_layers - head.n_layers
        if assignment.first_expert_layer < head_start:
            return head_start, 0
        return self._n_layers, self._layout.largest_tensor_bytes

    def _count_lent_bytes(self, device: Device) -> int:
        """Return the part of a GPU's compute buffer that only large batches need, if the expert cache may borrow it."""
        if not runs_cache_in_graph(self._budget, device) or self._gpu_sizing.batch_tokens <= _LENDING_BATCH_TOKENS:
            return 0
        small_batch = replace(self._gpu_sizing, batch_tokens=_LENDING_BATCH_TOKENS)
        return self._gpu_sizing.compute_bytes(has_head=True) - small_batch.compute_bytes(has_head=True)

    def _list_assignments(
        self, gpu_budgets: Sequence[tuple[Device, int]], *, with_experts: bool
    ) -> Iterator[_Assignment]:
        """Yield the candidate assignments that give layers to each of these GPUs.

        Rank 0 has a candidate with all experts in RAM. If all its layers then fit and `with_experts` is set, a second
        candidate also puts as many experts on the GPUs as fit. A later rank always keeps experts with their layer.
        """

        def fits_all_layers(first_expert_layer: int) -> bool:
            return self._fill_gpus(gpu_budgets, first_expert_layer).has_all_layers_on_gpus

        if self._is_rank0:
            experts_in_ram = self._fill_gpus(gpu_budgets, first_expert_layer=self._n_layers)
            candidates = [experts_in_ram]
            if with_experts and experts_in_ram.has_all_layers_on_gpus:
                # Binary search for the lowest first expert layer (the most experts) with which all layers still fit.
                first_expert_layer = bisect_left(range(self._n_layers), True, key=fits_all_layers)
                candidates.append(self._fill_gpus(gpu_budgets, first_expert_layer))
        else:
            candidates = [self._fill_gpus(gpu_budgets, first_expert_layer=0)]
        yield from (candidate for candidate in candidates if len(candidate.devices) == len(gpu_budgets))

    def _fill_gpus(self, gpu_budgets: Sequence[tuple[Device, int]], first_expert_layer: int) -> _Assignment:
        """Assign as many of the last layers to the GPUs as fit, with their experts from `first_expert_layer` on.

        If any weights stay in RAM, rank 0 also needs a staging buffer, through which prefill copies them to a GPU.
        """
        assignment = self._fill_backwards(gpu_budgets, first_expert_layer, staging_bytes=0)
        has_experts_in_ram = self._expert_bytes_before[first_expert_layer] > 0
        has_weights_in_ram = has_experts_in_ram or not assignment.has_all_layers_on_gpus
        if self._is_rank0 and has_weights_in_ram:  # Start over, leaving room for the staging buffer.
            return self._fill_backwards(gpu_budgets, first_expert_layer, self._layout.largest_tensor_bytes)
        return assignment

    def _fill_backwards(
        self, gpu_budgets: Sequence[tuple[Device, int]], first_expert_layer: int, staging_bytes: int
    ) -> _Assignment:
        """Give the last GPU as many of the last layers as fit, then the GPU before it the preceding layers, and so on.

        The experts of the layers before `first_expert_layer` stay in RAM. On rank 0, the first GPU also holds any draft
        model and image encoder, and a buffer of `staging_bytes` for weights that prefill copies from RAM.
        """
        end = self._end_layer  # The layers before `end` are still unassigned.
        parts = list[_GpuPart]()
        for gpu_index in reversed(range(len(gpu_budgets))):
            device, usable_bytes = gpu_budgets[gpu_index]
            is_last_gpu = not parts  # No later GPU got a layer.
            buffer_bytes = self._count_gpu_buffer_bytes(device, is_last_gpu=is_last_gpu)
            if gpu_index == 0 and self._is_rank0:
                buffer_bytes += staging_bytes + self._count_draft_and_projector_bytes(on_gpu=True)
            bytes_of_n_layers = partial(self._count_gpu_bytes, end, first_expert_layer)
            # Binary search for how many of the counts 1, 2, ..., `end` fit. If 1 to 3 fit, the GPU gets 3 layers.
            n_layers = bisect_right(range(1, end + 1), usable_bytes - buffer_bytes, key=bytes_of_n_layers)
            if n_layers:
                parts.insert(0, _GpuPart(device, buffer_bytes + bytes_of_n_layers(n_layers), n_layers))
            end -= n_layers
        return _Assignment(first_layer=end, first_expert_layer=max(end, first_expert_layer), devices=tuple(parts))

    def _count_gpu_buffer_bytes(self, device: Device, *, is_last_gpu: bool) -> int:
        compute_bytes = self._gpu_sizing.compute_bytes(has_head=self._can_offload_output_head and is_last_gpu)
        compute_bytes += self._gpu_sizing.attention_scratch_bytes(device.backend)
        mtp_bytes = self._count_builtin_mtp_bytes(on_gpu=True) if is_last_gpu else 0
        return compute_bytes + count_margin_bytes(device) + mtp_bytes

    def _count_gpu_bytes(self, end: int, first_expert_layer: int, n_layers: int) -> int:
        """Return the weights and caches of the `n_layers` before `end`, without experts before `first_expert_layer`."""
        start = end - n_layers
        dense_and_cache_bytes = self._dense_and_cache_bytes_before[end] - self._dense_and_cache_bytes_before[start]
        if first_expert_layer >= end:  # All their experts stay in RAM.
            return dense_and_cache_bytes
        expert_start = max(start, first_expert_layer)
        return dense_and_cache_bytes + self._expert_bytes_before[end] - self._expert_bytes_before[expert_start]

    def _count_gpu_dense_and_expert_bytes(self, assignment: _Assignment) -> tuple[int, int]:
        dense_bytes = self._dense_bytes_before[self._end_layer] - self._dense_bytes_before[assignment.first_layer]
        ram_expert_bytes = self._expert_bytes_before[assignment.first_expert_layer]
        return dense_bytes, self._expert_bytes_before[self._end_layer] - ram_expert_bytes

    def _count_draft_and_projector_bytes(self, *, on_gpu: bool) -> int:
        """Return the memory for the files that load beside the main model: an image projector and a draft file."""
        size = (self._card.projector_bytes + PROJECTOR_WORKSPACE_BYTES) if self._card.projector_bytes else 0
        if self._draft_card is not None:
            size += self._size_model(self._draft_card, on_gpu=on_gpu).resident_bytes()
        # The draft file may hold a draft head, such as EAGLE-3, instead of a model. Such a head reads the main model's
        # hidden states, so the main model's batch and cache sizes determine the head's buffers.
        if self._draft_head is not None and self._draft_head.is_whole_file:
            size += count_head_bytes(self._size_model(self._card, on_gpu=on_gpu), self._draft_head)
        return size

    def _count_builtin_mtp_bytes(self, *, on_gpu: bool) -> int:
        """Return the buffers of the model's own MTP head, if it drafts. They go on the last GPU, or else in RAM."""
        if self._draft_head is None or self._draft_head.is_whole_file:
            return 0
        return count_head_bytes(self._size_model(self._card, on_gpu=on_gpu), self._draft_head)

    def _count_speculation_ram(self, plan: OffloadPlan, *, on_gpu: bool) -> int:
        """Return the RAM for the buffers of speculative decoding. The layers of a draft model are counted elsewhere."""
        is_requested = self._command.draft not in (None, "none")  # None is unset, and "none" turns speculation off.
        if not (is_requested or plan.defaults_to_lookup):  # A default head comes with lookup.
            return 0
        memory = self._size_model(self._card, on_gpu=on_gpu)
        ram_bytes = count_verification_bytes(memory, self._draft_head)
        if self._draft_card:  # Embeddings always stay in RAM.
            ram_bytes += self._draft_card.embedding_bytes
        if not on_gpu:  # With a GPU, the buffers of the model's own MTP head are on the GPU instead.
            ram_bytes += self._count_builtin_mtp_bytes(on_gpu=False)
        return ram_bytes

    def _count_ram(self, assignment: _Assignment, plan: OffloadPlan, checkpoint_bytes: int) -> int:
        """Return the RAM that a rank needs besides its GPUs' memory: the process, the CPU's weights, and buffers."""
        on_gpu = bool(assignment.devices)
        n_cpu_layers = assignment.first_layer  # The GPUs hold the remaining layers.
        ram_bytes = engine_profile(LLAMACPP).runner_bytes + HOST_MARGIN_BYTES + (GPU_LIBRARY_BYTES if on_gpu else 0)
        ram_bytes += self._dense_and_cache_bytes_before[n_cpu_layers]
        ram_bytes += self._expert_bytes_before[assignment.first_expert_layer]
        if self._is_split:  # Rank 0 sends the weights to the other ranks, which takes temporary copies of a tensor.
            n_copies = 2 if self._is_rank0 else 1  # The sender has two copies, and a receiver has one.
            ram_bytes += TUNNEL_BYTES + n_copies * self._layout.largest_tensor_bytes
        if self._is_rank0:
            return ram_bytes + self._count_server_ram(plan, checkpoint_bytes, uses_gpu=on_gpu)
        if n_cpu_layers > 0:  # The CPU then needs a compute buffer.
            ram_bytes += self._size_model(self._card, on_gpu=on_gpu).compute_bytes(has_head=False)
        return ram_bytes + self._rpc_graph_bytes

    def _count_server_ram(self, plan: OffloadPlan, checkpoint_bytes: int, *, uses_gpu: bool) -> int:
        """Return the RAM that only rank 0 needs: the server's buffers, and the weights outside the model's layers."""
        memory = self._size_model(self._card, on_gpu=uses_gpu)
        tokenizer_bytes = engine_profile(LLAMACPP).vocab_token_bytes * self._card.vocab_size
        logit_bytes = 4 * plan.n_slots * self._card.vocab_size  # float32
        saved_state_bytes = plan.prompt_cache_bytes + plan.n_slots * plan.n_checkpoints * checkpoint_bytes
        speculation_bytes = self._count_speculation_ram(plan, on_gpu=uses_gpu)
        ram_bytes = tokenizer_bytes + logit_bytes + saved_state_bytes + speculation_bytes + memory.pooling_bytes()

        is_output_head_on_gpu = uses_gpu and self._can_offload_output_head
        ram_bytes += memory.compute_bytes(has_head=not is_output_head_on_gpu)  # The CPU's compute buffer.

        ram_bytes += self._layout.input_bytes  # The embeddings.
        ram_bytes += min(self._layout.lazy_bytes, _LAZY_ROWS_BYTES)
        if not uses_gpu:
            ram_bytes += self._count_draft_and_projector_bytes(on_gpu=False)
        if not self._can_offload_output_head:  # A head that can be offloaded is already counted as one of the layers.
            ram_bytes += self._layout.output_bytes
        return ram_bytes

    def _build_plan(self, assignment: _Assignment, memory: GgufMemory, checkpoint_bytes: int) -> OffloadPlan:
        """Return the llama.cpp configuration that carries out an assignment."""
        settings = self._settings
        generates_text = not self._layout.pooling  # Only embedding and reranking models have pooling.
        prompt_cache_bytes = 0
        if settings.has_prompt_cache and generates_text:
            prompt_cache_bytes = memory.sequence_bytes(self._context_tokens, self._draft_head)
            prompt_cache_bytes += settings.n_checkpoints * checkpoint_bytes
        # These layers are on GPUs, but any experts that they have stay in RAM.
        gpu_layers_without_experts = range(assignment.first_layer, assignment.first_expert_layer)
        cpu_expert_layers = tuple(filter(self._has_experts, gpu_layers_without_experts))
        may_draft = self._is_rank0 and settings.allows_lookup
        return OffloadPlan(
            cache_tokens=memory.cache_tokens,
            n_slots=memory.n_slots,
            batch_tokens=memory.batch_tokens,
            prompt_cache_bytes=prompt_cache_bytes,
            n_checkpoints=settings.n_checkpoints,
            cpu_expert_layers=cpu_expert_layers,
            expert_cache_bytes=assignment.expert_cache_bytes,
            lent_cache_bytes=assignment.lent_cache_bytes,
            has_gpu_head=self._can_offload_output_head,  # Means that the last GPU, if there is any, holds the head.
            defaults_to_lookup=may_draft and defaults_to_lookup(self._command, self._layout, is_split=self._is_split),
            defaults_to_mtp=settings.defaults_to_mtp,
        )

    def _has_experts(self, layer: int) -> bool:
        return self._expert_bytes_before[layer + 1] > self._expert_bytes_before[layer]

    def _to_offload(self, assignment: _Assignment) -> Offload:
        """Return an assignment's configuration and memory. With `--mmap-experts`, experts over budget stay on disk."""
        memory = self._size_model(self._card, on_gpu=bool(assignment.devices))
        checkpoint_bytes = count_checkpoint_bytes(self._command, self._context_tokens)
        plan = self._build_plan(assignment, memory, checkpoint_bytes)
        gpu_bytes = sum(part.memory_bytes for part in assignment.devices)
        total_bytes = self._count_ram(assignment, plan, checkpoint_bytes) + gpu_bytes
        excess_bytes = self._count_excess_bytes(assignment, total_bytes)

        mapped_bytes = 0
        if self._command.mmap_experts and not self._is_split:  # A split across machines ignores the option.
            cpu_expert_bytes = self._expert_bytes_before[assignment.first_expert_layer]
            mapped_bytes = min(excess_bytes, cpu_expert_bytes)
            plan = plan.model_copy(update={"mapped_bytes": mapped_bytes})
        devices = tuple(part.to_reservation() for part in assignment.devices)
        return Offload(plan, devices, memory_bytes=total_bytes - mapped_bytes, excess_bytes=excess_bytes - mapped_bytes)

    def _count_excess_bytes(self, assignment: _Assignment, total_bytes: int) -> int:
        """Return by how much an assignment that needs `total_bytes` of RAM and GPU memory is over budget, or 0."""
        # The GPUs were filled within their budgets, so only the RAM or the node's total can be exceeded.
        discrete_gpu_bytes = sum(part.memory_bytes for part in assignment.devices if not part.device.shares_ram)
        ram_bytes = total_bytes - discrete_gpu_bytes  # An integrated GPU takes its memory from the RAM.
        excess_bytes = max(0, ram_bytes - self._budget.ram_bytes)
        if self._budget.total_bytes is None:
            return excess_bytes
        return max(excess_bytes, total_bytes - self._budget.total_bytes)
