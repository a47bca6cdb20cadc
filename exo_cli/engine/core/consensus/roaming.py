"""Address changes of a running node.

Peers hear a node only by dialing its address, so a node that moves must tell them the new one. Its ID and incarnation
stay the same, and so do its instances if the peers hear it again within the failure timeout.

A ring is the cycle of connections between the runners (ranks) of a split model.
"""

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import Effects, JournalEntry, Now, Subscribe
from exo_cli.engine.core.protocol.messages import AddressUpdate, Envelope
from exo_cli.engine.core.runners import SERVING, RunnerFailed
from exo_cli.engine.core.scheduler.planner import LocalRunner
from exo_cli.engine.core.tasks import Shutdown
from exo_cli.engine.core.topology import Endpoint, NodeFacts, address_host

ANNOUNCE_INTERVAL_SECONDS = 1.0


class AddressAnnouncer:
    """Switches this node to a new address, and from then on announces it to every member that does not hear it."""

    def __init__(self, context: ReplicaContext) -> None:
        self._context = context
        self._next_announce_at = float("inf")  # Stay idle until the first address change.
        # The network interface is stored because the node's facts stop listing it once the address disappears.
        self._advertised_interface: str | None = None
        self._remember_advertised_interface(context.facts)

    def _remember_advertised_interface(self, facts: NodeFacts) -> None:
        """Store the network interface of this node's advertised address, if `facts` lists that interface."""
        for endpoint in facts.endpoints:
            if endpoint.address == self._context.address and endpoint.interface:
                self._advertised_interface = endpoint.interface
                return

    def change_address(self, address: str, now: Now, effects: Effects) -> None:
        """Switch to `address`, restart the rings that used the old one, and announce the change to all members."""
        context = self._context
        effects.journal.append(JournalEntry("address changed", {"address": address, "why": f"was {context.address}"}))
        self._restart_rings(effects)
        context.set_address(address)
        context.set_facts(self.with_current_address(context.facts))
        # Unsubscribe from the new address, which a peer may have had before.
        effects.messages += [Subscribe(address, topic, enabled=False) for topic in ("events", "gossip")]
        self._announce(now, effects, to_all=True)

    def with_current_address(self, facts: NodeFacts) -> NodeFacts:
        """Return `facts`, which may predate an address change, with the current address. Remember its interface."""
        context = self._context
        self._remember_advertised_interface(facts)
        if not context.former_addresses:
            return facts  # the address has never changed
        endpoints = facts.endpoints
        if endpoints and endpoints[0].address != context.address:
            # The first endpoint is the advertised one. Replace it, and keep the others.
            others = {endpoint.address: endpoint for endpoint in endpoints[1:]}
            advertised = others.pop(context.address, Endpoint(address=context.address))
            endpoints = (advertised, *others.values())
        return facts.model_copy(update={"addresses": (context.address,), "endpoints": endpoints})

    def tick(self, now: Now, effects: Effects) -> None:
        if now.seconds >= self._next_announce_at:
            self._announce(now, effects, to_all=False)

    def _restart_rings(self, effects: Effects) -> None:
        """Stop the runners of split models whose ring sockets use the old address. The planner restarts them."""
        for runner in self._context.reconciler.local.runners.values():
            has_ring = runner.shard.world_size > 1
            is_exiting = runner.pending_command == "Shutdown" or isinstance(runner.status, RunnerFailed)
            if not has_ring or is_exiting or self._ring_survives_move(runner):
                continue
            runner.pending_command = "Shutdown"
            # Only the ring is obsolete. A serving runner has loaded its weights, so its replacement can reuse them.
            keeps_weights = runner.status_name in SERVING
            instance_id = runner.instance.instance_id
            shutdown = Shutdown(instance_id=instance_id, runner_id=runner.runner_id, keeps_weights=keeps_weights)
            effects.actions.append(shutdown)

    def _ring_survives_move(self, runner: LocalRunner) -> bool:
        """Return whether both ring connections of a runner are known not to use the address that this node is leaving.

        This runs before the move, so `context.address` and `_advertised_interface` still describe the old address.
        """
        context = self._context
        shards = runner.instance.shards
        next_shard = shards[(runner.shard.rank + 1) % len(shards)]

        def listening_host(runner_id: str) -> str:
            """Return the host at which a runner accepts its ring connection, or "" if the state does not say."""
            runner_state = context.state.runners.get(runner_id)
            return address_host(runner_state.ring_endpoint or "") if runner_state else ""

        own_host = listening_host(runner.shard.runner_id)
        next_host = listening_host(next_shard.runner_id)
        if not own_host or own_host == address_host(context.address):
            return False  # The incoming connection may arrive at the old address.
        if not (old_interface := self._advertised_interface):
            return False  # There is no way to tell whether the outgoing connection uses the old address.
        # The outgoing connection survives if a measured link (an edge) to the next rank leaves by another interface.
        route = (context.node_id, next_shard.node_id, next_host)
        edges = context.state.edges.values()
        outgoing_edges = (edge for edge in edges if (edge.source, edge.sink, address_host(edge.address)) == route)
        return any(edge.interface is not None and edge.interface != old_interface for edge in outgoing_edges)

    def _announce(self, now: Now, effects: Effects, *, to_all: bool) -> None:
        """Send this node's address to all members, or only to those that do not receive its heartbeats."""
        context = self._context
        follower = self._context.follower
        self._next_announce_at = now.seconds + ANNOUNCE_INTERVAL_SECONDS
        members = context.membership.peer_addresses(context.state, context.node_id)
        targets = [
            address
            for peer_id, address in members.items()
            if to_all or not context.membership.is_reachable_from(peer_id, context.node_id, now.seconds)
        ]
        if targets:  # Those members may have moved too, so also try the discovered addresses.
            targets += [address for address in follower.discovered_addresses if address not in members.values()]
        for address in targets:
            if address != context.address:
                follower.send_once(address, AddressUpdate(address=context.address), effects)


def handle_address_update(context: ReplicaContext, envelope: Envelope, address: str, effects: Effects) -> None:
    """Listen to a peer at its new address. The failure detector learns the address from the next heartbeat."""
    if envelope.source == context.node_id or address == context.address:
        return
    effects.messages.append(Subscribe(address, "gossip"))
    link = context.follower.link
    has_master_moved = envelope.source == link.master and address != link.master_address
    if has_master_moved and not context.is_master:
        context.follower.contact_master(address, effects)
