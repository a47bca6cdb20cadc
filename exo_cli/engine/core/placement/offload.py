"""Fit a GGUF model to one machine: which of its layers and experts go on each GPU, and which stay in RAM.

Every token reads all dense weights and the KV cache, but only a few experts. So the GPUs first get the dense weights
and caches of as many layers as fit, and then the experts of as many. llama.cpp requires the GPUs to hold the last
layers, in consecutive ranges, and the last GPU to hold the output head. In a split, the same goes for each `Stage`.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.devices import Device, DeviceReservation, OffloadPlan
from exo_cli.engine.core.placement.engines import engine_profile
from exo_cli.engine.core.placement.gguf_memory import GgufMemory, count_rpc_graph_bytes
from exo_cli.engine.core.protocol.commands import PlaceInstance

DEVICE_MARGIN_BYTES = 384 << 20
"""What a process takes on a card besides its buffers: the driver's context, the kernels and their scratch space."""
HOST_MARGIN_BYTES, GPU_LIBRARY_BYTES = 64 << 20, 512 << 20
"""RAM besides the buffers and the runner: the server's graphs, and a GPU's driver, libraries and shader compiler."""
TUNNEL_BYTES = 48 << 20
"""RAM of each rank of a split for its cipher, the blocks in transit and the helper of its private network."""
PROJECTOR_WORKSPACE_BYTES = 512 << 20
CPU_BATCH_TOKENS = 96
"""Bounds cancellation latency and decode stalls on a CPU. Smaller batches slow down prefill."""
MAX_SLOTS = 8
_N_CHECKPOINTS = 3
"""llama.cpp takes one just before the end of a prompt and one a batch earlier. With only the first, any earlier change
prefills the whole conversation again."""


class MachineBudget(NamedTuple):
    """The bytes that a new shard may use on a node: in RAM, on each GPU that llama.cpp can use, and in total."""

    ram_bytes: int
    devices: Sequence[tuple[Device, int]] = ()
    total_bytes: int | None = None


@dataclass(frozen=True, slots=True)
class Offload:
    """A model's place on a machine. `gpu_weight_bytes` has the dense weights on GPUs, then the experts there."""

    plan: OffloadPlan
    devices: tuple[DeviceReservation, ...]
    memory_bytes: int
    missing_bytes: int
    gpu_weight_bytes: tuple[int, int]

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
    """How much llama.cpp keeps besides the weights."""

    n_contexts: int
    n_slots: int
    has_prompt_cache: bool = True
    n_checkpoints: int = _N_CHECKPOINTS


SETTINGS = (
    Settings(2, MAX_SLOTS),
    Settings(2, 4),
    Settings(2, 2),
    Settings(1, 1),
    Settings(1, 1, has_prompt_cache=False),
    Settings(1, 1, has_prompt_cache=False, n_checkpoints=1),
)
"""From the most useful to the smallest. Each request reserves its longest length, so concurrency needs two contexts."""
_CONCURRENCY_RAM_FRACTION = 0.75
"""Concurrency is not worth the last of the RAM, which other models and programs need too."""


def plan_offload(command: PlaceInstance, context_tokens: int, budget: MachineBudget) -> Offload:
    """Return the most useful configuration that fits and moves no weights off the GPUs, or else the smallest."""
    smallest = plan_stage(command, context_tokens, SETTINGS[-1], budget)
    if smallest.missing_bytes or smallest.plan.mapped_bytes:
        return smallest
    for settings in SETTINGS[:-1]:
        offload = plan_stage(command, context_tokens, settings, budget)
        fits = not offload.missing_bytes and not offload.plan.mapped_bytes
        if fits and offload.gpu_weight_bytes >= smallest.gpu_weight_bytes:
            return offload
    return smallest


def plan_stage(
    command: PlaceInstance, context_tokens: int, settings: Settings, budget: MachineBudget, stage: Stage | None = None
) -> Offload:
    """Fit a stage, by default the whole model, to a machine with one choice of settings."""
    ram_bytes = int(budget.ram_bytes * _CONCURRENCY_RAM_FRACTION) if settings.n_slots > 1 else budget.ram_bytes
    return _Planner(command, context_tokens, settings, budget._replace(ram_bytes=ram_bytes), stage).plan()


def count_offloadable_bytes(card: ModelCard) -> tuple[int, int]:
    """Return the `Offload.gpu_weight_bytes` of a model that is wholly on GPUs."""
    layout = GgufMemory(card, 1, 1, 1).layout
    dense_bytes = sum(layer.dense_bytes for layer in layout.layers) + layout.output_bytes
    return dense_bytes, sum(layer.expert_bytes for layer in layout.layers)


def _split_name(llamacpp_name: str) -> tuple[str, int]:
    """Split a name such as `CUDA10` into its backend and its index."""
    backend = llamacpp_name.rstrip("0123456789")
    return backend, int(llamacpp_name.removeprefix(backend) or 0)


class _Assignment(NamedTuple):
    """The GPUs hold the layers from `first_layer` on, and the experts from `first_expert_layer` on."""

    first_layer: int
    first_expert_layer: int
    devices: tuple[DeviceReservation, ...] = ()


class _Planner:
    """Plans for one choice of settings. Layers count from the stage's first. A head on a GPU is one more layer."""

    def __init__(
        self,
        command: PlaceInstance,
        context_tokens: int,
        settings: Settings,
        budget: MachineBudget,
        stage: Stage | None,
    ) -> None:
        self._command, self._context_tokens, self._settings, self._budget = command, context_tokens, settings, budget
        self._card = card = command.model_card
        self._stage, self._is_first = stage, stage is None or stage.is_first
        # While an engine is being chosen, the draft model has no layout yet.
        self._draft = draft if isinstance(draft := command.draft, ModelCard) and draft.gguf_layout else None
        self._on_gpu = self._size_model(card, on_gpu=True)
        self._layout = layout = self._on_gpu.layout
        # In a split, the head is moved to rank 0 by its name, which a tied head shares with the embeddings.
        self._has_gpu_head = stage is None or (stage.is_first and not layout.is_tied)
        pattern = layout.pattern[stage.layers.start : stage.layers.stop] if stage else layout.pattern
        cache_bytes = [self._on_gpu.cache_bytes(spec) for spec in layout.specs]
        layers, head = [layout.specs[index] for index in pattern], [0] if self._has_gpu_head else []
        self._dense_bytes = [layer.dense_bytes for layer in layers] + [layout.output_bytes for _ in head]
        self._expert_bytes = [layer.expert_bytes for layer in layers] + head
        self._cache_bytes = [cache_bytes[index] for index in pattern] + head
        self._n_layers = len(layers)
        self._graph_bytes = 0 if self._is_first else sum(map(count_rpc_graph_bytes, layers))
        self._cpu_only = _Assignment(len(self._dense_bytes), len(self._dense_bytes))

    def _size_model(self, card: ModelCard, *, on_gpu: bool) -> GgufMemory:
        # The tokens of an image may attend to each other, so they must fit in one batch.
        is_large = on_gpu or self._card.projector_bytes or (self._stage and self._stage.group_has_gpu)
        batch_tokens = engine_profile("llamacpp").gpu_batch_tokens if is_large else CPU_BATCH_TOKENS
        cache_tokens = self._settings.n_contexts * self._context_tokens
        kv_bits = self._command.kv_bits if card is self._card else None  # A draft model's cache is not quantized.
        return GgufMemory(card, cache_tokens, self._settings.n_slots, batch_tokens, kv_bits)

    def plan(self) -> Offload:
        devices = self._select_devices()
        options = [self._reserve(self._assign(devices))]
        # Metal would wire the whole span of a mapped file in which it has tensors, including the experts between them.
        can_map = all(device.backend != "metal" for device, _ in devices)
        if options[0].missing_bytes or (options[0].plan.mapped_bytes and not can_map):
            # A GPU needs larger buffers and cannot page its experts, which matters if it shares the RAM or a limit.
            options += map(self._reserve, (self._assign(devices, with_experts=False), self._cpu_only))
        allowed = (each for each in options if can_map or not (each.devices and each.plan.mapped_bytes))
        return min(allowed, key=lambda each: each.missing_bytes)

    def _select_devices(self) -> list[tuple[Device, int]]:
        """Return the GPUs to use, largest first. An integrated GPU would slow down a card."""
        cards = [entry for entry in self._budget.devices if not entry[0].shares_ram]
        return sorted(cards or self._budget.devices, key=lambda entry: -entry[1])

    def _assign(self, devices: Sequence[tuple[Device, int]], *, with_experts: bool = True) -> _Assignment:
        """Put the most on the fewest GPUs. They keep llama.cpp's order, which the wheel cannot change."""
        options = [self._cpu_only]
        for count in range(1, len(devices) + 1):
            ordered = sorted(devices[:count], key=lambda entry: _split_name(entry[0].llamacpp_name or ""))
            options += self._list_assignments(ordered, with_experts=with_experts)
        return max(options, key=self._count_gpu_weights)

    def _list_assignments(self, devices: Sequence[tuple[Device, int]], *, with_experts: bool) -> Iterator[_Assignment]:
        """Yield the assignments that use all of `devices`: without experts, and with as many as fit."""
        n_layers = self._n_layers
        options = [self._fill(devices, n_layers if self._is_first else 0)]
        if with_experts and self._is_first and options[0].first_layer == 0:
            first = bisect_left(range(n_layers), True, key=lambda first: self._fill(devices, first).first_layer == 0)
            options.append(self._fill(devices, first))
        yield from (option for option in options if len(option.devices) == len(devices))

    def _fill(self, devices: Sequence[tuple[Device, int]], first_expert_layer: int) -> _Assignment:
        """Fill the GPUs from the last layer backwards."""
        whole = self._fill_around(devices, first_expert_layer, staging_bytes=0)
        if not self._is_first or (whole.first_layer == 0 and not any(self._expert_bytes[:first_expert_layer])):
            return whole
        return self._fill_around(devices, first_expert_layer, self._layout.largest_tensor_bytes)

    def _fill_around(
        self, devices: Sequence[tuple[Device, int]], first_expert_layer: int, staging_bytes: int
    ) -> _Assignment:
        """Fill the GPUs, but leave the first `staging_bytes` for the weights that prefill copies from RAM."""
        end, reservations = len(self._dense_bytes), list[DeviceReservation]()
        for position, (device, usable_bytes) in reversed(list(enumerate(devices))):
            used_bytes = self._on_gpu.compute_bytes(has_head=self._has_gpu_head and not reservations)
            used_bytes += 0 if device.shares_ram else DEVICE_MARGIN_BYTES
            if position == 0 and self._is_first:
                used_bytes += staging_bytes + self._count_companions(on_gpu=True)
            start = end
            while start > 0:
                layer_bytes = self._dense_bytes[start - 1] + self._cache_bytes[start - 1]
                layer_bytes += self._expert_bytes[start - 1] if start > first_expert_layer else 0
                if used_bytes + layer_bytes > usable_bytes:
                    break
                start, used_bytes = start - 1, used_bytes + layer_bytes
            if start < end:
                reservation = DeviceReservation(
                    device_id=device.device_id,
                    memory_bytes=used_bytes,
                    n_layers=end - start,
                    llamacpp_name=device.llamacpp_name,
                )
                reservations.insert(0, reservation)
            end = start
        return _Assignment(end, max(end, first_expert_layer), tuple(reservations))

    def _count_gpu_weights(self, assignment: _Assignment) -> tuple[int, int]:
        dense_bytes = sum(self._dense_bytes[assignment.first_layer :])
        return dense_bytes, sum(self._expert_bytes[assignment.first_expert_layer :])

    def _count_companions(self, *, on_gpu: bool) -> int:
        """Return the size of any draft model and image encoder. They go on the first GPU, or else in RAM."""
        size = self._card.projector_bytes + PROJECTOR_WORKSPACE_BYTES if self._card.projector_bytes else 0
        if self._draft is not None:
            size += self._size_model(self._draft, on_gpu=on_gpu).resident_bytes()
        return size

    def _count_ram(self, assignment: _Assignment, plan: OffloadPlan, checkpoint_bytes: int) -> int:
        """Return the RAM that the CPU's part of the model needs."""
        card, profile, on_gpu = self._card, engine_profile("llamacpp"), bool(assignment.devices)
        size = profile.runner_bytes + HOST_MARGIN_BYTES + (GPU_LIBRARY_BYTES if on_gpu else 0)
        size += sum(self._dense_bytes[: assignment.first_layer]) + sum(self._cache_bytes[: assignment.first_layer])
        size += sum(self._expert_bytes[: assignment.first_expert_layer])
        if self._stage:  # The sender of a tensor holds it twice, and the receiver once more than it keeps.
            size += TUNNEL_BYTES + (2 if self._is_first else 1) * self._layout.largest_tensor_bytes
        memory = self._size_model(card, on_gpu=on_gpu)
        if not self._is_first:
            return size + self._graph_bytes + (memory.compute_bytes(has_head=False) if assignment.first_layer else 0)
        size += (profile.vocab_token_bytes + 4 * plan.n_slots) * card.vocab_size
        size += 0 if on_gpu else self._count_companions(on_gpu=False)
        size += self._draft.embedding_bytes if self._draft else 0
        size += memory.compute_bytes(has_head=not (on_gpu and self._has_gpu_head))
        size += plan.prompt_cache_bytes + plan.n_slots * plan.n_checkpoints * checkpoint_bytes
        return size + self._layout.input_bytes + (0 if self._has_gpu_head else self._layout.output_bytes)

    def _reserve(self, assignment: _Assignment) -> Offload:
        settings, budget = self._settings, self._budget
        memory = self._size_model(self._card, on_gpu=bool(assignment.devices))
        checkpoint_bytes = memory.checkpoint_bytes(self._context_tokens)
        conversation_bytes = memory.sequence_bytes(self._context_tokens) + settings.n_checkpoints * checkpoint_bytes
        split_layers = range(assignment.first_layer, assignment.first_expert_layer)
        plan = OffloadPlan(
            cache_tokens=memory.cache_tokens,
            n_slots=memory.n_slots,
            batch_tokens=memory.batch_tokens,
            prompt_cache_bytes=conversation_bytes if settings.has_prompt_cache else 0,
            n_checkpoints=settings.n_checkpoints,
            cpu_expert_layers=tuple(index for index in split_layers if self._expert_bytes[index]),
            has_gpu_head=self._has_gpu_head,
        )
        in_ram = {device.device_id for device, _ in budget.devices if device.shares_ram}
        card_bytes = sum(each.memory_bytes for each in assignment.devices if each.device_id not in in_ram)
        total_bytes = self._count_ram(assignment, plan, checkpoint_bytes)
        total_bytes += sum(each.memory_bytes for each in assignment.devices)
        missing_bytes = max(0, total_bytes - card_bytes - budget.ram_bytes)
        if budget.total_bytes is not None:
            missing_bytes = max(missing_bytes, total_bytes - budget.total_bytes)
        mapped_bytes = 0
        if self._command.mmap_experts and self._stage is None:
            mapped_bytes = min(missing_bytes, sum(self._expert_bytes[: assignment.first_expert_layer]))
        return Offload(
            plan.model_copy(update={"mapped_bytes": mapped_bytes}),
            assignment.devices,
            total_bytes - mapped_bytes,
            missing_bytes - mapped_bytes,
            self._count_gpu_weights(assignment),
        )
