"""`python -m tests.soak --minutes N`: three real nodes that are killed, frozen and disturbed while people chat.

A round does one bad thing, chosen by dice, and wishes during it; afterwards all has to be well again within a deadline.
The dice come from the seed; when things happen hangs on the machine, so the same seed does the same, not at the same
moment. The ends of chats are judged in `tests/support/soak_clients.py`.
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
from tests.e2e.cluster import Home, Item, alive, called, processes_of
from tests.support.soak_clients import Chatter, Diary

NODES, CHATTERS = 3, 4
WELL_SECONDS = 60.0
CHAOS = "drop=5%,lose=2%,delay=1ms-60ms"
EXTRA_INSTANCES = 3
_SERVING = {"RunnerReady", "RunnerRunning"}


class BrokenPromiseError(AssertionError):
    """Something did not hold."""


class Soak:
    """A cluster, those who chat with it, and what was promised to whoever wished something."""

    def __init__(self, folder: Path, seed: int) -> None:
        self.seed, self.dice, self.diary = seed, random.Random(seed), Diary()
        self.script = folder / "script.txt"
        self.script.write_text('seats 8\nrate 50\nrepeat forever token "w{n} "\n')
        self.homes = [Home(folder / f"n{n}", folder / f"s{n}", folder / "cache") for n in range(NODES)]
        self.node_ids: list[str] = []
        self.chatters = [
            Chatter(self.diary, self.homes, self.node_ids, random.Random(f"{seed} {number}"))
            for number in range(CHATTERS)
        ]
        self.chaotic: int | None = None
        self.placed: set[str] = set()
        self.deleted: set[str] = set()
        self._acts: list[Callable[[int], None]] = []

    # A life ------------------------------------------------------------------------------------------------------

    def run(self, seconds: float) -> None:
        """Rounds for about so long. Raises BrokenPromiseError."""
        end = time.monotonic() + seconds
        for number in range(NODES):
            self.start(number)
            self.node_ids.append(str(self.homes[number].call("node")["item"]["node_id"]))
        self.wait_well()
        for chatter in self.chatters:
            chatter.start()
        while time.monotonic() < end:
            self.round()
        for chatter in self.chatters:
            chatter.leave()
        self.wait_well(at_rest=True)
        self.diary.note(
            f"{self.diary.ended} chats ended well, {self.diary.broken_off} were broken off by what was done"
        )
        if not self.diary.ended:
            raise BrokenPromiseError("no chat ended well")
        for home in self.homes:
            home.stop().ok()
        if left := [each for home in self.homes for each in processes_of(home)]:
            raise BrokenPromiseError(f"left over after the end: {left}")

    def start(self, number: int) -> None:
        """Start a node; one that was there before finds the others by itself."""
        home, words = self.homes[number], ["--no-beacon"]
        if self.chaotic == number:
            words += ["--chaos", f"{CHAOS},seed={self.seed}"]
        peer = self.homes[0] if number and number >= len(self.node_ids) else None
        home.start(*words, engine=self.script, name=f"n{number}", peer=peer)

    def round(self) -> None:
        """One bad thing, wishes during it, and all is well again."""
        if not self._acts:  # so that a short life sees each of them
            self._acts = [self.kill, self.kill, self.freeze, self.freeze, self.disturb, self.only_wish]
            self.dice.shuffle(self._acts)
        act = self._acts.pop()
        number = self.dice.randrange(NODES)
        trouble = self.diary.begin(number)
        act(number)
        self.wait_well()
        self.diary.end(trouble)
        self.diary.judge()

    def kill(self, number: int) -> None:
        """kill -9, and a start after a while."""
        pause = self.dice.choice([0.0, 1.0, 3.0])
        self.diary.note(f"kill -9 n{number}, start after {pause} s")
        children = self.homes[number].kill()
        self.wish(number)
        time.sleep(pause)
        self.start(number)
        self._wait(lambda: str(alive(children) or ""), "orphans", 15)

    def freeze(self, number: int) -> None:
        """SIGSTOP for some seconds; sometimes for longer than a node is waited for."""
        pause = self.dice.choice([1.0, 2.0, 4.0, 12.0])
        self.diary.note(f"freeze n{number} for {pause} s")
        os.kill(self.homes[number].pid, signal.SIGSTOP)
        try:
            self.wish(number)
            time.sleep(pause)
        finally:
            os.kill(self.homes[number].pid, signal.SIGCONT)

    def disturb(self, number: int) -> None:
        """Stop a node in order and start it with faults; one that has them is started without."""
        before, self.chaotic = self.chaotic, None if self.chaotic is not None else number
        number = number if before is None else before
        self.diary.strikes(number)
        self.diary.note(f"restart n{number} {'with --chaos ' + CHAOS if before is None else 'without --chaos'}")
        self.homes[number].stop().ok()
        self.start(number)
        self.diary.lossy = self.chaotic

    def only_wish(self, _number: int) -> None:
        """Nothing bad."""
        self.diary.strikes()
        self.wish(None)
        self.wish(None)

    # Wishes ------------------------------------------------------------------------------------------------------

    def wish(self, besides: int | None) -> None:
        """Place or delete something through a node that is not the one in trouble; keep what was promised."""
        through = self.dice.choice([number for number in range(NODES) if number != besides])
        placing = len(self.placed) < EXTRA_INSTANCES and (not self.placed or self.dice.random() < 0.6)
        chosen = None if placing else self.dice.choice(sorted(self.placed))
        what = f"place through n{through}" if chosen is None else f"delete {chosen} through n{through}"
        try:
            with self.homes[through].client() as client:
                if chosen is None:
                    item = client.call("place", model="extra", new=True, deadline_seconds=30)["item"]
                else:
                    self.placed.discard(chosen)  # whatever is answered, it may be gone from now on
                    item = client.call("delete", instance_id=chosen, deadline_seconds=30)["item"]
        except ExoError as error:
            self.diary.note(f"{what}: {error.code}: {error.message}")
            return
        self.diary.note(f"{what}: {item['instance_id']}, replicated: {item['replicated']}")
        if item["replicated"]:
            (self.placed if chosen is None else self.deleted).add(str(item["instance_id"]))

    # What has to hold --------------------------------------------------------------------------------------------

    def wait_well(self, *, at_rest: bool = False) -> None:
        """Until nothing is wrong. Raises BrokenPromiseError with what still was."""
        began = time.monotonic()
        self._wait(lambda: self.fault(at_rest), "all is well", WELL_SECONDS)
        self.diary.note(f"all is well after {time.monotonic() - began:.1f} s")

    def _wait(self, fault: Callable[[], str], what: str, seconds: float) -> None:
        end = time.monotonic() + seconds
        while seen := fault():
            if time.monotonic() > end:
                raise BrokenPromiseError(f"not within {seconds:g} s: {what}, but: {seen}")
            time.sleep(0.2)

    def fault(self, at_rest: bool) -> str:
        """What is wrong now; nothing if all is well."""
        try:
            return self._fault_of_cluster(at_rest) or self._fault_of_runners() or self._fault_of_promises()
        except ExoError as error:
            return f"a node does not answer: {error.message}"

    def _fault_of_cluster(self, at_rest: bool) -> str:
        seen = [home.call("status")["item"] for home in self.homes]
        for what, wanted in (("nodes", NODES), ("node_states", {"alive": NODES})):
            if any(each[what] != wanted for each in seen):
                return f"{what}: {[each[what] for each in seen]}"
        if len({each["master"] for each in seen}) > 1 or seen[0]["master"] not in self._known_ids(seen):
            return f"masters: {[each['master'] for each in seen]}"
        if any(len(each["voters"]) != NODES for each in seen):
            return f"voters: {[each['voters'] for each in seen]}"
        if at_rest and any(each["open_streams"] for each in seen):
            return f"open streams: {[each['open_streams'] for each in seen]}"
        if at_rest and (tasks := [home.call("own_tasks")["items"] for home in self.homes]) != [[]] * NODES:
            return f"tasks: {tasks}"
        return ""

    def _known_ids(self, seen: list[Item]) -> set[str]:
        return set(self.node_ids) or set(seen[0]["voters"])

    def _fault_of_runners(self) -> str:
        lists = [home.runners() for home in self.homes]
        told = [sorted((str(each["runner_id"]), str(each["node_id"])) for each in runners) for runners in lists]
        if any(each != told[0] for each in told):
            return f"runners: {told}"
        if idle := [each for runners in lists for each in runners if each["status"] not in _SERVING]:
            return f"a runner that is stale or not ready: {idle[0]}"
        for home, node_id in zip(self.homes, self.node_ids, strict=True):
            here, wanted = home.runner_processes(), [runner_id for runner_id, on in told[0] if on == node_id]
            if len(here) != len(wanted):
                return f"runner processes of {home.path.name}: {here} for {wanted}"
            strangers = called(processes_of(home), "exo_cli.engine.runner.child")
            if {each.pid for each in strangers} != {each.pid for each in here}:
                return f"orphans of {home.path.name}: {strangers} beside {here}"
        return ""

    def _fault_of_promises(self) -> str:
        for home in self.homes:
            there = {str(each["instance_id"]) for each in home.call("instances")["items"]}
            if back := there & self.deleted:
                return f"{home.path.name} has again what was deleted: {back}"
            for instance_id in self.placed - there:
                if not self._went(instance_id):
                    return f"{home.path.name} has lost {instance_id}, which was acknowledged"
                self.placed.discard(instance_id)
        return ""

    def _went(self, instance_id: str) -> bool:
        """Whether a log says why an instance is not there any more: its node was lost, say."""
        gone = ("InstanceDeleted", instance_id)
        with suppress(ValueError):  # the last line is being written
            return any(
                (record["event"]["type"], record["event"].get("instance_id")) == gone
                for home in self.homes
                for record in home.records()
            )
        return False

    def close(self) -> None:
        """End all that was started here."""
        for chatter in self.chatters:
            chatter.is_leaving = True
        for home in reversed(self.homes):
            with suppress(ProcessLookupError, AssertionError):
                os.kill(home.pid, signal.SIGCONT)
            home.close()


def soak(folder: Path, seed: int, seconds: float) -> None:
    """Live through it. Raises AssertionError, which says all that is needed to look into it."""
    life = Soak(folder, seed)
    try:
        life.run(seconds)
    except Exception as error:
        lines = "\n".join(life.diary.lines)
        logs = "\n".join(f"  {home.path}/data/log, {folder}/s{n}/command-*/err" for n, home in enumerate(life.homes))
        again = f"python -m tests.soak --seed {seed} --minutes {seconds / 60:g}"
        raise BrokenPromiseError(f"{error}\nwhat was done:\n{lines}\nlogs:\n{logs}\nagain: {again}") from error
    finally:
        life.close()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak")
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=None, help="another one each time, if none is given")
    given = parser.parse_args()
    seed = random.SystemRandom().randrange(10**6) if given.seed is None else given.seed
    folder = Path(tempfile.mkdtemp(prefix="soak-"))
    print(f"seed {seed}, in {folder}", flush=True)
    Diary.is_loud = True
    try:
        soak(folder, seed, given.minutes * 60)
    except BrokenPromiseError as error:
        print(f"FAILED {error}", flush=True)
        return 1
    shutil.rmtree(folder, ignore_errors=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
