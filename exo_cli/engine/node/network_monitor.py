"""Detection of IP address changes and of waking from sleep."""

import logging
from collections.abc import Sequence
from contextlib import suppress

import trio

from exo_cli.engine.core.consensus.effects import AddressChanged
from exo_cli.engine.core.consensus.election import has_slept
from exo_cli.engine.core.links import find_better_address
from exo_cli.engine.core.topology import address_host
from exo_cli.engine.net.addresses import (
    is_local_ip,
    is_loopback,
    join_address,
    leads_to_self,
    source_ip,
    split_address,
)
from exo_cli.engine.net.interfaces import default_host, sort_hosts
from exo_cli.engine.node.discovery import Discovery
from exo_cli.engine.node.event_loop import EventLoop

POLL_SECONDS = 0.5
ISOLATED_POLLS = 6
"""After this many polls in a row at which no peer can reach the node, it may give up an address that it still has."""
_LOG = logging.getLogger(__name__)


def choose_host(current: str, peer_addresses: Sequence[str], *, is_isolated: bool) -> str:
    """Return the IP address that a node listening on all interfaces should advertise.

    A working address is kept, because a change can restart split models. Otherwise, the route to a known peer takes
    precedence over the default route, which may lead into a VPN.
    """
    needs_new_host = is_isolated or is_loopback(current) or not is_local_ip(current)
    if not needs_new_host:
        return current

    def is_usable(ip: str) -> bool:
        switches_to_ipv6 = ":" in ip and ":" not in current
        return bool(ip) and not is_loopback(ip) and not switches_to_ipv6

    source_ips = (source_ip(address_host(address)) for address in peer_addresses)
    route_ips = list(filter(is_usable, source_ips))
    candidates = sort_hosts(route_ips)
    if not candidates:
        default_ip = default_host()
        return default_ip if is_usable(default_ip) else current
    return current if current in candidates else candidates[0]


class NetworkMonitor:
    """Keeps the advertised address current, and reconnects after it changes or the machine wakes."""

    def __init__(self, event_loop: EventLoop, discovery: Discovery, *, follows_address: bool) -> None:
        self._event_loop = event_loop
        self._discovery = discovery
        self._follows_address = follows_address
        self._address = event_loop.replica.address
        self._announced_addresses = event_loop.replica.facts.all_addresses
        self._isolated_polls = 0

    async def run(self) -> None:
        """Reconnect after a suspend, announce changed addresses by beacon, and keep the advertised address usable."""
        while True:
            before = self._event_loop.now()
            await trio.sleep(POLL_SECONDS)
            if has_slept(before, self._event_loop.now()):
                _LOG.info("reconnecting after a suspend")
                self._reconnect()
            addresses = self._event_loop.replica.facts.all_addresses
            if addresses != self._announced_addresses:
                self._announced_addresses = addresses
                self._discovery.restart_beacons()
            if self._follows_address:
                with suppress(OSError):  # e.g. too many open files
                    await self._check_address()

    async def _check_address(self) -> None:
        """Advertise another address if the current one is gone, or some or all peers cannot reach it."""
        is_isolated = self._poll_isolation()
        current_host, port = split_address(self._address)
        peers = [address for address in self._discovery.peer_addresses if not leads_to_self(address, self._address)]
        host = self._find_better_host() or choose_host(current_host, peers, is_isolated=is_isolated)
        if host != current_host:
            self._address = join_address(host, port)
            self._reconnect()
            await self._event_loop.enqueue(AddressChanged(self._address))

    def _poll_isolation(self) -> bool:
        """Return whether no peer could reach this node for `ISOLATED_POLLS` polls in a row. Each call is one poll.

        On True, the caller may switch the node to another IP address. The count then starts again from zero, so that
        peers have time to reach the new address.
        """
        replica = self._event_loop.replica
        now = trio.current_time()
        is_reachable = replica.is_member and any(
            replica.membership.is_reachable_from(peer_id, replica.node_id, now) for peer_id in replica.state.nodes
        )
        self._isolated_polls = 0 if is_reachable else self._isolated_polls + 1
        is_isolated = self._isolated_polls == ISOLATED_POLLS
        if is_isolated:
            self._isolated_polls = 0
        return is_isolated

    def _find_better_host(self) -> str | None:
        """Return a local IP that all peers reach if some peer has never reached the advertised one, or else None."""
        state = self._event_loop.replica.state
        node_id = self._event_loop.replica.node_id
        better = find_better_address(state, node_id)
        # The measurements apply only if the state already has the current address.
        if better is None or self._address not in state.nodes[node_id].facts.addresses:
            return None
        host = address_host(better)
        return host if is_local_ip(host) else None

    def _reconnect(self) -> None:
        self._event_loop.transport.reconnect()
        self._discovery.restart_beacons()
