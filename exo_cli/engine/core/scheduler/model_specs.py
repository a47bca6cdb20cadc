"""Translate between a group's spec, a placement command and an instance."""

from collections.abc import Collection, Iterable, Mapping

from exo_cli.engine.core.desired_state import ReplicaView, placement_instances, replica_of, spec_of
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.model_spec import CARD_KEYS, OPTION_KEYS, ModelSpec, has_other_weights
from exo_cli.engine.core.placement.ledger import has_failed_permanently
from exo_cli.engine.core.placement.replicas import satisfies_command
from exo_cli.engine.core.placement_options import InstanceOptions, PlacementOptions, option_values
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.scheduler.hosts import follow_declared_hosts, host_names, without_retired_nodes
from exo_cli.engine.core.state import State, is_serving
from exo_cli.engine.core.strategies import AUTO_STRATEGY

SIZE_KEYS = ("context_tokens", "kv_bits")
"""The options that a request may resize."""


def build_spec(state: State, command: PlaceInstance, replicas: int, stated: Collection[str]) -> ModelSpec:
    """Return the spec of `replicas` instances of a command. `stated` has the options that the operator gave."""
    options = {key: getattr(command, key) for key in OPTION_KEYS if key not in command.tuned_keys}
    if command.is_default_context:
        options["context_tokens"] = None
    return ModelSpec(
        model_card=command.model_card,
        replicas=replicas,
        stated=tuple(key for key in OPTION_KEYS if key in stated),
        node_names=host_names(state, options.get("nodes", ())),
        **options,
    )


def describe_command(state: State, command: PlaceInstance) -> ModelSpec:
    """Return the spec of one replica that states the options which a command sets."""
    spec = build_spec(state, command, 1, ())
    stated = option_values(spec, PlacementOptions).keys() - {"engine"}
    return copy_with(spec, {"stated": tuple(key for key in OPTION_KEYS if key in stated)})


def spec_command(state: State, spec: ModelSpec) -> PlaceInstance:
    """Return the command that places one more replica. Its `nodes` may include absent ones."""
    options = {key: getattr(spec, key) for key in OPTION_KEYS}
    options["nodes"] = follow_declared_hosts(state, spec.nodes, spec.node_names)
    return PlaceInstance.model_validate({**options, "model_card": spec.model_card, "new": True})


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


def list_guessed_keys(state: State, instance: Instance) -> set[str]:
    """Return the options of an instance's spec that an upgrade has guessed, because no log before format 9 had them."""
    view = replica_of(state, instance)
    if view is None or not view.declaration.is_rebuilt or view.declaration.is_exclusive:
        return set()
    keys = {"nodes", "min_nodes", "layers"} - {*view.spec.stated}
    if view.spec.min_nodes == len(instance.shards):  # Format 1 has only this count.
        keys.add("min_nodes")
    return {*keys, "context_tokens"}  # The first formats do not say who chose it.


def is_misplaced(state: State, instance: Instance, spec: ModelSpec) -> bool:
    """Return whether a drain has moved an instance off its spec's nodes, or onto too few. `--layers` ends there."""
    return spec.layers is None and _has_left_nodes(state, instance, spec)


def _has_left_nodes(state: State, instance: Instance, spec: ModelSpec) -> bool:
    declared_ids = {*spec.nodes, *follow_declared_hosts(state, spec.nodes, spec.node_names)}
    min_nodes = max(spec.min_nodes, len(spec.layers or ()))
    return len(instance.shards) < min_nodes or not (declared_ids or {*instance.node_ids}).issuperset(instance.node_ids)


def widen_spec(state: State, instance: Instance) -> ModelSpec:
    """Return an instance's spec with its hosts' current IDs, and with any nodes that a drain has moved it to."""
    spec = spec_of(state, instance)
    node_ids = follow_declared_hosts(state, spec.nodes, spec.node_names)
    if not _has_left_nodes(state, instance, spec):
        return copy_with(spec, {"nodes": node_ids})
    widened_ids = tuple(dict.fromkeys((*node_ids, *instance.node_ids))) if node_ids else ()
    min_nodes = min(spec.min_nodes, len(instance.shards))
    return copy_with(spec, {"nodes": widened_ids, "node_names": (), "min_nodes": min_nodes, "layers": None})


def replacement_command(state: State, instance: Instance) -> PlaceInstance:
    """Build the command that places an instance again with the same options and, unless `auto`, as many nodes."""
    spec = widen_spec(state, instance)
    is_auto = spec.strategy == AUTO_STRATEGY
    return PlaceInstance.model_validate(
        {
            **option_values(instance, InstanceOptions),
            "model_card": instance.model_card,
            "strategy": AUTO_STRATEGY if is_auto else instance.strategy,
            "engine": instance.engine,
            "min_nodes": spec.min_nodes if is_auto else len(instance.shards),
            "context_tokens": instance.context_tokens,
            "keep_alive_seconds": instance.keep_alive_seconds,
            "dropped_drafts": instance.dropped_drafts,
            "has_float32_cache": instance.has_float32_cache,
            "new": True,
        }
    )


def restore_command(state: State, instance: Instance) -> PlaceInstance:
    """Build the `exo place` command that gives an instance's options, engine and files on its spec's nodes."""
    spec = widen_spec(state, instance)
    fields = {key: getattr(spec, key) for key in ("min_nodes", "nodes", "layers", "reschedule", "keep_alive_seconds")}
    if instance.has_default_context and not instance.placement.min_context_tokens:
        fields["context_tokens"] = None
    if instance.strategy == "pipeline" and spec.strategy != AUTO_STRATEGY:  # A pipeline needs no flag.
        fields["strategy"] = None
    fields |= {"new": False, "force": instance.placement.force, "pin": instance.is_pinned or None}
    return copy_with(replacement_command(state, instance), fields)


def load_command(state: State, view: ReplicaView) -> PlaceInstance:
    """Build the command that loads an absent replica, with what recovery had learned about it."""
    command = copy_with(spec_command(state, without_retired_nodes(state, view.spec)), {"new": False})
    if (last := view.replica.last_instance) is None:
        return command
    learned: dict[str, object] = {"dropped_drafts": last.dropped_drafts, "has_float32_cache": last.has_float32_cache}
    if last.has_float32_cache:
        learned["kv_bits"] = None
    if last.has_default_context and last.placement.min_context_tokens and not command.context_tokens:
        learned["context_tokens"] = last.context_tokens
    # That consent was for the original nodes.
    learned["force"] = last.placement.force and not any(map(state.is_retired, last.node_ids))
    return copy_with(command, learned)


def has_same_size(one: ModelSpec | Instance, other: ModelSpec | Instance) -> bool:
    """Return whether the options that a request may resize are equal."""
    return all(getattr(one, key) == getattr(other, key) for key in SIZE_KEYS)


def undo_resize(state: State, instance: Instance) -> Instance:
    """Return a resized instance with its spec's context, cache and keep-alive. Without a context, it may shrink."""
    spec = spec_of(state, instance)
    default_tokens = None if spec.context_tokens else instance.context_tokens
    learned = {
        "is_resized": False,
        "default_context_tokens": default_tokens,
        "min_context_tokens": 0,
        "failed_plans": (),
    }
    return copy_with(
        instance,
        {
            "context_tokens": spec.context_tokens or instance.context_tokens,
            "kv_bits": None if instance.has_float32_cache else spec.kv_bits,
            "keep_alive_seconds": spec.keep_alive_seconds,
            "placement": copy_with(instance.placement, learned),
        },
    )


def suits_request(state: State, instance: Instance, wishes: Mapping[str, object]) -> bool:
    """Return whether an instance is as good as the one that a request with these placement options would load."""
    view = replica_of(state, instance)
    spec = view.spec if view and view.is_declared else None
    if instance.is_adopted or is_broken(state, instance):
        return instance.is_adopted
    if instance.is_foreign or (spec and not instance.placement.is_resized):
        return True
    has_same_cache = instance.kv_bits == (wishes.get("kv_bits") or (spec and spec.kv_bits))
    return has_same_cache and bool(wishes.get("context_tokens") or instance.has_default_context)


def find_replica_for_request(state: State, views: Iterable[ReplicaView]) -> ReplicaView | None:
    """Return the replica whose options a request uses: that with the longest context, or else an absent one."""
    candidates = [view for view in views if not view.replica.is_obsolete and not view.spec.is_adopted]

    def rank(view: ReplicaView) -> tuple[int, bool, bool]:
        instances = (each for each in placement_instances(state, view.placement_id) if not each.is_terminating)
        n_tokens = max((each.context_tokens for each in instances if not is_broken(state, each)), default=0)
        return n_tokens, view.replica.status == "unplaced", view.replica.status == "unloaded"

    best = max(candidates, key=rank, default=None)
    return best if best and (best.is_declared or any(rank(best))) else None


def is_broken(state: State, instance: Instance) -> bool:
    """Return whether an instance has failed. One that serves may only share its node with a failed newer download."""
    return has_failed_permanently(state, instance) and not is_serving(state, instance)


def without_node_constraints(command: PlaceInstance) -> PlaceInstance:
    """Return a command with all its options but those that need particular nodes, or several."""
    updates: dict[str, object] = {"nodes": (), "layers": None, "min_nodes": 1, "force": False}
    if command.strategy != AUTO_STRATEGY:
        updates["strategy"] = None
    return copy_with(command, updates)
