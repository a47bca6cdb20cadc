"""Lasting impairments in an otherwise calm cluster, where the invariants can have deadlines."""

from collections import Counter
from collections.abc import Sequence

from exo_cli.engine.core.desired_state import PAUSE_SECONDS
from exo_cli.engine.core.events import By, NodeTimedOut, Record
from exo_cli.engine.core.health import Condition
from exo_cli.engine.core.protocol.commands import Submission
from exo_cli.engine.core.protocol.link_json import link_problem_items
from exo_cli.engine.core.protocol.log_format import decode_line
from exo_cli.engine.core.scheduler.decider import orphan_cleanup_commands
from exo_cli.engine.core.state import is_serving
from tests.sim.hardware import find_card
from tests.sim.impairments import IMPAIRMENTS, set_impairment
from tests.sim.invariants import check_all
from tests.sim.node import SimNode
from tests.sim.workload import Clients, resolve_placement
from tests.sim.world import InvariantViolationError, World
from tests.support.builders import make_place_command

DEADLINE_SECONDS = 30
SETTLE_SECONDS = 20
"""How long after the deadline the log may still grow, as instances move and links are measured."""
STEADY_SECONDS = 25
RECOVERY_SECONDS = 90
POLL_SECONDS = 1

Fault = tuple[str, str]
"""A node's name and a key of `IMPAIRMENTS`."""


def list_conditions(node: SimNode) -> list[Condition]:
    """Return what `exo status` would list on a node."""
    return [*node.replica.list_conditions(node.now().seconds), *node.monitors.board.conditions]


class LastingFaults:
    """A cluster that serves a model on up to two nodes. Every second, it checks that no condition is a false alarm."""

    def __init__(self, world: World) -> None:
        self.world, self.clients, self.nodes = world, Clients(world), list(world.nodes.values())
        self.faults: list[Fault] = []
        self._suspects: set[str] = set()
        self._first_line, world.has_impairments = 0, True
        for node in self.nodes:
            node.start()
        self.run(6)
        self.place("good", min_nodes=min(2, len(self.nodes)))
        self.run(6)

    def place(self, model: str, **options: object) -> None:
        command = make_place_command(find_card(self.world, model), **options)
        self.clients.send(resolve_placement(self.nodes[0], command))

    def run(self, seconds: int) -> None:
        for _ in range(0, seconds, POLL_SECONDS):
            self.world.run(self.world.now + POLL_SECONDS)
            for node in self.nodes:
                for condition in list_conditions(node) if node.is_alive else ():
                    if self._suspects.isdisjoint({condition.node_id, condition.peer_id, condition.observer_id}):
                        self.world.fail(f"{node.name} lists a condition without a fault: {condition}")

    def inject(self, faults: Sequence[Fault]) -> None:
        """Start faults, and give the cluster a request and large records, without which some have no effect."""
        self._first_line = len(self.world.log_lines)
        for name, kind in faults:
            self.faults.append((name, kind))
            self._suspects.add(name)
            set_impairment(self.world.nodes[name], kind, True)
        self.clients.start_chat(self.world.rng.choice(self.nodes))
        self.place("other")

    def list_events(self) -> list[object]:
        """Return the events that any master has logged since the faults began."""
        records = map(decode_line, list(self.world.log_lines.values())[self._first_line :])
        return [record.event for record in records if isinstance(record, Record)]

    def check_reported(self) -> None:
        """Check that every node fails its health check, unless the cluster works in spite of the faults."""
        for node in self.nodes:
            if node.is_alive and not self._reports_problem(node) and (reason := self._find_outage(node)):
                self.world.fail(f"{node.name} reports no problem, but {reason}")

    def _reports_problem(self, node: SimNode) -> bool:
        replica, link = node.replica, node.replica.follower.link
        is_following = link.phase == "following" and replica.follower.hears_master(node.now().seconds)
        is_connected = replica.is_member and (replica.is_master or is_following)
        if replica.blocking_voters(node.now().seconds):
            return True
        problems = (list_conditions(node), replica.state.pending_placements, [*link_problem_items(replica.state)])
        return not is_connected or node.disk.failed_at > 0 or any(problems)

    def _find_outage(self, node: SimNode) -> str:
        """Return what is wrong with the members of a node's cluster, or "" if it has healed."""
        state = node.replica.state
        for name, kind in self.faults:
            processes = self.world.nodes[name].executor.processes.values()
            if name in state.nodes and (kind != "stalled_runner" or any(each.is_suspended for each in processes)):
                return f"member {name} has the fault {kind}"
        for name in state.nodes:
            if self.world.nodes[name].replica.state.term != state.term:
                return f"member {name} is in another term"
        return "" if all(is_serving(state, item) for item in state.instances.values()) else "a model is not serving"

    def _has_running_timer(self) -> bool:
        """Return whether a master is waiting to clean up an orphan, or to end the pause of a lost instance."""
        for node in self.nodes:
            state = node.replica.state
            has_pause = any(pending.is_paused for pending in state.pending_placements.values())
            if node.is_alive and node.replica.is_master and (has_pause or any(orphan_cleanup_commands(state))):
                return True
        return False

    def check_steady(self) -> None:
        """Check that the log has stopped growing, and that no master has removed a node repeatedly."""
        n_lines = len(self.world.log_lines)
        n_answers = len(self.clients.results)
        had_timer = self._has_running_timer()
        self.run(STEADY_SECONDS)
        if len(self.clients.results) > n_answers:  # A client has only now found a master, so its model loads first.
            self.run(SETTLE_SECONDS)
            n_lines = len(self.world.log_lines)
            self.run(STEADY_SECONDS)
        if any(kind == "packet_loss" for _, kind in self.faults):
            return
        if had_timer and len(self.world.log_lines) > n_lines:  # Let every such timer expire, and measure again.
            self.run(int(PAUSE_SECONDS) + SETTLE_SECONDS)
            n_lines = len(self.world.log_lines)
            self.run(STEADY_SECONDS)
        if grown := len(self.world.log_lines) - n_lines:
            self.world.fail(f"the log grew by {grown} records while the faults were steady")
        removals = Counter(event.node_id for event in self.list_events() if isinstance(event, NodeTimedOut))
        if flapping := [name for name, count in removals.items() if count > len(self.nodes)]:
            self.world.fail(f"{flapping} flapped between lost and joined")

    def end_faults(self) -> None:
        while self.faults:
            name, kind = self.faults.pop()
            set_impairment(self.world.nodes[name], kind, False)

    def flap(self, faults: Sequence[Fault], n_times: int) -> None:
        for _ in range(n_times):
            self.inject(faults)
            self.run(self.world.rng.randint(1, 12))
            self.end_faults()
            self.run(self.world.rng.randint(1, 12))

    def recover(self) -> None:
        """End the faults, and check that all conditions clear and every placement serves again."""
        self.end_faults()
        deadline = self.world.now + RECOVERY_SECONDS
        while True:
            self.run(5)
            try:
                if self.clients.commands.keys() <= self.clients.results.keys() or self.world.now >= deadline:
                    return check_all(self.world, self.clients)
            except InvariantViolationError:
                if self.world.now >= deadline:
                    raise

    def endure(self, faults: Sequence[Fault]) -> None:
        """Run faults from start to end, with every check."""
        self.inject(faults)
        # Without a quorum, no answer would tell `check_steady` that the client has reached the master late.
        command_id, command = [*self.clients.commands.items()][-1]
        for node in self.nodes:
            if node.is_alive and node.replica.is_master and node.replica.state.is_strict:
                node.submit(Submission(command_id=command_id, by=By(node=node.name), command=command), lambda _: None)
        self.run(DEADLINE_SECONDS)
        self.check_reported()
        self.run(SETTLE_SECONDS)
        self.check_steady()
        self.check_reported()
        self.recover()


def run_lasting_faults(world: World) -> None:
    """Inject one or two random impairments, or one on every node. They may come and go before they stay."""
    cluster, rng, names = LastingFaults(world), world.rng, list(world.nodes)
    kinds = [kind for kind in IMPAIRMENTS if len(names) > 1 or "disk" in kind or kind == "failing_appends"]
    faults = [(rng.choice(names), rng.choice(kinds)) for _ in range(rng.choice([1, 1, 2]))]
    if world.chance(0.1):
        faults = [(name, faults[0][1]) for name in names]
    cluster.flap(faults, rng.choice([0, 0, 0, 3]))
    cluster.endure(faults)
