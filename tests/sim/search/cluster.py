"""A simulated cluster with fixed delays, which stops at each vote, append and snapshot so that a fault can strike."""

import heapq
from collections import deque
from functools import partial
from random import Random

from exo_cli.engine.core.consensus.effects import Effects, PeersRestored
from exo_cli.engine.core.consensus.failure_detector import HEARTBEAT_INTERVAL_SECONDS, SUSPECT_SECONDS
from exo_cli.engine.core.consensus.terms import next_term
from exo_cli.engine.core.events import By, RunnerStatusUpdated
from exo_cli.engine.core.protocol.commands import Command, Submission
from exo_cli.engine.core.protocol.messages import CommandResult
from tests.sim.invariants import check_all
from tests.sim.node import SimNode
from tests.sim.search.faults import CUTS, HEAL_ALL, Fault, list_faults
from tests.sim.workload import Clients
from tests.sim.world import World
from tests.support.builders import MIB, make_node_facts

START_STAGGER_SECONDS = 0.07
BLIP_SECONDS = 0.8


class _MeanDelays(Random):
    def uniform(self, low: float, high: float) -> float:
        return (low + high) / 2


class _Node(SimNode):
    @property
    def tick_seconds(self) -> float:
        """Tick once per heartbeat, and during a long wait just often enough not to be suspected."""
        is_waiting = self.world.now - self.world.changed_at > 2 * SUSPECT_SECONDS
        return 0.9 * SUSPECT_SECONDS if is_waiting else 1.01 * HEARTBEAT_INTERVAL_SECONDS

    def start(self) -> None:
        """Like a real node, restart without `--peer`, but with the saved addresses of its peers."""
        has_cluster = self.disk.last_index >= 0
        if has_cluster:
            self.seeds = ()
        super().start()
        if has_cluster:
            self.deliver(PeersRestored(tuple(node.address for node in self.world.nodes.values() if node is not self)))

    def _persist_effects(self, effects: Effects) -> None:
        if effects.records or effects.vote is not None or effects.reset_log is not None:
            self.world.observe_write(self, effects)
        super()._persist_effects(effects)


class Cluster(World):
    """`n0` founds the cluster, and `n1` has the most memory.

    Attributes:
        faults: When each active fault began.
        path: The injections so far as `EVENT:FAULT`, where `EVENT` counts the simulator's events.
        write: The node and the kind of the write at which the cluster has stopped.
        changed_at: The time of the last injection, or of the last write to a working disk.
    """

    def __init__(self, n_nodes: int, is_strict: bool) -> None:
        super().__init__(seed=0)
        self.rng, self.trace = _MeanDelays(0), deque(maxlen=0)
        self.is_strict, self.clients = is_strict, Clients(self)
        self.faults: dict[Fault, float] = {}
        self.path: list[str] = []
        self.write: tuple[str, str] | None = None
        self.n_events, self.changed_at = 0, 0.0
        for index in range(n_nodes):
            node = self.nodes[f"n{index}"] = _Node(self, f"n{index}", ("n0:7101",) if index else ())
            facts = make_node_facts(node.name, memory_bytes=(4096 if index == 1 else 2048) * MIB)
            node.facts = facts.model_copy(update={"founds_strict": is_strict or None})
            self.run(self.now + START_STAGGER_SECONDS)
            node.start()

    def submit(self, command: Command) -> None:
        """Send a command through the last node, once."""
        *_, node = self.nodes.values()
        submission = Submission(command_id=command.type, by=By(node=node.name), command=command)
        node.submit(submission, partial(self._record_result, command))

    def _record_result(self, command: Command, result: CommandResult) -> None:
        self.clients.commands[result.command_id] = command
        self.clients.record_result(result.command_id, result)

    def step(self) -> None:
        self.write = None
        self.n_events += 1
        if not self._queue:  # Every node is down.
            self.now += 1
            return
        self.now, _, callback = heapq.heappop(self._queue)
        callback()

    def run_to_write(self, quiet_seconds: float) -> bool:
        """Run until a node writes and return True, or until nothing has changed for `quiet_seconds`."""
        while self.now < self.changed_at + quiet_seconds:
            self.step()
            if self.write:
                return True
        return False

    def observe_write(self, node: SimNode, effects: Effects) -> None:
        """Stop after this event, and check the safety rules that `Disk` and `SimNode` leave to the end of a run."""
        if effects.records:
            event = effects.records[0].event
            self.write = (node.name, event.runner_status.type if isinstance(event, RunnerStatusUpdated) else event.type)
        else:
            self.write = (node.name, "vote" if effects.reset_log is None else "snapshot")
        if not node.disk.is_read_only:
            self.changed_at = max(self.changed_at, self.now)
        vote, previous = effects.vote, node.disk.vote
        if vote and vote.candidate and vote != previous and vote.term < next_term(previous.term):
            self.fail(f"{node.name} votes {vote} after {previous}")
        if self.is_strict and self.epochs:
            self.fail("a strict cluster started a new epoch without quorum")
        if any(entry.kind == "elected" for entry in effects.journal):
            for command_id, result in self.clients.results.items():
                if self.clients.is_durable(result) and command_id not in node.replica.state.outcomes:
                    self.fail(f"{node.name} is elected without the acknowledged {command_id}")

    def list_new_faults(self) -> list[Fault]:
        """Return the faults that can start now: those of the writing node, or at rest those of any."""
        names = [self.write[0]] if self.write else self.nodes
        running = [name for name, node in self.nodes.items() if node.is_alive and not node.is_frozen]
        faults = (fault for name in names if name in running for fault in list_faults(name, self.nodes))
        return [fault for fault in faults if fault not in self.faults]

    def inject(self, fault: Fault) -> None:
        """Start a fault, or heal it if it is active."""
        if fault == HEAL_ALL:
            for active in list(self.faults):
                self.inject(active)
            return
        node, is_on = self.nodes[fault.node], fault not in self.faults
        self.path.append(f"{self.n_events}:{fault}")
        self.log_trace("", "FAULT" if is_on else "HEAL", fault)
        self.changed_at = self.now
        began_at = self.faults.pop(fault, self.now)
        if is_on and fault.kind not in {"restart", "blip"}:
            self.faults[fault] = self.now
        self._cut_links()
        match fault.kind:
            case "blip":
                self.partitions |= fault.list_cut_links(self.nodes)
                self.call_later(BLIP_SECONDS, self._cut_links)
                self.changed_at += BLIP_SECONDS
            case "restart":
                node.kill()
                node.start()
            case "crash" if is_on:
                node.kill()
            case "crash":
                node.start()
            case "sleep" if is_on:
                node.is_frozen = True
            case "sleep":
                node._skew -= self.now - began_at
                node.freeze(0)
            case "full_disk":
                node.disk.is_read_only = is_on

    def _cut_links(self) -> None:
        self.partitions = {link for fault in self.faults for link in fault.list_cut_links(self.nodes)}

    def check_settled(self) -> None:
        """Check every invariant if no fault is active, or else that the healthy nodes work together if they may."""
        if not self.faults:
            check_all(self, self.clients)
            return
        faulty = {fault.node for fault in self.faults}
        healthy = {name: node.replica for name, node in self.nodes.items() if name not in faulty}
        states = [replica.state for replica in healthy.values()]
        if not any(name in replica.state.nodes for name, replica in healthy.items()):
            return  # Only members can lead.
        if self.is_strict and any(2 * len(healthy.keys() & state.voters) <= len(state.voters) for state in states):
            return
        if any(fault.kind in CUTS for fault in self.faults):
            if not any(node.is_alive and not node.is_frozen and node.replica.is_master for node in self.nodes.values()):
                self.fail("no node is master")
        elif sum(replica.is_master for replica in healthy.values()) != 1:
            self.fail(f"the healthy nodes {list(healthy)} do not have one master")
        elif len({(state.term, state.index) for state in states if state.nodes}) > 1:
            self.fail(f"the healthy nodes {list(healthy)} have different logs")
