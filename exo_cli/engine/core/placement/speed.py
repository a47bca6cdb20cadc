"""Speed: a guess at how fast a plan answers, from how fast its nodes read their memory."""

from exo_cli.engine.core.placement.memory import weight_bytes
from exo_cli.engine.core.placement.plan import Plan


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
