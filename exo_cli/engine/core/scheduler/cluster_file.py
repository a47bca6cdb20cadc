"""The cluster as a placement file: what `exo apply --export` prints."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from exo_cli.engine.core.declaration import OPTION_KEYS, Declaration, ModelSpec
from exo_cli.engine.core.desired_state import desired_instances, instances_of, model_placements
from exo_cli.engine.core.instance import Instance, TunableOptions
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement.command_line import file_values, format_model_table, format_toml_pairs
from exo_cli.engine.core.placement.ledger import has_failed_permanently
from exo_cli.engine.core.placement_options import UNLOAD_WHEN_IDLE_SECONDS, PlacementOptions, option_values
from exo_cli.engine.core.scheduler.hosts import host_names, without_retired_nodes
from exo_cli.engine.core.scheduler.instances import restore_command
from exo_cli.engine.core.scheduler.model_specs import build_spec, is_misplaced, matches_spec
from exo_cli.engine.core.state import State

_AMENDABLE_KEYS = frozenset(("keep_alive_seconds", "pin"))
"""The options that a client can change on one replica, whatever is declared."""


class _Table(NamedTuple):
    spec: ModelSpec
    n_unloaded: int = 0


def format_cluster_file(state: State, fixed_slots: Mapping[str, bool]) -> list[str]:
    """Return the lines of the file. `fixed_slots` says, by instance ID, whether a user chose a server's `parallel`."""
    lines = [*_format_models(state), *_format_servers(state, fixed_slots)]
    return lines[1:] or ["[models]"]


def _format_models(state: State) -> list[str]:
    model_ids = {each.served_card.model_id for each in desired_instances(state)}
    model_ids |= {*state.saved_placements, *state.declarations}
    tables = [table for model_id in sorted(model_ids) for table in _list_tables(state, model_id)]
    # Models are placed in this order, so those that have less choice come first. A model's own tables keep theirs.
    free_ids = model_ids - {table.spec.model_id for table in tables if table.spec.nodes}
    tables.sort(key=lambda table: table.spec.model_id in free_ids)
    formatted = [format_model_table(table.spec) for table in tables]
    n_tables = Counter(header for header, *_ in formatted)
    lines, printed_ids = list[str](), set[str]()
    for table, (header, replicas, *options) in zip(tables, formatted, strict=True):
        is_first = table.spec.model_id not in printed_ids
        printed_ids.add(table.spec.model_id)
        unloaded = [f"unloaded = {table.n_unloaded}"] if is_first and table.n_unloaded else []
        lines += ["", f"[{header}]" if n_tables[header] > 1 else header, replicas, *unloaded, *options]
    return lines


def _format_servers(state: State, fixed_slots: Mapping[str, bool]) -> list[str]:
    lines = list[str]()
    servers = {each.placement_id: each for each in desired_instances(state) if each.is_adopted}
    underway = [each.rollout for each in state.declarations.values() if _is_underway(state, each)]
    for placement_id, instance in servers.items():
        if not instance.is_terminating and not any(placement_id in rollout.obsolete_ids for rollout in underway):
            lines += ["", "[[adopted]]", *format_toml_pairs(_describe_server(state, instance, fixed_slots))]
    return lines


def _list_tables(state: State, model_id: str) -> Iterator[_Table]:
    """Yield the table of a model's declaration, and then one for each kind of placement beside it."""
    placements = {key: each for key, each in model_placements(state, model_id).items() if not each.is_terminating}
    declaration = state.declarations.get(model_id)
    saved = state.saved_placements.get(model_id)
    if declaration and _is_underway(state, declaration):  # The old placements would cancel the rollout.
        if declaration.spec.replicas:
            yield _Table(_merge_options(state, declaration.spec, []), declaration.n_unloaded)
        placements = {key: each for key, each in placements.items() if key not in declaration.rollout.placement_ids}
    elif declaration and (table := _describe_declared(state, declaration, placements, saved)):
        yield table
        placements = {key: each for key, each in placements.items() if key not in declaration.rollout.replica_ids}
    elif saved and saved.placement_id not in model_placements(state, model_id):
        yield _Table(describe_placement(state, without_retired_nodes(state, saved)), 1)
    yield from _group_placements(state, list(placements.values()))


def _is_underway(state: State, declaration: Declaration) -> bool:
    """Return whether a rollout can still finish. That of a pruned model waits for the other models of its file."""
    if not declaration.rollout.is_running:
        return False
    if declaration.spec.replicas:
        return True
    rollouts = [
        each.rollout for each in state.declarations.values() if each.declaration_id == declaration.declaration_id
    ]
    replicas = [instance for rollout in rollouts for instance in instances_of(state, rollout.replica_ids)]
    return not any(rollout.error_message for rollout in rollouts) and not _count_failed(state, replicas)


def _describe_declared(
    state: State, declaration: Declaration, placements: Mapping[str, Instance], saved: Instance | None
) -> _Table | None:
    """Return the table of a declaration, unless it is empty, has stopped, or does not describe each replica."""
    spec = declaration.spec
    if not spec.replicas or declaration.rollout.error_message:
        return None
    replicas = [placements[key] for key in declaration.rollout.replica_ids if key in placements]
    in_place = [each for each in replicas if not is_misplaced(state, each, spec)]  # The others get replaced anyway.
    n_unloaded = declaration.n_unloaded + _count_failed(state, in_place)
    spec = copy_with(spec, {"replicas": len(replicas) + declaration.n_unloaded})
    samples = replicas or ([without_retired_nodes(state, saved)] if saved and not placements else [])
    if not spec.replicas or not all(
        matches_spec(state, each, spec) or is_misplaced(state, each, spec) for each in samples
    ):
        return None
    may_split = not declaration.n_unloaded and in_place == replicas
    if may_split and _have_different_options(state, spec, replicas):
        return None
    return _Table(_merge_options(state, spec, samples), n_unloaded)


def _have_different_options(state: State, declared: ModelSpec, replicas: Sequence[Instance]) -> bool:
    """Return whether replicas differ in what their declaration leaves open. Tuned options may differ by node."""
    keys = ({*OPTION_KEYS} - {*declared.stated, *TunableOptions.model_fields}) | _AMENDABLE_KEYS
    values = [file_values(describe_placement(state, replica), keys) for replica in replicas]
    return any(each != values[0] for each in values)


def _merge_options(state: State, declared: ModelSpec, replicas: Sequence[Instance]) -> ModelSpec:
    """Return a declared spec that also states the options on which all its replicas agree."""
    specs = [describe_placement(state, replica) for replica in replicas]
    updates = dict[str, object]()
    stated = {*declared.stated, *_list_engine_key(declared)}
    for key in OPTION_KEYS:
        if not specs or (key in stated and key not in _AMENDABLE_KEYS):
            continue
        first = specs[0]
        if all(file_values(each, [key]) == file_values(first, [key]) for each in specs):
            if key in first.stated or key in stated:
                updates[key] = bool(first.pin) if key == "pin" else getattr(first, key)
                stated.add(key)
        else:
            stated.discard(key)
    spec = copy_with(declared, updates | {"stated": tuple(key for key in OPTION_KEYS if key in stated)})
    return copy_with(spec, {"node_names": host_names(state, spec.nodes)})


def _group_placements(state: State, instances: Sequence[Instance]) -> list[_Table]:
    """Return a table for each set of options. A failed instance counts as unloaded, and its table comes first."""
    tables = list[_Table]()
    remaining = list(instances)
    while remaining:
        spec = describe_placement(state, remaining[0])
        group = [each for each in remaining if _has_options(state, each, spec)]
        remaining = [each for each in remaining if each not in group]
        tables.append(_Table(copy_with(spec, {"replicas": len(group)}), _count_failed(state, group)))
    return sorted(tables, key=lambda table: (not table.n_unloaded, -len(table.spec.stated)))


def _has_options(state: State, instance: Instance, spec: ModelSpec) -> bool:
    own = describe_placement(state, instance)
    return own.model_card.model_id == spec.model_card.model_id and file_values(own) == file_values(spec)


def _count_failed(state: State, instances: Sequence[Instance]) -> int:
    return sum(has_failed_permanently(state, instance) for instance in instances)


def describe_placement(state: State, instance: Instance) -> ModelSpec:
    """Return the spec of one replica that states the options with which an instance was placed."""
    command = restore_command(instance)
    if instance.has_default_context:
        command = copy_with(command, {"context_tokens": None})
    if instance.keep_alive_seconds == UNLOAD_WHEN_IDLE_SECONDS and instance.instance_id in state.instances:
        saved = state.saved_placements.get(instance.served_card.model_id)
        command = copy_with(command, {"keep_alive_seconds": saved.keep_alive_seconds if saved else None})
    stated = option_values(command, PlacementOptions).keys() - {"engine"}
    return build_spec(state, command, 1, {*stated, *_list_engine_key(instance)})


def _list_engine_key(source: Instance | ModelSpec) -> list[str]:
    """Return the key `engine`, unless mlx is the only engine for the model's format."""
    return [] if source.engine == "mlx" and source.model_card.source != "gguf" else ["engine"]


def _describe_server(state: State, instance: Instance, fixed_slots: Mapping[str, bool]) -> dict[str, object]:
    """Return the table of an adopted model. It omits the limits that exo reads from the server."""
    server = instance.model_card.server
    assert server is not None, "the instance is adopted"
    url, _, model = instance.engine.partition(":")[2].partition("#")
    has_chosen_limits = server.kind in {"ollama", "openai"}
    has_fixed_slots = fixed_slots.get(instance.instance_id, has_chosen_limits and server.n_slots > 1)
    return {
        "url": url,
        "model": model,
        "as": instance.model_card.model_id,
        "node": name_server_node(state, instance) if {*state.roster, *state.nodes} != {server.node_id} else None,
        "context": instance.context_tokens if has_chosen_limits else None,
        "parallel": server.n_slots if has_fixed_slots else None,
    }


def name_server_node(state: State, instance: Instance) -> str:
    """Return the name of the node that has adopted a model, or its ID if the name is unknown or ambiguous."""
    [node_id] = instance.node_ids
    if pending := state.pending_placements.get(instance.placement_id):
        return next(iter(pending.node_names), node_id)
    return host_names(state, [node_id])[0] or node_id
