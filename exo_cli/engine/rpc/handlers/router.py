"""Carry out the core's routing decisions: await or place an instance of a model, and choose among its replicas."""

import math
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple, cast

import trio

from exo_cli.engine.core.conversations import ConversationHistory
from exo_cli.engine.core.errors import InfeasibleError, WaitTimeoutError
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.models.capabilities import Capability
from exo_cli.engine.core.placement.capability_match import instance_capabilities
from exo_cli.engine.core.placement.eligibility import is_closed, prefer_not_draining
from exo_cli.engine.core.placement.model_kind import missing_capability_error
from exo_cli.engine.core.placement_options import PresetOptions, option_values
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.scheduler import request_routing
from exo_cli.engine.core.scheduler.placement_request import PlacementRequest
from exo_cli.engine.core.scheduler.request_migration import Abort, MigrationPolicy, Resume
from exo_cli.engine.core.scheduler.request_routing import (
    Fail,
    NodeView,
    Place,
    RouteRequest,
    Wait,
    decide,
    find_candidates,
    runs_model,
)
from exo_cli.engine.core.scheduler.routing import prefer_capable, prefer_unimpaired
from exo_cli.engine.core.scheduler.transfers import can_exchange
from exo_cli.engine.core.stable_prompts import PromptStabilizer
from exo_cli.engine.core.state import is_serving
from exo_cli.engine.core.tasks import (
    ChatParams,
    GenerationParams,
    Routing,
)
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.deadline import WaitDeadline
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.handlers.on_demand_context import select_shared_context
from exo_cli.engine.rpc.handlers.placement_resolver import PlacementResolver, plan_in_thread
from exo_cli.engine.rpc.names import is_name_of
from exo_cli.engine.rpc.node_json import diagnose_placement, no_master_error, no_quorum_error
from exo_cli.engine.rpc.peers import peer_address
from exo_cli.engine.rpc.wait_notices import disabled_error, require_enabled
from exo_cli.engine.rpc.weights import check_weights
from exo_cli.engine.store.presets import Preset
from exo_cli.engine.store.progress import listen_to_progress

MIGRATION_POLL_SECONDS = 0.25
PLACEMENT_RETRY_SECONDS = 0.5


@dataclass(frozen=True, slots=True)
class Route:
    """A request's destination: the instance and the address of its rank 0 node (None if local)."""

    instance: Instance
    address: str | None
    routing: Routing | None = None


class Found(NamedTuple):
    """The instances that can serve a request, and the reply to its placement, if it needed one."""

    instances: Sequence[Instance]
    placed: rpc.Instance | None


class _Postponed(NamedTuple):
    """The reason why a model cannot be placed yet."""

    reason: str


class RequestRouter:
    """Finds the instance that will serve a generation request."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node
        self._commands = InstanceHandlers(node)
        self.conversations = ConversationHistory()
        self.stabilizer = PromptStabilizer()
        self._queued = dict[str, tuple[_Postponed, float]]()  # By model: why it waits, and when to ask again.

    async def route(
        self,
        model: str | None,
        request: GenerationParams,
        emit: rpc.Emit[rpc.GenerationEvent],
        preset: Preset | None = None,
        *,
        context_tokens: int | None = None,
        may_place: bool = False,
        place_options: rpc.PlaceParams | None = None,
        deadline: WaitDeadline | None = None,
    ) -> Route:
        """Route a request to a ready instance. `context_tokens` is a minimum, and overrides the preset's."""
        query = apply_preset(RouteRequest(request.capability, model, model, context_tokens, may_place), preset)
        found = await self.find_instances(query, preset, place_options or {}, emit, deadline or WaitDeadline({}))
        return self._choose_replica(found.instances, request)

    async def find_instances(
        self,
        query: RouteRequest,
        preset: Preset | None,
        options: rpc.PlaceParams,
        emit: rpc.Emit[rpc.GenerationEvent],
        deadline: WaitDeadline,
        *,
        accepts_loading: bool = False,
    ) -> Found:
        """Wait for instances that can serve a query, and emit `waiting` events. Place a missing model with `options`.

        Raises:
            ExoError: no instance can become ready, or none has by the deadline, which progress extends.
        """
        placed: rpc.Instance | None = None
        last_reason = ""
        if self._node.leftover_ids:
            await self._take_leftovers(query, preset, options)
        with deadline.cancel_scope():
            while True:
                view = await self._read_view(query)
                state = self._node.state
                match decide(state, query, view):
                    case request_routing.Route(ready):
                        return Found(ready, placed)
                    case Fail(error):
                        raise error
                    case Wait(query, reason, starting):
                        current = [each for each in starting if each.instance_id not in view.stale]
                        if accepts_loading and (loading := [each for each in current if not is_closed(state, each)]):
                            return Found(loading, placed)
                        deadline.observe(state, starting)
                    case Place(query, name):
                        with listen_to_progress(partial(_forward_progress, emit, deadline)):
                            outcome = await self._place_on_demand(name, query.capability, options)
                        if not isinstance(outcome, _Postponed):
                            placed = outcome
                            self._require_capability(placed["instance_id"], query.capability)
                            query = _await_new_instance(query, placed, options, preset)
                            continue
                        reason = outcome.reason
                if reason and reason != last_reason:
                    last_reason = reason
                    await emit({"type": "waiting", "text": reason, "instance_id": query.awaited_id})
                await self._node.wait_changed(PLACEMENT_RETRY_SECONDS)
        raise WaitTimeoutError(f"timed out waiting for a ready instance\n{last_reason}".strip(), "exo runners")

    async def _take_leftovers(self, query: RouteRequest, preset: Preset | None, options: rpc.PlaceParams) -> None:
        """Unload what finished commands have left of a query's model, unless the query would load the same."""
        node = self._node
        wishes = {**(option_values(preset, PresetOptions) if preset else {}), **options}
        wishes["context_tokens"] = wishes.get("context_tokens") or query.context_tokens
        for instance in list(node.state.instances.values()):
            if instance.instance_id in node.leftover_ids and runs_model(instance, query.model, is_name_of):
                await self._commands.take_leftover(instance, wishes)

    async def _read_view(self, query: RouteRequest) -> NodeView:
        """Gather what `decide` needs besides the state, and have the candidates with changed files reloaded."""
        node = self._node
        stale = await check_weights(node, find_candidates(node.state, query, is_name_of).instances)
        return NodeView(
            stale=stale,
            has_working_master=node.replica.has_working_master(trio.current_time()),
            disabled_error=disabled_error(node),
            no_master_error=no_master_error(node),
            is_name_of=is_name_of,
            diagnose=partial(diagnose_placement, node),
        )

    async def reroute(
        self,
        policy: MigrationPolicy,
        request: GenerationParams,
        emit: rpc.Emit[rpc.GenerationEvent],
        min_context: int,
        continuation: GenerationParams | None = None,
    ) -> Route | Abort:
        """Wait until an interrupted request can resume or must fail, emitting `waiting` events meanwhile.

        `continuation` is the request that another engine would get instead.
        """
        last_reason = ""
        while True:
            has_quorum = no_quorum_error(self._node) is None
            decision = policy.decide(
                self._node.state,
                trio.current_time(),
                self._suspects(),
                min_context=min_context,
                has_quorum=has_quorum,
                continuation=continuation,
            )
            if isinstance(decision, Resume):
                if await check_weights(self._node, decision.instances):  # A restarted runner has loaded the new files.
                    return Abort("the model has changed on disk", is_unplaced=True)
                return self._choose_replica(decision.instances, request)
            require_enabled(self._node)
            if isinstance(decision, Abort):
                return decision
            if decision.model_to_load:
                await self._place_on_demand(decision.model_to_load, request.capability, {})
            # Emit nothing for a deleted instance: the local state will soon show why it was deleted.
            if decision.reason != last_reason and policy.cause != "instance_deleted":
                last_reason = decision.reason
                await emit({"type": "waiting", "text": decision.reason})
            await self._node.wait_changed(MIGRATION_POLL_SECONDS)

    def track_request(self, task_id: str, route: Route) -> AbstractContextManager[None]:
        """Count a request toward its instance's load for the duration of the block."""
        node = self._node
        return node.routing_table.track_request(task_id, route.instance.instance_id, route.routing, node.now().at)

    def next_larger_context(self, current: Instance) -> int | None:
        state = self._node.state
        replicas = [
            instance
            for instance in state.instances.values()
            if instance.served_card.model_id == current.served_card.model_id
        ]
        context_sizes = [instance.context_tokens for instance in replicas if is_serving(state, instance)]
        return min((size for size in context_sizes if size > current.context_tokens), default=None)

    async def _place_on_demand(
        self, model: str, capability: Capability, options: rpc.PlaceParams
    ) -> rpc.Instance | _Postponed:
        """Place a missing model, evicting idle instances if needed. Return the instance or the reason to wait."""
        if queued := self._queued.get(model):  # Planning is costly, so the requests for a model share their retries.
            postponed, retry_at = queued
            if trio.current_time() < retry_at:
                return postponed
            self._queued[model] = postponed, math.inf
        params: rpc.PlaceParams = {
            **options,
            "model": model,
            "evict": True,
            "again": True,
            "takes_turns": True,
            "capability": capability,
        }
        accepts_longer_context = params.pop("context_is_minimum", False)  # `place` does not handle this option.
        try:
            if accepts_longer_context and (min_tokens := params.pop("context_tokens", None)):
                resolved = await PlacementResolver(self._node).resolve(params)
                shared = PlacementRequest.for_command(resolved.command)
                params["context_tokens"] = await plan_in_thread(self._node, select_shared_context, shared, min_tokens)
            reply = await self._commands.place_model(params)
            return reply["item"]
        except InfeasibleError as error:
            in_use = error.details.get("in_use")  # The busy instances whose eviction would make room.
            if not isinstance(in_use, list):
                raise
            names = ", ".join(map(str, cast("list[object]", in_use)))
            postponed = _Postponed(f"{model} is queued: waiting for the turn of {names} to end")
        finally:
            self._queued.pop(model, None)
        self._queued[model] = postponed, trio.current_time() + PLACEMENT_RETRY_SECONDS
        return postponed

    def _require_capability(self, instance_id: str, capability: Capability) -> None:
        state = self._node.state
        instance = state.instances.get(instance_id)
        if instance is None:
            return
        served = instance_capabilities(state, instance)
        if capability not in served:
            raise missing_capability_error(instance.model_card, instance.engine, served, capability)

    def _suspects(self) -> set[str]:
        node = self._node
        now = trio.current_time()
        return {key for key in node.state.nodes if key != node.node_id and node.replica.membership.is_suspect(key, now)}

    def _choose_replica(self, ready: Sequence[Instance], request: GenerationParams) -> Route:
        """Choose among the ready replicas, and return the route to the winner.

        Prefer those that support all of the request, then those whose nodes are not suspected of failure, impaired
        or draining. A filter that would leave no replica is skipped. The routing table chooses among the rest.
        """
        node = self._node
        state = self._node.state
        suspects = self._suspects()
        n_ready = len(ready)
        if isinstance(request, ChatParams):
            ready = prefer_capable(state, ready, request)
        ready = [instance for instance in ready if suspects.isdisjoint(instance.node_ids)] or ready
        if len(ready) > 1:
            ready = prefer_unimpaired(state, ready, node.list_conditions(), request)
        ready = prefer_not_draining(state, ready)
        serving = [instance for instance in state.instances.values() if is_serving(state, instance)]
        holders = [
            each
            for each in serving
            if suspects.isdisjoint(each.node_ids) and any(can_exchange(state, each, replica) for replica in ready)
        ]
        digest_key = node.secret.key  # With plain hashes of prompts, a reader of the log could confirm a guess.
        instance, routing = node.routing_table.choose(state, ready, request, node.now().at, digest_key, holders)
        return self.route_to(instance, copy_with(routing, {"n_excluded": n_ready - len(ready)}))

    def route_to(self, instance: Instance, routing: Routing | None = None) -> Route:
        """Return the route to an instance. Raises UnavailableError if its rank 0 has no known address."""
        node_id = instance.shards[0].node_id
        address = None if node_id == self._node.node_id else peer_address(self._node, node_id)
        return Route(instance, address, routing)


def apply_preset(query: RouteRequest, preset: Preset | None) -> RouteRequest:
    """Return a query for a preset's model, and for its context length unless the query has one."""
    if preset is None:
        return query
    return replace(query, model=preset.served_model, context_tokens=query.context_tokens or preset.context_tokens)


async def _forward_progress(emit: rpc.Emit[rpc.GenerationEvent], deadline: WaitDeadline, text: str) -> None:
    """Tell a request's client how far the placement of its model is. New progress extends the deadline."""
    deadline.observe_progress(text)
    await emit({"type": "waiting", "text": text})


def _await_new_instance(
    query: RouteRequest, instance: rpc.Instance, options: rpc.PlaceParams, preset: Preset | None
) -> RouteRequest:
    """Return a query that awaits the instance just placed with `options`, and requires no more than it offers."""
    query = replace(query, awaited_id=instance["instance_id"], awaited_placement_id="", options=())
    requested_tokens = options.get("context_tokens")
    # If more tokens were requested than the model supports, the instance has only the model's maximum.
    if preset:  # The query already has the preset's model, and any context length that the preset sets.
        requested_tokens = requested_tokens or query.context_tokens
    min_tokens = min(requested_tokens, instance["context_tokens"]) if requested_tokens else None
    if preset:
        return replace(query, context_tokens=min_tokens)
    return replace(query, model=instance["model"], context_tokens=min_tokens)
