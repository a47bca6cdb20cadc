"""Explain a request's latency: its phases, their usual durations for its model, and what overlapped it."""

import math
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from statistics import median

from exo_cli.engine.core.events import InstanceDeleted, RunnerStatusUpdated, TaskCreated, TaskStatusUpdated
from exo_cli.engine.core.ids import instance_id_from_runner_id
from exo_cli.engine.core.lib.units import format_count, format_latency
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.instance_json import format_rfc3339
from exo_cli.engine.core.protocol.task_json import count_decode_steps, find_model_and_nodes, finished_task_item
from exo_cli.engine.core.replay.history import IndexedEvent
from exo_cli.engine.core.replay.miss_report import explain_miss
from exo_cli.engine.core.replay.overlaps import Span, SpanTracker
from exo_cli.engine.core.replay.reports import Overlap, Phase, RequestReport
from exo_cli.engine.core.replay.routing_report import describe_transfer, explain_routing
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES, GenerationTask, RequestTiming, TaskStatus

BASELINE_REQUESTS = 200
"""How many completed requests define a model's usual times: the latest before the one in question, then later ones."""
_SIMILAR_PROMPTS = 9
_MAX_MATCHES, _MAX_LISTED_REQUESTS = 20, 100
# A request is slow if it exceeds its usual time by both.
_SLOW_RATIO, _SLOW_SECONDS = 1.3, 0.1
_MAIN_CAUSE_FRACTION = 0.5
_LOAD_STATUSES = frozenset({"RunnerLoading", "RunnerLoaded", "RunnerWarmingUp"})


@dataclass(frozen=True, slots=True)
class LoggedRequest:
    """A request and where it ran. `end` is its final status, if any. `neighbor_ids` are all nodes on its hosts."""

    task: GenerationTask
    model: str | None
    node_ids: tuple[str, ...]
    admitted_at: datetime
    neighbor_ids: frozenset[str] = frozenset()
    candidate_node_ids: tuple[tuple[str, tuple[str, ...]], ...] = ()
    saves_prefixes: bool = False
    is_first_since_load: bool = False
    end: TaskStatusUpdated | None = None
    ended_at: datetime | None = None

    @property
    def started_at(self) -> datetime:
        """When its client began to wait for it."""
        load_seconds = self.end.timing.load_seconds if self.end and self.end.timing else 0
        pause_seconds = self.task.migration.pause_seconds if self.task.migration else 0
        transfer_seconds = self.task.transfer.total_seconds if self.task.transfer else 0
        return _subtract(self.admitted_at, load_seconds + pause_seconds + transfer_seconds)

    def name_candidate_hosts(self, format_host: Callable[[str], str]) -> dict[str, list[str]]:
        """Return the hosts of each instance that the router considered."""
        return {instance_id: [*map(format_host, node_ids)] for instance_id, node_ids in self.candidate_node_ids}

    def to_span(self) -> Span:
        what = f"{self.task.task_id} on {self.model or self.task.instance_id}"
        if self.end and (timing := self.end.timing):
            what += f", {format_count(timing.prompt_tokens - timing.cached_tokens, 'token')} to prefill"
        return Span("request", self.task.task_id, what, self.node_ids, self.admitted_at, self.ended_at)


def _mark_ended(request: LoggedRequest, end: TaskStatusUpdated, at: datetime) -> LoggedRequest:
    """Return a copy of `request` with its final status, its end time `at`, and a corrected admission time."""
    duration_seconds = end.seconds or 0
    if end.timing:
        duration_seconds = end.timing.queue_seconds + end.timing.prefill_seconds + end.timing.decode_seconds
    # A request's admission is logged up to a second late. Counting back from the end gives the real admission time.
    admitted_at = min(request.admitted_at, _subtract(at, duration_seconds))
    return replace(request, admitted_at=admitted_at, end=end, ended_at=at)


def _subtract(at: datetime, seconds: float) -> datetime:
    try:
        return at - timedelta(seconds=seconds)
    except OverflowError, ValueError:  # a damaged log
        return at


@dataclass(frozen=True, slots=True)
class _Sample:
    timing: RequestTiming
    n_steps: int

    @property
    def n_prefilled(self) -> int:
        return max(1, self.timing.prompt_tokens - self.timing.cached_tokens)


class RequestAnalyzer:
    """Observes a log, in bounded memory, for the request whose ID starts with `id_prefix`."""

    def __init__(self, id_prefix: str) -> None:
        self.id_prefix = id_prefix
        self.matches: dict[str, LoggedRequest] = {}
        self._running: dict[str, LoggedRequest] = {}
        self._spans = SpanTracker()
        self._cold_instance_ids = set[str]()  # The instances that have generated no tokens since they were loaded.
        # The timings of other requests, as a baseline. The key is the model ID (None if unknown) and the task type.
        self._samples = defaultdict[tuple[str | None, str], deque[_Sample]](lambda: deque(maxlen=BASELINE_REQUESTS))
        self._resumed_as_task_id: str | None = None  # The task that resumed a matching request after an interruption.
        self._last_event_at = datetime.min

    def observe(self, state: State, entry: IndexedEvent, _size: int) -> None:
        """Track requests, spans and model loads. `state` precedes the event. Untimed (upstream) events are skipped."""
        event = entry.event
        at = entry.at
        if at is None:
            return
        self._last_event_at = at
        if isinstance(event, TaskCreated) and isinstance(event.task, GenerationTask):
            self._admit(state, event.task, at)
        elif isinstance(event, TaskStatusUpdated) and event.task_status not in ACTIVE_TASK_STATUSES:
            task = state.tasks.get(event.task_id)
            if isinstance(task, GenerationTask) and task.task_status in ACTIVE_TASK_STATUSES:
                if event.task_id not in self._running:  # It began before the log's first snapshot.
                    self._admit(state, task, at)
                self._finish(event, at)
        else:
            self._spans.observe(state, event, at)
            if isinstance(event, RunnerStatusUpdated) and event.runner_status.type in _LOAD_STATUSES:
                self._cold_instance_ids.add(instance_id_from_runner_id(event.runner_id))  # until its first request
            elif isinstance(event, InstanceDeleted):
                self._cold_instance_ids.discard(event.instance_id)

    def _matches_prefix(self, task_id: str) -> bool:
        """Return whether `task_id` equals `id_prefix`, or starts with it while no task has matched it exactly."""
        return task_id == self.id_prefix or (task_id.startswith(self.id_prefix) and self.id_prefix not in self.matches)

    def _admit(self, state: State, task: GenerationTask, at: datetime) -> None:
        """Begin to track a request. Note whether it matches `id_prefix`, or resumes a request that matches."""
        model, node_ids = find_model_and_nodes(state, task.instance_id)
        request = LoggedRequest(task, model, node_ids, at)
        if task.task_id == self.id_prefix:  # An exact match replaces all prefix matches.
            self._forget_matches()
        if self._matches_prefix(task.task_id) and len(self.matches) < _MAX_MATCHES:
            request = _add_report_details(state, request)
            self.matches[task.task_id] = request
        if task.migration and task.migration.task_id in self.matches:
            self._resumed_as_task_id = task.task_id
        self._running[task.task_id] = request
        self._spans.begin(request.to_span())

    def _forget_matches(self) -> None:
        self.matches.clear()
        self._spans.period = None  # Remove the time filter that `_finish` sets when a matching request ends.

    def _finish(self, end: TaskStatusUpdated, at: datetime) -> None:
        """Record the end of a request, and whether it was the first to generate tokens since its instance was loaded.

        A request that matches `id_prefix` is stored in `matches`. Any other may become a sample of the usual timings.
        """
        request = _mark_ended(self._running.pop(end.task_id), end, at)
        self._spans.add(request.to_span())
        if end.tokens and request.task.instance_id in self._cold_instance_ids:
            self._cold_instance_ids.remove(request.task.instance_id)
            request = replace(request, is_first_since_load=True)

        if end.task_id in self.matches:
            self.matches[end.task_id] = request
            self._spans.period = (request.started_at, at)  # From now on, keep only the spans that overlap this request.
        elif end.task_status is TaskStatus.COMPLETE and end.timing and _is_typical(request.task, end):
            self._keep_sample(request, end, end.timing)

    def _keep_sample(self, request: LoggedRequest, end: TaskStatusUpdated, timing: RequestTiming) -> None:
        """Add a request's timing to the baseline that the matching request will be compared with.

        The baseline prefers the latest requests before the matching one. Later requests are added only if they fit.
        """
        samples = self._samples[request.model, request.task.type]  # When full, this deque drops its oldest sample.
        has_match_ended = self._spans.period is not None  # `_finish` sets the period when a matching request ends.
        if has_match_ended and len(samples) >= BASELINE_REQUESTS:
            return
        samples.append(_Sample(timing, count_decode_steps(request.task, end)))

    def _list_overlaps(self, request: LoggedRequest, start: datetime, stop: datetime) -> tuple[list[Overlap], int]:
        """Return the spans that overlapped a request, and how many other requests did so (not all are listed)."""
        task = request.task
        resumed_id = task.migration.task_id if task.migration else None
        overlaps = list[Overlap]()
        n_requests = 0
        spans = self._spans.find_overlaps(request.neighbor_ids, start, stop)
        for span, seconds in sorted(spans, key=_rank_overlap):
            if span.kind == "request":
                if span.subject in (task.task_id, resumed_id):  # The request itself, or its earlier attempt.
                    continue
                n_requests += 1
            if n_requests <= _MAX_LISTED_REQUESTS:  # Requests sort last, so this limit drops no other kind of span.
                at = format_rfc3339(span.start)
                overlaps.append({"kind": span.kind, "what": span.what, "at": at, "seconds": round(seconds, 3)})
        return overlaps, n_requests

    def build_report(self, format_host: Callable[[str], str]) -> RequestReport:
        """Return the latency report of the request in `matches`, which must hold exactly one."""
        [request] = self.matches.values()
        task = request.task
        # A request that has not ended is reported as running until the log's last event.
        status = request.end or TaskStatusUpdated(task_id=task.task_id, task_status=TaskStatus.RUNNING)
        last_seen_at = request.ended_at or self._last_event_at
        elapsed = last_seen_at - request.started_at
        samples = self._samples[request.model, task.type]
        phases = _compare_phases(request, status, samples)
        overlaps, n_overlapping_requests = self._list_overlaps(request, request.started_at, last_seen_at)
        hosts = [format_host(node_id) for node_id in request.node_ids]
        task_item = finished_task_item(task, status, request.ended_at, request.model, hosts)
        miss = status.timing.cache_miss if status.timing else None
        return {
            "task": task_item,
            "why": _summarize(phases, task_item) if status.timing else _explain_missing_timing(status, elapsed),
            "phases": phases,
            "compared_requests": len(samples),
            "overlaps": overlaps,
            "overlapping_requests": n_overlapping_requests,
            "resumed_as": self._resumed_as_task_id,
            "cache_miss": explain_miss(miss, saves_prefixes=request.saves_prefixes) if miss else None,
            "routing": explain_routing(task.routing, request.name_candidate_hosts(format_host)),
        }


def _rank_overlap(overlap: tuple[Span, float]) -> tuple[bool, float]:
    """Return a sort key that puts other requests last, and otherwise the longest overlap first."""
    span, seconds = overlap
    return span.kind == "request", -seconds


def _list_candidate_nodes(state: State, task: GenerationTask) -> tuple[tuple[str, tuple[str, ...]], ...]:
    """Return (instance ID, node IDs) for each instance that the router considered for a task."""
    predictions = task.routing.predictions if task.routing else ()
    candidates = []
    for prediction in predictions:
        _, node_ids = find_model_and_nodes(state, prediction.instance_id)
        candidates.append((prediction.instance_id, node_ids))
    return tuple(candidates)


def _find_neighbors(state: State, node_ids: Sequence[str]) -> frozenset[str]:
    hosts = {node_id: node.facts.host.host_id for node_id, node in state.nodes.items() if node.facts.host}
    own_hosts = {hosts.get(node_id) for node_id in node_ids}
    return frozenset({*node_ids, *(node_id for node_id, host_id in hosts.items() if host_id in own_hosts)})


def _add_report_details(state: State, request: LoggedRequest) -> LoggedRequest:
    """Return a copy of `request` with the facts from `state` that its report will need."""
    nodes = (state.nodes.get(node_id) for node_id in request.node_ids)
    return replace(
        request,
        candidate_node_ids=_list_candidate_nodes(state, request.task),
        neighbor_ids=_find_neighbors(state, request.node_ids),
        saves_prefixes=all(node is not None and node.facts.saves_prefixes for node in nodes),
    )


def _is_typical(task: GenerationTask, end: TaskStatusUpdated) -> bool:
    """Return False for a task that only counts a prompt's tokens, or that also prefills an earlier attempt's output."""
    return task.migration is None and (task.type != "TextGeneration" or bool(end.tokens))


def _compare_phases(request: LoggedRequest, end: TaskStatusUpdated, samples: Sequence[_Sample]) -> list[Phase]:
    """Return each phase of a request with its actual and its usual time.

    The usual time is the median among `samples`, scaled to this request's token counts as if it had no cache miss.
    """
    task = request.task
    phases = list[Phase]()

    def add_phase(name: str, seconds: float, sample_seconds: Sequence[float], detail: str) -> None:
        usual = round(median(sample_seconds), 3) if sample_seconds else None
        phases.append({"phase": name, "seconds": seconds, "usual_seconds": usual, "detail": detail})

    if migration := task.migration:
        detail = f"resumed {migration.task_id} after {format_count(migration.tokens, 'token')}"
        detail += f" ({migration.cause.replace('_', ' ')})"
        add_phase("pause", migration.pause_seconds, sample_seconds=[0.0], detail=detail)  # It is usual not to pause.
    if (timing := end.timing) is None:
        return phases
    own_sample = _Sample(timing, count_decode_steps(task, end))
    timings = [sample.timing for sample in samples]
    add_phase("load", timing.load_seconds, [other.load_seconds for other in timings], "waiting for a ready instance")
    if transfer := task.transfer:
        add_phase("transfer", round(transfer.total_seconds, 3), [0.0] * len(samples), describe_transfer(transfer))
    add_phase("queue", timing.queue_seconds, [other.queue_seconds for other in timings], "waiting for the engine")

    scaled_prefills = _scale_prefills(own_sample, samples)
    add_phase("prefill", timing.prefill_seconds, scaled_prefills, _describe_prompt(request, timing))
    step_seconds = [sample.timing.decode_seconds / sample.n_steps for sample in samples if sample.n_steps]
    scaled_decodes = [seconds * own_sample.n_steps for seconds in step_seconds]
    decode_detail = _describe_decode(end.tokens or 0, own_sample.n_steps, timing.decode_seconds, step_seconds)
    add_phase("decode", timing.decode_seconds, scaled_decodes, decode_detail)
    return phases


def _scale_prefills(own: _Sample, samples: Sequence[_Sample]) -> list[float]:
    """Return how long the prefill of `own` would have taken without a cache miss, at each similar sample's rate."""
    # The time per token depends on the prompt's length, so take the samples whose ratio of lengths is closest to 1.
    by_similarity = sorted(samples, key=lambda sample: abs(math.log(sample.n_prefilled / own.n_prefilled)))
    similar = by_similarity[:_SIMILAR_PROMPTS]
    n_lost_tokens = own.timing.cache_miss.lost_tokens if own.timing.cache_miss else 0
    n_tokens_without_miss = own.n_prefilled - n_lost_tokens
    return [sample.timing.prefill_seconds * n_tokens_without_miss / sample.n_prefilled for sample in similar]


def _describe_decode(n_tokens: int, n_steps: int, seconds: float, baseline_step_seconds: Sequence[float]) -> str:
    """Describe a request's decode phase, for example as "120 tokens at 30.0/s (usually 45.0/s)"."""
    detail = format_count(n_tokens, "token")
    if n_steps and seconds:  # Each decode step yields one token. `n_tokens` also counts the first token, from prefill.
        detail += f" at {n_steps / seconds:.1f}/s"
        usual_step_seconds = median(baseline_step_seconds) if baseline_step_seconds else 0
        if usual_step_seconds:
            detail += f" (usually {1 / usual_step_seconds:.1f}/s)"
    return detail


def _describe_prompt(request: LoggedRequest, timing: RequestTiming) -> str:
    detail = f"{format_count(timing.prompt_tokens, 'prompt token')}, {timing.cached_tokens} cached"
    if timing.cache_miss:
        return f"{detail} instead of {timing.cached_tokens + timing.cache_miss.lost_tokens}"
    if request.is_first_since_load and not timing.cached_tokens:  # A restarted node knows no earlier conversation.
        return f"{detail}; the first request since the model was loaded"
    return detail


def _summarize(phases: Sequence[Phase], item: rpc.FinishedTask) -> str:
    """Explain a request's latency in one sentence: by a loop, by a cache miss that was its main cost, or by phase."""
    if loop := item.get("loop"):
        return f"took {format_latency(item['seconds'])}; its {loop} fell into a repetition loop"
    if miss := item.get("cache_miss"):
        total = item["seconds"] or 0
        lost = miss.get("lost_seconds", 0)
        if lost >= _MAIN_CAUSE_FRACTION * total:
            return f"took {format_latency(total)}, of which a cache miss cost {format_latency(lost)}"
    return _compare_totals(phases)


def _compare_totals(phases: Sequence[Phase]) -> str:
    """Compare a request's total time with the usual one. Name its longest phase or, if slow, the most delayed."""

    def usual_seconds(phase: Phase) -> float:
        return phase["seconds"] if phase["usual_seconds"] is None else phase["usual_seconds"]

    total = sum(phase["seconds"] for phase in phases)
    usual = sum(map(usual_seconds, phases))
    longest = max(phases, key=lambda phase: phase["seconds"])["phase"]
    # A pause has a usual time (zero) even without samples, so it does not count as a baseline.
    has_baseline = any(phase["usual_seconds"] is not None for phase in phases if phase["phase"] != "pause")
    if not has_baseline:
        return f"took {format_latency(total)}, mostly {longest}; the log has no other request of this model to compare"
    slow_threshold = max(_SLOW_RATIO * usual, usual + _SLOW_SECONDS)
    if total <= slow_threshold:
        return f"took {format_latency(total)}, mostly {longest}; {format_latency(usual)} is usual for its size"
    most_delayed = max(phases, key=lambda phase: phase["seconds"] - usual_seconds(phase))
    excess = format_latency(most_delayed["seconds"] - usual_seconds(most_delayed))
    comparison = f"took {format_latency(total)} instead of the usual {format_latency(usual)}"
    return f"{comparison}; {most_delayed['phase']} added {excess}"


def _explain_missing_timing(last_status: TaskStatusUpdated, elapsed: timedelta) -> str:
    """Say how long a request took, and why the log has no timing of its phases."""
    seconds = elapsed.total_seconds()
    if last_status.task_status is TaskStatus.RUNNING:
        return f"had run for at least {format_latency(seconds)} when the log ends"
    # Only the node that ran a request reports a finish reason, and from log format 5 on it also reports the timing.
    # The master gives no finish reason when it ends the requests of a deleted instance or a lost node.
    cause = "it predates log format 5" if last_status.finish_reason else "it ended with its instance or node"
    return f"took at least {format_latency(seconds)}; its phases were not logged, because {cause}"
