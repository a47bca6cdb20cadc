"""NVIDIA cards and their memory use, from NVML. Cards are named by UUID, because CUDA numbers them differently."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from exo_cli.engine.system.machine.resources import ROOT
from exo_cli.engine.system.machine.wsl import has_wsl_gpu

VISIBLE_DEVICES_ENV = "CUDA_VISIBLE_DEVICES"
QUERY_TIMEOUT_SECONDS = 10.0
_MIN_MLX_CAPABILITY = (7, 5)
_CONTEXT_BASE_BYTES, _CONTEXT_THREAD_BYTES = 16 << 20, 2 << 10
_THREADS_PER_CORE = {(6, 0): 32, (7, 0): 32, (8, 0): 32, (8, 6): 12, (8, 9): 12, (12, 0): 12}
"""By compute capability: the threads that a multiprocessor can hold, divided by its cores."""
_USUAL_THREADS_PER_CORE = 16
_QUERY_COMMAND = (sys.executable, "-P", "-m", "exo_cli.engine.system.gpu.nvidia_query")
_WSL_LIBRARY_DIR = "usr/lib/wsl/lib"
_DEVICE_FILES = ("dev/nvidiactl", "dev/nvgpu")  # The second is a Jetson's.
_abandoned_queries = list[subprocess.Popen[bytes]]()
"""Queries that timed out. One that is stuck in the kernel outlives SIGKILL."""


@dataclass(frozen=True, slots=True)
class NvidiaCard:
    """A card as its driver reports it. The sizes are None for unified memory.

    Attributes:
        uuid: Starts with `GPU-`, except on a Jetson.
        pci_address: As in sysfs, or empty on a Jetson.
        cuda_version: The newest version of CUDA that the driver supports.
        process_bytes: The memory of each compute process, by PID. WSL2 reports none.
    """

    uuid: str
    pci_address: str
    memory_bytes: int | None
    free_bytes: int | None
    name: str
    compute_capability: tuple[int, int] | None = None
    cuda_version: tuple[int, int] | None = None
    process_bytes: Mapping[int, int] = field(default_factory=dict[int, int])
    n_cores: int | None = None

    @property
    def context_bytes(self) -> int | None:
        """The size of a CUDA context, which has local memory for every thread that the card can hold."""
        if not self.n_cores or self.compute_capability is None:
            return None
        n_threads = self.n_cores * _THREADS_PER_CORE.get(self.compute_capability, _USUAL_THREADS_PER_CORE)
        return _CONTEXT_BASE_BYTES + n_threads * _CONTEXT_THREAD_BYTES


def has_nvidia_driver(root: Path = ROOT) -> bool:
    """Whether NVIDIA's driver is loaded. WSL2 has /dev/dxg for every vendor, and gets NVML from Windows."""
    is_wsl = has_wsl_gpu(root) and (root / _WSL_LIBRARY_DIR / "libnvidia-ml.so.1").exists()
    return is_wsl or any((root / name).exists() for name in _DEVICE_FILES)


def list_nvidia_cards(root: Path = ROOT) -> list[NvidiaCard]:
    """List the cards in PCI order, whatever `CUDA_VISIBLE_DEVICES` says. This wakes suspended cards."""
    # Without a desktop, the driver may be installed but not loaded. NVML then loads it.
    if not has_nvidia_driver(root) and not shutil.which("nvidia-smi"):
        return []
    return sorted(map(_parse_card, _query_driver("cards", root)), key=lambda card: card.pci_address)


def supports_mlx(compute_capability: tuple[int, int] | None) -> bool:
    """Whether MLX's CUDA builds have kernels for a card. One of unknown capability may work."""
    return compute_capability is None or compute_capability >= _MIN_MLX_CAPABILITY


def _parse_card(fields: dict[str, Any]) -> NvidiaCard:
    for name in ("compute_capability", "cuda_version"):
        if fields[name] is not None:
            fields[name] = tuple(fields[name])
    process_bytes = dict(fields.pop("processes"))
    return NvidiaCard(**fields, process_bytes=process_bytes)


def list_visible_uuids(cards: Sequence[NvidiaCard], root: Path = ROOT) -> list[str]:
    """Return the UUIDs of the cards that CUDA can see under `CUDA_VISIBLE_DEVICES`, in CUDA's order.

    CUDA numbers the fastest card first, so with several cards its driver is asked. With one card, or if that fails,
    the variable is parsed here, assuming PCI order.
    """
    uuids = [card.uuid for card in cards]
    if len(cards) > 1:
        in_cuda_order = [uuid for uuid in _query_driver("cuda-order", root) if uuid in uuids]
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


def _query_driver(query: str, root: Path) -> list[Any]:
    """Run `nvidia_query` and return its answer. That is empty if it fails, times out, or an earlier one still hangs."""
    _abandoned_queries[:] = [process for process in _abandoned_queries if process.poll() is None]
    if _abandoned_queries:
        return []
    environment = dict(os.environ)
    if has_wsl_gpu(root):  # A Linux driver that was installed by mistake must not shadow the libraries of Windows.
        folders = (str(root / _WSL_LIBRARY_DIR), environment.get("LD_LIBRARY_PATH"))
        environment["LD_LIBRARY_PATH"] = os.pathsep.join(filter(None, folders))
    try:
        process = subprocess.Popen(
            (*_QUERY_COMMAND, query),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env=environment,
        )
    except OSError:
        return []
    try:
        output, _ = process.communicate(timeout=QUERY_TIMEOUT_SECONDS)
        return list(json.loads(output))
    except subprocess.TimeoutExpired:  # `subprocess.run` would now wait for the process, without a limit.
        process.kill()
        if process.stdout:
            process.stdout.close()
        _abandoned_queries.append(process)
        return []
    except ValueError:
        return []
