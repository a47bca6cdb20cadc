"""Transitions between the master and follower roles."""

from dataclasses import dataclass

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import Effects, JournalEntry, Now, Subscribe
from exo_cli.engine.core.consensus.master import MasterRole
from exo_cli.engine.core.consensus.progress import ProgressTracker
from exo_cli.engine.core.consensus.proposals import PendingProposals
from exo_cli.engine.core.consensus.terms import next_epoch_term, next_term
from exo_cli.engine.core.events import By, MajorityRequired, TermStarted, VotersChanged
from exo_cli.engine.core.ids import derive_id


@dataclass(eq=False)
class RoleTransitions:
    """Changes this node's role and carries pending commands over to the new master.

    `_is_sole_voter` is whether this node has chosen to start its term as the only voter.
    """

    _context: ReplicaContext
    _master_role: MasterRole
    _proposals: PendingProposals
    _progress: ProgressTracker
    _is_sole_voter: bool = True
    _suspended_term: int | None = None

    def become_master(self, term: int, now: Now, effects: Effects, *, sole_voter: bool = False) -> None:
        """Start a term as master. `sole_voter` removes the other voters."""
        context = self._context
        if not context.is_master:
            context.master_since_term = self._choose_master_since_term(term, sole_voter)
            context.follower.master_since_term = context.master_since_term  # It sends this node's `Hello`.
        context.log.become_master(term)
        context.record_master_contact(now.seconds)
        context.discard_tentative()
        self._is_sole_voter = sole_voter
        peers = context.membership.peer_addresses(context.state, context.node_id)
        context.membership.track(peers, now.seconds)
        effects.messages += [Subscribe(address, "gossip") for address in peers.values()]
        self.propose_term_start(now, effects)
        # The previous master may have acknowledged commands that never reached this log.
        self._proposals.discard_results_after(context.state.index)

    def bootstrap(self, now: Now, effects: Effects) -> None:
        """Start the next term without an election, as a node that knows of no other member."""
        self.become_master(next_term(self._context.log.term, self._context.nonce), now, effects, sole_voter=True)

    def _choose_master_since_term(self, term: int, is_unelected: bool) -> int:
        """Return the term since which this node claims to be master. The lower claim wins a tie between two masters."""
        context = self._context
        state = context.state
        # Asking peers for votes would have revealed another master, because its followers would have refused.
        has_asked_no_peer = len(state.nodes) > 1 and (is_unelected or len(state.voters) == 1)
        has_restarted = not context.is_member
        if state.term == self._suspended_term or (has_restarted and has_asked_no_peer):
            # Another node may have started the next epoch meanwhile, and should stay.
            return next_epoch_term(next_epoch_term(term, context.epoch_tag), context.epoch_tag)
        return max(term, context.master_since_term) if state.master == context.node_id else term

    def propose_term_start(self, now: Now, effects: Effects) -> None:
        """Propose the first records of this master's term. This is called again if appending those records fails."""
        context = self._context
        author = By(node=context.node_id)
        unique_parts = (context.node_id, str(context.incarnation), now.at.isoformat())  # node, restart count and time
        cluster_id = context.state.cluster_id or derive_id("c", *unique_parts)  # A new cluster has no ID yet.
        self._progress.mark_config_change()  # Later voter changes must wait until `TermStarted` is replicated.
        changes_voters = self._is_sole_voter and context.state.voters != (context.node_id,)
        is_takeover = changes_voters and bool(context.state.voters)
        started = TermStarted(master=context.node_id, cluster_id=cluster_id, is_takeover=is_takeover)
        context.propose([started], author, now, effects)
        if changes_voters:
            context.propose([VotersChanged(voters=(context.node_id,))], author, now, effects)  # Drop the other voters.
        if context.facts.founds_strict and not context.tentative.is_strict:
            if len(context.tentative.nodes) < 2:
                context.propose([MajorityRequired()], author, now, effects)
            else:
                reason = "--strict only applies when creating a cluster"
                effects.journal.append(JournalEntry("not strict", {"why": reason}))

    def step_down(self, address: str, now: Now, effects: Effects) -> None:
        """Become a follower and look for the new master, starting at `address` if it is not empty."""
        context = self._context
        effects.journal.append(JournalEntry("stepped down", {"address": address, "term": context.log.term}))
        context.log.step_down()  # From here on, `context.is_master` is False.
        context.log.term = context.state.term  # No voter would follow it into an epoch that it could not log.
        context.record_master_contact(now.seconds)  # Restart the election timer, to avoid campaigning at once.
        peers = context.membership.peer_addresses(context.state, context.node_id)
        context.follower.step_down(peers.values(), next_index=context.state.index + 1)  # Start seeking a master.
        self._master_role.step_down()
        context.follower.outbox = self._proposals.step_down(effects)
        context.follower.contact_master(address, effects)

    def step_down_after_suspend(self, now: Now, effects: Effects) -> None:
        """Step down after this machine has slept, because another node may have become master meanwhile."""
        context = self._context
        self._suspended_term = context.state.term
        # Each `Hello` handshake reports this count, which must not include the followers from before the sleep.
        context.follower.follower_count = 0
        self.step_down(address="", now=now, effects=effects)  # The new master's address is not known.
