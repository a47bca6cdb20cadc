"""Go back to an earlier revision when the last change cannot load, or keeps crashing before its first answer."""

from collections.abc import Sequence

from exo_cli.engine.core.declaration import Declaration, Revision, has_version
from exo_cli.engine.core.desired_state import (
    instances_of,
    model_placements,
    placement_instances,
    replica_of,
    serving_instances,
)
from exo_cli.engine.core.failure_causes import Defect
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.protocol.instance_json import instance_status
from exo_cli.engine.core.scheduler.declarations import Change, amend_replicas, declaration_event, redeclare
from exo_cli.engine.core.scheduler.marks import Step
from exo_cli.engine.core.scheduler.model_specs import is_broken
from exo_cli.engine.core.state import State

MAX_CRASHES = 3
"""One request is tried twice, and may itself be the cause. So it takes a second request to condemn a version."""


def find_fallback(declaration: Declaration) -> Revision | None:
    """Return the revision to revert to: the latest that has not failed, and that had a version which is gone now."""
    if declaration.revision.has_answered and declaration.specs:
        return None
    for revision in reversed(declaration.history):
        if not revision.specs:  # The owner had deleted the model.
            return None
        has_failed = any(
            each.error_message and _has_same_versions(each.specs, revision.specs) for each in declaration.history
        )
        is_unproven = (has_failed or revision.is_abandoned) and not revision.has_answered
        if is_unproven or _has_same_versions(revision.specs, declaration.specs):
            continue
        is_only_extended = all(has_version(declaration.specs, spec) for spec in revision.specs)
        return None if is_only_extended else revision
    return None


def _has_same_versions(specs: Sequence[ModelSpec], others: Sequence[ModelSpec]) -> bool:
    return all(has_version(others, spec) for spec in specs) and all(has_version(specs, spec) for spec in others)


def describe_failure(state: State, declaration: Declaration) -> str | None:
    """Return why the owner's current revision does not work, or None if it may."""
    instances = instances_of(state, (*declaration.placed_ids, declaration.bridge_id or ""))
    instances = [
        each for each in instances if not (each.is_terminating or each.placement.is_resized or each.placement.is_trial)
    ]
    submitted = (each for each in state.declarations.values() if each.declaration_id == declaration.declaration_id)
    has_arrived = serving_instances(state, declaration.placed_ids) and not any(each.is_rolling for each in submitted)
    unloadable = [each for each in instances if _cannot_load(state, each)]
    if unloadable and not has_arrived:
        return f"{unloadable[0].instance_id} {instance_status(state, unloadable[0])[1]}"
    if declaration.revision.n_crashes < MAX_CRASHES:
        return None
    failures = [state.failures[each.instance_id] for each in instances if each.instance_id in state.failures]
    cause = next((f": {each.last_error}" for each in failures if each.last_error), "")
    return f"it crashed {declaration.revision.n_crashes} times before its first answer{cause}"


def _cannot_load(state: State, instance: Instance) -> bool:
    failures = state.failures.get(instance.instance_id)
    if failures and failures.defect is Defect.PACKAGE_CHANGED:  # No version would load.
        return False
    return is_broken(state, instance) and len(placement_instances(state, instance.placement_id)) == 1


def has_failed_resize(state: State, instance: Instance) -> bool:
    """Return whether a resized instance is given up. While its version may be reverted, one failure is enough.

    Only the owner's options can condemn a version, so they must get their turn.
    """
    if not instance.placement.is_resized:
        return False
    is_on_trial = find_fallback(state.declarations[instance.served_card.model_id]) is not None
    return is_broken(state, instance) or (is_on_trial and instance.instance_id in state.failures)


def will_revert(state: State, declaration: Declaration) -> bool:
    """Return whether the master's next step is to revert a model."""
    is_on_trial = declaration.history and not declaration.revision.has_answered and declaration.specs
    return bool(is_on_trial and describe_failure(state, declaration) and find_fallback(declaration))


def is_condemned(state: State, instance: Instance) -> bool:
    """Return whether an instance runs a version that was reverted for its crashes, and so should take no request."""
    view = replica_of(state, instance)
    if view is None or not view.replica.is_obsolete:
        return False
    latest = next((each for each in reversed(view.declaration.revisions) if has_version(each.specs, view.spec)), None)
    return latest is not None and latest.error_message is not None and latest.n_crashes >= MAX_CRASHES


def list_awaited(state: State, declaration: Declaration) -> list[Declaration]:
    """Return the declarations whose replicas succeed the obsolete ones: for a dropped model, all of its file."""
    if declaration.specs:
        return [declaration]
    return [each for each in state.declarations.values() if each.declaration_id == declaration.declaration_id]


def plan_revert(state: State) -> Step:
    """Revert the first model that has failed, and the deletions that wait for it."""
    dropped = [each for each in state.declarations.values() if not each.specs and each.obsolete_ids]
    for declaration in state.declarations.values():
        if not declaration.specs:
            continue
        waiting = [each for each in dropped if each.declaration_id == declaration.declaration_id]
        fallbacks = [(each, revision) for each in (declaration, *waiting) if (revision := find_fallback(each))]
        if fallbacks and (error_message := describe_failure(state, declaration)):
            return _revert(state, fallbacks, error_message)
    return ()


def _revert(state: State, fallbacks: Sequence[tuple[Declaration, Revision]], error_message: str) -> Step:
    step_id = f"revert-{state.index}"
    changes = list[Change]()
    for current, fallback in fallbacks:
        placements = model_placements(state, current.model_id)
        change = redeclare(state, current.model_id, fallback.specs, placements, step_id, is_exact=True)
        # The count of crashes goes on, so that several untried versions in a row do not each cost as many requests.
        n_crashes = 0 if fallback.has_answered else min(current.revision.n_crashes, MAX_CRASHES - 1)
        revision = Revision(
            action="revert",
            restores=fallback.number,
            has_answered=fallback.has_answered,
            n_crashes=n_crashes,
            error_message=error_message,
        )
        updates = {"revision": revision, "error_message": error_message if current.specs else None}
        changes.append(change._replace(declaration=copy_with(change.declaration, updates)))
    amendments = (event for change in changes for event in amend_replicas(state, change.declaration))
    return declaration_event(changes), *amendments
