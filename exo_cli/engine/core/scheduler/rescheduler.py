"""Rescheduling: give each pending placement a new instance with its original options and the smallest download.

A replica is *pending* once it has lost its instance, which `lost` refers to. It is also *paused* while the lost
instance's processes stay loaded in case its nodes return.

An instance whose nodes cannot reach each other, store its files or offer its GPUs is replaced in the same way, if
there is room, and so is one that `recovery` gives up on. Rescheduling never evicts another instance.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterator, Sequence, Set
from dataclasses import replace
from functools import partial
from math import inf

from exo_cli.engine.core.declaration import PendingPlacement, PendingReason
from exo_cli.engine.core.desired_state import (
    DOWNLOAD_GRACE_SECONDS,
    PAUSE_SECONDS,
    describe_pending_reason,
    placement_instances,
    replica_of,
    spec_of,
)
from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.events import (
    DeleteReason,
    DownloadKind,
    PlacementBlocked,
    PlacementDeleted,
    RecoveryDecided,
)
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.instance import FailedPlan, Instance, Placement, Shard, split_counts
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.placement import Plan, Scope, choose_plan, without_instances
from exo_cli.engine.core.placement.connectivity import find_broken_links, ring_hops
from exo_cli.engine.core.placement.context_length import default_context_plan
from exo_cli.engine.core.placement.disk import has_full_disk
from exo_cli.engine.core.placement.eligibility import is_in_use
from exo_cli.engine.core.placement.engines import list_usable_gpus
from exo_cli.engine.core.placement.proposers.contract import CONTEXT_STEP
from exo_cli.engine.core.placement.refusal import reject_insufficient_memory
from exo_cli.engine.core.placement.score import LARGE_DOWNLOAD_BYTES
from exo_cli.engine.core.protocol.commands import ReloadInstance
from exo_cli.engine.core.scheduler.hosts import follow_hosts
from exo_cli.engine.core.scheduler.marks import Mark, Need, Replacement, Resumption, Step
from exo_cli.engine.core.scheduler.model_specs import replacement_command, undo_resize, widen_spec
from exo_cli.engine.core.scheduler.pause import fits_again
from exo_cli.engine.core.scheduler.recovery import count_retry_seconds, decide_recovery, needs_recovery
from exo_cli.engine.core.scheduler.timers import Timers
from exo_cli.engine.core.state import Cordon, State, is_serving
from exo_cli.engine.core.strategies import AUTO_STRATEGY

REJOIN_SECONDS = 15.0
"""How long the nodes of an instance that served through a partition have to join, before others replace them."""


def mark_replicas(state: State, timers: Timers) -> Iterator[Mark]:
    """Mark each replica that may have to be moved, recovered or rescheduled."""
    broken_links = {*find_broken_links(state, state.nodes)}
    for instance in state.instances.values():
        if needs_recovery(state, instance):
            failures = state.failures.get(instance.instance_id)
            is_due = failures and timers.count_seconds("failed", failures.last_index) >= count_retry_seconds(failures)
            yield Mark(Need.RECOVERY, instance.placement_id, is_retry_due=bool(is_due))
        if _must_leave_broken_link(state, instance, broken_links):
            allow_download = timers.count_seconds("cut off", instance.instance_id) >= DOWNLOAD_GRACE_SECONDS
            yield Mark(Need.RELOCATION, instance.placement_id, allow_download)
        elif _is_blocked_from_loading(state, instance):
            yield Mark(Need.RELOCATION, instance.placement_id)
    for placement_id, pending in sorted(state.pending_placements.items(), key=partial(_rank_loss, state)):
        seconds = timers.count_pending_seconds(pending)
        yield Mark(
            Need.INSTANCE,
            placement_id,
            allow_download=seconds >= DOWNLOAD_GRACE_SECONDS,
            is_rejoin_overdue=seconds >= REJOIN_SECONDS,
            is_pause_over=seconds >= PAUSE_SECONDS,
        )


def _rank_loss(state: State, item: tuple[str, PendingPlacement]) -> int:
    """Return the log index at which a replica lost its instance, so that the oldest loss is served first."""
    return state.past_instances.get(item[1].instance.instance_id, state.index)


def succeed(instance: Instance, plan: Plan) -> Replacement:
    """Return a replacement that remembers the replica's original layout, whose nodes should still have its files."""
    placement = copy_with(
        instance.placement, {"original_shards": instance.placement.original_shards or instance.shards}
    )
    return Replacement(copy_with(instance, {"placement": placement}), plan)


def plan_recovery(state: State, mark: Mark) -> Step:
    """Decide about a replica's failed instance."""
    for instance in placement_instances(state, mark.placement_id):
        if recovery := decide_recovery(state, instance, replan=_plan_after_failure, is_retry_due=mark.is_retry_due):
            event, plan = recovery
            return (event, succeed(_learn_from(instance, event), plan)) if plan else (event,)
    return ()


def _learn_from(instance: Instance, event: RecoveryDecided) -> Instance:
    """Return a failed instance with what its replacements must avoid."""
    placement = instance.placement
    if event.dropped_drafts:  # The drafts take the blame, so later plans need not avoid the node.
        placement = copy_with(placement, {"dropped_drafts": event.dropped_drafts})
    elif event.cause is FailureCause.KV_OVERFLOW:
        placement = copy_with(placement, {"has_float32_cache": True})
    elif event.cause:
        failed_plans = (*instance.failed_plans, FailedPlan(node_id=event.node_id, cause=event.cause))
        placement = copy_with(placement, {"failed_plans": failed_plans})
    return copy_with(instance, {"placement": placement})


def plan_relocation(state: State, mark: Mark) -> Step:
    """Replace an instance that cannot serve where it is."""
    instances = placement_instances(state, mark.placement_id)
    if len(instances) != 1:  # The replica has ended, or is already being moved.
        return ()
    plan = _plan_move(state, instances[0], allow_download_after_link_loss=mark.allow_download)
    return (succeed(instances[0], plan),) if plan else ()


def _plan_move(state: State, instance: Instance, *, allow_download_after_link_loss: bool) -> Plan | None:
    """Plan the replacement of an instance that cannot serve where it is. Return None if it can, or nothing fits."""
    vacated_state = without_instances(state, [instance])

    def replan(*, allow_large_download: bool) -> Plan | None:
        plan = plan_rescheduling(vacated_state, instance, allow_download=allow_large_download)
        return plan if isinstance(plan, Plan) else None

    broken_links = {*find_broken_links(state, state.nodes)}
    if _must_leave_broken_link(
        state, instance, broken_links
    ):  # The link gets time to recover before a large download starts.
        return replan(allow_large_download=allow_download_after_link_loss)
    if _has_lost_device(state, instance):  # The nodes are still there, so a plan can use the files that they have.
        return replan(allow_large_download=False)
    if _is_out_of_disk(state, instance):  # The model still has to be downloaded in any case.
        plan = replan(allow_large_download=True)
        if plan and not plan.shards_without_disk:
            return plan
    if _is_stuck_downloading(state, instance):  # This includes a full disk for which no plan was found above.
        return _plan_on_original_nodes(vacated_state, instance)
    return None


def plan_pending(state: State, mark: Mark) -> Step:
    """Resume a pending replica's lost instance, or else replace it, or end the replica."""
    if (pending := state.pending_placements.get(mark.placement_id)) is None:
        return ()
    lost = follow_hosts(state, pending)  # This is the lost instance, with the new node ID of any reinstalled host.
    has_same_node_ids = lost == pending.instance
    has_all_nodes = state.nodes.keys() >= {*lost.node_ids}
    if has_all_nodes and has_same_node_ids and _can_resume(state, pending):
        return (Resumption(lost),)
    if pending.reason is PendingReason.REJOINING and not has_all_nodes and not mark.is_rejoin_overdue:
        return ()  # A network partition has just healed, so give the instance's other nodes time to rejoin.
    has_retired_node = pending.reason is not PendingReason.REJOINING and any(map(state.is_retired, lost.node_ids))
    # A pause ends when its time is up, when a node will never return, or when all are back and it cannot resume.
    ends_pause = pending.is_paused and (has_all_nodes or has_retired_node or mark.is_pause_over)
    view = replica_of(state, lost)
    is_temporary = view is not None and not view.is_declared and not view.spec.reschedule  # It only awaits a restart.
    if is_temporary and (ends_pause or not pending.is_paused or pending.reason is PendingReason.REJOINING):
        return (PlacementDeleted(placement_id=mark.placement_id, reason=DeleteReason.NODE_LOST),)
    allow_download = mark.allow_download or has_retired_node
    return _reschedule(state, pending, lost, allow_download=allow_download, ends_pause=ends_pause)


def _reschedule(
    state: State, pending: PendingPlacement, lost: Instance, *, allow_download: bool, ends_pause: bool
) -> Step:
    """Replace a lost instance, or else log any new obstacle.

    Set `ends_pause` to give up on resuming the lost instance. A `PlacementBlocked` event then logs that decision too.
    """
    # A paused instance may still resume with its full context, so do not accept a shorter context during the pause.
    stays_paused = pending.is_paused and not ends_pause
    plan_or_blocked = plan_to_fit(state, lost, allow_download=allow_download, may_shorten_context=not stays_paused)
    if isinstance(plan_or_blocked, Plan):
        return (succeed(lost, plan_or_blocked),)
    blocked: PlacementBlocked = plan_or_blocked
    if lost.placement.is_resized and not stays_paused:
        declared = undo_resize(state, lost)
        return _reschedule(state, pending, declared, allow_download=allow_download, ends_pause=ends_pause)
    if lost.overcommits and not stays_paused and blocked.reason is not PendingReason.DOWNLOAD_DEFERRED:
        # Requests would wait for memory that was never free. Unloaded, the model is offered again.
        return (PlacementDeleted(placement_id=blocked.placement_id, reason=DeleteReason.EVICTED),)
    is_obstacle_logged = (blocked.reason, blocked.missing_bytes) == (pending.reason, pending.missing_bytes)
    if is_obstacle_logged and not ends_pause:
        return ()
    return (copy_with(blocked, {"ends_pause": ends_pause}),)


def _can_resume(state: State, pending: PendingPlacement) -> bool:
    """Return whether a paused instance, whose nodes are all members, may run on them as before."""
    lost = pending.instance
    if not pending.is_paused or not fits_again(state, pending):
        return False
    return isinstance(_plan_same_layout(state, lost, lost.shards), Plan)


def plan_reload(state: State, command: ReloadInstance, busy: Collection[str]) -> Step | Rejection:
    """Replace an instance by one with new files, unless it is in use or being deleted."""
    instance = state.instances.get(command.instance_id)
    if instance is None or instance.is_terminating or is_in_use(state, instance, busy):
        return ()
    placement = instance.placement
    if placement.default_context_tokens:  # The new model may support fewer tokens.
        n_tokens = min(max(placement.default_context_tokens, command.context_tokens), command.model_card.context_length)
        placement = copy_with(placement, {"default_context_tokens": n_tokens})
    fields = {key: getattr(command, key) for key in ("model_card", "adapter", "draft", "context_tokens")}
    changed = copy_with(instance, fields | {"placement": placement})
    if not isinstance(step := replace_in_place(state, changed), Rejection):
        return step
    return require_replacement(without_instances(state, [instance]), changed)  # It has grown, or has other layers.


def require_replacement(state: State, lost: Instance) -> Step | Rejection:
    """Replace an instance whatever that must download, or return why no plan fits."""
    plan = plan_to_fit(state, lost, allow_download=True, may_shorten_context=True)
    if isinstance(plan, Plan):
        return (succeed(lost, plan),)
    reason = describe_pending_reason(plan.reason, plan.missing_bytes)
    message = f"cannot reschedule {lost.served_card.model_id}: {reason}"
    return Rejection(code="infeasible", reason=message, hint="exo node list", exit_code=ExitCode.INFEASIBLE)


def _must_leave_broken_link(state: State, instance: Instance, broken: Set[tuple[str, str]]) -> bool:
    """Return whether an instance may be rescheduled and needs one of the `broken` (source, sink) pairs."""
    if not broken or not spec_of(state, instance).reschedule:
        return False
    rank_0, *others = instance.node_ids
    has_tcp_ring = instance.transport != "rdma" and not instance.uses_rpc
    ring_links = ring_hops(instance.node_ids) if has_tcp_ring else []
    task_links = [(rank_0, other) for other in others]  # Rank 0 sends each task to every other rank.
    return not broken.isdisjoint([*ring_links, *task_links])


def _has_lost_device(state: State, instance: Instance) -> bool:
    """Return whether an instance is about to load on a GPU that its node no longer offers to the engine.

    A serving instance stays, because a driver may fail to list a GPU for a moment.
    """
    needs_missing_gpu = any(_needs_missing_gpu(state, instance, shard) for shard in instance.shards)
    return needs_missing_gpu and not is_serving(state, instance)


def _needs_missing_gpu(state: State, instance: Instance, shard: Shard) -> bool:
    """Return whether a shard has reserved a GPU that its node no longer offers to the shard's engine."""
    if not shard.devices or shard.node_id not in state.nodes:
        return False
    # Compare the GPUs by their ID and their name in llama.cpp. Other engines' reservations have None as that name.
    reserved = {(gpu.device_id, gpu.llamacpp_name) for gpu in shard.devices}
    node_gpus = list_usable_gpus(instance.engine, state.nodes[shard.node_id].facts)
    if shard.offload is not None:  # Only a llama.cpp shard has an offload plan.
        return not reserved.issubset((gpu.device_id, gpu.llamacpp_name) for gpu in node_gpus)
    return not reserved.issubset((gpu.device_id, None) for gpu in node_gpus)


def _is_out_of_disk(state: State, instance: Instance) -> bool:
    """Return whether an instance may be rescheduled and has a node without space for its weights."""
    is_movable = not is_serving(state, instance) and spec_of(state, instance).reschedule
    node_ids = instance.weights_instance.node_ids
    return is_movable and any(has_full_disk(state, node_id, instance.model_card) for node_id in node_ids)


def _is_stuck_downloading(state: State, instance: Instance) -> bool:
    """Return whether an instance that left its original nodes waits for a failing or large download."""
    original = instance.placement.original_shards
    has_moved = original is not None and {shard.node_id for shard in original} != set(instance.node_ids)
    if not has_moved or is_serving(state, instance):
        return False
    # With failed plans, the model has failed on its former nodes, so a download of any size is worth the wait.
    max_remaining_bytes = inf if instance.failed_plans else LARGE_DOWNLOAD_BYTES
    for component in instance.components:
        for shard in component.shards:
            progress = state.downloads.get(shard.node_id, {}).get(component.model_card.model_id)
            if progress is None or progress.has_layers(shard.partial_layers):
                continue
            remaining_bytes = progress.total_bytes - progress.downloaded_bytes
            if progress.kind == DownloadKind.FAILED or remaining_bytes > max_remaining_bytes:
                return True
    return False


def _is_blocked_from_loading(state: State, instance: Instance) -> bool:
    lacks_files = _is_stuck_downloading(state, instance) or _is_out_of_disk(state, instance)
    return lacks_files or _has_lost_device(state, instance)


def _plan_on_original_nodes(state: State, instance: Instance) -> Plan | None:
    """Plan an instance on its original nodes, if they have returned."""
    plan = _plan_same_layout(state, instance, instance.placement.original_shards or ())
    return plan if isinstance(plan, Plan) and not plan.missing_bytes and not plan.shards_without_disk else None


def replace_in_place(state: State, changed: Instance) -> Step | Rejection:
    """Reload an instance on the same nodes with the options of `changed`, its edited copy."""
    plan = _plan_same_layout(without_instances(state, [changed]), changed, changed.shards)
    if isinstance(plan, Rejection):
        return plan
    if plan.missing_bytes and not changed.placement.force:
        return reject_insufficient_memory(plan)
    return (succeed(changed, plan),)


# Planning


def plan_to_fit(
    state: State, lost: Instance, *, allow_download: bool, may_shorten_context: bool
) -> Plan | PlacementBlocked:
    """Plan a replacement with the placement's full context, or return what blocks it.

    With `may_shorten_context`, fall back on the longest context that fits in memory, unless the user set the length.
    """

    def plan_with(context_tokens: int) -> Plan | PlacementBlocked:
        resized = copy_with(lost, {"context_tokens": context_tokens})
        return plan_rescheduling(state, resized, allow_download=allow_download)

    def is_short_of_memory(plan: Plan | PlacementBlocked) -> bool:
        return isinstance(plan, PlacementBlocked) and plan.reason is PendingReason.INSUFFICIENT_MEMORY

    full_tokens = lost.placement.default_context_tokens
    if not full_tokens:  # There is no default length, because the user set the length.
        return plan_with(lost.context_tokens)
    full_plan = plan_with(full_tokens)
    if not may_shorten_context or not is_short_of_memory(full_plan):
        return full_plan
    ascending_lengths = _list_shorter_contexts(state, lost, full_tokens)
    if not ascending_lengths:
        return full_plan
    # Bisect for the first length that is short of memory. All the lengths before it fit.
    n_fitting = bisect_left(ascending_lengths, True, key=lambda length: is_short_of_memory(plan_with(length)))
    if n_fitting == 0:
        return plan_with(ascending_lengths[0])  # The result says how much memory even the shortest context lacks.
    return plan_with(ascending_lengths[n_fitting - 1])


def _list_shorter_contexts(state: State, lost: Instance, original_tokens: int) -> list[int]:
    """List the context lengths that a replacement may use instead of the placement's original one, shortest first."""
    min_tokens = lost.placement.min_context_tokens
    has_absent_node = any(node_id not in state.nodes for node_id in lost.node_ids)
    if has_absent_node:
        # The replacement will keep its short context even after the node returns. So do not go below half of the
        # original length, or below the lost instance's length if that was already shorter.
        floor_tokens = min(original_tokens // 2, lost.context_tokens)
        min_tokens = max(floor_tokens, min_tokens)
    return sorted({max(length, min_tokens) for length in range(CONTEXT_STEP, original_tokens, CONTEXT_STEP)})


def _plan_after_failure(state: State, failed: Instance, avoided: Collection[str]) -> Plan | None:
    """Plan the replacement of a failed instance without the `avoided` nodes. Return None if nothing fits."""
    placement = failed.placement
    cordons = dict.fromkeys(avoided, Cordon()) | state.cordons  # Planning skips cordoned nodes.
    cordoned_state = replace(state, cordons=cordons)

    def plan_with(context_tokens: int | None) -> Plan | None:
        plan = _plan_replacement(cordoned_state, copy_with(failed, {"context_tokens": context_tokens}))
        if plan is None or plan.missing_bytes:
            return None
        return default_context_plan(plan)  # This chooses a context if none was given, and else changes nothing.

    original_auto_tokens = placement.default_context_tokens  # The context that exo first chose; None if the user did.
    if not original_auto_tokens:
        return plan_with(failed.context_tokens)
    # Let exo choose the context again, and then clamp that choice.
    if (plan := plan_with(context_tokens=None)) is None:
        return None
    clamped_tokens = max(placement.min_context_tokens, min(plan.context_tokens, original_auto_tokens))
    return plan if clamped_tokens == plan.context_tokens else plan_with(clamped_tokens)


def plan_rescheduling(
    state: State, lost: Instance, *, allow_download: bool, spec: ModelSpec | None = None
) -> Plan | PlacementBlocked:
    """Return the plan of a replacement, or the reason to stay pending. `spec` overrides the replica's constraints."""
    placement = lost.placement
    plan = _plan_replacement(state, lost, spec)
    if plan is None:
        reason = PendingReason.INSUFFICIENT_NODES
        missing_bytes = 0
    elif plan.missing_bytes and not _is_forced(placement, lost, plan):
        reason = PendingReason.INSUFFICIENT_MEMORY
        missing_bytes = plan.missing_bytes
    elif plan.download_bytes > LARGE_DOWNLOAD_BYTES and not allow_download:
        reason = PendingReason.DOWNLOAD_DEFERRED
        missing_bytes = plan.download_bytes
    else:
        return plan
    return PlacementBlocked(placement_id=placement.placement_id, reason=reason, missing_bytes=missing_bytes)


def _plan_replacement(state: State, lost: Instance, spec: ModelSpec | None = None) -> Plan | None:
    """Return the best plan within a replica's constraints, even if it lacks memory, or None if there is none."""
    placement = lost.placement
    spec = spec or widen_spec(state, lost)
    original_shards = placement.original_shards or lost.shards
    if spec.layers is not None:  # `--layers` allows only the original layout.
        plan = _plan_same_layout(state, lost, original_shards)
        return plan if isinstance(plan, Plan) else None
    if placement.force:
        # With `--force`, the user chose to run on the original nodes although they lack memory, so keep that choice.
        # If those nodes do have enough memory, `--force` makes no difference, and the normal search below applies.
        plan = _plan_same_layout(state, lost, original_shards)
        if isinstance(plan, Plan) and plan.missing_bytes:
            return plan
    candidate_ids = spec.nodes if spec.reschedule else lost.node_ids  # `--no-reschedule` allows only the same nodes.
    allowed_ids = tuple(node_id for node_id in candidate_ids if node_id in state.nodes)
    if allowed_ids != candidate_ids and not (allowed_ids and spec.reschedule):  # The nodes that it needs have left.
        return None
    fields = {"min_nodes": spec.min_nodes, "nodes": allowed_ids, "is_default_context": lost.has_default_context}
    command = copy_with(replacement_command(state, lost), fields)
    plan = choose_plan(state, command, _build_file_location_hint(lost))
    return plan if isinstance(plan, Plan) else None


def _is_forced(placement: Placement, lost: Instance, plan: Plan) -> bool:
    """Return whether `--force` lets a plan overcommit memory, which it does only on the placement's original nodes."""
    original = placement.original_shards or lost.shards
    return placement.force and plan.node_ids == tuple(shard.node_id for shard in original)


def _build_file_location_hint(lost: Instance) -> Scope:
    """Tell placement which shards the instance had at first and last, since their nodes should still have the files."""
    layouts = (lost.placement.original_shards or lost.shards, lost.shards)
    n_layers = lost.model_card.n_layers  # A reload can change it.
    return Scope(former=tuple(shards for shards in layouts if shards[0].n_layers == n_layers))


def _plan_same_layout(state: State, lost: Instance, shards: Sequence[Shard]) -> Plan | Rejection:
    """Plan an instance with the options of `lost`, and with the same nodes and split as `shards`."""
    strategy = lost.strategy
    if (
        spec_of(state, lost).strategy == AUTO_STRATEGY
    ):  # With `--strategy auto`, `shards` may use another strategy than `lost` does.
        # A pipeline gives each rank only some of the layers. A tensor split gives each rank a slice of every layer.
        is_tensor_split = len(shards) > 1 and len(shards[0].layers) == shards[0].n_layers
        strategy = "tensor" if is_tensor_split else "pipeline"
    node_ids = tuple(shard.node_id for shard in shards)
    layers_option = split_counts(strategy, shards)  # This is the value of `--layers` that reproduces the split.
    constraints = {"strategy": strategy, "nodes": node_ids, "min_nodes": len(shards), "layers": layers_option}
    return choose_plan(state, copy_with(replacement_command(state, lost), constraints), _build_file_location_hint(lost))
