"""Group the faults that have one cause into one incident, attributed to that cause.

A fault is an `Incident` that runs from `start` to `cleared`. A merged incident is a copy of its root fault, with the
other faults in `consequences`. An outage is a period in which a placement (one replica) did not serve. Times are
log positions, and an `end` or `cleared` of None means ongoing. `a.is_within(s, b)` means `a <= b + s` seconds.
A condition is a fault that is a lasting health problem, such as a slow disk.
"""

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from exo_cli.engine.core.replay.incidents import HOST_KINDS, Incident, IncidentKind, Outage, Position
from exo_cli.engine.core.replay.incidents.faults import DETECTION_SECONDS
from exo_cli.engine.core.replay.mechanisms import Instances, are_independent, explains, rank_condition

# Among faults that were logged at about the same time, an earlier kind explains a later one. A host that went down
# explains them all, so "node_lost" stands here for one that was only unreachable.
_CAUSAL_ORDER: Final[Sequence[IncidentKind]] = (
    "address_changed",
    "node_lost",
    "port_blocked",
    "link_lost",
    "files_damaged",
    "download_failed",
    "runner_crashed",
    "placement_failed",
    "master_changed",
    "cluster_recovered",
    "connection_lost",
    "placement_pending",
    "placement_lost",
    "request_migrated",
    "log_gap",
    "clock_jumped",
)
_NODE_LOSS_AFTEREFFECTS: Final = frozenset({"master_changed", "address_changed", "placement_pending"})


def group_by_root_cause(faults: Iterable[Incident], instances: Instances) -> list[Incident]:
    """Merge single faults into one incident per cause, and return those incidents, oldest first."""
    ordered = sorted(faults, key=lambda fault: fault.start.index)
    conditions = [fault for fault in ordered if fault.condition]
    sudden_faults = [fault for fault in ordered if fault.condition is None]
    # Sudden faults that coincide, as in a power cut, are merged first. A condition is merged only by a causal rule.
    merged = _merge_into_root_causes([*_merge_coinciding_faults(sudden_faults), *conditions], instances)
    incidents: list[Incident] = []
    for incident in merged:  # If a model stayed down for a second reason, stop blaming the first incident.
        incidents.extend(_cut_superseded_outages(incident, merged))
    return sorted(incidents, key=lambda incident: incident.start.index)


def combine(root: Incident, others: Iterable[Incident]) -> Incident:
    """Return a copy of `root` with the other incidents' faults as consequences, and one outage per placement."""
    incidents = sorted([root, *others], key=lambda incident: incident.start.index)
    outages: dict[str, Outage] = {}
    for incident in incidents:
        for outage in incident.outages:
            # A placement's first outage is merged with itself, which just makes a copy.
            earlier = outages.get(outage.placement_id, outage)
            outages[outage.placement_id] = _merge_outages(earlier, outage)
    # An incident's `faults` are the incident itself and its consequences.
    consequences = [fault for incident in incidents for fault in incident.faults if fault is not root]
    combined = replace(root, outages=list(outages.values()), consequences=consequences)
    for incident in incidents:
        if incident is not root:
            combined.absorb(incident)  # Takes over the start time and interrupted requests, without changing `root`.
    return combined


def _merge_outages(first: Outage, second: Outage) -> Outage:
    """Merge two outages of one placement: keep the one that ends later, but start from the instance of `first`."""
    last = max(second, first, key=lambda outage: float("inf") if outage.end is None else outage.end.index)
    instance_ids = list(dict.fromkeys([first.instance_ids[0], last.latest_instance_id]))
    return replace(last, start=first.start, instance_ids=instance_ids, blocker=last.blocker or first.blocker)


def _merge_coinciding_faults(faults: Sequence[Incident]) -> Iterator[Incident]:
    """Group the faults that stem from one event, such as a power cut, and yield one incident per group."""
    groups: list[list[Incident]] = []
    for new_faults in _pair_elections(faults):
        main_fault = new_faults[-1]  # In a pair, the loss of the master rather than the election.
        for group in reversed(groups):
            is_compatible = not any(are_independent(main_fault, earlier) for earlier in group)
            if is_compatible and any(_belongs_to(fault, group) for fault in new_faults):
                group.extend(new_faults)
                break
        else:
            groups.append(new_faults)
    yield from map(_combine_group, groups)


def _combine_group(group: Sequence[Incident]) -> Incident:
    """Combine a group's faults under their root cause, or under "cluster_down" if every member crashed."""
    root = _select_root(group)
    incident = combine(root, (fault for fault in group if fault is not root))
    expected_ids = root.member_ids  # The nodes that should have been running when the root's node went down.
    crashed_ids = {fault.node_id for fault in group if fault.has_crashed}
    if len(expected_ids) > 1 and crashed_ids.issuperset(expected_ids):
        cause = "every node went down at once without a clean stop, as in a power cut"
        # This fault belongs to no single node, and is over at once: the nodes' own faults give the duration.
        cluster_down = Incident(
            "cluster_down", root_cause="host", start=root.start, node_id="", cause=cause, cleared=root.start
        )
        return combine(cluster_down, [incident])
    return incident


def _select_root(group: Sequence[Incident]) -> Incident:
    """Return the fault that caused the rest of `group`, but prefer a version mismatch on that fault's node."""
    group_start = min((fault.start for fault in group), key=lambda position: position.index)
    # Detection takes time, so a fault that was logged later may still have been the first to begin.
    candidates = (fault for fault in group if fault.may_precede(group_start))
    root = min(candidates, key=_causal_rank)  # Causes sort before their effects.
    # A node that runs another version at first looks merely absent. The mismatch shows once a peer rejects the node.
    mismatches = (fault for fault in group if fault.kind == "version_mismatch" and fault.node_id == root.node_id)
    return next(mismatches, root)


def _pair_elections(faults: Sequence[Incident]) -> Iterator[list[Incident]]:
    """Yield each fault in a list of its own, but pair an election with the old master's loss, which is logged later."""
    remaining = deque(faults)
    while remaining:
        fault = remaining.popleft()
        pair = [fault]
        if fault.kind == "master_changed":
            for later in remaining:
                is_master_loss = later.kind in {"node_lost", "node_restarted"} and later.node_id == fault.node_id
                if is_master_loss and later.start.is_within(DETECTION_SECONDS, fault.start):
                    remaining.remove(later)
                    pair.append(later)
                    break
        yield pair


def _belongs_to(fault: Incident, group: Sequence[Incident]) -> bool:
    """Return whether `fault` has the same cause as the earlier faults in `group`."""
    affected_ids = {outage.placement_id for outage in fault.outages}
    group_outages = [outage for earlier in group for outage in earlier.outages]
    open_outages = [outage for outage in group_outages if outage.end is None or outage.end.index >= fault.start.index]
    still_down_ids = {outage.placement_id for outage in open_outages}
    if affected_ids and affected_ids.issubset(still_down_ids):
        return True  # Every placement that the fault affects was already down because of the group.
    recovered_ids = {outage.placement_id for outage in group_outages} - still_down_ids
    is_new_failure = fault.kind != "placement_pending"  # That kind restates an old failure, as when a partition heals.
    if is_new_failure and affected_ids & recovered_ids:
        return False  # A placement recovered and then failed again, so the second failure has a new cause.
    return any(_is_same_membership_event(earlier, fault) or _is_same_load_failure(earlier, fault) for earlier in group)


def _is_same_load_failure(earlier: Incident, later: Incident) -> bool:
    """Return whether a replica that cannot load explains another with the same error, or the return of an old one."""
    has_same_error = later.kind == "placement_failed" and later.cause == earlier.cause
    if earlier.kind != "placement_failed" or not (has_same_error or later.kind == "placement_pending"):
        return False
    model_ids = {outage.served_id for outage in earlier.outages}
    return any(outage.served_id in model_ids for outage in later.outages) and _ends_after(earlier.end, later.start)


def _is_same_membership_event(earlier: Incident, later: Incident) -> bool:
    """Return whether two faults stem from one event that changed the cluster's membership, such as a power cut."""
    if not {earlier.kind, later.kind}.issubset(HOST_KINDS | _NODE_LOSS_AFTEREFFECTS):
        return False
    if later.start.at is None:  # Without a timestamp, nothing shows that the two were close together.
        return False
    for host_fault, election in ((earlier, later), (later, earlier)):
        is_bystander = host_fault.node_id not in {election.node_id, election.peer_id}
        if host_fault.kind in HOST_KINDS and election.kind == "master_changed" and is_bystander:
            return False
    is_rolling_upgrade = "version_mismatch" in {earlier.kind, later.kind}  # Upgrading each node in turn takes a while.
    is_transfer = later.kind == "master_changed" and later.is_deliberate
    if is_transfer and not is_rolling_upgrade and not _ends_after(earlier.cleared, later.start):
        return False  # Unlike an election, a transfer waits for no timeout, so a past fault does not explain it.
    if later.start.is_within(DETECTION_SECONDS, earlier.start):
        return True
    if not (later.kind in _NODE_LOSS_AFTEREFFECTS or is_rolling_upgrade):
        return False
    if earlier.cleared is not None:  # The later fault must begin during the earlier fault, or soon after its end.
        return later.start.is_within(DETECTION_SECONDS, earlier.cleared)
    # An ongoing fault sets no time limit, so require instead that the later fault involves the same node.
    outage_node_ids = (node_id for outage in later.outages for node_id in outage.node_ids)
    return earlier.node_id in {later.node_id, later.peer_id, *outage_node_ids}


def _causal_rank(fault: Incident) -> tuple[int, bool]:
    """Return a sort key: a host that went down first, then by `_CAUSAL_ORDER`, and on a tie a fault with outages."""
    went_down = fault.kind in HOST_KINDS and fault.root_cause != "partition"
    order = -1 if went_down else _CAUSAL_ORDER.index(fault.kind)
    return order, not fault.outages


def _merge_into_root_causes(incidents: Sequence[Incident], instances: Instances) -> list[Incident]:
    """Return one incident per root cause, with the incidents that the cause explains as its consequences."""
    groups: dict[int, list[Incident]] = {}
    for incident, root_index in zip(incidents, _find_root_indexes(incidents, instances), strict=True):
        groups.setdefault(root_index, []).append(incident)
    merged: list[Incident] = []
    for root_index, group in groups.items():
        # Several nodes may report the same root cause. The best report represents the group.
        best_report = _select_representative(incidents[root_index], group)
        merged.append(combine(best_report, others=(incident for incident in group if incident is not best_report)))
    return merged


def _find_root_indexes(incidents: Sequence[Incident], instances: Instances) -> list[int]:
    """Return the index of each incident's root cause (its own if nothing explains it), as in a union-find."""
    likeliest_causes_first = sorted(range(len(incidents)), key=lambda index: _rank_cause(incidents[index]))
    roots = list(range(len(incidents)))  # Each incident starts as the root of its own tree.
    for index, incident in enumerate(incidents):
        # Only this iteration can attach `incident` to a cause, so `incident` is still the root of its tree.
        tree = [member for member, root in zip(incidents, roots, strict=True) if root == index]
        outside_tree = [other for other in likeliest_causes_first if roots[other] != index]  # This prevents a cycle.
        for cause_index in sorted(outside_tree, key=lambda other: _are_disjoint(incidents[other], incident)):
            if not explains(incidents[cause_index], incident, instances):
                continue
            new_root = roots[cause_index]
            is_upgrade = incidents[new_root].root_cause == "version"  # That begins long before it is noticed.
            if is_upgrade or all(incidents[new_root].may_precede(symptom.start) for symptom in tree):
                roots = [new_root if root == index else root for root in roots]  # Move the whole tree.
                break
    return roots


def _are_disjoint(first: Incident, second: Incident) -> bool:
    """Return whether one incident was over before the other began, which makes it the less likely cause."""
    pairs = ((first.end, second.start), (second.end, first.start))
    return any(end is not None and end.index < start.index for end, start in pairs)


def _rank_cause(incident: Incident) -> tuple[int, int]:
    """Return a sort key for possible causes: other faults before conditions, then by rank, then the latest first."""
    order = -1 if incident.condition is None else rank_condition(incident.condition)
    return order, -incident.start.index


def _select_representative(root: Incident, group: Sequence[Incident]) -> Incident:
    """Return the incident that represents `group`: `root`, unless it is a link condition.

    Several nodes may report one link fault. The report whose `node_id` occurs in the most reports is chosen.
    """
    if root.condition is None or not root.peer_id:
        return root
    reports = [item for item in group if item.condition is not None and item.condition.kind is root.condition.kind]
    mentions = Counter(node_id for report in reports for node_id in (report.node_id, report.peer_id))
    return max([root, *reports], key=lambda report: mentions[report.node_id])


def _cut_superseded_outages(incident: Incident, incidents: Sequence[Incident]) -> Iterator[Incident]:
    """Yield any new incidents for replicas that outlast the fault, then `incident` with those outages ended.

    An outage is superseded if the incident's faults are over, but the model stays down for a second reason. The second
    reason is either one of `incidents`, the departure of the model's node from the cluster, or that the cluster does
    not place the model again.
    """
    if (faults_ended_at := _find_last_cleared(incident)) is None:
        yield incident  # A fault is ongoing, so the incident is still to blame for all its outages.
        return
    outages: list[Outage] = []
    for outage in incident.outages:
        if (superseding := _find_superseding_incident(outage, faults_ended_at, incidents)) is not None:
            superseded_at = max(faults_ended_at, superseding.start, key=lambda position: position.index)
            outages.append(replace(outage, status="superseded", end=superseded_at))
        elif incident.is_retired and outage.end is None:  # The node has left permanently, and the model is still down.
            cause = f"it ran on {incident.node_id}, which is no longer a member"
            departure = Incident("placement_pending", "other", faults_ended_at, node_id="", cause=cause)
            yield replace(departure, cleared=faults_ended_at, is_retired=True, outages=[outage])
            outages.append(replace(outage, status="superseded", end=faults_ended_at))
        elif outage.status == "unplaced" and incident.kind != "placement_lost":
            # The node is back, so only a user can end this outage.
            cause = f"it was deleted when {incident.node_id or 'its node'} went away, and is not set to be rescheduled"
            loss = Incident("placement_lost", "other", faults_ended_at, node_id="", cause=cause)
            yield replace(loss, cleared=faults_ended_at, outages=[outage])
            outages.append(replace(outage, status="superseded", end=faults_ended_at))
        else:
            outages.append(outage)
    yield replace(incident, outages=outages)


def _find_last_cleared(incident: Incident) -> Position | None:
    """Return when the last of an incident's faults ended, or None if any is ongoing."""
    ends = [fault.cleared for fault in incident.faults]
    return None if None in ends else max(filter(None, ends), key=lambda end: end.index)


def _find_superseding_incident(outage: Outage, fault_end: Position, incidents: Sequence[Incident]) -> Incident | None:
    """Return the earliest incident that kept the model of `outage` down after its first fault ended, or None."""
    if not _ends_after(outage.end, fault_end):
        return None  # The outage was over by then.
    candidates: list[Incident] = []
    for incident in incidents:
        outage_ends = (other.end for other in incident.outages if other.placement_id == outage.placement_id)
        keeps_it_down = any(_ends_after(end, fault_end) for end in outage_ends)
        has_lasting_fault = keeps_it_down and _ends_after(_find_last_cleared(incident), fault_end)
        if has_lasting_fault and _ends_after(outage.end, incident.start):
            candidates.append(incident)
    return min(candidates, key=lambda candidate: candidate.start.index, default=None)


def _ends_after(end: Position | None, position: Position) -> bool:
    return end is None or end.index > position.index
