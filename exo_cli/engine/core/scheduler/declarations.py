"""Decide `DeclareModels` and partition merges: which replicas a declaration keeps, and which it replaces.

Nothing is loaded or drained here. `converger` plans the rollout that follows.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.declaration import (
    MAX_ANCESTORS,
    Action,
    Declaration,
    Group,
    Replica,
    Revision,
    Source,
    has_same_specs,
    to_timestamp,
)
from exo_cli.engine.core.declaration_reducer import get_declaration, trim_history
from exo_cli.engine.core.desired_state import list_model_instances, model_placements, replica_of, spec_of
from exo_cli.engine.core.events import Event, KeepAliveChanged, ModelsDeclared, PlacementAdopted
from exo_cli.engine.core.ids import derive_id
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.model_spec import CARD_KEYS, ModelSpec
from exo_cli.engine.core.protocol.commands import DeclareModels
from exo_cli.engine.core.scheduler.hosts import follow_hosts
from exo_cli.engine.core.scheduler.model_specs import (
    SIZE_KEYS,
    has_same_size,
    is_broken,
    list_guessed_keys,
    matches_spec,
    undo_resize,
)
from exo_cli.engine.core.state import MAX_DELETED_DECLARATIONS, State, is_serving


class Change(NamedTuple):
    """A model's next declaration, and the replicas that it makes obsolete."""

    declaration: Declaration
    obsolete_ids: tuple[str, ...]

    def as_revision(self, action: Action, restores: int | None = None) -> Change:
        """Return the change as a command of the owner, which makes its specs the model's next revision."""
        declaration = self.declaration
        revision = Revision(
            action=action, declaration_id=declaration.declaration_id, specs=declaration.specs, restores=restores
        )
        updates = {"revision": revision, "is_exclusive": action in {"apply", "undo"}}
        return self._replace(declaration=copy_with(declaration, updates))


def declaration_event(changes: Sequence[Change]) -> ModelsDeclared:
    """Return the event that makes these changes at once."""
    obsolete_ids = tuple(key for change in changes for key in change.obsolete_ids)
    return ModelsDeclared(declarations=tuple(change.declaration for change in changes), obsolete_ids=obsolete_ids)


def decide_declare(state: State, command: DeclareModels, command_id: str) -> tuple[Event, ...]:
    """Return the events that declare a file's models together; none if they are already declared that way."""
    positions_by_model: dict[str, list[int]] = {}
    for position, spec in enumerate(command.specs):
        positions_by_model.setdefault(spec.model_id, []).append(position)
    for model_id in state.declarations if command.prune else command.dropped_ids:
        positions_by_model.setdefault(model_id, [])
    changes = list[Change]()
    for model_id, positions in positions_by_model.items():
        previous = get_declaration(state, model_id)
        found = model_placements(state, model_id, with_adopted=command.prune)
        placements = {key: instance for key, instance in found.items() if key not in command.adopted_ids}
        if not (positions or placements or previous.specs or previous.revision.specs):
            continue
        specs = [_keep_engine(command.specs[position], previous.revision.specs) for position in positions]
        n_unloaded = [command.n_unloaded.get(position, 0) for position in positions]
        change = redeclare(state, model_id, specs, placements, command_id, n_unloaded)
        changes.append(change.as_revision("undo" if command.restores else "apply", command.restores.get(model_id)))
    amendments = [event for change in changes for event in amend_replicas(state, change.declaration)]
    if all(_is_in_force(state, change) for change in changes):
        return tuple(amendments)
    return declaration_event(changes), *amendments


def _keep_engine(spec: ModelSpec, declared: Sequence[ModelSpec]) -> ModelSpec:
    """Return a spec with the engine that exo chose when it was first declared, so that no later state changes that."""
    for old in declared:
        is_chosen = "engine" not in {*old.stated, *spec.stated} and old.engine != spec.engine
        if is_chosen and old.is_same_version(copy_with(spec, {"engine": old.engine})):
            return copy_with(spec, {key: getattr(old, key) for key in ("engine", *CARD_KEYS)})
    return spec


def name_declaration(state: State, command_id: str) -> str:
    """Return the ID of what a command declares. The term keeps rival masters from choosing the same."""
    return derive_id("d", command_id, str(state.term))


def build_declaration(state: State, model_id: str, groups: Iterable[Group], command_id: str) -> Declaration:
    """Return the successor of a model's declaration, without its revisions."""
    declaration_id = name_declaration(state, command_id)
    return Declaration(
        model_id=model_id,
        groups=tuple(group for group in groups if group.replicas),
        declaration_id=declaration_id,
        ancestor_ids=tuple(key for key in get_declaration(state, model_id).lineage if key != declaration_id),
        term=state.term,
    )


def redeclare(
    state: State,
    model_id: str,
    specs: Sequence[ModelSpec],
    placements: Mapping[str, Instance],
    command_id: str,
    n_unloaded: Sequence[int] = (),
    *,
    is_edit: bool = False,
) -> Change:
    """Return a declaration that keeps the best of the `placements` that implement `specs`, and replaces the others.

    Up to `n_unloaded` replicas of each spec need not run. One that runs is kept or replaced; a failed one is kept.
    """
    previous = get_declaration(state, model_id)
    remaining = _list_reusable(state, previous, placements)
    retained_by_position = dict[int, list[Instance]]()
    n_optional = dict(enumerate(n_unloaded))
    # An instance may implement several specs, so the one that states the most chooses first.
    for position, spec in sorted(enumerate(specs), key=lambda pair: -len(pair[1].stated)):
        is_optional = bool(n_optional.get(position))
        usable = [each for each in remaining.values() if _may_keep(state, each, spec, is_edit, is_optional)]
        retained_by_position[position] = _select_retained(state, usable, spec.replicas, previous.placed_ids)
        for instance in retained_by_position[position]:
            del remaining[instance.placement_id]

    n_replaced = sum(not each.is_adopted and not each.is_terminating for each in remaining.values())
    idle_ids = (replica.placement_id for _, replica in previous.iter_replicas() if replica.status == "unloaded")
    groups = list[Group]()
    for position, spec in enumerate(specs):
        retained = retained_by_position[position]
        n_missing = spec.replicas - len(retained)
        n_unplaced = max(n_missing - n_optional.get(position, 0), min(n_missing, n_replaced))
        n_replaced = max(0, n_replaced - n_unplaced)
        new_ids = [new_replica_id(state, command_id, model_id, str(position), str(each)) for each in range(n_missing)]
        replicas = [Replica(placement_id=instance.placement_id) for instance in retained]
        replicas += [Replica(placement_id=key, status="unplaced") for key in new_ids[:n_unplaced]]
        replicas += [Replica(placement_id=next(idle_ids, key), status="unloaded") for key in new_ids[n_unplaced:]]
        groups.append(Group(spec=_share_files(spec, retained), replicas=tuple(replicas)))
    declaration = build_declaration(state, model_id, groups, command_id)
    return Change(declaration, tuple(key for key in placements if key not in declaration.placed_ids))


def _list_reusable(state: State, previous: Declaration, placements: Mapping[str, Instance]) -> dict[str, Instance]:
    """Return the placements other than a bridge. A pending one has the current IDs of its hosts."""
    losses = {replica.placement_id: replica.pending for _, replica in previous.iter_replicas() if replica.pending}
    reusable = {key: follow_hosts(state, losses[key]) if key in losses else each for key, each in placements.items()}
    reusable.pop(previous.bridge_id or "", None)
    return reusable


def _may_keep(state: State, instance: Instance, spec: ModelSpec, is_edit: bool, is_optional: bool) -> bool:
    """Return whether an instance can be a replica of a spec.

    A file replaces one that has failed or left its nodes, unless it need not run. An edit by `exo place` does not.
    """
    view = replica_of(state, instance)
    has_failed = is_broken(state, instance)
    is_same_version = view is not None and view.is_declared and view.spec.is_same_version(spec)
    if is_same_version and (is_edit or (has_failed and is_optional)):
        return True
    return (is_optional or not has_failed) and _implements(state, instance, spec, is_edit=is_edit)


def _implements(state: State, instance: Instance, spec: ModelSpec, *, is_edit: bool) -> bool:
    """Return whether an instance matches a spec, now or once a request no longer needs its longer context.

    An edit takes over a request's instance as a resized one.
    """
    view, old = replica_of(state, instance), spec_of(state, instance)
    unchosen_keys = list_guessed_keys(state, instance)
    if is_edit and view and view.group.source is Source.REQUEST:
        unchosen_keys.update(SIZE_KEYS)
    if not old.can_stand_for(spec, ignored=unchosen_keys):
        return False
    will_match = instance.placement.is_resized and matches_spec(state, undo_resize(state, instance), spec)
    return will_match or matches_spec(state, instance, spec)


def _share_files(spec: ModelSpec, retained: Sequence[Instance]) -> ModelSpec:
    """Give new replicas the very files of the others, which also have their digests and measured sizes."""
    keys = (key for key in CARD_KEYS if retained and isinstance(getattr(spec, key), ModelCard))
    return copy_with(spec, {key: getattr(retained[0], key) for key in keys})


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
    old = get_declaration(state, new.model_id)
    if old.error_message or old.overruled or old.specs != new.specs:
        return False
    has_same_replicas = {*old.placed_ids} == {*new.placed_ids} and {*old.obsolete_ids} == {*change.obsolete_ids}
    return has_same_replicas and len(old.unplaced_ids) == len(new.unplaced_ids)


def amend_replicas(state: State, declaration: Declaration) -> Iterator[Event]:
    """Yield the events that give the retained instances the options that need no reload."""
    specs = {
        replica.placement_id: group.spec for group, replica in declaration.iter_replicas() if not replica.is_obsolete
    }
    for instance in list_model_instances(state, declaration.model_id):
        if (spec := specs.get(instance.placement_id)) is None:
            continue
        view = replica_of(state, instance)
        is_taken_over = view is not None and view.group.source is Source.REQUEST
        updates: dict[str, object] = {"pin": bool(spec.pin)}
        if is_taken_over or list_guessed_keys(state, instance):
            updates["is_resized"] = not has_same_size(spec, ModelSpec.of(instance))
        if spec.context_tokens and matches_spec(state, instance, spec):
            updates["is_resized"] = False
        if "context_tokens" in spec.stated:
            updates["default_context_tokens"] = None  # No replacement may shorten it.
        placement = copy_with(instance.placement, updates)
        if placement != instance.placement:
            yield PlacementAdopted(instance_id=instance.instance_id, placement=placement)
        # A keep-alive that a request has set lasts, unless the owner has a say in it.
        has_changed = is_taken_over or spec_of(state, instance).keep_alive_seconds != spec.keep_alive_seconds
        is_owners = has_changed or spec.pin or "keep_alive_seconds" in spec.stated
        if is_owners and instance.keep_alive_seconds != spec.keep_alive_seconds:
            yield KeepAliveChanged(instance_id=instance.instance_id, keep_alive_seconds=spec.keep_alive_seconds)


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
    if theirs.specs and all(placement_id in state.ended_placements for placement_id in theirs.wanted_ids):
        return True
    return all(_submitted_at(theirs) < _submitted_at(each) for each in deleted)


def _submitted_at(declaration: Declaration) -> float:
    return to_timestamp(declaration.since)


def merge_declaration(state: State, theirs: Declaration, command_id: str) -> Change:
    """Return a model's declaration after a merge. `state` is the winning side's, with the losing side's replicas.

    The later of two declarations that did not know each other wins, and the history keeps both.
    """
    ours = get_declaration(state, theirs.model_id)
    winner, loser = theirs, None
    if ours.declaration_id and ours.declaration_id not in theirs.ancestor_ids:
        loser, winner = sorted((ours, theirs), key=lambda each: (_submitted_at(each), each.declaration_id))
    history, revision = _merge_revisions(ours, theirs, winner.revision)
    running = copy_with(winner, {"history": history, "revision": revision}).running
    n_unloaded = [group.n_unloaded for group in winner.declared_groups]
    placements = model_placements(state, theirs.model_id)
    declaration, obsolete_ids = redeclare(state, theirs.model_id, running.specs, placements, command_id, n_unloaded)
    if not winner.is_exclusive:  # The replicas of requests stay.
        listed_ids = {key for each in (ours, theirs) for key in (*each.placed_ids, *each.obsolete_ids)}
        obsolete_ids = tuple(key for key in obsolete_ids if key in listed_ids)
    overruled = winner.overruled
    if loser and not has_same_specs(loser.revision.specs, revision.specs):
        overruled = loser.revision.specs or overruled
    ancestor_ids = dict.fromkeys((*winner.ancestor_ids, *(loser.lineage[-MAX_ANCESTORS // 2 :] if loser else ())))
    updates = {key: getattr(winner, key) for key in ("declaration_id", "since", "is_exclusive")}
    updates |= {"ancestor_ids": tuple(ancestor_ids)[-MAX_ANCESTORS:], "overruled": overruled}
    updates["error_message"] = revision.error_message
    return Change(copy_with(declaration, updates | {"history": history, "revision": revision}), obsolete_ids)


def _merge_revisions(ours: Declaration, theirs: Declaration, last: Revision) -> tuple[tuple[Revision, ...], Revision]:
    """Return the history and the current revision after a merge: both sides' commands by time, and then `last`.

    A side's own revisions follow the newest one that the other side knows. Only those get new numbers.
    """
    common, our_own = _split_revisions(ours, theirs)
    _, their_own = _split_revisions(theirs, ours)
    concurrent = sorted((*our_own, *their_own), key=lambda each: to_timestamp(each.since))
    merged = list(common)
    for revision in (*(each for each in concurrent if each is not last), last):
        if merged and revision.declaration_id and merged[-1].declaration_id == revision.declaration_id:
            continue
        number = merged[-1].number + 1 if merged else 1
        restores = revision.restores if common and (revision.restores or 0) <= common[-1].number else None
        merged.append(copy_with(revision, {"number": number, "restores": restores}))
    *history, current = merged
    return trim_history(history, current), current


def _split_revisions(own: Declaration, other: Declaration) -> tuple[Sequence[Revision], Sequence[Revision]]:
    """Return the revisions up to the newest that the other side knows, and the rest. Both know one without an ID."""
    known_ids = {"", *other.lineage, *(each.declaration_id for each in other.revisions)}
    n_common = max(
        (count for count, each in enumerate(own.revisions, 1) if each.declaration_id in known_ids), default=0
    )
    return own.revisions[:n_common], own.revisions[n_common:]
