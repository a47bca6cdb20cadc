"""Start `exo` and `python -m` processes by forking a server that has already imported the program.

Imports are most of the CPU time of a command, a node or a scripted runner. A forked process has its own PID,
environment, working directory, standard streams and exit status. /proc also reports its own command line and
environment, and a forked node gets a spawner: a private server from which it forks its runners and probes, as its own
children. Only Linux forks. Tests of start-up, imports or memory use must use `subprocess` instead.
"""

import atexit
import ctypes
import gc
import io
import json
import os
import pkgutil
import random
import runpy
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

import trio

from exo_cli.engine.runner.watchdog import StallTimeouts
from exo_cli.engine.system.software.build import running_package
from tests.support import process_identity, runner_preload
from tests.support.fast_clock import FastForwardClock
from tests.support.hint_log import record_hints
from tests.support.random_state import repeat_sampling_seeds, seed_generators

PROGRAM = Path(sys.executable).with_name("exo")
_NOT_PRELOADED = {"__main__", "child", "hub", "inference"}
"""Entry points, and packages with libraries that start threads or read the environment. See also `runner_preload`."""
_STARTUP_PREFIXES = ("PYTHON", "LANG", "LC_", "LD_", "DYLD_", "TZ")
_SERVER_ENVIRONMENT = dict(os.environ)
_STALL_TIMEOUTS_VARIABLE = "TEST_STALL_TIMEOUTS"
_STREAMS = ("stdin", "stdout", "stderr")
_LOCK = threading.Lock()
_preloaded_modules = set()
"""The top-level names of the modules in the server."""
_PARENT_COMMANDS = {"start", "init", "join", "chat", "batch", "serve"}
"""The subcommands that get a spawner: a node, and those that may start one."""
_GROUP_SIGNALS = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}


class _Request(NamedTuple):
    """A process to fork. `argv` is its whole command line, and `arguments` and `import_path` start its `sys` lists."""

    argv: list[str]
    module: str
    import_path: list[str]
    arguments: list[str]
    environment: dict[str, str]
    directory: str
    start_new_session: bool
    seed: int
    namespace_pid: int | None = None


def spawn(argv, *, env=None, start_new_session=False, wrapper=(), **streams):
    """Like `subprocess.Popen` in binary mode. A process that a fork cannot reproduce is executed normally.

    `wrapper` is a command such as `ip netns exec NAME`. It may change only the network, host name, mounts and working
    directory of the program that it executes.
    """
    env = dict(os.environ if env is None else env)
    request = _build_request(argv, env, start_new_session)
    if request is None:
        return subprocess.Popen([*wrapper, *argv], env=env, start_new_session=start_new_session, **streams)
    if not wrapper:
        return ForkedProcess(argv, request, streams)
    holder_argv = [*wrapper, "sh", "-c", "echo; read -r _"]
    with subprocess.Popen(holder_argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline(), f"cannot run {wrapper}"
        return ForkedProcess(argv, request._replace(namespace_pid=holder.pid), streams)


def run(argv, *, input=None, timeout=None, env=None):  # noqa: A002 - as in subprocess.run
    """Run a process to completion and capture its output. Its stdin is /dev/null unless there is `input`."""
    stdin = subprocess.DEVNULL if input is None else subprocess.PIPE
    process = spawn(argv, env=env, stdin=stdin, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    try:
        out, err = process.communicate(input, timeout)
    finally:
        process.kill()
    return subprocess.CompletedProcess(argv, process.returncode, out, err)


def override_stall_timeouts(**seconds):
    """Return the environment that sets single fields of a forked node's `StallTimeouts`.

    A short EXO_STALL_SECONDS also limits loading and warm-up, which can take longer than that on a busy machine.
    """
    return {_STALL_TIMEOUTS_VARIABLE: json.dumps(seconds)}


def is_spawner(process):
    """Return whether a `psutil.Process` is a spawner, the one child that a real node does not have."""
    return process.cmdline()[1:3] == ["-m", __name__]


def _build_request(argv, environment, start_new_session):
    """Return the request for a process, or None if a fork cannot reproduce it."""
    if sys.platform != "linux":  # macOS's system frameworks crash in a process that forked without exec.
        return None
    if _startup_variables(environment) != _startup_variables(_SERVER_ENVIRONMENT):
        return None
    argv = list(map(str, argv))
    directory = str(Path.cwd())
    match argv:
        case [program, *_] if program == str(PROGRAM):
            command = [sys.executable, *argv], "exo_cli", [str(PROGRAM.parent)], argv
        case [sys.executable, "-P", "-m", module, *arguments]:
            command = argv, module, [], [module, *arguments]
        case [sys.executable, "-m", module, *arguments]:
            command = argv, module, [directory], [module, *arguments]
        case _:
            return None
    return _extend_import_path(_Request(*command, environment, directory, start_new_session, random.getrandbits(64)))


def _extend_import_path(request):
    """Add PYTHONPATH to a request. Return None if it would have replaced a module that the server has imported."""
    python_path, server_path = (each.get("PYTHONPATH") for each in (request.environment, _SERVER_ENVIRONMENT))
    if python_path == server_path:
        return request
    if server_path or not python_path:
        return None
    folders = [str(Path(folder).absolute()) for folder in python_path.split(os.pathsep)]
    if not _preloaded_modules:
        with _LOCK:
            _start_server()
    names = {entry.name.partition(".")[0] for folder in folders for entry in Path(folder).glob("*")}
    if names & {"sitecustomize", "usercustomize", *_preloaded_modules}:
        return None
    return request._replace(import_path=[*request.import_path, *folders])


def _startup_variables(environment):
    """Return the variables that the loader and the interpreter read only once."""
    variables = {name: value for name, value in environment.items() if name.startswith(_STARTUP_PREFIXES)}
    if _find_preloaded_blas(environment):
        del variables["LD_PRELOAD"]
    variables.pop("PYTHONPATH", None)  # See `_extend_import_path`.
    return variables


def _find_preloaded_blas(environment):
    """Return the path in LD_PRELOAD if it is only OpenBLAS. Loading that globally before MLX has the same effect."""
    library = environment.get("LD_PRELOAD", "")
    return library if library.endswith("/libopenblas.so") and ":" not in library else None


def _send_request(server, request, fds):
    """Send a request with the descriptors of its standard streams, and return the connection for the replies."""
    connection, theirs = socket.socketpair()
    with theirs:
        socket.send_fds(server, [b"."], [theirs.fileno(), *fds])
    connection.sendall(json.dumps(request).encode() + b"\n")
    return connection


def _receive_number(connection, argv):
    data = connection.recv(8, socket.MSG_WAITALL)
    assert data, f"the fork server lost {argv}"
    return int.from_bytes(data, signed=True)


class ForkedProcess:
    """The part of `subprocess.Popen` that tests use."""

    def __init__(self, argv, request, streams):
        self.args, self.returncode = argv, None
        with _LOCK, ExitStack() as stack:
            fds = [self._open_stream(fd, streams.get(name), stack) for fd, name in enumerate(_STREAMS)]
            self._connection = _send_request(_start_server(), request, fds)
        self.pid = _receive_number(self._connection, argv)

    def _open_stream(self, fd, stream, stack):
        """Return the descriptor that the process gets as `fd`, and keep this side's end if it is a pipe."""
        setattr(self, _STREAMS[fd], None)
        if stream == subprocess.PIPE:
            ours, theirs = os.pipe()[:: 1 if fd else -1]
            setattr(self, _STREAMS[fd], os.fdopen(ours, "rb" if fd else "wb"))
        elif stream == subprocess.DEVNULL:
            theirs = os.open(os.devnull, os.O_RDWR)
        else:
            return fd if stream is None else stream if isinstance(stream, int) else stream.fileno()
        stack.callback(os.close, theirs)
        return theirs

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
                self.returncode = _receive_number(self._connection, self.args)
        return self.returncode

    def communicate(self, input=None, timeout=None):  # noqa: A002 - as in Popen
        outputs = {}

        def drain(pipe):
            with suppress(BrokenPipeError), pipe:
                outputs[pipe] = pipe.write(input or b"") if pipe is self.stdin else pipe.read()

        pipes = [pipe for pipe in (self.stdin, self.stdout, self.stderr) if pipe is not None and not pipe.closed]
        threads = [threading.Thread(target=drain, args=(pipe,), daemon=True) for pipe in pipes]
        for thread in threads:
            thread.start()
        self.wait(timeout)
        for thread in threads:
            thread.join(timeout)
            if thread.is_alive():
                raise subprocess.TimeoutExpired(self.args, timeout)
        return outputs.get(self.stdout), outputs.get(self.stderr)

    def send_signal(self, number):
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self):
        self.send_signal(signal.SIGTERM)

    def kill(self):
        self.send_signal(signal.SIGKILL)


@cache
def _start_server():
    """Return the socket of a new server, which exits with this process."""
    ours, theirs = socket.socketpair()
    with theirs:
        subprocess.run(
            [sys.executable, "-m", __name__, str(theirs.fileno())], env=_SERVER_ENVIRONMENT,
            cwd=Path(__file__).parents[2], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL,
            pass_fds=[theirs.fileno()], check=True,
        )  # fmt: skip
    with ours.makefile() as lines:
        _preloaded_modules.update(lines.readline().split())
    atexit.register(ours.close)
    return ours


def _import_package(name):
    for module in pkgutil.iter_modules(import_module(name).__path__, f"{name}."):
        if _NOT_PRELOADED.isdisjoint(module.name.split(".")):
            (_import_package if module.ispkg else import_module)(module.name)


def _serve(listener, *, is_private):
    """Fork a monitor for each request, which forks the process and reports its PID and its exit code.

    A spawner's monitor exits after the PID, so that the spawner's owner adopts the process. Only the process returns:
    with the request, the descriptors of its standard streams, and a descriptor to close once it is set up.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL if is_private else signal.SIG_IGN)
    while (fds := socket.recv_fds(listener, 1, 4)[1]) and os.fork():
        if is_private:
            os.wait()  # Keep the connection open until the adoption.
        for fd in fds:
            os.close(fd)
    if not fds:
        os._exit(0)
    listener.close()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    with socket.socket(fileno=fds.pop(0)) as connection, connection.makefile("rb") as lines:
        request = _Request(*json.loads(lines.readline()))
        read_end, setup_fd = os.pipe()
        if not (pid := os.fork()):
            os.close(read_end)
            return request, fds, setup_fd
        try:
            for fd in (*fds, setup_fd):
                os.close(fd)
            os.read(read_end, 1)
            connection.sendall(pid.to_bytes(8))
            if not is_private:
                connection.sendall(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]).to_bytes(8, signed=True))
        finally:
            os._exit(0)


def _accept_request(listener, owner_pid=None):
    """Serve requests, and return in each new process once it is set up. A spawner has an `owner_pid`."""
    request, fds, setup_fd = _serve(listener, is_private=owner_pid is not None)
    os.chdir(request.directory)
    if request.namespace_pid:
        process_identity.enter_namespaces(request.namespace_pid)
    if request.start_new_session:
        os.setsid()
    if owner_pid:
        process_identity.copy_limits(owner_pid)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _GROUP_SIGNALS)
    if process_identity.can_set_command_line():
        starts_children = request.module == "exo_cli" and not _PARENT_COMMANDS.isdisjoint(request.arguments[1:3])
        if starts_children and (spawner_listener := _fork_spawner()):
            for fd in (*fds, setup_fd):
                os.close(fd)
            return _accept_request(spawner_listener, os.getppid())
        process_identity.set_command_line(request.argv, request.environment)
    _replace_streams(fds)
    monitor_pid = os.getppid()
    os.close(setup_fd)
    while owner_pid and os.getppid() == monitor_pid:  # A job exits if its parent changes, so await the adoption.
        time.sleep(0.001)
    return request


def _fork_spawner():
    """Fork a spawner, and return its listener in it. In its owner, make `subprocess` use it and return None."""
    spawner, listener = socket.socketpair()
    if not os.fork():
        signal.pthread_sigmask(signal.SIG_BLOCK, _GROUP_SIGNALS)  # It exits when its owner closes the socket.
        spawner.close()
        return listener
    listener.close()
    subprocess._fork_exec = partial(_fork_or_exec, spawner, subprocess._fork_exec)
    return None


def _fork_or_exec(spawner, fork_exec, *arguments):
    """Replace the system call beneath `subprocess.Popen`, and return the PID of the new child."""
    argv, _, _, kept_fds, directory, variables, stdin, _, _, stdout, _, stderr, _, _, _, new_session, *_ = arguments
    environment = dict(os.environ if variables is None else (os.fsdecode(each).split("=", 1) for each in variables))
    request = _build_request(argv, environment, new_session)
    passes_fds = len(kept_fds) > 1  # One is Popen's own pipe for errors.
    if request is None or passes_fds or directory is not None:
        return fork_exec(*arguments)
    fds = [inherited if fd == -1 else fd for inherited, fd in enumerate((stdin, stdout, stderr))]
    with _LOCK, process_identity.adopt_orphans(), _send_request(spawner, request, fds) as connection:
        pid = _receive_number(connection, argv)
        connection.recv(1)  # EOF follows the adoption.
    return pid


def _replace_streams(fds):
    """Open the standard streams as the interpreter does at start-up, which depends on the kind of file."""
    for fd, name in enumerate(_STREAMS):
        os.dup2(fds[fd], fd)
        os.close(fds[fd])
        old = getattr(sys, name)
        raw = os.fdopen(fd, "wb" if fd else "rb", 0 if fd and old.write_through else -1, closefd=False)
        is_line_buffered = not old.write_through and (fd == 2 or raw.isatty())
        stream = io.TextIOWrapper(raw, old.encoding, old.errors, "\n", is_line_buffered, old.write_through)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _exit_without_teardown(codes):
    """Skip the last step of interpreter shutdown, where freeing the modules would copy the server's memory."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(codes[-1])


def main():
    codes = [1]
    atexit.register(_exit_without_teardown, codes)  # registered first, so it runs last
    gc.disable()
    _import_package("exo_cli")
    _import_package("exo_serve")
    runner_preload.import_engines()
    running_package()
    record_hints()
    repeat_sampling_seeds()
    listener = socket.socket(fileno=int(sys.argv[1]))
    _preloaded_modules.update(name.partition(".")[0] for name in sys.modules)
    listener.sendall(" ".join(_preloaded_modules).encode() + b"\n")
    gc.freeze()
    gc.enable()
    if os.fork():  # Detach, because tests check that they leave no child process.
        os._exit(0)
    request = _accept_request(listener)
    sys.path[:1] = request.import_path
    sys.argv[:] = request.arguments
    seed_generators(request.seed)
    os.environ.clear()
    os.environ.update(request.environment)
    if library := _find_preloaded_blas(request.environment):
        ctypes.CDLL(library, ctypes.RTLD_GLOBAL)
    trio.run = partial(trio.run, clock=FastForwardClock())
    if timeouts := os.environ.get(_STALL_TIMEOUTS_VARIABLE):
        StallTimeouts.from_environment = partial(StallTimeouts, **json.loads(timeouts))
    try:
        runpy.run_module(request.module, run_name="__main__", alter_sys=request.module != "exo_cli")
        codes.append(0)
    except SystemExit as exit_request:
        if isinstance(exit_request.code, str):
            raise
        codes.append(exit_request.code or 0)


if __name__ == "__main__":
    main()
