"""The parent of a hosted server, which ends the server's whole process tree however its runner ends.

It reads the server's `command`, `stop` command and `environment` as one line of JSON. It stops the server when stdin
closes, as it also does if the runner or the node is killed. It relays the server's output to stdout, and exits after
the last descendant with the server's code, or 128 plus its signal.
"""

import ctypes
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import product
from typing import IO

import psutil

STOP_SECONDS = 10.0
"""How long the stop command may take, and then the server after SIGTERM."""
CANNOT_START_CODE, SIGNAL_CODE_BASE = 127, 128
_POLL_SECONDS = 0.02
_CHUNK_BYTES = 1 << 16
_PR_SET_CHILD_SUBREAPER = 36


def _relay(pipe: IO[bytes]) -> None:
    """Copy the server's output. It must not get SIGPIPE during its shutdown because the runner has gone."""
    while chunk := os.read(pipe.fileno(), _CHUNK_BYTES):
        with suppress(OSError):
            os.write(sys.stdout.fileno(), chunk)


def _stop_gracefully(server: subprocess.Popen[bytes]) -> None:
    groups = {server.pid}
    for process in _list_descendants():
        with suppress(OSError):
            groups.add(os.getpgid(process.pid))
    groups.discard(os.getpgrp())  # What the stop command has left is in this process's own.
    for group, number in product(groups, (signal.SIGTERM, signal.SIGCONT)):
        with suppress(OSError):
            os.killpg(group, number)
    deadline = time.monotonic() + STOP_SECONDS
    while _list_descendants() and time.monotonic() < deadline:  # A wrapper script exits before its server does.
        time.sleep(_POLL_SECONDS)


def _list_descendants() -> list[psutil.Process]:
    alive = list[psutil.Process]()
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            # A zombie's other threads may still be freeing its memory.
            if process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1:
                alive.append(process)
    return alive


def _kill_tree(server: subprocess.Popen[bytes]) -> None:
    """Kill the server's group, which finds its orphans on macOS too, and then every descendant that may be killed."""
    with suppress(OSError):
        os.killpg(server.pid, signal.SIGKILL)
    while True:
        n_killed = 0
        for process in _list_descendants():
            with suppress(psutil.Error):
                process.kill()
                n_killed += 1
        if not n_killed:
            return
        time.sleep(_POLL_SECONDS)


def _keep(command: Sequence[str], stop_command: Sequence[str], environment: Mapping[str, str]) -> int:
    has_ended = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: has_ended.set())
    signal.signal(signal.SIGINT, lambda *_: None)  # The runner ignores it, which the server must not inherit.
    if sys.platform == "linux":  # Orphans stay descendants, even if they start a session and clear their environment.
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    try:
        server = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=environment,
            process_group=0,
        )
    except OSError as error:
        sys.stdout.write(f"cannot run {command[0]}: {error.strerror}\n")
        return CANNOT_START_CODE

    def wait_for_runner() -> None:
        os.read(sys.stdin.fileno(), 1)
        has_ended.set()

    relay = threading.Thread(target=_relay, args=(server.stdout,), daemon=True)
    relay.start()
    threading.Thread(target=wait_for_runner, daemon=True).start()
    while server.poll() is None and not has_ended.wait(_POLL_SECONDS):
        pass
    if stop_command:  # It also runs after an exit, since a container outlives the client that started it.
        with suppress(OSError, subprocess.TimeoutExpired):
            null = subprocess.DEVNULL
            subprocess.run(
                stop_command, stdin=null, stdout=null, stderr=null, env=environment, timeout=STOP_SECONDS, check=False
            )
    if has_ended.is_set():
        _stop_gracefully(server)
    _kill_tree(server)
    code = server.wait()
    relay.join(1.0)
    return code if code >= 0 else SIGNAL_CODE_BASE - code


if __name__ == "__main__":
    launch = json.loads(sys.stdin.readline())
    sys.exit(_keep(launch["command"], launch["stop"], launch["environment"]))
