"""Make Linux look like macOS to exo's own code, in every Python process that has this folder on its PYTHONPATH.

exo sees `sys.platform == "darwin"`, no /proc, and a libSystem whose calls all fail. Tests and libraries still see
Linux, so psutil works as it would through the Mac's own interfaces. Like there, it cannot list some processes' sockets.
"""

import ctypes
import errno
import fcntl
import os
import sys
from types import ModuleType

import psutil

_PACKAGES_ON_MACOS = {"exo_cli", "exo_kernels", "exo_serve", "platformdirs"}
_LIBSYSTEM = "/usr/lib/libSystem.B.dylib"
_real_platform, _real_stat, _real_net_connections = sys.platform, os.stat, psutil.Process.net_connections


def _find_package(frame):
    return (frame.f_globals.get("__package__") or frame.f_globals.get("__name__", "")).partition(".")[0]


def _is_called_by_exo():
    """Return whether the innermost caller outside this module and the standard library is exo."""
    frame = sys._getframe()
    while frame and (frame.f_globals is globals() or _find_package(frame) in sys.stdlib_module_names):
        frame = frame.f_back
    return frame is not None and _find_package(frame) in _PACKAGES_ON_MACOS


class _Sys(ModuleType):
    @property
    def platform(self):
        return "darwin" if _find_package(sys._getframe(1)) in _PACKAGES_ON_MACOS else _real_platform


def _refuse_proc(path):
    is_in_proc = isinstance(path, str | bytes | os.PathLike) and f"{os.fsdecode(path)}/".startswith("/proc/")
    if is_in_proc and _is_called_by_exo():
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def _audit(event, arguments):
    if event in {"open", "os.listdir", "os.scandir"}:
        _refuse_proc(arguments[0])


def _stat(path, **options):
    _refuse_proc(path)
    return _real_stat(path, **options)


def _net_connections(process, kind="inet"):
    """Fail for each other process that has no socket of this kind, and so is none that the caller looks for."""
    connections = _real_net_connections(process, kind)
    if not connections and process.pid != os.getpid() and _is_called_by_exo():
        raise RuntimeError("proc_pidinfo(PROC_PIDLISTFDS) 2/2 syscall failed")
    return connections


class _Library(ctypes.CDLL):
    """A shared library in which the functions that only macOS has return -1."""

    def __init__(self, name, *arguments, **options):
        self._is_libsystem = name == _LIBSYSTEM
        super().__init__(None if self._is_libsystem else name, *arguments, **options)

    def __getattr__(self, name):
        if self._is_libsystem or name == "clonefile":
            return lambda *_: -1
        return super().__getattr__(name)


sys.__class__ = _Sys
del vars(sys)["platform"]  # Code that has run before would read this entry directly, without the property.
sys.addaudithook(_audit)
os.stat = _stat  # It has no audit event.
for _functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
    _functions.add(_stat)
psutil.Process.net_connections = _net_connections
ctypes.CDLL = _Library
fcntl.F_FULLFSYNC = 51  # Linux rejects it, as some of the Mac's file systems do.
