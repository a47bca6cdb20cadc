"""Decide `DeclareModels` and partition merges: which replicas a declaration keeps, and which it replaces.

Nothing is loaded or drained here. `converger` plans the rollout that follows.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.declaration import MAX_ANCESTORS, Declaration, Group, Replica, Revision
from exo_cli.engine.core.desired_state import desired_instances, model_placements, spec_of
from exo_cli.engine.core.events import DeleteReason, Event, KeepAliveChanged, ModelsDeclared, PlacementAdopted
from exo_cli.engine.core.ids import derive_id
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.model_spec import CARD_KEYS, ModelSpec
from exo_cli.engine.core.placement.command_line import format_model_table
from exo_cli.engine.core.protocol.commands import DeclareModels
from exo_cli.engine.core.scheduler.hosts import follow_hosts
from exo_cli.engine.core.scheduler.model_specs import is_broken, matches_spec, undo_resize
from exo_cli.engine.core.state import MAX_DELETED_DECLARATIONS, State, is_serving


class Change(NamedTuple):
    """A model's next declaration, and the replicas that it makes obsolete."""

    declaration: Declaration
    obsolete_ids: tuple[str, ...]


def declaration_event(changes: Sequence[Change]) -> ModelsDeclared:
    """Return the event that makes these changes at once."""
    obsolete_ids = tuple(key for change in changes for key in change.obsolete_ids)
    return ModelsDeclared(declarations=tuple(change.declaration for change in changes), obsolete_ids=obsolete_ids)


def decide_declare(state: State, command: DeclareModels, command_id: str) -> tuple[Event, ...]:
    """Return the events that declare a file's models together; none if they are already declared that way."""
    revision = Revision(action="undo" if command.restores else "apply", restores=command.restores)
    changes = list[Change]()
    for model_id in _list_model_ids(state, command):
        positions = [position for position, spec in enumerate(command.specs) if spec.model_id == model_id]
        found = model_placements(state, model_id, with_adopted=command.prune)
        placements = {key: instance for key, instance in found.items() if key not in command.adopted_ids}
        if not positions and not placements and not state.declarations[model_id].specs:
            continue  # It has only adopted replicas that stay.
        specs = [command.specs[position] for position in positions]
        n_unloaded = [command.n_unloaded.get(position, 0) for position in positions]
        change = redeclare(state, model_id, specs, placements, command_id, n_unloaded, is_exact=bool(command.restores))
        declaration = copy_with(change.declaration, {"revision": revision, "is_exclusive": True})
        changes.append(change._replace(declaration=declaration))
    amendments = [event for change in changes for event in amend_replicas(state, change.declaration)]
    if all(_is_in_force(state, change) for change in changes):
        return tuple(amendments)
    return declaration_event(changes), *amendments


def _list_model_ids(state: State, command: DeclareModels) -> list[str]:
    """Return the models that a file lists, and then those that it drops."""
    present_ids = [model_id for model_id, declaration in state.declarations.items() if declaration.groups]
    dropped_ids = [model_id for model_id in present_ids if command.prune or model_id in command.other_formats]
    return list(dict.fromkeys((*(spec.model_id for spec in command.specs), *dropped_ids)))


def redeclare(
    state: State,
    model_id: str,
    specs: Sequence[ModelSpec],
    placements: Mapping[str, Instance],
    command_id: str,
    n_unloaded: Sequence[int] = (),
    *,
    is_exact: bool = False,
) -> Change:
    """Return a declaration that keeps the best of the `placements` that match `specs`, and replaces the others.

    Up to `n_unloaded` replicas of each spec need not run. One that runs is kept or replaced; a failed one is kept.
    With `is_exact`, as for going back, an omitted key means its default.
    """
    previous = state.declarations.get(model_id) or Declaration(model_id=model_id)
    pending = state.pending_placements
    remaining = {key: follow_hosts(state, pending[key]) if key in pending else each for key, each in placements.items()}
    remaining.pop(previous.bridge_id or "", None)
    retained_by_position = dict[int, list[Instance]]()
    n_optional = dict(enumerate(n_unloaded))
    # An omitted key matches any value, so the spec that states the most chooses first.
    for position, spec in sorted(enumerate(specs), key=lambda pair: -len(pair[1].stated)):
        matches = [each for each in remaining.values() if _implements(state, each, spec, is_exact=is_exact)]
        usable = [each for each in matches if n_optional.get(position) or not is_broken(state, each)]
        retained_by_position[position] = _select_retained(state, usable, spec.replicas, previous.placed_ids)
        for instance in retained_by_position[position]:
            del remaining[instance.placement_id]

    n_replaced = sum(not each.is_adopted and not each.is_terminating for each in remaining.values())
    groups = list[Group]()
    for position, spec in enumerate(specs):
        retained = retained_by_position[position]
        n_missing = spec.replicas - len(retained)
        n_unplaced = max(n_missing - n_optional.get(position, 0), min(n_missing, n_replaced))
        n_replaced = max(0, n_replaced - n_unplaced)
        new_ids = (
            new_replica_id(state, command_id, model_id, str(position), str(number)) for number in range(n_unplaced)
        )
        groups.append(_build_group(spec, retained, new_ids))
    declaration = Declaration(
        model_id=model_id,
        groups=tuple(group for group in groups if group.spec.replicas),
        declaration_id=derive_id("d", command_id, str(state.term)),
        ancestor_ids=previous.lineage,
        term=state.term,
    )
    return Change(declaration, tuple(key for key in placements if key not in declaration.placed_ids))


def _implements(state: State, instance: Instance, spec: ModelSpec, *, is_exact: bool) -> bool:
    """Return whether an instance matches a spec, now or once a request no longer needs its longer context."""
    if is_exact and not spec_of(state, instance).can_stand_for(spec):
        return False
    will_match = instance.placement.is_resized and matches_spec(state, undo_resize(state, instance), spec)
    return will_match or matches_spec(state, instance, spec)


def _build_group(spec: ModelSpec, retained: Sequence[Instance], new_ids: Iterable[str]) -> Group:
    if retained:  # New replicas get the very files of the others, which also have their digests and measured sizes.
        keys = (key for key in CARD_KEYS if isinstance(getattr(spec, key), ModelCard))
        spec = copy_with(spec, {key: getattr(retained[0], key) for key in keys})
    replicas = [Replica(placement_id=instance.placement_id) for instance in retained]
    replicas += [Replica(placement_id=placement_id, status="unplaced") for placement_id in new_ids]
    return Group(spec=spec, replicas=tuple(replicas))


def new_replica_id(state: State, *parts: str) -> str:
    """Return an unused placement ID. The term keeps rival masters from choosing the same."""
    return derive_id("i", str(state.term), *parts)


def _select_retained(
    state: State, candidates: Sequence[Instance], n_replicas: int, current_ids: Collection[str]
) -> list[Instance]:
    """Return the replicas to keep: serving ones first, and then those that share the fewest nodes."""
    remaining = list(candidates)
    n_retained_by_node = Counter[str]()

    def rank(instance: Instance) -> tuple[bool, bool, int, bool]:
        is_pending = instance.instance_id not in state.instances
        n_shared = sum(n_retained_by_node[node_id] for node_id in instance.node_ids)
        return not is_serving(state, instance), is_pending, n_shared, instance.placement_id not in current_ids

    retained = list[Instance]()
    while remaining and len(retained) < n_replicas:
        best = min(remaining, key=rank)
        remaining.remove(best)
        n_retained_by_node.update(best.node_ids)
        retained.append(best)
    return retained


def _is_in_force(state: State, change: Change) -> bool:
    """Return whether the model's current declaration has the same specs, and is on its way to the same replicas."""
    new = change.declaration
    old = state.declarations.get(new.model_id) or Declaration(model_id=new.model_id)
    if old.error_message or old.overruled or old.specs != new.specs:
        return False
    has_same_replicas = {*old.placed_ids} == {*new.placed_ids} and {*old.obsolete_ids} == {*change.obsolete_ids}
    return has_same_replicas and len(old.unplaced_ids) == len(new.unplaced_ids)


def amend_replicas(state: State, declaration: Declaration) -> Iterator[Event]:
    """Yield the events that give the retained instances the stated options that need no reload."""
    specs = {
        replica.placement_id: group.spec for group, replica in declaration.iter_replicas() if not replica.is_obsolete
    }
    for instance in desired_instances(state):
        if (spec := specs.get(instance.placement_id)) is None:
            continue
        keys = list_stated_keys(declaration, spec_of(state, instance), spec)
        updates = dict[str, object]()
        if spec.context_tokens and matches_spec(state, instance, spec):
            updates["is_resized"] = False
        if "pin" in keys:
            updates["pin"] = bool(spec.pin)
        if "context_tokens" in spec.stated:
            updates["default_context_tokens"] = None  # No replacement may shorten it.
        placement = copy_with(instance.placement, updates)
        if placement != instance.placement:
            yield PlacementAdopted(instance_id=instance.instance_id, placement=placement)
        if "keep_alive_seconds" in keys and instance.keep_alive_seconds != spec.keep_alive_seconds:
            yield KeepAliveChanged(instance_id=instance.instance_id, keep_alive_seconds=spec.keep_alive_seconds)


def list_stated_keys(declaration: Declaration, old: ModelSpec, new: ModelSpec) -> set[str]:
    """Return the options on which `new` has a say. Going back also resets those that `old` states."""
    return {*new.stated, *old.stated} if declaration.revision.restores else {*new.stated}


# Partition merges


def is_known(state: State, theirs: Declaration) -> bool:
    """Return whether a state has or has had a declaration. If it has forgotten too much to tell, assume so."""
    if not theirs.declaration_id:
        return True
    ours = state.declarations.get(theirs.model_id)
    if ours is None or not ours.declaration_id:
        return _may_be_forgotten(state, theirs)
    if theirs.declaration_id in (*ours.ancestor_ids, ours.declaration_id):
        return True
    has_lost_track = len(ours.ancestor_ids) == MAX_ANCESTORS and {*ours.lineage}.isdisjoint(theirs.lineage)
    return has_lost_track and _submitted_at(theirs) <= _submitted_at(ours)


def _may_be_forgotten(state: State, theirs: Declaration) -> bool:
    """Return whether a state may have dropped a declaration. It drops the oldest of the deleted models."""
    deleted = [each for each in state.declarations.values() if not each.groups]
    if len(deleted) < MAX_DELETED_DECLARATIONS:
        return False
    if all(placement_id in state.ended_placements for placement_id in theirs.wanted_ids):
        return True
    return all(_submitted_at(theirs) < _submitted_at(each) for each in deleted)


def _submitted_at(declaration: Declaration) -> float:
    return declaration.since.timestamp() if declaration.since else 0.0


def _rank_for_merge(declaration: Declaration) -> tuple[bool, float, str]:
    """Prefer the later declaration. `exo delete` ends only the placements that it names, so its remains never win."""
    is_deleted = not declaration.specs and not declaration.is_exclusive
    return not is_deleted, _submitted_at(declaration), declaration.declaration_id


def _overrule(specs: list[ModelSpec], losing: tuple[ModelSpec, ...]) -> tuple[list[ModelSpec], tuple[ModelSpec, ...]]:
    """Return the winning specs with any pin of the losing ones, and the losing ones if they differ in more."""
    if any(spec.pin for spec in losing):
        specs = [spec.amend(pin=True) for spec in specs]
    is_same = [*map(format_model_table, losing)] == [*map(format_model_table, specs)]
    return specs, () if is_same else losing


def merge_declaration(state: State, theirs: Declaration, command_id: str) -> Change:
    """Return a model's declaration after a merge. `state` is the winning side's, with the losing side's replicas."""
    ours = state.declarations.get(theirs.model_id) or Declaration(model_id=theirs.model_id)
    winner, loser = theirs, None
    if ours.declaration_id and ours.declaration_id not in theirs.ancestor_ids:  # Neither side knew the other's.
        loser, winner = sorted((ours, theirs), key=_rank_for_merge)
    deleted_ids = [key for key in winner.wanted_ids if state.ended_placements.get(key) is DeleteReason.REQUESTED]
    groups = [group for group in winner.without(deleted_ids).groups if group.is_declared]
    specs, overruled = _overrule([group.spec for group in groups], loser.specs if loser else ())
    n_unloaded = [sum(replica.status == "unloaded" for replica in group.replicas) for group in groups]
    placements = model_placements(state, theirs.model_id)
    declaration, obsolete_ids = redeclare(state, theirs.model_id, specs, placements, command_id, n_unloaded)
    if not winner.is_exclusive:  # The replicas of requests stay.
        listed_ids = {key for each in (ours, theirs) for key in (*each.placed_ids, *each.obsolete_ids)}
        obsolete_ids = tuple(key for key in obsolete_ids if key in listed_ids)
    ancestor_ids = dict.fromkeys((*winner.ancestor_ids, *(loser.lineage[-MAX_ANCESTORS // 2 :] if loser else ())))
    inherited_keys = ("declaration_id", "since", "is_exclusive", "revision", "error_message")
    updates = {key: getattr(winner, key) for key in inherited_keys}
    updates |= {"ancestor_ids": tuple(ancestor_ids)[-MAX_ANCESTORS:], "overruled": overruled or winner.overruled}
    return Change(copy_with(declaration, updates), obsolete_ids)
