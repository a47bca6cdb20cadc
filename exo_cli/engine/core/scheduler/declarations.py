"""Decide `DeclareModels` and partition merges: which placements a declaration keeps, and which it replaces.

Nothing is loaded or drained here. `converger` carries out the rollout that a declaration lists.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.declaration import MAX_ANCESTORS, Declaration, ModelSpec, Rollout
from exo_cli.engine.core.desired_state import desired_instances, model_placements, unloaded_instances
from exo_cli.engine.core.events import (
    DeleteReason,
    Event,
    KeepAliveChanged,
    ModelsDeclared,
    PlacementAdopted,
    PlacementDeleted,
)
from exo_cli.engine.core.ids import derive_id
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement import Plan, without_instances
from exo_cli.engine.core.placement.command_line import format_model_table
from exo_cli.engine.core.placement.ledger import has_failed_permanently
from exo_cli.engine.core.protocol.commands import DeclareModels
from exo_cli.engine.core.scheduler.hosts import follow_hosts, without_retired_nodes
from exo_cli.engine.core.scheduler.instances import (
    build_placement,
    has_constraints_of,
    plan_with_evictions,
    read_constraints,
)
from exo_cli.engine.core.scheduler.model_specs import CARD_KEYS, matches_spec, next_declaration, spec_command, with_pin
from exo_cli.engine.core.scheduler.side_placements import create_side_placements, match_side_placements
from exo_cli.engine.core.scheduler.spec_differences import list_differences
from exo_cli.engine.core.state import MAX_DECLARATIONS, State, is_serving


def decide_declare(state: State, command: DeclareModels, command_id: str) -> tuple[Event, ...]:
    """Return the events that declare a file's models together; none if they are already declared that way."""
    side_placements, missing_specs = match_side_placements(state, command.side_specs)
    kept_ids = {*command.adopted_ids, *(instance.placement_id for instance in side_placements)}

    def list_placements(*model_ids: str) -> dict[str, Instance]:
        found = (model_placements(state, model_id, with_adopted=command.prune) for model_id in model_ids)
        return {key: instance for placements in found for key, instance in placements.items() if key not in kept_ids}

    declarations, saved = list[Declaration](), list[Instance]()
    for spec in command.specs:
        format_ids = (key for key, owner in command.other_formats.items() if owner == spec.model_id)
        placements = list_placements(spec.model_id, *format_ids)
        n_unloaded = command.n_unloaded.get(spec.model_id, 0)
        declaration, instance = _declare_listed(state, spec, placements, command_id, n_unloaded)
        declarations.append(declaration)
        saved += filter(None, [instance])
    listed_ids = {spec.model_id for spec in command.specs}
    for model_id, spec in _list_present_models(state, kept_ids).items():
        if model_id in command.other_formats:  # The listed format has taken over its placements.
            if model_id in state.declarations:
                declarations.append(_redeclare(state, spec, {}, command_id))
        elif command.prune and model_id not in listed_ids:
            declarations.append(_redeclare(state, spec, list_placements(model_id), command_id))

    events = [event for declaration in declarations for event in amend_replicas(state, declaration)]
    unwanted_ids = {each.model_id for each in declarations if not each.spec.replicas} | command.other_formats.keys()
    events += _forget_unloaded(state, unwanted_ids)
    events += create_side_placements(state, missing_specs, command_id)
    if not saved and all(_is_in_force(state, declaration) for declaration in declarations):
        return tuple(events)
    shared_ids = {spec.model_id for spec in command.side_specs}
    declared = tuple(copy_with(each, {"is_exclusive": each.model_id not in shared_ids}) for each in declarations)
    return ModelsDeclared(declarations=declared, saved=tuple(saved)), *events


def _declare_listed(
    state: State, spec: ModelSpec, placements: Mapping[str, Instance], command_id: str, n_unloaded: int
) -> tuple[Declaration, Instance | None]:
    """Return the declaration of a file's model, and a new saved placement if it needs one to stay unloaded.

    Up to `n_unloaded` replicas need not run. One that does run is still kept or replaced, and a failed one is kept.
    """
    n_placed = sum(not each.is_adopted and not each.is_terminating for each in placements.values())
    n_absent = min(n_unloaded, max(0, spec.replicas - n_placed))
    current = state.saved_placements.get(spec.model_id)
    saved = None
    is_unloaded = 0 < n_absent == spec.replicas and not model_placements(state, spec.model_id)
    if is_unloaded and (current is None or list_differences(state, without_retired_nodes(state, current), spec)):
        command = spec_command(state, spec)
        _, plan = plan_with_evictions(without_instances(state, list(state.instances.values())), command)
        if isinstance(plan, Plan):
            instance = plan.to_instance(derive_id("x", command_id, str(state.term), spec.model_id))
            saved = copy_with(instance, {"placement": build_placement(state, command, instance)})
        else:  # The rollout will say why it does not fit.
            n_absent = 0
    return _redeclare(state, spec, placements, command_id, n_absent, keeps_failed=n_unloaded > n_absent), saved


def _list_present_models(state: State, kept_ids: Collection[str]) -> dict[str, ModelSpec]:
    """Return a spec without replicas for each model that is saved, declared, or placed apart from `kept_ids`."""
    declared = (declaration.spec for declaration in state.declarations.values() if declaration.spec.replicas)
    placed = (instance for instance in desired_instances(state) if instance.placement_id not in kept_ids)
    sources: list[Instance | ModelSpec] = [*placed, *state.saved_placements.values(), *declared]
    specs = (ModelSpec(model_card=each.model_card, adapter=each.adapter, replicas=0) for each in sources)
    return {spec.model_id: spec for spec in specs}


def _forget_unloaded(state: State, model_ids: Collection[str]) -> Iterator[Event]:
    for saved in unloaded_instances(state):
        if saved.served_card.model_id in model_ids:
            yield PlacementDeleted(placement_id=saved.placement_id, reason=DeleteReason.DRAINED)


def _redeclare(
    state: State,
    spec: ModelSpec,
    placements: Mapping[str, Instance],
    command_id: str,
    n_unloaded: int = 0,
    *,
    keeps_failed: bool = False,
) -> Declaration:
    """Return a declaration that keeps the best of the `placements` that match `spec`, and replaces the others."""
    previous = state.declarations.get(spec.model_id)
    earlier = previous.rollout if previous else Rollout()
    candidates = list[Instance]()
    for placement_id, instance in placements.items():
        pending = state.pending_placements.get(placement_id)
        is_usable = placement_id != earlier.bridge_id and (keeps_failed or not is_broken(state, instance))
        if is_usable and matches_spec(state, follow_hosts(state, pending) if pending else instance, spec):
            candidates.append(instance)
    retained = _select_retained(state, candidates, spec.replicas, earlier.replica_ids)
    if retained:  # New replicas get the very files of the others, which also have their digests and measured sizes.
        keys = (key for key in CARD_KEYS if isinstance(getattr(spec, key), ModelCard))
        spec = copy_with(spec, {key: getattr(retained[0], key) for key in keys})
    replica_ids = tuple(instance.placement_id for instance in retained)
    rollout = Rollout(
        replica_ids=replica_ids,
        unplaced_ids=new_replica_ids(state, spec, command_id, spec.replicas - n_unloaded - len(retained)),
        obsolete_ids=tuple(placement_id for placement_id in placements if placement_id not in replica_ids),
        displaced=earlier.displaced if spec.replicas else (),
    )
    return next_declaration(state, spec, rollout, command_id)


def is_broken(state: State, instance: Instance) -> bool:
    """Return whether an instance has failed. One that serves may only share its node with a failed newer download."""
    return has_failed_permanently(state, instance) and not is_serving(state, instance)


def new_replica_ids(state: State, spec: ModelSpec, command_id: str, count: int) -> tuple[str, ...]:
    """Return unused placement IDs. The term keeps rival masters from choosing the same."""
    return tuple(derive_id("i", command_id, str(state.term), spec.model_id, str(number)) for number in range(count))


def _select_retained(
    state: State, candidates: Sequence[Instance], n_replicas: int, current_ids: Collection[str]
) -> list[Instance]:
    """Return the replicas to keep: serving ones first, and then those that share the fewest nodes."""
    remaining = list(candidates)
    n_retained_by_node = Counter[str]()

    def rank(instance: Instance) -> tuple[bool, bool, int, bool]:
        is_pending = instance.placement_id in state.pending_placements
        n_shared = sum(n_retained_by_node[node_id] for node_id in instance.node_ids)
        return not is_serving(state, instance), is_pending, n_shared, instance.placement_id not in current_ids

    retained = list[Instance]()
    while remaining and len(retained) < n_replicas:
        best = min(remaining, key=rank)
        remaining.remove(best)
        n_retained_by_node.update(best.node_ids)
        retained.append(best)
    return retained


def _is_in_force(state: State, declaration: Declaration) -> bool:
    """Return whether the model's current declaration has the same spec, and is on its way to the same placements."""
    current = state.declarations.get(declaration.model_id)
    if current is None or current.rollout.error_message or current.overruled:
        return False
    old, new = current.rollout, declaration.rollout
    has_same_placements = {*old.replica_ids} == {*new.replica_ids} and {*old.obsolete_ids} == {*new.obsolete_ids}
    has_same_spec = current.spec == declaration.spec or current.spec.replicas == declaration.spec.replicas == 0
    return has_same_spec and has_same_placements and len(old.unplaced_ids) == len(new.unplaced_ids)


def amend_replicas(state: State, declaration: Declaration) -> Iterator[Event]:
    """Yield the events that give the retained replicas the stated options that need no reload."""
    spec = declaration.spec
    command = spec_command(state, spec)
    states_constraints = not {"nodes", "min_nodes", "strategy"}.isdisjoint(spec.stated)
    for instance in desired_instances(state):
        if instance.placement_id not in declaration.rollout.replica_ids:
            continue
        updates: dict[str, object] = {"is_saved": True}
        updates |= {key: getattr(spec, key) for key in ("pin", "reschedule") if key in spec.stated}
        is_pending = instance.placement_id in state.pending_placements
        if (states_constraints or is_pending) and not has_constraints_of(state, instance, command):
            updates |= read_constraints(state, command)
        if "context_tokens" in spec.stated:
            updates["default_context_tokens"] = None  # No replacement may shorten it.
        placement = copy_with(instance.placement, updates)
        if placement != instance.placement:
            yield PlacementAdopted(instance_id=instance.instance_id, placement=placement)
        if "keep_alive_seconds" in spec.stated and instance.keep_alive_seconds != spec.keep_alive_seconds:
            yield KeepAliveChanged(instance_id=instance.instance_id, keep_alive_seconds=spec.keep_alive_seconds)


# Partition merges


def is_known(state: State, theirs: Declaration) -> bool:
    """Return whether a state has or has had a declaration. If it has forgotten too much to tell, assume so."""
    ours = state.declarations.get(theirs.model_id)
    if ours is None:
        return _may_be_forgotten(state, theirs)
    if theirs.declaration_id in (*ours.ancestor_ids, ours.declaration_id):
        return True
    has_lost_track = len(ours.ancestor_ids) == MAX_ANCESTORS and {*ours.lineage}.isdisjoint(theirs.lineage)
    return has_lost_track and _submitted_at(theirs) <= _submitted_at(ours)


def _may_be_forgotten(state: State, theirs: Declaration) -> bool:
    """Return whether a state may have dropped a declaration. It drops the oldest of those without placements."""
    if len(state.declarations) < MAX_DECLARATIONS:
        return False
    if all(placement_id in state.ended_placements for placement_id in theirs.rollout.wanted_ids):
        return True
    unused = (each for each in state.declarations.values() if not each.rollout.placement_ids)
    return all(_submitted_at(theirs) < _submitted_at(each) for each in unused)


def _submitted_at(declaration: Declaration) -> float:
    return declaration.since.timestamp() if declaration.since else 0.0


def _rank_for_merge(declaration: Declaration) -> tuple[bool, float, str]:
    """Prefer the later declaration. `exo delete` ends only the placements that it names, so its remains never win."""
    is_deleted = not declaration.spec.replicas and not declaration.is_exclusive
    return not is_deleted, _submitted_at(declaration), declaration.declaration_id


def merge_declaration(state: State, theirs: Declaration, unlisted_ids: Collection[str], command_id: str) -> Declaration:
    """Return a model's declaration after a merge.

    `state` is the winning side's, and already has the losing side's placements and deletions. `unlisted_ids` are the
    placements that the losing side has left beside its declarations.
    """
    ours = state.declarations.get(theirs.model_id)
    winner, loser = theirs, None
    if ours and ours.declaration_id not in theirs.ancestor_ids:  # Neither side knew the other's.
        loser, winner = sorted((ours, theirs), key=_rank_for_merge)
    n_deleted = sum(state.ended_placements.get(key) is DeleteReason.REQUESTED for key in winner.rollout.wanted_ids)
    spec = copy_with(winner.spec, {"replicas": winner.spec.replicas - n_deleted})
    overruled = winner.overruled
    if loser and loser.spec.replicas:
        if loser.spec.pin:
            spec = with_pin(spec, pin=True)
        if format_model_table(loser.spec) != format_model_table(spec):
            overruled = loser.spec

    declaration = _redeclare(state, spec, model_placements(state, spec.model_id), command_id, winner.n_unloaded)
    rollout = declaration.rollout
    if not winner.is_exclusive:
        listed_ids = {*theirs.rollout.placement_ids, *(ours.rollout.placement_ids if ours else ())}
        if loser is None:
            listed_ids.difference_update(unlisted_ids)
        rollout = copy_with(rollout, {"obsolete_ids": tuple(key for key in rollout.obsolete_ids if key in listed_ids)})
    ancestor_ids = dict.fromkeys((*winner.ancestor_ids, *(loser.lineage[-MAX_ANCESTORS // 2 :] if loser else ())))
    return copy_with(
        declaration,
        {
            "declaration_id": winner.declaration_id,
            "rollout": rollout,
            "ancestor_ids": tuple(ancestor_ids)[-MAX_ANCESTORS:],
            "since": winner.since,
            "is_exclusive": winner.is_exclusive,
            "overruled": overruled,
        },
    )
