"""Master election and split-brain resolution.

Elections follow Raft: one vote per term, persisted before it is sent, and only for a log at least as up to date as the
voter's. Pre-vote keeps a partitioned node from disrupting the cluster when it returns.

For a leadership transfer, the log names a `successor`, which campaigns immediately. Voters whose logs name the same
successor vote for it even though a master is alive. That master is asked last for its pre-vote, and steps down when it
grants it: a record appended between the two rounds would make the successor lose a term that it has already started.

A node that cannot write its log grants no votes, and resigns as master if another member can replace it.

Unlike Raft, the cluster stays available without a quorum, because laptops sleep. After a timeout, the master or else
the node with the most up-to-date log starts a new epoch. A strict cluster waits instead. A partition can therefore have
a master on each side. When it heals, the master with more followers (on a tie, the earlier one) continues in an epoch
above both. The other steps down and reports the acknowledged commands that were rolled back.

An epoch is a range of terms (see `terms`). In messages, `trial` marks a pre-vote and `leads` is a follower count.
Checks of `protocol_version` keep the behavior of older releases, so that their recordings rerun unchanged.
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
    _overtaken_peers: set[str] = field(default_factory=set[str])  # they made this master move to a higher epoch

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
        """Check the quorum as master. Otherwise, campaign or start an epoch once the timeout expires."""
        context = self._context
        context.last_master_contact += slept_seconds  # time spent suspended does not count toward a timeout
        last_tick = self._last_tick or now
        self._last_tick = now
        if self._is_unfit_to_lead(now.seconds):
            if context.is_master:
                self._transitions.step_down("", now, effects)
            return
        if context.is_master:
            # Protocol 1 judged by `slept_seconds`, and its recordings must rerun unchanged.
            was_suspended = has_slept(last_tick, now) if context.protocol_version >= 2 else slept_seconds > LOST_SECONDS
            self._check_quorum(now, effects, was_suspended=was_suspended)
            return
        self._tick_as_follower(now, effects)

    def _tick_as_follower(self, now: Now, effects: Effects) -> None:
        """Seek leadership, unless this node is joining a cluster or another node may have its identity."""
        context = self._context
        state = context.state
        if context.node_id not in state.nodes:
            return  # not a member yet
        masterless_seconds = now.seconds - context.last_master_contact
        # A sole member that is not master is joining another cluster, so it does not campaign. The exception is when
        # a former member, which has no master either, may be waiting for this node and its newer log.
        is_awaited_by_peer = self.is_expected_master or (self.has_masterless_peer and masterless_seconds > LOST_SECONDS)
        if state.is_sole_member(context.node_id) and not is_awaited_by_peer:
            return
        if not self._identity.is_suspected_duplicate:
            self._seek_leadership(now, masterless_seconds, effects)

    def _seek_leadership(self, now: Now, elapsed: float, effects: Effects) -> None:
        """Campaign or start an epoch, if that is due after `elapsed` seconds without a master."""
        context = self._context
        state = self._context.state
        can_campaign = self._current_campaign is None or now.seconds > self._current_campaign.deadline
        is_caught_up_successor = state.successor == context.node_id and context.follower.link.phase == "following"
        if is_caught_up_successor:  # a leadership transfer does not wait for a timeout
            if can_campaign:
                self._campaign(now, effects, pre_vote=True)
            return
        if self._would_lose_to_rival(now.seconds):
            return
        if elapsed > self._takeover_timeout_seconds(now.seconds) and self._should_take_over(now.seconds):
            self._start_epoch(now, effects, "a majority of voters is unreachable")
        elif context.node_id in state.voters and elapsed > self._election_timeout_seconds() and can_campaign:
            self._campaign(now, effects, pre_vote=True)

    def _would_lose_to_rival(self, now: float) -> bool:
        """Return whether a live master of an earlier epoch has at least as many followers as this node would have.

        If elected, this node would step down at that rival's next heartbeat. Nor can it follow the rival until the
        rival has heard it and moved to a higher epoch. Over a one-way link that never happens, so every election would
        only append a useless term.
        """
        members = self._context.membership
        epoch = term_epoch(self.term)
        peers = members.peers
        # Only a master reports followers.
        rivals = [node_id for node_id, peer in peers.items() if peer.follower_count and term_epoch(peer.term) < epoch]
        if not rivals or self._context.protocol_version < 6:
            return False
        live_peers = [peer for node_id, peer in peers.items() if members.is_alive(node_id, now)]
        own_follower_count = 1 + sum(term_epoch(peer.term) == epoch for peer in live_peers)  # a master counts itself
        rival_follower_counts = (peers[rival].follower_count for rival in rivals if members.is_alive(rival, now))
        return max(rival_follower_counts, default=0) >= own_follower_count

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
        """Return how long to wait without a master before starting an epoch.

        The wait is shorter if the master is alive but unfit to lead: it has resigned and is not about to return.
        """
        context = self._context
        master = self._context.state.master
        has_resigned = context.membership.is_alive(master, now) and not self._can_lead(master)
        if has_resigned and self._can_lead(context.node_id):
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
        """Start a round of voting or pre-voting for the next term of this epoch, with this node's own vote."""
        context = self._context
        state = self._context.state
        term = self.term + 1
        if term_epoch(self._highest_voter_term) == term_epoch(self.term):
            term = max(term, self._highest_voter_term + 1)  # voters deny any term that they have already reached
        is_transfer = state.successor == context.node_id and self.has_master(now.seconds)
        outgoing_master = None
        if pre_vote and is_transfer and self._hands_over_at_pre_vote():
            outgoing_master = state.master  # it steps down when it grants the pre-vote, so `_tally_votes` asks it last
        deadline = now.seconds + CAMPAIGN_TIMEOUT_SECONDS
        self._current_campaign = _Campaign(term, pre_vote, deadline, outgoing_master, votes={context.node_id})
        if not pre_vote:
            self._persist_vote(term, context.node_id, effects)
        self._request_votes(self._current_campaign, set(state.voters) - {outgoing_master}, effects)
        self._tally_votes(now, effects)

    def _request_votes(self, campaign: _Campaign, voters: Collection[str], effects: Effects) -> None:
        """Send the campaign's vote request to each of `voters` that is another node with a known address."""
        context = self._context
        state = self._context.state
        request = VoteRequest(term=campaign.term, last_term=state.term, last_index=state.index, trial=campaign.pre_vote)
        addresses = context.membership.peer_addresses(state, context.node_id)
        if context.protocol_version >= 6:
            # Include non-members: a strict cluster's lost nodes remain voters, and cannot rejoin without a master.
            addresses |= {node_id: peer.address for node_id, peer in context.membership.peers.items() if peer.address}
        for node_id, address in addresses.items():
            if node_id in voters:
                context.follower.send_request(address, request, effects)

    def _persist_vote(self, term: int, candidate: str, effects: Effects) -> None:
        self.last_vote = effects.vote = Vote(term=term, candidate=candidate)

    def handle_vote_request(
        self, request: RequestReceived, body: VoteRequest, now: Now, effects: Effects
    ) -> VoteResponse:
        """Grant or deny a vote or pre-vote. A master that grants either steps down."""
        candidate = request.envelope.source
        is_pre_vote = body.trial
        granted = self._may_vote_for(candidate, body, now.seconds)
        if granted and not is_pre_vote:
            self._persist_vote(body.term, candidate, effects)
            self._current_campaign = None
        ends_mastership = not is_pre_vote or self._hands_over_at_pre_vote()  # older protocols wait for the vote
        if granted and ends_mastership and self._context.is_master:
            self._transitions.step_down("", now, effects)
        return VoteResponse(term=body.term, trial=is_pre_vote, granted=granted, taken=self.term)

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

    def _hands_over_at_pre_vote(self) -> bool:
        return self._context.protocol_version >= 4

    def handle_vote_response(self, source: str, body: VoteResponse, now: Now, effects: Effects) -> None:
        """Note the voter's latest term (`taken`), and count its vote if it was granted for the current round."""
        self._highest_voter_term = max(self._highest_voter_term, body.taken)
        campaign = self._current_campaign
        if campaign is not None and body.granted and (body.term, body.trial) == (campaign.term, campaign.pre_vote):
            campaign.votes.add(source)
            self._tally_votes(now, effects)

    def _tally_votes(self, now: Now, effects: Effects) -> None:
        """Advance a campaign that has a majority: from the pre-vote to the vote, or from the vote to being master."""
        campaign = self._current_campaign
        voters = self._context.state.voters
        if campaign is None or self._context.is_master:
            return
        # In a leadership transfer, count the live master in advance, and ask it once it would complete the majority.
        expected_votes = {*campaign.votes, campaign.master}  # otherwise, `master` is None, which is no voter
        has_majority = 2 * len(expected_votes & set(voters)) > len(voters)
        if not has_majority:
            return
        if campaign.master is not None and campaign.master not in campaign.votes:
            self._request_votes(campaign, [campaign.master], effects)
            return
        self._current_campaign = None
        if campaign.term <= self._context.log.term:
            return  # another node already started this term or a later one
        if campaign.pre_vote:
            self._campaign(now, effects, pre_vote=False)
        else:
            effects.journal.append(JournalEntry("elected", {"term": campaign.term, "voters": len(campaign.votes)}))
            self._transitions.become_master(campaign.term, now, effects)
            if self._context.state.successor:
                self._progress.next_heartbeat_at = now.seconds  # tell the waiting former master at once

    # Epochs ------------------------------------------------------------------------------------------------------

    def _check_quorum(self, now: Now, effects: Effects, *, was_suspended: bool) -> None:
        """Start a new epoch after losing the quorum, or step down if the cluster is strict.

        A master that wakes from a long suspend also steps down, since it may have been replaced.
        """
        context = self._context
        if was_suspended and len(context.state.nodes) > 1:
            self._transitions.step_down_after_suspend(now, effects)
            return
        if self._progress.has_quorum(now.seconds) or not context.term_started:  # only a started term needs a quorum
            context.record_master_contact(now.seconds)  # for a master, this marks when it last had its quorum
            return
        seconds_without_quorum = now.seconds - context.last_master_contact
        if context.state.is_strict:
            if seconds_without_quorum > STRICT_STEP_DOWN_SECONDS:
                self._transitions.step_down("", now, effects)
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
        """Check a peer's heartbeat for a rival master, or for a newer master to follow."""
        context = self._context
        if context.is_master:
            if not self._follows_unheard_rival(envelope.source, heartbeat):
                self.resolve_master_conflict(envelope.source, heartbeat, now, effects)
            return
        self._overtaken_peers.clear()
        context.follower.add_peer(heartbeat.address)
        if heartbeat.leads:  # the sender is a master
            is_newer_term = heartbeat.term > self.term and term_epoch(heartbeat.term) == term_epoch(self.term)
            replaces_lost_master = heartbeat.term >= self.term and not self.has_master(now.seconds)
            if is_newer_term or replaces_lost_master:
                context.record_master_contact(now.seconds)
                context.follower.contact_master(heartbeat.address, effects)

    def _follows_unheard_rival(self, source: str, heartbeat: PeerHeartbeat) -> bool:
        """Return whether to ignore a peer's heartbeat because it follows a rival that this master cannot hear.

        The first heartbeat from a higher epoch makes this master move above that epoch. If the follower is ahead again,
        its master hears this one and would answer every new epoch with another. A follower that loses that master sends
        a `Hello`, which is never ignored.
        """
        context = self._context
        if heartbeat.term == context.log.term:
            self._overtaken_peers.discard(source)  # the peer now follows this master
        if heartbeat.leads:
            return False  # the peer is itself a master, which this one hears
        is_in_higher_epoch = context.term_started and term_epoch(heartbeat.term) > term_epoch(context.log.term)
        if not is_in_higher_epoch or context.protocol_version < 5:
            return False
        was_ahead_before = source in self._overtaken_peers
        self._overtaken_peers.add(source)
        return was_ahead_before

    def resolve_master_conflict(self, source: str, other: Hello | PeerHeartbeat, now: Now, effects: Effects) -> None:
        """Step down or move to a higher epoch when a peer is a rival master or has a higher term."""
        context = self._context
        own_term = self._context.log.term
        peer_term = other.term
        is_peer_master = other.leads != 0
        has_conflict = peer_term > own_term or is_peer_master
        if not context.term_started or not has_conflict:
            return
        if term_epoch(own_term) == term_epoch(peer_term):
            remains_master = own_term >= peer_term
            if not remains_master and context.protocol_version >= 6:
                # The peer may be many failed campaigns ahead, and would depose the master of each term in between.
                self._highest_voter_term = max(self._highest_voter_term, peer_term)
        else:
            remains_master = self._outranks_other_epoch(other, now.seconds)
        if not remains_master:
            self._transitions.step_down(other.address, now, effects)
        elif peer_term > own_term:
            effects.journal.append(JournalEntry("goes on", {"why": f"takes precedence over node {source}"}))
            self._transitions.become_master(next_epoch_term(peer_term, context.node_id), now, effects)

    def _outranks_other_epoch(self, other: Hello | PeerHeartbeat, now: float) -> bool:
        """Return whether this master has more followers than a peer in another epoch, or as many and served longer."""
        own_follower_count = len(self._progress.match_indexes(now))
        peer_follower_count = other.leads  # 0 unless the peer is a master
        if own_follower_count != peer_follower_count:
            return own_follower_count > peer_follower_count
        # Compare the terms in which each became master: either may have raised its current term on seeing the other.
        return self._context.master_since_term < other.since
