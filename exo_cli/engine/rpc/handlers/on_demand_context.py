"""The context length of an instance that is placed for one request's minimum, but that all clients then share."""

from exo_cli.engine.core.placement.context_length import default_context_plan, with_context
from exo_cli.engine.core.placement.feasibility import CONTEXT_STEP
from exo_cli.engine.core.placement.plan import Plan
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.scheduler.instances import plan_with_evictions
from exo_cli.engine.core.state import State


def select_shared_context(state: State, command: PlaceInstance, min_tokens: int) -> int:
    """Return the context for a command that need not have one: its own or the default, if that has `min_tokens`.

    Otherwise, go as far toward the next power of two as fits, so that a growing conversation seldom loads it again.
    """
    min_tokens = min(min_tokens, command.model_card.context_length)
    plan = plan_with_evictions(state, command)[1]
    if isinstance(plan, Plan) and (default_tokens := default_context_plan(plan).context_tokens) >= min_tokens:
        return default_tokens
    headroom = min(1 << (min_tokens - 1).bit_length(), command.model_card.context_length) - min_tokens
    while headroom > 0:
        plan = plan_with_evictions(state, with_context(command, min_tokens + headroom))[1]
        if isinstance(plan, Plan) and not plan.missing_bytes:
            return min_tokens + headroom
        headroom = headroom // 2 if headroom >= CONTEXT_STEP else 0
    return min_tokens
