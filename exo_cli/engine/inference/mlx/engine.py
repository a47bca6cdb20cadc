"""The MLX engine, for a whole model or one rank of a sharded model.

MLX is not imported until `connect` or `load`, because a runner may first wait hours for a download.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, cast

from exo_cli.engine.core.fair_share import MLX_SEATS
from exo_cli.engine.core.models.capabilities import CAPABILITY_LABELS
from exo_cli.engine.core.tasks import ChatParams, GenerationParams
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
from exo_cli.engine.inference.health_check import MINIMAL_CHAT, is_suspect, run_request
from exo_cli.engine.inference.mlx import device
from exo_cli.engine.inference.mlx.mode_checks import check_device, check_kv_range
from exo_cli.engine.inference.text.structured_output import GrammarQueue
from exo_cli.engine.inference.text.tokenizer_query import answer_tokenizer_query

if TYPE_CHECKING:
    from exo_cli.engine.inference.mlx.caches.rank_cache import RankCache
    from exo_cli.engine.inference.mlx.generation.scheduler import Scheduler
    from exo_cli.engine.inference.mlx.loading.shard_loader import LeaderShard
    from exo_cli.engine.inference.mlx.parallel.channels import Channel, TlsChannel
    from exo_cli.engine.inference.mlx.parallel.ring import FollowerRank, LeaderRank, Ring

_CPU_WARMUP_CHUNK_TOKENS = 2


class MlxEngine:
    """An `Engine` that runs models with MLX.

    Rank 0, the leader, schedules requests. The other ranks follow its commands, and every rank counts the tasks that it
    receives. When rank 0 goes idle it sends its count, which releases the followers from `follow`.
    """

    report_seconds = REPORT_SECONDS

    def __init__(self, setting: EngineConfig, argument: str) -> None:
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
        self._spare_bytes: Sequence[int] = ()
        self.max_concurrent_requests = 1
        self.spare_seats = 0
        self._reset_task_state()

    def _reset_task_state(self) -> None:
        self._tasks_received = self._tasks_finished = 0
        self._is_health_check_due = False
        self._tokenizer_answers: list[tuple[str, EngineOutput]] = []
        self._grammar_queue = GrammarQueue(lambda params: self._loaded.tokenizer.precompile_grammar(params))

    def connect(self, ring: Sequence[str], rank: int) -> None:
        """Join the ring of ranks, unless this is the only one."""
        if len(ring) != self._config.shard.world_size:
            raise EngineError(f"got {len(ring)} ring addresses for {self._config.shard.world_size} ranks", "no_ring")
        if len(ring) <= 1:
            return
        from exo_cli.engine.inference.mlx.parallel.authentication import authenticate_group
        from exo_cli.engine.inference.mlx.parallel.ring import Ring

        channel = self._open_channel(ring, rank)
        if self._ring is not None and channel is not None:  # The rank is rejoining, and its shard refers to this ring.
            self._ring.replace_channel(channel)
        else:
            self._ring = Ring(ring, rank, channel=channel)
        key = self._config.resources.ring_key
        if key and self._ring.group is not None:  # MLX's TCP and RDMA groups accept any peer.
            authenticate_group(self._ring.group, key)

    def _open_channel(self, ring: Sequence[str], rank: int) -> "Channel | None":
        """Connect over TLS if it is preferred and there is a key, else over RDMA. Return None to use MLX's TCP."""
        from exo_cli.engine.inference.mlx.parallel.channels import TlsChannel
        from exo_cli.engine.inference.mlx.parallel.jaccl import JacclChannel
        from exo_cli.engine.inference.mlx.parallel.tensor_channel import TensorChannel

        instance = self._config.instance
        resources = self._config.resources
        if resources.ring_key and instance.prefers_tls:
            if instance.shares:  # Only tensor parallelism has `shares`.
                return TensorChannel(ring, rank, resources.ring_key, resources.is_interrupted)
            self._tls_channel = TlsChannel(ring, rank, resources.ring_key, resources.is_interrupted)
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
        """Leave a TLS pipeline, keeping the weights. The KV caches are useless without those of the other ranks."""
        if self._tls_channel is None:
            raise EngineError("only a TLS pipeline can be joined again", "no_ring")
        self._tls_channel.close()
        self._scheduler = None
        self._reset_task_state()
        rank = self._follower or cast("LeaderRank", self._loaded.model_runner)  # Rank 0 has no `_follower`.
        rank.reset()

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
        device.set_wired_limit()
        check_device(self._config)
        if not device.on_gpu():
            ops.install_cpu_ops()
        from exo_cli.engine.inference.mlx.loading.shard_loader import ShardLoader

        loader = ShardLoader(self._config, self._ring, model_path, on_progress, cancelled)
        if self._ring is not None and self._ring.rank > 0:
            self._follower = loader.create_follower(self._ring)
        else:
            self._leader = loader.create_leader(cancelled)
        self._load_result = LoadResult(loader.model_bytes, loader.precision.note)
        return self._load_result

    def warmup(self, cancelled: Cancelled) -> None:
        """Prefill one chunk and decode a few tokens, driven by rank 0, then create the scheduler."""
        if self._config.shard.rank > 0:
            self.follow()
            return
        from exo_cli.engine.inference.mlx.generation.batching_check import can_batch
        from exo_cli.engine.inference.mlx.generation.scheduler import Scheduler, run_warmup

        leader = self._loaded
        model_runner = leader.model_runner
        warmup_config = leader.scheduler_config
        if self._ring is None and not device.on_gpu():
            # A single CPU rank only needs to exercise the code path. Chunk size matters on a GPU, where it selects the
            # kernels to compile, and in a group, where it sets the message size.
            warmup_config = replace(warmup_config, chunk_tokens=_CPU_WARMUP_CHUNK_TOKENS)
        self._tasks_received += 1  # The other ranks count the warm-up as a task.
        try:
            run_warmup(model_runner, leader.tokenizer, warmup_config, cancelled)
        finally:
            model_runner.finish_tasks(self._tasks_received)  # Releases them from `follow`.
        if cancelled():
            raise OperationCancelledError("warm-up")
        if can_batch(model_runner, leader.supports_batching):
            self.max_concurrent_requests = MLX_SEATS
            self.spare_seats = 1  # One request beyond the limit, for a client that has none running.
        check_kv_range()
        self._scheduler = Scheduler(model_runner, leader.tokenizer, leader.scheduler_config)
        self._scheduler.set_spare_bytes(self._spare_bytes)
        self._scheduler.import_prefixes(leader.legacy_prefixes)

    def add_request(self, task_id: str, params: GenerationParams, cancelled: Cancelled) -> None:
        """Add a request to the scheduler, or to the grammar queue if it has a JSON schema or tools."""
        self._tasks_received += 1
        try:
            if not isinstance(params, ChatParams):
                raise EngineError(
                    f"the mlx engine does not support {CAPABILITY_LABELS[params.capability]}", "unsupported"
                )
            resolved_params = self._apply_model_defaults(params)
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

    def _apply_model_defaults(self, params: ChatParams) -> ChatParams:
        """Fill in the model's default sampling settings, and ban the tokens that it suppresses."""
        sampling = params.sampling.with_defaults(self._loaded.default_sampling)
        suppression = [(token, -math.inf) for token in self._loaded.suppressed_tokens]
        return params.model_copy(update={"sampling": sampling, "logit_bias": (*params.logit_bias, *suppression)})

    def step(self) -> Iterator[tuple[str, EngineOutput]]:
        """Run one scheduler step and yield (task ID, output) pairs. An unexplained error calls for a health check."""
        for task_id, output in self._step_tasks():
            self._is_health_check_due |= is_suspect(output)
            yield task_id, output
        check_kv_range()
        self._release_ranks_if_idle()

    def _step_tasks(self) -> Iterator[tuple[str, EngineOutput]]:
        answers = self._tokenizer_answers
        self._tokenizer_answers = []
        yield from answers
        yield from self._admit_compiled_requests()
        outputs = self._active_scheduler.step()
        profiler = self._loaded.profiler
        if profiler and profiler.task_ids:
            yield from profiler.annotate(outputs)
        else:
            yield from outputs

    def check_health(self, cancelled: Cancelled) -> None:
        """Run a minimal request after an unexplained error. The other ranks are still following, and take part."""
        if self._ring is not None and self._tasks_finished == self._tasks_received:
            return  # The other ranks are not following: the task failed before it reached them.
        run_request(self._active_scheduler, MINIMAL_CHAT, cancelled)
        self._is_health_check_due = False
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
            self._tasks_finished, failure = self._follower.follow()  # Rank 0 sends its count when it goes idle.
            check_kv_range()
            if failure is not None:
                raise failure

    @property
    def cache_bytes(self) -> int:
        if self._leader is not None:
            return self._leader.model_runner.kv_caches.size_bytes
        return 0 if self._follower is None else self._follower.rows.size_bytes

    def set_spare_bytes(self, spare_bytes: Sequence[int]) -> None:
        """Limit the prefix cache. An idle rank shrinks its part at once; otherwise rank 0's next step shrinks all."""
        self._spare_bytes = spare_bytes
        if self._scheduler is not None:
            self._scheduler.set_spare_bytes(spare_bytes)
        if (rank_cache := self._rank_cache) is not None:
            rank_cache.shrink(spare_bytes)

    def close(self) -> None:
        """Finish saving the prefix cache and release the model and ring before the process exits."""
        if (rank_cache := self._rank_cache) is not None:
            rank_cache.flush()
        self._leader = self._follower = self._ring = self._scheduler = None

    def _admit_compiled_requests(self) -> Iterator[tuple[str, EngineOutput]]:
        """Schedule the requests whose grammars have compiled. Yield the results of failed or cancelled ones."""
        is_idle = not self._active_scheduler.has_unfinished_requests
        for task_id, pending in self._grammar_queue.pop_ready(is_idle=is_idle):
            try:
                if pending.failure is not None:
                    raise pending.failure
                if pending.done.is_set():
                    self._active_scheduler.add_request(task_id, pending.params, pending.cancelled)
                else:  # Only a cancelled request leaves the queue before its grammar has compiled.
                    yield task_id, GenerationResult("cancelled")
            except Exception as error:  # Fail only this request.
                yield task_id, error

    def _release_ranks_if_idle(self) -> None:
        """If no request or health check is pending, tell all ranks that the tasks received so far have finished."""
        if self._active_scheduler.has_unfinished_requests or self._grammar_queue.count or self._is_health_check_due:
            return
        self._active_scheduler.prepare_idle()
        self._loaded.model_runner.finish_tasks(self._tasks_received)
        self._tasks_finished = self._tasks_received

    @property
    def _rank_cache(self) -> "RankCache | None":
        rank = self._follower if self._leader is None else self._leader.model_runner
        return None if rank is None else rank.rank_cache

    @property
    def _active_scheduler(self) -> "Scheduler":
        if self._scheduler is None:
            raise EngineError("no model is loaded", "not_ready")
        return self._scheduler

    @property
    def _loaded(self) -> "LeaderShard":
        if self._leader is None:
            raise EngineError("no model is loaded", "not_ready")
        return self._leader
