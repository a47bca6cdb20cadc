"""Track each logged condition (an impairment of a node, link or runner; see `core.health`) as a fault.

The master logs when a condition is raised and when it is cleared. A *fault* is the `Incident` object that tracks one
condition, and `fault.cleared` is when the fault ended. If a condition is cleared while some of its nodes are absent,
recovery is unproven. The fault then stays open until those nodes, which `fault.awaited_ids` lists, have rejoined.
"""

from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC
from typing import Final

from exo_cli.engine.core.health import LINK_KINDS, Condition, ConditionKind, Impact, diagnose_condition, impact_of
from exo_cli.engine.core.replay.incidents.faults import (
    CONDITION_DETECTION_SECONDS,
    HostInfo,
    Incident,
    InstanceInfo,
    Position,
    RootCause,
)
from exo_cli.engine.core.replay.incidents.history import CORRELATION_SECONDS, FaultHistory
from exo_cli.engine.core.replay.signals import Signal

# Other kinds are a "link", "runner" or "host" fault, by what they name.
_ROOT_CAUSES: Final[Mapping[ConditionKind, RootCause]] = {
    ConditionKind.LOG_UNWRITABLE: "disk",
    ConditionKind.MEMORY_PRESSURE: "memory",
    ConditionKind.DISK_SLOW: "disk",
    ConditionKind.PACKAGE_CHANGED: "version",
    ConditionKind.VERSION_MISMATCH: "version",
    ConditionKind.LOCKED_OUT: "other",
    ConditionKind.SECRET_MISSING: "other",
    ConditionKind.SECRET_MISMATCH: "other",
    ConditionKind.LINK_REFUSED: "firewall",
}


def on_raised(history: FaultHistory, signal: Signal, now: Position) -> None:
    """Open or reopen the fault (an `Incident`) that tracks a raised condition, and record the affected instances."""
    condition = Condition.model_validate_json(signal.conditions[0])  # This signal carries one condition, as JSON.
    master_id = signal.peer_id  # In this kind of signal, `peer_id` holds the master that logged the condition.
    for node_id, name in ((condition.node_id, condition.host), (condition.peer_id, condition.peer_host)):
        if node_id and name:  # a node may be impaired before it ever joins
            history.host_names.setdefault(node_id, name)
    fault = _find_latest(history, condition)
    if fault is None or not _continues_fault(history, fault, condition, now):
        fault = _build_fault(condition, master=master_id, now=now)
        history.add_incident(fault)

    # Whether the fault is new or reopened, it is now ongoing and described by the latest condition.
    fault.condition = condition
    fault.cleared = None
    fault.awaited_ids = []  # A reopened fault no longer waits for absent nodes to rejoin and confirm its end.
    # Without host names the diagnosis uses IDs, which the report replaces with current, unambiguous names.
    fault.cause, fault.remedy = diagnose_condition(condition.model_copy(update={"host": "", "peer_host": ""}))
    for instance_id, instance in history.instances.items():
        if bears_on(fault, instance):
            fault.exposed[instance_id] = instance.model_id


def _build_fault(condition: Condition, master: str, now: Position) -> Incident:
    """Create the `Incident` that tracks a condition logged at `now`. The caller fills in the `cause` message."""
    start = _find_onset(condition, master, now)
    fault = Incident(
        kind="condition", root_cause=_classify(condition), start=start, node_id=condition.node_id, cause="", logged=now
    )
    if condition.kind in LINK_KINDS:
        fault.peer_id = condition.peer_id or ""
    if fault.root_cause == "runner":
        fault.runner_id = condition.subject
    # `latency_seconds` is how long before `now` the fault may have begun: the time to detect it and then to log it.
    logging_delay_seconds = now.seconds_since(start) or 0.0
    fault.latency_seconds = CONDITION_DETECTION_SECONDS + logging_delay_seconds
    return fault


def on_cleared(history: FaultHistory, signal: Signal, now: Position) -> None:
    """End the fault of a condition."""
    fault = _find_latest(history, Condition.model_validate_json(signal.conditions[0]))
    if fault is not None and fault.cleared is None:
        _clear(history, fault, now)


def on_snapshot(history: FaultHistory, signal: Signal, now: Position) -> None:
    """End the faults whose conditions are no longer active in a snapshot, which may replace a stretch of the log."""
    active_keys = {Condition.model_validate_json(condition_json).key for condition_json in signal.conditions}
    for fault in history.iter_uncleared("condition"):
        assert fault.condition is not None
        if fault.condition.key not in active_keys:
            _clear(history, fault, now)


def confirm_recovery(history: FaultHistory, node_id: str, now: Position) -> None:
    """Note that a node has rejoined, and end each fault that was waiting only for that node."""
    for fault in history.iter_uncleared("condition"):
        if node_id in fault.awaited_ids:  # The condition was logged as over while this node was absent.
            fault.awaited_ids.remove(node_id)
            if not fault.awaited_ids:
                fault.cleared = now


def bears_on(fault: Incident, instance: InstanceInfo) -> bool:
    """Return whether an instance uses the runner, link or host that has a condition."""
    if fault.condition and fault.condition.kind is ConditionKind.SERVER_DOWN:
        return False
    if fault.runner_id:
        return fault.runner_id in instance.runner_ids
    return {fault.node_id, fault.peer_id or fault.node_id} <= set(instance.node_ids)


def _clear(history: FaultHistory, fault: Incident, now: Position) -> None:
    """End a condition's fault. If any of its nodes is absent, recovery is unproven, so wait for them to rejoin."""
    assert fault.condition is not None
    hosts = ((node_id, history.hosts.get(node_id)) for node_id in _list_nodes(fault.condition))
    fault.awaited_ids = [node_id for node_id, host in hosts if host is not None and not host.is_member]
    fault.cleared = None if fault.awaited_ids else now


def _list_nodes(condition: Condition) -> list[str]:
    return list(dict.fromkeys(filter(None, (condition.node_id, condition.peer_id, condition.observer_id))))


def _find_latest(history: FaultHistory, condition: Condition) -> Incident | None:
    key = condition.key
    return next((fault for fault in reversed(history.incidents) if fault.condition and fault.signature == key), None)


def _continues_fault(history: FaultHistory, fault: Incident, condition: Condition, now: Position) -> bool:
    """Return whether a newly raised condition continues `fault`, which tracked the condition's last occurrence.

    An open fault is always continued. A fault that ended recently is continued if one of the condition's nodes has just
    rejoined the cluster, because the condition probably lasted throughout that node's absence.
    """
    if fault.cleared is None:
        return True
    if impact_of(condition) is Impact.DISABLE:
        return False  # A node cannot rejoin while it has such a condition, so the last occurrence really did end.
    has_ended_recently = now.is_within(CORRELATION_SECONDS, start=fault.cleared)
    hosts = (history.hosts.get(node_id) for node_id in _list_nodes(condition))
    return has_ended_recently and any(_has_just_rejoined(host, fault, now) for host in hosts)


def _has_just_rejoined(host: HostInfo | None, fault: Incident, now: Position) -> bool:
    """Return whether a node joined the cluster after `fault` was detected, and at most `CORRELATION_SECONDS` ago."""
    if host is None or host.joined is None:
        return False
    return host.joined.index > fault.detected.index and now.is_within(CORRELATION_SECONDS, start=host.joined)


def _find_onset(condition: Condition, master: str, now: Position) -> Position:
    """Return `now`, backdated to when the observer first saw the condition if the observer's clock is credible."""
    if condition.since is None or now.at is None:
        return now
    since = condition.since if condition.since.tzinfo else condition.since.replace(tzinfo=UTC)
    delay_seconds = (now.at - since).total_seconds()
    # `now` is on the master's clock. A long delay from any other observer may only be clock skew.
    is_credible = delay_seconds > 0 and (condition.observer_id == master or delay_seconds <= CORRELATION_SECONDS)
    return replace(now, at=since) if is_credible else now


def _classify(condition: Condition) -> RootCause:
    # A link that is refused in both directions (mutual) is unlikely to be one host's firewall.
    if condition.kind in _ROOT_CAUSES and not condition.is_mutual:
        return _ROOT_CAUSES[condition.kind]
    if condition.kind in LINK_KINDS:
        return "link"
    if condition.kind.startswith("runner_"):
        return "runner"
    return "host"
