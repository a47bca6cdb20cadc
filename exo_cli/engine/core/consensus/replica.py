"""The replica, a node's sans-IO state machine: `step(input, now)` returns the effects to execute.

It dispatches inputs to the election, master, follower, failure detector and reconciler components. The caller must
execute effects in the field order of `Effects`, so that no event is visible before it is durable.
"""

from collections.abc import Sequence
from typing import assert_never

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import (
    Appended,
    AppendFailed,
    CommandSubmitted,
    DownloadChanged,
    Effects,
    FactsChanged,
    Input,
    JournalEntry,
    MessageReceived,
    Now,
    PeersDiscovered,
    PeersRestored,
    RequestReceived,
    ResponseReceived,
    RunnerChanged,
    Subscribe,
    TaskAdmitted,
    TaskCancelled,
    TaskEnded,
    Tick,
)
from exo_cli.engine.core.consensus.election import Election
from exo_cli.engine.core.consensus.follower import Follower
from exo_cli.engine.core.consensus.handlers import Learning, Reception
from exo_cli.engine.core.consensus.identity import Identity, Merging
from exo_cli.engine.core.consensus.master import Mastery
from exo_cli.engine.core.consensus.membership import Membership
from exo_cli.engine.core.consensus.progress import Replication
from exo_cli.engine.core.consensus.proposals import Askers
from exo_cli.engine.core.consensus.reconciler import Tending
from exo_cli.engine.core.consensus.transitions import Reign
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.log_format import Header
from exo_cli.engine.core.protocol.messages import Envelope, Message, Vote
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import NodeFacts, changed_enough

RETRY_SECONDS = 1.0


class Replica:
    """One node's deterministic state machine. Construct it from the recovered log, then call `start` and `step`."""

    def __init__(
        self,
        node_id: str,
        incarnation: int,
        address: str,
        facts: NodeFacts,
        state: State,
        version: str,
        seeds: Sequence[str] = (),
        voted: Vote | None = None,
    ) -> None:
        """Build the components around the recovered `state` and the persisted `last_vote`.

        `incarnation` increases with every start of the node. `seeds` are addresses of nodes that may know the master.
        """
        self.context = context = ReplicaContext(node_id, incarnation, address, facts, state, version, seeds)
        self.replication = Replication(context)
        self.askers = Askers(context)
        self.mastery = Mastery(context, self.askers, self.replication)
        self.reign = Reign(context, self.mastery, self.askers, self.replication)
        self.identity = Identity(context)
        self.merging = Merging(context, self.reign, seeds)
        self.election = Election(context, self.identity, self.reign, self.replication, voted or Vote())
        self.reception = Reception(context, self.election, self.identity, self.merging, self.mastery)
        self.learning = Learning(
            context, self.election, self.identity, self.merging, self.reign, self.mastery, self.askers
        )
        self._next_try = float("-inf")

    @property
    def node_id(self) -> str:
        """This node's ID."""
        return self.context.node_id

    @property
    def state(self) -> State:
        """The committed state."""
        return self.context.state

    @property
    def facts(self) -> NodeFacts:
        """This node's latest hardware and address facts."""
        return self.context.facts

    @property
    def cluster_id(self) -> str:
        """The cluster that this node belongs to, or is joining."""
        return self.context.cluster_id

    @property
    def is_master(self) -> bool:
        """Whether this node is the master."""
        return self.context.is_master

    @property
    def is_member(self) -> bool:
        """Whether the log contains this incarnation of the node."""
        return self.context.is_member

    @property
    def follower(self) -> Follower:
        """The link to the master and the log catch-up state."""
        return self.context.follower

    @property
    def membership(self) -> Membership:
        """The failure detector."""
        return self.context.membership

    @property
    def tending(self) -> Tending:
        """The reconciler of local runners, downloads and tasks."""
        return self.context.tending

    @property
    def address(self) -> str:
        """The address that this node advertises."""
        return self.context.address

    def waits_for(self, now: float) -> list[str]:
        """Return the unreachable voters that block a strict cluster, if it has lost its quorum."""
        return self.context.waits_for(now)

    def start(self, now: Now) -> Effects:
        """Become master if this node is alone and has no seeds. Otherwise, subscribe to the known peers."""
        effects = Effects()
        self.identity.started = now.seconds
        self.context.led(now.seconds)
        if not self.merging.sent_to and self.context.may_begin:
            self.reign.begin(self.context.consensus.term + 1, now, effects, alone=True)
        else:
            effects.messages += [
                Subscribe(address, "gossip") for address in self.membership.addresses(self.state, self.node_id).values()
            ]
        return effects

    def step(self, given: Input, now: Now) -> Effects:
        """Process one input and return the effects to execute."""
        effects = Effects()
        match given:
            case Tick():
                self._tick(now, effects)
            case Appended():
                self._committed(self.context.consensus.appended(given.last_index), now, effects)
            case AppendFailed():
                self._append_failed(given.error, now, effects)
            case CommandSubmitted():
                self.mastery.submitted(given, now, effects)
            case MessageReceived():
                self.learning.heard(given.envelope, now, effects)
            case RequestReceived():
                self.reception.asked(given, now, effects)
            case ResponseReceived():
                self.learning.replied(given, now, effects)
            case RunnerChanged():
                reports = self.tending.runner_changed(given.runner_id, given.attempt, given.status, now.seconds)
                self.mastery.report_all(reports, now, effects)
            case DownloadChanged():
                self.mastery.report_all(self.tending.downloads.changed(given.progress, now.seconds), now, effects)
            case FactsChanged():
                self.context.facts = self.follower.facts = given.facts
                if self.is_member and changed_enough(self.mastery.reported_facts, given.facts):
                    self.mastery.report_myself(now, effects)
            case TaskAdmitted():
                self.tending.admit(given.task, given.is_owner, now.seconds)
            case TaskCancelled():
                effects.actions += self.tending.cancel(given.task_id)
            case TaskEnded():
                self.mastery.report_all(self.tending.end(given.task), now, effects)
            case PeersDiscovered() | PeersRestored():
                self.merging.told(given)
            case _:
                assert_never(given)
        self._act(now, effects)
        return effects

    def _act(self, now: Now, effects: Effects) -> None:
        if not self.is_master and self.tending.busy != self.replication.told_busy:
            self.replication.tell(now, effects)  # promptly, since the master unloads idle instances
        effects.actions += [*self.tending.stranded(self.state), *self.tending.downloads.unwanted(self.state)]
        if self.is_member:
            effects.actions += self.tending.actions(self.state, now.seconds)

    # Time --------------------------------------------------------------------------------------------------------

    def _tick(self, now: Now, effects: Effects) -> None:
        slept_seconds = self.membership.woke(now.seconds)
        self.follower.term, self.follower.leads = self.election.term, self.replication.leads(now.seconds)
        self.election.tick(now, slept_seconds, effects)
        self.merging.tick(now, effects)
        self.mastery.report_all(self.tending.tick(now.seconds), now, effects)
        if self.is_master:
            self._try_again(now, effects)
            self.mastery.tick(now, effects)
            self.follower.call_roll(now, effects)
        else:
            self.follower.tick(now, effects)
        self.askers.expire(now, effects)
        if now.seconds >= self.replication.next_pulse:
            self.replication.tell(now, effects)

    def _try_again(self, now: Now, effects: Effects) -> None:
        """Propose the start of the term and the postponed reports again, once the retry delay has passed."""
        if now.seconds < self._next_try:
            return
        if not self.context.has_begun:
            self.reign.write_beginning(now, effects)
        for submission in self.context.reports.take_postponed():
            self.mastery.decide(submission, now, effects)

    # Log ---------------------------------------------------------------------------------------------------------

    def _committed(self, records: list[Record], now: Now, effects: Effects) -> None:
        for record in records:
            apply(self.state, record)
        self.learning.expect(records, effects)
        if self.is_master:
            self.mastery.committed(records, now, effects)
            return
        self.context.settle_reports()
        self.learning.followed(now, effects)
        if len(self.state.voters) == 1 or self.node_id in self.state.voters:
            self.replication.tell(now, effects)  # a client may be waiting for replication

    def _append_failed(self, error: str, now: Now, effects: Effects) -> None:
        dropped = self.context.consensus.drop_tail()
        if self.is_master:
            self.context.tentative = self.state.copy()
            self._next_try = now.seconds + RETRY_SECONDS
            self.mastery.failed(dropped, error, effects)
        else:
            self.follower.sequencer.reset(self.context.consensus.last_index + 1)
            if self.follower.link.phase != "seeking":
                self.follower.link.phase = "catching"
        effects.journal.append(JournalEntry("append failed", {"error": error, "records": len(dropped)}))

    # Messages ----------------------------------------------------------------------------------------------------

    def header(self) -> Header:
        """Build the header of a log segment that starts at the committed state."""
        return self.context.header()

    def envelope(self, body: Message) -> Envelope:
        """Wrap a message with this node's cluster, identity and version."""
        return Envelope(
            cluster=self.cluster_id,
            source=self.node_id,
            incarnation=self.context.incarnation,
            version=self.context.version,
            body=body,
        )
