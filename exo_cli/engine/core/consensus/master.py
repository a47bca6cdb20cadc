"""The master role: decide commands, acknowledge them and run cluster maintenance.

Commands are decided against the tentative state, which includes records that are not yet durable, and acknowledged from
the committed state. Each gets exactly one result: "committed", "refused", or "unknown" after its deadline.
"""

from collections.abc import Iterable, Sequence

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import CommandSubmitted, Effects, JournalEntry, Now, Publish, Subscribe
from exo_cli.engine.core.consensus.progress import Replication
from exo_cli.engine.core.consensus.proposals import Askers, Waiting, refusal_of
from exo_cli.engine.core.consensus.reconciler import failures_in
from exo_cli.engine.core.errors import ExitCode, Refused
from exo_cli.engine.core.events import By, Record
from exo_cli.engine.core.placement.eligibility import is_expired
from exo_cli.engine.core.protocol.commands import (
    Command,
    MoveInstance,
    PlaceInstance,
    PromoteNode,
    ReportDownload,
    ReportNode,
    ReportRunner,
    ReportSilence,
    ReportTask,
    Submission,
    UnloadInstance,
)
from exo_cli.engine.core.protocol.log_format import encode_record
from exo_cli.engine.core.protocol.messages import Answer, Batch, Submit
from exo_cli.engine.core.scheduler.decider import decide, unsettled, waiting
from exo_cli.engine.core.scheduler.drainer import Moves
from exo_cli.engine.core.scheduler.instances import Decision, unchanged

# How long a deleted instance's runner has to report its shutdown before the master reports it instead.
SETTLE_SECONDS = 30.0
# Must be shorter than the follower's request timeout.
SUBMIT_SECONDS = 4.0
BATCH_BYTES = 512 << 10
CONFIRM_SECONDS = 0.25
"""How long the acknowledgment of a client command waits for replication to a second node."""


class Mastery:
    """Decides commands while this node is master, and forwards them to the master otherwise."""

    def __init__(self, context: ReplicaContext, askers: Askers, replication: Replication) -> None:
        """Start with no pending commands."""
        self._context = context
        self._askers = askers
        self._replication = replication
        self._commits: dict[str, int] = {}
        self._unchanged: dict[str, str | None] = {}
        self._patient: dict[str, float] = {}
        self._unsettled_since: dict[str, float] = {}
        self.reported_facts = context.facts
        self._moves = Moves()

    def submitted(self, given: CommandSubmitted, now: Now, effects: Effects) -> None:
        """Track a local client's command, then decide it or forward it to the master."""
        submission = given.submission
        deadline = now.seconds + given.timeout_seconds
        self._askers.register(Waiting(given.reply_to, (submission,), deadline, is_peer=False))
        if self._context.is_master:
            self.decide(submission, now, effects)
        else:
            self._context.follower.hand_in(submission, now, effects)

    def submitted_by_node(self, submit: Submit, reply_to: object, now: Now, effects: Effects) -> None:
        """Decide a follower's batch of commands. The response is sent once all have results."""
        submissions = tuple({forwarded.command_id: forwarded for forwarded in submit.submissions}.values())
        self._askers.register(Waiting(reply_to, submissions, now.seconds + SUBMIT_SECONDS, is_peer=True))
        for submission in submit.submissions:
            self.decide(submission, now, effects)

    def report_myself(self, now: Now, effects: Effects) -> None:
        """Report this node's incarnation and facts, to join the cluster or to update them."""
        self.reported_facts = self._context.facts
        self._report(
            ReportNode(node_id=self._context.node_id, incarnation=self._context.incarnation, facts=self._context.facts),
            now,
            effects,
        )

    def report_all(self, commands: Iterable[Command], now: Now, effects: Effects) -> None:
        """Submit this node's own reports, in order."""
        for command in commands:
            self._report(command, now, effects)

    def _report(self, command: Command, now: Now, effects: Effects) -> None:
        effects.journal += failures_in(command, self._context.state)
        submission = self._context.reports.add(command, By(node=self._context.node_id))
        if self._context.reports.postponed:
            self._context.reports.postpone(submission.command_id)
        elif self._context.is_master:
            self.decide(submission, now, effects)
        else:
            self._context.follower.hand_in(submission, now, effects)

    def decide(self, submission: Submission, now: Now, effects: Effects) -> None:
        """Validate a command and propose its events. The result is sent once the records are durable."""
        context, command_id = self._context, submission.command_id
        if command_id in self._commits:
            return
        if (result := self._askers.known(command_id)) is not None:
            self._askers.answer(result, effects)  # a retry; deciding it again could undo later commands
            return
        if (outcome := context.state.outcomes.get(command_id)) is not None:
            # A previous master committed it, but may not have replicated it.
            self._commits[command_id] = outcome.index
            self._be_patient(submission, now)
            self.confirm(now, effects)
            return
        if not context.has_begun:
            self._not_written(command_id, "the master's term has not started", effects)
            return
        decision = self._decision(submission.command, command_id, now)
        if isinstance(decision, Refused):
            effects.journal.append(JournalEntry("refused", {"code": decision.code, "reason": decision.reason}))
            self._askers.answer(refusal_of(command_id, decision), effects)
        elif not decision:
            # A no-op may depend on unstable records, so its result waits for them.
            self._unchanged[command_id] = self._fitting(submission)
            self._commits[command_id] = context.consensus.last_index
            if context.state.is_strict:
                self._be_patient(submission, now)
            self.confirm(now, effects)
        else:
            by = submission.by
            if _is_remembered(submission):
                # Only the last record marks the command as done, so it is decided again after a torn write.
                by = by.model_copy(update={"command_id": command_id})
            context.propose(decision[:-1], submission.by, now, effects)
            records = context.propose(decision[-1:], by, now, effects)
            self._commits[command_id] = records[-1].index
            self._be_patient(submission, now)

    def _be_patient(self, submission: Submission, now: Now) -> None:
        if _is_wish(submission.command):
            self._patient[submission.command_id] = now.seconds + CONFIRM_SECONDS

    def _decision(self, command: Command, command_id: str, now: Now) -> Decision:
        """Return the events or rejection for a command, preferring live nodes for placement."""
        context, state = self._context, self._context.tentative
        if _is_wish(command) and (unreachable := context.waits_for(now.seconds)):
            return waiting(unreachable)
        if not isinstance(command, PlaceInstance | MoveInstance):
            return decide(state, command, command_id, self._busy() if isinstance(command, UnloadInstance) else ())
        peers = [peer_id for peer_id in state.nodes if peer_id != context.node_id]
        busy, unreachable = (
            self._busy(),
            [peer_id for peer_id in peers if not context.membership.lives(peer_id, now.seconds)],
        )
        if unreachable:
            live_state = state.copy()
            for node_id in unreachable:
                del live_state.nodes[node_id]
            if not isinstance(decision := decide(live_state, command, command_id, busy), Refused):
                return decision
        return decide(state, command, command_id, busy)

    def _fitting(self, submission: Submission) -> str | None:
        if not isinstance(submission.command, PlaceInstance):
            return None
        instance = unchanged(self._context.tentative, submission.command)
        return instance.instance_id if instance else None

    # Commit ------------------------------------------------------------------------------------------------------

    def committed(self, records: Sequence[Record], now: Now, effects: Effects) -> None:
        """Publish durable records in batches, then acknowledge their commands."""
        lines: list[str] = []
        size = 0
        for record in records:
            lines.append(encode_record(record).decode().rstrip("\n"))
            size += len(lines[-1])
            if size > BATCH_BYTES:
                effects.messages.append(Publish("events", Batch(term=record.term, lines=tuple(lines))))
                lines, size = [], 0
        if lines:
            effects.messages.append(Publish("events", Batch(term=records[-1].term, lines=tuple(lines))))
        self.confirm(now, effects)

    def confirm(self, now: Now, effects: Effects) -> None:
        """Send the results of durable commands.

        Client commands wait briefly for replication. In a strict cluster, they wait until it succeeds.
        """
        if not self._commits:
            return  # fast path: this runs on every peer heartbeat
        head, replicated_index = self._context.state.index, self._replication.safe(now.seconds)
        is_alone = len(self._replication.heads(now.seconds)) == 1
        for command_id in [pending_id for pending_id, index in self._commits.items() if index <= head]:
            index = self._commits[command_id]
            deadline = self._patient.get(command_id, 0.0)
            if index > replicated_index and (now.seconds < deadline or (deadline and self._context.state.is_strict)):
                continue
            del self._commits[command_id]
            self._patient.pop(command_id, None)
            outcome = self._context.state.outcomes.get(command_id)
            subject, changed = (outcome.subject, outcome.changed) if outcome else (None, "changed")
            if command_id in self._unchanged:
                subject, changed = self._unchanged.pop(command_id), "unchanged"
            result = _outcome(command_id, index, subject, changed)
            self._askers.answer(
                result.model_copy(update={"replicated": index <= replicated_index and not is_alone}), effects
            )

    def failed(self, lost: Sequence[Record], error: str, effects: Effects) -> None:
        """Postpone or reject the commands whose records could not be written."""
        if not lost:
            return
        first_index = lost[0].index
        for command_id in [pending_id for pending_id, index in self._commits.items() if index >= first_index]:
            del self._commits[command_id]
            self._unchanged.pop(command_id, None)
            self._patient.pop(command_id, None)
            self._not_written(command_id, error, effects)

    def _not_written(self, command_id: str, error: str, effects: Effects) -> None:
        """Handle a command that could not be logged: retry a local report later, and reject anything else."""
        if not self._context.postpone(command_id):
            rejection = Refused("read_only", f"the log cannot be written: {error}", "df -h", ExitCode.FAILED)
            self._askers.answer(refusal_of(command_id, rejection), effects)

    def step_down(self) -> None:
        """Drop all pending commands, which the next master decides again."""
        for table in (self._commits, self._unchanged, self._patient, self._unsettled_since):
            table.clear()

    # Maintenance -------------------------------------------------------------------------------------------------

    def tick(self, now: Now, effects: Effects) -> None:
        """Adjust voters, remove lost nodes, unload or migrate instances, and submit overdue reports."""
        context = self._context
        self.confirm(now, effects)
        if (change := self._replication.next_voters(now.seconds)) is not None:
            context.propose([change], By(node=context.node_id), now, effects)
        if (successor := self._replication.heir(now.seconds)) is not None:
            self._on_behalf(PromoteNode(node_id=successor), f"heir-{successor}-{context.state.index}", now, effects)
        members = context.membership
        members.expect((key for key in context.state.nodes if key != context.node_id), now.seconds)
        for node_id in members.silent(now.seconds):
            if members.is_vouched_for(node_id, context.state, now.seconds):
                continue  # only its link to the master is down
            if address := members.heard[node_id].address:
                effects.messages.append(Subscribe(address, "gossip", enabled=False))
                context.follower.lose(address)
            members.forget(node_id)
            if node_id in context.tentative.nodes and node_id != context.node_id:
                self._on_behalf(ReportSilence(node_id=node_id), f"silent-{node_id}-{context.state.index}", now, effects)
        self._unload(now, effects)
        for move in list(self._moves.due(context.tentative, self._busy, now.seconds, now.at)):
            name = f"move-{move.instance_id}-{context.tentative.index}"
            self._on_behalf(move, name, now, effects)
        overdue = dict(unsettled(context.state))
        self._unsettled_since = {key: self._unsettled_since.get(key, now.seconds) for key in overdue}
        for name, since in self._unsettled_since.items():
            if now.seconds - since > SETTLE_SECONDS:
                self._on_behalf(overdue[name], f"settle-{name}-{context.state.index}", now, effects)

    def _unload(self, now: Now, effects: Effects) -> None:
        """Unload the instances whose keep-alive has expired."""
        state = self._context.tentative
        candidates = [candidate for candidate in state.instances.values() if candidate.keep_alive_seconds is not None]
        busy = self._busy() if candidates else ()
        for instance in [candidate for candidate in candidates if is_expired(state, candidate, now.at, busy)]:
            instance_id = instance.instance_id
            self._on_behalf(
                UnloadInstance(instance_id=instance_id, at=now.at), f"idle-{instance_id}-{state.index}", now, effects
            )

    def _busy(self) -> set[str]:
        """Return the instances that have running requests, or whose rank 0 node has not reported yet."""
        context = self._context
        owners = (
            (instance.instance_id, instance.shards[0].node_id) for instance in context.tentative.instances.values()
        )
        remote = {
            instance_id
            for instance_id, node_id in owners
            if node_id != context.node_id and context.membership.is_busy(node_id, instance_id)
        }
        return remote | set(context.tending.busy)

    def _on_behalf(self, command: Command, command_id: str, now: Now, effects: Effects) -> None:
        by = By(node=self._context.node_id)
        self.decide(Submission(command_id=command_id, by=by, command=command), now, effects)


_REPEATED = ReportNode | ReportSilence | ReportRunner | ReportDownload | UnloadInstance | MoveInstance


def _is_remembered(submission: Submission) -> bool:
    """Return whether the command's ID is logged, so that a retry gets the same result."""
    return not isinstance(submission.command, _REPEATED)


def _is_wish(command: Command) -> bool:
    """Return whether the command is a user request rather than a node report or maintenance."""
    return not isinstance(command, _REPEATED | ReportTask)


def _outcome(command_id: str, index: int, subject: str | None, changed: str) -> Answer:
    return Answer(command_id=command_id, status="committed", index=index, subject=subject, changed=changed)
