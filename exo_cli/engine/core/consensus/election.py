"""Master election and split-brain resolution.

Elections follow Raft: one vote per round, persisted before it is sent, and only for a log at least as up to date as the
voter's. Pre-vote keeps a partitioned node from disrupting the cluster when it returns.

For a leadership transfer, the log names a `successor`, which campaigns immediately. Voters whose logs name the same
successor vote for it even though a master is alive. That master is asked last for its pre-vote, and steps down when it
grants it: a record appended between the two rounds would make the successor lose a term that it has already started.

A node that cannot write its log grants no votes, and resigns as master if another member can replace it.

Unlike Raft, the cluster stays available without a quorum, because laptops sleep. For this, terms are grouped into
consecutive ranges called *epochs* (see `terms`). An election advances the term within one epoch. If the quorum stays
lost, the master or else the node with the most up-to-date log *starts an epoch*: it makes itself master and sole voter,
without an election, at the first term of a higher epoch. A *strict* cluster does that only on command.

A partition can therefore have a master on each side, and each is the other's *rival*. When it heals, the one that
`choose_master` prefers continues, in a higher epoch than its rival.
"""

from collections.abc import Collection
from dataclasses import dataclass, field

from exo_cli.engine.core.consensus.authority import Claim, choose_master
from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import Effects, JournalEntry, Now, RequestReceived
from exo_cli.engine.core.consensus.failure_detector import LOST_SECONDS, SUSPECT_SECONDS
from exo_cli.engine.core.consensus.identity import IdentityGuard
from exo_cli.engine.core.consensus.progress import QUORUM_TIMEOUT_SECONDS, ProgressTracker
from exo_cli.engine.core.consensus.terms import next_epoch_term, next_term, term_epoch
from exo_cli.engine.core.consensus.transitions import RoleTransitions
from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.protocol.messages import Envelope, Hello, PeerHeartbeat, Vote, VoteRequest, VoteResponse

ELECTION_STAGGER_SECONDS = 0.4
"""The offset between the voters' election timeouts, which avoids split votes."""
SOLE_VOTER_TIMEOUT_SECONDS = 1.0
"""How long a restarted sole voter listens for a newer master before it campaigns."""
CAMPAIGN_TIMEOUT_SECONDS = 1.0
TRANSFER_TIMEOUT_SECONDS = 4.0
"""How long other voters wait for a designated successor before they campaign."""
_UNKNOWN_MASTER_ADDRESS = ""


def has_slept(before: Now, after: Now) -> bool:
    """Return whether peers may have timed this node out between two ticks. Monotonic clocks stop during sleep."""
    return max(after.seconds - before.seconds, (after.at - before.at).total_seconds()) > LOST_SECONDS


@dataclass(slots=True)
class _Campaign:
    """One round of voting or pre-voting. The node may campaign again after `deadline`.

    In a successor's pre-vote, `master` is the live master, whose vote is required and is requested last.
    """

    term: int
    pre_vote: bool
    deadline: float
    master: str | None
    votes: set[str] = field(default_factory=set[str])


@dataclass(eq=False)
class Election:
    """Runs campaigns, grants votes and decides when this node takes over or steps down."""

    _context: ReplicaContext
    _identity: IdentityGuard
    _transitions: RoleTransitions
    _progress: ProgressTracker
    last_vote: Vote
    is_expected_master: bool = False
    has_masterless_peer: bool = False
    _highest_voter_term: int = -1  # a campaign can only win a term above this
    _current_campaign: _Campaign | None = None
    _awaits_voters_until: float = float("-inf")
    _defers_to_peers_until: float = float("-inf")
    _last_tick: Now | None = None
    _rival_followers: set[str] = field(default_factory=set[str])  # followers that this master saw in a higher epoch
    _deposed_epoch: int = -1

    def reset_vote(self, effects: Effects) -> None:
        """Clear the vote and any campaign on joining another cluster."""
        self.last_vote = effects.vote = Vote()
        self._current_campaign = None

    @property
    def term(self) -> int:
        """The current term: the higher of the log's term and the last vote's."""
        return max(self._context.log.term, self.last_vote.term)

    def is_stale(self, term: int) -> bool:
        """Return whether a master of `term` has been superseded, so that this node must not follow it."""
        return term < self.term

    def has_master(self, now: float) -> bool:
        return self._context.is_master or now - self._context.last_master_contact <= SUSPECT_SECONDS

    def _prevails(self, claim: Claim, others: Collection[Claim]) -> bool:
        return choose_master([claim, *others], is_strict=self._context.state.is_strict) == claim.node_id

    def _can_lead(self, node_id: str) -> bool:
        return self._context.conditions.can_lead(node_id, self._context.state)

    def _list_contenders(self, now: float) -> list[Claim]:
        """Return the claims that this node, and then each live peer that could be master, have by their logs."""
        context = self._context
        state = context.state
        positions = {context.node_id: (state.term, state.index)}
        for node_id, peer in context.membership.live_peers(now).items():
            if (state.has_joined(node_id) or state.is_strict) and not peer.is_client:
                positions[node_id] = (peer.term, peer.head)
        non_voters = {node_id for node_id, node in state.nodes.items() if node.facts.votes is False}
        return [
            Claim(node_id, term, head=head, can_lead=self._can_lead(node_id), can_vote=node_id not in non_voters)
            for node_id, (term, head) in positions.items()
        ]

    def _awaits_majority(self, now: float) -> bool:
        """Return whether the cluster is strict, and this node hears no majority.

        This both ends a master's term and bars a campaign, so that a lasting fault cannot cause endless elections.
        """
        state = self._context.state
        if not state.is_strict:
            return False
        return not state.is_majority(self._progress.list_possible_supporters(now))

    def tick(self, now: Now, slept_seconds: float, effects: Effects) -> None:
        """Run the timers of this node's role: a master checks its quorum, and a follower may try to become master."""
        context = self._context
        context.last_master_contact += slept_seconds  # time spent suspended does not count toward a timeout
        last_tick = self._last_tick or now
        self._last_tick = now
        waited_seconds = now.seconds - context.last_master_contact
        if self._is_unfit_to_lead(now.seconds):
            self._defers_to_peers_until = now.seconds + 2 * CAMPAIGN_TIMEOUT_SECONDS  # The fault may only seem to end.
            if context.is_master:
                self._transitions.step_down(_UNKNOWN_MASTER_ADDRESS, now, effects)
        elif not context.is_master:
            if now.seconds > self._defers_to_peers_until and self._is_eligible(now.seconds, waited_seconds):
                self._seek_leadership(now, waited_seconds, effects)
        elif has_slept(last_tick, now) and len(context.state.nodes) > 1:
            self._transitions.step_down_after_suspend(now, effects)
        elif not context.term_started or context.state.is_majority(self._progress.match_indexes(now.seconds)):
            context.record_master_contact(now.seconds)
        elif waited_seconds > QUORUM_TIMEOUT_SECONDS and self._awaits_majority(now.seconds):
            self._transitions.step_down(_UNKNOWN_MASTER_ADDRESS, now, effects)
        elif not context.state.is_strict:
            voters = set(context.state.voters)
            expelled = {each for each in voters - context.state.nodes.keys() if context.is_disabled(each, now.seconds)}
            if waited_seconds > (LOST_SECONDS if context.state.is_majority(voters - expelled) else SUSPECT_SECONDS):
                self._start_epoch(now, effects, "quorum was lost")

    def _is_unfit_to_lead(self, now: float) -> bool:
        """Return whether this node cannot write or send its log, and another member could become master instead."""
        state = self._context.state
        if self._can_lead(self._context.node_id):
            return False
        fit_peers = [claim.node_id for claim in self._list_contenders(now) if claim.can_lead]
        return state.is_majority(fit_peers) if state.is_strict else bool(fit_peers)

    def _is_eligible(self, now: float, masterless_seconds: float) -> bool:
        """Return whether this follower may try to become master. A lost node may: its log can be the latest."""
        state = self._context.state
        node_id = self._context.node_id
        if self._identity.is_suspected_duplicate or self._awaits_majority(now) or not state.has_joined(node_id):
            return False
        if not state.is_sole_member(node_id) or self.is_expected_master:
            return True
        # This node is alone and has seeds. It waits for their cluster, unless its own has lost members.
        has_lost_members = self.has_masterless_peer or (len(state.roster) > 1 and self._context.can_bootstrap)
        return has_lost_members and masterless_seconds > LOST_SECONDS

    def _seek_leadership(self, now: Now, masterless_seconds: float, effects: Effects) -> None:
        """Try to become master when that is due: by election, or by starting an epoch if the quorum is lost."""
        context = self._context
        state = context.state
        is_successor = state.successor == context.node_id and context.follower.link.has_caught_up
        if masterless_seconds <= SOLE_VOTER_TIMEOUT_SECONDS and not is_successor:
            return
        if self.would_lose_to_rival(now.seconds):
            return
        if self._should_take_over(now.seconds, masterless_seconds):
            self._start_epoch(now, effects, "a majority of voters is unreachable")
            return
        if not is_successor:
            if context.node_id not in state.voters:
                if not self._have_voters_stalled(now.seconds):
                    return
            elif len(state.voters) > 1 or state.successor:
                # Voters take turns. The previous master is last, because it was just unreachable.
                order = sorted(state.voters, key=lambda node_id: (node_id == state.master, node_id))
                timeout_seconds = TRANSFER_TIMEOUT_SECONDS if state.successor else SUSPECT_SECONDS
                if masterless_seconds <= timeout_seconds + ELECTION_STAGGER_SECONDS * order.index(context.node_id):
                    return
        if self._current_campaign is None or now.seconds > self._current_campaign.deadline:
            self._campaign(now, effects, pre_vote=True)

    def _have_voters_stalled(self, now: float) -> bool:
        """Return whether a reachable majority has elected nobody for long, and this node has the best claim.

        Only this node's log may say that they are voters, so it must campaign without being one (Raft thesis, 4.2.2).
        """
        context = self._context
        if context.facts.is_client or now - context.last_master_contact <= LOST_SECONDS:
            return False
        live_peers = context.membership.live_peers(now)
        stable_peers = [node_id for node_id, peer in live_peers.items() if now - peer.alive_since > LOST_SECONDS]
        own, *peers = self._list_contenders(now)
        return context.state.is_majority(stable_peers) and self._prevails(own, peers)

    def would_lose_to_rival(self, now: float) -> bool:
        """Return whether this node would be deposed at once, even if every live peer of its epoch followed it."""
        peers = self._context.membership.live_peers(now)
        rivals = [
            Claim(node_id, peer.term, peer.follower_count, peer.master_since_term)
            for node_id, peer in peers.items()
            if term_epoch(peer.term) != term_epoch(self.term)
        ]
        return not self._prevails(Claim(self._context.node_id, self.term, 1 + len(peers) - len(rivals)), rivals)

    # Votes -------------------------------------------------------------------------------------------------------

    def _campaign(self, now: Now, effects: Effects, *, pre_vote: bool) -> None:
        """Start a round of voting or pre-voting, in which this node votes for itself."""
        context = self._context
        state = self._context.state
        term = next_term(self.term, context.nonce)
        if term_epoch(self._highest_voter_term) == term_epoch(self.term):  # An election stays within its epoch.
            term = max(term, next_term(self._highest_voter_term, context.nonce))
        deadline = now.seconds + CAMPAIGN_TIMEOUT_SECONDS
        campaign = _Campaign(term=term, pre_vote=pre_vote, deadline=deadline, master=None, votes={context.node_id})
        voters_to_ask = set(state.voters)
        is_leadership_transfer = state.successor == context.node_id and self.has_master(now.seconds)
        if pre_vote and is_leadership_transfer:
            # The current master steps down as soon as it grants a pre-vote, so `_tally_votes` asks that master last.
            campaign.master = state.master
            voters_to_ask.discard(state.master)
        self._current_campaign = campaign
        if not pre_vote:
            self.last_vote = effects.vote = Vote(term=term, candidate=context.node_id)
        self._request_votes(campaign, voters_to_ask, effects)
        self._tally_votes(now, effects)

    def _request_votes(self, campaign: _Campaign, voters: Collection[str], effects: Effects) -> None:
        """Send the campaign's vote request to each of `voters` that is another node with a known address."""
        context = self._context
        state = self._context.state
        request = VoteRequest(
            term=campaign.term, last_term=state.term, last_index=state.index, is_pre_vote=campaign.pre_vote
        )
        addresses = context.membership.peer_addresses(state, context.node_id)
        # A lost node may still be a voter, and cannot rejoin until a master is elected.
        addresses |= {node_id: peer.address for node_id, peer in context.membership.peers.items() if peer.address}
        for node_id, address in addresses.items():
            if node_id in voters:
                context.follower.send_request(address, request, effects)

    def handle_vote_request(
        self, request: RequestReceived, body: VoteRequest, now: Now, effects: Effects
    ) -> VoteResponse:
        """Grant or deny a vote or pre-vote. A master steps down when it grants either."""
        candidate = request.envelope.source
        granted = self._may_vote_for(candidate, body, now.seconds)
        if granted and not body.is_pre_vote:
            self.last_vote = effects.vote = Vote(term=body.term, candidate=candidate)
            self._current_campaign = None
        if granted and self._context.is_master:
            self._transitions.step_down(_UNKNOWN_MASTER_ADDRESS, now, effects)
        return VoteResponse(term=body.term, is_pre_vote=body.is_pre_vote, granted=granted, voter_term=self.term)

    def _may_vote_for(self, candidate: str, body: VoteRequest, now: float) -> bool:
        state = self._context.state
        is_log_up_to_date = (body.last_term, body.last_index) >= (state.term, state.index)
        is_same_epoch = term_epoch(body.term) == term_epoch(state.term)
        may_replace_master = candidate == state.successor or not self.has_master(now)
        return (
            may_replace_master
            and self._context.conditions.can_write(self._context.node_id)
            and is_log_up_to_date
            and is_same_epoch
            # One vote per round: the round is new, or the request repeats the one that was granted.
            and (body.term >= next_term(self.term) or self.last_vote == Vote(term=body.term, candidate=candidate))
        )

    def handle_vote_response(self, source: str, body: VoteResponse, now: Now, effects: Effects) -> None:
        """Remember the voter's current term, and count its vote if it was granted for the current round."""
        self._highest_voter_term = max(self._highest_voter_term, body.voter_term)
        campaign = self._current_campaign
        if campaign is None or not body.granted:
            return
        if body.term == campaign.term and body.is_pre_vote == campaign.pre_vote:
            campaign.votes.add(source)
            self._tally_votes(now, effects)

    def _tally_votes(self, now: Now, effects: Effects) -> None:
        """Advance a campaign that has a majority: from the pre-vote to the vote, or from the vote to being master."""
        campaign = self._current_campaign
        if campaign is None or self._context.is_master:
            return
        outgoing_master = campaign.master  # None except in the pre-vote of a leadership transfer
        if outgoing_master is not None and outgoing_master not in campaign.votes:
            # The outgoing master steps down when it grants its pre-vote, so ask it only if that would win the round.
            if self._context.state.is_majority(campaign.votes | {outgoing_master}):
                self._request_votes(campaign, [outgoing_master], effects)
            return
        if not self._context.state.is_majority(campaign.votes):
            return
        self._current_campaign = None
        if campaign.term < next_term(self._context.log.term):
            return  # another node already won this round or a later one
        if campaign.pre_vote:
            self._campaign(now, effects, pre_vote=False)
        else:
            effects.journal.append(JournalEntry("elected", {"term": campaign.term, "voters": len(campaign.votes)}))
            self._transitions.become_master(campaign.term, now, effects)
            if len(campaign.votes) > 1:
                self._awaits_voters_until = now.seconds + SUSPECT_SECONDS
            if self._context.state.successor:
                self._progress.next_heartbeat_at = now.seconds  # the former master is waiting for this heartbeat

    # Epochs ------------------------------------------------------------------------------------------------------

    def _should_take_over(self, now: float, masterless_seconds: float) -> bool:
        """Return whether to start an epoch: no election can succeed, and this node has the best claim.

        A client never takes over: it holds no models, so its log would only compete with the cluster's.
        """
        context = self._context
        state = context.state
        if state.is_strict or context.facts.is_client:
            return False
        own, *peers = self._list_contenders(now)
        has_master_resigned = context.membership.is_alive(state.master, now) and not self._can_lead(state.master)
        timeout_seconds = TRANSFER_TIMEOUT_SECONDS if has_master_resigned and own.can_lead else LOST_SECONDS
        same_epoch = (claim for claim in (own, *peers) if term_epoch(claim.term) == term_epoch(state.term))
        can_elect = state.is_majority(claim.node_id for claim in same_epoch if claim.can_lead)
        return masterless_seconds > timeout_seconds and not can_elect and self._prevails(own, peers)

    def recover(self, now: Now, effects: Effects) -> Rejection | None:
        """Take over a strict cluster whose majority the operator has declared gone, or return why this node may not."""
        context = self._context
        own, *peers = self._list_contenders(now.seconds)
        ahead = [peer for peer in peers if (peer.term, peer.head) > (own.term, own.head)]
        best = choose_master([own, *ahead], is_strict=True)
        hint = "exo cluster recover"
        if not self._awaits_majority(now.seconds) and not self._progress.has_missed_recovery(now.seconds):
            reason, hint = "this is not a strict cluster that has lost its majority", "exo status"
        elif now.seconds - context.last_master_contact <= LOST_SECONDS:
            reason = "this node is still looking for the other voters"
            hint = Hint(hint, f"try again in {LOST_SECONDS:g} seconds")
        elif context.facts.is_client or not context.conditions.can_write(context.node_id):
            reason = "this node is a client, or cannot write its log"
            hint = Hint(hint, "on another machine")
        elif best != context.node_id:
            reason = f"{context.state.name_of(best)} has a later log"
            hint = Hint(hint, "on that machine")
        else:
            self._start_epoch(now, effects, "exo cluster recover was run")
            return None
        return Rejection("conflict", f"cannot recover: {reason}", hint, ExitCode.CONFLICT)

    def _start_epoch(self, now: Now, effects: Effects, reason: str) -> None:
        """Become master and sole voter, without an election, in an epoch above every known term."""
        context = self._context
        highest_term = max([self.term, *(peer.term for peer in context.membership.peers.values())])
        effects.journal.append(JournalEntry("took over", {"why": reason}))
        term = next_epoch_term(highest_term, context.epoch_tag, context.nonce)
        self._transitions.become_master(term, now, effects, sole_voter=True)

    # Two masters -------------------------------------------------------------------------------------------------

    def handle_peer_heartbeat(self, envelope: Envelope, heartbeat: PeerHeartbeat, now: Now, effects: Effects) -> None:
        """As master, check a peer's heartbeat for a rival. As follower, check it for a better master to follow."""
        context = self._context
        if context.is_master:
            if self._may_not_know_this_master(heartbeat):
                # The two masters may never have met. A probe names the rival, or tells it of this master.
                context.follower.mark_lost(heartbeat.address)
            if not self._follows_unheard_rival(envelope.source, heartbeat):
                self.resolve_master_conflict(envelope.source, heartbeat, now, effects)
            return
        self._rival_followers.clear()
        context.follower.add_peer(heartbeat.address)
        if not heartbeat.follower_count or self.is_stale(heartbeat.term):
            return
        if self.has_master(now.seconds):
            # Only a master knows its present followers, so it counts as having more until it steps down by itself.
            current = Claim("", self.term, follower_count=heartbeat.follower_count + 1)
            if self._prevails(current, [Claim(envelope.source, heartbeat.term, heartbeat.follower_count)]):
                return
        context.record_master_contact(now.seconds)
        context.follower.contact_master(heartbeat.address, effects)

    def _follows_unheard_rival(self, source: str, heartbeat: PeerHeartbeat) -> bool:
        """Track the followers of rivals, and return whether this master has already outbid this one's rival in vain.

        Two masters that hear only each other's followers would otherwise outbid each other forever.
        """
        context = self._context
        if heartbeat.term == context.log.term:
            self._rival_followers.discard(source)
        is_in_higher_epoch = context.term_started and term_epoch(heartbeat.term) > term_epoch(context.log.term)
        if heartbeat.follower_count or not is_in_higher_epoch:
            return False
        was_outbid = source in self._rival_followers
        self._rival_followers.add(source)
        return was_outbid

    def _may_not_know_this_master(self, heartbeat: PeerHeartbeat) -> bool:
        """Return whether a peer is in another epoch, or leads in an earlier term, as it may after a restore."""
        term = self._context.log.term
        is_earlier_master = heartbeat.follower_count > 0 and heartbeat.term < term
        return heartbeat.head >= 0 and (is_earlier_master or term_epoch(heartbeat.term) != term_epoch(term))

    def resolve_master_conflict(self, source: str, other: Hello | PeerHeartbeat, now: Now, effects: Effects) -> None:
        """As master, step down if the peer `source` has a better claim. Otherwise, move above its term."""
        context = self._context
        term = context.log.term
        if not context.term_started or other.term == term:
            return
        if other.term < term and now.seconds < self._awaits_voters_until:
            return  # Its voters do not count as followers yet. If it stepped down, they would elect it again.
        own = Claim(context.node_id, term, len(self._progress.match_indexes(now.seconds)), context.master_since_term)
        if not self._prevails(own, [Claim(source, other.term, other.follower_count, other.since)]):
            if term_epoch(other.term) == term_epoch(term):
                self._highest_voter_term = max(self._highest_voter_term, other.term)
            elif isinstance(other, Hello) and not context.state.is_strict:
                if self._deposed_epoch == term_epoch(term):
                    return  # This node could not follow a rival last time, so it waits for one's heartbeats.
                self._deposed_epoch = term_epoch(term)
            self._transitions.step_down(other.address, now, effects)
        elif other.term > term:
            effects.journal.append(JournalEntry("goes on", {"why": f"takes precedence over node {source}"}))
            self._transitions.become_master(next_epoch_term(other.term, context.epoch_tag, context.nonce), now, effects)
