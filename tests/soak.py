"""Soak test: kill, freeze and degrade three real nodes under chat load (`python -m tests.soak --minutes N`).

Each round injects a random fault, submits commands, and requires recovery within a deadline. A seed reproduces the
fault sequence but not its timing. `tests/support/soak_clients.py` checks the chat outcomes.
"""

import argparse
import os
import random
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from exo_cli.engine.core.errors import ExoError
from tests.e2e.cluster import Home, Item, filter_alive, filter_by_argument, find_home_processes
from tests.support.soak_clients import ChatClient, History

NODES, CLIENTS = 3, 4
RECOVERY_SECONDS = 60.0
CHAOS = "drop=5%,lose=2%,delay=1ms-60ms"
EXTRA_INSTANCES = 3
_SERVING = {"RunnerReady", "RunnerRunning"}


class InvariantError(AssertionError):
    """The cluster violated an invariant or did not recover in time."""


class Soak:
    """A cluster under test, its chat clients, and the commands it has acknowledged."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.seed, self.rng, self.history = seed, random.Random(seed), History()
        self.script = directory / "script.txt"
        self.script.write_text('seats 8\nrate 50\nrepeat forever token "w{n} "\n')
        self.homes = [
            Home(directory / f"n{n}", directory / f"s{n}", directory / "cache", forks=True) for n in range(NODES)
        ]
        self.node_ids: list[str] = []
        self.clients = [
            ChatClient(self.history, self.homes, self.node_ids, random.Random(f"{seed} {index}"))
            for index in range(CLIENTS)
        ]
        self.chaos_node: int | None = None
        self.placed: set[str] = set()
        self.deleted: set[str] = set()
        self._actions: list[Callable[[int], None]] = []

    def run(self, seconds: float) -> None:
        """Run fault rounds for about `seconds`. Raises InvariantError."""
        deadline = time.monotonic() + seconds
        for index in range(NODES):
            self.start(index)
            self.node_ids.append(str(self.homes[index].call("node")["item"]["node_id"]))
        self.wait_until_healthy()
        for client in self.clients:
            client.start()
        while time.monotonic() < deadline:
            self.run_round()
        for client in self.clients:
            client.stop()
        self.wait_until_healthy(expect_idle=True)
        self.history.log(
            f"{self.history.n_completed} chats completed, {self.history.n_interrupted} were interrupted by faults"
        )
        if not self.history.n_completed:
            raise InvariantError("no chat completed")
        for home in self.homes:
            home.stop().ok()
        if leaked := [process for home in self.homes for process in find_home_processes(home)]:
            raise InvariantError(f"processes leaked after shutdown: {leaked}")

    def start(self, index: int) -> None:
        """Start a node. A restarted node must rediscover its peers without `--peer`."""
        home, argv = self.homes[index], ["--no-beacon"]
        if self.chaos_node == index:
            argv += ["--chaos", f"{CHAOS},seed={self.seed}"]
        peer = self.homes[0] if index and index >= len(self.node_ids) else None
        home.start(*argv, engine=self.script, name=f"n{index}", peer=peer)

    def run_round(self) -> None:
        """Inject one fault, wait for recovery and check the chat outcomes."""
        if not self._actions:  # sample without replacement so that short runs cover every fault
            self._actions = [
                self.kill,
                self.kill,
                self.freeze,
                self.freeze,
                self.toggle_chaos,
                self.submit_without_fault,
            ]
            self.rng.shuffle(self._actions)
        action = self._actions.pop()
        index = self.rng.randrange(NODES)
        fault = self.history.begin_fault(index)
        action(index)
        self.wait_until_healthy()
        self.history.end_fault(fault)
        self.history.check_chats()

    def kill(self, index: int) -> None:
        """Kill a node with SIGKILL and restart it after a random delay."""
        pause = self.rng.choice([0.0, 1.0, 3.0])
        self.history.log(f"kill -9 n{index}, start after {pause} s")
        children = self.homes[index].kill()
        self.submit_random_command(index)
        time.sleep(pause)
        self.start(index)
        self._wait(lambda: str(filter_alive(children) or ""), "orphans", 15)

    def freeze(self, index: int) -> None:
        """Pause a node with SIGSTOP, sometimes for longer than the node timeout."""
        pause = self.rng.choice([1.0, 2.0, 4.0, 12.0])
        self.history.log(f"freeze n{index} for {pause} s")
        os.kill(self.homes[index].pid, signal.SIGSTOP)
        try:
            self.submit_random_command(index)
            time.sleep(pause)
        finally:
            os.kill(self.homes[index].pid, signal.SIGCONT)

    def toggle_chaos(self, index: int) -> None:
        """Restart a node with `--chaos`, or restart the current chaos node without it."""
        before, self.chaos_node = self.chaos_node, None if self.chaos_node is not None else index
        index = index if before is None else before
        self.history.set_fault_targets(index)
        self.history.log(f"restart n{index} {'with --chaos ' + CHAOS if before is None else 'without --chaos'}")
        self.homes[index].stop().ok()
        self.start(index)
        self.history.lossy_node = self.chaos_node

    def submit_without_fault(self, _index: int) -> None:
        self.history.set_fault_targets()
        self.submit_random_command(None)
        self.submit_random_command(None)

    def submit_random_command(self, excluded: int | None) -> None:
        """Place or delete an instance through a node other than `excluded`, and record the acknowledgment."""
        entry_node = self.rng.choice([index for index in range(NODES) if index != excluded])
        placing = len(self.placed) < EXTRA_INSTANCES and (not self.placed or self.rng.random() < 0.6)
        delete_id = None if placing else self.rng.choice(sorted(self.placed))
        description = (
            f"place through n{entry_node}" if delete_id is None else f"delete {delete_id} through n{entry_node}"
        )
        try:
            with self.homes[entry_node].client() as client:
                if delete_id is None:
                    item = client.call("place", model="extra", new=True, deadline_seconds=30)["item"]
                else:
                    self.placed.discard(delete_id)  # the delete may take effect even if the call fails
                    item = client.call("delete", instance_id=delete_id, deadline_seconds=30)["item"]
        except ExoError as error:
            self.history.log(f"{description}: {error.code}: {error.message}")
            return
        self.history.log(f"{description}: {item['instance_id']}, replicated: {item['replicated']}")
        if item["replicated"]:
            (self.placed if delete_id is None else self.deleted).add(delete_id or str(item["placement_id"]))

    def wait_until_healthy(self, *, expect_idle: bool = False) -> None:
        """Wait until all checks pass. Raises InvariantError with the last problem on timeout."""
        start = time.monotonic()
        self._wait(lambda: self.find_problem(expect_idle), "cluster recovery", RECOVERY_SECONDS)
        self.history.log(f"healthy after {time.monotonic() - start:.1f} s")

    def _wait(self, check: Callable[[], str], description: str, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while problem := check():
            if time.monotonic() > deadline:
                raise InvariantError(f"timed out after {seconds:g} s ({description}): {problem}")
            time.sleep(0.2)

    def find_problem(self, expect_idle: bool) -> str:
        """Describe the first failing check, or return an empty string if the cluster is healthy."""
        try:
            return self._check_cluster(expect_idle) or self._check_runners() or self._check_durability()
        except ExoError as error:
            return f"node is unreachable: {error.message}"

    def _check_cluster(self, expect_idle: bool) -> str:
        statuses = [home.call("status")["item"] for home in self.homes]
        for key, expected in (("nodes", NODES), ("node_states", {"alive": NODES})):
            if any(status[key] != expected for status in statuses):
                return f"{key}: {[status[key] for status in statuses]}"
        if len({status["master"] for status in statuses}) > 1 or statuses[0]["master"] not in self._known_ids(statuses):
            return f"masters: {[status['master'] for status in statuses]}"
        if any(len(status["voters"]) != NODES for status in statuses):
            return f"voters: {[status['voters'] for status in statuses]}"
        if expect_idle and any(status["open_streams"] for status in statuses):
            return f"open streams: {[status['open_streams'] for status in statuses]}"
        if expect_idle and (tasks := [home.call("own_tasks")["items"] for home in self.homes]) != [[]] * NODES:
            return f"tasks: {tasks}"
        return ""

    def _known_ids(self, statuses: list[Item]) -> set[str]:
        return set(self.node_ids) or set(statuses[0]["voters"])

    def _check_runners(self) -> str:
        runner_lists = [home.runners() for home in self.homes]
        placements = [
            sorted((str(item["runner_id"]), str(item["node_id"])) for item in runners) for runners in runner_lists
        ]
        if any(item != placements[0] for item in placements):
            return f"runners: {placements}"
        if not_ready := [item for runners in runner_lists for item in runners if item["status"] not in _SERVING]:
            return f"a runner that is stale or not ready: {not_ready[0]}"
        for home, node_id in zip(self.homes, self.node_ids, strict=True):
            children, expected = (
                home.runner_processes(),
                [runner_id for runner_id, host_id in placements[0] if host_id == node_id],
            )
            if len(children) != len(expected):
                return f"runner processes of {home.path.name}: {children} for {expected}"
            processes = filter_by_argument(find_home_processes(home), "exo_cli.engine.runner.child")
            if {item.pid for item in processes} != {item.pid for item in children}:
                return f"orphans of {home.path.name}: {processes}, expected {children}"
        return ""

    def _check_durability(self) -> str:
        for home in self.homes:
            instance_ids = {str(instance["placement_id"]) for instance in home.call("instances")["items"]}
            if resurrected := instance_ids & self.deleted:
                return f"{home.path.name} resurrected deleted instances: {resurrected}"
            if lost := self.placed - instance_ids:
                return f"{home.path.name} has lost acknowledged placements: {lost}"
        return ""

    def close(self) -> None:
        """Stop all clients and nodes."""
        for client in self.clients:
            client.is_stopping = True
        for home in reversed(self.homes):
            with suppress(ProcessLookupError, AssertionError):
                os.kill(home.pid, signal.SIGCONT)
            home.close()


def run_soak(directory: Path, seed: int, seconds: float) -> None:
    """Run a soak test. On failure, raise InvariantError with the history, log paths and a command to reproduce it."""
    soak_run = Soak(directory, seed)
    try:
        soak_run.run(seconds)
    except Exception as error:
        lines = "\n".join(soak_run.history.lines)
        logs = "\n".join(
            f"  {home.path}/data/log, {directory}/s{n}/command-*/err" for n, home in enumerate(soak_run.homes)
        )
        command = f"python -m tests.soak --seed {seed} --minutes {seconds / 60:g}"
        raise InvariantError(f"{error}\nhistory:\n{lines}\nlogs:\n{logs}\nreproduce: {command}") from error
    finally:
        soak_run.close()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak")
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=None, help="seed of the fault sequence (default: random)")
    args = parser.parse_args()
    seed = random.SystemRandom().randrange(10**6) if args.seed is None else args.seed
    directory = Path(tempfile.mkdtemp(prefix="soak-"))
    print(f"seed {seed}, in {directory}", flush=True)
    History.verbose = True
    try:
        run_soak(directory, seed, args.minutes * 60)
    except InvariantError as error:
        print(f"FAILED {error}", flush=True)
        return 1
    shutil.rmtree(directory, ignore_errors=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
