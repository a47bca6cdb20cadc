"""The cluster as a placement file: what `exo apply --export` prints."""

from collections import Counter
from collections.abc import Mapping

from exo_cli.engine.core.declaration import Declaration, Replica
from exo_cli.engine.core.desired_state import (
    desired_instances,
    is_obsolete,
    placement_instances,
)
from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.model_spec import ModelSpec
from exo_cli.engine.core.placement.command_line import format_model_table, format_toml_pairs
from exo_cli.engine.core.scheduler.hosts import host_names
from exo_cli.engine.core.scheduler.model_specs import is_broken
from exo_cli.engine.core.scheduler.server_choice import list_servers
from exo_cli.engine.core.state import State


def format_cluster_file(state: State, fixed_slots: Mapping[str, bool]) -> list[str]:
    """Return the lines of the file. `fixed_slots` says, by instance ID, whether a user chose a server's `parallel`."""
    lines = [*_format_models(state), *_format_servers(state, fixed_slots)]
    return lines[1:] or ["[models]"]


def _format_models(state: State) -> list[str]:
    declarations = sorted(state.declarations.values(), key=lambda each: each.model_id)
    # Models are placed in this order, so those that have less choice come first.
    declarations.sort(key=lambda each: not any(spec.nodes for spec in each.revision.specs))
    specs = [spec for declaration in declarations for spec in declaration.revision.specs]
    counts = [count for declaration in declarations for count in _count_unloaded(state, declaration)]
    tables = [format_model_table(_describe_spec(state, spec)) for spec in specs]
    n_tables = Counter(header for header, *_ in tables)
    lines = list[str]()
    for n_unloaded, (header, replicas, *options) in zip(counts, tables, strict=True):
        unloaded = [f"unloaded = {n_unloaded}"] if n_unloaded else []
        lines += ["", f"[{header}]" if n_tables[header] > 1 else header, replicas, *unloaded, *options]
    return lines


def _count_unloaded(state: State, declaration: Declaration) -> list[int]:
    """Return how many replicas of each of the owner's specs do not run. A failed revision has no replicas to count."""
    if declaration.revision.error_message:
        return [0] * len(declaration.revision.specs)
    return [
        sum(_is_unloaded(state, replica) for replica in group.replicas if not replica.is_obsolete)
        for group in declaration.declared_groups
    ]


def _describe_spec(state: State, spec: ModelSpec) -> ModelSpec:
    """Return a spec with the current names of its nodes. It states the engine unless that can only be mlx."""
    has_choice = not engine_profile(spec.engine).is_default or spec.model_card.source == "gguf"
    stated = (*spec.stated, "engine") if has_choice or list_servers(state, [spec.model_id]) else spec.stated
    return copy_with(spec, {"stated": stated, "node_names": host_names(state, spec.nodes)})


def _is_unloaded(state: State, replica: Replica) -> bool:
    """Count a failed replica too, so that applying the file does not retry it."""
    instances = placement_instances(state, replica.placement_id)
    is_unloaded = replica.status == "unloaded" and not replica.is_parked
    return is_unloaded or (bool(instances) and all(is_broken(state, each) for each in instances))


def _format_servers(state: State, fixed_slots: Mapping[str, bool]) -> list[str]:
    lines = list[str]()
    servers = {each.placement_id: each for each in desired_instances(state) if each.is_adopted}
    for instance in servers.values():
        if not instance.is_terminating and not is_obsolete(state, instance):
            lines += ["", "[[adopted]]", *format_toml_pairs(_describe_server(state, instance, fixed_slots))]
    return lines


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
