"""Check replay's diagnosis against a single injected fault: `python -m tests.sim.diagnosis --seeds N`, or `SEED`."""

import argparse
import sys
from collections import Counter
from dataclasses import dataclass
from functools import partial

from exo_cli.engine.core.consensus.effects import FactsChanged
from exo_cli.engine.core.events import By
from exo_cli.engine.core.protocol.commands import ReportRefusal, RestartInstance, Submission
from exo_cli.engine.core.protocol.log_format import SegmentHeader, decode_line
from exo_cli.engine.core.protocol.messages import PROTOCOL_VERSION
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.state import is_serving
from exo_cli.engine.replay.incident_report import describe_incidents
from exo_cli.ui.replay_incidents import format_incident_list
from tests.sim.impairments import set_impairment
from tests.sim.links import Links
from tests.sim.scenario import make_world
from tests.sim.workload import Clients, resolve_placement
from tests.support.builders import make_card, make_place_command

MIN_ACCURACY = 0.95
RECOVERY_SECONDS = 25.0


class Home:
    """Two to four nodes that chat with a split model. Each `inject_` method returns the hosts that are at fault."""

    def __init__(self, seed, cable):
        self.world = world = make_world(seed, (2, 2, 3, 4)[seed // len(ROOT_CAUSES) % 4])
        world.has_impairments = True
        self.rng, self.clients, self.had_outage = world.rng, Clients(world), False
        self.links = Links(world)
        self.links.cable = cable or self.rng.choice(["up", "pulled"])
        for node in world.nodes.values():
            node.start()
        self.run(8)
        self.victim = world.nodes[self.rng.choice(["n0", "n1"])]
        self.peers = [node for node in world.nodes.values() if node is not self.victim]

    def run(self, seconds):
        self.world.run(self.world.now + seconds)

    def place(self):
        """Split a model over `n0` and `n1`, and keep chatting with it. Larger clusters have a spare."""
        node = self.peers[0]
        command = make_place_command(make_card("good"), min_nodes=2, nodes=("n0", "n1"))
        self.clients.send(resolve_placement(node, command))
        self.run(8 + self.rng.random())
        for instance in (item for node in self.world.nodes.values() for item in node.replica.state.instances.values()):
            assert set(instance.node_ids) == {"n0", "n1"}
        self._watch()

    def _watch(self):
        for node in self.peers:
            state = node.replica.state
            self.had_outage |= not any(is_serving(state, instance) for instance in state.instances.values())
        if self.peers[0].is_alive and self.world.chance(0.05):
            self.clients.start_chat(self.peers[0])
        self.world.call_later(0.2, self._watch)

    def report_facts(self, **facts):
        self.victim.deliver(FactsChanged(self.victim.replica.facts.model_copy(update=facts)))

    def restart_after(self, *choices):
        if (seconds := self.rng.choice(choices)) is not None:
            self.run(seconds)
            self.victim.start()

    def inject_nothing(self):
        self.place()
        self.run(self.rng.uniform(0, 30))

    def inject_power_off(self):
        self.place()
        self.victim.kill()
        self.restart_after(1, 6, 15, 45, None)

    def inject_power_cut(self):
        self.place()
        nodes = list(self.world.nodes.values())
        for node in nodes:
            node.kill()
            self.world.call_later(self.rng.uniform(1, 40), node.start)
        self.run(40)
        return set(self.world.nodes)

    def inject_clean_stop(self):
        self.place()
        self._stop_cleanly()
        self.restart_after(3, 15, 45, None)

    def _stop_cleanly(self):
        self.report_facts(is_stopping=True)
        self.run(0.5)
        self.victim.kill()

    def inject_upgrade(self):
        """The upgraded node exchanges nothing with its peers but refusals."""
        self.place()
        self._stop_cleanly()
        self.run(self.rng.choice([3, 15, 45]))
        for node in self.peers:
            report = ReportRefusal(node_id=self.victim.name, protocol=99, own_protocol=PROTOCOL_VERSION)
            submission = Submission(command_id=f"refusal-{node.name}", by=By(node=node.name), command=report)
            node.submit(submission, lambda _: None, timeout_seconds=60)

    def inject_dropout(self):
        self.place()
        pairs = [(self.victim.name, node.name) for node in self.peers]
        self.world.partitions |= {*pairs, *(pair[::-1] for pair in pairs)}
        self.run(self.rng.choice([6, 15, 25, 45]))
        self.world.partitions.clear()

    def inject_sleep(self):
        self.place()
        self.victim.sleep(seconds := self.rng.choice([15, 45]))
        self.run(seconds)

    def inject_new_address(self):
        self.place()
        self.victim.change_address("n9:7101")
        for node in self.world.nodes.values():
            self.world.call_later(self.rng.uniform(0.5, 3.0), node.discover_moved_peers)

    def inject_cable_fault(self):
        self.place()
        self.links.cable = self.rng.choice(["pulled", "dropping"])
        return {"n0", "n1"}

    def inject_firewall(self):
        self.place()
        self.links.firewalled = {self.victim.name}
        self.clients.send(RestartInstance(instance_id=next(iter(self.victim.replica.state.instances))))

    def inject_memory_pressure(self):
        self.place()
        self.report_facts(memory_available_bytes=1 << 20)
        self.run(1)
        self._kill_runner()

    def inject_full_disk(self):
        self.victim.executor.is_disk_full = True
        self.place()

    def inject_runner_crash(self):
        self.place()
        self._kill_runner()

    def impair(self, kind):
        """Start an impairment, which may end again. Failing appends need something to append."""
        self.place()
        set_impairment(self.victim, kind, True)
        if kind == "failing_appends":
            self.clients.send(resolve_placement(self.peers[0], make_place_command(make_card("other"))))
        self.run(self.rng.choice([25, 45]))
        if self.world.chance(0.5):
            set_impairment(self.victim, kind, False)

    def _kill_runner(self):
        self.victim.executor.crash(next(iter(self.victim.executor.processes.values())))


ROOT_CAUSES = {
    "nothing": None,
    "power_off": "host",
    "power_cut": "host",
    "clean_stop": "stop",
    "upgrade": "version",
    "dropout": "partition",
    "sleep": "partition",
    "new_address": "address",
    "cable_fault": "link",
    "firewall": "firewall",
    "memory_pressure": "memory",
    "full_disk": "disk",
    "runner_crash": "runner",
}
IMPAIRMENT_CAUSES = {
    "read_only_disk": "disk",
    "failing_appends": "disk",
    "small_mtu": "link",
    "packet_loss": "link",
    "refused_connections": "firewall",
    "stalled_runner": "runner",
    "cpu_throttled": "host",
}
ROOT_CAUSES |= IMPAIRMENT_CAUSES


@dataclass
class Diagnosis:
    fault: str
    hosts: set[str]
    had_outage: bool
    is_symmetric: bool
    incidents: list

    @property
    def is_correct(self):
        """Whether one incident names the cause and the host. Either of two nodes may be the one that was cut off."""
        may_go_unnoticed = not self.had_outage and self.fault not in IMPAIRMENT_CAUSES
        if ROOT_CAUSES[self.fault] is None or (may_go_unnoticed and not self.incidents):
            return not self.incidents
        if len(self.incidents) != 1:
            return False
        [incident] = self.incidents
        named = {incident["node_id"], incident["peer_id"]} if self.is_symmetric else {incident["node_id"]}
        if self.fault == "power_cut":
            return incident["kind"] == "cluster_down"
        has_remedy = incident["status"] != "ongoing" or bool(incident["remedy"])
        return incident["root_cause"] == ROOT_CAUSES[self.fault] and bool(named & self.hosts) and has_remedy


def replay_log(disk, *, check=False):
    fold = LogFold(check=check)
    if disk.header is not None:
        header = decode_line(disk.header)
        assert isinstance(header, SegmentHeader)
        fold.feed(header)
    for line in disk.lines:
        fold.feed(decode_line(line))
    return fold


def diagnose(seed):
    """Inject the seed's fault, and replay the log of a random running node."""
    fault = list(ROOT_CAUSES)[seed % len(ROOT_CAUSES)]
    home = Home(seed, cable={"cable_fault": "up", "new_address": "pulled"}.get(fault))
    inject = partial(home.impair, fault) if fault in IMPAIRMENT_CAUSES else getattr(home, f"inject_{fault}")
    hosts = inject() or {home.victim.name}
    home.run(RECOVERY_SECONDS)
    # The log of an impaired node may have stopped before the fault was recorded.
    readers = home.peers if fault in IMPAIRMENT_CAUSES else home.world.nodes.values()
    disk = home.rng.choice([node for node in readers if node.is_alive]).disk
    fold = replay_log(disk)
    is_symmetric = ROOT_CAUSES[fault] == "partition" and len(home.world.nodes) == 2
    is_symmetric |= fault in {"small_mtu", "packet_loss"}
    return Diagnosis(fault, hosts, home.had_outage, is_symmetric, describe_incidents(fold, "-")), home.world


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.sim.diagnosis")
    parser.add_argument("seed", nargs="?", type=int)
    parser.add_argument("--seeds", type=int, default=550, help="number of seeds to run, of which 1 in 20 has no fault")
    parser.add_argument("--first", type=int, default=0, help="first seed to run")
    args, counts = parser.parse_args(), Counter()
    for seed in range(args.first, args.first + args.seeds) if args.seed is None else [args.seed]:
        result, world = diagnose(seed)
        kind = "fault-free" if result.fault == "nothing" else "outage" if result.had_outage else "harmless"
        counts[kind] += 1
        counts[kind, "correct"] += result.is_correct
        if args.seed is not None:
            print("\n".join(line[:200] for line in world.format_trace(20000) if " append " in line))
        if args.seed is not None or not result.is_correct:
            verdict = "correct" if result.is_correct else "WRONG"
            print(f"{verdict}: seed {seed}, {len(world.nodes)} nodes, {result.fault} of {sorted(result.hosts)}")
            print("\n".join(format_incident_list(result.incidents)), flush=True)
    for kind in ("outage", "harmless", "fault-free"):
        print(f"{kind}: {counts[kind, 'correct']} of {counts[kind]} correct")
    is_accurate = counts["outage", "correct"] >= MIN_ACCURACY * counts["outage"]
    return 0 if is_accurate and counts["fault-free", "correct"] == counts["fault-free"] else 1


if __name__ == "__main__":
    sys.exit(main())
