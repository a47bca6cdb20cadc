"""Network faults for the machines of `create_lan`. Each lasts for a `with` block, and needs `nft` or `tc`.

Packets are dropped in the switch or by their receiver, so that the sender gets no error from its own kernel.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import Literal

from tests.e2e.namespaces import Machine, run_ip
from tests.e2e.shaping import limit_rate

Direction = Literal["in", "out", "both"]
_TABLE_IDS = count()


@contextmanager
def _filter(namespace: str, family: str, hook: str, *rules: str) -> Iterator[None]:
    nft, table = ("netns", "exec", namespace, "nft"), f"table {family} fault{next(_TABLE_IDS)}"
    run_ip(*nft, f"{table} {{ chain rules {{ type filter hook {hook} priority 0; {'; '.join(rules)}; }}; }}")
    try:
        yield
    finally:
        run_ip(*nft, f"delete {table}")


@contextmanager
def _drop_in_switch(machine: Machine, direction: Direction, match: str) -> Iterator[None]:
    ports = {"in": ["oifname"], "out": ["iifname"], "both": ["iifname", "oifname"]}[direction]
    rules = (f'{port} "{machine.name}" ether type != arp {match} drop' for port in ports)
    with _filter(machine.switch, "bridge", "forward", *rules):
        yield


def _disable_offload(machine: Machine) -> None:
    """Make the machine send real segments. A veth otherwise passes up to 64 KiB as one packet, whatever its MTU."""
    run_ip("-n", machine.namespace, "link", "set", "dev", "eth0", "gso_max_segs", "1")


@contextmanager
def drop_large_packets(machine: Machine, max_bytes: int = 1400, direction: Direction = "both") -> Iterator[None]:
    """Silently drop the machine's packets of more than `max_bytes`: an MTU black hole."""
    with _drop_in_switch(machine, direction, f"meta length > {max_bytes}"):
        yield


@contextmanager
def use_jumbo_frames(*machines: Machine) -> Iterator[None]:
    """Give the machines an MTU of 9000, while the switch keeps 1500. Only new connections send larger segments."""
    for machine in machines:
        _disable_offload(machine)
        run_ip("-n", machine.namespace, "link", "set", "dev", "eth0", "mtu", "9000")
    try:
        yield
    finally:
        for machine in machines:
            run_ip("-n", machine.namespace, "link", "set", "dev", "eth0", "mtu", "1500")


@contextmanager
def refuse_incoming(
    machine: Machine,
    action: Literal["reject", "drop"] = "reject",
    *,
    source: Machine | None = None,
    keep_established: bool = False,
    ports: str = "7100-7199",
) -> Iterator[None]:
    """Reset or drop the TCP connections to the machine from `source`, or from all. Its own connections still work.

    With `keep_established`, only new connections fail, as behind a stateful firewall.
    """
    match = f"ip saddr {source.ip}" if source else 'iifname != "lo"'
    flags = "tcp flags & (syn | ack) == syn" if keep_established else ""
    verdict = "reject with tcp reset" if action == "reject" else "drop"
    with _filter(machine.namespace, "inet", "input", f"{match} tcp dport {ports} {flags} {verdict}"):
        yield


@contextmanager
def block_one_way(source: Machine, sink: Machine) -> Iterator[None]:
    """Drop the connections from `source` to `sink`. Those from `sink` to `source` still work."""
    with refuse_incoming(sink, "drop", source=source):
        yield


@contextmanager
def drop_all_incoming(machine: Machine) -> Iterator[None]:
    """Drop new TCP connections and all UDP, as a desktop firewall does."""
    rules = 'iifname "lo" accept', "tcp flags & (syn | ack) == syn drop", "meta l4proto udp drop"
    with _filter(machine.namespace, "inet", "input", *rules):
        yield


@contextmanager
def separate(first: Machine, second: Machine) -> Iterator[None]:
    """Drop every packet between two machines, as an access point with client isolation does."""
    rules = (f'iifname "{one.name}" oifname "{other.name}" drop' for one, other in ((first, second), (second, first)))
    with _filter(first.switch, "bridge", "forward", *rules):
        yield


@contextmanager
def lose_packets(machine: Machine, period: int = 4) -> Iterator[None]:
    """Drop one of every `period` packets that the machine sends or receives."""
    with _drop_in_switch(machine, "both", f"numgen inc mod {period} == 0"):
        yield


@contextmanager
def throttle(machine: Machine, kilobits: float = 96) -> Iterator[None]:
    """Limit what the machine sends to `kilobits` per second."""
    limit_rate(machine, kilobits / 1000)
    try:
        yield
    finally:
        run_ip("netns", "exec", machine.namespace, "tc", "qdisc", "delete", "dev", "eth0", "root")
