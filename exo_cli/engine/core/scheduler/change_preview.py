"""What a `DeclareModels` would change, and whether it fits: the plan that `exo apply` and `exo diff` show."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from exo_cli.engine.core.declaration import Declaration
from exo_cli.engine.core.desired_state import (
    desired_instances,
    model_placements,
    placement_status,
    unloaded_instances,
)
from exo_cli.engine.core.errors import ExoError, InfeasibleError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.placement.command_line import file_values
from exo_cli.engine.core.placement.ledger import has_failed_permanently
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.commands import DeclareModels
from exo_cli.engine.core.reducer import fold_event
from exo_cli.engine.core.scheduler.cluster_file import describe_placement
from exo_cli.engine.core.scheduler.converger import EarlyDeletion, build_request, predict_early_deletions
from exo_cli.engine.core.scheduler.declarations import decide_declare
from exo_cli.engine.core.scheduler.hosts import without_retired_nodes
from exo_cli.engine.core.scheduler.model_specs import matches_spec
from exo_cli.engine.core.scheduler.rollout import RolloutFailure, RolloutStep, plan_rollout
from exo_cli.engine.core.scheduler.side_placements import match_side_placements
from exo_cli.engine.core.scheduler.spec_differences import format_differences, list_differences
from exo_cli.engine.core.state import State


class Preview(NamedTuple):
    """The `state` once a command is declared, the models that it covers, and the course of their rollouts."""

    state: State
    model_ids: list[str]
    steps: Sequence[RolloutStep]
    early_deletions: Sequence[EarlyDeletion]

    @property
    def interrupted_ids(self) -> list[str]:
        """The models that will have no replica for a while."""
        last_ids = {deletion.placement_id for deletion in self.early_deletions if deletion.is_last}
        return [
            key for key in self.model_ids if last_ids.intersection(self.state.declarations[key].rollout.obsolete_ids)
        ]


def preview_declaration(state: State, command: DeclareModels) -> Preview:
    """Simulate a command. Raises InfeasibleError if its replicas do not fit, even without the obsolete ones."""
    state = state.copy()
    for event in decide_declare(state, command, "dry-run"):
        fold_event(state, event, state.index, None)
    for spec in match_side_placements(state, command.side_specs)[1]:
        raise InfeasibleError(
            f"cannot apply the file: no free memory for a further table of {spec.model_id}",
            Hint("exo delete INSTANCE", "only a model's first table may use the memory of old instances"),
        )
    model_ids = [spec.model_id for spec in command.specs]
    if command.prune:
        model_ids += [
            key for key, each in state.declarations.items() if each.rollout.obsolete_ids and key not in model_ids
        ]
    steps = _plan_replicas(state, [state.declarations[model_id] for model_id in model_ids])
    early_deletions = predict_early_deletions(state) if any(step.evicted for step in steps) else []
    return Preview(state, model_ids, steps, early_deletions)


def _plan_replicas(state: State, declarations: Sequence[Declaration]) -> list[RolloutStep]:
    """Plan all unplaced replicas in order, or raise InfeasibleError for the first that does not fit."""
    obsolete_ids = {key for declaration in declarations for key in declaration.rollout.obsolete_ids}
    obsolete = [each for each in state.instances.values() if each.is_terminating or each.placement_id in obsolete_ids]
    owners = [declaration for declaration in declarations for _ in declaration.rollout.unplaced_ids]
    requests_by_model = {
        each.model_id: build_request(state, each) for each in declarations if each.rollout.unplaced_ids
    }
    requests = [requests_by_model[owner.model_id] for owner in owners]
    outcome = plan_rollout(state, requests, obsolete)
    if isinstance(outcome, RolloutFailure):
        owner = owners[outcome.position]
        number = len(owner.rollout.replica_ids) + outcome.position - owners.index(owner) + 1
        subject = f"replica {number} of {owner.spec.replicas}" if owner.spec.replicas > 1 else "a model"
        prefix = f"cannot apply the file{', even after its deletions' if obsolete else ''}: no room for {subject}"
        advice = Hint("exo node list", "then lower replicas or context in the file")
        raise blame_file(outcome.to_error(requests[outcome.position]), prefix, advice)
    return outcome


def blame_file(error: ExoError, prefix: str, advice: Hint) -> InfeasibleError:
    """Prefix an error's message, and drop its `exo place` hints, which would bypass the file."""
    hints = [hint for hint in error.hints if not hint.startswith("exo place")]
    return InfeasibleError(f"{prefix}: {error.message}", *(hints or [advice]), code=error.code, details=error.details)


def list_changes(
    before: State, after: State, command: DeclareModels, preview: Preview, *, is_dry_run: bool
) -> list[rpc.Change]:
    """Return what becomes of each placement under the declarations in `after`. A dry run gives new ones no ID."""
    changes = list[rpc.Change]()
    listed_ids = {spec.model_id for spec in command.specs}
    beneficiaries = {deletion.placement_id: deletion.model_id for deletion in preview.early_deletions}
    placements = {instance.placement_id: instance for instance in desired_instances(before)}
    for model_id in preview.model_ids:
        declaration = after.declarations.get(model_id) or preview.state.declarations[model_id]
        changes += _list_replica_changes(before, after, declaration, command, is_dry_run=is_dry_run)
        changes += _list_unloaded_changes(before, declaration, command)
        for placement_id in preview.state.declarations[model_id].rollout.obsolete_ids:
            instance = placements.get(placement_id)
            if instance is None or placement_id in declaration.rollout.wanted_ids:
                continue
            reason, differences = "not in the file", list[rpc.Difference]()
            if model_id in listed_ids:
                reason, differences = _explain_deletion(before, instance, declaration, command)
            if placement_id in beneficiaries:
                reason += f"; deleted first to make room for {beneficiaries[placement_id]}"
            changes.append(_change("deleted", instance, reason, differences))
    changes += _list_side_changes(before, after if not is_dry_run else None, command)
    for saved in unloaded_instances(before):
        if saved.served_card.model_id not in preview.state.saved_placements:
            changes.append(_change("deleted", saved, "would return on demand"))
    for model_id, declaration in before.declarations.items():
        is_withdrawn = not preview.state.declarations.get(model_id, declaration).spec.replicas
        if is_withdrawn and declaration.rollout.unplaced_ids and not model_placements(before, model_id):
            replica_id = declaration.rollout.unplaced_ids[0]
            changes.append(build_change("deleted", replica_id, model_id, "is not placed yet"))
    return changes


def _list_replica_changes(
    before: State, after: State, declaration: Declaration, command: DeclareModels, *, is_dry_run: bool
) -> Iterator[rpc.Change]:
    n_replicas = declaration.spec.replicas
    for n_existing, placement_id in enumerate(declaration.rollout.wanted_ids):
        old = placement_status(before, placement_id).latest_instance
        new = placement_status(after, old.instance_id if old else placement_id).latest_instance
        if old is None:
            instance_id = None if is_dry_run else new.instance_id if new else placement_id
            differences = _compare_replicas(before, declaration, command)
            reason = format_differences(differences) or f"{n_existing} of {n_replicas} replicas match the file"
            yield build_change("created", instance_id, declaration.model_id, reason, differences)
        elif differences := _list_amendments(before, old, new or old):
            yield _change("changed", old, format_differences(differences), differences)
        else:
            yield _change("unchanged", old, None)


def _compare_replicas(state: State, declaration: Declaration, command: DeclareModels) -> list[rpc.Difference]:
    """Return any change in the number of a model's replicas, loaded or not. Old and new versions count once."""
    current = state.declarations.get(declaration.model_id)
    side_ids = {each.placement_id for each in match_side_placements(state, command.side_specs)[0]}
    placements = model_placements(state, declaration.model_id)
    placement_ids = {key for key, each in placements.items() if not each.is_terminating} - side_ids
    if current and current.spec.replicas:
        n_old = current.spec.replicas + len(placement_ids - {*current.rollout.placement_ids})
    else:
        n_old = len(placement_ids) or int(declaration.model_id in state.saved_placements)
    n_new = declaration.spec.replicas
    return [] if n_old == n_new else [{"key": "replicas", "old": n_old, "new": n_new}]


def _list_unloaded_changes(before: State, declaration: Declaration, command: DeclareModels) -> Iterator[rpc.Change]:
    """Yield what becomes of the saved placement of a model that stays unloaded."""
    model_id = declaration.model_id
    if not declaration.spec.replicas or declaration.rollout.wanted_ids or model_placements(before, model_id):
        return
    differences = _compare_replicas(before, declaration, command)
    if (saved := before.saved_placements.get(model_id)) is None:
        yield build_change("created", None, model_id, "unloaded until a request comes", differences)
    elif differences := differences + list_differences(before, without_retired_nodes(before, saved), declaration.spec):
        yield _change("changed", saved, format_differences(differences), differences)
    else:
        yield _change("unchanged", saved, None)


def _list_side_changes(before: State, after: State | None, command: DeclareModels) -> Iterator[rpc.Change]:
    """Yield what becomes of the side placements. A dry run has no state `after`."""
    kept, missing = match_side_placements(before, command.side_specs)
    yield from (_change("unchanged", instance, None) for instance in kept)
    reason = "a further table of the model"
    if after is None:
        yield from (build_change("created", None, spec.model_id, reason) for spec in missing)
        return
    for instance in match_side_placements(after, command.side_specs)[0]:
        if placement_status(before, instance.placement_id).ended:
            yield _change("created", instance, reason)


def _list_amendments(state: State, old: Instance, new: Instance) -> list[rpc.Difference]:
    """Return what changes without a reload."""
    keys = ("keep_alive_seconds", "pin", "reschedule", "nodes", "min_nodes", "layers", "strategy")
    old_spec, new_spec = describe_placement(state, old), describe_placement(state, new)
    old_values = file_values(old_spec, keys) | {"pin": old.is_pinned}
    new_values = file_values(new_spec, keys) | {"pin": new.is_pinned}
    return [
        {"key": key, "old": value, "new": new_values[key]}
        for key, value in old_values.items()
        if value != new_values[key]
    ]


def _explain_deletion(
    state: State, instance: Instance, declaration: Declaration, command: DeclareModels
) -> tuple[str, list[rpc.Difference]]:
    if instance.is_terminating:
        return "is finishing its requests", []
    if instance.is_adopted:
        return "not in the file", []
    if declaration.spec.replicas and not matches_spec(state, instance, declaration.spec):
        differences = list_differences(state, instance, declaration.spec)
        return format_differences(differences) or "runs outside its nodes", differences
    if has_failed_permanently(state, instance):
        return "has failed", []
    differences = _compare_replicas(state, declaration, command)
    return format_differences(differences) or f"exceeds replicas = {declaration.spec.replicas}", differences


def _change(
    action: str, instance: Instance, reason: str | None, differences: Sequence[rpc.Difference] = ()
) -> rpc.Change:
    return build_change(action, instance.instance_id, instance.served_card.model_id, reason, differences)


def build_change(
    action: str, instance_id: str | None, model_id: str, reason: str | None, differences: Sequence[rpc.Difference] = ()
) -> rpc.Change:
    """Return a row of `exo diff`."""
    return {
        "instance_id": instance_id,
        "model": model_id,
        "action": action,
        "why": reason,
        "differences": [*differences],
    }
