"""What makes two states of a cluster equal for the search.

Clocks, IDs and counters never repeat, so a fingerprint keeps only the order of terms and log positions, and no timer
but the rough age of each fault. States that differ in nothing else are explored once.
"""

from exo_cli.engine.core.consensus.terms import term_epoch
from tests.sim.search.cluster import Cluster

AGE_STEP_SECONDS = 5
MAX_AGE_SECONDS = 10
_RUNNER_PHASES = {"Ready": "serving", "Running": "serving", "Failed": "ending", "ShuttingDown": "ending"}


def fingerprint_consensus(cluster: Cluster) -> tuple:
    """Return the active faults, and each node's role, vote, log position, voters, members and placements."""
    nodes = cluster.nodes.values()
    terms = sorted({term for node in nodes for term in (node.replica.state.term, node.replica.election.term)})
    epochs = sorted(set(map(term_epoch, terms)))
    positions = sorted({(node.replica.state.term, node.replica.state.index) for node in nodes})
    parts: list[object] = [frozenset(cluster.faults)]
    for node in nodes:
        replica, state = node.replica, node.replica.state
        parts += [
            node.is_alive and (replica.is_master or replica.follower.link.phase, replica.is_member),
            (terms.index(state.term), terms.index(replica.election.term), epochs.index(term_epoch(state.term))),
            positions.index((state.term, state.index)),
            (state.master, state.successor, frozenset(state.voters), frozenset(state.nodes)),
            (len(state.instances), len(state.pending_placements)),
        ]
    return tuple(parts)


def fingerprint_all(cluster: Cluster) -> tuple:
    """Add the ages of faults, acknowledgments, divergence, conditions, and the logged and actual runners."""
    clients = cluster.clients
    ages = {fault: min(cluster.now - began_at, MAX_AGE_SECONDS) for fault, began_at in cluster.faults.items()}
    newest = max(cluster.nodes.values(), key=lambda node: (node.replica.state.term, node.replica.state.index))
    parts: list[object] = [frozenset((fault, age // AGE_STEP_SECONDS) for fault, age in ages.items())]
    for node in cluster.nodes.values():
        state = node.replica.state
        parts += [
            tuple(
                (key, clients.is_durable(result))
                for key, result in clients.results.items()
                if key not in state.outcomes
            ),
            newest.disk.term_at(state.index) == state.term,
            frozenset((condition.kind, condition.node_id) for condition in state.conditions),
            tuple(frozenset(instance.node_ids) for instance in state.instances.values()),
            tuple(pending.reason for pending in state.pending_placements.values()),
            tuple(sorted(_get_phase(runner.status.type) for runner in state.runners.values())),
            node.is_alive and tuple(_get_phase(process.status) for process in node.executor.processes.values()),
        ]
    return (*fingerprint_consensus(cluster), *parts)


def _get_phase(status: str) -> str:
    return _RUNNER_PHASES.get(status.removeprefix("Runner"), "starting")
