"""The node process: connects the pure core to the disk, network, runners and clients. It makes no decisions."""

import logging
import platform
import shutil
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from exo_cli.engine.client.on_demand import separate_node_error
from exo_cli.engine.client.server_command import build_server_argv
from exo_cli.engine.core.consensus.conditions import name_hosts
from exo_cli.engine.core.consensus.effects import Now, Tick
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.errors import ConflictError, ExoError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.health import Condition, ConditionKind
from exo_cli.engine.core.ids import instance_id_from_runner_id
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.placement.eligibility import is_idle
from exo_cli.engine.core.placement.engines import AUTO
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.commands import Command, DeleteInstance, Submission
from exo_cli.engine.core.protocol.event_cursor import EventCursor
from exo_cli.engine.core.protocol.messages import CommandResult, Envelope, InvalidMessageError, Message
from exo_cli.engine.core.protocol.secret import Secret
from exo_cli.engine.core.scheduler.parking import is_lasting
from exo_cli.engine.core.scheduler.planner import Action, CancelDownload
from exo_cli.engine.core.scheduler.routing import RoutingTable
from exo_cli.engine.core.scheduler.runner_reconciler import EndTask
from exo_cli.engine.core.state import State
from exo_cli.engine.core.tasks import ChatParams, TransferResult
from exo_cli.engine.core.topology import RING_PORTS
from exo_cli.engine.dataplane.requests import RequestManager
from exo_cli.engine.log.contract import EventLog
from exo_cli.engine.log.disk import DiskLog
from exo_cli.engine.log.journal import Journal
from exo_cli.engine.net.addresses import parse_address_option, split_address
from exo_cli.engine.net.bandwidth import BandwidthServer
from exo_cli.engine.net.contract import Transport
from exo_cli.engine.node.bootstrap import (
    choose_seeds,
    close_log,
    create_replica,
    open_log,
    open_separate_log,
    open_transport,
    persist_vote,
    runner_command,
    select_log,
    share_malloc_arena,
)
from exo_cli.engine.node.conditions import ConditionBoard, run_monitor
from exo_cli.engine.node.contact_monitor import watch_quorum, watch_secrets
from exo_cli.engine.node.discovery import Discovery
from exo_cli.engine.node.dispatcher import RequestDispatcher
from exo_cli.engine.node.downloads import DownloadManager
from exo_cli.engine.node.event_loop import Diagnostics, EventLoop
from exo_cli.engine.node.executor import ActionExecutor
from exo_cli.engine.node.facts import FactsProbe, FactsReporter
from exo_cli.engine.node.host_monitor import HostMonitor
from exo_cli.engine.node.http_server import ServerSupervisor
from exo_cli.engine.node.link_prober import LinkProber
from exo_cli.engine.node.log_monitor import LogMonitor
from exo_cli.engine.node.model_sharing import SharingStore
from exo_cli.engine.node.network_monitor import NetworkMonitor
from exo_cli.engine.node.on_demand import Lifetime
from exo_cli.engine.node.prefix_transfers import PrefixTransfers
from exo_cli.engine.node.process_monitor import CHECK_SECONDS, ProcessMonitor, kill_orphaned_runners
from exo_cli.engine.node.restart import Restarter
from exo_cli.engine.node.shutdown import ShutdownTrigger, shut_down
from exo_cli.engine.node.stall_monitor import StallMonitor
from exo_cli.engine.node.version_monitor import watch_package, watch_peer_versions
from exo_cli.engine.rpc.methods import build_method_table
from exo_cli.engine.rpc.node_json import hello_item, local_node_item
from exo_cli.engine.rpc.reloader import Reloader
from exo_cli.engine.rpc.server import ControlServer, RpcRelay
from exo_cli.engine.runner.launch import StandbyRunner, runner_environment
from exo_cli.engine.runner.protocol import Memory
from exo_cli.engine.runner.speed_probe import subtract_reservations
from exo_cli.engine.runner.supervisor import ProcessHost
from exo_cli.engine.store.hosted_servers import describe_servers
from exo_cli.engine.store.models import ModelStore
from exo_cli.engine.system.filesystem.log_files import NodeLogFile
from exo_cli.engine.system.home.cluster_files import load_user_key, read_secret
from exo_cli.engine.system.home.paths import HomeLock, Paths, find_paths, load_or_create_node_id
from exo_cli.engine.system.machine.cpu_threads import default_thread_count
from exo_cli.engine.system.machine.memory_monitor import RunnerProcess
from exo_cli.engine.system.node_options import NodeOptions
from exo_cli.engine.system.runner_processes import read_home_id
from exo_cli.engine.system.software.build import running_package

if TYPE_CHECKING:
    from exo_cli.engine.node.recorder import Recorder

TICK_SECONDS = 0.25


def run_node(
    options: NodeOptions,
    on_ready: Callable[[rpc.Node], None] | None = None,
    given_options: JsonObject | None = None,
    standby: StandbyRunner | None = None,
) -> None:
    """Lock the home directory and run a node until it is stopped. If a restart was requested, exec the new node.

    `given_options` are the options that the user set, now or in an earlier run (`system/home/remembered_options.py`).

    Raises:
        ExoError: the home directory or ports are in use, or the event log is corrupt.
    """
    for peer in options.peers:
        parse_address_option(peer)
    share_malloc_arena()
    paths = find_paths()
    with ExitStack() as stack:
        stack.enter_context(HomeLock(paths))
        node = Node(options, paths, on_ready, given_options, standby)
        trio.run(node.main, stack)
    if node.fatal_error is not None:
        raise node.fatal_error
    if node.restarter.next_options is not None:
        node.restarter.execute(node.restarter.next_options)


class Node:
    """Creates, connects and runs the components of a node, and exposes them to the RPC handlers as `RpcContext`."""

    replica: Replica
    event_loop: EventLoop
    executor: ActionExecutor
    requests: RequestManager
    relay: RpcRelay
    transport: Transport
    control: ControlServer
    discovery: Discovery
    reloader: Reloader
    _nursery: trio.Nursery
    _link_prober: LinkProber
    _transfers: PrefixTransfers
    _facts_reporter: FactsReporter

    def __init__(
        self,
        options: NodeOptions,
        paths: Paths,
        on_ready: Callable[[rpc.Node], None] | None,
        given_options: JsonObject | None = None,
        standby: StandbyRunner | None = None,
    ) -> None:
        """Create the parts that need no event loop. `given_options` has only the options that the user has set."""
        self.options = options
        self.paths = paths
        self._on_ready = on_ready
        self._standby = standby
        self.given_options = given_options or {}
        self.restarter = Restarter()
        self._package = running_package()
        self.node_id = load_or_create_node_id(paths)
        cluster_secret = None if options.on_demand else read_secret(paths.secret)
        self.has_cluster_secret = cluster_secret is not None
        self.secret = cluster_secret or load_user_key(paths)
        self.name = options.name or platform.node() or self.node_id
        trusts_code = options.trust_remote_code
        if options.share:  # Exchange model files with peers.
            self.store: ModelStore = SharingStore(
                paths.models,
                self.node_id,
                request_peer=self._request_data,
                state=lambda: self.state,  # The `state` property works only once `main` has created the replica.
                trusts_code=trusts_code,
                conversions=paths.converted,
            )
        else:
            self.store = ModelStore(paths.models, trusts_code=trusts_code, conversions=paths.converted)
        self.condition_board = ConditionBoard(self.node_id)
        server_argv = build_server_argv(options, paths)
        self._http_supervisor = ServerSupervisor(server_argv, self.condition_board) if options.serves_http else None
        self._stop = ShutdownTrigger()
        self._lifetime = Lifetime(
            options.idle_timeout_seconds, self._stop.requested, lambda: self.state, is_on_demand=options.on_demand
        )
        self.log_dir = select_log(options, paths)
        self._facts_probe = FactsProbe(
            self.name, options, paths, self._stop.requested, has_cluster_secret=self.has_cluster_secret
        )

    @property
    def state(self) -> State:
        """The committed state. Callers must not mutate it."""
        return self.replica.state

    # Lifecycle

    async def main(self, stack: ExitStack) -> None:
        """Open the log and transport, serve until a stop is requested, then shut down in order."""
        self.output = stack.enter_context(closing(NodeLogFile(self.paths.output)))
        standby_pid = self._standby.pid if self._standby else None
        await kill_orphaned_runners(read_home_id(self.paths), standby_pid)
        for folder in self.paths.runner_sockets.glob("[0-9a-f]" * 16):  # Stale sockets survive a power cut.
            shutil.rmtree(folder, ignore_errors=True)
        if self.options.is_separate:
            log, state = open_separate_log(self.paths, self.node_id)
        else:
            log, state = open_log(self.log_dir, self.node_id, fsync=self.options.fsync)
        stack.callback(self._close_log, log)
        self._facts_probe.had_clean_stop = log.was_closed
        journal = Journal(self.paths.journal)
        stack.callback(journal.close)
        self.transport = await open_transport(self.options, self.secret, has_cluster_secret=self.has_cluster_secret)
        try:
            address = self.transport.address
            # The standby runner's RAM is available to the first model.
            runners = [RunnerProcess(standby_pid, device_bytes={})] if standby_pid else []
            facts = await self._facts_probe.probe(address, runners)
            if self.options.strict and len(state.nodes) > 1 and not state.is_strict:
                logging.getLogger(__name__).warning("--strict is ignored, because this cluster was created without it")
            seeds = choose_seeds(self.options, state, self.paths)
            self.replica = create_replica(self.node_id, address, facts, state, seeds, self.paths)
            recorder = None
            if self.options.record is not None:
                from exo_cli.engine.node.recorder import Recorder

                recorder = stack.enter_context(closing(Recorder(self.options.record, self.replica, seeds)))
            await self._serve(log, journal, recorder)
        finally:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + 2.0):
                await self.transport.aclose()

    def _close_log(self, log: DiskLog) -> None:
        if self._stop.requested.is_set():
            close_log(log, self.replica)
        else:
            log.close()

    async def _serve(self, log: DiskLog, journal: Journal, recorder: Recorder | None) -> None:
        """Start the event loop and all services, and shut them down once a stop is requested."""
        environment = partial(runner_environment, self.options, self.paths)
        await trio.to_thread.run_sync(environment)  # Set up OpenBLAS now, so that the first runner need not wait.
        command = await trio.to_thread.run_sync(runner_command, self.options, self.paths)
        async with trio.open_nursery() as self._nursery:
            self.event_loop = EventLoop(
                self.replica,
                log,
                Diagnostics(journal),
                self.transport,
                self._nursery,
                execute=self._execute,
                on_stop=self._stop.handle_stop_effect,
                persist_vote=partial(persist_vote, self.paths),
                recorder=recorder,
            )
            host = ProcessHost(
                self.runner_log_dir,
                environment=environment,
                command=command,
                package=self._package,
                standby=self._standby,
            )
            self._create_data_plane(host)
            dispatcher = self._create_services()
            await self._start_services(dispatcher)
            self._start_process_monitors()
            if self._on_ready is not None:
                self._on_ready(local_node_item(self))
            await self._stop.requested.wait()
            await shut_down(
                self.name, self.event_loop, self.requests, self.executor, is_restart=self._facts_probe.is_restarting
            )
            self._nursery.cancel_scope.cancel()

    def _create_data_plane(self, host: ProcessHost) -> None:
        nursery = self._nursery
        enqueue = self.event_loop.enqueue
        self.requests = RequestManager(self.node_id, enqueue, self._request_data, lambda: self.state, nursery)
        downloads = DownloadManager(self.store, self.node_id, enqueue)
        nursery.start_soon(downloads.report_spare_copies, lambda: self.state, nursery)
        self.executor = ActionExecutor(
            nursery=nursery,
            enqueue=enqueue,
            state=lambda: self.state,
            local_runner=lambda runner_id: self.replica.reconciler.local.runners.get(runner_id),
            host=host,
            downloads=downloads,
            requests=self.requests,
            node_id=self.node_id,
            ring_host=lambda: split_address(self.address)[0],
            ring_ports=RING_PORTS,
            threads=lambda: self.options.threads or default_thread_count(),
            secret=lambda: self.secret,
        )
        self.reloader = Reloader(self, nursery)
        self._transfers = PrefixTransfers(self, self.executor, enqueue, self._request_data, nursery)
        self.requests.on_abort = self.executor.cancel_aborted_task
        board = self.condition_board
        list_runners = self.executor.list_handles
        nursery.start_soon(run_monitor, StallMonitor(self.replica, board, list_runners).run)
        nursery.start_soon(run_monitor, HostMonitor(board, list_runners).run)

    def _create_services(self) -> RequestDispatcher:
        """Create discovery, the probes and the RPC servers. Return the dispatcher that handles peers' requests."""
        nursery = self._nursery
        event_loop = self.event_loop
        self.discovery = Discovery(
            self.options, self.paths, event_loop, self.secret if self.has_cluster_secret else None
        )
        self._link_prober = LinkProber(event_loop, self.discovery, self.condition_board)
        self._facts_reporter = FactsReporter(self._facts_probe, event_loop, lambda: self.executor.pids)
        self.executor.report_facts = self._facts_reporter.report
        method_table = build_method_table(self, nursery)
        self.relay = RpcRelay(nursery, method_table)
        bandwidth = BandwidthServer(nursery, RING_PORTS)
        dispatcher = RequestDispatcher(
            event_loop, self.relay, self.requests, self.store, bandwidth, self._link_prober.health, self._transfers
        )
        socket = self.paths.prepare_control_socket()
        self.control = ControlServer(socket, self._build_hello, method_table, self._lifetime.open_session)
        return dispatcher

    def _build_hello(self) -> rpc.Hello:
        hello = hello_item(self)
        if self._lifetime.is_on_demand:
            settings = dict(self._lifetime.settings)
            if any(condition.kind is ConditionKind.PACKAGE_CHANGED for condition in self.condition_board.conditions):
                settings.pop("installation", None)
            leftover_ids = sorted(self.leftover_ids)
            hello["on_demand"] = rpc.OnDemand(
                settings=settings, leftover_ids=leftover_ids, is_separate=self.options.is_separate
            )
        return hello

    async def _start_services(self, dispatcher: RequestDispatcher) -> None:
        """Start serving peers, then the replica and background tasks, then clients, then the monitors."""
        nursery = self._nursery
        event_loop = self.event_loop  # This drives the replica, the node's copy of the cluster's state machine.
        await nursery.start(partial(self.transport.serve, dispatcher.handle_control, dispatcher.handle_data))
        await event_loop.start()  # Perform the replica's startup actions.
        nursery.start_soon(event_loop.run)  # Feed queued inputs to the replica.
        nursery.start_soon(event_loop.listen)  # Queue the messages that peers publish.
        periodic_tasks = (self.discovery.run, self._tick, self._facts_reporter.run, self._link_prober.run)
        for task in (*periodic_tasks, self._stop.watch_signals):
            nursery.start_soon(task)
        await nursery.start(self.control.serve)  # Serve the CLI's RPC requests.
        if self._http_supervisor is not None:
            nursery.start_soon(self._http_supervisor.run)
        nursery.start_soon(self._lifetime.run)
        nursery.start_soon(run_monitor, LogMonitor(self.log_dir, event_loop, self.condition_board).run)
        has_dynamic_address = self._facts_probe.has_dynamic_address
        nursery.start_soon(NetworkMonitor(event_loop, self.discovery, follows_address=has_dynamic_address).run)

    def _start_process_monitors(self) -> None:
        nursery = self._nursery
        board = self.condition_board
        if self._standby is not None:  # The process monitor would take it for a stray at its second check.
            nursery.start_soon(self._standby.expire, CHECK_SECONDS)
        for monitor in (
            ProcessMonitor(self.replica, board, read_home_id(self.paths), lambda: self.runner_pids).run,
            partial(watch_secrets, self.event_loop, self.discovery, board, has_cluster_secret=self.has_cluster_secret),
            partial(watch_quorum, self.event_loop),
            partial(watch_package, self._package, board),
            partial(watch_peer_versions, board, lambda: self.refused_protocols, self._list_member_names),
        ):
            nursery.start_soon(run_monitor, monitor)

    def _list_member_names(self) -> dict[str, str]:
        """Map current and lost members' IDs to their names, except clients, whose outdated version harms only them."""
        members = {key: node.facts.name for key, node in self.state.nodes.items() if not node.facts.is_client}
        return self.discovery.known_peers.missed_names | members

    async def _tick(self) -> None:
        while True:
            self.replica.context.open_streams = self.open_streams
            await self.condition_board.flush(self.event_loop.enqueue)
            await self.event_loop.enqueue(Tick())
            await self.requests.clean_up()
            self.executor.limit_caches()
            self.executor.pause_idle_prefills()
            await self._transfers.tick()
            self.relay.expire_idle_streams()
            self.event_loop.diagnostics.journal.flush_counts(trio.current_time())
            self.output.rotate_if_full()
            await trio.sleep(TICK_SECONDS)

    def _execute(self, action: Action | CancelDownload | EndTask) -> None:
        """Start an action of the replica. A stopping node only ends tasks and shuts down runners."""
        if isinstance(action, EndTask):
            self._nursery.start_soon(self.requests.abort, action)
        elif not self._stop.requested.is_set() or action.type == "Shutdown":
            self.executor.execute(action)

    async def _request_data(self, address: str, message: Message, seconds: float) -> Message:
        try:
            return (await self.event_loop.request(address, message, seconds, data=True)).body
        except InvalidMessageError as error:
            raise trio.BrokenResourceError(str(error)) from None

    # RPC context

    @property
    def fatal_error(self) -> ExoError | None:
        """The error that stops this node, if any."""
        return self._stop.fatal_error

    @property
    def is_connected(self) -> bool:
        return self._link_prober.is_connected

    @property
    def open_streams(self) -> int:
        return len(self.requests.streams.open_ids())

    @property
    def refused_protocols(self) -> dict[str, int]:
        """The protocol version of each node that cannot join because of it."""
        return self.event_loop.network.refused_protocols

    @property
    def dropped(self) -> dict[str, int]:
        """Counts of dropped messages and rejected connections, by reason."""
        return {**self.event_loop.diagnostics.dropped, **self.transport.rejection_counts}

    @property
    def http_server(self) -> rpc.Server | None:
        return self._http_supervisor.item if self._http_supervisor else None

    @property
    def temporary(self) -> rpc.TemporaryNode | None:
        """When this node exits, if it runs on demand."""
        return self._lifetime.item

    @property
    def leftover_ids(self) -> set[str]:
        """The instances that only remain from finished commands. Whoever takes one removes its ID."""
        return self._lifetime.leftover_ids

    async def make_lasting(self, *, only_in_log: bool) -> None:
        """Stop running on demand. With `only_in_log`, commands still claim the node, and so notice its hand-over."""
        self._facts_probe.is_on_demand = False
        if not only_in_log:
            self._lifetime.is_on_demand = False
        await self._facts_reporter.report()

    async def publish_servers(self) -> None:
        """Wait until the state has the servers that `servers.toml` now declares. Raises ExoError if it is invalid."""
        await self._facts_reporter.report_servers(
            await trio.to_thread.run_sync(describe_servers, self.paths.servers_file)
        )

    async def wait_until_quiet(self) -> None:
        """Wait until no other command has a call running on this on-demand node."""
        await self._lifetime.wait_until_quiet()

    @property
    def routing_table(self) -> RoutingTable:
        return self.event_loop.routing_table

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

    @property
    def runner_pids(self) -> dict[str, int]:
        return self.executor.pids

    def list_conditions(self) -> list[Condition]:
        """Return the current conditions (health problems), from the replica and from this node's own monitors."""
        known = self.replica.list_conditions(trio.current_time())
        known_keys = {condition.key for condition in known}
        # The monitors' reports reach the replica through its input queue, which stalls while the log's disk hangs.
        local_only = (condition for condition in self.condition_board.conditions if condition.key not in known_keys)
        # Client nodes run no models, so drop the conditions that only keep models off another client node.
        relevant = self.replica.context.conditions.without_clients(local_only, self.state)
        return [*known, *(name_hosts(condition, self.state) for condition in relevant)]

    async def stop_voting(self) -> None:
        self._facts_probe.stop_voting()
        if self.replica.facts.votes is not False:
            await self._facts_reporter.report()

    def request_stop(self) -> None:
        """Start a graceful shutdown; `run_node` returns when it completes."""
        self.restarter.next_options = None
        self._stop.requested.set()

    async def request_restart(self, options: JsonObject) -> None:
        """Start a graceful shutdown, after which the process runs a node with `options`. Raises ExoError."""
        await self.restarter.check(options)
        if self._stop.requested.is_set():
            raise ConflictError("the node is already stopping or restarting", "exo node list")
        self.restarter.next_options = options
        self._facts_probe.is_restarting = True
        self._stop.requested.set()

    async def submit(self, submission: Submission) -> CommandResult:
        if self.options.is_separate and is_lasting(self.state, submission.command):
            submission = copy_with(submission, {"command": self._convert_to_unload(submission.command)})
        return await self.event_loop.submit(submission)

    def _convert_to_unload(self, command: Command) -> Command:
        """Return the part of a lasting command that a separate node may carry out. Raises UnavailableError if none."""
        if isinstance(command, DeleteInstance) and command.instance_id in self.state.instances and not command.drain:
            return copy_with(command, {"unload": True, "cancel": True})
        raise separate_node_error()

    async def copy_prefix(
        self, source: Instance, target: Instance, request: ChatParams, timeout_seconds: float
    ) -> TransferResult:
        return await self._transfers.copy(source, target, request, timeout_seconds)

    async def measure_links(self) -> None:
        await self._link_prober.measure_all()

    def now(self) -> Now:
        return self.event_loop.now()

    async def read_log[ResultT](self, read: Callable[[EventLog, EventCursor], ResultT]) -> ResultT:
        return await self.event_loop.read_log(read)

    async def read_records(self, first_index: int) -> list[Record]:
        return await self.event_loop.read_records(first_index)

    async def request_peer(self, address: str, message: Message, seconds: float) -> Envelope:
        return await self.event_loop.request(address, message, seconds)

    def count_dropped(self, reason: str) -> None:
        self.event_loop.diagnostics.count_dropped(reason)

    def rekey(self, secret: Secret) -> None:
        self.secret = secret
        self.discovery.rekey(secret)
        self.transport.rekey(secret)

    def start_speed_probe(self) -> bool:
        """Measure this node's unknown speeds in the background. See `SpeedProbe.start`."""

        def is_busy() -> bool:
            active = (instance for instance in self.state.instances.values() if not is_idle(self.state, instance, ()))
            return any(self.has_runner_process(instance.instance_id) for instance in active)

        facts = subtract_reservations(self.replica.facts, self.state, self.node_id)
        return self._facts_probe.speed_probe.start(self._nursery, facts, self._facts_reporter.report, is_busy)

    def engine_name(self, requested: str | None) -> str:
        return requested or self.options.engine or AUTO

    async def wait_changed(self, seconds: float) -> None:
        await self.event_loop.wait_changed(seconds)

    def has_runner_process(self, instance_id: str) -> bool:
        return any(instance_id_from_runner_id(runner_id) == instance_id for runner_id in self.executor.pids)
