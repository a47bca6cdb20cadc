"""Track what the owner changed, since a change may be the cause of an incident: revisions, drains and upgrades."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace

from exo_cli.engine.core.declaration import Declaration
from exo_cli.engine.core.desired_state import serving_instances
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.replay.incidents.faults import RUNNER_KINDS, Incident, Position
from exo_cli.engine.core.scheduler.revision_json import compare_revisions
from exo_cli.engine.core.scheduler.rollout_status import STOPPED_ADVICE, STOPPED_REMEDY, rollout_item
from exo_cli.engine.core.scheduler.spec_differences import format_differences
from exo_cli.engine.core.state import State

_REVISION_FAULTS = RUNNER_KINDS | {"download_failed", "rollout_blocked"}
MAX_CHANGES = 200
SUSPECT_SECONDS = 600.0
"""How long after a change a fault may be its effect. A reverted revision is the cause until its revert."""


@dataclass(slots=True)
class Change:
    """A revision of `model_id`, or a drain or upgrade of `node_id`. A reverted revision has a `revert` incident."""

    start: Position
    description: str
    model_id: str = ""
    node_id: str = ""
    revision_number: int | None = None
    revert: Incident | None = None

    def may_explain(self, incident: Incident) -> bool:
        """Return whether an incident concerns this change's model or host, and began soon after it."""
        if incident.start.index < self.start.index:
            return False
        if self.node_id:
            is_same_subject = incident.node_id == self.node_id and not incident.is_deliberate
        else:
            model_ids = {incident.model_id, *(outage.served_id for outage in incident.outages)}
            is_same_subject = self.model_id in model_ids and incident.kind in _REVISION_FAULTS
        if self.revert:
            return is_same_subject and incident.start.index <= self.revert.start.index
        return is_same_subject and incident.start.is_within(SUSPECT_SECONDS, self.start)


@dataclass(slots=True)
class ChangeHistory:
    """The latest changes, oldest first, and the values in the last state, from which the next one shows."""

    changes: list[Change] = field(default_factory=list[Change])
    revision_numbers: dict[str, int] = field(default_factory=dict[str, int])
    blocked_since: dict[str, Position] = field(default_factory=dict[str, Position])
    cordoned_ids: list[str] = field(default_factory=list[str])
    versions: dict[str, str] = field(default_factory=dict[str, str])

    def observe(self, state: State, now: Position) -> None:
        """Note the changes that have led to a state."""
        for model_id, declaration in state.declarations.items():
            if self.revision_numbers.get(model_id, declaration.revision.number) != declaration.revision.number:
                self._add_revision(state, declaration, now)
            if declaration.obstacle:
                self.blocked_since.setdefault(model_id, now)
            else:
                self.blocked_since.pop(model_id, None)
        for change in self.changes:
            if change.revert and change.revert.cleared is None:
                current = state.declarations.get(change.model_id)
                change.revert.cleared = None if current and current.error_message else now
        for node_id in state.cordons:
            if node_id not in self.cordoned_ids:
                self.changes.append(Change(now, f"the drain of {node_id}", node_id=node_id))
        for node_id, node in state.nodes.items():
            if (old := self.versions.get(node_id, node.facts.version)) != node.facts.version:
                description = f"the upgrade of {node_id} (exo {old} -> {node.facts.version})"
                self.changes.append(Change(now, description, node_id=node_id))
            self.versions[node_id] = node.facts.version
        self.revision_numbers = {key: each.revision.number for key, each in state.declarations.items()}
        self.cordoned_ids = list(state.cordons)
        del self.changes[:-MAX_CHANGES]

    def _add_revision(self, state: State, declaration: Declaration, now: Position) -> None:
        model_id, revision = declaration.model_id, declaration.revision
        if not declaration.history:
            return
        previous = declaration.history[-1]
        last = next((change for change in reversed(self.changes) if change.model_id == model_id), None)
        if revision.action == "revert" and declaration.error_message and last and last.revert is None:
            cause = f"{last.description} failed: {declaration.error_message}"
            last.revert = Incident("rollout_reverted", "change", now, "", cause, model_id=model_id)
            last.revert.note = f"the cluster went back to revision {revision.restores}"
            last.revert.remedy = Hint(STOPPED_REMEDY, STOPPED_ADVICE)
        # A first placement or a deletion says nothing that the fault does not.
        if previous.specs and declaration.specs:
            values = format_differences(compare_revisions(state, previous.specs, declaration.specs))
            description = f"revision {revision.number} of {model_id} ({values})"
            self.changes.append(Change(now, description, model_id, revision_number=revision.number))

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
