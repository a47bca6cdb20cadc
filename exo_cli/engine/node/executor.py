"""Execution of planner actions on this node: runner processes, downloads and runner commands."""

import socket
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Literal

import trio

from exo_cli.engine.core.consensus.effects import Input, RunnerChanged
from exo_cli.engine.core.engines import engine_profile
from exo_cli.engine.core.failure_causes import GPU_WATCHDOG, MEMORY_CAUSES
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.links import ring_link
from exo_cli.engine.core.placement.engines import runs_on_cpu
from exo_cli.engine.core.placement.ledger import find_overcommitments, spare_cache_bytes, without_instances
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.rdma import device_matrix
from exo_cli.engine.core.runners import (
    RunnerFailed,
    RunnerIdle,
    RunnerRunning,
    RunnerShutdown,
    RunnerStatus,
    is_compiling,
)
from exo_cli.engine.core.scheduler.planner import Action, CancelDownload, LocalRunner
from exo_cli.engine.core.state import State, has_busy_neighbor
from exo_cli.engine.core.tasks import (
    CancelTask,
    ConnectToGroup,
    CreateRunner,
    DownloadModel,
    GenerationTask,
    LoadModel,
    Shutdown,
    StartWarmup,
    TransferResult,
)
from exo_cli.engine.core.topology import address_host
from exo_cli.engine.dataplane.requests import RequestManager
from exo_cli.engine.net.addresses import choose_bind_host, is_local_ip, reserve_port
from exo_cli.engine.node.contracts import RunnerHandle, RunnerHost
from exo_cli.engine.node.downloads import DownloadManager
from exo_cli.engine.runner.protocol import (
    Assign,
    Cancel,
    Connect,
    Disconnect,
    Done,
    Generate,
    LimitCache,
    LimitThreads,
    Load,
    Memory,
    PauseIdlePrefill,
    Pong,
    Report,
    RunnerCommand,
    StatusReport,
    Step,
    Transfer,
    Transferred,
    Warmup,
)
from exo_cli.engine.store.gguf_projector import find_projector
from exo_cli.engine.system.machine.cpu_threads import share_threads
from exo_cli.engine.system.machine.macos_memory import pressure_level
from exo_cli.engine.system.machine.power import prevent_idle_sleep

DISCONNECT_SECONDS = 15.0
"""How long a rank may take to leave its group, which includes its current forward pass."""
SPARE_SECONDS = 5.0
"""How long its process then waits for the planner to create the runner again."""


@dataclass(slots=True, eq=False)
class _RunnerProcess:
    """A local runner's process handle, command queue and reserved ring port.

    `local` is the planner's record of the runner. `disconnected` holds an event while the process leaves its group of
    ranks. The process is then *spare*: it keeps its weights, and a new attempt of the runner may reuse it. `error`,
    if set, turns the runner's shutdown into a failure with that message.
    """

    local: LocalRunner
    handle: RunnerHandle | None = None
    started: trio.Event = field(default_factory=trio.Event)
    ring_socket: socket.socket | None = None
    bind_host: str = ""
    error: str | None = None
    memory: Memory | None = None
    spare_bytes: tuple[int, ...] = ()
    threads: int = 1
    thread_limit: int | None = None
    is_busy: bool = False
    is_idle_prefill_paused: bool = False
    can_rejoin: bool = False
    disconnected: trio.Event | None = None
    is_spare: bool = False
    transfers: dict[str, trio.MemorySendChannel[TransferResult]] = field(default_factory=dict)
    commands: list[RunnerCommand] = field(default_factory=list[RunnerCommand])
    wakeup: trio.Event = field(default_factory=trio.Event)

    def enqueue(self, command: RunnerCommand) -> None:
        self.commands.append(command)
        self.wakeup.set()

    async def send_commands(self) -> None:
        """Send the queued commands to the process in order, from when it starts until it exits."""
        await self.started.wait()
        while self.handle is not None:
            await self.wakeup.wait()
            self.wakeup = trio.Event()
            while self.commands:
                try:
                    await self.handle.send(self.commands.pop(0))
                except trio.BrokenResourceError:
                    return  # the runner's final report covers the exit


def _can_rejoin_ring(instance: Instance) -> bool:
    """Return whether a rank can join a new ring without reloading. Only MLX pipelines over TLS implement that."""
    is_tensor_parallel = bool(instance.shares)  # `shares` lists each rank's slice of a layer, or is empty.
    return not instance.uses_rpc and not is_tensor_parallel and instance.prefers_tls


class ActionExecutor:
    """Executes planner actions and feeds their outcomes back to the replica.

    It makes no decisions. Each runner's reports arrive in order, and the last one describes how the process exited.

    A *runner* is the process that serves one shard of an instance, and each start of a runner is a new *attempt*.
    `process.local` is the planner's `LocalRunner` record of the current attempt. The ranks of a split model connect to
    each other in a *ring*. A *spare* process has left its ring, but keeps its weights for the next attempt.

    An instance's *components* are the downloads that it needs: the main model, any draft model and any adapter. Each
    component is described by an `Instance` object too, such as `instance.draft_instance`.
    """

    def __init__(
        self,
        *,
        nursery: trio.Nursery,
        enqueue: Callable[[Input], Awaitable[None]],
        state: Callable[[], State],
        local_runner: Callable[[str], LocalRunner | None],
        host: RunnerHost,
        downloads: DownloadManager,
        requests: RequestManager,
        node_id: str,
        ring_host: Callable[[], str],
        ring_ports: range,
        threads: Callable[[], int],
        secret: Callable[[], Secret],
    ) -> None:
        """`threads()` returns a new runner's thread count. Each runner of a sharded instance gets a ring port."""
        self._nursery = nursery
        self._enqueue = enqueue
        self._state = state
        self._local_runner = local_runner
        self._host = host
        self._downloads = downloads
        self._requests = requests
        self._node_id = node_id
        self._ring_host = ring_host
        self._ring_ports = deque(ring_ports)
        self._threads = threads
        self._secret = secret
        self._processes: dict[str, _RunnerProcess] = {}
        self.report_facts: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint

    @property
    def pids(self) -> dict[str, int]:
        """The PIDs of live runners, by runner ID."""
        return {runner_id: process.handle.pid for runner_id, process in self._processes.items() if process.handle}

    @property
    def runner_memory(self) -> dict[str, Memory]:
        """The memory usage each live runner reported when it was last idle, by runner ID."""
        return {runner_id: process.memory for runner_id, process in self._processes.items() if process.memory}

    def list_handles(self) -> list[tuple[LocalRunner, RunnerHandle]]:
        """Return the live runners with their processes."""
        return [(process.local, process.handle) for process in self._processes.values() if process.handle]

    def execute(self, action: Action | CancelDownload) -> None:
        """Start an action without waiting for it to finish."""
        match action:
            case CreateRunner():
                self._create_runner(action.runner_id or "")
            case DownloadModel():
                self._start_download(action.instance_id, action.model_id)
            case CancelDownload():
                self._downloads.cancel(action.model_id)
            case ConnectToGroup():
                self._connect_ring(action.instance_id, action.runner_id or "")
            case LoadModel():
                self._nursery.start_soon(self._load_model, action.instance_id, action.runner_id or "")
            case StartWarmup():
                self._send_command(action.runner_id or "", Warmup())
            case CancelTask():
                self._send_command(action.runner_id, Cancel(task_id=action.cancelled_task_id))
            case Shutdown() if action.keeps_weights:
                self._nursery.start_soon(self._shut_down_keeping_weights, action.runner_id)
            case Shutdown():
                self._nursery.start_soon(self.shut_down, action.runner_id)
            case _:
                self._forward_task(action)

    def limit_caches(self) -> None:
        """Send each loaded LLM runner the unreserved memory that its prefix cache may use, if that has changed."""
        for process in self._processes.values():
            instance = process.local.instance
            is_loaded = process.memory is not None  # A runner first reports its memory after loading.
            if not is_loaded or not engine_profile(instance.engine).has_prefix_cache:
                continue
            if any(node_id not in self._state().nodes for node_id in instance.node_ids):
                continue  # A lost node would seem to have no memory. Keep the cached prefixes while it may return.
            spare_bytes = spare_cache_bytes(self._state(), instance)
            if spare_bytes != process.spare_bytes:
                process.spare_bytes = spare_bytes
                process.enqueue(LimitCache(spare_bytes=spare_bytes))

    def pause_idle_prefills(self) -> None:
        """Pause each runner's idle prefill for as long as another instance works on one of its nodes."""
        for process in self._processes.values():
            has_idle_prefills = process.memory is not None and process.memory.idle_prefills > 0
            is_paused = has_idle_prefills and has_busy_neighbor(self._state(), process.local.instance)
            if is_paused != process.is_idle_prefill_paused:
                process.is_idle_prefill_paused = is_paused
                process.enqueue(PauseIdlePrefill(is_paused=is_paused))

    async def transfer(self, runner_id: str, command: Transfer) -> TransferResult:
        """Have a runner take its end of a prefix transfer, and wait until it is done or has exited."""
        if process := self._processes.get(runner_id):
            process.transfers[command.transfer_id], results = trio.open_memory_channel[TransferResult](1)
            process.enqueue(command)
            with suppress(trio.EndOfChannel):
                return await results.receive()
        return TransferResult(error_message="the runner has exited")

    async def shut_down_all(self) -> None:
        """Stop all runners concurrently and wait until they are reaped."""
        async with trio.open_nursery() as nursery:
            for runner_id in list(self._processes):
                nursery.start_soon(self.shut_down, runner_id)

    # Runners -----------------------------------------------------------------------------------------------------

    def _create_runner(self, runner_id: str) -> None:
        """Start a runner's process, or reuse a spare one that still holds the weights of the same shards."""
        local = self._local_runner(runner_id)
        assert local is not None, f"the planner created {runner_id}"
        existing = self._processes.get(runner_id)
        if existing is not None and existing.is_spare and existing.local.instance.shards == local.instance.shards:
            # The process is already running and will not report that it is idle, so do that for the new attempt.
            existing.local = local
            existing.is_spare = False
            self._nursery.start_soon(self._on_status, existing, RunnerIdle())
            return
        process = self._processes[runner_id] = _RunnerProcess(local)
        self._nursery.start_soon(self._supervise, process)

    async def _supervise(self, process: _RunnerProcess) -> None:
        """Spawn a runner's process, relay its commands and reports until it exits, and release its ID and port."""
        process.threads = process.local.instance.threads or self._threads()
        assign = self._build_assignment(process.local, process.threads)

        def on_start(handle: RunnerHandle) -> None:
            process.handle = handle
            process.started.set()

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(process.send_commands)
                with prevent_idle_sleep():  # this covers the download too, since the runner starts first
                    await self._host.run(assign, on_start, partial(self._on_report, process))
                nursery.cancel_scope.cancel()  # The process has exited, so stop sending commands.
        finally:
            process.started.set()  # If the process never started, `shut_down` must not wait for it forever.
            self._release(process)

    def _build_assignment(self, local: LocalRunner, threads: int) -> Assign:
        node = self._state().nodes.get(self._node_id)
        # A shard placed at stored precision must not widen to float32, which would exceed its memory reservation.
        precision: Literal["stored", "auto"] = "stored" if local.shard.precision == "stored" else "auto"
        failures = self._state().failures.get(local.instance.instance_id)
        return Assign(
            instance=local.instance,
            runner_id=local.runner_id,
            threads=threads,
            precision=precision,
            has_reserved_gpu=node is not None and not runs_on_cpu(local.instance.engine, node.facts),
            n_gpu_timeouts=failures.n_own if failures and GPU_WATCHDOG in (failures.last_error or "") else 0,
        )

    def _release(self, process: _RunnerProcess) -> None:
        if self._processes.get(process.local.runner_id) is process:
            del self._processes[process.local.runner_id]
        for channel in process.transfers.values():
            channel.close()
        if process.ring_socket is not None:
            process.ring_socket.close()

    async def _on_report(self, process: _RunnerProcess, report: Report) -> None:
        match report:
            case StatusReport():
                is_working = report.status.type in ("RunnerWarmingUp", "RunnerRunning")
                process.is_busy = is_working and not process.local.instance.is_foreign
                self._share_cores()
                await self._on_status(process, report.status)
            case Step():
                await self._requests.handle_step(report)
            case Done():
                await self._requests.handle_done(report, process.local.shard.rank)
            case Transferred():
                if channel := process.transfers.pop(report.transfer_id, None):
                    channel.send_nowait(report.result)
            case Memory():
                process.memory = report
            case Pong():
                pass  # `RunnerHandle.ping` returns it.

    def _share_cores(self) -> None:
        """Divide the CPU threads among the busy CPU runners, if there are several. All other runners get no limit."""
        busy = [process for process in self._processes.values() if process.is_busy and process.local.shard.uses_cpu]
        limits = {}
        if len(busy) > 1:
            n_threads = max(process.threads for process in busy)
            limits = dict(zip(busy, share_threads(n_threads, len(busy)), strict=True))
        for process in self._processes.values():
            limit = limits.get(process)
            if limit != process.thread_limit:
                process.thread_limit = limit
                process.enqueue(LimitThreads(threads=limit))

    async def _on_status(self, process: _RunnerProcess, status: RunnerStatus) -> None:
        """Handle a runner's status. While the process is leaving its ring, only an exit is passed to the replica."""
        if isinstance(status, RunnerFailed | RunnerShutdown):
            await self._on_exit(process, status)
        elif process.disconnected is not None:  # `_leave_ring` is waiting for this event.
            if isinstance(status, RunnerIdle):  # The process becomes idle once it has left the ring.
                process.disconnected.set()
        else:
            await self._report_status(process, status)

    async def _report_status(self, process: _RunnerProcess, status: RunnerStatus) -> None:
        """Pass a status to the replica. An idle rank of a split model first gets a ring port, or fails without one."""
        runner = process.local
        is_compiling_unchanged = is_compiling(status) == is_compiling(runner.status)
        if isinstance(status, RunnerRunning) and runner.shard.rank != 0 and is_compiling_unchanged:
            return  # Only rank 0 logs this status, so that more ranks do not add log records to each request.
        if isinstance(status, RunnerIdle) and runner.shard.world_size > 1:
            endpoint = self._reserve_ring_endpoint(process)
            if endpoint is None:
                self._fail_runner(process, f"no free ring port in {min(self._ring_ports)}-{max(self._ring_ports)}")
                return
            status = RunnerIdle(ring_endpoint=endpoint)
        await self._enqueue(RunnerChanged(runner.runner_id, runner.attempt, status))

    async def _on_exit(self, process: _RunnerProcess, status: RunnerFailed | RunnerShutdown) -> None:
        """Report a runner's exit to the replica. A shutdown that `process.error` caused counts as a failure."""
        runner = process.local
        if isinstance(status, RunnerShutdown) and process.error is not None:
            # This node sets `process.error` only before the runner starts to load, so the phase is reported as idle.
            status = RunnerFailed(error_message=process.error, phase="RunnerIdle")
        # Release the runner ID and port before reporting the exit: the next action may reuse them.
        self._release(process)
        if isinstance(status, RunnerFailed) and status.cause in MEMORY_CAUSES:
            await self.report_facts()  # Refresh the memory facts, so that the next placement sees the shortage.
        await self._enqueue(RunnerChanged(runner.runner_id, runner.attempt, status))

    def _fail_runner(self, process: _RunnerProcess, error: str) -> None:
        """Start to shut down a runner, whose exit is then reported as a failure with `error`."""
        process.error = error
        self._nursery.start_soon(self.shut_down, process.local.runner_id)

    def _reserve_ring_endpoint(self, process: _RunnerProcess) -> str | None:
        """Reserve a ring port for a rank. Return the `host:port` that its peers dial, or None if no port is free."""
        self._ring_ports.rotate(-1)  # a stale rank of an earlier group may still dial the last port
        host = self._choose_ring_host(process.local)
        process.bind_host = choose_bind_host(host)
        process.ring_socket = reserve_port(process.bind_host, self._ring_ports)
        if process.ring_socket is None:
            return None
        port = process.ring_socket.getsockname()[1]
        return f"{host}:{port}"

    def _choose_ring_host(self, local: LocalRunner) -> str:
        """Return this node's IP on the best link from the previous rank, else its advertised host."""
        edge = ring_link(self._state(), local.instance, local.shard.rank)
        if edge:
            host = address_host(edge.address)
            if is_local_ip(host):
                return host
        return self._ring_host()

    def _send_command(self, runner_id: str, command: RunnerCommand) -> None:
        # A missing process has exited, and its final report already covers that.
        if (process := self._processes.get(runner_id)) is not None:
            process.enqueue(command)

    async def shut_down(self, runner_id: str) -> None:
        """Stop a runner, or report its shutdown if the process has already exited."""
        process = self._processes.get(runner_id)
        if process is None:
            local = self._local_runner(runner_id)
            if local is not None:
                await self._enqueue(RunnerChanged(runner_id, local.attempt, RunnerShutdown()))
            return
        await process.started.wait()
        if process.handle is not None:
            await process.handle.stop()

    async def _shut_down_keeping_weights(self, runner_id: str) -> None:
        """Report a runner as shut down, but keep its process loaded for `SPARE_SECONDS` for the next attempt.

        The process is stopped if it cannot join a new ring (only a TLS pipeline can), does not leave its ring in time,
        or is not reused.
        """
        process = self._processes.get(runner_id)
        if process is None or process.handle is None or not process.can_rejoin:
            await self.shut_down(runner_id)
            return

        old_runner = process.local
        has_left_ring = await self._leave_ring(process)
        if has_left_ring and self._is_alive(process):
            process.disconnected = None  # Let `_on_status` forward this process's statuses again.
            process.is_spare = True
            if process.ring_socket is not None:
                process.ring_socket.close()  # Free the ring port. The next attempt reserves a new port.
            # The reported shutdown lets the planner create the runner again.
            await self._enqueue(RunnerChanged(runner_id, old_runner.attempt, RunnerShutdown()))
            await trio.sleep(SPARE_SECONDS)

        was_reused = process.local is not old_runner  # `_create_runner` replaces the record when it reuses a process.
        if not was_reused:  # This includes a process that failed to leave its ring. `_on_exit` reports the exit.
            process.is_spare = False
            await process.handle.stop()

    async def _leave_ring(self, process: _RunnerProcess) -> bool:
        """Ask a process to leave its ring, and return whether it did so within `DISCONNECT_SECONDS`."""
        process.disconnected = trio.Event()  # `_on_status` sets this event once the process has left.
        process.enqueue(Disconnect())
        with trio.move_on_after(DISCONNECT_SECONDS):
            await process.disconnected.wait()
        return process.disconnected.is_set()

    def _is_alive(self, process: _RunnerProcess) -> bool:
        """Return whether a process is still registered under its runner ID. An exit or a replacement removes it."""
        return self._processes.get(process.local.runner_id) is process

    def _connect_ring(self, instance_id: str, runner_id: str) -> None:
        """Send a rank the endpoints and key of its ring, or fail it if an endpoint or an RDMA link is missing."""
        instance = self._state().instances.get(instance_id)
        process = self._processes.get(runner_id)
        if instance is None or process is None:
            return
        runners = [self._state().runners.get(member_id) for member_id in instance.runner_ids]
        ring = [runner.ring_endpoint for runner in runners if runner is not None and runner.ring_endpoint]
        if len(ring) < len(runners):
            self._fail_runner(process, "some ranks have no ring endpoint")
            return
        try:
            devices = device_matrix(self._state(), instance.node_ids) if instance.transport == "rdma" else None
        except ValueError as error:
            self._fail_runner(process, f"cannot use RDMA: {error}")
            return

        # Peers dial the advertised host, but this rank must bind to a local one.
        rank = process.local.shard.rank
        own_port = ring[rank].rpartition(":")[2]
        ring[rank] = f"{process.bind_host}:{own_port}"

        key = self._secret().derive_ring_key(instance.instance_id)
        process.can_rejoin = _can_rejoin_ring(instance)
        process.enqueue(Connect(ring=tuple(ring), rdma_devices=devices, key=key.text))

    async def _load_model(self, instance_id: str, runner_id: str) -> None:
        """Make sure that a runner's model, draft and adapter are on disk, and tell it to load them."""
        instance = self._state().instances.get(instance_id)
        process = self._processes.get(runner_id)  # Get this now, as a restart may reuse the ID during the download.
        if instance is None or process is None:
            return
        if instance.uses_rpc and process.local.shard.rank != 0:
            self._send_load(process, Load(model_path=""))  # With llama.cpp's RPC, rank 0 sends the weights.
            return
        components_by_load_field = {  # Each key is the field of the `Load` command that gets the downloaded path.
            "model_path": instance.weights_instance,
            "draft_path": instance.draft_instance if process.local.shard.rank == 0 else None,  # Only rank 0 drafts.
            "adapter_path": instance.adapter_instance,
        }
        paths = dict[str, str]()
        for load_field, component in components_by_load_field.items():
            if component is None:
                continue
            path = await self._downloads.ensure_downloaded(component, self._nursery)
            if path is None:
                await self._fail_load(process, component)
                return
            paths[load_field] = str(path)
        reads_projector = engine_profile(instance.engine).memory == "offload"
        if reads_projector and instance.model_card.projector_bytes:  # A vision model's separate file.
            projector = await trio.to_thread.run_sync(
                find_projector, Path(paths["model_path"]), instance.model_card.model_id
            )
            if projector:
                paths["projector_path"] = str(projector)
        self._send_load(process, Load.model_validate(paths))

    def _send_load(self, process: _RunnerProcess, command: Load) -> None:
        """Tell a runner to load, or fail it if that would overcommit a Mac that is now under memory pressure."""
        if not self._is_alive(process):
            return
        instance = process.local.instance
        has_weights = process.memory is not None
        if instance.overcommits and not has_weights and pressure_level() in {"warning", "critical"}:
            shortages = find_overcommitments(without_instances(self._state(), [instance]), instance)
            if any(shortage.node_id == self._node_id for shortage in shortages):
                self._fail_runner(process, "cannot overcommit under memory pressure; close other programs first")
                return
        process.enqueue(command)

    async def _fail_load(self, process: _RunnerProcess, instance: Instance) -> None:
        """Fail a runner whose files could not be downloaded, unless it has exited or its instance is gone."""
        if self._is_alive(process) and instance.instance_id in self._state().instances:
            # A generic message is enough here, because the download reports the exact cause separately.
            process.error = f"the files of {instance.model_card.model_id} are missing or failed verification"
            await self.shut_down(process.local.runner_id)

    def _start_download(self, instance_id: str, model_id: str) -> None:
        """Start downloading the component of an instance that has the model ID `model_id`."""
        if (instance := self._state().instances.get(instance_id)) is None:  # The instance has just been deleted.
            # Report that nothing is downloading. Otherwise the planner would keep waiting for this download.
            self._nursery.start_soon(self._downloads.report_pending, model_id)
            return
        matching = (component for component in instance.components if component.model_card.model_id == model_id)
        # The planner takes `model_id` from the components, so the default of `instance` is only a safeguard.
        self._downloads.start(next(matching, instance), self._nursery)

    def _find_process(self, instance_id: str) -> _RunnerProcess | None:
        """Return an instance's local process. It can outlive the instance in the state, while a node is lost."""
        return next((each for each in self._processes.values() if each.local.instance.instance_id == instance_id), None)

    def _forward_task(self, task: GenerationTask) -> None:
        """Send a generation task to its local runner. Rank 0 also notifies the other ranks' nodes of the task."""
        if (process := self._find_process(task.instance_id)) is None:
            return
        params = self._requests.params.get(task.task_id)
        shard = process.local.shard
        if shard.rank == 0 and params is None:
            return  # The task was aborted after the planner chose it.
        process.enqueue(Generate(task_id=task.task_id, params=params))
        if shard.rank == 0 and shard.world_size > 1:
            self._nursery.start_soon(self._notify_other_ranks, task, process.local)

    async def _notify_other_ranks(self, task: GenerationTask, rank0: LocalRunner) -> None:
        """Notify the other ranks' nodes of a task, and shut down the local runner `rank0` if that fails."""

        def is_rank0_active() -> bool:
            is_current_attempt = self._local_runner(rank0.runner_id) is rank0
            return is_current_attempt and rank0.can_pause  # `can_pause` is true only for a serving or idle runner.

        are_notified = await self._requests.notify_worker_ranks(task, rank0.instance, should_retry=is_rank0_active)
        if not are_notified and is_rank0_active():
            # Rank 0 is blocked in a collective waiting for the other ranks, and only a shutdown releases it.
            await self.shut_down(rank0.runner_id)

    def cancel_aborted_task(self, task: GenerationTask) -> None:
        """Cancel an aborted task on its rank 0 runner, if that is alive, so that its computed prefix is cached."""
        process = self._find_process(task.instance_id)
        if process is not None and process.local.shard.rank == 0:
            process.enqueue(Cancel(task_id=task.task_id))
