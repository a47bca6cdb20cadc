"""Start `exo` processes by forking a server that has already imported the program.

Imports are most of the CPU time of a command or a node. A forked process has its own PID, environment, working
directory, standard streams and exit status, but the operating system reports the server's command line and environment
for it. Tests of start-up, imports or memory use must run the real executable.
"""

import gc
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path

import trio

from tests.support.fast_clock import FastForwardClock

PROGRAM = Path(sys.executable).with_name("exo")
_PRELOADED = ("exo_cli.app", "exo_cli.engine.client.remote", "exo_cli.engine.node.node", "exo_cli.api")
_STARTUP_PREFIXES = ("PYTHON", "LANG", "LC_", "LD_", "DYLD_", "TZ")
_MAX_REQUEST_BYTES = 1 << 20


def _startup_variables(environment):
    """Return the variables that the loader and the interpreter read only once."""
    return {name: value for name, value in environment.items() if name.startswith(_STARTUP_PREFIXES)}


class ForkedProcess:
    """The part of `subprocess.Popen` that tests use. `connection` delivers the PID, and later the exit code."""

    def __init__(self, argv, connection):
        self.args, self.returncode, self._connection = argv, None, connection
        self.pid = self._receive()

    def _receive(self):
        data = self._connection.recv(8, socket.MSG_WAITALL)
        assert data, f"the fork server lost {self.args}"
        return int.from_bytes(data, signed=True)

    def poll(self):
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout=None):
        if self.returncode is None:
            poller = select.poll()
            poller.register(self._connection, select.POLLIN)
            if not poller.poll(None if timeout is None else timeout * 1000):
                raise subprocess.TimeoutExpired(self.args, timeout)
            with self._connection:
                self.returncode = self._receive()
        return self.returncode

    def send_signal(self, number):
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self):
        self.send_signal(signal.SIGTERM)

    def kill(self):
        self.send_signal(signal.SIGKILL)


class ForkServer:
    """The client of a server process, which exits when this object is closed or its process dies."""

    def __init__(self):
        self._socket, theirs = socket.socketpair()
        self._lock = threading.Lock()
        self._startup_variables = _startup_variables(os.environ)
        # Python chooses the buffering of its streams at start-up, by the kind of file.
        with theirs, tempfile.TemporaryFile() as stdout:
            self._process = subprocess.Popen(
                [sys.executable, "-m", __name__, str(theirs.fileno())],
                cwd=Path(__file__).parents[2], stdin=subprocess.PIPE, stdout=stdout, pass_fds=[theirs.fileno()],
            )  # fmt: skip
        self._process.stdin.close()

    def close(self):
        self._socket.close()
        self._process.wait()

    def spawn(self, argv, *, env, stdin, stdout, stderr):
        """Start a program with three open files. Anything that a fork cannot reproduce is executed normally."""
        if str(argv[0]) != str(PROGRAM) or _startup_variables(env) != self._startup_variables:
            return subprocess.Popen(argv, env=env, stdin=stdin, stdout=stdout, stderr=stderr)
        ours, theirs = socket.socketpair()
        with self._lock, theirs:
            socket.send_fds(self._socket, [b"."], [file.fileno() for file in (theirs, stdin, stdout, stderr)])
        ours.sendall(json.dumps([list(map(str, argv)), env, str(Path.cwd())]).encode() + b"\n")
        return ForkedProcess(argv, ours)


def _serve(listener):
    """Fork a monitor for each request. Return only in the monitor's child, which is the requested process."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        _, fds, _, _ = socket.recv_fds(listener, 1, 4)
        if not fds:
            os._exit(0)
        if os.fork() == 0:
            break
        for fd in fds:
            os.close(fd)
    listener.close()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    with socket.socket(fileno=fds[0]) as connection:
        with connection.makefile("rb") as lines:
            sys.argv[:], environment, directory = json.loads(lines.readline(_MAX_REQUEST_BYTES))
        if pid := os.fork():
            try:
                for fd in fds[1:]:
                    os.close(fd)
                connection.sendall(pid.to_bytes(8))
                connection.sendall(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]).to_bytes(8, signed=True))
            finally:
                os._exit(0)
    for target, fd in enumerate(fds[1:]):
        os.dup2(fd, target)
        os.close(fd)
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(directory)


if __name__ == "__main__":
    gc.disable()
    sys.path[0] = str(PROGRAM.parent)
    for module in _PRELOADED:
        import_module(module)
    gc.freeze()
    gc.enable()
    _serve(socket.socket(fileno=int(sys.argv[1])))
    trio.run = partial(trio.run, clock=FastForwardClock())
    sys.exit(import_module("exo_cli.__main__").main())
