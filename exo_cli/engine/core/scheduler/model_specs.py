"""Translate between a declaration's spec, a placement command and an instance, and declare what `exo place` creates."""

from collections.abc import Collection

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.declaration import OPTION_KEYS, Declaration, ModelSpec, Rollout
from exo_cli.engine.core.desired_state import model_placements
from exo_cli.engine.core.ids import derive_id
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement.replicas import satisfies_command
from exo_cli.engine.core.placement_options import PlacementOptions, option_values
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.scheduler.hosts import follow_declared_hosts, host_names
from exo_cli.engine.core.state import State

CARD_KEYS = ("model_card", "adapter", "draft")


def build_spec(state: State, command: PlaceInstance, replicas: int, stated: Collection[str]) -> ModelSpec:
    """Return the spec of `replicas` instances of a command. `stated` has the options that the operator gave."""
    options = {key: getattr(command, key) for key in OPTION_KEYS}
    if command.is_default_context:
        options["context_tokens"] = None
    return ModelSpec(
        model_card=command.model_card,
        replicas=replicas,
        stated=tuple(key for key in OPTION_KEYS if key in stated),
        node_names=host_names(state, command.nodes),
        **options,
    )


def spec_command(state: State, spec: ModelSpec) -> PlaceInstance:
    """Return the command that places one more replica. Its `nodes` may include absent ones."""
    options = {key: getattr(spec, key) for key in OPTION_KEYS}
    options["nodes"] = follow_declared_hosts(state, spec.nodes, spec.node_names)
    return PlaceInstance.model_validate({**options, "model_card": spec.model_card, "new": True, "is_saved": True})


def matches_spec(state: State, instance: Instance, spec: ModelSpec) -> bool:
    """Return whether an instance has a spec's weights, and each stated option that cannot change without a reload."""
    command = spec_command(state, spec)
    if instance.has_float32_cache:  # Recovery has overruled the quantization.
        command = copy_with(command, {"kv_bits": None})
    # A command is also satisfied by a longer context, or by mapped experts that it did not ask for.
    exact_keys = {"context_tokens", "mmap_experts"}.intersection(spec.stated)
    return (
        satisfies_command(instance, command)
        and all(getattr(instance, key) == getattr(spec, key) for key in exact_keys)
        and not any(has_other_weights(getattr(instance, key), getattr(spec, key)) for key in CARD_KEYS)
    )


def is_misplaced(state: State, replica: Instance, spec: ModelSpec) -> bool:
    """Return whether a drain has moved a replica outside its declared nodes, or onto too few. `--layers` ends there."""
    node_ids = follow_declared_hosts(state, spec.nodes, spec.node_names) or replica.node_ids
    is_as_declared = {*replica.node_ids} <= {*node_ids} and len(replica.shards) >= spec.min_nodes
    return not is_as_declared and spec.layers is None


def has_other_weights(card: object, other: object) -> bool:
    """Return whether two cards of one model are known to differ. Stamps of different nodes cannot be compared."""
    if not isinstance(card, ModelCard) or not isinstance(other, ModelCard):
        return False
    if card.digest and other.digest:
        return card.digest != other.digest
    if card.stamp and other.stamp and card.stamp.node_id == other.stamp.node_id:
        return card.stamp.value != other.stamp.value
    return False


def next_declaration(state: State, spec: ModelSpec, rollout: Rollout, command_id: str) -> Declaration:
    """Return the declaration that succeeds the model's current one."""
    previous = state.declarations.get(spec.model_id)
    return Declaration(
        declaration_id=derive_id("d", command_id, str(state.term)),
        spec=spec,
        rollout=rollout,
        ancestor_ids=previous.lineage if previous else (),
        term=state.term,
    )


def amend_declaration(state: State, previous: Declaration, spec: ModelSpec, command_id: str) -> Declaration:
    """Return a successor that has another spec, and continues the same rollout."""
    declaration = next_declaration(state, spec, previous.rollout, command_id)
    return copy_with(declaration, {"term": previous.term, "is_exclusive": previous.is_exclusive})


def with_pin(spec: ModelSpec, *, pin: bool) -> ModelSpec:
    """Return a spec that states whether its replicas are pinned."""
    stated = tuple(key for key in OPTION_KEYS if key in {*spec.stated, "pin"})
    return copy_with(spec, {"pin": pin, "stated": stated})


def declare_placed(state: State, command: PlaceInstance, instance: Instance, command_id: str) -> Declaration | None:
    """Return the model's declaration once `command` has placed or amended `instance`, or None if it stays as it is.

    An instance with the declared options becomes a replica. With other options it starts a new declaration, and the
    earlier replicas stay beside it. A request only brings back an unloaded replica, or places an unplaced one.
    """
    if not command.is_saved or instance.is_adopted:
        return None
    placement_id = instance.placement_id
    previous = state.declarations.get(instance.served_card.model_id)
    if previous and placement_id in previous.rollout.placement_ids:
        if placement_id in previous.rollout.obsolete_ids or instance.is_pinned == bool(previous.spec.pin):
            return None
        return amend_declaration(state, previous, with_pin(previous.spec, pin=instance.is_pinned), command_id)
    if previous and _is_replica(state, instance, previous) and (previous.rollout.wanted_ids or command.takes_turns):
        joined = copy_with(previous, {"rollout": previous.rollout.with_replica(placement_id)})
        if command.takes_turns and previous.rollout.unplaced_ids:
            return copy_with(joined, {"rollout": joined.rollout.without(previous.rollout.unplaced_ids[0])})
        if previous.n_unloaded:
            return joined
        if not command.takes_turns:
            spec = copy_with(previous.spec, {"replicas": previous.spec.replicas + 1})
            return amend_declaration(state, joined, spec, command_id)
    return None if command.takes_turns else _declare_anew(state, command, instance, command_id)


def _is_replica(state: State, instance: Instance, declaration: Declaration) -> bool:
    spec = declaration.spec
    has_same_pin = instance.is_pinned == bool(spec.pin)
    return has_same_pin and not declaration.rollout.error_message and matches_spec(state, instance, spec)


def _declare_anew(state: State, command: PlaceInstance, instance: Instance, command_id: str) -> Declaration:
    stated = option_values(command, PlacementOptions).keys() - {"engine"}
    if command.is_default_context:
        stated.discard("context_tokens")
    spec = build_spec(state, command, 1, stated)
    spec = copy_with(spec, {"model_card": instance.model_card, "adapter": instance.adapter})
    previous = state.declarations.get(spec.model_id)
    obsolete_ids = previous.rollout.obsolete_ids if previous and previous.rollout.is_running else ()
    replica_ids = [instance.placement_id]
    for placement_id, other in model_placements(state, spec.model_id).items():
        is_listed = placement_id in (*replica_ids, *obsolete_ids)
        if command.new and other.placement.is_saved and not is_listed and matches_spec(state, other, spec):
            replica_ids.append(placement_id)
    rollout = Rollout(replica_ids=tuple(replica_ids), obsolete_ids=obsolete_ids)
    return next_declaration(state, copy_with(spec, {"replicas": len(replica_ids)}), rollout, command_id)
