"""Tracks the free memory of a node's host and GPUs, and the part that its own runners use."""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from exo_cli.engine.core.devices import Device, Host
from exo_cli.engine.system.gpu.device_inventory import DeviceInventory, find_mlx_gpu
from exo_cli.engine.system.gpu.gpus import Gpu, is_suspended, read_free_vram_bytes
from exo_cli.engine.system.gpu.nvidia import list_nvidia_cards
from exo_cli.engine.system.machine.host import read_boot_id, read_host_id
from exo_cli.engine.system.machine.macos_memory import physical_footprint_bytes
from exo_cli.engine.system.machine.resources import ROOT

IDLE_QUERY_SECONDS = 60.0
"""The interval of NVML queries while no runner uses a card. Each query keeps a laptop's card awake for a while."""


@dataclass(frozen=True, slots=True)
class RunnerProcess:
    """A live runner. `device_bytes` has its reservations by device ID, or is None if it may use any device.

    `host_bytes` is the rest of its reservation. `pid` is None for the speed probe, and for the runners of another node.
    Their `device_bytes` are what that node has measured, or 0 if it could not. `wired_bytes` estimates what the runner
    keeps wired on macOS, even while idle.
    """

    pid: int | None
    device_bytes: Mapping[str, int] | None = None
    host_bytes: int = 0
    wired_bytes: int = 0

    def uses(self, gpu: Gpu) -> bool:
        return self.device_bytes is None or gpu.device_id in self.device_bytes


@dataclass(slots=True)
class _NvidiaSample:
    free_bytes: Mapping[str, int | None] = field(default_factory=dict[str, int | None])
    process_bytes: Mapping[tuple[str, int], int] = field(default_factory=dict[tuple[str, int], int])


class MemoryMonitor:
    """Reports memory so that a loaded model is not counted twice, as other programs' use and as a reservation.

    Where a driver cannot attribute memory to processes, the monitor falls back on a baseline: the memory that was free
    without runners, when that was last known.

    A runner is a process that serves a model. A discrete GPU is busy while a runner may use it, and idle otherwise.
    """

    def __init__(
        self, inventory: DeviceInventory, root: Path = ROOT, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.inventory = inventory
        self._root = root
        self._clock = clock
        self._host_id = read_host_id(root)
        self._boot_id = read_boot_id(root)[:8]
        self._baseline_free_vram = {gpu.device_id: gpu.free_bytes for gpu in inventory.gpus}
        self._baseline_free_ram = 0
        self._busy_gpu_ids: set[str] = set()
        self._last_query_at = clock()

    def read_host(self, free_bytes: int, runners: Sequence[RunnerProcess]) -> Host:
        """Return the host's free RAM, together with the RAM that this node's runners use."""
        rss_per_runner = [
            sum(_resident_bytes(process, runner.wired_bytes) for process in _process_tree(runner.pid))
            for runner in runners
        ]
        runner_bytes = sum(rss_per_runner)
        max_outside_rss = sum(map(self._max_bytes_outside_rss, runners, rss_per_runner))
        if max_outside_rss:
            # GPU runners may hold RAM that RSS omits. Charge them the drop in free RAM that RSS does not explain.
            unexplained_bytes = max(0, self._baseline_free_ram - free_bytes - runner_bytes)
            runner_bytes += min(max_outside_rss, unexplained_bytes)
        else:  # RSS is all that the runners use, so the RAM that would be free without them is known.
            self._baseline_free_ram = free_bytes + runner_bytes
        return Host(host_id=self._host_id, free_bytes=free_bytes, runner_bytes=runner_bytes, boot_id=self._boot_id)

    def _max_bytes_outside_rss(self, runner: RunnerProcess, resident_bytes: int) -> int:
        """Estimate the most RAM that a runner uses beyond its RSS (`resident_bytes`), given what it has reserved.

        With an NVIDIA, AMD or Intel GPU, RSS omits the RAM that the driver pins and the buffers of an integrated GPU.
        An Apple GPU's memory is already in `resident_bytes`. A GPU of unknown vendor ("") is assumed to add nothing.
        """
        reservations = runner.device_bytes or {}
        gpus = [gpu for gpu in self.inventory.gpus if gpu.device_id in reservations and gpu.vendor not in ("Apple", "")]
        if not gpus:
            return 0
        integrated_bytes = sum(reservations[gpu.device_id] for gpu in gpus if gpu.shares_ram)
        # `host_bytes` is the runner's reservation of host RAM. Any part that RSS does not show may be pinned.
        max_pinned_bytes = max(0, runner.host_bytes - resident_bytes)
        return integrated_bytes + max_pinned_bytes

    def read_devices(
        self, runners: Sequence[RunnerProcess], *, has_mlx_gpu: bool, shared_bytes: int
    ) -> tuple[Device, ...]:
        """Return each GPU with its free memory and the memory that `runners` use on it. This may query NVML.

        `has_mlx_gpu` says whether MLX has a GPU backend. `shared_bytes` caps the size of a GPU that shares host RAM.
        """
        gpus = self.inventory.gpus
        mlx_gpu = find_mlx_gpu(gpus) if has_mlx_gpu else None
        usage_by_discrete_gpu = self._read_discrete_gpus(runners, mlx_gpu)
        devices = []
        for gpu in gpus:
            if gpu.shares_ram:
                has_known_size = gpu.memory_bytes != 0
                memory_bytes = min(gpu.memory_bytes, shared_bytes) if has_known_size else shared_bytes
                free_bytes, runner_bytes = memory_bytes, 0  # `read_host` reports its usage, as part of the RAM.
            else:
                memory_bytes = gpu.memory_bytes
                free_bytes, runner_bytes = usage_by_discrete_gpu[gpu]
            devices.append(
                Device(
                    device_id=gpu.device_id,
                    name=gpu.name[:128],  # The field allows 128 characters.
                    backend=gpu.backend,
                    memory_bytes=memory_bytes,
                    free_bytes=min(free_bytes, memory_bytes),
                    runner_bytes=runner_bytes,
                    shares_ram=gpu.shares_ram,
                    max_memory_bytes=self.inventory.caps.get(gpu.device_id),
                    runs_mlx=gpu is mlx_gpu,
                    llamacpp_name=gpu.llamacpp_name,
                    compute_capability=gpu.compute_capability,
                    cuda_context_bytes=gpu.cuda_context_bytes,
                )
            )
        return tuple(devices)

    def _read_discrete_gpus(self, runners: Sequence[RunnerProcess], mlx_gpu: Gpu | None) -> dict[Gpu, tuple[int, int]]:
        """Return each discrete GPU's free bytes and the bytes that `runners` use on it. Record which GPUs are busy."""
        gpus = [gpu for gpu in self.inventory.gpus if not gpu.shares_ram]
        drivable_gpus = [gpu for gpu in gpus if gpu is mlx_gpu or gpu.llamacpp_name]  # MLX or llama.cpp can use them.
        previous_busy_ids = self._busy_gpu_ids  # A GPU that is no longer busy may still hold an exited runner's memory.
        self._busy_gpu_ids = {gpu.device_id for gpu in drivable_gpus if any(runner.uses(gpu) for runner in runners)}
        nvidia_gpus = [gpu for gpu in drivable_gpus if gpu.uuid]  # Only NVIDIA GPUs have a UUID.
        sample = self._query_nvidia(nvidia_gpus, was_any_gpu_busy=bool(previous_busy_ids))
        usage = dict[Gpu, tuple[int, int]]()
        for gpu in gpus:
            gpu_runners = [runner for runner in runners if runner.uses(gpu)] if gpu in drivable_gpus else []
            usage[gpu] = self._read_usage(gpu, gpu_runners, sample, was_busy=gpu.device_id in previous_busy_ids)
        return usage

    def _query_nvidia(self, gpus: Sequence[Gpu], *, was_any_gpu_busy: bool) -> _NvidiaSample:
        """Return the memory use that NVML reports now. While all `gpus` are idle, most calls skip the query."""
        now = self._clock()
        is_busy = any(gpu.device_id in self._busy_gpu_ids for gpu in gpus)
        if not is_busy and not self._is_idle_query_due(gpus, now, was_any_gpu_busy=was_any_gpu_busy):
            return _NvidiaSample()  # For a GPU that the sample lacks, the monitor reports the baseline.
        cards = list_nvidia_cards(self._root)
        free_bytes = {card.uuid: card.free_bytes for card in cards}
        process_bytes = {(card.uuid, pid): size for card in cards for pid, size in card.process_bytes.items()}
        self._last_query_at = now
        return _NvidiaSample(free_bytes, process_bytes)

    def _is_idle_query_due(self, gpus: Sequence[Gpu], now: float, *, was_any_gpu_busy: bool) -> bool:
        """Return whether to query NVML although all `gpus` are idle."""
        if all(is_suspended(gpu.pci_address, self._root) for gpu in gpus):  # A query would wake them.
            return False
        if was_any_gpu_busy:  # If a runner has just exited, NVML may still report its memory as used.
            return False
        return now - self._last_query_at >= IDLE_QUERY_SECONDS

    def _read_usage(
        self, gpu: Gpu, runners: Sequence[RunnerProcess], nvidia_sample: _NvidiaSample, *, was_busy: bool
    ) -> tuple[int, int]:
        """Return the free bytes of a discrete GPU, and the bytes that this node's `runners` use on it.

        If either is unknown, return the baseline and 0, as if no runner were loaded. The baseline is updated only while
        no other node uses the GPU, because that node's figures may be out of date.
        """
        if gpu.uuid:  # An NVIDIA card.
            free_bytes = nvidia_sample.free_bytes.get(gpu.uuid)
        else:
            free_bytes = read_free_vram_bytes(gpu.pci_address, self._root)
        own_bytes = [
            sum(nvidia_sample.process_bytes.get((gpu.uuid, process.pid), 0) for process in _process_tree(runner.pid))
            for runner in runners
            if runner.pid is not None
        ]
        other_bytes = [(runner.device_bytes or {}).get(gpu.device_id, 0) for runner in runners if runner.pid is None]
        # A driver may take a moment to free the memory of a runner that has just exited.
        has_just_exited = was_busy and not runners
        baseline_bytes = self._baseline_free_vram[gpu.device_id]
        if free_bytes is None or 0 in own_bytes or has_just_exited:
            return baseline_bytes, 0
        if 0 in other_bytes:  # Keep the own figure: two nodes that each withheld it for the other would never settle.
            free_bytes = max(0, baseline_bytes - sum(own_bytes) - sum(other_bytes))
        elif not other_bytes:
            self._baseline_free_vram[gpu.device_id] = free_bytes + sum(own_bytes)
        return free_bytes, sum(own_bytes)


def _process_tree(pid: int | None) -> list[psutil.Process]:
    """Return a runner and its descendants, such as llama-server."""
    if pid is None:
        return []
    try:
        process = psutil.Process(pid)
        return [process, *process.children(recursive=True)]
    except psutil.Error:
        return []


def _resident_bytes(process: psutil.Process, wired_bytes: int) -> int:
    """Return the resident memory that a process would free on exit, excluding shared pages."""
    try:
        memory = process.memory_info()
    except psutil.Error:
        return 0
    private_rss_bytes = int(memory.rss) - int(getattr(memory, "shared", 0))
    footprint_bytes = physical_footprint_bytes(process.pid)
    if footprint_bytes is None:
        return private_rss_bytes
    # On macOS, RSS omits Metal buffers, and the footprint omits the mapped file that holds llama.cpp's weights.
    # The pages of that file already count as free memory unless they are wired.
    mapped_bytes = max(0, private_rss_bytes - footprint_bytes)
    return footprint_bytes + min(mapped_bytes, wired_bytes)
