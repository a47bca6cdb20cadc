"""Learned memory limits: how much a pool holds, after a runner has found less room there than its node reported."""

from datetime import datetime, timedelta

from exo_cli.engine.core.devices import Bytes, DeviceId
from exo_cli.engine.core.ids import Identifier, ModelName
from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.core.lib.units import format_bytes

MAX_MEMORY_LIMITS = 256
LIMIT_LIFETIME = timedelta(days=7)
"""A limit may come from a program that has since exited, or from a driver that has since been repaired."""
_GROWTH_DIVISOR = 8


class MemoryLimit(FrozenModel):
    """The most that instances may reserve together in a node's RAM, or on one of its GPUs.

    Attributes:
        device_id: The GPU, or null for the RAM.
        model_id: The only model whose plans it limits, or null for all.
        size_bytes: What the pool offered to runners at the time, according to its node.
        since: When it was logged. The reducer sets it.
    """

    node_id: Identifier
    device_id: DeviceId | None = None
    model_id: ModelName | None = None
    limit_bytes: Bytes
    size_bytes: Bytes
    since: datetime | None = None

    @property
    def key(self) -> tuple[str | None, ...]:
        """The fields in which a limit equals the one that it replaces."""
        return self.node_id, self.device_id, self.model_id

    def holds_at(self, size_bytes: int) -> bool:
        """Return whether the limit applies to a pool of this size. If the pool has grown, the shortage is over."""
        return size_bytes <= self.size_bytes + self.size_bytes // _GROWTH_DIVISOR

    def describe(self, host: str) -> str:
        """Return a clause such as `gpu0 of desk is limited to 9.1 GiB`."""
        scope = " for this model" if self.model_id else ""
        return f"{self.device_id or 'the RAM'} of {host} is limited to {format_bytes(self.limit_bytes)}{scope}"
