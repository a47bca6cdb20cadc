"""When a mixture gets llama.cpp's expert cache, and with which prefill batch.

llama.cpp's `--moe-cache-fit` makes the same choices from the memory that is free at that moment. These differ:

- It takes the largest batch that costs at most half of the cache. Here the speed model chooses.
- It leaves the experts of an MTP head in RAM, where the CPU computes them. Here they stay on the card.
- It caches on any number of GPUs of any kind. Here the default is one CUDA card: others wait for the host at every
  layer, and several cards hold most of the experts anyway.
- Without 4 GiB of RAM to spare, it leaves the experts in the mapped file, where the graph cannot read them. Here the
  card then keeps fixed layers, and the RAM must also hold a prompt cache.
- It reads the file with direct I/O if the page cache cannot hold a second copy. The system evicts that copy as needed.
- It leaves 1,096 MiB of the card free after the driver's context. Here the ledger's headroom does that.
"""

from collections.abc import Callable

from exo_cli.engine.core.placement.ledger import RAM
from exo_cli.engine.core.placement.offload import Settings
from exo_cli.engine.core.placement.plan import Plan
from exo_cli.engine.core.placement.workloads import AGENT

_BATCH_TOKENS = (1024, 2048, 4096, 8192)
"""The larger batches to try. Prefill copies the uncached experts to the card once per batch."""
_SPARE_RAM_BYTES = 4 << 30
"""What a default cache must leave for other programs and models, since the system cannot swap pinned RAM."""

PlanIfFits = Callable[[Settings], Plan | None]
"""Plans one layout with some settings. The result is None if it exceeds a budget."""


def has_expert_cache(plan: Plan) -> bool:
    """Return whether a plan caches experts. Only one with a single shard can."""
    offload = plan.shards[0].offload
    return offload is not None and offload.expert_cache_bytes > 0


def estimate_step_seconds(plan: Plan) -> float:
    """Return the mean time of an agent's step without drafts, which depends on both the batch and the cache."""
    return plan.problem.speed.estimate_mean(plan.shards, AGENT).seconds


def leaves_spare_ram(plan_if_fits: PlanIfFits, settings: Settings) -> bool:
    """Return whether the RAM holds all experts and a prompt cache, with `_SPARE_RAM_BYTES` left."""
    plan = plan_if_fits(settings._replace(caches_experts=True).add_prompt_cache())
    if plan is None:
        return False
    [shard] = plan.shards
    ledger = plan.problem.ledger
    return ledger.list_charges(shard.claim)[RAM] + _SPARE_RAM_BYTES <= ledger.budget(shard.node_id)[RAM]


def plan_expert_cache(plan_if_fits: PlanIfFits, settings: Settings, context_tokens: int) -> Plan | None:
    """Return the fastest plan with an expert cache and these settings, or None if there is no room for one."""
    settings = settings._replace(caches_experts=True)
    larger_batches = [batch_tokens for batch_tokens in _BATCH_TOKENS if batch_tokens <= context_tokens]
    plans = list[Plan]()
    for batch_tokens in (settings.gpu_batch_tokens, *larger_batches):
        with_batch = settings._replace(gpu_batch_tokens=batch_tokens)
        plan = plan_if_fits(with_batch)
        if plan is None or not has_expert_cache(plan):
            break
        # A prompt that stays cached saves more than a faster prefill does.
        if plans and plan_if_fits(with_batch.add_prompt_cache()) is None:
            break
        plans.append(plan)
    return min(plans, key=estimate_step_seconds, default=None)
