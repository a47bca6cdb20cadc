"""Merge the incidents of a fault that keeps returning, and measure its pattern."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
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
    """Return the incidents, oldest first, with each series of one fault as one incident."""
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
    """Return the pattern of an incident's root cause. Its count is 1 if that occurred once."""
    occurrences = incident.occurrences or [incident]
    repeats = [fault for occurrence in occurrences for fault in _list_repeats(occurrence)]
    count = sum(fault.count for fault in repeats)
    origin = min(map(_find_first_occurrence, repeats), key=lambda position: position.index)
    first = origin.earliest(incident.start)
    last = max((fault.detected for fault in repeats), key=lambda at: at.index)
    span = None if last.has_clock_step_since(origin) else last.seconds_since(origin)
    lengths = [length for fault in repeats if (length := _measure_length(fault)) is not None]
    period = span / (count - 1) if span and count > 1 else None
    return Pattern(count, first, last, period, median(lengths) if lengths else None)


def _find_first_occurrence(fault: Incident) -> Position:
    if fault.first_start:
        return fault.first_start
    return fault.detected if fault.count == 1 else fault.start


def _list_repeats(incident: Incident) -> list[Incident]:
    """Return the root cause, and the consequences that are the same fault again."""
    faults = incident.faults if incident.condition is not None else [incident]
    return [fault for fault in faults if fault.signature == incident.signature]


def _count(incident: Incident) -> int:
    return sum(fault.count for fault in _list_repeats(incident))


def _measure_length(fault: Incident) -> float | None:
    """Return how many seconds a fault lasted, or None if that is unknown or zero."""
    end = fault.cleared if fault.condition is not None or fault.kind == "node_lost" else fault.end
    spans_repeats = fault.count > 1 and fault.first_start is None
    if end is None or end.has_clock_step_since(fault.start) or spans_repeats:
        return None
    seconds = end.seconds_since(fault.start)
    if seconds is not None and fault.reason == "silent":
        # The node had been silent for a whole timeout when its loss was detected.
        return max(seconds, (end.seconds_since(fault.detected) or 0.0) + LOST_SECONDS)
    return seconds or None


def _is_dropout(incident: Incident) -> bool:
    """Return whether an incident is one of the forms that a network outage takes, depending on its length."""
    if incident.condition is not None:
        return bool(incident.peer_id) and not CONDITION_TYPES[incident.condition.kind].needs_action
    return incident.root_cause in {"partition", "link"}


def _is_still_silent(incident: Incident) -> bool:
    """Return whether a node is away, so that it is not known yet whether it went down or is unreachable."""
    is_away = incident.cleared is None or incident.is_retired
    return incident.reason == "silent" and is_away and len(incident.downed_ids) == 1


def _is_same_fault(old: Incident, new: Incident) -> bool:
    """Return whether `new` repeats `old`: as a network dropout, as a condition, or with the same node and cause."""
    if not (old.can_recur and new.can_recur):
        return False
    is_same_pair = {old.node_id, old.peer_id} == {new.node_id, new.peer_id}
    if _is_dropout(old) and (_is_dropout(new) or _is_still_silent(new)):
        return is_same_pair or old.node_id == new.node_id
    if old.condition is not None and new.condition is not None:
        return is_same_pair and old.condition.kind is new.condition.kind
    if old.condition is not None or new.condition is not None:
        return False
    if (old.node_id, old.root_cause, old.downed_ids) != (new.node_id, new.root_cause, new.downed_ids):
        return False
    is_same_failure = (old.kind, old.failure_cause) == (new.kind, new.failure_cause)
    return old.root_cause in {"host", "address"} or (is_same_failure and _list_models(old) == _list_models(new))


def _list_models(incident: Incident) -> set[str]:
    return {incident.model_id, *(outage.model_id for outage in incident.outages)}


def _extends(chain: Sequence[Incident], incident: Incident) -> bool:
    """Return whether an incident repeats a fault of a chain soon after the chain's last one ended."""
    end = chain[-1].end or chain[-1].cleared
    is_recent = end is not None and incident.start.at is not None and incident.start.is_within(RECURRENCE_SECONDS, end)
    return is_recent and any(_is_same_fault(old, incident) for old in chain)


def _is_series(chain: Sequence[Incident]) -> bool:
    """Return whether a chain has enough occurrences to merge, or just two in quick succession."""
    if len(chain) != 2:
        return len(chain) >= MIN_OCCURRENCES
    first, second = chain
    is_flap = second.start.is_within(FLAP_SECONDS, first.end or first.detected)
    return is_flap or _count(first) + _count(second) >= MIN_OCCURRENCES


def _merge(chain: Sequence[Incident]) -> Incident:
    """Merge a series under its most specific occurrence, or the latest of several that are equally specific."""
    root = max(
        reversed(chain),
        key=lambda item: (item.condition is not None, not _is_still_silent(item), item.kind == "node_lost"),
    )
    return replace(combine(root, (item for item in chain if item is not root)), occurrences=list(chain))
