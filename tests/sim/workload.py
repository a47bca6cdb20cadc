"""Seeded client workload and fault injection."""

from dataclasses import dataclass, field
from functools import partial
from random import Random

from exo_cli.engine.core.desired_state import desired_instances
from exo_cli.engine.core.events import By
from exo_cli.engine.core.placement.engines import AUTO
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
from tests.sim.chats import SimChat
from tests.sim.executor import SimRunner
from tests.sim.hardware import find_card, list_shared_hosts
from tests.sim.impairments import IMPAIRMENTS, set_impairment
from tests.sim.node import SimNode
from tests.sim.world import World
from tests.support.builders import make_place_command
from tests.support.machines import resolve_engine

FAULT_KINDS = ("kill", "cut", "disk", "runner", "freeze", "files", "blackout", "wipe", "clock", "nothing")
ADMIN_PROBABILITY = 0.15
MODELS = ("good", "good", "other", "big", "bad-load", "bad-download")
GGUF_MODELS = ("small-gguf", "moe-gguf")


def resolve_placement(node: SimNode, command: PlaceInstance) -> PlaceInstance:
    """Apply the placement policy to the node's own view of the cluster, as the `place` RPC does."""
    return resolve_engine(node.replica.state, command)


@dataclass
class Clients:
    """Simulated clients that issue random operations and record each command and its result."""

    world: World
    results: dict[str, CommandResult] = field(default_factory=dict)
    commands: dict[str, Command] = field(default_factory=dict)
    chat_count: int = 0
    chats: list[SimChat] = field(default_factory=list)

    def run_random_operation(self) -> None:
        rng = self.world.rng
        node = self._pick_live_node()
        if node is None:
            return
        instances = [instance.instance_id for instance in desired_instances(node.replica.state)]
        kind = rng.choice(["place", "place", "delete", "chat", "chat", "chat", "cancel", "restart"])
        kind = "admin" if self.world.admin_operations and rng.random() < ADMIN_PROBABILITY else kind
        if kind == "place":
            self.send(resolve_placement(node, self._make_place_command()))
        elif kind == "chat":
            self.start_chat(node)
        elif kind == "admin":
            self.send(self._make_admin_command(node))
        elif kind == "cancel":
            node.cancel_chat()
        elif instances:
            instance_id = rng.choice(instances)
            drain = self.world.has_hardware and len(self.commands) % 2 == 0  # Mutations pin the other seeds.
            self.send(
                DeleteInstance(instance_id=instance_id, drain=drain)
                if kind == "delete"
                else RestartInstance(instance_id=instance_id)
            )

    def _pick_live_node(self) -> SimNode | None:
        alive = [member for member in self.world.nodes.values() if member.is_alive]
        return self.world.rng.choice(alive) if alive else None

    def _make_admin_command(self, node: SimNode) -> Command:
        """Return a random promote, cordon or uncordon command."""
        rng, cordoned = self.world.rng, sorted(node.replica.state.cordons)
        name = rng.choice([*self.world.nodes])
        if rng.random() < 0.4:
            return PromoteNode(node_id=name)
        if cordoned:
            return UncordonNode(node_id=rng.choice(cordoned))
        return CordonNode(node_id=name, ends_after_seconds=rng.choice([None, None, 5.0]))

    def _make_place_command(self) -> PlaceInstance:
        name = self.world.rng.choice(MODELS + GGUF_MODELS if self.world.has_hardware else MODELS)
        return make_place_command(
            find_card(self.world, name),
            engine="llamacpp" if name in GGUF_MODELS else AUTO,  # Only llama.cpp can size a card without headers.
            min_nodes=self.world.rng.randint(1, min(3, len(self.world.nodes))),
            strategy="auto" if len(self.commands) % 2 else None,  # The default, and what older declarations have.
            new=self.world.chance(0.3),
            reschedule=self.world.chance(0.9),
            context_tokens=self.world.rng.choice([None, 4096, 32_768]) if self.world.has_hardware else None,
        )

    def send(self, command: Command) -> None:
        """Submit a command through random live nodes, retrying with the same ID until the result is final."""
        command_id = f"cmd-{len(self.commands)}"
        self.commands[command_id] = command
        self._submit(command_id)
        if self.world.chance(0.1):
            self._submit(command_id)

    def _submit(self, command_id: str) -> None:
        if command_id in self.results:
            return
        node = self._pick_live_node()
        if node is None:
            self.world.call_later(0.5, lambda: self._submit(command_id))
            return
        incarnation, responses = node.incarnation, []

        def on_result(result: CommandResult) -> None:
            if responses:
                self.world.fail(f"{command_id} got two responses")
            responses.append(result)
            self.world.log_trace(
                "cli", f"{command_id} {result.status} {result.changed} {result.subject} {result.index}"
            )
            if result.status == "unknown" or (result.refusal is not None and result.refusal.code == "read_only"):
                self.world.call_later(0.1, lambda: self._submit(command_id))
            else:
                self.record_result(command_id, result)

        def is_blocked() -> bool:
            return node.is_frozen or node.disk.is_hung

        def check_deadline() -> None:
            started_at = max(submitted_at, node.resumed_at, node.command_times.get(command_id, 0.0))
            if node.incarnation != incarnation or not node.is_alive:
                if not responses:
                    self._submit(command_id)
            elif not responses and not is_blocked() and self.world.now > started_at + 12.0:
                self.world.fail(f"{command_id} got no response from {node.name} within its deadline")
            elif not responses:
                self.world.call_later(0.5, check_deadline)

        submitted_at = self.world.now
        self.world.log_trace("cli", f"{command_id} to {node.name}: {self.commands[command_id].type}")
        by = By(node=node.name, client="sim")
        node.submit(Submission(command_id=command_id, by=by, command=self.commands[command_id]), on_result)
        self.world.call_later(0.5, check_deadline)

    def record_result(self, command_id: str, result: CommandResult) -> None:
        """Keep a command's first result, or its durable one. Two durable results must agree."""
        earlier = self.results.setdefault(command_id, result)
        if not self.is_durable(result):
            return
        if not self.is_durable(earlier):
            self.results[command_id] = result
        elif (earlier.index, earlier.subject) != (result.index, result.subject):
            self.world.fail(f"{command_id} has conflicting results {earlier} and {result}")

    def is_durable(self, result: CommandResult) -> bool:
        """Return whether a result is a change that cannot be rolled back, unlike one by a deposed master."""
        is_change = result.status == "committed" and result.changed != "unchanged"
        return is_change and bool(result.replicated) and not self.world.epochs and not self.world.restores

    def start_chat(self, node: SimNode) -> None:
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
        self.chat_count += 1
        self.chats.append(SimChat(node, f"t-{self.chat_count}", instance))


class FaultInjector:
    """Injects a seed-dependent mix of network, disk, clock and process faults."""

    def __init__(self, world: World) -> None:
        self.world = world
        rng = world.rng
        world.drop_probability = rng.choice([0.0, 0.0, 0.05, 0.3])
        world.duplicate_probability = rng.choice([0.0, 0.1])
        world.slow_probability = rng.choice([0.0, 0.0, 0.02, 0.1])
        world.delay_seconds = rng.choice([0.005, 0.05, 0.3])
        for node in world.nodes.values():
            node.disk.slow_probability = rng.choice([0.0, 0.0, 0.1])
        self.kinds = rng.sample([*FAULT_KINDS], k=rng.randint(1, len(FAULT_KINDS)))
        self._impairments: list[tuple[SimNode, str]] = []
        self._changes_addresses = world.admin_operations and Random(f"roaming {world.seed}").random() < 1 / 3
        if self._changes_addresses:  # nodes with no log and a stale seed would found a second cluster
            self.kinds = ["nothing" if kind == "wipe" else kind for kind in self.kinds]

    def inject_random_fault(self) -> None:
        world, rng = self.world, self.world.rng
        node = rng.choice(list(world.nodes.values()))
        kind = rng.choice(self.kinds)
        if self._changes_addresses and world.chance(0.2):
            self._change_address(node)
        elif kind == "kill" and node.is_alive:
            node.kill()
            world.call_later(rng.choice([0.05, 1.0, 4.0, 15.0, 15.0]), lambda: self._restart(node))
        elif kind == "cut" and len(world.nodes) > 1:
            self._partition(node)
        elif kind == "blackout":
            self._simulate_power_outage()
        elif kind == "wipe" and len(world.nodes) > 1:
            self._wipe(node)
        elif kind == "clock":
            node.clock_offset_seconds += rng.uniform(-5000, 5000)
        elif kind == "freeze" and node.is_alive and not node.is_frozen:
            node.freeze(rng.choice([0.3, 2.0, 6.0, 14.0]))
        elif kind == "files":
            world.log_trace(node.name, "model files deleted")
            node.files.clear()
        elif kind == "disk":
            world.log_trace(node.name, "disk fails")
            node.disk.is_failing = True
            world.call_later(rng.uniform(0.1, 4.0), lambda: self._repair_disk(node))
        elif kind == "runner" and node.is_alive and node.executor.processes:
            process = rng.choice(list(node.executor.processes.values()))
            self._break_runner(node, process)

    def _break_runner(self, node: SimNode, process: SimRunner) -> None:
        """Kill a runner, or make it stale. Seeds without hardware are pinned by mutations, so they only kill."""
        process.is_stale = self.world.has_hardware and self.world.chance(0.5)
        self.world.log_trace(node.name, f"runner {process.runner_id} is {'stale' if process.is_stale else 'killed'}")
        if not process.is_stale:
            node.executor.crash(process)

    def schedule_impairments(self, until: float) -> None:
        """Start up to three random impairments, and throttle nodes that share a host. Some last until `stop`."""
        world, rng = self.world, self.world.rng
        for _ in range(rng.randint(0, 3)):
            node, kind = rng.choice(list(world.nodes.values())), rng.choice(list(IMPAIRMENTS))
            start, seconds = rng.uniform(0, until), rng.choice([3.0, 12.0, 25.0, until])
            self._impairments.append((node, kind))
            world.call_later(start, partial(set_impairment, node, kind, True))
            if start + seconds < until:
                world.call_later(start + seconds, partial(set_impairment, node, kind, False))
        # Placement avoids a throttled node, whose reservations must still count for its neighbors.
        for names in list_shared_hosts(world):
            if world.chance(0.7):
                node = world.nodes[rng.choice(names)]
                self._impairments.append((node, "cpu_throttled"))
                world.call_later(rng.uniform(0, until / 2), partial(set_impairment, node, "cpu_throttled", True))

    def _change_address(self, node: SimNode) -> None:
        """Give the node a free address from a small pool, so that addresses pass from one node to another."""
        world = self.world
        if not all(peer.disk.lines for peer in world.nodes.values()):
            return
        pool = [f"n{number}:7101" for number in range(len(world.nodes) + 2)]
        node.change_address(world.rng.choice([address for address in pool if world.find_node(address) is None]))
        for peer in world.nodes.values():
            world.call_later(world.rng.uniform(0.5, 3.0), peer.discover_moved_peers)

    def _partition(self, node: SimNode) -> None:
        world = self.world
        peers = [peer for peer in world.nodes if peer != node.name]
        targets = peers if world.chance(0.5) else [world.rng.choice(peers)]
        pairs = {(node.name, peer) for peer in targets} if world.chance(0.7) else set()
        pairs |= {(peer, node.name) for peer in targets} if world.chance(0.7) or not pairs else set()
        world.log_trace(node.name, f"is partitioned from {' '.join(targets)}")
        world.partitions |= pairs
        world.call_later(world.rng.choice([0.5, 3.0, 8.0, 20.0, 20.0]), lambda: self._heal(pairs))

    def _heal(self, pairs: set[tuple[str, str]]) -> None:
        self.world.log_trace("", f"healed: {sorted(pairs)}")
        self.world.partitions -= pairs

    def _simulate_power_outage(self) -> None:
        """Kill every node and restart each after a random delay."""
        self.world.log_trace("", "blackout")
        for node in self.world.nodes.values():
            if node.is_alive:
                node.kill()
            self.world.call_later(self.world.rng.uniform(0.5, 6.0), lambda node=node: self._restart(node))

    def _wipe(self, node: SimNode) -> None:
        """Kill the node, erase its disk and restart it later. Voters and the seed node are exempt."""
        voters = {
            name for member in self.world.nodes.values() if member.incarnation for name in member.replica.state.voters
        }
        if node.is_alive and node.seeds and node.name not in voters:
            node.kill()
            node.disk.wipe()
            node.deleted_placements.clear()
            self.world.call_later(self.world.rng.choice([0.5, 15.0]), lambda: self._restart(node))

    def _restart(self, node: SimNode) -> None:
        if not node.is_alive:
            if self.world.has_hardware and self.world.chance(0.2):
                limit_bytes = node.facts.memory_bytes // self.world.rng.choice([1, 4, 16])
                node.facts = node.facts.model_copy(update={"max_memory_bytes": limit_bytes})
            node.start()

    def _repair_disk(self, node: SimNode) -> None:
        self.world.log_trace(node.name, "disk recovered")
        node.disk.is_failing = False

    def stop(self) -> None:
        """Clear network and disk faults and restart all stopped nodes."""
        world = self.world
        world.log_trace("", "faults stop")
        world.drop_probability = world.duplicate_probability = world.slow_probability = 0.0
        world.partitions.clear()
        for node, kind in self._impairments:
            set_impairment(node, kind, False)
        for node in world.nodes.values():
            node.disk.is_failing, node.disk.slow_probability = False, 0.0
            self._restart(node)
