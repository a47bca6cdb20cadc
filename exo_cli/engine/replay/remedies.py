"""Choose the remedy for an incident that is ongoing or keeps returning.

An incident is a fault and its outages, the periods in which a model did not serve. Its `condition`, if any, is a logged
impairment of a node or link. `cleared` is when the fault ended, and `end` when the outages had too. It `is_retired` if
its machine left the cluster permanently. A remedy is a command, or a `Hint`: a command with advice.
A fold is a replayed log, with its final `state`.
"""

from collections.abc import Iterator

from exo_cli.engine.core.declaration import PendingPlacement
from exo_cli.engine.core.desired_state import serving_instances
from exo_cli.engine.core.diagnostics import RESTART_HOST, Diagnostic
from exo_cli.engine.core.failure_causes import FailureCause
from exo_cli.engine.core.health import ConditionKind
from exo_cli.engine.core.hints import Hint, fill_hint, fits_two_lines, quote, split_hint
from exo_cli.engine.core.replay.fold import LogFold
from exo_cli.engine.core.replay.incidents import ABSENCE_KINDS, RUNNER_KINDS, Incident, InstanceInfo, Outage
from exo_cli.engine.core.scheduler.condition_remedies import suggest_workaround
from exo_cli.engine.core.scheduler.failure_remedies import list_failure_hints
from exo_cli.engine.core.scheduler.obstacles import diagnose_pending, suggest_rollout_remedy
from exo_cli.engine.replay.names import Names
from exo_cli.engine.store.catalogue import shorten_model_name
from exo_cli.engine.system.machine.macos_memory import NO_WIRING_ENV

# How to keep a recurring fault from returning. `host` and `peer` are node IDs, which the report replaces with names.
_KEEP_CONTACT = Hint(
    "exo doctor network", "{host} keeps losing {peer}: use a cable, keep both awake, and check firewalls"
)
_FIX_ADDRESS = Hint("exo doctor network", "give {host} a fixed address, e.g. by a DHCP reservation")
_FREE_MEMORY = Hint("exo status", "{host} keeps running out of memory: close other programs, or place less on it")
_STOP_KILLER = Hint("exo status", "another program on {host} keeps killing the runner, such as earlyoom")
_SET_CLOCK = Hint("exo doctor", "let {host} set its clock from the network")
_CHECK_DISK = Hint("exo models verify {model}", "check the disk of {host}, and what else writes to it")
_STILL_FAILING = Hint(
    "exo runners logs {runner}", "restarts have not helped; this shows what the runner did before each failure"
)
_FAILING_AGAIN = Hint(
    "exo runners logs {runner}", "it recovers, but keeps failing; this shows what the runner did before each failure"
)
# Advice for reading a node's logs.
_KERNEL_PANIC = Hint.advice(f"if {{host}} had a kernel panic, run its node with {NO_WIRING_ENV}=1")
_NODE_ENDS = Hint.advice("check the power and memory of {host}; this shows why it keeps ending")
_NODE_FAILURES = Hint.advice("this shows what preceded each failure")


def choose_remedy(incident: Incident, fold: LogFold, names: Names, *, is_recurring: bool) -> str | None:
    """Return the best remedy for an incident, or None if it is over and will not recur. Advice names nodes by ID."""
    is_ongoing = incident.end is None
    if not is_ongoing and _may_be_kernel_panic(incident, fold):
        return _suggest_node_logs(incident.node_id, fold, names, _KERNEL_PANIC)
    may_recur = is_recurring and not incident.is_retired and not _is_repaired(incident)
    if not (is_ongoing or may_recur):
        return None
    if incident.kind in {"no_quorum", "no_master"}:
        return incident.remedy
    outages = [outage for outage in incident.outages if outage.end is None]
    if remedy := next(filter(None, _iter_remedies(incident, outages, fold, names, is_recurring=is_recurring)), None):
        return remedy
    # Nothing specific applies. If the fault concerns a model's files, suggest downloading them.
    if not incident.model_id:
        return "exo status"
    step = "first free disk space" if incident.root_cause == "disk" else "run this"
    return Hint(f"exo models pull {quote(incident.model_id)}", f"{step} on {incident.node_id}")


def _is_repaired(incident: Incident) -> bool:
    """Return whether a runner has served without a failure since its first restart after the cluster had given up."""
    has_failed_since = incident.count_at_retry != incident.count or bool(incident.occurrences)
    return not has_failed_since and all(outage.status == "recovered" for outage in incident.outages)


def _may_be_kernel_panic(incident: Incident, fold: LogFold) -> bool:
    """Return whether a Mac rebooted without a clean stop. MLX's users trace such panics to wired memory."""
    node = fold.state.nodes.get(incident.node_id)
    is_mac = node is not None and node.facts.platform.startswith("darwin")
    return is_mac and incident.has_crashed and incident.has_rebooted


def _is_kept_away(incident: Incident) -> bool:
    """Return whether the incident's node needs more than a restart to return."""
    if incident.cleared is not None:
        return False
    lacks_secret = incident.condition is not None and incident.condition.kind is ConditionKind.SECRET_MISSING
    return lacks_secret or not incident.remedy.startswith(RESTART_HOST.format(host=""))


def _iter_remedies(
    incident: Incident, outages: list[Outage], fold: LogFold, names: Names, *, is_recurring: bool
) -> Iterator[str | None]:
    """Yield the remedies that may apply to an incident and its open outages, best first."""
    state = fold.state
    declaration = state.declarations.get(incident.model_id)
    if incident.root_cause == "change" and incident.cleared is None and declaration and declaration.obstacle:
        yield suggest_rollout_remedy(state, declaration)
    for outage in outages:
        yield from _iter_replica_remedies(incident, outage, fold)
    if incident.condition is not None and incident.cleared is None and not incident.awaited_ids:
        yield suggest_workaround(state, incident.condition)
    # Skip prevention if a model is no longer retried, since it would stay down anyway.
    if is_recurring and not any(outage.status == "down" and has_given_up(outage, fold) for outage in outages):
        yield _suggest_undo(incident, fold)
        yield _suggest_prevention(incident, fold, names)
    yield from (fault.remedy for fault in incident.faults if fault.cleared is None)
    for outage in outages:
        if instance := state.instances.get(outage.latest_instance_id):
            yield from list_failure_hints(state, instance, is_retried=not has_given_up(outage, fold))
        yield Hint(f"exo wait {quote(shorten_model_name(outage.model_id))}", "the cluster is still trying")


def _iter_replica_remedies(incident: Incident, outage: Outage, fold: LogFold) -> Iterator[str]:
    """Yield the remedies for what has become of an outage's replica: it has ended, has an instance, or awaits one."""
    state = fold.state
    deleted = fold.incidents.deleted_instances.get(outage.latest_instance_id)
    instance = state.instances.get(outage.latest_instance_id)
    pending = state.pending_placements.get(outage.placement_id)
    is_impaired = incident.condition is not None and incident.cleared is None
    if deleted and outage.status == "unplaced":
        yield _suggest_place_command(deleted, fold)
    elif instance and (not is_impaired or has_given_up(outage, fold)):  # Else it waits for the impairment to end.
        yield from list_failure_hints(state, instance, is_retried=True)
    elif pending and not _is_kept_away(incident):
        yield diagnose_placement(fold, pending).remedy


def _suggest_place_command(lost: InstanceInfo, fold: LogFold) -> str:
    """Return the command that places a lost instance again, with its node constraints only if its nodes are back."""
    if not lost.place_commands:
        return f"exo place {quote(lost.path or shorten_model_name(lost.model_id))}"
    as_placed, on_any_nodes = lost.place_commands
    return as_placed if fold.state.nodes.keys() >= {*lost.node_ids} else on_any_nodes


def diagnose_placement(fold: LogFold, pending: PendingPlacement) -> Diagnostic:
    """Return why a placement waits at the end of a log, and a remedy. Absent nodes are named by ID."""
    absent = {absence.node_id: absence.node_id for absence in fold.incidents.iter_uncleared(*ABSENCE_KINDS)}
    return diagnose_pending(fold.state, pending, absent)


def has_given_up(outage: Outage, fold: LogFold) -> bool:
    """Return whether the cluster has stopped retrying an outage's instance: a runner or download failed permanently."""
    failures = fold.state.failures.get(outage.latest_instance_id)
    downloads = (fold.state.downloads.get(node_id, {}).get(outage.model_id) for node_id in outage.node_ids)
    # The replay derives `terminal` from this program's retry rules, so it says nothing about a log that the original
    # exo project wrote. Such a log is recognized by its lack of timestamps.
    is_own_log = fold.timed
    has_terminal_failure = is_own_log and failures is not None and failures.terminal
    return has_terminal_failure or any(progress is not None and progress.permanent for progress in downloads)


def _suggest_undo(incident: Incident, fold: LogFold) -> Hint | None:
    """Return the way back from the current revision, if runners have kept failing since. No revert will end that."""
    is_own_failure = incident.root_cause in {"runner", "memory"} and incident.failure_cause is not FailureCause.SIGNAL
    change = fold.incidents.changes.find_preceding(incident)
    if incident.end is None or not is_own_failure or change is None:
        return None
    declaration = fold.state.declarations.get(change.model_id)
    if declaration is None or declaration.revision.number != change.revision_number:
        return None
    if declaration.revision.action in {"revert", "undo"}:  # Going back has been tried.
        return None
    serving = serving_instances(fold.state, declaration.placed_ids)
    if any(incident.node_id not in instance.node_ids for instance in serving):  # It works on another machine.
        return None
    return Hint(f"exo apply --undo {quote(change.model_id)}", f"it has kept failing since {change.description}")


def _suggest_prevention(incident: Incident, fold: LogFold, names: Names) -> str | None:
    """Return a remedy that keeps a recurring fault from returning, or None if there is none."""
    has_own_remedy = incident.condition is not None  # A logged condition, such as a lossy link, comes with a remedy.
    has_runner_recovered = bool(incident.runner_id) and incident.cleared is not None
    if has_own_remedy and not has_runner_recovered:  # A remedy such as a restart is useless once the runner works.
        command, advice = split_hint(incident.remedy)
        prefaced = Hint(command, f"it keeps returning: {advice}")
        return prefaced if fits_two_lines(names.substitute(prefaced)) else incident.remedy
    host = incident.node_id
    peer = incident.peer_id or "its peers"
    has_fault_ended = incident.cleared is not None
    is_incident_ongoing = incident.end is None  # A model can stay down after the fault has ended.
    match incident.root_cause:
        case "partition" | "link":
            return fill_hint(_KEEP_CONTACT, host=host, peer=peer)
        case "address":
            return fill_hint(_FIX_ADDRESS, host=host)
        case "host":
            return _suggest_node_logs(host, fold, names, _NODE_ENDS)
        case "memory" if has_fault_ended:
            return fill_hint(_FREE_MEMORY, host=host)
        case "runner" if incident.failure_cause is FailureCause.SIGNAL:
            return fill_hint(_STOP_KILLER, host=host)
        case "runner" if incident.runner_id in fold.state.runners:
            template = _STILL_FAILING if is_incident_ongoing else _FAILING_AGAIN
            return fill_hint(template, runner=incident.runner_id)
        case _ if incident.kind == "clock_jumped":
            return fill_hint(_SET_CLOCK, host=host)
        case _ if incident.kind == "files_damaged":
            return fill_hint(_CHECK_DISK, host=host, model=incident.model_id)
        case _ if is_incident_ongoing and incident.kind not in RUNNER_KINDS:
            return None  # Advice to read the logs would outrank the remedy for the ongoing fault.
        case _:
            return _suggest_node_logs(host, fold, names, _NODE_FAILURES)


def _suggest_node_logs(host: str, fold: LogFold, names: Names, template: str) -> Hint:
    """Return the hint to read a node's logs: from any machine if it is a member, and otherwise on its own."""
    _, advice = split_hint(fill_hint(template, host=host))
    if host in fold.state.nodes:
        return Hint(f"exo node logs {quote(names.select_host_argument(host))}", advice)
    return Hint("exo node logs", f"on {host}: {advice}")
