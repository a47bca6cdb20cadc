"""Merge the incidents of a fault that keeps returning, and measure its pattern.

An `Incident` began at `start` and was last logged at `detected`. Its fault ended at `cleared`, and its models had
recovered at `end`. All four are log positions: `a.is_within(s, b)` means `a <= b + s` seconds. One incident may stand
for `count` occurrences. An incident's `condition` is set if the fault is a health problem, such as packet loss.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import median

from exo_cli.engine.core.consensus.failure_detector import LOST_SECONDS
from exo_cli.engine.core.health import CONDITION_TYPES
from exo_cli.engine.core.replay.incidents import Incident, Position
from exo_cli.engine.core.replay.incidents.faults import RECURRENCE_SECONDS
from exo_cli.engine.core.replay.root_cause import combine

MIN_OCCURRENCES = 3
# Two occurrences are enough if the second follows this soon.
FLAP_SECONDS = 60.0


@dataclass(frozen=True, slots=True)
class Pattern:
    """How a fault recurs: the mean time between its starts, and its median length. They are None if unknown."""

    count: int
    first: Position
    last: Position
    period_seconds: float | None
    typical_seconds: float | None


def merge_recurrences(incidents: Iterable[Incident]) -> list[Incident]:
    """Return the incidents, oldest first, with the repeats of a fault merged if they are frequent enough."""
    chains: list[list[Incident]] = []
    for incident in incidents:
        for chain in reversed(chains):
            if _extends(chain, incident):
                chain.append(incident)
                break
        else:
            chains.append([incident])
    merged: list[Incident] = []
    for chain in chains:
        if _is_series(chain):
            merged.append(_merge(chain))
        else:
            merged += chain
    return sorted(merged, key=lambda incident: incident.start.index)


def measure_pattern(incident: Incident) -> Pattern:
    """Return the count, period and typical length of an incident's root cause. The count is 1 if it occurred once."""
    originals = incident.occurrences or [incident]  # A merged incident keeps the incidents that it was made from.
    faults = [fault for original in originals for fault in _list_root_faults(original)]
    count = sum(fault.count for fault in faults)  # Each record of a fault may stand for several occurrences.
    first_seen: Position = min(map(_find_first_occurrence, faults), key=lambda position: position.index)
    last_seen: Position = max((fault.detected for fault in faults), key=lambda position: position.index)
    elapsed_seconds = None if last_seen.has_clock_step_since(first_seen) else last_seen.seconds_since(first_seen)
    period_seconds = elapsed_seconds / (count - 1) if elapsed_seconds and count > 1 else None
    lengths = [length for length in map(_measure_length, faults) if length is not None]
    typical_seconds = median(lengths) if lengths else None
    start = first_seen.earliest(incident.start)  # The incident may start earlier, at a symptom.
    return Pattern(count, start, last_seen, period_seconds, typical_seconds)


def _find_first_occurrence(fault: Incident) -> Position:
    """Return when a fault first occurred. If it repeated, `detected` is its latest report and cannot be used."""
    if fault.first_start:
        return fault.first_start
    return fault.detected if fault.count == 1 else fault.start


def _list_root_faults(incident: Incident) -> list[Incident]:
    """Return the root cause, and the consequences that are the same fault again."""
    faults = incident.faults if incident.condition is not None else [incident]
    return [fault for fault in faults if fault.signature == incident.signature]


def _count(incident: Incident) -> int:
    return sum(fault.count for fault in _list_root_faults(incident))


def _measure_length(fault: Incident) -> float | None:
    """Return how many seconds one occurrence of a fault lasted, or None if that is unknown or zero."""
    starts_at_latest_occurrence = fault.count <= 1 or fault.first_start is not None
    if not starts_at_latest_occurrence:
        return None  # The time since `start` covers several occurrences.
    # A condition or a lost node lasts until it clears, and any other fault until its models have recovered.
    over_at = fault.cleared if fault.condition is not None or fault.kind == "node_lost" else fault.end
    if over_at is None or over_at.has_clock_step_since(fault.start):
        return None
    if (seconds := over_at.seconds_since(fault.start)) is None:
        return None
    is_heartbeat_timeout = fault.reason == "silent"
    if is_heartbeat_timeout:  # The node was down for at least LOST_SECONDS before its loss was detected.
        lower_bound_seconds = (over_at.seconds_since(fault.detected) or 0.0) + LOST_SECONDS
        return max(seconds, lower_bound_seconds)
    return seconds if seconds > 0 else None


def _is_network_outage(incident: Incident) -> bool:
    """Return whether an incident is a network outage, whose length makes it a link condition, loss or partition."""
    if incident.condition is not None:
        return bool(incident.peer_id) and not CONDITION_TYPES[incident.condition.kind].needs_action
    return incident.root_cause in {"partition", "link"}


def _is_missing_for_unknown_reason(incident: Incident) -> bool:
    """Return whether a node is away, so that it is not known yet whether it went down or is unreachable."""
    is_away = incident.cleared is None or incident.is_retired
    return incident.reason == "silent" and is_away and len(incident.downed_ids) == 1


def _is_same_fault(old: Incident, new: Incident) -> bool:
    """Return whether `new` is a repeat of the fault in `old`."""
    if not (old.can_recur and new.can_recur):
        return False
    has_same_nodes = {old.node_id, old.peer_id} == {new.node_id, new.peer_id}
    if _is_network_outage(old) and _is_missing_for_unknown_reason(new):
        return new.node_id == old.node_id or (has_same_nodes and old.kind != "node_lost")
    if _is_network_outage(old) and _is_network_outage(new):
        # One node's flaky connection can be logged as a different kind of fault each time, and by a different peer.
        return has_same_nodes or old.node_id == new.node_id
    if old.condition is not None and new.condition is not None:
        return has_same_nodes and old.condition.kind is new.condition.kind
    return old.condition is None and new.condition is None and _has_same_node_and_cause(old, new)


def _has_same_node_and_cause(old: Incident, new: Incident) -> bool:
    """Return whether two faults hit the same node for the same reason. Their `root_cause` is only a broad category."""
    # `downed_ids` has every node that went down in an incident, as several do in a power cut.
    if (old.node_id, old.root_cause, old.downed_ids) != (new.node_id, new.root_cause, new.downed_ids):
        return False
    if old.root_cause in {"host", "address"}:
        return True  # These concern the whole node, whichever models it ran.
    # In any other category, the same kind of failure must hit the same models, with the same diagnosed error.
    is_same_failure = (old.kind, old.failure_cause) == (new.kind, new.failure_cause)
    return is_same_failure and _list_models(old) == _list_models(new)


def _list_models(incident: Incident) -> set[str]:
    return {incident.model_id, *(outage.model_id for outage in incident.outages)}


def _extends(chain: Sequence[Incident], incident: Incident) -> bool:
    """Return whether `incident` repeats a fault in `chain` within RECURRENCE_SECONDS of the chain's end."""
    end = chain[-1].end or chain[-1].cleared
    is_recent = end is not None and incident.start.at is not None and incident.start.is_within(RECURRENCE_SECONDS, end)
    return is_recent and any(_is_same_fault(old, incident) for old in chain)


def _is_series(chain: Sequence[Incident]) -> bool:
    """Return whether to merge a chain of incidents: it is a pair in quick succession, or has enough occurrences."""
    if len(chain) < 2:
        return False  # There is nothing to merge.
    first_end = chain[0].end or chain[0].detected  # An ongoing incident has no end, so use its latest report.
    is_quick_pair = len(chain) == 2 and chain[1].start.is_within(FLAP_SECONDS, first_end)
    n_occurrences = sum(map(_count, chain))  # Each incident stands for one or more occurrences.
    return is_quick_pair or n_occurrences >= MIN_OCCURRENCES


def _merge(chain: Sequence[Incident]) -> Incident:
    """Merge a series into one incident, based on the most informative occurrence, or on a tie the latest."""

    def informativeness(incident: Incident) -> tuple[bool, bool, bool]:
        names_mechanism = incident.condition is not None  # For example, packet loss.
        has_known_cause = not _is_missing_for_unknown_reason(incident)
        names_lost_node = incident.kind == "node_lost"  # An election or a lost link is just an effect of that loss.
        return names_mechanism, has_known_cause, names_lost_node

    root = max(reversed(chain), key=informativeness)
    merged = combine(root, others=(incident for incident in chain if incident is not root))
    merged.occurrences = list(chain)
    return merged
