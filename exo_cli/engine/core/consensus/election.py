"""Master election and split-brain resolution.

Elections follow Raft: one vote per term, persisted before it is sent, and only for a log at least as up to date as the
voter's. Pre-vote keeps a partitioned node from disrupting the cluster when it returns.

For a leadership transfer, the log names a `successor`, which campaigns immediately. Voters whose logs name the same
successor vote for it even though a master is alive, and that master steps down.

Unlike Raft, the cluster stays available without a quorum, because laptops sleep. After a timeout, the master or else
the node with the most up-to-date log starts a new epoch. A strict cluster waits instead. A partition can therefore have
a master on each side. When it heals, the master with more followers (on a tie, the earlier one) continues in an epoch
above both. The other steps down and reports the acknowledged commands that were rolled back.
"""

from dataclasses import dataclass, field

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import Effects, JournalEntry, Now, RequestReceived
from exo_cli.engine.core.consensus.identity import Identity
from exo_cli.engine.core.consensus.membership import LOST_SECONDS, SUSPECT_SECONDS
from exo_cli.engine.core.consensus.progress import Replication
from exo_cli.engine.core.consensus.terms import epoch_above, epoch_of
from exo_cli.engine.core.consensus.transitions import Reign
from exo_cli.engine.core.protocol.messages import AskVote, Envelope, Hello, Pulse, Vote, Voted

APART_SECONDS = 0.4
"""The offset between the voters' election timeouts, which avoids split votes."""
ALONE_SECONDS = 1.0
"""How long a restarted sole voter listens for a newer master before it campaigns."""
ROUND_SECONDS = 1.0
HANDOVER_SECONDS = 4.0
"""How long other voters wait for a designated successor before they campaign."""
WAITED_SECONDS = 5.0
"""How long a strict master stays in its role without a quorum."""


@dataclass(slots=True)
class _Round:
    """One round of voting or pre-voting. The node may campaign again after `deadline`."""

    term: int
    trial: bool
    until: float
    granted: set[str] = field(default_factory=set[str])


class Election:
    """Runs campaigns, grants votes and decides when this node takes over or steps down."""

    def __init__(
        self, context: ReplicaContext, identity: Identity, reign: Reign, replication: Replication, voted: Vote
    ) -> None:
        """Start from the persisted vote. A campaign can only win a term above `_highest_voter_term`."""
        self._context, self.voted = context, voted
        self._identity = identity
        self._reign = reign
        self._replication = replication
        self._taken = -1
        self.is_expected = False
        self._round: _Round | None = None

    def join_another(self, effects: Effects) -> None:
        """Clear the vote and any campaign on joining another cluster."""
        self.voted = effects.vote = Vote()
        self._round = None

    @property
    def term(self) -> int:
        """The current term: the higher of the log's term and the last vote's."""
        return max(self._context.consensus.term, self.voted.term)

    def has_master(self, now: float) -> bool:
        """Return whether this node is the master or recently heard from one."""
        return self._context.is_master or now - self._context.led_at <= SUSPECT_SECONDS

    def tick(self, now: Now, slept_seconds: float, effects: Effects) -> None:
        """Check the quorum as master. Otherwise, campaign or start an epoch once the timeout expires."""
        context = self._context
        context.led_at += slept_seconds
        if context.is_master:
            self._watch_quorum(now, effects, slept_seconds)
            return
        state, elapsed = context.state, now.seconds - context.led_at
        if context.node_id not in state.nodes or (state.is_all(context.node_id) and not self.is_expected):
            return  # not a member yet, or leaving its single-node cluster
        if self._identity.is_doubted:
            return
        can_campaign = self._round is None or now.seconds > self._round.until
        if state.successor == context.node_id and context.follower.link.phase == "following":
            if can_campaign:
                self._stand(now, effects, trial=True)
        elif elapsed > LOST_SECONDS and not state.is_strict and self._is_left(now.seconds):
            self._begin_epoch(now, effects, "a majority of voters is unreachable")
        elif context.node_id in state.voters and elapsed > self._patience_seconds() and can_campaign:
            self._stand(now, effects, trial=True)

    def _patience_seconds(self) -> float:
        state = self._context.state
        if len(state.voters) == 1 and not state.successor:
            return ALONE_SECONDS
        # The previous master campaigns last, because it was just unreachable.
        order = sorted(state.voters, key=lambda node_id: (node_id == state.master, node_id))
        base_timeout = HANDOVER_SECONDS if state.successor else SUSPECT_SECONDS
        return base_timeout + APART_SECONDS * order.index(self._context.node_id)

    # Votes -------------------------------------------------------------------------------------------------------

    def _stand(self, now: Now, effects: Effects, *, trial: bool) -> None:
        context, state = self._context, self._context.state
        term = max(self.term, self._taken if epoch_of(self._taken) == epoch_of(self.term) else -1) + 1
        self._round = _Round(term, trial, now.seconds + ROUND_SECONDS, {context.node_id})
        if not trial:
            self._vote(term, context.node_id, effects)
        for node_id, address in context.membership.addresses(state, context.node_id).items():
            if node_id in state.voters:
                request = AskVote(term=term, last_term=state.term, last_index=state.index, trial=trial)
                context.follower.ask(address, request, effects)
        self._count(now, effects)

    def _vote(self, term: int, candidate: str, effects: Effects) -> None:
        self.voted = effects.vote = Vote(term=term, candidate=candidate)

    def asked(self, given: RequestReceived, body: AskVote, now: Now, effects: Effects) -> Voted:
        """Grant or deny a vote or pre-vote. A master that grants a real vote steps down."""
        candidate, state = given.envelope.source, self._context.state
        granted = (
            (candidate == state.successor or not self.has_master(now.seconds))
            and (body.last_term, body.last_index) >= (state.term, state.index)
            and epoch_of(body.term) == epoch_of(state.term)
            and (body.term > self.term or self.voted == Vote(term=body.term, candidate=candidate))
        )
        if granted and not body.trial:
            self._vote(body.term, candidate, effects)
            self._round = None
            if self._context.is_master:
                self._reign.step_down("", now, effects)
        return Voted(term=body.term, trial=body.trial, granted=granted, taken=self.term)

    def counted(self, source: str, body: Voted, now: Now, effects: Effects) -> None:
        """Count a granted vote toward the current campaign."""
        self._taken = max(self._taken, body.taken)
        if (
            self._round is not None
            and (body.term, body.trial) == (self._round.term, self._round.trial)
            and body.granted
        ):
            self._round.granted.add(source)
            self._count(now, effects)

    def _count(self, now: Now, effects: Effects) -> None:
        campaign, voters = self._round, self._context.state.voters
        if campaign is None or self._context.is_master or 2 * len(campaign.granted & set(voters)) <= len(voters):
            return
        self._round = None
        if campaign.term <= self._context.consensus.term:
            return  # another node already started this term or a later one
        if campaign.trial:
            self._stand(now, effects, trial=False)
        else:
            effects.journal.append(JournalEntry("elected", {"term": campaign.term, "voters": len(campaign.granted)}))
            self._reign.begin(campaign.term, now, effects)
            if self._context.state.successor:
                self._replication.next_pulse = now.seconds  # the old master is waiting for its successor

    # Epochs ------------------------------------------------------------------------------------------------------

    def _watch_quorum(self, now: Now, effects: Effects, slept_seconds: float) -> None:
        """Start a new epoch after losing the quorum, or step down if the cluster is strict.

        A master that wakes from a long suspend also steps down, since it may have been replaced.
        """
        context = self._context
        if slept_seconds > LOST_SECONDS and len(context.state.nodes) > 1:
            self._reign.step_down("", now, effects)
        elif self._replication.has_quorum(now.seconds) or not context.has_begun:
            context.led(now.seconds)
        elif context.state.is_strict:
            if now.seconds - context.led_at > WAITED_SECONDS:
                self._reign.step_down("", now, effects)
        elif now.seconds - context.led_at > LOST_SECONDS:
            self._begin_epoch(now, effects, "quorum was lost")

    def _is_left(self, now: float) -> bool:
        """Return whether the quorum is lost and this node has the most up-to-date log of the live nodes.

        Ties favor nodes that are eligible to vote. Nodes in another epoch do not count toward the quorum.
        """
        context, members = self._context, self._context.membership
        can_vote = {peer: node.facts.votes is not False for peer, node in context.state.nodes.items()}
        own_priority = (context.state.term, context.state.index, can_vote[context.node_id], context.node_id)
        live_peers = [peer for peer in context.state.nodes if peer != context.node_id and members.lives(peer, now)]
        epoch = epoch_of(context.state.term)
        same_epoch = {context.node_id, *(peer for peer in live_peers if epoch_of(members.heard[peer].term) == epoch)}
        live_voters = same_epoch & set(context.state.voters)
        peer_priorities = (
            (members.heard[peer].term, members.heard[peer].head, can_vote[peer], peer) for peer in live_peers
        )
        return 2 * len(live_voters) <= len(context.state.voters) and all(
            own_priority > peer for peer in peer_priorities
        )

    def _begin_epoch(self, now: Now, effects: Effects, why: str) -> None:
        context = self._context
        highest_term = max([self.term, *(peer.term for peer in context.membership.heard.values())])
        effects.journal.append(JournalEntry("took over", {"why": why}))
        context.led(now.seconds)
        self._reign.begin(epoch_above(highest_term, context.node_id), now, effects, alone=True)

    # Two masters -------------------------------------------------------------------------------------------------

    def heard(self, envelope: Envelope, pulse: Pulse, now: Now, effects: Effects) -> None:
        """Check a peer's heartbeat for a rival master, or for a newer master to follow."""
        context = self._context
        if context.is_master:
            self.meet(envelope.source, pulse, now, effects)
            return
        context.follower.know(pulse.address)
        if pulse.leads:
            is_newer_term = pulse.term > self.term and epoch_of(pulse.term) == epoch_of(self.term)
            if is_newer_term or (pulse.term >= self.term and not self.has_master(now.seconds)):
                context.led(now.seconds)
                context.follower.turn_to(pulse.address, effects)

    def meet(self, source: str, other: Hello | Pulse, now: Now, effects: Effects) -> None:
        """Step down or move to a higher epoch when a peer is a rival master or has a higher term."""
        context, own_term, term, follower_count = self._context, self._context.consensus.term, other.term, other.leads
        if not context.has_begun or (own_term >= term and not follower_count):
            return
        if epoch_of(own_term) == epoch_of(term):
            remains_master = own_term >= term
        else:
            # On a tie, the longer-serving master wins. Compare the terms in which each became master, because either
            # may already have raised its current term on seeing the other.
            remains_master = (len(self._replication.heads(now.seconds)), -context.master_since) > (
                follower_count,
                -other.since,
            )
        if not remains_master:
            self._reign.step_down(other.address, now, effects)
        elif term > own_term:
            effects.journal.append(JournalEntry("goes on", {"why": f"takes precedence over node {source}"}))
            self._reign.begin(epoch_above(term, context.node_id), now, effects)
