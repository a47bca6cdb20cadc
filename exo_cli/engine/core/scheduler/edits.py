"""What the owner's `exo place` does to a declaration: it sets the options that are given, and keeps the others."""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from exo_cli.engine.core.declaration import Group, Replica, has_same_specs
from exo_cli.engine.core.declaration_reducer import get_declaration
from exo_cli.engine.core.desired_state import model_placements, replica_of
from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.model_spec import OPTION_KEYS, ModelSpec
from exo_cli.engine.core.placement import without_instances
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.scheduler.declarations import Change, redeclare
from exo_cli.engine.core.scheduler.model_specs import build_spec, describe_command
from exo_cli.engine.core.scheduler.server_choice import NATIVE_ONLY_KEYS
from exo_cli.engine.core.state import State
from exo_cli.engine.core.strategies import AUTO_STRATEGY


class Edit(NamedTuple):
    """The `changes` that a `place` makes, and the `group` and `replica` that it is about.

    Attributes:
        changes: The model's own, and then that of any other format which it replaces.
        is_change: Whether they differ from what is declared and running.
        existing: The instance that `replica` has, if any.
    """

    changes: tuple[Change, ...]
    is_change: bool
    group: Group
    replica: Replica
    existing: Instance | None


def list_reset_keys(given: Collection[str], engine: str) -> set[str]:
    """Return the options that return to their defaults, since they conflict with the `given` ones or the `engine`."""
    keys = set(NATIVE_ONLY_KEYS) if engine_profile(engine).memory == "budget" else set[str]()
    if "layers" in given:
        keys |= {"min_nodes"} - {*given}
    elif "nodes" in given or "min_nodes" in given:
        keys.add("layers")
    return keys


def edit_declaration(state: State, command: PlaceInstance, command_id: str = "dry-run") -> Edit:
    """Return what an owner's command declares. Its replicas stay unloaded, unless they replace loaded ones."""
    own = describe_command(state, command) if command.stated is None else build_spec(state, command, 1, command.stated)
    previous = get_declaration(state, own.model_id)
    declared = get_declaration(state, command.other_format or own.model_id).revision.specs
    declared = tuple(_follow_format(spec, own.model_id) for spec in declared)
    specs, position = _edit_specs(declared, own, adds_replica=command.new)
    is_change = bool(previous.error_message) or previous.revision.specs != tuple(specs)

    placements = model_placements(state, own.model_id)
    takes_over = is_change and not command.new
    placements = {key: each for key, each in placements.items() if _is_affected(state, each, takes_over=takes_over)}
    other_placements = model_placements(state, command.other_format or "")
    n_optional = [] if other_placements else [spec.replicas for spec in specs]
    changes = [redeclare(state, own.model_id, specs, placements, command_id, n_optional, is_edit=True)]
    if command.other_format:
        changes.append(redeclare(state, command.other_format, (), other_placements, command_id))

    group = changes[0].declaration.groups[position] if is_change else previous.declared_groups[position]
    replicas = [each for each in group.replicas if not each.is_obsolete]
    replica = replicas[-1] if command.new else min(replicas, key=_rank_replica)
    changes = [change.as_revision("place") for change in changes]
    return Edit(tuple(changes), is_change, group, replica, placements.get(replica.placement_id))


def _follow_format(spec: ModelSpec, model_id: str) -> ModelSpec:
    """Return a hosted server's spec under the ID of the format that joins it. The server has its own files."""
    if spec.model_card.server is None:
        return spec
    return copy_with(spec, {"model_card": copy_with(spec.model_card, {"model_id": model_id})})


def _rank_replica(replica: Replica) -> tuple[int, bool]:
    """Prefer the replica that is nearest to serving."""
    return ("placed", "unplaced", "unloaded").index(replica.status), replica.pending is not None


def _is_affected(state: State, instance: Instance, *, takes_over: bool) -> bool:
    """Return whether an edit may keep or replace an instance. A temporary replica, as of a batch, is left alone."""
    view = replica_of(state, instance)
    if view is None or view.is_declared or view.replica.is_obsolete:
        return True
    return takes_over and view.spec.reschedule


def _edit_specs(specs: Sequence[ModelSpec], own: ModelSpec, *, adds_replica: bool) -> tuple[list[ModelSpec], int]:
    """Return the specs with the options that `own` states, and the position of the one that a command is about.

    A new replica joins a spec that has those options, or else gets an edited copy of the first.
    """
    if not specs:
        return [_edit_spec(own, own)], 0
    keeps_engines = not adds_replica and len({spec.engine for spec in specs}) > 1  # `own` has only the first one's.
    edited = [_edit_spec(spec, own, keeps_engine=keeps_engines) for spec in specs]
    unchanged = [position for position, spec in enumerate(specs) if has_same_specs([spec], [edited[position]])]
    if adds_replica and not unchanged:
        return [*specs, copy_with(edited[0], {"replicas": 1})], len(specs)
    if adds_replica:
        edited = list(specs)
        edited[unchanged[0]] = copy_with(specs[unchanged[0]], {"replicas": specs[unchanged[0]].replicas + 1})
        return edited, unchanged[0]
    for position in unchanged:  # It keeps its cards, which may know more about the same files.
        edited[position] = copy_with(specs[position], {"stated": edited[position].stated})
    return edited, next(iter(unchanged), 0)


def _edit_spec(spec: ModelSpec, own: ModelSpec, *, keeps_engine: bool = False) -> ModelSpec:
    """Return a spec with the options that `own` states, and with its files unless they are sized for another engine."""
    keeps_engine = keeps_engine or "engine" in spec.stated
    takes_engine = not keeps_engine or spec.engine == own.engine or "engine" in own.stated
    reset_keys = list_reset_keys(own.stated, own.engine if takes_engine else spec.engine)
    if own.pin and "pin" in own.stated and "keep_alive_seconds" not in {*spec.stated, *own.stated}:
        reset_keys.add("keep_alive_seconds")  # A node's default does not apply to a pinned model.
    values = {key: getattr(own, key) for key in own.stated}
    if "nodes" in own.stated:
        values["node_names"] = own.node_names
    if takes_engine:
        values |= {"engine": own.engine, "model_card": own.model_card, "adapter": own.adapter}
    values |= {key: ModelSpec.model_fields[key].default for key in reset_keys}
    if "nodes" in own.stated and not own.nodes:  # An empty list allows any node again.
        reset_keys.add("nodes")
    stated = tuple(key for key in OPTION_KEYS if key in {*spec.stated, *own.stated} - reset_keys)
    return copy_with(spec, values | {"stated": stated})


def without_replaced(state: State, command: PlaceInstance) -> State:
    """Return the state in which a command is planned: without the instances whose memory it may take."""
    if not command.is_declaring:
        return state
    return without_instances(state, list_replaced(state, edit_declaration(state, command)))


def list_replaced(state: State, edit: Edit) -> list[Instance]:
    """Return the instances that an edit makes obsolete, or that a rollout is replacing already."""
    obsolete_ids = {key for change in edit.changes for key in change.obsolete_ids}
    return [each for each in state.instances.values() if each.placement_id in obsolete_ids]


def list_reset_flags(state: State, command: PlaceInstance) -> list[str]:
    """Return the flags with which a suggested command drops the declared constraints that it does not have."""
    specs = get_declaration(state, command.served_card.model_id).revision.specs
    leaves_strategy_open = command.strategy in {None, AUTO_STRATEGY}
    is_needed = {
        "--nodes ''": not command.nodes and any(spec.nodes for spec in specs),
        "--min-nodes 1": command.min_nodes == 1 and not command.layers and any(spec.min_nodes > 1 for spec in specs),
        "--strategy auto": leaves_strategy_open and any(spec.strategy == "tensor" for spec in specs),
        "--transport tls": not command.transport and any(spec.transport in {"tcp", "rdma"} for spec in specs),
        "--reschedule": command.reschedule and not all(spec.reschedule for spec in specs),
    }
    return [flag for flag in is_needed if is_needed[flag]]
