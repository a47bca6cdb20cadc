"""Peer discovery beyond `--peer`: multicast beacons and addresses saved from earlier runs.

Discovery only supplies addresses. The replica identifies each peer by handshake.
"""

import logging
from functools import partial
from random import uniform

import trio

from exo_cli.engine.client.remote import why_not
from exo_cli.engine.core.consensus.effects import PeersDiscovered, PeersRestored
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.errors import BadDataError, ExoError, NotFoundError
from exo_cli.engine.core.events import NodeTimedOut
from exo_cli.engine.core.protocol.beacon import beacon_key, opened, seal
from exo_cli.engine.core.protocol.messages import ForeignMessageError
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.protocol.views import Item
from exo_cli.engine.net.addresses import is_here, split_address
from exo_cli.engine.net.contract import OTHER_SECRET
from exo_cli.engine.net.interfaces import Interface, interfaces, is_local
from exo_cli.engine.net.multicast import PORT, Beacon
from exo_cli.engine.node.event_loop import Pump
from exo_cli.engine.options import NodeOptions
from exo_cli.engine.system.cluster_files import read_secret
from exo_cli.engine.system.known_peers import KEPT, Peers, keep_peers, peers_file, read_peers
from exo_cli.engine.system.paths import Paths
from exo_cli.engine.system.random_ids import fresh_id

FIRST_SECONDS, RARELY_SECONDS = 1.0, 60.0
FORGET_SECONDS = 5 * RARELY_SECONDS
HEARD_MAX = 64
_LOG = logging.getLogger(__name__)


class Calling:
    """Exchanges multicast beacons with nodes that share the cluster secret.

    Announcements back off exponentially, and a new peer's beacon triggers a prompt reply. Without a secret, discovery
    is disabled: such nodes are loopback-only and never form a cluster automatically.
    """

    def __init__(self, options: NodeOptions, paths: Paths, pump: Pump) -> None:
        self._options, self._paths, self._pump = options, paths, pump
        self.off, self.on, self.faults = "not started", list[Interface](), dict[str, str]()
        self.has_secret = False
        self._key = b""
        self._life = fresh_id("b")
        self._heard: dict[str, tuple[str, float]] = {}
        self._news, self._is_called = trio.Event(), trio.Event()

    @property
    def heard(self) -> tuple[str, ...]:
        """The addresses that peers announced recently."""
        now = trio.current_time()
        return tuple(address for address, (_, last_seen) in self._heard.items() if now - last_seen < FORGET_SECONDS)

    async def run(self) -> None:
        """Send and receive beacons until cancelled."""
        secret = self._secret()
        if secret is None:
            return
        try:
            beacon = await Beacon.open()
        except OSError as error:
            self.off = f"cannot use UDP port {PORT}: {error.strerror or error}"
            _LOG.warning("multicast discovery is disabled: %s", self.off)
            return
        self.off = ""
        self.rekey(secret)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(beacon.listen, self.take)
                nursery.start_soon(self._tell)
                await self._call(beacon)
        finally:
            beacon.close()

    def rekey(self, secret: Secret) -> None:
        """Derive the key for outgoing and incoming beacons from `secret`."""
        self._key = beacon_key(secret)

    def _secret(self) -> Secret | None:
        try:
            secret = read_secret(self._paths.secret)
        except ExoError as error:
            self.off = str(error)
            return None
        self.has_secret = secret is not None
        self.off = "this node has no secret" if secret is None else "" if self._options.beacon else "--no-beacon"
        return None if self.off else secret

    async def _call(self, beacon: Beacon) -> None:
        interval = FIRST_SECONDS
        while True:
            address = self._pump.replica.address
            available = await trio.to_thread.run_sync(interfaces, self._options.interfaces)
            # A loopback address is useless to other machines.
            self.on = [interface for interface in available if interface.is_loopback == is_local(address)]
            await beacon.send(seal(self._key, f"{self._life} {address}", self._pump.now().at.timestamp()), self.on)
            self.faults = beacon.faults
            with trio.move_on_after(interval * uniform(0.8, 1.2)):
                await self._is_called.wait()
                await trio.sleep(uniform(0.0, FIRST_SECONDS))  # jitter, since other nodes reply too
            self._is_called = trio.Event()
            interval = min(RARELY_SECONDS, 2 * interval)

    def take(self, datagram: bytes) -> None:
        """Authenticate an untrusted datagram and record the address it announces."""
        try:
            boot_id, _, address = opened(self._key, datagram, self._pump.now().at.timestamp()).partition(" ")
            split_address(address)
        except ValueError as error:
            self._pump.notes.drop(error.reason if isinstance(error, ForeignMessageError) else "beacon_malformed")
            return
        if boot_id == self._life or is_local(address) != is_local(self._pump.replica.address):
            return
        if self._heard.get(address, ("", 0.0))[0] != boot_id:
            self._heard.pop(address, None)
            self._news.set()
            self._is_called.set()
        self._heard[address] = (boot_id, trio.current_time())
        if len(self._heard) > HEARD_MAX:
            del self._heard[next(iter(self._heard))]

    async def _tell(self) -> None:
        """Report new peers to the replica immediately, and expired ones periodically."""
        last_reported: tuple[str, ...] | None = None
        while True:
            if (addresses := self.heard) != last_reported:
                await self._pump.feed(PeersDiscovered(addresses))
                last_reported = addresses
            with trio.move_on_after(RARELY_SECONDS):
                await self._news.wait()
            self._news = trio.Event()


LOOK_SECONDS = 5.0


class Remembering:
    """Persists peer addresses so that the node can restart without `--peer`.

    Unlike the replicated state, the file retains lost nodes. Nodes that left permanently are removed.
    """

    def __init__(self, paths: Paths, pump: Pump) -> None:
        self._file, self._pump = peers_file(paths), pump
        self._kept, self._index = Peers(), pump.replica.state.index

    async def run(self) -> None:
        """Pass the saved addresses to the replica, then save the known peers whenever they change."""
        try:
            self._kept = on_disk = read_peers(self._file)
        except BadDataError as error:
            _LOG.warning("%s; recreating the file", error)
            on_disk = Peers()
        if on_disk.addresses and on_disk.cluster_id == self._pump.replica.state.cluster_id:
            await self._pump.feed(PeersRestored(tuple(on_disk.addresses.values())))
        last_error = ""
        while True:
            await self._look()
            if (peers := self._kept) != on_disk:
                try:
                    await trio.to_thread.run_sync(partial(keep_peers, self._file, peers))
                except OSError as error:
                    if last_error != str(error):
                        _LOG.warning("cannot save peer addresses: %s", error)
                    last_error = str(error)
                else:
                    on_disk, last_error = peers, ""
            await trio.sleep(LOOK_SECONDS)

    async def lost(self) -> dict[str, str]:
        """Return the names of lost peers that may rejoin, by node ID."""
        await self._look()
        return {node_id: self._kept.names.get(node_id, node_id) for node_id in self._lost()}

    def forget_lost(self) -> None:
        """Remove the lost peers, which cannot rejoin after a secret rotation."""
        self._kept = without(self._kept, self._lost())

    def _lost(self) -> set[str]:
        return self._kept.addresses.keys() - self._pump.replica.state.nodes.keys()

    async def _look(self) -> None:
        self._kept = known_now(self._pump.replica, self._kept)
        since, self._index = self._index, self._pump.replica.state.index
        if self._lost():
            self._kept = without(self._kept, await self._left(since))

    async def _left(self, index: int) -> set[str]:
        """Return the IDs of nodes that left permanently after `index`, as far as the log retains them."""
        departed = set[str]()
        try:
            while records := await self._pump.records(index + 1):
                events = (record.event for record in records)
                departed |= {
                    event.node_id for event in events if isinstance(event, NodeTimedOut) and event.reason == "left"
                }
                index = records[-1].index
        except NotFoundError:
            pass
        return departed


def known_now(replica: Replica, before: Peers) -> Peers:
    """Return the current peers, master first, followed by previously known ones up to the size limit."""
    state = replica.state
    members = replica.membership.addresses(state, replica.node_id)
    addresses = dict(sorted(members.items(), key=lambda entry: (entry[0] != state.master, entry[0])))
    names = {node_id: state.nodes[node_id].facts.name for node_id in addresses}
    if before.cluster_id == state.cluster_id:
        used_addresses = {replica.address, *addresses.values()}
        addresses |= {
            node_id: address
            for node_id, address in before.addresses.items()
            if node_id not in addresses and address not in used_addresses
        }
        names = before.names | names
    addresses = dict(list(addresses.items())[:KEPT])
    return Peers(
        cluster_id=state.cluster_id,
        addresses=addresses,
        names={node_id: names.get(node_id, node_id) for node_id in addresses},
    )


def without(peers: Peers, gone: set[str]) -> Peers:
    """Return a copy of `peers` without the given nodes."""
    addresses = {node_id: address for node_id, address in peers.addresses.items() if node_id not in gone}
    names = {node_id: node_name for node_id, node_name in peers.names.items() if node_id not in gone}
    return Peers(cluster_id=peers.cluster_id, addresses=addresses, names=names)


ALONE_SECONDS, AGAIN_SECONDS = 10.0, 60.0
TRIED_MAX = 16
MOVED_HINT = "exo node stop && exo node start --detach"
OUTSIDE_HINT = "if the cluster secret was rotated, rejoin: exo cluster leave, then exo cluster join"
HINT = "diagnose with exo doctor network, or add a peer with exo node start --peer HOST:7101"


class Discovery:
    """Runs both discovery mechanisms and diagnoses why a node has no peers."""

    def __init__(self, options: NodeOptions, paths: Paths, pump: Pump) -> None:
        self._options, self._replica, self._pump = options, pump.replica, pump
        self._calling, self.remembering = Calling(options, paths, pump), Remembering(paths, pump)
        self._alone: str | None = None

    async def run(self) -> None:
        """Discover peers until cancelled. A solo node returns immediately."""
        if self._options.solo:
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.remembering.run)
            nursery.start_soon(self._calling.run)
            nursery.start_soon(self._look_around)

    def rekey(self, secret: Secret) -> None:
        """Switch multicast discovery to a new secret."""
        self._calling.rekey(secret)

    async def _look_around(self) -> None:
        """Refresh the isolation report while the node expects peers but has none, and log it once."""
        has_warned = False
        await trio.sleep(ALONE_SECONDS)
        while True:
            if self._is_alone and (self._options.peers or self._calling.has_secret):
                probes = await self._tried()
                hint = OUTSIDE_HINT if any(probe.endswith(OTHER_SECRET) for probe in probes) else HINT
                report = self._moved or "; ".join(["no peers found", *probes, self._called(), hint])
                if not has_warned:
                    _LOG.warning("%s", repr(report)[1:-1])  # escape untrusted names and reasons
                self._alone, has_warned = report, True
            await trio.sleep(AGAIN_SECONDS)

    @property
    def _is_alone(self) -> bool:
        replica, now = self._replica, trio.current_time()
        return not any(replica.membership.lives(node_id, now) for node_id in replica.state.nodes)

    @property
    def _moved(self) -> str:
        """A warning if the machine lost the node's address, e.g. by changing networks; otherwise empty."""
        host, options = split_address(self._replica.address)[0], self._options
        if options.listen or options.advertise or is_here(host):
            return ""
        return f"this machine no longer has the address {host}; to use the new one, run {MOVED_HINT}"

    async def _tried(self) -> list[str]:
        """Probe the known peer addresses and return one diagnostic line for each."""
        link, results = self._replica.follower.link, list[str]()
        addresses = (*self._options.peers, *link.tried, *self._replica.follower.lost, *self._calling.heard)

        async def ask(address: str) -> None:
            reason = await trio.to_thread.run_sync(why_not, address, abandon_on_cancel=True)
            results.append(f"{address}: {reason or link.tried.get(address, 'reachable')}")

        async with trio.open_nursery() as nursery:
            for address in list(dict.fromkeys(addresses))[:TRIED_MAX]:
                nursery.start_soon(ask, address)
        return sorted(results)

    def _called(self) -> str:
        multicast = self._calling
        if multicast.off:
            return f"beacon disabled: {multicast.off}"
        active = (
            ", ".join(interface.name for interface in multicast.on if interface.name not in multicast.faults)
            or "no interface"
        )
        failures = "".join(f", failed on {name} ({reason})" for name, reason in multicast.faults.items())
        return f"beacon on {active} (UDP {PORT}){failures}: discovered {', '.join(multicast.heard) or 'no peers'}"

    def item(self) -> Item:
        """Return the isolation report (`alone`) and beacon status for `exo node show`."""
        multicast = self._calling
        beacon: Item = {
            "interfaces": [interface.name for interface in multicast.on],
            "heard": list(multicast.heard),
            "off": multicast.off,
        }
        return {"alone": (self._moved or self._alone) if self._is_alone else None, "beacon": beacon}
