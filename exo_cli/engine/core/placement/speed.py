"""The speed model: the prefill and decode time of one request on any engine, from memory bandwidth and links.

A token reads every active weight once (Pope et al., "Efficiently Scaling Transformer Inference", 2022), and a message
costs latency plus size over bandwidth. Pipeline stages and hops add up. Tensor-parallel ranks wait for the slowest rank
and link. Prefill is limited by compute instead, so it counts weights and not their bytes. Other load is ignored.
`SpeedModel.estimate` gives the best guess at one time. To compare plans or replicas, pass the results of
`SpeedModel.predict` to `common_scale.compare_times`.

A processor is a CPU or GPU, and its rate is the bytes of weights that it reads per second. The source of a rate is
"observed" (in the same work as another processor's), else "measured" (by a benchmark on synthetic weights), else
"estimated". Rates can be compared whatever their sources, because a processor that lacks some evidence is scaled like
those of its kind that have it.

Finished requests are timed against a prediction. The *basis* of that prediction is the processors that ran the request
and the rates assumed for them. An *observation* holds a basis and the *slowdown* of prefill and of decode, which is the
actual time divided by the predicted time. `card` is always the model card, which describes the model.
"""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from copy import copy
from functools import cached_property, partial
from itertools import accumulate
from statistics import fmean, median_low
from typing import Literal, NamedTuple, Protocol, Self

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.devices import CPU_ID, Device, DeviceReservation, OffloadPlan
from exo_cli.engine.core.engines import LLAMACPP, MLX, engine_name, engine_profile
from exo_cli.engine.core.links import best_links
from exo_cli.engine.core.observed_speeds import ModelClass, ObservedSpeed, Processor, SpeedBasis
from exo_cli.engine.core.placement.common_scale import (
    MIN_SPEED_RATIO,
    Evidence,
    Prediction,
    RequestPrediction,
    compare_times,
    extend_rates,
)
from exo_cli.engine.core.placement.connectivity import ring_hops
from exo_cli.engine.core.placement.engines import default_device, has_gpu, is_offloaded, runs_on
from exo_cli.engine.core.placement.gguf_drafts import defaults_to_lookup
from exo_cli.engine.core.placement.ledger import Ledger
from exo_cli.engine.core.placement.memory import bits_per_weight
from exo_cli.engine.core.placement.runtime_memory import MAX_CHUNK_TOKENS
from exo_cli.engine.core.placement.workloads import CHAT, RequestSize, RequestTime, Workload
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import Edge, NodeFacts

SpeedSource = Literal["observed", "measured", "estimated"]

MIN_ESTIMATED_RATIO = 2.5
"""Speeds that differ by less than this are within the error of an estimate."""
_MAX_CPU_OPTIMISM = 2
"""A CPU's predicted time may be too low by this factor."""
_MAX_READ_RATIO = 1.03
"""Steps of one model are equal work if their caches make the bytes that they read differ by less than this."""
_SMALL_MODEL_BYTES = 1 << 30
_KV_VALUE_BYTES = 2
_ALL_REDUCES_PER_LAYER = 2
_PIPELINE_CHUNK_TOKENS = 256
_MAX_CACHED_SHARE = 0.99
"""An expert cache starts empty, so it is never quite as good as a GPU that holds the experts."""

_BASIC_GPU_SLOWDOWN = 2
_CPU_PREFILL_COSTS = {8: 1.6, 16: 2.5, 32: 2.5}
"""By bits, relative to the 4-bit weights that the probe times. These are the ratios of exo's kernels on x86."""
_INT8_STORED_BITS = 8.5  # Scales and biases add half a bit to each weight.

# Fixed costs, which `python -m bench speed` checks on CPUs.
_CPU_TOKEN_SECONDS, _GPU_TOKEN_SECONDS = 2e-3, 5e-4
_CPU_LAYER_SECONDS = 1e-4
_HOP_SECONDS = 1e-3
_DIRECT_STEP_SECONDS, _MLX_RING_STEP_SECONDS = 5e-5, 3e-4
_DEVICE_WAIT_SECONDS = 5e-4
"""What a GPU loses by stopping for an encrypted all-reduce. This is an estimate: no GPU has run one."""

# Fitted to tests/data/published_speeds.toml by `python -m bench.published_speeds`.
_GPU_LAYER_SECONDS, _METAL_LAYER_SECONDS = 2.4e-5, 6.4e-5
_MOE_LAYER_COST, _MOE_PREFILL_COST = 3.2, 1.4
"""On a GPU, a layer with experts has these times a dense layer's fixed cost, and prefill cost per weight."""
_EXPERT_PADDING_TOKENS = 46
"""A GPU multiplies in tiles, so prefill costs each expert as much as this many more tokens per batch."""
_ATTENTION_COST = 1.5
"""The cost of a multiplication in attention, relative to one by a weight."""
_UPLOAD_BYTES_PER_SECOND = 36e9
"""A discrete GPU prefills the weights in RAM too, and copies them per batch. This counts unused experts as copied."""
_CACHE_MISS_BYTES_PER_SECOND = 25e9
"""What PCIe 4.0 x16 carries. The expert cache's misses are copied at this rate, unless the CPU computes them."""

# MLX on CUDA. The first is from MLX's own results on an H100 (its PR 3077), and the second from `bench.gpu` on an H200.
_MLX_CUDA_LAYER_SECONDS = 6e-5
_MLX_CUDA_CACHE_COST = 5.8
"""The time that a decode step takes for a byte of the KV cache, relative to a byte of weights."""

# Assumptions about speculation. A coding agent copies about a third of its output, in runs of a few full windows.
COPIED_FRACTION, _WINDOW_POSITIONS, _WINDOWS_PER_PASSAGE = 1 / 3, 8, 4
_MAX_WINDOWS_IN_FLIGHT = 4
_MODEL_ACCEPTANCE = 0.75
DENSE_POSITION_COST, _MOE_POSITION_COST = 0.15, 0.55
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
    """How fast a processor reads a model's weights, and prefills. `overhead` multiplies its fixed costs."""

    bytes_per_second: float
    prefill_weights_per_second: float
    source: SpeedSource = "estimated"
    overhead: float = 1.0

    def scale_to(self, bytes_per_second: float) -> Rate:
        """Estimate the rate of a processor of the same kind that has another bandwidth."""
        return Rate(bytes_per_second, self.prefill_weights_per_second * bytes_per_second / self.bytes_per_second)


_RAM_RATE, _METAL_RATE, _DISCRETE_GPU_RATE = Rate(30e9, 0.27e12), Rate(100e9, 1.5e12), Rate(250e9, 11e12)
"""Assumed until a node is measured: two channels of DDR4, a base Apple chip and a mid-range GPU."""


_ProcessorKey = tuple[str, str | None]
"""A node's ID, and that of a GPU or None for its CPU."""


def _to_key(processor: Processor) -> _ProcessorKey:
    return processor.node_id, processor.device_id


class _WholeModel(NamedTuple):
    """A rank that has every layer on one processor."""

    node_id: str
    layers: range
    devices: Sequence[DeviceReservation] = ()
    share: int = 1
    offload: None = None


class _Layer(NamedTuple):
    """The cache that a layer reads per position of the context, up to `window` positions. Values count as 16 bits."""

    kv_bytes: int
    window: int | None = None


class _Reads(NamedTuple):
    """The weights that one token reads on a rank, by the processor that reads them."""

    gpu_bytes: float
    cpu_bytes: float
    n_gpu_layers: int


class Benchmark(NamedTuple):
    """An engine on a GPU, or on the CPU if `gpu` is None."""

    engine: str
    gpu: Device | None

    def __str__(self) -> str:
        return f"{self.engine} on {self.gpu.device_id if self.gpu else CPU_ID}"


def list_missing_benchmarks(facts: NodeFacts) -> list[Benchmark]:
    """Return what a node can run but has not measured, in the order in which to measure it.

    A menu does not wait for all. A Mac's models run on MLX. Elsewhere, llama.cpp's GPUs have the weakest estimate.
    """
    missing = list[Benchmark]()
    measured_ids = {speed.device_id for speed in facts.llamacpp_speeds}
    if runs_on(LLAMACPP, facts):
        gpus = (gpu for gpu in facts.devices if gpu.llamacpp_name and gpu.device_id not in measured_ids)
        missing += (Benchmark(LLAMACPP, gpu) for gpu in gpus)
        if CPU_ID not in measured_ids:
            missing.append(Benchmark(LLAMACPP, None))
    if facts.speed is None and runs_on(MLX, facts):
        position = 0 if "mlx_metal" in facts.backends else len(missing)
        missing.insert(position, Benchmark(MLX, next((gpu for gpu in facts.devices if gpu.runs_mlx), None)))
    return missing


def weights_per_second(facts: NodeFacts, card: ModelCard) -> float:
    """Return a node's MLX matmul throughput at the model's bit width, or 0 if the node has not been benchmarked."""
    if (speed := facts.speed) is None:
        return 0.0
    stored_bits = max(1, card.bits or 16)  # None means 16. The lower bound guards against an invalid model config.
    upcasts_to_float32 = facts.widens and not has_gpu(facts)  # `widens` means that the CPU backend upcasts weights.
    bits = 32 if upcasts_to_float32 else stored_bits
    if bits == 4:
        return speed.int4
    # The benchmark covers only 4, 8 and 16 bits. For other widths, assume that the time grows with the bits read.
    if bits >= 16:
        return speed.float16 * 16 / bits
    return min(speed.int4, speed.int8 * 8 / bits)  # 4-bit weights are the fastest, so their throughput is the cap.


class SpeedModel:
    """The time of a request to a command's model, on any shards in a cluster."""

    def __init__(self, state: State, command: PlaceInstance, ledger: Ledger) -> None:
        self._state = state
        self._command = command
        self._ledger = ledger
        self._card = card = command.model_card
        self._uses_llamacpp = is_offloaded(command.engine, card)
        self._bandwidth_rate_cache = dict[tuple[str, bool], Rate]()  # By node ID, and whether the rate is the GPU's.
        self._cache_prefix_sums = dict[int, list[int]]()  # The key is the length of the context.

        # Count the active bytes, which are the weights that one token reads. They exclude the experts that it skips.
        if self._uses_llamacpp and (gguf_layout := card.gguf_layout):
            layers = gguf_layout.layers
            self._active_expert_bytes = [each.n_passes * (each.expert_bytes - each.inactive_bytes) for each in layers]
            bytes_per_layer = [
                each.n_passes * (each.dense_bytes + each.expert_bytes - each.inactive_bytes) for each in layers
            ]
            self._head_bytes = float(gguf_layout.output_bytes)
            inactive_bytes = [layer.inactive_bytes for layer in layers]
        else:  # `card.layout` describes the layers for other engines.
            specs = card.layout.layers if card.layout else ()
            self._active_expert_bytes = []  # Only llama.cpp can place a layer's experts on another processor.
            bytes_per_layer = [layer.active_bytes for layer in specs]
            self._head_bytes = card.vocab_size * card.hidden_size * bits_per_weight(card) / 8
            inactive_bytes = [layer.inactive_bytes for layer in specs]
        self._inactive_bytes: list[int] = inactive_bytes or [0] * card.n_layers
        self._has_experts = any(inactive_bytes)
        if not bytes_per_layer:  # Without a layout, all layers count as equal.
            bytes_per_layer = [card.layer_bytes] * card.n_layers
        self._active_bytes_prefix_sums = list(accumulate(bytes_per_layer, initial=0))
        self._total_active_bytes = self._active_bytes_prefix_sums[-1]
        self._token_bytes = round(self._total_active_bytes + self._head_bytes)

        self._observations = [speed for speed in state.speeds if speed.basis.model_class == self._model_class]
        self._observations.sort(key=self._rank_observation)
        self._basis_models = dict[SpeedBasis | None, Self]()

        self._devices = dict[_ProcessorKey, Device | None]()
        for node_id, node in state.nodes.items():
            self._devices[node_id, None] = None
            self._devices |= {(node_id, device.device_id): device for device in node.facts.devices}
        self._known_rates = dict[_ProcessorKey, Rate]()
        self._adopt_rates(self._find_mlx_rates())
        self._adopt_rates(self._find_llamacpp_rates())
        self._adopt_rates(self._find_observed_rates())

    # Observations

    def _rank_observation(self, observed: ObservedSpeed) -> tuple[bool, bool, int]:
        """Return a sort key that puts first the observations with enough samples, and of the most similar model."""
        is_empty = not (observed.decode_slowdown or observed.prefill_slowdown)
        return not observed.decode_slowdown, is_empty, abs(observed.basis.token_bytes - self._token_bytes)

    @cached_property
    def _model_class(self) -> ModelClass:
        """The traits that another model must share for its observed speed to predict this model's speed."""
        return ModelClass(
            engine=self._command.engine if self._card.server else engine_name(self._command.engine),
            bits=self._card.bits,
            has_experts=self._has_experts,
            is_small=self._total_active_bytes < _SMALL_MODEL_BYTES,
            batch_tokens=self._command.batch_tokens,
            has_expert_cache=self._command.wants_expert_cache,
            drafts_new_text=self._command.draft not in (None, "none", "lookup"),
        )

    def _to_processor(self, node_id: str, device: Device | None) -> Processor:
        if device is None:
            return Processor(node_id=node_id, threads=self._command.threads or self._state.nodes[node_id].facts.threads)
        return Processor(node_id=node_id, device_id=device.device_id, backend=device.backend)

    def _is_processor_unchanged(self, processor: Processor) -> bool:
        """Return whether a processor is in the cluster, and would run with the same backend or threads."""
        if processor.node_id not in self._state.nodes:
            return False
        return processor == self._to_processor(processor.node_id, self._devices.get(_to_key(processor)))

    def _list_processors(self, ranks: Sequence[Rank]) -> tuple[Processor, ...]:
        """Return the GPUs and CPUs that read any weights, sorted by node so that the rank order does not matter."""
        processors = list[Processor]()
        for index, rank in enumerate(ranks):
            devices = self._list_devices(rank)
            processors += (self._to_processor(rank.node_id, device) for device in devices)
            if not devices or self._count_reads(rank, has_head=index == 0).cpu_bytes:
                processors.append(self._to_processor(rank.node_id, None))
        return tuple(sorted(processors, key=lambda processor: processor.node_id))

    def _list_observed(self, ranks: Sequence[Rank]) -> list[ObservedSpeed]:
        """Return the speeds observed on exactly these ranks' processors with the same kind of split."""
        if not self._observations:
            return []
        subject = self._list_processors(ranks), self._is_tensor_parallel(ranks)
        return [
            each for each in self._observations if (each.basis.processors, each.basis.is_tensor_parallel) == subject
        ]

    def _find_observed(self, ranks: Sequence[Rank]) -> ObservedSpeed | None:
        """Return the most relevant of those speeds that has enough samples, or None."""
        timed = (each for each in self._list_observed(ranks) if each.prefill_slowdown or each.decode_slowdown)
        return next(timed, None)

    def _find_similar(self, ranks: Sequence[Rank], depth: int) -> ObservedSpeed | None:
        """Return the observation whose slowdowns ranks that have none of their own are the most likely to share."""
        if not self._observations:
            return None
        kinds = self._find_kinds(self._list_processors(ranks))
        similar = list[ObservedSpeed]()
        for observed in self._observations:
            processors = observed.basis.processors
            is_usable = observed.decode_slowdown and all(map(self._is_processor_unchanged, processors))
            if is_usable and kinds & self._find_kinds(processors):
                similar.append(observed)

        def measure_similarity(observed: ObservedSpeed) -> tuple[bool, bool]:
            return self._find_kinds(observed.basis.processors) == kinds, observed.decode.is_timed_near(depth)

        return max(similar, key=measure_similarity, default=None)

    def find_basis(self, ranks: Sequence[Rank]) -> SpeedBasis:
        """Return the basis for predicting the speed of `ranks`: their processors, and the rate assumed for each."""
        for observed in self._list_observed(ranks):
            if observed.basis.token_bytes == self._token_bytes and observed.basis.prefill_weights_per_second:
                return observed.basis  # Reuse the basis of earlier requests, so that all slowdowns are comparable.
        processors = self._list_processors(ranks)
        rates = [self._find_rate(_to_key(processor)) for processor in processors]
        return SpeedBasis(
            model_class=self._model_class,
            token_bytes=self._token_bytes,
            processors=processors,
            is_tensor_parallel=self._is_tensor_parallel(ranks),
            bytes_per_second=tuple(max(1, round(rate.bytes_per_second)) for rate in rates),
            prefill_weights_per_second=tuple(max(1, round(rate.prefill_weights_per_second)) for rate in rates),
        )

    def _find_basis_rates(self, basis: SpeedBasis) -> dict[_ProcessorKey, Rate]:
        keys = [_to_key(processor) for processor in basis.processors]
        current_prefill = (self._find_rate(key).prefill_weights_per_second for key in keys)
        rates = map(Rate, basis.bytes_per_second, basis.prefill_weights_per_second or current_prefill)
        return dict(zip(keys, rates, strict=True))

    def with_basis(self, basis: SpeedBasis | None) -> Self:
        """Return a copy of this model that applies no slowdowns, and has its rates on the scale of `basis` if given."""
        if basis not in self._basis_models:
            model = self._basis_models[basis] = copy(self)
            model._observations = []
            model._basis_models = {}
            if basis is not None:
                model._adopt_rates(self._find_basis_rates(basis))
        return self._basis_models[basis]

    def _find_equal_work(self) -> dict[ObservedSpeed, float]:
        """Return the most observations of lone processors on one model, with their decode slowdowns at one depth.

        Slowdowns vary with the model, the depth and the drafts, so other timings do not say which processor is faster.
        """
        if self._model_class.drafts_new_text:
            return {}
        lone = list[ObservedSpeed]()
        for observed in self._observations:
            processor, *others = observed.basis.processors
            names_its_work = observed.basis.token_bytes and observed.decode.depths
            if names_its_work and not others and self._is_processor_unchanged(processor):
                lone.append(observed)
        groups = list[dict[ObservedSpeed, float]]()
        for reference in lone:
            is_similar = partial(self._is_similar_depth, median_low(reference.decode.depths))
            of_same_model = (each for each in lone if each.basis.token_bytes == reference.basis.token_bytes)
            slowdowns = ((each, each.decode.find_median(is_similar)) for each in of_same_model)
            groups.append({each: slowdown for each, slowdown in slowdowns if slowdown})
        return max(groups, key=len, default={})

    def _is_similar_depth(self, depth: int, other_depth: int) -> bool:
        whole = _WholeModel("", range(self._card.n_layers))
        fewer, more = sorted(self._token_bytes + self._count_cache_bytes(whole, each) for each in (depth, other_depth))
        return more <= _MAX_READ_RATIO * fewer

    def _find_observed_rates(self) -> dict[_ProcessorKey, Rate]:
        """Return rates in the ratio of the timings of equal work. The one that was least overrated keeps its value."""
        slowdowns = self._find_equal_work()
        if len(slowdowns) < 2:
            return {}
        has_prefill_timings = all(observed.prefill_slowdown for observed in slowdowns)
        timed = dict[_ProcessorKey, Rate]()
        for observed, slowdown in slowdowns.items():
            [(key, assumed)] = self._find_basis_rates(observed.basis).items()
            read_seconds = observed.basis.token_bytes / assumed.bytes_per_second
            token_seconds = slowdown * (read_seconds + self._estimate_fixed_seconds(key))
            timed[key] = self._find_rate(key).scale_to(observed.basis.token_bytes / token_seconds)
            if has_prefill_timings and observed.prefill_slowdown:
                prefill = assumed.prefill_weights_per_second / observed.prefill_slowdown
                timed[key] = timed[key]._replace(prefill_weights_per_second=prefill)
        pairs = [(self._find_rate(key), rate) for key, rate in timed.items()]
        read_scale = min(prior.bytes_per_second / rate.bytes_per_second for prior, rate in pairs)
        prefill_scale = min(prior.prefill_weights_per_second / rate.prefill_weights_per_second for prior, rate in pairs)
        return {
            key: Rate(read_scale * rate.bytes_per_second, prefill_scale * rate.prefill_weights_per_second, "observed")
            for key, rate in timed.items()
        }

    def _estimate_fixed_seconds(self, key: _ProcessorKey) -> float:
        """Return what a step of the whole model on one processor takes besides its reads."""
        node_id, device_id = key
        if device_id is None:
            return _CPU_TOKEN_SECONDS + self._card.n_layers * _CPU_LAYER_SECONDS
        return _GPU_TOKEN_SECONDS + self._card.n_layers * self._gpu_layer_seconds(node_id)

    # Processors

    def _find_kind(self, key: _ProcessorKey) -> tuple[object, ...]:
        """Return what processors must share for their rates to be estimated in the same way, with the same error."""
        if device := self._devices[key]:
            return device.backend, device.shares_ram, device.runs_mlx
        node_id, _ = key
        return CPU_ID, has_gpu(self._state.nodes[node_id].facts)

    def _find_kinds(self, processors: Sequence[Processor]) -> set[tuple[object, ...]]:
        return {self._find_kind(_to_key(processor)) for processor in processors}

    def _adopt_rates(self, rates: Mapping[_ProcessorKey, Rate]) -> None:
        """Use better rates for some processors, and scale the others of their kinds to match."""
        if not rates:
            return
        keys_by_kind = defaultdict[object, list[_ProcessorKey]](list)
        for key in self._devices:
            keys_by_kind[self._find_kind(key)].append(key)
        adopted = dict(rates)
        reads = {key: rate.bytes_per_second for key, rate in rates.items()}
        prefills = {key: rate.prefill_weights_per_second for key, rate in rates.items()}
        for keys in keys_by_kind.values():
            other_keys = [key for key in keys if key not in rates]
            if len(other_keys) in (0, len(keys)):
                continue
            priors = {key: self._find_rate(key) for key in keys}
            new_reads = extend_rates({key: priors[key].bytes_per_second for key in keys}, reads)
            new_prefills = extend_rates({key: priors[key].prefill_weights_per_second for key in keys}, prefills)
            # A scaled rate is only as good as the former rates, whose ratios it keeps.
            scales_by_estimate = any(priors[key].source == "estimated" for key in keys if key in rates)
            for key in other_keys:
                source = "estimated" if scales_by_estimate else priors[key].source
                adopted[key] = Rate(new_reads[key], new_prefills[key], source)
        self._known_rates = self._known_rates | adopted  # A copy of the model shares the old dictionary.

    def _find_mlx_rates(self) -> dict[_ProcessorKey, Rate]:
        """Return the rates that MLX's probe has measured. It times a node's GPU if MLX uses one, and else its CPU."""
        rates = dict[_ProcessorKey, Rate]()
        for (node_id, device_id), device in self._devices.items():
            facts = self._state.nodes[node_id].facts
            runs_mlx = device.runs_mlx if device else not has_gpu(facts)
            if runs_mlx and facts.speed:
                rates[node_id, device_id] = self._find_mlx_rate(node_id, on_gpu=device is not None)
        return rates

    def _find_llamacpp_rates(self) -> dict[_ProcessorKey, Rate]:
        """Return the rates that llama.cpp's probe has measured, if that is the engine."""
        if not self._uses_llamacpp:
            return {}
        rates = dict[_ProcessorKey, Rate]()
        for node_id, node in self._state.nodes.items():
            for speed in node.facts.llamacpp_speeds:
                device_id = None if speed.device_id == CPU_ID else speed.device_id
                rates[node_id, device_id] = Rate(speed.bytes_per_second, speed.prefill_weights_per_second, "measured")
        return rates

    def _find_rate(self, key: _ProcessorKey) -> Rate:
        node_id, _ = key
        device = self._devices.get(key)
        return self.gpu_rate(node_id, device) if device else self.cpu_rate(node_id)

    def cpu_rate(self, node_id: str) -> Rate:
        """Return the rate of a node's CPU."""
        if known := self._known_rates.get((node_id, None)):
            return known
        if has_gpu(self._state.nodes[node_id].facts):  # MLX's measurements are then of the GPU.
            return _RAM_RATE
        return self._get_bandwidth_rate(node_id, on_gpu=False)

    def gpu_rate(self, node_id: str, device: Device) -> Rate:
        """Return the rate of one of a node's GPUs: as timed, else as MLX runs on it, else assumed from its kind."""
        if known := self._known_rates.get((node_id, device.device_id)):
            return known
        if device.runs_mlx:
            return self._get_bandwidth_rate(node_id, on_gpu=True)
        if device.backend == "metal":
            return _METAL_RATE
        if device.shares_ram:  # An integrated GPU reads the same RAM as the CPU. A basic one is slower.
            cpu = self.cpu_rate(node_id)
            slowdown = _BASIC_GPU_SLOWDOWN if device.is_basic else 1
            return _METAL_RATE.scale_to(cpu.bytes_per_second / slowdown)._replace(overhead=slowdown)
        return _DISCRETE_GPU_RATE

    def best_rate(self, node_id: str) -> Rate:
        """Return the rate of the fastest processor that the command's engine can use on a node."""
        facts = self._state.nodes[node_id].facts
        if self._uses_llamacpp:
            rates = [self.cpu_rate(node_id)]
            rates += [self.gpu_rate(node_id, device) for device in facts.devices if device.llamacpp_name]
            return max(rates)
        if not self._runs_on_gpu(node_id):
            return self.cpu_rate(node_id)
        gpu = default_device(self._command.engine, facts)
        if gpu is None:  # An older log lists no devices, even for a node with a GPU.
            return self._find_mlx_rate(node_id, on_gpu=True)
        return self.gpu_rate(node_id, gpu)

    def list_unwanted_gpus(self, node_id: str) -> list[Device]:
        """Return the GPUs that llama.cpp must leave idle: all if the CPU was requested, else slow integrated ones."""
        if not self._uses_llamacpp or self._command.processor == "gpu":
            return []
        devices = [device for device in self._state.nodes[node_id].facts.devices if device.llamacpp_name]
        if self._command.processor == "cpu":
            return devices
        return [device for device in devices if device.is_integrated and not self._beats_cpu(node_id, device)]

    def find_gpu_source(self, node_id: str, device: Device) -> SpeedSource:
        """Return the evidence behind the time of the whole model on one GPU."""
        return self.find_source(self._place_whole_model(node_id, device))

    def _place_whole_model(self, node_id: str, gpu: Device | None) -> list[_WholeModel]:
        # The reservation only tells the speed model which GPU to use. Its sizes are ignored.
        devices = [DeviceReservation(device_id=gpu.device_id, memory_bytes=0, n_layers=0)] if gpu else []
        return [_WholeModel(node_id, range(self._card.n_layers), devices)]

    def _beats_cpu(self, node_id: str, device: Device) -> bool:
        """Return whether an integrated GPU would serve a chat request faster than the node's CPU."""
        is_usually_faster = not device.is_basic  # A "basic" GPU is of a product family that tends to lose to a CPU.
        on_cpu, on_gpu = self._place_whole_model(node_id, None), self._place_whole_model(node_id, device)
        gpu_source = self.find_source(on_gpu)
        if gpu_source == "estimated":
            return is_usually_faster  # The GPU has not been timed, so go by its family.
        are_both_observed = self.find_source(on_cpu) == gpu_source == "observed"
        cpu_time, gpu_time = compare_times([self.predict(ranks, CHAT) for ranks in (on_cpu, on_gpu)])
        if is_usually_faster and not are_both_observed:  # Give such a GPU the benefit of the doubt.
            return gpu_time.seconds < _MAX_CPU_OPTIMISM * cpu_time.seconds
        return gpu_time.seconds < cpu_time.seconds

    def list_distinct_speeds(self, node_ids: Sequence[str]) -> list[float] | None:
        """Return each node's speed in bytes per second, or None unless some node is known to be clearly faster."""
        rates = [self.best_rate(node_id) for node_id in node_ids]
        speeds = [rate.bytes_per_second for rate in rates]
        min_ratio = MIN_ESTIMATED_RATIO if any(rate.source == "estimated" for rate in rates) else MIN_SPEED_RATIO
        return speeds if max(speeds) >= min_ratio * min(speeds) else None

    def _runs_on_gpu(self, node_id: str) -> bool:
        """Return whether a shard that has no offload plan computes on the node's GPU."""
        engine, facts = self._command.engine, self._state.nodes[node_id].facts
        profile = engine_profile(engine)
        if profile.backends:
            return has_gpu(facts)
        return profile.memory != "offload" and default_device(engine, facts) is not None

    def _get_bandwidth_rate(self, node_id: str, *, on_gpu: bool) -> Rate:
        """Return the estimate that the node's bandwidth test gives for the processor that MLX uses."""
        if (node_id, on_gpu) not in self._bandwidth_rate_cache:
            estimate = self._estimate_gpu_rate if on_gpu else self._estimate_cpu_rate
            self._bandwidth_rate_cache[node_id, on_gpu] = estimate(node_id)
        return self._bandwidth_rate_cache[node_id, on_gpu]

    def _find_mlx_rate(self, node_id: str, *, on_gpu: bool) -> Rate:
        """Return the rate of the processor that MLX uses: from the node's matmul benchmark, or else an estimate."""
        facts = self._state.nodes[node_id].facts
        estimate = self._get_bandwidth_rate(node_id, on_gpu=on_gpu)
        if facts.speed is None:
            return estimate
        bandwidth = weights_per_second(facts, self._card) * bits_per_weight(self._card) / 8
        prefill = facts.speed.prefill or estimate.scale_to(bandwidth).prefill_weights_per_second
        return Rate(bandwidth, prefill, "measured")

    def _estimate_gpu_rate(self, node_id: str) -> Rate:
        facts = self._state.nodes[node_id].facts
        assumed = _METAL_RATE if "mlx_metal" in facts.backends else _DISCRETE_GPU_RATE
        return assumed.scale_to(facts.bytes_per_second or assumed.bytes_per_second)

    def _estimate_cpu_rate(self, node_id: str) -> Rate:
        """Estimate the rate of a node's CPU from the RAM bandwidth of its host."""
        # All nodes on a host read the same RAM. Take their best measurement, because other load can only lower one.
        nodes = self._state.all_nodes()
        facts_on_host = (nodes[other_id].facts for other_id in self._ledger.neighbors(node_id))
        ram_bandwidths = (facts.bytes_per_second or 0 for facts in facts_on_host if not has_gpu(facts))
        bandwidth = max(ram_bandwidths, default=0) or _RAM_RATE.bytes_per_second
        if self._card.bits == 4:  # A CPU unpacks 4-bit weights as fast as it can read them.
            return _RAM_RATE.scale_to(bandwidth)
        # Any other weight of under 8 bits takes as long as an 8-bit weight, so part of the bandwidth goes unused.
        used_fraction = min(1, bits_per_weight(self._card) / _INT8_STORED_BITS)
        return _RAM_RATE.scale_to(bandwidth * used_fraction)

    # Ranks

    def _count_reads(self, rank: Rank, *, has_head: bool) -> _Reads:
        """Divide the weights that one token reads on a rank between its GPUs and CPU. `has_head` adds the LM head."""
        layers = rank.layers
        prefix_sums = self._active_bytes_prefix_sums
        head_bytes = self._head_bytes if has_head else 0.0
        total_bytes = prefix_sums[layers.stop] - prefix_sums[layers.start] + head_bytes
        if not rank.devices and (rank.offload or not self._runs_on_gpu(rank.node_id)):
            return _Reads(gpu_bytes=0, cpu_bytes=total_bytes, n_gpu_layers=0)
        if (offload := rank.offload) is None:
            return _Reads(gpu_bytes=total_bytes, cpu_bytes=0, n_gpu_layers=len(layers))
        # llama.cpp's GPUs hold a rank's last layers. `device.n_layers` counts the LM head as one.
        n_gpu_layers = sum(device.n_layers for device in rank.devices) - offload.has_gpu_head
        gpu_head_bytes = head_bytes if offload.has_gpu_head else 0.0
        layer_bytes = prefix_sums[layers.stop] - prefix_sums[layers.stop - n_gpu_layers]
        # Some GPU layers leave their experts in RAM. The CPU reads those experts, except for hits in the GPU's cache.
        ram_expert_bytes = sum(self._active_expert_bytes[layer] for layer in offload.cpu_expert_layers)
        gpu_bytes = layer_bytes + gpu_head_bytes - ram_expert_bytes * (1 - self._estimate_hit_rate(offload))
        return _Reads(gpu_bytes, total_bytes - gpu_bytes, n_gpu_layers)

    def _estimate_hit_rate(self, offload: OffloadPlan) -> float:
        """Return the share of a token's experts that the expert cache holds. Its rank has the whole model.

        Tokens favor some experts, the more so the sparser the mixture. This curve gives a tenth of Flash-Next's experts
        the 72% that Strata reports, and a dense model no more than its cached share.
        """
        if not offload.expert_cache_bytes:
            return 0.0
        active_bytes = sum(self._active_expert_bytes[layer] for layer in offload.cpu_expert_layers)
        expert_bytes = active_bytes + sum(self._inactive_bytes[layer] for layer in offload.cpu_expert_layers)
        cached_share = (offload.expert_cache_bytes + offload.lent_cache_bytes) / expert_bytes
        return math.pow(min(cached_share, _MAX_CACHED_SHARE), math.sqrt(active_bytes / expert_bytes))

    def _list_devices(self, rank: Rank) -> list[Device]:
        used_ids = {reservation.device_id for reservation in rank.devices}
        return [device for device in self._state.nodes[rank.node_id].facts.devices if device.device_id in used_ids]

    def _find_gpu_rate(self, rank: Rank) -> Rate:
        """Return the combined rate of a rank's GPUs, which run their layers in turn."""
        devices = self._list_devices(rank)
        rates = [self.gpu_rate(rank.node_id, device) for device in devices]
        if len(rates) < 2:
            return rates[0] if rates else self.best_rate(rank.node_id)
        n_layers = {reservation.device_id: reservation.n_layers for reservation in rank.devices}
        weights = [n_layers[device.device_id] or 1 for device in devices]
        return min(rates)._replace(
            bytes_per_second=1 / fmean([1 / rate.bytes_per_second for rate in rates], weights),
            prefill_weights_per_second=1 / fmean([1 / rate.prefill_weights_per_second for rate in rates], weights),
        )

    def _find_main_rate(self, rank: Rank) -> Rate:
        """Return the rate of the processor that holds most of a rank's cache."""
        n_gpu_layers = self._count_reads(rank, has_head=False).n_gpu_layers
        return self._find_gpu_rate(rank) if 2 * n_gpu_layers > len(rank.layers) else self.cpu_rate(rank.node_id)

    def stage_seconds(self, rank: Rank, *, has_head: bool = False, n_positions: float = 1) -> float:
        """Return a pipeline rank's compute time for one step over `n_positions`: reading weights, plus fixed costs."""
        reads = self._count_reads(rank, has_head=has_head)
        cpu = self.cpu_rate(rank.node_id)
        read_seconds = reads.cpu_bytes / cpu.bytes_per_second
        n_cpu_layers = len(rank.layers) - reads.n_gpu_layers
        if rank.offload and rank.offload.expert_cache_bytes:
            cpu_share = (self._command.expert_cpu_percent or 0) / 100
            upload_seconds = (1 - cpu_share) * reads.cpu_bytes / _CACHE_MISS_BYTES_PER_SECOND
            read_seconds = max(cpu_share * read_seconds, upload_seconds)
        if rank.offload and not rank.offload.lent_cache_bytes:  # Otherwise the GPU handles its cache without the CPU.
            n_cpu_layers += len(rank.offload.cpu_expert_layers)
        launch_seconds = n_cpu_layers * _CPU_LAYER_SECONDS
        if reads.gpu_bytes:
            gpu = self._find_gpu_rate(rank)
            read_seconds += reads.gpu_bytes / gpu.bytes_per_second
            launch_seconds += reads.n_gpu_layers * self._gpu_layer_seconds(rank.node_id) * gpu.overhead
        return read_seconds * self._multi_token_factor(n_positions) + launch_seconds

    def _gpu_layer_seconds(self, node_id: str) -> float:
        is_mac = self._state.nodes[node_id].facts.platform.startswith("darwin")
        seconds = _METAL_LAYER_SECONDS if is_mac else _GPU_LAYER_SECONDS
        if self._runs_mlx_on_cuda(node_id):
            seconds = _MLX_CUDA_LAYER_SECONDS
        return seconds * _MOE_LAYER_COST if self._has_experts else seconds

    def _runs_mlx_on_cuda(self, node_id: str) -> bool:
        is_mlx_engine = "mlx_cuda" in engine_profile(self._command.engine).backends
        return is_mlx_engine and "mlx_cuda" in self._state.nodes[node_id].facts.backends

    def _multi_token_factor(self, n_positions: float) -> float:
        return 1 + (n_positions - 1) * (_MOE_POSITION_COST if self._has_experts else DENSE_POSITION_COST)

    @cached_property
    def _layers(self) -> list[_Layer]:
        """Each layer's KV cache bytes per position and its sliding window, from whichever layout the card has."""
        card = self._card
        if self._uses_llamacpp and card.gguf_layout:
            return [_Layer(_KV_VALUE_BYTES * layer.kv_size, layer.window) for layer in card.gguf_layout.layers]
        if card.layout is None:
            return [_Layer(card.kv_bytes(tokens=1, n_layers=1, bytes_per_number=_KV_VALUE_BYTES))] * card.n_layers
        layers = list[_Layer]()
        for spec in card.layout.layers:
            if attention := spec.attention:
                layers.append(_Layer(_KV_VALUE_BYTES * attention.n_kv_heads * attention.kv_size, attention.window))
            else:
                layers.append(_Layer(kv_bytes=0))
        return layers

    def _count_cache_bytes(self, rank: Rank, context_tokens: int) -> int:
        if context_tokens not in self._cache_prefix_sums:
            sizes = (layer.kv_bytes * min(context_tokens, layer.window or context_tokens) for layer in self._layers)
            self._cache_prefix_sums[context_tokens] = list(accumulate(sizes, initial=0))
        prefix_sums = self._cache_prefix_sums[context_tokens]
        return prefix_sums[rank.layers.stop] - prefix_sums[rank.layers.start]

    def _prefill_stage_seconds(self, rank: Rank, n_tokens: int, context_tokens: int) -> float:
        """Return a rank's time for each of `n_tokens`: its multiplications, and any copy of weights to a GPU."""
        reads = self._count_reads(rank, has_head=False)
        weights_per_byte = 8 / bits_per_weight(self._card)
        # Each query head multiplies by every value in its KV cache.
        n_cached_values = self._count_cache_bytes(rank, context_tokens) / _KV_VALUE_BYTES
        attention_weights = _ATTENTION_COST * n_cached_values * self._card.n_heads / self._card.n_kv_heads
        cpu_rate = self.cpu_rate(rank.node_id).prefill_weights_per_second
        cpu_seconds = reads.cpu_bytes * weights_per_byte * _CPU_PREFILL_COSTS.get(self._card.bits or 16, 1) / cpu_rate
        if not reads.gpu_bytes:
            return cpu_seconds + attention_weights * _CPU_PREFILL_COSTS[16] / cpu_rate

        gpu_rate = self._find_gpu_rate(rank).prefill_weights_per_second
        batch_tokens = min(rank.offload.batch_tokens, max(n_tokens, 1)) if rank.offload else MAX_CHUNK_TOKENS
        inactive_bytes = sum(self._inactive_bytes[layer] for layer in rank.layers)
        padding_bytes = inactive_bytes * min(1, _EXPERT_PADDING_TOKENS / batch_tokens)
        gpu_weights = (
            (reads.gpu_bytes + padding_bytes) * weights_per_byte * (_MOE_PREFILL_COST if inactive_bytes else 1)
        )
        seconds = (gpu_weights + attention_weights) / gpu_rate
        is_looped = self._card.gguf_layout and self._card.gguf_layout.is_looped  # Its weights are never uploaded.
        if rank.offload is None or is_looped or all(device.shares_ram for device in self._list_devices(rank)):
            return seconds + cpu_seconds
        layers_in_ram = (*rank.layers[: len(rank.layers) - reads.n_gpu_layers], *rank.offload.cpu_expert_layers)
        ram_bytes: float = reads.cpu_bytes + sum(self._inactive_bytes[layer] for layer in layers_in_ram)
        if rank.offload.expert_cache_bytes:  # A batch uses all experts, and takes back what it has lent to the cache.
            ram_bytes = sum(self._active_expert_bytes[layer] + self._inactive_bytes[layer] for layer in layers_in_ram)
            ram_bytes -= rank.offload.expert_cache_bytes
        upload_seconds = ram_bytes / _UPLOAD_BYTES_PER_SECOND / batch_tokens
        return seconds + reads.cpu_bytes * weights_per_byte / gpu_rate + upload_seconds

    # Links

    @cached_property
    def _edges(self) -> dict[tuple[str, str], Edge]:
        return best_links(self._state)

    def list_hops(self, node_ids: Sequence[str]) -> list[tuple[str, str]]:
        """Return the (source, sink) pairs that a token travels. With llama.cpp, it returns to rank 0 each time."""
        if not self._uses_llamacpp:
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
        link = self.link(source, sink)
        return link.rtt_seconds / 2 + n_states * self._hidden_state_bytes(source) / link.bytes_per_second

    def _hidden_state_bytes(self, node_id: str) -> int:
        """Return the size of a hidden state, which is float32 unless MLX computes it on a GPU."""
        return self._card.hidden_size * (2 if self._runs_on_gpu(node_id) else 4)

    # Instances

    def gpu_fraction(self, ranks: Sequence[Rank]) -> float:
        """Return the part of a token's weights that GPUs read."""
        reads = [self._count_reads(rank, has_head=index == 0) for index, rank in enumerate(ranks)]
        gpu_bytes = sum(rank_reads.gpu_bytes for rank_reads in reads)
        cpu_bytes = sum(rank_reads.cpu_bytes for rank_reads in reads)
        return gpu_bytes / max(1, gpu_bytes + cpu_bytes)

    def find_source(self, ranks: Sequence[Rank]) -> SpeedSource:
        """Return the weakest kind of evidence (observed, measured or estimated) behind these ranks' decode time."""
        if (observed := self._find_observed(ranks)) and observed.decode_slowdown:
            return "observed"
        if self._is_tensor_parallel(ranks) and self._encrypts_on_gpu(ranks[0].node_id):
            return "estimated"
        for index, rank in enumerate(ranks):
            reads = self._count_reads(rank, has_head=index == 0)
            if reads.gpu_bytes and self._find_gpu_rate(rank).source == "estimated":
                return "estimated"
            if reads.cpu_bytes and self.cpu_rate(rank.node_id).source == "estimated":
                return "estimated"
        return "measured"

    def tokens_per_second(self, ranks: Sequence[Rank]) -> float | None:
        """Return the rate to show to users, or None for an engine, transport or plan that the model does not cover."""
        is_modeled = engine_profile(self._command.engine).has_speed_model and self._command.transport != "rdma"
        reads_disk = any(rank.offload and rank.offload.mapped_bytes for rank in ranks)
        if not is_modeled or reads_disk or not all(rank.node_id in self._state.nodes for rank in ranks):
            return None
        first_token = self.estimate(ranks, RequestSize(new_tokens=0, output_tokens=1))
        return float(f"{1 / first_token.decode_seconds:.3g}")

    def estimate(self, ranks: Sequence[Rank], request: RequestSize, *, n_positions: float = 1) -> RequestTime:
        """Return the time of a request at its depth, corrected by the slowdown observed on these or similar ranks.

        Each output token takes one forward pass over `n_positions`.
        """
        observed = self._find_observed(ranks) or self._find_similar(ranks, request.decode_depth)
        model = self.with_basis(observed.basis) if observed else self  # Slowdowns are relative to that basis.
        prefill_at = partial(model._prefill_seconds, ranks, request.new_tokens)
        step_seconds = model._step_seconds(ranks, n_positions)

        def decode_at(depth: int) -> float:
            return request.output_tokens * (step_seconds + model._attention_seconds(ranks, depth))

        if observed is None:
            return RequestTime(prefill_at(request.prefill_depth), decode_at(request.decode_depth))
        prefill = observed.prefill if observed.prefill_slowdown else observed.decode  # Until prefill has been timed.
        return RequestTime(
            prefill.correct(prefill_at, request.prefill_depth), observed.decode.correct(decode_at, request.decode_depth)
        )

    def estimate_mean(self, ranks: Sequence[Rank], workload: Workload, *, with_drafts: bool = False) -> RequestTime:
        """Return the mean time of a workload's requests, including the cold ones."""
        prefill_seconds, decode_seconds = self.estimate(ranks, workload.request)
        if workload.cold_fraction:
            history = self.estimate(ranks, RequestSize(new_tokens=workload.request.cached_tokens, output_tokens=0))
            prefill_seconds += workload.cold_fraction * history.prefill_seconds
        if with_drafts:
            decode_seconds /= self.estimate_draft_speedup(ranks)
        return RequestTime(prefill_seconds, decode_seconds)

    def predict(self, ranks: Sequence[Rank], workload: Workload, *, with_drafts: bool = False) -> RequestPrediction:
        """Return `estimate_mean` with its evidence, for `compare_times`.

        A slowdown counts only if it is this model's. Other models count through the rates.
        """
        prior = self.with_basis(None).estimate_mean(ranks, workload, with_drafts=with_drafts)
        hardware = self._find_kinds(self._list_processors(ranks))
        kind = self._model_class, len(ranks), self._is_tensor_parallel(ranks), hardware
        create_prediction = partial(Prediction, kind, hardware=hardware)
        observed = self._find_observed(ranks)
        if observed is None or observed.basis.token_bytes != self._token_bytes:
            return RequestPrediction(create_prediction(prior.prefill_seconds), create_prediction(prior.decode_seconds))
        timed = self.estimate_mean(ranks, workload, with_drafts=with_drafts)
        prefill_evidence = Evidence(
            is_timed=True,
            has_same_phase=bool(observed.prefill_slowdown),
            has_similar_depth=observed.prefill.is_timed_near(workload.request.prefill_depth),
        )
        decode_evidence = Evidence(
            is_timed=bool(observed.decode_slowdown),
            has_similar_depth=observed.decode.is_timed_near(workload.request.decode_depth),
        )
        return RequestPrediction(
            create_prediction(prior.prefill_seconds, timed.prefill_seconds, prefill_evidence),
            create_prediction(prior.decode_seconds, timed.decode_seconds, decode_evidence),
        )

    def _prefill_seconds(self, ranks: Sequence[Rank], n_tokens: int, context_tokens: int) -> float:
        """Return the time to prefill `n_tokens` at a mean depth of `context_tokens`."""
        stage_times = [self._prefill_stage_seconds(rank, n_tokens, context_tokens) for rank in ranks]
        hops = self.list_hops([rank.node_id for rank in ranks])
        transfer_times = [
            self._hidden_state_bytes(source) / self.link(source, sink).bytes_per_second for source, sink in hops
        ]
        if self._is_tensor_parallel(ranks):
            all_reduce_seconds = _ALL_REDUCES_PER_LAYER * self._card.n_layers * max(transfer_times)
            if self._encrypts_on_gpu(ranks[0].node_id):
                all_reduce_seconds *= 2  # It sends float32 instead of 16 bits.
            return n_tokens * (self._find_slowest_share(ranks, stage_times) + all_reduce_seconds)
        # Once a chunk has filled the pipeline, its slowest part sets the pace.
        times = self._sum_by_processor(ranks, stage_times)
        chunk_tokens = _PIPELINE_CHUNK_TOKENS
        if len(ranks) > 1 and ranks[0].offload:
            # llama-server relays each rank's result to the next, so it waits for all but the last rank, which returns
            # nothing. If that rank uses its CPU as well as a GPU, the server waits for the CPU's layers too.
            chunk_tokens = ranks[0].offload.batch_tokens
            *relay_times, last_transfer_seconds, _ = transfer_times
            last_reads = self._count_reads(ranks[-1], has_head=False)
            if len(times) < len(ranks) or (last_reads.cpu_bytes and last_reads.gpu_bytes):
                times = [sum(times) + sum(relay_times), last_transfer_seconds]
            else:
                times = [sum(times[:-1]) + sum(relay_times), last_transfer_seconds, times[-1]]
        else:
            times += transfer_times
        n_serial = min(n_tokens, chunk_tokens)
        return n_serial * sum(times) + (n_tokens - n_serial) * max(times)

    def _sum_by_processor(self, ranks: Sequence[Rank], seconds: Sequence[float]) -> list[float]:
        """Return the times that can overlap. Ranks that use the same CPU or GPU of a host take turns."""
        totals = defaultdict[tuple[str, str], float](float)
        for rank, rank_seconds in zip(ranks, seconds, strict=True):
            device_id = rank.devices[0].device_id if rank.devices else CPU_ID
            totals[self._ledger.host_id(rank.node_id), device_id] += rank_seconds
        return list(totals.values())

    def _find_slowest_share(self, ranks: Sequence[Rank], seconds: Sequence[float]) -> float:
        """Return the time of work that tensor-parallel ranks divide, given the `seconds` that each would take alone."""
        weighted_seconds = [rank.share * alone for rank, alone in zip(ranks, seconds, strict=True)]
        return max(self._sum_by_processor(ranks, weighted_seconds)) / sum(rank.share for rank in ranks)

    def _attention_seconds(self, ranks: Sequence[Rank], context_tokens: int) -> float:
        """Return what reading the cache adds to a step."""
        seconds = list[float]()
        for rank in ranks:
            cost = _MLX_CUDA_CACHE_COST if self._runs_mlx_on_cuda(rank.node_id) else 1
            cache_bytes = self._count_cache_bytes(rank, context_tokens)
            seconds.append(cost * cache_bytes / self._find_main_rate(rank).bytes_per_second)
        return self._find_slowest_share(ranks, seconds) if self._is_tensor_parallel(ranks) else sum(seconds)

    def _step_seconds(self, ranks: Sequence[Rank], n_positions: float = 1) -> float:
        """Return the time of one forward pass over `n_positions` tokens with an empty cache."""
        hops = self.list_hops([rank.node_id for rank in ranks])
        hop_seconds = [_HOP_SECONDS + self._transfer_seconds(*hop, n_positions) for hop in hops]
        starts_on_gpu = ranks[0].devices or self._runs_on_gpu(ranks[0].node_id)
        seconds = _GPU_TOKEN_SECONDS if starts_on_gpu else _CPU_TOKEN_SECONDS  # The fixed cost of a step.
        if self._is_tensor_parallel(ranks):
            # The all-reduces already give rank 0 the result, so the ring's last hop, back to rank 0, is not needed.
            return seconds + sum(hop_seconds[:-1]) + self._tensor_parallel_seconds(ranks, n_positions)
        for index, rank in enumerate(ranks):
            seconds += self.stage_seconds(rank, has_head=index == 0, n_positions=n_positions)
        return seconds + sum(hop_seconds)

    def estimate_draft_speedup(self, ranks: Sequence[Rank]) -> float:
        """Return how many times as fast speculative decoding should make decode.

        `COPIED_FRACTION` of the output is assumed to be copied from the prompt, so prompt lookup can draft that part.
        The rest is new text, which only a draft model or an MTP head can speed up.
        """
        draft = self._command.draft or self._find_default_draft(ranks)
        if draft == "none" or not engine_profile(self._command.engine).has_speed_model:
            return 1
        if self._model_class.drafts_new_text and self.find_source(ranks) == "observed":
            return 1  # The observation includes the gain.
        plain_seconds = new_token_seconds = self._step_seconds(ranks)
        lookup_seconds = self._estimate_prompt_lookup_seconds(ranks)
        if draft != "lookup":  # With a draft model or MTP head, each step of new text verifies one draft token.
            drafted_seconds = self._step_seconds(ranks, n_positions=2) / (1 + _MODEL_ACCEPTANCE)
            new_token_seconds = min(new_token_seconds, drafted_seconds)
        copied_token_seconds = min(new_token_seconds, lookup_seconds)
        return plain_seconds / ((1 - COPIED_FRACTION) * new_token_seconds + COPIED_FRACTION * copied_token_seconds)

    def _find_default_draft(self, ranks: Sequence[Rank]) -> str:
        """Return what drafts without `--draft`. A plan gets the memory for lookup only after it has been compared."""
        offload, layout = ranks[0].offload, self._card.gguf_layout
        if offload is None or layout is None:
            return "lookup"
        if offload.defaults_to_mtp:
            return "mtp"
        return "lookup" if defaults_to_lookup(self._command, layout, is_split=len(ranks) > 1) else "none"

    def _estimate_prompt_lookup_seconds(self, ranks: Sequence[Rank]) -> float:
        """Return the time per token while prompt-lookup speculation copies a passage from the prompt."""
        # A window is the `_WINDOW_POSITIONS` draft tokens that one forward pass verifies.
        first_window_seconds = self._step_seconds(ranks, _WINDOW_POSITIONS)
        next_window_seconds = first_window_seconds
        if not self._is_tensor_parallel(ranks) and not ranks[0].offload:
            # Windows overlap in an MLX pipeline. The slowest stage and the cap on windows in flight limit the pace.
            first_stage = self._step_seconds(ranks[:1], _WINDOW_POSITIONS)  # With the LM head and a step's fixed cost.
            later_stages = (self.stage_seconds(rank, n_positions=_WINDOW_POSITIONS) for rank in ranks[1:])
            stage_times = self._sum_by_processor(ranks, [first_stage, *later_stages])
            next_window_seconds = max(*stage_times, first_window_seconds / _MAX_WINDOWS_IN_FLIGHT)
        passage_seconds = first_window_seconds + (_WINDOWS_PER_PASSAGE - 1) * next_window_seconds
        passage_tokens = (_WINDOWS_PER_PASSAGE - 0.5) * _WINDOW_POSITIONS  # The last window is half used.
        return passage_seconds / passage_tokens

    def _is_tensor_parallel(self, ranks: Sequence[Rank]) -> bool:
        return len(ranks) > 1 and len(ranks[0].layers) == self._card.n_layers

    @cached_property
    def _sharded_bytes_by_kind(self) -> tuple[int, int, int]:
        """The weights that tensor parallelism divides, in the order of a `TensorSlice`."""
        layout = self._card.layout
        return layout.count_block_bytes() if layout else (0, 0, self._total_active_bytes)

    def _tensor_parallel_seconds(self, ranks: Sequence[Rank], n_positions: float) -> float:
        """Return the time of a tensor-parallel step. Each attention, recurrent or MLP block awaits its slowest rank."""
        node_ids = [rank.node_id for rank in ranks]
        rates = [self.best_rate(node_id).bytes_per_second for node_id in node_ids]
        replicated_bytes = self._total_active_bytes - sum(self._sharded_bytes_by_kind)
        # Only rank 0 reads the output head. Every rank reads the replicated weights.
        read_seconds = self._head_bytes / rates[0]
        read_seconds += max(self._sum_by_processor(ranks, [replicated_bytes / rate for rate in rates]))
        # There are three kinds of block. `slices[rank][kind]` is the fraction of one kind's weights that a rank holds.
        slices = self._card.tensor_slices([rank.share for rank in ranks])
        for kind, sharded_bytes in enumerate(self._sharded_bytes_by_kind):
            seconds_per_byte = [rank_slice[kind] / rate for rank_slice, rate in zip(slices, rates, strict=True)]
            read_seconds += sharded_bytes * max(self._sum_by_processor(ranks, seconds_per_byte))
        on_gpu = self._runs_on_gpu(node_ids[0])
        overhead_per_layer = self._gpu_layer_seconds(node_ids[0]) if on_gpu else _CPU_LAYER_SECONDS
        overhead_per_layer += _ALL_REDUCES_PER_LAYER * self._all_reduce_seconds(node_ids, n_positions, on_gpu=on_gpu)
        return read_seconds * self._multi_token_factor(n_positions) + self._card.n_layers * overhead_per_layer

    def _encrypts_on_gpu(self, node_id: str) -> bool:
        return self._command.transport in (None, "tls") and self._runs_on_gpu(node_id)

    def _all_reduce_seconds(self, node_ids: Sequence[str], n_positions: float, *, on_gpu: bool) -> float:
        """Return the time of one all-reduce.

        CPU ranks pass whole vectors in N - 1 steps. MLX's ring passes 1/N of a vector in twice as many steps. With
        TLS, a GPU is taken to need at least the ring's time, for twice the bytes, after it has finished its work.
        """
        n = len(node_ids)
        hops = ring_hops(node_ids)
        if on_gpu:
            widening, wait_seconds = (2, _DEVICE_WAIT_SECONDS) if self._encrypts_on_gpu(node_ids[0]) else (1, 0.0)
            slowest = max(self._transfer_seconds(*hop, widening * n_positions / n) for hop in hops)
            return wait_seconds + 2 * (n - 1) * (_MLX_RING_STEP_SECONDS + slowest)
        slowest = max(self._transfer_seconds(*hop, n_positions) for hop in hops)
        return (n - 1) * (_DIRECT_STEP_SECONDS + slowest)
