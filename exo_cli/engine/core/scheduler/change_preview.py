"""What a `DeclareModels` would change, and whether it fits: the plan that `exo apply` and `exo diff` show."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from exo_cli.engine.core.declaration import Declaration, Group
from exo_cli.engine.core.declaration_reducer import get_declaration
from exo_cli.engine.core.desired_state import (
    desired_instances,
    model_placements,
    placement_status,
    serving_instances,
    spec_of,
)
from exo_cli.engine.core.errors import ExoError, InfeasibleError
from exo_cli.engine.core.events import (
    DeleteReason,
    Event,
    InstanceCreated,
    InstanceDeleted,
    InstanceTerminating,
    RunnerStatusUpdated,
)
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.placement.ledger import has_failed_permanently
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.commands import DeclareModels
from exo_cli.engine.core.reducer import fold_event, state_after
from exo_cli.engine.core.runners import RunnerReady
from exo_cli.engine.core.scheduler.converger import build_request
from exo_cli.engine.core.scheduler.declarations import decide_declare
from exo_cli.engine.core.scheduler.hosts import name_absent_hosts
from exo_cli.engine.core.scheduler.marks import Mark, Need
from exo_cli.engine.core.scheduler.model_specs import list_guessed_keys, matches_spec
from exo_cli.engine.core.scheduler.placement_request import PlacementRequest
from exo_cli.engine.core.scheduler.reconciler import reconcile
from exo_cli.engine.core.scheduler.rollout import RolloutFailure, RolloutStep, plan_rollout
from exo_cli.engine.core.scheduler.spec_differences import (
    compare_options,
    compare_specs,
    format_differences,
    list_differences,
)
from exo_cli.engine.core.state import Runner, State, is_serving


class EarlyDeletion(NamedTuple):
    """A replica that must make room for `model_id`. With `is_last`, its own model cannot answer meanwhile."""

    placement_id: str
    model_id: str
    is_last: bool


class Preview(NamedTuple):
    """The `state` once `command` is declared, the models that it covers, and the course of their rollouts.

    `model_ids` also has the models that the file drops, and `listed_ids` does not.
    `absent_hosts` has, by model ID, the machines without which a model's replicas do not all fit.
    """

    command: DeclareModels
    state: State
    model_ids: list[str]
    listed_ids: list[str]
    steps: Sequence[RolloutStep]
    early_deletions: Sequence[EarlyDeletion]
    absent_hosts: Mapping[str, Sequence[str]]

    @property
    def warnings(self) -> Iterator[str]:
        last_ids = {deletion.placement_id for deletion in self.early_deletions if deletion.is_last}
        for model_id in self.model_ids:
            if last_ids.intersection(self.state.declarations[model_id].obsolete_ids):
                yield f"{model_id} cannot answer until its new version has loaded, because no node has room for both"
        for model_id, names in self.absent_hosts.items():
            yield f"{model_id} will not have all its replicas until {', '.join(names)} returns"


def preview_declaration(state: State, command: DeclareModels) -> Preview:
    """Simulate a command. Raises InfeasibleError if its replicas do not fit, even without the obsolete ones.

    The unloaded replicas of a spec that does not change are loaded only if they all fit.
    """
    try:
        return _preview(state, command)
    except InfeasibleError:
        n_unloaded = dict(command.n_unloaded)
        for position, spec in enumerate(command.specs):
            groups = get_declaration(state, spec.model_id).declared_groups
            if n_idle := sum(group.n_unloaded for group in groups if group.spec.is_same_version(spec)):
                n_unloaded[position] = max(n_unloaded.get(position, 0), min(n_idle, spec.replicas))
        if n_unloaded == command.n_unloaded:
            raise
    return _preview(state, copy_with(command, {"n_unloaded": n_unloaded}))


def _preview(state: State, command: DeclareModels) -> Preview:
    state = state_after(state, decide_declare(state, command, "dry-run"))
    dropped_ids = [key for key, each in state.declarations.items() if each.obsolete_ids]
    dropped_ids = [key for key in dropped_ids if command.prune or key in command.dropped_ids]
    listed_ids = [spec.model_id for spec in command.specs if spec.model_id in state.declarations]
    model_ids = list(dict.fromkeys(listed_ids + dropped_ids))
    steps, absent_hosts = _plan_replicas(state, [state.declarations[model_id] for model_id in model_ids])
    early_deletions = predict_early_deletions(state) if any(step.evicted for step in steps) else []
    return Preview(command, state, model_ids, listed_ids, steps, early_deletions, absent_hosts)


def _plan_replicas(state: State, declarations: Sequence[Declaration]) -> tuple[list[RolloutStep], dict[str, list[str]]]:
    """Plan all unplaced replicas in order. Raise InfeasibleError for one that does not fit, unless a host is away."""
    obsolete_ids = {key for declaration in declarations for key in declaration.obsolete_ids}
    obsolete = [each for each in state.instances.values() if each.is_terminating or each.placement_id in obsolete_ids]
    unplaced = [
        (group, replica)
        for each in declarations
        for group, replica in each.iter_replicas()
        if replica.status == "unplaced"
    ]
    requests = list[PlacementRequest]()
    for _, members in groupby(unplaced, key=lambda pair: id(pair[0])):
        groups = [group for group, _ in members]
        requests += [build_request(state, groups[0].spec)] * len(groups)
    absent_hosts = dict[str, list[str]]()
    while isinstance(outcome := plan_rollout(state, requests, obsolete), RolloutFailure):
        (group, replica), request = unplaced.pop(outcome.position), requests.pop(outcome.position)
        if names := name_absent_hosts(state, group.spec):
            absent_hosts[group.spec.model_id] = names
            continue
        n_replicas = group.spec.replicas
        subject = f"replica {group.replicas.index(replica) + 1} of {n_replicas}" if n_replicas > 1 else "a model"
        prefix = f"cannot apply the file{', even after its deletions' if obsolete else ''}: no room for {subject}"
        advice = Hint("exo node list", "then lower replicas or context in the file")
        raise blame_file(outcome.to_error(request), prefix, advice)
    return outcome, absent_hosts


def blame_file(error: ExoError, prefix: str, advice: Hint) -> InfeasibleError:
    """Prefix an error's message, and drop its `exo place` hints, which would bypass the file."""
    hints = [hint for hint in error.hints if not hint.startswith("exo place")]
    return InfeasibleError(f"{prefix}: {error.message}", *(hints or [advice]), code=error.code, details=error.details)


def predict_early_deletions(state: State) -> list[EarlyDeletion]:
    """Run the rollouts on a copy of the state in which every load succeeds, and return what had to make room."""
    state = state.copy()
    deletions = list[EarlyDeletion]()
    drained = dict[str, bool]()
    while events := reconcile(state, Mark(Need.ROLLOUT), f"preview-{state.index}") or _finish_waits(state):
        for event in events:
            state.index += 1
            if isinstance(event, InstanceTerminating):
                instance = state.instances[event.instance_id]
                owner = state.declarations[instance.served_card.model_id]
                is_last = serving_instances(state, (*owner.placed_ids, *owner.obsolete_ids)) == [instance]
                drained[instance.placement_id] = is_last and bool(owner.specs)
            elif isinstance(event, InstanceCreated):
                model_id = event.instance.served_card.model_id
                deletions += [EarlyDeletion(key, model_id, is_last) for key, is_last in drained.items()]
                drained.clear()
                state.runners |= dict.fromkeys(event.instance.runner_ids, Runner(RunnerReady()))
            fold_event(state, event, state.index, None)
    return deletions


def _finish_waits(state: State) -> tuple[Event, ...]:
    """Return the events with which the draining instances go, and those that are loading become ready."""
    events = list[Event]()
    for instance in state.instances.values():
        if instance.is_terminating:
            events.append(InstanceDeleted(instance_id=instance.instance_id, reason=DeleteReason.DRAINED))
        elif not is_serving(state, instance) and not has_failed_permanently(state, instance):
            events += [RunnerStatusUpdated(runner_id=key, runner_status=RunnerReady()) for key in instance.runner_ids]
    return tuple(events)


def list_changes(before: State, after: State, preview: Preview, *, is_dry_run: bool) -> list[rpc.Change]:
    """Return what becomes of each replica under the declarations in `after`. A dry run gives new ones no ID."""
    changes = list[rpc.Change]()
    beneficiaries = {deletion.placement_id: deletion.model_id for deletion in preview.early_deletions}
    placements = {instance.placement_id: instance for instance in desired_instances(before)}
    for model_id in preview.model_ids:
        declaration = after.declarations.get(model_id) or preview.state.declarations[model_id]
        for group in declaration.groups:
            if group.is_declared:
                changes += _list_group_changes(before, after, declaration, group, is_dry_run=is_dry_run)
        for placement_id in preview.state.declarations[model_id].obsolete_ids:
            instance = placements.get(placement_id)
            if instance is None or placement_id in declaration.wanted_ids:
                continue
            reason, differences = "not in the file", list[rpc.Difference]()
            if model_id in preview.listed_ids and not instance.is_adopted:
                reason, differences = _explain_deletion(before, instance, declaration)
            if placement_id in beneficiaries:
                reason += f"; deleted first to make room for {beneficiaries[placement_id]}"
            changes.append(_change("deleted", instance, reason, differences))
    for model_id, declaration in before.declarations.items():
        new = preview.state.declarations.get(model_id)
        if (new and new.specs) or model_placements(before, model_id):
            continue
        for placement_id in (declaration.unplaced_ids or declaration.unloaded_ids)[:1]:
            reason = "is not placed yet" if declaration.unplaced_ids else "would return on demand"
            changes.append(build_change("deleted", placement_id, model_id, reason))
    return changes


def _list_group_changes(
    before: State, after: State, declaration: Declaration, group: Group, *, is_dry_run: bool
) -> Iterator[rpc.Change]:
    spec, model_id = group.spec, declaration.model_id
    previous = get_declaration(before, model_id)
    idle_groups = [each for each in previous.declared_groups if each.n_unloaded]
    idle = min(idle_groups, key=lambda each: not each.spec.has_same_options(spec), default=None)
    idle_differences = compare_specs(before, idle.spec, spec, {*spec.stated, *idle.spec.stated}) if idle else []
    n_returning = idle.n_unloaded if idle and not idle_differences else 0
    running_ids = [each.placement_id for each in group.replicas if each.placement_id in declaration.wanted_ids]
    for n_existing, placement_id in enumerate(running_ids):
        if old := placement_status(before, placement_id).latest_instance:
            differences = _list_amendments(before, old, spec)
            yield _change("changed" if differences else "unchanged", old, format_differences(differences), differences)
            continue
        new = placement_status(after, placement_id).latest_instance
        instance_id = None if is_dry_run else new.instance_id if new else placement_id
        if n_returning:  # Loading it again changes nothing that is declared.
            n_returning -= 1
            yield build_change("unchanged", instance_id, model_id, None)
            continue
        differences = [*_compare_counts(before, declaration), *idle_differences]
        reason = format_differences(differences) or f"{n_existing} of {spec.replicas} replicas match the file"
        yield build_change("created", instance_id, model_id, reason, differences)
    if running_ids:
        return
    differences = [*_compare_counts(before, declaration), *idle_differences]
    if idle is None:
        yield build_change("created", None, model_id, "unloaded until a request comes", differences)
        return
    action = "changed" if differences else "unchanged"
    yield build_change(action, group.replicas[0].placement_id, model_id, format_differences(differences), differences)


def _compare_counts(state: State, declaration: Declaration) -> list[rpc.Difference]:
    """Return any change in the number of a model's replicas, loaded or not. Old and new versions count once."""
    current = state.declarations.get(declaration.model_id)
    n_old = sum(group.spec.replicas for group in current.groups if not group.spec.is_adopted) if current else 0
    return [] if n_old == declaration.n_replicas else [{"key": "replicas", "old": n_old, "new": declaration.n_replicas}]


def _list_amendments(state: State, instance: Instance, spec: ModelSpec) -> list[rpc.Difference]:
    """Return what changes for a retained instance's spec, which needs no reload."""
    old = spec_of(state, instance)
    keys = {"reschedule", "nodes", "min_nodes", "layers", "strategy", "keep_alive_seconds", "pin"}
    keys &= {*old.stated, *spec.stated}
    keys -= list_guessed_keys(state, instance)

    def fill_defaults(each: ModelSpec) -> ModelSpec:
        return copy_with(each, {"strategy": each.strategy or instance.strategy, "pin": bool(each.pin)})

    return compare_options(state, fill_defaults(old), fill_defaults(spec), keys)


def _explain_deletion(state: State, instance: Instance, declaration: Declaration) -> tuple[str, list[rpc.Difference]]:
    if instance.is_terminating:
        return "is finishing its requests", []
    if declaration.specs and not any(matches_spec(state, instance, spec) for spec in declaration.specs):
        differences = min((list_differences(state, instance, spec) for spec in declaration.specs), key=len)
        return format_differences(differences) or "runs outside its nodes", differences
    old = spec_of(state, instance)
    if declaration.specs and not any(old.can_stand_for(spec) for spec in declaration.specs):
        differences = min((compare_options(state, old, spec, old.stated) for spec in declaration.specs), key=len)
        return format_differences(differences), differences
    if has_failed_permanently(state, instance):
        return "has failed", []
    differences = _compare_counts(state, declaration)
    return format_differences(differences) or f"exceeds replicas = {declaration.n_replicas}", differences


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
        "why": reason or None,
        "differences": [*differences],
    }
