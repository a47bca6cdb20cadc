"""Speed: a guess at how fast a plan answers, from how fast its nodes read their memory.

A plan: which node is to hold which layers, what that takes, and what is missing for it.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from exo_cli.engine.core.ids import instance_id_for, runner_id_for
from exo_cli.engine.core.placement.feasibility import Offer
from exo_cli.engine.core.placement.memory import weight_bytes
from exo_cli.engine.core.shards import Instance, Precision, Shard


@dataclass(frozen=True, slots=True)
class Part:
    """What a node is to hold. `missing_bytes`: what it has too little for that."""

    node_id: str
    layers: range
    memory_bytes: int
    missing_bytes: int
    precision: Precision | None


@dataclass(frozen=True, slots=True)
class Plan:
    """One way to place a model, its parts in order of rank, and the offer that it was chosen from."""

    offer: Offer
    context_tokens: int
    parts: tuple[Part, ...]

    @property
    def missing_bytes(self) -> int:
        """What its nodes have too little of memory in all; 0 when it fits."""
        return sum(part.missing_bytes for part in self.parts)

    def instance(self, command_id: str) -> Instance:
        """The instance that a command with this id makes of it."""
        instance_id, card = instance_id_for(command_id), self.offer.card
        shards = tuple(
            Shard(
                runner_id=runner_id_for(instance_id, rank),
                node_id=part.node_id,
                rank=rank,
                world_size=len(self.parts),
                start_layer=part.layers.start,
                end_layer=part.layers.stop,
                n_layers=card.n_layers,
                memory_bytes=part.memory_bytes,
                precision=part.precision,
            )
            for rank, part in enumerate(self.parts)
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
    """The plan in which these nodes get these layers, in order of rank."""
    return Plan(
        offer,
        context_tokens,
        tuple(_part(offer, context_tokens, node_ids, rank, own) for rank, own in enumerate(layers)),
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
    """How many tokens of one answer may come in a second; None where nobody knows how fast a node reads.

        tokens per second = 1 / sum over nodes (bytes of weights that a token needs / bytes read a second)

    A token needs each weight once and computes little with it, so that reading is what it waits for. (Pope et al.,
    "Efficiently Scaling Transformer Inference", 2022: small batches are bound by memory.) The nodes of a pipeline
    follow each other; of those that share each layer, all at work at once, the slowest counts instead of the sum.
    Caches, networks, what is computed and who else uses the machine are left out.
    `active_share`: the part of a layer's weights that a token needs; a mixture of experts asks a few of them.
    """
    seconds: list[float] = []
    parts = plan.offer.rules.parts(len(plan.parts))
    for rank, part in enumerate(plan.parts):
        speed = plan.offer.state.nodes[part.node_id].facts.bytes_per_second
        if speed is None:
            return None
        on_cpu = plan.offer.wish.engine == "mlx" and plan.offer.on_cpu(part.node_id)
        head, layer = weight_bytes(plan.offer.card, part.precision, on_cpu=on_cpu)
        seconds.append((active_share * layer / parts * len(part.layers) + head * (rank == 0)) / speed)
    whole = sum(seconds) if parts == 1 else max(seconds)
    return 1 / whole if whole else None
