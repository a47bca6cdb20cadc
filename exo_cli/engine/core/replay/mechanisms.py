"""Which fault can cause which, by host and mechanism. Nearness in time is necessary, but never sufficient."""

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
# No condition causes these.
_UNEXPLAINED_KINDS: Final = frozenset({"log_gap", "address_changed", "node_restarted", "files_damaged", "cluster_down"})
# These say that something does not move, and leave open why.
_SYMPTOM_CONDITIONS: Final = (ConditionKind.LOG_LAGGING, ConditionKind.RUNNER_STALLED)
# A rank that loses a peer may show any of these.
_UNSPECIFIC_CAUSES: Final = (None, FailureCause.STALL, FailureCause.HEALTH_CHECK, FailureCause.ENGINE_ERROR)
Instances = Mapping[str, InstanceInfo]


def are_independent(first: Incident, second: Incident) -> bool:
    """Return whether two faults other than conditions have different causes, although they may overlap."""
    return _excludes(first, second) or _excludes(second, first)


def _excludes(host_fault: Incident, other: Incident) -> bool:
    """Return whether what is known about a host's loss, stop or restart rules out a common cause with `other`."""
    if host_fault.kind not in HOST_KINDS - {"version_mismatch"}:
        return False
    if _is_too_early(host_fault, other):
        return True
    if host_fault.node_id == other.node_id:
        return _is_new_fault_of_host(host_fault, other)
    if other.kind in _LINK_KINDS:
        return host_fault.node_id != other.peer_id  # A host takes down only the links that lead to it.
    if other.failure_cause not in _UNSPECIFIC_CAUSES:
        return True  # The other fault has a known cause of its own.
    # Hosts that joined after a restart have shown that it did not affect them.
    has_joined_since = host_fault.reason == "alone" and host_fault.start.index < other.start.index
    if _has_local_cause(host_fault) or has_joined_since:
        return other.kind in {*HOST_KINDS, "address_changed"} - {"version_mismatch"}
    # One master times out the nodes that went silent together at the same time.
    has_same_observer = host_fault.kind == other.kind == "node_lost" and host_fault.peer_id == other.peer_id
    return has_same_observer and not other.detected.is_within(LOST_SECONDS / 2, host_fault.detected)


def _has_local_cause(host_fault: Incident) -> bool:
    """Return whether a fault is a clean stop or an impairment, whose cause is known to lie on its own host."""
    return host_fault.is_deliberate or host_fault.reason == "impaired"


def _is_new_fault_of_host(host_fault: Incident, other: Incident) -> bool:
    """Return whether a host came back from one fault and then had a second, rather than another sign of the first."""
    has_returned = host_fault.cleared is not None and host_fault.cleared.index <= other.detected.index
    if not has_returned or other.kind not in HOST_KINDS:
        return False
    return _has_local_cause(host_fault) or other.is_deliberate or other.kind == host_fault.kind


def _is_too_early(host_fault: Incident, other: Incident) -> bool:
    """Return whether a fault came too long before that of a host to be its symptom, or part of one power cut."""
    if other.kind in HOST_KINDS - {"version_mismatch"} and other.node_id != host_fault.node_id:
        return not host_fault.detected.is_within(DETECTION_SECONDS, other.detected)
    return other.kind in _INSTANCE_KINDS and not host_fault.may_precede(other.start)


def rank_condition(condition: Condition) -> int:
    """Order conditions so that one can only be a consequence of another of lower rank, or of its own kind."""
    kinds = [kind for kind in ConditionKind if kind not in _SYMPTOM_CONDITIONS]
    return [*kinds, *_SYMPTOM_CONDITIONS].index(condition.kind)


def explains(cause: Incident, symptom: Incident, instances: Instances) -> bool:
    """Return whether one fault accounts for another, where a condition or a version mismatch is involved."""
    if _is_mismatch(cause) and _is_upgrade_step(cause, symptom):
        return True
    if cause.condition is None:
        if cause.kind == "version_mismatch" and symptom.kind == "node_stopped" and symptom.cleared is not None:
            # The upgraded node's own log, in which it is the others that have the wrong version.
            is_after_restart = symptom.cleared.index <= cause.start.index
            return is_after_restart and cause.start.is_within(DETECTION_SECONDS, symptom.cleared)
        return symptom.condition is not None and _explains_condition(cause, symptom, symptom.condition)
    if not _overlaps(cause, symptom):
        return False
    if symptom.condition is not None:
        if _is_same_impairment(cause, symptom, cause.condition, symptom.condition):
            return True
        return (
            symptom.condition.kind in _SYMPTOM_CONDITIONS
            and rank_condition(cause.condition) < rank_condition(symptom.condition)
            and _obstructs(cause, cause.condition, symptom, instances)
        )
    if _explains_condition(symptom, cause, cause.condition):
        return False  # It is the other way round.
    return _explains_fault(cause, cause.condition, symptom, instances)


def _is_mismatch(fault: Incident) -> bool:
    return "version_mismatch" in {fault.kind, fault.condition and fault.condition.kind}


def _is_upgrade_step(mismatch: Incident, fault: Incident) -> bool:
    """Return whether a fault is a finished step of the rolling upgrade that a version mismatch is part of."""
    if fault.cleared is None or fault.end is None:
        return False  # It needs its own remedy.
    if fault.kind in {"node_stopped", "node_restarted"}:  # The restart that ended the mismatch.
        return (
            mismatch.cleared is not None
            and mismatch.start.index < fault.start.index <= mismatch.cleared.index
            and mismatch.cleared.is_within(CONDITION_DETECTION_SECONDS, fault.cleared)
        )
    is_same_or_earlier = fault.node_id == mismatch.node_id or fault.detected.index < mismatch.detected.index
    if _is_mismatch(fault) and is_same_or_earlier:
        return False
    # A changed package, another upgraded node, or the other side's view of the same mismatch.
    return (
        fault.root_cause == "version"
        and _lasts_until(mismatch.cleared, fault.start, DETECTION_SECONDS)
        and _lasts_until(fault.cleared, mismatch.start, DETECTION_SECONDS)
    )


def _overlaps(condition: Incident, fault: Incident) -> bool:
    """Return whether a fault began while a condition held, or was present shortly before that was noticed."""
    if condition.cleared is not None and fault.start.index > condition.cleared.index:
        # A timeout that the condition started can expire after it.
        return fault.start.is_within(LOST_SECONDS, condition.cleared)
    slack_seconds = CONDITION_DETECTION_SECONDS if condition.peer_id or fault.condition else DETECTION_SECONDS
    return _lasts_until(fault.cleared, condition.start, slack_seconds)


def _lasts_until(end: Position | None, position: Position, slack_seconds: float) -> bool:
    return end is None or position.is_within(slack_seconds, end)


def _are_close(first: Position, second: Position, seconds: float) -> bool:
    return first.is_within(seconds, second) and second.is_within(seconds, first)


def _is_same_impairment(first: Incident, second: Incident, one: Condition, other: Condition) -> bool:
    """Return whether two conditions are views of one fault: from two observers, directions, peers or ranks."""
    if (rank_condition(one), first.detected.index) >= (rank_condition(other), second.detected.index):
        return False  # Of two views, only the one that comes first in this order explains the other.
    began_together = _are_close(first.start, second.start, CONDITION_DETECTION_SECONDS)
    is_same_kind = one.kind is other.kind
    is_same_node = one.node_id == other.node_id
    if first.peer_id and second.peer_id:  # Both concern links.
        shared_ends = {one.node_id, one.peer_id} & {other.node_id, other.peer_id}
        if len(shared_ends) == 2:
            return is_same_kind or began_together
        is_concurrent = is_same_kind and _lasts_until(first.cleared, second.start, 0)
        return is_concurrent and (is_same_node or (bool(shared_ends) and began_together))
    shares_instance = not first.exposed.keys().isdisjoint(second.exposed)
    return is_same_kind and (is_same_node or shares_instance)


def _obstructs(cause: Incident, condition: Condition, symptom: Incident, instances: Instances) -> bool:
    """Return whether a condition can hold up the node or the instance that shows a symptom."""
    can_obstruct = cause.peer_id or cause.runner_id or impact_of(condition) is not Impact.NONE
    if not can_obstruct or cause.root_cause == "version":
        return False
    is_node_fault = symptom.kind in {"node_lost", "master_changed", "download_failed"}
    is_node_condition = symptom.condition is not None and not symptom.runner_id
    if is_node_fault or is_node_condition:
        return not cause.runner_id and symptom.node_id in {cause.node_id, cause.peer_id}
    if symptom.kind in _LINK_KINDS:
        impaired_ids = {cause.node_id, cause.peer_id} - {""}
        return not cause.runner_id and impaired_ids <= {symptom.node_id, symptom.peer_id}
    instance_ids = [*symptom.exposed, *(outage.instance_ids[0] for outage in symptom.outages)]
    return any(bears_on(cause, instances[key]) for key in instance_ids if key in instances)


def _explains_fault(cause: Incident, condition: Condition, fault: Incident, instances: Instances) -> bool:
    """Return whether a condition, whose incident is `cause`, accounts for a fault that is not a condition."""
    is_on_host = fault.node_id == cause.node_id
    if fault.kind in {"node_stopped", "node_restarted"} and fault.node_id in {cause.node_id, cause.peer_id}:
        return _explains_restart(cause, condition, fault)
    if fault.is_deliberate or fault.kind in _UNEXPLAINED_KINDS:
        return False
    if fault.reason == "impaired":
        return is_on_host and impact_of(condition) is Impact.DISABLE
    if is_on_host and cause.root_cause == "version":
        if condition.kind is ConditionKind.VERSION_MISMATCH:
            return fault.kind in {"node_lost", "version_mismatch"}
        return fault.kind in RUNNER_KINDS
    if is_on_host and _explains_by_resource(cause, condition, fault):
        return True
    if fault.kind == "version_mismatch":
        return False
    if fault.kind == "node_lost":
        return _was_unreachable(cause, condition, fault) and _obstructs(cause, condition, fault, instances)
    if fault.kind in {"runner_crashed", "placement_failed", "download_failed"} and not fault.is_timeout:
        return bool(cause.runner_id) and cause.runner_id == fault.runner_id
    return _obstructs(cause, condition, fault, instances)


def _explains_by_resource(cause: Incident, condition: Condition, fault: Incident) -> bool:
    """Return whether a host's memory or disk caused a fault there, or holds up the reload after a single crash."""
    if fault.root_cause == cause.root_cause:
        return cause.root_cause in {"memory", "disk"}
    if condition.kind is not ConditionKind.DISK_SLOW or fault.kind != "runner_crashed" or fault.count > 1:
        return False
    # The disk was slow before the crash, but only the reload shows that.
    was_still_reloading = fault.end is None or fault.end.index > cause.detected.index
    return fault.start.index < cause.detected.index and was_still_reloading


def _explains_restart(cause: Incident, condition: Condition, restart: Incident) -> bool:
    """Return whether a node's stop or restart was a condition's remedy, or the condition kept the node out after it."""
    if restart.detected.index > cause.detected.index:
        is_on_host = restart.node_id == cause.node_id
        return is_on_host and diagnose_condition(condition).command.startswith("exo node restart")
    is_kept_out = restart.cleared is None or restart.cleared.index > cause.detected.index
    return is_kept_out and CONDITION_TYPES[condition.kind].needs_action


def _was_unreachable(cause: Incident, condition: Condition, loss: Incident) -> bool:
    """Return whether a lost node may have been cut off by a condition, rather than switched off."""
    began_together = _are_close(cause.start, loss.detected, DETECTION_SECONDS)
    if loss.cleared is None:
        # A node that is still away may be off, which a condition that it had long before does not explain.
        return began_together or (cause.cleared is None and not cause.awaited_ids)
    if loss.root_cause == "partition":
        return True
    # People restart a node that a firewall keeps out.
    return began_together and bool(cause.peer_id) and CONDITION_TYPES[condition.kind].needs_action


def _explains_condition(cause: Incident, symptom: Incident, condition: Condition) -> bool:
    """Return whether a condition only shows a lost node or link, which was detected more slowly."""
    if cause.kind not in HOST_KINDS | _LINK_KINDS or cause.reason == "impaired":
        return False
    is_during = cause.may_precede(symptom.start) and _lasts_until(cause.cleared, symptom.start, 0)
    if condition.kind is ConditionKind.RUNNER_STALLED:
        return is_during and any(outage.instance_ids[0] in symptom.exposed for outage in cause.outages)
    if condition.kind is ConditionKind.LOG_LAGGING:
        return is_during and cause.kind in _LINK_KINDS and symptom.node_id in {cause.node_id, cause.peer_id}
    if not symptom.peer_id or CONDITION_TYPES[condition.kind].needs_action:
        return False
    # Probes fail while a node is silent, before it times out.
    began_in_silence = _are_close(cause.detected, symptom.start, LOST_SECONDS)
    return began_in_silence and cause.kind in HOST_KINDS and cause.node_id in {symptom.node_id, symptom.peer_id}
