"""Choose the remedy for an incident that is ongoing or keeps returning."""

from dataclasses import replace

from exo_cli.engine.core.events import PendingReason
from exo_cli.engine.core.health import Remedy, suggest_remedy
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.incidents import RUNNER_KINDS, Incident, Outage
from exo_cli.engine.replay.names import Names
from exo_cli.engine.store.catalogue import shorten_model_name

_RESOURCES = {"memory": "memory", "disk": "disk space"}


def choose_remedy(incident: Incident, fold: LogFold, names: Names, *, is_recurring: bool) -> Remedy | None:
    """Return the remedy, if one is needed. Its advice names nodes by ID."""
    is_ongoing = incident.end is None
    if not (is_ongoing or is_recurring) or (incident.is_retired and not is_ongoing):
        return None
    outages = [outage for outage in incident.outages if outage.end is None]
    faults = [fault for fault in incident.faults if fault.cleared is None]
    shortages = (fault for fault in incident.faults if fault.root_cause in _RESOURCES)
    precondition = next((f"first free {_RESOURCES[item.root_cause]} on {item.node_id}" for item in shortages), "")
    is_stuck = any(outage.status == "down" and has_given_up(outage, fold) for outage in outages)
    remedies_by_priority = (
        *(_suggest_placement(outage, fold) for outage in outages),
        _suggest_prevention(incident, fold, names) if is_recurring and not is_stuck else None,
        *(_suggest_repair(fault) for fault in faults),
        *(_suggest_recovery(incident, outage, fold, precondition) for outage in outages),
    )
    download = Remedy(("models", "pull", incident.model_id), precondition or f"run this on {incident.node_id}")
    return next(filter(None, remedies_by_priority), download if incident.model_id else Remedy(("status",), ""))


def has_given_up(outage: Outage, fold: LogFold) -> bool:
    """Return whether the cluster has stopped retrying an instance."""
    failures = fold.state.failures.get(outage.instance_ids[-1])
    downloads = (fold.state.downloads.get(node_id, {}).get(outage.model_id) for node_id in outage.node_ids)
    is_terminal = fold.timed and failures is not None and failures.terminal
    return is_terminal or any(progress is not None and progress.permanent for progress in downloads)


def _suggest_placement(outage: Outage, fold: LogFold) -> Remedy | None:
    """Return the command that places a model again, if the cluster will not reschedule it."""
    instance = fold.incidents.deleted_instances.get(outage.instance_ids[-1])
    if outage.status != "unplaced" or instance is None:
        return None
    return Remedy(("place", instance.path or shorten_model_name(outage.model_id)), "")


def _suggest_prevention(incident: Incident, fold: LogFold, names: Names) -> Remedy | None:
    """Return the remedy for a fault that keeps returning, which waiting or restarting will not end."""
    host, peer = incident.node_id, incident.peer_id or "its peers"
    runner_logs = ("runners", "logs", incident.runner_id)
    is_member = host in fold.state.nodes
    node_logs = ("node", "logs", *[names.select_host_argument(host)] * is_member)
    where = "" if is_member else f", on {host} once its node runs,"
    if incident.condition is not None and (not incident.runner_id or incident.cleared is None):
        remedy = _suggest_repair(incident)
        return remedy and replace(remedy, advice=f"it keeps returning: {remedy.advice}")
    match incident.root_cause:
        case "partition" | "link":
            advice = (
                f"{host} keeps losing contact with {peer}: use a cable, keep both awake, and allow incoming connections"
            )
            return Remedy(("doctor", "network"), advice)
        case "address":
            return Remedy(("doctor", "network"), f"give {host} a fixed address, e.g. by a DHCP reservation")
        case "host":
            return Remedy(
                node_logs, f"check the power and memory of {host}; this{where} shows why its node keeps ending"
            )
        case "memory" if incident.cleared is not None:
            return Remedy(("status",), f"{host} keeps running out of memory: close other programs, or place less on it")
        case "runner" if incident.runner_id in fold.state.runners:
            return Remedy(runner_logs, "restarts have not helped; this shows what the runner did before each failure")
        case _ if incident.kind == "files_damaged":
            return Remedy(
                ("models", "verify", incident.model_id), f"check the disk of {host}, and what else writes to it"
            )
        case _:
            is_running = incident.kind in RUNNER_KINDS or incident.end is not None
            return Remedy(node_logs, f"this{where} shows what preceded each failure") if is_running else None


def _suggest_repair(fault: Incident) -> Remedy | None:
    """Return the remedy for a fault of a host or of the network."""
    host = fault.node_id
    if fault.condition is not None:
        return suggest_remedy(fault.condition.model_copy(update={"host": "", "peer_host": ""}))
    match fault.kind:
        case "version_mismatch":
            return Remedy(("version",), f"run this on {host}, then install the same version on every node")
        case "node_lost" if fault.reason == "impaired":
            return Remedy(("status", "--check"), f"run this on {host}, whose node rejoins once it works")
        case "node_lost" | "node_stopped":
            otherwise = "if its node runs, try exo doctor network; if it is gone for good, exo cluster rotate"
            return Remedy(("node", "restart"), f"run this on {host}; {otherwise}")
        case "port_blocked":
            return Remedy(("cluster", "topology", "--measure"), f"first open the ring ports on {host}")
        case "link_lost":
            return Remedy(("doctor", "network"), f"first check the link between {fault.peer_id} and {host}")
        case _:
            return None


def _suggest_recovery(incident: Incident, outage: Outage, fold: LogFold, precondition: str) -> Remedy:
    """Return the remedy for a model that is down although its hosts and links work."""
    model, pending = shorten_model_name(outage.model_id), fold.state.pending_placements.get(outage.placement_id)
    if outage.status == "down" and has_given_up(outage, fold):
        return Remedy(("runners", "restart", outage.instance_ids[-1]), precondition)
    if pending is not None and pending.reason is PendingReason.INSUFFICIENT_MEMORY:
        plan = ("place", pending.instance.model_card.path or model, "--new", "--dry-run")
        return Remedy(plan, "this shows what fits; the model returns once enough memory is free")
    if pending is not None and pending.reason is PendingReason.INSUFFICIENT_NODES and incident.is_retired:
        return Remedy(
            ("delete", outage.instance_ids[-1]), "then place it on the remaining nodes; or add a machine instead"
        )
    return Remedy(("wait", model), precondition or "the cluster is still trying")
