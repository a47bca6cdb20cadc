"""Master election and split-brain resolution.

Elections follow Raft: one vote per term, persisted before it is sent, and only for a log at least as up to date as the
voter's. Pre-vote keeps a partitioned node from disrupting the cluster when it returns.

For a leadership transfer, the log names a `successor`, which campaigns immediately. Voters whose logs name the same
successor vote for it even though a master is alive. That master is asked last for its pre-vote, and steps down when it
grants it: a record appended between the two rounds would make the successor lose a term that it has already started.

A node that cannot write its log grants no votes, and resigns as master if another member can replace it.

Unlike Raft, the cluster stays available without a quorum, because laptops sleep. For this, terms are grouped into
consecutive ranges called *epochs* (see `terms`). An election advances the term within one epoch. If the quorum stays
lost, the master or else the node with the most up-to-date log *starts an epoch*: it makes itself master and sole voter,
without an election, at the first term of a higher epoch. A *strict* cluster waits for a quorum instead.

A partition can therefore have a master on each side, and each is the other's *rival*. When it heals, the master with
more followers (on a tie, the earlier one) continues, in a higher epoch than its rival. The rival steps down and reports
the acknowledged commands that were rolled back.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import NamedTuple

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import Effects, JournalEntry, Now, RequestReceived
from exo_cli.engine.core.consensus.failure_detector import LOST_SECONDS, SUSPECT_SECONDS
from exo_cli.engine.core.consensus.identity import IdentityGuard
from exo_cli.engine.core.consensus.progress import ProgressTracker
from exo_cli.engine.core.consensus.terms import next_epoch_term, term_epoch
from exo_cli.engine.core.consensus.transitions import RoleTransitions
from exo_cli.engine.core.protocol.messages import Envelope, Hello, PeerHeartbeat, Vote, VoteRequest, VoteResponse

ELECTION_STAGGER_SECONDS = 0.4
"""The offset between the voters' election timeouts, which avoids split votes."""
SOLE_VOTER_TIMEOUT_SECONDS = 1.0
"""How long a restarted sole voter listens for a newer master before it campaigns."""
CAMPAIGN_TIMEOUT_SECONDS = 1.0
TRANSFER_TIMEOUT_SECONDS = 4.0
"""How long other voters wait for a designated successor before they campaign."""
STRICT_STEP_DOWN_SECONDS = 5.0
"""How long a strict master stays in its role without a quorum."""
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


class _TakeoverRank(NamedTuple):
    """The order in which nodes may start an epoch, compared field by field. The highest one takes over."""

    can_lead: bool
    last_term: int
    last_index: int
    can_vote: bool
    node_id: str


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
    _last_tick: Now | None = None
    _rival_followers: set[str] = field(default_factory=set[str])  # followers that this master saw in a higher epoch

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

    def tick(self, now: Now, slept_seconds: float, effects: Effects) -> None:
        """Run the election timers: a master checks its quorum, and a follower may try to become master.

        A node that is unfit to lead does neither, and steps down if it is master.
        """
        context = self._context
        context.last_master_contact += slept_seconds  # time spent suspended does not count toward a timeout
        last_tick = self._last_tick or now
        self._last_tick = now
        if self._is_unfit_to_lead(now.seconds):
            if context.is_master:
                self._transitions.step_down(_UNKNOWN_MASTER_ADDRESS, now, effects)
            return
        if not context.is_master:
            self._tick_as_follower(now, effects)
            return
        self._check_quorum(now, effects, was_suspended=has_slept(last_tick, now))

    def _tick_as_follower(self, now: Now, effects: Effects) -> None:
        """Seek leadership, unless this node is joining a cluster or another node may have its identity."""
        context = self._context
        if context.node_id not in context.state.nodes:
            return  # not a member yet
        masterless_seconds = now.seconds - context.last_master_contact
        if self._should_keep_joining_other_cluster(masterless_seconds) or self._identity.is_suspected_duplicate:
            return
        self._seek_leadership(now, masterless_seconds, effects)

    def _should_keep_joining_other_cluster(self, masterless_seconds: float) -> bool:
        """Return whether this follower is trying to join another cluster, and is not needed as master of its own."""
        if not self._context.state.is_sole_member(self._context.node_id):
            return False  # only a node that is alone gives up its cluster
        if self.is_expected_master:
            return False  # a former member has returned, and expects this node to be its master
        is_former_member_waiting = self.has_masterless_peer and masterless_seconds > LOST_SECONDS
        return not is_former_member_waiting

    def _seek_leadership(self, now: Now, masterless_seconds: float, effects: Effects) -> None:
        """Try to become master when that is due: by election, or by starting an epoch if the quorum is lost."""
        context = self._context
        state = self._context.state
        can_campaign = self._current_campaign is None or now.seconds > self._current_campaign.deadline
        # The successor in a leadership transfer campaigns without waiting for a timeout.
        if state.successor == context.node_id and context.follower.link.has_caught_up:
            if can_campaign:
                self._campaign(now, effects, pre_vote=True)
            return
        if self._would_lose_to_rival(now.seconds):  # a live master in another epoch would depose this node at once
            return
        if masterless_seconds > self._takeover_timeout_seconds(now.seconds) and self._should_take_over(now.seconds):
            self._start_epoch(now, effects, "a majority of voters is unreachable")
        elif context.node_id in state.voters and masterless_seconds > self._election_timeout_seconds() and can_campaign:
            self._campaign(now, effects, pre_vote=True)

    def _would_lose_to_rival(self, now: float) -> bool:
        """Return whether this node, if elected, would have to step down for a live master of an earlier epoch.

        Between masters of different epochs, the one with more followers wins, and the earlier master wins a tie.
        Without this check, a node that the rival cannot hear would be elected and step down again in an endless loop.
        """
        membership = self._context.membership
        own_epoch = term_epoch(self.term)
        live_peers = [peer for node_id, peer in membership.peers.items() if membership.is_alive(node_id, now)]
        # A master counts itself as a follower. Any other node has a follower count of 0.
        followers_if_elected = 1 + sum(term_epoch(peer.term) == own_epoch for peer in live_peers)
        rivals = (peer for peer in live_peers if peer.follower_count and term_epoch(peer.term) < own_epoch)
        return any(rival.follower_count >= followers_if_elected for rival in rivals)

    def _is_unfit_to_lead(self, now: float) -> bool:
        """Return whether this node cannot write or send its log, and another member could become master instead."""
        context = self._context
        voters = self._context.state.voters
        if self._can_lead(context.node_id):
            return False
        fit_peers = {peer for peer in self._list_live_peers(now) if self._can_lead(peer)}
        if context.state.is_strict:
            return 2 * len(fit_peers & set(voters)) > len(voters)  # a replacement needs a majority of fit voters
        return bool(fit_peers)

    def _can_lead(self, node_id: str) -> bool:
        return self._context.conditions.can_lead(node_id, self._context.state)

    def _list_live_peers(self, now: float) -> list[str]:
        """Return the other members that are alive and are not clients."""
        context = self._context
        members = self._context.membership
        alive = (peer for peer in context.state.nodes if peer != context.node_id and members.is_alive(peer, now))
        return [peer for peer in alive if not members.peers[peer].is_client]

    def _takeover_timeout_seconds(self, now: float) -> float:
        """Return how long this node waits without a master before it may take over without an election.

        The wait is shorter if the master has resigned and this node is fit to replace it.
        """
        context = self._context
        master = self._context.state.master
        # A master steps down by itself when it becomes unfit to lead, for example because its disk has failed.
        has_master_resigned = context.membership.is_alive(master, now) and not self._can_lead(master)
        if has_master_resigned and self._can_lead(context.node_id):
            return TRANSFER_TIMEOUT_SECONDS
        return LOST_SECONDS

    def _election_timeout_seconds(self) -> float:
        """Return how long this voter waits without a master before it campaigns. Voters take turns in ID order."""
        state = self._context.state
        if len(state.voters) == 1 and not state.successor:
            return SOLE_VOTER_TIMEOUT_SECONDS
        # The previous master campaigns last, because it was just unreachable.
        campaign_order = sorted(state.voters, key=lambda node_id: (node_id == state.master, node_id))
        base_timeout = TRANSFER_TIMEOUT_SECONDS if state.successor else SUSPECT_SECONDS
        return base_timeout + ELECTION_STAGGER_SECONDS * campaign_order.index(self._context.node_id)

    # Votes -------------------------------------------------------------------------------------------------------

    def _campaign(self, now: Now, effects: Effects, *, pre_vote: bool) -> None:
        """Start a round of voting or pre-voting, in which this node votes for itself."""
        context = self._context
        state = self._context.state
        term = self._choose_campaign_term()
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
            self._persist_vote(term, context.node_id, effects)
        self._request_votes(campaign, voters_to_ask, effects)
        self._tally_votes(now, effects)

    def _choose_campaign_term(self) -> int:
        """Return the next term of this epoch that neither this node nor a voter is known to have reached."""
        if term_epoch(self._highest_voter_term) != term_epoch(self.term):
            return self.term + 1  # ignore that voter's term, because an election cannot move to another epoch
        return max(self.term, self._highest_voter_term) + 1

    def _request_votes(self, campaign: _Campaign, voters: Collection[str], effects: Effects) -> None:
        """Send the campaign's vote request to each of `voters` that is another node with a known address."""
        context = self._context
        state = self._context.state
        request = VoteRequest(
            term=campaign.term, last_term=state.term, last_index=state.index, is_pre_vote=campaign.pre_vote
        )
        addresses = context.membership.peer_addresses(state, context.node_id)
        # Also ask peers that are not members. In a strict (quorum-only) cluster, a node that was removed for being
        # unreachable remains a voter, and it cannot rejoin until a master is elected.
        addresses |= {node_id: peer.address for node_id, peer in context.membership.peers.items() if peer.address}
        for node_id, address in addresses.items():
            if node_id in voters:
                context.follower.send_request(address, request, effects)

    def _persist_vote(self, term: int, candidate: str, effects: Effects) -> None:
        self.last_vote = effects.vote = Vote(term=term, candidate=candidate)

    def handle_vote_request(
        self, request: RequestReceived, body: VoteRequest, now: Now, effects: Effects
    ) -> VoteResponse:
        """Grant or deny a vote or pre-vote, and tell the candidate this node's current term (in `voter_term`).

        A master steps down when it grants either.
        """
        candidate = request.envelope.source
        is_pre_vote = body.is_pre_vote
        granted = self._may_vote_for(candidate, body, now.seconds)
        if granted and not is_pre_vote:
            self._persist_vote(body.term, candidate, effects)
            self._current_campaign = None
        if granted and self._context.is_master:
            self._transitions.step_down(_UNKNOWN_MASTER_ADDRESS, now, effects)
        return VoteResponse(term=body.term, is_pre_vote=is_pre_vote, granted=granted, voter_term=self.term)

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
            # One vote per term: the term is new, or the request repeats the one that was granted.
            and (body.term > self.term or self.last_vote == Vote(term=body.term, candidate=candidate))
        )

    def handle_vote_response(self, source: str, body: VoteResponse, now: Now, effects: Effects) -> None:
        """Remember the voter's current term, and count its vote if it was granted for the current round."""
        voter_term = body.voter_term
        is_pre_vote = body.is_pre_vote
        self._highest_voter_term = max(self._highest_voter_term, voter_term)
        campaign = self._current_campaign
        if campaign is None or not body.granted:
            return
        if body.term == campaign.term and is_pre_vote == campaign.pre_vote:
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
            if self._is_majority(campaign.votes | {outgoing_master}):
                self._request_votes(campaign, [outgoing_master], effects)
            return
        if not self._is_majority(campaign.votes):
            return
        self._current_campaign = None
        if campaign.term <= self._context.log.term:
            return  # another node already started this term or a later one
        if campaign.pre_vote:
            self._campaign(now, effects, pre_vote=False)
        else:
            effects.journal.append(JournalEntry("elected", {"term": campaign.term, "voters": len(campaign.votes)}))
            self._transitions.become_master(campaign.term, now, effects)
            is_transfer = bool(self._context.state.successor)
            if is_transfer:
                self._progress.next_heartbeat_at = now.seconds  # the former master is waiting for this heartbeat

    def _is_majority(self, node_ids: set[str]) -> bool:
        voters = self._context.state.voters
        return 2 * len(node_ids & set(voters)) > len(voters)

    # Epochs ------------------------------------------------------------------------------------------------------

    def _check_quorum(self, now: Now, effects: Effects, *, was_suspended: bool) -> None:
        """As master, react to a lasting loss of the quorum, or to waking from a long suspend.

        Without a quorum, the master of a strict (quorum-only) cluster steps down. Any other master keeps the cluster
        available by starting an epoch in which it is the only voter. A master that was suspended steps down, because it
        may have been replaced.
        """
        context = self._context
        if was_suspended and len(context.state.nodes) > 1:
            self._transitions.step_down_after_suspend(now, effects)
            return
        is_term_starting = not context.term_started  # followers cannot join a term before it has its first record
        if self._progress.has_quorum(now.seconds) or is_term_starting:
            context.record_master_contact(now.seconds)  # resets `seconds_without_quorum`
            return
        seconds_without_quorum = now.seconds - context.last_master_contact
        if context.state.is_strict:
            if seconds_without_quorum > STRICT_STEP_DOWN_SECONDS:
                self._transitions.step_down(_UNKNOWN_MASTER_ADDRESS, now, effects)
        elif seconds_without_quorum > LOST_SECONDS:
            self._start_epoch(now, effects, "quorum was lost")

    def _should_take_over(self, now: float) -> bool:
        """Return whether to start an epoch: the quorum is lost, and this node outranks every live peer.

        A client node never takes over: it holds no models, so it would only build a log that competes with the
        cluster's when it returns.
        """
        context = self._context
        if context.state.is_strict or context.facts.is_client:
            return False
        live_peers = self._list_live_peers(now)
        if self._has_electable_quorum(live_peers):
            return False

        def rank(node_id: str, last_term: int, last_index: int) -> _TakeoverRank:
            can_vote = context.state.nodes[node_id].facts.votes is not False
            return _TakeoverRank(self._can_lead(node_id), last_term, last_index, can_vote, node_id)

        own_rank = rank(context.node_id, context.state.term, context.state.index)
        peers = context.membership.peers
        return all(own_rank > rank(peer, peers[peer].term, peers[peer].head) for peer in live_peers)

    def _has_electable_quorum(self, live_peers: list[str]) -> bool:
        """Return whether a majority of the voters is alive, is in this node's epoch and can lead."""
        state = self._context.state
        peers = self._context.membership.peers
        same_epoch_peers = (peer for peer in live_peers if term_epoch(peers[peer].term) == term_epoch(state.term))
        same_epoch_nodes = {self._context.node_id, *same_epoch_peers}
        fit_voters = [voter for voter in state.voters if voter in same_epoch_nodes and self._can_lead(voter)]
        return 2 * len(fit_voters) > len(state.voters)

    def _start_epoch(self, now: Now, effects: Effects, reason: str) -> None:
        """Become master and sole voter, without an election, in an epoch above every known term."""
        context = self._context
        highest_term = max([self.term, *(peer.term for peer in context.membership.peers.values())])
        effects.journal.append(JournalEntry("took over", {"why": reason}))
        context.record_master_contact(now.seconds)
        self._transitions.become_master(next_epoch_term(highest_term, context.node_id), now, effects, sole_voter=True)

    # Two masters -------------------------------------------------------------------------------------------------

    def handle_peer_heartbeat(self, envelope: Envelope, heartbeat: PeerHeartbeat, now: Now, effects: Effects) -> None:
        """As master, check a peer's heartbeat for a rival. As follower, check it for a new master to follow."""
        context = self._context
        if context.is_master:
            self._check_for_rival(envelope.source, heartbeat, now, effects)
            return
        self._rival_followers.clear()  # only a master tracks the followers of rivals
        context.follower.add_peer(heartbeat.address)
        if heartbeat.follower_count:  # the sender is a master
            # A later term wins only within an epoch. A master in a higher epoch may still lose to the current master.
            supersedes_master = heartbeat.term > self.term and term_epoch(heartbeat.term) == term_epoch(self.term)
            replaces_lost_master = heartbeat.term >= self.term and not self.has_master(now.seconds)
            if supersedes_master or replaces_lost_master:
                context.record_master_contact(now.seconds)
                context.follower.contact_master(heartbeat.address, effects)

    def _check_for_rival(self, source: str, heartbeat: PeerHeartbeat, now: Now, effects: Effects) -> None:
        """As master, track whether the peer `source` follows a rival, and resolve any conflict with that peer."""
        if self._follows_unheard_rival(source, heartbeat):
            return  # a conflict cannot be resolved with a rival whose heartbeats never arrive here
        follows_this_master = heartbeat.term == self._context.log.term
        if follows_this_master:
            self._rival_followers.discard(source)
        if self._is_from_follower_in_higher_epoch(heartbeat):
            self._rival_followers.add(source)
        self.resolve_master_conflict(source, heartbeat, now, effects)

    def _follows_unheard_rival(self, source: str, heartbeat: PeerHeartbeat) -> bool:
        """Return whether the peer `source` follows a rival whose own heartbeats do not reach this master.

        When a peer first follows a rival, this master starts a higher epoch to win that peer back. If the peer then
        appears in a still higher epoch, the rival has done the same. The two masters would keep this up forever.
        """
        has_followed_rival_before = source in self._rival_followers
        return has_followed_rival_before and self._is_from_follower_in_higher_epoch(heartbeat)

    def _is_from_follower_in_higher_epoch(self, heartbeat: PeerHeartbeat) -> bool:
        """Return whether the sender is a follower in a higher epoch than the term that this master has started."""
        context = self._context
        is_follower = heartbeat.follower_count == 0  # only a master has a follower count
        return is_follower and context.term_started and term_epoch(heartbeat.term) > term_epoch(context.log.term)

    def resolve_master_conflict(self, source: str, other: Hello | PeerHeartbeat, now: Now, effects: Effects) -> None:
        """As master, check the message `other` from the peer `source` for a conflict, and step down if the peer wins.

        Within one epoch, the higher term wins, as in Raft. Across epochs, the master with more followers wins.
        """
        if not self._context.term_started:
            return  # this master has not yet proposed the first record of its term
        own_term = self._context.log.term
        is_peer_term_higher = other.term > own_term
        is_peer_master = other.follower_count != 0
        if term_epoch(other.term) != term_epoch(own_term):
            if is_peer_master or is_peer_term_higher:
                self._resolve_epoch_conflict(source, other, now, effects)
        elif is_peer_term_higher:
            # Make this node's next campaign start above the peer's term, or the peer would depose it again.
            self._highest_voter_term = max(self._highest_voter_term, other.term)
            self._transitions.step_down(other.address, now, effects)

    def _resolve_epoch_conflict(self, peer_id: str, message: Hello | PeerHeartbeat, now: Now, effects: Effects) -> None:
        """Step down for a peer in another epoch, or else remain master in a term that the peer can follow."""
        if not self._outranks_other_epoch(message, now.seconds):
            self._transitions.step_down(message.address, now, effects)
        elif message.term > self._context.log.term:
            # This node goes on as master. The peer never follows a lower term, so start an epoch above the peer's.
            effects.journal.append(JournalEntry("goes on", {"why": f"takes precedence over node {peer_id}"}))
            self._transitions.become_master(next_epoch_term(message.term, self._context.node_id), now, effects)

    def _outranks_other_epoch(self, other: Hello | PeerHeartbeat, now: float) -> bool:
        """Return whether this master wins a conflict with a peer in another epoch.

        The node with more followers wins. On a tie, the node that became master in the lower (earlier) term wins. The
        current terms are not compared, because either node may have raised its term on seeing the other.
        """
        own_group_size = len(self._progress.match_indexes(now))  # this master and its live followers
        peer_group_size = other.follower_count  # the peer and its live followers, or 0 if the peer is not a master
        if own_group_size != peer_group_size:
            return own_group_size > peer_group_size
        peer_master_since_term = other.since
        return self._context.master_since_term < peer_master_since_term
