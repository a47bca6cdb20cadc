"""The GPUs that a node may use: the machine's cards, merged with llama.cpp's devices and narrowed by `--device`."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from exo_cli.engine.core.devices import MAX_DEVICES, Backend
from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.system.gpu.gpus import Gpu, list_gpus
from exo_cli.engine.system.gpu.nvidia import VISIBLE_DEVICES_ENV
from exo_cli.engine.system.machine.resources import ROOT
from exo_cli.engine.system.node_options import CPU_ONLY_ENV, EMULATE_GPU_ENV, NodeOptions, parse_device_option
from exo_cli.engine.system.software.llama_server import (
    AUTO,
    LLAMA_SERVER_ENV,
    WHEEL,
    LlamaBuild,
    LlamaDevice,
    choose_build,
    resolve_setting,
)

_BACKENDS: Mapping[str, Backend] = {
    "CUDA": "cuda", "ROCm": "rocm", "MTL": "metal", "Metal": "metal", "SYCL": "sycl", "Vulkan": "vulkan",
}  # fmt: skip
"""The prefixes of llama.cpp's device names. A card that several backends list uses the first."""
_BACKEND_VENDORS = {"cuda": "NVIDIA", "rocm": "AMD", "metal": "Apple"}
_VENDOR_PATTERNS = {
    "NVIDIA": r"NVIDIA|GeForce|Quadro|Tesla",
    "AMD": r"AMD|Radeon|RADV",
    "Intel": "Intel",
    "Apple": "Apple",
}
_GENERIC_PATTERN = "AMD Radeon Graphics"
"""What drivers call some integrated GPUs, and also cards that they do not know. Only the size tells them apart."""


@dataclass(frozen=True, slots=True)
class DeviceInventory:
    """A node's GPUs and llama.cpp build, which are fixed when it starts.

    Attributes:
        caps: The limits that `--device` sets, in bytes by device ID.
        environment: The variables that make a subprocess use this build and only these GPUs.
    """

    gpus: tuple[Gpu, ...] = ()
    build: LlamaBuild | None = None
    caps: Mapping[str, int] = field(default_factory=dict[str, int])
    environment: Mapping[str, str] = field(default_factory=dict[str, str])


def discover_devices(options: NodeOptions, root: Path = ROOT) -> DeviceInventory:
    """Find the GPUs and the llama.cpp build for a node's options. This may start llama.cpp and wake the GPUs.

    Raises:
        UsageError: A selected device is unknown, or the configured `llama-server` does not run.
    """
    if options.client:
        return DeviceInventory()
    build = choose_build(options.llama_server, root)
    if build and build.program and build.fault and resolve_setting(options.llama_server) != AUTO:
        raise UsageError(f"--llama-server: {build.fault}", f"exo node start --llama-server {AUTO}")
    environment = {LLAMA_SERVER_ENV: build.setting if build and not build.fault else WHEEL}
    llama_devices = build.devices if build else ()
    gpus = [gpu for gpu in merge_devices(list_gpus(root), llama_devices) if not gpu.is_hidden]
    if not options.devices:
        return DeviceInventory(tuple(gpus[:MAX_DEVICES]), build, environment=environment)
    caps = _select_gpus(gpus, options.devices)
    selected = list(caps)
    if any(gpu.cuda_index is not None for gpu in gpus):
        selected, visible_devices = _restrict_cuda_devices(selected)
        environment[VISIBLE_DEVICES_ENV] = visible_devices
    excludes_mlx_gpu = find_mlx_gpu(gpus) and not find_mlx_gpu(selected)
    if excludes_mlx_gpu:
        environment |= {CPU_ONLY_ENV: "1", EMULATE_GPU_ENV: ""}
    limits = {gpu.device_id: cap for gpu, cap in caps.items() if cap is not None}
    return DeviceInventory(tuple(selected[:MAX_DEVICES]), build, limits, environment)


def _select_gpus(gpus: Sequence[Gpu], entries: Sequence[str]) -> dict[Gpu, int | None]:
    """Return the GPUs that `--device` names, in its order, each with its limit in bytes."""
    caps: dict[Gpu, int | None] = {}
    for name, cap in parse_device_option(entries):
        gpu = _find_gpu(gpus, name)
        if gpu in caps:
            raise UsageError(f"--device: {gpu.device_id} is listed twice", f"exo node start --device {gpu.device_id}")
        caps[gpu] = cap
    return caps


def _restrict_cuda_devices(gpus: Sequence[Gpu]) -> tuple[list[Gpu], str]:
    """Return the GPUs as numbered in a process that sees no others, and the `CUDA_VISIBLE_DEVICES` of that process."""
    cards = [gpu for gpu in gpus if gpu.cuda_index is not None]
    renumbered = [_renumber(gpu, cards.index(gpu)) if gpu in cards else gpu for gpu in gpus]
    return renumbered, ",".join(gpu.uuid or str(gpu.cuda_index) for gpu in cards)


def find_mlx_gpu(gpus: Iterable[Gpu]) -> Gpu | None:
    """Return the GPU on which a GPU build of MLX computes."""
    return next((gpu for gpu in gpus if gpu.vendor == "Apple" or gpu.cuda_index == 0), None)


def merge_devices(cards: Sequence[Gpu], listed: Iterable[LlamaDevice]) -> list[Gpu]:
    """Give each card its names in llama.cpp. A device that matches no card is added under its own name."""
    gpus = list(cards)
    backend_order = [*_BACKENDS.values(), "other"]
    by_preference = sorted(listed, key=lambda device: backend_order.index(_backend_of(device.name)))
    for device in by_preference:
        gpu = _match_card(gpus, device)
        if gpu is None:
            backend = _backend_of(device.name)
            is_unified = backend == "metal" or device.looks_integrated or device.is_software
            gpu = Gpu(device.name.lower(), _vendor_of(device), device.description, backend, shares_ram=is_unified)
            gpus.append(gpu)
        gpus[gpus.index(gpu)] = _merge_device(gpu, device)
    return gpus


def _merge_device(gpu: Gpu, device: LlamaDevice) -> Gpu:
    """Add a llama.cpp device to its card as an alias. The first one also sets the backend and fills in unknowns."""
    merged = replace(gpu, aliases=(*gpu.aliases, device.name))
    if gpu.cuda_index is None and not gpu.uuid:
        merged = replace(merged, cuda_index=_cuda_index(device))
    if gpu.llamacpp_name is not None:
        return merged
    backend = _backend_of(device.name)
    merged = replace(merged, llamacpp_name=device.name, backend=backend)
    if not gpu.uuid:  # sysfs has no product name.
        merged = replace(merged, name=device.description)
    # A Mac's limit may change while the node runs.
    if (gpu.shares_ram or not gpu.memory_bytes) and backend != "metal":
        merged = replace(merged, memory_bytes=device.memory_bytes, free_bytes=device.free_bytes)
    return merged


def _match_card(gpus: Sequence[Gpu], device: LlamaDevice) -> Gpu | None:
    """Return the card that a device is: by PCI address or CUDA index if known, else the most similar of its vendor."""
    backend = _backend_of(device.name)
    vendor = _vendor_of(device)
    cuda_index = _cuda_index(device)
    # A backend lists each card once.
    candidates = [gpu for gpu in gpus if backend not in map(_backend_of, gpu.aliases)]
    for gpu in candidates:
        is_same_index = cuda_index is not None and gpu.cuda_index == cuda_index
        is_same_address = bool(device.pci_address) and gpu.pci_address == device.pci_address.lower()
        if is_same_index or is_same_address:
            return gpu
    if cuda_index is not None:  # nvidia-smi is missing, or this is a MIG instance.
        candidates = [gpu for gpu in candidates if not gpu.uuid and not gpu.is_hidden]
    same_vendor = [gpu for gpu in candidates if vendor and gpu.vendor == vendor]
    return min(same_vendor, key=lambda gpu: _measure_mismatch(gpu, device), default=None)


class _Mismatch(NamedTuple):
    """How a card differs from a llama.cpp device, as a sort key."""

    is_unreachable: bool
    has_other_name: bool
    contradicts_generic_name: bool
    differs_in_integration: bool
    memory_gap_gib: int
    free_gap_gib: int


def _measure_mismatch(gpu: Gpu, device: LlamaDevice) -> _Mismatch:
    memory_gap_gib = abs(gpu.memory_bytes - device.memory_bytes) / (1 << 30)
    return _Mismatch(
        # Only `CUDA_VISIBLE_DEVICES` hides a card from us but not from Vulkan.
        is_unreachable=gpu.is_hidden and not gpu.uuid,
        has_other_name=gpu.name != device.description,
        contradicts_generic_name=_matches(_GENERIC_PATTERN, device) and (gpu.shares_ram or memory_gap_gib > 1),
        differs_in_integration=gpu.shares_ram != device.looks_integrated,
        memory_gap_gib=round(memory_gap_gib),
        free_gap_gib=round(abs(gpu.free_bytes - device.free_bytes) / (1 << 30)),
    )


def _backend_of(name: str) -> Backend:
    return _BACKENDS.get(name.rstrip("0123456789"), "other")


def _cuda_index(device: LlamaDevice) -> int | None:
    return int(match[1]) if (match := re.fullmatch(r"CUDA(\d+)", device.name)) else None


def _vendor_of(device: LlamaDevice) -> str:
    by_name = (vendor for vendor, pattern in _VENDOR_PATTERNS.items() if _matches(pattern, device))
    return _BACKEND_VENDORS.get(_backend_of(device.name)) or next(by_name, "")


def _matches(pattern: str, device: LlamaDevice) -> bool:
    return re.search(pattern, device.description, re.IGNORECASE) is not None


def _find_gpu(gpus: Sequence[Gpu], name: str) -> Gpu:
    """Return the GPU with this ID or alias, in any case. Raises UsageError if there is none."""
    for gpu in gpus:
        if name.lower() in map(str.lower, (gpu.device_id, *gpu.aliases)):
            return gpu
    available = ", ".join([*(f"{gpu.device_id} ({gpu.name})" for gpu in gpus), "cpu"])
    raise UsageError(
        f"--device: unknown device {name!a}; available: {available}",
        f"exo node start --device {gpus[0].device_id if gpus else 'cpu'}",
    )


def _renumber(gpu: Gpu, cuda_index: int) -> Gpu:
    """Return the card as a process sees it whose `CUDA_VISIBLE_DEVICES` has it at `cuda_index`."""
    name = f"CUDA{cuda_index}" if gpu.llamacpp_name and gpu.backend == "cuda" else gpu.llamacpp_name
    return replace(gpu, cuda_index=cuda_index, llamacpp_name=name)
