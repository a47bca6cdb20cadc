"""Fails a runner in which a key or value was too large for a float16 cache.

All that a rank computes from then on is wrong. It must call `check_kv_range` before any result leaves the process: as
output, as a message to another rank, or as a file.
"""

from exo_cli.engine.core.failure_causes import KV_OVERFLOW, FailureCause
from exo_cli.engine.inference import GroupLostError
from exo_cli.engine.inference.mlx.kernels import has_saturated


def check_kv_range() -> None:
    """Fail the runner if it has clamped a key or value. Recovery then loads the model with a float32 cache."""
    if has_saturated.value:
        raise GroupLostError(KV_OVERFLOW, cause=FailureCause.KV_OVERFLOW)
