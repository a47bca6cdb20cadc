"""The faults that the search injects."""

from collections.abc import Collection
from typing import NamedTuple

NODE_FAULTS = ("crash", "restart", "sleep", "blip", "full_disk")
CUTS = ("cut", "no_outbound", "no_inbound")
"""One-way cuts: from a node to one peer, to all of them, and from all of them."""


class Fault(NamedTuple):
    """Injecting a fault that is already active heals it.

    Two heal by themselves: a restart, and a blip, which isolates a node for too short a time to be noticed.
    """

    kind: str
    node: str
    peer: str = ""

    def __str__(self) -> str:
        return ":".join(filter(None, self))

    def list_cut_links(self, names: Collection[str]) -> set[tuple[str, str]]:
        outbound = {(self.node, name) for name in names if name != self.node}
        inbound = {link[::-1] for link in outbound}
        by_kind = {
            "cut": {(self.node, self.peer)},
            "no_outbound": outbound,
            "no_inbound": inbound,
            "isolate": outbound | inbound,
            "blip": outbound | inbound,
            "sleep": outbound | inbound,
        }
        return by_kind.get(self.kind, set())


HEAL_ALL = Fault("heal", "all")


def list_faults(node: str, names: Collection[str]) -> list[Fault]:
    faults = [Fault(kind, node) for kind in (*NODE_FAULTS, "isolate", "no_outbound")]
    if len(names) > 2:  # With one peer, these equal `no_outbound` at one end.
        faults += [Fault("no_inbound", node), *(Fault("cut", node, peer) for peer in names if peer != node)]
    return faults
