"""The GPUs that a node may use: the machine's GPUs, merged with llama.cpp's devices and narrowed by `--device`.

A llama.cpp device is a GPU as one backend lists it, so `CUDA0` and `Vulkan0` may be the same GPU.
"""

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
from exo_cli.engine.system.node_options import (
    CPU_ONLY_ENV,
    EMULATE_GPU_ENV,
    MLX_CARD_ENV,
    NodeOptions,
    parse_device_option,
)
from exo_cli.engine.system.software.llama_server import (
    AUTO,
    LLAMA_SERVER_ENV,
    NONE,
    LlamaBuild,
    LlamaDevice,
    choose_build,
    read_version,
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
_AMBIGUOUS_NAME = "AMD Radeon Graphics"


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
    build = choose_build(options.llama_server)
    environment = {LLAMA_SERVER_ENV: _choose_subprocess_setting(build, options.llama_server)}
    llama_devices = build.devices if build else ()
    gpus = [gpu for gpu in merge_devices(list_gpus(root), llama_devices) if not gpu.is_hidden]
    mlx_gpu = find_mlx_gpu(gpus)
    if mlx_gpu and mlx_gpu.cuda_index is not None:
        environment[MLX_CARD_ENV] = _name_for_cuda(mlx_gpu)
    if not options.devices:
        return DeviceInventory(tuple(gpus[:MAX_DEVICES]), build, environment=environment)

    selection = _select_gpus(gpus, options.devices)  # Maps each selected GPU to its memory limit in bytes, or to None.
    selected = list(selection)
    if any(gpu.cuda_index is not None for gpu in gpus):
        # Hide the other GPUs from subprocesses. CUDA then numbers the selected GPUs from 0, so their indexes change.
        selected, names = _restrict_cuda_devices(selected)
        environment[VISIBLE_DEVICES_ENV] = ",".join(names)
        if names:
            environment[MLX_CARD_ENV] = names[0]
    excludes_mlx_gpu = mlx_gpu and not find_mlx_gpu(selected)
    if excludes_mlx_gpu:  # Keep MLX on the CPU, and also turn off the GPU emulation that tests use.
        environment |= {CPU_ONLY_ENV: "1", EMULATE_GPU_ENV: ""}
    memory_limits = {gpu.device_id: limit for gpu, limit in selection.items() if limit is not None}
    return DeviceInventory(tuple(selected[:MAX_DEVICES]), build, caps=memory_limits, environment=environment)


def _choose_subprocess_setting(build: LlamaBuild | None, user_setting: str | None) -> str:
    """Return the `--llama-server` value that selects `build`, or none if `build` is absent or cannot be used.

    Raises UsageError if the user has named a program that does not run. One that is too old is only passed over, so
    that a service which names it still starts after an upgrade of exo.
    """
    if build is None:
        return NONE
    if not build.fault:
        return str(build.program)
    if resolve_setting(user_setting) != AUTO and not read_version(build.program).is_too_old:
        raise UsageError(f"--llama-server: {build.fault}", f"exo node start --llama-server {AUTO}")
    return NONE


def _select_gpus(gpus: Sequence[Gpu], entries: Sequence[str]) -> dict[Gpu, int | None]:
    """Return the GPUs that `--device` names, in its order, each with its limit in bytes."""
    caps: dict[Gpu, int | None] = {}
    for name, cap in parse_device_option(entries):
        gpu = _find_gpu(gpus, name)
        if gpu in caps:
            raise UsageError(f"--device: {gpu.device_id} is listed twice", f"exo node start --device {gpu.device_id}")
        caps[gpu] = cap
    return caps


def _restrict_cuda_devices(gpus: Sequence[Gpu]) -> tuple[list[Gpu], list[str]]:
    """Return `gpus` with their CUDA indexes renumbered from 0, and the `CUDA_VISIBLE_DEVICES` entries for that."""
    cards = [gpu for gpu in gpus if gpu.cuda_index is not None]
    renumbered = [_renumber(gpu, cards.index(gpu)) if gpu in cards else gpu for gpu in gpus]
    return renumbered, list(map(_name_for_cuda, cards))


def _name_for_cuda(gpu: Gpu) -> str:
    """Return a card's entry in `CUDA_VISIBLE_DEVICES`, which takes no UUID in a Jetson's format."""
    return gpu.uuid if gpu.uuid.startswith("GPU-") else str(gpu.cuda_index)


def find_mlx_gpu(gpus: Iterable[Gpu]) -> Gpu | None:
    """Return the GPU on which a GPU build of MLX computes."""
    return next((gpu for gpu in gpus if gpu.vendor == "Apple" or gpu.cuda_index == 0), None)


def merge_devices(cards: Sequence[Gpu], listed: Iterable[LlamaDevice]) -> list[Gpu]:
    """Merge the devices that llama.cpp has `listed` into the `cards` that the operating system reports.

    llama.cpp lists a card once per backend. A device that matches no card becomes a new GPU, named after the device.
    """
    gpus = list(cards)
    backend_order = [*_BACKENDS.values(), "other"]
    by_preference = sorted(listed, key=lambda device: backend_order.index(_parse_backend(device.name)))
    for device in by_preference:
        gpu = _match_gpu(gpus, device)
        if gpu is None:
            backend = _parse_backend(device.name)
            is_unified = backend == "metal" or device.looks_integrated or device.is_software
            gpu = Gpu(device.name.lower(), _guess_vendor(device), device.description, backend, shares_ram=is_unified)
            gpus.append(gpu)
        gpus[gpus.index(gpu)] = _merge_device(gpu, device)
    return gpus


def _merge_device(gpu: Gpu, device: LlamaDevice) -> Gpu:
    """Return `gpu` with a llama.cpp device's name added to its aliases, and with a CUDA index if that name gives one.

    The first device that is merged becomes the one that drives the GPU.
    """
    gpu = replace(gpu, aliases=(*gpu.aliases, device.name))
    is_from_nvml = bool(gpu.uuid)
    if gpu.cuda_index is None and not is_from_nvml:  # Without NVML, the index comes from a name like CUDA0.
        gpu = replace(gpu, cuda_index=_parse_cuda_index(device))
    is_first_device = gpu.llamacpp_name is None
    return _set_driving_device(gpu, device) if is_first_device else gpu


def _set_driving_device(gpu: Gpu, device: LlamaDevice) -> Gpu:
    """Return `gpu` with the name and backend of the llama.cpp device that drives it, and with missing facts added."""
    backend = _parse_backend(device.name)
    gpu = replace(gpu, llamacpp_name=device.name, backend=backend)
    is_from_nvml = bool(gpu.uuid)
    if not is_from_nvml:  # Only NVML reliably gives a product name, so use llama.cpp's description.
        gpu = replace(gpu, name=device.description)
    if backend == "metal":  # The RAM that macOS grants the GPU can change while the node runs, so store no size.
        return gpu
    has_known_vram_size = not gpu.shares_ram and gpu.memory_bytes != 0
    if has_known_vram_size:
        return gpu
    return replace(gpu, memory_bytes=device.memory_bytes, free_bytes=device.free_bytes)


def _match_gpu(gpus: Sequence[Gpu], device: LlamaDevice) -> Gpu | None:
    """Return the GPU that a llama.cpp device refers to, or None if there is no candidate.

    An equal CUDA index decides. Otherwise the most similar GPU of the same vendor is taken.
    """
    backend = _parse_backend(device.name)
    vendor = _guess_vendor(device)
    cuda_index = _parse_cuda_index(device)
    # A GPU's `aliases` name the devices already matched to that GPU. A GPU can have only one device per backend.
    candidates = [gpu for gpu in gpus if backend not in map(_parse_backend, gpu.aliases)]
    for gpu in candidates:
        if cuda_index is not None and gpu.cuda_index == cuda_index:
            return gpu
    if cuda_index is not None:
        # The GPUs that have a UUID got their CUDA indexes from NVML, and the loop above has ruled them out.
        # A hidden GPU cannot be this device either, because CUDA does not see hidden GPUs.
        candidates = [gpu for gpu in candidates if not gpu.uuid and not gpu.is_hidden]
    same_vendor = [gpu for gpu in candidates if vendor and gpu.vendor == vendor]
    return min(same_vendor, key=lambda gpu: _measure_mismatch(gpu, device), default=None)


class _Mismatch(NamedTuple):
    """How a GPU differs from a llama.cpp device, as a sort key."""

    is_unreachable: bool
    has_other_name: bool
    lacks_size_match: bool
    differs_in_integration: bool
    memory_gap_gib: int
    free_gap_gib: int


def _measure_mismatch(gpu: Gpu, device: LlamaDevice) -> _Mismatch:
    """Return a sort key for how badly `gpu` fits a llama.cpp device. Earlier fields weigh more, and lower is better."""
    memory_gap_gib = abs(gpu.memory_bytes - device.memory_bytes) / (1 << 30)
    # The name "AMD Radeon Graphics" is ambiguous: drivers give it to integrated GPUs and to unknown discrete GPUs.
    # For a device with that name, the best match is a discrete GPU with the same memory size, if there is one.
    has_ambiguous_name = _description_matches(_AMBIGUOUS_NAME, device)
    is_size_match = has_ambiguous_name and not gpu.shares_ram and memory_gap_gib <= 1
    is_listed_by_nvml = bool(gpu.uuid)  # Such a GPU can be hidden only from CUDA, so Vulkan still reaches it.
    return _Mismatch(
        is_unreachable=gpu.is_hidden and not is_listed_by_nvml,
        has_other_name=gpu.name != device.description,
        lacks_size_match=not is_size_match,
        differs_in_integration=gpu.shares_ram != device.looks_integrated,
        memory_gap_gib=round(memory_gap_gib),
        free_gap_gib=round(abs(gpu.free_bytes - device.free_bytes) / (1 << 30)),
    )


def _parse_backend(name: str) -> Backend:
    return _BACKENDS.get(name.rstrip("0123456789"), "other")


def _parse_cuda_index(device: LlamaDevice) -> int | None:
    return int(match[1]) if (match := re.fullmatch(r"CUDA(\d+)", device.name)) else None


def _guess_vendor(device: LlamaDevice) -> str:
    by_name = (vendor for vendor, pattern in _VENDOR_PATTERNS.items() if _description_matches(pattern, device))
    return _BACKEND_VENDORS.get(_parse_backend(device.name)) or next(by_name, "")


def _description_matches(pattern: str, device: LlamaDevice) -> bool:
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
    """Return `gpu` with a new CUDA index, and with the matching llama.cpp name if llama.cpp drives it through CUDA."""
    name = f"CUDA{cuda_index}" if gpu.llamacpp_name and gpu.backend == "cuda" else gpu.llamacpp_name
    return replace(gpu, cuda_index=cuda_index, llamacpp_name=name)
