"""Answer `exo replay --why`: the reason that an instance is not serving, or was deleted.

A verdict (`Reason`) is the planner's explanation of what one runner does next, or why it cannot proceed.
A fold is a replayed log. `fold.incidents` is its incident tracker, which also remembers every recent instance.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

from exo_cli.engine.core.desired_state import find_replica, placement_instances
from exo_cli.engine.core.events import DeleteReason, DownloadKind
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.protocol.instance_json import format_rfc3339
from exo_cli.engine.core.protocol.rpc import Reason
from exo_cli.engine.core.replay.decisions import list_next_steps
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.incidents import InstanceInfo
from exo_cli.engine.core.replay.reports import Cause, Incident
from exo_cli.engine.core.replay.signals import summarize_error
from exo_cli.engine.core.runners import SERVING
from exo_cli.engine.core.scheduler.explain import explain_matching_runners
from exo_cli.engine.core.scheduler.rollout_status import rollout_faults
from exo_cli.engine.core.state import is_serving
from exo_cli.engine.replay.incident_report import incident_mentions
from exo_cli.engine.replay.names import Names
from exo_cli.engine.replay.remedies import diagnose_placement
from exo_cli.engine.store.catalogue import shorten_model_name

MAX_DELETED_LISTED = 3
_RETURNS_ON_REQUEST = "it is declared, and returns on request"
_DEPARTURES: Final = {
    "node_lost": "was lost",
    "node_left": "left",
    "node_stopped": "was stopped",
    "version_mismatch": "runs another version",
}
_DELETE_REASONS: Final[Mapping[str, str]] = {
    DeleteReason.REQUESTED: "a user deleted it",
    DeleteReason.STOPPED: "a user stopped it",
    DeleteReason.NODE_LOST: "one of its nodes was lost",
    DeleteReason.IDLE: "it was idle for longer than its keep-alive time",
    DeleteReason.DRAINED: "a rollout replaced or deleted it",
    DeleteReason.PARKED: "its node ran only on demand",
    DeleteReason.EVICTED: "it was evicted",
    DeleteReason.MOVED: "it was moved to other nodes",
    DeleteReason.FAILED: "it kept failing to start",
    DeleteReason.UNKNOWN: "the log records no reason",
}


def explain_causes(
    fold: LogFold, query: str, node: str, incidents: Sequence[Incident]
) -> tuple[list[Cause], list[Reason]]:
    """Explain the status of each instance that matches `query`. If there is none, explain the hosts that match.

    Return those causes, and the planner's verdict (of type `Reason`) for each matching runner of a placed instance.
    A nonempty `node` limits the answer to the instances and runners on that node.
    """
    names = Names.of_fold(fold)
    runner_ids_by_instance = _match_runners(fold, names, query, node)
    causes: list[Cause] = []
    verdicts: list[Reason] = []

    for instance_id, instance in fold.state.instances.items():
        if instance_id not in runner_ids_by_instance:
            continue
        # The explanation takes all of the instance's runners into account, but only the matching ones are listed.
        instance_verdicts = _list_verdicts(fold, instance)
        matching_ids = runner_ids_by_instance[instance_id]
        verdicts += [verdict for verdict in instance_verdicts if verdict["runner_id"] in matching_ids]
        status, explanation = _explain_placed(fold, instance, instance_verdicts)
        info = fold.incidents.instances[instance_id]
        causes.append(_make_cause(instance_id, info, names, incidents, status=status, explanation=explanation))

    for instance_id in _select_deleted_ids(fold, runner_ids_by_instance.keys(), has_placed_match=bool(causes)):
        info = fold.incidents.deleted_instances[instance_id]
        status, explanation = _explain_deleted(fold, instance_id, info, incidents)
        causes.append(_make_cause(instance_id, info, names, incidents, status=status, explanation=explanation))

    if not node:
        causes += _explain_rollouts(fold, query, names, incidents)
    if not node and not causes:
        causes += _explain_unloaded(fold, query, names)
    _add_next_steps(fold, causes, names)
    if not node and not any(cause["id"] in fold.state.instances for cause in causes):
        causes += _explain_dropped(query, names, incidents)
    if causes or node:  # A question that is limited to a node is only about instances.
        return causes, verdicts
    node_ids = [node_id for node_id in names.hosts if names.matches(query, ("node", node_id))]
    return [_make_host_cause(node_id, fold, names, incidents) for node_id in node_ids], verdicts


def _explain_rollouts(fold: LogFold, query: str, names: Names, incidents: Sequence[Incident]) -> Iterator[Cause]:
    """Explain the unfinished rollout of a matching model, which may have no instance yet."""
    for fault in rollout_faults(fold.state):
        if names.matches(query, ("model", fault["id"])):
            yield {
                "id": fold.state.declarations[fault["id"]].declaration_id,
                "model": shorten_model_name(fault["id"]),
                "hosts": [],
                "status": "not as declared",
                "cause": names.substitute(fault["what"]),
                "incidents": [each for each in incidents if incident_mentions(each, fault["id"])],
            }


def _explain_unloaded(fold: LogFold, query: str, names: Names) -> Iterator[Cause]:
    """Explain a matching model that is declared, but has had no instance in this log."""
    for model_id, declaration in fold.state.declarations.items():
        if declaration.unloaded_ids and names.matches(query, ("model", model_id)):
            yield {
                "id": declaration.unloaded_ids[0],
                "model": shorten_model_name(model_id),
                "hosts": [],
                "status": "unloaded",
                "cause": _RETURNS_ON_REQUEST,
                "incidents": [],
            }


def _add_next_steps(fold: LogFold, causes: Sequence[Cause], names: Names) -> None:
    """Add to each model's first cause, if possible an unready one, what the reconciler would do for it."""
    if not causes or not fold.timed or fold.last_at is None:  # Upstream exo has its own scheduler.
        return
    steps = {shorten_model_name(key): each for key, each in list_next_steps(fold.state, fold.last_at).items()}
    unready_first = sorted(causes, key=lambda cause: (cause["status"] == "ready", cause["status"] == "deleted"))
    first_causes = {cause["model"]: cause for cause in reversed(unready_first) if cause["model"]}
    for model, cause in first_causes.items():
        cause["next_steps"] = list(map(names.substitute, steps.get(model, ())))


def _explain_dropped(query: str, names: Names, incidents: Sequence[Incident]) -> Iterator[Cause]:
    """Explain the matching placements that a merge dropped, of which the log itself has no record."""
    for incident in incidents:
        ids = (*incident["instance_ids"], *incident["model_ids"])
        if incident["kind"] == "placement_dropped" and any(names.matches_id(query, each) for each in ids):
            yield {
                "id": incident["instance_ids"][0],
                "model": next(iter(incident["models"]), None),
                "hosts": [],
                "status": "deleted",
                "cause": incident["cause"],
                "incidents": [incident],
            }


def _select_deleted_ids(fold: LogFold, matching_ids: Collection[str], *, has_placed_match: bool) -> list[str]:
    """Return the most recently deleted instances among `matching_ids`, newest first.

    If a placed instance matches too, keep only the instances that a fault removed and that nothing has replaced.
    """
    deleted_ids = [instance_id for instance_id in fold.incidents.deleted_instances if instance_id in matching_ids]
    if has_placed_match:
        unplaced_ids = _find_unplaced_instances(fold)
        deleted_ids = [instance_id for instance_id in deleted_ids if instance_id in unplaced_ids]
    return list(reversed(deleted_ids[-MAX_DELETED_LISTED:]))


def _list_verdicts(fold: LogFold, instance: Instance) -> list[Reason]:
    verdicts = explain_matching_runners(fold.state, instance.instance_id, fold.last_at, upstream=not fold.timed)
    return [verdict for verdict in verdicts if verdict["runner_id"] in instance.runner_ids]


def _match_runners(fold: LogFold, names: Names, query: str, node: str) -> dict[str, list[str]]:
    """Return the IDs of the runners on `node` whose own ID, instance, node or model matches `query`, by instance ID.

    If nothing matches exactly, `query` is taken as a prefix.
    """
    exact: dict[str, list[str]] = {}
    by_prefix: dict[str, list[str]] = {}
    known_instances = fold.incidents.deleted_instances | fold.incidents.instances
    for instance_id, info in known_instances.items():
        for runner_id, node_id in zip(info.runner_ids, info.node_ids, strict=True):
            is_on_node = node_id.startswith(node) or names.matches(node, ("node", node_id))
            if not is_on_node:
                continue
            entities = [("instance", instance_id), ("runner", runner_id), ("node", node_id), ("model", info.model_id)]
            entities.append(("model", info.served_id))
            ids_and_names = [entity_id for _, entity_id in entities]
            ids_and_names += [names.format_host(node_id), shorten_model_name(info.model_id)]
            if any(names.matches(query, entity) for entity in entities):
                exact.setdefault(instance_id, []).append(runner_id)
            elif any(text.startswith(query) for text in ids_and_names):
                by_prefix.setdefault(instance_id, []).append(runner_id)
    if exact:
        return exact
    # A host's full name means that host, even if it has no runners. It is not a prefix of other names.
    is_host = any(names.matches(query, ("node", node_id)) for node_id in names.hosts)
    return {} if is_host else by_prefix


def _find_unplaced_instances(fold: LogFold) -> set[str]:
    """Return the IDs of the instances that a fault removed and that nothing has replaced."""
    outages = (outage for incident in fold.incidents.incidents for outage in incident.outages)
    return {outage.latest_instance_id for outage in outages if outage.status in {"pending", "unplaced"}}


def _explain_placed(fold: LogFold, instance: Instance, verdicts: Sequence[Reason]) -> tuple[str, str]:
    """Return the status of a placed instance, and its cause."""
    problem = next(_iter_problems(fold, instance, verdicts), None)
    if problem is not None:
        return "not ready", problem
    if dropped := instance.dropped_drafts:
        return "ready", f"it serves without {dropped.dropped_source}, because {dropped.cause}"
    return "ready", "every runner is serving"


def _explain_deleted(
    fold: LogFold, instance_id: str, info: InstanceInfo, incidents: Sequence[Incident]
) -> tuple[str, str]:
    """Return a deleted instance's status and cause: "pending" while its model awaits rescheduling, else "deleted"."""
    pending = fold.state.pending_placements.get(info.placement_id)
    if pending is not None and pending.instance.instance_id == instance_id:
        return "pending", diagnose_placement(fold, pending).cause
    cause = _describe_deletion(instance_id, info, incidents)
    if replacements := placement_instances(fold.state, info.placement_id):
        cause += f"; replaced by {replacements[0].instance_id} on {', '.join(replacements[0].node_ids)}"
    elif (view := find_replica(fold.state, info.placement_id)) and view.is_declared:
        return "unloaded", f"{cause}; {_RETURNS_ON_REQUEST}"
    return "deleted", cause


def _iter_problems(fold: LogFold, instance: Instance, verdicts: Sequence[Reason]) -> Iterator[str]:
    """Yield the reasons that an instance is not serving, root causes first."""
    state = fold.state
    yield from (f"node {node_id} was lost" for node_id in instance.node_ids if node_id not in state.nodes)
    for node_id, node in state.nodes.items():
        if node_id in instance.node_ids and node.facts.is_stopping:  # A lone node stays a member when it stops.
            yield f"node {node_id} was stopped"
    if is_serving(state, instance):
        return
    downloads = state.downloads_of(instance)
    for progress in downloads:
        if progress.kind is DownloadKind.FAILED:
            yield f"the download on {progress.node_id} failed: {summarize_error(progress.error_message)}"
    for incident in reversed(fold.incidents.incidents):
        # Ongoing runner failures, newest first. An incident with a `condition` is an impairment, not a failure.
        if incident.runner_id in instance.runner_ids and incident.end is None and incident.condition is None:
            times = f" {incident.count} times" if incident.count > 1 else ""
            yield f"its runner on {incident.node_id} failed{times}: {incident.cause}"
    for progress in downloads:
        if progress.kind is DownloadKind.ONGOING:
            percent = progress.downloaded_bytes * 100 // max(1, progress.total_bytes)
            yield f"{progress.node_id} is still downloading the model ({percent}%)"
    yield _describe_runner_statuses(verdicts)


def _describe_runner_statuses(verdicts: Sequence[Reason]) -> str:
    """Describe the runners that are not serving, as a deadlock if any is stuck."""
    clauses: list[str] = []
    for verdict in verdicts:
        if verdict["status"] not in SERVING:
            status = (verdict["status"] or "not started").removeprefix("Runner")
            clauses.append(f"its runner on {verdict['node_id']} is {status}")
    description = " and ".join(clauses)
    is_deadlocked = any(verdict["stuck"] for verdict in verdicts)
    return f"deadlock: {description}" if is_deadlocked else description


def _describe_deletion(instance_id: str, info: InstanceInfo, incidents: Sequence[Incident]) -> str:
    """Say why and when an instance was deleted. For a lost node, name the node and how it departed, if known."""
    assert info.deleted is not None
    reason = _DELETE_REASONS.get(info.delete_reason, info.delete_reason)
    if info.drained_node_id:
        reason = f"exo node drain {info.drained_node_id} --force deleted it"
    if info.delete_reason == DeleteReason.NODE_LOST:
        for incident in incidents:
            if incident["kind"] in _DEPARTURES and instance_id in incident["instance_ids"]:
                reason = f"node {incident['node_id']} {_DEPARTURES[incident['kind']]}"
    time = "" if info.deleted.at is None else f"{format_rfc3339(info.deleted.at)}, "
    return f"{reason} ({time}record {info.deleted.index})"


def _make_cause(
    instance_id: str, info: InstanceInfo, names: Names, incidents: Sequence[Incident], *, status: str, explanation: str
) -> Cause:
    return {
        "id": instance_id,
        "model": shorten_model_name(info.served_id),
        "hosts": [names.format_host(node_id) for node_id in info.node_ids],
        "status": status,
        "cause": names.substitute(explanation),
        "incidents": [incident for incident in incidents if incident_mentions(incident, instance_id)],
    }


def _make_host_cause(node_id: str, fold: LogFold, names: Names, incidents: Sequence[Incident]) -> Cause:
    """Build the answer for a host that has no instance: it is idle, or has left the cluster."""
    is_member = node_id in fold.state.nodes
    return {
        "id": node_id,
        "model": None,
        "hosts": [names.hosts[node_id]],
        "status": "idle" if is_member else "absent",
        "cause": "no model is placed on it" if is_member else "it is no longer a cluster member",
        "incidents": [incident for incident in incidents if incident_mentions(incident, node_id)],
    }
