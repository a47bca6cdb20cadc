"""A loopback interface for programs that listen on TCP without authentication.

On Linux it lies in a network namespace, which other users cannot enter. A helper process holds the namespace and hands
out sockets that belong to it. The helper is this file, run as a script, so it imports only the standard library.
"""

import ctypes
import fcntl
import os
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Sequence
from functools import cache

LOOPBACK = "127.0.0.1"
_CLONE_NEWUSER, _CLONE_NEWNET = 0x1000_0000, 0x4000_0000
_SIOCSIFFLAGS, _IFF_UP = 0x8914, 1
_HELPER = (sys.executable, "-I", "-S", __file__)
_REPLY_BYTES = 500


class SharedNetwork:
    """The machine's own loopback interface, which every local user can reach."""

    def create_socket(self) -> socket.socket:
        """Return an unconnected TCP socket in this network. Thread-safe. Raises OSError."""
        return socket.socket()

    def wrap_command(self, argv: Sequence[str]) -> list[str]:
        """Return a command whose process becomes `argv`, inside this network."""
        return [*argv]

    def close(self) -> None:
        """Release the network. Its sockets and programs keep working."""


class PrivateNetwork(SharedNetwork):
    """A new network namespace that has only a loopback interface. Its helper exits with this process."""

    _control: socket.socket
    _lock: threading.Lock
    _helper: "subprocess.Popen[bytes]"

    def __init__(self) -> None:
        """Start the helper and test it. Raises OSError if network namespaces are missing or denied to this user."""
        if os.uname().sysname != "Linux":
            raise OSError("only Linux has network namespaces")
        self._control, helper_end = socket.socketpair()
        self._lock = threading.Lock()
        with helper_end:
            self._helper = subprocess.Popen(_HELPER, stdin=helper_end.fileno(), stdout=subprocess.DEVNULL)
        try:
            self.create_socket().close()
        except OSError:
            self.close()
            raise

    def create_socket(self) -> socket.socket:
        """Ask the helper for a socket. It replies with a descriptor, or with the reason why it has none."""
        with self._lock:
            self._control.sendall(b"?")
            reply, descriptors, _, _ = socket.recv_fds(self._control, _REPLY_BYTES, 1)
        if not descriptors:
            raise OSError(f"cannot use a network namespace: {reply.decode(errors='replace') or 'its helper exited'}")
        os.set_inheritable(descriptors[0], False)
        return socket.socket(fileno=descriptors[0])

    def wrap_command(self, argv: Sequence[str]) -> list[str]:
        return [*_HELPER, str(self._helper.pid), *argv]

    def close(self) -> None:
        self._control.close()
        self._helper.kill()
        self._helper.wait()


@cache
def has_private_networks() -> bool:
    """Return whether this process can create a `PrivateNetwork`."""
    try:
        PrivateNetwork().close()
    except OSError:
        return False
    return True


def _call_libc(name: str, *arguments: int) -> None:
    """Call a libc function, raising OSError if it fails. `os` has `unshare` and `setns` only from Python 3.12."""
    function = getattr(ctypes.CDLL(None, use_errno=True), name)
    if function(*arguments) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _create_namespace() -> None:
    """Move this process into a new network namespace, and bring its loopback interface up."""
    uid = os.geteuid()
    gid = os.getegid()
    try:
        _call_libc("unshare", _CLONE_NEWNET)
    except PermissionError:  # Without root, a network namespace can only be created inside a new user namespace.
        _call_libc("unshare", _CLONE_NEWUSER | _CLONE_NEWNET)
        identity_mapping = {"setgroups": "deny", "uid_map": f"{uid} {uid} 1", "gid_map": f"{gid} {gid} 1"}
        for name, text in identity_mapping.items():
            with open(f"/proc/self/{name}", "w") as file:  # noqa: PTH123
                file.write(text)
    with socket.socket() as handle:
        ifreq = struct.pack("16sH22x", b"lo", _IFF_UP)
        fcntl.ioctl(handle, _SIOCSIFFLAGS, ifreq)


def _serve_sockets(control: socket.socket) -> None:
    """Run the helper: create a network namespace, then answer each one-byte request with a new socket in it.

    If the namespace cannot be created, answer the first request with the error message and return.
    """
    try:
        _create_namespace()
    except OSError as error:
        control.recv(1)
        control.sendall(str(error.strerror).encode())
        return
    while control.recv(1):
        with socket.socket() as new_socket:
            socket.send_fds(control, [b"!"], [new_socket.fileno()])


def _run_in_namespace(helper_pid: str, argv: list[str]) -> None:
    """Enter the helper's user and network namespaces, skipping any that this process is already in, and exec `argv`."""
    for namespace in ("user", "net"):
        descriptor = os.open(f"/proc/{helper_pid}/ns/{namespace}", os.O_RDONLY)
        if not os.path.samestat(os.fstat(descriptor), os.stat(f"/proc/self/ns/{namespace}")):  # noqa: PTH116
            _call_libc("setns", descriptor, 0)
    os.execv(argv[0], argv)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        _run_in_namespace(sys.argv[1], sys.argv[2:])
    else:
        _serve_sockets(socket.socket(fileno=0))
