"""Replicas: the instances that satisfy a command, and anti-affinity between them.

Nodes of one machine fail together, so replicas are counted per host first, and per node only to break ties.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import NamedTuple

from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.instance import Instance, display_value, split_counts
from exo_cli.engine.core.placement.capability_match import has_multimodal
from exo_cli.engine.core.placement.eligibility import is_draining
from exo_cli.engine.core.placement.plan import Plan
from exo_cli.engine.core.placement.pools import has_failed_permanently
from exo_cli.engine.core.placement_options import InstanceOptions, option_values
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import Cordon, State
from exo_cli.engine.core.strategies import AUTO_STRATEGY


def satisfies_command(instance: Instance, command: PlaceInstance) -> bool:
    """Return whether an instance has the model and every option that a command asks for."""
    return (
        instance.model_card.model_id == command.model_card.model_id
        and instance.engine == command.engine
        and (command.adapter is not None or instance.adapter is None)
        and all(
            display_value(value) == display_value(instance.effective_options.get(key))
            for key, value in option_values(command, InstanceOptions).items()
        )
        and len(instance.shards) >= command.min_nodes
        and command.strategy in (None, AUTO_STRATEGY, instance.strategy)
        and (not command.nodes or set(instance.node_ids) <= set(command.nodes))
        and (command.layers is None or _has_split(instance, dict(zip(command.nodes, command.layers, strict=False))))
        and (command.is_default_context or (command.context_tokens or 0) <= instance.context_tokens)
    )


def _has_split(instance: Instance, counts: dict[str, int]) -> bool:
    return counts == dict(zip(instance.node_ids, split_counts(instance.strategy, instance.shards), strict=True))


class Sharing(NamedTuple):
    """How many replicas some nodes would share a host or a node with. Less is better, in the order of the fields.

    `matching` counts only those that satisfy the command. The others may be about to be replaced by it.
    """

    matching: int = 0
    hosts: int = 0
    nodes: int = 0


def _count_replicas(state: State, command: PlaceInstance) -> dict[str, Sharing]:
    """Count the working replicas beside each node. Nodes report their host since protocol 5; older ones get none."""
    hosts = {node_id: node.facts.host.host_id for node_id, node in state.nodes.items() if node.facts.host}
    model_id = (command.adapter or command.model_card).model_id
    matching, by_host, by_node = Counter[str](), Counter[str](), Counter[str]()
    for instance in state.instances.values():
        if instance.served_card.model_id != model_id:
            continue
        if is_draining(state, instance) or has_failed_permanently(state, instance):
            continue
        host_ids = {hosts[node_id] for node_id in instance.node_ids if node_id in hosts}
        matching.update(host_ids if satisfies_command(instance, command) else ())
        by_host.update(host_ids)
        by_node.update(instance.node_ids)
    return {node_id: Sharing(matching[host], by_host[host], by_node[node_id]) for node_id, host in hosts.items()}


def _sum_sharing(counts: Mapping[str, Sharing], node_ids: Iterable[str]) -> Sharing:
    return Sharing(*map(sum, zip(*(counts.get(node_id, Sharing()) for node_id in node_ids), strict=True)))


def measure_sharing(state: State, command: PlaceInstance, node_ids: Iterable[str]) -> Sharing:
    """Return what an instance on `node_ids` would share with the other replicas of the command's model."""
    return _sum_sharing(_count_replicas(state, command), node_ids)


def spread_replicas(
    state: State, command: PlaceInstance, choose: Callable[[State, PlaceInstance], Plan | Rejection]
) -> Plan | Rejection:
    """Return the plan of `choose`, or for an additional replica one that shares less with the others, if that fits.

    All nodes beside a replica are excluded at first, and then admitted one by one, the least crowded first.
    """
    plan = choose(state, command)
    if not command.new or command.layers or isinstance(plan, Rejection) or plan.missing_bytes:
        return plan
    counts = _count_replicas(state, command)
    candidates = sorted(plan.problem.node_ids, key=lambda node_id: counts.get(node_id, Sharing()))
    sharing = _sum_sharing(counts, plan.node_ids)
    if sharing <= _sum_sharing(counts, candidates[: len(plan.shards)]):
        return plan
    n_free = sum(not any(counts.get(node_id, ())) for node_id in candidates)
    for n_admitted in range(max(1, n_free), len(candidates)):
        cordons = dict.fromkeys(candidates[n_admitted:], Cordon())
        other = choose(replace(state, cordons=state.cordons | cordons), command)
        if isinstance(other, Plan) and _can_replace(other, plan) and _sum_sharing(counts, other.node_ids) < sharing:
            return replace(other, problem=replace(other.problem, state=state))
    return plan


def _can_replace(other: Plan, plan: Plan) -> bool:
    """Return whether `other` fits in memory and on disk, and serves every request that `plan` would."""

    def reads_images(each: Plan) -> bool:
        problem = each.problem
        return problem.card.supports("vision") and has_multimodal(problem.state.nodes[each.node_ids[0]].facts)

    return (
        not other.missing_bytes
        and other.context_tokens >= plan.context_tokens
        and other.mapped_bytes <= plan.mapped_bytes
        and len(other.shards_without_disk) <= len(plan.shards_without_disk)
        and reads_images(other) >= reads_images(plan)
    )
