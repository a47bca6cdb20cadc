"""Mastery: deciding, answering, and looking after the cluster, for the node that is master; redirecting for others.

Commands are decided on the tentative state (everything in the log, durable or not) and answered from the committed
one. Each asker gets exactly one answer: committed, refused, or unknown when its deadline passed.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from exo_cli.engine.core.consensus.effects import Effects, Follow, Note, Now, Publish
from exo_cli.engine.core.consensus.proposals import refusal_of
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
from exo_cli.engine.core.protocol.messages import Answer, Batch, Heartbeat
from exo_cli.engine.core.scheduler.decider import decide, unsettled, waiting
from exo_cli.engine.core.scheduler.drainer import Moves
from exo_cli.engine.core.scheduler.instances import Decision, unchanged

if TYPE_CHECKING:
    from exo_cli.engine.core.consensus.replica import Replica

# How long a runner of an instance that is gone may take to report its shutdown before the master does it on its behalf.
SETTLE_SECONDS = 30.0
BATCH_BYTES = 512 << 10
CONFIRM_SECONDS = 0.25
"""For so long a wish waits for a second node to have it."""


class Mastery:
    """See the module. It works on its replica's machines."""

    def __init__(self, replica: "Replica") -> None:
        """Nothing is under way."""
        self._replica = replica
        self._commits: dict[str, int] = {}
        self._unchanged: dict[str, str | None] = {}
        self._patient: dict[str, float] = {}
        self._unsettled_since: dict[str, float] = {}
        self._beaten = -1
        self._hashed: tuple[int, str] | None = None
        self._moves = Moves()

    def decide(self, submission: Submission, now: Now, effects: Effects) -> None:
        """Decide one command; its answer follows once its records are durable."""
        replica, command_id = self._replica, submission.command_id
        if command_id in self._commits:
            return
        if (answer := replica.askers.known(command_id)) is not None:
            self._replica.askers.answer(
                answer, effects
            )  # late, or again: deciding it now could undo what came after it
            return
        if (outcome := replica.state.outcomes.get(command_id)) is not None:
            # A master before this one wrote it, and may have been the only one to have it.
            self._commits[command_id] = outcome.index
            self._be_patient(submission, now)
            self.confirm(now, effects)
            return
        if not replica.has_begun:
            self._not_written(command_id, "its term has not begun", effects)
            return
        decision = self._decision(submission.command, command_id, now)
        if isinstance(decision, Refused):
            effects.note.append(Note("refused", {"code": decision.code, "reason": decision.reason}))
            self._replica.askers.answer(refusal_of(command_id, decision), effects)
        elif not decision:
            # It may rest on what is not durable yet: then so does the answer.
            self._unchanged[command_id] = self._fitting(submission)
            self._commits[command_id] = replica.consensus.last_index
            if replica.state.is_strict:
                self._be_patient(submission, now)
            self.confirm(now, effects)
        else:
            by = submission.by
            if _is_remembered(submission):
                # The last record alone makes the command done: of a batch that is torn the rest is decided again.
                by = by.model_copy(update={"command_id": command_id})
            replica.propose(decision[:-1], submission.by, now, effects)
            records = replica.propose(decision[-1:], by, now, effects)
            self._commits[command_id] = records[-1].index
            self._be_patient(submission, now)

    def _be_patient(self, submission: Submission, now: Now) -> None:
        if _is_wish(submission.command):
            self._patient[submission.command_id] = now.seconds + CONFIRM_SECONDS

    def _decision(self, command: Command, command_id: str, now: Now) -> Decision:
        """What the decider says; a model is placed rather where nodes were heard of late."""
        replica, state = self._replica, self._replica.tentative
        if _is_wish(command) and (silent := replica.election.waits_for(now.seconds)):
            return waiting(silent)
        if not isinstance(command, PlaceInstance | MoveInstance):
            return decide(state, command, command_id, self._busy() if isinstance(command, UnloadInstance) else ())
        others = [each for each in state.nodes if each != replica.node_id]
        busy, silent = self._busy(), [each for each in others if not replica.membership.lives(each, now.seconds)]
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
        instance = unchanged(self._replica.tentative, submission.command)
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
                effects.send.append(Publish("events", Batch(term=record.term, lines=tuple(lines))))
                lines, size = [], 0
        if lines:
            effects.send.append(Publish("events", Batch(term=records[-1].term, lines=tuple(lines))))
        self.confirm(now, effects)

    def confirm(self, now: Now, effects: Effects) -> None:
        """Answer what is durable here; who wished something waits a little for others to have it too."""
        if not self._commits:
            return  # each pulse of a node comes here
        head, safe = self._replica.state.index, self._replica.replication.safe(now.seconds)
        is_alone = len(self._replica.replication.heads(now.seconds)) == 1
        for command_id in [each for each, index in self._commits.items() if index <= head]:
            index = self._commits[command_id]
            patience = self._patient.get(command_id, 0.0)
            if index > safe and (now.seconds < patience or (patience and self._replica.state.is_strict)):
                continue
            del self._commits[command_id]
            self._patient.pop(command_id, None)
            outcome = self._replica.state.outcomes.get(command_id)
            subject, changed = (outcome.subject, outcome.changed) if outcome else (None, "changed")
            if command_id in self._unchanged:
                subject, changed = self._unchanged.pop(command_id), "unchanged"
            answer = _outcome(command_id, index, subject, changed)
            self._replica.askers.answer(
                answer.model_copy(update={"replicated": index <= safe and not is_alone}), effects
            )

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
        if not self._replica.postpone(command_id):
            refused = Refused("read_only", f"the log cannot be written: {error}", "df -h", ExitCode.FAILED)
            self._replica.askers.answer(refusal_of(command_id, refused), effects)

    def step_down(self) -> None:
        """Another node is master, and decides all this again."""
        for table in (self._commits, self._unchanged, self._patient, self._unsettled_since):
            table.clear()

    # Looking after -----------------------------------------------------------------------------------------------

    def tick(self, now: Now, effects: Effects) -> None:
        """Report the silence of lost nodes, and on behalf of others what they should have reported by now."""
        replica = self._replica
        self.confirm(now, effects)
        if (change := replica.replication.next_voters(now.seconds)) is not None:
            replica.propose([change], By(node=replica.node_id), now, effects)
        if (heir := replica.replication.heir(now.seconds)) is not None:
            self._on_behalf(PromoteNode(node_id=heir), f"heir-{heir}-{replica.state.index}", now, effects)
        members = replica.membership
        members.expect((each for each in replica.state.nodes if each != replica.node_id), now.seconds)
        for node_id in members.silent(now.seconds):
            if members.is_vouched_for(node_id, replica.state, now.seconds):
                continue  # the way from there to here is cut, and no other
            if address := members.heard[node_id].address:
                effects.send.append(Follow(address, "gossip", on=False))
                replica.follower.lose(address)
            members.forget(node_id)
            if node_id in replica.tentative.nodes and node_id != replica.node_id:
                self._on_behalf(ReportSilence(node_id=node_id), f"silent-{node_id}-{replica.state.index}", now, effects)
        self._unload(now, effects)
        for move in list(self._moves.due(replica.tentative, self._busy, now.seconds, now.at)):
            name = f"move-{move.instance_id}-{replica.tentative.index}"
            self._on_behalf(move, name, now, effects)
        overdue = dict(unsettled(replica.state))
        self._unsettled_since = {each: self._unsettled_since.get(each, now.seconds) for each in overdue}
        for name, since in self._unsettled_since.items():
            if now.seconds - since > SETTLE_SECONDS:
                self._on_behalf(overdue[name], f"settle-{name}-{replica.state.index}", now, effects)

    def _unload(self, now: Now, effects: Effects) -> None:
        """Take off what nobody has used for as long as it is kept."""
        state = self._replica.tentative
        kept = [each for each in state.instances.values() if each.keep_alive_seconds is not None]
        busy = self._busy() if kept else ()
        for instance in [each for each in kept if is_expired(state, each, now.at, busy)]:
            name = instance.instance_id
            self._on_behalf(UnloadInstance(instance_id=name, at=now.at), f"idle-{name}-{state.index}", now, effects)

    def _busy(self) -> set[str]:
        """The instances with open chats, by what their nodes say, and those of whose chats no node has told yet."""
        replica = self._replica
        placed = ((each.instance_id, each.shards[0].node_id) for each in replica.tentative.instances.values())
        others = {
            name for name, node_id in placed if node_id != replica.node_id and replica.membership.is_busy(node_id, name)
        }
        return others | set(replica.tending.busy)

    def heartbeat(self) -> Heartbeat:
        """The head; and the hash of the state there, once the state has stayed what it is for a pulse."""
        state = self._replica.state
        if self._hashed is None or self._hashed[0] != state.index:
            self._hashed = (state.index, state.hash()) if self._beaten == state.index else None
            self._beaten = state.index
        index, state_hash = self._hashed or (None, None)
        return Heartbeat(
            term=self._replica.consensus.term,
            master=self._replica.node_id,
            head=state.index,
            held=self._replica.held,
            hash_index=index,
            state_hash=state_hash,
        )

    def _on_behalf(self, command: Command, command_id: str, now: Now, effects: Effects) -> None:
        by = By(node=self._replica.node_id)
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
