"""The speed model: the decode time of one request on any engine, from memory bandwidth and links.

A token reads every active weight once (Pope et al., "Efficiently Scaling Transformer Inference", 2022), and a message
costs latency plus size over bandwidth. Pipeline stages and hops add up. Tensor-parallel ranks wait for the slowest rank
and link. Attention over a long context and other load are ignored.
"""

from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import accumulate
from operator import truediv
from typing import NamedTuple, Protocol

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.devices import Device, DeviceReservation, OffloadPlan
from exo_cli.engine.core.links import best_links
from exo_cli.engine.core.placement.connectivity import ring_hops
from exo_cli.engine.core.placement.engines import engine_profile, has_gpu, is_offloaded
from exo_cli.engine.core.placement.ledger import Ledger
from exo_cli.engine.core.placement.memory import bits_per_weight
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import Edge, NodeFacts

MIN_SPEED_RATIO = 1.25
"""Speeds that differ by less than this are within the error of a measurement."""
_MIN_ESTIMATED_RATIO = 2.5
"""The same for the speed of nodes that have not been measured."""

# Assumed for memory that no node has timed: two channels of DDR4, a base Apple chip and a mid-range card.
_RAM_BYTES_PER_SECOND, _METAL_BYTES_PER_SECOND, _CARD_BYTES_PER_SECOND = 30e9, 100e9, 250e9
_UNPACKED_BITS = 8.5
"""A CPU unpacks every quantized width but 4 bits as slowly as it reads 8 bits."""

# Fixed costs. The CPU figures are checked by `python -m bench speed`; the GPU figures are assumptions.
_CPU_TOKEN_SECONDS, _GPU_TOKEN_SECONDS = 2e-3, 1e-3
_CPU_LAYER_SECONDS, _GPU_LAYER_SECONDS = 1e-4, 5e-5
_HOP_SECONDS = 1e-3
_DIRECT_STEP_SECONDS, _MLX_RING_STEP_SECONDS = 5e-5, 3e-4

# Assumptions about speculation. A coding agent copies about a third of its output, in runs of a few full windows.
_COPIED_FRACTION, _WINDOW_POSITIONS, _WINDOWS_PER_COPY = 1 / 3, 8, 4
_MODEL_ACCEPTANCE = 0.75
_DENSE_POSITION_COST, _MOE_POSITION_COST = 0.15, 0.55
"""What each further position adds to the compute time of a step. Each one reads its own experts."""


class Link(NamedTuple):
    """The figures of a link that the model uses."""

    rtt_seconds: float
    bytes_per_second: float


_SAME_HOST_LINK, _UNMEASURED_LINK = Link(4e-5, 2e9), Link(4e-3, 12.5e6)
"""A link counts as Wi-Fi until it is measured."""


class Rank(Protocol):
    """A shard of a plan or of an instance."""

    @property
    def node_id(self) -> str: ...
    @property
    def layers(self) -> range: ...
    @property
    def share(self) -> int: ...
    @property
    def devices(self) -> Sequence[DeviceReservation]: ...
    @property
    def offload(self) -> OffloadPlan | None: ...


class Rate(NamedTuple):
    """How fast a processor reads a model's weights, and whether the node has timed its kernels."""

    bytes_per_second: float
    is_measured: bool = False


class _Reads(NamedTuple):
    """The weights that one token reads on a rank, by the processor that reads them."""

    gpu_bytes: float
    cpu_bytes: float
    n_gpu_layers: int


def weights_per_second(facts: NodeFacts, card: ModelCard) -> float:
    """Return how fast MLX multiplies weights in the model's format on a node, or 0 if the node is unmeasured."""
    if (speed := facts.speed) is None:
        return 0.0
    bits = 32 if facts.widens and not has_gpu(facts) else max(1, card.bits or 16)
    if bits >= 16:
        return speed.float16 * 16 / bits
    if bits == 4:
        return speed.int4
    return min(speed.int4, speed.int8 * 8 / bits)  # The limit is the bytes read, or else unpacking them.


class SpeedModel:
    """The cost of one token of a command's model, on any shards in a cluster."""

    def __init__(self, state: State, command: PlaceInstance, ledger: Ledger) -> None:
        self._state, self._command, self._ledger = state, command, ledger
        self._card = card = command.model_card
        self._is_offloaded = is_offloaded(command.engine, card)
        self._rates = dict[tuple[str, bool], Rate]()
        # `_active_bytes[n]` is what a token reads in the first n layers, and `_expert_bytes[i]` of layer i's experts.
        if self._is_offloaded and (layout := card.gguf_layout):
            self._expert_bytes = [layer.expert_bytes - layer.inactive_bytes for layer in layout.layers]
            sizes = [layer.dense_bytes + layer.expert_bytes - layer.inactive_bytes for layer in layout.layers]
            self._head_bytes = float(layout.output_bytes)
        else:
            sizes = [spec.active_bytes for spec in card.layout.layers] if card.layout else []
            self._head_bytes = card.vocab_size * card.hidden_size * bits_per_weight(card) / 8
        self._active_bytes = [*accumulate(sizes or [card.layer_bytes] * card.n_layers, initial=0)]

    # Processors

    def cpu_rate(self, node_id: str) -> Rate:
        """Return the rate of a node's CPU."""
        if has_gpu(self._state.nodes[node_id].facts):
            return Rate(_RAM_BYTES_PER_SECOND)
        return self._get_mlx_rate(node_id, on_gpu=False)

    def gpu_rate(self, node_id: str, device: Device) -> Rate:
        """Return the rate of one of a node's GPUs."""
        if device.runs_mlx:
            return self._get_mlx_rate(node_id, on_gpu=True)
        if device.backend == "metal":
            return Rate(_METAL_BYTES_PER_SECOND)
        if device.shares_ram:
            return Rate(self.cpu_rate(node_id).bytes_per_second)
        return Rate(_CARD_BYTES_PER_SECOND)

    def best_rate(self, node_id: str) -> Rate:
        """Return the rate of the fastest processor that the command's engine can use on a node."""
        if self._is_offloaded:
            devices = (device for device in self._state.nodes[node_id].facts.devices if device.llamacpp_name)
            return max([self.cpu_rate(node_id), *(self.gpu_rate(node_id, device) for device in devices)])
        return self._get_mlx_rate(node_id, on_gpu=True) if self._runs_on_gpu(node_id) else self.cpu_rate(node_id)

    def list_distinct_speeds(self, node_ids: Iterable[str]) -> list[float] | None:
        """Return each node's best rate, or None if they differ by less than their error or only some are measured."""
        rates = [self.best_rate(node_id) for node_id in node_ids]
        speeds = [rate.bytes_per_second for rate in rates]
        if len({rate.is_measured for rate in rates}) > 1:
            return None
        min_ratio = MIN_SPEED_RATIO if rates[0].is_measured else _MIN_ESTIMATED_RATIO
        return speeds if max(speeds) >= min_ratio * min(speeds) else None

    def _runs_on_gpu(self, node_id: str) -> bool:
        """Return whether a shard that has no offload plan computes on the node's GPU."""
        return bool(engine_profile(self._command.engine).backends) and has_gpu(self._state.nodes[node_id].facts)

    def _get_mlx_rate(self, node_id: str, *, on_gpu: bool) -> Rate:
        if (node_id, on_gpu) not in self._rates:
            self._rates[node_id, on_gpu] = self._find_mlx_rate(node_id, on_gpu=on_gpu)
        return self._rates[node_id, on_gpu]

    def _find_mlx_rate(self, node_id: str, *, on_gpu: bool) -> Rate:
        """Return the rate of the processor that MLX uses: measured, else from its memory bandwidth, else assumed."""
        facts, bits = self._state.nodes[node_id].facts, bits_per_weight(self._card)
        if measured := weights_per_second(facts, self._card):
            return Rate(measured * bits / 8, is_measured=True)
        if on_gpu:
            assumed = _METAL_BYTES_PER_SECOND if "mlx_metal" in facts.backends else _CARD_BYTES_PER_SECOND
            return Rate(facts.bytes_per_second or assumed)
        # Nodes on one host read the same RAM, and other load only ever lowers a reading.
        nodes = self._state.all_nodes()
        neighbors = (nodes[other].facts for other in self._ledger.neighbors(node_id))
        bandwidth = max((each.bytes_per_second or 0 for each in neighbors if not has_gpu(each)), default=0)
        efficiency = 1 if self._card.bits == 4 else min(1, bits / _UNPACKED_BITS)
        return Rate((bandwidth or _RAM_BYTES_PER_SECOND) * efficiency)

    # Ranks

    def _count_reads(self, rank: Rank, *, has_head: bool) -> _Reads:
        layers, sums = rank.layers, self._active_bytes
        total_bytes = sums[layers.stop] - sums[layers.start] + has_head * self._head_bytes
        if rank.offload is None:
            on_gpu = bool(rank.devices) or self._runs_on_gpu(rank.node_id)
            return _Reads(total_bytes, 0, len(layers)) if on_gpu else _Reads(0, total_bytes, 0)
        if not rank.devices:
            return _Reads(0, total_bytes, 0)
        n_gpu_layers = sum(device.n_layers for device in rank.devices) - rank.offload.has_gpu_head
        gpu_bytes = sums[layers.stop] - sums[layers.stop - n_gpu_layers] + rank.offload.has_gpu_head * self._head_bytes
        gpu_bytes -= sum(self._expert_bytes[layer] for layer in rank.offload.cpu_expert_layers)
        return _Reads(gpu_bytes, total_bytes - gpu_bytes, n_gpu_layers)

    def _find_gpu_rate(self, rank: Rank) -> Rate:
        """Return the rate of the slowest GPU that a rank uses."""
        used_ids = {reservation.device_id for reservation in rank.devices}
        devices = (device for device in self._state.nodes[rank.node_id].facts.devices if device.device_id in used_ids)
        return min((self.gpu_rate(rank.node_id, device) for device in devices), default=self.best_rate(rank.node_id))

    def stage_seconds(self, rank: Rank, *, has_head: bool = False, n_positions: int = 1) -> float:
        """Return the time that a rank computes for one step of whole layers."""
        reads = self._count_reads(rank, has_head=has_head)
        seconds = reads.cpu_bytes / self.cpu_rate(rank.node_id).bytes_per_second
        if reads.gpu_bytes:
            seconds += reads.gpu_bytes / self._find_gpu_rate(rank).bytes_per_second
        n_cpu_layers = len(rank.layers) - reads.n_gpu_layers
        launch_seconds = reads.n_gpu_layers * _GPU_LAYER_SECONDS + n_cpu_layers * _CPU_LAYER_SECONDS
        return seconds * self._find_slowdown(n_positions) + launch_seconds

    def _find_slowdown(self, n_positions: int) -> float:
        layout = self._card.layout
        has_experts = n_positions > 1 and layout is not None and any(spec.inactive_bytes for spec in layout.specs)
        return 1 + (n_positions - 1) * (_MOE_POSITION_COST if has_experts else _DENSE_POSITION_COST)

    # Links

    @cached_property
    def _edges(self) -> dict[tuple[str, str], Edge]:
        return best_links(self._state)

    def list_hops(self, node_ids: Sequence[str]) -> list[tuple[str, str]]:
        """Return the (source, sink) pairs that a token travels. With llama.cpp, it returns to rank 0 each time."""
        if not self._is_offloaded:
            return ring_hops(node_ids)
        return [hop for other in node_ids[1:] for hop in ring_hops([node_ids[0], other])]

    def list_edges(self, node_ids: Sequence[str]) -> tuple[Edge, ...]:
        """Return the hops that have been measured."""
        return tuple(self._edges[hop] for hop in self.list_hops(node_ids) if hop in self._edges)

    def link(self, source: str, sink: str) -> Link:
        """Return the figures of the best link between two nodes."""
        edge = self._edges.get((source, sink))
        if edge is not None and edge.rtt_seconds is not None:
            return Link(edge.rtt_seconds, edge.bytes_per_second or _UNMEASURED_LINK.bytes_per_second)
        return _SAME_HOST_LINK if sink in self._ledger.neighbors(source) else _UNMEASURED_LINK

    def find_best_bandwidth(self, node_id: str) -> float:
        """Return the bytes per second of a node's fastest link."""
        return self._best_bandwidths.get(node_id, _UNMEASURED_LINK.bytes_per_second)

    @cached_property
    def _best_bandwidths(self) -> dict[str, float]:
        best = dict[str, float]()
        for (source, _), edge in self._edges.items():
            if edge.bytes_per_second:
                best[source] = max(best.get(source, 0), edge.bytes_per_second)
        return best

    def _transfer_seconds(self, source: str, sink: str, n_states: float) -> float:
        """Return the time to send hidden states, which are float32 unless MLX computes them on a GPU."""
        link = self.link(source, sink)
        size_bytes = n_states * self._card.hidden_size * (2 if self._runs_on_gpu(source) else 4)
        return link.rtt_seconds / 2 + size_bytes / link.bytes_per_second

    # Instances

    def gpu_fraction(self, ranks: Sequence[Rank]) -> float:
        """Return the part of a token's weights that GPUs read."""
        reads = [self._count_reads(rank, has_head=index == 0) for index, rank in enumerate(ranks)]
        gpu_bytes = sum(each.gpu_bytes for each in reads)
        return gpu_bytes / max(1, gpu_bytes + sum(each.cpu_bytes for each in reads))

    def is_measured(self, ranks: Sequence[Rank]) -> bool:
        """Return whether every processor that these ranks use has been timed."""
        for index, rank in enumerate(ranks):
            reads = self._count_reads(rank, has_head=index == 0)
            if reads.gpu_bytes and not self._find_gpu_rate(rank).is_measured:
                return False
            if reads.cpu_bytes and not self.cpu_rate(rank.node_id).is_measured:
                return False
        return True

    def tokens_per_second(self, ranks: Sequence[Rank]) -> float | None:
        """Return the rate to show to users, or None for an engine, transport or plan that the model does not cover."""
        is_modeled = self._command.engine in {"mlx", "llamacpp"} and self._command.transport != "rdma"
        reads_disk = any(rank.offload and rank.offload.mapped_bytes for rank in ranks)
        if not is_modeled or reads_disk or not all(rank.node_id in self._state.nodes for rank in ranks):
            return None
        return float(f"{1 / self.step_seconds(ranks):.3g}")

    def step_seconds(self, ranks: Sequence[Rank], n_positions: int = 1) -> float:
        """Return the time of one forward pass over `n_positions` tokens."""
        hops = self.list_hops([rank.node_id for rank in ranks])
        hop_seconds = [_HOP_SECONDS + self._transfer_seconds(*hop, n_positions) for hop in hops]
        seconds = _GPU_TOKEN_SECONDS if ranks[0].devices or self._runs_on_gpu(ranks[0].node_id) else _CPU_TOKEN_SECONDS
        if self._is_sliced(ranks):
            return seconds + sum(hop_seconds[:-1]) + self._sliced_seconds(ranks, n_positions)
        for index, rank in enumerate(ranks):
            seconds += self.stage_seconds(rank, has_head=index == 0, n_positions=n_positions)
        return seconds + sum(hop_seconds)

    def speculative_seconds(self, ranks: Sequence[Rank]) -> float:
        """Return the mean time per token with the placement's speculation, which pays each latency less often."""
        plain, draft = self.step_seconds(ranks), self._command.draft or "lookup"
        if draft == "none" or self._command.engine != "mlx":
            return plain
        latency = interval = self.step_seconds(ranks, _WINDOW_POSITIONS)
        if not self._is_sliced(ranks):  # Windows follow one another through a pipeline.
            others = (self.stage_seconds(rank, n_positions=_WINDOW_POSITIONS) for rank in ranks[1:])
            interval = max(self.step_seconds(ranks[:1], _WINDOW_POSITIONS), *others, latency / _WINDOWS_PER_COPY)
        copied = (latency + (_WINDOWS_PER_COPY - 1) * interval) / ((_WINDOWS_PER_COPY - 0.5) * _WINDOW_POSITIONS)
        if draft != "lookup":  # A model drafts new text too.
            plain = min(plain, self.step_seconds(ranks, 2) / (1 + _MODEL_ACCEPTANCE))
        return (1 - _COPIED_FRACTION) * plain + _COPIED_FRACTION * min(plain, copied)

    def _is_sliced(self, ranks: Sequence[Rank]) -> bool:
        return len(ranks) > 1 and len(ranks[0].layers) == self._card.n_layers

    @cached_property
    def _block_bytes(self) -> tuple[int, int, int]:
        """The weights that tensor parallelism divides, in the order of a `TensorSlice`."""
        layout = self._card.layout
        return layout.count_block_bytes() if layout else (0, 0, self._active_bytes[-1])

    def _sliced_seconds(self, ranks: Sequence[Rank], n_positions: int) -> float:
        """Each block ends in an all-reduce, so it takes as long as on the rank that is slowest at its part."""
        node_ids = [rank.node_id for rank in ranks]
        rates = [self.best_rate(node_id).bytes_per_second for node_id in node_ids]
        replicated_bytes = self._active_bytes[-1] - sum(self._block_bytes)
        seconds = self._head_bytes / rates[0] + replicated_bytes / min(rates)
        by_block = zip(*self._card.tensor_slices([rank.share for rank in ranks]), strict=True)
        for size_bytes, fractions in zip(self._block_bytes, by_block, strict=True):
            seconds += size_bytes * float(max(map(truediv, fractions, rates)))
        on_gpu = self._runs_on_gpu(node_ids[0])
        layer_seconds = _GPU_LAYER_SECONDS if on_gpu else _CPU_LAYER_SECONDS
        layer_seconds += 2 * self._all_reduce_seconds(node_ids, n_positions, on_gpu=on_gpu)
        return seconds * self._find_slowdown(n_positions) + self._card.n_layers * layer_seconds

    def _all_reduce_seconds(self, node_ids: Sequence[str], n_positions: int, *, on_gpu: bool) -> float:
        """CPU ranks pass whole vectors in N - 1 steps. MLX's ring passes 1/N of one in twice as many."""
        n, hops = len(node_ids), ring_hops(node_ids)
        if on_gpu:
            slowest = max(self._transfer_seconds(*hop, n_positions / n) for hop in hops)
            return 2 * (n - 1) * (_MLX_RING_STEP_SECONDS + slowest)
        return (n - 1) * (_DIRECT_STEP_SECONDS + max(self._transfer_seconds(*hop, n_positions) for hop in hops))
