"""Probing and reporting of this node's facts: its hardware, free memory and disk, endpoints and speed."""

import logging
import math
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

import trio

from exo_cli.engine.core.consensus.effects import FactsChanged
from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.hosting import HostedServer
from exo_cli.engine.core.instance import Shard
from exo_cli.engine.core.runners import PRE_LOAD_STATUSES
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import Endpoint, NodeFacts
from exo_cli.engine.net.interfaces import list_endpoints
from exo_cli.engine.node.bootstrap import has_dynamic_address, select_log
from exo_cli.engine.node.event_loop import EventLoop
from exo_cli.engine.runner.speed_probe import SpeedProbe
from exo_cli.engine.store.hosted_servers import describe_servers
from exo_cli.engine.store.locations import free_download_bytes, model_locations
from exo_cli.engine.system.gpu.device_inventory import discover_devices
from exo_cli.engine.system.hardware import probe_node
from exo_cli.engine.system.home.paths import Paths
from exo_cli.engine.system.machine.macos_memory import keeps_weights_wired
from exo_cli.engine.system.machine.memory_monitor import MemoryMonitor, RunnerProcess
from exo_cli.engine.system.machine.wsl import is_wsl2
from exo_cli.engine.system.node_options import NodeOptions
from exo_cli.engine.system.software.build import running_package
from exo_cli.engine.system.software.llama_rpc import probe_rpc
from exo_cli.engine.system.software.llama_server import read_version

FACTS_REFRESH_SECONDS = 10.0
INTERFACE_POLL_SECONDS = 1.0
_LOGGING_SECONDS = 5.0
_LOG = logging.getLogger(__name__)


class FactsProbe:
    """Reads the facts from the system. It needs no replica, which is created from its first result."""

    def __init__(
        self, name: str, options: NodeOptions, paths: Paths, stopping: trio.Event, *, has_cluster_secret: bool
    ) -> None:
        """Discover the devices, and confine all later subprocesses to them. Raises UsageError."""
        inventory = discover_devices(options)
        if inventory.build and inventory.build.fault:
            _LOG.warning("this llama.cpp build is not used: %s; run exo engine install", inventory.build.fault)
        os.environ.update(inventory.environment)
        self._monitor = MemoryMonitor(inventory)
        self._llama_server = inventory.build.program if inventory.build and not inventory.build.fault else None
        self._name = name
        self._options = options
        self._paths = paths
        self.has_dynamic_address = has_dynamic_address(options, has_cluster_secret=has_cluster_secret)
        self.is_restarting = False
        self.is_on_demand = options.on_demand
        self._stopping = stopping
        self.had_clean_stop = False
        self._servers: tuple[HostedServer, ...] = ()
        self._started_at_ms = time.time_ns() // 1_000_000
        self.speed_probe = SpeedProbe(paths, options.cpu_dtype, self._llama_server)

    def stop_voting(self) -> None:
        self._options = replace(self._options, votes=False)

    async def probe(self, address: str, runners: Sequence[RunnerProcess] = ()) -> NodeFacts:
        """Return the current facts of the node at `address`. Raises OSError."""
        if self.speed_probe.is_running:  # Its VRAM would count as another program's in the plan that waits for it.
            runners = [*runners, RunnerProcess(pid=None)]
        probe_hardware = partial(
            probe_node,
            self._name,
            (address,),
            log_dir=str(select_log(self._options, self._paths)),
            cache=self._paths.cache,
            runners=runners,
            monitor=self._monitor,
            options=self._options,
        )
        facts = await trio.to_thread.run_sync(probe_hardware)
        updates: dict[str, object] = {"endpoints": await self.list_endpoints(address)}
        with suppress(ExoError):  # While the file is invalid, its last servers stay. A placement reports the error.
            self._servers = await trio.to_thread.run_sync(describe_servers, self._paths.servers_file)
        updates["servers"] = self._servers
        updates["had_clean_stop"] = self.had_clean_stop
        updates["started_at_ms"] = self._started_at_ms
        with suppress(OSError):
            locations = model_locations(self._paths.models, os.environ)
            updates["free_disk_bytes"] = await trio.to_thread.run_sync(free_download_bytes, locations)
        probe_llama_rpc = partial(probe_rpc, self._llama_server, trusts_local_users=self._options.trust_local_users)
        updates["llama_rpc"] = await trio.to_thread.run_sync(probe_llama_rpc)
        if self._llama_server:
            version = await trio.to_thread.run_sync(read_version, self._llama_server)
            updates["max_llama_build"] = version.number
            # The card reads the experts from pinned RAM, of which WSL2 may allow only a gigabyte.
            updates["caches_experts_in_graph"] = version.caches_experts_in_graph and not is_wsl2()
        updates |= {"is_restarting": self.is_restarting, "is_on_demand": self.is_on_demand}
        updates |= {"is_stopping": self._stopping.is_set(), "build": running_package().build}
        return self.speed_probe.add_speeds(facts.model_copy(update=updates))

    async def list_endpoints(self, address: str) -> tuple[Endpoint, ...]:
        preferred = self._options.preferred_links
        listens_on_all = self.has_dynamic_address
        return await trio.to_thread.run_sync(partial(list_endpoints, address, preferred, listens_on_all=listens_on_all))


def _find_neighbors(state: State, node_id: str) -> dict[str, NodeFacts]:
    """Return the logged facts of the other nodes on this host, by node ID."""
    host = state.nodes[node_id].facts.host if node_id in state.nodes else None
    if host is None:
        return {}
    others = {other_id: node.facts for other_id, node in state.nodes.items() if other_id != node_id}
    return {other_id: facts for other_id, facts in others.items() if facts.host and facts.host.host_id == host.host_id}


def list_neighbor_runners(state: State, node_id: str) -> Iterator[RunnerProcess]:
    """Yield a stand-in for the runners of each other node on this host that uses a discrete GPU.

    This node's memory monitor would otherwise count their VRAM as another program's. It would then be subtracted twice
    if their node cannot measure it, and stay subtracted until the next query after they have exited.
    """
    shards = [shard for instance in state.instances.values() for shard in instance.shards]
    for neighbor_id, facts in _find_neighbors(state, node_id).items():
        used_ids = {part.device_id for shard in shards if shard.node_id == neighbor_id for part in shard.devices}
        gpus = [gpu for gpu in facts.devices if gpu.device_id in used_ids and not gpu.shares_ram]
        if gpus:
            yield RunnerProcess(pid=None, device_bytes={gpu.device_id: gpu.runner_bytes for gpu in gpus})


def _estimate_wired_bytes(state: State, shard: Shard) -> int:
    """Return what a shard keeps wired on macOS once it has loaded: its weights on MLX, its GPU buffers on llama.cpp."""
    instance = state.instance_of_runner(shard.runner_id)
    runner = state.runners.get(shard.runner_id)
    is_loaded = runner is not None and runner.status.type not in {*PRE_LOAD_STATUSES, "RunnerLoading"}
    gpu_bytes = sum(part.memory_bytes for part in shard.devices)
    if instance is None or not (is_loaded and gpu_bytes and keeps_weights_wired()):
        return 0
    if engine_profile(instance.engine).memory == "offload":
        return gpu_bytes
    instance_bytes = sum(each.memory_bytes or 0 for each in instance.shards)
    return instance.model_card.weight_bytes * gpu_bytes // max(instance_bytes, gpu_bytes)


class FactsReporter:
    """Sends the replica new facts periodically, and as soon as a network interface or a neighbor's memory changes."""

    def __init__(self, probe: FactsProbe, event_loop: EventLoop, runner_pids: Callable[[], Mapping[str, int]]) -> None:
        self._probe = probe
        self._event_loop = event_loop
        self._runner_pids = runner_pids
        self._runners_by_pid: dict[int, RunnerProcess] = {}
        self._lock = trio.Lock()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_neighbors)
            while True:
                with trio.move_on_after(FACTS_REFRESH_SECONDS):
                    await self._wait_for_endpoint_change()
                await self.report()

    async def _follow_neighbors(self) -> None:
        """Report whenever the other nodes on this host report a change in the memory that their runners hold.

        The ledger takes the lowest free figure on a host, so it would count what they freed as another program's.
        """
        replica = self._event_loop.replica
        last_bytes = 0
        while True:
            neighbors = _find_neighbors(replica.state, replica.node_id).values()
            pools = [pool for facts in neighbors for pool in (facts.host, *facts.devices) if pool]
            runner_bytes = sum(pool.runner_bytes for pool in pools)
            if runner_bytes == last_bytes:
                await self._event_loop.wait_changed(math.inf)
            else:
                last_bytes = runner_bytes
                await self.report()

    async def report(self) -> None:
        async with self._lock:  # A slow probe must not overwrite the result of a later one.
            with suppress(OSError):  # e.g. too many open files; keep the previous facts
                facts = await self._probe.probe(self._event_loop.replica.address, self._refresh_runners())
                await self._event_loop.enqueue(FactsChanged(facts))

    async def report_servers(self, servers: tuple[HostedServer, ...]) -> None:
        """Report at once unless the state has these servers, and wait briefly until it does."""
        replica = self._event_loop.replica

        def is_outdated() -> bool:
            member = replica.state.nodes.get(replica.node_id)
            return member is not None and member.facts.servers != servers

        if is_outdated():
            with trio.move_on_after(_LOGGING_SECONDS):
                await self.report()
                while is_outdated():
                    await self._event_loop.wait_changed(_LOGGING_SECONDS)

    def _refresh_runners(self) -> list[RunnerProcess]:
        """Rebuild `_runners_by_pid`. Return those runners, then the GPU runners of the other nodes on this host."""
        replica = self._event_loop.replica
        previous_by_pid = self._runners_by_pid
        self._runners_by_pid = {}
        for runner_id, pid in self._runner_pids().items():
            runner = self._build_runner_with_reservations(runner_id, pid)
            if runner is None:  # The state does not say how much memory is reserved, so keep the last known amounts.
                runner = previous_by_pid.get(pid, RunnerProcess(pid))
            self._runners_by_pid[pid] = runner
        runners_of_other_nodes = list_neighbor_runners(replica.state, replica.node_id)
        return [*self._runners_by_pid.values(), *runners_of_other_nodes]

    def _build_runner_with_reservations(self, runner_id: str, pid: int) -> RunnerProcess | None:
        """Return a runner with the GPU and host memory reserved for it, or None if the state does not say."""
        replica = self._event_loop.replica
        shard = replica.state.shard_of_runner(runner_id)
        if shard is None:  # A runner has no shard while it waits for a lost node, for example.
            return None
        # A shard that an older exo version placed names no devices, although MLX may be running it on the GPU.
        names_no_devices = not shard.devices and not shard.offload
        if names_no_devices and any(device.runs_mlx for device in replica.facts.devices):
            return None
        device_bytes = {part.device_id: part.memory_bytes for part in shard.devices}
        host_bytes = (shard.memory_bytes or 0) - sum(device_bytes.values())
        return RunnerProcess(pid, device_bytes, host_bytes, _estimate_wired_bytes(replica.state, shard))

    async def _wait_for_endpoint_change(self) -> None:
        """Return once the network endpoints differ from the reported ones. With a fixed address, wait forever."""
        if not self._probe.has_dynamic_address:
            await trio.sleep_forever()
        replica = self._event_loop.replica
        while True:
            await trio.sleep(INTERFACE_POLL_SECONDS)
            if await self._probe.list_endpoints(replica.address) != replica.facts.endpoints:
                return
