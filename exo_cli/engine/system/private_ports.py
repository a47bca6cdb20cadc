"""Run a program that listens on TCP without authentication so that it listens on a Unix socket instead.

A launcher binds the Unix socket as descriptor 0, installs a seccomp filter and becomes the program. A filter can skip a
system call and return 0 in its place, so the program takes that descriptor for its new TCP socket. It can open no other
network socket. It therefore never has a port, and a program that listens in some other way fails instead.

This needs no privilege and no namespace. The launcher is this file, run as a script, so it imports only the standard
library.
"""

import ctypes
import errno
import os
import socket
import struct
import subprocess
import sys
from collections.abc import Sequence
from functools import cache
from typing import NamedTuple

_LAUNCHER = (sys.executable, "-I", "-S", __file__)
_PR_SET_NO_NEW_PRIVS, _SECCOMP_SET_MODE_FILTER = 38, 1
_SECCOMP_FILTER_FLAG_SPEC_ALLOW = 4
"""Without it, kernels before 5.16 slow a filtered process down with mitigations of speculative execution."""
_RET_KILL, _RET_ERRNO, _RET_ALLOW = 0x8000_0000, 0x0005_0000, 0x7FFF_0000
_RET_ZERO = _RET_ERRNO | 0
_BPF_LOAD, _BPF_JUMP_IF_EQUAL, _BPF_RETURN = 0x20, 0x15, 0x06
_INSTRUCTION = struct.Struct("HBBI")  # The opcode, the jumps if true and if false, and the operand.
_CALL, _ARCH, _ARG0, _ARG1 = 0, 4, 16, 24
"""Offsets into struct seccomp_data. Those of the arguments are of their low 32 bits."""
_AF_NETLINK = 16


class _Abi(NamedTuple):
    """An architecture's AUDIT_ARCH constant, and its numbers of system calls."""

    arch: int
    socket: int
    bind: int
    setsockopt: int
    close: int
    seccomp: int
    io_uring_setup: int = 425


_LINUX_ABIS = {
    "x86_64": _Abi(arch=0xC000_003E, socket=41, bind=49, setsockopt=54, close=3, seccomp=317),
    "aarch64": _Abi(arch=0xC000_00B7, socket=198, bind=200, setsockopt=208, close=57, seccomp=277),
}


def wrap_command(socket_path: str, argv: Sequence[str]) -> list[str]:
    """Return a command whose process becomes `argv`, and listens on `socket_path` whatever port it asks for."""
    return [*_LAUNCHER, socket_path, *argv]


@cache
def has_private_ports() -> bool:
    """Return whether `wrap_command` works here, by trying its filter in a child process."""
    if sys.platform != "linux":
        return False
    return subprocess.run(_LAUNCHER, stdin=subprocess.DEVNULL, capture_output=True, check=False).returncode == 0


def _build_filter(abi: _Abi) -> bytes:
    """Return a BPF program that takes the action of the first rule whose fields all match."""
    rules = [
        ({_CALL: abi.socket, _ARG0: socket.AF_INET, _ARG1: socket.SOCK_STREAM}, _RET_ZERO),
        ({_CALL: abi.socket, _ARG0: socket.AF_UNIX}, _RET_ALLOW),  # GPU drivers use these two families.
        ({_CALL: abi.socket, _ARG0: _AF_NETLINK}, _RET_ALLOW),
        ({_CALL: abi.socket}, _RET_ERRNO | errno.EAFNOSUPPORT),
        ({_CALL: abi.io_uring_setup}, _RET_ERRNO | errno.ENOSYS),  # It could create sockets too.
        ({_CALL: abi.bind, _ARG0: 0}, _RET_ZERO),
        ({_CALL: abi.close, _ARG0: 0}, _RET_ZERO),  # A library may have opened a TCP socket of its own.
        ({_CALL: abi.setsockopt, _ARG1: socket.IPPROTO_TCP}, _RET_ZERO),
        ({_ARCH: abi.arch}, _RET_ALLOW),
    ]
    program = b""
    for fields, action in rules:
        rule = _INSTRUCTION.pack(_BPF_RETURN, 0, 0, action)
        for offset, value in fields.items():  # Prepend a comparison that skips the rest of the rule if it fails.
            comparison = _INSTRUCTION.pack(_BPF_JUMP_IF_EQUAL, 0, len(rule) // _INSTRUCTION.size, value)
            rule = _INSTRUCTION.pack(_BPF_LOAD, 0, 0, offset) + comparison + rule
        program += rule
    return program + _INSTRUCTION.pack(_BPF_RETURN, 0, 0, _RET_KILL)  # Another ABI numbers its calls differently.


def _install_filter() -> None:
    """Filter this process and all that it becomes or starts. Exit unless the filter proves to work."""
    abi = _LINUX_ABIS[os.uname().machine]
    program = _build_filter(abi)
    buffer = ctypes.create_string_buffer(program)
    sock_fprog = struct.pack("HP", len(program) // _INSTRUCTION.size, ctypes.addressof(buffer))
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(_PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    failed = libc.syscall(abi.seccomp, _SECCOMP_SET_MODE_FILTER, _SECCOMP_FILTER_FLAG_SPEC_ALLOW, sock_fprog)
    if failed or libc.socket(socket.AF_INET, socket.SOCK_STREAM, 0) != 0:
        sys.exit(f"error: cannot install a seccomp filter: {os.strerror(ctypes.get_errno())}")


def _launch(socket_path: str, *argv: str) -> None:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(socket_path)
        os.dup2(listener.fileno(), 0)
    _install_filter()
    os.execv(argv[0], argv)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        _launch(*sys.argv[1:])
    else:
        _install_filter()
