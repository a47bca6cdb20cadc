"""Rules for which fault can cause which, by host and mechanism. Nearness in time is necessary, but never sufficient.
A fault is an `Incident`. It began at `start`, was logged at `detected`, and ended at `cleared` (None while it lasts).
Its `end` is when its models had recovered too. All four are log positions: `a.is_within(s, b)` means `a <= b + s`
seconds. A condition is a health problem of a host, link or runner, such as a slow disk or packet loss. It is tracked
as an incident whose `condition` field is set. An incident's `root_cause` is a category, such as "disk" or "version".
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
    return not (_may_share_cause(first, second) and _may_share_cause(second, first))


def _may_share_cause(host_fault: Incident, other: Incident) -> bool:
    """Return whether a host's loss, stop or restart may have the same cause as `other`."""
    if host_fault.kind not in _HOST_DOWN_KINDS:
        return True  # The rules below say nothing about other kinds of fault.
    if _is_too_early(host_fault, other):
        return False
    if host_fault.node_id == other.node_id:
        return not _is_new_fault_of_host(host_fault, other)
    if other.kind in _LINK_KINDS:
        return host_fault.node_id == other.peer_id  # The host must be at the other end of the link.
    other_has_specific_cause = other.failure_cause not in _UNSPECIFIC_CAUSES  # For example, it ran out of memory.
    if other_has_specific_cause:
        return False
    return _may_share_cause_across_hosts(host_fault, other)


def _may_share_cause_across_hosts(host_fault: Incident, other: Incident) -> bool:
    """Return whether a host's loss, stop or restart may have the same cause as `other`, a fault on a different host."""
    was_only_member = host_fault.reason == "alone"
    had_no_peers_yet = was_only_member and host_fault.start.index < other.start.index
    if _has_local_cause(host_fault) or had_no_peers_yet:
        # The cause is confined to this host. It can break instances elsewhere, but not stop or readdress another host.
        return other.kind not in _HOST_DOWN_KINDS and other.kind != "address_changed"
    are_both_lost = host_fault.kind == other.kind == "node_lost"
    if are_both_lost and host_fault.peer_id == other.peer_id:  # A lost node's peer is the master that noticed the loss.
        # If two nodes go silent together, then one master times them out at nearly the same time.
        return other.detected.is_within(_SIMULTANEOUS_LOSS_SECONDS, host_fault.detected)
    return True


def _has_local_cause(host_fault: Incident) -> bool:
    """Return whether a fault is a clean stop or an impairment, whose cause is known to lie on its own host."""
    return host_fault.is_deliberate or _was_removed_as_unhealthy(host_fault)


def _was_removed_as_unhealthy(fault: Incident) -> bool:
    return fault.reason == "impaired"


def _get_condition(incident: Incident) -> Condition:
    assert incident.condition is not None
    return incident.condition


def _is_link_condition(incident: Incident) -> bool:
    """Return whether an incident's condition is on a link. Only such a condition has a peer, the link's other end."""
    return bool(incident.peer_id)


def _persists_until_fixed(incident: Incident) -> bool:
    """Return whether an incident's condition lasts until a user intervenes, as a firewall rule does."""
    return CONDITION_TYPES[_get_condition(incident).kind].needs_action


def _list_downed_instance_ids(fault: Incident) -> list[str]:
    # An outage's first instance is the one that went down. Any second instance is its replacement.
    return [outage.instance_ids[0] for outage in fault.outages]


def _is_new_fault_of_host(host_fault: Incident, other: Incident) -> bool:
    """Return whether `other` is a new fault, rather than a late sign of `host_fault`. Both are on the same host."""
    was_back_up = host_fault.cleared is not None and host_fault.cleared.index <= other.detected.index
    if not was_back_up or other.kind not in HOST_KINDS:
        return False  # For a new fault, the host must come back up and then drop out again.
    if _has_local_cause(host_fault):
        return True  # The first fault is already fully explained, for example by a clean stop.
    if other.is_deliberate:
        return True  # A user stopped the host after it came back.
    return other.kind == host_fault.kind  # One fault is not logged twice with the same kind.


def _is_too_early(host_fault: Incident, other: Incident) -> bool:
    """Return whether `other` came too long before `host_fault` to be its symptom, or part of the same power cut."""
    if other.kind in _HOST_DOWN_KINDS and other.node_id != host_fault.node_id:
        return not host_fault.detected.is_within(DETECTION_SECONDS, other.detected)
    return other.kind in _INSTANCE_KINDS and not host_fault.may_precede(other.start)


def rank_condition(condition: Condition) -> int:
    """Return a condition's causal rank. A condition can be caused only by one of lower rank or of its own kind."""
    kinds = [kind for kind in ConditionKind if kind not in _NO_PROGRESS_CONDITIONS]
    return [*kinds, *_NO_PROGRESS_CONDITIONS].index(condition.kind)


def explains(cause: Incident, symptom: Incident, instances: Instances) -> bool:
    """Return whether `cause` accounts for `symptom`. Only pairs with a condition or a version mismatch can match."""
    if _is_version_mismatch(cause) and _is_upgrade_step(mismatch=cause, fault=symptom):
        return True
    if cause.condition is not None:
        return _condition_explains(cause, symptom, instances)
    if symptom.condition is not None:
        return _is_side_effect_of_node_or_link_loss(symptom, loss=cause)
    return _was_stopped_for_upgrade(stop=symptom, mismatch=cause)


def _was_stopped_for_upgrade(stop: Incident, mismatch: Incident) -> bool:
    """Return whether `stop` is a node's clean stop, and `mismatch` a version mismatch that came soon after its restart.

    An upgraded node's own log shows this sequence: the stop, the restart, and then peers with the wrong version.
    """
    restart = stop.cleared
    if mismatch.kind != "version_mismatch" or stop.kind != "node_stopped" or restart is None:
        return False
    return restart.index <= mismatch.start.index and mismatch.start.is_within(DETECTION_SECONDS, restart)


def _condition_explains(cause: Incident, symptom: Incident, instances: Instances) -> bool:
    """Return whether `cause`, which is a condition, accounts for `symptom`."""
    if not _overlaps_in_time(cause, symptom):
        return False
    if symptom.condition is not None:
        return _explains_other_condition(cause, symptom, instances)
    if _is_side_effect_of_node_or_link_loss(cause, loss=symptom):
        return False  # It is the other way around: `symptom` led to the condition.
    return _explains_fault(cause, symptom, instances)


def _explains_other_condition(cause: Incident, symptom: Incident, instances: Instances) -> bool:
    """Return whether the condition `cause` accounts for the condition `symptom`."""
    if _is_duplicate_report(report=symptom, original=cause):
        return True
    # Only a lack of progress (a lagging log or a stalled runner) can result from a different problem.
    if _get_condition(symptom).kind not in _NO_PROGRESS_CONDITIONS:
        return False
    # `rank_condition` orders the kinds of condition from causes to effects.
    is_in_causal_order = rank_condition(_get_condition(cause)) < rank_condition(_get_condition(symptom))
    return is_in_causal_order and _impairs_same_component(cause, symptom, instances)


def _is_version_mismatch(fault: Incident) -> bool:
    return "version_mismatch" in {fault.kind, fault.condition and fault.condition.kind}


def _is_upgrade_step(mismatch: Incident, fault: Incident) -> bool:
    """Return whether `fault` is over, and was part of the rolling upgrade that caused a version `mismatch`."""
    if fault.cleared is None or fault.end is None:
        return False  # The fault or one of its outages is ongoing, so it needs a remedy of its own.
    if fault.kind in _RESTART_KINDS:
        return _restart_ended_mismatch(fault, mismatch)
    if _is_version_mismatch(fault):  # A second mismatch must show that the upgrade has reached another node.
        is_later_on_other_node = fault.node_id != mismatch.node_id and fault.detected.index >= mismatch.detected.index
        if not is_later_on_other_node:
            return False
    is_version_problem = fault.root_cause == "version"  # A second mismatch, or a package that changed on disk.
    # The two must overlap in time, which means that each lasts until the other starts.
    return (
        is_version_problem
        and _lasts_until(mismatch, fault.start, slack_seconds=DETECTION_SECONDS)
        and _lasts_until(fault, mismatch.start, slack_seconds=DETECTION_SECONDS)
    )


def _restart_ended_mismatch(restart: Incident, mismatch: Incident) -> bool:
    """Return whether a node restarted during a version mismatch, and the mismatch ended soon after it was back up."""
    if restart.cleared is None or mismatch.cleared is None:
        return False
    began_during_mismatch = mismatch.start.index < restart.start.index <= mismatch.cleared.index
    return began_during_mismatch and mismatch.cleared.is_within(CONDITION_DETECTION_SECONDS, restart.cleared)


def _overlaps_in_time(cause: Incident, fault: Incident) -> bool:
    """Return whether `fault` and the condition `cause` were active together, allowing for delays in detection."""
    if cause.cleared is not None and fault.start.index > cause.cleared.index:
        # The fault came after the condition ended, but may be a heartbeat timeout that began during the condition.
        return fault.start.is_within(LOST_SECONDS, cause.cleared)
    # A condition is noticed late, so the fault may seem to end before the condition starts.
    needs_longer_slack = _is_link_condition(cause) or fault.condition is not None
    slack_seconds = CONDITION_DETECTION_SECONDS if needs_longer_slack else DETECTION_SECONDS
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
    first_link = _get_condition(first)
    second_link = _get_condition(second)
    began_together = _are_close(first.start, second.start, CONDITION_DETECTION_SECONDS)
    is_same_kind = first_link.kind is second_link.kind
    shared_ends = {first_link.node_id, first_link.peer_id} & {second_link.node_id, second_link.peer_id}
    if len(shared_ends) == 2:  # It is the same link, in either direction.
        # One fault can be reported again later, or can show as two kinds at once, such as lossy and slow.
        return is_same_kind or began_together
    # Different links must fail in the same way, and the first must still be failing when the second starts to fail.
    if not is_same_kind or not _lasts_until(first, second.start):
        return False
    if first_link.node_id == second_link.node_id:
        return True  # Both links lead to the same node, which is the likely culprit.
    return bool(shared_ends) and began_together  # Any other shared end is weaker evidence, so the starts must match.


def _impairs_same_component(cause: Incident, symptom: Incident, instances: Instances) -> bool:
    """Return whether the condition `cause` impairs the node, link or instance on which `symptom` occurred."""
    if not _can_block_work(cause):
        return False
    is_runner_condition = bool(cause.runner_id)  # A runner can impair its instance, but no node or link.
    if _is_about_node(symptom):
        return not is_runner_condition and symptom.node_id in {cause.node_id, cause.peer_id}
    if symptom.kind in _LINK_KINDS:  # The condition must be on that link, or on a host at one of its ends.
        impaired_node_ids = {cause.node_id, cause.peer_id} - {""}  # A host's condition has an empty `peer_id`.
        return not is_runner_condition and impaired_node_ids.issubset({symptom.node_id, symptom.peer_id})
    # Otherwise, the symptom affected instances (`exposed`) or took them down. One of them must use the impaired part.
    affected_ids = [*symptom.exposed, *_list_downed_instance_ids(symptom)]
    return any(bears_on(cause, instances[instance_id]) for instance_id in affected_ids if instance_id in instances)


def _can_block_work(cause: Incident) -> bool:
    """Return whether the condition `cause` can hold up the work of a host, link or runner."""
    is_host_condition = not _is_link_condition(cause) and not cause.runner_id
    if is_host_condition and impact_of(_get_condition(cause)) is Impact.NONE:
        return False  # The scheduler still uses such a host as usual.
    return cause.root_cause != "version"  # Version problems have separate rules, in `_version_problem_explains`.


def _is_about_node(fault: Incident) -> bool:
    """Return whether a fault concerns a node, rather than the model instances or runners on it."""
    if fault.kind in {"node_lost", "master_changed", "download_failed"}:
        return True
    return fault.condition is not None and not fault.runner_id


def _explains_fault(cause: Incident, fault: Incident, instances: Instances) -> bool:
    """Return whether the condition `cause` accounts for `fault`, which is not itself a condition."""
    is_on_same_host = fault.node_id == cause.node_id
    if fault.kind in _RESTART_KINDS and fault.node_id in {cause.node_id, cause.peer_id}:
        return _is_related_restart(cause, fault)  # Even a deliberate restart can be a response to the condition.
    if fault.is_deliberate or fault.kind in _KINDS_NOT_CAUSED_BY_CONDITIONS:
        return False
    if _was_removed_as_unhealthy(fault):  # The master removes a node only for a condition that disables the node.
        return is_on_same_host and impact_of(_get_condition(cause)) is Impact.DISABLE
    if is_on_same_host and cause.root_cause == "version":
        return _version_problem_explains(cause, fault)
    if is_on_same_host and _memory_or_disk_explains(cause, fault):
        return True
    return _explains_by_blocking(cause, fault, instances)


def _version_problem_explains(cause: Incident, fault: Incident) -> bool:
    """Return whether `cause`, a host's version mismatch or changed exo package, accounts for `fault` on that host."""
    if _get_condition(cause).kind is ConditionKind.VERSION_MISMATCH:
        return fault.kind in {"node_lost", "version_mismatch"}  # A mismatch keeps the node out of the cluster.
    return fault.kind in RUNNER_KINDS  # A package that changes under a running node breaks the node's runners.


def _explains_by_blocking(cause: Incident, fault: Incident, instances: Instances) -> bool:
    """Return whether the condition `cause` led to `fault` by blocking a node, link or runner."""
    if fault.kind == "version_mismatch":
        return False  # Being blocked does not change a node's version.
    if fault.kind == "node_lost":
        return _may_have_cut_off_node(cause, fault) and _impairs_same_component(cause, fault, instances)
    if fault.kind in {"runner_crashed", "placement_failed", "download_failed"} and not fault.is_timeout:
        # Blocking leads to timeouts. Any other failure counts only if the condition is on the very runner that failed.
        return bool(cause.runner_id) and cause.runner_id == fault.runner_id
    return _impairs_same_component(cause, fault, instances)


def _memory_or_disk_explains(cause: Incident, fault: Incident) -> bool:
    """Return whether the condition `cause` is a memory or disk problem that accounts for `fault` on the same host."""
    if fault.root_cause == cause.root_cause:
        return cause.root_cause in {"memory", "disk"}
    is_single_crash = fault.kind == "runner_crashed" and fault.count <= 1
    if _get_condition(cause).kind is ConditionKind.DISK_SLOW and is_single_crash:
        # A slow disk goes unnoticed until a crashed runner reloads its model, so it is detected during the recovery.
        was_detected_after_crash = fault.start.index < cause.detected.index
        was_still_recovering = fault.end is None or fault.end.index > cause.detected.index
        return was_detected_after_crash and was_still_recovering
    return False


def _is_related_restart(cause: Incident, restart: Incident) -> bool:
    """Return whether a node's stop or restart should be reported as part of the condition `cause`."""
    if restart.detected.index > cause.detected.index:
        # The restart came second. It is related if the advice for the condition is to restart that very node.
        is_on_same_host = restart.node_id == cause.node_id
        return is_on_same_host and diagnose_condition(_get_condition(cause)).command.startswith("exo node restart")
    # The restart came first. It is related if the condition kept the node from rejoining, as a firewall on a peer can.
    had_not_rejoined = restart.cleared is None or restart.cleared.index > cause.detected.index
    return had_not_rejoined and _persists_until_fixed(cause)


def _may_have_cut_off_node(cause: Incident, loss: Incident) -> bool:
    """Return whether a lost node may have been cut off by the condition `cause`, rather than switched off."""
    began_together = _are_close(cause.start, loss.detected, DETECTION_SECONDS)
    if loss.cleared is None:
        # The node is still missing and may simply be off. An older condition counts only if it is still reported.
        return began_together or _is_still_reported(cause)
    if loss.root_cause == "partition":
        return True  # The node returned without a restart, so it was running all along.
    # The node came back restarted or at a new address. A user may have done that in an attempt to fix a blocked link.
    return began_together and _is_link_condition(cause) and _persists_until_fixed(cause)


def _is_still_reported(incident: Incident) -> bool:
    """Return whether some node still reports the condition of `incident`."""
    # When the reports stop, the incident stays open until any missing nodes, listed in `awaited_ids`, have rejoined.
    return incident.cleared is None and not incident.awaited_ids


def _is_side_effect_of_node_or_link_loss(symptom: Incident, loss: Incident) -> bool:
    """Return whether `loss` is the loss of a node or link, and the condition `symptom` is only a side effect of it."""
    if loss.kind not in HOST_KINDS | _LINK_KINDS:
        return False
    if _was_removed_as_unhealthy(loss):
        return False  # A condition led to this loss, not the other way around.
    # A loss is detected late. `may_precede` allows for that when it checks that the loss came before the condition.
    began_during_loss = loss.may_precede(symptom.start) and _lasts_until(loss, symptom.start)
    symptom_kind = _get_condition(symptom).kind
    if symptom_kind is ConditionKind.RUNNER_STALLED:  # The loss must have taken down the stalled runner's instance.
        stalled_instance_ids = symptom.exposed.keys()
        downed_instance_ids = _list_downed_instance_ids(loss)
        return began_during_loss and any(instance_id in stalled_instance_ids for instance_id in downed_instance_ids)
    if symptom_kind is ConditionKind.LOG_LAGGING:  # The lagging node must be at one end of a lost link.
        return began_during_loss and loss.kind in _LINK_KINDS and symptom.node_id in {loss.node_id, loss.peer_id}
    # A link to a dead node looks lossy or slow until the node's heartbeats time out.
    is_transient_link_condition = _is_link_condition(symptom) and not _persists_until_fixed(symptom)
    ends_at_lost_node = loss.kind in HOST_KINDS and loss.node_id in {symptom.node_id, symptom.peer_id}
    return is_transient_link_condition and ends_at_lost_node and _are_close(loss.detected, symptom.start, LOST_SECONDS)
