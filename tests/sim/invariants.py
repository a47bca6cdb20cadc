"""Safety and convergence invariants, checked after faults stop and the cluster settles."""

from collections import Counter

from exo_cli.engine.core.desired_state import desired_instances
from exo_cli.engine.core.events import (
    Event,
    InstanceCreated,
    InstanceDeleted,
    Record,
    TaskCreated,
    TaskStatusUpdated,
    TermStarted,
)
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.invariants.failure_streaks import FailureStreaks
from exo_cli.engine.core.invariants.findings import Findings
from exo_cli.engine.core.protocol.commands import DeleteInstance, PlaceInstance, RestartInstance
from exo_cli.engine.core.protocol.log_format import decode_line
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.runners import SERVING
from exo_cli.engine.core.state import State, load
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES
from exo_cli.engine.core.topology import is_significant_change
from tests.sim.downtime import check_downtime
from tests.sim.node import SimNode
from tests.sim.placements import check_placements
from tests.sim.workload import Clients
from tests.sim.world import World


def check_all(world: World, clients: Clients) -> None:
    """Check every invariant. A strict cluster that permanently lost quorum must only have no master."""
    if is_quorum_permanently_lost(world):
        if any(member.replica.is_master for member in world.nodes.values()):
            world.fail("a strict cluster has a master although half of its voters lost their disks")
        return
    events = check_logs_converged(world)
    if world.epochs and _get_master_state(world).is_strict:
        world.fail("a strict cluster started a new epoch without quorum")
    check_acknowledged_commands(world, clients, events)
    check_tasks_end_once(world, events)
    check_placements(world, _get_master_state(world), events)
    check_no_stale_state(world)
    check_instances_settled(world, clients)
    check_no_pending_work(world)
    check_conditions_cleared(world)
    if paused := {chat.name: chat.waiting_for for chat in clients.chats if chat.waiting_for}:
        world.fail(f"requests neither resumed nor failed: {paused}")


def is_quorum_permanently_lost(world: World) -> bool:
    """Return whether the cluster is strict and at least half of its voters have lost their logs."""
    state = max(
        (member.replica.state for member in world.nodes.values()),
        key=lambda candidate: (candidate.term, candidate.index),
    )
    lost = [member for member in state.voters if world.nodes[member].replica.state.cluster_id != state.cluster_id]
    return state.is_strict and 2 * len(lost) >= len(state.voters)


def check_logs_converged(world: World) -> list[Event]:
    """Check that there is one master and that replaying its log yields every node's state. Return the events."""
    masters = [member for member in world.nodes.values() if member.replica.is_master]
    if len(masters) != 1:
        world.fail(f"expected one master, got {[member.name for member in masters]}")
    records = [decode_line(line) for line in reconstruct_log(world, masters[0])]
    check_downtime(world, records)
    state, events, term = State(), list[Event](), 0
    streaks = FailureStreaks(findings := Findings())
    for index, record in enumerate(records):
        assert isinstance(record, Record)
        if record.index != index or record.term < term:
            world.fail(f"record {record.index} of term {record.term} is at index {index} after term {term}")
        if (record.term > term) != isinstance(record.event, TermStarted):
            world.fail(f"record {index} of term {record.term} after term {term} is a {record.event.type}")
        if record.by.command_id in state.outcomes:
            world.fail(f"{record.by.command_id} is logged again at {index}")
        term = record.term
        streaks.observe(state, record.event, index, record.at)
        apply(state, record)
        events.append(record.event)
        if index == len(records) // 2 and load(state.dump()).hash() != state.hash():
            world.fail(f"the snapshot at {index} does not round-trip")
    streaks.report_due()
    for finding in findings.sorted_by_index():
        world.fail(finding.why)
    expected_hash = state.hash()
    for node in world.nodes.values():
        node_state = node.replica.state
        if node_state.index != state.index:
            world.fail(f"{node.name} has {node_state.index} of {state.index} records ({node.replica.follower.link})")
        if node_state.hash() != expected_hash or node.disk.replay_log().hash() != expected_hash:
            world.fail(f"{node.name} has a divergent state at {node_state.index}")
    return events


def reconstruct_log(world: World, master: SimNode) -> list[bytes]:
    """Return the master's log from index 0, including records it received only as a snapshot."""
    state = master.replica.state
    index, term, lines = state.index, state.term, list[bytes]()
    while index >= 0:
        lines.append(world.log_lines[index, term])
        index, term = index - 1, world.previous_terms[index, term]
    return lines[::-1]


def check_acknowledged_commands(world: World, clients: Clients, events: list[Event]) -> None:
    """Check that every command has a result and that acknowledged changes are in the log exactly once.

    An acknowledged change may be lost only if it was unreplicated, or after a takeover or a restore. The loss must
    be journaled, unless it concerns the placement of an instance that was already deleted.
    """
    alive, known = set[str](), set[str]()
    for event in events:
        if isinstance(event, InstanceDeleted):
            if event.instance_id not in alive:
                world.fail(f"instance {event.instance_id} is deleted twice")
            alive.remove(event.instance_id)
        elif isinstance(event, InstanceCreated):
            name = event.instance.instance_id
            if name in alive or (name in known and not event.instance.is_resumed):
                world.fail(f"instance {name} is created twice")
            alive.add(name)
            known.add(name)
    state = _get_master_state(world)
    # Placements outlive the records of their instances when they are merged after a partition.
    placements = {instance.placement_id for instance in desired_instances(state)} | state.ended_placements.keys()
    for command_id, command in clients.commands.items():
        result = clients.results.get(command_id)
        if result is None:
            world.fail(f"{command_id} has no result")
        elif result.status == "committed":
            outcome = state.outcomes.get(command_id)
            if clients.is_durable(result) and (outcome is None or outcome.index != result.index):
                world.fail(f"{command_id} returned {result}, but the log has {outcome}")
            place_lost = isinstance(command, PlaceInstance) and result.subject not in known
            place_lost = place_lost and world.placement_ids.get(result.subject or "") not in placements
            # A delete is a no-op on a master that has not yet seen another master's instance.
            knew_instance = result.changed != "unchanged" or len(world.masters) == 1
            delete_lost = isinstance(command, DeleteInstance) and command.instance_id in alive
            delete_lost = delete_lost and knew_instance
            if place_lost or delete_lost:
                may_be_lost = not result.replicated or world.epochs or world.restores
                is_unreported = result.subject not in (
                    world.rolled_back_instances | world.deleted_instances if place_lost else world.rolled_back_instances
                )
                if not may_be_lost or is_unreported:
                    world.fail(f"{command_id} returned {result}, which is not in the log")


def check_tasks_end_once(world: World, events: list[Event]) -> None:
    """Check that each logged task is created once and has exactly one terminal status."""
    start_counts = Counter(event.task_id for event in events if isinstance(event, TaskCreated))
    end_counts = Counter(
        event.task_id
        for event in events
        if isinstance(event, TaskStatusUpdated) and event.task_status not in ACTIVE_TASK_STATUSES
    )
    if set(start_counts.values()) - {1} or set(end_counts.values()) - {1} or start_counts.keys() != end_counts.keys():
        invalid = {
            task_id
            for task_id in start_counts.keys() | end_counts.keys()
            if (start_counts[task_id], end_counts[task_id]) != (1, 1)
        }
        world.fail(f"tasks without exactly one start and one end: {sorted(invalid)}")


def check_no_stale_state(world: World) -> None:
    """Check that the state matches the actual nodes, downloads and runner processes, and has no leftover tasks."""
    state = _get_master_state(world)
    if set(state.nodes) != set(world.nodes):
        world.fail(f"unexpected cluster members: {sorted(state.nodes)}")
    if stale := [name for name, node in world.nodes.items() if state.nodes[name].facts.addresses != (node.address,)]:
        world.fail(f"members with stale addresses: {stale}")
    if state.tasks:
        world.fail(f"leftover tasks: {sorted(state.tasks)}")
    for runner_id, runner in state.runners.items():
        instance = state.instance_of_runner(runner_id)
        if instance is None:
            world.fail(f"runner {runner_id} is {runner.status.type} without an instance")
    for node in world.nodes.values():
        if is_significant_change(state.nodes[node.name].facts, node.replica.facts):
            world.fail(f"the facts of {node.name} are stale")
        serving = [each for each in node.executor.processes.values() if f"Runner{each.status}" in SERVING]
        loaded = {each.instance.model_card.model_id for each in serving if not each.instance.uses_rpc} & node.files
        for model_id, download in state.downloads.get(node.name, {}).items():
            is_over = model_id not in node.executor.active_downloads
            if is_over and (
                download.kind == "DownloadOngoing" or (model_id in loaded and not download.has_layers(None))
            ):
                world.fail(f"the download {download.name} is not {download.kind}")
        for process in node.executor.processes.values():
            recorded = state.runners.get(process.runner_id)
            if (
                recorded is None
                or recorded.status.type != f"Runner{process.status}"
                or recorded.attempt != process.attempt
            ):
                world.fail(f"{process.runner_id}@{process.attempt} is {process.status}, but the state has {recorded}")
    live_runner_ids = {process_id for node in world.nodes.values() for process_id in node.executor.processes}
    for runner_id, runner in state.runners.items():
        if runner_id not in live_runner_ids and runner.status.type != "RunnerFailed":
            world.fail(f"runner {runner_id} is {runner.status.type} without a process")


def check_instances_settled(world: World, clients: Clients) -> None:
    """Check that every instance is serving, unless its model is broken or its restart was rejected."""
    state = _get_master_state(world)
    rejected_restarts = {
        command.instance_id
        for command_id, command in clients.commands.items()
        if isinstance(command, RestartInstance) and clients.results[command_id].status == "refused"
    }
    for instance in state.instances.values():
        statuses = [
            state.runners[runner_id].status.type if runner_id in state.runners else None
            for runner_id in instance.runner_ids
        ]
        if instance.instance_id in rejected_restarts and "RunnerFailed" in statuses:
            continue
        if not _has_expected_runner_statuses(state, instance, statuses):
            world.fail(f"instance {instance.instance_id} ({instance.model_card.model_id}) is {statuses}")


def _has_expected_runner_statuses(state: State, instance: Instance, statuses: list[str | None]) -> bool:
    model_id = instance.model_card.model_id
    failures = state.failures.get(instance.instance_id)
    if model_id == "bad-download":
        return all(status in {"RunnerIdle", "RunnerConnected"} for status in statuses)
    if model_id == "bad-load":
        present = [status for status in statuses if status is not None]
        return failures is not None and failures.terminal and present == ["RunnerFailed"]
    if failures is not None and failures.terminal and failures.cause == "device_memory":
        return "RunnerFailed" in statuses  # No smaller plan fits.
    return all(status in SERVING for status in statuses)


def check_no_pending_work(world: World) -> None:
    """Check that no node has leftover requests, reports, proposals or tasks."""
    for node in world.nodes.values():
        replica = node.replica
        if replica.follower.outbox or replica.context.log.unstable or replica.reconciler.admitted_tasks:
            world.fail(f"{node.name} still has {replica.follower.outbox} {replica.reconciler.admitted_tasks}")
        if leftover := get_pending_proposals(node):
            world.fail(f"{node.name} has pending proposals: {leftover}")
        if len(replica.follower._inflight) > 1:
            world.fail(f"{node.name} leaked in-flight requests: {replica.follower._inflight}")


def check_conditions_cleared(world: World) -> None:
    for node in world.nodes.values():
        if conditions := [*node.replica.list_conditions(node.now().seconds), *node.replica.state.conditions]:
            world.fail(f"{node.name} still has conditions: {conditions}")


def get_pending_proposals(node: SimNode) -> list[object]:
    return list(node.replica.proposals._pending)


def _get_master_state(world: World) -> State:
    return next(member.replica.state for member in world.nodes.values() if member.replica.is_master)
