"""Enumeration of the network interfaces available for discovery and peer traffic."""

import ipaddress
import re
import socket
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from exo_cli.engine.core.topology import MAX_ENDPOINTS, Endpoint, address_host
from exo_cli.engine.net.addresses import default_route_ip

_TUNNEL_NAME = re.compile(r"u?tun|tap|wg|ppp|ipsec|tailscale|zt|nordlynx|proton|CloudflareWARP")
_VIRTUAL_BRIDGE_NAME = re.compile(r"docker|br-[0-9a-f]{12}|virbr|cni|podman|lx[cd]br|vmnet|vboxnet|bridge1\d\d")
_PHYSICAL, _LINK_LOCAL, _TUNNEL, _VIRTUAL_BRIDGE = range(4)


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
        stats = psutil.net_if_stats()
        addresses_by_name = psutil.net_if_addrs()
    except OSError:
        return []
    interfaces = list[Interface]()
    for name, entries in addresses_by_name.items():
        ipv4 = tuple(entry.address for entry in entries if entry.family == socket.AF_INET)
        ipv6 = tuple(entry.address.partition("%")[0] for entry in entries if entry.family == socket.AF_INET6)
        is_selected = not selectors or not {name, *ipv4, *ipv6}.isdisjoint(selectors)
        is_up = name in stats and stats[name].isup
        if is_selected and is_up and (ipv4 or ipv6):
            try:
                interfaces.append(Interface(name, socket.if_nametoindex(name), ipv4, ipv6))
            except OSError:
                continue  # the interface was just removed
    return interfaces


def _classify_hosts() -> dict[str, int]:
    """Map each local IP address to its kind of link, guessed from the interface name. Lower kinds reach more peers."""
    kinds = dict[str, int]()
    for interface in list_interfaces():
        for host in (*interface.ipv4, *interface.ipv6):
            if _VIRTUAL_BRIDGE_NAME.match(interface.name):
                kinds[host] = _VIRTUAL_BRIDGE
            elif _TUNNEL_NAME.match(interface.name):
                kinds[host] = _TUNNEL
            elif ipaddress.ip_address(host).is_link_local:
                kinds[host] = _LINK_LOCAL
            else:
                kinds[host] = _PHYSICAL
    return kinds


def sort_hosts(hosts: Iterable[str]) -> list[str]:
    """Order local IP addresses: LAN, link-local cable, VPN, container bridge, interface that is down."""
    kinds = _classify_hosts()
    return sorted(dict.fromkeys(hosts), key=lambda host: kinds.get(host, _VIRTUAL_BRIDGE + 1))


def list_usable_hosts() -> list[str]:
    """List the local IPs at which other machines may reach this one, in the order of `sort_hosts`.

    The candidates are the default route's IP and all IPv4 addresses. Loopback and container bridges are left out.
    """
    kinds = _classify_hosts()
    ipv4_hosts = [host for host in kinds if ":" not in host]
    usable = list[str]()
    for host in (default_route_ip(), *ipv4_hosts):
        if host in kinds and kinds[host] != _VIRTUAL_BRIDGE and not ipaddress.ip_address(host).is_loopback:
            usable.append(host)
    return sort_hosts(usable)[:MAX_ENDPOINTS]


def default_host() -> str:
    """Return the IP address to advertise while no peer is known."""
    return next(iter(list_usable_hosts()), None) or default_route_ip()


def list_endpoints(address: str, preferred: Collection[str], *, listens_on_all: bool) -> tuple[Endpoint, ...]:
    """List a node's endpoints: first its advertised `address`, then, if it `listens_on_all` interfaces, the others.

    The others are IPv4 only, because MLX's ring has no IPv6. Those whose interface name or IP is in `preferred` lead.
    """
    advertised_host = address_host(address)
    port = address.rpartition(":")[2]
    advertised_endpoint = Endpoint(address=address)
    others = dict[str, Endpoint]()
    for interface in list_interfaces():
        for host in (*interface.ipv4, *interface.ipv6):
            interface_name = interface.name[:64]
            is_preferred = interface.name in preferred or host in preferred
            if host == advertised_host:
                advertised_endpoint = Endpoint(address=address, interface=interface_name, is_preferred=is_preferred)
            elif listens_on_all and host in interface.ipv4 and not ipaddress.ip_address(host).is_loopback:
                others[host] = Endpoint(address=f"{host}:{port}", interface=interface_name, is_preferred=is_preferred)
    preferred_first = sorted(others.values(), key=lambda endpoint: not endpoint.is_preferred)
    return (advertised_endpoint, *preferred_first)[:MAX_ENDPOINTS]
