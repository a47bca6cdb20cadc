"""Multipath routing between the replica and the transport.

The replica names a peer by its advertised address. `RouteTable` expands that name to all addresses of the peer: it
subscribes to each, so heartbeats and log records arrive while any link works, and it drops the duplicates. The
heartbeats also show which links work right now, so requests need not wait for a link probe to time out.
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


class RouteTable:
    """Maps advertised addresses to the links that reach their nodes. Lost nodes are kept, so that they can return."""

    def __init__(self) -> None:
        self._peers: dict[str, _Peer] = {}
        self._owners: dict[str, str] = {}
        self._own_addresses: tuple[str, ...] = ()
        self._wanted: dict[Subscribe, None] = {}
        self._active: dict[Subscribe, None] = {}
        self._synced: tuple[int, int, NodeFacts] | None = None

    def owner(self, name: str) -> str | None:
        """Return the node that last advertised the address `name`."""
        return self._owners.get(name)

    def _peer(self, node_id: str) -> _Peer:
        if node_id not in self._peers:
            if len(self._peers) >= _MAX_ENTRIES:
                del self._peers[next(iter(self._peers))]
            self._peers[node_id] = _Peer()
        return self._peers[node_id]

    def _set_owner(self, name: str, node_id: str) -> None:
        if self._owners.get(name) != node_id:
            if len(self._owners) >= _MAX_ENTRIES:
                del self._owners[next(iter(self._owners))]
            self._owners[name] = node_id
            self._synced = None

    def _expand(self, name: str) -> list[str]:
        """Return `name` and the other addresses of its owner, except those that lead to this node or machine."""
        peer = self._peers.get(self._owners.get(name, ""))
        own_hosts = set(map(address_host, self._own_addresses))
        aliases = (*peer.logged, *peer.announced) if peer else ()
        addresses = dict.fromkeys((name, *(alias for alias in aliases if address_host(alias) not in own_hosts)))
        return [address for address in addresses if address not in self._own_addresses]

    def learn(self, envelope: Envelope, own_id: str) -> None:
        """Record the addresses in an accepted `Hello` or a `Welcome`, which come before the log has them."""
        body = envelope.body
        announced: Mapping[str, tuple[str, ...]] = {}
        if isinstance(body, Hello):
            announced = {envelope.source: body.facts.all_addresses}
        elif isinstance(body, Welcome):
            announced = body.endpoints or {}
        for node_id, addresses in announced.items():
            if addresses and node_id != own_id:
                self._peer(node_id).announced = addresses[:MAX_ENDPOINTS]
                self._synced = None
                self._set_owner(addresses[0], node_id)

    def set_subscription(self, subscription: Subscribe) -> None:
        """Record the replica's subscription to a name. It takes effect in `sync`."""
        key = Subscribe(subscription.address, subscription.topic)
        self._synced = None
        if subscription.enabled:
            self._wanted[key] = None
        else:
            self._wanted.pop(key, None)

    def sync(self, state: State, own_id: str, facts: NodeFacts) -> list[Subscribe]:
        """Read the members' addresses from the state, and return the changes to the transport's subscriptions."""
        if self._synced == (state.term, state.index, facts):
            return []
        self._own_addresses = facts.all_addresses
        for node_id, node in state.nodes.items():
            if node_id == own_id:
                continue
            addresses = node.facts.all_addresses
            peer = self._peer(node_id)
            if addresses == peer.logged:
                continue
            if peer.announced in {peer.logged, addresses}:  # The handshake adds nothing to the log.
                peer.announced = ()
            peer.logged = addresses
            if addresses:
                self._set_owner(addresses[0], node_id)
        self._synced = (state.term, state.index, facts)
        previous = self._active
        self._active = {
            Subscribe(address, wanted.topic): None
            for wanted in self._wanted
            for address in self._expand(wanted.address)
        }
        removed = [Subscribe(old.address, old.topic, enabled=False) for old in previous if old not in self._active]
        return removed + [new for new in self._active if new not in previous]

    def accept(self, envelope: Envelope, topic: str, address: str, now: float) -> bool:
        """Note that a published message arrived from `address`. Return False if a faster link has overtaken it."""
        peer = self._peer(envelope.source)
        if address not in peer.seen_at and len(peer.seen_at) >= 2 * MAX_ENDPOINTS:
            peer.seen_at.clear()
        peer.seen_at[address] = now
        if envelope.sequence is not None:
            incarnation, sequence, accepted_at = peer.latest.get(topic, (-1, 0, now))
            # The time limit covers a node whose numbering restarts, as after a restore from a backup.
            is_overtaken = envelope.incarnation == incarnation and envelope.sequence <= sequence
            if is_overtaken and len(peer.seen_at) > 1 and now - accepted_at <= MAX_LAG_SECONDS:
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
        """Return all addresses that may serve a request to `name`, the best measured link first."""
        node_id = self._owners.get(name, "")
        peer = self._peers.get(node_id)
        if peer is None or (isinstance(message, Hello) and name not in (*peer.logged, *peer.announced)):
            return [] if name in self._own_addresses else [name]  # a new node may have taken a former address
        return rank_addresses(state, own_id, node_id, self._expand(name))

    def select(self, name: str, candidates: list[str], now: float, failed: Container[str] = ()) -> list[str]:
        """Return the first candidate that delivers the peer's heartbeats, or all of them if none does.

        `failed` ones are left out. An empty result means that waiting on the others would only delay a retry.
        """
        peer = self._peers.get(self._owners.get(name, ""))
        times = {address: peer.seen_at[address] for address in candidates if peer and address in peer.seen_at}
        latest = max(times.values(), default=float("-inf"))
        if now - latest > SUSPECT_SECONDS:
            return [address for address in candidates if address not in failed]
        live = (address for address, seen_at in times.items() if latest - seen_at <= MAX_LAG_SECONDS)
        return [address for address in live if address not in failed][:1]
