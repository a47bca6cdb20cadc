"""Placement plans: the layers and memory assigned to each node, and the estimated decode speed."""

from collections.abc import Sequence
from dataclasses import dataclass

from exo_cli.engine.core.ids import instance_id_for, runner_id_for
from exo_cli.engine.core.placement.feasibility import Offer
from exo_cli.engine.core.placement.memory import weight_bytes
from exo_cli.engine.core.shards import Instance, Precision, Shard


@dataclass(frozen=True, slots=True)
class Part:
    """One node's layers in a plan. `missing_bytes` is the node's memory shortfall."""

    node_id: str
    layers: range
    memory_bytes: int
    missing_bytes: int
    precision: Precision | None


@dataclass(frozen=True, slots=True)
class Plan:
    """A solution to a placement problem, with its shards in rank order."""

    offer: Offer
    context_tokens: int
    parts: tuple[Part, ...]

    @property
    def missing_bytes(self) -> int:
        """The total memory shortfall; 0 if the plan fits."""
        return sum(shard.missing_bytes for shard in self.parts)

    def instance(self, command_id: str) -> Instance:
        """Create the instance for this plan, deriving its IDs from `command_id`."""
        instance_id, card = instance_id_for(command_id), self.offer.card
        shards = tuple(
            Shard(
                runner_id=runner_id_for(instance_id, rank),
                node_id=shard.node_id,
                rank=rank,
                world_size=len(self.parts),
                start_layer=shard.layers.start,
                end_layer=shard.layers.stop,
                n_layers=card.n_layers,
                memory_bytes=shard.memory_bytes,
                precision=shard.precision,
            )
            for rank, shard in enumerate(self.parts)
        )
        return Instance(
            instance_id=instance_id,
            model_card=card,
            strategy=self.offer.strategy,
            engine=self.offer.wish.engine,
            context_tokens=self.context_tokens,
            shards=shards,
            keep_alive_seconds=self.offer.wish.keep_alive_seconds,
        )


def planned(offer: Offer, context_tokens: int, node_ids: Sequence[str], layers: Sequence[range]) -> Plan:
    """Build the plan that assigns `layers[rank]` to `node_ids[rank]`."""
    return Plan(
        offer,
        context_tokens,
        tuple(_part(offer, context_tokens, node_ids, rank, shard_layers) for rank, shard_layers in enumerate(layers)),
    )


def _part(offer: Offer, context_tokens: int, node_ids: Sequence[str], rank: int, layers: range) -> Part:
    on_cpu, usable = offer.on_cpu(node_ids[rank]), offer.memory[node_ids[rank]].usable_bytes

    def size(precision: Precision | None) -> int:
        cost = offer.cost(context_tokens, len(node_ids), on_cpu=on_cpu, precision=precision)
        return cost.of(len(layers), is_first=rank == 0)

    precision: Precision | None = None
    if on_cpu and offer.wish.engine == "mlx" and offer.state.nodes[node_ids[rank]].facts.widens:
        precision = "float32" if size("float32") <= usable else "stored"
    needed = size(precision)
    return Part(node_ids[rank], layers, needed, max(0, needed - usable), precision)


def tokens_per_second(plan: Plan, active_share: float = 1.0) -> float | None:
    """Estimate the decode speed of one request, or return None if a node's memory bandwidth is unknown.

        tokens per second = 1 / sum over nodes (weight bytes read per token / bandwidth)

    Decoding small batches is memory-bound (Pope et al., "Efficiently Scaling Transformer Inference", 2022). Pipeline
    stages add up; with tensor parallelism the slowest rank counts. Caches, network, compute and other load are ignored.
    `active_fraction` is the fraction of a layer's weights used per token (below 1 for a mixture of experts).
    """
    seconds: list[float] = []
    tp_size = plan.offer.rules.parts(len(plan.parts))
    for rank, shard in enumerate(plan.parts):
        bandwidth = plan.offer.state.nodes[shard.node_id].facts.bytes_per_second
        if bandwidth is None:
            return None
        on_cpu = plan.offer.wish.engine == "mlx" and plan.offer.on_cpu(shard.node_id)
        head, layer = weight_bytes(plan.offer.card, shard.precision, on_cpu=on_cpu)
        seconds.append((active_share * layer / tp_size * len(shard.layers) + head * (rank == 0)) / bandwidth)
    token_seconds = sum(seconds) if tp_size == 1 else max(seconds)
    return 1 / token_seconds if token_seconds else None
