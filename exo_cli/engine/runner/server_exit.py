"""The wait for a hosted server after its runner has exited. Its reservation ends only when this has."""

import time

from exo_cli.engine.core.instance import Shard
from exo_cli.engine.system.gpu.nvidia import list_nvidia_cards
from exo_cli.engine.system.runner_processes import (
    MarkedProcess,
    kill_processes,
    list_marked_processes,
    wait_for_keepers,
)

_KILL_SECONDS, _DRIVER_SECONDS = 30.0, 10.0
_POLL_SECONDS = 0.05
_NOISE_BYTES = 256 << 20
"""What a desktop may take or give back on a card meanwhile."""


def read_free_vram_bytes(shard: Shard) -> int:
    """Return the free memory of all NVIDIA cards, whose driver frees it some time after its process has gone."""
    return sum(card.free_bytes or 0 for card in list_nvidia_cards()) if shard.devices else 0


def wait_for_server(home_id: str, shard: Shard, free_vram_bytes: int) -> None:
    """Block until a runner's processes have gone, and the cards have `free_vram_bytes` again, or time is up.

    The keeper ends the processes. If it was killed too, they are killed here.
    """

    def list_processes() -> list[MarkedProcess]:
        return [each for each in list_marked_processes(home_id) if each.runner_id == shard.runner_id]

    wait_for_keepers(list_processes())
    deadline = time.monotonic() + _KILL_SECONDS
    while (processes := list_processes()) and time.monotonic() < deadline:
        kill_processes(processes, _KILL_SECONDS)
    deadline = time.monotonic() + _DRIVER_SECONDS
    while read_free_vram_bytes(shard) < free_vram_bytes - _NOISE_BYTES and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)
