"""The JSON view of runners' fallbacks: the features, such as a GPU or batching, that a runner has to do without."""

from exo_cli.engine.core.failure_causes import KV_OVERFLOW
from exo_cli.engine.core.fallbacks import FALLBACK_TYPES, Fallback, FallbackKind
from exo_cli.engine.core.hints import Hint, split_hint
from exo_cli.engine.core.instance import Instance, Shard
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.runners import get_fallbacks
from exo_cli.engine.core.state import State


def fallback_items(state: State, instance: Instance, shard: Shard) -> list[rpc.Fallback]:
    """Return the fallbacks of a shard's runner, each with its cause, cost and remedy."""
    runner = state.runners.get(shard.runner_id)
    if runner is None:
        return []
    host = state.name_of(shard.node_id)
    items = list[rpc.Fallback]()
    model = instance.served_card.model_id
    fallbacks = get_fallbacks(runner.status)
    if instance.dropped_drafts and shard.rank == 0:
        fallbacks += (instance.dropped_drafts,)
    if instance.has_float32_cache and shard.rank == 0:
        fallbacks += (Fallback(kind=FallbackKind.FLOAT16_CACHE, cause=KV_OVERFLOW),)
    for fallback in fallbacks:
        fallback_type = FALLBACK_TYPES[fallback.kind]
        diagnostic = fallback_type.template.fill(runner=shard.runner_id, model=model)
        remedy = fallback.remedy or diagnostic.remedy
        command, _ = split_hint(remedy)
        if command and len(state.nodes) > 1:
            remedy = Hint(remedy, f"on {host}")  # say on which machine to run the command
        items.append(
            {
                "kind": fallback.kind.value,
                "runner_id": shard.runner_id,
                "message": f"{model} on {host} {diagnostic.cause}",
                "cause": fallback.cause,
                "cost": fallback_type.cost,
                "remedy": remedy,
            }
        )
    return items
