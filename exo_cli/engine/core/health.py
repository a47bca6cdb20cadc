"""Conditions: ways in which a node, link or runner is impaired although its heartbeats still arrive.

Each node publishes the conditions that it observes in its heartbeats, so they reach its peers even when the log does
not. The master copies them to the log, where placement and replay find them.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from enum import Enum, StrEnum, auto
from typing import Final

from pydantic import Field

from exo_cli.engine.core.ids import Identifier
from exo_cli.engine.core.lib.frozen import FrozenModel, omitted_if_unset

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
    PACKAGE_CHANGED = "package_changed"
    VERSION_MISMATCH = "version_mismatch"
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


class Condition(FrozenModel):
    """An impairment of `node_id`, as seen by `observer_id`.

    Attributes:
        peer_id: The node at the other end of an impaired link.
        subject: What is affected, if a node can have several conditions of this kind: a runner ID or an address.
        detail: The evidence, such as an error message or a measurement. It may change while the condition lasts.
        host: The name of `node_id`, which may no longer be in the state. `peer_host` is that of `peer_id`.
        since: When the observer first saw it, on its own clock.
    """

    kind: ConditionKind
    node_id: Identifier
    observer_id: Identifier
    peer_id: Identifier | None = None
    subject: str = Field(default="", max_length=256, exclude_if=lambda value: not value)
    detail: str = Field(default="", max_length=MAX_DETAIL_CHARS, exclude_if=lambda value: not value)
    host: str = Field(default="", max_length=128, exclude_if=lambda value: not value)
    peer_host: str = Field(default="", max_length=128, exclude_if=lambda value: not value)
    since: datetime | None = omitted_if_unset(None)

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
    """What a kind of condition means. The texts are templates of `host`, `node` (its ID), `peer` and `subject`.

    Attributes:
        summary: A clause that names the host and the cause.
        advice: What a person has to do before, or by, running `command`.
        command: The arguments of the `exo` command that repairs the condition or confirms its repair.
        needs_action: Whether the condition lasts until someone intervenes.
    """

    impact: Impact
    summary: str
    advice: str
    command: tuple[str, ...] = ("status", "--wait", "2m")
    needs_action: bool = True


CONDITION_TYPES: Final[Mapping[ConditionKind, ConditionType]] = {
    ConditionKind.LOG_UNWRITABLE: ConditionType(
        Impact.DISABLE,
        "{host} cannot write its event log",
        "free or repair the data disk of {host}; its node then rejoins by itself",
    ),
    ConditionKind.LOG_LAGGING: ConditionType(
        Impact.DISABLE,
        "{host} has stopped applying the event log",
        "check the disk of {host} and its link to the master",
        ("doctor", "network"),
    ),
    ConditionKind.MEMORY_PRESSURE: ConditionType(
        Impact.AVOID,
        "{host} is short of memory",
        "close other programs on {host}, or delete a model",
    ),
    ConditionKind.CPU_THROTTLED: ConditionType(
        Impact.AVOID,
        "{host} has a throttled CPU",
        "raise the CPU quota of {host}",
    ),
    ConditionKind.PACKAGE_CHANGED: ConditionType(
        Impact.AVOID,
        "the exo package on {host} has changed since its node started",
        "restart the node on {host}",
        ("node", "restart", "{node}"),
    ),
    ConditionKind.VERSION_MISMATCH: ConditionType(
        Impact.NONE,
        "{host} runs another version of exo",
        "install the same version on {host} and the other machines, and run exo node restart on each that changed",
    ),
    ConditionKind.LINK_REFUSED: ConditionType(
        Impact.AVOID,
        "{peer} cannot connect to {host}",
        "allow incoming connections from {peer} in the firewall of {host}",
        ("doctor", "network"),
    ),
    ConditionKind.LINK_MTU: ConditionType(
        Impact.AVOID,
        "large packets from {peer} do not reach {host}",
        "give {peer}, {host} and every switch between them the same MTU",
        ("doctor", "network"),
    ),
    ConditionKind.LINK_LOSSY: ConditionType(
        Impact.AVOID,
        "the link from {peer} to {host} loses packets",
        "check the cable or Wi-Fi between {peer} and {host}",
        ("doctor", "network"),
        needs_action=False,
    ),
    ConditionKind.LINK_SLOW: ConditionType(
        Impact.AVOID,
        "the link from {peer} to {host} has become slow",
        "check the cable or Wi-Fi between {peer} and {host}",
        ("cluster", "topology", "--measure"),
        needs_action=False,
    ),
    ConditionKind.RUNNER_STALLED: ConditionType(
        Impact.NONE,
        "runner {subject} on {host} has stalled",
        "restart the runner",
        ("runners", "restart", "{subject}"),
        needs_action=False,
    ),
    ConditionKind.RUNNER_UNTRACKED: ConditionType(
        Impact.NONE,
        "runner {subject} has a process on {host} but is not in the state",
        "restart the node on {host}, which ends the process",
        ("node", "restart", "{node}"),
    ),
    ConditionKind.RUNNER_MISSING: ConditionType(
        Impact.NONE,
        "runner {subject} is in the state but has no process on {host}",
        "restart the runner",
        ("runners", "restart", "{subject}"),
    ),
}


@dataclass(frozen=True, slots=True)
class Remedy:
    """The arguments of an `exo` command, and what to do before or by running it."""

    arguments: tuple[str, ...]
    advice: str


def impact_of(condition: Condition) -> Impact:
    """Return how the scheduler responds to a condition."""
    return CONDITION_TYPES[condition.kind].impact


def describe_condition(condition: Condition) -> str:
    """Return a clause that names the host, the cause and the evidence."""
    summary = _fill_template(CONDITION_TYPES[condition.kind].summary, condition)
    return f"{summary}: {condition.detail}" if condition.detail else summary


def suggest_remedy(condition: Condition) -> Remedy:
    """Return the remedy for a condition. Its arguments are not quoted."""
    condition_type = CONDITION_TYPES[condition.kind]
    arguments = tuple(_fill_template(argument, condition) for argument in condition_type.command)
    return Remedy(arguments, _fill_template(condition_type.advice, condition))


def _fill_template(template: str, condition: Condition) -> str:
    host, peer = condition.host or condition.node_id, condition.peer_host or condition.peer_id
    return template.format(host=host, node=condition.node_id, peer=peer, subject=condition.subject)
