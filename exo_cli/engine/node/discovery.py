"""Peer discovery beyond `--peer`: multicast beacons and addresses saved from earlier runs.

Discovery only supplies addresses. The replica identifies each peer by handshake.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import uniform
from typing import NamedTuple

import trio

from exo_cli.engine.client.port_probe import diagnose_address
from exo_cli.engine.core.consensus.effects import PeersDiscovered, PeersRestored
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.errors import BadDataError, ExoError
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.beacon import MAX_CLOCK_SKEW_SECONDS, derive_beacon_key, encode_beacon, read_beacon
from exo_cli.engine.core.protocol.messages import InvalidMessageError
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.state import State
from exo_cli.engine.net.addresses import is_local_ip, split_address
from exo_cli.engine.net.contract import SECRET_MISMATCH
from exo_cli.engine.net.interfaces import Interface, is_loopback_address, list_interfaces
from exo_cli.engine.net.multicast import BEACON_PORT, Beacon
from exo_cli.engine.node.event_loop import EventLoop
from exo_cli.engine.system.home.cluster_files import read_secret
from exo_cli.engine.system.home.known_peers import MAX_KNOWN_PEERS, KnownPeers, read_peers, write_peers
from exo_cli.engine.system.home.paths import Paths
from exo_cli.engine.system.node_options import NodeOptions
from exo_cli.engine.system.random_ids import random_id

MIN_BEACON_SECONDS, MAX_BEACON_SECONDS = 1.0, 60.0
PEER_EXPIRY_SECONDS = 5 * MAX_BEACON_SECONDS
MAX_DISCOVERED_PEERS = 64
_NO_BOOT_ID = ""
_LOG = logging.getLogger(__name__)


class _Sighting(NamedTuple):
    """A peer's latest beacon. Its boot ID is random, and changes when the peer restarts or wants replies."""

    boot_id: str
    seen_at: float


class MulticastDiscovery:
    """Exchanges multicast beacons with nodes that share the cluster secret.

    Announcements back off exponentially, and a new peer's beacon triggers a prompt reply. Without a cluster secret,
    discovery is disabled: such nodes are loopback-only and never form a cluster automatically.
    """

    def __init__(self, options: NodeOptions, paths: Paths, event_loop: EventLoop) -> None:
        self._options = options
        self._paths = paths
        self._event_loop = event_loop
        self.disabled_reason = "not started"
        self.active_interfaces = list[Interface]()
        self.interface_errors = dict[str, str]()
        self.on_beacon: Callable[[str], None] = lambda _address: None
        self.outdated_addresses = set[str]()
        self._key = b""
        self._previous_key: Secret | None = None
        self._interval_seconds = MIN_BEACON_SECONDS
        self._boot_id = self._former_boot_id = random_id("b")
        self._peers: dict[str, _Sighting] = {}  # by address
        self._peers_changed = trio.Event()
        self._reply_due = trio.Event()

    @property
    def peer_addresses(self) -> tuple[str, ...]:
        now = trio.current_time()
        return tuple(address for address, last in self._peers.items() if now - last.seen_at < PEER_EXPIRY_SECONDS)

    async def run(self, secret: Secret | None) -> None:
        """Send and receive beacons until cancelled. If that is impossible, set `disabled_reason` and return."""
        if secret is None or not self._options.beacon:
            self.disabled_reason = "--no-beacon" if secret else "this node has no cluster secret"
            return
        try:
            beacon = await Beacon.open()
        except OSError as error:
            self.disabled_reason = f"cannot use UDP port {BEACON_PORT}: {error.strerror or error}"
            _LOG.warning("multicast discovery is disabled: %s", self.disabled_reason)
            return
        self.disabled_reason = ""
        self.rekey(secret)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(beacon.listen, self.handle_datagram)
                nursery.start_soon(self._report_peers)
                await self._announce(beacon)
        finally:
            beacon.close()

    def rekey(self, secret: Secret) -> None:
        self._key = derive_beacon_key(secret)
        with suppress(ExoError):
            self._previous_key = read_secret(self._paths.previous_beacon_key)

    def restart(self) -> None:
        """Announce promptly and under a new boot ID, which makes the peers reply."""
        self._former_boot_id = self._boot_id
        self._boot_id = random_id("b")
        self._interval_seconds = MIN_BEACON_SECONDS
        self.announce_soon()

    def announce_soon(self) -> None:
        self._reply_due.set()

    async def _announce(self, beacon: Beacon) -> None:
        """Send beacons at doubling intervals, or sooner when a reply is due."""
        while True:
            await self._send_on_each_interface(beacon)
            with trio.move_on_after(self._interval_seconds * uniform(0.8, 1.2)):
                await self._reply_due.wait()
                await trio.sleep(uniform(0.0, MIN_BEACON_SECONDS))  # jitter, since other nodes reply too
            self._reply_due = trio.Event()
            self._interval_seconds = min(MAX_BEACON_SECONDS, 2 * self._interval_seconds)

    async def _send_on_each_interface(self, beacon: Beacon) -> None:
        """Send one round of beacons, and update `active_interfaces` and `interface_errors`."""
        advertised = self._event_loop.replica.address
        available = await trio.to_thread.run_sync(list_interfaces, self._options.interfaces)
        # Announce a loopback address only on loopback, since it is useless to other machines.
        self.active_interfaces = [
            interface for interface in available if interface.is_loopback == is_loopback_address(advertised)
        ]
        endpoints = self._event_loop.replica.facts.endpoints
        errors = dict[str, str]()
        for interface in self.active_interfaces:
            # Prefer this node's address on the interface, because that network can reach it.
            address = next((entry.address for entry in endpoints if entry.interface == interface.name), advertised)
            sent_at = self._event_loop.now().at.timestamp()
            datagram = encode_beacon(self._key, f"{self._boot_id} {address}", sent_at)
            await beacon.send(datagram, [interface])
            errors |= beacon.send_errors
        self.interface_errors = errors

    def handle_datagram(self, datagram: bytes) -> None:
        """Authenticate an untrusted datagram and record the address it announces."""
        event_loop = self._event_loop
        try:
            text, sent_at = read_beacon(self._key, datagram)
            boot_id, _, address = text.partition(" ")
            split_address(address)  # Raises ValueError if it is invalid.
        except ValueError as error:
            reason = error.reason if isinstance(error, InvalidMessageError) else "beacon_malformed"
            event_loop.diagnostics.count_dropped(reason)
            if self._previous_key is not None:
                with suppress(ValueError):
                    text, sent_at = read_beacon(self._previous_key.key, datagram)
                    if abs(sent_at - event_loop.now().at.timestamp()) <= MAX_CLOCK_SKEW_SECONDS:
                        self.outdated_addresses.add(text.partition(" ")[2])
            return
        is_own = boot_id in {self._boot_id, self._former_boot_id} or address in event_loop.replica.facts.all_addresses
        if is_own:
            return
        if is_loopback_address(address) != is_loopback_address(event_loop.replica.address):
            return  # A node on loopback pairs only with other nodes on loopback.
        self._record_peer(address, boot_id, sent_at)

    def _record_peer(self, address: str, boot_id: str, sent_at: float) -> None:
        """Record a peer's authentic beacon, and reply soon if the peer is new or has restarted."""
        skew_seconds = sent_at - self._event_loop.now().at.timestamp()
        if address not in self._peers and not self._admit_new_peer(address, skew_seconds):
            return
        known_boot_id = self._peers[address].boot_id if address in self._peers else _NO_BOOT_ID
        is_new_or_restarted = known_boot_id != boot_id
        if is_new_or_restarted:
            self._peers.pop(address, None)  # Reinserting it makes it the last to be evicted.
            self._peers_changed.set()
            self._reply_due.set()
        self._peers[address] = _Sighting(boot_id, trio.current_time())
        self.on_beacon(address)
        if len(self._peers) > MAX_DISCOVERED_PEERS:
            oldest_address = next(iter(self._peers))
            del self._peers[oldest_address]

    def _admit_new_peer(self, address: str, skew_seconds: float) -> bool:
        """Return whether to record a new peer, whose beacon's timestamp is `skew_seconds` ahead of the local clock."""
        if abs(skew_seconds) <= MAX_CLOCK_SKEW_SECONDS:
            return True
        # Either a clock is wrong, or the beacon is a replay. A replay must not evict a real peer from a full table.
        if len(self._peers) >= MAX_DISCOVERED_PEERS:
            self._event_loop.diagnostics.count_dropped("beacon_old")
            return False
        _LOG.warning("the clock of the node at %s differs from this one by %+.1f hours", address, skew_seconds / 3600)
        return True

    async def _report_peers(self) -> None:
        """Report new peers to the replica immediately, and expired ones periodically."""
        last_reported: tuple[str, ...] | None = None
        while True:
            if (addresses := self.peer_addresses) != last_reported:
                await self._event_loop.enqueue(PeersDiscovered(addresses))
                last_reported = addresses
            with trio.move_on_after(MAX_BEACON_SECONDS):
                await self._peers_changed.wait()
            self._peers_changed = trio.Event()


PEER_SAVE_SECONDS = 5.0


class KnownPeerTracker:
    """Persists peer addresses so that the node can restart without `--peer`.

    Unlike the replicated state, the file retains *lost* nodes, which dropped out but may rejoin. Nodes that left
    permanently are removed, and their addresses are kept as *retired*.
    """

    def __init__(self, paths: Paths, event_loop: EventLoop) -> None:
        self._file = paths.peers
        self._event_loop = event_loop
        self.peers = KnownPeers()

    async def run(self) -> None:
        """Pass the saved addresses to the replica, then save the known peers whenever they change."""
        try:
            on_disk = read_peers(self._file)
        except BadDataError as error:
            _LOG.warning("%s; recreating the file", error)
            on_disk = KnownPeers()
        state = self._event_loop.replica.state
        self.peers = _exclude_departed(on_disk, state)
        if self.addresses and state.cluster_id in {on_disk.cluster_id, ""}:
            await self._event_loop.enqueue(PeersRestored(self.addresses))
        last_error = ""
        while True:
            self._refresh()
            peers = self.peers  # Other tasks may replace the attribute during the write.
            if peers != on_disk:
                try:
                    await trio.to_thread.run_sync(partial(write_peers, self._file, peers))
                except OSError as error:
                    if last_error != str(error):
                        _LOG.warning("cannot save peer addresses: %s", error)
                    last_error = str(error)
                else:
                    on_disk = peers
                    last_error = ""
            await trio.sleep(PEER_SAVE_SECONDS)

    async def lost_peers(self) -> dict[str, str]:
        """Return the names of lost peers that may rejoin, by node ID."""
        self._refresh()
        return self.lost_names

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses of all known peers, including lost ones."""
        return tuple(self.peers.addresses.values())

    @property
    def lost_names(self) -> dict[str, str]:
        """Like `lost_peers`, but may include peers that left permanently in the last few seconds."""
        return {node_id: self.peers.names.get(node_id, node_id) for node_id in self._lost_ids()}

    @property
    def missed_names(self) -> dict[str, str]:
        """Like `lost_names`, but without clients, which may come and go."""
        return {node_id: name for node_id, name in self.lost_names.items() if node_id not in self.peers.clients}

    async def retired_addresses(self) -> tuple[str, ...]:
        """Return the last addresses of the nodes that left permanently, and those that members have given up."""
        self._refresh()
        return self.peers.retired

    def forget_lost(self) -> None:
        """Remove the lost peers, which cannot rejoin after a secret rotation."""
        self.peers = exclude_peers(self.peers, self._lost_ids())

    def _lost_ids(self) -> set[str]:
        return self.peers.addresses.keys() - self._event_loop.replica.state.nodes.keys()

    def _refresh(self) -> None:
        self.peers = merge_known_peers(self._event_loop.replica, self.peers)


def _exclude_departed(peers: KnownPeers, state: State) -> KnownPeers:
    """Retire the peers that have left the roster. A new log has none until a master has joined."""
    return exclude_peers(peers, set(peers.rostered) - state.roster.keys()) if state.roster else peers


def merge_known_peers(replica: Replica, previous: KnownPeers) -> KnownPeers:
    """Merge the cluster's current members into the previously known peers.

    The result lists the master, the other members, and then the absent peers that may rejoin, up to the size limit.
    It also records each peer's name, which peers are client nodes, and the *retired* addresses: those where no peer is
    expected any more, and which status reports therefore omit.
    """
    state = replica.state
    if not state.cluster_id:
        return previous  # A node that has lost its log needs them to rejoin.
    if previous.cluster_id != state.cluster_id:
        previous = KnownPeers()  # Forget the peers of another cluster.
    previous = _exclude_departed(previous, state)
    members = replica.membership.peer_addresses(state, replica.node_id)  # Addresses by node ID.
    master_first = sorted(members, key=lambda node_id: (node_id != state.master, node_id))
    absent_peers, retired = _classify_unused_addresses(previous, members, own_address=replica.address)
    all_addresses = {node_id: members[node_id] for node_id in master_first} | absent_peers
    addresses = dict(list(all_addresses.items())[:MAX_KNOWN_PEERS])

    names = previous.names | {node_id: state.nodes[node_id].facts.name for node_id in members}
    absent_clients = set(previous.clients) - state.nodes.keys()
    clients = absent_clients | {node_id for node_id in members if state.nodes[node_id].facts.is_client}
    return KnownPeers(
        cluster_id=state.cluster_id,
        addresses=addresses,
        names={node_id: names.get(node_id, node_id) for node_id in addresses},
        clients=tuple(node_id for node_id in addresses if node_id in clients),
        rostered=tuple(node_id for node_id in addresses if node_id in state.roster),
        retired=tuple(retired[-MAX_KNOWN_PEERS:]),
    )


def _classify_unused_addresses(
    previous: KnownPeers, members: dict[str, str], own_address: str
) -> tuple[dict[str, str], list[str]]:
    """Split the previously known addresses that no member uses now into two groups.

    Return the addresses of absent peers that may rejoin, by node ID, and the retired addresses, where no peer is
    expected any more. `members` has the current address of each other member, by node ID.
    """
    in_use = {own_address, *members.values()}
    absent_peers = dict[str, str]()
    retired = [address for address in previous.retired if address not in in_use]
    for node_id, old_address in previous.addresses.items():
        if old_address in in_use:
            continue
        if node_id in members:  # The member has moved to another address.
            retired.append(old_address)
        else:
            absent_peers[node_id] = old_address
    return absent_peers, retired


def exclude_peers(peers: KnownPeers, node_ids: set[str]) -> KnownPeers:
    """Return a copy of `peers` without the given nodes, whose addresses move to `retired`."""
    addresses = {node_id: address for node_id, address in peers.addresses.items() if node_id not in node_ids}
    names = {node_id: node_name for node_id, node_name in peers.names.items() if node_id not in node_ids}
    clients = tuple(node_id for node_id in peers.clients if node_id not in node_ids)
    retired = (*peers.retired, *(address for node_id, address in peers.addresses.items() if node_id in node_ids))
    return KnownPeers(
        cluster_id=peers.cluster_id,
        addresses=addresses,
        names=names,
        clients=clients,
        rostered=tuple(node_id for node_id in peers.rostered if node_id not in node_ids),
        retired=retired[-MAX_KNOWN_PEERS:],
    )


ISOLATION_GRACE_SECONDS, ISOLATION_CHECK_SECONDS = 10.0, 60.0
MAX_PROBED_ADDRESSES = 16
REJOIN_HINT = "if the secret was rotated without this machine, rejoin: exo cluster leave, then exo cluster join"
NETWORK_HINT = "diagnose with exo doctor network, or add a peer with exo node restart --peer HOST:7101"


class Discovery:
    """Runs both discovery mechanisms and diagnoses why a node has no peers."""

    def __init__(
        self, options: NodeOptions, paths: Paths, event_loop: EventLoop, cluster_secret: Secret | None
    ) -> None:
        self._options = options
        self._cluster_secret = cluster_secret
        self._replica = event_loop.replica
        self._event_loop = event_loop
        self._multicast = MulticastDiscovery(options, paths, event_loop)
        self.outdated_addresses = self._multicast.outdated_addresses  # in beacons with the key of the previous secret
        self.known_peers = KnownPeerTracker(paths, event_loop)
        self._isolation_report: str | None = None

    async def run(self) -> None:
        """Discover peers until cancelled. A separate node must not meet those of its home's cluster."""
        if self._options.is_separate:
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.known_peers.run)
            nursery.start_soon(self._multicast.run, self._cluster_secret)
            nursery.start_soon(self._monitor_isolation)

    def rekey(self, secret: Secret) -> None:
        self._multicast.rekey(secret)

    def restart_beacons(self) -> None:
        self._multicast.restart()

    def send_beacon(self) -> None:
        self._multicast.announce_soon()

    def on_beacon(self, callback: Callable[[str], None]) -> None:
        """Call `callback` with the address in each authentic beacon of a peer."""
        self._multicast.on_beacon = callback

    @property
    def peer_addresses(self) -> tuple[str, ...]:
        """The known, configured and discovered peer addresses."""
        members = (node for node_id, node in self._replica.state.nodes.items() if node_id != self._replica.node_id)
        logged = (address for node in members for address in node.facts.all_addresses)
        return (*self.known_peers.addresses, *self._options.peers, *self._multicast.peer_addresses, *logged)

    def isolation_problem(self) -> str:
        """Return a phrase such as "is offline: ..." if this node appears to be cut off from its cluster, or else "".

        A node that is cut off becomes its own master, so its state looks healthy. The missing peers may just be down,
        so the node blames itself only if its own address is unusable, or if most of the cluster is missing.
        """
        missing_peers = sorted(self.known_peers.missed_names.values())
        if missing_peers and (problem := self._address_problem):
            return f"is offline: {problem}"
        n_remaining = sum(not node.facts.is_client for node in self._replica.state.nodes.values())
        if len(missing_peers) > n_remaining and self._replica.state.cluster_id:
            return f"is cut off from most of its cluster: cannot reach {', '.join(missing_peers)}"
        return ""

    async def _monitor_isolation(self) -> None:
        """Refresh the isolation report while the node expects peers but has none, and log it once."""
        has_warned = False
        await trio.sleep(ISOLATION_GRACE_SECONDS)
        while True:
            expects_peers = self._options.peers or self._cluster_secret
            if self._is_isolated and expects_peers:
                report = await self._diagnose_isolation()
                if not has_warned:
                    _LOG.warning("%s", repr(report)[1:-1])  # escape untrusted names and reasons
                self._isolation_report = report
                has_warned = True
            await trio.sleep(ISOLATION_CHECK_SECONDS)

    async def _diagnose_isolation(self) -> str:
        diagnoses = await self._probe_addresses()
        is_refused = any(line.endswith(SECRET_MISMATCH) for line in diagnoses)
        hint = REJOIN_HINT if is_refused and self._cluster_secret else NETWORK_HINT
        return self._address_problem or "; ".join(["no peers found", *diagnoses, self._format_beacon_status(), hint])

    @property
    def _is_isolated(self) -> bool:
        replica = self._replica
        now = trio.current_time()
        return not any(replica.membership.is_alive(node_id, now) for node_id in replica.state.nodes)

    @property
    def _address_problem(self) -> str:
        """A warning if the node's address is gone, on a down interface, or unintentionally loopback; else empty."""
        host, _port = split_address(self._replica.address)
        if self._options.advertise:  # An address that the user chose need not be a local one.
            return ""
        if is_loopback_address(self._replica.address):
            all_peers_are_local = all(map(is_loopback_address, self.known_peers.addresses))
            is_loopback_intended = all_peers_are_local or bool(self._options.listen)
            return "" if is_loopback_intended else "this machine has no network address"
        if not is_local_ip(host):
            is_listen_host = (self._options.listen or "").startswith((host, f"[{host}]"))  # IPv6 is in brackets.
            remedy = "; restart the node without --listen to follow address changes" if is_listen_host else ""
            return f"this machine no longer has the address {host}{remedy}"
        can_list_interfaces = bool(list_interfaces())  # In some containers, the list is always empty.
        is_down = can_list_interfaces and not list_interfaces(selectors=[host])  # A down interface is not listed.
        return f"the network interface of {host} is down" if is_down else ""

    async def _probe_addresses(self) -> list[str]:
        """Probe the known peer addresses and return one diagnostic line for each."""
        master_link = self._replica.follower.link
        addresses = (
            *self._options.peers,
            *master_link.peer_errors,
            *self._replica.follower.lost_addresses,
            *self._multicast.peer_addresses,
        )
        own_addresses = self._replica.facts.all_addresses
        targets = [address for address in dict.fromkeys(addresses) if address not in own_addresses]
        results = list[str]()

        async def probe(address: str) -> None:
            network_error = await trio.to_thread.run_sync(diagnose_address, address, abandon_on_cancel=True)
            handshake_error = master_link.peer_errors.get(address, "reachable")
            results.append(f"{address}: {network_error or handshake_error}")

        async with trio.open_nursery() as nursery:
            for address in targets[:MAX_PROBED_ADDRESSES]:
                nursery.start_soon(probe, address)
        return sorted(results)

    def _format_beacon_status(self) -> str:
        multicast = self._multicast
        if multicast.disabled_reason:
            return f"beacon disabled: {multicast.disabled_reason}"
        names = (interface.name for interface in multicast.active_interfaces)
        active = ", ".join(name for name in names if name not in multicast.interface_errors) or "no interface"
        failures = "".join(f", failed on {name} ({reason})" for name, reason in multicast.interface_errors.items())
        return (
            f"beacon on {active} (UDP {BEACON_PORT}){failures}: "
            f"discovered {', '.join(multicast.peer_addresses) or 'no peers'}"
        )

    def status_item(self) -> rpc.Discovery:
        """Return the isolation report and beacon status for `exo node show`."""
        multicast = self._multicast
        beacon: rpc.Beacon = {
            "interfaces": [interface.name for interface in multicast.active_interfaces],
            "peers": list(multicast.peer_addresses),
            "disabled_reason": multicast.disabled_reason,
        }
        warning = None
        if self._is_isolated:
            warning = self._address_problem or self._isolation_report
        return {"isolation_warning": warning, "beacon": beacon}
