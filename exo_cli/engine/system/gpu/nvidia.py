"""NVIDIA cards and their memory use, from nvidia-smi. Cards are named by UUID, because CUDA numbers them differently.

As a program, this module prints the UUIDs of the cards that CUDA sees, in CUDA's order.
"""

import ctypes
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from uuid import UUID

from exo_cli.engine.system.machine.resources import ROOT
from exo_cli.engine.system.machine.wsl import has_wsl_gpu

VISIBLE_DEVICES_ENV = "CUDA_VISIBLE_DEVICES"
CUDA_ORDER_COMMAND = (sys.executable, "-P", "-m", __name__)
_WSL_LIBRARY_DIR = "usr/lib/wsl/lib"
_TIMEOUT_SECONDS = 10.0


@dataclass(frozen=True, slots=True)
class NvidiaCard:
    """A row of nvidia-smi. The sizes are None for unified memory, which it does not report."""

    uuid: str
    pci_address: str
    memory_bytes: int | None
    free_bytes: int | None
    name: str


def has_nvidia_driver(root: Path = ROOT) -> bool:
    """Whether NVIDIA's driver is loaded. WSL2 has /dev/dxg for every vendor, and gets nvidia-smi from Windows."""
    is_wsl = has_wsl_gpu(root) and (root / _WSL_LIBRARY_DIR / "nvidia-smi").exists()
    return is_wsl or (root / "dev/nvidiactl").exists()


def list_nvidia_cards(root: Path = ROOT) -> list[NvidiaCard]:
    """List the cards in PCI order, whatever `CUDA_VISIBLE_DEVICES` says. This wakes suspended cards."""
    cards = list[NvidiaCard]()
    for row in _query(root, "--query-gpu=uuid,pci.bus_id,memory.total,memory.free,name"):
        match row:
            case [uuid, bus_id, total_mib, free_mib, *name_parts] if name_parts and uuid.startswith("GPU-"):
                pci_address = bus_id.lower()[-12:]  # The PCI domain has eight digits here, and four in sysfs.
                name = ", ".join(name_parts)
                cards.append(NvidiaCard(uuid, pci_address, _parse_mib(total_mib), _parse_mib(free_mib), name))
    return sorted(cards, key=lambda card: card.pci_address)


def read_process_bytes(root: Path = ROOT) -> dict[tuple[str, int], int]:
    """Return the memory that compute processes use, by card UUID and PID. WSL2 reports none."""
    used_bytes = dict[tuple[str, int], int]()
    for row in _query(root, "--query-compute-apps=gpu_uuid,pid,used_memory"):
        if len(row) != 3:
            continue
        uuid, pid, used_mib = row
        size = _parse_mib(used_mib)
        if pid.isdecimal() and size is not None:
            used_bytes[uuid, int(pid)] = size
    return used_bytes


def list_visible_uuids(cards: Sequence[NvidiaCard]) -> list[str]:
    """Return the UUIDs of the cards that CUDA can see under `CUDA_VISIBLE_DEVICES`, in CUDA's order.

    CUDA numbers the fastest card first, so with several cards a subprocess asks its driver. With one card, or if that
    fails, the variable is parsed here, assuming PCI order.
    """
    uuids = [card.uuid for card in cards]
    if len(cards) > 1:
        in_cuda_order = [uuid for uuid in _run(CUDA_ORDER_COMMAND).split() if uuid in uuids]
        if in_cuda_order:
            return in_cuda_order

    visible_devices = os.environ.get(VISIBLE_DEVICES_ENV)
    return uuids if visible_devices is None else _parse_visible_devices(visible_devices, uuids)


def _parse_visible_devices(value: str, uuids: Sequence[str]) -> list[str]:
    """Return the UUIDs that a comma-separated list selects. An entry is an index or the start of a UUID."""
    visible: list[str] = []
    for entry in map(str.strip, value.split(",")):
        matches = [uuid for index, uuid in enumerate(uuids) if entry == str(index) or uuid.startswith(entry)]
        names_one_new_card = entry != "" and len(matches) == 1 and matches[0] not in visible
        if not names_one_new_card:
            break  # CUDA ignores everything from the first invalid entry on.
        visible += matches
    return visible


def _query(root: Path, query: str) -> list[list[str]]:
    """Run nvidia-smi and return its CSV rows, or none on failure. A service's PATH lacks WSL2's directory."""
    program = shutil.which("nvidia-smi") or shutil.which("nvidia-smi", path=root / _WSL_LIBRARY_DIR)
    output = _run((program, query, "--format=csv,noheader,nounits")) if program else ""
    return [[cell.strip() for cell in line.split(",")] for line in output.splitlines()]


def _run(argv: Sequence[str]) -> str:
    """Return a command's stdout whatever its exit code: nvidia-smi still lists the other cards when one fails."""
    try:
        return subprocess.run(
            argv,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_TIMEOUT_SECONDS,
            check=False,
        ).stdout
    except OSError, subprocess.SubprocessError:
        return ""


def _parse_mib(cell: str) -> int | None:
    return int(cell) << 20 if cell.isdecimal() else None


def _print_cuda_order() -> None:
    """Print each card's UUID in CUDA's order. Stop at the first driver call that fails, which returns nonzero."""
    driver = ctypes.CDLL("libcuda.so.1")
    count = ctypes.c_int()
    if driver.cuInit(0) or driver.cuDeviceGetCount(ctypes.byref(count)):
        return
    for index in range(count.value):
        device = ctypes.c_int()
        uuid = ctypes.create_string_buffer(16)
        if driver.cuDeviceGet(ctypes.byref(device), index) or driver.cuDeviceGetUuid(uuid, device):
            return
        sys.stdout.write(f"GPU-{UUID(bytes=uuid.raw)}\n")


if __name__ == "__main__":
    _print_cuda_order()
