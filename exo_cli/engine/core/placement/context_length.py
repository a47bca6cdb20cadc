"""The default context length of a new instance.

The node that accepts a placement writes the default into the command. That takes several runs of the pipeline, which
would hold up the master. For a command without a context, the master stops at `CONTEXT_DEFAULT`.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import cache

from exo_cli.engine.core.placement.checkpoint_memory import remove_added_checkpoints
from exo_cli.engine.core.placement.pipeline import choose_plan
from exo_cli.engine.core.placement.plan import Plan
from exo_cli.engine.core.placement.proposers import create_proposer
from exo_cli.engine.core.placement.proposers.contract import CONTEXT_DEFAULT, CONTEXT_STEP, Layout
from exo_cli.engine.core.placement.score import keeps_safeguards
from exo_cli.engine.core.placement.workloads import AGENT_CONTEXT_TOKENS

_STEP_TOKENS = 4096
_SLACK_DIVISOR, _MAX_CUT_DIVISOR = 16, 8


def default_context_plan(plan: Plan) -> Plan:
    """Return the plan at the default context: extended as far as memory allows, then shortened to leave some slack.

    The master will choose the same plan. A plan that has an explicit context, or does not fit, is returned as it is.
    """
    if plan.problem.command.context_tokens or plan.missing_bytes:
        return plan
    plan = extend_context(plan)
    context_tokens = _shorten_for_slack(plan)
    if context_tokens == plan.context_tokens:
        return plan
    return _replan(plan, context_tokens) or plan


def _replan(plan: Plan, context_tokens: int) -> Plan | None:
    """Return the best plan for the same command with a context of `context_tokens`, or None if no plan fits."""
    problem = plan.problem
    # `is_default_context` records that exo chose this length, and not the user.
    command = problem.command.model_copy(update={"context_tokens": context_tokens, "is_default_context": True})
    scope = problem.scope._replace(memo=None)  # The memo caches results that are valid only for the original command.
    new_plan = choose_plan(problem.state, command, scope)
    return new_plan if isinstance(new_plan, Plan) and not new_plan.missing_bytes else None


def _rebuild(plan: Plan, context_tokens: int) -> Plan:
    """Return a plan's layout with another context, whether or not that fits."""
    layout = Layout(plan.node_ids, [shard.layers for shard in plan.shards], plan.shares)
    return create_proposer(plan.problem).build(layout, context_tokens)


def _shorten_for_slack(plan: Plan) -> int:
    """Return a context length with which the plan would still fit if its nodes had 1/16 less free memory.

    The context shrinks by at most 1/8. One that has reached the model's limit or `AGENT_CONTEXT_TOKENS` is kept.
    """
    problem = plan.problem
    longest = plan.context_tokens
    if longest >= min(AGENT_CONTEXT_TOKENS, problem.card.context_length):
        return longest

    def usable_bytes_less_slack(node_id: str) -> int:
        memory = problem.memory[node_id]
        return memory.usable_bytes - memory.free_bytes // _SLACK_DIVISOR

    shortest = longest - longest // _MAX_CUT_DIVISOR
    lengths = range(longest, shortest - 1, -CONTEXT_STEP)
    for context_tokens in lengths:
        shards = _rebuild(plan, context_tokens).shards
        if all(shard.memory_bytes <= usable_bytes_less_slack(shard.node_id) for shard in shards):
            return context_tokens
    return lengths[-1]


def extend_context(plan: Plan) -> Plan:
    """Return a plan with a longer context, or `plan` if the user chose its context or the context cannot grow.

    The context grows in two phases. Neither phase may need more nodes, give up a GPU or change the precision.
    1. Up to `AGENT_CONTEXT_TOKENS`, which coding agents need, the plan may move to other nodes and fill their memory.
    2. Beyond that, the plan must stay where it is, and leave half of each memory pool to other models and requests.
    """
    max_tokens = plan.problem.card.context_length
    if plan.problem.command.context_tokens or plan.missing_bytes:
        return plan
    # `plan` was made with a context of `CONTEXT_DEFAULT`, unless memory or the model allowed only a shorter one.
    if plan.context_tokens != CONTEXT_DEFAULT or plan.context_tokens >= max_tokens:
        return plan
    agent_tokens = min(max_tokens, AGENT_CONTEXT_TOKENS)
    agent_plan = _find_longest(plan, agent_tokens, accepts=lambda longer: _is_as_good(longer, plan))
    if agent_plan.context_tokens < AGENT_CONTEXT_TOKENS:  # Memory or the model's limit has ended phase 1 early.
        return agent_plan
    if plan.problem.command.overcommit:  # Other programs would pay for the rest.
        return agent_plan

    def is_acceptable(longer: Plan) -> bool:
        has_same_nodes = {*longer.node_ids} == {*agent_plan.node_ids}
        if not has_same_nodes or not _is_as_good(longer, agent_plan):
            return False
        return _leaves_room(longer) or _leaves_room(_without_default_drafts(longer))

    return _find_longest(agent_plan, max_tokens, is_acceptable)


def _without_default_drafts(plan: Plan) -> Plan:
    """Return the plan without its default drafts, which get only the memory that the context leaves."""
    offload = plan.shards[0].offload
    if offload is None or not offload.defaults_to_lookup:
        return plan
    problem = plan.problem
    command = problem.command.model_copy(update={"draft": "none"})
    plain = choose_plan(problem.state, command, problem.scope._replace(memo=None))
    return plain if isinstance(plain, Plan) else plan


def _find_longest(plan: Plan, max_tokens: int, accepts: Callable[[Plan], bool]) -> Plan:
    """Bisect for the longest context up to `max_tokens` whose plan `accepts` allows. Return that plan, or `plan`."""

    @cache
    def try_length(context_tokens: int) -> Plan | None:
        longer = _replan(plan, min(context_tokens, max_tokens))
        return longer if longer and accepts(longer) else None

    # The last length may overshoot, and `try_length` clamps it to `max_tokens`.
    lengths = range(plan.context_tokens + _STEP_TOKENS, max_tokens + _STEP_TOKENS, _STEP_TOKENS)
    if lengths and (longest := try_length(lengths[-1])):  # No search is needed if the maximum is accepted.
        return longest
    first_rejected = bisect_left(lengths, True, key=lambda length: try_length(length) is None)
    if first_rejected == 0:
        return plan
    return try_length(lengths[first_rejected - 1]) or plan


def _is_as_good(longer: Plan, plan: Plan) -> bool:
    """Return whether the plan with a `longer` context has the same kind of layout as `plan`, and no new drawback."""
    if len(longer.shards) > len(plan.shards) and longer.may_win_on_speed:
        longer = _replan_as_pipeline(longer)  # The context may fit as few nodes as before, but other ones.
    if len(longer.shards) > len(plan.shards):
        # A split may have won on time. What counts is that the context does not need it.
        longer = _rebuild(plan, longer.context_tokens)
    elif len(longer.shards) < len(plan.shards) and not any(shard.has_cpu_layers for shard in longer.shards):
        return not longer.mapped_bytes and keeps_safeguards(longer, plan)  # Fewer nodes have won on time.
    return _summarize_layout(longer) == _summarize_layout(plan) and keeps_safeguards(longer, plan)


def _replan_as_pipeline(plan: Plan) -> Plan:
    """Return the plan that the same command gets if speed cannot justify a split, or `plan` if that does not fit."""
    problem = plan.problem
    command = problem.command.model_copy(update={"strategy": "pipeline"})
    pipeline = choose_plan(problem.state, command, problem.scope._replace(memo=None))
    return pipeline if isinstance(pipeline, Plan) and not pipeline.missing_bytes else plan


def _summarize_layout(plan: Plan) -> tuple[bool, bool, Sequence[tuple[bool, str]]]:
    """Return whether a plan uses a GPU and the disk, and each rank's use of the CPU and its precision."""
    ranks = sorted((shard.has_cpu_layers, shard.precision or "") for shard in plan.shards)
    return plan.uses_gpu, bool(plan.mapped_bytes), ranks


def _leaves_room(plan: Plan) -> bool:
    """Return whether each shard takes at most half of what is available in each memory pool, such as RAM or a GPU.

    A llama.cpp plan must also serve several requests at a time, and spill no weights from the GPUs into RAM.
    """
    offload = plan.shards[0].offload
    if offload is not None and (offload.n_slots == 1 or 0 < plan.gpu_fraction < 1):
        return False
    ledger = plan.problem.ledger
    for shard in remove_added_checkpoints(plan).shards:
        available_by_pool = ledger.budget(shard.node_id)
        for pool, needed_bytes in ledger.list_charges(shard.claim).items():
            if pool in available_by_pool and 2 * needed_bytes > available_by_pool[pool]:
                return False
    return True
