"""The MLX engine, for a whole model or one rank of a sharded model.

MLX is not imported until `connect` or `load`, because a runner may first wait hours for a download.
"""

import math
from collections.abc import Iterator, Sequence
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, cast

from exo_cli.engine.core.fair_share import MLX_SLOTS
from exo_cli.engine.core.models.capabilities import CAPABILITY_LABELS
from exo_cli.engine.core.tasks import ChatMessage, ChatParams, GenerationParams
from exo_cli.engine.inference import (
    REPORT_SECONDS,
    Cancelled,
    EngineConfig,
    EngineError,
    EngineOutput,
    GenerationResult,
    LoadResult,
    OperationCancelledError,
    Progress,
)
from exo_cli.engine.inference.cache_salt import use_salt
from exo_cli.engine.inference.health_check import MINIMAL_CHAT, is_suspect, run_request
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.cpu.huge_pages import wait_for_huge_pages
from exo_cli.engine.inference.mlx.cpu.kv_range import check_kv_range
from exo_cli.engine.inference.mlx.mode_checks import check_device
from exo_cli.engine.inference.prefixes import PortableCache
from exo_cli.engine.inference.text.structured_output import GrammarQueue
from exo_cli.engine.inference.text.tokenizer_query import answer_tokenizer_query
from exo_cli.engine.inference.text.turn_boundaries import is_rewritten_by_reply

if TYPE_CHECKING:
    from exo_cli.engine.inference.mlx.caches.rank_cache import RankCache
    from exo_cli.engine.inference.mlx.generation.scheduler import Scheduler
    from exo_cli.engine.inference.mlx.loading.shard_loader import LeaderShard
    from exo_cli.engine.inference.mlx.parallel.channels import Channel, TlsChannel
    from exo_cli.engine.inference.mlx.parallel.ring import FollowerRank, LeaderRank, Ring

_CPU_WARMUP_TOKENS = 4
"""As many as the first check of the CPU programs takes, so that both use one program."""


def import_libraries() -> None:
    """Import what loading any model needs. This must not compute, as MLX's threads inherit the shard's NUMA policy."""
    modules = ["cpu.ops", "loading.shard_loader", "generation.batching_check"]
    if device.has_cpu_kernels():
        modules += ["cpu.capture.replay", "cpu.layers.layer_kernels", "cpu.layers.recurrence"]
    for module in modules:
        import_module(f"{__package__}.{module}")


class MlxEngine:
    """An `Engine` that runs models with MLX.

    Rank 0, the leader, schedules requests. The other ranks follow its commands, and every rank counts the tasks that it
    receives. When rank 0 goes idle it sends its count, which releases the followers from `follow`.
    """

    report_seconds = REPORT_SECONDS

    def __init__(self, setting: EngineConfig, argument: str) -> None:
        """Check and store `setting`, the engine's config. Some engines take an `argument`, but this one does not."""
        if argument:
            raise EngineError(f"the mlx engine takes no argument, got {argument!a}", "no_engine")
        if not setting.shard.layers:
            raise EngineError(f"rank {setting.shard.rank} has no layers", "bad_shard")
        self._config = setting
        self._ring: Ring | None = None
        self._tls_channel: TlsChannel | None = None
        self._load_result: LoadResult | None = None
        self._leader: LeaderShard | None = None
        self._follower: FollowerRank | None = None
        self._scheduler: Scheduler | None = None
        self._spare_bytes: Sequence[int] = ()  # For each rank, the unreserved memory that its cache may borrow.
        self.max_concurrent_requests = 1
        self.spare_slots = 0  # How many requests may run beyond that maximum, for clients that have none running.
        self._reset_task_state()

    def _reset_task_state(self) -> None:
        self._tasks_received = self._tasks_finished = 0
        self._is_health_check_due = self._holds_ranks = False
        self._tokenizer_answers: list[tuple[str, EngineOutput]] = []
        self._grammar_queue = GrammarQueue(lambda params: self._loaded.tokenizer.precompile_grammar(params))

    def connect(self, ring: Sequence[str], rank: int) -> None:
        """Connect to the other ranks, if there are any. `ring` lists the addresses of all ranks, in rank order."""
        if len(ring) != self._config.shard.world_size:
            raise EngineError(f"got {len(ring)} ring addresses for {self._config.shard.world_size} ranks", "no_ring")
        if len(ring) <= 1:
            return
        from exo_cli.engine.inference.mlx.parallel.authentication import authenticate_group
        from exo_cli.engine.inference.mlx.parallel.ring import Ring

        channel = self._open_channel(ring, rank)  # If this is None, `Ring` connects with MLX's own TCP backend.
        if self._ring is not None and channel is not None:
            # This rank is reconnecting. Reuse the `Ring` object, because the loaded model holds a reference to it.
            self._ring.replace_channel(channel)
        else:
            self._ring = Ring(ring, rank, channel=channel)
            self._ring.on_timeout = self._config.resources.report_failure
        # Only MLX's own TCP and RDMA backends have a `group`. They accept any peer, so the key is checked here.
        if self._ring.group is not None:
            authenticate_group(self._ring.group, self._config.resources.require_ring_key(), () if channel else ring)

    def _open_channel(self, ring: Sequence[str], rank: int) -> Channel | None:
        """Connect over the instance's transport. Return None to use MLX's TCP."""
        from exo_cli.engine.inference.mlx.parallel.channels import TlsChannel
        from exo_cli.engine.inference.mlx.parallel.jaccl import JacclChannel
        from exo_cli.engine.inference.mlx.parallel.tensor_channel import TensorChannel

        instance = self._config.instance
        resources = self._config.resources
        if instance.prefers_tls:
            if instance.shares:  # Only tensor parallelism has `shares`.
                return TensorChannel(ring, rank, resources.require_ring_key(), resources.is_interrupted)
            self._tls_channel = TlsChannel(ring, rank, resources.require_ring_key(), resources.is_interrupted)
            return self._tls_channel
        if resources.rdma_devices:
            return JacclChannel(ring[0], resources.rdma_devices, rank)
        return None

    @property
    def awaits_ring(self) -> bool:
        # Any evaluation may run into a tensor-parallel group's all-reduce.
        return self._ring is not None and (self._ring.is_waiting or bool(self._config.instance.shares))

    @property
    def redials(self) -> bool:
        return self._tls_channel is not None

    def disconnect(self) -> None:
        """Leave the pipeline but keep the weights loaded, so that `connect` can join the pipeline again later.

        Drops all requests and KV caches. Raises EngineError unless the pipeline uses TLS, which rejoining requires.
        """
        if self._tls_channel is None:
            raise EngineError("only a TLS pipeline can be joined again", "no_ring")
        self._tls_channel.close()
        self._scheduler = None
        self._reset_task_state()
        if self._follower is not None:
            self._follower.reset()
        else:  # This is rank 0, whose KV caches belong to its model runner.
            cast("LeaderRank", self._loaded.model_runner).reset()

    def load(self, model_path: Path, on_progress: Progress, cancelled: Cancelled) -> LoadResult:
        """Load the shard's layers, and the tokenizer on rank 0."""
        from exo_cli.engine.inference.mlx.cpu import ops

        if self._config.shard.world_size > 1 and self._ring is None:
            raise EngineError("cannot load a shard before joining the ring", "no_ring")
        if self._ring is not None and self._load_result is not None:
            # A rank that rejoins keeps its weights, but the ranks that are loading wait for its votes on the settings.
            self._ring.repeat_votes()
            return self._load_result
        # OpenBLAS threads spin: two ranks with two threads each ran 20 times slower on two cores.
        device.set_blas_threads(1 if self._ring else self._config.threads)
        check_device(self._config)
        if not device.on_gpu():
            ops.install_cpu_ops()
        from exo_cli.engine.inference.mlx.loading.shard_loader import ShardLoader

        loader = ShardLoader(self._config, self._ring, model_path, on_progress, cancelled)
        if self._ring is not None and self._ring.rank > 0:
            self._follower = loader.create_follower(self._ring)
        else:
            self._leader = loader.create_leader(cancelled)
        device.wire_weights()
        self._load_result = LoadResult(loader.model_bytes, loader.precision.note)
        return self._load_result

    def precompile(self, should_stop: Cancelled) -> None:
        if self._config.instance.model_card.source == "gguf" and device.has_cpu_kernels():
            from exo_cli.engine.inference.mlx.kernels import USUAL_FORMATS, precompile_formats

            precompile_formats(USUAL_FORMATS, should_stop)

    def warmup(self, cancelled: Cancelled) -> None:
        """Prefill one chunk and decode a few tokens on all ranks. Rank 0 then creates the scheduler."""
        if self._config.shard.rank > 0:
            self.follow()  # Executes rank 0's commands until rank 0 calls `finish_tasks`.
            wait_for_huge_pages()
            return
        from exo_cli.engine.inference.mlx.generation.batching_check import can_batch
        from exo_cli.engine.inference.mlx.generation.scheduler import Scheduler, run_warmup

        loaded = self._loaded
        model_runner = loaded.model_runner
        prompt_tokens = None
        if self._ring is None and not device.on_gpu():
            # A single CPU rank only needs to exercise the code path. Chunk size matters on a GPU, where it selects the
            # kernels to compile, and in a group, where it sets the message size.
            prompt_tokens = _CPU_WARMUP_TOKENS
        self._tasks_received += 1  # The other ranks count the warm-up as a task.
        try:
            run_warmup(model_runner, loaded.tokenizer, loaded.scheduler_config, cancelled, prompt_tokens)
        finally:
            model_runner.finish_tasks(self._tasks_received)  # Lets the other ranks return from `follow`.
        if cancelled():
            raise OperationCancelledError("warm-up")
        wait_for_huge_pages()
        if can_batch(model_runner, loaded.supports_batching):
            self.max_concurrent_requests = MLX_SLOTS
            self.spare_slots = 1  # One extra request may run if its client has no other request running.
        check_kv_range()
        self._scheduler = Scheduler(model_runner, loaded.tokenizer, loaded.scheduler_config)
        self._scheduler.set_spare_bytes(self._spare_bytes)

    def add_request(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        """Add a request to the scheduler, or to the grammar queue if it has a JSON schema or tools."""
        self._tasks_received += 1
        try:
            if not isinstance(params, ChatParams):
                raise EngineError(
                    f"the mlx engine does not support {CAPABILITY_LABELS[params.capability]}", "unsupported"
                )
            resolved_params = self._ban_suppressed_tokens(params)
            if params.tokenizer_query is not None:  # It needs no forward pass. The next `step` yields the answer.
                answer = answer_tokenizer_query(params, self._loaded.tokenizer, self._config.instance.context_tokens)
                self._tokenizer_answers += ((task_id, output) for output in answer)
            elif resolved_params.json_schema is not None or resolved_params.enabled_tools:
                self._grammar_queue.add(task_id, resolved_params, cancelled)
            else:
                self._active_scheduler.add_request(task_id, resolved_params, cancelled)
                profiler = self._loaded.profiler
                if params.benchmark and profiler:
                    profiler.add_request(task_id)
        finally:  # The other ranks follow every task, even one that was refused or needs no forward pass.
            self._release_ranks_if_idle()

    def _ban_suppressed_tokens(self, params: ChatParams) -> ChatParams:
        suppression = [(token, -math.inf) for token in self._loaded.suppressed_tokens]
        return params.model_copy(update={"logit_bias": (*params.logit_bias, *suppression)})

    def step(self) -> Iterator[tuple[str, EngineOutput]]:
        """Run one scheduler step and yield (task ID, output) pairs."""
        for task_id, output in self._step_tasks():
            if is_suspect(output):  # The output is an error of unknown cause, so the engine itself may be broken.
                self._is_health_check_due = True  # This keeps the followers available for a later `check_health`.
            yield task_id, output
        check_kv_range()  # The worker sends nothing from a step that fails.
        self._release_ranks_if_idle()

    def _step_tasks(self) -> Iterator[tuple[str, EngineOutput]]:
        """Yield the (task ID, output) pairs that need no forward pass, and then those of one scheduler step."""
        # `add_request` handles requests that only tokenize a prompt, and leaves their answers in this list.
        answers = self._tokenizer_answers
        self._tokenizer_answers = []
        yield from answers
        # A request with a JSON schema or tools is scheduled once its grammar has compiled. This call yields outputs
        # only for the requests that failed or were cancelled while they waited.
        yield from self._schedule_from_grammar_queue()
        outputs = self._active_scheduler.step()
        profiler = self._loaded.profiler
        if profiler and profiler.task_ids:
            yield from profiler.annotate(outputs)
        else:
            yield from outputs

    def check_health(self, cancelled: Cancelled) -> None:
        """Run a minimal request on all ranks, to test whether the model still works after an unexplained error.

        The check is skipped if rank 0 has already released its followers, because they would not run the request.
        """
        if self._are_followers_released:
            return
        run_request(self._active_scheduler, MINIMAL_CHAT, cancelled)
        self._is_health_check_due = False
        self._release_ranks_if_idle()

    def skip(self) -> None:
        """Count a task as finished without running it."""
        self._tasks_received += 1
        self._release_ranks_if_idle()

    def follow(self) -> None:
        """Execute rank 0's commands until rank 0 reports that the next task has finished. Call this once per task.

        Rank 0 may report several tasks at once. The calls for the later tasks then return immediately.
        """
        if self._follower is None:
            raise EngineError("no model is loaded on this rank", "not_ready")
        self._tasks_received += 1
        while self._tasks_finished < self._tasks_received:
            # This executes commands until rank 0 goes idle and sends its count of finished tasks.
            self._tasks_finished, failure = self._follower.follow()
            check_kv_range()
            if failure is not None:
                raise failure

    @property
    def cache_bytes(self) -> int:
        if self._leader is not None:
            return self._leader.model_runner.kv_caches.size_bytes
        return 0 if self._follower is None else self._follower.rows.size_bytes

    def set_spare_bytes(self, spare_bytes: Sequence[int]) -> None:
        """Set how many bytes the prefix cache may use beyond its reservation. `spare_bytes` has one entry per rank."""
        self._spare_bytes = spare_bytes
        if self._scheduler is not None:  # Only rank 0 has a scheduler. Its next step evicts the excess on all ranks.
            self._scheduler.set_spare_bytes(spare_bytes)
        if (rank_cache := self._rank_cache) is not None:  # The model is loaded.
            rank_cache.shrink(spare_bytes)  # Evicts this rank's excess now if the engine is idle. Otherwise a no-op.

    def get_portable_cache(self) -> tuple[PortableCache, str]:
        if self._loaded.cache_format is None:
            raise EngineError("this architecture's caches cannot be copied", "unsupported")
        return self._active_scheduler.portable_cache, self._loaded.cache_format

    def tokenize_prompt(self, params: ChatParams) -> list[int]:
        counting = params.model_copy(update={"count_only": True})
        return self._active_scheduler.create_request("transfer", counting, cancelled=lambda: False).tokens

    def rewrites_history(self, params: ChatParams, answer: ChatMessage) -> bool:
        """See `IdlePrefillEngine`, as for the next two methods."""
        return is_rewritten_by_reply(params, answer, self._loaded.tokenizer)

    def hold_ranks(self, is_held: bool) -> None:
        self._holds_ranks = is_held and self._ring is not None
        if self._tasks_finished < self._tasks_received:
            self._release_ranks_if_idle()

    def prefill_history(self, params: ChatParams, answer: ChatMessage, cancelled: Cancelled) -> int:
        if self._are_followers_released:
            return 0
        try:
            n_tokens = self._active_scheduler.prefill_history(params, answer, cancelled)
            check_kv_range()
        finally:
            self._release_ranks_if_idle()
        return n_tokens

    def close(self) -> None:
        """Finish saving the prefix cache and release the model and ring before the process exits."""
        if (rank_cache := self._rank_cache) is not None:
            rank_cache.flush()
        self._leader = self._follower = self._ring = self._scheduler = None

    def _schedule_from_grammar_queue(self) -> Iterator[tuple[str, EngineOutput]]:
        """Schedule the requests whose grammars have compiled. Yield the results of failed or cancelled ones."""
        is_idle = not self._active_scheduler.has_unfinished_requests
        for task_id, pending in self._grammar_queue.pop_ready(is_idle=is_idle):
            try:
                if pending.failure is not None:
                    raise pending.failure
                if pending.done.is_set():
                    with use_salt(pending.params.cache_salt):
                        self._active_scheduler.add_request(task_id, pending.params, pending.cancelled)
                else:  # Only a cancelled request leaves the queue before its grammar has compiled.
                    yield task_id, GenerationResult("cancelled")
            except Exception as error:  # Fail only this request.
                yield task_id, error

    def _release_ranks_if_idle(self) -> None:
        """If no work is pending, tell all ranks that the tasks received so far have finished."""
        has_requests = self._active_scheduler.has_unfinished_requests or self._grammar_queue.count
        if has_requests or self._is_health_check_due or self._holds_ranks:
            return
        self._active_scheduler.prepare_idle()
        self._loaded.model_runner.finish_tasks(self._tasks_received)
        self._tasks_finished = self._tasks_received

    @property
    def _are_followers_released(self) -> bool:
        """Whether there are other ranks, and they do not listen until their nodes announce another task."""
        return self._ring is not None and self._tasks_finished == self._tasks_received

    @property
    def _rank_cache(self) -> RankCache | None:
        rank = self._follower if self._leader is None else self._leader.model_runner
        return None if rank is None else rank.rank_cache

    @property
    def _active_scheduler(self) -> Scheduler:
        if self._scheduler is None:
            raise EngineError("no model is loaded", "not_ready")
        return self._scheduler

    @property
    def _loaded(self) -> LeaderShard:
        if self._leader is None:
            raise EngineError("no model is loaded", "not_ready")
        return self._leader
