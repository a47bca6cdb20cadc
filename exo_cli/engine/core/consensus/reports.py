"""Keep the log in line with this node: compare its facts, runners, downloads and tasks, and report each difference.

The comparison is continuous, so it does not matter whether the node changed, or a report was lost, rolled back
or wrong. What it cannot see is history (a failure, a finished task), which the reconciler hands over as it happens.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from math import inf

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import Effects, JournalEntry, Now
from exo_cli.engine.core.consensus.follower import SUBMIT_RETRY_SECONDS
from exo_cli.engine.core.events import By, DownloadKind
from exo_cli.engine.core.protocol.commands import (
    Command,
    ReportDownload,
    ReportNode,
    ReportRunner,
    ReportTask,
    Submission,
)
from exo_cli.engine.core.protocol.messages import CommandResult
from exo_cli.engine.core.runners import RunnerFailed
from exo_cli.engine.core.state import MAX_OUTCOMES, State
from exo_cli.engine.core.topology import is_significant_change


@dataclass(slots=True)
class _Report:
    """A report, which is in flight until the local state has reached `index` and the clock `retry_at`."""

    submission: Submission
    retry_at: float
    index: float = inf


class Reporter:
    """Puts this node's reports in its outbox, and tracks those in flight, which the comparison takes as logged."""

    def __init__(self, context: ReplicaContext) -> None:
        self._context = context
        self._count = 0
        self._recipient: tuple[str, bool, int] | None = None
        self.in_flight: dict[str, _Report] = {}
        # A lost master may take these with it. The log deduplicates only the last `MAX_OUTCOMES` commands.
        self._unreplicated_tasks = deque[_Report](maxlen=MAX_OUTCOMES)

    def add(self, commands: Iterable[Command], now: Now, effects: Effects) -> None:
        context = self._context
        for command in commands:
            effects.journal += failure_journal_entries(command, context.state)
            self._count += 1
            command_id = f"r-{context.node_id}-{context.incarnation}-{context.nonce}-{self._count}"
            submission = Submission(command_id=command_id, by=By(node=context.node_id), command=command)
            self.in_flight[command_id] = _Report(submission, now.seconds + SUBMIT_RETRY_SECONDS)
            context.follower.outbox.append(submission)

    def acknowledge(self, result: CommandResult) -> None:
        """Record the master's answer. A report that changed nothing keeps its delay, or it could repeat in a loop."""
        if report := self.in_flight.get(result.command_id):
            report.index = -1 if result.index is None else result.index
            if result.changed == "changed":
                report.retry_at = -inf

    def report_differences(self, now: Now, effects: Effects) -> None:
        """Report whatever the log would still get wrong about this node after the reports in flight."""
        context = self._context
        self._update_in_flight(now)
        in_flight = [report.submission.command for report in self.in_flight.values()]
        reported_facts = [command.facts for command in in_flight if isinstance(command, ReportNode)]
        if context.is_member:
            logged_facts = reported_facts[-1] if reported_facts else context.state.nodes[context.node_id].facts
            are_facts_due = logged_facts != context.facts and is_significant_change(logged_facts, context.facts)
        else:
            are_facts_due = not reported_facts and self._may_join(now)
        if are_facts_due:
            report = ReportNode(node_id=context.node_id, incarnation=context.incarnation, facts=context.facts)
            self.add([report], now, effects)
        if context.is_member:
            self.add(context.reconciler.list_differences(context.state, in_flight, now.seconds), now, effects)

    def _update_in_flight(self, now: Now) -> None:
        """Forget the reports that have arrived. A new master gets the others again, ahead of any other command."""
        context = self._context
        tasks = self._unreplicated_tasks
        term = context.log.term if context.is_master else context.follower.link.term
        if (recipient := (context.cluster_id, context.is_master, term)) != self._recipient:
            self._recipient = recipient
            submissions = [report.submission for report in (*tasks, *self.in_flight.values())]
            self.in_flight = {each.command_id: _Report(each, retry_at=-inf) for each in submissions}
            tasks.clear()
            context.fully_replicated_index = -1
            others = (each for each in context.follower.outbox if each.command_id not in self.in_flight)
            context.follower.outbox = [*submissions, *others]
        for command_id, report in list(self.in_flight.items()):
            if report.index > context.state.index or report.retry_at > now.seconds:
                break
            del self.in_flight[command_id]
            if isinstance(report.submission.command, ReportTask):
                tasks.append(report)
        while tasks and tasks[0].index <= context.fully_replicated_index:
            tasks.popleft()

    def _may_join(self, now: Now) -> bool:
        """A master joins as its term starts. A follower must have caught up, and be healthy enough to stay."""
        context = self._context
        if context.is_master:
            return context.state.term != context.log.term
        if not context.follower.link.has_caught_up or context.is_disabled(context.node_id, now.seconds):
            return False
        return not context.conditions.is_firewalled(context.state, now.seconds)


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
