"""Transitions between the master and follower roles.

A "report" is a command that tells the master a node's own status.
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

    def _choose_seniority(self, term: int, sole_voter: bool) -> int:
        """Return the term since which this node claims to be master. The lower one wins a tie between two masters."""
        context = self._context
        has_woken = context.state.term == self._suspended_term
        if not has_woken and context.protocol_version < 4:  # Version 4 added the rules for the other cases.
            return term
        has_restarted = not context.is_member and len(context.state.nodes) > 1  # The log lacks this incarnation.
        is_unopposed = sole_voter or len(context.state.voters) == 1
        if has_woken or (has_restarted and is_unopposed):
            # The network may not be up yet, and another node may have taken over in the next epoch.
            # Claim the epoch after that, so that this node loses the tie.
            takeover_term = next_epoch_term(term, context.node_id)
            return next_epoch_term(takeover_term, context.node_id)
        if context.state.master == context.node_id:
            # This node stepped down but has not reached the winner yet, so it must not gain seniority.
            return max(term, context.master_since_term)
        return term

    def propose_term_start(self, now: Now, effects: Effects) -> None:
        """Propose `TermStarted`, any change of voters or quorum mode, and a node report. Also used for retries."""
        context = self._context
        by = By(node=self._context.node_id)
        id_parts = (context.node_id, str(context.incarnation), now.at.isoformat())
        cluster_id = context.state.cluster_id or derive_id("c", *id_parts)
        self._progress.mark_config_change()
        context.propose([TermStarted(master=context.node_id, cluster_id=cluster_id)], by, now, effects)
        if self._is_sole_voter and context.tentative.voters != (context.node_id,):
            context.propose([VotersChanged(voters=(context.node_id,))], by, now, effects)
        if context.facts.founds_strict and not context.tentative.is_strict:  # This node was started with --strict.
            if len(context.tentative.nodes) < 2:  # no other node has joined yet
                context.propose([MajorityRequired()], by, now, effects)
            else:
                effects.journal.append(
                    JournalEntry("not strict", {"why": "--strict only applies when creating a cluster"})
                )
        self._master_role.report_node(now, effects)

    def step_down(self, address: str, now: Now, effects: Effects) -> None:
        """Become a follower and look for the new master, starting at `address` if it is not empty."""
        context = self._context
        effects.journal.append(JournalEntry("stepped down", {"address": address, "term": context.log.term}))
        context.log.step_down()
        context.record_master_contact(now.seconds)
        peers = context.membership.peer_addresses(context.state, context.node_id)
        context.follower.step_down(peers.values(), next_index=context.state.index + 1)
        context.reports.take_postponed()  # drop the retry queue; the reports are resubmitted to the new master
        self._master_role.step_down()
        context.follower.outbox = self._proposals.step_down(effects)
        context.follower.contact_master(address, effects)

    def step_down_after_suspend(self, now: Now, effects: Effects) -> None:
        """Step down after a suspend, and arrange to lose a tie against any master that took over meanwhile."""
        context = self._context
        if context.protocol_version >= 2:
            self._suspended_term = context.state.term
            context.follower.follower_count = 0  # or this tick's `Hello` would claim the former followers
        self.step_down("", now, effects)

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
