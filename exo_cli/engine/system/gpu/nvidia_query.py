"""A program that asks NVIDIA's driver about its cards, and prints the answer as JSON.

It is a process of its own because a call into a faulty driver may never return, and because a process that keeps the
driver open stops a laptop's card from sleeping. `cards` prints the fields of each `nvidia.NvidiaCard`. `cuda-order`
prints the UUIDs of the cards that CUDA sees, in CUDA's order.
"""

import ctypes
import json
import sys
from contextlib import suppress
from typing import Any

import pynvml


def query_cards() -> list[dict[str, Any]]:
    """Describe each card that answers. Raises NVMLError if the driver does not."""
    pynvml.nvmlInit()
    cuda_version = None
    with suppress(pynvml.NVMLError):
        number = pynvml.nvmlSystemGetCudaDriverVersion()  # 12080 is 12.8.
        cuda_version = (number // 1000, number % 1000 // 10)
    cards = []
    for index in range(pynvml.nvmlDeviceGetCount()):
        with suppress(pynvml.NVMLError):  # One card may have fallen off the bus, or be forbidden to this process.
            cards.append(_describe_card(pynvml.nvmlDeviceGetHandleByIndex(index)) | {"cuda_version": cuda_version})
    return cards


def _describe_card(handle: object) -> dict[str, Any]:
    card = {
        "uuid": pynvml.nvmlDeviceGetUUID(handle),
        "name": pynvml.nvmlDeviceGetName(handle),
        "pci_address": "",
        "memory_bytes": None,
        "free_bytes": None,
        "compute_capability": None,
        "n_cores": None,
        "processes": [],
    }
    with suppress(pynvml.NVMLError):  # A Jetson's GPU is no PCI device.
        card["pci_address"] = pynvml.nvmlDeviceGetPciInfo(handle).busId.lower()[-12:]  # sysfs has a shorter domain.
    with suppress(pynvml.NVMLError_NotSupported):  # Unified memory has no size.
        memory = pynvml.nvmlDeviceGetMemoryInfo(handle)
        card |= {"memory_bytes": memory.total, "free_bytes": memory.free}
    with suppress(pynvml.NVMLError):
        card["compute_capability"] = pynvml.nvmlDeviceGetCudaComputeCapability(handle)
    with suppress(pynvml.NVMLError):
        card["n_cores"] = pynvml.nvmlDeviceGetNumGpuCores(handle)
    with suppress(pynvml.NVMLError):
        processes = pynvml.nvmlDeviceGetComputeRunningProcesses(handle)
        card["processes"] = [(each.pid, each.usedGpuMemory) for each in processes if each.usedGpuMemory is not None]
    return card


def query_cuda_order() -> list[str]:
    """Return each card's UUID in CUDA's order. Stop at the first driver call that fails, which returns nonzero."""
    from uuid import UUID

    driver = ctypes.CDLL("libcuda.so.1")
    count = ctypes.c_int()
    if driver.cuInit(0) or driver.cuDeviceGetCount(ctypes.byref(count)):
        return []
    uuids = []
    for index in range(count.value):
        device = ctypes.c_int()
        uuid = ctypes.create_string_buffer(16)
        if driver.cuDeviceGet(ctypes.byref(device), index) or driver.cuDeviceGetUuid(uuid, device):
            break
        uuids.append(f"GPU-{UUID(bytes=uuid.raw)}")
    return uuids


if __name__ == "__main__":
    query = {"cards": query_cards, "cuda-order": query_cuda_order}[sys.argv[1]]
    json.dump(query(), sys.stdout)
