"""Follow the remedies that replay or status prints: `python -m tests.sim.advice [SEED...]`.

The owner does nothing but what a remedy says. A fault lasts until a command cures it, or advice asks for a manual step.
"""

import re
import shlex
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random
from typing import NamedTuple

from exo_cli.engine.core.consensus.effects import FactsChanged
from exo_cli.engine.core.desired_state import PAUSE_SECONDS
from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.events import By, Record, TaskCreated, TaskStatusUpdated
from exo_cli.engine.core.hints import Hint, fits_two_lines, split_hint
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.commands import CordonNode, Submission
from exo_cli.engine.core.protocol.log_format import decode_line
from exo_cli.engine.core.replay.reports import Incident
from exo_cli.engine.core.tasks import TaskStatus
from exo_cli.engine.replay.incident_report import describe_incidents
from exo_cli.ui.replay_incidents import format_incident_list
from tests.sim.diagnosis import replay_log
from tests.sim.gateway import Gateway
from tests.sim.impairments import set_impairment
from tests.sim.laws import MODEL, LawScenario, Version
from tests.sim.node import SimNode
from tests.sim.world import InvariantViolationError
from tests.support.builders import MIB

N_SEEDS = 200
MAX_REMEDIES = 8
STEP_SECONDS = 20
_LOOKS = re.compile(r"$|exo (status|doctor|wait|(node|runners) logs|node list|cluster topology)\b|.* --dry-run$")
_ASKS_FOR_REPAIR = re.compile(r"\b(first|after|once|if it runs)\b")


def list_commands(remedy: str) -> list[str]:
    """Return the commands of a remedy that change something. Without any, the remedy is only advice."""
    command, advice = split_hint(remedy)
    steps = [*command.split(" && "), *re.findall(r"after fixing the cause, run (exo .*)", advice)]
    return [step for step in steps if not _LOOKS.match(step)]


class Request(NamedTuple):
    """A request as its client saw it, with a task for each attempt."""

    task_ids: list[str]
    has_failed: bool


class Owner(LawScenario):
    """An owner who declares a model, suffers one or two faults, and reads either replay or status on `n0`.

    Attributes:
        repairs: The manual steps that would lift the current faults.
        remedies: Every remedy that was printed, with the kind of its incident or fault.
    """

    def __init__(self, seed: int) -> None:
        self.rng = rng = Random(f"advice {seed}")
        super().__init__(seed, [rng.choice([1, 1, 2]) for _ in range(rng.choice([2, 3]))])
        self.world.has_impairments = True
        self.reader = ("replay", "status")[seed // len(FAULTS) % 2]
        self.faults = [list(FAULTS)[seed % len(FAULTS)], *rng.sample(list(FAULTS), rng.choice([0, 0, 1]))]
        self.repairs: list[Callable[[], object]] = []
        self.remedies: dict[str, str] = {}
        self.requests: list[Request] = []
        n_replicas = rng.choice([1, 2])
        nodes = [*self.world.nodes][-rng.randint(n_replicas, len(self.world.nodes)) :]
        self.version = Version(replicas=n_replicas, nodes=tuple(nodes))
        self.options = rng.choice(
            ["", "", "\nreschedule = false", "\nmin-nodes = 2" if len(nodes) > n_replicas else ""]
        )
        self.gateway.apply(self.version.format() + self.options)
        self._settle()
        self.send_request()

    # Faults

    def power_off(self, node: SimNode) -> None:
        node.kill()
        self.repairs.append(lambda: node.is_alive or node.start())

    def stop(self, node: SimNode) -> None:
        node.deliver(FactsChanged(node.replica.facts.model_copy(update={"is_stopping": True})))
        self.world.call_later(0.5, partial(self.power_off, node))

    def impair(self, node: SimNode, kinds: tuple[str, ...]) -> None:
        for kind in kinds:
            set_impairment(node, kind, True)
            self.repairs.append(partial(set_impairment, node, kind, False))

    def crash_runners(self, node: SimNode) -> None:
        for process in list(node.executor.processes.values()):
            node.executor.crash(process)

    def fail_loads(self, node: SimNode, cause: str) -> None:
        self.world.load_faults[node.name] = cause
        self.repairs.append(self.world.load_faults.clear)
        self.crash_runners(node)

    def fill_disk(self, node: SimNode) -> None:
        """Delete the model's files, and leave no room to download them again."""
        node.files.clear()
        node.executor.is_disk_full = True
        self.repairs.append(lambda: setattr(node.executor, "is_disk_full", False))
        self.crash_runners(node)

    def limit_memory(self, node: SimNode) -> None:
        """Stop a node until it has lost its replicas, and start it with too low a --max-memory."""
        node.kill()
        self.world.call_later(STEP_SECONDS - 1, partial(self.restart, node, max_memory_bytes=100 * MIB))

    def cordon(self, node: SimNode) -> None:
        command = CordonNode(node_id=node.name)
        submission = Submission(command_id=f"drain-{node.name}-{self.world.steps}", by=By(node="n0"), command=command)
        self.gateway.node.submit(submission, lambda _: None)

    def lose_cordoned_node(self, node: SimNode) -> None:
        """Cordon every node, so that nothing can move, and switch one off."""
        for each in self.world.nodes.values():
            self.cordon(each)
        self.world.call_later(1, partial(self.power_off, node))

    def apply_bad_version(self, _node: SimNode, fault: str) -> None:
        self._try(self.gateway.apply, replace(self.version, fault=fault).format() + self.options)

    def block_rollout(self, _node: SimNode) -> None:
        """Apply a good version, and cordon every node before it is placed."""
        self.version = replace(self.version, context=self.version.context // 2)
        self._try(self.gateway.apply, self.version.format() + self.options)
        for node in self.world.nodes.values():
            self.cordon(node)

    def inject(self, fault: str) -> None:
        """Start a fault on a node other than `n0`, if possible on one with a runner, and during a request."""
        others = [node for node in self.world.nodes.values() if node.is_alive and node is not self.gateway.node]
        if not others:
            return
        victim = self.rng.choice([node for node in others if node.executor.processes] or others)
        self.world.log_trace("owner", "injects", fault, victim.name)
        start = partial(FAULTS[fault], self, victim)
        if fault in {"cannot_load", "crashes", "blocked_rollout"}:  # The gateway runs one call at a time.
            start()
            self._settle()
        else:
            self.world.call_later(0.05, start)
        for _ in range(self.rng.randint(1, 3)):
            self.send_request()
        self._advance(STEP_SECONDS)

    def send_request(self) -> None:
        task_ids = self.gateway.data_plane.task_ids
        task_ids.clear()
        request = rpc.chat(model=MODEL, messages=[{"role": "user", "content": "Hi"}], timeout_seconds=STEP_SECONDS)
        error = self._try(self.gateway.call, request)
        self.requests.append(Request(list(task_ids.values()), has_failed=error is not None))

    # Remedies

    def list_incidents(self) -> list[Incident]:
        return describe_incidents(replay_log(self.gateway.node.disk), "-")

    def read_remedies(self) -> list[str]:
        """Return the remedies for what is wrong now, and note all that are printed."""
        items = self.list_incidents() if self.reader == "replay" else self.gateway.status()["faults"]
        remedies = []
        for item in items:
            is_ongoing = item.get("status", "ongoing") == "ongoing"
            if remedy := Hint(item.get("remedy") or "", item.get("advice") or ""):
                self.remedies.setdefault(remedy, item.get("kind", "instance"))
                if not fits_two_lines(remedy):
                    self.world.fail(f"the remedy exceeds two lines: {remedy}")
            if is_ongoing:
                remedies.append(remedy or "exo wait")
        return remedies

    def follow(self, remedy: str) -> None:
        self.world.log_trace("owner", "follows", remedy)
        command, advice = split_hint(remedy)
        steps = list_commands(remedy)
        if _ASKS_FOR_REPAIR.search(advice) or not (steps or command.startswith("exo wait")):
            self.repair()
        for step in steps:
            if error := self._try(self.run_command, step):
                self.world.fail(f"`{step}` fails: {error.message}")

    def repair(self) -> None:
        while self.repairs:
            self.repairs.pop()()

    def run_command(self, command: str) -> None:
        gateway = self.gateway
        match shlex.split(command)[1:]:
            case ["runners", "restart", target]:
                gateway.call(rpc.restart(instance_id=target))
            case ["node", "restart", target]:
                self.restart(self.world.nodes[target.removeprefix("node/")])
            case ["node", "restart", target, "--max-memory", size]:
                n_bytes = int(size.removesuffix("MiB")) * MIB
                self.restart(self.world.nodes[target.removeprefix("node/")], max_memory_bytes=n_bytes)
            case ["node", "drain", host]:
                self.drain(self.world.nodes[host])
            case ["node", "uncordon", host, *flags] if flags in ([], ["--reset-limits"]):
                gateway.call(rpc.uncordon(node_id=host, reset_limits=bool(flags)))
            case ["apply", "--undo", model, "--to-revision", number]:
                gateway.call(rpc.apply(undo=model, to_revision=int(number)))
            case _:
                self.world.fail(f"unknown command: {command}")

    def drain(self, node: SimNode) -> None:
        """Drain a node whose fault lasts, and check that the model has left it without losing a replica."""
        n_ready = self._count_ready()
        self.gateway.call(rpc.drain(node_id=node.name, timeout_seconds=3 * STEP_SECONDS))
        self._settle()
        self.send_request()
        if node.executor.processes or self._count_ready() < n_ready or self.requests[-1].has_failed:
            self.world.fail(f"draining {node.name} has not moved the model away from its fault")

    def restart(self, node: SimNode, **facts: object) -> None:
        if node.is_alive:
            node.kill()
        node.facts = node.facts.model_copy(update=facts)
        node.start()
        if node is self.gateway.node:
            self.gateway = Gateway(node)

    def follow_advice(self) -> None:
        """Follow one remedy at a time until none is left. A command that had to be repeated has not worked."""
        followed = []
        while remedies := self.read_remedies():
            remedy = min(remedies, key=followed.count)
            if len(followed) == MAX_REMEDIES or (remedy in followed and list_commands(remedy)):
                self.world.fail(f"{self.reader} still says {remedies} after {followed}")
            followed.append(remedy)
            self.follow(remedy)
            self._advance(STEP_SECONDS)
        if (n_ready := self._count_ready()) != self.version.replicas:
            self.world.fail(f"{n_ready} of {self.version.replicas} replicas are ready after {followed}")

    def check_healthy_end(self) -> None:
        """Lift the faults that no remedy has mentioned, and check that replay finds nothing wrong."""
        self.repair()
        self._advance(STEP_SECONDS)
        self.follow_advice()
        findings = replay_log(self.gateway.node.disk, check=True).result()["findings"]
        active = [finding for finding in findings if finding["until_index"] is None]
        ongoing = [incident for incident in self.list_incidents() if incident["status"] == "ongoing"]
        if problems := [*active, *ongoing, *self.gateway.status()["faults"]]:
            self.world.fail(f"the end is not healthy: {problems}")

    def count_requests(self) -> Counter[str]:
        """Count the requests by outcome. No replay can know of those that ended before their node could log it."""
        statuses = {}
        for line in map(decode_line, self.gateway.node.disk.lines):
            match line:
                case Record(event=TaskCreated(task_id=task_id)):
                    statuses[task_id] = TaskStatus.RUNNING
                case Record(event=TaskStatusUpdated(task_id=task_id, task_status=status)):
                    statuses[task_id] = status
        counts = Counter[str]()
        for task_ids, has_failed in self.requests:
            if not has_failed:
                counts[
                    "answered, but logged as failed" if statuses.get(task_ids[-1]) is TaskStatus.FAILED else "answered"
                ] += 1
            elif not task_ids:
                counts["refused"] += 1
            else:
                counts["failed" if statuses.keys() & task_ids else "failed, but not logged"] += 1
        return counts

    def check_failed_requests(self) -> None:
        counts = self.count_requests()
        n_reported = sum(each["failed_requests"] for each in self.list_incidents())
        if n_reported != counts["failed"] + counts["answered, but logged as failed"]:
            self.world.fail(f"replay counts {n_reported} failed requests, but the simulator {dict(counts)}")

    def run(self) -> None:
        for fault in self.faults:
            self.inject(fault)
        self._advance(self.rng.choice([0, STEP_SECONDS, 3 * STEP_SECONDS, PAUSE_SECONDS + STEP_SECONDS]))
        self.follow_advice()
        self.check_healthy_end()


FAULTS: dict[str, Callable[[Owner, SimNode], None]] = {
    "power_off": Owner.power_off,
    "stop": Owner.stop,
    "partition": partial(Owner.impair, kinds=("no_inbound", "no_outbound")),
    "runner_crash": Owner.crash_runners,
    "engine_error": partial(Owner.fail_loads, cause="engine_error"),
    "out_of_memory": partial(Owner.fail_loads, cause="host_memory"),
    "crash_loop": partial(Owner.fail_loads, cause="signal"),
    "full_disk": Owner.fill_disk,
    "max_memory": Owner.limit_memory,
    "cordon": Owner.cordon,
    "cordoned_spares": Owner.lose_cordoned_node,
    "cannot_load": partial(Owner.apply_bad_version, fault="cannot load"),
    "crashes": partial(Owner.apply_bad_version, fault="crashes"),
    "blocked_rollout": Owner.block_rollout,
    **{
        kind: partial(Owner.impair, kinds=(kind,))
        for kind in ("read_only_disk", "refused_connections", "stalled_runner", "memory_pressure")
    },
}


def main() -> int:
    """Run the seeds, and count their remedies by kind. For a single seed, also print the trace."""
    seeds = [int(argument) for argument in sys.argv[1:]] or range(N_SEEDS)
    counts, totals = Counter[tuple[bool, str, str]](), Counter[str]()
    for seed in seeds:
        owner = Owner(seed)
        try:
            owner.run()
            owner.check_failed_requests()
        except (InvariantViolationError, ExoError) as error:
            totals["failed seeds"] += 1
            print(f"{error} ({owner.reader}, {owner.faults}, {owner.options.strip()})", flush=True)
        if len(seeds) == 1:
            print(*owner.world.format_trace(20000), *format_incident_list(owner.list_incidents()), sep="\n")
        for remedy, kind in owner.remedies.items():
            command = re.sub(r" (i-|\S*[\d/])\S*", "", split_hint(remedy)[0])  # Without IDs and names.
            counts[not list_commands(remedy), command, kind] += 1
            totals.update({"remedies": 1, "advice only": int(not list_commands(remedy))})
        totals.update({f"requests {outcome}": count for outcome, count in owner.count_requests().items()})
    for (is_advice, command, kind), count in sorted(counts.items()):
        print(f"{count:4} {'advice ' if is_advice else 'command'} {command} ({kind})")
    print(", ".join(f"{name}: {count}" for name, count in totals.items()))
    return int(totals["failed seeds"] > 0)


if __name__ == "__main__":
    sys.exit(main())
