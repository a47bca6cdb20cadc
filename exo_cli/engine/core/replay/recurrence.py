"""Merge the incidents of a fault that keeps returning, and measure its pattern.

An incident's `start`, `detected`, `cleared` (the fault ended) and `end` (its models recovered) are log positions. One
incident may stand for `count` occurrences, the oldest at `first_start`. `a.is_within(s, b)` means `a <= b + s`.
"""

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
    occurrences = incident.occurrences or [incident]
    repeats = [fault for occurrence in occurrences for fault in _list_repeats(occurrence)]
    count = sum(fault.count for fault in repeats)
    first = min(map(_find_first_occurrence, repeats), key=lambda position: position.index)
    last = max((fault.detected for fault in repeats), key=lambda position: position.index)
    elapsed_seconds = None if last.has_clock_step_since(first) else last.seconds_since(first)
    period_seconds = elapsed_seconds / (count - 1) if elapsed_seconds and count > 1 else None
    lengths = [length for length in map(_measure_length, repeats) if length is not None]
    typical_seconds = median(lengths) if lengths else None
    start = first.earliest(incident.start)  # The incident may start earlier, at a symptom.
    return Pattern(count, start, last, period_seconds, typical_seconds)


def _find_first_occurrence(fault: Incident) -> Position:
    """Return when a fault first occurred. If it repeated, `detected` is its latest report and cannot be used."""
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
    # A condition or a lost node lasts until it clears, and any other fault until its models have recovered.
    end = fault.cleared if fault.condition is not None or fault.kind == "node_lost" else fault.end
    if end is None or end.has_clock_step_since(fault.start):
        return None
    if fault.count > 1 and fault.first_start is None:
        return None  # `start` is that of the first occurrence, and `end` that of the last.
    seconds = end.seconds_since(fault.start)
    if seconds is not None and fault.reason == "silent":
        # The node had been silent for a whole timeout when its loss was detected.
        return max(seconds, (end.seconds_since(fault.detected) or 0.0) + LOST_SECONDS)
    return seconds or None


def _is_dropout(incident: Incident) -> bool:
    """Return whether an incident is a network outage, whose length makes it a link condition, loss or partition."""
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
        return is_same_pair or old.node_id == new.node_id  # The same link or the same node, whatever the kind.
    if old.condition is not None and new.condition is not None:
        return is_same_pair and old.condition.kind is new.condition.kind
    if old.condition is not None or new.condition is not None:
        return False  # Only one of them is a condition.
    if (old.node_id, old.root_cause, old.downed_ids) != (new.node_id, new.root_cause, new.downed_ids):
        return False
    if old.root_cause in {"host", "address"}:
        return True  # These concern the whole node, whichever models it ran.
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
    """Return whether a chain has enough occurrences to merge, or just two in quick succession."""
    if len(chain) != 2:
        return len(chain) >= MIN_OCCURRENCES
    first, second = chain
    is_flap = second.start.is_within(FLAP_SECONDS, first.end or first.detected)
    return is_flap or _count(first) + _count(second) >= MIN_OCCURRENCES  # Each may stand for several occurrences.


def _merge(chain: Sequence[Incident]) -> Incident:
    """Merge a series into one incident, whose root is the most specific occurrence, or on a tie the latest."""

    def specificity(incident: Incident) -> tuple[bool, bool, bool]:
        is_condition = incident.condition is not None
        has_known_cause = not _is_still_silent(incident)
        return is_condition, has_known_cause, incident.kind == "node_lost"

    root = max(reversed(chain), key=specificity)
    return replace(combine(root, (item for item in chain if item is not root)), occurrences=list(chain))
