"""Rules for which fault can cause which, by host and mechanism. Nearness in time is necessary, but never sufficient.

A fault is an `Incident`. It runs from `start` to `cleared` (None while it lasts), and was logged at `detected`; `end`
is when its models had recovered too. `a.is_within(seconds, b)` means `a <= b + seconds`. A condition is a logged
impairment of a node, of a link (`peer_id` is set) or of a runner (`runner_id` is set).
"""

from collections.abc import Mapping
from typing import Final

from exo_cli.engine.core.consensus.failure_detector import LOST_SECONDS
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.health import CONDITION_TYPES, Condition, ConditionKind, Impact, diagnose_condition, impact_of
from exo_cli.engine.core.replay.incidents import HOST_KINDS, RUNNER_KINDS, Incident, InstanceInfo, Position
from exo_cli.engine.core.replay.incidents.conditions import bears_on
from exo_cli.engine.core.replay.incidents.faults import CONDITION_DETECTION_SECONDS, DETECTION_SECONDS

_LINK_KINDS: Final = frozenset({"link_lost", "port_blocked"})
_INSTANCE_KINDS: Final = RUNNER_KINDS | _LINK_KINDS | {"download_failed", "files_damaged", "request_migrated"}
_HOST_DOWN_KINDS: Final = HOST_KINDS - {"version_mismatch"}
# No condition causes these.
_UNEXPLAINED_KINDS: Final = frozenset({"log_gap", "address_changed", "node_restarted", "files_damaged", "cluster_down"})
# These conditions report a lack of progress without its cause.
_SYMPTOM_CONDITIONS: Final = (ConditionKind.LOG_LAGGING, ConditionKind.RUNNER_STALLED)
# A rank that loses a peer may show any of these.
_UNSPECIFIC_CAUSES: Final = (None, FailureCause.STALL, FailureCause.HEALTH_CHECK, FailureCause.ENGINE_ERROR)
Instances = Mapping[str, InstanceInfo]


def are_independent(first: Incident, second: Incident) -> bool:
    """Return whether two faults other than conditions have different causes, although they may overlap."""
    return _rules_out_common_cause(first, second) or _rules_out_common_cause(second, first)


def _rules_out_common_cause(host_fault: Incident, other: Incident) -> bool:
    """Return whether what is known about a host's loss, stop or restart rules out a common cause with `other`."""
    if host_fault.kind not in _HOST_DOWN_KINDS:
        return False
    if _is_too_early(host_fault, other):
        return True
    if host_fault.node_id == other.node_id:
        return _is_new_fault_of_host(host_fault, other)
    if other.kind in _LINK_KINDS:
        return host_fault.node_id != other.peer_id  # A host takes down only the links that lead to it.
    if other.failure_cause not in _UNSPECIFIC_CAUSES:
        return True  # The other fault has a known cause of its own.
    # A restart without peers ("alone") cannot have affected a host that joined later.
    is_after_lone_restart = host_fault.reason == "alone" and host_fault.start.index < other.start.index
    if _has_local_cause(host_fault) or is_after_lone_restart:
        # The cause is confined to this host. It can break instances elsewhere, but not stop or move another host.
        return other.kind in _HOST_DOWN_KINDS or other.kind == "address_changed"
    # A master (`peer_id`) would have timed out both nodes together if they had gone silent together.
    has_same_master = host_fault.kind == other.kind == "node_lost" and host_fault.peer_id == other.peer_id
    return has_same_master and not other.detected.is_within(LOST_SECONDS / 2, host_fault.detected)


def _has_local_cause(host_fault: Incident) -> bool:
    """Return whether a fault is a clean stop or an impairment, whose cause is known to lie on its own host."""
    return host_fault.is_deliberate or host_fault.reason == "impaired"


def _is_new_fault_of_host(host_fault: Incident, other: Incident) -> bool:
    """Return whether `other` is a second fault of a host that had returned, not another sign of `host_fault`."""
    has_returned = host_fault.cleared is not None and host_fault.cleared.index <= other.detected.index
    if not has_returned or other.kind not in HOST_KINDS:
        return False
    # A late report can still belong to the old fault, but not if either has a cause of its own, or if the kind repeats.
    return _has_local_cause(host_fault) or other.is_deliberate or other.kind == host_fault.kind


def _is_too_early(host_fault: Incident, other: Incident) -> bool:
    """Return whether `other` came too long before `host_fault` to be its symptom, or part of the same power cut."""
    if other.kind in _HOST_DOWN_KINDS and other.node_id != host_fault.node_id:
        return not host_fault.detected.is_within(DETECTION_SECONDS, other.detected)
    return other.kind in _INSTANCE_KINDS and not host_fault.may_precede(other.start)


def rank_condition(condition: Condition) -> int:
    """Return a condition's causal rank. A condition can be caused only by one of lower rank or of its own kind."""
    kinds = [kind for kind in ConditionKind if kind not in _SYMPTOM_CONDITIONS]
    return [*kinds, *_SYMPTOM_CONDITIONS].index(condition.kind)


def explains(cause: Incident, symptom: Incident, instances: Instances) -> bool:
    """Return whether `cause` accounts for `symptom`. Only pairs with a condition or a version mismatch can match."""
    if _is_mismatch(cause) and _is_upgrade_step(cause, symptom):
        return True
    if cause.condition is not None:
        return _condition_explains(cause, cause.condition, symptom, instances)
    if cause.kind == "version_mismatch" and symptom.kind == "node_stopped" and symptom.cleared is not None:
        # An upgraded node's own log shows its clean stop, its restart, and then peers with the wrong version.
        is_after_restart = symptom.cleared.index <= cause.start.index
        return is_after_restart and cause.start.is_within(DETECTION_SECONDS, symptom.cleared)
    return symptom.condition is not None and _loss_explains_condition(cause, symptom, symptom.condition)


def _condition_explains(cause: Incident, condition: Condition, symptom: Incident, instances: Instances) -> bool:
    """Return whether `condition`, whose incident is `cause`, accounts for an overlapping fault or other condition."""
    if not _overlaps(cause, symptom):
        return False
    if symptom.condition is not None:
        if _is_same_impairment(cause, symptom, condition, symptom.condition):
            return True
        # Of different impairments, only a lack of progress can follow from another condition.
        if symptom.condition.kind not in _SYMPTOM_CONDITIONS:
            return False
        ranks_lower = rank_condition(condition) < rank_condition(symptom.condition)
        return ranks_lower and _obstructs(cause, condition, symptom, instances)
    if _loss_explains_condition(loss=symptom, impairment=cause, condition=condition):
        return False  # The supposed symptom caused the condition.
    return _explains_fault(cause, condition, symptom, instances)


def _is_mismatch(fault: Incident) -> bool:
    return "version_mismatch" in {fault.kind, fault.condition and fault.condition.kind}


def _is_upgrade_step(mismatch: Incident, fault: Incident) -> bool:
    """Return whether a fault is a finished step of the rolling upgrade that a version mismatch is part of."""
    if fault.cleared is None or fault.end is None:
        return False  # An ongoing fault stays separate, because it needs its own remedy.
    if fault.kind in {"node_stopped", "node_restarted"}:  # A restart is a step only if it ended the mismatch.
        if mismatch.cleared is None:
            return False
        began_during_mismatch = mismatch.start.index < fault.start.index <= mismatch.cleared.index
        return began_during_mismatch and mismatch.cleared.is_within(CONDITION_DETECTION_SECONDS, fault.cleared)
    if _is_mismatch(fault):  # Of two mismatches, only a later one on another node is a step of the other.
        is_later_on_other_node = fault.node_id != mismatch.node_id and fault.detected.index >= mismatch.detected.index
        if not is_later_on_other_node:
            return False
    # Any overlapping version fault is a step: a changed package, another upgraded node, or the peer's own report.
    return (
        fault.root_cause == "version"
        and _lasts_until(mismatch.cleared, fault.start, DETECTION_SECONDS)
        and _lasts_until(fault.cleared, mismatch.start, DETECTION_SECONDS)
    )


def _overlaps(condition: Incident, fault: Incident) -> bool:
    """Return whether `fault` began while `condition` was active, or lasted until shortly before that was noticed."""
    if condition.cleared is not None and fault.start.index > condition.cleared.index:
        # A timeout that the condition started can expire after it.
        return fault.start.is_within(LOST_SECONDS, condition.cleared)
    # The fault may have ended before the condition was noticed. Allow more time for a link, or for two conditions.
    needs_long_window = bool(condition.peer_id) or fault.condition is not None
    slack_seconds = CONDITION_DETECTION_SECONDS if needs_long_window else DETECTION_SECONDS
    return _lasts_until(fault.cleared, condition.start, slack_seconds)


def _lasts_until(end: Position | None, position: Position, slack_seconds: float) -> bool:
    """Return whether a fault that ends at `end` (None if ongoing) lasts until `slack_seconds` before `position`."""
    return end is None or position.is_within(slack_seconds, end)


def _are_close(first: Position, second: Position, seconds: float) -> bool:
    return first.is_within(seconds, second) and second.is_within(seconds, first)


def _is_same_impairment(
    cause: Incident, symptom: Incident, cause_condition: Condition, symptom_condition: Condition
) -> bool:
    """Return whether two conditions report one fault, as seen from two observers, directions, peers or ranks."""
    cause_order = (rank_condition(cause_condition), cause.detected.index)
    symptom_order = (rank_condition(symptom_condition), symptom.detected.index)
    if cause_order >= symptom_order:
        return False  # Only the report of lower rank, or else the earlier one, explains the other.
    if cause.peer_id and symptom.peer_id:
        return _is_same_link_fault(cause, symptom, cause_condition, symptom_condition)
    is_same_node = cause_condition.node_id == symptom_condition.node_id
    shares_instance = not cause.exposed.keys().isdisjoint(symptom.exposed)
    return cause_condition.kind is symptom_condition.kind and (is_same_node or shares_instance)


def _is_same_link_fault(cause: Incident, symptom: Incident, cause_link: Condition, symptom_link: Condition) -> bool:
    """Return whether two link conditions, whose incidents are `cause` and `symptom`, report one fault."""
    began_together = _are_close(cause.start, symptom.start, CONDITION_DETECTION_SECONDS)
    is_same_kind = cause_link.kind is symptom_link.kind
    shared_ends = {cause_link.node_id, cause_link.peer_id} & {symptom_link.node_id, symptom_link.peer_id}
    if len(shared_ends) == 2:  # The same link, in either direction.
        return is_same_kind or began_together
    # Two links fail for one reason only in the same way, at the same time, and through a host that they share.
    is_same_node = cause_link.node_id == symptom_link.node_id
    points_to_shared_host = is_same_node or (bool(shared_ends) and began_together)
    return is_same_kind and _lasts_until(cause.cleared, symptom.start, slack_seconds=0) and points_to_shared_host


def _obstructs(cause: Incident, condition: Condition, symptom: Incident, instances: Instances) -> bool:
    """Return whether `condition`, whose incident is `cause`, can block the node, link or instance of `symptom`."""
    is_runner_condition = bool(cause.runner_id)  # It can block that runner's instance, but no node or link.
    is_host_condition = not cause.peer_id and not is_runner_condition
    if is_host_condition and impact_of(condition) is Impact.NONE:
        return False
    if cause.root_cause == "version":  # `_is_upgrade_step` and `_explains_fault` have the rules for these.
        return False
    impaired_ids = {cause.node_id, cause.peer_id}  # Without a peer, `peer_id` is "".
    is_node_fault = symptom.kind in {"node_lost", "master_changed", "download_failed"}
    is_node_condition = symptom.condition is not None and not symptom.runner_id
    if is_node_fault or is_node_condition:
        return not is_runner_condition and symptom.node_id in impaired_ids
    if symptom.kind in _LINK_KINDS:  # The condition must be on that link, or on a host at one of its ends.
        return not is_runner_condition and impaired_ids - {""} <= {symptom.node_id, symptom.peer_id}
    # Any other symptom is that of instances, one of which must use the impaired runner, link or host.
    affected_ids = [*symptom.exposed, *(outage.instance_ids[0] for outage in symptom.outages)]
    return any(bears_on(cause, instances[instance_id]) for instance_id in affected_ids if instance_id in instances)


def _explains_fault(cause: Incident, condition: Condition, fault: Incident, instances: Instances) -> bool:
    """Return whether a condition accounts for `fault`, which is not itself a condition.

    `condition` and `cause` are one event: as it was logged, and as an incident. The first rule that applies decides.
    """
    is_on_host = fault.node_id == cause.node_id
    if fault.kind in {"node_stopped", "node_restarted"} and fault.node_id in {cause.node_id, cause.peer_id}:
        return _explains_restart(cause, condition, fault)  # This comes first, since a restart may be deliberate.
    if fault.is_deliberate or fault.kind in _UNEXPLAINED_KINDS:
        return False
    if fault.reason == "impaired":  # The master removed the node, which it does only for a disabling condition.
        return is_on_host and impact_of(condition) is Impact.DISABLE
    if is_on_host and cause.root_cause == "version":  # A mismatch keeps the node out; a changed package breaks runners.
        if condition.kind is ConditionKind.VERSION_MISMATCH:
            return fault.kind in {"node_lost", "version_mismatch"}
        return fault.kind in RUNNER_KINDS
    if is_on_host and _explains_by_resource(cause, condition, fault):
        return True
    return _explains_by_obstruction(cause, condition, fault, instances)


def _explains_by_obstruction(cause: Incident, condition: Condition, fault: Incident, instances: Instances) -> bool:
    """Return whether a condition, whose incident is `cause`, led to `fault` by blocking a node, link or runner."""
    if fault.kind == "version_mismatch":
        return False  # Being blocked does not change a node's version.
    if fault.kind == "node_lost":
        return _was_unreachable(cause, condition, fault) and _obstructs(cause, condition, fault, instances)
    if fault.kind in {"runner_crashed", "placement_failed", "download_failed"} and not fault.is_timeout:
        # Other conditions can only cause a timeout. An outright failure needs a condition of the same runner.
        return bool(cause.runner_id) and cause.runner_id == fault.runner_id
    return _obstructs(cause, condition, fault, instances)


def _explains_by_resource(cause: Incident, condition: Condition, fault: Incident) -> bool:
    """Return whether a host's memory or disk condition caused `fault` there, or delays the reload after one crash."""
    if fault.root_cause == cause.root_cause:
        return cause.root_cause in {"memory", "disk"}
    is_single_crash = fault.kind == "runner_crashed" and fault.count <= 1
    if condition.kind is ConditionKind.DISK_SLOW and is_single_crash:
        # The disk was slow before the crash, but only the reload shows that.
        was_still_reloading = fault.end is None or fault.end.index > cause.detected.index
        return fault.start.index < cause.detected.index and was_still_reloading
    return False


def _explains_restart(cause: Incident, condition: Condition, restart: Incident) -> bool:
    """Return whether a node's stop or restart belongs to `condition`, whose incident is `cause`."""
    if restart.detected.index > cause.detected.index:  # A later restart belongs if it is the condition's remedy.
        is_on_host = restart.node_id == cause.node_id
        return is_on_host and diagnose_condition(condition).command.startswith("exo node restart")
    # An earlier restart belongs if the condition, which lasts until someone intervenes, kept the node from rejoining.
    was_still_away = restart.cleared is None or restart.cleared.index > cause.detected.index
    return was_still_away and CONDITION_TYPES[condition.kind].needs_action


def _was_unreachable(cause: Incident, condition: Condition, loss: Incident) -> bool:
    """Return whether the node of `loss` may have been cut off by `condition`, rather than switched off."""
    began_together = _are_close(cause.start, loss.detected, DETECTION_SECONDS)
    if loss.cleared is None:
        # The node is still away and may be off, so an older condition counts only while a member still observes it.
        is_still_observed = cause.cleared is None and not cause.awaited_ids
        return began_together or is_still_observed
    if loss.root_cause == "partition":  # The node returned without a restart.
        return True
    # It restarted or moved, which a user may have done because a lasting link condition (a firewall) kept it out.
    return began_together and bool(cause.peer_id) and CONDITION_TYPES[condition.kind].needs_action


def _loss_explains_condition(loss: Incident, impairment: Incident, condition: Condition) -> bool:
    """Return whether `condition`, whose incident is `impairment`, is only a side effect of a lost node or link.

    The loss is detected more slowly, so it may be logged after the condition.
    """
    if loss.kind not in HOST_KINDS | _LINK_KINDS:
        return False
    if loss.reason == "impaired":  # The master removed the node because of a condition, not the other way around.
        return False
    onset = impairment.start
    began_during_loss = loss.may_precede(onset) and _lasts_until(loss.cleared, onset, slack_seconds=0)
    if condition.kind is ConditionKind.RUNNER_STALLED:  # The loss must have taken down the runner's instance.
        return began_during_loss and any(outage.instance_ids[0] in impairment.exposed for outage in loss.outages)
    if condition.kind is ConditionKind.LOG_LAGGING:  # The lagging node must be at one end of a lost link.
        return began_during_loss and loss.kind in _LINK_KINDS and impairment.node_id in {loss.node_id, loss.peer_id}
    # A transient link condition arises because probes fail while a node is silent, before it times out.
    is_transient_link = bool(impairment.peer_id) and not CONDITION_TYPES[condition.kind].needs_action
    ends_at_lost_host = loss.kind in HOST_KINDS and loss.node_id in {impairment.node_id, impairment.peer_id}
    return is_transient_link and ends_at_lost_host and _are_close(loss.detected, onset, LOST_SECONDS)
