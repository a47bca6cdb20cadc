"""Enumeration of the network interfaces available for discovery and peer traffic."""

import ipaddress
import socket
from collections.abc import Collection
from dataclasses import dataclass

from exo_cli.engine.core.topology import Endpoint, address_host

MAX_ENDPOINTS = 16


@dataclass(frozen=True, slots=True)
class Interface:
    """A network interface that is up: its name, index and addresses."""

    name: str
    index: int
    ipv4: tuple[str, ...]
    ipv6: tuple[str, ...]

    @property
    def is_loopback(self) -> bool:
        return all(ipaddress.ip_address(address).is_loopback for address in (*self.ipv4, *self.ipv6))


def is_loopback_address(address: str) -> bool:
    """Return whether `host:port` names a loopback IP or `localhost`."""
    host = address_host(address)
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def list_interfaces(selectors: Collection[str] = ()) -> list[Interface]:
    """List the interfaces that are up and have an address, in system order, optionally selected by name or address.

    The list is empty if enumeration is not permitted, as in some containers.
    """
    import psutil  # deferred to save 20 ms at startup

    try:
        stats, addresses_by_name, result = psutil.net_if_stats(), psutil.net_if_addrs(), list[Interface]()
    except OSError:
        return []
    for name, entries in addresses_by_name.items():
        ipv4 = tuple(entry.address for entry in entries if entry.family == socket.AF_INET)
        ipv6 = tuple(entry.address.partition("%")[0] for entry in entries if entry.family == socket.AF_INET6)
        is_selected = not selectors or not {name, *ipv4, *ipv6}.isdisjoint(selectors)
        if is_selected and (ipv4 or ipv6) and name in stats and stats[name].isup:
            try:
                result.append(Interface(name, socket.if_nametoindex(name), ipv4, ipv6))
            except OSError:
                continue  # the interface was just removed
    return result


def list_endpoints(address: str, preferred: Collection[str], *, listens_on_all: bool) -> tuple[Endpoint, ...]:
    """List a node's advertised `address`, then its other IPv4 addresses (MLX's ring has no IPv6), preferred first."""
    advertised, port = address_host(address), address.rpartition(":")[2]
    first, others = Endpoint(address=address), dict[str, Endpoint]()
    for interface in list_interfaces():
        for host in (*interface.ipv4, *interface.ipv6):
            name, is_preferred = interface.name[:64], interface.name in preferred or host in preferred
            if host == advertised:
                first = Endpoint(address=address, interface=name, is_preferred=is_preferred)
            elif listens_on_all and host in interface.ipv4 and not ipaddress.ip_address(host).is_loopback:
                others[host] = Endpoint(address=f"{host}:{port}", interface=name, is_preferred=is_preferred)
    return (first, *sorted(others.values(), key=lambda endpoint: not endpoint.is_preferred))[:MAX_ENDPOINTS]
