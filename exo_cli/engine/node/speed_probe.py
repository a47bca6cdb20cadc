"""Measures this node's speed in a subprocess when a placement first needs it, and caches the result on disk.

The measurement occupies every core for seconds, so it does not run at startup.
"""

import logging
import os
import subprocess
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import trio

from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.core.topology import NodeSpeed
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.supervisor import RUNNER_ARGV
from exo_cli.engine.system.filesystem.files import atomic_write
from exo_cli.engine.system.hardware import install_fingerprint
from exo_cli.engine.system.home.paths import Paths
from exo_cli.engine.system.machine.cpu_threads import default_thread_count

_TIMEOUT_SECONDS = 120.0
_BLAS_THREADS = 1
_LOG = logging.getLogger(__name__)


class _CacheEntry(FrozenModel):
    key: str
    speed: NodeSpeed


class SpeedProbe:
    """Holds the node's measured `speed`. A failed measurement is not repeated until the node restarts."""

    def __init__(
        self, paths: Paths, cpu_dtype: str | None, command: Sequence[str] = RUNNER_ARGV, threads: int | None = None
    ) -> None:
        """Load the cached speed, if it was measured with the same packages, threads and `cpu_dtype`."""
        self._command = command
        self._arguments = (str(threads or default_thread_count()), cpu_dtype or "auto")
        self._file = paths.cache / "speed.json"
        self._blas_dir = paths.blas
        self._kernel_cache_variables = paths.kernel_cache_environment()
        self._is_started = self._has_failed = False
        self.speed: NodeSpeed | None = None
        with suppress(OSError, ValueError):
            entry = _CacheEntry.model_validate_json(self._file.read_bytes())
            self.speed = entry.speed if entry.key == self._cache_key() else None

    def start(self, nursery: trio.Nursery, on_measured: Callable[[], Awaitable[None]]) -> bool:
        """Start the measurement unless it has already run. Return False if it has failed."""
        if self.speed is None and not self._is_started:
            self._is_started = True
            nursery.start_soon(self._run, on_measured)
        return not self._has_failed

    async def _run(self, on_measured: Callable[[], Awaitable[None]]) -> None:
        """Measure and cache the speed, and then call `on_measured`. After a failure, only log a warning."""
        try:
            self.speed = await self._measure()
        except (OSError, ValueError, trio.TooSlowError) as error:
            _LOG.warning("cannot measure this node's speed: %s", str(error) or "timed out")
            self._has_failed = True
            return
        with suppress(OSError):
            await trio.to_thread.run_sync(self._save, self.speed)
        await on_measured()

    async def _measure(self) -> NodeSpeed:
        """Run the runner's benchmark in a subprocess. Raises OSError, ValueError or trio.TooSlowError."""
        blas_variables = await trio.to_thread.run_sync(blas_environment, self._blas_dir, _BLAS_THREADS)
        environment = os.environ | blas_variables | self._kernel_cache_variables
        argv = [*self._command, "--measure-speed", *self._arguments]
        with trio.fail_after(_TIMEOUT_SECONDS):
            process = await trio.run_process(
                argv, stdin=subprocess.DEVNULL, capture_stdout=True, capture_stderr=True, check=False, env=environment
            )
        if process.returncode:
            last_line = process.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            raise ChildProcessError(last_line or f"exit code {process.returncode}")
        return NodeSpeed.model_validate_json(process.stdout)

    def _save(self, speed: NodeSpeed) -> None:
        self._file.parent.mkdir(parents=True, exist_ok=True)
        atomic_write(self._file, _CacheEntry(key=self._cache_key(), speed=speed).model_dump_json().encode())

    def _cache_key(self) -> str:
        return " ".join((install_fingerprint(), *self._arguments))
