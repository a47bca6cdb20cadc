"""The simulator's own record of when each model could answer, and its comparison with replay's downtime.

The record uses none of replay's code. It has two sources, both keyed by the log position (index, term):

- what the router would do with a request, at every position that a node has applied;
- what the runner processes can do, whenever the cluster is settled, so that its log has had the chance to say so.
"""

from typing import TYPE_CHECKING

from exo_cli.engine.core.events import DeleteReason, Record
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.state import State
from exo_cli.engine.replay.incident_report import describe_downtime

if TYPE_CHECKING:
    from tests.sim.executor import SimRunner
    from tests.sim.node import SimNode
    from tests.sim.world import World

_ANSWERING = {"Ready", "Running"}
_REPORT_SECONDS = 1.0
"""How long after a record a node may take to report what follows from it, such as the runner of a resumed instance."""


class DowntimeRecord:
    """The models that were down at each log position, by the nodes' view and by the processes themselves."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.by_nodes: dict[tuple[int, int], set[str]] = {}
        self.by_processes: dict[tuple[int, int], set[str]] = {}
        self.are_reports_faulty = False  # The log then differs from the processes on purpose.
        self._applied_at = 0.0

    def observe(self, state: State) -> None:
        """Note the position that a node has just applied."""
        position = state.index, state.term
        self._applied_at = self.world.now
        if position not in self.by_nodes:
            ready = {key for key, runner in state.runners.items() if runner.status.type[len("Runner") :] in _ANSWERING}
            self.by_nodes[position] = _find_down_models(state, ready)

    def observe_processes(self) -> None:
        """Note which models have no replica whose processes all work, if the log is up to date with them."""
        if self.are_reports_faulty or self.world.now - self._applied_at < _REPORT_SECONDS:
            return
        running = [node for node in self.world.nodes.values() if node.is_alive]
        if not all(_is_settled(node, running) for node in running):
            return
        state = running[0].replica.state
        processes: list[SimRunner] = [each for node in running for each in node.executor.processes.values()]
        ready = {process.runner_id for process in processes if _works(process)}
        self.by_processes[state.index, state.term] = _find_down_models(state, ready)


def _works(process: SimRunner) -> bool:
    return process.status in _ANSWERING and not process.was_told_to_stop


def _is_settled(node: SimNode, running: list[SimNode]) -> bool:
    """Return whether a node follows one master with all others, knows who runs, and has nothing left to report."""
    state = node.replica.state
    other = running[0].replica.state
    if (state.index, state.term) != (other.index, other.term) or not node.is_idle or node.replica.follower.outbox:
        return False
    members = {node_id: member.incarnation for node_id, member in state.nodes.items()}
    return members == {each.name: each.incarnation for each in running}


def _find_down_models(state: State, ready_runner_ids: set[str]) -> set[str]:
    """Return the models for which a request would wait or fail, although nobody has deleted or unloaded them."""
    running_ids = {node_id for node_id, node in state.nodes.items() if not node.facts.is_stopping}
    answers: dict[str, list[bool]] = {}
    last_answers: dict[str, list[bool]] = {}
    for instance in state.instances.values():
        works = ready_runner_ids.issuperset(instance.runner_ids) and running_ids.issuperset(instance.node_ids)
        is_leaving = instance.is_terminating or instance.instance_id in state.yielding
        target = last_answers if is_leaving else answers
        target.setdefault(instance.served_card.model_id, []).append(works and not _is_cut(state, instance))
    for pending in state.pending_placements.values():
        answers.setdefault(pending.instance.served_card.model_id, [])
    for model_id, declaration in state.declarations.items():
        if declaration.unplaced_ids and not declaration.error_message:
            answers.setdefault(model_id, [])
    for model_id in {ending.model_id for ending in state.endings.values()}:
        ending = state.latest_tombstone(model_id)
        if state.ended_placements.get(ending.placement_id) is DeleteReason.NODE_LOST:
            answers.setdefault(model_id, [])
    return {model_id for model_id, replicas in (last_answers | answers).items() if not any(replicas)}


def _is_cut(state: State, instance) -> bool:
    """Return whether the cluster has lost the link on which one of an instance's ranks dials another."""
    lost = {
        (edge.source, edge.sink, edge.address.rpartition(":")[0])
        for edge in state.edges.values()
        if edge.is_broken and edge.rtt_seconds is not None
    }
    dialers = instance.node_ids[:1] * len(instance.shards) if instance.uses_rpc else None
    for shard in instance.shards:
        runner = state.runners.get(shard.runner_id)  # A process can be ready before the log knows of it.
        endpoint = (runner and runner.ring_endpoint) or ""
        if ((dialers or instance.node_ids)[shard.rank - 1], shard.node_id, endpoint.rpartition(":")[0]) in lost:
            return True
    return False


def check_downtime(world: World, records: list[Record]) -> None:
    """Check that replaying a history, from its first record, gives the downtime that the simulator recorded."""
    fold = LogFold()
    for record in records:
        fold.feed(record)
    periods = describe_downtime(fold, "-")
    sources = {"its nodes": world.downtime.by_nodes, "its processes": world.downtime.by_processes}
    for record in records:
        replayed = {period["model_id"] for period in periods if _contains(period, record.index)}
        for source, down_models in sources.items():
            recorded = down_models.get((record.index, record.term), replayed)
            if recorded != replayed:
                world.fail(f"at {record.index}, replay has {replayed or 'nothing'} down; {source} had {recorded}")


def _contains(period, index: int) -> bool:
    return period["since_index"] <= index and (period["until_index"] is None or index < period["until_index"])
