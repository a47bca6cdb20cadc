"""Discovery: how this node finds others, beside `--peer`: those that it remembers, and those that it hears calling.

The replica is given addresses, and nothing else; who is there is found out by greeting them.

Remembering: where the other nodes of the cluster are, on disk, for a start that is told of nobody.

The log knows the nodes of the cluster as well, but not those that its master had lost by the end. Those that left for
good are not remembered.

Calling: nodes with one secret tell each other where they are, by datagrams to everybody near (`net.beacon`).

A node calls often when it begins and rarely later; whoever hears a new one calls back soon. Without a secret there is
no calling: such nodes are on this machine alone, and do not become one cluster by themselves.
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
    """See the module. `off`: why there is no calling; `on`: the interfaces where there is."""

    def __init__(self, options: NodeOptions, paths: Paths, pump: Pump) -> None:
        """Nothing is read or opened yet."""
        self._options, self._paths, self._pump = options, paths, pump
        self.off, self.on, self.faults = "it has not begun", list[Interface](), dict[str, str]()
        self.has_secret = False
        self._key = b""
        self._life = fresh_id("b")
        self._heard: dict[str, tuple[str, float]] = {}
        self._news, self._is_called = trio.Event(), trio.Event()

    @property
    def heard(self) -> tuple[str, ...]:
        """Where nodes that were heard of late say they are."""
        now = trio.current_time()
        return tuple(each for each, (_, at) in self._heard.items() if now - at < FORGET_SECONDS)

    async def run(self) -> None:
        """Call and listen, until cancelled."""
        secret = self._secret()
        if secret is None:
            return
        try:
            beacon = await Beacon.open()
        except OSError as error:
            self.off = f"UDP port {PORT} cannot be used: {error.strerror or error}"
            _LOG.warning("nodes near this one are not looked for: %s", self.off)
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
        """Call those who have this secret, and hear them alone."""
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
        pause = FIRST_SECONDS
        while True:
            address = self._pump.replica.address
            near = await trio.to_thread.run_sync(interfaces, self._options.interfaces)
            # Who can be reached from this machine alone is of no use elsewhere.
            self.on = [each for each in near if each.is_loopback == is_local(address)]
            await beacon.send(seal(self._key, f"{self._life} {address}", self._pump.now().at.timestamp()), self.on)
            self.faults = beacon.faults
            with trio.move_on_after(pause * uniform(0.8, 1.2)):
                await self._is_called.wait()
                await trio.sleep(uniform(0.0, FIRST_SECONDS))  # others answer, too
            self._is_called = trio.Event()
            pause = min(RARELY_SECONDS, 2 * pause)

    def take(self, datagram: bytes) -> None:
        """A datagram of anybody."""
        try:
            life, _, address = opened(self._key, datagram, self._pump.now().at.timestamp()).partition(" ")
            split_address(address)
        except ValueError as error:
            self._pump.notes.drop(error.reason if isinstance(error, ForeignMessageError) else "beacon_malformed")
            return
        if life == self._life or is_local(address) != is_local(self._pump.replica.address):
            return
        if self._heard.get(address, ("", 0.0))[0] != life:
            self._heard.pop(address, None)
            self._news.set()
            self._is_called.set()
        self._heard[address] = (life, trio.current_time())
        if len(self._heard) > HEARD_MAX:
            del self._heard[next(iter(self._heard))]

    async def _tell(self) -> None:
        """Tell the replica at once who is new, and in time who is gone."""
        told: tuple[str, ...] | None = None
        while True:
            if (heard := self.heard) != told:
                await self._pump.feed(PeersDiscovered(heard))
                told = heard
            with trio.move_on_after(RARELY_SECONDS):
                await self._news.wait()
            self._news = trio.Event()


LOOK_SECONDS = 5.0


class Remembering:
    """See the module."""

    def __init__(self, paths: Paths, pump: Pump) -> None:
        """Nothing is read yet. `_index`: how far the log was when this node looked last who is there."""
        self._file, self._pump = peers_file(paths), pump
        self._kept, self._index = Peers(), pump.replica.state.index

    async def run(self) -> None:
        """Tell the replica who was there before; then keep who is there now, whenever that has changed."""
        try:
            self._kept = on_disk = read_peers(self._file)
        except BadDataError as error:
            _LOG.warning("%s; it is written anew", error)
            on_disk = Peers()
        if on_disk.addresses and on_disk.cluster_id == self._pump.replica.state.cluster_id:
            await self._pump.feed(PeersRestored(tuple(on_disk.addresses.values())))
        fault = ""
        while True:
            await self._look()
            if (known := self._kept) != on_disk:
                try:
                    await trio.to_thread.run_sync(partial(keep_peers, self._file, known))
                except OSError as error:
                    if fault != str(error):
                        _LOG.warning("the addresses of other nodes cannot be kept: %s", error)
                    fault = str(error)
                else:
                    on_disk, fault = known, ""
            await trio.sleep(LOOK_SECONDS)

    async def lost(self) -> dict[str, str]:
        """What the nodes are called that were lost and may come back, by their ids."""
        await self._look()
        return {each: self._kept.names.get(each, each) for each in self._lost()}

    def forget_lost(self) -> None:
        """They cannot come back by themselves."""
        self._kept = without(self._kept, self._lost())

    def _lost(self) -> set[str]:
        return self._kept.addresses.keys() - self._pump.replica.state.nodes.keys()

    async def _look(self) -> None:
        self._kept = known_now(self._pump.replica, self._kept)
        since, self._index = self._index, self._pump.replica.state.index
        if self._lost():
            self._kept = without(self._kept, await self._left(since))

    async def _left(self, index: int) -> set[str]:
        """Who has left for good since then, as far as the log still tells."""
        left = set[str]()
        try:
            while records := await self._pump.records(index + 1):
                events = (each.event for each in records)
                left |= {each.node_id for each in events if isinstance(each, NodeTimedOut) and each.reason == "left"}
                index = records[-1].index
        except NotFoundError:
            pass
        return left


def known_now(replica: Replica, before: Peers) -> Peers:
    """Where the others of this cluster are, the master first; then where lost ones were, as long as there is room."""
    state = replica.state
    others = replica.membership.addresses(state, replica.node_id)
    known = dict(sorted(others.items(), key=lambda each: (each[0] != state.master, each[0])))
    names = {each: state.nodes[each].facts.name for each in known}
    if before.cluster_id == state.cluster_id:
        taken = {replica.address, *known.values()}
        known |= {name: each for name, each in before.addresses.items() if name not in known and each not in taken}
        names = before.names | names
    known = dict(list(known.items())[:KEPT])
    return Peers(cluster_id=state.cluster_id, addresses=known, names={each: names.get(each, each) for each in known})


def without(peers: Peers, gone: set[str]) -> Peers:
    """Those that are not gone."""
    addresses = {name: each for name, each in peers.addresses.items() if name not in gone}
    names = {name: each for name, each in peers.names.items() if name not in gone}
    return Peers(cluster_id=peers.cluster_id, addresses=addresses, names=names)


ALONE_SECONDS, AGAIN_SECONDS = 10.0, 60.0
TRIED_MAX = 16
MOVED_HINT = "exo node stop && exo node start --detach"
OUTSIDE_HINT = "a cluster that has a new secret is joined again: exo cluster leave, then exo cluster join"
HINT = "exo doctor network tells more, exo node start --peer HOST:7101 names one"


class Discovery:
    """See the module."""

    def __init__(self, options: NodeOptions, paths: Paths, pump: Pump) -> None:
        """Nothing is read or opened yet. `_alone`: what was tried, for as long as nobody else is there."""
        self._options, self._replica, self._pump = options, pump.replica, pump
        self._calling, self.remembering = Calling(options, paths, pump), Remembering(paths, pump)
        self._alone: str | None = None

    async def run(self) -> None:
        """Find others until cancelled."""
        if self._options.solo:
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.remembering.run)
            nursery.start_soon(self._calling.run)
            nursery.start_soon(self._look_around)

    def rekey(self, secret: Secret) -> None:
        """Look for those who have this secret, from now on."""
        self._calling.rekey(secret)

    async def _look_around(self) -> None:
        """Say once what was tried, if this node looks for others and is alone all the same."""
        was_said = False
        await trio.sleep(ALONE_SECONDS)
        while True:
            if self._is_alone and (self._options.peers or self._calling.has_secret):
                tried = await self._tried()
                hint = OUTSIDE_HINT if any(each.endswith(OTHER_SECRET) for each in tried) else HINT
                said = self._moved or "; ".join(["no other node is there", *tried, self._called(), hint])
                if not was_said:
                    _LOG.warning("%s", repr(said)[1:-1])  # names in it come from people, reasons from other machines
                self._alone, was_said = said, True
            await trio.sleep(AGAIN_SECONDS)

    @property
    def _is_alone(self) -> bool:
        replica, now = self._replica, trio.current_time()
        return not any(replica.membership.lives(each, now) for each in replica.state.nodes)

    @property
    def _moved(self) -> str:
        """What to do where this machine got another address, as in another network: nobody reaches the one before."""
        host, options = split_address(self._replica.address)[0], self._options
        if options.listen or options.advertise or is_here(host):
            return ""
        return f"this machine no longer has the address {host}; {MOVED_HINT} takes the new one"

    async def _tried(self) -> list[str]:
        """Each address that is known, and what is wrong with it."""
        link, found = self._replica.follower.link, list[str]()
        told = (*self._options.peers, *link.tried, *self._replica.follower.lost, *self._calling.heard)

        async def ask(address: str) -> None:
            why = await trio.to_thread.run_sync(why_not, address, abandon_on_cancel=True)
            found.append(f"{address}: {why or link.tried.get(address, 'it answers')}")

        async with trio.open_nursery() as nursery:
            for each in list(dict.fromkeys(told))[:TRIED_MAX]:
                nursery.start_soon(ask, each)
        return sorted(found)

    def _called(self) -> str:
        calling = self._calling
        if calling.off:
            return f"no beacon: {calling.off}"
        on = ", ".join(each.name for each in calling.on if each.name not in calling.faults) or "no interface"
        faults = "".join(f", not on {name} ({why})" for name, why in calling.faults.items())
        return f"beacon on {on} (UDP {PORT}){faults}: {', '.join(calling.heard) or 'nobody'} heard"

    def item(self) -> Item:
        """For `exo node show`: what was tried while nobody was there, and where this node looks for others."""
        calling = self._calling
        near: Item = {
            "interfaces": [each.name for each in calling.on],
            "heard": list(calling.heard),
            "off": calling.off,
        }
        return {"alone": (self._moved or self._alone) if self._is_alone else None, "beacon": near}
