"""The longest context that fits, at each precision of the KV cache."""

from bisect import bisect_left
from collections.abc import Sequence

from exo_cli.engine.core.lib.frozen import FrozenModel, copy_with
from exo_cli.engine.core.models.gguf_header import GROUP_SIZE
from exo_cli.engine.core.placement.feasibility import CONTEXT_STEP, candidate_context_lengths
from exo_cli.engine.core.placement.plan import Plan
from exo_cli.engine.core.placement.selection import choose_plan
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State


class ContextLimit(FrozenModel):
    """The longest context that fits with `kv_bits`, which is null for an unquantized cache."""

    context_tokens: int
    kv_bits: int | None


def find_context_limits(state: State, command: PlaceInstance, *, above_tokens: int = 0) -> tuple[ContextLimit, ...]:
    """Return the longest context, up to the command's, for its own cache and for each smaller cache that allows more.

    Contexts of at most `above_tokens` are left out.
    """
    wanted_tokens, limits = candidate_context_lengths(command)[-1], list[ContextLimit]()
    for kv_bits in (command.kv_bits, *_list_smaller_kv_bits(command)):
        if above_tokens >= wanted_tokens:
            break
        shortest = (above_tokens // CONTEXT_STEP + 1) * CONTEXT_STEP
        lengths = [*range(shortest, wanted_tokens, CONTEXT_STEP), wanted_tokens]
        if longest := _find_longest(state, copy_with(command, {"kv_bits": kv_bits}), lengths):
            limits.append(ContextLimit(context_tokens=longest, kv_bits=kv_bits))
            above_tokens = longest
    return tuple(limits)


def _list_smaller_kv_bits(command: PlaceInstance) -> list[int]:
    # A cache that mlx cannot quantize is charged in full, so it never allows more.
    can_quantize = command.engine == "mlx" or (
        command.engine == "llamacpp" and command.model_card.head_dim % GROUP_SIZE == 0
    )
    return [bits for bits in (8, 4) if can_quantize and bits < (command.kv_bits or 16)]


def _find_longest(state: State, command: PlaceInstance, lengths: Sequence[int]) -> int | None:
    def is_too_long(context_tokens: int) -> bool:
        plan = choose_plan(state, copy_with(command, {"context_tokens": context_tokens}))
        return not isinstance(plan, Plan) or plan.missing_bytes > 0

    if is_too_long(lengths[0]):
        return None
    return lengths[bisect_left(lengths, True, lo=1, key=is_too_long) - 1]


def describe_context_limits(limits: Sequence[ContextLimit], kv_bits: int | None) -> str:
    """Format limits as `44032 tokens of context, or 65536 with --kv-bits 8`. `kv_bits` is the command's own."""
    return ", or ".join(
        f"{limit.context_tokens}{'' if index else ' tokens of context'}"
        + ("" if limit.kv_bits == kv_bits else f" {'with' if index else 'and'} --kv-bits {limit.kv_bits}")
        for index, limit in enumerate(limits)
    )
