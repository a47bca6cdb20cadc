"""Group the faults of one outage into one incident, attributed to its first cause."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from exo_cli.engine.core.replay.incidents import HOST_KINDS, Incident, IncidentKind, Outage

# A fault is logged up to this long after its symptoms, because it is detected by a timeout.
DETECTION_SECONDS = 30.0
# Among faults that were logged at about the same time, an earlier kind explains a later one. A host that went down
# explains them all, so "node_lost" stands here for one that was only unreachable.
_CAUSAL_ORDER: Final[Sequence[IncidentKind]] = (
    "address_changed",
    "node_lost",
    "port_blocked",
    "link_lost",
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


def group_by_root_cause(faults: Iterable[Incident]) -> list[Incident]:
    """Return one incident per outage, oldest first. The other faults of the outage are its `consequences`."""
    groups: list[list[Incident]] = []
    for fault in sorted(faults, key=lambda fault: fault.start.index):
        if group := next((group for group in reversed(groups) if _belongs_to(fault, group)), None):
            group.append(fault)
        else:
            groups.append([fault])
    return [_merge(group) for group in groups]


def _belongs_to(fault: Incident, group: Sequence[Incident]) -> bool:
    outages = [outage for earlier in group for outage in earlier.outages]
    unavailable = {item.placement_id for item in outages if item.end is None or item.end.index >= fault.start.index}
    recovered = {outage.placement_id for outage in outages} - unavailable
    affected = {outage.placement_id for outage in fault.outages}
    if affected and affected <= unavailable:
        return True
    # A model that recovered had working hosts, so its next outage has a new cause, unless a partition is healing.
    if affected & recovered and fault.kind != "placement_pending":
        return False
    if fault.kind in HOST_KINDS and any((old.kind, old.node_id) == (fault.kind, fault.node_id) for old in group):
        return False
    return any(_is_same_host_event(earlier, fault) for earlier in group)


def _is_same_host_event(earlier: Incident, later: Incident) -> bool:
    """Return whether two faults show one disturbance of the cluster's membership, such as a power cut."""
    kinds = {earlier.kind, later.kind}
    if not kinds <= HOST_KINDS | _MEMBERSHIP_SYMPTOMS or later.start.at is None:
        return False
    if later.start.is_within(DETECTION_SECONDS, earlier.start):
        return True
    if later.kind not in _MEMBERSHIP_SYMPTOMS and "version_mismatch" not in kinds:
        return False
    if earlier.cleared is not None:  # A returning node can cause an election.
        return later.start.is_within(DETECTION_SECONDS, earlier.cleared)
    ranks = (node_id for outage in later.outages for node_id in outage.node_ids)
    return earlier.node_id in {later.node_id, later.peer_id, *ranks}


def _merge(group: Sequence[Incident]) -> Incident:
    start = group[0].start
    candidates = [fault for fault in group if fault.start.is_within(DETECTION_SECONDS, start)]
    root = min(candidates, key=_causal_rank)
    # A node with another version looks absent until a peer refuses it, however much later it starts.
    root = next((new for new in group if (new.kind, new.node_id) == ("version_mismatch", root.node_id)), root)
    outages: dict[str, Outage] = {}
    for outage in (outage for fault in group for outage in fault.outages):
        first = outages.get(outage.placement_id, outage)
        last = max(first, outage, key=lambda item: float("inf") if item.end is None else item.end.index)
        instance_ids = list(dict.fromkeys([first.instance_ids[0], last.instance_ids[-1]]))
        outages[outage.placement_id] = replace(last, instance_ids=instance_ids, blocker=last.blocker or first.blocker)
    incident = replace(root, outages=list(outages.values()), consequences=[item for item in group if item is not root])
    for consequence in incident.consequences:
        incident.absorb(consequence)
    return incident


def _causal_rank(fault: Incident) -> tuple[int, bool]:
    went_down = fault.kind in HOST_KINDS and fault.root_cause != "partition"
    return -1 if went_down else _CAUSAL_ORDER.index(fault.kind), not fault.outages
