"""Event counts and sizes by type, node and hour, with event flood detection."""

from collections import Counter
from dataclasses import dataclass, field

from exo_cli.engine.core.history import Placed, about
from exo_cli.engine.core.protocol.views import moment
from exo_cli.engine.core.state import State

BUSIEST_SHOWN = 10
THINGS_KEPT = 10_000
# A healthy cluster stays below one event per second per entity: download and fact reports are rate-limited.
FLOOD_PER_MINUTE = 60
# Without timestamps, a flood is one entity producing this share of a log with at least this many events.
FLOOD_SHARE, FLOOD_EVENTS = 0.2, 100


@dataclass(slots=True)
class _Busy:
    """Totals and the peak per-minute rate for one entity and event type."""

    events: int = 0
    bytes: int = 0
    minute: str | None = None
    in_minute: int = 0
    most_in_minute: int = 0
    first_index: int = 0
    last_index: int = 0


@dataclass(slots=True)
class Statistics:
    """Event counters for a log, in bounded memory."""

    types: Counter[str] = field(default_factory=Counter[str])
    type_bytes: Counter[str] = field(default_factory=Counter[str])
    nodes: Counter[str] = field(default_factory=Counter[str])
    hours: Counter[str] = field(default_factory=Counter[str])
    events: int = 0
    _busy: dict[tuple[str, str, str], _Busy] = field(default_factory=dict[tuple[str, str, str], _Busy])

    def see(self, state: State, placed: Placed, size: int) -> None:
        """Count an event by type, author, hour and subject."""
        event_type = placed.event.type
        self.count(event_type, size)
        if placed.by is not None:
            self.nodes[placed.by.node] += 1
        at = moment(placed.at)
        if at is not None:
            self.hours[at[:13] + ":00Z"] += 1
        entity = next(about(state, placed.event), None)
        if entity is not None:
            self._note(entity, event_type, placed, size, at and at[:16])

    def count(self, kind: str, size: int) -> None:
        """Count an event by type and size only."""
        self.events += 1
        self.types[kind] += 1
        self.type_bytes[kind] += size

    def _note(self, thing: tuple[str, str], kind: str, placed: Placed, size: int, minute: str | None) -> None:
        counters = self._busy.get((*thing, kind))
        if counters is None:
            if len(self._busy) >= THINGS_KEPT:
                self._forget()
            counters = self._busy[*thing, kind] = _Busy(first_index=placed.index)
        counters.events += 1
        counters.bytes += size
        counters.last_index = placed.index
        counters.in_minute = counters.in_minute + 1 if minute == counters.minute else 1
        counters.minute = minute
        counters.most_in_minute = max(counters.most_in_minute, counters.in_minute)

    def _forget(self) -> None:
        """Drop the half of the entity counters with the fewest events, which are unlikely to rank among the busiest."""
        busiest = sorted(self._busy.items(), key=lambda entry: -entry[1].events)[: THINGS_KEPT // 2]
        self._busy = dict(busiest)

    def item(self) -> dict[str, object]:
        """Serialize the statistics, highest counts first."""
        busiest = sorted(self._busy.items(), key=lambda entry: -entry[1].events)[:BUSIEST_SHOWN]
        return {
            "types": [
                {"type": event_type, "events": count, "bytes": self.type_bytes[event_type]}
                for event_type, count in self.types.most_common()
            ],
            "nodes": dict(self.nodes.most_common()),
            "hours": dict(sorted(self.hours.items())),
            "busiest": [self._busy_item(key, counters) for key, counters in busiest],
        }

    def _busy_item(self, key: tuple[str, str, str], busy: _Busy) -> dict[str, object]:
        entity_type, entity_id, event_type = key
        is_flood = (
            busy.most_in_minute > FLOOD_PER_MINUTE
            if busy.minute is not None
            else self.events >= FLOOD_EVENTS and busy.events >= FLOOD_SHARE * self.events
        )
        return {
            "sort": entity_type,
            "id": entity_id,
            "type": event_type,
            "events": busy.events,
            "bytes": busy.bytes,
            "most_in_minute": busy.most_in_minute if busy.minute is not None else None,
            "first_index": busy.first_index,
            "last_index": busy.last_index,
            "flood": is_flood,
        }
