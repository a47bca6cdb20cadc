"""Event counts and sizes by type, node and hour, with event flood detection."""

from collections import Counter
from dataclasses import dataclass, field

from exo_cli.engine.core.protocol.instance_json import format_rfc3339
from exo_cli.engine.core.replay.history import IndexedEvent, iter_related_entities
from exo_cli.engine.core.replay.reports import EntityCount, Statistics
from exo_cli.engine.core.state import State

MAX_BUSIEST_ENTITIES = 10
MAX_TRACKED_ENTITIES = 10_000
# A healthy cluster stays below one event per second per entity: download and fact reports are rate-limited.
FLOOD_PER_MINUTE = 60
# Without timestamps, a flood is one entity producing this share of a log with at least this many events.
FLOOD_SHARE, FLOOD_MIN_LOG_EVENTS = 0.2, 100


@dataclass(slots=True)
class _EntityCounters:
    """Totals and the peak per-minute rate for one entity and event type."""

    events: int = 0
    bytes: int = 0
    minute: str | None = None
    events_this_minute: int = 0
    peak_per_minute: int = 0
    first_index: int = 0
    last_index: int = 0


@dataclass(slots=True)
class LogStatistics:
    """Event counters for a log, in bounded memory."""

    types: Counter[str] = field(default_factory=Counter[str])
    type_bytes: Counter[str] = field(default_factory=Counter[str])
    nodes: Counter[str] = field(default_factory=Counter[str])
    hours: Counter[str] = field(default_factory=Counter[str])
    events: int = 0
    _entity_counters: dict[tuple[str, str, str], _EntityCounters] = field(default_factory=dict)

    def observe(self, state: State, entry: IndexedEvent, size: int) -> None:
        """Count an event by type, author, hour and subject."""
        event_type = entry.event.type
        self.count_type(event_type, size)
        if entry.by is not None:
            self.nodes[entry.by.node] += 1
        at = format_rfc3339(entry.at)
        if at is not None:
            hour = at[: len("YYYY-MM-DDTHH")]
            self.hours[f"{hour}:00Z"] += 1
        entity = next(iter_related_entities(state, entry.event), None)
        if entity is not None:
            minute = at[: len("YYYY-MM-DDTHH:MM")] if at else None
            self._count_entity_event(entity, event_type, entry, size, minute)

    def count_type(self, event_type: str, size: int) -> None:
        self.events += 1
        self.types[event_type] += 1
        self.type_bytes[event_type] += size

    def _count_entity_event(
        self, entity: tuple[str, str], event_type: str, entry: IndexedEvent, size: int, minute: str | None
    ) -> None:
        """Update the totals and the peak rate of one entity and event type. `minute` is None without timestamps."""
        counters = self._entity_counters.get((*entity, event_type))
        if counters is None:
            if len(self._entity_counters) >= MAX_TRACKED_ENTITIES:
                self._evict_quiet_entities()
            counters = _EntityCounters(first_index=entry.index)
            self._entity_counters[*entity, event_type] = counters
        counters.events += 1
        counters.bytes += size
        counters.last_index = entry.index
        counters.events_this_minute = counters.events_this_minute + 1 if minute == counters.minute else 1
        counters.minute = minute
        counters.peak_per_minute = max(counters.peak_per_minute, counters.events_this_minute)

    def _evict_quiet_entities(self) -> None:
        """Drop the half of the entity counters with the fewest events, which are unlikely to rank among the busiest."""
        self._entity_counters = self._find_busiest(MAX_TRACKED_ENTITIES // 2)

    def _find_busiest(self, limit: int) -> dict[tuple[str, str, str], _EntityCounters]:
        keys = sorted(self._entity_counters, key=lambda key: -self._entity_counters[key].events)
        return {key: self._entity_counters[key] for key in keys[:limit]}

    def to_dict(self) -> Statistics:
        """Serialize the statistics, highest counts first."""
        busiest = self._find_busiest(MAX_BUSIEST_ENTITIES)
        return {
            "types": [
                {"type": event_type, "events": count, "bytes": self.type_bytes[event_type]}
                for event_type, count in self.types.most_common()
            ],
            "nodes": dict(self.nodes.most_common()),
            "hours": dict(sorted(self.hours.items())),
            "busiest": [self._counters_to_dict(key, counters) for key, counters in busiest.items()],
        }

    def _counters_to_dict(self, key: tuple[str, str, str], counters: _EntityCounters) -> EntityCount:
        entity_type, entity_id, event_type = key
        has_timestamps = counters.minute is not None
        if has_timestamps:
            is_flood = counters.peak_per_minute > FLOOD_PER_MINUTE
        else:
            is_flood = self.events >= FLOOD_MIN_LOG_EVENTS and counters.events >= FLOOD_SHARE * self.events
        return {
            "entity_type": entity_type,
            "id": entity_id,
            "type": event_type,
            "events": counters.events,
            "bytes": counters.bytes,
            "peak_per_minute": counters.peak_per_minute if has_timestamps else None,
            "first_index": counters.first_index,
            "last_index": counters.last_index,
            "flood": is_flood,
        }
