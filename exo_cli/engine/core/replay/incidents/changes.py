"""Track what the owner changed, since a change may be the cause of an incident: revisions, drains and upgrades."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace

from exo_cli.engine.core.declaration import Declaration
from exo_cli.engine.core.desired_state import replica_of, serving_instances
from exo_cli.engine.core.health import ConditionKind
from exo_cli.engine.core.ids import instance_id_from_runner_id
from exo_cli.engine.core.replay.incidents.faults import RUNNER_KINDS, Incident, Position
from exo_cli.engine.core.scheduler.revision_json import compare_revisions
from exo_cli.engine.core.scheduler.rollout_status import rollout_item, suggest_accepting_revert
from exo_cli.engine.core.scheduler.spec_differences import format_differences
from exo_cli.engine.core.state import State

_REVISION_FAULTS = RUNNER_KINDS | {"download_failed", "rollout_blocked"}
MAX_CHANGES = 200
MAX_INSTANCES = 100
SUSPECT_SECONDS = 600.0
"""How long after a change a fault may be its effect. A failed revision is the cause until it is marked."""


@dataclass(slots=True)
class Change:
    """A revision of `model_id`, or a drain or upgrade of `node_id`.

    A revision runs until `end`, and has created `instance_ids`. One that has failed has a `revert` incident.
    """

    start: Position
    description: str
    model_id: str = ""
    node_id: str = ""
    revision_number: int | None = None
    end: Position | None = None
    instance_ids: list[str] = field(default_factory=list[str])
    revert: Incident | None = None

    def may_explain(self, incident: Incident) -> bool:
        """Return whether an incident concerns this change's host or what it made run, and began soon after it."""
        if incident.start.index < self.start.index:
            return False
        if self.node_id:
            is_same_subject = incident.node_id == self.node_id and not incident.is_deliberate
        else:
            is_same_subject = self._has_run(incident)
        if self.revert:
            return is_same_subject and incident.start.index <= self.revert.start.index
        return is_same_subject and incident.start.is_within(SUSPECT_SECONDS, self.start)

    def _has_run(self, incident: Incident) -> bool:
        """Return whether an incident is a fault of an instance of this revision, or of its rollout."""
        runner_id = incident.runner_id
        if incident.condition and incident.condition.kind is ConditionKind.RUNNER_STALLED:
            runner_id = incident.condition.subject
        elif incident.kind not in _REVISION_FAULTS:
            return False
        if runner_id:
            return instance_id_from_runner_id(runner_id) in self.instance_ids
        model_ids = {incident.model_id, *(outage.served_id for outage in incident.outages)}
        return self.model_id in model_ids and (self.end is None or incident.start.index <= self.end.index)


@dataclass(slots=True)
class ChangeHistory:
    """The latest changes, oldest first, and the values in the last state, from which the next one shows."""

    changes: list[Change] = field(default_factory=list[Change])
    running_numbers: dict[str, int] = field(default_factory=dict[str, int])
    instance_ids: list[str] = field(default_factory=list[str])
    blocked_since: dict[str, Position] = field(default_factory=dict[str, Position])
    cordoned_ids: list[str] = field(default_factory=list[str])
    versions: dict[str, str] = field(default_factory=dict[str, str])

    def observe(self, state: State, now: Position) -> None:
        """Note the changes that have led to a state."""
        for model_id, declaration in state.declarations.items():
            number = declaration.running.number
            if (previous_number := self.running_numbers.get(model_id, number)) != number:
                self._switch_revision(state, declaration, previous_number, now)
            if declaration.obstacle:
                self.blocked_since.setdefault(model_id, now)
            else:
                self.blocked_since.pop(model_id, None)
        for change in self.changes:
            if change.revert and change.revert.cleared is None:
                current = state.declarations.get(change.model_id)
                change.revert.cleared = None if current and current.error_message else now
        self._assign_new_instances(state)
        for node_id in state.cordons:
            if node_id not in self.cordoned_ids:
                self.changes.append(Change(now, f"the drain of {node_id}", node_id=node_id))
        for node_id, node in state.nodes.items():
            if (old := self.versions.get(node_id, node.facts.version)) != node.facts.version:
                description = f"the upgrade of {node_id} (exo {old} -> {node.facts.version})"
                self.changes.append(Change(now, description, node_id=node_id))
            self.versions[node_id] = node.facts.version
        self.running_numbers = {key: each.running.number for key, each in state.declarations.items()}
        self.cordoned_ids = list(state.cordons)
        del self.changes[:-MAX_CHANGES]

    def _find_running(self, model_id: str) -> Change | None:
        return next((each for each in reversed(self.changes) if each.model_id == model_id and not each.end), None)

    def _assign_new_instances(self, state: State) -> None:
        for instance_id, instance in state.instances.items():
            view = None if instance_id in self.instance_ids else replica_of(state, instance)
            if view and view.is_declared and (change := self._find_running(view.spec.model_id)):
                change.instance_ids = [*change.instance_ids, instance_id][-MAX_INSTANCES:]
        self.instance_ids = list(state.instances)

    def _switch_revision(self, state: State, declaration: Declaration, previous_number: int, now: Position) -> None:
        """End the change of the revision that ran, and begin that of the one which runs now."""
        model_id, running = declaration.model_id, declaration.running
        previous = next((each for each in declaration.revisions if each.number == previous_number), None)
        if last := self._find_running(model_id):
            last.end = now
        if last and previous and previous.error_message and declaration.error_message:
            cause = f"{last.description} failed: {previous.error_message}"
            last.revert = Incident("rollout_reverted", "change", now, "", cause, model_id=model_id)
            number = running.restores if running.action == "revert" else running.number
            last.revert.note = f"the cluster went back to revision {number}"
            last.revert.remedy = suggest_accepting_revert(declaration)
        # A first placement or a deletion says nothing that the fault does not.
        if previous and previous.specs and running.specs:
            values = format_differences(compare_revisions(state, previous.specs, running.specs))
            description = f"revision {running.number} of {model_id} ({values})"
            self.changes.append(Change(now, description, model_id, revision_number=running.number))

    def iter_blocked_rollouts(self, state: State) -> Iterator[Incident]:
        """Yield an ongoing incident for each rollout whose next replica cannot be placed in the last state."""
        for model_id, since in self.blocked_since.items():
            declaration = state.declarations.get(model_id)
            if declaration and (item := rollout_item(state, declaration))["status"] == "blocked":
                incident = Incident("rollout_blocked", "change", since, "", item["progress"], model_id=model_id)
                is_serving = serving_instances(state, (*declaration.placed_ids, *declaration.obsolete_ids))
                incident.note = f"{model_id} keeps serving" if is_serving else f"{model_id} is down"
                yield incident

    def find_preceding(self, incident: Incident) -> Change | None:
        """Return the latest change that may have caused an incident."""
        return next((change for change in reversed(self.changes) if change.may_explain(incident)), None)

    def group_reverts(self, incidents: Iterable[Incident]) -> list[tuple[Incident, list[Incident]]]:
        """Pair each revert with the incidents that led to it. Any other incident stands alone."""
        symptoms = {id(change): list[Incident]() for change in self.changes if change.revert}
        groups = list[tuple[Incident, list[Incident]]]()
        for incident in incidents:
            change = self.find_preceding(incident)
            if change and change.revert:
                symptoms[id(change)].append(incident)
            else:
                groups.append((incident, []))
        return groups + [(replace(each.revert), symptoms[id(each)]) for each in self.changes if each.revert]
