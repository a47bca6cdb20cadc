"""Reported invariant violations, collected in memory that does not grow with the log."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Self, TypedDict

from exo_cli.engine.core.diagnostics import Diagnostic
from exo_cli.engine.core.hints import split_hint

MAX_RESOLVED_FINDINGS = 1000
# The entity ID of findings about the log itself.
LOG_ENTITY_ID = "log"
# The finding kind for a failure that is in a node's journal but in no log.
UNREPORTED = "unreported"
# These kinds mark an invalid event, which later events cannot repair.
PERMANENT_KINDS = frozenset(
    {
        "illegal_transition",
        "attempt_regression",
        "overwritten_instance",
        "overcommitted_pool",
        "index_gap",
        "term_regression",
        "unknown_event",
    }
)

Key = tuple[str, str]


class FindingRange(TypedDict):
    """The records over which an entity violates an invariant."""

    kind: str
    id: str
    since_index: int
    until_index: int | None


class FindingJson(FindingRange):
    """An invariant violation in a log. `look` is a command for inspecting it."""

    events: list[int]
    why: str
    remedy: str
    look: str | None


@dataclass(slots=True)
class Finding:
    """An invariant violation by entity `id`. The field names are also JSON keys.

    `why` is the explanation, `events` lists the related record indexes, and `until_index` is None while the violation
    is active. `remedy` is a command that fixes it. If there is none, `remedy` is prose and `look` is a command to
    inspect the problem.
    """

    kind: str
    id: str
    since_index: int
    why: str
    remedy: str
    until_index: int | None = None
    events: list[int] = field(default_factory=list[int])
    look: str | None = None

    @classmethod
    def from_diagnostic(
        cls, key: Key, diagnostic: Diagnostic, index: int, until_index: int | None = None, events: Iterable[int] = ()
    ) -> Self:
        """Build a finding that begins at record `index`. `key` is its kind and entity ID."""
        kind, entity_id = key
        remedy, inspection_command = split_remedy(diagnostic.remedy)
        return cls(
            kind=kind,
            id=entity_id,
            since_index=index,
            why=diagnostic.cause,
            remedy=remedy,
            until_index=until_index,
            events=list(events),
            look=inspection_command,
        )

    def is_active_at(self, index: int) -> bool:
        """Return whether the violation is active after the record at `index`."""
        until = get_exclusive_end(self.since_index, self.until_index)
        return self.since_index <= index and (until is None or index < until)

    def to_dict(self) -> FindingJson:
        return {
            "kind": self.kind,
            "id": self.id,
            "since_index": self.since_index,
            "until_index": self.until_index,
            "events": self.events,
            "why": self.why,
            "remedy": self.remedy,
            "look": self.look,
        }


def split_remedy(hint: str) -> tuple[str, str | None]:
    """Split a hint into a finding's `(remedy, look)`: `(advice, command)` if it has advice, else `(command, None)`."""
    command, advice = split_hint(hint)
    return (advice, command or None) if advice else (command, None)


def get_exclusive_end(since_index: int, until_index: int | None) -> int | None:
    """Return a finding's exclusive end index, or None if it is active. A finding spans at least one record."""
    return None if until_index is None else max(until_index, since_index + 1)


def get_finding_key(finding: Finding) -> Key:
    """Return the kind and entity ID that identify a finding."""
    return finding.kind, finding.id


class Findings:
    """All active findings and the first MAX_RESOLVED_FINDINGS resolved ones; the rest are only counted.

    `on_change` is called whenever a finding is added or resolved, even if it is not retained.
    """

    def __init__(self) -> None:
        self.on_change: Callable[[Finding], None] | None = None
        self.active: dict[Key, Finding] = {}
        self.resolved: list[Finding] = []
        self.n_omitted = 0
        self._has_permanent = False

    @property
    def fails_check(self) -> bool:
        """Whether `--check` fails, because a finding is active or of a permanent kind."""
        return bool(self.active) or self._has_permanent

    def add(self, finding: Finding) -> None:
        """Record a finding. Without an `until_index`, it stays active until `resolve` is called."""
        if self.on_change is not None:
            self.on_change(finding)
        if finding.until_index is None:
            self.active[finding.kind, finding.id] = finding
            return
        self._has_permanent |= finding.kind in PERMANENT_KINDS
        if len(self.resolved) < MAX_RESOLVED_FINDINGS:
            self.resolved.append(finding)
        else:
            self.n_omitted += 1

    def resolve(self, key: Key, index: int, events: list[int]) -> None:
        """Mark an active finding as resolved at `index` and attach its event trace."""
        finding = self.active.pop(key)
        finding.until_index = index
        finding.events = events
        self.add(finding)

    def discard_resolved(self, last_index: int) -> None:
        """Forget the findings that ended at or before the record at `last_index`."""
        self.resolved = [finding for finding in self.resolved if (finding.until_index or 0) > last_index]
        self._has_permanent = any(finding.kind in PERMANENT_KINDS for finding in self.resolved)

    def sorted_by_index(self) -> list[Finding]:
        return sorted([*self.resolved, *self.active.values()], key=lambda finding: finding.since_index)
