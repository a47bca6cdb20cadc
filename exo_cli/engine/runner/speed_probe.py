"""Times each engine on each of its devices when a plan first needs that, and caches the results on disk.

A measurement occupies a device for seconds, so none runs at startup. Each has its own process, as a driver may crash.
"""

import logging
import os
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import cached_property
from pathlib import Path

import trio

from exo_cli.engine.core.devices import CPU_ID, Device, DeviceSpeed
from exo_cli.engine.core.errors import FailedError
from exo_cli.engine.core.lib.frozen import FrozenModel
from exo_cli.engine.core.placement.ledger import Ledger
from exo_cli.engine.core.placement.speed import Benchmark, list_missing_benchmarks
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import NodeFacts, NodeSpeed
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.json_job import run_json_job
from exo_cli.engine.system.filesystem.files import atomic_write
from exo_cli.engine.system.hardware import install_fingerprint
from exo_cli.engine.system.home.paths import Paths
from exo_cli.engine.system.software.llama_server import file_stamp

SKIP_ENV = "EXO_SKIP_SPEED_PROBE"
_TIMEOUT_SECONDS, _POLL_SECONDS = 120.0, 0.25
_MIN_FREE_BYTES = 1 << 30
_BLAS_THREADS = 1
_LOG = logging.getLogger(__name__)


class _Cache(FrozenModel):
    fingerprint: str
    speeds: dict[str, NodeSpeed | DeviceSpeed]


def subtract_reservations(facts: NodeFacts, state: State, node_id: str) -> NodeFacts:
    """Return `facts` without the VRAM of placed models, which counts as free where a driver cannot attribute it."""
    if node_id not in state.nodes:
        return facts
    ledger = Ledger(state)
    reserved = {gpu.device_id: ledger.device(node_id, gpu).reserved_bytes for gpu in state.nodes[node_id].facts.devices}
    gpus = list[Device]()
    for gpu in facts.devices:
        unattributed_bytes = max(0, reserved.get(gpu.device_id, 0) - gpu.runner_bytes)
        gpus.append(gpu.model_copy(update={"free_bytes": max(0, gpu.free_bytes - unattributed_bytes)}))
    return facts.model_copy(update={"devices": tuple(gpus)})


class SpeedProbe:
    """Holds a machine's measured speeds. A failed measurement is not repeated until the node restarts."""

    def __init__(self, paths: Paths, cpu_dtype: str | None, llama_server: Path | None) -> None:
        self._paths = paths
        self._file = paths.cache / "speed.json"
        self._cpu_dtype = cpu_dtype or "auto"
        self._llama_build = f"{llama_server} {file_stamp(llama_server)}" if llama_server else "none"
        self._failures = dict[str, str]()
        self.is_running = False
        self._may_save = True
        self._is_enabled = os.environ.get(SKIP_ENV) != "1"

    @cached_property
    def _speeds(self) -> dict[str, NodeSpeed | DeviceSpeed]:
        with suppress(OSError, ValueError):
            cache = _Cache.model_validate_json(self._file.read_bytes())
            if self._is_enabled and cache.fingerprint == install_fingerprint():
                return cache.speeds
        return {}

    def _cache_key(self, facts: NodeFacts, benchmark: Benchmark) -> str:
        setup = self._cpu_dtype if benchmark.engine == "mlx" else self._llama_build
        product = benchmark.gpu.name if benchmark.gpu else ""
        return f"{benchmark} {product} {setup} threads={facts.threads}"

    def add_speeds(self, facts: NodeFacts) -> NodeFacts:
        """Return `facts` with the speeds that have been measured."""
        for benchmark in list_missing_benchmarks(facts):
            speed = self._speeds.get(self._cache_key(facts, benchmark))
            if isinstance(speed, NodeSpeed):
                facts = facts.model_copy(update={"speed": speed})
            elif speed:
                facts = facts.model_copy(update={"llamacpp_speeds": (*facts.llamacpp_speeds, speed)})
        return facts

    def _find_obstacle(self, facts: NodeFacts, benchmark: Benchmark) -> str | None:
        free_bytes = benchmark.gpu.free_bytes if benchmark.gpu else facts.memory_available_bytes
        if min(free_bytes, facts.memory_available_bytes) < _MIN_FREE_BYTES:
            return "less than 1 GiB is free"
        return self._failures.get(str(benchmark))

    def find_problem(self, facts: NodeFacts) -> str | None:
        """Return why `facts` lacks speeds, once nothing is left to try."""
        obstacles = {benchmark: self._find_obstacle(facts, benchmark) for benchmark in list_missing_benchmarks(facts)}
        if not all(obstacles.values()):
            return None
        return "; ".join(f"{benchmark}: {obstacle}" for benchmark, obstacle in obstacles.items())

    def start(
        self,
        nursery: trio.Nursery,
        facts: NodeFacts,
        on_measured: Callable[[], Awaitable[None]],
        is_busy: Callable[[], bool],
    ) -> bool:
        """Start the measurements that `facts` lacks, unless they are running. Return False if the probe is turned off.

        Raises:
            FailedError: Some are missing, and none of those can run.
        """
        if self.is_running or not self._is_enabled:
            return self._is_enabled
        if problem := self.find_problem(facts):
            raise FailedError(problem)
        if is_busy():
            raise FailedError("it is too busy to be measured")
        self.is_running = True
        nursery.start_soon(self.run, facts, on_measured, is_busy)
        return True

    async def run(
        self,
        facts: NodeFacts,
        on_measured: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
        is_busy: Callable[[], bool] = lambda: False,
    ) -> None:
        """Run the missing benchmarks in turn. Results from an overloaded machine are too low to be kept on disk."""
        if os.getloadavg()[0] > (os.cpu_count() or 1):
            _LOG.info("this machine is overloaded, so its speeds will be measured again after a restart")
            self._may_save = False
        for benchmark in list_missing_benchmarks(self.add_speeds(facts)):
            if self._is_enabled and not self._find_obstacle(facts, benchmark) and not is_busy():
                await self._measure_while_idle(facts, benchmark, is_busy)
                await on_measured()
        self.is_running = False

    async def _measure_while_idle(self, facts: NodeFacts, benchmark: Benchmark, is_busy: Callable[[], bool]) -> None:
        """Record a speed or a failure. Yield to a model, which needs the memory and would distort the result."""

        async def cancel_when_busy() -> None:
            while not is_busy():  # noqa: ASYNC110  # No event announces it.
                await trio.sleep(_POLL_SECONDS)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_when_busy)
            try:
                self._speeds[self._cache_key(facts, benchmark)] = await self._measure(benchmark, str(facts.threads))
            except (OSError, ValueError) as error:
                failure = " ".join(str(error).split())
                _LOG.warning("cannot measure the speed of %s: %s", benchmark, failure)
                self._failures[str(benchmark)] = failure
            nursery.cancel_scope.cancel()
        if self._may_save:
            await trio.to_thread.run_sync(self._save)

    async def _measure(self, benchmark: Benchmark, threads: str) -> NodeSpeed | DeviceSpeed:
        if benchmark.engine == "mlx":
            blas_variables = await trio.to_thread.run_sync(blas_environment, self._paths.blas, _BLAS_THREADS)
            environment = blas_variables | self._paths.kernel_cache_environment()
            arguments = ["--measure-speed", threads, self._cpu_dtype]
            return NodeSpeed.model_validate(await run_json_job(arguments, environment, _TIMEOUT_SECONDS))
        device = (benchmark.gpu.device_id, str(benchmark.gpu.llamacpp_name)) if benchmark.gpu else (CPU_ID,)
        with tempfile.TemporaryDirectory(prefix="exo-speed-") as folder:  # A cancelled job cannot clean up.
            arguments = ["--measure-llamacpp", folder, threads, *device]
            return DeviceSpeed.model_validate(await run_json_job(arguments, {}, _TIMEOUT_SECONDS))

    def _save(self) -> None:
        cache = _Cache(fingerprint=install_fingerprint(), speeds=self._speeds)
        with suppress(OSError):
            self._file.parent.mkdir(parents=True, exist_ok=True)
            atomic_write(self._file, cache.model_dump_json().encode())
