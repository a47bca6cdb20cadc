"""Redaction of a whole log, so that it replays like the original.

The reducer derives some IDs from names and other IDs, so a replay of redacted records derives different ones. Redaction
therefore replays what it writes. That replay supplies the aliases of those IDs, and the later snapshots and hashes.
"""

from collections.abc import Iterator

from exo_cli.engine.core.declaration import Declaration
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.log_format import SegmentFooter, SegmentHeader
from exo_cli.engine.core.replay.fold import ROUTINE_EVENTS, LogFold
from exo_cli.engine.core.replay.redaction import Redactor
from exo_cli.engine.core.state import State


class LogRedactor:
    """Redacts the lines of one log, in order."""

    def __init__(self, redactor: Redactor) -> None:
        self._redactor = redactor
        self._fold = LogFold()

    def redact_header(self, header: SegmentHeader, state: State, *, is_continued: bool) -> SegmentHeader:
        """Redact the header whose snapshot is `state`. `is_continued` means that the lines so far lead to it."""
        redacted = self._redactor.redact_header(header, state)
        if is_continued:
            replayed = self._fold.state
            redacted = redacted.model_copy(update={"state": replayed.dump(), "state_hash": replayed.hash()})
        self._fold.feed(redacted)
        return redacted

    def redact_footer(self, footer: SegmentFooter) -> SegmentFooter:
        redacted = footer.model_copy(update={"state_hash": self._fold.state.hash()})
        self._fold.feed(redacted)
        return redacted

    def redact_record(self, record: Record) -> Record:
        redacted = self._redactor.redact_record(record)
        self._fold.feed(redacted)
        return redacted

    def alias_derived_ids(self, record: Record, state: State) -> None:
        """Give each ID that `record` has added to the original `state` its counterpart in the replay as an alias."""
        if type(record.event) in ROUTINE_EVENTS:
            return
        for model_id, declaration in state.declarations.items():
            replayed = self._fold.state.declarations.get(self._redactor.redact_field("model_id", model_id))
            if replayed is None:
                continue
            for original_id, alias in zip(_iter_ids(declaration), _iter_ids(replayed), strict=False):
                if original_id and alias:
                    self._redactor.aliases.setdefault(original_id, alias)


def _iter_ids(declaration: Declaration) -> Iterator[str]:
    yield declaration.declaration_id
    yield declaration.revision.declaration_id
    yield from (replica.placement_id for _, replica in declaration.iter_replicas())
