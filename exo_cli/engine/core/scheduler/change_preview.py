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
from exo_cli.engine.core.placement.ledger import has_failed_permanently
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.commands import DeclareModels
from exo_cli.engine.core.reducer import fold_event
from exo_cli.engine.core.scheduler.converger import EarlyDeletion, build_request, predict_early_deletions
from exo_cli.engine.core.scheduler.declarations import decide_declare
from exo_cli.engine.core.scheduler.model_specs import matches_spec
from exo_cli.engine.core.scheduler.rollout import RolloutFailure, RolloutStep, plan_rollout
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
        changes += _list_replica_changes(before, after, declaration, is_dry_run=is_dry_run)
        for placement_id in preview.state.declarations[model_id].rollout.obsolete_ids:
            instance = placements.get(placement_id)
            if instance is None or placement_id in declaration.rollout.wanted_ids:
                continue
            reason = _explain_deletion(before, instance, declaration) if model_id in listed_ids else "not in the file"
            if placement_id in beneficiaries:
                reason += f"; deleted first to make room for {beneficiaries[placement_id]}"
            changes.append(_change("deleted", instance, reason))
    for saved in unloaded_instances(before):
        if saved.served_card.model_id not in preview.state.saved_placements:
            changes.append(_change("deleted", saved, "would return on demand"))
    for model_id, declaration in before.declarations.items():
        is_withdrawn = not preview.state.declarations.get(model_id, declaration).spec.replicas
        if is_withdrawn and declaration.rollout.unplaced_ids and not model_placements(before, model_id):
            replica_id = declaration.rollout.unplaced_ids[0]
            changes.append(
                {"instance_id": replica_id, "model": model_id, "action": "deleted", "why": "is not placed yet"}
            )
    return changes


def _list_replica_changes(
    before: State, after: State, declaration: Declaration, *, is_dry_run: bool
) -> Iterator[rpc.Change]:
    n_replicas = declaration.spec.replicas
    for n_existing, placement_id in enumerate(declaration.rollout.wanted_ids):
        old = placement_status(before, placement_id).latest_instance
        new = placement_status(after, old.instance_id if old else placement_id).latest_instance
        if old is None:
            instance_id = None if is_dry_run else new.instance_id if new else placement_id
            reason = f"{n_existing} of {n_replicas} replicas exist"
            yield {"instance_id": instance_id, "model": declaration.model_id, "action": "created", "why": reason}
        elif reason := _explain_amendment(old, new or old):
            yield _change("changed", old, reason)
        else:
            yield _change("unchanged", old, None)


def _explain_amendment(old: Instance, new: Instance) -> str:
    """Return what changes without a reload, or "" if nothing does."""
    if old.keep_alive_seconds != new.keep_alive_seconds:
        return f"keep-alive is {old.keep_alive_seconds} s" if old.keep_alive_seconds else "keep-alive is forever"
    if old.placement is None or new.placement is None:
        return ""
    if old.placement.pin != new.placement.pin:
        return "is pinned" if old.placement.pin else "is not pinned"
    if old.placement.reschedule != new.placement.reschedule:
        return f"was placed with {'--reschedule' if old.placement.reschedule else '--no-reschedule'}"
    constraints = ("nodes", "min_nodes", "layers", "is_auto")
    if any(getattr(old.placement, key) != getattr(new.placement, key) for key in constraints):
        return "was placed with other node constraints"
    return ""


def _explain_deletion(state: State, instance: Instance, declaration: Declaration) -> str:
    if instance.is_terminating:
        return "is finishing its requests"
    if instance.is_adopted:
        return "not in the file"
    if not matches_spec(state, instance, declaration.spec):
        return "does not match the file"
    if has_failed_permanently(state, instance):
        return "has failed"
    return f"exceeds replicas = {declaration.spec.replicas}"


def _change(action: str, instance: Instance, reason: str | None) -> rpc.Change:
    return {
        "instance_id": instance.instance_id,
        "model": instance.served_card.model_id,
        "action": action,
        "why": reason,
    }
