"""Half-broken machines that serve a split model, and the checks that each fault must pass.

Every node must name the fault's host and cause, or the cluster must heal. The remedy must work in bash and zsh, and
replay must show one incident per fault.
"""

import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from exo_cli.engine.core.errors import ExoError
from tests.e2e import disk_faults, host_faults, link_faults
from tests.e2e.cluster import wait_until
from tests.e2e.namespaces import Machine, create_lan
from tests.faults import lan
from tests.faults.diagnosis import DIAGNOSIS_SECONDS, RECOVERY_SECONDS, combine, list_incidents, paste


def find_node(machine: Machine) -> psutil.Process:
    return psutil.Process(machine.call("node")["item"]["pid"])


# Leaving a fault's `with` block does what the advice asks of a person, such as freeing the disk.


@contextmanager
def signal_runner(machine: Machine, signum: int) -> Iterator[None]:
    [runner] = lan.list_runners(machine)
    runner.send_signal(signum)
    yield


def make_log_read_only(machine: Machine, *, only_files: bool = False) -> AbstractContextManager:
    files = list(machine.paths.log.glob("*.log"))
    return disk_faults.make_immutable(*files, *([] if only_files else [machine.paths.log]))


@contextmanager
def restart_during(fault: AbstractContextManager, machine: Machine) -> Iterator[None]:
    """Restart a node that the fault may then keep out of its cluster."""
    with fault:
        restart = machine.spawn("node", "restart")
        wait_until(lambda: not machine.show(), "the node to stop")
        wait_until(machine.show, "the node to start")
        yield
        wait_until(lambda: restart.process.poll() == 0 or "waiting: " in restart.err, "the restart to report")


@contextmanager
def kill_node(machine: Machine) -> Iterator[None]:
    find_node(machine).kill()
    yield


@contextmanager
def unplug(machine: Machine) -> Iterator[None]:
    machine.set_connected(False)
    try:
        yield
    finally:
        machine.set_connected(True)


@dataclass(frozen=True)
class Fault:
    """A fault and its expected diagnosis.

    Attributes:
        inject: Takes `desk`, which is the master, and `lap`.
        diagnoses: For each simultaneous fault, a pattern for its host and cause in `exo status --check`.
        heals: Whether the cluster may repair it unaided, instead of reporting it.
        is_mid_answer: Whether it begins while the clients receive an answer.
        loses_lap: Whether `lap` cannot be asked during the fault, and the remedy has to be run there.
        has_spare: Whether the cluster has a third machine.
    """

    inject: Callable[[Machine, Machine], AbstractContextManager]
    diagnoses: tuple[str, ...]
    heals: bool = False
    is_mid_answer: bool = False
    loses_lap: bool = False
    has_spare: bool = False


FULL = "{} cannot write its event log: No space"
UNWRITABLE = "{} cannot write its event log"
MTU = "large packets from (desk|lap) do not reach (desk|lap)"
REFUSED = "desk cannot connect to lap"
STALLED = r"on {0} has stalled|stalled: .*\(on {0}\)"
LOSSY = "link from (desk|lap) to (desk|lap) loses packets"
HOST_FAULTS = {
    "full-disk": Fault(lambda desk, lap: disk_faults.fill_disk(lap.path), (FULL.format("lap"),)),
    "full-disk-dead-runner": Fault(
        lambda desk, lap: combine(disk_faults.fill_disk(lap.path), signal_runner(lap, signal.SIGKILL)),
        (FULL.format("lap"),),
    ),
    "full-disk-master": Fault(lambda desk, lap: disk_faults.fill_disk(desk.path), (FULL.format("desk"),)),
    "full-disk-master-of-three": Fault(
        lambda desk, lap: disk_faults.fill_disk(desk.path), (FULL.format("desk"),), is_mid_answer=True, has_spare=True
    ),
    "read-only-disk": Fault(lambda desk, lap: make_log_read_only(lap), (UNWRITABLE.format("lap"),)),
    "read-only-log-file-master": Fault(
        lambda desk, lap: make_log_read_only(desk, only_files=True), (UNWRITABLE.format("desk"),)
    ),
    # A node that blocks on its disk sends no heartbeats, so its peers can name the host but not the cause.
    "hung-disk": Fault(lambda desk, lap: disk_faults.hang_disk(lap.path), ("lap",), loses_lap=True),
    "killed-node": Fault(lambda desk, lap: kill_node(lap), ("lap",), loses_lap=True),
    "killed-runner": Fault(
        lambda desk, lap: signal_runner(lap, signal.SIGKILL), ("lap",), heals=True, is_mid_answer=True
    ),
    "stopped-runner": Fault(lambda desk, lap: signal_runner(lap, signal.SIGSTOP), (STALLED.format("lap"),), heals=True),
    "stopped-runner-mid-answer": Fault(
        lambda desk, lap: signal_runner(desk, signal.SIGSTOP), (STALLED.format("desk"),), heals=True, is_mid_answer=True
    ),
    "throttled-cpu": Fault(
        lambda desk, lap: host_faults.cpu_quota([find_node(lap).pid], 0.1), ("lap has a throttled CPU",)
    ),
    "memory-pressure": Fault(
        lambda desk, lap: host_faults.memory_pressure([find_node(lap).pid], lap.path.parent),
        ("lap is short of memory",),
    ),
}
LINK_FAULTS = {
    "mtu-black-hole": Fault(lambda desk, lap: link_faults.drop_large_packets(lap), (MTU,)),
    "mtu-black-hole-one-way": Fault(
        lambda desk, lap: link_faults.drop_large_packets(lap, direction="in"), (MTU,), is_mid_answer=True
    ),
    "jumbo-frames": Fault(lambda desk, lap: restart_during(link_faults.use_jumbo_frames(desk, lap), lap), (MTU,)),
    "refused-connections": Fault(lambda desk, lap: link_faults.refuse_incoming(lap), (REFUSED,)),
    "refused-connections-restart": Fault(
        lambda desk, lap: restart_during(link_faults.refuse_incoming(lap), lap), (REFUSED,)
    ),
    "desktop-firewall-restart": Fault(
        lambda desk, lap: restart_during(link_faults.drop_all_incoming(lap), lap), (REFUSED,), loses_lap=True
    ),
    "one-way-link": Fault(lambda desk, lap: link_faults.block_one_way(lap, desk), ("lap cannot connect to desk",)),
    "packet-loss": Fault(lambda desk, lap: link_faults.lose_packets(lap), (LOSSY,)),
    "slow-link": Fault(lambda desk, lap: link_faults.throttle(lap), ("link from lap to desk has become slow",)),
    "unplugged": Fault(lambda desk, lap: unplug(lap), ("lap",), is_mid_answer=True, loses_lap=True),
    "packet-loss-and-full-disk": Fault(
        lambda desk, lap: combine(disk_faults.fill_disk(lap.path), link_faults.lose_packets(lap, 5)),
        (FULL.format("lap"), LOSSY),
    ),
}


@contextmanager
def start_cluster(root: Path, cache: Path, fault: Fault) -> Iterator[list[Machine]]:
    """Yield machines that serve one split model. Each has its own small data disk."""
    names = ("desk", "lap", "mini") if fault.has_spare else ("desk", "lap")
    cache.mkdir(exist_ok=True)
    with ExitStack() as disks, create_lan(root, *names) as machines:
        for machine in machines:
            disks.enter_context(disk_faults.mount_small_disk(machine.path))
            machine.paths.cache.symlink_to(cache)
            machine.sees_cgroups = True
        lan.form_cluster(*machines)
        lan.place_split(machines[0])
        lan.assert_answers(machines[0])
        yield machines


def is_diagnosed(machine: Machine, fault: Fault) -> bool:
    with suppress(ExoError):
        problems = "\n".join(problem["what"] for problem in machine.call("status")["item"]["faults"])
        if all(re.search(pattern, problems) for pattern in fault.diagnoses):
            check = machine.exo("status", "--check")
            return check.code in {7, 8} and all(re.search(pattern, check.err) for pattern in fault.diagnoses)
    return False


class Observer:
    """A user who chats on one machine, and checks its status."""

    def __init__(self, machine: Machine, fault: Fault) -> None:
        self.machine, self._fault = machine, fault
        if fault.is_mid_answer:
            self.chat = lan.start_story(machine)
        else:
            self.chat = machine.spawn(*lan.CHAT, lan.STORY_PROMPT, "--max-tokens", 96)
        self.longest_silence_seconds = 0.0
        self._output, self._printed_at = "", time.monotonic()
        self._n_earlier_chars = 0

    def track_silence(self) -> None:
        output = self.chat.out + self.chat.err
        if output != self._output or self.chat.process.poll() is not None:
            self._output, self._printed_at = output, time.monotonic()
        self.longest_silence_seconds = max(self.longest_silence_seconds, time.monotonic() - self._printed_at)

    def mark_text(self) -> None:
        self._n_earlier_chars = len(self.chat.out)

    def is_served(self) -> bool:
        """Return whether the chat has ended, or has continued since `mark_text`."""
        has_continued = len(self.chat.out) > self._n_earlier_chars + lan.PROGRESS_CHARS
        return has_continued or self.chat.process.poll() is not None

    def is_informed(self) -> bool:
        """Return whether the node names the fault, or has healed."""
        if is_diagnosed(self.machine, self._fault):
            return True
        return self._fault.heals and self.is_served() and self.machine.exo("status", "--check").code == 0

    def finish(self) -> None:
        """End the chat, which may have failed only with the diagnosis."""
        if self.chat.process.poll() is None:
            lan.interrupt(self.chat)
            return
        result = self.chat.wait()
        assert result.code == 0 or any(re.search(pattern, result.err) for pattern in self._fault.diagnoses), result


def wait_for_each(observers: list[Observer], condition: Callable[[Observer], bool], seconds: float) -> None:
    """Wait until the condition has held once for each observer."""
    waiting, deadline = observers, time.monotonic() + seconds
    while waiting := [observer for observer in waiting if not condition(observer)]:
        assert time.monotonic() < deadline, f"not {condition.__name__}:\n{waiting[0].machine.exo('status').out}"
        for observer in observers:
            observer.track_silence()
        time.sleep(0.5)


def list_remedies(machines: list[Machine]) -> list[str]:
    """Return the remedies in the replay of any machine, because one whose disk fails has no record of that."""
    remedies = {incident["remedy"] for machine in machines for incident in list_incidents(machine)}
    # Its own log may end with a symptom, whose remedy can work only once the node has rejoined.
    return sorted(filter(None, remedies), key=lambda remedy: (remedy.startswith("exo runners"), remedy))


@dataclass(frozen=True)
class Delays:
    diagnosis_seconds: float
    longest_silence_seconds: float


def check_fault(root: Path, cache: Path, fault: Fault, hold_seconds: float = 0) -> Delays:
    """Run a fault on a new cluster from start to end. It lasts for `hold_seconds` after it has been diagnosed."""
    with start_cluster(root, cache, fault) as machines:
        desk, lap, *_ = machines
        reachable = [desk] if fault.loses_lap else machines
        remedy_machine = lap if fault.loses_lap else desk

        observers = [Observer(machine, fault) for machine in reachable if fault.is_mid_answer]
        with fault.inject(desk, lap):
            started_at = time.monotonic()
            if not fault.is_mid_answer:
                observers = [Observer(machine, fault) for machine in reachable]
            for observer in observers:
                observer.mark_text()
            wait_for_each(observers, Observer.is_informed, DIAGNOSIS_SECONDS)
            diagnosed_at = time.monotonic()
            wait_for_each(observers, lambda _: time.monotonic() >= diagnosed_at + hold_seconds, hold_seconds + 1)
            remedies = list_remedies(reachable)
            if not fault.heals:
                remedies = remedies or wait_until(lambda: list_remedies(reachable), "a remedy")
            for observer in observers:
                observer.mark_text()

        for remedy in remedies:
            paste(remedy_machine, remedy, "zsh")
        wait_for_each(observers, Observer.is_served, RECOVERY_SECONDS)
        for observer in observers:
            observer.finish()
        lan.wait_until_healthy(*machines)
        lan.assert_answers(*machines)
        for machine in machines:
            statuses = [incident["status"] for incident in list_incidents(machine)]
            assert len(statuses) == len(fault.diagnoses), machine.exo("replay").out
            assert "ongoing" not in statuses, machine.exo("replay").out
        for remedy in remedies:
            paste(remedy_machine, remedy, "bash")
    return Delays(diagnosed_at - started_at, max(observer.longest_silence_seconds for observer in observers))
