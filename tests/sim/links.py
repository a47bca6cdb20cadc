"""Simulated link probing. `n0` and `n1` share a cable; the real `LinkTracker` decides what to probe and report."""

from exo_cli.engine.core.consensus.effects import FactsChanged
from exo_cli.engine.core.events import By
from exo_cli.engine.core.links import best_address
from exo_cli.engine.core.protocol.commands import Submission
from exo_cli.engine.core.scheduler.link_tracker import LinkTracker, Measurement, ProbeStatus, TrackedLink
from exo_cli.engine.core.topology import Endpoint, address_host
from exo_cli.engine.node.link_prober import POLL_SECONDS
from tests.sim.node import SimNode
from tests.sim.world import World

CABLED = frozenset({"n0", "n1"})


class Links:
    """Runs a prober on every node. `cable` is "up", "dropping" or "pulled", which also removes its addresses."""

    def __init__(self, world: World) -> None:
        self.world, self.cable, self.probes = world, "up", 0
        self.preferred_hosts: set[str] = set()
        self.undocked: set[str] = set()
        """Nodes that have lost their end of the cable, while the other end keeps its address."""
        self.busy_probability = 0.1
        self._trackers: dict[tuple[str, int], LinkTracker] = {}
        self._tick()

    def _tick(self) -> None:
        for node in self.world.nodes.values():
            if node.is_alive and not node.is_frozen and node.replica.is_member:
                self._publish_endpoints(node)
                self._run_prober(node)
        self.world.call_later(POLL_SECONDS, self._tick)

    def _publish_endpoints(self, node: SimNode) -> None:
        addresses = {"lan": node.address}
        if node.name in CABLED - self.undocked and self.cable != "pulled":
            addresses["cable"] = f"{node.name}.cable:7101"
        endpoints = tuple(
            Endpoint(address=address, interface=name, is_preferred=address_host(address) in self.preferred_hosts)
            for name, address in addresses.items()
        )
        if endpoints != node.replica.facts.endpoints:
            node.facts = node.facts.model_copy(update={"endpoints": endpoints})
            node.deliver(FactsChanged(node.facts))

    def _run_prober(self, node: SimNode) -> None:
        tracker = self._trackers.setdefault((node.name, node.incarnation), LinkTracker(node.name))
        state, members, now = node.replica.state, node.replica.membership, node.now().seconds
        for link in tracker.take_due(state, now):
            is_alive = members.is_alive(link.sink, now) or members.is_indirectly_reachable(link.sink, state, now)
            tracker.record(link, self._probe(node, link), now, is_peer_alive=is_alive)
        if report := tracker.pending_report(state):
            command_id = f"links-{node.name}-{round(self.world.now * 10)}"
            node.submit(Submission(command_id=command_id, by=By(node=node.name), command=report), lambda _: None)

    def _probe(self, node: SimNode, link: TrackedLink) -> Measurement | ProbeStatus:
        self.probes += 1
        sink, is_cable = self.world.nodes[link.sink], ".cable" in link.address
        has_cable = node.name in CABLED and self.cable == "up" and not self.undocked
        has_route = has_cable if is_cable else link.address == sink.address
        if not has_route or not sink.is_alive or self.world.is_partitioned(node.name, sink.name):
            return ProbeStatus.FAILED
        if sink.is_frozen or self.world.chance(self.busy_probability):
            return ProbeStatus.BUSY
        if not link.needs_measurement:
            return ProbeStatus.OK
        noise = self.world.rng.uniform(0.85, 1.15)
        return Measurement(0.001 * noise, int((1e9 if is_cable else 1e6) * noise), "cable" if is_cable else "lan")

    def check_converged(self) -> None:
        """Check that every pair, and every hop of a ready ring, uses the cable exactly if it can."""
        state = self.world.nodes["n0"].replica.state
        hops = [(edge.source, edge.sink, best_address(state, edge.source, edge.sink)) for edge in state.edges.values()]
        assert len(set(hops)) == len(state.nodes) * (len(state.nodes) - 1)
        hops += [
            (instance.shards[shard.rank - 1].node_id, shard.node_id, runner.ring_endpoint)
            for instance in state.instances.values()
            for shard in instance.shards
            if (runner := state.runners.get(shard.runner_id)) and runner.status.type == "RunnerReady"
        ]
        for source, sink, address in hops:
            assert (".cable" in address) == ({source, sink} == CABLED and self.cable == "up"), (source, sink, address)
