"""Collects the compute and wait time of all ranks for benchmark requests, on rank 0."""

import time
from collections.abc import Iterator
from dataclasses import replace

from exo_cli.engine.core.chunks import RankTime
from exo_cli.engine.inference import EngineOutput, GenerationResult
from exo_cli.engine.inference.mlx.parallel.ring import LeaderRank


class RankProfiler:
    """Times each period in which benchmark requests run. The result that ends a period carries its times."""

    def __init__(self, leader: LeaderRank) -> None:
        self._leader = leader
        self.task_ids: set[str] = set()
        self._start_time = 0.0

    def add_request(self, task_id: str) -> None:
        if not self.task_ids:
            self._start_time = time.perf_counter()
            self._leader.start_timers()
        self.task_ids.add(task_id)

    def annotate(self, outputs: Iterator[tuple[str, EngineOutput]]) -> Iterator[tuple[str, EngineOutput]]:
        """Yield a scheduler step's outputs, adding the ranks' times to the result of the last benchmark request."""
        for task_id, output in list(outputs):  # Finish the step first, because stopping the timers uses the ring.
            if task_id in self.task_ids and isinstance(output, GenerationResult | Exception):
                yield task_id, self._finish_request(task_id, output)
            else:
                yield task_id, output

    def _finish_request(self, task_id: str, result: GenerationResult | Exception) -> EngineOutput:
        """Return a request's result. If it is the last one running, stop the timers and add the ranks' times."""
        self.task_ids.remove(task_id)
        if self.task_ids:
            return result
        # Waits are derived from rank 0's period, because another rank starts its timer only once it has the task.
        elapsed = time.perf_counter() - self._start_time
        ranks = tuple(
            None if compute is None else RankTime(compute_seconds=compute, wait_seconds=max(0.0, elapsed - compute))
            for compute in self._leader.stop_timers()
        )
        if isinstance(result, Exception):
            return result
        return replace(result, usage=result.usage.model_copy(update={"ranks": ranks}))
