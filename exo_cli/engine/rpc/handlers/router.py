"""Request routing: find, await or place an instance of a model, and choose among its replicas."""

import math
import shlex
from collections.abc import Container, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import NamedTuple, cast

import trio

from exo_cli.engine.core.conversations import ConversationHistory
from exo_cli.engine.core.desired_state import describe_pending, placement_status
from exo_cli.engine.core.errors import (
    BadStateError,
    ExoError,
    InfeasibleError,
    NotFoundError,
    UnavailableError,
    UsageError,
)
from exo_cli.engine.core.events import DeleteReason
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.hints import Hint, format_hint_inline, quote
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.models.capabilities import CAPABILITY_LABELS, Capability
from exo_cli.engine.core.placement.capability_match import instance_capabilities
from exo_cli.engine.core.placement.eligibility import is_closed, prefer_not_draining
from exo_cli.engine.core.placement.model_kind import EXAMPLE_MODELS, missing_capability_error
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.instance_json import instance_item, instance_status
from exo_cli.engine.core.protocol.self_test import MODEL_PREFIX as SELF_TEST_PREFIX
from exo_cli.engine.core.scheduler.failure_remedies import list_failure_hints
from exo_cli.engine.core.scheduler.placement_request import PlacementRequest
from exo_cli.engine.core.scheduler.request_migration import Abort, MigrationPolicy, Resume, is_deleted_by_user
from exo_cli.engine.core.scheduler.routing import prefer_capable, prefer_unimpaired
from exo_cli.engine.core.scheduler.transfers import can_exchange
from exo_cli.engine.core.state import PendingPlacement, State, is_serving
from exo_cli.engine.core.tasks import (
    ChatParams,
    GenerationParams,
    ImageParams,
    Routing,
)
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.deadline import WaitDeadline
from exo_cli.engine.rpc.handlers.instances import InstanceHandlers
from exo_cli.engine.rpc.handlers.on_demand_context import select_shared_context
from exo_cli.engine.rpc.handlers.placement_resolver import PlacementResolver, plan_in_thread
from exo_cli.engine.rpc.names import find_saved, serves_model
from exo_cli.engine.rpc.node_json import diagnose_placement, no_master_error, no_quorum_error
from exo_cli.engine.rpc.peers import peer_address
from exo_cli.engine.rpc.server import discard_event
from exo_cli.engine.rpc.wait_notices import require_enabled
from exo_cli.engine.rpc.weights import check_weights, require_reloadable
from exo_cli.engine.store.catalogue import list_model_ids, resolve_short_name
from exo_cli.engine.store.presets import Preset

MIGRATION_POLL_SECONDS = 0.25
PLACEMENT_RETRY_SECONDS = 0.5
SUCCESSOR_WAIT_SECONDS = 15.0
"""How long a request waits for `exo apply` to place the successor of an instance that it had to delete first."""
_NOT_PLACED_CODES = {"no_instance", "no_image_engine"}  # "no_image_engine" means that no image model is placed.


@dataclass(frozen=True, slots=True)
class Route:
    """A request's destination: the instance and the address of its rank 0 node (None if local)."""

    instance: Instance
    address: str | None
    routing: Routing | None = None


class _Requirements(NamedTuple):
    """The model name and the minimum context size that an instance must offer. None accepts any."""

    model: str | None
    context_tokens: int | None


class _Postponed(NamedTuple):
    """The reason why a model cannot be placed yet."""

    reason: str


class RequestRouter:
    """Finds the instance that will serve a generation request."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node
        self._commands = InstanceHandlers(node)
        self.conversations = ConversationHistory()
        self._queued = dict[str, tuple[_Postponed, float]]()  # By model: why it waits, and when to ask again.

    async def route(
        self,
        model: str | None,
        request: GenerationParams,
        emit: rpc.Emit[rpc.GenerationEvent],
        preset: Preset | None = None,
        *,
        context_tokens: int | None = None,
        auto_place: rpc.PlaceParams | None = None,
        deadline: WaitDeadline | None = None,
    ) -> Route:
        """Route a request to a ready instance, emitting `waiting` events while one is starting.

        `context_tokens` is the minimum context size and overrides the preset's. If `auto_place` is set, a
        missing model is placed with those parameters. The caller enforces `deadline`; progress extends it.

        Raises:
            ExoError: no instance can become ready.
        """
        last_wait_reason = ""
        awaited_id = awaited_placement_id = ""  # These stay empty until the request waits for a specific instance.
        requirements = _Requirements(model, context_tokens)
        if preset:
            requirements = _Requirements(preset.served_model, context_tokens or preset.context_tokens)
        while True:
            state = self._node.state
            instances, being_rescheduled = _find_candidates(state, request, requirements, auto_place is not None)
            stale = await check_weights(self._node, instances)
            if (route := self._route_if_ready(model, request, instances, being_rescheduled, stale)) is not None:
                return route
            for instance in instances:
                if instance.instance_id in state.yielding:  # The request found its model placed, so may bring it back.
                    auto_place = auto_place or {}
                if is_closed(state, instance) and model in {None, instance.placement_id}:
                    model = instance.served_card.model_id
                    requirements = requirements._replace(model=model)

            # No instance is ready. Wait for one that is starting or being rescheduled, or else place the model.
            require_enabled(self._node)  # Raise if this node no longer gets state updates, as the wait would never end.
            starting_instances = _select_starting(state, instances, stale)
            if not instances and await self._await_successor(awaited_id, awaited_placement_id, request, requirements):
                awaited_id = awaited_placement_id = ""
                continue
            if deadline is not None:
                deadline.observe(state, starting_instances)
            if starting_instances or being_rescheduled:
                instance, progress = _choose_instance_to_await(self._node, starting_instances, being_rescheduled, stale)
                awaited_id, awaited_placement_id = instance.instance_id, instance.placement_id
                wait_reason = f"waiting for {awaited_id}: {progress}"
            elif drained_id := self._find_just_drained(requirements.model):
                wait_reason = f"waiting in case exo apply replaces {drained_id}"
            else:
                outcome = await self._place_on_demand(model, request, instances, auto_place, deadline)
                if not isinstance(outcome, _Postponed):
                    awaited_id, awaited_placement_id = outcome["instance_id"], ""
                    self._require_capability(awaited_id, request.capability)
                    requirements = _relax_to_match_new_instance(requirements, outcome, auto_place, preset)
                    continue  # The next lookup finds the new instance.
                wait_reason = outcome.reason
            if wait_reason != last_wait_reason:
                last_wait_reason = wait_reason
                await emit({"type": "waiting", "text": wait_reason, "instance_id": awaited_id})
            await self._node.wait_changed(PLACEMENT_RETRY_SECONDS)

    def _find_just_drained(self, model: str | None) -> str | None:
        """Return the ID of a model's last instance, if `exo apply` has just deleted it and may place a successor.

        Placing the model on demand now would ignore the file's options, and take the successor's memory.
        """
        state = self._node.state
        placed_ids = {instance.served_card.model_id for instance in state.instances.values()}
        latest_by_model = {ending.model_id: (key, ending) for key, ending in state.endings.items()}
        for model_id, (instance_id, ending) in latest_by_model.items():
            if ending.since is None or ending.reason is DeleteReason.REQUESTED or model_id in placed_ids:
                continue
            is_named = model is None or model == ending.path or resolve_short_name(model_id) in list_model_ids(model)
            if is_named and abs(self._node.now().at - ending.since).total_seconds() < SUCCESSOR_WAIT_SECONDS:
                return instance_id
        return None

    async def _await_successor(
        self, instance_id: str, placement_id: str, request: GenerationParams, requirements: _Requirements
    ) -> bool:
        """Return whether `exo apply` deleted an awaited instance and then placed another.

        Raises BadStateError if a user deleted it, since placing the model again would undo that.
        """
        node = self._node
        if placement_status(node.state, placement_id or instance_id).ended is DeleteReason.DRAINED:
            with trio.move_on_after(SUCCESSOR_WAIT_SECONDS):
                while not any(_find_candidates(node.state, request, requirements, may_place=False)):
                    await node.wait_changed(PLACEMENT_RETRY_SECONDS)
                return True
        elif not is_deleted_by_user(node.state, instance_id, placement_id):
            return False
        raise instance_deleted_error(instance_id)

    def _route_if_ready(
        self,
        model: str | None,
        request: GenerationParams,
        instances: list[Instance],
        pending: list[PendingPlacement],
        stale: Container[str],
    ) -> Route | None:
        """Return the route to one of the ready `instances` that is not `stale`, or None if none takes requests.

        Raises UsageError if the request names no model and several models could be meant.
        """
        ready = [instance for instance in instances if is_serving(self._node.state, instance)]
        if model is None:
            _require_single_model((ready or instances) + [each.instance for each in pending], request.capability)
        ready = [instance for instance in ready if instance.instance_id not in stale]
        accepting = [instance for instance in ready if not is_closed(self._node.state, instance)]
        # Only a master can delete or reopen a closed instance, so without one it answers.
        if ready and (accepting or self._node.replica.has_working_master(trio.current_time())):
            ready = accepting
        return self._choose_replica(ready, request) if ready else None

    async def reroute(
        self, policy: MigrationPolicy, request: GenerationParams, emit: rpc.Emit[rpc.GenerationEvent], min_context: int
    ) -> Route | Abort:
        """Wait until an interrupted request can resume or must fail, emitting `waiting` events meanwhile."""
        last_reason = ""
        while True:
            has_quorum = no_quorum_error(self._node) is None
            decision = policy.decide(
                self._node.state, trio.current_time(), self._suspects(), min_context=min_context, has_quorum=has_quorum
            )
            if isinstance(decision, Resume):
                if await check_weights(self._node, decision.instances):  # A restarted runner has loaded the new files.
                    return Abort("the model has changed on disk", is_unplaced=True)
                return self._choose_replica(decision.instances, request)
            require_enabled(self._node)
            if isinstance(decision, Abort):
                return decision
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
        self,
        model: str | None,
        request: GenerationParams,
        failed_instances: list[Instance],
        options: rpc.PlaceParams | None,
        deadline: WaitDeadline | None,
    ) -> rpc.Instance | _Postponed:
        """Place a missing model, evicting idle instances if needed. Return the instance or the reason to wait.

        If automatic placement is off (`options` is None) or would not help, raise why no instance can serve `request`.
        """
        routing_error = self._no_instance_error(model, failed_instances, request)
        if routing_error.code not in _NOT_PLACED_CODES or model is None or options is None:
            raise routing_error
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
            "retry_hashing": True,  # This promises that the caller retries while the model's files are being hashed.
            "capability": request.capability,
        }
        accepts_longer_context = params.pop("context_is_minimum", False)  # `place` does not handle this option.
        try:
            if accepts_longer_context and (min_tokens := params.pop("context_tokens", None)):
                resolved = await PlacementResolver(self._node).resolve(params)
                shared = PlacementRequest.for_command(resolved.command)
                params["context_tokens"] = await plan_in_thread(self._node, select_shared_context, shared, min_tokens)
            reply = await self._commands.place(params, discard_event)
            return reply["item"]
        except UnavailableError as error:  # "hashing" means that the model is still being hashed or checked.
            if error.code != "hashing":
                raise
            if deadline is not None:
                deadline.observe_hashing(error.message)  # A message that shows new progress can extend the deadline.
            return _Postponed(error.message)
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

    def _no_instance_error(self, model: str | None, failed: list[Instance], request: GenerationParams) -> ExoError:
        """Return why no instance can serve a request. `failed` lists the matching instances, which all failed."""
        state, capability = self._node.state, request.capability
        if failed:
            item = instance_item(state, failed[0])
            hints = list_failure_hints(state, failed[0], is_retried=item["status"] != "failed")
            message = f"no ready instance of {item['model']}: {item['instance_id']} {item['progress']}"
            return BadStateError(message, *(hints or [f"exo runners restart {item['instance_id']}"]), code="not_ready")
        if (error := no_master_error(self._node)) is not None:
            return error
        if isinstance(request, ImageParams):
            return self._no_image_instance_error(model, capability)
        return _find_capability_error(state, model, capability) or _not_placed_error(state, model, capability)

    def _no_image_instance_error(self, model: str | None, capability: Capability) -> NotFoundError:
        state = self._node.state
        hint = f"exo place {EXAMPLE_MODELS['image']}"
        if any("image" in instance_capabilities(state, instance) for instance in state.instances.values()):
            subject = f"no instance of {model!a}" if model else "no instance"
            return NotFoundError(
                f"{subject} supports {CAPABILITY_LABELS[capability]}", "exo runners -o wide", code="no_instance"
            )
        return NotFoundError("no image engine on this cluster", hint, code="no_image_engine")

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


def _find_candidates(
    state: State, request: GenerationParams, requirements: _Requirements, may_place: bool
) -> tuple[list[Instance], list[PendingPlacement]]:
    """Return the instances and the pending placements that can serve a request once they are ready."""

    def can_serve(instance: Instance) -> bool:
        if requirements.model is None and instance.model_card.model_id.startswith(SELF_TEST_PREFIX):
            return False  # A model of `exo doctor --self-test` is never the default.
        is_server_down = instance.is_adopted and not is_serving(state, instance)
        if is_server_down and may_place and find_saved(state, requirements.model or ""):
            return False  # The owner's own replica can return instead.
        is_capable = request.capability in instance_capabilities(state, instance)
        return is_capable and serves_model(instance, requirements.model, requirements.context_tokens)

    instances = [instance for instance in state.instances.values() if can_serve(instance)]
    pending = [placement for placement in state.pending_placements.values() if can_serve(placement.instance)]
    return instances, pending


def _relax_to_match_new_instance(
    old: _Requirements, new_instance: rpc.Instance, options: rpc.PlaceParams | None, preset: Preset | None
) -> _Requirements:
    """Return requirements that the instance just placed with `options` meets, so that the next lookup finds it."""
    requested_tokens = options.get("context_tokens") if options else None
    # If more tokens were requested than the model supports, the instance has only the model's maximum.
    min_tokens = min(requested_tokens, new_instance["context_tokens"]) if requested_tokens else None
    if preset:  # `old` already has the preset's model, and any context length that the preset sets.
        return _Requirements(old.model, min_tokens or old.context_tokens)
    return _Requirements(new_instance["model"], min_tokens)  # Require no more context than `options` asked for.


def _find_capability_error(state: State, model: str | None, capability: Capability) -> ExoError | None:
    """Return an error if a suitable model is placed but its instance lacks `capability`, else None."""
    if model:
        suitable = [instance for instance in state.instances.values() if serves_model(instance, model)]
    elif capability == "vision":  # A vision model may be running on an engine or node that cannot read images.
        suitable = [instance for instance in state.instances.values() if instance.model_card.supports("vision")]
    else:
        return None
    for instance in suitable:
        capabilities = instance_capabilities(state, instance)
        if capability not in capabilities:
            return missing_capability_error(instance.model_card, instance.engine, capabilities, capability)
    return None


def _select_starting(state: State, instances: list[Instance], stale: Mapping[str, rpc.Fault]) -> list[Instance]:
    """Return the instances that may become ready, such as by a reload. If none may, raise why a reload has failed."""
    starting = list[Instance]()
    for instance in instances:
        fault = stale.get(instance.instance_id)
        has_failed = fault["fatal"] if fault else instance_status(state, instance)[0] == "failed"
        if not has_failed:
            starting.append(instance)
    if not starting:
        for fault in stale.values():
            require_reloadable(fault)
    return starting


def _choose_instance_to_await(
    node: RpcContext, starting: Sequence[Instance], pending: Sequence[PendingPlacement], stale: Mapping[str, rpc.Fault]
) -> tuple[Instance, str]:
    """Return an instance that should serve soon, and its progress. Raises ExoError if there is none."""
    outages = [_find_server_outage(node.state, instance) for instance in starting]
    starting = [instance for instance, outage in zip(starting, outages, strict=True) if outage is None]
    if not starting and not pending:
        raise next(filter(None, outages))
    if starting:
        starting = prefer_not_draining(node.state, starting)
        if fault := stale.get(starting[0].instance_id):
            return starting[0], fault["what"]
        if starting[0].instance_id in node.state.yielding:
            return starting[0], "it yields to a queued model"
        _, progress = instance_status(node.state, starting[0])
        return starting[0], progress
    for placement in pending:
        if placement.holds_requests:  # It is paused or being rescheduled.
            if not node.state.cordons:  # Planning at each change of state would only say to wait.
                return placement.instance, describe_pending(node.state, placement)
            cause, remedy = diagnose_placement(node, placement)
            return placement.instance, f"{cause}; {format_hint_inline(remedy)}" if remedy else cause
    stuck = pending[0]
    cause, remedy = diagnose_placement(node, stuck)
    raise UnavailableError(
        f"{stuck.instance.served_card.model_id} is pending: {cause}",
        remedy or "exo status",
        Hint(f"exo delete {stuck.instance.instance_id}", "to place it differently"),
        code="placement_pending",
    )


def _find_server_outage(state: State, instance: Instance) -> BadStateError | None:
    """Return the error of an adopted model whose server was still down when its runner restarted."""
    failures = state.failures.get(instance.instance_id)
    if failures is None or failures.cause is not FailureCause.SERVER or failures.count == 1:
        return None
    message = f"no ready instance of {instance.model_card.model_id}: {failures.last_error}"
    return BadStateError(message, *list_failure_hints(state, instance), code="not_ready")


def _not_placed_error(state: State, model: str | None, capability: Capability) -> NotFoundError:
    if model:
        message = f"no instance of {model!a}"
    elif capability == "completion" and not state.instances:
        message = "no model is placed"
    else:
        message = f"no model is placed for {CAPABILITY_LABELS[capability]}"
    name = model or EXAMPLE_MODELS[capability]
    is_ollama_tag = ":" in name and "/" not in name  # Such as llama3:8b.
    hint = f"exo models search {shlex.join(name.split(':'))}" if is_ollama_tag else f"exo place {quote(name)}"
    return NotFoundError(message, hint, code="no_instance")


def instance_deleted_error(instance_id: str) -> BadStateError:
    """Build the error for an instance that was deleted while a client waited for it."""
    return BadStateError(f"instance {instance_id} was deleted", "exo runners", code="instance_deleted")


def _require_single_model(instances: list[Instance], capability: Capability) -> None:
    """Raise UsageError if the instances run several models, so that there is no default model."""
    models = sorted({instance.served_card.model_id for instance in instances})
    if len(models) > 1:
        command = {"image": "image", "image_edit": "image", "embedding": "embed"}.get(capability, "chat")
        raise UsageError(
            f"multiple models are placed: {', '.join(models)}",
            f"exo {command} --model {quote(models[0])}",
            code="several_models",
            details={"models": models},
        )
