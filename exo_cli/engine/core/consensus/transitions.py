"""Transitions between the master and follower roles.

A "report" is a command that tells the master a node's own status. `context.state` is the committed state, and
`context.tentative` also has the proposed records that are not yet durable.

A "strict" cluster works only with a majority of its voters. In any other cluster, a node can take over without an
election by starting a new "epoch", which is a range of terms above all earlier ones. Two rival masters can result.
The master with more followers stays. On a tie, the one with the lower `master_since_term` (its "seniority") stays.
Checks of `protocol_version` keep the behavior of older releases, so that their recordings rerun unchanged.
"""

from dataclasses import dataclass

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import Effects, JournalEntry, Now, Subscribe
from exo_cli.engine.core.consensus.master import MasterRole
from exo_cli.engine.core.consensus.progress import ProgressTracker
from exo_cli.engine.core.consensus.proposals import PendingProposals
from exo_cli.engine.core.consensus.terms import next_epoch_term
from exo_cli.engine.core.events import By, MajorityRequired, TermStarted, VotersChanged
from exo_cli.engine.core.ids import derive_id
from exo_cli.engine.core.protocol.commands import Submission

_FIRST_PROTOCOL_THAT_YIELDS_AFTER_SUSPEND = 2
_FIRST_PROTOCOL_THAT_YIELDS_AFTER_RESTART = 4


@dataclass(eq=False)
class RoleTransitions:
    """Changes this node's role and carries pending commands over to the new master."""

    _context: ReplicaContext
    _master_role: MasterRole
    _proposals: PendingProposals
    _progress: ProgressTracker
    _is_sole_voter: bool = True
    _suspended_term: int | None = None

    def become_master(self, term: int, now: Now, effects: Effects, *, sole_voter: bool = False) -> None:
        """Start a term as master and decide all pending commands. `sole_voter` removes the other voters."""
        context = self._context
        if not context.is_master:
            context.master_since_term = self._choose_seniority(term, sole_voter)
            context.follower.master_since_term = context.master_since_term  # It sends this node's `Hello`.
        context.log.become_master(term)
        context.discard_tentative()
        self._is_sole_voter = sole_voter
        peers = context.membership.peer_addresses(context.state, context.node_id)
        context.membership.track(peers, now.seconds)
        effects.messages += [Subscribe(address, "gossip") for address in peers.values()]
        self.propose_term_start(now, effects)
        self._decide_pending_commands(now, effects)

    def _decide_pending_commands(self, now: Now, effects: Effects) -> None:
        """Decide the reports and commands that were waiting for the previous master, each only once."""
        context = self._context
        self._proposals.discard_results_after(context.state.index)
        pending = [*self._reopen_reports(context.state.index), *context.follower.outbox]
        context.follower.outbox = []
        unique = {submission.command_id: submission for submission in pending}
        for submission in unique.values():
            self._master_role.decide(submission, now, effects)

    def _choose_seniority(self, term: int, drops_other_voters: bool) -> int:
        """Return the term since which this node claims to be master. The lower claim wins a tie between two masters."""
        context = self._context
        # This node was suspended as master, and has not seen any later term since it woke.
        has_just_woken = context.state.term == self._suspended_term
        if has_just_woken:
            return self._choose_losing_seniority(term)
        if context.protocol_version < _FIRST_PROTOCOL_THAT_YIELDS_AFTER_RESTART:
            return term
        # A restarted node is not a member until the log records its new process.
        has_just_restarted = not context.is_member and len(context.state.nodes) > 1
        needed_no_peer_votes = drops_other_voters or len(context.state.voters) == 1
        if has_just_restarted and needed_no_peer_votes:
            return self._choose_losing_seniority(term)
        if context.state.master == context.node_id:
            # The log still names this node as master, so the node stepped down but never reached the new master.
            # It must not claim an earlier term than it did last time.
            return max(term, context.master_since_term)
        return term

    def _choose_losing_seniority(self, term: int) -> int:
        """Return a seniority that loses a tie against any master that took over while this node was away.

        After a wake or restart the network may still be down, so this node cannot know whether such a master exists.
        That master would have started the epoch after `term`, so this node claims one epoch later still.
        """
        term_in_takeover_epoch = next_epoch_term(term, self._context.node_id)
        return next_epoch_term(term_in_takeover_epoch, self._context.node_id)

    def propose_term_start(self, now: Now, effects: Effects) -> None:
        """Propose `TermStarted`, any change of voters or strictness, and this node's report. A retry calls this too."""
        context = self._context
        by = By(node=self._context.node_id)
        id_parts = (context.node_id, str(context.incarnation), now.at.isoformat())
        cluster_id = context.state.cluster_id or derive_id("c", *id_parts)
        self._progress.mark_config_change()  # Later voter changes must wait until `TermStarted` is replicated.
        context.propose([TermStarted(master=context.node_id, cluster_id=cluster_id)], by, now, effects)
        should_become_sole_voter = self._is_sole_voter  # The caller of `become_master` chose this.
        if should_become_sole_voter and context.tentative.voters != (context.node_id,):
            context.propose([VotersChanged(voters=(context.node_id,))], by, now, effects)
        has_strict_flag = context.facts.founds_strict  # This node was started with --strict.
        if has_strict_flag and not context.tentative.is_strict:
            if len(context.tentative.nodes) < 2:  # no other node has joined yet
                context.propose([MajorityRequired()], by, now, effects)  # This event makes the cluster strict.
            else:
                effects.journal.append(
                    JournalEntry("not strict", {"why": "--strict only applies when creating a cluster"})
                )
        self._master_role.report_node(now, effects)

    def step_down(self, address: str, now: Now, effects: Effects) -> None:
        """Become a follower and look for the new master, starting at `address` if it is not empty."""
        context = self._context
        effects.journal.append(JournalEntry("stepped down", {"address": address, "term": context.log.term}))
        context.log.step_down()  # From here on, `context.is_master` is False.
        context.record_master_contact(now.seconds)  # Restart the election timer, to avoid campaigning at once.
        peers = context.membership.peer_addresses(context.state, context.node_id)
        context.follower.step_down(peers.values(), next_index=context.state.index + 1)  # Start seeking a master.
        # Empty the local retry queue. The reports in it stay tracked, and will be resubmitted to the new master.
        context.reports.take_postponed()
        self._master_role.step_down()  # Forget the commands that were decided but not acknowledged.
        # Reject the peers' open requests. The call returns the local clients' commands, which go to the new master.
        context.follower.outbox = self._proposals.step_down(effects)
        context.follower.contact_master(address, effects)

    def step_down_after_suspend(self, now: Now, effects: Effects) -> None:
        """Step down after this machine has slept, because another node may have become master meanwhile."""
        context = self._context
        if context.protocol_version >= _FIRST_PROTOCOL_THAT_YIELDS_AFTER_SUSPEND:
            # If this node becomes master again, `_choose_seniority` sees this term and makes the node lose any tie.
            self._suspended_term = context.state.term
            # Each `Hello` handshake reports this count, which must not include the followers from before the sleep.
            context.follower.follower_count = 0
        self.step_down(address="", now=now, effects=effects)  # The new master's address is not known.

    def resubmit_reports(self, after_index: int, now: Now, effects: Effects) -> None:
        """Send a new master the reports it may lack beyond `after_index`, ahead of other queued commands."""
        follower = self._context.follower
        reports = {submission.command_id: submission for submission in self._reopen_reports(after_index)}
        other_commands = (submission for submission in follower.outbox if submission.command_id not in reports)
        follower.outbox = [*reports.values(), *other_commands]
        follower.flush_outbox(now, effects)

    def _reopen_reports(self, after_index: int) -> list[Submission]:
        """Mark the reports logged beyond `after_index` as unacknowledged, and return all pending reports."""
        for report in self._context.reports.unsettle_runner_reports(after_index):
            self._context.reconciler.unsettle_report(report)
        return self._context.reports.reopen_after(after_index)
