"""Multipath routing between the replica and the transport.

The replica names a peer by its advertised address. `RouteTable` expands that name to all addresses of the peer: it
subscribes to each, so heartbeats and log records arrive while any link works, and it drops the duplicates. The
heartbeats also show which links work right now, so requests need not wait for a link probe to time out.

A node's advertised address is the first of its addresses. A parameter called `name` is always an advertised address.
`peer.logged` has a peer's addresses according to the log. `peer.announced` has those from the last handshake, which is
a `Hello` message or its reply, a `Welcome`.
"""

from collections.abc import Container, Mapping
from dataclasses import dataclass, field

from exo_cli.engine.core.consensus.effects import Subscribe
from exo_cli.engine.core.consensus.failure_detector import HEARTBEAT_INTERVAL_SECONDS, SUSPECT_SECONDS
from exo_cli.engine.core.links import rank_addresses
from exo_cli.engine.core.protocol.messages import ControlRequest, Envelope, Hello, Message, PeerHeartbeat, Welcome
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import MAX_ENDPOINTS, NodeFacts, address_host

MAX_LAG_SECONDS = 1.8 * HEARTBEAT_INTERVAL_SECONDS
"""A link is skipped once it has missed two heartbeats that another link delivered."""
_MAX_ENTRIES = 1024
_UNKNOWN_NODE_ID = ""


def is_idempotent(message: Message) -> bool:
    """Return whether a request may be sent over several links at once."""
    return not isinstance(message, ControlRequest)


@dataclass(slots=True)
class _Peer:
    """A peer's addresses according to the log and to its last handshake. Either can be the newer.

    `seen_at` has the time of its last message by address, and `latest` the (incarnation, sequence number, time) of
    its last accepted message by topic.
    """

    logged: tuple[str, ...] = ()
    announced: tuple[str, ...] = ()
    seen_at: dict[str, float] = field(default_factory=dict[str, float])
    latest: dict[str, tuple[int, int, float]] = field(default_factory=dict[str, tuple[int, int, float]])

    def is_late_copy(self, topic: str, incarnation: int, sequence: int, now: float) -> bool:
        """Return whether another link has just delivered this message or a newer one. Each link delivers a copy."""
        last_incarnation, last_sequence, accepted_at = self.latest.get(topic, (-1, 0, now))
        is_overtaken = incarnation == last_incarnation and sequence <= last_sequence
        has_several_links = len(self.seen_at) > 1
        # The time limit covers a node whose numbering restarts, as after a restore from a backup.
        return is_overtaken and has_several_links and now - accepted_at <= MAX_LAG_SECONDS


class RouteTable:
    """Maps advertised addresses to the links that reach their nodes. Lost nodes are kept, so that they can return."""

    def __init__(self) -> None:
        self._peers: dict[str, _Peer] = {}
        self._node_ids_by_address: dict[str, str] = {}  # Only advertised addresses are keys.
        self._own_addresses: tuple[str, ...] = ()
        # These two dicts are ordered sets. The replica requests a subscription to a peer's advertised address, and
        # `sync` turns that request into one transport subscription for each address of the peer.
        self._requested_subscriptions: dict[Subscribe, None] = {}
        self._transport_subscriptions: dict[Subscribe, None] = {}
        # The (term, log index, facts of this node) that `sync` last saw. None forces the next `sync` to run.
        self._last_sync_key: tuple[int, int, NodeFacts] | None = None

    def owner(self, name: str) -> str | None:
        """Return the node that last advertised the address `name`."""
        return self._node_ids_by_address.get(name)

    def _peer(self, node_id: str) -> _Peer:
        """Return a node's entry, creating it if needed. A full table evicts its oldest entry."""
        if node_id not in self._peers:
            if len(self._peers) >= _MAX_ENTRIES:
                del self._peers[next(iter(self._peers))]
            self._peers[node_id] = _Peer()
        return self._peers[node_id]

    def _set_owner(self, advertised_address: str, node_id: str) -> None:
        """Record which node advertises an address. A full table evicts its oldest entry."""
        if self._node_ids_by_address.get(advertised_address) != node_id:
            if len(self._node_ids_by_address) >= _MAX_ENTRIES:
                del self._node_ids_by_address[next(iter(self._node_ids_by_address))]
            self._node_ids_by_address[advertised_address] = node_id
            self._last_sync_key = None  # Make the next `sync` subscribe to the new owner's addresses.

    def _find_peer(self, advertised_address: str) -> _Peer | None:
        """Return the entry of the node that last advertised an address, or None if there is no such entry."""
        return self._peers.get(self._node_ids_by_address.get(advertised_address, _UNKNOWN_NODE_ID))

    def _list_remote_addresses(self, advertised_address: str) -> list[str]:
        """Return a peer's advertised address and then its other addresses, except any that would reach this node."""
        # The advertised address may have this node's host, because a peer can run on this machine at another port.
        addresses = [] if advertised_address in self._own_addresses else [advertised_address]
        if peer := self._find_peer(advertised_address):
            # Two machines can have the same IP, e.g. on a container bridge. Dialing that IP would reach this machine.
            own_hosts = set(map(address_host, self._own_addresses))
            other_addresses = (*peer.logged, *peer.announced)
            addresses += [address for address in other_addresses if address_host(address) not in own_hosts]
        return list(dict.fromkeys(addresses))  # without duplicates

    def learn(self, envelope: Envelope, own_id: str) -> None:
        """Record the peer addresses in an accepted `Hello` or a `Welcome`, which may arrive before the log has them."""
        body = envelope.body
        announced: Mapping[str, tuple[str, ...]] = {}
        if isinstance(body, Hello):
            announced = {envelope.source: body.facts.all_addresses}
        elif isinstance(body, Welcome):
            announced = body.endpoints or {}
        for node_id, addresses in announced.items():
            if addresses and node_id != own_id:
                self._peer(node_id).announced = addresses[:MAX_ENDPOINTS]
                self._last_sync_key = None  # Make the next `sync` subscribe to the new addresses.
                advertised_address = addresses[0]  # The replica refers to a peer only by this address.
                self._set_owner(advertised_address, node_id)

    def set_subscription(self, subscription: Subscribe) -> None:
        """Record that the replica subscribes to, or unsubscribes from, an advertised address. `sync` applies it."""
        key = Subscribe(subscription.address, subscription.topic)
        self._last_sync_key = None
        if subscription.enabled:
            self._requested_subscriptions[key] = None
        else:
            self._requested_subscriptions.pop(key, None)

    def sync(self, state: State, own_id: str, facts: NodeFacts) -> list[Subscribe]:
        """Read the members' addresses from the state, and return the changes to the transport's subscriptions."""
        if self._last_sync_key == (state.term, state.index, facts):
            return []
        self._own_addresses = facts.all_addresses  # `facts` describes this node.
        self._read_logged_addresses(state, own_id)
        self._last_sync_key = (state.term, state.index, facts)
        previous = self._transport_subscriptions
        current: dict[Subscribe, None] = {}  # This dict is an ordered set.
        for request in self._requested_subscriptions:
            for address in self._list_remote_addresses(request.address):
                current[Subscribe(address, request.topic)] = None
        self._transport_subscriptions = current
        unsubscribes = [Subscribe(old.address, old.topic, enabled=False) for old in previous if old not in current]
        return unsubscribes + [new for new in current if new not in previous]

    def _read_logged_addresses(self, state: State, own_id: str) -> None:
        """Copy each peer's addresses from the state, and drop handshake addresses that no longer add anything."""
        for node_id, node in state.nodes.items():
            if node_id == own_id:
                continue
            new_addresses = node.facts.all_addresses
            peer = self._peer(node_id)
            old_addresses = peer.logged
            if new_addresses == old_addresses:
                continue
            # Handshake addresses that equal the old ones are outdated, and those that equal the new ones are redundant.
            if peer.announced in {old_addresses, new_addresses}:
                peer.announced = ()
            peer.logged = new_addresses
            if new_addresses:
                self._set_owner(new_addresses[0], node_id)  # The first address is the advertised one.

    def accept(self, envelope: Envelope, topic: str, address: str, now: float) -> bool:
        """Record that a published message arrived from `address`. Return False if it is a late copy to drop."""
        peer = self._peer(envelope.source)
        if address not in peer.seen_at and len(peer.seen_at) >= 2 * MAX_ENDPOINTS:
            peer.seen_at.clear()  # bound the memory that former addresses take
        peer.seen_at[address] = now
        if envelope.sequence is not None:
            if peer.is_late_copy(topic, envelope.incarnation, envelope.sequence, now):
                return False
            peer.latest[topic] = (envelope.incarnation, envelope.sequence, now)
        if isinstance(envelope.body, PeerHeartbeat):
            self._set_owner(envelope.body.address, envelope.source)
        return True

    def list_live_links(self, now: float) -> set[tuple[str, str]]:
        """Return the (node ID, address) of each link that delivers a peer's heartbeats."""
        return {
            (node_id, address)
            for node_id, peer in self._peers.items()
            for address, seen_at in peer.seen_at.items()
            if now - seen_at <= SUSPECT_SECONDS
        }

    def candidates(self, state: State, own_id: str, name: str, message: Message) -> list[str]:
        """Return all addresses that may serve a request to the advertised address `name`, best measured link first."""
        only_this_address = [] if name in self._own_addresses else [name]  # A node never dials itself.
        node_id = self._node_ids_by_address.get(name, _UNKNOWN_NODE_ID)
        peer = self._peers.get(node_id)
        if peer is None:  # No other address is known.
            return only_this_address
        current_addresses = (*peer.logged, *peer.announced)
        # A `Hello` to a peer's former address goes only there, because a new node may have taken that address.
        if isinstance(message, Hello) and name not in current_addresses:
            return only_this_address
        return rank_addresses(state, own_id, node_id, self._list_remote_addresses(name))

    def select(self, name: str, candidates: list[str], now: float, failed: Container[str] = ()) -> list[str]:
        """Return the `candidates` to try now for a request to the peer whose advertised address is `name`.

        Normally that is the first candidate whose link is live, i.e. still delivers the peer's messages. If the peer is
        silent on every link, it is all candidates. `failed` addresses are left out, so the result may be empty.
        """
        peer = self._find_peer(name)
        heard_at = {address: peer.seen_at[address] for address in candidates if peer and address in peer.seen_at}
        newest_message_at = max(heard_at.values(), default=float("-inf"))
        is_peer_silent = now - newest_message_at > SUSPECT_SECONDS
        if is_peer_silent:
            return [address for address in candidates if address not in failed]
        for address, link_heard_at in heard_at.items():
            seconds_behind_other_links = newest_message_at - link_heard_at
            is_live = seconds_behind_other_links <= MAX_LAG_SECONDS
            if is_live and address not in failed:
                return [address]
        return []  # Every live link has failed. Waiting on the other links would only delay a retry.
