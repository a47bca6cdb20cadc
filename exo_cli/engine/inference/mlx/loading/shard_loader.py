"""Prepares one rank of the MLX engine: its weights, precision and kernels, and what rank 0 needs to serve."""

import sys
from dataclasses import dataclass, replace
from functools import partial
from importlib import import_module
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, cast

from exo_cli.engine.core.fallbacks import FallbackKind
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.models.architectures import needs_split_check
from exo_cli.engine.core.models.gguf_mlx import list_requantized_types
from exo_cli.engine.core.models.sharding import is_splittable
from exo_cli.engine.core.models.vision import supports_image_input
from exo_cli.engine.core.models.weight_files import get_text_config
from exo_cli.engine.core.placement.runtime_memory import MIN_CHUNK_TOKENS, CacheBudget, FusedPrefill, RuntimeMemory
from exo_cli.engine.core.strategies import STRATEGIES
from exo_cli.engine.inference import Cancelled, EngineConfig, EngineError, Progress
from exo_cli.engine.inference.cache_files import CacheFiles
from exo_cli.engine.inference.fallbacks import report_fallback
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.caches.quantized_cache import quantize_kv_cache
from exo_cli.engine.inference.mlx.disk_cache.keys import (
    describe_format,
    fingerprint_model,
    identify_conversion,
    identify_files,
)
from exo_cli.engine.inference.mlx.generation.scheduler import INTERLEAVED_CHUNK_TOKENS, SchedulerConfig
from exo_cli.engine.inference.mlx.loading import loader
from exo_cli.engine.inference.mlx.loading.latent_attention import absorb_latent_attention
from exo_cli.engine.inference.mlx.lora.adapter import Adapter
from exo_cli.engine.inference.mlx.mode_checks import check_instruction_set, check_matmul_kernels
from exo_cli.engine.inference.mlx.model_runner import (
    GenericModel,
    LocalModelRunner,
    ModelAdapter,
    ModelRunner,
    Stage,
    StageSpec,
)
from exo_cli.engine.inference.mlx.parallel.profiler import RankProfiler
from exo_cli.engine.inference.mlx.spec_decode.draft_model import DraftModel, has_same_vocabulary
from exo_cli.engine.inference.mlx.spec_decode.mtp import MtpDrafter, open_mtp_head
from exo_cli.engine.inference.mlx.spec_decode.speculation import SpeculationConfig
from exo_cli.engine.inference.mlx_lm_imports import import_model_module
from exo_cli.engine.inference.model_files import read_gguf_headers
from exo_cli.engine.inference.text.tokenizer import ModelTokenizer, load_tokenizer
from exo_cli.engine.store.sampling_defaults import find_sampling_defaults
from exo_cli.engine.system.filesystem.file_identity import identify_file
from exo_cli.engine.system.machine.cpu_threads import rank_thread_count
from exo_cli.engine.system.software.model_libraries import runs_on_mlx_vlm

if TYPE_CHECKING:
    from exo_cli.engine.inference.mlx.kernels import SocketAllReduce
    from exo_cli.engine.inference.mlx.parallel import StrategyModule
    from exo_cli.engine.inference.mlx.parallel.ring import FollowerRank, Ring
    from exo_cli.engine.inference.mlx.vision.encoder import VisionEncoder

_FALLBACK_CHUNK_TOKENS = INTERLEAVED_CHUNK_TOKENS


@dataclass(frozen=True, slots=True)
class LeaderShard:
    """What rank 0 serves requests with. `supports_batching` is None if only a trial can tell."""

    model_runner: ModelRunner
    tokenizer: ModelTokenizer
    scheduler_config: SchedulerConfig
    supports_batching: bool | None
    profiler: RankProfiler | None
    suppressed_tokens: tuple[int, ...] = ()
    cache_format: str | None = None  # None if its caches cannot be serialized.


class ShardLoader:
    """Loads a shard on construction. All ranks must do so together, because they negotiate over the ring.

    `ring` is None if the model has only one rank. `_compute_mode` is a text that names the kernels and precision in
    use. It is part of the disk cache's key, so that a KV cache is reused only by the mode that computed it.
    """

    def __init__(
        self, config: EngineConfig, ring: Ring | None, path: Path, on_progress: Progress, cancelled: Cancelled
    ) -> None:
        """Load this rank's shard of the model at `path`, which is a model directory or a GGUF file."""
        self._config = config
        self._ring = ring
        self._path = path
        self._is_gguf = path.is_file()
        self._is_tensor_parallel = bool(config.instance.shares)  # `shares` is empty for other strategies.
        self._stage_spec = StageSpec(
            config.shard.layers, is_first_rank=config.shard.rank == 0, is_split=ring is not None
        )
        if self._is_tensor_parallel:  # A slice may end inside a quantized block, so any GGUF file must be converted.
            self._can_run_raw_gguf = False
        else:
            local_precision = negotiate_precision(config, tensor_ring=None)  # Without a ring, this is a local choice.
            self._can_run_raw_gguf = loader.has_gguf_kernels(local_precision)
        self._open_model_files(on_progress)
        self._negotiate_with_other_ranks()
        self._load_weights(on_progress, cancelled)
        self._set_up_kernels_and_adapter()
        self._all_reduce = self._open_socket_all_reduce()
        self._quantize_kv_cache_if_requested()

    # The steps of construction

    def _open_model_files(self, on_progress: Progress) -> None:
        """Read and check everything but the weights, so that a broken model fails quickly."""
        config = self._config
        shard = config.shard

        def report_conversion(done_bytes: int, total_bytes: int) -> None:
            # Progress counts layers. Converting a GGUF file takes far longer than loading, so it counts as all but one.
            on_progress((len(shard.layers) - 1) * done_bytes // total_bytes, len(shard.layers))

        folder = loader.open_model_directory(
            self._path,
            config.cache_folder,
            trusts_code=config.trusts_code,
            on_conversion=report_conversion,
            layers=shard.layers,
            native_gguf=self._can_run_raw_gguf,
        )
        self._folder = folder
        _check_layer_count(folder, shard.n_layers)
        self._supports_batching = folder.supports_batching
        if self._ring is not None:
            self._check_split()
        adapter_path = config.resources.adapter_path
        self._adapter = Adapter(adapter_path, folder) if adapter_path else None
        if shard.rank == 0:
            tokenizer_path = self._adapter.tokenizer_path if self._adapter else folder.path
            self._tokenizer = load_tokenizer(tokenizer_path, folder.config, trusts_code=config.trusts_code)
            self._mtp_head = open_mtp_head(folder) if config.instance.draft == "mtp" else None

    def _check_split(self) -> None:
        """Raise EngineError unless the model can be split across the ranks.

        Some architectures need a trial run of their pipeline split. That trial also decides `_supports_batching`.
        """
        folder = self._folder
        has_known_architecture = folder.is_native  # Tensor parallelism has slicing rules only for these architectures.
        is_supported = has_known_architecture if self._is_tensor_parallel else is_splittable(folder.config)
        if not is_supported:
            raise EngineError(
                f"architecture {folder.config.get('model_type')} does not support sharding", "unsupported_model"
            )
        is_pipeline_leader = not self._is_tensor_parallel and self._config.shard.rank == 0
        if is_pipeline_leader and needs_split_check(folder.config["model_type"]):
            self._supports_batching = _verify_split_and_test_batching(folder, self._config.instance)

    def _negotiate_with_other_ranks(self) -> None:
        """Agree with the other ranks on precision, devices and the disk cache. All must vote in the same order."""
        tensor_ring = self._ring if self._is_tensor_parallel else None
        self.precision = negotiate_precision(self._config, tensor_ring)
        if self._is_gguf:
            self._note_requantized_types()
        self._all_on_gpu = self._all_agree(device.on_gpu())
        self._uses_disk = self._negotiate_disk_cache()
        self._all_have_fast_kernels = self._all_agree(device.on_gpu() or self.precision.fast_kernels)
        own_level = FusedPrefill.for_gpu(device.read_compute_capability())
        self._fused_prefill = max(level for level in FusedPrefill if self._all_agree(own_level >= level))

    def _note_requantized_types(self) -> None:
        headers = list(read_gguf_headers(self._path).values())
        if headers and (types := list_requantized_types(headers, native=self._can_run_raw_gguf)):
            self._add_note(f"requantized from the GGUF file: {', '.join(types)}")

    def _negotiate_disk_cache(self) -> bool:
        """Return whether prefixes are saved to disk, which all ranks must request. Report why a request is refused."""
        is_requested = self._config.prefixes_folder is not None
        is_requested_by_all = self._all_agree(is_requested)  # Every rank must vote, so this precedes the return.
        if not is_requested:
            return False
        is_storable = not runs_on_mlx_vlm(self._folder.config)
        if not is_storable:
            self._report_unsaved_prefixes("this architecture's caches cannot be stored")
        if not is_requested_by_all:
            remedy = Hint.advice("restart the other nodes with --save-prefixes")
            self._report_unsaved_prefixes("--save-prefixes is not set on every node", remedy)
        return is_storable and is_requested_by_all

    def _report_unsaved_prefixes(self, cause: str, remedy: str = "") -> None:
        self._add_note(f"prefixes are not saved: {cause}")
        report_fallback(FallbackKind.SAVED_PREFIXES, cause, remedy)

    def _all_agree(self, is_true_here: bool) -> bool:
        return self._ring.all_agree(is_true_here) if self._ring else is_true_here

    def _add_note(self, note: str) -> None:
        self.precision = replace(self.precision, note=f"{self.precision.note}; {note}")

    def _load_weights(self, on_progress: Progress, cancelled: Cancelled) -> None:
        self._model = loader.load_model(
            self._folder, self._stage_spec, self.precision, on_progress, cancelled, shard_weights=self._shard_weights
        )
        # GGUF stores norms as float32, which would make the activations float32. A GPU casts the norms to 16 bits.
        # A tensor-parallel GPU rank does not, because it may have to sum its results with a CPU rank's float32 results.
        if self._is_gguf and device.on_gpu() and not self._is_tensor_parallel:
            loader.compute_in_weight_dtype(self._model)
        self.model_bytes = loader.model_bytes(self._model)

    def _set_up_kernels_and_adapter(self) -> None:
        """Add the CPU kernels and the LoRA adapter to the model, where they apply, and count the adapter's size."""
        self._has_matmul_kernels, self._compute_mode = self._install_kernels_and_adapter(self._model, self._adapter)
        if self.precision.fast_kernels:  # Report it if the fast kernels do not fit this CPU or this model.
            check_instruction_set()
            check_matmul_kernels(self._model)
        if self._adapter is not None:
            self.model_bytes += self._adapter.size_bytes

    def _open_socket_all_reduce(self) -> SocketAllReduce | None:
        """Connect an all-reduce over direct sockets if all tensor-parallel ranks can use one, or else return None."""
        all_have_cpu_kernels = self.precision.float32_activations  # See `negotiate_precision`.
        if not (self._ring and self._is_tensor_parallel and all_have_cpu_kernels):
            return None
        # Only the fast kernels can use the sockets. The ranks vote on `is_usable`, so every rank must make this call.
        return self._ring.open_all_reduce(
            is_usable=self.precision.fast_kernels, key=self._config.resources.require_ring_key()
        )

    def _quantize_kv_cache_if_requested(self) -> None:
        if kv_bits := self._config.instance.kv_bits:
            card = self._config.instance.model_card
            if card.layout is None or card.layout.kv_group_size is None:
                raise EngineError(f"the KV cache of {card.model_id} cannot be quantized", "unsupported_model")
            quantize_kv_cache(self._model, kv_bits)
            self._compute_mode += f", {kv_bits}-bit KV cache"

    # The roles of a loaded shard

    def create_follower(self, ring: Ring) -> FollowerRank:
        follower = self._strategy.Follower(self._create_stage(), ring)
        follower.rank_cache.files = self._open_cache_files()
        return follower

    def create_leader(self, cancelled: Cancelled) -> LeaderShard:
        """Return what rank 0 serves requests with: the model runner, the tokenizer and the scheduler's config."""
        config = self._config
        folder = self._folder

        # Load the parts that only rank 0 has: speculation and image input.
        speculation = vision = None
        mtp = self._load_mtp_drafter()
        if config.instance.effective_draft != "none":
            speculation = SpeculationConfig(draft_model=mtp or self._load_draft_model(cancelled))
        if supports_image_input(folder.config):
            from exo_cli.engine.inference.mlx.vision.encoder import VisionEncoder

            vision = VisionEncoder(folder, self._kernel_thread_count())

        runner, profiler = self._create_model_runner(mtp)
        runner.rank_cache.files = self._open_cache_files()
        sampling_defaults = find_sampling_defaults(config.instance.model_card.model_id, folder.sampling)
        template = self._tokenizer.template.with_default_effort(sampling_defaults.effort)
        cache_format = describe_format(self._compute_mode)
        if self._is_gguf and not self._can_run_raw_gguf:
            cache_format += ", converted"
        return LeaderShard(
            model_runner=runner,
            tokenizer=replace(self._tokenizer, template=template, sampling_defaults=sampling_defaults),
            scheduler_config=self._create_scheduler_config(runner, speculation, vision),
            supports_batching=self._supports_batching,
            profiler=profiler,
            suppressed_tokens=folder.suppressed_tokens,
            cache_format=None if runs_on_mlx_vlm(folder.config) else cache_format,
        )

    def _create_scheduler_config(
        self, runner: ModelRunner, speculation: SpeculationConfig | None, vision: VisionEncoder | None
    ) -> SchedulerConfig:
        """Return the scheduler's config, with prefill chunks that fit the memory that placement has reserved."""
        instance = self._config.instance
        budget = reserved_cache_budget(
            instance,
            on_cpu=not self._all_on_gpu,
            fast_kernels=self._all_have_fast_kernels,
            fused_prefill=self._fused_prefill,
        )
        chunk_tokens = budget.memory.chunk_tokens
        if not instance.model_card.layout:  # Without the layers' sizes, placement reserved no memory for large chunks.
            chunk_tokens = min(chunk_tokens, _FALLBACK_CHUNK_TOKENS)
        if n_timeouts := self._config.resources.n_gpu_timeouts:
            chunk_tokens = max(MIN_CHUNK_TOKENS, chunk_tokens // 4**n_timeouts)
            cause = f"macOS ended a GPU step that held up the display, so a chunk now has {chunk_tokens} tokens"
            report_fallback(FallbackKind.PREFILL_CHUNKS, cause)
        # While requests are decoding, the scheduler applies this limit too, so that those requests wait less.
        interleaved_chunk_tokens = max(MIN_CHUNK_TOKENS, budget.memory.chunk_tokens // 4)
        return SchedulerConfig(
            instance.context_tokens,
            chunk_tokens,
            budget,
            runner.available_bytes,
            speculation=speculation,
            vision=vision,
            uses_disk=self._uses_disk,
            interleaved_chunk_tokens=interleaved_chunk_tokens,
            on_gpu=self._all_on_gpu,
        )

    def _size_gpu_workspace(self) -> int:
        """Return the memory that placement reserves for this rank's forward passes if it is on a GPU."""
        instance = self._config.instance
        memory = RuntimeMemory(
            instance.model_card,
            instance.context_tokens,
            on_cpu=False,
            tensor_slice=instance.tensor_slices[self._config.shard.rank],
            options=instance,
            fused_prefill=self._fused_prefill,
        )
        return memory.workspace_bytes

    def _create_model_runner(self, mtp: MtpDrafter | None) -> tuple[ModelRunner, RankProfiler | None]:
        """Wrap the model in rank 0's runner. Only a split model has a profiler."""
        is_eager = self._has_matmul_kernels  # The CPU kernels compute at once, whereas MLX's operations are lazy.
        if not self._folder.is_native and self._ring is None:  # An unknown architecture runs as a black box.
            new_cache = import_model_module("cache").make_prompt_cache
            generic = GenericModel(self._model, new_cache, self._size_gpu_workspace())
            return LocalModelRunner(self._capture(generic, self._model, self._path), eager=is_eager), None
        stage = self._create_stage()
        if mtp is not None:
            mtp.hidden_states.attach(stage)
        if self._ring is None:
            return LocalModelRunner(stage, eager=is_eager), None
        leader = self._strategy.Leader(stage, self._ring)
        return leader, RankProfiler(leader)

    def _open_cache_files(self) -> CacheFiles | None:
        """Open the disk prefix cache for this model, compute mode and tensor slice. Return None if it is disabled."""
        config = self._config
        if config.prefixes_folder is None or not self._uses_disk:
            return None
        mode = self._compute_mode
        shares = config.instance.shares
        if shares:
            mode += f", slice {config.shard.rank} of {len(shares)}"
        has_unequal_shares = len(set(shares)) > 1
        if has_unequal_shares:
            mode += f" in the ratio {shares}"
        identify = identify_conversion if self._is_gguf else identify_files
        name = fingerprint_model(self._folder.path, mode, config.resources.adapter_path, identify)
        return CacheFiles(config.prefixes_folder / name, config.prefixes_bytes)

    def _load_draft_model(self, cancelled: Cancelled) -> DraftModel | None:
        """Load the instance's draft model, if it has one. Raises EngineError if its vocabulary is not the target's."""
        draft = self._config.instance.draft_instance
        target = self._config.instance.model_card
        path = self._config.resources.draft_path
        if draft is None or path is None:
            return None
        card = draft.model_card
        folder = loader.open_model_directory(path, self._config.cache_folder, native_gguf=self._can_run_raw_gguf)
        _check_layer_count(folder, card.n_layers)
        if not has_same_vocabulary(self._tokenizer, load_tokenizer(folder.path, folder.config), card.vocab_size):
            raise EngineError(
                f"--draft: {card.model_id} and {target.model_id} have different vocabularies", "bad_model"
            )
        stage_spec = StageSpec(range(card.n_layers))
        model = loader.load_model(folder, stage_spec, self.precision, lambda *_: None, cancelled)
        is_gguf = path.is_file()
        if is_gguf and device.on_gpu():  # GGUF's float32 norms would promote the activations.
            loader.compute_in_weight_dtype(model)
        self.model_bytes += loader.model_bytes(model)
        self._install_kernels_and_adapter(model, adapter=None)
        stage = self._capture(Stage(model, stage_spec, self._size_gpu_workspace()), model, path)
        return DraftModel(stage, card, target, draft.context_tokens, self._fused_prefill)

    def _load_mtp_drafter(self) -> MtpDrafter | None:
        """Load the checkpoint's multi-token prediction head as a drafter, or return None if none was requested."""
        if (head := self._mtp_head) is None:
            return None
        loader.materialize(head, self.precision)
        self.model_bytes += loader.model_bytes(head)
        absorb_latent_attention(head, has_kernels=self._has_matmul_kernels)
        if self._has_matmul_kernels:  # The target model runs on exo's CPU kernels, so give them to the head too.
            from exo_cli.engine.inference.mlx.cpu.layers.linear import install_matmul_kernels

            # `fast_kernels` is the setting that allows the kernels to round their inputs to int8.
            install_matmul_kernels(head, self._kernel_thread_count(), int8=self.precision.fast_kernels)
        return MtpDrafter(head, self._model, self._config.instance.context_tokens)

    def _create_stage(self) -> Stage:
        stage = Stage(self._model, self._stage_spec, self._size_gpu_workspace())
        return self._capture(stage, self._model, self._path)

    def _capture[Adapter: ModelAdapter](self, adapter: Adapter, model: object, path: Path) -> Adapter:
        """Return `adapter`, after making it record its forward passes as native programs if fast CPU kernels run."""
        if self.precision.fast_kernels and self.precision.float32_activations:
            from exo_cli.engine.inference.mlx.cpu.capture.replay import ModelReplayer

            ModelReplayer(adapter, model, self._all_reduce, self._fingerprint_weights(path)).install()
        return adapter

    def _fingerprint_weights(self, path: Path) -> str:
        """Hash the files of the model at `path`, the library versions, and which part this rank computes, and how."""
        config = self._config
        mode = repr((self._compute_mode, self._stage_spec, config.shard.rank, config.instance.shares))
        if "mlx_vlm" in sys.modules:  # It may supply the model's code.
            mode += f", mlx-vlm {version('mlx-vlm')}"
        if path.is_file():  # `fingerprint_model` lists a directory, and finds nothing in a GGUF file.
            mode += repr([identify_file(part) for part in read_gguf_headers(path)])
        return fingerprint_model(path, mode, config.resources.adapter_path)

    def _shard_weights(self, model: object) -> None:
        """Slice the lazy weights for this rank, along with those of any LoRA adapter."""
        if self._adapter is not None:
            self._adapter.bind(model)
        if self._ring is not None:
            self._strategy.shard_model(model, self._ring, self._config.instance.shares)
        if self._adapter is not None:
            self._adapter.slice_updates(model)

    def _install_kernels_and_adapter(self, model: object, adapter: Adapter | None) -> tuple[bool, str]:
        """Install the CPU kernels if they apply, and then the LoRA adapter, which wraps them.

        Return whether any module got a matmul kernel, and a description of the compute mode for the disk cache's key.
        """
        precision = self.precision
        compute_mode = "float32" if precision.float32 else "stored"
        uses_kernels = precision.float32_activations and device.has_cpu_kernels()
        if not uses_kernels:
            absorb_latent_attention(model, has_kernels=False)
            if adapter is not None:
                adapter.attach(model)
            return False, compute_mode
        from exo_cli.engine.inference.mlx.cpu.kv_buffers import use_float16_caches
        from exo_cli.engine.inference.mlx.cpu.layers.layer_kernels import install_layer_kernels
        from exo_cli.engine.inference.mlx.cpu.layers.linear import install_matmul_kernels

        device.set_blas_threads(1)
        absorb_latent_attention(model, has_kernels=True)
        install_layer_kernels(model)
        if precision.fast_kernels:
            use_float16_caches(model)
        has_matmul_kernels = install_matmul_kernels(  # The warm-up, which leaves cores idle, awaits the huge pages.
            model, self._kernel_thread_count(), int8=precision.fast_kernels, awaits_huge_pages=False
        )
        if adapter is not None:
            adapter.attach(model)
        compute_mode += ", by kernels"
        if precision.fast_kernels:
            compute_mode += ", fast"
        return has_matmul_kernels, compute_mode

    def _kernel_thread_count(self) -> int:
        """Return the matmul thread count, sharing cores with ranks that other nodes run on this machine."""
        return rank_thread_count(self._config.threads, self._ring.local_ranks if self._ring else 1)

    @property
    def _strategy(self) -> StrategyModule:
        return cast("StrategyModule", import_module(STRATEGIES[self._config.instance.strategy].runtime))


def negotiate_precision(config: EngineConfig, tensor_ring: Ring | None) -> loader.Precision:
    """Select the weight and activation precision. Tensor-parallel ranks must agree on both."""
    requested = config.precision
    if requested == "auto" and config.cpu_dtype is not None and not device.on_gpu():
        requested = config.cpu_dtype
    precision = loader.select_precision(requested)
    if tensor_ring is None:
        return replace(precision, float32_activations=not device.on_gpu())

    # Weights are float32 only if every rank selected that.
    all_use_float32 = tensor_ring.all_agree(precision.float32)
    if precision.float32 and not all_use_float32:
        precision = loader.Precision(float32=False, note="weights as stored: to match another rank")
    # Activations are float32 only if every rank has the CPU kernels.
    all_have_kernels = tensor_ring.all_agree(device.has_cpu_kernels())
    if device.has_cpu_kernels() and not all_have_kernels:
        cause = "another tensor rank has a GPU or lacks the CPU kernels, and all ranks must sum the same type"
        report_fallback(FallbackKind.MATMUL_KERNELS, cause, Hint.advice("place it with --strategy pipeline"))
        precision = loader.Precision(float32=precision.float32, note="weights computed by mlx: to match another rank")
    return replace(precision, float32_activations=all_have_kernels)


def reserved_cache_budget(
    instance: Instance, *, on_cpu: bool, fast_kernels: bool = False, fused_prefill: FusedPrefill = FusedPrefill.ALWAYS
) -> CacheBudget:
    """Return the memory that placement reserved for caches and prefill. A CPU rank sets the limits for its group."""
    create = partial(RuntimeMemory, instance.model_card, instance.context_tokens, on_cpu=on_cpu, options=instance)
    memory, *followers = (
        create(tensor_slice=each, fast_kernels=fast_kernels, fused_prefill=fused_prefill)
        for each in instance.tensor_slices
    )
    return CacheBudget(memory, [shard.layers for shard in instance.shards], followers)


def _verify_split_and_test_batching(folder: loader.ModelDirectory, instance: Instance) -> bool:
    """Run the instance's pipeline split on a shrunken model, and return whether it also decodes batches correctly.

    Raises EngineError if the split is wrong. Placement may have skipped this check, or run it with another mlx-lm.
    """
    from exo_cli.engine.inference.mlx.stages.split_check import verify_split

    try:
        return verify_split(folder.config, [shard.layers for shard in instance.shards])
    except EngineError as error:
        starts = ", ".join(str(shard.start_layer) for shard in instance.shards[1:])
        raise EngineError(f"{folder.path.name} cannot be split at layer {starts}: {error}", error.code) from error


def _check_layer_count(folder: loader.ModelDirectory, n_layers: int) -> None:
    """Raise EngineError if the model's config does not have the expected `n_layers` layers."""
    actual_layers = get_text_config(folder.config).get("num_hidden_layers", n_layers)
    has_known_architecture = folder.is_native  # An unknown architecture may count its layers in another way.
    if has_known_architecture and actual_layers != n_layers:
        raise EngineError(
            f"{folder.path.name} has {actual_layers} layers, but the instance expects {n_layers}", "bad_model"
        )
