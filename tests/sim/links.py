"""Simulated networks and link probing. The real `LinkTracker` decides what to measure and report.

All nodes are on the LAN, and optionally on a slow VPN. `n0` and `n1` also share a cable.
"""

from functools import partial

from exo_cli.engine.core.consensus.effects import FactsChanged
from exo_cli.engine.core.events import By
from exo_cli.engine.core.links import best_links
from exo_cli.engine.core.protocol.commands import Submission
from exo_cli.engine.core.scheduler.link_tracker import LinkTracker, Measurement, ProbeStatus, TrackedLink
from exo_cli.engine.core.topology import RING_PORTS, Endpoint, address_host
from exo_cli.engine.node.link_prober import POLL_SECONDS
from tests.sim.node import SimNode
from tests.sim.world import World

CABLED = frozenset({"n0", "n1"})
BYTES_PER_SECOND = {"cable": 1e9, "lan": 1e6, "vpn": 1e5}


def network_of(address: str) -> str:
    return address_host(address).partition(".")[2] or "lan"


class Links:
    """Runs a prober on every node. `cable` is "up", "dropping" or "pulled", which also removes its addresses."""

    def __init__(self, world: World, *, has_vpn: bool = False) -> None:
        self.world, self.cable, self.probes = world, "up", 0
        self.is_router_up, self.has_vpn, world.links = True, has_vpn, self
        self.firewalled: set[str] = set()
        """Nodes whose ring ports are blocked."""
        self.preferred_hosts: set[str] = set()
        self.undocked: set[str] = set()
        """Nodes that have lost their end of the cable, while the other end keeps its address."""
        self.busy_probability = 0.1
        self._trackers: dict[tuple[str, int], LinkTracker] = {}
        self._tick()

    def _tick(self) -> None:
        for node in self.world.nodes.values():
            if node.is_alive and not node.is_frozen:
                self._publish_endpoints(node)
                if node.replica.is_member:
                    self._run_prober(node)
        self.world.call_later(POLL_SECONDS, self._tick)

    def addresses(self, node: SimNode) -> dict[str, str]:
        """Return a node's addresses by network, starting with the advertised one."""
        has_cable = node.name in CABLED and node.name not in self.undocked and self.cable != "pulled"
        others = ("cable",) * has_cable + ("vpn",) * self.has_vpn
        return {network_of(node.address): node.address} | {name: f"{node.name}.{name}:7101" for name in others}

    def networks_between(self, source: str, target: str) -> list[str]:
        """Return the networks that carry packets between two nodes, partitions aside."""
        has_cable = source in CABLED and target in CABLED and self.cable == "up" and not self.undocked
        return ["lan"] * self.is_router_up + ["cable"] * has_cable + ["vpn"] * self.has_vpn

    def has_route(self, source: str, target: str, address: str) -> bool:
        return source == target or network_of(address) in self.networks_between(source, target)

    def schedule_faults(self, until: float) -> None:
        """Change the cable and switch the router off at random times. The router is back at `until`."""
        world = self.world
        for _ in range(world.rng.randint(0, 4)):
            cable = world.rng.choice(["up", "up", "dropping", "pulled"])
            world.call_later(world.rng.uniform(0, until), partial(self._change, "cable", cable))
        for _ in range(world.rng.randint(0, 2)):
            start, seconds = world.rng.uniform(0, until), world.rng.choice([2.0, 8.0, 25.0])
            world.call_later(start, partial(self._change, "is_router_up", False))
            world.call_later(min(until, start + seconds), partial(self._change, "is_router_up", True))

    def _change(self, name: str, value: object) -> None:
        self.world.log_trace("", name, value)
        setattr(self, name, value)

    def probe_endpoints(self, node: SimNode) -> None:
        """Put a node's current addresses in its facts. A real node does so when it starts, and then periodically."""
        endpoints = tuple(
            Endpoint(address=address, interface=name, is_preferred=address_host(address) in self.preferred_hosts)
            for name, address in self.addresses(node).items()
        )
        node.facts = node.facts.model_copy(update={"endpoints": endpoints})

    def _publish_endpoints(self, node: SimNode) -> None:
        self.probe_endpoints(node)
        if node.facts.endpoints != node.replica.facts.endpoints:
            node.deliver(FactsChanged(node.facts))

    def _run_prober(self, node: SimNode) -> None:
        tracker = self._trackers.setdefault((node.name, node.incarnation), LinkTracker(node.name))
        state, now = node.replica.state, node.now().seconds
        for link in tracker.take_due(state, now):
            tracker.record(link, self._probe(node, link), now)
        tracker.set_faults(node.monitors.links.health.faults(now))
        if report := tracker.pending_report(state):
            command_id = f"links-{node.name}-{round(self.world.now * 10)}"
            node.submit(Submission(command_id=command_id, by=By(node=node.name), command=report), lambda _: None)

    def _probe(self, node: SimNode, link: TrackedLink) -> Measurement | ProbeStatus:
        self.probes += 1
        sink, network = self.world.nodes[link.sink], network_of(link.address)
        has_route = link.address in self.addresses(sink).values() and self.has_route(node.name, sink.name, link.address)
        if not has_route or not sink.is_alive or not self.world.can_connect(node.name, sink.name):
            return ProbeStatus.FAILED
        if sink.is_frozen or self.world.chance(self.busy_probability):
            return ProbeStatus.BUSY
        noise = self.world.rng.uniform(0.85, 1.15)
        if sink.name in self.firewalled:
            return Measurement(0.001 * noise, None, network, RING_PORTS[0])
        return Measurement(0.001 * noise, int(BYTES_PER_SECOND[network] * noise), network)

    def check_converged(self) -> None:
        """Check that every pair, and every hop of a ready ring, uses the cable exactly if it can."""
        state = self.world.nodes["n0"].replica.state
        hops = [(edge.source, edge.sink, edge.address) for edge in best_links(state).values() if not edge.is_broken]
        assert len(hops) == len(state.nodes) * (len(state.nodes) - 1)
        hops += [
            (instance.shards[shard.rank - 1].node_id, shard.node_id, runner.ring_endpoint)
            for instance in state.instances.values()
            for shard in instance.shards
            if (runner := state.runners.get(shard.runner_id)) and runner.status.type == "RunnerReady"
        ]
        for source, sink, address in hops:
            assert (".cable" in address) == ({source, sink} == CABLED and self.cable == "up"), (source, sink, address)
