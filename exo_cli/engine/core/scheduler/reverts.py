"""Mark a revision whose version cannot load, or keeps failing before its first answer, so that an earlier one runs."""

from collections.abc import Iterator
from typing import NamedTuple

from exo_cli.engine.core.declaration import MAX_FAULTS, Declaration, Revision, has_version
from exo_cli.engine.core.desired_state import instances_of, model_placements, placement_instances, replica_of, spec_of
from exo_cli.engine.core.events import Event, InstanceTerminating, RevisionFailed
from exo_cli.engine.core.failure_causes import Defect, FailureCause
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.protocol.instance_json import instance_status
from exo_cli.engine.core.reducer import state_after
from exo_cli.engine.core.scheduler.declarations import amend_replicas, redeclare
from exo_cli.engine.core.scheduler.marks import Step
from exo_cli.engine.core.scheduler.model_specs import is_broken
from exo_cli.engine.core.state import State


class Fallback(NamedTuple):
    """The `numbers` of the revisions that fail together with the running one, and the `revision` that is left."""

    numbers: tuple[int, ...]
    revision: Revision


def find_fallback(declaration: Declaration) -> Fallback | None:
    """Return what follows if the running revision fails, or None if it has answered or no other would run."""
    running = declaration.running
    if not declaration.history or running.has_answered:
        return None
    untried = [spec for spec in running.specs if not declaration.has_answered(spec)]
    numbers = list[int]()
    for revision in reversed(declaration.revisions):
        if revision.error_message:
            continue
        is_same_version = bool(untried) and all(has_version(revision.specs, spec) for spec in untried)
        if revision is not running and not is_same_version:
            return Fallback(tuple(numbers), revision) if revision.specs else None
        numbers.append(revision.number)
    return None


def describe_failure(state: State, declaration: Declaration) -> str | None:
    """Return why the running revision does not work, or None if it may."""
    instances = instances_of(state, (*declaration.placed_ids, declaration.bridge_id or ""))
    instances = [
        each for each in instances if not (each.is_terminating or each.placement.is_resized or each.placement.is_trial)
    ]
    for instance in instances:
        spec = spec_of(state, instance)
        if _cannot_load(state, instance) and not declaration.has_answered(spec):
            peers = (each for each in instances if spec_of(state, each).is_same_version(spec))
            if all(is_broken(state, each) for each in peers):  # Otherwise another replica may show that it works.
                return f"{instance.instance_id} {instance_status(state, instance)[1]}"
    n_faults = declaration.running.n_faults
    if n_faults < MAX_FAULTS:
        return None
    failures = [state.failures[each.instance_id] for each in instances if each.instance_id in state.failures]
    cause = next((f": {each.last_error}" for each in failures if each.last_error), "")
    return f"it failed {n_faults} times before its first answer{cause}"


def _cannot_load(state: State, instance: Instance) -> bool:
    failures = state.failures.get(instance.instance_id)
    if failures and (failures.defect is Defect.PACKAGE_CHANGED or failures.cause is FailureCause.SIGNAL):
        return False  # No version would load.
    return is_broken(state, instance) and len(placement_instances(state, instance.placement_id)) == 1


def has_failed_resize(state: State, instance: Instance) -> bool:
    """Return whether a resized instance is given up. While its version may be marked, one failure is enough.

    Only the owner's options can condemn a version, so they must get their turn.
    """
    if not instance.placement.is_resized:
        return False
    is_on_trial = find_fallback(state.declarations[instance.served_card.model_id]) is not None
    return is_broken(state, instance) or (is_on_trial and instance.instance_id in state.failures)


def will_revert(state: State, declaration: Declaration) -> bool:
    """Return whether the master's next step is to mark a model's running revision."""
    return bool(find_fallback(declaration) and describe_failure(state, declaration))


def is_condemned(state: State, instance: Instance) -> bool:
    """Return whether an instance runs a version that was marked for its faults, and so should take no request."""
    view = replica_of(state, instance)
    if view is None or not view.replica.is_obsolete:
        return False
    latest = next((each for each in reversed(view.declaration.revisions) if has_version(each.specs, view.spec)), None)
    return latest is not None and latest.error_message is not None and latest.n_faults >= MAX_FAULTS


def list_awaited(state: State, declaration: Declaration) -> list[Declaration]:
    """Return the declarations whose replicas succeed the obsolete ones: for a dropped model, all of its file."""
    if declaration.specs:
        return [declaration]
    return [each for each in state.declarations.values() if each.declaration_id == declaration.declaration_id]


def plan_revert(state: State) -> Step:
    """Mark the first revision that has failed, and the deletions that wait for it."""
    dropped = [each for each in state.declarations.values() if not each.specs and each.obsolete_ids]
    for declaration in state.declarations.values():
        if not declaration.specs:
            continue
        waiting = [each for each in dropped if each.declaration_id == declaration.declaration_id]
        fallbacks = [(each, fallback) for each in (declaration, *waiting) if (fallback := find_fallback(each))]
        if fallbacks and (message := describe_failure(state, declaration)):
            return [event for each, fallback in fallbacks for event in _fall_back(state, each, fallback, message)]
    return ()


def _fall_back(state: State, declaration: Declaration, fallback: Fallback, error_message: str) -> Iterator[Event]:
    model_id, revision = declaration.model_id, fallback.revision
    placements = model_placements(state, model_id)
    change = redeclare(state, model_id, revision.specs, placements, f"revert-{state.index}", revision.n_unloaded)
    mark = RevisionFailed(
        model_id=model_id,
        numbers=fallback.numbers,
        error_message=error_message,
        groups=change.declaration.groups,
        obsolete_ids=change.obsolete_ids,
    )
    yield mark
    yield from amend_replicas(state, change.declaration)
    marked_state = state_after(state, [mark])
    for instance in instances_of(marked_state, change.obsolete_ids):
        if is_condemned(marked_state, instance) and not instance.is_terminating:
            yield InstanceTerminating(instance_id=instance.instance_id)
