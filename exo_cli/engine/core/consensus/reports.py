"""A node's reports of its own status to the master, retained until every live node has logged them.

A report is "pending" until the master answers, then "acknowledged" at a log index. It is "settled" once the local state
has reached that index and `take_settled` has returned it.
"""

from collections.abc import Iterable, Iterator

from exo_cli.engine.core.consensus.effects import JournalEntry
from exo_cli.engine.core.events import By, DownloadKind
from exo_cli.engine.core.protocol.commands import Command, ReportDownload, ReportRunner, Submission
from exo_cli.engine.core.runners import RunnerFailed
from exo_cli.engine.core.state import State

MAX_SETTLED_REPORTS = 1024
"""Bounds the retained reports, which would otherwise accumulate while a live node is not replicating."""


class ReportTracker:
    """Retains this node's reports, in order, until every live node has replicated them.

    A lost master may take its log tail with it, so acknowledged reports can be resubmitted: delivery is at least once.
    """

    def __init__(self, prefix: str) -> None:
        """Use command IDs of the form `prefix-1`, `prefix-2` and so on."""
        self.postponed: list[Submission] = []  # Reports that could not be appended to the log and await a retry.
        self._prefix = prefix
        self._count = 0
        # The next three tables are keyed by command ID.
        self._submissions: dict[str, Submission] = {}  # Every retained report.
        self._acknowledged_indexes: dict[str, int] = {}  # The log index at which the master committed a report.
        self._settled: dict[str, None] = {}  # An ordered set of the reports that are in the local state, oldest first.

    def add(self, command: Command, by: By) -> Submission:
        self._count += 1
        submission = Submission(command_id=f"{self._prefix}-{self._count}", by=by, command=command)
        self._submissions[submission.command_id] = submission
        return submission

    def is_pending(self, command_id: str) -> bool:
        return command_id in self._submissions and command_id not in self._acknowledged_indexes

    def acknowledge(self, command_id: str, index: int) -> None:
        """Record the log index at which a report was committed, or -1 if it was rejected."""
        if command_id in self._submissions:
            self._acknowledged_indexes[command_id] = index

    def take_settled(self, state_index: int) -> list[Command]:
        """Mark as settled, and return, the reports newly acknowledged at or below the local `state_index`."""
        settled_ids = [
            command_id
            for command_id, index in self._acknowledged_indexes.items()
            if index <= state_index and command_id not in self._settled
        ]
        for command_id in settled_ids:
            self._settled[command_id] = None
        commands = [self._submissions[command_id].command for command_id in settled_ids]
        self._remove(list(self._settled)[:-MAX_SETTLED_REPORTS])  # Keep only the newest.
        return commands

    def discard_replicated(self, index: int) -> None:
        """Drop the settled reports up to `index`, which every live node has."""
        replicated = (key for key, logged_index in self._acknowledged_indexes.items() if logged_index <= index)
        self._remove([command_id for command_id in replicated if command_id in self._settled])

    def unsettle_runner_reports(self, after_index: int) -> list[ReportRunner]:
        """Take back the "settled" mark of the runner reports logged beyond `after_index`, and return those reports.

        A settled report counts as delivered. A new master may lack these reports, so they must be delivered again.
        """
        later_ids = {command_id for command_id, index in self._acknowledged_indexes.items() if index > after_index}
        reports: list[ReportRunner] = []
        for command_id in list(self._settled):
            command = self._submissions[command_id].command
            if command_id in later_ids and isinstance(command, ReportRunner):
                del self._settled[command_id]
                reports.append(command)
        return reports

    def reopen_after(self, after_index: int) -> list[Submission]:
        """Drop the acknowledgments beyond `after_index`, and return all pending reports in order."""
        reopened_ids = [command_id for command_id, index in self._acknowledged_indexes.items() if index > after_index]
        for command_id in reopened_ids:
            del self._acknowledged_indexes[command_id]
        return [
            entry for command_id, entry in self._submissions.items() if command_id not in self._acknowledged_indexes
        ]

    def postpone(self, command_id: str) -> bool:
        """Queue a report for retry after a failed append. Return False if it is not tracked."""
        if command_id in self._submissions:
            self.postponed.append(self._submissions[command_id])
        return command_id in self._submissions

    def take_postponed(self) -> list[Submission]:
        postponed = self.postponed
        self.postponed = []
        return postponed

    def _remove(self, command_ids: Iterable[str]) -> None:
        for command_id in command_ids:
            for table in (self._submissions, self._acknowledged_indexes, self._settled):
                table.pop(command_id, None)


def failure_journal_entries(command: Command, state: State) -> Iterator[JournalEntry]:
    """Yield a journal entry for a runner or download failure, since its report may never reach the log."""
    match command:
        case ReportRunner(status=RunnerFailed() as status):
            instance = state.instance_of_runner(command.runner_id)
            fields: dict[str, object] = {
                "index": state.index,
                "id": command.runner_id,
                "instance": instance.instance_id if instance else "",
                "attempt": command.attempt,
                "error": status.error_message or "",
            }
            yield JournalEntry("failed", fields)
        case ReportDownload(progress=progress) if progress.kind == DownloadKind.FAILED:
            yield JournalEntry(
                "failed", {"index": state.index, "id": progress.name, "error": progress.error_message or ""}
            )
        case _:
            pass
