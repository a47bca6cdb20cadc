"""The GPUs of this machine as the operating system reports them, whether or not an engine can use them."""

import platform
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from exo_cli.engine.system.gpu.nvidia import list_nvidia_cards, list_visible_uuids
from exo_cli.engine.system.machine.resources import ROOT, host_memory_bytes, read_int, read_text
from exo_cli.engine.system.node_options import emulates_gpu

if TYPE_CHECKING:  # A node imports this module before pydantic.
    from exo_cli.engine.core.devices import Backend

_PCI_DEVICES = "sys/bus/pci/devices"
_VENDORS = {"0x10de": "NVIDIA", "0x1002": "AMD", "0x8086": "Intel"}
_DISPLAY_CLASS_PREFIX = "0x03"
_INTEL_INTEGRATED_ADDRESS = "0000:00:02.0"


@dataclass(frozen=True, slots=True)
class Gpu:
    """A GPU, with the fields of `core.devices.Device` that do not depend on a node. A size of 0 is unknown.

    Attributes:
        uuid: NVIDIA's ID of the card.
        cuda_index: Its position among the cards that CUDA sees.
        is_hidden: Whether `CUDA_VISIBLE_DEVICES`, a container or a virtual machine keeps it from this process.
        aliases: All its names in the llama.cpp build, which has one for each backend.
        cuda_version: The newest version of CUDA that its driver supports.
    """

    device_id: str
    vendor: str
    name: str
    backend: Backend
    memory_bytes: int = 0
    free_bytes: int = 0
    shares_ram: bool = False
    pci_address: str = ""
    uuid: str = ""
    cuda_index: int | None = None
    is_hidden: bool = False
    llamacpp_name: str | None = None
    aliases: tuple[str, ...] = ()
    compute_capability: tuple[int, int] | None = None
    cuda_version: tuple[int, int] | None = None
    cuda_context_bytes: int | None = None


def list_gpus(root: Path = ROOT) -> list[Gpu]:
    """List the GPUs in sysfs and NVML, or a Mac's one GPU.

    Each ID is the vendor plus the position among that vendor's cards in PCI order, such as `nvidia0`.
    """
    if emulates_gpu() or (sys.platform == "darwin" and platform.machine() == "arm64"):
        name = "emulated GPU" if emulates_gpu() else "Apple GPU"
        return [Gpu("metal", "Apple", name, "metal", shares_ram=True)]
    by_address = {gpu.pci_address: gpu for gpu in _scan_pci_bus(root)}
    nvidia_cards = list_nvidia_cards(root)
    # Once NVML lists any card, those that it omits are hidden. The next loop overwrites the ones that it lists.
    for address, gpu in by_address.items():
        if nvidia_cards and gpu.vendor == "NVIDIA":
            by_address[address] = replace(gpu, is_hidden=True)
    visible_uuids = list_visible_uuids(nvidia_cards, root)
    for card in nvidia_cards:
        by_address[card.pci_address or card.uuid] = Gpu(
            device_id="",
            vendor="NVIDIA",
            name=card.name,
            backend="cuda",
            memory_bytes=card.memory_bytes or 0,
            free_bytes=card.free_bytes or 0,
            shares_ram=card.memory_bytes is None,  # NVML reports no size for unified memory.
            pci_address=card.pci_address,
            uuid=card.uuid,
            compute_capability=card.compute_capability,
            cuda_version=card.cuda_version,
            cuda_context_bytes=card.context_bytes,
            cuda_index=visible_uuids.index(card.uuid) if card.uuid in visible_uuids else None,
            is_hidden=card.uuid not in visible_uuids,
        )

    gpus: list[Gpu] = []
    for _, gpu in sorted(by_address.items()):
        index_within_vendor = sum(other.vendor == gpu.vendor for other in gpus)
        gpus.append(replace(gpu, device_id=f"{gpu.vendor.lower()}{index_within_vendor}"))
    return gpus


def read_free_vram_bytes(pci_address: str, root: Path = ROOT) -> int | None:
    """Return the free memory of an amdgpu card, without waking it. Other drivers do not report it in sysfs."""
    folder = root / _PCI_DEVICES / pci_address
    total = read_int(folder / "mem_info_vram_total")
    used = read_int(folder / "mem_info_vram_used")
    return None if total is None or used is None else max(0, total - used)


def is_suspended(pci_address: str, root: Path = ROOT) -> bool:
    """Whether runtime power management has turned a card off."""
    return read_text(root / _PCI_DEVICES / pci_address / "power/runtime_status") == "suspended"


def _scan_pci_bus(root: Path) -> Iterator[Gpu]:
    """Yield the NVIDIA, AMD and Intel GPUs in sysfs, without IDs."""
    for folder in (root / _PCI_DEVICES).glob("*"):
        if not read_text(folder / "class").startswith(_DISPLAY_CLASS_PREFIX):
            continue
        vendor = _VENDORS.get(read_text(folder / "vendor"))
        if vendor is None:
            continue
        vram_bytes = read_int(folder / "mem_info_vram_total") or 0
        gtt_bytes = read_int(folder / "mem_info_gtt_total") or 0  # The host RAM that an AMD GPU may map.
        uses_gtt = _is_apu_using_gtt(folder, vram_bytes, gtt_bytes, root)
        is_intel_integrated = vendor == "Intel" and folder.name == _INTEL_INTEGRATED_ADDRESS
        shares_ram = uses_gtt or is_intel_integrated

        render_nodes = [root / "dev/dri" / node.name for node in folder.glob("drm/renderD*")]
        lacks_device_file = bool(render_nodes) and not any(node.exists() for node in render_nodes)
        is_passed_through = (folder / "driver").resolve().name == "vfio-pci"
        yield Gpu(
            device_id="",
            vendor=vendor,
            name=read_text(folder / "product_name") or f"{vendor} GPU {read_text(folder / 'device')}".strip(),
            backend="cuda" if vendor == "NVIDIA" else "vulkan",
            memory_bytes=vram_bytes + gtt_bytes if shares_ram else vram_bytes,
            free_bytes=read_free_vram_bytes(folder.name, root) or 0,
            shares_ram=shares_ram,
            pci_address=folder.name,
            is_hidden=is_passed_through or lacks_device_file,
        )


def _is_apu_using_gtt(folder: Path, vram_bytes: int, gtt_bytes: int, root: Path) -> bool:
    """Return whether a GPU is an AMD APU that can map more host RAM than the firmware set aside as its "VRAM"."""
    is_apu = any(read_text(label) == "vddnb" for label in folder.glob("hwmon/*/in1_label"))  # Only APUs have it.
    if not is_apu:
        return False
    host_bytes, _ = host_memory_bytes(root)
    mappable_bytes = min(gtt_bytes, host_bytes)  # The GTT limit may be set above the RAM that the host has left.
    return mappable_bytes > vram_bytes
