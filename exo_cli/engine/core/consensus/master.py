"""Mastery: deciding, answering, and looking after the cluster, for the node that is master; redirecting for others.

Commands are decided on the tentative state (everything in the log, durable or not) and answered from the committed
one. Each asker gets exactly one answer: committed, refused, or unknown when its deadline passed.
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

# How long a runner of an instance that is gone may take to report its shutdown before the master does it on its behalf.
SETTLE_SECONDS = 30.0
# Less than the follower waits for its answer.
SUBMIT_SECONDS = 4.0
BATCH_BYTES = 512 << 10
CONFIRM_SECONDS = 0.25
"""For so long a wish waits for a second node to have it."""


class Mastery:
    """See the module."""

    def __init__(self, context: ReplicaContext, askers: Askers, replication: Replication) -> None:
        """Nothing is under way."""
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
        """A client of this node asks."""
        submission = given.submission
        deadline = now.seconds + given.timeout_seconds
        self._askers.register(Waiting(given.reply_to, (submission,), deadline, is_peer=False))
        if self._context.is_master:
            self.decide(submission, now, effects)
        else:
            self._context.follower.hand_in(submission, now, effects)

    def submitted_by_node(self, submit: Submit, reply_to: object, now: Now, effects: Effects) -> None:
        """Another node hands in; it is answered once all of it is."""
        asked = tuple({each.command_id: each for each in submit.submissions}.values())
        self._askers.register(Waiting(reply_to, asked, now.seconds + SUBMIT_SECONDS, is_peer=True))
        for submission in submit.submissions:
            self.decide(submission, now, effects)

    def report_myself(self, now: Now, effects: Effects) -> None:
        """Say who this node is: to join, or because its facts changed."""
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
        """Decide one command; its answer follows once its records are durable."""
        context, command_id = self._context, submission.command_id
        if command_id in self._commits:
            return
        if (answer := self._askers.known(command_id)) is not None:
            self._askers.answer(answer, effects)  # late, or again: deciding it now could undo what came after it
            return
        if (outcome := context.state.outcomes.get(command_id)) is not None:
            # A master before this one wrote it, and may have been the only one to have it.
            self._commits[command_id] = outcome.index
            self._be_patient(submission, now)
            self.confirm(now, effects)
            return
        if not context.has_begun:
            self._not_written(command_id, "its term has not begun", effects)
            return
        decision = self._decision(submission.command, command_id, now)
        if isinstance(decision, Refused):
            effects.journal.append(JournalEntry("refused", {"code": decision.code, "reason": decision.reason}))
            self._askers.answer(refusal_of(command_id, decision), effects)
        elif not decision:
            # It may rest on what is not durable yet: then so does the answer.
            self._unchanged[command_id] = self._fitting(submission)
            self._commits[command_id] = context.consensus.last_index
            if context.state.is_strict:
                self._be_patient(submission, now)
            self.confirm(now, effects)
        else:
            by = submission.by
            if _is_remembered(submission):
                # The last record alone makes the command done: of a batch that is torn the rest is decided again.
                by = by.model_copy(update={"command_id": command_id})
            context.propose(decision[:-1], submission.by, now, effects)
            records = context.propose(decision[-1:], by, now, effects)
            self._commits[command_id] = records[-1].index
            self._be_patient(submission, now)

    def _be_patient(self, submission: Submission, now: Now) -> None:
        if _is_wish(submission.command):
            self._patient[submission.command_id] = now.seconds + CONFIRM_SECONDS

    def _decision(self, command: Command, command_id: str, now: Now) -> Decision:
        """What the decider says; a model is placed rather where nodes were heard of late."""
        context, state = self._context, self._context.tentative
        if _is_wish(command) and (silent := context.waits_for(now.seconds)):
            return waiting(silent)
        if not isinstance(command, PlaceInstance | MoveInstance):
            return decide(state, command, command_id, self._busy() if isinstance(command, UnloadInstance) else ())
        others = [each for each in state.nodes if each != context.node_id]
        busy, silent = self._busy(), [each for each in others if not context.membership.lives(each, now.seconds)]
        if silent:
            heard = state.copy()
            for node_id in silent:
                del heard.nodes[node_id]
            if not isinstance(decision := decide(heard, command, command_id, busy), Refused):
                return decision
        return decide(state, command, command_id, busy)

    def _fitting(self, submission: Submission) -> str | None:
        if not isinstance(submission.command, PlaceInstance):
            return None
        instance = unchanged(self._context.tentative, submission.command)
        return instance.instance_id if instance else None

    # Commit ------------------------------------------------------------------------------------------------------

    def committed(self, records: Sequence[Record], now: Now, effects: Effects) -> None:
        """Records are durable: publish them, then answer."""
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
        """Answer what is durable here; who wished something waits a little for others to have it too."""
        if not self._commits:
            return  # each pulse of a node comes here
        head, safe = self._context.state.index, self._replication.safe(now.seconds)
        is_alone = len(self._replication.heads(now.seconds)) == 1
        for command_id in [each for each, index in self._commits.items() if index <= head]:
            index = self._commits[command_id]
            patience = self._patient.get(command_id, 0.0)
            if index > safe and (now.seconds < patience or (patience and self._context.state.is_strict)):
                continue
            del self._commits[command_id]
            self._patient.pop(command_id, None)
            outcome = self._context.state.outcomes.get(command_id)
            subject, changed = (outcome.subject, outcome.changed) if outcome else (None, "changed")
            if command_id in self._unchanged:
                subject, changed = self._unchanged.pop(command_id), "unchanged"
            answer = _outcome(command_id, index, subject, changed)
            self._askers.answer(answer.model_copy(update={"replicated": index <= safe and not is_alone}), effects)

    def failed(self, lost: Sequence[Record], error: str, effects: Effects) -> None:
        """Records could not be written: what they were for is refused, and nothing happened."""
        if not lost:
            return
        first = lost[0].index
        for command_id in [each for each, index in self._commits.items() if index >= first]:
            del self._commits[command_id]
            self._unchanged.pop(command_id, None)
            self._patient.pop(command_id, None)
            self._not_written(command_id, error, effects)

    def _not_written(self, command_id: str, error: str, effects: Effects) -> None:
        """A report of this node is kept until the log takes it; anybody else is refused."""
        if not self._context.postpone(command_id):
            refused = Refused("read_only", f"the log cannot be written: {error}", "df -h", ExitCode.FAILED)
            self._askers.answer(refusal_of(command_id, refused), effects)

    def step_down(self) -> None:
        """Another node is master, and decides all this again."""
        for table in (self._commits, self._unchanged, self._patient, self._unsettled_since):
            table.clear()

    # Looking after -----------------------------------------------------------------------------------------------

    def tick(self, now: Now, effects: Effects) -> None:
        """Report the silence of lost nodes, and on behalf of others what they should have reported by now."""
        context = self._context
        self.confirm(now, effects)
        if (change := self._replication.next_voters(now.seconds)) is not None:
            context.propose([change], By(node=context.node_id), now, effects)
        if (heir := self._replication.heir(now.seconds)) is not None:
            self._on_behalf(PromoteNode(node_id=heir), f"heir-{heir}-{context.state.index}", now, effects)
        members = context.membership
        members.expect((each for each in context.state.nodes if each != context.node_id), now.seconds)
        for node_id in members.silent(now.seconds):
            if members.is_vouched_for(node_id, context.state, now.seconds):
                continue  # the way from there to here is cut, and no other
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
        self._unsettled_since = {each: self._unsettled_since.get(each, now.seconds) for each in overdue}
        for name, since in self._unsettled_since.items():
            if now.seconds - since > SETTLE_SECONDS:
                self._on_behalf(overdue[name], f"settle-{name}-{context.state.index}", now, effects)

    def _unload(self, now: Now, effects: Effects) -> None:
        """Take off what nobody has used for as long as it is kept."""
        state = self._context.tentative
        kept = [each for each in state.instances.values() if each.keep_alive_seconds is not None]
        busy = self._busy() if kept else ()
        for instance in [each for each in kept if is_expired(state, each, now.at, busy)]:
            name = instance.instance_id
            self._on_behalf(UnloadInstance(instance_id=name, at=now.at), f"idle-{name}-{state.index}", now, effects)

    def _busy(self) -> set[str]:
        """The instances with open chats, by what their nodes say, and those of whose chats no node has told yet."""
        context = self._context
        placed = ((each.instance_id, each.shards[0].node_id) for each in context.tentative.instances.values())
        others = {
            name for name, node_id in placed if node_id != context.node_id and context.membership.is_busy(node_id, name)
        }
        return others | set(context.tending.busy)

    def _on_behalf(self, command: Command, command_id: str, now: Now, effects: Effects) -> None:
        by = By(node=self._context.node_id)
        self.decide(Submission(command_id=command_id, by=by, command=command), now, effects)


_REPEATED = ReportNode | ReportSilence | ReportRunner | ReportDownload | UnloadInstance | MoveInstance


def _is_remembered(submission: Submission) -> bool:
    """Wishes of people and tasks are remembered by their id: a repetition gets the same answer."""
    return not isinstance(submission.command, _REPEATED)


def _is_wish(command: Command) -> bool:
    """What somebody asked for, and not what a node reports."""
    return not isinstance(command, _REPEATED | ReportTask)


def _outcome(command_id: str, index: int, subject: str | None, changed: str) -> Answer:
    return Answer(command_id=command_id, status="committed", index=index, subject=subject, changed=changed)
