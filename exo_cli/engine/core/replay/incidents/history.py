"""The faults of a log so far, with the hosts and instances that they refer to."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from exo_cli.engine.core.events import DeleteReason
from exo_cli.engine.core.replay.incidents.faults import (
    RECURRENCE_SECONDS,
    HostInfo,
    Incident,
    InstanceInfo,
    Outage,
    Position,
)

MAX_INCIDENTS = 200
MAX_DELETED_INSTANCES = 500
# Further occurrences of a fault are only counted once the history is full.
MAX_OCCURRENCES = 20
# Failures of an instance that are this close in time have a common cause.
CORRELATION_SECONDS = 60.0
# A request fails just before the record that explains why.
REQUEST_LEAD_SECONDS = 2.0


@dataclass(slots=True)
class FaultHistory:
    """The last MAX_INCIDENTS incidents of a log, with the hosts and instances that they refer to."""

    incidents: list[Incident] = field(default_factory=list[Incident])
    n_omitted: int = 0
    hosts: dict[str, HostInfo] = field(default_factory=dict[str, HostInfo])
    host_names: dict[str, str] = field(default_factory=dict[str, str])
    instances: dict[str, InstanceInfo] = field(default_factory=dict[str, InstanceInfo])
    deleted_instances: dict[str, InstanceInfo] = field(default_factory=dict[str, InstanceInfo])
    master_since: Position | None = None
    # The master logs these deletions before the node loss that caused them.
    lost_instance_ids: list[str] = field(default_factory=list[str])
    # Lets a healthy stretch of the log skip the search for open outages.
    may_have_outages: bool = False

    def add_incident(self, incident: Incident) -> Incident:
        """Append an incident. If the history is full, first merge two repeats or drop the oldest, preferably ended."""
        if len(self.incidents) >= MAX_INCIDENTS:
            has_room = self._merge_oldest_repeat()
            if not has_room:
                drop_index = next((index for index, old in enumerate(self.incidents) if old.end is not None), 0)
                del self.incidents[drop_index]
                self.n_omitted += 1
        self.incidents.append(incident)
        return incident

    def _merge_oldest_repeat(self) -> bool:
        """Merge the oldest occurrence of the most frequent fault into the next one. Return whether a slot was freed."""
        signatures = [incident.signature for incident in self.incidents]
        [(signature, count)] = Counter(signatures).most_common(1)
        if count <= MAX_OCCURRENCES:
            return False
        oldest_index = signatures.index(signature)
        oldest = self.incidents[oldest_index]
        if oldest.cleared is None or not oldest.can_recur:
            return False  # It is still going on, or its repeats form no pattern.
        following_index = signatures.index(signature, oldest_index + 1)
        following = self.incidents[following_index]
        if not following.start.is_within(RECURRENCE_SECONDS, oldest.cleared):
            return False  # The two are too far apart to be one recurring fault.
        following.count += oldest.count
        following.first_start = oldest.first_start or oldest.start
        del self.incidents[oldest_index]
        return True

    def list_open_outages(self, instance_id: str | None = None) -> list[tuple[Incident, Outage]]:
        """Return each outage that has not ended, with its incident. `instance_id` limits them to one instance."""
        if not self.may_have_outages:
            return []
        outages = [(incident, outage) for incident in self.incidents for outage in incident.outages if not outage.end]
        self.may_have_outages = bool(outages)  # If all have ended, skip this search until the next one opens.
        if instance_id is None:
            return outages
        return [(incident, outage) for incident, outage in outages if outage.latest_instance_id == instance_id]

    def count_omitted(self, first_index: int) -> int:
        """Return how many incidents may be missing from log index `first_index` onward: all omitted ones, or 0.

        A full history omits its oldest ended incident. So if the history still has an ended incident from before
        `first_index`, all the omitted incidents are assumed to be from before `first_index` too.
        """
        has_older_incident = any(incident.end and incident.start.index < first_index for incident in self.incidents)
        return 0 if has_older_incident else self.n_omitted

    def list_expected(self) -> list[str]:
        """Return the nodes whose absence would be a fault."""
        return [node_id for node_id, host in self.hosts.items() if host.is_expected]

    def iter_uncleared(self, *kinds: str) -> Iterator[Incident]:
        """Yield the faults of these kinds that have not ended."""
        return (incident for incident in self.incidents if incident.kind in kinds and incident.cleared is None)

    def open_outage(self, incident: Incident, instance_id: str, instance: InstanceInfo) -> None:
        """Add an instance's outage to `incident`, with the requests that were interrupted or moved to a replica."""
        start = instance.down_since or incident.detected
        outage = Outage(
            instance.model_id, instance.served_id, instance.placement_id, [instance_id], instance.node_ids, start
        )
        siblings = (each for each in self.instances.values() if each.placement_id == instance.placement_id)
        if not instance.was_ready and any(sibling.is_serving for sibling in siblings):
            outage.move_target_ids = instance.node_ids
        incident.outages.append(outage)
        if instance.deleted is not None:
            self.apply_deletion(outage, instance)
        _move_interrupted_requests(instance, incident)
        self._absorb_migrations(incident, instance)
        self.may_have_outages = True  # `list_open_outages` skips its search while this flag is false.

    def _absorb_migrations(self, incident: Incident, instance: InstanceInfo) -> None:
        """Merge into `incident` the requests that left the instance for a replica before the fault was logged."""
        migrations = [other for other in self.incidents if other.kind == "request_migrated"]
        for migration in migrations:
            if migration.runner_id in instance.runner_ids and incident.may_precede(migration.start):
                incident.absorb(migration)
                self.incidents.remove(migration)

    def apply_deletion(self, outage: Outage, instance: InstanceInfo) -> None:
        """Update an outage whose instance was deleted, depending on whether the model will get another instance."""
        if instance.is_rescheduled:
            outage.status = "pending"
            # When a node is drained, the replacement is created first, so look for it among the live instances.
            for replacement_id, replacement in self.instances.items():
                if replacement.placement_id == instance.placement_id:
                    outage.move_to(replacement_id, replacement)
                    if replacement.is_serving:
                        outage.status = "recovered"
                        outage.end = instance.deleted  # The log position of the deletion.
        elif instance.delete_reason == DeleteReason.NODE_LOST:
            outage.status = "unplaced"  # The deletion was not requested, so the outage lasts until the model is back.
        else:
            outage.status = "deleted"
            outage.end = instance.deleted


def _move_interrupted_requests(instance: InstanceInfo, incident: Incident) -> None:
    """Empty `instance.interrupted`, and add to `incident` the requests that are recent enough to be its effects."""
    task_ids = list[str]()
    for task_id, interrupted_at in instance.interrupted.items():
        seconds_before_incident = incident.start.seconds_since(interrupted_at) or 0.0  # 0 if the times are unknown.
        if seconds_before_incident <= REQUEST_LEAD_SECONDS:
            task_ids.append(task_id)
    incident.add_requests(task_ids)
    instance.interrupted.clear()


def put_bounded[V](mapping: dict[str, V], key: str, value: V, limit: int) -> None:
    """Set a key, and drop the oldest one beyond `limit`."""
    mapping[key] = value
    if len(mapping) > limit:
        del mapping[next(iter(mapping))]
