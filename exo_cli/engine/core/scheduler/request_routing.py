"""Decide whether a new request goes to a ready instance, waits for one, places its model or fails."""

import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from exo_cli.engine.core.declaration import PendingPlacement
from exo_cli.engine.core.desired_state import ReplicaView, describe_pending, iter_replicas, placement_status
from exo_cli.engine.core.diagnostics import Diagnostic
from exo_cli.engine.core.errors import BadStateError, ExoError, NotFoundError, UnavailableError, UsageError
from exo_cli.engine.core.events import DeleteReason
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.hints import Hint, format_hint_inline, quote
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.models.capabilities import CAPABILITY_LABELS, Capability
from exo_cli.engine.core.placement.capability_match import instance_capabilities
from exo_cli.engine.core.placement.eligibility import is_closed, prefer_not_draining
from exo_cli.engine.core.placement.model_kind import EXAMPLE_MODELS, missing_capability_error
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.instance_json import instance_item, instance_status
from exo_cli.engine.core.protocol.self_test import MODEL_PREFIX as SELF_TEST_PREFIX
from exo_cli.engine.core.scheduler.failure_remedies import list_failure_hints
from exo_cli.engine.core.scheduler.request_migration import is_deleted_by_user
from exo_cli.engine.core.scheduler.reverts import will_revert
from exo_cli.engine.core.state import State, is_serving

_IMAGE_CAPABILITIES = {"image", "image_edit"}

NameMatcher = Callable[[str, str], bool]
"""Says whether a name, which may be one of the catalog's, means a model ID."""


@dataclass(frozen=True, slots=True)
class RouteRequest:
    """What a request needs, and what it has waited for so far.

    Attributes:
        name: The model or preset that the client named, if any.
        model: The name, path or placement ID that an instance must have. None accepts any.
        context_tokens: The minimum context size.
        may_place: Whether the request may place a missing model.
        awaited_id: The instance that the request last waited for.
        options: The names and values of further options that an instance must have.
    """

    capability: Capability
    name: str | None
    model: str | None
    context_tokens: int | None = None
    may_place: bool = False
    awaited_id: str = ""
    awaited_placement_id: str = ""
    options: tuple[tuple[str, object], ...] = ()


@dataclass(frozen=True, slots=True)
class NodeView:
    """What the routing node knows besides the state.

    Attributes:
        stale: The candidates whose files have changed, by instance ID.
        disabled_error: Why the node gets no updates of the state, so that a wait would never end.
        no_master_error: Why the node cannot place a model.
        diagnose: Explains a pending placement. It plans, so it is called only when needed.
    """

    stale: Mapping[str, rpc.Fault]
    has_working_master: bool
    disabled_error: ExoError | None
    no_master_error: ExoError | None
    is_name_of: NameMatcher
    diagnose: Callable[[PendingPlacement], Diagnostic]


@dataclass(frozen=True, slots=True)
class Route:
    """Send the request to any of these ready instances."""

    instances: Sequence[Instance]


@dataclass(frozen=True, slots=True)
class Wait:
    """Decide again later, about `request`. Progress of a `starting` instance extends the request's deadline."""

    request: RouteRequest
    reason: str
    starting: Sequence[Instance] = ()


@dataclass(frozen=True, slots=True)
class Place:
    """Place the model or preset `name`, and then decide again, about `request`."""

    request: RouteRequest
    name: str


@dataclass(frozen=True, slots=True)
class Fail:
    """End the request, because no instance can become ready."""

    error: ExoError


class Candidates(NamedTuple):
    """The instances and the pending placements that can serve a request once they are ready."""

    instances: list[Instance]
    pending: list[PendingPlacement]


def decide(state: State, request: RouteRequest, view: NodeView) -> Route | Wait | Place | Fail:
    """Return the next step of a request that has no instance yet."""
    instances, pending = find_candidates(state, request, view.is_name_of)
    if request.name is None and (error := _several_models_error(state, instances, pending, request.capability)):
        return Fail(error)
    if ready := _select_ready(state, instances, view):
        return Route(ready)

    if view.disabled_error:
        return Fail(view.disabled_error)
    request = _follow_closed_instances(state, request, instances)
    if ending_error := _find_ending_error(state, request, instances):
        return Fail(ending_error)
    starting = [instance for instance in instances if not _has_failed(state, instance, view)]
    if not starting and (faults := [fault for fault in view.stale.values() if fault["fatal"]]):
        return Fail(reload_failed_error(faults[0]))
    if starting or pending:
        return _wait_for_instance(state, request, view, starting, pending)
    if decision := _wait_for_rollout(state, request, view):
        return decision
    if failed := [each for each in instances if not each.is_terminating]:
        return Fail(_failed_instance_error(state, failed[0]))
    return _place_missing_model(state, request, view)


def _find_ending_error(state: State, request: RouteRequest, instances: list[Instance]) -> ExoError | None:
    """Return an error if the awaited instance has ended in a way that placing it again would undo or repeat."""
    if not instances and is_deleted_by_user(state, request.awaited_id, request.awaited_placement_id):
        return instance_deleted_error(request.awaited_id)
    tombstone = state.endings.get(request.awaited_id)
    return resize_failed_error(request.awaited_id) if tombstone and tombstone.reason is DeleteReason.FAILED else None


def _place_missing_model(state: State, request: RouteRequest, view: NodeView) -> Place | Fail:
    """Place the model if that is allowed and would help. Otherwise say why nothing serves the request."""
    if view.no_master_error:
        return Fail(view.no_master_error)
    if error := _find_capability_error(state, request, view.is_name_of):
        return Fail(error)
    if request.may_place and request.name is not None:
        return Place(request, request.name)
    return Fail(_not_placed_error(state, request.name, request.capability))


def find_candidates(state: State, request: RouteRequest, is_name_of: NameMatcher) -> Candidates:
    """Return what can serve a request, whether or not it is ready."""

    def can_serve(instance: Instance) -> bool:
        if request.model is None and instance.model_card.model_id.startswith(SELF_TEST_PREFIX):
            return False  # A model of `exo doctor --self-test` is never the default.
        is_server_down = instance.is_adopted and not is_serving(state, instance)
        is_host_away = instance.is_foreign and instance.instance_id not in state.instances
        if (is_server_down or is_host_away) and request.may_place and request.model:
            others = (view for view in iter_replicas(state) if view.placement_id != instance.placement_id)
            if any(each.is_declared and runs_model(each, request.model, is_name_of) for each in others):
                return False  # The owner's own replica can return instead.
        is_capable = request.capability in instance_capabilities(state, instance)
        has_context = instance.context_tokens >= (request.context_tokens or 1)
        has_options = all(getattr(instance, key) == value for key, value in request.options)
        return is_capable and has_context and has_options and runs_model(instance, request.model, is_name_of)

    instances = [instance for instance in state.instances.values() if can_serve(instance)]
    pending = [placement for placement in state.pending_placements.values() if can_serve(placement.instance)]
    return Candidates(instances, pending)


def runs_model(instance: Instance | ReplicaView, model: str | None, is_name_of: NameMatcher) -> bool:
    """Return whether an instance or replica runs `model`: a name, a path, a placement ID or None for any."""
    card = instance.served_card
    return model is None or model in {card.path, instance.placement_id} or is_name_of(model, card.model_id)


def _select_ready(state: State, instances: list[Instance], view: NodeView) -> list[Instance]:
    """Return the instances that take requests."""
    serving = [instance for instance in instances if is_serving(state, instance)]
    current = [instance for instance in serving if instance.instance_id not in view.stale]
    accepting = [instance for instance in current if not is_closed(state, instance)]
    if accepting or view.has_working_master:
        return accepting
    return current  # Only a master can delete or reopen a closed instance, so without one it answers.


def _follow_closed_instances(state: State, request: RouteRequest, instances: list[Instance]) -> RouteRequest:
    """Return a request that still finds its model after the closed ones among `instances` are deleted."""
    for instance in instances:
        if instance.instance_id in state.yielding:  # The request found its model placed, so may bring it back.
            request = replace(request, may_place=True)
        if is_closed(state, instance) and request.name in {None, instance.placement_id}:
            model_id = instance.served_card.model_id
            request = replace(request, name=model_id, model=model_id)
    return request


def _has_failed(state: State, instance: Instance, view: NodeView) -> bool:
    """Return whether an instance cannot become ready, even by a reload."""
    if fault := view.stale.get(instance.instance_id):
        return fault["fatal"]
    status, _ = instance_status(state, instance)
    return status == "failed"


def _wait_for_instance(
    state: State, request: RouteRequest, view: NodeView, starting: list[Instance], pending: list[PendingPlacement]
) -> Wait | Fail:
    """Wait for a starting instance or a pending placement that should serve soon. Fail if none should."""
    reachable = [instance for instance in starting if not _is_server_down(state, instance)]
    holding = [placement for placement in pending if placement.holds_requests]  # Paused, or being rescheduled.
    if reachable:
        instance = prefer_not_draining(state, reachable)[0]
        progress = _describe_start(state, instance, view)
    elif holding:
        instance = holding[0].instance
        progress = _describe_hold(state, holding[0], view)
    elif pending:
        return Fail(_pending_error(pending[0], view))
    else:
        return Fail(_server_down_error(state, starting[0]))
    request = replace(request, awaited_id=instance.instance_id, awaited_placement_id=instance.placement_id)
    return Wait(request, f"waiting for {instance.instance_id}: {progress}", starting)


def _is_server_down(state: State, instance: Instance) -> bool:
    """Return whether an adopted model's server was still down when its runner restarted."""
    failures = state.failures.get(instance.instance_id)
    return failures is not None and failures.cause is FailureCause.SERVER and failures.count > 1


def _describe_start(state: State, instance: Instance, view: NodeView) -> str:
    if fault := view.stale.get(instance.instance_id):
        return fault["what"]
    if instance.instance_id in state.yielding:
        return "it yields to a queued model"
    _, progress = instance_status(state, instance)
    return progress


def _describe_hold(state: State, placement: PendingPlacement, view: NodeView) -> str:
    if not state.cordons:  # Planning at each change of state would only say to wait.
        return describe_pending(state, placement)
    cause, remedy = view.diagnose(placement)
    return f"{cause}; {format_hint_inline(remedy)}" if remedy else cause


def _wait_for_rollout(state: State, request: RouteRequest, view: NodeView) -> Wait | Fail | None:
    """Wait if the master has yet to place a declared replica of the model. Fail if the awaited one was drained instead.

    Placing the model on demand would ignore the declared options, and take that replica's memory.
    """
    for model_id, declaration in state.declarations.items():
        if not declaration.unplaced_ids and not will_revert(state, declaration):
            continue
        card = declaration.specs[0].served_card
        is_named = request.model in {None, card.path, *declaration.unplaced_ids}
        if not (is_named or view.is_name_of(request.model or "", model_id)) or not card.supports(request.capability):
            continue
        if view.no_master_error:
            return Fail(view.no_master_error)
        if not declaration.obstacle:
            return Wait(request, f"waiting for the rollout of {model_id}")
        if not request.may_place:  # Otherwise the request can evict idle models, which a rollout never does.
            return Fail(
                UnavailableError(
                    f"{model_id} is pending: {declaration.obstacle}", "exo status", code="placement_pending"
                )
            )
    awaited = placement_status(state, request.awaited_placement_id or request.awaited_id)
    tombstone = state.endings.get(request.awaited_id)
    if awaited.ended and tombstone and tombstone.reason is DeleteReason.DRAINED:
        is_wanted = any(each.specs for key, each in state.declarations.items() if key == tombstone.model_id)
        has_successor = any(find_candidates(state, replace(request, may_place=False), view.is_name_of))
        if not has_successor and not is_wanted:
            return Fail(instance_deleted_error(request.awaited_id))
    return None


# Errors


def instance_deleted_error(instance_id: str) -> BadStateError:
    """Build the error for an instance that was deleted while a client waited for it."""
    return BadStateError(f"instance {instance_id} was deleted", "exo runners", code="instance_deleted")


def resize_failed_error(instance_id: str) -> BadStateError:
    """Build the error for an instance that could not start with the longer context that a request asked for."""
    message = f"instance {instance_id} could not start with the requested context"
    return BadStateError(message, f"exo replay --why {instance_id}", code="not_ready")


def reload_failed_error(fault: rpc.Fault) -> BadStateError:
    """Build the error for an instance whose changed files could not be reloaded."""
    hint = Hint(f"exo delete {quote(fault['id'])}", "or restore the files")
    return BadStateError(f"{fault['id']} {fault['what']}", hint, code="not_ready")


def _several_models_error(
    state: State, instances: list[Instance], pending: list[PendingPlacement], capability: Capability
) -> UsageError | None:
    """Return an error if there is no default model, because a request that names none could mean several."""
    serving = [instance for instance in instances if is_serving(state, instance)]
    defaults = (serving or instances) + [placement.instance for placement in pending]
    models = sorted({instance.served_card.model_id for instance in defaults})
    if len(models) <= 1:
        return None
    command = {"image": "image", "image_edit": "image", "embedding": "embed"}.get(capability, "chat")
    return UsageError(
        f"multiple models are placed: {', '.join(models)}",
        f"exo {command} --model {quote(models[0])}",
        code="several_models",
        details={"models": models},
    )


def _failed_instance_error(state: State, instance: Instance) -> BadStateError:
    item = instance_item(state, instance)
    hints = list_failure_hints(state, instance, is_retried=item["status"] != "failed")
    message = f"no ready instance of {item['model']}: {item['instance_id']} {item['progress']}"
    return BadStateError(message, *(hints or [f"exo runners restart {item['instance_id']}"]), code="not_ready")


def _server_down_error(state: State, instance: Instance) -> BadStateError:
    message = f"no ready instance of {instance.model_card.model_id}: {state.failures[instance.instance_id].last_error}"
    return BadStateError(message, *list_failure_hints(state, instance), code="not_ready")


def _pending_error(placement: PendingPlacement, view: NodeView) -> UnavailableError:
    cause, remedy = view.diagnose(placement)
    return UnavailableError(
        f"{placement.instance.served_card.model_id} is pending: {cause}",
        remedy or "exo status",
        Hint(f"exo delete {placement.instance.instance_id}", "to place it differently"),
        code="placement_pending",
    )


def _find_capability_error(state: State, request: RouteRequest, is_name_of: NameMatcher) -> ExoError | None:
    """Return an error if a suitable model is placed but its instance lacks the request's capability, else None."""
    if request.capability in _IMAGE_CAPABILITIES:
        return None
    if request.name:
        suitable = [instance for instance in state.instances.values() if runs_model(instance, request.name, is_name_of)]
    elif request.capability == "vision":  # A vision model may be running on an engine or node that cannot read images.
        suitable = [instance for instance in state.instances.values() if instance.model_card.supports("vision")]
    else:
        return None
    for instance in suitable:
        capabilities = instance_capabilities(state, instance)
        if request.capability not in capabilities:
            return missing_capability_error(instance.model_card, instance.engine, capabilities, request.capability)
    return None


def _not_placed_error(state: State, model: str | None, capability: Capability) -> NotFoundError:
    if capability in _IMAGE_CAPABILITIES:
        return _no_image_instance_error(state, model, capability)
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


def _no_image_instance_error(state: State, model: str | None, capability: Capability) -> NotFoundError:
    if any("image" in instance_capabilities(state, instance) for instance in state.instances.values()):
        subject = f"no instance of {model!a}" if model else "no instance"
        message = f"{subject} supports {CAPABILITY_LABELS[capability]}"
        return NotFoundError(message, "exo runners -o wide", code="no_instance")
    hint = f"exo place {EXAMPLE_MODELS['image']}"
    return NotFoundError("no image engine on this cluster", hint, code="no_image_engine")
