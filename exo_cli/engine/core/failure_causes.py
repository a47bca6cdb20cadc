"""The causes of a runner's failure, as the runner reports them or its node reads them from the system."""

import re
from enum import StrEnum
from typing import NamedTuple


class FailureCause(StrEnum):
    """Why a runner failed. A lost connection to another rank has none, and neither has a failure before format 6.

    Attributes:
        HOST_MEMORY: The kernel killed it for memory, or an allocation in RAM failed.
        DEVICE_MEMORY: An allocation on a GPU failed.
        FILE_MISSING: A file of the model is gone, perhaps with its disk, or is too damaged to be placed again.
        FILE_CHANGED: A file of the model was overwritten, truncated or replaced.
        FILE_UNREADABLE: A file of the model exists, but its permissions or its disk keep it from being read.
        DISK_FULL: A write found no space.
        RESOURCE_LIMIT: It ran out of file descriptors, processes or threads.
        INSTALLATION: A program or library that it needs is missing, or does not load.
        SERVER: The server of an adopted model is down, frozen or refuses requests.
        SIGNAL: Another process killed it, and the kernel counted no kill for memory.
        STALL: It stopped making progress, and its node killed it; or macOS ended a GPU step that took too long.
        HEALTH_CHECK: A request failed, and so did the runner's own minimal request.
        KV_OVERFLOW: A key or value was too large for its float16 KV cache.
        ENGINE_ERROR: The engine reported any other error, or crashed.
    """

    HOST_MEMORY = "host_memory"
    DEVICE_MEMORY = "device_memory"
    FILE_MISSING = "file_missing"
    FILE_CHANGED = "file_changed"
    FILE_UNREADABLE = "file_unreadable"
    DISK_FULL = "disk_full"
    RESOURCE_LIMIT = "resource_limit"
    INSTALLATION = "installation"
    SERVER = "server"
    SIGNAL = "signal"
    STALL = "stall"
    HEALTH_CHECK = "health_check"
    KV_OVERFLOW = "kv_overflow"
    ENGINE_ERROR = "engine_error"


class Defect(StrEnum):
    """What is wrong with a model or with the software that runs it, where that has its own remedy.

    Attributes:
        BAD_MODEL: The model's files are invalid.
        UNSUPPORTED_MODEL: The engine cannot run the model, or cannot split it as planned.
        OLD_LLAMACPP: This build of llama.cpp does not know the model's architecture, tokenizer or projector.
        NO_BACKEND: The engine is missing or does not work on this node.
        REMOTE_CODE: The model has code that the node does not trust.
        PACKAGE_CHANGED: exo changed on disk after the node started.
        NAN_LOGITS: The model produces NaN or infinite logits.
        BAD_SERVER: A hosted server does not start as `servers.toml` declares it.
    """

    BAD_MODEL = "bad_model"
    UNSUPPORTED_MODEL = "unsupported_model"
    OLD_LLAMACPP = "old_llamacpp"
    NO_BACKEND = "no_backend"
    REMOTE_CODE = "remote_code"
    PACKAGE_CHANGED = "package_changed"
    NAN_LOGITS = "nan_logits"
    BAD_SERVER = "bad_server"


MEMORY_CAUSES = frozenset({FailureCause.HOST_MEMORY, FailureCause.DEVICE_MEMORY})
FILE_CAUSES = frozenset({FailureCause.FILE_MISSING, FailureCause.FILE_CHANGED, FailureCause.FILE_UNREADABLE})
PASSING_CAUSES = FILE_CAUSES | {
    FailureCause.DISK_FULL,
    FailureCause.RESOURCE_LIMIT,
    FailureCause.INSTALLATION,
    FailureCause.SERVER,
}
"""The causes that can end without a change in the cluster's state, so that only another try can tell."""
NON_FINITE_LOGITS = "the model produced NaN or infinite logits"
KV_OVERFLOW = "a key or value exceeded the range of float16"
NEEDS_NEWER_LLAMACPP = "a newer llama.cpp may support it"
SERVER_UNAVAILABLE = "the adopted server is unavailable"
GPU_WATCHDOG = "Impacting Interactivity"
"""Metal's words for a command buffer that macOS ended because it held up the display."""
_SHORTAGES = {
    FailureCause.DEVICE_MEMORY: re.compile(
        r"OutOfDeviceMemory|(?:cuda|hip)Malloc|(?:CUDA|ROCm|HIP) error: out of memory|\[metal::malloc\]"
        r"|Insufficient Memory|(?:unable|failed) to allocate (?:CUDA|ROCm|Vulkan|MTL|Metal|SYCL)\d* (?:buffer)?"
        r"|to allocate RPC|CUBLAS_STATUS_ALLOC_FAILED|UR_RESULT_ERROR_OUT_OF_DEVICE_MEMORY"
        r"|CUDA error: the resource allocation failed"
    ),
    FailureCause.HOST_MEMORY: re.compile(
        r"(?i)malloc\]|out of memory|MemoryError|OutOfHostMemory|bad_alloc|(?:cannot|unable to|failed to) allocate"
    ),
    FailureCause.STALL: re.compile(GPU_WATCHDOG),
    FailureCause.DISK_FULL: re.compile(r"No space left on device|Dis[ck] quota exceeded"),
    FailureCause.RESOURCE_LIMIT: re.compile(
        r"Too many open files|Resource temporarily unavailable|can't start new thread|[Tt]hread creation failed"
    ),
}


class Shortage(NamedTuple):
    """An exhausted resource, and the words of the error that show it."""

    cause: FailureCause
    evidence: str


def find_shortage(message: str) -> Shortage | None:
    """Return the shortage that an error reports, if any. Native libraries report one only as text."""
    for cause, pattern in _SHORTAGES.items():
        if match := pattern.search(message):
            return Shortage(cause, match[0])
    return None
