"""The node process: connects the pure core to the disk, network, runners and clients. It makes no decisions."""

import logging
import os
import platform
import signal
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

import trio

from exo_cli import __version__
from exo_cli.engine.core.consensus.effects import CommandSubmitted, FactsChanged, Now, StopNode, TaskCancelled, Tick
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.errors import ConflictError, ExoError, UnavailableError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.ids import instance_id_from_runner_id
from exo_cli.engine.core.placement.engines import AUTO
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.commands import Submission
from exo_cli.engine.core.protocol.messages import (
    PROTOCOL_VERSION,
    CommandResult,
    Envelope,
    InvalidMessageError,
    Message,
)
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.scheduler.planner import Action, CancelDownload, LocalRunner
from exo_cli.engine.core.scheduler.reconciler import EndTask
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import RING_PORTS, Endpoint, NodeFacts
from exo_cli.engine.dataplane.requests import RequestManager
from exo_cli.engine.log.contract import EventLog
from exo_cli.engine.log.disk import DiskLog
from exo_cli.engine.log.journal import Journal
from exo_cli.engine.log.memory import MemoryLog
from exo_cli.engine.net.addresses import split_address
from exo_cli.engine.net.bandwidth import BandwidthServer
from exo_cli.engine.net.contract import Transport
from exo_cli.engine.net.interfaces import list_endpoints
from exo_cli.engine.node.bootstrap import (
    build_log_footer,
    create_replica,
    has_dynamic_address,
    open_log,
    open_transport,
    parse_address_option,
    persist_vote,
    runner_command,
)
from exo_cli.engine.node.discovery import Discovery
from exo_cli.engine.node.dispatcher import RequestDispatcher
from exo_cli.engine.node.downloads import DownloadManager
from exo_cli.engine.node.event_loop import Diagnostics, EventLoop, ResponseFuture
from exo_cli.engine.node.executor import ActionExecutor
from exo_cli.engine.node.link_prober import LinkProber
from exo_cli.engine.node.model_sharing import SharingStore
from exo_cli.engine.node.network_monitor import NetworkMonitor
from exo_cli.engine.node.recorder import Recorder
from exo_cli.engine.node.speed_probe import SpeedProbe
from exo_cli.engine.rpc.methods import build_method_table
from exo_cli.engine.rpc.node_json import local_node_item
from exo_cli.engine.rpc.server import ControlServer, RpcRelay
from exo_cli.engine.runner.blas import blas_environment
from exo_cli.engine.runner.protocol import Memory
from exo_cli.engine.runner.supervisor import ProcessHost
from exo_cli.engine.store.models import ModelStore
from exo_cli.engine.system.cluster_files import read_secret
from exo_cli.engine.system.hardware import free_disk_bytes, probe_node, threads_per_runner
from exo_cli.engine.system.log_files import NodeLogFile
from exo_cli.engine.system.node_options import MAX_MEMORY_ENV, NodeOptions
from exo_cli.engine.system.paths import HomeLock, Paths, ensure_private_dir, find_paths, load_or_create_node_id
from exo_cli.engine.system.resources import usable_cpu_count

TICK_SECONDS = 0.25
FACTS_REFRESH_SECONDS = 10.0
INTERFACE_POLL_SECONDS = 1.0
SUBMIT_TIMEOUT_SECONDS = 10.0
STOP_TIMEOUT_SECONDS = 12.0
SOLO_GRACE_SECONDS = 30.0
_LOG = logging.getLogger(__name__)


def run_node(options: NodeOptions, on_ready: Callable[[rpc.Node], None] | None = None) -> None:
    """Lock the home directory and run a node until it is stopped.

    Raises:
        ExoError: the home directory or ports are in use, or the event log is corrupt.
    """
    for peer in options.peers:
        parse_address_option(peer)
    paths = find_paths()
    with ExitStack() as stack:
        stack.enter_context(HomeLock(paths))
        node = Node(options, paths, on_ready)
        trio.run(node.main, stack)
    if node.fatal_error is not None:
        raise node.fatal_error


class Node:
    """Owns the components of a running node and implements `RpcContext`."""

    replica: Replica
    event_loop: EventLoop
    executor: ActionExecutor
    requests: RequestManager
    relay: RpcRelay
    transport: Transport
    control: ControlServer
    discovery: Discovery
    _nursery: trio.Nursery
    _link_prober: LinkProber

    def __init__(self, options: NodeOptions, paths: Paths, on_ready: Callable[[rpc.Node], None] | None) -> None:
        self.options, self.paths, self._on_ready = options, paths, on_ready
        self.node_id = load_or_create_node_id(paths)
        self.secret = None if options.solo else read_secret(paths.secret)
        self.name = options.name or platform.node() or self.node_id
        sharing_args, trusts_code = (self.node_id, self._request_data, lambda: self.state), options.trust_remote_code
        self.store = (
            SharingStore(paths.models, *sharing_args, trusts_code=trusts_code, conversions=paths.converted)
            if options.share
            else ModelStore(paths.models, trusts_code=trusts_code, conversions=paths.converted)
        )
        self._speed_probe = SpeedProbe(paths, options.cpu_dtype)
        self._stopping = trio.Event()
        self.fatal_error: ExoError | None = None

    @property
    def state(self) -> State:
        """The committed state. Callers must not mutate it."""
        return self.replica.state

    # Lifecycle

    async def main(self, stack: ExitStack) -> None:
        """Open the log and transport, serve until a stop is requested, then shut down in order."""
        self.output = stack.enter_context(closing(NodeLogFile(self.paths.output(solo=self.options.solo))))
        directory = None if self.options.solo else self.paths.log
        log, state = open_log(directory, self.node_id, fsync=self.options.fsync)
        stack.callback(self._close_log, log)
        journal = Journal(self.paths.journal)
        stack.callback(journal.close)
        self.transport = await open_transport(self.options, self.secret)
        try:
            address = self.transport.address
            facts = await self._probe_facts(address)
            self.replica = create_replica(self.node_id, address, facts, state, self.options.peers, self.paths)
            recorder = None
            if (file := self.options.record) is not None:
                recorder = stack.enter_context(closing(Recorder(file, self.replica, self.options.peers)))
            await self._serve(log, journal, recorder)
        finally:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + 2.0):
                await self.transport.aclose()

    def _close_log(self, log: DiskLog | MemoryLog) -> None:
        log.close(build_log_footer(self.replica.state, log) if hasattr(self, "replica") else None)

    async def _probe_facts(self, address: str, *runner_pids: int) -> NodeFacts:
        log_dir, addresses = None if self.options.solo else str(self.paths.log), (address,)
        base_probe = partial(probe_node, self.name, addresses, log_dir=log_dir, cache=self.paths.cache)
        probe = partial(base_probe, runner_pids=runner_pids, options=self.options)
        facts = await trio.to_thread.run_sync(probe)
        updates = {"endpoints": await self._list_endpoints(address), "speed": self._speed_probe.speed}
        with suppress(OSError):
            free_bytes = await trio.to_thread.run_sync(free_disk_bytes, self.paths.models)
            facts = facts.model_copy(update={"free_disk_bytes": free_bytes})
        return facts.model_copy(update=updates | {"is_stopping": self._stopping.is_set()})

    async def _list_endpoints(self, address: str) -> tuple[Endpoint, ...]:
        if self.options.solo:
            return ()
        preferred, listens_on_all = self.options.preferred_links, has_dynamic_address(self.options, self.secret)
        return await trio.to_thread.run_sync(partial(list_endpoints, address, preferred, listens_on_all=listens_on_all))

    async def _serve(self, log: DiskLog | MemoryLog, journal: Journal, recorder: Recorder | None) -> None:
        environment = await trio.to_thread.run_sync(blas_environment, self.paths.blas, usable_cpu_count())
        environment["EXO_RUNNER_CACHE"] = str(self.paths.converted)
        environment |= self.paths.kernel_cache_environment()
        environment[MAX_MEMORY_ENV] = "1" if self.options.max_memory_bytes else ""
        command = await trio.to_thread.run_sync(runner_command, self.options, self.paths)
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self.event_loop = EventLoop(
                self.replica,
                log,
                Diagnostics(journal),
                self.transport,
                nursery,
                self._execute,
                self._on_stop_effect,
                partial(persist_vote, self.paths),
                writes_to_disk=isinstance(log, DiskLog),
                recorder=recorder,
            )
            self.requests = RequestManager(
                self.node_id, self.event_loop.enqueue, self._request_data, lambda: self.state, nursery
            )
            downloads = DownloadManager(self.store, self.node_id, self.event_loop.enqueue)
            nursery.start_soon(downloads.report_spare_copies, lambda: self.state, nursery)
            self.executor = ActionExecutor(
                nursery=nursery,
                enqueue=self.event_loop.enqueue,
                state=lambda: self.state,
                local_runner=self._local_runner,
                host=ProcessHost(self.runner_log_dir, environment=environment, command=command),
                downloads=downloads,
                requests=self.requests,
                node_id=self.node_id,
                ring_host=lambda: split_address(self.address)[0],
                ring_ports=RING_PORTS,
                threads=self._threads_per_runner,
                secret=lambda: self.secret,
            )
            self.requests.on_abort = self.executor.cancel_aborted_task
            self.discovery = Discovery(self.options, self.paths, self.event_loop)
            self._link_prober = LinkProber(self.event_loop, self.submit)
            method_table = build_method_table(self, nursery)
            self.relay = RpcRelay(nursery, method_table)
            bandwidth = BandwidthServer(nursery, RING_PORTS)
            dispatcher = RequestDispatcher(self.event_loop, self.relay, self.requests, self.store, bandwidth)
            ensure_private_dir(self.paths.control_socket.parent)
            self.control = ControlServer(self.paths.control_socket, self._hello_item, method_table)
            await nursery.start(partial(self.transport.serve, dispatcher.handle_control, dispatcher.handle_data))
            await self.event_loop.start()
            background_tasks = (self._tick, self._refresh_facts, self._link_prober.run, self._handle_signals)
            for task in (self.event_loop.run, self.event_loop.listen, self.discovery.run, *background_tasks):
                nursery.start_soon(task)
            await nursery.start(self.control.serve)
            if self.options.solo:
                nursery.start_soon(self._stop_when_unused)
            else:
                follows_address = has_dynamic_address(self.options, self.secret)
                nursery.start_soon(NetworkMonitor(self.event_loop, self.discovery, follows_address=follows_address).run)
            if self._on_ready is not None:
                self._on_ready(local_node_item(self))
            await self._stopping.wait()
            await self._shut_down()
            nursery.cancel_scope.cancel()

    async def _shut_down(self) -> None:
        """Announce the stop, end open streams with an error, stop the runners, and wait until the log has all that."""
        has_peers = self.replica.is_member and len(self.state.nodes) > 1
        if has_peers:
            await self.event_loop.enqueue(FactsChanged(self.replica.facts.model_copy(update={"is_stopping": True})))
        for task_id in self.requests.streams.open_ids():
            await self.requests.abort(EndTask(task_id, "node_stopping", f"node {self.name} is stopping"))
        with trio.move_on_after(STOP_TIMEOUT_SECONDS):
            await self.executor.shut_down_all()
            with trio.move_on_after(1.0):
                while any(map(self._is_local_runner, self.state.runners)) or (has_peers and not self._is_stop_logged()):
                    await self.event_loop.wait_changed(0.05)

    def _is_stop_logged(self) -> bool:
        """Return whether the log has this node's announcement, and a master has replicated it."""
        node, now = self.state.nodes.get(self.node_id), self.now().seconds
        is_replicated = not self.replica.is_master or self.replica.progress.replicated_index(now) >= self.state.index
        return node is None or (node.facts.is_stopping and is_replicated)

    def _is_local_runner(self, runner_id: str) -> bool:
        shard = self.state.shard_of_runner(runner_id)
        return shard is not None and shard.node_id == self.node_id

    def request_stop(self) -> None:
        """Start a graceful shutdown; `run_node` returns when it completes."""
        self._stopping.set()

    async def _handle_signals(self) -> None:
        with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
            async for signum in signals:
                if self._stopping.is_set():
                    os._exit(128 + signum)  # second signal: exit now; runners exit on EOF
                _LOG.info("stopping on signal %d", signum)
                self.request_stop()

    async def _stop_when_unused(self) -> None:
        """Stop a solo node when its last client disconnects, or if none connects within the grace period."""
        with trio.move_on_after(SOLO_GRACE_SECONDS):
            await self.control.first_connected.wait()
        while self.control.connections:
            self.control.all_disconnected = trio.Event()
            await self.control.all_disconnected.wait()
        self.request_stop()

    # Periodic tasks

    async def _tick(self) -> None:
        while True:
            self.replica.context.open_streams = self.open_streams
            await self.event_loop.enqueue(Tick())
            await self.requests.clean_up()
            self.executor.limit_caches()
            self.relay.expire_idle_streams()
            self.event_loop.diagnostics.journal.flush_counts(trio.current_time())
            self.output.rotate_if_full()
            await trio.sleep(TICK_SECONDS)

    async def _refresh_facts(self) -> None:
        while True:
            with trio.move_on_after(FACTS_REFRESH_SECONDS):
                await self._wait_for_endpoint_change()
            await self._report_facts()

    async def _report_facts(self) -> None:
        with suppress(OSError):  # e.g. too many open files; keep the previous facts
            await self.event_loop.enqueue(
                FactsChanged(await self._probe_facts(self.address, *self.executor.pids.values()))
            )

    async def _wait_for_endpoint_change(self) -> None:
        if not has_dynamic_address(self.options, self.secret):
            await trio.sleep_forever()
        while True:
            await trio.sleep(INTERFACE_POLL_SECONDS)
            if await self._list_endpoints(self.address) != self.replica.facts.endpoints:
                return

    # Actions and commands

    def _execute(self, action: Action | CancelDownload | EndTask) -> None:
        if isinstance(action, EndTask):
            self._nursery.start_soon(self.requests.abort, action)
        elif not self._stopping.is_set() or action.type == "Shutdown":
            self.executor.execute(action)

    def _on_stop_effect(self, effect: StopNode) -> None:
        self.fatal_error = self.fatal_error or ConflictError(effect.reason, effect.hint, code="duplicate_id")
        self.request_stop()

    def _local_runner(self, runner_id: str) -> LocalRunner | None:
        return self.replica.reconciler.local.runners.get(runner_id)

    def _threads_per_runner(self) -> int:
        return threads_per_runner(usable_cpu_count(), len(self.replica.reconciler.local.runners))

    async def submit(self, submission: Submission) -> CommandResult:
        future = ResponseFuture()
        await self.event_loop.enqueue(CommandSubmitted(submission, future, SUBMIT_TIMEOUT_SECONDS))
        await future.done.wait()
        assert isinstance(future.result, CommandResult), "a submission must yield a command result"
        return future.result

    def abandon_request(self, task_id: str, address: str | None) -> None:
        """Cancel a request whose client is gone. `address` is its rank 0 node, or None if local."""
        self.requests.streams.close(task_id)
        if address is None:
            self._nursery.start_soon(self.event_loop.enqueue, TaskCancelled(task_id))
        else:
            self._nursery.start_soon(self._cancel_remote, task_id, address)

    async def _cancel_remote(self, task_id: str, address: str) -> None:
        with suppress(UnavailableError):  # the peer cancels the request itself once polling stops
            await self.requests.remote.cancel(task_id, address)

    # Peers

    async def _request_data(self, address: str, message: Message, seconds: float) -> Message:
        try:
            return (await self.event_loop.request(address, message, seconds, data=True)).body
        except InvalidMessageError as error:
            raise trio.BrokenResourceError(str(error)) from None

    async def measure_links(self) -> None:
        await self._link_prober.measure_all()

    # RPC context

    @property
    def open_streams(self) -> int:
        return len(self.requests.streams.open_ids())

    @property
    def refused_protocols(self) -> dict[str, int]:
        """The protocol version of each node that cannot join because of it."""
        return {node_id: refusal.protocol for node_id, refusal in self.event_loop.network.refusals.items()}

    @property
    def dropped(self) -> dict[str, int]:
        """Counts of dropped messages and rejected connections, by reason."""
        return {**self.event_loop.diagnostics.dropped, **self.transport.rejection_counts}

    @property
    def runner_log_dir(self) -> Path:
        return self.paths.runner_logs

    @property
    def address(self) -> str:
        return self.replica.address

    @property
    def node_log_path(self) -> Path:
        return self.output.path

    @property
    def log_write_error(self) -> str:
        """Why the event log cannot be written; empty while it is writable."""
        return self.event_loop.write_error

    @property
    def event_log(self) -> EventLog:
        """The log, for its header and bounds. Use `read_records` to read records."""
        return self.event_loop.log

    @property
    def runner_memory(self) -> dict[str, Memory]:
        return self.executor.runner_memory

    def now(self) -> Now:
        return self.event_loop.now()

    async def read_records(self, first_index: int) -> list[Record]:
        return await self.event_loop.read_records(first_index)

    async def request_peer(self, address: str, message: Message, seconds: float) -> Envelope:
        return await self.event_loop.request(address, message, seconds)

    def count_dropped(self, reason: str) -> None:
        self.event_loop.diagnostics.count_dropped(reason)

    def discovery_status(self) -> rpc.Discovery:
        return self.discovery.status_item()

    def isolation_problem(self) -> str:
        return self.discovery.isolation_problem()

    async def lost_peers(self) -> dict[str, str]:
        return await self.discovery.known_peers.lost_peers()

    def forget_lost_peers(self) -> None:
        self.discovery.known_peers.forget_lost()

    def rekey(self, secret: Secret) -> None:
        self.secret = secret
        self.discovery.rekey(secret)
        self.transport.rekey(secret)

    def start_speed_probe(self) -> bool:
        """Measure this node's speed in the background, unless it is known. Return False if that has failed."""
        return self._speed_probe.start(self._nursery, self._report_facts)

    def engine_name(self, requested: str | None) -> str:
        return requested or self.options.engine or AUTO

    async def wait_changed(self, seconds: float) -> None:
        await self.event_loop.wait_changed(seconds)

    def has_runner_process(self, instance_id: str) -> bool:
        return any(instance_id_from_runner_id(runner_id) == instance_id for runner_id in self.executor.pids)

    def _hello_item(self) -> rpc.Hello:
        return {
            "product": "exo-cli",
            "version": __version__,
            "control": 1,
            "protocol": PROTOCOL_VERSION,
            "node_id": self.node_id,
            "name": self.name,
            "pid": os.getpid(),
            "solo": self.options.solo,
        }
