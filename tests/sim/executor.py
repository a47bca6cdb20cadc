"""Simulated action executor: runner processes and downloads with latency and injected failures.

A group forms when all ranks agree on each other's endpoints. Like a real runner, a rank fails after a timeout if a
sibling never connects or a task stalls.
"""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from exo_cli.engine.core.consensus.effects import DownloadChanged, RunnerChanged
from exo_cli.engine.core.scheduler.planner import Action, CancelDownload
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.tasks import (
    CancelTask,
    ConnectToGroup,
    CreateRunner,
    DownloadModel,
    GenerationTask,
    LoadModel,
    Shutdown,
    StartWarmup,
    TaskStatus,
)
from tests.support.builders import a_download, a_status

if TYPE_CHECKING:
    from tests.sim.node import Shell

STALL_SECONDS = 8.0
POLL_SECONDS = 0.25
GRACE_SECONDS = 3.0


@dataclass
class Process:
    """A simulated runner process. `group` holds the ring endpoints passed at connect time."""

    runner_id: str
    attempt: int
    instance: Instance
    rank: int
    endpoint: str
    status: str = "starting"
    group: tuple[str | None, ...] = ()
    tasks: dict[str, GenerationTask] = field(default_factory=dict)
    is_over: bool = False


class Hands:
    """Executes planner actions for one incarnation of a node."""

    def __init__(self, node: "Shell") -> None:
        self.node, self.world, self.incarnation = node, node.world, node.incarnation
        self.processes: dict[str, Process] = {}
        self.fetching: dict[str, object] = {}
        self.download_attempts = 0
        self.load_attempts = 0

    @property
    def _is_over(self) -> bool:
        return not self.node.is_alive or self.node.incarnation != self.incarnation

    def do(self, action: Action | CancelDownload) -> None:
        """Start an action. Its results reach the replica as later inputs."""
        match action:
            case CreateRunner():
                self._create(action.runner_id or "")
            case DownloadModel():
                # Like the real executor, silently skip downloads for deleted instances.
                if action.instance_id in self.node.replica.state.instances:
                    self._download(action.model_id)
            case CancelDownload():
                self._cancel_download(action.model_id)
            case CancelTask():
                self._cancel(action.runner_id, action.cancelled_task_id)
            case Shutdown():
                self._shut_down(action.runner_id)
            case ConnectToGroup() | LoadModel() | StartWarmup():
                process = self.processes[action.runner_id or ""]
                {"ConnectToGroup": self._connect, "LoadModel": self._load, "StartWarmup": self._warm_up}[action.type](
                    process
                )
            case _:
                for process in self.processes.values():
                    if process.instance.instance_id == action.instance_id:
                        self._work(process, action)

    def say(self, process: Process, status: str, **fields: object) -> None:
        """Report a runner status to the replica. A failed runner can only report Shutdown."""
        if self._is_over or self.processes.get(process.runner_id) is not process:
            return
        if process.is_over and status != "Shutdown":
            return
        process.status = status
        process.is_over = status in {"Failed", "Shutdown"}
        if process.is_over:
            process.tasks.clear()
        if status == "Shutdown":
            del self.processes[process.runner_id]
        runner_status = a_status(status, **fields)
        self.world.note(self.node.name, f"runner {process.runner_id}@{process.attempt} {status}")
        self.node.deliver(RunnerChanged(process.runner_id, process.attempt, runner_status))

    def _after(self, seconds: float, process: Process, status: str, **fields: object) -> None:
        self.world.later(seconds, lambda: self.say(process, status, **fields))

    # Runner lifecycle

    def _create(self, runner_id: str) -> None:
        if runner_id in self.processes:
            self.world.fail(f"{self.node.name} creates {runner_id} twice")
        local = self.node.replica.reconciler.local.runners[runner_id]
        endpoint = f"{self.node.name}:{self.world.rng.randint(20000, 60000)}"
        process = Process(runner_id, local.attempt, local.instance, local.shard.rank, endpoint)
        self.processes[runner_id] = process
        self._after(self.world.rng.uniform(0.05, 0.6), process, "Idle", ring_endpoint=endpoint)

    def _shut_down(self, runner_id: str) -> None:
        if (process := self.processes.get(runner_id)) is None:  # the Shutdown report is already in flight
            return
        if process.is_over:  # the process already exited
            self._after(0.01, process, "Shutdown")
            return
        is_blocked = process.status in {"Connecting", "WarmingUp"}
        self._after(0.01, process, "ShuttingDown")
        # A runner blocked on its siblings ignores the request and is killed after the grace period.
        delay = self.world.rng.uniform(0.05, 0.8)
        self._after(GRACE_SECONDS if is_blocked else delay, process, "Shutdown")

    def crash(self, process: Process) -> None:
        """Fail the runner as if by SIGKILL, unless it is starting or shutting down."""
        if process.status not in {"ShuttingDown", "starting"}:
            self.say(process, "Failed", error_message="killed", signal=9, phase=process.status)

    def _members(self, process: Process) -> list[Process | None]:
        """Return the live, reachable runner at each group endpoint, or None where there is none."""
        members: list[Process | None] = []
        for endpoint in process.group:
            name = (endpoint or ":").partition(":")[0]
            node = self.world.nodes.get(name)
            reachable = node is not None and node.is_alive and not self.world.is_cut(name, self.node.name)
            candidates = node.executor.processes.values() if node is not None and reachable else ()
            members.append(
                next((member for member in candidates if member.endpoint == endpoint and not member.is_over), None)
            )
        return members

    def _is_together(self, process: Process, statuses: set[str]) -> bool:
        members = self._members(process)
        return all(
            member is not None and member.group == process.group and member.status in statuses for member in members
        )

    def _connect(self, process: Process) -> None:
        runners = self.node.replica.state.runners
        ids = process.instance.runner_ids
        endpoints = {runner_id: runners[runner_id].ring_endpoint for runner_id in ids if runner_id in runners}
        endpoints[process.runner_id] = process.endpoint
        process.group = tuple(endpoints.get(runner_id) for runner_id in ids)
        self.say(process, "Connecting")
        self._wait(process, "Connecting", {"Connecting", "Connected"}, "Connected")

    def _load(self, process: Process, *, tried: bool = False) -> None:
        """Load the model, downloading missing files first. The runner fails if that download fails."""
        model_id = process.instance.model_card.model_id
        if self._is_over or process.is_over:
            return
        if model_id not in self.node.files:
            if model_id not in self.fetching and tried:
                self.say(process, "Failed", error_message="config.json not found", phase=process.status)
                return
            if model_id not in self.fetching:
                self._download(model_id)
            self.world.later(POLL_SECONDS, lambda: self._load(process, tried=True))
            return
        total = len(process.instance.shards[process.rank].layers)
        self.load_attempts += 1
        self.say(process, "Loading", layers_loaded=0, total_layers=total)
        delay = self.world.rng.uniform(0.1, 1.5)
        if "bad-load" in process.instance.model_card.model_id:
            self._after(delay, process, "Failed", error_message="no such tensor", phase="Loading")
            return
        self._after(delay / 2, process, "Loading", layers_loaded=total // 2, total_layers=total)
        self._after(delay, process, "Loaded")

    def _warm_up(self, process: Process) -> None:
        self.say(process, "WarmingUp")
        self._wait(process, "WarmingUp", {"WarmingUp", "Ready", "Running"}, "Ready")

    def _wait(self, process: Process, phase: str, together: set[str], then: str, waited: float = 0.0) -> None:
        """Report `next_status` once all ranks are in `required_statuses`, or fail after the stall timeout."""
        if self._is_over or process.is_over or process.status != phase:
            return
        if not process.group or self._is_together(process, together):
            self._after(self.world.rng.uniform(0.01, 0.3), process, then)
        elif waited > STALL_SECONDS:
            self.say(process, "Failed", error_message=f"stalled in {phase}", phase=phase)
        else:
            delay = POLL_SECONDS
            self.world.later(delay, lambda: self._wait(process, phase, together, then, waited + delay))

    def _download(self, model_id: str) -> None:
        name = self.node.name
        self.download_attempts += 1
        if model_id in self.fetching:
            self.world.fail(f"{name} downloads {model_id} twice")
        token = self.fetching[model_id] = object()

        def report(kind: str, **fields: object) -> None:
            if self._is_over or self.fetching.get(model_id) is not token:
                return
            if kind != "Ongoing":
                del self.fetching[model_id]
            if kind == "Completed":
                self.node.files.add(model_id)
            self.node.deliver(DownloadChanged(a_download(name, model_id, kind, **fields)))

        if model_id in self.node.files:
            self.world.later(0.01, lambda: report("Completed", total_bytes=100, downloaded_bytes=100))
            return
        delay = self.world.rng.uniform(0.1, 2.0)
        self.world.later(delay / 2, lambda: report("Ongoing", downloaded_bytes=50, total_bytes=100))
        if "bad-download" in model_id or self.world.chance(self.world.drop):
            self.world.later(delay, lambda: report("Failed", error_message="connection reset"))
        else:
            self.world.later(delay, lambda: report("Completed", total_bytes=100, downloaded_bytes=100))

    def _cancel_download(self, model_id: str) -> None:
        """Cancel an active download and report it as Pending with its partial progress."""
        if self.fetching.pop(model_id, None) is not None:
            progress = a_download(self.node.name, model_id, "Pending", downloaded_bytes=50, total_bytes=100)
            self.world.later(0.01, lambda: None if self._is_over else self.node.deliver(DownloadChanged(progress)))

    # Tasks

    def _work(self, process: Process, task: GenerationTask) -> None:
        if process.is_over:
            return
        process.tasks[task.task_id] = task
        self.say(process, "Running")
        if process.rank == 0:
            self._go_on(process, task, self.world.rng.choice([0.1, 0.5, 1.5, 4.0]), 0.0)

    def _go_on(self, process: Process, task: GenerationTask, left: float, stalled: float) -> None:
        if self._is_over or process.is_over or task.task_id not in process.tasks:
            return
        members = self._members(process) if process.group else [process]
        if not all(member is not None and task.task_id in member.tasks for member in members):
            left, stalled = left + POLL_SECONDS, stalled + POLL_SECONDS
        if stalled > STALL_SECONDS:
            self.say(process, "Failed", error_message="stalled in Running", phase="Running")
        elif left <= 0:
            for member in members:
                if member is not None and member is not process:
                    self.world.nodes[member.endpoint.partition(":")[0]].end_chat(task.task_id, TaskStatus.COMPLETE)
            self.node.end_chat(task.task_id, TaskStatus.COMPLETE)
        else:
            self.world.later(POLL_SECONDS, lambda: self._go_on(process, task, left - POLL_SECONDS, stalled))

    def _cancel(self, runner_id: str, task_id: str) -> None:
        process = self.processes[runner_id]
        if task_id not in process.tasks:
            return
        task = process.tasks[task_id]
        self.world.later(0.05, lambda: self._cancelled(task))

    def _cancelled(self, task: GenerationTask) -> None:
        if not self._is_over:
            self.node.end_chat(task.task_id, TaskStatus.CANCELLED)

    def drop(self, task_id: str) -> None:
        """Remove a task from all local runners, and report Ready for those that become idle."""
        for process in list(self.processes.values()):
            if process.tasks.pop(task_id, None) is not None and not process.tasks and process.status == "Running":
                self.say(process, "Ready")
