"""Group the faults that have one cause into one incident, attributed to that cause."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from exo_cli.engine.core.replay.incidents import HOST_KINDS, Incident, IncidentKind, Outage, Position
from exo_cli.engine.core.replay.incidents.faults import DETECTION_SECONDS
from exo_cli.engine.core.replay.mechanisms import (
    Instances,
    are_independent,
    explains,
    rank_condition,
)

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
    "connection_lost",
    "placement_pending",
    "request_migrated",
    "log_gap",
)
_MEMBERSHIP_SYMPTOMS: Final = frozenset({"master_changed", "address_changed", "placement_pending"})


def group_by_root_cause(faults: Iterable[Incident], instances: Instances) -> list[Incident]:
    """Return one incident per cause, oldest first. The faults that it explains are its `consequences`."""
    ordered = sorted(faults, key=lambda fault: fault.start.index)
    conditions = [fault for fault in ordered if fault.condition]
    other_faults = [fault for fault in ordered if fault.condition is None]
    incidents = _attach_symptoms([*_group_outages(other_faults), *conditions], instances)
    incidents = [part for incident in incidents for part in _split_off_outages(incident, incidents)]
    return sorted(incidents, key=lambda incident: incident.start.index)


def combine(root: Incident, others: Iterable[Incident]) -> Incident:
    """Return a copy of `root` with the other incidents' faults as consequences, and one outage per placement."""
    incident = replace(root)
    parts = sorted([root, *others], key=lambda part: part.start.index)
    outages: dict[str, Outage] = {}
    for part in parts:
        for outage in part.outages:
            earlier = outages.get(outage.placement_id, outage)
            outages[outage.placement_id] = _merge_outages(earlier, outage)
    incident.outages = list(outages.values())
    incident.consequences = [fault for part in parts for fault in part.faults if fault is not root]
    for part in parts:
        if part is not root:
            incident.absorb(part)
    return incident


def _merge_outages(first: Outage, second: Outage) -> Outage:
    """Return the one of a placement's outages that ends later, extended back to the first one's instance."""
    last = max(second, first, key=lambda outage: float("inf") if outage.end is None else outage.end.index)
    instance_ids = list(dict.fromkeys([first.instance_ids[0], last.instance_ids[-1]]))
    return replace(last, instance_ids=instance_ids, blocker=last.blocker or first.blocker)


def _group_outages(faults: Sequence[Incident]) -> Iterator[Incident]:
    """Group the faults of one outage, such as a power cut."""
    groups: list[list[Incident]] = []
    for unit in _pair_elections(faults):
        for group in reversed(groups):
            if any(are_independent(unit[-1], earlier) for earlier in group):
                continue
            if any(_belongs_to(fault, group) for fault in unit):
                group.extend(unit)
                break
        else:
            groups.append(unit)
    for group in groups:
        root = _select_root(group)
        incident = combine(root, (fault for fault in group if fault is not root))
        if len(root.member_ids) > 1 and incident.downed_ids.issuperset(root.member_ids):
            cause = "every node went down at once without a clean stop, as in a power cut"
            incident = combine(Incident("cluster_down", "host", root.start, "", cause, root.start), [incident])
        yield incident


def _select_root(group: Sequence[Incident]) -> Incident:
    """Return the fault that best explains a group, among those that may have begun by the time of its first."""
    start = min((fault.start for fault in group), key=lambda position: position.index)
    root = min((fault for fault in group if fault.may_precede(start)), key=_causal_rank)
    # A node with another version looks absent until a peer refuses it, however much later it starts.
    mismatches = (fault for fault in group if fault.kind == "version_mismatch" and fault.node_id == root.node_id)
    return next(mismatches, root)


def _pair_elections(faults: Sequence[Incident]) -> Iterator[list[Incident]]:
    """Yield each fault alone, except that an election precedes the loss of the old master, which is logged later."""
    paired: set[int] = set()
    for number, fault in enumerate(faults):
        if number in paired:
            continue
        if fault.kind != "master_changed":
            yield [fault]
            continue
        unit = [fault]
        for later in range(number + 1, len(faults)):
            loss = faults[later]
            is_of_master = (loss.kind, loss.node_id) == ("node_lost", fault.node_id) and later not in paired
            if is_of_master and loss.start.is_within(DETECTION_SECONDS, fault.start):
                paired.add(later)
                unit.append(loss)
                break
        yield unit


def _belongs_to(fault: Incident, group: Sequence[Incident]) -> bool:
    """Return whether a fault only hits models that a group already has down, or is part of the same host event."""
    outages = [outage for earlier in group for outage in earlier.outages]
    unavailable = {item.placement_id for item in outages if item.end is None or item.end.index >= fault.start.index}
    recovered = {outage.placement_id for outage in outages} - unavailable
    affected = {outage.placement_id for outage in fault.outages}
    if affected and affected <= unavailable:
        return True
    # A model that recovered had working hosts, so its next outage has a new cause, unless a partition is healing.
    if affected & recovered and fault.kind != "placement_pending":
        return False
    return any(_is_same_host_event(earlier, fault) for earlier in group)


def _is_same_host_event(earlier: Incident, later: Incident) -> bool:
    """Return whether two faults show one disturbance of the cluster's membership, such as a power cut."""
    kinds = {earlier.kind, later.kind}
    if not kinds <= HOST_KINDS | _MEMBERSHIP_SYMPTOMS or later.start.at is None:
        return False
    for stop, election in ((earlier, later), (later, earlier)):
        is_other_host = stop.node_id not in {election.node_id, election.peer_id}
        if stop.root_cause == "stop" and election.kind == "master_changed" and is_other_host:
            return False
    if later.start.is_within(DETECTION_SECONDS, earlier.start):
        return True
    if later.kind not in _MEMBERSHIP_SYMPTOMS and "version_mismatch" not in kinds:
        return False
    if earlier.cleared is not None:  # A returning node can cause an election.
        return later.start.is_within(DETECTION_SECONDS, earlier.cleared)
    ranks = (node_id for outage in later.outages for node_id in outage.node_ids)
    return earlier.node_id in {later.node_id, later.peer_id, *ranks}


def _causal_rank(fault: Incident) -> tuple[int, bool]:
    went_down = fault.kind in HOST_KINDS and fault.root_cause != "partition"
    order = -1 if went_down else _CAUSAL_ORDER.index(fault.kind)
    return order, not fault.outages


def _attach_symptoms(incidents: Sequence[Incident], instances: Instances) -> list[Incident]:
    """Merge each incident into the one that explains it, directly or through others."""
    # Incidents are identified by their position. `roots` maps each to the root of its tree, at first itself.
    causes = sorted(range(len(incidents)), key=lambda number: _rank_cause(incidents[number]))
    roots = list(range(len(incidents)))
    for number, symptom in enumerate(incidents):
        tree = [incident for incident, root in zip(incidents, roots, strict=True) if root == number]
        overlapping_first = sorted(causes, key=lambda cause: _are_disjoint(incidents[cause], symptom))
        for cause in overlapping_first:
            is_candidate = roots[cause] != number and explains(incidents[cause], symptom, instances)
            if is_candidate and _is_in_time(incidents[roots[cause]], tree):
                roots = [roots[cause] if root == number else root for root in roots]
                break
    groups: dict[int, list[Incident]] = {root: [] for root in roots}
    for number, root in enumerate(roots):
        groups[root].append(incidents[number])
    merged: list[Incident] = []
    for number, group in groups.items():
        cause_of_all = _select_view(incidents[number], group)
        merged.append(combine(cause_of_all, (incident for incident in group if incident is not cause_of_all)))
    return merged


def _is_in_time(root: Incident, symptoms: Iterable[Incident]) -> bool:
    """Return whether a cause may have begun before its symptoms. An upgrade begins long before it is noticed."""
    return root.root_cause == "version" or all(root.may_precede(symptom.start) for symptom in symptoms)


def _are_disjoint(first: Incident, second: Incident) -> bool:
    """Return whether one incident was over before the other began, which makes it the less likely cause."""
    pairs = ((first.end, second.start), (second.end, first.start))
    return any(end is not None and end.index < start.index for end, start in pairs)


def _rank_cause(incident: Incident) -> tuple[int, int]:
    order = -1 if incident.condition is None else rank_condition(incident.condition)
    return order, -incident.start.index


def _select_view(root: Incident, group: Sequence[Incident]) -> Incident:
    """Among the conditions of one link fault, return one that names the host that most of them share."""
    if root.condition is None or not root.peer_id:
        return root
    views = [item for item in group if item.condition is not None and item.condition.kind is root.condition.kind]
    counts = Counter(node_id for view in views for node_id in (view.node_id, view.peer_id))
    return max([root, *views], key=lambda view: counts[view.node_id])


def _split_off_outages(incident: Incident, incidents: Sequence[Incident]) -> Iterator[Incident]:
    """Yield an incident without the part of its outages that another fault, or a retirement, accounts for."""
    if (cleared := _find_clearance(incident)) is None:
        yield incident
        return
    outages: list[Outage] = []
    for outage in incident.outages:
        if (successor := _find_successor(outage, cleared, incidents)) is not None:
            outage = replace(outage, status="superseded", end=max(cleared, successor.start, key=lambda at: at.index))
        elif incident.is_retired and outage.end is None:
            cause = f"it ran on {incident.node_id}, which is no longer a member"
            yield Incident("placement_pending", "other", cleared, "", cause, cleared, outages=[outage], is_retired=True)
            outage = replace(outage, status="superseded", end=cleared)
        outages.append(outage)
    yield replace(incident, outages=outages)


def _find_clearance(incident: Incident) -> Position | None:
    """Return when the last of an incident's faults ended."""
    ends = [fault.cleared for fault in incident.faults]
    return None if None in ends else max(filter(None, ends), key=lambda end: end.index)


def _find_successor(outage: Outage, cleared: Position, incidents: Sequence[Incident]) -> Incident | None:
    """Return the first incident that kept a model down after the fault behind its outage had ended."""
    if outage.end is not None and outage.end.index <= cleared.index:
        return None

    def outlasts_fault(end: Position | None) -> bool:
        return end is None or end.index > cleared.index

    successors: list[Incident] = []
    for other in incidents:
        began_after_outage = outage.end is not None and other.start.index >= outage.end.index
        if began_after_outage:
            continue
        same_placement = (item for item in other.outages if item.placement_id == outage.placement_id)
        if any(outlasts_fault(item.end) for item in same_placement) and outlasts_fault(_find_clearance(other)):
            successors.append(other)
    return min(successors, key=lambda other: other.start.index, default=None)
