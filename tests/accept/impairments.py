"""Half-broken machines: real nodes in network namespaces, with default settings and SmolLM2-135M split over two.

Within 30 s of a fault, every node must name its host and cause, or the cluster must have healed. No client may wait
for 30 s without a word. The remedy must work in bash and zsh, and replay must show one incident per fault.

Each fault gets a new cluster. This needs root, `nft`, `tc` and `zsh`.
"""

import re
import shlex
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

import exo_cli
from exo_cli.engine.core.errors import ExoError
from tests.accept.home_network import CHAT, QUESTION, STORY
from tests.e2e import disk_faults, host_faults, link_faults
from tests.e2e.cluster import RunningCommand, is_alive, wait_until
from tests.e2e.namespaces import Machine, create_lan

NEEDS = ("root",)

pytestmark = [pytest.mark.model, pytest.mark.timeout(1200)]

DIAGNOSIS_SECONDS = SILENCE_SECONDS = 30.0
FAULT_SECONDS = 45.0
RECOVERY_SECONDS = 240.0


class Cluster:
    """`desk`, the master, and `lap` serve one split model. Each has its own small data disk."""

    def __init__(self, machines: list[Machine]) -> None:
        self.machines, (self.desk, self.lap, *_) = machines, machines
        self.desk.exo("cluster", "init").ok()
        for machine in machines[1:]:
            command = self.desk.exo("cluster", "invite", "-o", "json").ok().item["command"]
            machine.exo(*shlex.split(command)[1:]).ok()
        self.desk.exo("place", "smollm2", "--min-nodes", 2, seconds=RECOVERY_SECONDS).ok()
        self.wait_healthy()
        self.answer = self.desk.exo(*CHAT, *QUESTION).ok().out
        assert "Paris" in self.answer

    def wait_healthy(self) -> None:
        for machine in self.machines:
            machine.exo("status", "--wait", "4m", seconds=RECOVERY_SECONDS + 30).ok()


def node_process(machine: Machine) -> psutil.Process:
    return psutil.Process(machine.call("node")["item"]["pid"])


def runner_process(machine: Machine) -> psutil.Process:
    [runner] = [child for child in node_process(machine).children() if "exo_cli.engine.runner.child" in child.cmdline()]
    return runner


# Faults. Leaving the `with` block does what the advice asks of a person, such as freeing the disk.


@contextmanager
def combine(*faults: AbstractContextManager) -> Iterator[None]:
    with ExitStack() as stack:
        for fault in faults:
            stack.enter_context(fault)
        yield


@contextmanager
def signal_runner(machine: Machine, signum: int) -> Iterator[None]:
    runner_process(machine).send_signal(signum)
    yield


@contextmanager
def fill_disk_and_kill_runner(machine: Machine) -> Iterator[None]:
    with disk_faults.fill_disk(machine.path), signal_runner(machine, signal.SIGKILL):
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
        assert restart.process.poll() == 0 or "waiting: " in restart.err


@contextmanager
def orphan_a_stopped_runner(machine: Machine) -> Iterator[None]:
    runner, node = runner_process(machine), node_process(machine)
    runner.suspend()
    node.kill()
    wait_until(lambda: not is_alive(node), "the node to exit")
    machine.exo("node", "start", "--detach").ok()
    wait_until(lambda: not is_alive(runner), "the new node to end the old runner", DIAGNOSIS_SECONDS)
    yield


@contextmanager
def change_package(machine: Machine) -> Iterator[None]:
    package = Path(machine.environment["PYTHONPATH"]) / "exo_cli"
    with (package / "engine" / "runner" / "protocol.py").open("a") as file:
        file.write("UPGRADED = True\n")
    (package / "__init__.py").touch()
    yield


@contextmanager
def kill_node(machine: Machine) -> Iterator[None]:
    node_process(machine).kill()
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
        diagnoses: For each simultaneous fault, a pattern for its host and cause in `exo status --check`.
        heals: Whether the cluster may repair it unaided, instead of reporting it.
        is_mid_answer: Whether it begins while the clients receive an answer.
        unreachable: The machine whose node cannot be asked.
        remedy_host: The machine on which the remedy has to be run.
        forks: Whether processes may come from the fork server. Otherwise `lap` runs its own copy of the package.
    """

    inject: Callable[[Cluster], AbstractContextManager]
    diagnoses: tuple[str, ...]
    heals: bool = False
    is_mid_answer: bool = False
    unreachable: str = ""
    remedy_host: str = "desk"
    names: tuple[str, ...] = ("desk", "lap")
    forks: bool = True


FULL = "{} cannot write its event log: No space"
UNWRITABLE = "{} cannot write its event log"
MTU = "large packets from (desk|lap) do not reach (desk|lap)"
REFUSED = "desk cannot connect to lap"
STALLED = r"on {0} has stalled|stalled: .*\(on {0}\)"
LOSSY = "link from (desk|lap) to (desk|lap) loses packets"
FAULTS = {
    "full-disk": Fault(lambda c: disk_faults.fill_disk(c.lap.path), (FULL.format("lap"),)),
    "full-disk-dead-runner": Fault(lambda c: fill_disk_and_kill_runner(c.lap), (FULL.format("lap"),)),
    "full-disk-master": Fault(lambda c: disk_faults.fill_disk(c.desk.path), (FULL.format("desk"),)),
    "full-disk-master-of-three": Fault(
        lambda c: disk_faults.fill_disk(c.desk.path),
        (FULL.format("desk"),),
        is_mid_answer=True,
        names=("desk", "lap", "mini"),
    ),
    "read-only-disk": Fault(lambda c: make_log_read_only(c.lap), (UNWRITABLE.format("lap"),)),
    "read-only-log-file-master": Fault(
        lambda c: make_log_read_only(c.desk, only_files=True), (UNWRITABLE.format("desk"),)
    ),
    # A node that blocks on its disk sends no heartbeats, so its peers can name the host but not the cause.
    "hung-disk": Fault(lambda c: disk_faults.hang_disk(c.lap.path), ("lap",), unreachable="lap", remedy_host="lap"),
    "mtu-black-hole": Fault(lambda c: link_faults.drop_large_packets(c.lap), (MTU,)),
    "mtu-black-hole-one-way": Fault(
        lambda c: link_faults.drop_large_packets(c.lap, direction="in"), (MTU,), is_mid_answer=True
    ),
    "jumbo-frames": Fault(lambda c: restart_during(link_faults.use_jumbo_frames(*c.machines), c.lap), (MTU,)),
    "refused-connections": Fault(lambda c: link_faults.refuse_incoming(c.lap), (REFUSED,)),
    "refused-connections-restart": Fault(
        lambda c: restart_during(link_faults.refuse_incoming(c.lap), c.lap), (REFUSED,)
    ),
    "one-way-link": Fault(lambda c: link_faults.block_one_way(c.lap, c.desk), ("lap cannot connect to desk",)),
    "packet-loss": Fault(lambda c: link_faults.lose_packets(c.lap), (LOSSY,)),
    "slow-link": Fault(lambda c: link_faults.throttle(c.lap), ("link from lap to desk has become slow",)),
    "unplugged": Fault(lambda c: unplug(c.lap), ("lap",), is_mid_answer=True, unreachable="lap", remedy_host="lap"),
    "killed-node": Fault(lambda c: kill_node(c.lap), ("lap",), unreachable="lap", remedy_host="lap"),
    "killed-runner": Fault(lambda c: signal_runner(c.lap, signal.SIGKILL), ("lap",), heals=True, is_mid_answer=True),
    "stopped-runner": Fault(lambda c: signal_runner(c.lap, signal.SIGSTOP), (STALLED.format("lap"),), heals=True),
    "stopped-runner-mid-answer": Fault(
        lambda c: signal_runner(c.desk, signal.SIGSTOP), (STALLED.format("desk"),), heals=True, is_mid_answer=True
    ),
    "orphaned-runner": Fault(lambda c: orphan_a_stopped_runner(c.lap), ("lap",), heals=True, forks=False),
    "package-changed": Fault(lambda c: change_package(c.lap), ("package on lap has changed",), forks=False),
    "throttled-cpu": Fault(
        lambda c: host_faults.cpu_quota([node_process(c.lap).pid], 0.1), ("lap has a throttled CPU",)
    ),
    "memory-pressure": Fault(
        lambda c: host_faults.memory_pressure([node_process(c.lap).pid], c.lap.path.parent),
        ("lap is short of memory",),
        forks=False,
    ),
    "full-disk-and-packet-loss": Fault(
        lambda c: combine(disk_faults.fill_disk(c.lap.path), link_faults.lose_packets(c.lap, 20)),
        (FULL.format("lap"), LOSSY),
    ),
    "full-disk-and-package-changed": Fault(
        lambda c: combine(disk_faults.fill_disk(c.desk.path), change_package(c.lap)),
        (FULL.format("desk"), "package on lap has changed"),
        forks=False,
    ),
}


@pytest.fixture(scope="module")
def kernel_cache(tmp_path_factory):
    return tmp_path_factory.mktemp("cache")


@pytest.fixture(params=FAULTS)
def fault(request):
    return FAULTS[request.param]


@pytest.fixture
def cluster(tmp_path, kernel_cache, fault):
    with ExitStack() as disks, create_lan(tmp_path, *fault.names, forks=fault.forks) as machines:
        for machine in machines:
            disks.enter_context(disk_faults.mount_small_disk(machine.path))
            machine.paths.cache.symlink_to(kernel_cache)
            machine.hostname, machine.sees_cgroups = machine.name, True
        if not fault.forks:
            shutil.copytree(Path(exo_cli.__file__).parent, tmp_path / "site" / "exo_cli")
            machines[1].environment["PYTHONPATH"] = str(tmp_path / "site")
        yield Cluster(machines)


class Client:
    """A chat, and the longest time for which it has printed nothing."""

    def __init__(self, machine: Machine) -> None:
        self.command: RunningCommand = machine.spawn(*CHAT, *STORY)
        self.longest_silence_seconds = 0.0
        self._output, self._printed_at = "", time.monotonic()

    def poll(self) -> bool:
        """Update the longest silence, and return whether the chat has ended."""
        if self.command.process.poll() is not None:
            return True
        if (output := self.command.out + self.command.err) != self._output:
            self._output, self._printed_at = output, time.monotonic()
        self.longest_silence_seconds = max(self.longest_silence_seconds, time.monotonic() - self._printed_at)
        return False


def is_diagnosed(machine: Machine, fault: Fault) -> bool:
    with suppress(ExoError):
        problems = "\n".join(problem["what"] for problem in machine.call("status")["item"]["faults"])
        if all(re.search(pattern, problems) for pattern in fault.diagnoses):
            check = machine.exo("status", "--check")
            return check.code in {7, 8} and all(re.search(pattern, check.err) for pattern in fault.diagnoses)
    return False


def is_healed(machine: Machine, client: Client, n_earlier_chars: int) -> bool:
    """Return whether the chat has continued, by more than was in flight, and the node finds nothing wrong."""
    is_answering = client.command.process.poll() == 0 or len(client.command.out) > n_earlier_chars + 40
    return is_answering and machine.exo("status", "--check").code == 0


def list_incidents(machine: Machine) -> list[dict]:
    """Return the incidents, except the clean restarts that are part of some faults and remedies."""
    incidents = machine.exo("replay", "-o", "json").ok().item["incidents"]
    # A node that restarts before it has found its peers again logs the restart as a cluster of one.
    return [each for each in incidents if each["kind"] != "node_stopped" and "stopped cleanly" not in each["cause"]]


def paste(machine: Machine, command: str, shell: str) -> None:
    """Run a command as an interactive shell does. There, zsh does not know comments."""
    flags = {"bash": "--norc -i", "zsh": "-f -i"}[shell]
    machine.shell(f"{shell} {flags} -c {shlex.quote(command)}", RECOVERY_SECONDS).ok()


def observe_fault(cluster: Cluster, fault: Fault) -> tuple[dict[str, float], list[Client], list[str]]:
    """Keep a fault up for a while. Return how long each node took to name it, the clients, and replay's remedies."""
    reachable = [machine for machine in cluster.machines if machine.name != fault.unreachable]
    clients = [Client(machine) for machine in reachable if fault.is_mid_answer]
    for client in clients:
        client.command.wait_for_output(" ")
    seconds: dict[str, float] = {}
    with fault.inject(cluster):
        started_at = time.monotonic()
        clients = clients or [Client(machine) for machine in reachable]
        n_chars = [len(client.command.out) for client in clients]
        while (elapsed := time.monotonic() - started_at) < FAULT_SECONDS:
            for machine, client, n_earlier_chars in zip(reachable, clients, n_chars, strict=True):
                client.poll()
                if machine.name in seconds:
                    continue
                if is_diagnosed(machine, fault) or (fault.heals and is_healed(machine, client, n_earlier_chars)):
                    seconds[machine.name] = elapsed
            time.sleep(1)
        missing = [machine.exo("status").out for machine in reachable if machine.name not in seconds]
        assert not missing, "\n".join(missing)
        # A machine whose disk fails has no record of that, so ask all of them.
        incidents = [incident for machine in reachable for incident in list_incidents(machine)]
    # Its own log may end with a symptom, whose remedy can work only once the node has rejoined.
    remedies = {incident["remedy"] for incident in incidents if incident["remedy"]}
    return seconds, clients, sorted(remedies, key=lambda remedy: (remedy.startswith("exo runners"), remedy))


def test_fault(cluster, fault, record_metric, request):
    seconds, clients, remedies = observe_fault(cluster, fault)
    assert remedies or fault.heals
    remedy_machine = next(machine for machine in cluster.machines if machine.name == fault.remedy_host)
    for remedy in remedies:
        paste(remedy_machine, remedy, "zsh")
    wait_until(lambda: sum(client.poll() for client in clients) == len(clients), "the chats to end", RECOVERY_SECONDS)
    cluster.wait_healthy()
    silence_seconds = max(client.longest_silence_seconds for client in clients)
    name, limit = request.node.callspec.id, f"<= {DIAGNOSIS_SECONDS:g} s"
    record_metric(
        f"{name}: diagnosis, longest silence", f"{max(seconds.values()):.0f} s, {silence_seconds:.0f} s", limit
    )

    for client in clients:
        result = client.command.wait()
        assert result.code == 0 or any(re.search(pattern, result.err) for pattern in fault.diagnoses), result
    for machine in cluster.machines:
        assert machine.exo(*CHAT, *QUESTION).ok().out == cluster.answer
        statuses = [incident["status"] for incident in list_incidents(machine)]
        assert len(statuses) == len(fault.diagnoses), machine.exo("replay").out
        assert "ongoing" not in statuses, machine.exo("replay").out
    assert max(seconds.values()) <= DIAGNOSIS_SECONDS
    assert silence_seconds <= SILENCE_SECONDS
    for remedy in remedies:
        paste(remedy_machine, remedy, "bash")
