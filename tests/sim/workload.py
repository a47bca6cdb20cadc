"""Seeded client workload and fault injection."""

from dataclasses import dataclass, field

from exo_cli.engine.core.events import By
from exo_cli.engine.core.protocol.commands import (
    Command,
    CordonNode,
    DeleteInstance,
    PlaceInstance,
    PromoteNode,
    RestartInstance,
    Submission,
    UncordonNode,
)
from exo_cli.engine.core.protocol.messages import CommandResult
from exo_cli.engine.core.runners import SERVING
from tests.sim.node import Shell
from tests.sim.world import World
from tests.support.builders import MIB, a_card, a_task, a_wish

KINDS = ("kill", "cut", "disk", "runner", "freeze", "files", "blackout", "wipe", "clock", "nothing")
RULED = 0.15
MODELS = ("good", "good", "other", "big", "bad-load", "bad-download")


@dataclass
class Clients:
    """Simulated clients that issue random operations and record each command and its result."""

    world: World
    answers: dict[str, CommandResult] = field(default_factory=dict)
    commands: dict[str, Command] = field(default_factory=dict)
    chats: int = 0

    def act(self) -> None:
        rng = self.world.rng
        node = self._somebody()
        if node is None:
            return
        instances = list(node.replica.state.instances)
        kind = rng.choice(["place", "place", "delete", "chat", "chat", "chat", "cancel", "restart"])
        kind = "admin" if self.world.admin_operations and rng.random() < RULED else kind
        if kind == "place":
            self.send(self._wish())
        elif kind == "chat":
            self._chat(node)
        elif kind == "admin":
            self.send(self._rule(node))
        elif kind == "cancel":
            node.cancel_chat()
        elif instances:
            instance_id = rng.choice(instances)
            self.send(
                DeleteInstance(instance_id=instance_id)
                if kind == "delete"
                else RestartInstance(instance_id=instance_id)
            )

    def _somebody(self) -> Shell | None:
        alive = [member for member in self.world.nodes.values() if member.is_alive]
        return self.world.rng.choice(alive) if alive else None

    def _rule(self, node: Shell) -> Command:
        """Return a random promote, cordon or uncordon command."""
        rng, cordoned = self.world.rng, sorted(node.replica.state.cordons)
        name = rng.choice([*self.world.nodes])
        if rng.random() < 0.4:
            return PromoteNode(node_id=name)
        if cordoned:
            return UncordonNode(node_id=rng.choice(cordoned))
        return CordonNode(node_id=name, ends_after_seconds=rng.choice([None, None, 5.0]))

    def _wish(self) -> PlaceInstance:
        name = self.world.rng.choice(MODELS)
        card = a_card(name, layer_bytes=(200 if name == "big" else 10) * MIB)
        return a_wish(
            card, min_nodes=self.world.rng.randint(1, min(3, len(self.world.nodes))), new=self.world.chance(0.3)
        )

    def send(self, command: Command) -> None:
        """Submit a command through random live nodes, retrying with the same ID until the result is final."""
        command_id = f"cmd-{len(self.commands)}"
        self.commands[command_id] = command
        self._ask(command_id)
        if self.world.chance(0.1):
            self._ask(command_id)

    def _ask(self, command_id: str) -> None:
        if command_id in self.answers:
            return
        node = self._somebody()
        if node is None:
            self.world.later(0.5, lambda: self._ask(command_id))
            return
        incarnation, responses = node.incarnation, []

        def hear(answer: CommandResult) -> None:
            if responses:
                self.world.fail(f"{command_id} got two responses")
            responses.append(answer)
            self.world.note("cli", f"{command_id} {answer.status} {answer.changed} {answer.subject} {answer.index}")
            if answer.status == "unknown" or (answer.refusal is not None and answer.refusal.code == "read_only"):
                self.world.later(0.1, lambda: self._ask(command_id))
            else:
                self._keep(command_id, answer)

        def watch() -> None:
            if node.incarnation != incarnation or not node.is_alive:
                if not responses:
                    self._ask(command_id)
            elif not responses and not node.is_frozen and self.world.now > max(submitted_at, node.thawed) + 12.0:
                self.world.fail(f"{command_id} got no response from {node.name} within its deadline")
            elif not responses:
                self.world.later(0.5, watch)

        submitted_at = self.world.now
        self.world.note("cli", f"{command_id} to {node.name}: {self.commands[command_id].type}")
        by = By(node=node.name, client="sim")
        node.submit(Submission(command_id=command_id, by=by, command=self.commands[command_id]), hear)
        self.world.later(0.5, watch)

    def _keep(self, command_id: str, answer: CommandResult) -> None:
        earlier = self.answers.setdefault(command_id, answer)
        changes = [
            outcome for outcome in (earlier, answer) if outcome.status == "committed" and outcome.changed != "unchanged"
        ]
        is_durable = earlier.replicated and not self.world.epochs
        if is_durable and len({(outcome.index, outcome.subject) for outcome in changes}) > 1:
            self.world.fail(f"{command_id} has conflicting results {earlier} and {answer}")

    def _chat(self, node: Shell) -> None:
        state = node.replica.state
        ready = [
            candidate
            for candidate in state.instances.values()
            if all(
                runner_id in state.runners and state.runners[runner_id].status.type in SERVING
                for runner_id in candidate.runner_ids
            )
        ]
        if not ready:
            return
        instance = self.world.rng.choice(ready)
        self.chats += 1
        task = a_task(f"t-{self.chats}", instance.instance_id, client="sim")
        target = self.world.nodes[instance.shards[0].node_id]
        if not self.world.is_cut(node.name, target.name):
            self.world.note("cli", f"{task.task_id} on {instance.instance_id} at {target.name}")
            self.world.later(0.01, lambda: target.open_chat(task))


class Fate:
    """Injects a seed-dependent mix of network, disk, clock and process faults."""

    def __init__(self, world: World) -> None:
        self.world = world
        rng = world.rng
        world.drop = rng.choice([0.0, 0.0, 0.05, 0.3])
        world.repeat = rng.choice([0.0, 0.1])
        world.slow = rng.choice([0.0, 0.0, 0.02, 0.1])
        world.delay_seconds = rng.choice([0.005, 0.05, 0.3])
        for node in world.nodes.values():
            node.disk.slow = rng.choice([0.0, 0.0, 0.1])
        self.kinds = rng.sample([*KINDS], k=rng.randint(1, len(KINDS)))

    def strike(self) -> None:
        world, rng = self.world, self.world.rng
        node = rng.choice(list(world.nodes.values()))
        kind = rng.choice(self.kinds)
        if kind == "kill" and node.is_alive:
            node.kill()
            world.later(rng.choice([0.05, 1.0, 4.0, 15.0, 15.0]), lambda: self._revive(node))
        elif kind == "cut" and len(world.nodes) > 1:
            self._cut(node)
        elif kind == "blackout":
            self._black_out()
        elif kind == "wipe" and len(world.nodes) > 1:
            self._wipe(node)
        elif kind == "clock":
            node.clock_seconds += rng.uniform(-5000, 5000)
        elif kind == "freeze" and node.is_alive and not node.is_frozen:
            node.freeze(rng.choice([0.3, 2.0, 6.0, 14.0]))
        elif kind == "files":
            world.note(node.name, "model files deleted")
            node.files.clear()
        elif kind == "disk":
            world.note(node.name, "disk fails")
            node.disk.is_failing = True
            world.later(rng.uniform(0.1, 4.0), lambda: self._mend(node))
        elif kind == "runner" and node.is_alive and node.executor.processes:
            process = rng.choice(list(node.executor.processes.values()))
            world.note(node.name, f"runner {process.runner_id} is killed")
            node.executor.crash(process)

    def _cut(self, node: Shell) -> None:
        world = self.world
        peers = [peer for peer in world.nodes if peer != node.name]
        targets = peers if world.chance(0.5) else [world.rng.choice(peers)]
        pairs = {(node.name, peer) for peer in targets} if world.chance(0.7) else set()
        pairs |= {(peer, node.name) for peer in targets} if world.chance(0.7) or not pairs else set()
        world.note(node.name, f"is partitioned from {' '.join(targets)}")
        world.cuts |= pairs
        world.later(world.rng.choice([0.5, 3.0, 8.0, 20.0, 20.0]), lambda: self._heal(pairs))

    def _heal(self, pairs: set[tuple[str, str]]) -> None:
        self.world.note("", f"healed: {sorted(pairs)}")
        self.world.cuts -= pairs

    def _black_out(self) -> None:
        """Kill every node and restart each after a random delay."""
        self.world.note("", "blackout")
        for node in self.world.nodes.values():
            if node.is_alive:
                node.kill()
            self.world.later(self.world.rng.uniform(0.5, 6.0), lambda node=node: self._revive(node))

    def _wipe(self, node: Shell) -> None:
        """Kill the node, erase its disk and restart it later. Voters and the seed node are exempt."""
        voters = {
            name for member in self.world.nodes.values() if member.incarnation for name in member.replica.state.voters
        }
        if node.is_alive and node.seeds and node.name not in voters:
            node.kill()
            node.disk.wipe()
            self.world.later(self.world.rng.choice([0.5, 15.0]), lambda: self._revive(node))

    def _revive(self, node: Shell) -> None:
        if not node.is_alive:
            node.start()

    def _mend(self, node: Shell) -> None:
        self.world.note(node.name, "disk recovered")
        node.disk.is_failing = False

    def stop(self) -> None:
        """Clear network and disk faults and restart all stopped nodes."""
        world = self.world
        world.note("", "faults stop")
        world.drop = world.repeat = world.slow = 0.0
        world.cuts.clear()
        for node in world.nodes.values():
            node.disk.is_failing, node.disk.slow = False, 0.0
            self._revive(node)
