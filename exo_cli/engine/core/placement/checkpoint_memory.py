"""Spend part of the RAM that a finished llama.cpp plan leaves on more checkpoints, which decide nothing else."""

from dataclasses import replace

from exo_cli.engine.core.placement.ledger import NODE_LIMIT, RAM
from exo_cli.engine.core.placement.offload import N_CHECKPOINTS, count_checkpoint_bytes
from exo_cli.engine.core.placement.plan import Plan

MAX_CHECKPOINTS = 64
"""Per slot. A step adds two to four, so these serve a turn of 16 to 32 steps."""
_SPARE_RAM_DIVISOR = 4


def add_checkpoints(plan: Plan) -> Plan:
    """Return the plan with as many checkpoints as a quarter of rank 0's spare RAM holds."""
    if not (set_bytes := _count_set_bytes(plan)):
        return plan
    spare = plan.problem.ledger.budget(plan.shards[0].node_id, [shard.claim for shard in plan.shards])
    spare_bytes = min(spare[pool] for pool in (RAM, NODE_LIMIT) if pool in spare)
    return _resize(plan, min(MAX_CHECKPOINTS, N_CHECKPOINTS + spare_bytes // _SPARE_RAM_DIVISOR // set_bytes))


def remove_added_checkpoints(plan: Plan) -> Plan:
    """Undo `add_checkpoints`."""
    return _resize(plan, N_CHECKPOINTS) if _count_set_bytes(plan) else plan


def _count_set_bytes(plan: Plan) -> int:
    """Return the size of a checkpoint for each slot and for a slot's copy, or 0 if the plan has no prompt cache."""
    offload = plan.shards[0].offload
    if offload is None or not offload.prompt_cache_bytes:
        return 0
    return (offload.n_slots + 1) * count_checkpoint_bytes(plan.problem.command, plan.context_tokens)


def _resize(plan: Plan, n_checkpoints: int) -> Plan:
    first, *others = plan.shards
    assert first.offload is not None, "only llama.cpp's plans have checkpoints"
    n_added = n_checkpoints - first.offload.n_checkpoints
    checkpoint_bytes = count_checkpoint_bytes(plan.problem.command, plan.context_tokens)
    prompt_cache_bytes = first.offload.prompt_cache_bytes + n_added * checkpoint_bytes
    offload = first.offload.model_copy(
        update={"n_checkpoints": n_checkpoints, "prompt_cache_bytes": prompt_cache_bytes}
    )
    resized = first._replace(offload=offload, memory_bytes=first.memory_bytes + n_added * _count_set_bytes(plan))
    return replace(plan, shards=(resized, *others))
