"""Choose the remedy for an incident that is ongoing or keeps returning."""

from exo_cli.engine.core.events import PendingReason
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.hints import Hint, quote, split_hint
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.incidents import RUNNER_KINDS, Incident, Outage
from exo_cli.engine.core.scheduler.failure_remedies import list_failure_hints
from exo_cli.engine.replay.names import Names
from exo_cli.engine.store.catalogue import shorten_model_name


def choose_remedy(incident: Incident, fold: LogFold, names: Names, *, is_recurring: bool) -> str | None:
    """Return the remedy, a `Hint`, if one is needed. Its advice names nodes by ID."""
    is_ongoing = incident.end is None
    may_return = is_recurring and not incident.is_retired
    if not (is_ongoing or may_return):
        return None
    outages = [outage for outage in incident.outages if outage.end is None]
    for remedy in _list_remedies(incident, outages, fold, names, is_recurring=is_recurring):
        if remedy:
            return remedy
    if not incident.model_id:
        return "exo status"
    step = "first free disk space" if incident.root_cause == "disk" else "run this"
    return Hint(f"exo models pull {quote(incident.model_id)}", f"{step} on {incident.node_id}")


def _list_remedies(
    incident: Incident, outages: list[Outage], fold: LogFold, names: Names, *, is_recurring: bool
) -> list[str | None]:
    """List the candidate remedies for an incident and its open outages, best first. Inapplicable ones are empty."""
    is_stuck = any(outage.status == "down" and has_given_up(outage, fold) for outage in outages)
    remedies = [_suggest_placement(outage, fold) for outage in outages]
    remedies += [_suggest_cure(outage, fold, is_retried=True) for outage in _list_curable(incident, outages, fold)]
    if is_recurring and not is_stuck:
        remedies.append(_suggest_prevention(incident, fold, names))
    remedies += [fault.remedy for fault in incident.faults if fault.cleared is None]
    remedies += [_suggest_cure(outage, fold, is_retried=not has_given_up(outage, fold)) for outage in outages]
    remedies += [_suggest_recovery(incident, outage, fold) for outage in outages]
    return remedies


def _list_curable(incident: Incident, outages: list[Outage], fold: LogFold) -> list[Outage]:
    """Return the outages that fixing their last failure would end.

    While the incident's condition lasts, it is what holds up the instances that the cluster still retries.
    """
    if incident.condition is None or incident.cleared is not None:
        return outages
    return [outage for outage in outages if has_given_up(outage, fold)]


def has_given_up(outage: Outage, fold: LogFold) -> bool:
    """Return whether the cluster has stopped retrying an instance."""
    failures = fold.state.failures.get(outage.latest_instance_id)
    downloads = (fold.state.downloads.get(node_id, {}).get(outage.model_id) for node_id in outage.node_ids)
    is_terminal = fold.timed and failures is not None and failures.terminal
    return is_terminal or any(progress is not None and progress.permanent for progress in downloads)


def _suggest_placement(outage: Outage, fold: LogFold) -> str | None:
    """Return the command that places a model again, if the cluster will not reschedule it."""
    instance = fold.incidents.deleted_instances.get(outage.latest_instance_id)
    if outage.status != "unplaced" or instance is None:
        return None
    return f"exo place {quote(instance.path or shorten_model_name(outage.model_id))}"


def _suggest_cure(outage: Outage, fold: LogFold, *, is_retried: bool) -> str | None:
    """Return the remedy that `exo status` gives for an instance that has failed."""
    instance = fold.state.instances.get(outage.latest_instance_id)
    if instance is None:
        return None
    hints = list_failure_hints(fold.state, instance, is_retried=is_retried)
    return next(iter(hints), None)


def _suggest_prevention(incident: Incident, fold: LogFold, names: Names) -> str | None:
    """Return the remedy for a fault that keeps returning, which waiting or restarting will not end."""
    host = incident.node_id
    peer = incident.peer_id or "its peers"
    runner_logs = f"exo runners logs {quote(incident.runner_id)}"
    is_member = host in fold.state.nodes
    node_logs = f"exo node logs {quote(names.select_host_argument(host))}" if is_member else "exo node logs"
    where = "" if is_member else f", on {host} once its node runs,"
    if incident.condition is not None and (not incident.runner_id or incident.cleared is None):
        command, advice = split_hint(incident.remedy)
        return Hint(command, f"it keeps returning: {advice}")
    match incident.root_cause:
        case "partition" | "link":
            advice = (
                f"{host} keeps losing contact with {peer}: use a cable, keep both awake, and allow incoming connections"
            )
            return Hint("exo doctor network", advice)
        case "address":
            return Hint("exo doctor network", f"give {host} a fixed address, e.g. by a DHCP reservation")
        case "host":
            return Hint(node_logs, f"check the power and memory of {host}; this{where} shows why its node keeps ending")
        case "memory" if incident.cleared is not None:
            return Hint("exo status", f"{host} keeps running out of memory: close other programs, or place less on it")
        case "runner" if incident.failure_cause is FailureCause.SIGNAL:
            return Hint("exo status", f"another program on {host} keeps killing the runner, such as earlyoom")
        case "runner" if incident.runner_id in fold.state.runners:
            outcome = "restarts have not helped" if incident.end is None else "it recovers, but keeps failing"
            return Hint(runner_logs, f"{outcome}; this shows what the runner did before each failure")
        case _ if incident.kind == "files_damaged":
            return Hint(
                f"exo models verify {quote(incident.model_id)}", f"check the disk of {host}, and what else writes to it"
            )
        case _:
            is_running = incident.kind in RUNNER_KINDS or incident.end is not None
            return Hint(node_logs, f"this{where} shows what preceded each failure") if is_running else None


def _suggest_recovery(incident: Incident, outage: Outage, fold: LogFold) -> str:
    """Return the remedy for a model that is down although its hosts and links work."""
    model = shorten_model_name(outage.model_id)
    pending = fold.state.pending_placements.get(outage.placement_id)
    if pending is not None and pending.reason is PendingReason.INSUFFICIENT_MEMORY:
        plan = f"exo place {quote(pending.instance.model_card.path or model)} --new --dry-run"
        return Hint(plan, "this shows what fits; the model returns once enough memory is free")
    if pending is not None and pending.reason is PendingReason.INSUFFICIENT_NODES and incident.is_retired:
        return Hint(
            f"exo delete {quote(outage.latest_instance_id)}",
            "then place it on the remaining nodes; or add a machine instead",
        )
    return Hint(f"exo wait {quote(model)}", "the cluster is still trying")
