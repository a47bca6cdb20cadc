"""The workload of `exo bench`, and the arithmetic from request timings to results."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import Annotated, Literal

from pydantic import Field

from exo_cli.engine.core.chunks import RankTime, Usage
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.core.protocol import rpc

Phase = Literal["prefill", "decode", "edit", "prose"]


class Workload(FrozenModel):
    """The workload. Unset lengths get defaults that fit the instance's context."""

    prompt_tokens: int | None = Field(default=None, ge=1)
    output_tokens: int | None = Field(default=None, ge=2)
    concurrency: tuple[Annotated[int, Field(ge=1, le=64)], ...] = Field(min_length=1, max_length=64)
    runs: int = Field(ge=1, le=100)


@dataclass(frozen=True, slots=True)
class RequestTiming:
    """A request's usage, with the times of its first output and its end since the start of the run."""

    usage: Usage
    first_token_seconds: float
    seconds: float

    @property
    def decode_seconds(self) -> float:
        """The time after the first token. The engine's clock is preferred, because chunks coalesce in transit."""
        if self.usage.first_token_seconds is not None and self.usage.seconds > self.usage.first_token_seconds:
            return self.usage.seconds - self.usage.first_token_seconds
        return self.seconds - self.first_token_seconds


Run = Sequence[RequestTiming]
"""Requests that were started together."""


def summarize_runs(
    instance: Instance,
    node_names: Sequence[str],
    test: Phase,
    runs: Sequence[Run],
    warnings: Sequence[str],
    *,
    speculates: bool = False,
) -> rpc.Benchmark:
    """Summarize a test by its run with the median throughput, so that all figures describe the same run."""
    # Among runs with equal or unknown throughput, the longer one counts as slower.
    slowest_first = sorted(runs, key=lambda run: (_throughput(test, run) or 0, -_duration(run)))
    run = slowest_first[(len(runs) - 1) // 2]
    intervals = [request.decode_seconds / (request.usage.tokens - 1) for request in run if request.usage.tokens > 1]
    rank_times = _sum_rank_times(run, len(instance.shards))
    draft = instance.effective_draft if speculates else "none"
    return rpc.Benchmark(
        instance_id=instance.instance_id,
        model=instance.served_card.model_id,
        engine=instance.engine,
        strategy=instance.strategy,
        test=test,
        concurrency=len(run),
        prompt_tokens=sum(request.usage.prompt_tokens for request in run),
        output_tokens=sum(request.usage.tokens for request in run),
        seconds=_duration(run),
        tokens_per_second=_throughput(test, run),
        samples=[_throughput(test, sample) for sample in runs],
        first_token_seconds=median(request.first_token_seconds for request in run),
        inter_token_seconds=median(intervals) if intervals else None,
        draft=draft if isinstance(draft, str) else draft.model_id,
        draft_tokens=sum(request.usage.draft_tokens for request in run),
        accepted_draft_tokens=sum(request.usage.accepted_draft_tokens for request in run),
        ranks=[
            rpc.BenchmarkRank(
                rank=shard.rank,
                node_id=shard.node_id,
                node_name=name,
                compute_seconds=time.compute_seconds if time else None,
                wait_seconds=time.wait_seconds if time else None,
            )
            for shard, name, time in zip(instance.shards, node_names, rank_times, strict=True)
        ],
        warnings=list(warnings),
    )


def _duration(run: Run) -> float:
    return max(request.seconds for request in run)


def _throughput(test: Phase, run: Run) -> float | None:
    """Return a run's tokens per second, or None if it has no tokens or no duration."""
    if test == "prefill":
        tokens = sum(request.usage.prompt_tokens - request.usage.cached_tokens for request in run)
        seconds = max(request.first_token_seconds for request in run)
    elif test == "decode":
        tokens = sum(request.usage.tokens for request in run)
        seconds = _duration(run)
    else:  # `edit` and `prose` time only the decoding of their one request
        [request] = run
        tokens = request.usage.tokens - 1  # prefill yields the first token
        seconds = request.decode_seconds
    return tokens / seconds if tokens > 0 and seconds > 0 else None


def _sum_rank_times(run: Run, n_ranks: int) -> list[RankTime | None]:
    """Return each rank's total compute and wait time in a run, or None for a rank whose times are incomplete.

    The engine times its ranks until it goes idle, and reports those times with the last request that finished. So most
    requests carry no report, and a run has several reports if the engine went idle between requests.
    """
    if n_ranks == 1:
        return [RankTime(compute_seconds=_duration(run), wait_seconds=0.0)]
    reports = [request.usage.ranks for request in run if len(request.usage.ranks) == n_ranks]
    totals: list[RankTime | None] = []
    for rank in range(n_ranks):
        times = [rank_time for report in reports if (rank_time := report[rank]) is not None]
        if not reports or len(times) < len(reports):
            totals.append(None)
            continue
        compute_seconds = sum(time.compute_seconds for time in times)
        wait_seconds = sum(time.wait_seconds for time in times)
        totals.append(RankTime(compute_seconds=compute_seconds, wait_seconds=wait_seconds))
    return totals
