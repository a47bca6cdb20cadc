"""Choose the remedy for an incident that is ongoing or keeps returning.

An incident is a fault and its outages, the periods in which a model did not serve. Its `condition`, if any, is a logged
impairment of a node or link. `cleared` is when the fault ended, and `end` when the outages had too. It `is_retired` if
its machine left the cluster permanently. A remedy is a command, or a `Hint`: a command with advice.
A fold is a replayed log, with its final `state`.
"""

from exo_cli.engine.core.events import PendingReason
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.hints import Hint, quote, split_hint
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.incidents import RUNNER_KINDS, Incident, Outage
from exo_cli.engine.core.scheduler.failure_remedies import list_failure_hints
from exo_cli.engine.replay.names import Names
from exo_cli.engine.store.catalogue import shorten_model_name


def choose_remedy(incident: Incident, fold: LogFold, names: Names, *, is_recurring: bool) -> str | None:
    """Return the best remedy for an incident, or None if it is over and will not recur. Advice names nodes by ID."""
    is_ongoing = incident.end is None
    may_recur = is_recurring and not incident.is_retired
    if not (is_ongoing or may_recur):
        return None
    open_outages = [outage for outage in incident.outages if outage.end is None]
    if remedies := _list_candidate_remedies(incident, open_outages, fold, names, is_recurring=is_recurring):
        return remedies[0]
    # Nothing specific applies. If the fault concerns a model's files, suggest downloading them.
    if not incident.model_id:
        return "exo status"
    step = "first free disk space" if incident.root_cause == "disk" else "run this"
    return Hint(f"exo models pull {quote(incident.model_id)}", f"{step} on {incident.node_id}")


def _list_candidate_remedies(
    incident: Incident, outages: list[Outage], fold: LogFold, names: Names, *, is_recurring: bool
) -> list[str]:
    """List the remedies that apply to an incident and its open outages, best first."""
    has_given_up_on_any = any(outage.status == "down" and has_given_up(outage, fold) for outage in outages)
    # Best: place a deleted model again, or fix the known cause of a failed runner or download.
    remedies = [_suggest_placement(outage, fold) for outage in outages]
    fixable_outages = _omit_outages_caused_by_node_or_link(incident, outages, fold)
    remedies += [_suggest_failure_fix(outage, fold, allows_generic=False) for outage in fixable_outages]
    # Next: address the fault itself. Skip prevention if a model is no longer retried, since it would stay down anyway.
    if is_recurring and not has_given_up_on_any:
        remedies.append(_suggest_prevention(incident, fold, names))
    remedies += [fault.remedy for fault in incident.faults if fault.cleared is None]
    # Last: look for a fix again, now for every outage. Allow generic advice (a restart) once retries have stopped.
    remedies += [_suggest_failure_fix(outage, fold, allows_generic=has_given_up(outage, fold)) for outage in outages]
    remedies += [_suggest_last_resort(incident, outage, fold) for outage in outages]
    return [remedy for remedy in remedies if remedy]


def _omit_outages_caused_by_node_or_link(incident: Incident, outages: list[Outage], fold: LogFold) -> list[Outage]:
    """Return the outages that a failed runner or download is to blame for, rather than an impaired node or link."""
    has_active_impairment = incident.condition is not None and incident.cleared is None
    if has_active_impairment:
        # An instance that is still being retried is only waiting for the impairment to end.
        return [outage for outage in outages if has_given_up(outage, fold)]
    return outages


def has_given_up(outage: Outage, fold: LogFold) -> bool:
    """Return whether the cluster has stopped retrying an outage's instance: a runner or download failed permanently."""
    failures = fold.state.failures.get(outage.latest_instance_id)
    downloads = (fold.state.downloads.get(node_id, {}).get(outage.model_id) for node_id in outage.node_ids)
    # The replay derives `terminal` from this program's retry rules, so it says nothing about a log that the original
    # exo project wrote. Such a log is recognized by its lack of timestamps.
    is_own_log = fold.timed
    has_terminal_failure = is_own_log and failures is not None and failures.terminal
    return has_terminal_failure or any(progress is not None and progress.permanent for progress in downloads)


def _suggest_placement(outage: Outage, fold: LogFold) -> str | None:
    """Return the command that places a model again, if the cluster will not reschedule it."""
    instance = fold.incidents.deleted_instances.get(outage.latest_instance_id)
    if outage.status != "unplaced" or instance is None:
        return None
    return f"exo place {quote(instance.path or shorten_model_name(outage.model_id))}"


def _suggest_failure_fix(outage: Outage, fold: LogFold, *, allows_generic: bool) -> str | None:
    """Return the best hint for the failure of an outage's instance, or None if there is no hint or no such instance.

    A failure of unknown cause gets a hint only with `allows_generic`: to read the logs, or to restart the instance.
    """
    instance = fold.state.instances.get(outage.latest_instance_id)
    if instance is None:
        return None
    # The only effect of `is_retried` is to leave out the generic hints.
    hints = list_failure_hints(fold.state, instance, is_retried=not allows_generic)
    return next(iter(hints), None)


def _suggest_prevention(incident: Incident, fold: LogFold, names: Names) -> str | None:
    """Return a remedy that keeps a recurring fault from returning, or None if there is none."""
    has_own_remedy = incident.condition is not None  # A logged condition, such as a lossy link, comes with a remedy.
    has_runner_recovered = bool(incident.runner_id) and incident.cleared is not None
    if has_own_remedy and not has_runner_recovered:  # A remedy such as a restart is useless once the runner works.
        command, advice = split_hint(incident.remedy)
        return Hint(command, f"it keeps returning: {advice}")
    if (remedy := _suggest_root_cause_fix(incident, fold, names)) is not None:
        return remedy
    host = incident.node_id
    if incident.kind == "files_damaged":
        verify_command = f"exo models verify {quote(incident.model_id)}"
        return Hint(verify_command, f"check the disk of {host}, and what else writes to it")
    is_ongoing = incident.end is None
    if is_ongoing and incident.kind not in RUNNER_KINDS:
        return None  # Advice to read the logs would outrank the remedy for the ongoing fault.
    return _suggest_node_logs(host, fold, names, shows="what preceded each failure")


def _suggest_root_cause_fix(incident: Incident, fold: LogFold, names: Names) -> str | None:
    """Return the remedy for the root cause of a recurring fault, or None if that cause has no specific remedy."""
    host = incident.node_id
    peer = incident.peer_id or "its peers"
    has_fault_ended = incident.cleared is not None
    is_incident_ongoing = incident.end is None  # A model can stay down after the fault has ended.
    match incident.root_cause:
        case "partition" | "link":
            advice = (
                f"{host} keeps losing contact with {peer}: use a cable, keep both awake, and allow incoming connections"
            )
            return Hint("exo doctor network", advice)
        case "address":
            return Hint("exo doctor network", f"give {host} a fixed address, e.g. by a DHCP reservation")
        case "host":
            preface = f"check the power and memory of {host}; "
            return _suggest_node_logs(host, fold, names, shows="why its node keeps ending", preface=preface)
        case "memory" if has_fault_ended:
            return Hint("exo status", f"{host} keeps running out of memory: close other programs, or place less on it")
        case "runner" if incident.failure_cause is FailureCause.SIGNAL:
            return Hint("exo status", f"another program on {host} keeps killing the runner, such as earlyoom")
        case "runner" if incident.runner_id in fold.state.runners:
            outcome = "restarts have not helped" if is_incident_ongoing else "it recovers, but keeps failing"
            logs_command = f"exo runners logs {quote(incident.runner_id)}"
            return Hint(logs_command, f"{outcome}; this shows what the runner did before each failure")
        case _:
            return None


def _suggest_node_logs(host: str, fold: LogFold, names: Names, *, shows: str, preface: str = "") -> Hint:
    """Return the hint to read a node's logs: from any machine if it is a member, and otherwise on its own."""
    if host in fold.state.nodes:
        return Hint(f"exo node logs {quote(names.select_host_argument(host))}", f"{preface}this shows {shows}")
    return Hint("exo node logs", f"{preface}this, on {host} once its node runs, shows {shows}")


def _suggest_last_resort(incident: Incident, outage: Outage, fold: LogFold) -> str:
    """Return the remedy for a model that is down although its hosts and links work: make room, delete it, or wait."""
    model = shorten_model_name(outage.model_id)
    pending = fold.state.pending_placements.get(outage.placement_id)
    if pending is not None and pending.reason is PendingReason.INSUFFICIENT_MEMORY:
        dry_run_command = f"exo place {quote(pending.instance.model_card.path or model)} --new --dry-run"
        return Hint(dry_run_command, "this shows what fits; the model returns once enough memory is free")
    if pending is not None and pending.reason is PendingReason.INSUFFICIENT_NODES and incident.is_retired:
        return Hint(
            f"exo delete {quote(outage.latest_instance_id)}",
            "then place it on the remaining nodes; or add a machine instead",
        )
    return Hint(f"exo wait {quote(model)}", "the cluster is still trying")
