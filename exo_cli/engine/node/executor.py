"""Execution of planner actions on this node: runner processes, downloads and runner commands."""

import socket
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Literal

import trio

from exo_cli.engine.core.consensus.effects import Input, RunnerChanged
from exo_cli.engine.core.runners import RunnerFailed, RunnerIdle, RunnerShutdown, RunnerStatus
from exo_cli.engine.core.scheduler.planner import Action, CancelDownload, LocalRunner
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import (
    CancelTask,
    ConnectToGroup,
    CreateRunner,
    DownloadModel,
    GenerationTask,
    LoadModel,
    Shutdown,
    StartWarmup,
)
from exo_cli.engine.dataplane.requests import Chats
from exo_cli.engine.net.addresses import bound_host, held_port
from exo_cli.engine.node.downloads import Downloads
from exo_cli.engine.ports import RunnerHandle, RunnerHost
from exo_cli.engine.runner.protocol import (
    Assign,
    Cancel,
    Connect,
    Done,
    Generate,
    Load,
    Memory,
    Order,
    Report,
    StatusReport,
    Step,
    Warmup,
)


@dataclass(slots=True, eq=False)
class _Post:
    """A local runner's process handle, command queue and reserved ring port."""

    local: LocalRunner
    handle: RunnerHandle | None = None
    started: trio.Event = field(default_factory=trio.Event)
    ring: socket.socket | None = None
    fault: str | None = None
    memory: Memory | None = None
    orders: list[Order] = field(default_factory=list[Order])
    news: trio.Event = field(default_factory=trio.Event)

    def order(self, order: Order) -> None:
        """Queue a command for in-order delivery to the runner."""
        self.orders.append(order)
        self.news.set()

    async def write_orders(self) -> None:
        """Send queued commands until the process exits."""
        await self.started.wait()
        while self.handle is not None:
            await self.news.wait()
            self.news = trio.Event()
            while self.orders:
                try:
                    await self.handle.send(self.orders.pop(0))
                except trio.BrokenResourceError:
                    return  # the runner's final report covers the exit


class Hands:
    """Executes planner actions and feeds their outcomes back to the replica.

    It makes no decisions. Each runner's reports arrive in order, and the last one describes how the process exited.
    """

    def __init__(
        self,
        *,
        nursery: trio.Nursery,
        feed: Callable[[Input], Awaitable[None]],
        state: Callable[[], State],
        local: Callable[[str], LocalRunner | None],
        host: RunnerHost,
        downloads: Downloads,
        chats: Chats,
        node_id: str,
        ring_host: str,
        ring_ports: range,
        threads: Callable[[], int],
    ) -> None:
        """`threads()` returns a new runner's thread count. Each runner of a sharded instance gets a ring port."""
        self._nursery, self._feed, self._state, self._local = nursery, feed, state, local
        self._host, self._downloads, self._chats, self._node_id = host, downloads, chats, node_id
        self._ring_host, self._ring_ports, self._threads = ring_host, deque(ring_ports), threads
        self._ring_bound = bound_host(ring_host)
        self._posts: dict[str, _Post] = {}

    @property
    def pids(self) -> dict[str, int]:
        """The PIDs of live runners, by runner ID."""
        return {runner_id: process.handle.pid for runner_id, process in self._posts.items() if process.handle}

    @property
    def memories(self) -> dict[str, Memory]:
        """The memory usage each live runner reported when it was last idle, by runner ID."""
        return {runner_id: process.memory for runner_id, process in self._posts.items() if process.memory}

    def act(self, action: Action | CancelDownload) -> None:
        """Start an action without waiting for it to finish."""
        match action:
            case CreateRunner():
                self._create(action.runner_id or "")
            case DownloadModel():
                self._download(action.instance_id)
            case CancelDownload():
                self._downloads.cancel(action.model_id)
            case ConnectToGroup():
                self._connect(action.instance_id, action.runner_id or "")
            case LoadModel():
                self._nursery.start_soon(self._load, action.instance_id, action.runner_id or "")
            case StartWarmup():
                self._order(action.runner_id or "", Warmup())
            case CancelTask():
                self._order(action.runner_id, Cancel(task_id=action.cancelled_task_id))
            case Shutdown():
                self._nursery.start_soon(self.shut_down, action.runner_id)
            case _:
                self._forward(action)

    async def shut_down_all(self) -> None:
        """Stop all runners concurrently and wait until they are reaped."""
        async with trio.open_nursery() as nursery:
            for runner_id in list(self._posts):
                nursery.start_soon(self.shut_down, runner_id)

    # Runners -----------------------------------------------------------------------------------------------------

    def _create(self, runner_id: str) -> None:
        local = self._local(runner_id)
        assert local is not None, f"the planner created {runner_id}"
        process = self._posts[runner_id] = _Post(local)
        self._nursery.start_soon(self._run, process)

    async def _run(self, post: _Post) -> None:
        local = post.local
        threads = self._threads()
        # A shard placed at stored precision must not widen to float32, which would exceed its memory reservation.
        precision: Literal["stored", "auto"] = "stored" if local.shard.precision == "stored" else "auto"
        assign = Assign(instance=local.instance, runner_id=local.runner_id, threads=threads, precision=precision)

        def on_start(handle: RunnerHandle) -> None:
            post.handle = handle
            post.started.set()

        async def on_report(report: Report) -> None:
            await self._hear(post, report)

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(post.write_orders)
                await self._host.run(assign, on_start, on_report)
                nursery.cancel_scope.cancel()
        finally:
            post.started.set()
            self._let_go(post)

    def _let_go(self, post: _Post) -> None:
        if self._posts.get(post.local.runner_id) is post:
            del self._posts[post.local.runner_id]
        if post.ring is not None:
            post.ring.close()

    async def _hear(self, post: _Post, report: Report) -> None:
        match report:
            case StatusReport():
                await self._status(post, report.status)
            case Step():
                await self._chats.step(report)
            case Done():
                await self._chats.done(report, post.local.shard.rank)
            case Memory():
                post.memory = report

    async def _status(self, post: _Post, status: RunnerStatus) -> None:
        local = post.local
        if isinstance(status, RunnerIdle) and local.shard.world_size > 1:
            self._ring_ports.rotate(-1)  # a stale rank of an earlier group may still dial the last port
            post.ring = held_port(self._ring_bound, self._ring_ports)
            if post.ring is None:
                post.fault = f"no free ring port in {min(self._ring_ports)}-{max(self._ring_ports)}"
                self._nursery.start_soon(self.shut_down, local.runner_id)
                return
            status = RunnerIdle(ring_endpoint=f"{self._ring_host}:{post.ring.getsockname()[1]}")
        if isinstance(status, RunnerShutdown) and post.fault is not None:
            status = RunnerFailed(error_message=post.fault, phase="RunnerIdle")
        if isinstance(status, RunnerFailed | RunnerShutdown):
            # Release the runner ID and port before reporting the exit: the next action may reuse them.
            self._let_go(post)
        await self._feed(RunnerChanged(local.runner_id, local.attempt, status))

    def _order(self, runner_id: str, order: Order) -> None:
        # A missing process has exited, and its final report already covers that.
        if (process := self._posts.get(runner_id)) is not None:
            process.order(order)

    async def shut_down(self, runner_id: str) -> None:
        """Stop a runner, or report its shutdown if the process has already exited."""
        process = self._posts.get(runner_id)
        if process is None:
            local = self._local(runner_id)
            if local is not None:
                await self._feed(RunnerChanged(runner_id, local.attempt, RunnerShutdown()))
            return
        await process.started.wait()
        if process.handle is not None:
            await process.handle.stop()

    def _connect(self, instance_id: str, runner_id: str) -> None:
        instance = self._state().instances.get(instance_id)
        process = self._posts.get(runner_id)
        if instance is None or process is None:
            return
        runners = [self._state().runners.get(member_id) for member_id in instance.runner_ids]
        ring = [runner.ring_endpoint or "" for runner in runners if runner is not None]
        if len(ring) != len(runners) or not all(ring):
            process.fault = "some ranks have no ring endpoint"
            self._nursery.start_soon(self.shut_down, runner_id)
            return
        # Peers dial the advertised host, but this rank must bind to a local one.
        rank = process.local.shard.rank
        ring[rank] = f"{self._ring_bound}:{ring[rank].rpartition(':')[2]}"
        process.order(Connect(ring=tuple(ring)))

    async def _load(self, instance_id: str, runner_id: str) -> None:
        # Look up the process first: a restart may reuse the runner ID during the download.
        instance, process = self._state().instances.get(instance_id), self._posts.get(runner_id)
        if instance is None or process is None:
            return
        path = await self._downloads.brought(instance, self._nursery)
        # If the download failed, let the runner fail with its own error. The next attempt waits for the download.
        process.order(Load(model_path=str(path or instance.model_card.path or instance.model_card.model_id)))

    def _download(self, instance_id: str) -> None:
        if (instance := self._state().instances.get(instance_id)) is not None:
            self._downloads.begin(instance, self._nursery)

    def _forward(self, task: GenerationTask) -> None:
        params = self._chats.params.get(task.task_id)
        instance = self._state().instances.get(task.instance_id)
        shard = instance.shard_on(self._node_id) if instance else None
        if instance is None or shard is None:
            return
        self._order(shard.runner_id, Generate(task_id=task.task_id, params=params))
        if shard.rank == 0 and shard.world_size > 1:
            self._nursery.start_soon(self._tell_other_ranks, task, instance, shard.runner_id)

    async def _tell_other_ranks(self, task: GenerationTask, instance: Instance, runner_id: str) -> None:
        if not await self._chats.tell_other_ranks(task, instance):
            # Rank 0 is blocked in a collective waiting for the other ranks, and only a shutdown releases it.
            await self.shut_down(runner_id)
