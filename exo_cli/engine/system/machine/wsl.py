"""Detection of WSL2 and of its networking mode."""

import subprocess
from pathlib import Path

from exo_cli.engine.system.machine.resources import ROOT, read_text

_VM_CREATOR_ID = "{40E0AC32-46A5-438A-A0B2-2B479E8F2E90}"
"""Identifies WSL to the Hyper-V firewall."""


def is_wsl2(root: Path = ROOT) -> bool:
    """Whether this is the kernel of WSL2, which also runs Docker Desktop's containers."""
    return "microsoft-standard" in read_text(root / "proc/sys/kernel/osrelease").lower() or has_wsl_gpu(root)


def has_wsl_gpu(root: Path = ROOT) -> bool:
    """Whether Windows shares its GPUs, whatever their vendor, with this system."""
    return (root / "dev/dxg").exists()


def read_networking_mode() -> str:
    """Return `nat`, `mirrored` or another mode. Versions of WSL without `wslinfo` have only NAT."""
    try:
        process = subprocess.run(
            ["wslinfo", "--networking-mode"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=5,
            check=True,
        )
    except OSError, subprocess.SubprocessError:
        return "nat"
    return process.stdout.strip().lower() or "nat"


def firewall_command(tcp_ports: range, udp_port: int) -> str:
    """Return the PowerShell command that opens ports in the Hyper-V firewall."""
    ports_by_protocol = {"TCP": f"{tcp_ports[0]}-{tcp_ports[-1]}", "UDP": str(udp_port)}
    return "; ".join(
        f"New-NetFirewallHyperVRule -Name exo-{protocol} -DisplayName exo -Direction Inbound "
        f"-VMCreatorId '{_VM_CREATOR_ID}' -Protocol {protocol} -LocalPorts {ports}"
        for protocol, ports in ports_by_protocol.items()
    )
