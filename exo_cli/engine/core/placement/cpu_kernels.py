"""Whether placement can count on the fast CPU kernels, which need less memory."""

from collections.abc import Collection

from exo_cli.engine.core.fallbacks import FallbackKind
from exo_cli.engine.core.runners import get_fallbacks
from exo_cli.engine.core.state import State


def have_fast_kernels(state: State, node_ids: Collection[str]) -> bool:
    """Return whether these nodes offer the fast CPU kernels, and none of their runners has found them broken."""
    if not all(state.nodes[node_id].facts.fast_kernels for node_id in node_ids):
        return False
    for runner_id, runner in state.runners.items():
        for fallback in get_fallbacks(runner.status):
            if fallback.kind is FallbackKind.CPU_KERNELS and state.node_of_runner(runner_id) in node_ids:
                return False
    return True
