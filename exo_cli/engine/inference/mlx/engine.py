"""The MLX engine, for a whole model or one rank of a sharded model.

MLX is not imported until `connect` or `load`, because a runner may first wait hours for a download.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, cast

from exo_cli.engine.core.models.capabilities import CAPABILITY_LABELS
from exo_cli.engine.core.models.sharding import is_splittable
from exo_cli.engine.core.models.vision import supports_image_input
from exo_cli.engine.core.models.weight_files import get_text_config
from exo_cli.engine.core.placement.runtime_memory import MAX_CHUNK_TOKENS, MIN_CHUNK_TOKENS, CacheBudget, RuntimeMemory
from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.strategies import STRATEGIES, load_strategy
from exo_cli.engine.core.tasks import ChatParams, GenerationParams
from exo_cli.engine.inference import (
    Cancelled,
    EngineConfig,
    EngineError,
    EngineOutput,
    GenerationResult,
    LoadResult,
    OperationCancelledError,
    Progress,
)
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.text.structured_output import GrammarQueue
from exo_cli.engine.system.resources import usable_cpu_count

if TYPE_CHECKING:
    from exo_cli.engine.core.protocol.secret import Secret
    from exo_cli.engine.core.rdma import DeviceMatrix
    from exo_cli.engine.inference.mlx.draft_model import DraftModel
    from exo_cli.engine.inference.mlx.loader import ModelDirectory, Precision
    from exo_cli.engine.inference.mlx.model_runner import ModelRunner, StageSpec
    from exo_cli.engine.inference.mlx.parallel import StrategyModule
    from exo_cli.engine.inference.mlx.parallel.profiler import RankProfiler
    from exo_cli.engine.inference.mlx.parallel.ring import FollowerRank, Ring
    from exo_cli.engine.inference.mlx.prefix_cache import DiskPrefixCache
    from exo_cli.engine.inference.mlx.scheduler import Scheduler, SchedulerConfig
    from exo_cli.engine.inference.mlx.speculation import SpeculationConfig
    from exo_cli.engine.inference.mlx.vision.encoder import VisionEncoder
    from exo_cli.engine.inference.text.tokenizer import ModelTokenizer

_CPU_WARMUP_CHUNK_TOKENS = 2
MAX_CONCURRENT_REQUESTS = 16
"""Up to this batch size, a decode step takes little longer than for a single request."""


class MlxEngine:
    """An `Engine` that runs models with MLX."""

    def __init__(self, setting: EngineConfig, argument: str) -> None:
        if argument:
            raise EngineError(f"the mlx engine takes no argument, got {argument!a}", "no_engine")
        if not setting.shard.layers:
            raise EngineError(f"rank {setting.shard.rank} has no layers", "bad_shard")
        self._config = setting
        self._tensor_parallel_size = load_strategy(setting.instance.strategy).tensor_parallel_size(
            setting.shard.world_size
        )
        self._ring: Ring | None = None
        self._model_runner: ModelRunner | None = None
        self._follower: FollowerRank | None = None
        self._tokenizer: ModelTokenizer | None = None
        self._default_sampling = Sampling()
        self._scheduler: Scheduler | None = None
        self._profiler: RankProfiler | None = None
        self._disk_cache: DiskPrefixCache | None = None
        self._vision: VisionEncoder | None = None
        self.seats = 1
        self.rdma_devices: DeviceMatrix | None = None
        self.ring_key: Secret | None = None
        self.draft_path: Path | None = None
        self._speculation: SpeculationConfig | None = None
        # An instance whose card has no layout may have 0.1.0 ranks, which know neither checkpoints nor memory queries.
        self._may_have_old_ranks = setting.shard.world_size > 1 and setting.instance.model_card.layout is None
        self._all_on_gpu = False
        self._supports_batching: bool | None = None
        self._tasks_received = self._tasks_finished = 0
        self._grammar_queue = GrammarQueue(lambda params: self._require_loaded()[1].precompile_grammar(params))

    def connect(self, ring: Sequence[str], rank: int) -> None:
        """Join the ring, unless this is the only rank."""
        if len(ring) != self._config.shard.world_size:
            raise EngineError(f"got {len(ring)} ring addresses for {self._config.shard.world_size} ranks", "no_ring")
        if len(ring) > 1:
            from exo_cli.engine.inference.mlx.parallel.channels import Channel, TlsChannel
            from exo_cli.engine.inference.mlx.parallel.jaccl import JacclChannel
            from exo_cli.engine.inference.mlx.parallel.ring import Ring

            channel: Channel | None = None
            if self.ring_key:
                channel = TlsChannel(ring, rank, self.ring_key)
            elif self.rdma_devices:
                channel = JacclChannel(ring[0], self.rdma_devices, rank)
            # An instance that 0.1.0 placed may still have 0.1.0 ranks.
            float32_wire = self._config.instance.model_card.splittable is None
            self._ring = Ring(ring, rank, float32_wire=float32_wire, channel=channel)

    def load(self, model_path: Path, on_progress: Progress, cancelled: Cancelled) -> LoadResult:
        """Load the shard's layers, and the tokenizer on rank 0."""
        from exo_cli.engine.inference.mlx import loader
        from exo_cli.engine.inference.mlx.cpu import ops
        from exo_cli.engine.inference.mlx.model_runner import StageSpec
        from exo_cli.engine.inference.mlx.speculation import SpeculationConfig, estimate_verify_costs
        from exo_cli.engine.inference.text import tokenizer

        # OpenBLAS threads spin: two ranks with two threads each ran 20 times slower on two cores.
        device.set_blas_threads(1 if self._ring else self._config.threads)
        device.set_wired_limit()
        if not device.on_gpu():
            ops.install_cpu_ops()
        shard = self._config.shard
        if shard.world_size > 1 and self._ring is None:
            raise EngineError("cannot load a shard before joining the ring", "no_ring")
        trusts_code = self._config.trusts_code

        def report_conversion(done_bytes: int, total_bytes: int) -> None:
            # Converting takes far longer than loading, so it stands for all layers but the last.
            on_progress((len(shard.layers) - 1) * done_bytes // total_bytes, len(shard.layers))

        folder = loader.open_model_directory(
            model_path, self._config.cache_folder, trusts_code=trusts_code, on_conversion=report_conversion
        )
        _check_layer_count(folder, shard.n_layers)
        if shard.world_size > 1 and not is_splittable(folder.config):
            raise EngineError(
                f"architecture {folder.config.get('model_type')} does not support sharding", "unsupported_model"
            )
        if shard.rank == 0:
            self._tokenizer = tokenizer.load_tokenizer(folder.path, folder.config, trusts_code=trusts_code)
        stage_spec = StageSpec(shard.layers, is_first_rank=shard.rank == 0)
        precision = self._negotiate_precision()
        self._all_on_gpu = device.on_gpu()
        if self._ring is not None and not self._may_have_old_ranks:
            self._all_on_gpu = self._ring.all_agree(self._all_on_gpu)
        model = loader.load_model(folder, stage_spec, precision, on_progress, cancelled, self._shard_weights)
        # Tensor-parallel ranks must sum arrays of one type, and a CPU or 0.1.0 rank computes GGUF models in float32.
        if model_path.is_file() and device.on_gpu() and self._tensor_parallel_size == 1:
            loader.compute_in_weight_dtype(model)
        model_bytes = loader.model_bytes(model)
        eager, compute_mode = self._install_cpu_kernels(model, precision)
        is_cpu_tensor_group = self._tensor_parallel_size > 1 and precision.float32_activations
        if self._ring is not None and is_cpu_tensor_group and not self._may_have_old_ranks:
            from exo_cli.engine.inference.mlx.parallel.tensor import connect_fused_decoder

            connect_fused_decoder(model, self._ring)
        if kv_bits := self._config.instance.kv_bits:
            self._quantize_kv_cache(model, kv_bits)
            compute_mode += f", {kv_bits}-bit KV cache"
        if shard.rank == 0 and self._config.instance.effective_draft != "none" and not self._may_have_old_ranks:
            draft_model, draft_bytes = self._load_draft_model(precision, cancelled)
            model_bytes += draft_bytes
            costs = estimate_verify_costs(model, fast_kernels=precision.fast_kernels)
            self._speculation = SpeculationConfig(costs, draft_model)
        if shard.rank == 0 and supports_image_input(folder.config):
            from exo_cli.engine.inference.mlx.vision.encoder import VisionEncoder

            self._vision = VisionEncoder(folder, self._kernel_thread_count())
        self._create_model_runner(model, folder, stage_spec, eager=eager)
        self._disk_cache = self._open_disk_cache(folder.path, compute_mode)
        self._default_sampling, self._supports_batching = folder.sampling, folder.supports_batching
        return LoadResult(model_bytes, precision.note)

    def warmup(self, cancelled: Cancelled) -> None:
        """Prefill one chunk and decode a few tokens, driven by rank 0, then create the scheduler."""
        if self._config.shard.rank > 0:
            self.follow()
            return
        from exo_cli.engine.inference.mlx.batching_check import decodes_batches_correctly
        from exo_cli.engine.inference.mlx.scheduler import Scheduler, run_warmup

        model_runner, tokenizer, limits = self._require_loaded()
        if self._ring is None and not self._all_on_gpu:
            # A single CPU rank only needs to exercise the code path. Chunk size matters on a GPU, where it selects the
            # kernels to compile, and in a group, where it sets the message size.
            limits = replace(limits, chunk_tokens=_CPU_WARMUP_CHUNK_TOKENS)
        self._tasks_received += 1
        try:
            run_warmup(model_runner, tokenizer, limits, cancelled)
        finally:
            model_runner.finish_tasks(self._tasks_received)
        if cancelled():
            raise OperationCancelledError("warm-up")
        if model_runner.kv_caches.supports_batching() and (
            decodes_batches_correctly(model_runner) if self._supports_batching is None else self._supports_batching
        ):
            self.seats = MAX_CONCURRENT_REQUESTS
        self._scheduler = Scheduler(*self._require_loaded())
        if self._disk_cache is not None:
            self._scheduler.restore_prefixes(self._disk_cache)

    def begin(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        """Add a request to the scheduler, or to the grammar queue if it has a JSON schema or tools."""
        self._tasks_received += 1
        try:
            if not isinstance(params, ChatParams):
                raise EngineError(
                    f"the mlx engine does not support {CAPABILITY_LABELS[params.capability]}", "unsupported"
                )
            resolved_params = params.model_copy(
                update={"sampling": params.sampling.with_defaults(self._default_sampling)}
            )
            if resolved_params.json_schema is None and not resolved_params.enabled_tools:
                self._active_scheduler.add_request(task_id, resolved_params, cancelled)
                if params.benchmark and self._profiler is not None:
                    self._profiler.add_request(task_id)
            else:
                self._grammar_queue.add(task_id, resolved_params, cancelled)
        finally:
            self._release_ranks_if_idle()

    def step(self) -> Iterator[tuple[str, EngineOutput]]:
        """Admit requests whose grammars are ready, then run one scheduler step."""
        yield from self._admit_compiled_requests()
        outputs = self._active_scheduler.step()
        yield from self._profiler.annotate(outputs) if self._profiler and self._profiler.task_ids else outputs
        self._release_ranks_if_idle()

    def skip(self) -> None:
        """Count a task as finished without running it."""
        self._tasks_received += 1
        self._release_ranks_if_idle()

    def follow(self) -> None:
        """Execute rank 0's commands until it goes idle, which may cover tasks this rank has not yet received."""
        if self._follower is None:
            raise EngineError("no model is loaded on this rank", "not_ready")
        self._tasks_received += 1
        while self._tasks_finished < self._tasks_received:
            self._tasks_finished, failure = self._follower.follow()
            if failure is not None:
                raise failure

    @property
    def cache_bytes(self) -> int:
        """Size of this rank's KV caches."""
        if self._model_runner is not None:
            return self._model_runner.kv_caches.size_bytes
        return 0 if self._follower is None else self._follower.rows.size_bytes

    def close(self) -> None:
        """Save the prefix cache and release the model and ring before the process exits."""
        if self._scheduler is not None and self._disk_cache is not None:
            with suppress(Exception):  # Best effort: unsaved prefixes are recomputed.
                self._scheduler.save_prefixes(self._disk_cache)
        self._model_runner = self._follower = self._tokenizer = self._ring = self._scheduler = self._profiler = None
        self._speculation = self._vision = None

    def _load_draft_model(self, precision: "Precision", cancelled: Cancelled) -> "tuple[DraftModel | None, int]":
        """Return the instance's draft model, if it has one, and the size of its weights."""
        from exo_cli.engine.inference.mlx import loader
        from exo_cli.engine.inference.mlx.draft_model import DraftModel, has_same_vocabulary
        from exo_cli.engine.inference.mlx.model_runner import Stage, StageSpec
        from exo_cli.engine.inference.text.tokenizer import load_tokenizer

        draft, target = self._config.instance.draft_instance, self._config.instance.model_card
        if draft is None or self.draft_path is None or self._tokenizer is None:
            return None, 0
        card, folder = draft.model_card, loader.open_model_directory(self.draft_path, self._config.cache_folder)
        _check_layer_count(folder, card.n_layers)
        if not has_same_vocabulary(self._tokenizer, load_tokenizer(folder.path, folder.config), card.vocab_size):
            raise EngineError(
                f"--draft: {card.model_id} and {target.model_id} have different vocabularies", "bad_model"
            )
        stage_spec = StageSpec(range(card.n_layers))
        model = loader.load_model(folder, stage_spec, precision, lambda *_: None, cancelled)
        if self.draft_path.is_file() and device.on_gpu():
            loader.compute_in_weight_dtype(model)
        model_bytes = loader.model_bytes(model)
        self._install_cpu_kernels(model, precision)
        return DraftModel(Stage(model, stage_spec), card, target, draft.context_tokens), model_bytes

    def _shard_weights(self, model: object) -> None:
        if self._ring is not None:
            self._strategy_module.shard_model(model, self._ring)

    def _admit_compiled_requests(self) -> Iterator[tuple[str, EngineOutput]]:
        """Move requests whose grammars are compiled to the scheduler."""
        for task_id, pending in self._grammar_queue.pop_ready(
            is_idle=not self._active_scheduler.has_unfinished_requests
        ):
            try:
                if pending.failure is not None:
                    raise pending.failure
                if pending.done.is_set():
                    self._active_scheduler.add_request(task_id, pending.params, pending.cancelled)
                else:
                    yield task_id, GenerationResult("cancelled")
            except Exception as error:  # Fail only this request.
                yield task_id, error

    def _negotiate_precision(self) -> "Precision":
        """Select the weight and activation precision. Tensor-parallel ranks must agree on both."""
        from exo_cli.engine.inference.mlx.loader import Precision, select_precision

        requested = self._config.precision
        if requested == "auto" and self._config.cpu_dtype is not None and not device.on_gpu():
            requested = self._config.cpu_dtype
        precision, float32_activations = select_precision(requested), not device.on_gpu()
        if self._tensor_parallel_size > 1 and self._ring is not None:
            if not self._ring.all_agree(precision.float32) and precision.float32:
                precision = Precision(False, "weights as stored: to match another rank")
            float32_activations = self._ring.all_agree(device.has_cpu_kernels())
        return replace(precision, float32_activations=float32_activations)

    def _install_cpu_kernels(self, model: object, precision: "Precision") -> tuple[bool, str]:
        """Install CPU kernels if available. Return (whether decode is eager, compute mode for the disk cache key)."""
        compute_mode = "float32" if precision.float32 else "stored"
        if not precision.float32_activations or not device.has_cpu_kernels():
            return False, compute_mode
        from exo_cli.engine.inference.mlx.cpu.fused_decoder import fuse_layers
        from exo_cli.engine.inference.mlx.cpu.linear import install_matmul_kernels
        from exo_cli.engine.inference.mlx.prefix_cache import FAST_KERNELS_MODE

        device.set_blas_threads(1)
        eager = install_matmul_kernels(model, self._kernel_thread_count(), int8=precision.fast_kernels)
        if precision.fast_kernels and hasattr(model, "model"):
            fuse_layers(model.model)
        return eager, f"{compute_mode}, by kernels{FAST_KERNELS_MODE if precision.fast_kernels else ''}"

    def _quantize_kv_cache(self, model: object, bits: int) -> None:
        from exo_cli.engine.inference.mlx.kv_cache import quantize_kv_cache

        card = self._config.instance.model_card
        if card.layout is None or card.layout.kv_group_size is None:
            raise EngineError(f"the KV cache of {card.model_id} cannot be quantized", "unsupported_model")
        quantize_kv_cache(model, bits, card.layout.kv_group_size)

    def _kernel_thread_count(self) -> int:
        """Return the matmul thread count, sharing cores with ranks that other nodes run on this machine."""
        if self._ring is not None:
            return max(1, min(self._config.threads, (usable_cpu_count() - 1) // self._ring.local_ranks))
        return device.kernel_thread_count(self._config.threads)

    def _create_model_runner(
        self, model: object, folder: "ModelDirectory", stage_spec: "StageSpec", *, eager: bool
    ) -> None:
        from exo_cli.engine.inference.mlx.model_runner import GenericModel, LocalModelRunner, Stage
        from exo_cli.engine.inference.mlx.parallel.profiler import RankProfiler
        from exo_cli.engine.inference.mlx_lm_imports import import_model_module

        if not folder.is_native:
            self._model_runner = LocalModelRunner(
                GenericModel(model, import_model_module("cache").make_prompt_cache), eager=eager
            )
            return
        stage = Stage(model, stage_spec)
        if self._ring is None:
            self._model_runner = LocalModelRunner(stage, eager=eager)
            return
        if self._ring.rank == 0:
            self._model_runner = leader = self._strategy_module.Leader(stage, self._ring)
            self._profiler = None if self._may_have_old_ranks else RankProfiler(leader)
        else:
            self._follower = self._strategy_module.Follower(stage, self._ring)

    def _open_disk_cache(self, model: Path, compute_mode: str) -> "DiskPrefixCache | None":
        """Return the on-disk prefix cache, or None if it is disabled or the KV cache is sharded across ranks."""
        from exo_cli.engine.inference.mlx.prefix_cache import DiskPrefixCache

        folder = self._config.prefixes_folder
        if folder is None or self._ring is not None:
            return None
        return DiskPrefixCache(folder, model, compute_mode, self._config.prefixes_bytes)

    def _release_ranks_if_idle(self) -> None:
        if not self._active_scheduler.has_unfinished_requests and not self._grammar_queue.count:
            self._require_loaded()[0].finish_tasks(self._tasks_received)

    @property
    def _strategy_module(self) -> "StrategyModule":
        return cast("StrategyModule", import_module(STRATEGIES[self._config.instance.strategy].runtime))

    @cached_property
    def _cache_budget(self) -> CacheBudget:
        """The memory that placement reserved for caches and prefill. A CPU rank sets the limits for its group."""
        instance = self._config.instance
        memory = RuntimeMemory(
            instance.model_card,
            instance.context_tokens,
            on_cpu=not self._all_on_gpu,
            tp_size=self._tensor_parallel_size,
            options=instance,
        )
        return CacheBudget(memory, [shard.layers for shard in instance.shards])

    @property
    def _active_scheduler(self) -> "Scheduler":
        if self._scheduler is None:
            raise EngineError("no model is loaded", "not_ready")
        return self._scheduler

    def _require_loaded(self) -> "tuple[ModelRunner, ModelTokenizer, SchedulerConfig]":
        from exo_cli.engine.inference.mlx.scheduler import INTERLEAVED_CHUNK_TOKENS, SchedulerConfig

        if self._model_runner is None or self._tokenizer is None:
            raise EngineError("no model is loaded", "not_ready")
        instance = self._config.instance
        # Without a layout, no workspace was reserved for larger chunks.
        gpu_chunk_tokens = MAX_CHUNK_TOKENS if instance.model_card.layout else INTERLEAVED_CHUNK_TOKENS
        limits = SchedulerConfig(
            instance.context_tokens,
            gpu_chunk_tokens if self._all_on_gpu else MIN_CHUNK_TOKENS,
            self._cache_budget,
            device.available_bytes if self._may_have_old_ranks else self._model_runner.available_bytes,
            supports_checkpoints=not self._may_have_old_ranks,
            speculation=self._speculation,
            vision=self._vision,
        )
        return self._model_runner, self._tokenizer, limits


def _check_layer_count(folder: "ModelDirectory", n_layers: int) -> None:
    actual_layers = get_text_config(folder.config).get("num_hidden_layers", n_layers)
    if folder.is_native and actual_layers != n_layers:
        raise EngineError(
            f"{folder.path.name} has {actual_layers} layers, but the instance expects {n_layers}", "bad_model"
        )
