"""Rules for which fault can cause which, by host and mechanism. Nearness in time is necessary, but never sufficient.

A fault is an `Incident`. It began at `start`, was last logged at `detected`, and ended at `cleared` (None if ongoing).
Its `end` is when its models had recovered. All four are log positions: `a.is_within(s, b)` means `a <= b + s`
seconds. A condition is a health problem of a host, link or runner, such as a slow disk or packet loss. It is tracked
as an incident whose `condition` field is set. An incident's `root_cause` is a category, such as "disk" or "version".
`LOST_SECONDS` is the heartbeat timeout. The `*DETECTION_SECONDS` constants bound how late a fault is logged.
"""

from collections.abc import Mapping
from typing import Final

from exo_cli.engine.core.consensus.failure_detector import LOST_SECONDS
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.health import (
    CONDITION_TYPES,
    SECRET_KINDS,
    Condition,
    ConditionKind,
    Impact,
    diagnose_condition,
    impact_of,
)
from exo_cli.engine.core.replay.incidents import HOST_KINDS, RUNNER_KINDS, Incident, InstanceInfo, Position
from exo_cli.engine.core.replay.incidents.conditions import bears_on
from exo_cli.engine.core.replay.incidents.faults import CONDITION_DETECTION_SECONDS, DETECTION_SECONDS

_LINK_KINDS: Final = frozenset({"link_lost", "port_blocked"})
_INSTANCE_KINDS: Final = RUNNER_KINDS | _LINK_KINDS | {"download_failed", "files_damaged", "request_migrated"}
_HOST_DOWN_KINDS: Final = HOST_KINDS - {"version_mismatch"}
_RESTART_KINDS: Final = frozenset({"node_stopped", "node_restarted"})
_KINDS_NOT_CAUSED_BY_CONDITIONS: Final = frozenset(
    {"log_gap", "address_changed", "node_restarted", "files_damaged", "cluster_down"}
)
# These conditions report a lack of progress without its cause.
_NO_PROGRESS_CONDITIONS: Final = (ConditionKind.LOG_LAGGING, ConditionKind.RUNNER_STALLED)
# A rank that loses a peer may show any of these.
_UNSPECIFIC_CAUSES: Final = (None, FailureCause.STALL, FailureCause.HEALTH_CHECK, FailureCause.ENGINE_ERROR)
_SIMULTANEOUS_LOSS_SECONDS: Final = LOST_SECONDS / 2
Instances = Mapping[str, InstanceInfo]


def are_independent(first: Incident, second: Incident) -> bool:
    """Return whether two faults other than conditions have different causes, although they may overlap."""
    if first.kind in _HOST_DOWN_KINDS and not _may_share_cause(host_fault=first, other=second):
        return True
    return second.kind in _HOST_DOWN_KINDS and not _may_share_cause(host_fault=second, other=first)


def _may_share_cause(host_fault: Incident, other: Incident) -> bool:
    """Return whether a host's loss, stop or restart may have the same cause as `other`."""
    is_other_host_down = other.kind in _HOST_DOWN_KINDS and other.node_id != host_fault.node_id
    if is_other_host_down and not host_fault.detected.is_within(DETECTION_SECONDS, other.detected):
        return False
    if other.kind in _INSTANCE_KINDS and not host_fault.may_precede(other.start):
        return False
    if host_fault.node_id == other.node_id:
        return not _shows_host_went_down_again(other, host_fault)
    if other.kind in _LINK_KINDS:
        return host_fault.node_id == other.peer_id  # The host must be at the other end of the link.
    if other.failure_cause not in _UNSPECIFIC_CAUSES:
        return False
    other_host_joined_later = host_fault.reason == "alone" and host_fault.start.index < other.start.index
    if _was_taken_down_on_purpose(host_fault) or other_host_joined_later:
        # Such a fault can break instances on the other host, but cannot take that host down or change its address.
        return not is_other_host_down and other.kind != "address_changed"
    return not is_other_host_down or _may_have_gone_down_together(host_fault, other)


def _may_have_gone_down_together(first: Incident, second: Incident) -> bool:
    """Return whether one event, such as a power cut, may have taken down both hosts."""
    if (
        _are_close(first.detected, second.detected, _SIMULTANEOUS_LOSS_SECONDS)
        and first.witness_id == second.witness_id
    ):
        return True
    if first.kind == second.kind == "node_lost" and first.witness_id == second.witness_id:
        return False  # One master would have timed them out at nearly the same time.
    if first.root_cause == "partition" and second.root_cause == "host":
        return False  # Only one of them stopped running.
    has_outlived_first = second.node_id == first.witness_id and second.detected.index >= first.detected.index
    was_first_back = first.cleared is not None and not second.may_precede(first.cleared)
    return not has_outlived_first and not was_first_back


def _was_taken_down_on_purpose(host_fault: Incident) -> bool:
    """Return whether a user stopped the host, or the master removed the host as unhealthy."""
    return host_fault.is_deliberate or _was_removed_as_unhealthy(host_fault)


def _was_removed_as_unhealthy(fault: Incident) -> bool:
    return fault.reason == "impaired"


def _get_condition(incident: Incident) -> Condition:
    assert incident.condition is not None
    return incident.condition


def _is_link_condition(incident: Incident) -> bool:
    """Return whether an incident's condition is on a link. Only such a condition has a peer, the link's other end."""
    return bool(incident.peer_id)


def _needs_manual_fix(incident: Incident) -> bool:
    """Return whether an incident's condition lasts until a user intervenes, as a firewall rule does."""
    return CONDITION_TYPES[_get_condition(incident).kind].needs_action


def _list_downed_instance_ids(fault: Incident) -> list[str]:
    # An outage's first instance is the one that went down. Any second instance is its replacement.
    return [outage.instance_ids[0] for outage in fault.outages]


def _shows_host_went_down_again(other: Incident, host_fault: Incident) -> bool:
    """Return whether `other` shows that a host recovered from `host_fault` and then went down a second time."""
    had_recovered = host_fault.cleared is not None and host_fault.cleared.index <= other.detected.index
    reports_host_as_down = other.kind in HOST_KINDS
    if not (had_recovered and reports_host_as_down):
        return False
    if _was_taken_down_on_purpose(host_fault) or other.is_deliberate:
        return True  # An intentional shutdown is always a separate event.
    # One crash may be logged once as "node_lost" and once as "node_restarted". A repeated kind means a second crash.
    return other.kind == host_fault.kind


def rank_condition(condition: Condition) -> int:
    """Return a condition's causal rank. A condition can be caused only by one of lower rank or of its own kind."""
    kinds = [kind for kind in ConditionKind if kind not in _NO_PROGRESS_CONDITIONS]
    return [*kinds, *_NO_PROGRESS_CONDITIONS].index(condition.kind)


def explains(cause: Incident, symptom: Incident, instances: Instances) -> bool:
    """Return whether `cause` accounts for `symptom`."""
    if _is_version_mismatch(cause) and _upgrade_explains(cause, symptom):
        return True
    if cause.kind in HOST_KINDS and symptom.kind == "download_failed":
        return symptom.peer_id == cause.node_id and _began_during_loss(symptom, cause)
    if cause.condition is None:
        return symptom.condition is not None and _loss_explains_condition(cause, symptom)
    if not _overlaps_in_time(cause, symptom):
        return False
    if symptom.condition is None:
        if cause.condition.kind in SECRET_KINDS:
            return _secret_explains(cause, symptom)
        is_reversed = _loss_explains_condition(loss=symptom, effect=cause)
        return not is_reversed and _explains_fault(cause, symptom, instances)
    if _is_duplicate_report(report=symptom, original=cause):
        return True
    # Only a lack of progress (a lagging log or a stalled runner) can result from a different problem.
    if symptom.condition.kind not in _NO_PROGRESS_CONDITIONS:
        return False
    is_in_causal_order = rank_condition(cause.condition) < rank_condition(symptom.condition)
    return is_in_causal_order and _impairs_same_component(cause, symptom, instances)


def _secret_explains(cause: Incident, fault: Incident) -> bool:
    """Return whether a missing or different secret accounts for `fault`, which is not itself a condition."""
    condition = _get_condition(cause)
    if fault.kind == "node_stopped":
        return fault.node_id == cause.node_id and _is_related_restart(cause, fault)
    if fault.kind == "node_lost" and fault.node_id != cause.node_id:  # An observer that is locked out loses every peer.
        return condition.kind is ConditionKind.SECRET_MISMATCH or condition.observer_id == cause.node_id
    return fault.kind in {"node_lost", "master_changed", "connection_lost", *_LINK_KINDS}


def _is_version_mismatch(fault: Incident) -> bool:
    return "version_mismatch" in {fault.kind, fault.condition and fault.condition.kind}


def _upgrade_explains(mismatch: Incident, fault: Incident) -> bool:
    """Return whether `fault` was part of the rolling upgrade that caused a version `mismatch`."""
    if fault.cleared is None:
        return False
    # An upgraded node's own log shows its stop, its restart, and then peers with the wrong version.
    is_soon_after = fault.cleared.index <= mismatch.start.index and _lasts_until(
        fault, mismatch.start, DETECTION_SECONDS
    )
    if mismatch.kind == "version_mismatch" and fault.kind == "node_stopped" and is_soon_after:
        return True
    if fault.end is None:
        return False  # A fault whose models are still down must be reported separately.
    if fault.kind in _RESTART_KINDS:  # It must have ended the mismatch.
        if mismatch.cleared is None or not mismatch.start.index < fault.start.index <= mismatch.cleared.index:
            return False
        return mismatch.cleared.is_within(CONDITION_DETECTION_SECONDS, fault.cleared)
    is_later_on_other_node = fault.node_id != mismatch.node_id and fault.detected.index >= mismatch.detected.index
    if fault.root_cause != "version" or (_is_version_mismatch(fault) and not is_later_on_other_node):
        return False  # A second mismatch counts only as a sign that the upgrade has moved on to the next node.
    mismatch_lasts_until_fault = _lasts_until(mismatch, fault.start, DETECTION_SECONDS)
    return mismatch_lasts_until_fault and _lasts_until(fault, mismatch.start, DETECTION_SECONDS)


def _overlaps_in_time(cause: Incident, fault: Incident) -> bool:
    """Return whether `fault` and the condition `cause` were active together, allowing for delays in detection."""
    if cause.cleared is not None and fault.start.index > cause.cleared.index:
        # The fault came after the condition ended, but may be a heartbeat timeout that began during the condition.
        return _lasts_until(cause, fault.start, LOST_SECONDS)
    # A condition is noticed late, so the fault may seem to end before the condition starts. Allow extra time for a
    # link, which must first fail several probes, and for a pair of conditions, which are both noticed late.
    needs_extra_time = _is_link_condition(cause) or fault.condition is not None
    slack_seconds = CONDITION_DETECTION_SECONDS if needs_extra_time else DETECTION_SECONDS
    return _lasts_until(fault, cause.start, slack_seconds)


def _lasts_until(fault: Incident, position: Position, slack_seconds: float = 0) -> bool:
    """Return whether `fault` is ongoing, or ended no earlier than `slack_seconds` before `position`."""
    return fault.cleared is None or position.is_within(slack_seconds, fault.cleared)


def _are_close(first: Position, second: Position, seconds: float) -> bool:
    return first.is_within(seconds, second) and second.is_within(seconds, first)


def _is_duplicate_report(report: Incident, original: Incident) -> bool:
    """Return whether the condition `report` repeats the condition `original`, as when two nodes see one problem."""
    original_condition = _get_condition(original)
    report_condition = _get_condition(report)
    # Only one of two reports can be the original: the one whose kind sorts first, or on a tie the one logged first.
    original_order = (rank_condition(original_condition), original.detected.index)
    report_order = (rank_condition(report_condition), report.detected.index)
    if original_order >= report_order:
        return False
    if _is_link_condition(original) and _is_link_condition(report):
        return _is_same_link_fault(original, report)
    is_same_node = original_condition.node_id == report_condition.node_id
    shared_instance_ids = original.exposed.keys() & report.exposed.keys()  # `exposed` has the affected instances.
    return original_condition.kind is report_condition.kind and (is_same_node or bool(shared_instance_ids))


def _is_same_link_fault(first: Incident, second: Incident) -> bool:
    """Return whether two link conditions report one network fault. A link leads from `peer_id` to `node_id`."""
    is_same_kind = _get_condition(first).kind is _get_condition(second).kind
    began_together = _are_close(first.start, second.start, CONDITION_DETECTION_SECONDS)
    n_shared_nodes = len({first.node_id, first.peer_id} & {second.node_id, second.peer_id})
    if n_shared_nodes == 2:  # Both conditions are on the same link, in either direction.
        return is_same_kind or began_together  # One fault can show as two kinds at once, such as lossy and slow.
    # Two different links have one fault if they fail in the same way, overlap in time, and implicate the same node.
    has_same_destination = first.node_id == second.node_id
    implicate_same_node = has_same_destination or (n_shared_nodes == 1 and began_together)
    return is_same_kind and _lasts_until(first, second.start) and implicate_same_node


def _impairs_same_component(cause: Incident, symptom: Incident, instances: Instances) -> bool:
    """Return whether the condition `cause` can block the work of the node, link or instance that shows `symptom`."""
    is_host_condition = not _is_link_condition(cause) and not cause.runner_id
    if cause.root_cause == "version" or (is_host_condition and impact_of(_get_condition(cause)) is Impact.NONE):
        return False
    impairs_host_or_link = not cause.runner_id
    impaired_node_ids = {cause.node_id, cause.peer_id} if _is_link_condition(cause) else {cause.node_id}
    is_node_condition = symptom.condition is not None and not symptom.runner_id
    if is_node_condition or symptom.kind in {"node_lost", "master_changed", "download_failed"}:
        return impairs_host_or_link and symptom.node_id in impaired_node_ids
    if symptom.kind in _LINK_KINDS:  # The condition must be on the failed link, or on a host at one end of that link.
        return impairs_host_or_link and impaired_node_ids.issubset({symptom.node_id, symptom.peer_id})
    # The symptom is about instances. One of those instances must use the runner, link or host that has the condition.
    affected_ids = [*symptom.exposed, *_list_downed_instance_ids(symptom)]  # `exposed` is keyed by instance ID.
    return any(bears_on(cause, instances[instance_id]) for instance_id in affected_ids if instance_id in instances)


def _explains_fault(cause: Incident, fault: Incident, instances: Instances) -> bool:
    """Return whether the condition `cause` accounts for `fault`, which is not itself a condition."""
    if fault.kind in _RESTART_KINDS and fault.node_id in {cause.node_id, cause.peer_id}:
        return _is_related_restart(cause, fault)  # Even a deliberate restart can be a response to the condition.
    if fault.is_deliberate or fault.kind in _KINDS_NOT_CAUSED_BY_CONDITIONS:
        return False
    if _was_removed_as_unhealthy(fault):  # The master removes a node only for a condition that disables the node.
        return fault.node_id == cause.node_id and impact_of(_get_condition(cause)) is Impact.DISABLE
    if fault.node_id == cause.node_id:  # Version, memory and disk problems act directly on their own host.
        if _get_condition(cause).kind is ConditionKind.VERSION_MISMATCH:
            return fault.kind in {"node_lost", "version_mismatch"}
        if cause.root_cause == "version":  # A package that changes under a running node breaks its runners.
            return fault.kind in RUNNER_KINDS
        is_same_resource = cause.root_cause in {"memory", "disk"} and fault.root_cause == cause.root_cause
        if is_same_resource or _slow_disk_delayed_recovery(cause, fault):
            return True
    if fault.kind == "version_mismatch":
        return False  # Being blocked does not change a node's version.
    if fault.kind == "node_lost":
        return _may_have_cut_off_node(cause, fault) and _impairs_same_component(cause, fault, instances)
    if fault.kind in {"runner_crashed", "placement_failed", "download_failed"} and not fault.is_timeout:
        # Blocking leads to timeouts. Any other failure counts only if the condition is on the very runner that failed.
        return bool(cause.runner_id) and cause.runner_id == fault.runner_id
    return _impairs_same_component(cause, fault, instances)


def _slow_disk_delayed_recovery(cause: Incident, fault: Incident) -> bool:
    """Return whether the condition `cause` is a slow disk that delayed the reload of a model after a runner's crash."""
    is_single_crash = fault.kind == "runner_crashed" and fault.count <= 1  # A crash loop is reported separately.
    if _get_condition(cause).kind is not ConditionKind.DISK_SLOW or not is_single_crash:
        return False
    was_detected_after_crash = fault.start.index < cause.detected.index
    was_detected_before_recovery = fault.end is None or cause.detected.index < fault.end.index
    return was_detected_after_crash and was_detected_before_recovery


def _is_related_restart(cause: Incident, restart: Incident) -> bool:
    """Return whether a node's stop or restart should be reported as part of the condition `cause`."""
    if restart.detected.index > cause.detected.index:
        # The restart came second. It is related if the advice for the condition is to restart that very node.
        is_on_same_host = restart.node_id == cause.node_id
        return is_on_same_host and diagnose_condition(_get_condition(cause)).command.startswith("exo node restart")
    # The restart came first. It is related if the condition kept the node from rejoining, as a firewall on a peer can.
    had_not_rejoined = restart.cleared is None or restart.cleared.index > cause.detected.index
    return had_not_rejoined and _needs_manual_fix(cause)


def _may_have_cut_off_node(cause: Incident, loss: Incident) -> bool:
    """Return whether a lost node may have been cut off by the condition `cause`, rather than switched off."""
    began_together = _are_close(cause.start, loss.detected, DETECTION_SECONDS)
    if loss.cleared is None:
        # The node is still missing and may simply be off. An older condition counts only if it is still reported.
        return began_together or (cause.cleared is None and not cause.awaited_ids)
    has_returned_unchanged = loss.root_cause == "partition"
    if has_returned_unchanged:
        return True  # The node was running all along.
    # The node came back restarted or at a new address, which normally means that the node was off. But if a link was
    # blocked at the time of the loss, as by a firewall, then the restart may have been a user's attempt at a fix.
    is_link_blocked = _is_link_condition(cause) and _needs_manual_fix(cause)
    return is_link_blocked and began_together


def _loss_explains_condition(loss: Incident, effect: Incident) -> bool:
    """Return whether `loss` is the loss of a node or link, and the condition `effect` is only a result of that loss."""
    if loss.kind not in HOST_KINDS | _LINK_KINDS:
        return False
    if _was_removed_as_unhealthy(loss):
        return False  # A condition led to this loss, not the other way around.
    effect_kind = _get_condition(effect).kind
    if effect_kind is ConditionKind.RUNNER_STALLED:
        stalled_instance_ids = set(effect.exposed)
        took_down_stalled_instance = bool(stalled_instance_ids.intersection(_list_downed_instance_ids(loss)))
        return took_down_stalled_instance and _began_during_loss(effect, loss)
    if effect_kind is ConditionKind.LOG_LAGGING:
        is_at_end_of_lost_link = loss.kind in _LINK_KINDS and effect.node_id in {loss.node_id, loss.peer_id}
        return is_at_end_of_lost_link and _began_during_loss(effect, loss)
    # A link to a dead node looks lossy or slow until the node's heartbeats time out.
    is_transient_link_condition = _is_link_condition(effect) and not _needs_manual_fix(effect)
    ends_at_lost_node = loss.kind in HOST_KINDS and loss.node_id in {effect.node_id, effect.peer_id}
    return is_transient_link_condition and ends_at_lost_node and _are_close(loss.detected, effect.start, LOST_SECONDS)


def _began_during_loss(effect: Incident, loss: Incident) -> bool:
    """Return whether `effect` began while a node or link was lost, allowing for the delay in detecting the loss."""
    return loss.may_precede(effect.start) and _lasts_until(loss, effect.start)
