"""The status of a local process, on Linux and macOS. psutil is imported lazily, since every command imports this."""


def is_alive(pid: int) -> bool:
    """Return whether a process exists and is no zombie."""
    return _read_status(pid) not in {"zombie", "dead"}


def is_suspended(pid: int) -> bool:
    """Return whether a process is stopped (Ctrl-Z, SIGSTOP)."""
    return _read_status(pid) in {"stopped", "tracing-stop"}


def _read_status(pid: int) -> str | None:
    """Return one of psutil's statuses, or None if the system does not reveal it."""
    import psutil

    try:
        return psutil.Process(pid).status()
    except psutil.NoSuchProcess, OverflowError:
        return psutil.STATUS_DEAD
    except psutil.AccessDenied:
        return None
