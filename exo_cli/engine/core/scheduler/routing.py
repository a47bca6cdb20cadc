"""Choose the replica on which a request costs the least time: its own, and the delay of the requests beside it.

The prediction adds the wait behind other requests, the prefill of what the replica has not cached, and the decode in
its batch. Times come from the speed model. Every node learns from the log which replica holds which prefix.
A replica may first copy the prefix from another, which holds it or is the quicker to prefill it.
"""

import hmac
import math
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from functools import cache
from statistics import fmean
from typing import NamedTuple

from exo_cli.engine.core.adoption import find_unsupported_feature, list_ignored_options
from exo_cli.engine.core.conversations import Conversation, digest_conversation
from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.events import Event, RunnerStatusUpdated, TaskCreated, TaskStatusUpdated
from exo_cli.engine.core.fair_share import MAX_WAITING_TASKS, is_background
from exo_cli.engine.core.health import Condition, ConditionKind, Impact, affects, impact_of
from exo_cli.engine.core.ids import instance_id_from_runner_id
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.placement.capability_match import instance_capabilities
from exo_cli.engine.core.placement.common_scale import MIN_SPEED_RATIO, compare_times
from exo_cli.engine.core.placement.instance_speed import create_speed_model
from exo_cli.engine.core.placement.speed import DENSE_POSITION_COST
from exo_cli.engine.core.placement.workloads import CHAT, RequestSize, RequestTime, Workload
from exo_cli.engine.core.runners import SERVING
from exo_cli.engine.core.scheduler.transfers import SETUP_SECONDS, estimate_transfer_seconds
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import (
    ACTIVE_TASK_STATUSES,
    MAX_PREDICTED_SECONDS,
    ChatParams,
    EmbeddingParams,
    GenerationParams,
    GenerationTask,
    PrefixTransfer,
    ReplicaPrediction,
    Routing,
)

MAX_PREFIXES = 4096
MAX_SPEED_AGE = timedelta(days=1)
"""A replica that was found slow gets no request that could show otherwise, so it is tried again after this time."""
TRANSFER_RETRY_DELAY = timedelta(minutes=10)
_CHARS_PER_TOKEN = 4
_DIGEST_BYTES = 6
_RECENT_OUTPUTS = 32
_RECENT_ROWS = 128
_EXPLORATION_BONUS = MIN_SPEED_RATIO
"""The factor by which an unmeasured replica's decode rate is overstated. It equals the error of a measurement."""


class _Prefix(NamedTuple):
    digest: str
    n_tokens: int  # The tokens that a cache hit on this prefix saves.


class _Demand(NamedTuple):
    """The estimated size of a request.

    Attributes:
        usual_output_tokens: The length of other chats' answers, which this request's token limit does not shorten.
        prefixes: Each prefix of the messages, shortest first.
        digests_to_cache: The digests of the system prompt and of all messages, which the chosen replica will hold.
    """

    prompt_tokens: int
    output_tokens: int = 0
    usual_output_tokens: int = 0
    prefixes: Sequence[_Prefix] = ()
    digests_to_cache: tuple[str, ...] = ()
    is_transferable: bool = False

    def size_with(self, cached_tokens: int) -> RequestSize:
        """Return the request's size on a replica that holds `cached_tokens` of its prompt."""
        return RequestSize(self.prompt_tokens - cached_tokens, self.output_tokens, cached_tokens)


class _LoadKey(NamedTuple):
    instance_id: str
    is_background: bool


def _build_load_key(instance_id: str, routing: Routing | None) -> _LoadKey:
    return _LoadKey(instance_id, routing is not None and routing.is_background)


class _Prefill(NamedTuple):
    instance_id: str
    ends_at: datetime
    new_digests: frozenset[str]


class _ReplicaSpeeds:
    """The speed models of some replicas, optimistic about those without a recent observation so that they get tried."""

    def __init__(self, state: State, replicas: Sequence[Instance], now: datetime) -> None:
        state = replace(state, speeds=tuple(speed for speed in state.speeds if now - speed.last_at < MAX_SPEED_AGE))
        intact = [replica for replica in replicas if state.nodes.keys() >= {*replica.node_ids}]
        self._models = {replica.instance_id: create_speed_model(state, replica) for replica in intact}
        self._shards = {replica.instance_id: replica.shards for replica in intact}
        self._native_ids = [replica.instance_id for replica in intact if not replica.is_foreign]
        self.observed_ids = {
            key for key, model in self._models.items() if model.find_source(self._shards[key]) == "observed"
        }
        self.estimate = cache(self._estimate)
        self._get_native_times = cache(self._compare_native_replicas)

    def _estimate(self, instance_id: str, request: RequestSize) -> RequestTime:
        """Return the time of a request that runs alone on a replica."""
        if instance_id not in self._models:  # It has lost a node.
            return RequestTime(MAX_PREDICTED_SECONDS, MAX_PREDICTED_SECONDS)
        if instance_id in self._native_ids:
            guess = self._get_native_times(request)[instance_id]
            if instance_id in self.observed_ids or self.observed_ids.isdisjoint(self._native_ids):
                return guess
        else:
            peer_ids = self.observed_ids.union(self._native_ids)
            if instance_id in self.observed_ids or not peer_ids:
                return self._models[instance_id].estimate(self._shards[instance_id], request)
            # Nothing predicts a server's speed, so it counts as the fastest replica.
            guess = _min_by_phase([self.estimate(key, request) for key in peer_ids])
        return RequestTime(guess.prefill_seconds, guess.decode_seconds / _EXPLORATION_BONUS)

    def _compare_native_replicas(self, request: RequestSize) -> dict[str, RequestTime]:
        predictions = [self._models[key].predict(self._shards[key], Workload(request)) for key in self._native_ids]
        return dict(zip(self._native_ids, compare_times(predictions), strict=True))


def _min_by_phase(times: Sequence[RequestTime]) -> RequestTime:
    return RequestTime(min(time.prefill_seconds for time in times), min(time.decode_seconds for time in times))


class _Source(NamedTuple):
    """A replica that holds `n_tokens` of a prompt, at once or after prefilling it for `prefill_seconds`."""

    instance: Instance
    n_tokens: int
    prefill_seconds: float = 0.0


class RoutingTable:
    """What a node knows about the caches and the load of all replicas. It keeps no text."""

    def __init__(self) -> None:
        self._prefixes = OrderedDict[tuple[str, str], None]()
        self._successor_ids = dict[str, str]()  # For each draining instance, the one that inherits its prefixes.
        self._transfer_retry_at = dict[tuple[str, str], datetime]()  # By source and target, after a failure.
        self._output_tokens = deque[int](maxlen=_RECENT_OUTPUTS)
        self._prefills = dict[str, _Prefill]()
        self._in_flight = dict[str, _LoadKey]()
        self._recent_row_replicas = deque[str](maxlen=_RECENT_ROWS)

    def observe(self, event: Event, now: datetime) -> None:
        """Update the table from a logged event: a routed task, a finished task, or a runner that stopped serving."""
        if isinstance(event, TaskCreated) and isinstance(event.task, GenerationTask):
            if event.task.routing and event.task_id not in self._in_flight:  # `track_request` records local tasks.
                self._record_routing(event.task_id, event.task.instance_id, event.task.routing, now)
        elif isinstance(event, TaskStatusUpdated) and event.task_status not in ACTIVE_TASK_STATUSES:
            self._prefills.pop(event.task_id, None)
            if event.tokens and event.tokens > 1:  # A remote prefill ends with its first token.
                self._output_tokens.append(event.tokens)
        elif isinstance(event, RunnerStatusUpdated) and event.runner_status.type not in SERVING:
            instance_id = instance_id_from_runner_id(event.runner_id)  # Its prefix cache is gone.
            successor_id = self._successor_ids.pop(instance_id, None)
            for holder_id, digest in list(self._prefixes):
                if holder_id == instance_id:
                    del self._prefixes[holder_id, digest]
                    if successor_id:
                        self._prefixes[successor_id, digest] = None

    def add_successors(self, successor_ids: Mapping[str, str]) -> None:
        """Note which instance inherits the prefixes of each draining one. An entry lasts until that one stops."""
        self._successor_ids.update(successor_ids)

    def suspend_transfers(self, source_id: str, target_id: str, now: datetime) -> None:
        """Plan no transfer from one replica to another for a while, because one has failed."""
        self._transfer_retry_at = {pair: at for pair, at in self._transfer_retry_at.items() if at > now}
        self._transfer_retry_at[source_id, target_id] = now + TRANSFER_RETRY_DELAY

    @contextmanager
    def track_request(self, task_id: str, instance_id: str, routing: Routing | None, now: datetime) -> Iterator[None]:
        """Count a local request toward its replica's load while the block runs.

        Other requests are counted from the event log, but a request takes a second to appear there.
        `routing` is the record from `choose`, or None if the replica was picked without it.
        """
        self._in_flight[task_id] = _build_load_key(instance_id, routing)
        if routing is not None:
            self._record_routing(task_id, instance_id, routing, now)
        try:
            yield
            if self._in_flight[task_id].is_background:
                self._recent_row_replicas.append(instance_id)
        finally:
            del self._in_flight[task_id]
            self._prefills.pop(task_id, None)  # `_record_routing` may have added the request's predicted prefill.

    def _record_routing(self, task_id: str, instance_id: str, routing: Routing, now: datetime) -> None:
        """Note the prefixes that a replica now caches, and when the task's prefill should end."""
        new_digests = frozenset(digest for digest in routing.prefixes if (instance_id, digest) not in self._prefixes)
        for digest in routing.prefixes:
            self._prefixes[instance_id, digest] = None
            self._prefixes.move_to_end((instance_id, digest))
        while len(self._prefixes) > MAX_PREFIXES:
            self._prefixes.popitem(last=False)
        self._prefills = {key: prefill for key, prefill in self._prefills.items() if prefill.ends_at > now}
        if routing.predictions:
            chosen = routing.predictions[0]
            self._prefills[task_id] = _Prefill(
                instance_id, now + timedelta(seconds=chosen.prefill_seconds), new_digests
            )

    def choose(
        self,
        state: State,
        replicas: Sequence[Instance],
        request: GenerationParams,
        now: datetime,
        key: bytes = b"",
        holders: Sequence[Instance] = (),
    ) -> tuple[Instance, Routing]:
        """Return the replica on which a request costs the least time, and the routing record to log.

        Replicas with nearly full queues rank last. `key` is an HMAC key that keeps prefix digests from being guessed.
        `holders` are the instances from which a prefix may be copied, even if they take no more requests.
        """
        demand = self._estimate_demand(request, key)
        routing = Routing(prefixes=demand.digests_to_cache, is_background=is_background(request.client_id))
        if routing.is_background or not demand.is_transferable:  # A job wants throughput, and a transfer adds none.
            holders = ()
        sources = self._list_sources(holders, demand, now)
        if len(replicas) == 1 and all(source.instance is replicas[0] for source in sources):
            return replicas[0], routing
        load = self._count_requests(state)
        by_id = {replica.instance_id: replica for replica in replicas}
        predictions = list[ReplicaPrediction]()
        speeds = _ReplicaSpeeds(state, replicas, now)
        holder_ids = {holder.instance_id for holder in holders}
        for replica in replicas:
            n_ahead = _count_requests_ahead(load, replica, routing)
            local = self._predict(replica, speeds, demand, n_ahead, now)
            predictions.append(local)
            if replica.instance_id in holder_ids and local.prefill_seconds:
                sources.append(_Source(replica, demand.prompt_tokens, local.queue_seconds + local.prefill_seconds))
        predictions = [self._add_transfer(state, local, sources, speeds, demand, now) for local in predictions]
        predictions = [_add_delay(by_id[each.instance_id], each, speeds, demand, load) for each in predictions]

        # Nothing predicts how well another server batches, so a job's queues follow the rows that each has finished.
        follows_throughput = routing.is_background and any(replica.is_foreign for replica in replicas)

        def rank(prediction: ReplicaPrediction) -> tuple[bool, float, int]:
            max_running = _count_slots(by_id[prediction.instance_id])
            n_free_places = max_running + MAX_WAITING_TASKS - prediction.n_requests
            is_nearly_full = n_free_places <= 1  # This request would take the queue's last place, or find none.
            if follows_throughput:
                n_finished = self._recent_row_replicas.count(prediction.instance_id)
                return is_nearly_full, prediction.n_requests / (1 + n_finished), prediction.n_requests
            return is_nearly_full, prediction.cost_seconds, prediction.n_requests

        predictions.sort(key=rank)
        changes = {"predictions": tuple(predictions), "follows_throughput": follows_throughput}
        return by_id[predictions[0].instance_id], routing.model_copy(update=changes)

    def _count_requests(self, state: State) -> Counter[_LoadKey]:
        """Count the active requests by replica and priority: those in the log, and this node's own."""
        logged = {
            task_id: _build_load_key(task.instance_id, task.routing)
            for task_id, task in state.tasks.items()
            if isinstance(task, GenerationTask) and task.task_status in ACTIVE_TASK_STATUSES
        }
        return Counter((logged | self._in_flight).values())

    def _estimate_demand(self, request: GenerationParams, hmac_key: bytes) -> _Demand:
        """Estimate a request's prompt and output tokens. For a chat, also hash its prefixes with `hmac_key`."""
        if isinstance(request, ChatParams):
            return self._estimate_chat_demand(request, hmac_key)
        if isinstance(request, EmbeddingParams):
            n_chars = sum(map(len, request.inputs))
            return _Demand(prompt_tokens=1 + n_chars // _CHARS_PER_TOKEN)  # Even the shortest input counts as a token.
        # What remains is an image request. It has no size in tokens, so all image requests get the same nominal size.
        return _Demand(prompt_tokens=1, output_tokens=CHAT.request.output_tokens)

    def _estimate_chat_demand(self, request: ChatParams, hmac_key: bytes) -> _Demand:
        """Estimate a chat's prompt tokens from its characters, and its output tokens from recent requests."""
        conversation = digest_conversation(request)
        tool_chars = len(repr(request.listed_tools))
        prefixes = _list_prefixes(conversation, tool_chars, hmac_key)
        # The chosen replica will cache the whole system prompt, if there is one, and the whole conversation.
        system_prefixes = prefixes[: conversation.n_system]
        prefixes_to_cache = [system_prefixes[-1], prefixes[-1]] if system_prefixes else [prefixes[-1]]

        prompt_chars = tool_chars + sum(conversation.sizes)
        prompt_tokens = len(request.prompt_token_ids or ()) or prompt_chars // _CHARS_PER_TOKEN
        mean_output_tokens = round(fmean(self._output_tokens or [CHAT.request.output_tokens]))
        return _Demand(
            prompt_tokens=1 + prompt_tokens,  # Even the shortest prompt counts as one token.
            output_tokens=min(mean_output_tokens, request.sampling.max_tokens or mean_output_tokens),
            usual_output_tokens=mean_output_tokens,
            prefixes=prefixes,
            digests_to_cache=() if request.count_only else tuple(prefix.digest for prefix in prefixes_to_cache),
            is_transferable=not request.count_only and request.prompt_logprobs is None,  # These use no prefix.
        )

    def _count_cached_tokens(self, instance_id: str, demand: _Demand, ignored_digests: Container[str] = ()) -> int:
        for digest, n_tokens in reversed(demand.prefixes):
            if (instance_id, digest) in self._prefixes and digest not in ignored_digests:
                return min(n_tokens, demand.prompt_tokens)
        return 0

    def _list_sources(self, holders: Sequence[Instance], demand: _Demand, now: datetime) -> list[_Source]:
        """Return the holders that have finished prefilling a prefix of the prompt."""
        unfinished = defaultdict[str, set[str]](set)
        for prefill in self._prefills.values():
            if prefill.ends_at > now:
                unfinished[prefill.instance_id] |= prefill.new_digests
        return [
            _Source(holder, n_tokens)
            for holder in holders
            if (n_tokens := self._count_cached_tokens(holder.instance_id, demand, unfinished[holder.instance_id]))
        ]

    def _add_transfer(
        self,
        state: State,
        local: ReplicaPrediction,
        sources: Sequence[_Source],
        speeds: _ReplicaSpeeds,
        demand: _Demand,
        now: datetime,
    ) -> ReplicaPrediction:
        """Return a replica's prediction with the transfer that shortens its prefill most, if any does."""
        target_id = local.instance_id
        best = local
        for source in sources:
            source_id = source.instance.instance_id
            could_win = source.prefill_seconds + SETUP_SECONDS < best.transfer_seconds + best.prefill_seconds
            is_suspended = self._transfer_retry_at.get((source_id, target_id), now) > now
            if not could_win or is_suspended or source.n_tokens <= local.cached_tokens:
                continue
            seconds = estimate_transfer_seconds(state, source.instance, state.instances[target_id], source.n_tokens)
            rest = demand.size_with(source.n_tokens)
            rest_seconds = _round_seconds(speeds.estimate(target_id, rest).prefill_seconds)
            if source.prefill_seconds + seconds + rest_seconds < best.transfer_seconds + best.prefill_seconds:
                transfer = PrefixTransfer(
                    source_id=source_id,
                    remote_prefill_seconds=_round_seconds(source.prefill_seconds),
                    seconds=_round_seconds(seconds),
                    spared_seconds=_round_seconds(local.prefill_seconds - rest_seconds),
                )
                changes = {"transfer": transfer, "cached_tokens": source.n_tokens, "prefill_seconds": rest_seconds}
                best = local.model_copy(update=changes)
        return best

    def _predict(
        self, replica: Instance, speeds: _ReplicaSpeeds, demand: _Demand, n_ahead: int, now: datetime
    ) -> ReplicaPrediction:
        """Predict a request's queue, prefill and decode time on a replica that has `n_ahead` competing requests."""
        instance_id = replica.instance_id
        n_slots = _count_slots(replica)
        cached_tokens = self._count_cached_tokens(instance_id, demand)
        prefill_seconds, lone_decode_seconds = speeds.estimate(instance_id, demand.size_with(cached_tokens))

        decode_seconds = lone_decode_seconds * _estimate_batch_slowdown(replica, n_ahead)

        # Wait for a slot. The requests ahead end `n_slots` at a time, and are like this one but for its token limit.
        n_rounds = max(0, n_ahead + 1 - n_slots) / n_slots
        if instance_id not in speeds.observed_ids:  # Its speed is an optimistic guess, so expect no slot early.
            n_rounds = math.ceil(n_rounds)
        length_ratio = demand.usual_output_tokens / demand.output_tokens if demand.usual_output_tokens else 1
        queue_seconds = n_rounds * (prefill_seconds + decode_seconds * length_ratio)
        for prefill in self._prefills.values():  # Also wait for the rest of the replica's current prefills.
            if prefill.instance_id == instance_id:
                queue_seconds += max(0, (prefill.ends_at - now).total_seconds())
        return ReplicaPrediction(
            instance_id=instance_id,
            n_requests=n_ahead,
            cached_tokens=cached_tokens,
            queue_seconds=_round_seconds(queue_seconds),
            prefill_seconds=_round_seconds(prefill_seconds),
            decode_seconds=_round_seconds(decode_seconds),
            is_observed=instance_id in speeds.observed_ids,
        )


def _estimate_batch_slowdown(replica: Instance, n_ahead: int) -> float:
    """Return the factor by which `n_ahead` other requests lengthen a decode step."""
    n_others_in_batch = min(n_ahead, _count_slots(replica) - 1)
    position_cost = 1.0 if replica.is_foreign else DENSE_POSITION_COST  # Its slots may only take turns.
    return 1 + position_cost * n_others_in_batch


def _add_delay(
    replica: Instance, prediction: ReplicaPrediction, speeds: _ReplicaSpeeds, demand: _Demand, load: Counter[_LoadKey]
) -> ReplicaPrediction:
    """Return a prediction with the time that its prefill and its row in the batch add to interactive requests."""
    n_delayed = min(load[_LoadKey(replica.instance_id, is_background=False)], _count_slots(replica) - 1)
    lone = speeds.estimate(replica.instance_id, demand.size_with(prediction.cached_tokens))
    decode_delay_seconds = lone.decode_seconds * (_estimate_batch_slowdown(replica, n_delayed) - 1)
    delay_seconds = n_delayed * prediction.prefill_seconds + decode_delay_seconds
    return prediction.model_copy(update={"delay_seconds": _round_seconds(delay_seconds)})


def _list_prefixes(conversation: Conversation, tool_chars: int, hmac_key: bytes) -> list[_Prefix]:
    """Return the prefix that ends with each message. Each includes the `tool_chars` characters of tool definitions."""
    reply_indexes = {index for index, _ in conversation.replies}
    prefixes = list[_Prefix]()
    prefix_chars = tool_chars
    for index, digest in enumerate(conversation.digest_prefixes()):
        prefix_chars += conversation.sizes[index]
        # If the next message is the assistant's reply, the replica that generated that reply has cached it too.
        reply_chars = conversation.sizes[index + 1] if index + 1 in reply_indexes else 0
        keyed_digest = hmac.digest(hmac_key, digest, "sha256")[:_DIGEST_BYTES].hex()
        prefixes.append(_Prefix(keyed_digest, (prefix_chars + reply_chars) // _CHARS_PER_TOKEN))
    return prefixes


def prefer_capable(state: State, replicas: Sequence[Instance], request: ChatParams) -> list[Instance]:
    """Return the replicas that can answer a chat most fully. Only another server refuses or ignores an option."""

    def rate_shortcomings(replica: Instance) -> tuple[bool, bool, bool]:
        server = replica.model_card.server
        refuses = bool(server and find_unsupported_feature(server, request))
        omits_images = bool(request.images) and "vision" not in instance_capabilities(state, replica)
        ignores_options = bool(server and list_ignored_options(server, request))
        return refuses, omits_images, ignores_options

    least = min(map(rate_shortcomings, replicas))
    return [replica for replica in replicas if rate_shortcomings(replica) == least]


def prefer_unimpaired(
    state: State, replicas: Sequence[Instance], conditions: Sequence[Condition], request: GenerationParams
) -> list[Instance]:
    """Return the least impaired replicas: the healthy ones, else those that are only degraded, else all."""
    conditions = [condition for condition in conditions if not _is_tolerable(state, condition, request)]

    def rate_impairment(replica: Instance) -> tuple[bool, bool]:
        impacts = [impact_of(condition) for condition in conditions if affects(condition, [replica])]
        is_impaired = bool(impacts)
        is_worse_than_degraded = any(impact is not Impact.AVOID for impact in impacts)  # `AVOID` means only degraded.
        return is_worse_than_degraded, is_impaired

    least = min(map(rate_impairment, replicas))
    return [replica for replica in replicas if rate_impairment(replica) == least]


def _is_tolerable(state: State, condition: Condition, request: GenerationParams) -> bool:
    """Return whether routing may ignore a health condition for a request. Only CPU throttling can be ignored.

    A background job ignores throttling, because a slow replica still adds throughput. Other requests ignore it once the
    node's speed has been measured since the throttling began, because the predictions then account for it.
    """
    if condition.kind != ConditionKind.CPU_THROTTLED:
        return False
    if is_background(request.client_id):
        return True
    if condition.since is None:
        return False  # It is unknown when the throttling began, so no measurement is known to be newer.
    new_measurements = [measurement for measurement in state.speeds if measurement.last_at > condition.since]
    measured_processors = [processor for measurement in new_measurements for processor in measurement.basis.processors]
    return any(processor.node_id == condition.node_id for processor in measured_processors)


def _round_seconds(seconds: float) -> float:
    return min(float(f"{seconds:.3g}"), MAX_PREDICTED_SECONDS)


def _count_slots(instance: Instance) -> int:
    if offload := instance.shards[0].offload:
        return offload.n_slots
    if server := instance.model_card.server:
        return server.n_slots
    return engine_profile(instance.engine).n_slots


def _count_requests_ahead(load: Counter[_LoadKey], replica: Instance, routing: Routing) -> int:
    """Count the requests that a new one competes with on a replica."""
    n_foreground = load[_LoadKey(replica.instance_id, is_background=False)]
    n_background = load[_LoadKey(replica.instance_id, is_background=True)]
    if routing.is_background:
        return n_foreground + n_background
    # A foreground request overtakes waiting background requests, and running ones always leave it one slot.
    n_background_slots = max(0, _count_slots(replica) - 1 - n_foreground)
    return n_foreground + min(n_background, n_background_slots)
