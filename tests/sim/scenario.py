"""One simulation run: start a cluster, apply a workload with faults, let it recover and check the invariants."""

from pathlib import Path
from random import Random

from exo_cli.engine.core.protocol.commands import RestartInstance
from tests.sim.invariants import check_all, waiting
from tests.sim.node import Shell
from tests.sim.workload import Clients, Fate
from tests.sim.world import BrokenPromiseError, World

FAULTS_SECONDS = 40.0
PEACE_SECONDS = 100.0
REPAIR_AFTER_SECONDS = 40.0
IDLE_SECONDS = 30.0
END_SECONDS = FAULTS_SECONDS + PEACE_SECONDS + IDLE_SECONDS
IDLE_RECORDS = 8


def a_world(seed: int, n_nodes: int | None = None) -> World:
    """Create a world of stopped nodes that use the first node as their seed peer."""
    world = World(seed)
    names = [f"n{number}" for number in range(n_nodes or world.rng.choice([1, 2, 2, 3, 3, 3, 4, 5, 7]))]
    for index, name in enumerate(names):
        world.nodes[name] = Shell(world, name, ("n0:7101",) if index else ())
    return world


def rule(world: World) -> None:
    """Enable cordon and promote commands. Strict mode and a non-voting node each have probability 1/3."""
    rng, world.admin_operations = Random(f"ruled {world.seed}"), True
    is_strict, non_voter = rng.random() < 1 / 3, rng.choice([*world.nodes]) if rng.random() < 1 / 3 else ""
    for name, node in world.nodes.items():
        overrides = {"founds_strict": is_strict or None, "votes": False if name == non_voter else None}
        node.facts = node.facts.model_copy(update=overrides)


def run(seed: int, records: Path | None = None, *, admin_operations: bool = False) -> World:
    """Simulate one seed, recording every node incarnation in `recording_dir` if given.

    Raises:
        InvariantViolationError: An invariant failed or the simulated code raised.
    """
    world = a_world(seed)
    world.records = records
    if admin_operations:
        rule(world)
    try:
        _live(world)
    except BrokenPromiseError as error:
        error.world = world  # type: ignore[attr-defined]
        raise
    except Exception as error:
        violation = BrokenPromiseError(f"seed {seed}, {world.now:.3f} s: {type(error).__name__}: {error}")
        violation.world = world  # type: ignore[attr-defined]
        raise violation from error
    finally:
        for recorder in world.recorders:
            recorder.close()
    return world


def _live(world: World) -> None:
    clients, faults = Clients(world), Fate(world)
    for node in world.nodes.values():
        world.later(world.rng.uniform(0.0, 3.0), node.start)
    _repeat(world, clients.act, world.rng.choice([0.5, 2.0]), FAULTS_SECONDS)
    _repeat(world, faults.strike, world.rng.choice([1.0, 4.0]), FAULTS_SECONDS)
    world.run(FAULTS_SECONDS)
    faults.stop()
    _repeat(world, clients.act, 5.0, FAULTS_SECONDS + 10.0)
    world.run(FAULTS_SECONDS + REPAIR_AFTER_SECONDS)
    _repair(world, clients)
    world.run(FAULTS_SECONDS + PEACE_SECONDS)
    records_before_idle = len(world.lines)
    world.run(END_SECONDS)
    if len(world.lines) > records_before_idle + IDLE_RECORDS:
        world.fail(f"an idle cluster wrote {len(world.lines) - records_before_idle} records")
    while world.now < END_SECONDS + 5.0 and not _is_quiet(world):
        world.run(world.now + 0.05)
    check_all(world, clients)


def _is_quiet(world: World) -> bool:
    """Return whether no commands are in flight and all nodes are at the same index."""
    nodes = world.nodes.values()
    reports = any(node.replica.follower.outbox or waiting(node) for node in nodes)
    return not reports and len({node.replica.state.index for node in nodes}) == 1


def _repeat(world: World, act: object, every: float, until: float) -> None:
    assert callable(act)
    if world.now < until:
        act()
        world.later(world.rng.expovariate(1 / every), lambda: _repeat(world, act, every, until))


def _repair(world: World, clients: Clients) -> None:
    """Restart loadable instances that failed terminally during the fault phase, as an operator would."""
    state = next(iter(world.nodes.values())).replica.state
    for instance_id, failures in state.failures.items():
        if failures.terminal and state.instances[instance_id].model_card.model_id != "bad-load":
            clients.send(RestartInstance(instance_id=instance_id))
