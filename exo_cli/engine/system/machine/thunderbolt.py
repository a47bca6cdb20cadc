"""Detect the Thunderbolt ports of a Mac that are ready for RDMA, from the output of macOS tools."""

import json
import platform
import re
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from exo_cli.engine.core.diagnostics import Diagnostic
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.topology import RdmaFacts, RdmaPort

MIN_MACOS = (26, 2)
_THUNDERBOLT_5_GIGABITS = 80
_TOOL_TIMEOUT_SECONDS = 15.0
_LIST_PORTS = "system_profiler SPThunderboltDataType"
# The PATH of a launchd service may lack the sbin directories, and the parsers expect English.
_TOOL_ENVIRONMENT = {"PATH": "/usr/bin:/bin:/usr/sbin:/sbin", "LC_ALL": "C"}


@dataclass(frozen=True, slots=True)
class RdmaStatus:
    """The usable ports, and the problems of the others."""

    os_version: str
    ports: tuple[RdmaPort, ...] = ()
    problems: tuple[Diagnostic, ...] = ()

    @property
    def facts(self) -> RdmaFacts:
        problem = self.problems[0].cause[:256] if self.problems else None
        return RdmaFacts(os_version=self.os_version, ports=self.ports, problem=problem)


class _Cable(NamedTuple):
    receptacle: str
    uuid: str
    peer_uuid: str
    gigabits: int | None


def run_tool(command: str) -> str:
    """Return the output of a system tool; empty if it is missing or hangs."""
    try:
        return subprocess.run(
            command.split(),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=_TOOL_ENVIRONMENT,
            timeout=_TOOL_TIMEOUT_SECONDS,
            check=False,
        ).stdout.decode(errors="replace")
    except OSError, subprocess.TimeoutExpired:
        return ""


def detect_rdma(*, has_jaccl: bool, address: str = "", run: Callable[[str], str] = run_tool) -> RdmaStatus:
    """Return the Thunderbolt ports that are ready for RDMA, and the problems that rule out the others or all of them.

    `has_jaccl` says whether MLX has jaccl, its RDMA backend. `address` is the node's advertised address.
    """
    os_version = platform.mac_ver()[0]
    if problem := _find_host_problem(os_version, address, run, has_jaccl=has_jaccl):
        return RdmaStatus(os_version, problems=(problem,))
    results = list(_check_cables(run))
    if not results:
        results.append(Diagnostic("no Thunderbolt cable leads to another Mac", _LIST_PORTS))
    ports = tuple(result for result in results if isinstance(result, RdmaPort))
    problems = tuple(result for result in results if isinstance(result, Diagnostic))
    return RdmaStatus(os_version, ports, problems)


def _find_host_problem(version: str, address: str, run: Callable[[str], str], *, has_jaccl: bool) -> Diagnostic | None:
    version_numbers = tuple(map(int, re.findall("[0-9]+", version)))
    if version_numbers < MIN_MACOS:
        return Diagnostic("RDMA requires macOS 26.2 or newer")
    if "enabled" not in run("rdma_ctl status").lower():
        return Diagnostic("RDMA is disabled", Hint("rdma_ctl enable", "in macOS Recovery"))
    if not has_jaccl:
        return Diagnostic("MLX lacks the jaccl backend; reinstall exo on this version of macOS")
    if address.startswith("["):  # An IPv6 address.
        return Diagnostic("the RDMA coordinator requires an IPv4 address; set one with --advertise")
    return None


def _check_cables(run: Callable[[str], str]) -> Iterator[RdmaPort | Diagnostic]:
    """Yield, for each cable to another host, its RDMA port or the reason why it has none."""
    hardware_ports = run("networksetup -listallhardwareports")
    rdma_devices = run("ibv_devices").split()
    interface_by_receptacle = dict(re.findall(r"Hardware Port: Thunderbolt (\d+)\s+Device: (\w{1,16})", hardware_ports))
    # ifconfig prints each interface's name at the start of a line, and indents its other lines.
    ifconfig_by_interface: dict[str, str] = dict(re.findall(r"(?m)^(\w+):(.*(?:\n[ \t].*)*)", run("ifconfig -a")))
    bridge_by_member = dict[str, str]()
    for name, config in ifconfig_by_interface.items():
        if "<UP," in config:
            bridge_by_member |= dict.fromkeys(re.findall(r"member: (\w+)", config), name)

    cables = _parse_cables(run(f"{_LIST_PORTS} -json"))
    for cable in sorted(cables, key=lambda cable: cable.receptacle):
        interface = interface_by_receptacle.get(cable.receptacle)
        port = f"Thunderbolt port {cable.receptacle}"
        if cable.gigabits is not None and cable.gigabits < _THUNDERBOLT_5_GIGABITS:
            yield Diagnostic(f"{port} runs at {cable.gigabits} Gb/s; RDMA requires Thunderbolt 5", _LIST_PORTS)
        elif interface is None or f"rdma_{interface}" not in rdma_devices:
            yield Diagnostic(f"{port} has no RDMA device", "ibv_devices")
        elif interface in bridge_by_member:
            yield Diagnostic(
                f"{port} is part of Thunderbolt Bridge", f"sudo ifconfig {bridge_by_member[interface]} down"
            )
        elif not re.search(r"\sinet \d", ifconfig_by_interface.get(interface, "")):
            yield Diagnostic(f"{port} has no IPv4 address", f"sudo ipconfig set {interface} DHCP")
        else:
            yield RdmaPort(device=f"rdma_{interface}", uuid=cable.uuid[:64], peer_uuid=cable.peer_uuid[:64])


def _parse_cables(report: str) -> Iterator[_Cable]:
    """Yield the cables to other hosts in system_profiler's JSON report. Docks and drives have no domain UUID."""
    try:
        buses = list(json.loads(report)["SPThunderboltDataType"])
    except ValueError, LookupError, TypeError:
        return
    for bus in buses:
        match bus:
            case {"domain_uuid_key": str(uuid), "receptacle_1_tag": dict(tag), "_items": list(items)}:
                peer_uuids = (item.get("domain_uuid_key") for item in items if isinstance(item, dict))
                if peer_uuid := next(filter(None, peer_uuids), None):
                    speed_text = str(tag.get("current_speed_key"))  # Such as "80 Gb/s".
                    speeds = map(int, re.findall(r"\d+", speed_text))
                    receptacle = str(tag.get("receptacle_id_key"))
                    yield _Cable(receptacle, uuid, str(peer_uuid), gigabits=max(speeds, default=None))
            case _:
                continue
