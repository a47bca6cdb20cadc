"""Breadth-first search over sequences of faults.

A *run* goes from one injection until the cluster is at rest. Each write on the way, and the rest, is a *point* from
which further runs branch. Every injection counts toward the depth, except healing at rest, so that each sequence ends
with its faults healed in every order and all at once.

A run is pruned at a *lull*, when only timers are pending, if an earlier run
has gone on from an equal state.
"""

from collections import Counter, deque
from collections.abc import Iterator, Sequence
from fnmatch import fnmatch
from typing import NamedTuple

from exo_cli.engine.core.consensus.lag_monitor import LAG_SECONDS
from tests.sim.rare_states import RareState
from tests.sim.search.cases import Case
from tests.sim.search.checkpoint import Checkpoint
from tests.sim.search.cluster import Cluster
from tests.sim.search.faults import HEAL_ALL, Fault
from tests.sim.search.fingerprint import fingerprint_all, fingerprint_consensus
from tests.sim.world import InvariantViolationError

LULL_SECONDS = 1.4
REST_SECONDS = LAG_SECONDS + 2
DEADLINE_SECONDS = 60
"""How long after an injection the cluster may still write, or fail the checks of a settled one."""


class Counterexample(NamedTuple):
    case: Case
    path: list[str]
    error: str

    def __str__(self) -> str:
        return f"{self.error}\n  python -m tests.sim.search {self.case} --replay {' '.join(self.path)}"


class Search:
    """Explores one case, with up to `depth` of the faults that match `patterns`."""

    def __init__(self, case: Case, depth: int, patterns: Sequence[str] = ("*",)) -> None:
        self.case, self.depth, self._patterns = case, depth, patterns
        self.n_runs = self.n_pruned = self.n_steps = 0
        self.rare_states: Counter[RareState] = Counter()
        self.points: set[tuple] = set()
        self._lulls: set[tuple] = set()
        self._queues: list[deque[tuple[Checkpoint, Fault | None]]] = [deque() for _ in range(depth + 1)]

    def find_counterexamples(self) -> Iterator[Counterexample]:
        """Yield the sequences that violate an invariant or raise, shortest first."""
        self._queues[0].append((Checkpoint(self.case.start()), None))
        for n_faults, queue in enumerate(self._queues):
            while queue:
                checkpoint, fault = queue.popleft()
                cluster = checkpoint.restore()
                cluster.steps, cluster.rare_states = 0, Counter()
                try:
                    if fault:
                        cluster.inject(fault)
                    self._run(cluster, n_faults)
                except Exception as error:
                    yield Counterexample(self.case, cluster.path, f"{type(error).__name__}: {error}")
                self.n_runs += 1
                self.n_steps += cluster.steps
                self.rare_states += cluster.rare_states

    def replay(self, cluster: Cluster, path: Sequence[str]) -> None:
        """Repeat a counterexample on the case's new cluster, and raise its error."""
        for injection in path:
            n_events, *fault = injection.split(":")
            while cluster.n_events < int(n_events):
                cluster.step()
            cluster.inject(Fault(*fault))
        self._run(cluster, self.depth)

    def _run(self, cluster: Cluster, n_faults: int) -> None:
        deadline, own_lulls = cluster.now + DEADLINE_SECONDS, set()
        changed_at, quiet_seconds = cluster.changed_at, LULL_SECONDS
        while True:
            if cluster.run_to_write(quiet_seconds):
                if cluster.changed_at > deadline:
                    cluster.fail(f"the cluster still writes {DEADLINE_SECONDS} s after the last fault")
                if cluster.changed_at > changed_at:
                    changed_at, quiet_seconds = cluster.changed_at, LULL_SECONDS
                if n_faults < self.depth:
                    self._branch(cluster, n_faults, (cluster.write, fingerprint_consensus(cluster)))
            elif quiet_seconds == LULL_SECONDS:
                lull = fingerprint_all(cluster)
                if lull not in self._lulls:
                    self._lulls.add(lull)
                    own_lulls.add(lull)  # A return to one of these may be a livelock.
                elif lull not in own_lulls and (cluster.faults or _is_settled(cluster)):
                    self.n_pruned += 1
                    return
                quiet_seconds = REST_SECONDS
            elif _is_settled(cluster):
                cluster.write = None
                self._branch(cluster, n_faults, fingerprint_all(cluster))
                return
            elif cluster.now > deadline:
                cluster.check_settled()
            else:
                quiet_seconds += LULL_SECONDS

    def _branch(self, cluster: Cluster, n_faults: int, point: tuple) -> None:
        if point in self.points:
            return
        self.points.add(point)
        checkpoint = Checkpoint(cluster)
        heals = [*cluster.faults, HEAL_ALL] if len(cluster.faults) > 1 else cluster.faults
        self._queues[n_faults + bool(cluster.write)].extend((checkpoint, heal) for heal in heals)
        if n_faults < self.depth:
            for fault in cluster.list_new_faults():
                if any(fnmatch(str(fault), pattern) for pattern in self._patterns):
                    self._queues[n_faults + 1].append((checkpoint, fault))


def _is_settled(cluster: Cluster) -> bool:
    try:
        cluster.check_settled()
    except InvariantViolationError:
        return False
    return True
