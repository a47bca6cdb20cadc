"""Start runner processes: their command line and environment, and the one that an on-demand node starts in advance.

Such a node imports this module before the rest of itself, so it must not import pydantic.
"""

import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import trio

from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.system.filesystem.files import atomic_write, read_json
from exo_cli.engine.system.home.paths import SOCKETS_VARIABLE, Paths
from exo_cli.engine.system.machine.cpu_threads import THREAD_VARIABLES, default_thread_count
from exo_cli.engine.system.machine.resources import usable_cpu_count
from exo_cli.engine.system.node_options import (
    MAX_MEMORY_ENV,
    PRELOAD_FLAG,
    TRUST_LOCAL_USERS_ENV,
    NodeOptions,
    parse_device_option,
)
from exo_cli.engine.system.runner_processes import HOME_ID_ENV, RUNNER_ID_ENV, read_home_id
from exo_cli.engine.system.software.build import BUILD_VARIABLE, running_package
from exo_cli.engine.system.software.llama_server import LLAMA_SERVER_ENV

# -P keeps the working directory off the child's import path.
RUNNER_ARGV = (sys.executable, "-P", "-m", "exo_cli.engine.runner.child")
_STANDBY_RUNNER_ID = "standby"
"""What marks a standby runner and its children in the process table, since it starts before it has an ID."""


def runner_environment(options: NodeOptions, paths: Paths) -> dict[str, str]:
    """Return the variables to add to a runner's environment. Setting up OpenBLAS in the cache may block."""
    has_memory_limit = options.max_memory_bytes or any(limit for _gpu, limit in parse_device_option(options.devices))
    return {
        **blas_environment(paths.blas, usable_cpu_count()),
        "EXO_RUNNER_CACHE": str(paths.converted),
        SOCKETS_VARIABLE: str(paths.runner_sockets),
        **paths.kernel_cache_environment(),
        MAX_MEMORY_ENV: "1" if has_memory_limit else "",
        TRUST_LOCAL_USERS_ENV: "1" if options.trust_local_users else "",
        HOME_ID_ENV: read_home_id(paths) or "",
    }


def build_environment(variables: Mapping[str, str], threads: int, build: str | None) -> dict[str, str]:
    """Return a runner's whole environment but for its ID: this process's, and `variables` on top."""
    # BLAS threads busy-wait, so the assigned count overrides the environment.
    thread_counts = dict.fromkeys(THREAD_VARIABLES, str(threads))
    return {**os.environ, **variables, **thread_counts, BUILD_VARIABLE: build or ""}


async def open_runner(command: Sequence[str], environment: Mapping[str, str], runner_id: str) -> trio.Process:
    """Start a runner in its own session, with pipes for its standard streams. Raises OSError."""
    return await trio.lowlevel.open_process(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        close_fds=True,
        start_new_session=True,
        env={**environment, RUNNER_ID_ENV: runner_id},
    )


class Launch(NamedTuple):
    """All that sets a runner process apart before it is assigned a shard."""

    engine: str
    command: tuple[str, ...]
    environment: dict[str, str]


class StandbyRunner:
    """A runner that imports its engine while an on-demand node imports itself and plans.

    The engine and the llama.cpp build are a guess: those of the last such node's first runner. The standby is used only
    if the node would have started the same process, so a wrong guess or a damaged record only costs time.
    """

    def __init__(self, record: Path) -> None:
        self._record = record
        self._launch: Launch | None = None
        self._process: trio.Process | None = None
        self._is_first_runner = True

    @property
    def pid(self) -> int | None:
        return self._process.pid if self._process else None

    async def start(self, options: NodeOptions, paths: Paths) -> None:
        """Start the process if there is a record. A failure is left for the start of the real runner to report."""
        with suppress(OSError, ValueError, KeyError):
            record = read_json(self._record)
            variables = {LLAMA_SERVER_ENV: str(record["llama_server"]), **runner_environment(options, paths)}
            threads = options.threads or default_thread_count()
            launch = Launch(
                engine=str(record["engine"]),
                command=(*RUNNER_ARGV, *options.runner_argv(paths.prefixes)),
                environment=build_environment(variables, threads, running_package().build),
            )
            command = (*launch.command, f"{PRELOAD_FLAG}={launch.engine}")
            self._process = await open_runner(command, launch.environment, _STANDBY_RUNNER_ID)
            self._launch = launch

    async def take(self, launch: Launch) -> trio.Process | None:
        """Hand over the process if it is alive and was started as `launch`. Otherwise end it and return None."""
        is_first_runner = self._is_first_runner
        self._is_first_runner = False
        process = self._process
        if process is not None and launch == self._launch and process.poll() is None:
            self._process = None
            return process
        await self.aclose()
        if is_first_runner:
            record = {"engine": launch.engine, "llama_server": launch.environment.get(LLAMA_SERVER_ENV, "")}
            with suppress(OSError):
                await trio.to_thread.run_sync(atomic_write, self._record, json.dumps(record).encode())
        return None

    async def expire(self, seconds: float) -> None:
        """End the process unless it is taken within `seconds`, or before this task is cancelled."""
        try:
            await trio.sleep(seconds)
        finally:
            await self.aclose()

    async def aclose(self) -> None:
        """Kill and reap the process, unless it has been taken."""
        process = self._process
        self._process = None
        if process is None:
            return
        process.kill()
        for stream in (process.stdin, process.stdout, process.stderr):
            assert isinstance(stream, trio.lowlevel.FdStream), "started with pipes"
            stream.close()
        await process.wait()


def start_standby_runner(options: NodeOptions, paths: Paths) -> StandbyRunner | None:
    """Start the standby runner of an on-demand node, before its event loop runs. Other nodes get none."""
    # With --device, the environment also depends on the GPUs that the node has yet to find.
    if not options.on_demand or options.devices:
        return None
    standby = StandbyRunner(paths.cache / "last-runner.json")
    trio.run(standby.start, options, paths)
    return standby
