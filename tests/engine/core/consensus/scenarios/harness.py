"""Deterministic in-memory cluster that runs scenario commands and prints every replica effect.

Each `do_*` method implements one command. Messages arrive immediately and in order unless a node is isolated.
Appends succeed immediately unless the disk is full.
"""

from collections import deque
from dataclasses import dataclass, field

from exo_cli.engine.core.consensus.effects import (
    Appended,
    AppendFailed,
    CommandSubmitted,
    DownloadChanged,
    Effects,
    Input,
    MessageReceived,
    Now,
    PeersDiscovered,
    PeersRestored,
    Publish,
    RequestReceived,
    ResponseReceived,
    RunnerChanged,
    SendRequest,
    SendResponse,
    Subscribe,
    TaskAdmitted,
    TaskEnded,
    Tick,
)
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.events import By, Record
from exo_cli.engine.core.protocol.commands import (
    Command,
    DeleteInstance,
    ForgetRunner,
    PromoteNode,
    ReportRunner,
    RestartInstance,
    Submission,
)
from exo_cli.engine.core.protocol.log_format import SegmentHeader, encode_record
from exo_cli.engine.core.protocol.messages import GetLogTail, LogBatch, LogTail
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.scheduler.runner_reconciler import EndTask
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.tasks import TaskStatus
from tests.engine.core.consensus.scenarios.formatting import TranscriptFormatter
from tests.support.builders import (
    MIB,
    make_card,
    make_download,
    make_node_facts,
    make_place_command,
    make_status,
    make_task,
    wall_time,
)

LAYER_MIB_BY_MODEL = {"tiny": 10, "big": 400}


@dataclass
class ScenarioNode:
    """A node whose log survives restarts. `replica` is None while the node is down."""

    name: str
    seeds: tuple[str, ...]
    header: SegmentHeader | None = None
    records: list[Record] = field(default_factory=list)
    incarnation: int = 0
    replica: Replica | None = None
    disk_full: bool = False
    node_id: str = ""

    @property
    def base_index(self) -> int:
        return self.header.base_index if self.header else -1

    def replay_log(self) -> State:
        state = load(self.header.state) if self.header else State()
        for record in self.records:
            apply(state, record)
        return state


class ScenarioCluster:
    """A set of replicas driven by scenario commands."""

    def __init__(self) -> None:
        self.nodes: dict[str, ScenarioNode] = {}
        self.now = 0.0
        self.lines: list[str] = []
        self.formatter = TranscriptFormatter()
        self._isolated: set[str] = set()
        self._subscribers: dict[tuple[str, str], list[str]] = {}
        self._message_queue: deque[tuple[str, str, Input]] = deque()
        self._command_count = 0
        self._is_strict = False

    def execute(self, line: str) -> list[str]:
        """Run one command, deliver all resulting messages and return the output lines."""
        verb, *args = line.split()
        self.lines = []
        getattr(self, f"do_{verb}")(*args)
        self._deliver()
        return self.lines

    # Nodes

    def do_start(self, name: str, *seeds: str) -> None:
        """start NODE [SEED...]: start a replica from the node's stored log."""
        node = self.nodes.setdefault(name, ScenarioNode(name, tuple(f"{peer}:7101" for peer in seeds)))
        node.incarnation += 1
        facts = make_node_facts(name, memory_bytes=2048 * MIB, founds_strict=self._is_strict or None)
        node.replica = Replica(
            node.node_id or name, node.incarnation, f"{name}:7101", facts, node.replay_log(), "1", node.seeds
        )
        self._execute_effects(node, node.replica.start(self._read_clock()))

    def do_cluster(self, mode: str, founder: str, *others: str) -> None:
        """cluster default|strict NODE...: form a cluster, and print only its state."""
        self._is_strict = mode == "strict"
        self.do_start(founder)
        for name in others:
            self.do_start(name, founder)
        self.do_tick("15")
        self.lines = []
        self.do_state(founder)

    def do_clone(self, name: str, clone_name: str, *seeds: str) -> None:
        """clone NODE CLONE [SEED...]: copy a node's ID and log, and start the copy at another address."""
        node = self.nodes[name]
        addresses = tuple(f"{peer}:7101" for peer in seeds)
        self.nodes[clone_name] = ScenarioNode(
            clone_name, addresses, node.header, list(node.records), node.incarnation, node_id=name
        )
        self.do_start(clone_name)

    def do_discover(self, name: str, *peers: str) -> None:
        """discover NODE [PEER...]: deliver discovery beacons from peers that share the cluster secret."""
        self._step(self.nodes[name], PeersDiscovered(tuple(f"{peer}:7101" for peer in peers)))

    def do_restore_peers(self, name: str, *peers: str) -> None:
        """restore_peers NODE PEER...: deliver peer addresses as if loaded from disk."""
        self._step(self.nodes[name], PeersRestored(tuple(f"{peer}:7101" for peer in peers)))

    def do_kill(self, name: str) -> None:
        """kill NODE: stop the replica without cleanup, like SIGKILL."""
        self.nodes[name].replica = None
        for subscribers in self._subscribers.values():
            if name in subscribers:
                subscribers.remove(name)

    def do_isolate(self, name: str) -> None:
        """isolate NODE: drop all messages to and from the node."""
        self._isolated.add(name)

    def do_heal(self, name: str) -> None:
        """heal NODE: reconnect an isolated node."""
        self._isolated.discard(name)

    def do_fill_disk(self, name: str) -> None:
        """fill_disk NODE: make log appends fail."""
        self.nodes[name].disk_full = True

    def do_free_disk(self, name: str) -> None:
        """free_disk NODE: make log appends succeed again."""
        self.nodes[name].disk_full = False

    def do_tick(self, seconds: str, step_seconds: str = "0.5") -> None:
        """tick SECONDS [STEP]: advance the clock, ticking every node in turn. An election needs a real node's 0.25."""
        until = self.now + float(seconds)
        while self.now < until:
            self.now += float(step_seconds)
            for node in self.nodes.values():
                self._step(node, Tick())
            self._deliver()

    # Cluster commands

    def do_place(self, name: str, model: str, min_nodes: str = "1") -> None:
        """place NODE MODEL [MIN_NODES]: submit PlaceInstance through the node."""
        card = make_card(model, layer_bytes=LAYER_MIB_BY_MODEL.get(model, 10) * MIB)
        self._submit(name, make_place_command(card, min_nodes=int(min_nodes), new=True))

    def do_delete(self, name: str, instance: str) -> None:
        """delete NODE INSTANCE: submit DeleteInstance through the node."""
        self._submit(name, DeleteInstance(instance_id=self.formatter.expand_id(instance)))

    def do_restart(self, name: str, instance: str) -> None:
        """restart NODE INSTANCE: submit RestartInstance through the node."""
        self._submit(name, RestartInstance(instance_id=self.formatter.expand_id(instance)))

    def do_recover(self, name: str) -> None:
        """recover NODE: submit what `exo cluster recover` does on the node."""
        self._submit(name, PromoteNode(node_id=name, force=True))

    def do_forget(self, name: str, runner: str) -> None:
        """forget NODE RUNNER: submit ForgetRunner through the node."""
        self._submit(name, ForgetRunner(runner_id=self.formatter.expand_id(runner)))

    def do_delayed_report(self, name: str, runner: str, attempt: str, status: str) -> None:
        """delayed_report NODE RUNNER ATTEMPT STATUS: submit a runner report, bypassing the reconciler."""
        report = ReportRunner(
            node_id=name, runner_id=self.formatter.expand_id(runner), attempt=int(attempt), status=make_status(status)
        )
        self._submit(name, report)

    def do_retry(self, name: str) -> None:
        """retry NODE: resubmit the last command with the same command ID."""
        self._step(self.nodes[name], CommandSubmitted(self._last_submission, f"c{self._command_count}"))

    def _submit(self, name: str, command: Command) -> None:
        self._command_count += 1
        command_id = f"c{self._command_count}"
        self._last_submission = Submission(command_id=command_id, by=By(node=name, client="script"), command=command)
        self._step(self.nodes[name], CommandSubmitted(self._last_submission, command_id))

    # Runners, downloads and tasks

    def do_runner(self, runner: str, *statuses: str) -> None:
        """runner RUNNER STATUS...: report each status from the runner process, in order."""
        runner_id = self.formatter.expand_id(runner)
        node = next(
            candidate
            for candidate in self.nodes.values()
            if candidate.replica and runner_id in _local_runners(candidate)
        )
        for status in statuses:
            fields = {"error_message": "boom", "phase": "RunnerLoading"} if status == "Failed" else {}
            if status == "Idle":
                fields = {"ring_endpoint": f"{node.name}:9000"}
            attempt = _local_runners(node)[runner_id].attempt
            self._step(node, RunnerChanged(runner_id, attempt, make_status(status, **fields)))

    def do_download(self, name: str, model: str, kind: str) -> None:
        """download NODE MODEL KIND: report download progress, e.g. Completed or Failed."""
        error = "no route to host" if kind == "Failed" else None
        self._step(self.nodes[name], DownloadChanged(make_download(name, model, kind, error_message=error)))

    def do_chat(self, name: str, task: str, instance: str) -> None:
        """chat NODE TASK INSTANCE: admit a generation task on the rank 0 node."""
        new_task = make_task(task, self.formatter.expand_id(instance))
        self._step(self.nodes[name], TaskAdmitted(new_task, is_owner=True))

    def do_finish(self, name: str, task: str, status: str) -> None:
        """finish NODE TASK STATUS: end a task's stream with the given status."""
        replica = self.nodes[name].replica
        assert replica is not None
        finished_task = replica.reconciler.admitted_tasks[task].task.model_copy(
            update={"task_status": TaskStatus(status), "tokens": 3}
        )
        self._step(self.nodes[name], TaskEnded(finished_task))

    def do_state(self, name: str) -> None:
        """state NODE: print the node's copy of the cluster state."""
        replica = self.nodes[name].replica
        assert replica is not None
        self.lines += self.formatter.format_state(replica.state)

    # Effect execution

    def _read_clock(self) -> Now:
        return Now(self.now, wall_time(self.now))

    def _step(self, node: ScenarioNode, replica_input: Input) -> None:
        if node.replica is not None:
            self._execute_effects(node, node.replica.step(replica_input, self._read_clock()))

    def _execute_effects(self, node: ScenarioNode, initial_effects: Effects) -> None:
        pending = deque([initial_effects])
        while pending:
            effects = pending.popleft()
            self.lines += self.formatter.format_effects(node.name, effects)
            if effects.reset_log is not None:
                node.header, node.records = effects.reset_log, []
            if effects.records and node.replica is not None:
                pending.append(node.replica.step(self._append(node, effects.records), self._read_clock()))
            for send in effects.messages:
                self._send(node, send)
            for action in effects.actions:
                if isinstance(action, EndTask):
                    self.do_finish(node.name, action.task_id, "Failed")

    def _append(self, node: ScenarioNode, records: list[Record]) -> Appended | AppendFailed:
        if node.disk_full:
            return AppendFailed("no space left on device")
        node.records += records
        return Appended(records[-1].index)

    def _send(self, node: ScenarioNode, send: Publish | SendRequest | SendResponse | Subscribe) -> None:
        assert node.replica is not None
        match send:
            case Subscribe():
                subscribers = self._subscribers.setdefault((send.address.partition(":")[0], send.topic), [])
                if send.enabled and node.name not in subscribers:
                    subscribers.append(node.name)
                if not send.enabled and node.name in subscribers:
                    subscribers.remove(node.name)
            case Publish():
                envelope = node.replica.build_envelope(send.message)
                for name in self._subscribers.get((node.name, send.topic), []):
                    self._enqueue(node.name, name, MessageReceived(envelope))
            case SendRequest():
                name = send.address.partition(":")[0]
                received = RequestReceived(
                    node.replica.build_envelope(send.message), (node.name, send.request_id, send.message)
                )
                if not self._enqueue(node.name, name, received):
                    self._message_queue.append(
                        (node.name, node.name, ResponseReceived(send.request_id, None, "connection refused"))
                    )
            case SendResponse():
                name, request_id, request = send.reply_to  # type: ignore[misc]
                message = send.message
                if isinstance(message, LogTail) and isinstance(request, GetLogTail):
                    message = self._read_log_tail(node, request, message)
                self._enqueue(node.name, name, ResponseReceived(request_id, node.replica.build_envelope(message)))

    def _read_log_tail(self, node: ScenarioNode, request: GetLogTail, tail: LogTail) -> LogTail:
        terms = {record.index: record.term for record in node.records}
        terms |= {node.header.base_index: node.header.base_term} if node.header is not None else {-1: 0}
        if terms.get(request.first_index - 1) != request.previous_term:
            return tail.model_copy(update={"snapshot_needed": True})
        lines = [
            encode_record(record).decode().rstrip("\n")
            for record in node.records
            if record.index >= request.first_index
        ]
        return tail.model_copy(update={"lines": tuple(lines)})

    def _enqueue(self, source: str, target: str, replica_input: Input) -> bool:
        is_running = target in self.nodes and self.nodes[target].replica is not None
        if not is_running or source in self._isolated or target in self._isolated:
            if isinstance(replica_input, MessageReceived) and isinstance(replica_input.envelope.body, LogBatch):
                self.lines.append(f"{target} missed batch from {source}")
            return False
        self._message_queue.append((source, target, replica_input))
        return True

    def _deliver(self) -> None:
        while self._message_queue:
            _, target, replica_input = self._message_queue.popleft()
            self._step(self.nodes[target], replica_input)


def _local_runners(node: ScenarioNode) -> dict[str, object]:
    assert node.replica is not None
    return node.replica.reconciler.local.runners  # type: ignore[return-value]
