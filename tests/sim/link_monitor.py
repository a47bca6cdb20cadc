"""The I/O of the real `LinkHealth` on a simulated network: path probes, greetings and beacons."""

from functools import partial
from math import inf
from typing import TYPE_CHECKING

from exo_cli.engine.core.consensus.link_health import GREETING_SECONDS, LinkHealth
from exo_cli.engine.core.health import Condition
from exo_cli.engine.core.protocol.messages import LinkProbe
from exo_cli.engine.core.scheduler.link_diagnosis import PathProbe, PathSample
from exo_cli.engine.core.topology import address_host
from exo_cli.engine.node.discovery import MAX_BEACON_SECONDS

if TYPE_CHECKING:
    from tests.sim.node import SimNode

RTT_SECONDS = 0.001
TIMEOUT_SECONDS = 2.0
BYTES_PER_SECOND = 1_000_000


class SimLinkMonitor:
    """Behaves like the health probes of `LinkProber`, for one incarnation of a node."""

    def __init__(self, node: SimNode) -> None:
        self.node, self.world, self.health = node, node.world, LinkHealth(node.name)
        self._next_beacon_at = -inf

    def poll(self) -> list[Condition]:
        """Start what is due, and return the conditions."""
        replica, health, now = self.node.replica, self.health, self.node.now().seconds
        health.update(replica.state, replica.facts, replica.membership, replica.sought_addresses, now)
        health.record_heartbeats(self.world.routes(self.node).list_live_links(self.world.now))
        for probe in health.pop_due_probes(now):
            sample = self._sample(probe)
            seconds = TIMEOUT_SECONDS if sample.lost or not sample.is_delivered else 0.05
            self.world.call_later(seconds, partial(self._record, probe, sample))
        for address, greeting in health.pop_due_greetings(now):
            self._greet(address, greeting)
        if now >= self._next_beacon_at and health.needs_beacons:
            self._next_beacon_at = now + GREETING_SECONDS
            self._send_beacon()
        for (source, target), loss in self.world.packet_loss.items():
            if source == self.node.name and self.world.chance(loss):  # the kernel counts a retransmission
                health.suspect(address_host(self.world.nodes[target].address), now)
        return health.list_conditions(now)

    def _record(self, probe: PathProbe, sample: PathSample) -> None:
        self.health.record(probe, sample, self.node.now().seconds)

    def _connect(self, address: str) -> SimNode | None:
        """Return the node that accepts a TCP connection, which needs packets in both directions."""
        world, name, peer = self.world, self.node.name, self.world.find_node(address)
        if peer is None or not peer.is_alive or (world.links and not world.links.has_route(name, peer.name, address)):
            return None
        return peer if world.can_connect(name, peer.name) and not world.is_partitioned(peer.name, name) else None

    def _sample(self, probe: PathProbe) -> PathSample:
        if (peer := self._connect(probe.address)) is None:
            return PathSample(probe.handshakes, probe.handshakes, "timed out")
        pair = (self.node.name, peer.name)
        losses = [self.world.packet_loss.get(direction, 0.0) for direction in (pair, pair[::-1])]
        lost = sum(any(map(self.world.chance, losses)) for _ in range(probe.handshakes))
        segment_seconds = inf if pair in self.world.small_mtu else RTT_SECONDS
        rate = BYTES_PER_SECOND if probe.handshakes > 1 and segment_seconds < inf else None
        return PathSample(probe.handshakes, lost, "", RTT_SECONDS, RTT_SECONDS, segment_seconds, bytes_per_second=rate)

    def _greet(self, address: str, greeting: LinkProbe) -> None:
        if (peer := self._connect(address)) and not peer.is_frozen:
            peer.monitors.links.health.record_contact(self.node.name, greeting, peer.now().seconds)
            self.health.record_contact(peer.name, LinkProbe(address=address), self.node.now().seconds)

    def _send_beacon(self) -> None:
        for peer in self.world.nodes.values():
            if peer.is_alive and peer is not self.node and not self.world.is_partitioned(self.node.name, peer.name):
                peer.monitors.links.health.record_beacon(
                    self.node.address, peer.now().seconds, 1.5 * MAX_BEACON_SECONDS
                )
