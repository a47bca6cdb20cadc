"""Soak test: kill, freeze and degrade three real nodes under chat load (`python -m tests.soak --minutes N`).

Each round injects a random fault, submits commands, and requires recovery within a deadline. A seed reproduces the
fault sequence but not its timing. `tests/support/soak_clients.py` checks the chat outcomes, and `soak_commands.py` the
acknowledgements.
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
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from pathlib import Path

from exo_cli.engine.core.errors import ExoError
from tests.e2e.cluster import Home, Item, filter_alive, filter_by_argument, find_home_processes
from tests.support.soak_clients import ChatClient, History
from tests.support.soak_commands import Answer, CommandHistory

NODES, CLIENTS = 3, 4
RECOVERY_SECONDS = 60.0
CHAOS = "drop=5%,lose=2%,delay=1ms-60ms"
TIMED_OUT_SECONDS = 15.0
MODES = ("default", "strict")
_SERVING = {"RunnerReady", "RunnerRunning"}


class InvariantError(AssertionError):
    """The cluster violated an invariant or did not recover in time."""


class Soak:
    """A cluster under test, its chat clients, and the commands it has acknowledged."""

    def __init__(self, directory: Path, seed: int, mode: str) -> None:
        self.seed, self.rng, self.history = seed, random.Random(seed), History()
        directory.mkdir(exist_ok=True)
        self.script = directory / "script.txt"
        self.script.write_text('slots 8\nrate 50\nrepeat forever token "w{n} "\n')
        self.homes = [
            Home(directory / f"n{n}", directory / f"s{n}", directory / "cache", forks=True) for n in range(NODES)
        ]
        self.node_ids: list[str] = []
        self.clients = [
            ChatClient(self.history, self.homes, self.node_ids, random.Random(f"{seed} {index}"))
            for index in range(CLIENTS)
        ]
        self.chaos_node: int | None = None
        self.commands = CommandHistory(is_strict=mode == "strict")
        self._model_numbers = count()
        self._actions: list[Callable[[int], None]] = []

    def run(self, seconds: float) -> None:
        """Run fault rounds for about `seconds`. Raises InvariantError."""
        for index in range(NODES):
            self.start(index)
            self.node_ids.append(str(self.homes[index].call("node")["item"]["node_id"]))
        self.wait_until_healthy()
        for client in self.clients:
            client.start()
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            self.run_round(deadline - time.monotonic())
        for client in self.clients:
            client.stop()
        self.wait_until_healthy(expect_idle=True)
        self.history.log(
            f"{self.history.n_completed} chats completed, {self.history.n_interrupted} were interrupted by faults"
        )
        self.history.log(self.commands.summarize())
        if not self.history.n_completed or all(answer.error for answer in self.commands.answers):
            raise InvariantError("no chat completed, or no command was acknowledged")
        for home in self.homes:
            home.stop().ok()
        if leaked := [process for home in self.homes for process in find_home_processes(home)]:
            raise InvariantError(f"processes leaked after shutdown: {leaked}")

    def start(self, index: int) -> None:
        """Start a node. A restarted node must rediscover its peers without `--peer`."""
        home, argv = self.homes[index], ["--no-beacon"]
        if self.chaos_node == index:
            argv += ["--chaos", f"{CHAOS},seed={self.seed}"]
        if self.commands.is_strict and not self.node_ids:
            argv.append("--strict")
        peer = self.homes[0] if index and index >= len(self.node_ids) else None
        home.start(*argv, engine=self.script, name=f"n{index}", peer=peer)

    def run_round(self, seconds_left: float) -> None:
        """Inject one fault while a client of each node submits commands, wait for recovery and check the outcomes."""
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
            if seconds_left > 3 * TIMED_OUT_SECONDS:
                self._actions.append(self.lose_majority)
        action = self._actions.pop()
        index = self.rng.randrange(NODES)
        fault = self.history.begin_fault(index)
        placements = self.list_placements(self.homes[0])
        with ThreadPoolExecutor(NODES) as pool:
            clients = [
                pool.submit(self.run_command_client, node, placements[node::NODES], self.rng.random())
                for node in range(NODES)
            ]
            time.sleep(self.rng.uniform(0, 0.5))
            action(index)
        errors = [error for client in clients for error in client.result() if error]
        if errors and not fault.nodes and self.chaos_node is None:
            raise InvariantError(f"commands failed without a fault: {errors}")
        self.wait_until_healthy()
        self.history.end_fault(fault)
        self.history.check_chats()

    def kill(self, index: int) -> None:
        """Kill a node with SIGKILL and restart it after a random delay."""
        pause = self.rng.choice([0.0, 1.0, 3.0])
        self.history.log(f"kill -9 n{index}, start after {pause} s")
        children = self.homes[index].kill()
        time.sleep(pause)
        self.start(index)
        self._wait(lambda: str(filter_alive(children) or ""), "orphans", 15)

    def freeze(self, index: int) -> None:
        """Pause a node with SIGSTOP, sometimes for longer than the node timeout."""
        pause = self.rng.choice([1.0, 2.0, 4.0, 12.0])
        self.history.log(f"freeze n{index} for {pause} s")
        os.kill(self.homes[index].pid, signal.SIGSTOP)
        try:
            time.sleep(pause)
        finally:
            os.kill(self.homes[index].pid, signal.SIGCONT)

    def lose_majority(self, survivor: int) -> None:
        """Freeze one node until it has timed out, kill another, and submit commands to the last."""
        frozen, killed = (survivor + 1) % NODES, (survivor + 2) % NODES
        self.history.set_fault_targets(*range(NODES))
        self.history.log(f"freeze n{frozen}, and kill -9 n{killed} after {TIMED_OUT_SECONDS} s")
        os.kill(self.homes[frozen].pid, signal.SIGSTOP)
        try:
            time.sleep(TIMED_OUT_SECONDS)
            self.homes[killed].kill()
            start = time.monotonic()
            self.place(survivor)
            time.sleep(max(0, start + TIMED_OUT_SECONDS - time.monotonic()))
            self.place(survivor)
            self.commands.minority_intervals.append((start, time.monotonic()))
        finally:
            os.kill(self.homes[frozen].pid, signal.SIGCONT)
        self.start(killed)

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

    def run_command_client(self, node: int, placements: list[Item], seed: float) -> list[str]:
        """Delete some of `placements` through a node, and place a model if none is left. Return each error."""
        rng, errors = random.Random(seed), []
        n_kept = rng.randrange(2) if placements else 0
        for item in placements[n_kept:]:
            time.sleep(rng.random())
            errors.append(self.submit(node, "delete", item["model"], instance_id=item["placement_id"]))
        if not n_kept:
            time.sleep(rng.random())
            errors.append(self.place(node))
        return errors

    def place(self, node: int) -> str:
        model = f"extra{next(self._model_numbers)}x"
        return self.submit(node, "place", model, model=model, new=True)

    def submit(self, node: int, method: str, model: str, /, **params: object) -> str:
        """Submit a command through a node, record the answer and return any error."""
        start, is_replicated, error = time.monotonic(), False, ""
        try:
            is_replicated = self.homes[node].call(method, deadline_seconds=30, **params)["item"]["replicated"]
        except ExoError as failure:
            error = f"{failure.code}: {failure.message}"
        self.commands.answers.append(Answer(method, model, start, time.monotonic(), is_replicated, error))
        self.history.log(f"{method} {model} through n{node}: {error or f'replicated: {is_replicated}'}")
        return error

    def list_placements(self, home: Home) -> list[Item]:
        """Return one instance of each placement, apart from those of the chat clients."""
        instances = (item for item in home.call("instances")["items"] if item["model"] != "steady")
        return list({item["placement_id"]: item for item in instances}.values())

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
        for key, expected in (("nodes", NODES), ("strict", self.commands.is_strict), ("node_states", {"alive": NODES})):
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
            if violation := self.commands.find_violation([item["model"] for item in self.list_placements(home)]):
                return f"{home.path.name}: {violation}"
        return ""

    def close(self) -> None:
        """Stop all clients and nodes."""
        for client in self.clients:
            client.is_stopping = True
        for home in reversed(self.homes):
            with suppress(ProcessLookupError, AssertionError):
                os.kill(home.pid, signal.SIGCONT)
            home.close()


def run_soak(directory: Path, seed: int, seconds: float, mode: str = "default") -> None:
    """Run a soak test. On failure, raise InvariantError with the history, log paths and a command to reproduce it."""
    soak_run = Soak(directory, seed, mode)
    try:
        soak_run.run(seconds)
    except Exception as error:
        lines = "\n".join(soak_run.history.lines)
        logs = "\n".join(
            f"  {home.path}/data/log, {directory}/s{n}/command-*/err" for n, home in enumerate(soak_run.homes)
        )
        command = f"python -m tests.soak --mode {mode} --seed {seed} --minutes {seconds / 60:g}"
        raise InvariantError(f"{error}\nhistory:\n{lines}\nlogs:\n{logs}\nreproduce: {command}") from error
    finally:
        soak_run.close()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak")
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=None, help="seed of the fault sequence (default: random)")
    parser.add_argument("--mode", choices=MODES, help="the kind of cluster (default: each for half of the time)")
    args = parser.parse_args()
    seed = random.SystemRandom().randrange(10**6) if args.seed is None else args.seed
    directory = Path(tempfile.mkdtemp(prefix="soak-"))
    print(f"seed {seed}, in {directory}", flush=True)
    History.verbose = True
    try:
        modes = [args.mode] if args.mode else MODES
        for mode in modes:
            print(f"{mode} mode", flush=True)
            run_soak(directory / mode, seed, args.minutes * 60 / len(modes), mode)
    except InvariantError as error:
        print(f"FAILED {error}", flush=True)
        return 1
    shutil.rmtree(directory, ignore_errors=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
