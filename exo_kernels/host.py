"""What the kernels ask of the program that runs them."""

import ctypes


class Host:
    """A program without a disk cache, a thread limit or BLAS. Subclass it, and pass an instance to `set_host`."""

    def read_cache_file(self, name: str) -> bytes | None:
        """Return the content of a file in the kernel cache, or None if there is no cache. May raise OSError."""
        return None

    def write_cache_file(self, name: str, data: bytes) -> None:
        """Store a file in the kernel cache, atomically. Any thread may call this. May raise OSError."""

    def get_build(self) -> str | None:
        """Return an ID that changes with the source of the kernels and of their callers, or None if it is unknown."""
        return None

    def is_build_installed(self) -> bool:
        """Return whether the source on disk is still that build. If not, a late import gets newer code."""
        return False

    def get_thread_limit(self) -> int | None:
        """Return the most threads that may compute now, or None for no limit. It is asked before every program."""
        return None

    def find_blas_function(self, name: str) -> ctypes._NamedFuncPointer | None:
        """Return a function of a BLAS library, or None if there is none."""
        return None


_host = Host()


def get_host() -> Host:
    """Return the host of this process."""
    return _host


def set_host(host: Host) -> None:
    """Set the host of this process. Do so before importing the other modules, since the thread pool is a kernel too."""
    global _host
    _host = host
