"""The context length of an instance that is placed for one request's minimum, but that all clients then share."""

from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.placement import without_instances
from exo_cli.engine.core.placement.context_length import default_context_plan
from exo_cli.engine.core.placement.proposers.contract import CONTEXT_STEP
from exo_cli.engine.core.placement.score import is_nearly_as_good
from exo_cli.engine.core.scheduler.model_specs import restore_command
from exo_cli.engine.core.scheduler.placement_request import PlacementRequest, plan_request
from exo_cli.engine.core.state import State


def select_shared_context(state: State, request: PlacementRequest, min_tokens: int) -> int:
    """Return the request's own or default context length, or a longer one if that is below `min_tokens`."""
    max_tokens = request.command.model_card.context_length
    min_tokens = min(min_tokens, max_tokens)
    plan = plan_request(state, request)
    if plan:
        default_tokens = default_context_plan(plan).context_tokens
        if default_tokens >= min_tokens:
            return default_tokens
    return _round_up_context(state, request, min_tokens, max_tokens)


def plan_longer_context(state: State, instance: Instance, prompt_tokens: int) -> int | None:
    """Return a context length that is longer than an instance's, and has room for a prompt and its answer.

    Return None if its context is fixed, or if a longer one needs another model's memory or no longer fits on the GPUs.
    """
    used_tokens = max(prompt_tokens, instance.context_tokens)
    min_tokens = min(used_tokens + used_tokens // 4, instance.model_card.context_length)
    if instance.is_foreign or instance.is_pinned or min_tokens <= used_tokens:
        return None
    command = restore_command(state, instance)
    request = PlacementRequest.for_command(command).amend(context_tokens=instance.context_tokens, force=False)
    state = without_instances(state, [instance])
    current = plan_request(state, request)
    longer = plan_request(state, request.amend(context_tokens=min_tokens))
    if not longer or not is_nearly_as_good(longer, current or longer):
        return None
    return min_tokens


def _round_up_context(state: State, request: PlacementRequest, min_tokens: int, max_tokens: int) -> int:
    """Raise `min_tokens` toward the next power of two, so that a growing conversation seldom reloads the model."""
    minimum_plan = plan_request(state, request.amend(context_tokens=min_tokens))
    if not minimum_plan:
        return min_tokens
    next_power_of_two = 1 << (min_tokens - 1).bit_length()
    extra_tokens = min(next_power_of_two, max_tokens) - min_tokens
    while extra_tokens > 0:  # Halve the extra context until it fits on the GPUs about as well as the minimum does.
        plan = plan_request(state, request.amend(context_tokens=min_tokens + extra_tokens))
        if plan and is_nearly_as_good(plan, minimum_plan):
            return min_tokens + extra_tokens
        if extra_tokens < CONTEXT_STEP:
            break
        extra_tokens //= 2
    return min_tokens
