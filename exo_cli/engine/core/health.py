"""Conditions: ways in which a node, link or runner is impaired although its heartbeats still arrive.

Each node publishes the conditions that it observes in its heartbeats, so they reach its peers even when the log does
not. The master copies them to the log, where placement and replay find them.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import datetime
from enum import Enum, StrEnum, auto
from typing import Final

from pydantic import Field

from exo_cli.engine.core.diagnostics import DATA_MISSING, LINK_SEVERED, RESTART_HOST, Diagnostic
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.ids import Identifier
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import FrozenModel

MAX_CONDITIONS = 16
"""The most conditions that one node reports."""
MAX_DETAIL_CHARS = 200


class ConditionKind(StrEnum):
    """The mechanism of an impairment."""

    # The event log
    LOG_UNWRITABLE = "log_unwritable"
    LOG_LAGGING = "log_lagging"
    # The host
    MEMORY_PRESSURE = "memory_pressure"
    CPU_THROTTLED = "cpu_throttled"
    DISK_SLOW = "disk_slow"
    PACKAGE_CHANGED = "package_changed"
    VERSION_MISMATCH = "version_mismatch"
    LOCKED_OUT = "locked_out"
    SECRET_MISSING = "secret_missing"
    SECRET_MISMATCH = "secret_mismatch"
    SERVER_DOWN = "server_down"
    # A link from `peer_id` to `node_id`
    LINK_REFUSED = "link_refused"
    LINK_MTU = "link_mtu"
    LINK_LOSSY = "link_lossy"
    LINK_SLOW = "link_slow"
    # A runner
    RUNNER_STALLED = "runner_stalled"
    RUNNER_UNTRACKED = "runner_untracked"
    RUNNER_MISSING = "runner_missing"


LINK_KINDS: Final = frozenset(kind for kind in ConditionKind if kind.startswith("link_"))
SECRET_KINDS: Final = frozenset({ConditionKind.LOCKED_OUT, ConditionKind.SECRET_MISSING, ConditionKind.SECRET_MISMATCH})


class Condition(FrozenModel):
    """An impairment of `node_id`, as seen by `observer_id`.

    Attributes:
        peer_id: The node at the other end of an impaired link, or the one whose secret `node_id` lacks.
        subject: What is affected, if a node can have several conditions of this kind: a runner ID or an address.
            For an unwritable log, it is set only if the directory is gone.
        detail: The evidence, such as an error message or a measurement. It may change while the condition lasts.
        host: The name of `node_id`, which may no longer be in the state. `peer_host` is that of `peer_id`.
        is_mutual: No connection passes in either direction, so a refused link is unlikely to be one host's firewall.
        since: When the observer first saw it, on its own clock.
    """

    kind: ConditionKind
    node_id: Identifier
    observer_id: Identifier
    peer_id: Identifier | None = None
    subject: str = Field(default="", max_length=256)
    detail: str = Field(default="", max_length=MAX_DETAIL_CHARS)
    host: str = Field(default="", max_length=128)
    peer_host: str = Field(default="", max_length=128)
    since: datetime | None = None
    is_mutual: bool = False

    @property
    def key(self) -> tuple[str, ...]:
        """The fields that identify the condition while it lasts."""
        return self.kind, self.node_id, self.observer_id, self.peer_id or "", self.subject


class Impact(Enum):
    """How the scheduler responds to a condition."""

    NONE = auto()
    AVOID = auto()  # Placement uses the node or link only if the model does not fit otherwise.
    DISABLE = auto()  # The node counts as lost: its instances move or pause.


@dataclass(frozen=True, slots=True)
class ConditionType:
    """What a kind of condition means.

    Attributes:
        template: Its fields are `host`, `node` (the host's ID), `peer` and `subject`.
        needs_action: Whether the condition lasts until someone intervenes.
    """

    impact: Impact
    template: Diagnostic
    needs_action: bool = True


_CONFIRM = "exo status --wait 2m"

CONDITION_TYPES: Final[Mapping[ConditionKind, ConditionType]] = {
    ConditionKind.LOG_UNWRITABLE: ConditionType(
        Impact.DISABLE,
        Diagnostic(
            "{host} cannot write its event log",
            Hint(_CONFIRM, "free or repair the data disk of {host}; its node then rejoins by itself"),
        ),
    ),
    ConditionKind.LOG_LAGGING: ConditionType(
        Impact.DISABLE,
        Diagnostic(
            "{host} has stopped applying the event log",
            Hint("exo doctor network", "check the disk of {host} and its link to the master"),
        ),
    ),
    ConditionKind.MEMORY_PRESSURE: ConditionType(
        Impact.AVOID,
        Diagnostic("{host} is short of memory", Hint(_CONFIRM, "close other programs or models on {host}")),
    ),
    ConditionKind.CPU_THROTTLED: ConditionType(
        Impact.AVOID,
        Diagnostic(
            "{host} has a throttled CPU",
            Hint(_CONFIRM, "raise the CPU quota of {host}, or close the programs that take its CPU"),
        ),
    ),
    ConditionKind.DISK_SLOW: ConditionType(
        Impact.AVOID,
        Diagnostic(
            "{host} is waiting for a slow disk",
            Hint(_CONFIRM, "check that disk of {host}, its connection and what else is using it"),
        ),
        needs_action=False,
    ),
    ConditionKind.PACKAGE_CHANGED: ConditionType(
        Impact.AVOID,
        Diagnostic(
            "the exo package on {host} has changed since its node started",
            Hint("exo node restart {node}", "restart the node on {host}"),
        ),
    ),
    ConditionKind.VERSION_MISMATCH: ConditionType(
        Impact.NONE,
        Diagnostic(
            "{host} runs another version of exo",
            Hint(
                _CONFIRM,
                "install the same version on {host} and the others, then exo node restart on each",
            ),
        ),
    ),
    ConditionKind.LOCKED_OUT: ConditionType(
        Impact.NONE,
        Diagnostic(
            "{host} is locked out: it has the secret from before exo cluster rotate",
            Hint(
                "exo cluster invite", "get a code on {peer}, then run exo cluster leave and exo cluster join on {host}"
            ),
        ),
    ),
    ConditionKind.SECRET_MISSING: ConditionType(
        Impact.NONE,
        Diagnostic(
            "{host} is locked out: its cluster secret is missing",
            Hint(RESTART_HOST, "on {host}, after copying the file secret (mode 600) from {peer}'s data directory"),
        ),
    ),
    ConditionKind.SECRET_MISMATCH: ConditionType(
        Impact.NONE,
        Diagnostic(
            "{host} has another cluster secret, so {peer} is locked out if it missed an exo cluster rotate",
            Hint(
                "exo cluster invite",
                "exo cluster join on the outdated one; if {host} left, exo cluster rotate on {peer}",
            ),
        ),
    ),
    ConditionKind.SERVER_DOWN: ConditionType(
        Impact.NONE,
        Diagnostic(
            "the HTTP server of {host} is down",
            Hint("exo status", "if the automatic restart does not help, run this on {host} for the remedy"),
        ),
        needs_action=False,
    ),
    ConditionKind.LINK_REFUSED: ConditionType(
        Impact.AVOID,
        Diagnostic(
            "{peer} cannot connect to {host}",
            Hint("exo doctor network", "allow incoming connections from {peer} in the firewall of {host}"),
        ),
    ),
    ConditionKind.LINK_MTU: ConditionType(
        Impact.AVOID,
        Diagnostic(
            "large packets from {peer} do not reach {host}",
            Hint("exo doctor network", "give {peer}, {host} and every switch between them the same MTU"),
        ),
    ),
    ConditionKind.LINK_LOSSY: ConditionType(
        Impact.AVOID,
        Diagnostic(
            "the link from {peer} to {host} loses packets",
            Hint("exo doctor network", "check the cable or Wi-Fi between {peer} and {host}"),
        ),
        needs_action=False,
    ),
    ConditionKind.LINK_SLOW: ConditionType(
        Impact.AVOID,
        Diagnostic(
            "the link from {peer} to {host} has become slow",
            Hint("exo cluster topology --measure", "check the cable or Wi-Fi between {peer} and {host}"),
        ),
        needs_action=False,
    ),
    ConditionKind.RUNNER_STALLED: ConditionType(
        Impact.NONE,
        Diagnostic(
            "runner {subject} on {host} has stalled", Hint("exo runners restart {subject}", "restart the runner")
        ),
        needs_action=False,
    ),
    ConditionKind.RUNNER_UNTRACKED: ConditionType(
        Impact.NONE,
        Diagnostic(
            "runner {subject} has a process on {host} but is not in the state",
            Hint("exo node restart {node}", "restart the node on {host}, which ends the process"),
        ),
    ),
    ConditionKind.RUNNER_MISSING: ConditionType(
        Impact.NONE,
        Diagnostic(
            "runner {subject} is in the state but has no process on {host}",
            Hint("exo runners restart {subject}", "restart the runner"),
        ),
    ),
}


def impact_of(condition: Condition) -> Impact:
    """Return how the scheduler responds to a condition."""
    return CONDITION_TYPES[condition.kind].impact


def affects(condition: Condition, instances: Collection[Instance], *, via: str | None = None) -> bool:
    """Return whether a condition concerns one of the runners or nodes of `instances`, or a link between such nodes.

    `via` is the node through which a client connects, which counts as one of those nodes.
    """
    if condition.kind in {ConditionKind.RUNNER_STALLED, ConditionKind.RUNNER_MISSING, ConditionKind.RUNNER_UNTRACKED}:
        return any(condition.subject in instance.runner_ids for instance in instances)
    node_ids = {via, *(node_id for instance in instances for node_id in instance.node_ids)}
    if condition.peer_id is not None:  # A link matters only if both of its ends are in use.
        return {condition.node_id, condition.peer_id} <= node_ids
    return condition.node_id in node_ids and condition.kind is not ConditionKind.SERVER_DOWN


def diagnose_condition(condition: Condition) -> Diagnostic:
    """Return a condition's cause, with its host and evidence, and its remedy."""
    host = condition.host or condition.node_id
    peer = condition.peer_host or condition.peer_id
    template = LINK_SEVERED if condition.is_mutual else CONDITION_TYPES[condition.kind].template
    if condition.kind is ConditionKind.LOG_UNWRITABLE and condition.subject:
        template = DATA_MISSING
    diagnostic = template.fill(host=host, node=condition.node_id, peer=peer, subject=condition.subject)
    return diagnostic.add_evidence(condition.detail)


def describe_condition(condition: Condition) -> str:
    """Return a clause that names the host, the cause and the evidence."""
    return diagnose_condition(condition).cause
