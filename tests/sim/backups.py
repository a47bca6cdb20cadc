"""Backups of data directories, and their restoration, as a fault that any scenario can draw."""

from collections import defaultdict
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass
from functools import partial
from random import Random

from tests.sim.disk import Disk
from tests.sim.node import SimNode
from tests.sim.world import World

_DISK_FILES = ("header", "base_index", "base_term", "lines", "terms", "vote", "incarnation")


@dataclass(frozen=True)
class Backup:
    """A copy of a node's log, vote and incarnation, and the deletions that the log has."""

    node: SimNode
    files: dict[str, object]
    deleted_placements: frozenset[str]

    def restore(self) -> None:
        """Kill the node if it runs, and put the copy in place of its files. The caller starts it again."""
        node, world = self.node, self.node.world
        if node.is_alive:
            node.kill()
        replaced = node.disk.replay_log()
        world.rolled_back_instances |= {*replaced.instances, *replaced.past_instances, *replaced.pending_placements}
        world.restores += 1
        for name, content in self.files.items():
            setattr(node.disk, name, copy(content))
        node.deleted_placements = set(self.deleted_placements)
        world.log_trace(node.name, f"is restored to record {node.disk.last_index}")


def take_backup(node: SimNode) -> Backup:
    """Copy the files of a node, whether it runs or not."""
    return Backup(node, _copy_files(node.disk), frozenset(node.deleted_placements))


def _copy_files(disk: Disk) -> dict[str, object]:
    return {name: copy(getattr(disk, name)) for name in _DISK_FILES}


def schedule_restores(world: World, until: float) -> None:
    """Back up each node at random times, and up to three times restore one node, some or all, before `until`.

    The choices come from an RNG of their own. Every restored node runs again by `until`.
    """
    rng = Random(f"backups {world.seed}")
    backups = defaultdict[str, list[Backup]](list)

    def back_up(nodes: Sequence[SimNode]) -> None:
        for node in nodes:
            if node.disk.last_index >= 0:
                backups[node.name].append(take_backup(node))

    def restore(nodes: Sequence[SimNode]) -> None:
        for node in nodes:
            if backups[node.name]:
                rng.choice(backups[node.name]).restore()
                world.call_later(min(rng.choice([0.05, 2.0, 15.0]), until - world.now), partial(_start, node))

    nodes, seconds = list(world.nodes.values()), until - world.now
    for _ in range(rng.randint(1, 2)):
        world.call_later(rng.uniform(0.1, 0.5) * seconds, partial(back_up, nodes))
    for _ in range(rng.randint(1, 3)):
        count = rng.choice([1, 1, rng.randint(1, len(nodes)), len(nodes)])
        world.call_later(rng.uniform(0.5, 1.0) * seconds, partial(restore, rng.sample(nodes, count)))


def _start(node: SimNode) -> None:
    if not node.is_alive:
        node.start()
