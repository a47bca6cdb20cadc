"""Simulated node: executes replica effects like the real event loop, but on the simulation's event queue."""

import re
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from exo_cli.engine.core.chunks import Usage
from exo_cli.engine.core.consensus.effects import (
    AddressChanged,
    AppendFailed,
    CommandSubmitted,
    Effects,
    Input,
    MessageReceived,
    Now,
    PeersDiscovered,
    Publish,
    RequestReceived,
    ResponseReceived,
    SendRequest,
    SendResponse,
    Subscribe,
    TaskAdmitted,
    TaskCancelled,
    TaskEnded,
    Tick,
)
from exo_cli.engine.core.consensus.replica import Replica
from exo_cli.engine.core.consensus.terms import N_NONCES
from exo_cli.engine.core.events import InstanceCreated, InstanceDeleted
from exo_cli.engine.core.health import ConditionKind
from exo_cli.engine.core.protocol.commands import Submission
from exo_cli.engine.core.protocol.messages import (
    CommandResult,
    Envelope,
    GetLogTail,
    GetSnapshot,
    LogTail,
    Message,
    Snapshot,
    decode_envelope,
)
from exo_cli.engine.core.scheduler.routing import RoutingTable
from exo_cli.engine.core.scheduler.runner_reconciler import EndTask
from exo_cli.engine.core.tasks import GenerationTask, RequestTiming, TaskStatus
from exo_cli.engine.dataplane.timing import add_speed_sample
from exo_cli.engine.log.repair import attach_repair, build_snapshot_request
from tests.sim.disk import Disk
from tests.sim.executor import SimExecutor
from tests.sim.handoffs import Handoffs
from tests.sim.monitors import Monitors
from tests.sim.rare_states import find_rare_states
from tests.support.builders import MIB, make_node_facts, wall_time

if TYPE_CHECKING:
    from tests.sim.world import World

TICK_SECONDS = 0.2
HASH_EVERY = 5


@dataclass(frozen=True, eq=False)
class PeerReplyTarget:
    """A peer's request and the callback that sends its response."""

    respond: Callable[[Message], None]
    body: Message


@dataclass(frozen=True, eq=False)
class ClientReplyTarget:
    """The callback that receives a client's command result."""

    on_result: Callable[[CommandResult], None]


class SimNode:
    """A simulated machine. Its disk and model files survive process restarts.

    `incarnation` counts its processes. The replica's comes from the disk, and falls behind after a restore.
    """

    tick_seconds = TICK_SECONDS

    def __init__(self, world: World, name: str, seeds: tuple[str, ...]) -> None:
        self.world, self.name, self.seeds = world, name, seeds
        self.address = f"{name}:7101"
        self.facts = make_node_facts(name, memory_bytes=world.rng.choice([2048, 2048, 4096]) * MIB)
        self.files: set[str] = set()
        self.task_outcomes: dict[str, str] = {}
        self.deleted_placements: set[str] = set()
        self.command_times: dict[str, float] = {}  # when the replica took each, which slow writes can delay
        self.incarnation, self.is_alive, self.is_frozen = 0, False, False
        self.has_moved = False
        self.token_seconds = 0.01
        self.host_faults: set[ConditionKind] = set()
        self.disk = Disk(self)
        self.data_queues: dict[str, list[tuple[int, Input]]] = {}
        self._skew = self.resumed_at = self.clock_offset_seconds = 0.0
        self._inbox: deque[Input] = deque()
        self._pending_effects: deque[Effects] = deque()
        self._is_busy = False
        self._inflight_requests: set[int] = set()

    # Lifecycle

    def start(self) -> None:
        """Start a new incarnation from the state on disk."""
        self.incarnation, self.is_alive = self.incarnation + 1, True
        self._skew = self.world.rng.uniform(0, 1000)
        self._inflight_requests, self.data_queues = set(), {}
        self._inbox, self._pending_effects, self._is_busy, self.is_frozen = deque(), deque(), False, False
        state = self.disk.replay_log()
        self.executor, self.monitors, self.routing_table = SimExecutor(self), Monitors(self), RoutingTable()
        self.handoffs = Handoffs(self)
        if self.world.links:
            self.world.links.probe_endpoints(self)
        self.facts = self.facts.model_copy(update={"started_at_ms": 1 + int(self.world.now * 1000)})
        incarnation = self.disk.next_incarnation(state)
        nonce = Random(f"{self.world.seed} {self.name} {self.incarnation}").randrange(N_NONCES)
        self.replica = Replica(
            self.name, incarnation, self.address, self.facts, state, "1", self.seeds, self.disk.vote, nonce
        )
        self.world.log_trace(self.name, f"starts, incarnation {incarnation}, log up to {state.index}")
        self.stepper = self.world.make_stepper(self)
        self._pending_effects.append(self.stepper.start(self.now()))
        self._process_queues()
        self._tick(self.incarnation)
        self.discover_moved_peers()

    def kill(self) -> None:
        """Stop the node without cleanup, like SIGKILL."""
        self.world.log_trace(self.name, "is killed")
        self.is_alive = False
        self.disk.crash()
        self.world.disconnect(self)

    def sleep(self, seconds: float) -> None:
        """Like `freeze`, but the monotonic clock stops too, as it does when a machine sleeps."""
        self._skew -= seconds
        self.freeze(seconds)

    def freeze(self, seconds: float) -> None:
        """Suspend the node for `seconds`, like SIGSTOP followed by SIGCONT."""
        self.world.log_trace(self.name, "is frozen for", seconds)
        self.is_frozen = True
        incarnation = self.incarnation

        def thaw() -> None:
            if incarnation == self.incarnation and self.is_alive:
                self.is_frozen, self.resumed_at = False, self.world.now
                self._process_queues()

        self.world.call_later(seconds, thaw)

    def change_address(self, address: str) -> None:
        """Move to another address, whether the node is running or not."""
        self.world.log_trace(self.name, "moves to", address)
        self.address, self.facts = address, self.facts.model_copy(update={"addresses": (address,)})
        self.has_moved = True
        self.deliver(AddressChanged(address))

    def discover_moved_peers(self) -> None:
        """Receive the beacons of all peers, once the seed addresses may be stale."""
        nodes = self.world.nodes.values()
        if any(node.has_moved for node in nodes):
            self.deliver(PeersDiscovered(tuple(node.address for node in nodes if node is not self)))

    @property
    def is_idle(self) -> bool:
        """Whether the event loop runs and has handled every input."""
        return not (self.is_frozen or self._is_busy or self._inbox or self._pending_effects)

    def now(self) -> Now:
        return Now(self.world.now + self._skew, wall_time(self.world.now + self.clock_offset_seconds))

    def _tick(self, incarnation: int) -> None:
        if self.is_alive and incarnation == self.incarnation:
            if not self.is_frozen:
                self.monitors.tick()
                self.deliver(Tick())
                self.world.downtime.observe_processes()
                if self.world.links:  # A transfer needs a link of a known rate.
                    self.handoffs.tick()
            self.world.call_later(self.tick_seconds, lambda: self._tick(incarnation))

    # Event loop

    def deliver(self, replica_input: Input) -> None:
        """Queue an input for the replica, or drop it if the node is down."""
        if self.is_alive:
            self._inbox.append(replica_input)
            self._process_queues()

    def _process_queues(self) -> None:
        """Execute pending effects, then step queued inputs. A disk write blocks the loop until it completes."""
        while not self._is_busy and not self.is_frozen and (self._pending_effects or self._inbox):
            effects = (
                self._pending_effects.popleft() if self._pending_effects else self._step_replica(self._inbox.popleft())
            )
            self._persist_effects(effects)

    def _step_replica(self, replica_input: Input) -> Effects:
        self.world.steps += 1
        if isinstance(replica_input, CommandSubmitted):
            self.command_times[replica_input.submission.command_id] = self.world.now
        previous_index = self.replica.state.index
        effects = self.stepper.step(replica_input, self.now())
        index = self.replica.state.index
        if index != previous_index:
            self.world.downtime.observe(self.replica.state)
            ended = self.replica.state.ended_placements.items()
            self.deleted_placements |= {key for key, reason in ended if reason.is_requested}
            if index > self.disk.last_index and effects.reset_log is None:
                self.world.fail(f"{self.name} applied {index}, its disk holds {self.disk.last_index}")
            if index % HASH_EVERY == 0:
                state_hash, position = self.replica.state.hash(), (index, self.replica.state.term)
                if self.world.hashes.setdefault(position, state_hash) != state_hash:
                    self.world.fail(f"state of {self.name} at {index} differs from an earlier hash at that position")
        return effects

    def _persist_effects(self, effects: Effects) -> None:
        """Write the journal, vote and log records, then dispatch the remaining effects."""
        if effects.journal or effects.records or effects.vote is not None:
            self.world.rare_states.update(find_rare_states(self, effects))
        for entry in effects.journal:
            self.world.log_trace(self.name, "journal", entry.kind, entry.fields)
            self.world.epochs += entry.kind == "took over"
            if entry.kind == "undone":
                self.world.rolled_back_instances |= set(re.findall(r"i-\w+", str(entry.fields["why"])))
        if effects.vote is not None and not self.disk.write_vote(effects.vote):
            effects = self._withhold_unvoted(effects)
        if effects.reset_log is not None:
            self.world.log_trace(self.name, f"resets its log at {effects.reset_log.base_index}")
        for record in effects.records:
            self.world.log_trace(self.name, "append", record.index, record.event)
            self.routing_table.observe(record.event, self.now().at)
            if isinstance(record.event, InstanceCreated):
                self.world.placement_ids[record.event.instance.instance_id] = record.event.instance.placement_id
            if isinstance(record.event, InstanceDeleted):
                self.world.deleted_instances.add(record.event.instance_id)
        self._is_busy = True
        if effects.reset_log is not None or effects.records:
            self.disk.write(
                effects.reset_log,
                effects.log_repair,
                effects.records,
                lambda result: self._on_write_complete(effects, result),
            )
        else:
            self._dispatch_effects(effects)

    def _withhold_unvoted(self, effects: Effects) -> Effects:
        """Fail the appends and requests that depend on a vote that is not durable, and return the other effects."""
        if effects.records:
            self._pending_effects.append(self._step_replica(AppendFailed("read-only file system")))
        requests = (send for send in effects.messages if isinstance(send, SendRequest))
        self._inbox.extend(ResponseReceived(request.request_id, None, "request not sent") for request in requests)
        return replace(effects, records=[], messages=[send for send in effects.messages if isinstance(send, Subscribe)])

    def _on_write_complete(self, effects: Effects, result: Input | None) -> None:
        if result is not None:
            self._pending_effects.append(self._step_replica(result))
        self._dispatch_effects(effects)
        self._process_queues()

    def _dispatch_effects(self, effects: Effects) -> None:
        """Send messages, execute actions and respond to clients, in that order."""
        for send in effects.messages:
            self._send(send)
        for action in effects.actions:
            if isinstance(action, EndTask):
                self.world.log_trace(self.name, f"end {action.task_id}: {action.error}")
                self.task_outcomes.setdefault(action.task_id, action.code)
                self.end_chat(action.task_id, TaskStatus.CANCELLED if action.code == "cancelled" else TaskStatus.FAILED)
            else:
                self.world.log_trace(self.name, "action", action)
                self.executor.execute(action)
        for response in effects.responses:
            assert isinstance(response.reply_to, ClientReplyTarget)
            self.world.call_later(0.0, partial(response.reply_to.on_result, response.result))
        if effects.stop is not None:
            self.world.fail(f"{self.name} stopped unexpectedly: {effects.stop.reason}")
        self._is_busy = False

    def _send(self, send: Publish | SendRequest | SendResponse | Subscribe) -> None:
        match send:
            case Publish():
                self.world.publish(self, send)
            case SendRequest():
                self._inflight_requests.add(send.request_id)
                if isinstance(send.message, GetSnapshot):
                    send = replace(send, message=build_snapshot_request(self.disk))
                self.world.send_request(self, send)
            case Subscribe():
                self.world.subscribe(self, send)
            case SendResponse():
                reply_target, message = send.reply_to, send.message
                assert isinstance(reply_target, PeerReplyTarget)
                if isinstance(message, LogTail):
                    assert isinstance(reply_target.body, GetLogTail)
                    message = self.disk.read_tail(reply_target.body, message)
                if isinstance(message, Snapshot):
                    assert isinstance(reply_target.body, GetSnapshot)
                    message = attach_repair(self.disk, reply_target.body, message)
                reply_target.respond(message)

    # Inbound calls

    def receive_message(self, envelope: Envelope, topic: str, address: str) -> None:
        if self.is_alive and self.world.routes(self).accept(envelope, topic, address, self.world.now):
            self.deliver(MessageReceived(envelope))

    def receive_request(self, payload: bytes, respond: Callable[[Message], None]) -> None:
        envelope = decode_envelope(payload)
        self.deliver(RequestReceived(envelope, PeerReplyTarget(respond, envelope.body)))

    def receive_response(self, incarnation: int, request_id: int, payload: bytes | None, error: str) -> None:
        if self.is_alive and incarnation == self.incarnation and request_id in self._inflight_requests:
            self._inflight_requests.discard(request_id)
            self.deliver(ResponseReceived(request_id, decode_envelope(payload) if payload else None, error))

    def submit(
        self, submission: Submission, on_result: Callable[[CommandResult], None], timeout_seconds: float = 10.0
    ) -> None:
        self.deliver(CommandSubmitted(submission, ClientReplyTarget(on_result), timeout_seconds))

    # Chats

    def open_chat(self, task: GenerationTask) -> None:
        """Admit a task on the rank 0 node and forward it to the other ranks."""
        instance = self.replica.state.instances.get(task.instance_id)
        if not self.is_alive or instance is None or instance.shards[0].node_id != self.name:
            return
        # Forward first: the local task may end immediately, and its cancellation must not overtake its admission.
        for shard in instance.shards[1:]:
            self.send_data(shard.node_id, TaskAdmitted(task, is_owner=False))
        self.deliver(TaskAdmitted(task, is_owner=True))

    def cancel_chat(self) -> None:
        """Simulate a client disconnect by cancelling the first task this node owns."""
        for task_id, admission in self.replica.reconciler.admitted_tasks.items():
            if admission.is_owner:
                self.world.log_trace(self.name, "chat", task_id, "is cancelled")
                self.deliver(TaskCancelled(task_id))
                return

    def end_chat(self, task_id: str, status: TaskStatus) -> None:
        """Finish a task locally. If it did not complete, the owner cancels it on the other nodes."""
        admission = self.replica.reconciler.admitted_tasks.get(task_id)
        self.executor.drop_task(task_id)
        if admission is None:
            return
        self.task_outcomes.setdefault(task_id, status)
        finished_task = admission.task.model_copy(update={"task_status": status, "tokens": 3})
        if self.task_outcomes[task_id] == "runner_failed":
            finished_task = finished_task.model_copy(update={"is_runner_fault": True})
        if admission.is_owner and status == TaskStatus.COMPLETE:
            timing = RequestTiming(decode_seconds=32 * self.token_seconds)
            timing = add_speed_sample(self.replica.state, admission.task.instance_id, timing, Usage(tokens=33))
            finished_task = finished_task.model_copy(update={"timing": timing})
        self.deliver(TaskEnded(finished_task))
        if admission.is_owner and status != TaskStatus.COMPLETE:
            for name in self.world.nodes:
                if name != self.name:
                    self.send_data(name, TaskCancelled(task_id))

    def send_data(self, name: str, replica_input: Input) -> None:
        """Send an input over the ordered data channel, retrying until it arrives or the target restarts."""
        queue = self.data_queues.setdefault(name, [])
        queue.append((self.world.nodes[name].incarnation, replica_input))
        if len(queue) == 1:
            incarnation = self.incarnation
            self.world.call_later(0.01, lambda: self._deliver_next_data_message(name, incarnation))

    def _deliver_next_data_message(self, name: str, incarnation: int) -> None:
        if incarnation != self.incarnation or not self.is_alive:
            return
        target, queue = self.world.nodes[name], self.data_queues[name]
        if target.incarnation == queue[0][0] and not (self.world.can_connect(self.name, name) and target.is_alive):
            self.world.call_later(0.5, lambda: self._deliver_next_data_message(name, incarnation))
            return
        target_incarnation, replica_input = queue.pop(0)
        if target.is_alive and target.incarnation == target_incarnation:
            target.deliver(replica_input)
        if queue:
            self.world.call_later(0.01, lambda: self._deliver_next_data_message(name, incarnation))
