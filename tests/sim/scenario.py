"""One simulation run: start a cluster, apply a workload with faults, let it recover and check the invariants."""

from contextlib import suppress
from pathlib import Path
from random import Random

from exo_cli.engine.core.declaration import PendingReason
from exo_cli.engine.core.desired_state import DOWNLOAD_GRACE_SECONDS
from exo_cli.engine.core.protocol.commands import RestartInstance
from tests.sim.availability import watch_availability
from tests.sim.backups import schedule_restores
from tests.sim.hardware import enable_hardware
from tests.sim.invariants import check_all, get_pending_proposals
from tests.sim.lasting_faults import run_lasting_faults
from tests.sim.links import Links
from tests.sim.node import SimNode
from tests.sim.workload import Clients, FaultInjector
from tests.sim.world import InvariantViolationError, World

FAULTS_SECONDS = 40.0
RECOVERY_SECONDS = 100.0
REPAIR_AFTER_SECONDS = 40.0
IDLE_SECONDS = 30.0
END_SECONDS = FAULTS_SECONDS + RECOVERY_SECONDS + IDLE_SECONDS
MAX_IDLE_RECORDS = 8


def make_world(seed: int, n_nodes: int | None = None) -> World:
    """Create a world of stopped nodes that use the first node as their seed peer."""
    world = World(seed)
    names = [f"n{number}" for number in range(n_nodes or world.rng.choice([1, 2, 2, 3, 3, 3, 4, 5, 7]))]
    for index, name in enumerate(names):
        world.nodes[name] = SimNode(world, name, ("n0:7101",) if index else ())
    return world


def enable_admin_operations(world: World) -> None:
    """Enable cordon and promote commands. Strict mode and a non-voting node each have probability 1/3."""
    rng, world.admin_operations = Random(f"ruled {world.seed}"), True
    is_strict, non_voter = rng.random() < 1 / 3, rng.choice([*world.nodes]) if rng.random() < 1 / 3 else ""
    for name, node in world.nodes.items():
        overrides = {"founds_strict": is_strict or None, "votes": False if name == non_voter else None}
        node.facts = node.facts.model_copy(update=overrides)


def run(
    seed: int,
    recording_dir: Path | None = None,
    *,
    admin_operations: bool = False,
    links: bool = False,
    impairments: bool = False,
    hardware: bool = False,
    restores: bool = False,
) -> World:
    """Simulate one seed, recording every node incarnation in `recording_dir` if given.

    With `links`, pairs of nodes have up to three links, which fail independently. With `impairments`, nodes are also
    half broken, and every third seed has no other faults. With `hardware`, they have hosts and GPUs, and place the
    catalog's cards. With `restores`, nodes are restored from backups.

    Raises:
        InvariantViolationError: An invariant failed or the simulated code raised.
    """
    world = make_world(seed)
    world.recording_dir, world.has_impairments = recording_dir, impairments
    world.has_restores = restores
    if admin_operations:
        enable_admin_operations(world)
    if hardware:
        enable_hardware(world)
    is_calm = impairments and seed % 3 == 0
    if links:
        networks = Links(world, has_vpn=world.chance(0.5))
        if not is_calm:
            networks.schedule_faults(FAULTS_SECONDS)
    try:
        if is_calm:
            run_lasting_faults(world)
        else:
            run_faults_then_recovery(world)
    except InvariantViolationError as error:
        error.world = world  # type: ignore[attr-defined]
        raise
    except Exception as error:
        violation = InvariantViolationError(f"seed {seed}, {world.now:.3f} s: {type(error).__name__}: {error}")
        violation.world = world  # type: ignore[attr-defined]
        raise violation from error
    finally:
        for recorder in world.recorders:
            recorder.close()
    return world


def run_faults_then_recovery(world: World) -> None:
    clients, faults = Clients(world), FaultInjector(world)
    watch_availability(world)
    if world.has_impairments:
        faults.schedule_impairments(FAULTS_SECONDS)
    if world.has_restores:
        schedule_restores(world, FAULTS_SECONDS)
    for node in world.nodes.values():
        world.call_later(world.rng.uniform(0.0, 3.0), node.start)
    _repeat_at_random_intervals(world, clients.run_random_operation, world.rng.choice([0.5, 2.0]), FAULTS_SECONDS)
    _repeat_at_random_intervals(world, faults.inject_random_fault, world.rng.choice([1.0, 4.0]), FAULTS_SECONDS)
    world.run(FAULTS_SECONDS)
    faults.stop()
    _repeat_at_random_intervals(world, clients.run_random_operation, 5.0, FAULTS_SECONDS + 10.0)
    last_record_at = _run_and_time_last_record(world, FAULTS_SECONDS + REPAIR_AFTER_SECONDS, FAULTS_SECONDS + 10.0)
    _restart_failed_instances(world, clients)
    while world.now < FAULTS_SECONDS + RECOVERY_SECONDS:
        last_record_at = _run_and_time_last_record(world, world.now + 2.0, last_record_at)
        # A run that has already been idle for the full period and satisfies every invariant is complete.
        if world.now - last_record_at >= IDLE_SECONDS:
            with suppress(InvariantViolationError):
                check_all(world, clients)
                return
            last_record_at = world.now
    records_before_idle = len(world.log_lines)
    world.run(END_SECONDS)
    if len(world.log_lines) > records_before_idle + MAX_IDLE_RECORDS:
        world.fail(f"an idle cluster wrote {len(world.log_lines) - records_before_idle} records")
    pending = (entry for node in world.nodes.values() for entry in node.replica.state.pending_placements.values())
    if any(entry.reason is PendingReason.DOWNLOAD_DEFERRED for entry in pending):
        world.run(world.now + DOWNLOAD_GRACE_SECONDS)
    deadline = world.now + 5.0
    while world.now < deadline and not _is_quiescent(world):
        world.run(world.now + 0.05)
    check_all(world, clients)


def _run_and_time_last_record(world: World, until: float, last_record_at: float) -> float:
    """Run the world and return the time of its last log record, rounded up, or `last_record_at` if that is later."""
    while world.now < until:
        records = len(world.log_lines)
        world.run(min(until, world.now + 1.0))
        if len(world.log_lines) > records:
            last_record_at = max(last_record_at, world.now)
    return last_record_at


def _is_quiescent(world: World) -> bool:
    """Return whether no commands are in flight and all nodes are at the same index."""
    nodes = world.nodes.values()
    reports = any(node.replica.follower.outbox or get_pending_proposals(node) for node in nodes)
    return not reports and len({node.replica.state.index for node in nodes}) == 1


def _repeat_at_random_intervals(world: World, callback: object, mean_interval: float, until: float) -> None:
    assert callable(callback)
    if world.now < until:
        callback()
        world.call_later(
            world.rng.expovariate(1 / mean_interval),
            lambda: _repeat_at_random_intervals(world, callback, mean_interval, until),
        )


def _restart_failed_instances(world: World, clients: Clients) -> None:
    """Restart loadable instances that failed terminally during the fault phase, as an operator would."""
    state = next(iter(world.nodes.values())).replica.state
    for instance_id, failures in state.failures.items():
        if failures.terminal and state.instances[instance_id].model_card.model_id != "bad-load":
            clients.send(RestartInstance(instance_id=instance_id))
