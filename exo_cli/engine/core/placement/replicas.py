"""Replicas: the instances that satisfy a command, and anti-affinity between them.

Nodes of one machine fail together, so replicas are counted per host first, and per node only to break ties.
"""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from exo_cli.engine.core.instance import Instance, display_value, split_counts
from exo_cli.engine.core.placement.eligibility import is_draining
from exo_cli.engine.core.placement.ledger import Ledger, has_failed_permanently
from exo_cli.engine.core.placement_options import InstanceOptions, option_values
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.strategies import AUTO_STRATEGY


def satisfies_command(instance: Instance, command: PlaceInstance) -> bool:
    """Return whether an instance has the model and every option that a command asks for."""
    return (
        instance.model_card.model_id == command.model_card.model_id
        and not instance.is_terminating
        and instance.engine == command.engine
        and _has_options(instance, command)
        and len(instance.shards) >= command.min_nodes
        and command.strategy in (None, AUTO_STRATEGY, instance.strategy)
        and _is_on_allowed_nodes(instance, command)
        and _has_requested_split(instance, command)
        and (command.is_default_context or instance.context_tokens >= (command.context_tokens or 0))
    )


def _has_options(instance: Instance, command: PlaceInstance) -> bool:
    """Return whether an instance has every option that a command sets, and no adapter unless the command names one."""
    if command.adapter is None and instance.adapter is not None:
        return False
    requested = option_values(command, InstanceOptions).items()
    return all(display_value(value) == display_value(instance.effective_options.get(key)) for key, value in requested)


def _is_on_allowed_nodes(instance: Instance, command: PlaceInstance) -> bool:
    return not command.nodes or set(instance.node_ids) <= set(command.nodes)


def _has_requested_split(instance: Instance, command: PlaceInstance) -> bool:
    if command.layers is None:
        return True
    requested = dict(zip(command.nodes, command.layers, strict=False))
    return requested == dict(zip(instance.node_ids, split_counts(instance.strategy, instance.shards), strict=True))


class Sharing(NamedTuple):
    """How many replicas some nodes would share a host or a node with. Less is better, in the order of the fields.

    `matching` counts only those that satisfy the command. The others may be about to be replaced by it.
    """

    matching: int = 0
    hosts: int = 0
    nodes: int = 0


class ReplicaCounter:
    """Counts the working replicas of a command's model on each host and node."""

    def __init__(self, state: State, command: PlaceInstance, ledger: Ledger) -> None:
        self._ledger = ledger
        self._satisfying_by_host = Counter[str]()  # Only the replicas that satisfy the command.
        self._by_host = Counter[str]()
        self._by_node = Counter[str]()
        model_id = command.served_card.model_id
        declaration = state.declarations.get(model_id)
        obsolete_ids = declaration.obsolete_ids if declaration else ()  # These may differ only in weights.
        for instance in state.instances.values():
            if instance.served_card.model_id != model_id:
                continue
            if is_draining(state, instance) or has_failed_permanently(state, instance):
                continue
            if command.strategy == AUTO_STRATEGY and len(instance.shards) > 1 and instance.placement_id in obsolete_ids:
                continue  # Counting it would favor fewer nodes, so any rollout would undo a split that won on speed.
            host_ids = {ledger.host_id(node_id) for node_id in instance.node_ids if node_id in state.nodes}
            has_same_context = command.is_default_context or command.context_tokens in (None, instance.context_tokens)
            if has_same_context and satisfies_command(instance, command) and instance.placement_id not in obsolete_ids:
                self._satisfying_by_host.update(host_ids)
            self._by_host.update(host_ids)
            self._by_node.update(instance.node_ids)

    def measure_sharing(self, node_ids: Sequence[str]) -> Sharing:
        """Count the replicas with which an instance on `node_ids` would share a host or a node.

        `hosts` and `nodes` count every replica of the model. `matching` is like `hosts`, but counts only the replicas
        that satisfy the command, with the engine and options that it asks for.
        """
        host_ids = [self._ledger.host_id(node_id) for node_id in node_ids]
        return Sharing(
            matching=sum(self._satisfying_by_host[host_id] for host_id in host_ids),
            hosts=sum(self._by_host[host_id] for host_id in host_ids),
            nodes=sum(self._by_node[node_id] for node_id in node_ids),
        )
