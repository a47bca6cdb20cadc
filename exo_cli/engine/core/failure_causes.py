"""The causes of a runner's failure, as its node reads them from the system (`runner/postmortem.py`)."""

from enum import StrEnum


class FailureCause(StrEnum):
    """Why a runner failed. A lost connection to another rank has none, and neither has a failure before format 6.

    Attributes:
        HOST_MEMORY: The kernel killed it for memory, or an allocation in RAM failed.
        DEVICE_MEMORY: An allocation on a GPU failed.
        FILE_MISSING: A file of the model is gone, perhaps with its disk.
        FILE_CHANGED: A file of the model was overwritten, truncated or replaced.
        FILE_UNREADABLE: A file of the model exists, but its permissions or its disk keep it from being read.
        DISK_FULL: A write found no space.
        RESOURCE_LIMIT: It ran out of file descriptors, processes or threads.
        SIGNAL: Another process killed it, and the kernel counted no kill for memory.
        STALL: It stopped making progress, and its node killed it.
        HEALTH_CHECK: A request failed, and so did the runner's own minimal request.
        ENGINE_ERROR: The engine reported any other error, or crashed.
    """

    HOST_MEMORY = "host_memory"
    DEVICE_MEMORY = "device_memory"
    FILE_MISSING = "file_missing"
    FILE_CHANGED = "file_changed"
    FILE_UNREADABLE = "file_unreadable"
    DISK_FULL = "disk_full"
    RESOURCE_LIMIT = "resource_limit"
    SIGNAL = "signal"
    STALL = "stall"
    HEALTH_CHECK = "health_check"
    ENGINE_ERROR = "engine_error"
