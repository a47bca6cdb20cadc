"""The engine that runs models with mlx, alone or as one of several ranks.

It puts the parts together and knows the order of things; mlx itself is imported when the group is joined or the
weights are read, because a runner may wait for a download before that, for hours.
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
"""A step of so many takes little longer than of one; more of them make each wait."""


class MlxEngine:
    """An `Engine`. Imports of mlx are inside the methods, see above."""

    def __init__(self, setting: Setting, argument: str) -> None:
        """Nothing is imported or read yet."""
        if argument:
            raise EngineError(f"the engine mlx takes no argument, got {argument!a}", "no_engine")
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
        """Join the ring; one rank alone needs none."""
        if len(ring) != self._setting.shard.world_size:
            raise EngineError(f"a ring of {len(ring)} for {self._setting.shard.world_size} ranks", "no_ring")
        if len(ring) > 1:
            from exo_cli.engine.inference.mlx.parallel.ring import Ring

            self._ring = Ring(ring, rank)

    def load(self, model_path: Path, on_progress: Progress, cancelled: Cancelled) -> Loaded:
        """Read the layers of the shard; rank 0 reads the vocabulary too."""
        from exo_cli.engine.inference.mlx import loader
        from exo_cli.engine.inference.mlx.cpu import ops
        from exo_cli.engine.inference.mlx.model_runner import Share
        from exo_cli.engine.inference.text import tokenizer

        # Its threads spin: two ranks with two each on two cores were measured at a twentieth of the speed.
        device.set_blas_threads(1 if self._ring else self._setting.threads)
        device.keep_resident()
        if not device.on_gpu():
            ops.hasten()
        shard = self._setting.shard
        if shard.world_size > 1 and self._ring is None:
            raise EngineError("one rank of several cannot load before it has joined its group", "no_ring")
        trusts_code = self._setting.trusts_code
        folder = loader.open_folder(model_path, self._setting.cache_folder, trusts_code=trusts_code)
        _check_layers(folder, shard.n_layers)
        if shard.world_size > 1 and not folder.known:
            raise EngineError(
                f"models of the family {folder.config.get('model_type')} cannot be split", "unsupported_model"
            )
        if shard.rank == 0:
            self._vocabulary = tokenizer.open_vocabulary(folder.path, folder.config, trusts_code=trusts_code)
        share = Share(shard.layers, leads=shard.rank == 0)
        chosen = self._choose()
        model = loader.load_model(folder, share, chosen, on_progress, cancelled, self._cut)
        model_bytes = loader.model_bytes(model)
        at_once, how = self._hasten(model, chosen)
        self._put_together(model, folder, share, at_once=at_once)
        self._saved = self._saved_for(folder.path, how)
        self._advice, self._has_rows = folder.sampling, folder.has_rows
        return Loaded(model_bytes, chosen.note)

    def warmup(self, cancelled: Cancelled) -> None:
        """A chunk of prompt and a few tokens; rank 0 decides, the others follow."""
        if self._setting.shard.rank > 0:
            self.follow()
            return
        from exo_cli.engine.inference.mlx.scheduler import CPU_CHUNK, Batch, warm

        forward, vocabulary, limits = self._ready()
        if self._ring is None and limits.chunk_tokens == CPU_CHUNK:
            # Alone on a CPU sizes do not matter, only that each step of the path has been gone. On a GPU they decide
            # what is compiled, in a group how much is on the wire at once.
            limits = replace(limits, chunk_tokens=_SMALL_CHUNK)
        self._given += 1
        try:
            warm(forward, vocabulary, limits, cancelled)
        finally:
            forward.end(self._given)
        if cancelled():
            raise CalledOffError("warm-up")
        self._batch = Batch(*self._ready())
        if self._saved is not None:
            self._batch.recall(self._saved)
        if self._has_rows and forward.rows.can_join():
            self.seats = MOST_AT_WORK

    def begin(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        """As the seam says."""
        self._given += 1
        try:
            if isinstance(params, ImageParams):
                raise EngineError("the engine mlx makes no images", "unsupported")
            advised = params.model_copy(update={"sampling": params.sampling.or_else(self._advice)})
            if advised.json_schema is None:
                self._at_work.begin(task_id, advised, cancelled)
            else:
                self._joining.add(task_id, advised, cancelled)
        finally:
            self._let_go()

    def step(self) -> Iterator[tuple[str, Made]]:
        """As the seam says."""
        yield from self._join()
        yield from self._at_work.step()
        self._let_go()

    def skip(self) -> None:
        """A task that is over before it began."""
        self._given += 1
        self._let_go()

    def follow(self) -> None:
        """As the seam says. Rank 0 lets go when nothing is at work: perhaps after tasks not yet heard of here."""
        if self._follower is None:
            raise EngineError("this rank has nothing loaded to follow with", "not_ready")
        self._given += 1
        while self._over < self._given:
            self._over, failure = self._follower.follow()
            if failure is not None:
                raise failure

    @property
    def cache_bytes(self) -> int:
        """As the seam says."""
        holder = self._forward or self._follower
        return 0 if holder is None else holder.rows.size_bytes

    def close(self) -> None:
        """Let go of weights and group; the process ends right after."""
        if self._batch is not None and self._saved is not None:
            with suppress(Exception):  # Whatever it is: what is not saved is read again.
                self._batch.save(self._saved)
        self._forward = self._follower = self._vocabulary = self._ring = self._batch = None

    def _cut(self, model: object) -> None:
        if self._ring is not None:
            self._ranks.cut(model, self._ring)

    def _join(self) -> Iterator[tuple[str, Made]]:
        """Let in those whose grammar is made."""
        for task_id, waiting in self._joining.due(is_idle=not self._at_work.working):
            try:
                if waiting.failure is not None:
                    raise waiting.failure
                if waiting.is_made.is_set():
                    self._at_work.begin(task_id, waiting.params, waiting.cancelled)
                else:
                    yield task_id, Result("cancelled")
            except Exception as error:  # Whatever it is, it is this request's alone.
                yield task_id, error

    def _choose(self) -> "Precision":
        """In which numbers the weights are held; all ranks take the same where they add up what they compute."""
        from exo_cli.engine.inference.mlx.loader import Precision, choose

        wish = self._setting.precision
        if wish == "auto" and self._setting.cpu_dtype is not None and not device.on_gpu():
            wish = self._setting.cpu_dtype
        chosen, wide = choose(wish), not device.on_gpu()
        if self._parts > 1 and self._ring is not None:
            if not self._ring.agree(chosen.float32) and chosen.float32:
                chosen = Precision(False, "weights as stored: another rank holds them so")
            wide = self._ring.agree(device.has_kernels())
        return replace(chosen, wide=wide)

    def _hasten(self, model: object, chosen: "Precision") -> tuple[bool, str]:
        """Have a CPU compute quickly: whether a single position is computed at once, and in what numbers, by a name."""
        how = "float32" if chosen.float32 else "stored"
        if not chosen.wide or not device.has_kernels():
            return False, how
        from exo_cli.engine.inference.mlx.cpu.linear import hasten

        device.set_blas_threads(1)
        return hasten(model, self._cores()), f"{how}, by kernels"

    def _cores(self) -> int:
        """So many share the products. Other ranks here have nodes of their own, which know nothing of this one."""
        if self._ring is not None:
            return max(1, min(self._setting.threads, (cores() - 1) // self._ring.ranks_here))
        # Two runners that are busy at once lose by it, but one of two cores would mostly be left to nobody.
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
        """Where conversations outlive this process, `how` they were computed. Of a model that is split no rank has the
        whole of what was read.
        """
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
        """What the shard was placed with for caches."""
        instance = self._setting.instance
        whole = instance.model_card.kv_bytes(instance.context_tokens, len(self._setting.shard.layers))
        return whole // self._parts

    @property
    def _at_work(self) -> "Batch":
        if self._batch is None:
            raise EngineError("nothing is loaded", "not_ready")
        return self._batch

    def _ready(self) -> "tuple[Forward, Vocabulary, Limits]":
        from exo_cli.engine.inference.mlx.scheduler import CPU_CHUNK, GPU_CHUNK, Limits

        if self._forward is None or self._vocabulary is None:
            raise EngineError("nothing is loaded", "not_ready")
        context_tokens = self._setting.instance.context_tokens
        chunk_tokens = GPU_CHUNK if device.on_gpu() else CPU_CHUNK
        limits = Limits(context_tokens, chunk_tokens, self._placed_bytes, lambda: memory_bytes()[1])
        return self._forward, self._vocabulary, limits


def _check_layers(folder: "Folder", n_layers: int) -> None:
    found = text_facts(folder.config).get("num_hidden_layers")
    if folder.known and found != n_layers:
        raise EngineError(f"{folder.path.name} has {found} layers, the instance was placed for {n_layers}", "bad_model")
