"""Simulated action executor: runner processes and downloads with latency and injected failures.

A group forms when all ranks agree on each other's endpoints. Like a real runner, a rank fails after a timeout if a
sibling never connects or a task stalls. The ring outlasts a partition, and a rank that only
leaves its group keeps its weights.
"""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from exo_cli.engine.core.consensus.effects import DownloadChanged, RunnerChanged
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.invariants.failure_streaks import MAX_CONSECUTIVE_FAILURES
from exo_cli.engine.core.links import ring_link
from exo_cli.engine.core.scheduler.planner import Action, CancelDownload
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
from exo_cli.engine.core.topology import address_host
from exo_cli.engine.inference import EngineError
from exo_cli.engine.node.executor import SPARE_SECONDS
from exo_cli.engine.runner.health import HealthCheckError, HealthJudge
from exo_cli.engine.runner.protocol import Done
from tests.support.builders import make_download, make_status

if TYPE_CHECKING:
    from tests.sim.node import SimNode

STALL_SECONDS = 8.0
POLL_SECONDS = 0.25
GRACE_SECONDS = 3.0
_STALE_ERROR = "No such file or directory"
_LOADED = {"Loading", "Loaded", "WarmingUp", "Ready", "Running"}


@dataclass
class SimRunner:
    """A simulated runner process. `group` holds the ring endpoints passed at connect time."""

    runner_id: str
    attempt: int
    instance: Instance
    rank: int
    endpoint: str
    status: str = "starting"
    group: tuple[str | None, ...] = ()
    tasks: dict[str, GenerationTask] = field(default_factory=dict)
    has_exited: bool = False
    has_weights: bool = False
    is_suspended: bool = False
    was_told_to_stop: bool = False
    is_stale: bool = False
    """The process lives, but every request fails, as after a cleaner has removed its socket."""
    n_failures: int = 0

    def check_health(self, _cancelled: object) -> None:
        """Run the minimal request of a `CheckableEngine`."""
        if self.is_stale:
            raise EngineError(_STALE_ERROR)


class SimExecutor:
    """Executes planner actions for one incarnation of a node."""

    def __init__(self, node: SimNode) -> None:
        self.node, self.world, self.incarnation = node, node.world, node.incarnation
        self.processes: dict[str, SimRunner] = {}
        self.active_downloads: dict[str, object] = {}
        self.download_attempts = 0
        self.load_attempts = 0
        self.is_disk_full = False
        self._spare_until: dict[str, float] = {}

    @property
    def _is_stopped(self) -> bool:
        return not self.node.is_alive or self.node.incarnation != self.incarnation

    def execute(self, action: Action | CancelDownload) -> None:
        """Start an action. Its results reach the replica as later inputs."""
        match action:
            case CreateRunner():
                self._create_runner(action.runner_id or "")
            case DownloadModel():
                if action.instance_id in self.node.replica.state.instances:
                    self._download(action.model_id)
                else:
                    self._report_pending_download(action.model_id)
            case CancelDownload():
                self._cancel_download(action.model_id)
            case CancelTask():
                self._cancel_task(action.runner_id, action.cancelled_task_id)
            case Shutdown():
                if action.keeps_weights:
                    self._spare_until[action.runner_id] = self.world.now + SPARE_SECONDS
                self._shut_down(action.runner_id)
            case ConnectToGroup() | LoadModel() | StartWarmup():
                process = self.processes[action.runner_id or ""]
                {"ConnectToGroup": self._connect, "LoadModel": self._load, "StartWarmup": self._warm_up}[action.type](
                    process
                )
            case _:
                for process in self.processes.values():
                    if process.instance.instance_id == action.instance_id:
                        self._start_task(process, action)

    def report_status(self, process: SimRunner, status: str, **fields: object) -> None:
        """Report a runner status to the replica. A failed runner can only report Shutdown."""
        if self._is_stopped or self.processes.get(process.runner_id) is not process:
            return
        if process.has_exited and status != "Shutdown":
            return
        process.status = status
        process.has_exited = status in {"Failed", "Shutdown"}
        if process.has_exited:
            process.tasks.clear()
        if status == "Shutdown":
            del self.processes[process.runner_id]
        if status in {"Ready", "Running"} and self.world.fallbacks:
            fields["fallbacks"] = self.world.fallbacks
        slow_drafts = {"loss": {"mtp"}, "any loss": {"mtp", "lookup"}}.get(self.world.head_fault, ())
        if status in {"Ready", "Running"} and process.instance.effective_draft in slow_drafts:
            fields["fallbacks"] = (*self.world.fallbacks, {"kind": "draft_speedup", "cause": "too slow"})
        runner_status = make_status(status, **fields)
        self.world.log_trace(self.node.name, f"runner {process.runner_id}@{process.attempt} {status}")
        self.node.deliver(RunnerChanged(process.runner_id, process.attempt, runner_status))

    def _report_status_after(self, seconds: float, process: SimRunner, status: str, **fields: object) -> None:
        self.world.call_later(seconds, lambda: self.report_status(process, status, **fields))

    # Runner lifecycle

    def _create_runner(self, runner_id: str) -> None:
        if runner_id in self.processes:
            self.world.fail(f"{self.node.name} creates {runner_id} twice")
        local = self.node.replica.reconciler.local.runners[runner_id]
        edge = ring_link(self.node.replica.state, local.instance, local.shard.rank)
        host = address_host(edge.address) if edge else self.node.name
        endpoint = f"{host}:{self.world.rng.randint(20000, 60000)}"
        process = SimRunner(runner_id, local.attempt, local.instance, local.shard.rank, endpoint)
        process.has_weights = self.world.now < self._spare_until.pop(runner_id, 0.0)
        self.processes[runner_id] = process
        self._report_status_after(self.world.rng.uniform(0.05, 0.6), process, "Idle", ring_endpoint=endpoint)

    def _shut_down(self, runner_id: str) -> None:
        if (process := self.processes.get(runner_id)) is None:  # the Shutdown report is already in flight
            return
        if process.has_exited:  # the process already exited
            self._report_status_after(0.01, process, "Shutdown")
            return
        process.was_told_to_stop = True
        is_blocked = process.status in {"Connecting", "WarmingUp"}
        self._report_status_after(0.01, process, "ShuttingDown")
        # A runner blocked on its siblings ignores the request and is killed after the grace period.
        delay = self.world.rng.uniform(0.05, 0.8)
        self._report_status_after(GRACE_SECONDS if is_blocked else delay, process, "Shutdown")

    def crash(self, process: SimRunner, cause: str | None = "signal") -> None:
        """Fail the runner, by default as if by SIGKILL, unless it is starting or shutting down."""
        if process.status not in {"ShuttingDown", "starting"}:
            cause = cause if self.world.has_failure_causes else None
            phase = f"Runner{process.status}"
            self.report_status(process, "Failed", error_message="killed", signal=9, phase=phase, cause=cause)

    def _resolve_group(self, process: SimRunner) -> list[SimRunner | None]:
        """Return the live, reachable runner at each group endpoint, or None where there is none."""
        reachable = {
            member.endpoint: member
            for name, node in self.world.nodes.items()
            if node.is_alive and not self.world.is_partitioned(name, self.node.name)
            for member in reversed(node.executor.processes.values())
            if not member.has_exited and self._is_ring_open(process, name, member)
        }
        return [reachable.get(endpoint) for endpoint in process.group]

    def _is_ring_open(self, process: SimRunner, name: str, member: SimRunner) -> bool:
        """Return whether the link to `member` works, if `process` dials it. A firewall refuses only new connections."""
        links, size = self.world.links, len(process.instance.shards)
        if process.instance.uses_rpc:
            dials_member = process.rank == 0 and member.rank != 0
        else:
            dials_member = member.rank == (process.rank + 1) % size
        if not dials_member:
            return True
        if process.status == "Connecting" and (name in self.world.refusing or (links and name in links.firewalled)):
            return False
        return links is None or links.has_route(self.node.name, name, member.endpoint)

    def _is_group_in_status(self, process: SimRunner, statuses: set[str]) -> bool:
        members = self._resolve_group(process)
        return all(
            member is not None and member.group == process.group and member.status in statuses for member in members
        )

    def _connect(self, process: SimRunner) -> None:
        runners = self.node.replica.state.runners
        ids = process.instance.runner_ids
        endpoints = {runner_id: runners[runner_id].ring_endpoint for runner_id in ids if runner_id in runners}
        endpoints[process.runner_id] = process.endpoint
        process.group = tuple(endpoints.get(runner_id) for runner_id in ids)
        self.report_status(process, "Connecting")
        self._wait_for_group(process, "Connecting", {"Connecting", "Connected"}, "Connected")

    def _load(self, process: SimRunner, *, download_attempted: bool = False) -> None:
        """Load the model, downloading missing files first. The runner fails if that download fails."""
        model_id = process.instance.weights_instance.model_card.model_id
        if self._is_stopped or process.has_exited:
            return
        if model_id not in self.node.files and not (process.instance.uses_rpc and process.rank):
            if model_id not in self.active_downloads and download_attempted:
                self.report_status(process, "Failed", error_message="config.json not found", phase=process.status)
                return
            if model_id not in self.active_downloads:
                self._download(model_id)
            self.world.call_later(POLL_SECONDS, lambda: self._load(process, download_attempted=True))
            return
        total = len(process.instance.shards[process.rank].layers)
        self.load_attempts += not process.has_weights
        self.report_status(process, "Loading", layers_loaded=0, total_layers=total)
        delay = self.world.rng.uniform(0.1, 1.5) + self.world.extra_load_seconds
        if failure := self._find_load_failure(process):
            self._report_status_after(delay, process, "Failed", phase="Loading", **failure)
            return
        self._report_status_after(delay / 2, process, "Loading", layers_loaded=total // 2, total_layers=total)
        self._report_status_after(delay, process, "Loaded")

    def _find_load_failure(self, process: SimRunner) -> dict[str, object] | None:
        world, name = self.world, self.node.name
        card = process.instance.model_card
        has_bad_option = world.unloadable_kv_bits and process.instance.kv_bits == world.unloadable_kv_bits
        if "bad-load" in card.model_id or (card.digest or "").startswith("bad") or has_bad_option:
            cause = "engine_error" if world.has_failure_causes else None
            return {
                "error_message": "no such tensor",
                "is_permanent": world.has_permanent_errors or None,
                "cause": cause,
            }
        if world.head_fault == "crash" and process.instance.defaults_to_mtp:
            return {"error_message": "failed to create MTP context", "cause": "engine_error", "is_permanent": True}
        if world.overflows_float16 and process.instance.shards[process.rank].precision is None:
            return {"error_message": "overflow", "cause": "kv_overflow"}
        if name in world.load_faults:
            return {"error_message": world.load_faults[name], "cause": world.load_faults[name]}
        if name not in world.gpu_fractions:
            return None
        sizes = {device.device_id: device.memory_bytes for device in self.node.facts.devices}
        loaded = [each for each in self.processes.values() if each is process or each.status in _LOADED]
        parts = [part for each in loaded for part in each.instance.shards[each.rank].devices]
        for own in process.instance.shards[process.rank].devices:
            used_bytes = sum(part.memory_bytes for part in parts if part.device_id == own.device_id)
            if used_bytes > world.gpu_fractions[name] * sizes[own.device_id]:
                return {"error_message": f"unable to allocate {own.llamacpp_name} buffer", "cause": "device_memory"}
        return None

    def _warm_up(self, process: SimRunner) -> None:
        self.report_status(process, "WarmingUp")

        def report_compiling() -> None:
            if process.status == "WarmingUp":
                self.report_status(process, "WarmingUp", is_compiling=True)

        def finish() -> None:
            self._wait_for_group(process, "WarmingUp", {"WarmingUp", "Ready", "Running"}, "Ready")

        if seconds := self.world.compile_seconds:
            self.world.call_later(seconds / 4, report_compiling)
            self.world.call_later(seconds, finish)
        else:
            finish()

    def _wait_for_group(
        self, process: SimRunner, phase: str, required_statuses: set[str], next_status: str, elapsed: float = 0.0
    ) -> None:
        """Report `next_status` once all ranks are in `required_statuses`, or fail after the stall timeout."""
        if self._is_stopped or process.has_exited or process.status != phase:
            return
        if not process.group or self._is_group_in_status(process, required_statuses):
            self._report_status_after(self.world.rng.uniform(0.01, 0.3), process, next_status)
        elif elapsed > STALL_SECONDS:
            self._report_stall(process)
        else:
            delay = POLL_SECONDS
            self.world.call_later(
                delay, lambda: self._wait_for_group(process, phase, required_statuses, next_status, elapsed + delay)
            )

    def _report_stall(self, process: SimRunner) -> None:
        cause = {"error_message": f"stalled in {process.status}", "is_network_error": bool(self.world.links) or None}
        self.report_status(process, "Failed", phase=process.status, **cause)

    def _download(self, model_id: str) -> None:
        name = self.node.name
        self.download_attempts += 1
        if model_id in self.active_downloads:
            self.world.fail(f"{name} downloads {model_id} twice")
        token = self.active_downloads[model_id] = object()

        def report(kind: str, **fields: object) -> None:
            if self._is_stopped or self.active_downloads.get(model_id) is not token:
                return
            if kind != "Ongoing":
                del self.active_downloads[model_id]
            if kind == "Completed":
                self.node.files.add(model_id)
            self.node.deliver(DownloadChanged(make_download(name, model_id, kind, **fields)))

        if model_id in self.node.files:
            self.world.call_later(0.01, lambda: report("Completed", total_bytes=100, downloaded_bytes=100))
            return
        delay = self.world.rng.uniform(0.1, 2.0)
        self.world.call_later(delay / 2, lambda: report("Ongoing", downloaded_bytes=50, total_bytes=100))
        if self.is_disk_full:
            self.world.call_later(delay, lambda: report("Failed", error_message="no room", missing_disk_bytes=50))
        elif "bad-download" in model_id or self.world.chance(self.world.drop_probability):
            self.world.call_later(delay, lambda: report("Failed", error_message="connection reset"))
        else:
            self.world.call_later(delay, lambda: report("Completed", total_bytes=100, downloaded_bytes=100))

    def _cancel_download(self, model_id: str) -> None:
        """Cancel an active download and report it as Pending with its partial progress."""
        if self.active_downloads.pop(model_id, None) is not None:
            self._report_pending_download(model_id, downloaded_bytes=50, total_bytes=100)

    def _report_pending_download(self, model_id: str, **fields: object) -> None:
        progress = make_download(self.node.name, model_id, "Pending", **fields)
        self.world.call_later(0.01, lambda: None if self._is_stopped else self.node.deliver(DownloadChanged(progress)))

    # Tasks

    def _start_task(self, process: SimRunner, task: GenerationTask) -> None:
        if process.has_exited:
            return
        process.tasks[task.task_id] = task
        self.report_status(process, "Running")
        if self.world.crashing_draft and process.instance.draft == self.world.crashing_draft:
            self.world.call_later(0.01, lambda: self.crash(process, "engine_error"))
        elif process.rank == 0 and process.is_stale:
            self.world.call_later(0.01, lambda: self._advance_task(process, task, 0.0, 0.0))
        elif process.rank == 0:
            self._advance_task(process, task, self.world.rng.choice([0.1, 0.5, 1.5, 4.0]), 0.0)

    def _advance_task(
        self, process: SimRunner, task: GenerationTask, remaining_seconds: float, stalled_seconds: float
    ) -> None:
        if self._is_stopped or process.has_exited or task.task_id not in process.tasks:
            return
        members = self._resolve_group(process) if process.group else [process]
        if any(member is not None and member.is_suspended for member in members):
            remaining_seconds += POLL_SECONDS  # until the stall monitor kills it
        elif not all(member is not None and task.task_id in member.tasks for member in members):
            is_cut_off = any(self.world.is_partitioned(name, self.node.name) for name in process.instance.node_ids)
            remaining_seconds += POLL_SECONDS
            stalled_seconds += 0.0 if is_cut_off else POLL_SECONDS
        if stalled_seconds > STALL_SECONDS:
            self._report_stall(process)
        elif process.is_stale:
            self._fail_task(process, task)
        elif remaining_seconds <= 0:
            for member in members:
                if member is not None and member is not process:
                    node_id = member.instance.shards[member.rank].node_id
                    self.world.nodes[node_id].end_chat(task.task_id, TaskStatus.COMPLETE)
            self.node.end_chat(task.task_id, TaskStatus.COMPLETE)
        else:
            self.world.call_later(
                POLL_SECONDS,
                lambda: self._advance_task(process, task, remaining_seconds - POLL_SECONDS, stalled_seconds),
            )

    def _fail_task(self, process: SimRunner, task: GenerationTask) -> None:
        """Fail a request in a stale runner, and check that the runner does not keep doing so."""
        process.n_failures += 1
        if process.n_failures >= MAX_CONSECUTIVE_FAILURES:
            self.world.fail(f"{process.runner_id} is {process.status} after {process.n_failures} failures of its own")
        self._judge_failure(process, task)

    def _judge_failure(self, process: SimRunner, task: GenerationTask) -> None:
        """Pass an engine error to the real judge. If it fails the runner, the task ends with that."""
        judge = HealthJudge(process, process.rank, lambda done: self.node.end_chat(done.task_id, TaskStatus.FAILED))
        judge.report(Done(task_id=task.task_id, reason="error"), EngineError(_STALE_ERROR))
        try:
            judge.check_if_due(lambda: False)
        except HealthCheckError as error:
            cause = {"error_message": str(error), "cause": FailureCause.HEALTH_CHECK}
            self.report_status(process, "Failed", phase=process.status, **cause)

    def _cancel_task(self, runner_id: str, task_id: str) -> None:
        process = self.processes[runner_id]
        if task_id not in process.tasks:
            return
        task = process.tasks[task_id]
        self.world.call_later(0.05, lambda: self._finish_cancellation(task))

    def _finish_cancellation(self, task: GenerationTask) -> None:
        if not self._is_stopped:
            self.node.end_chat(task.task_id, TaskStatus.CANCELLED)

    def drop_task(self, task_id: str) -> None:
        """Remove a task from all local runners, and report Ready for those that become idle."""
        for process in list(self.processes.values()):
            if process.tasks.pop(task_id, None) is not None and not process.tasks and process.status == "Running":
                self.report_status(process, "Ready")
