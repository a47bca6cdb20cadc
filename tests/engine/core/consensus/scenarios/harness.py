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
    EndTask,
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
    ReportRunner,
    RestartInstance,
    Submission,
)
from exo_cli.engine.core.protocol.log_format import SegmentHeader, encode_record
from exo_cli.engine.core.protocol.messages import GetLogTail, LogBatch, LogTail
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.tasks import TaskStatus
from tests.engine.core.consensus.scenarios.formatting import Words
from tests.support.builders import MIB, a_card, a_download, a_node, a_status, a_task, a_wish, at

TICK_SECONDS = 0.5
CARDS = {"tiny": 10, "big": 400}


@dataclass
class Actor:
    """A node whose log survives restarts. `replica` is None while the node is down."""

    name: str
    seeds: tuple[str, ...]
    header: SegmentHeader | None = None
    records: list[Record] = field(default_factory=list)
    incarnation: int = 0
    replica: Replica | None = None
    is_full: bool = False
    node_id: str = ""

    @property
    def base_index(self) -> int:
        return self.header.base_index if self.header else -1

    def fold(self) -> State:
        state = load(self.header.state) if self.header else State()
        for record in self.records:
            apply(state, record)
        return state


class Stage:
    """A set of replicas driven by scenario commands."""

    def __init__(self) -> None:
        self.actors: dict[str, Actor] = {}
        self.now = 0.0
        self.lines: list[str] = []
        self.words = Words()
        self._cut: set[str] = set()
        self._follows: dict[tuple[str, str], list[str]] = {}
        self._mail: deque[tuple[str, str, Input]] = deque()
        self._commands = 0

    def do(self, line: str) -> list[str]:
        """Run one command, deliver all resulting messages and return the output lines."""
        verb, *args = line.split()
        self.lines = []
        getattr(self, f"do_{verb}")(*args)
        self._deliver()
        return self.lines

    # Nodes

    def do_start(self, name: str, *seeds: str) -> None:
        """start NODE [SEED...]: start a replica from the node's stored log."""
        node = self.actors.setdefault(name, Actor(name, tuple(f"{peer}:7101" for peer in seeds)))
        node.incarnation += 1
        facts = a_node(name, memory_bytes=2048 * MIB)
        node.replica = Replica(
            node.node_id or name, node.incarnation, f"{name}:7101", facts, node.fold(), "1", node.seeds
        )
        self._carry_out(node, node.replica.start(self._time()))

    def do_clone(self, name: str, clone_name: str, *seeds: str) -> None:
        """clone NODE CLONE [SEED...]: copy a node's ID and log, and start the copy at another address."""
        node = self.actors[name]
        addresses = tuple(f"{peer}:7101" for peer in seeds)
        self.actors[clone_name] = Actor(
            clone_name, addresses, node.header, list(node.records), node.incarnation, node_id=name
        )
        self.do_start(clone_name)

    def do_discover(self, name: str, *peers: str) -> None:
        """discover NODE [PEER...]: deliver discovery beacons from peers that share the cluster secret."""
        self._step(self.actors[name], PeersDiscovered(tuple(f"{peer}:7101" for peer in peers)))

    def do_restore_peers(self, name: str, *peers: str) -> None:
        """restore_peers NODE PEER...: deliver peer addresses as if loaded from disk."""
        self._step(self.actors[name], PeersRestored(tuple(f"{peer}:7101" for peer in peers)))

    def do_kill(self, name: str) -> None:
        """kill NODE: stop the replica without cleanup, like SIGKILL."""
        self.actors[name].replica = None
        for subscribers in self._follows.values():
            if name in subscribers:
                subscribers.remove(name)

    def do_isolate(self, name: str) -> None:
        """isolate NODE: drop all messages to and from the node."""
        self._cut.add(name)

    def do_heal(self, name: str) -> None:
        """heal NODE: reconnect an isolated node."""
        self._cut.discard(name)

    def do_fill_disk(self, name: str) -> None:
        """fill_disk NODE: make log appends fail."""
        self.actors[name].is_full = True

    def do_free_disk(self, name: str) -> None:
        """free_disk NODE: make log appends succeed again."""
        self.actors[name].is_full = False

    def do_tick(self, seconds: str) -> None:
        """tick SECONDS: advance the clock, ticking every node in turn."""
        until = self.now + float(seconds)
        while self.now < until:
            self.now += TICK_SECONDS
            for node in self.actors.values():
                self._step(node, Tick())
            self._deliver()

    # Cluster commands

    def do_place(self, name: str, model: str, min_nodes: str = "1") -> None:
        """place NODE MODEL [MIN_NODES]: submit PlaceInstance through the node."""
        card = a_card(model, layer_bytes=CARDS.get(model, 10) * MIB)
        self._wish(name, a_wish(card, min_nodes=int(min_nodes), new=True))

    def do_delete(self, name: str, instance: str) -> None:
        """delete NODE INSTANCE: submit DeleteInstance through the node."""
        self._wish(name, DeleteInstance(instance_id=self.words.meant(instance)))

    def do_restart(self, name: str, instance: str) -> None:
        """restart NODE INSTANCE: submit RestartInstance through the node."""
        self._wish(name, RestartInstance(instance_id=self.words.meant(instance)))

    def do_forget(self, name: str, runner: str) -> None:
        """forget NODE RUNNER: submit ForgetRunner through the node."""
        self._wish(name, ForgetRunner(runner_id=self.words.meant(runner)))

    def do_delayed_report(self, name: str, runner: str, attempt: str, status: str) -> None:
        """delayed_report NODE RUNNER ATTEMPT STATUS: submit a runner report, bypassing the reconciler."""
        report = ReportRunner(
            node_id=name, runner_id=self.words.meant(runner), attempt=int(attempt), status=a_status(status)
        )
        self._wish(name, report)

    def do_retry(self, name: str) -> None:
        """retry NODE: resubmit the last command with the same command ID."""
        self._step(self.actors[name], CommandSubmitted(self._last, f"c{self._commands}"))

    def _wish(self, name: str, command: Command) -> None:
        self._commands += 1
        command_id = f"c{self._commands}"
        self._last = Submission(command_id=command_id, by=By(node=name, client="script"), command=command)
        self._step(self.actors[name], CommandSubmitted(self._last, command_id))

    # Runners, downloads and tasks

    def do_runner(self, runner: str, *statuses: str) -> None:
        """runner RUNNER STATUS...: report each status from the runner process, in order."""
        runner_id = self.words.meant(runner)
        node = next(
            candidate for candidate in self.actors.values() if candidate.replica and runner_id in _local(candidate)
        )
        for status in statuses:
            fields = {"error_message": "boom", "phase": "RunnerLoading"} if status == "Failed" else {}
            if status == "Idle":
                fields = {"ring_endpoint": f"{node.name}:9000"}
            attempt = _local(node)[runner_id].attempt
            self._step(node, RunnerChanged(runner_id, attempt, a_status(status, **fields)))

    def do_download(self, name: str, model: str, kind: str) -> None:
        """download NODE MODEL KIND: report download progress, e.g. Completed or Failed."""
        error = "no route to host" if kind == "Failed" else None
        self._step(self.actors[name], DownloadChanged(a_download(name, model, kind, error_message=error)))

    def do_chat(self, name: str, task: str, instance: str) -> None:
        """chat NODE TASK INSTANCE: admit a generation task on the rank 0 node."""
        new_task = a_task(task, self.words.meant(instance))
        self._step(self.actors[name], TaskAdmitted(new_task, is_owner=True))

    def do_finish(self, name: str, task: str, status: str) -> None:
        """finish NODE TASK STATUS: end a task's stream with the given status."""
        replica = self.actors[name].replica
        assert replica is not None
        finished_task = replica.reconciler.admitted_tasks[task].task.model_copy(
            update={"task_status": TaskStatus(status), "tokens": 3}
        )
        self._step(self.actors[name], TaskEnded(finished_task))

    def do_state(self, name: str) -> None:
        """state NODE: print the node's copy of the cluster state."""
        replica = self.actors[name].replica
        assert replica is not None
        self.lines += self.words.state(replica.state)

    # Effect execution

    def _time(self) -> Now:
        return Now(self.now, at(self.now))

    def _step(self, actor: Actor, given: Input) -> None:
        if actor.replica is not None:
            self._carry_out(actor, actor.replica.step(given, self._time()))

    def _carry_out(self, actor: Actor, first: Effects) -> None:
        pending = deque([first])
        while pending:
            effects = pending.popleft()
            self.lines += self.words.effects(actor.name, effects)
            if effects.reset_log is not None:
                actor.header, actor.records = effects.reset_log, []
            if effects.records and actor.replica is not None:
                pending.append(actor.replica.step(self._append(actor, effects.records), self._time()))
            for send in effects.messages:
                self._send(actor, send)
            for action in effects.actions:
                if isinstance(action, EndTask):
                    self.do_finish(actor.name, action.task_id, "Failed")

    def _append(self, actor: Actor, records: list[Record]) -> Appended | AppendFailed:
        if actor.is_full:
            return AppendFailed("no space left on device")
        actor.records += records
        return Appended(records[-1].index)

    def _send(self, actor: Actor, send: Publish | SendRequest | SendResponse | Subscribe) -> None:
        assert actor.replica is not None
        match send:
            case Subscribe():
                subscribers = self._follows.setdefault((send.address.partition(":")[0], send.topic), [])
                if send.enabled and actor.name not in subscribers:
                    subscribers.append(actor.name)
                if not send.enabled and actor.name in subscribers:
                    subscribers.remove(actor.name)
            case Publish():
                envelope = actor.replica.build_envelope(send.message)
                for name in self._follows.get((actor.name, send.topic), []):
                    self._post(actor.name, name, MessageReceived(envelope))
            case SendRequest():
                name = send.address.partition(":")[0]
                received = RequestReceived(
                    actor.replica.build_envelope(send.message), (actor.name, send.request_id, send.message)
                )
                if not self._post(actor.name, name, received):
                    self._mail.append(
                        (actor.name, actor.name, ResponseReceived(send.request_id, None, "connection refused"))
                    )
            case SendResponse():
                name, request_id, request = send.reply_to  # type: ignore[misc]
                message = send.message
                if isinstance(message, LogTail) and isinstance(request, GetLogTail):
                    message = self._tail(actor, request, message)
                self._post(actor.name, name, ResponseReceived(request_id, actor.replica.build_envelope(message)))

    def _tail(self, actor: Actor, asked: GetLogTail, tail: LogTail) -> LogTail:
        terms = {record.index: record.term for record in actor.records}
        terms |= {actor.header.base_index: actor.header.base_term} if actor.header is not None else {-1: 0}
        if terms.get(asked.first_index - 1) != asked.previous_term:
            return tail.model_copy(update={"snapshot_needed": True})
        lines = [
            encode_record(record).decode().rstrip("\n") for record in actor.records if record.index >= asked.first_index
        ]
        return tail.model_copy(update={"lines": tuple(lines)})

    def _post(self, source: str, target: str, given: Input) -> bool:
        is_running = target in self.actors and self.actors[target].replica is not None
        if not is_running or source in self._cut or target in self._cut:
            if isinstance(given, MessageReceived) and isinstance(given.envelope.body, LogBatch):
                self.lines.append(f"{target} missed batch from {source}")
            return False
        self._mail.append((source, target, given))
        return True

    def _deliver(self) -> None:
        while self._mail:
            _, target, replica_input = self._mail.popleft()
            self._step(self.actors[target], replica_input)


def _local(actor: Actor) -> dict[str, object]:
    assert actor.replica is not None
    return actor.replica.reconciler.local.runners  # type: ignore[return-value]
