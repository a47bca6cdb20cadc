"""The MLX engine, for a whole model or one rank of a sharded model.

MLX is not imported until `connect` or `load`, because a runner may first wait hours for a download.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, cast

from exo_cli.engine.core.models.weight_files import text_facts
from exo_cli.engine.core.strategies import STRATEGIES, rules_of
from exo_cli.engine.core.tasks import GenerationParams, ImageParams, Sampling
from exo_cli.engine.inference import CalledOffError, Cancelled, EngineError, Loaded, Made, Progress, Result, Setting
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.text.structured_output import Joining
from exo_cli.engine.system.resources import cores, memory_bytes

if TYPE_CHECKING:
    from exo_cli.engine.inference.mlx.loader import Folder, Precision
    from exo_cli.engine.inference.mlx.model_runner import Forward, Share
    from exo_cli.engine.inference.mlx.parallel import Ranks
    from exo_cli.engine.inference.mlx.parallel.ring import Following, Ring
    from exo_cli.engine.inference.mlx.prefix_cache import Saved
    from exo_cli.engine.inference.mlx.scheduler import Batch, Limits
    from exo_cli.engine.inference.text.tokenizer import Vocabulary

_SMALL_CHUNK = 2
MOST_AT_WORK = 16
"""Up to this batch size, a decode step takes little longer than for a single request."""


class MlxEngine:
    """An `Engine` that runs models with MLX."""

    def __init__(self, setting: Setting, argument: str) -> None:
        if argument:
            raise EngineError(f"the mlx engine takes no argument, got {argument!a}", "no_engine")
        if not setting.shard.layers:
            raise EngineError(f"rank {setting.shard.rank} has no layers", "bad_shard")
        self._setting = setting
        self._parts = rules_of(setting.instance.strategy).parts(setting.shard.world_size)
        self._ring: Ring | None = None
        self._forward: Forward | None = None
        self._follower: Following | None = None
        self._vocabulary: Vocabulary | None = None
        self._advice = Sampling()
        self._batch: Batch | None = None
        self._saved: Saved | None = None
        self.seats = 1
        self._has_rows = False
        self._given = self._over = 0
        self._joining = Joining(lambda params: self._ready()[1].prepare(params))

    def connect(self, ring: Sequence[str], rank: int) -> None:
        """Join the ring, unless this is the only rank."""
        if len(ring) != self._setting.shard.world_size:
            raise EngineError(f"got {len(ring)} ring addresses for {self._setting.shard.world_size} ranks", "no_ring")
        if len(ring) > 1:
            from exo_cli.engine.inference.mlx.parallel.ring import Ring

            self._ring = Ring(ring, rank)

    def load(self, model_path: Path, on_progress: Progress, cancelled: Cancelled) -> Loaded:
        """Load the shard's layers, and the tokenizer on rank 0."""
        from exo_cli.engine.inference.mlx import loader
        from exo_cli.engine.inference.mlx.cpu import ops
        from exo_cli.engine.inference.mlx.model_runner import Share
        from exo_cli.engine.inference.text import tokenizer

        # OpenBLAS threads spin: two ranks with two threads each ran 20 times slower on two cores.
        device.set_blas_threads(1 if self._ring else self._setting.threads)
        device.keep_resident()
        if not device.on_gpu():
            ops.hasten()
        shard = self._setting.shard
        if shard.world_size > 1 and self._ring is None:
            raise EngineError("cannot load a shard before joining the ring", "no_ring")
        trusts_code = self._setting.trusts_code
        folder = loader.open_folder(model_path, self._setting.cache_folder, trusts_code=trusts_code)
        _check_layers(folder, shard.n_layers)
        if shard.world_size > 1 and not folder.known:
            raise EngineError(
                f"architecture {folder.config.get('model_type')} does not support sharding", "unsupported_model"
            )
        if shard.rank == 0:
            self._vocabulary = tokenizer.open_vocabulary(folder.path, folder.config, trusts_code=trusts_code)
        stage_spec = Share(shard.layers, leads=shard.rank == 0)
        precision = self._choose()
        model = loader.load_model(folder, stage_spec, precision, on_progress, cancelled, self._cut)
        model_bytes = loader.model_bytes(model)
        eager, compute_mode = self._hasten(model, precision)
        self._put_together(model, folder, stage_spec, at_once=eager)
        self._saved = self._saved_for(folder.path, compute_mode)
        self._advice, self._has_rows = folder.sampling, folder.has_rows
        return Loaded(model_bytes, precision.note)

    def warmup(self, cancelled: Cancelled) -> None:
        """Prefill one chunk and decode a few tokens, driven by rank 0, then create the scheduler."""
        if self._setting.shard.rank > 0:
            self.follow()
            return
        from exo_cli.engine.inference.mlx.scheduler import CPU_CHUNK, Batch, warm

        model_runner, tokenizer, limits = self._ready()
        if self._ring is None and limits.chunk_tokens == CPU_CHUNK:
            # A single CPU rank only needs to exercise the code path. Chunk size matters on a GPU, where it selects the
            # kernels to compile, and in a group, where it sets the message size.
            limits = replace(limits, chunk_tokens=_SMALL_CHUNK)
        self._given += 1
        try:
            warm(model_runner, tokenizer, limits, cancelled)
        finally:
            model_runner.end(self._given)
        if cancelled():
            raise CalledOffError("warm-up")
        self._batch = Batch(*self._ready())
        if self._saved is not None:
            self._batch.recall(self._saved)
        if self._has_rows and model_runner.rows.can_join():
            self.seats = MOST_AT_WORK

    def begin(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        """Add a request to the scheduler, or to the grammar queue if it has a JSON schema."""
        self._given += 1
        try:
            if isinstance(params, ImageParams):
                raise EngineError("the mlx engine does not support image generation", "unsupported")
            resolved_params = params.model_copy(update={"sampling": params.sampling.or_else(self._advice)})
            if resolved_params.json_schema is None:
                self._at_work.begin(task_id, resolved_params, cancelled)
            else:
                self._joining.add(task_id, resolved_params, cancelled)
        finally:
            self._let_go()

    def step(self) -> Iterator[tuple[str, Made]]:
        """Admit requests whose grammars are ready, then run one scheduler step."""
        yield from self._join()
        yield from self._at_work.step()
        self._let_go()

    def skip(self) -> None:
        """Count a task as finished without running it."""
        self._given += 1
        self._let_go()

    def follow(self) -> None:
        """Execute rank 0's commands until it goes idle, which may cover tasks this rank has not yet received."""
        if self._follower is None:
            raise EngineError("no model is loaded on this rank", "not_ready")
        self._given += 1
        while self._over < self._given:
            self._over, failure = self._follower.follow()
            if failure is not None:
                raise failure

    @property
    def cache_bytes(self) -> int:
        """Size of this rank's KV caches."""
        if self._forward is not None:
            return self._forward.rows.size_bytes
        return 0 if self._follower is None else self._follower.rows.size_bytes

    def close(self) -> None:
        """Save the prefix cache and release the model and ring before the process exits."""
        if self._batch is not None and self._saved is not None:
            with suppress(Exception):  # Best effort: unsaved prefixes are recomputed.
                self._batch.save(self._saved)
        self._forward = self._follower = self._vocabulary = self._ring = self._batch = None

    def _cut(self, model: object) -> None:
        if self._ring is not None:
            self._ranks.cut(model, self._ring)

    def _join(self) -> Iterator[tuple[str, Made]]:
        """Move requests whose grammars are compiled to the scheduler."""
        for task_id, pending in self._joining.due(is_idle=not self._at_work.working):
            try:
                if pending.failure is not None:
                    raise pending.failure
                if pending.is_made.is_set():
                    self._at_work.begin(task_id, pending.params, pending.cancelled)
                else:
                    yield task_id, Result("cancelled")
            except Exception as error:  # Fail only this request.
                yield task_id, error

    def _choose(self) -> "Precision":
        """Select the weight and activation precision. Tensor-parallel ranks must agree on both."""
        from exo_cli.engine.inference.mlx.loader import Precision, choose

        requested = self._setting.precision
        if requested == "auto" and self._setting.cpu_dtype is not None and not device.on_gpu():
            requested = self._setting.cpu_dtype
        precision, float32_activations = choose(requested), not device.on_gpu()
        if self._parts > 1 and self._ring is not None:
            if not self._ring.agree(precision.float32) and precision.float32:
                precision = Precision(False, "weights as stored: to match another rank")
            float32_activations = self._ring.agree(device.has_kernels())
        return replace(precision, wide=float32_activations)

    def _hasten(self, model: object, chosen: "Precision") -> tuple[bool, str]:
        """Install CPU kernels if available. Return (whether decode is eager, compute mode for the disk cache key)."""
        compute_mode = "float32" if chosen.float32 else "stored"
        if not chosen.wide or not device.has_kernels():
            return False, compute_mode
        from exo_cli.engine.inference.mlx.cpu.linear import hasten

        device.set_blas_threads(1)
        return hasten(model, self._cores()), f"{compute_mode}, by kernels"

    def _cores(self) -> int:
        """Return the matmul thread count, sharing cores with ranks that other nodes run on this machine."""
        if self._ring is not None:
            return max(1, min(self._setting.threads, (cores() - 1) // self._ring.ranks_here))
        # Use both cores of a two-core machine: one would usually idle, though concurrent runners will contend.
        return 2 if cores() == 2 else self._setting.threads

    def _put_together(self, model: object, folder: "Folder", share: "Share", *, at_once: bool) -> None:
        from exo_cli.engine.inference.mlx.model_runner import Alone, Stage, Whole
        from exo_cli.engine.inference.mlx_lm_imports import model_module

        if not folder.known:
            self._forward = Alone(Whole(model, model_module("cache").make_prompt_cache), at_once=at_once)
            return
        stage = Stage(model, share)
        if self._ring is None:
            self._forward = Alone(stage, at_once=at_once)
            return
        if self._ring.rank == 0:
            self._forward = self._ranks.Lead(stage, self._ring)
        else:
            self._follower = self._ranks.Follower(stage, self._ring)

    def _saved_for(self, model: Path, how: str) -> "Saved | None":
        """Return the on-disk prefix cache, or None if it is disabled or the KV cache is sharded across ranks."""
        from exo_cli.engine.inference.mlx.prefix_cache import Saved

        folder = self._setting.prefixes_folder
        if folder is None or self._ring is not None:
            return None
        return Saved(folder, model, how, self._setting.prefixes_bytes)

    def _let_go(self) -> None:
        if not self._at_work.working and not self._joining.count:
            self._ready()[0].end(self._given)

    @property
    def _ranks(self) -> "Ranks":
        return cast("Ranks", import_module(STRATEGIES[self._setting.instance.strategy].ranks))

    @property
    def _placed_bytes(self) -> int:
        """KV cache memory that placement reserved for this shard."""
        instance = self._setting.instance
        total_bytes = instance.model_card.kv_bytes(instance.context_tokens, len(self._setting.shard.layers))
        return total_bytes // self._parts

    @property
    def _at_work(self) -> "Batch":
        if self._batch is None:
            raise EngineError("no model is loaded", "not_ready")
        return self._batch

    def _ready(self) -> "tuple[Forward, Vocabulary, Limits]":
        from exo_cli.engine.inference.mlx.scheduler import CPU_CHUNK, GPU_CHUNK, Limits

        if self._forward is None or self._vocabulary is None:
            raise EngineError("no model is loaded", "not_ready")
        context_tokens = self._setting.instance.context_tokens
        chunk_tokens = GPU_CHUNK if device.on_gpu() else CPU_CHUNK
        limits = Limits(context_tokens, chunk_tokens, self._placed_bytes, lambda: memory_bytes()[1])
        return self._forward, self._vocabulary, limits


def _check_layers(folder: "Folder", n_layers: int) -> None:
    actual_layers = text_facts(folder.config).get("num_hidden_layers")
    if folder.known and actual_layers != n_layers:
        raise EngineError(
            f"{folder.path.name} has {actual_layers} layers, but the instance expects {n_layers}", "bad_model"
        )
