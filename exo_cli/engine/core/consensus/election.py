"""Election: who is master when there is none, and which of two goes on.

Voters elect, by Raft's rules: one vote a term, on disk before it is told, only for a log that is not behind one's own,
and after a trial, so that a node that was cut off disturbs nobody when it is back.

A master hands over when its log names another node (`successor`): that one stands at once, and who reads the same in
its own log votes for it though there is a master, who then is none any more.

Where most voters are silent for long, nobody could be elected: then the node with the longest log begins an epoch of
its own, and so does a master whom most voters have left. A cluster of laptops needs that when lids close; a strict one
waits instead. Two masters may come of it, each for those who hear it. When they hear each other, the one that more
nodes follow goes on, in an epoch above both, and of equal ones the earlier; the other one follows it, and names what it
had acknowledged alone.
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
"""Voters stand one after another, so that one of them has all votes."""
ALONE_SECONDS = 1.0
"""A master that is back and needs no other vote looks around for so long: somebody may have gone on without it."""
ROUND_SECONDS = 1.0
HANDOVER_SECONDS = 4.0
"""So long nobody else stands where a node was named."""
WAITED_SECONDS = 5.0
"""So long a strict master goes on without most voters before it is none any more."""


@dataclass(slots=True)
class _Round:
    """A node stands for a term; `until` then it may stand again."""

    term: int
    trial: bool
    until: float
    granted: set[str] = field(default_factory=set[str])


class Election:
    """See the module."""

    def __init__(
        self, context: ReplicaContext, identity: Identity, reign: Reign, replication: Replication, voted: Vote
    ) -> None:
        """`voted` is what the disk holds. `_taken`: the last term that a voter takes part in; only a later one
        can be won.
        """
        self._context, self.voted = context, voted
        self._identity = identity
        self._reign = reign
        self._replication = replication
        self._taken = -1
        self.is_expected = False
        self._round: _Round | None = None

    def join_another(self, effects: Effects) -> None:
        """Votes are those of one cluster."""
        self.voted = effects.vote = Vote()
        self._round = None

    @property
    def term(self) -> int:
        """The last one that this node takes part in: that of its log, or one in which it voted."""
        return max(self._context.consensus.term, self.voted.term)

    def has_master(self, now: float) -> bool:
        """Whether one was heard of late."""
        return self._context.is_master or now - self._context.led_at <= SUSPECT_SECONDS

    def tick(self, now: Now, slept_seconds: float, effects: Effects) -> None:
        """Stand for election, or begin an epoch, when it is time."""
        context = self._context
        context.led_at += slept_seconds
        if context.is_master:
            self._watch_quorum(now, effects, slept_seconds)
            return
        state, silent = context.state, now.seconds - context.led_at
        if context.node_id not in state.nodes or (state.is_all(context.node_id) and not self.is_expected):
            return  # a newcomer, or a cluster of its own that it was told to leave
        if self._identity.is_doubted:
            return
        may_stand = self._round is None or now.seconds > self._round.until
        if state.successor == context.node_id and context.follower.link.phase == "following":
            if may_stand:
                self._stand(now, effects, trial=True)
        elif silent > LOST_SECONDS and not state.is_strict and self._is_left(now.seconds):
            self._begin_epoch(now, effects, "most voters are silent")
        elif context.node_id in state.voters and silent > self._patience_seconds() and may_stand:
            self._stand(now, effects, trial=True)

    def _patience_seconds(self) -> float:
        state = self._context.state
        if len(state.voters) == 1 and not state.successor:
            return ALONE_SECONDS
        # Who was master last stands last: it has just been away.
        order = sorted(state.voters, key=lambda each: (each == state.master, each))
        first = HANDOVER_SECONDS if state.successor else SUSPECT_SECONDS
        return first + APART_SECONDS * order.index(self._context.node_id)

    # Votes -------------------------------------------------------------------------------------------------------

    def _stand(self, now: Now, effects: Effects, *, trial: bool) -> None:
        context, state = self._context, self._context.state
        term = max(self.term, self._taken if epoch_of(self._taken) == epoch_of(self.term) else -1) + 1
        self._round = _Round(term, trial, now.seconds + ROUND_SECONDS, {context.node_id})
        if not trial:
            self._vote(term, context.node_id, effects)
        for node_id, address in context.membership.addresses(state, context.node_id).items():
            if node_id in state.voters:
                ask = AskVote(term=term, last_term=state.term, last_index=state.index, trial=trial)
                context.follower.ask(address, ask, effects)
        self._count(now, effects)

    def _vote(self, term: int, candidate: str, effects: Effects) -> None:
        self.voted = effects.vote = Vote(term=term, candidate=candidate)

    def asked(self, given: RequestReceived, body: AskVote, now: Now, effects: Effects) -> Voted:
        """Another node stands."""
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
        """An answer to this node's own asking."""
        self._taken = max(self._taken, body.taken)
        if (
            self._round is not None
            and (body.term, body.trial) == (self._round.term, self._round.trial)
            and body.granted
        ):
            self._round.granted.add(source)
            self._count(now, effects)

    def _count(self, now: Now, effects: Effects) -> None:
        round_, voters = self._round, self._context.state.voters
        if round_ is None or self._context.is_master or 2 * len(round_.granted & set(voters)) <= len(voters):
            return
        self._round = None
        if round_.term <= self._context.consensus.term:
            return  # somebody else began that term, or a later one
        if round_.trial:
            self._stand(now, effects, trial=False)
        else:
            effects.journal.append(JournalEntry("elected", {"term": round_.term, "voters": len(round_.granted)}))
            self._reign.begin(round_.term, now, effects)
            if self._context.state.successor:
                self._replication.next_pulse = now.seconds  # the one before is none any more, and looks for it

    # Epochs ------------------------------------------------------------------------------------------------------

    def _watch_quorum(self, now: Now, effects: Effects, slept_seconds: float) -> None:
        """A master whom most voters have left goes on with those that are there.

        One that slept for long itself looks around like one that was started again: another may lead by now.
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
            self._begin_epoch(now, effects, "most voters have left")

    def _is_left(self, now: float) -> bool:
        """Whether this node is the one to go on: most voters are silent, and nobody who lives has a longer log.

        Of equal ones it is rather one that stays. Who is in another epoch has no vote in this one.
        """
        context, members = self._context, self._context.membership
        stays = {each: node.facts.votes is not False for each, node in context.state.nodes.items()}
        mine = (context.state.term, context.state.index, stays[context.node_id], context.node_id)
        others = [each for each in context.state.nodes if each != context.node_id and members.lives(each, now)]
        epoch = epoch_of(context.state.term)
        near = {context.node_id, *(each for each in others if epoch_of(members.heard[each].term) == epoch)}
        living = near & set(context.state.voters)
        signs = ((members.heard[each].term, members.heard[each].head, stays[each], each) for each in others)
        return 2 * len(living) <= len(context.state.voters) and all(mine > each for each in signs)

    def _begin_epoch(self, now: Now, effects: Effects, why: str) -> None:
        context = self._context
        seen = max([self.term, *(each.term for each in context.membership.heard.values())])
        effects.journal.append(JournalEntry("took over", {"why": why}))
        context.led(now.seconds)
        self._reign.begin(epoch_above(seen, context.node_id), now, effects, alone=True)

    # Two masters -------------------------------------------------------------------------------------------------

    def heard(self, envelope: Envelope, pulse: Pulse, now: Now, effects: Effects) -> None:
        """A node of this cluster tells of its log, and whether it is master."""
        context = self._context
        if context.is_master:
            self.meet(envelope.source, pulse, now, effects)
            return
        context.follower.know(pulse.address)
        if pulse.leads:
            is_next = pulse.term > self.term and epoch_of(pulse.term) == epoch_of(self.term)
            if is_next or (pulse.term >= self.term and not self.has_master(now.seconds)):
                context.led(now.seconds)
                context.follower.turn_to(pulse.address, effects)

    def meet(self, source: str, other: Hello | Pulse, now: Now, effects: Effects) -> None:
        """For a master: another node tells of its log, and how many nodes follow it."""
        context, mine, term, leads = self._context, self._context.consensus.term, other.term, other.leads
        if not context.has_begun or (mine >= term and not leads):
            return
        if epoch_of(mine) == epoch_of(term):
            goes_on = mine >= term
        else:
            # Of equal sides the one that went on as it was, and not the one that went away. Its term may be above the
            # other's by now, since it has met it: so it counts when each of them became master.
            goes_on = (len(self._replication.heads(now.seconds)), -context.master_since) > (leads, -other.since)
        if not goes_on:
            self._reign.step_down(other.address, now, effects)
        elif term > mine:
            effects.journal.append(JournalEntry("goes on", {"why": f"node {source} yields"}))
            self._reign.begin(epoch_above(term, context.node_id), now, effects)
