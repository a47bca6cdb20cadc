"""Transitions between the master and follower roles."""

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import Effects, JournalEntry, Now, Subscribe
from exo_cli.engine.core.consensus.master import Mastery
from exo_cli.engine.core.consensus.progress import Replication
from exo_cli.engine.core.consensus.proposals import Askers
from exo_cli.engine.core.events import By, MajorityRequired, TermStarted, VotersChanged
from exo_cli.engine.core.ids import derived
from exo_cli.engine.core.protocol.commands import Submission


class Reign:
    """Changes this node's role and carries pending commands over to the new master."""

    def __init__(self, context: ReplicaContext, mastery: Mastery, askers: Askers, replication: Replication) -> None:
        """Connect to the components that a role change affects."""
        self._context = context
        self._mastery = mastery
        self._askers = askers
        self._replication = replication
        self._is_alone = True

    def begin(self, term: int, now: Now, effects: Effects, *, alone: bool = False) -> None:
        """Start a term as master and decide all pending commands. `sole_voter` removes the other voters."""
        context = self._context
        context.master_since = context.follower.since = context.master_since if context.is_master else term
        context.consensus.take_over(term)
        context.tentative, self._is_alone = context.state.copy(), alone
        peers = context.membership.addresses(context.state, context.node_id)
        context.membership.expect(peers, now.seconds)
        effects.messages += [Subscribe(address, "gossip") for address in peers.values()]
        self.write_beginning(now, effects)
        self._askers.lead(context.state.index)
        pending = [*self._said_again(context.state.index), *context.follower.outbox]
        context.follower.outbox = []
        for submission in {queued.command_id: queued for queued in pending}.values():
            self._mastery.decide(submission, now, effects)

    def write_beginning(self, now: Now, effects: Effects) -> None:
        """Propose the first records of the term. Called again if their append fails."""
        context, by = self._context, By(node=self._context.node_id)
        id_parts = (context.node_id, str(context.incarnation), now.at.isoformat())
        cluster_id = context.state.cluster_id or derived("c", *id_parts)
        self._replication.begin()
        context.propose([TermStarted(master=context.node_id, cluster_id=cluster_id)], by, now, effects)
        if self._is_alone and context.tentative.voters != (context.node_id,):
            context.propose([VotersChanged(voters=(context.node_id,))], by, now, effects)
        if context.facts.founds_strict and not context.tentative.is_strict:
            if len(context.tentative.nodes) < 2:
                context.propose([MajorityRequired()], by, now, effects)
            else:
                effects.journal.append(
                    JournalEntry("not strict", {"why": "--strict only applies when creating a cluster"})
                )
        self._mastery.report_myself(now, effects)

    def step_down(self, address: str, now: Now, effects: Effects) -> None:
        """Become a follower and look for the new master, starting at `address` if it is not empty."""
        context = self._context
        effects.journal.append(JournalEntry("stepped down", {"address": address, "term": context.consensus.term}))
        context.consensus.step_down()
        context.led(now.seconds)
        peers = context.membership.addresses(context.state, context.node_id)
        context.follower.step_down(peers.values(), context.state.index + 1)
        context.reports.take_postponed()  # they are resubmitted to the new master
        self._mastery.step_down()
        context.follower.outbox = self._askers.step_down(effects)
        context.follower.turn_to(address, effects)

    def hand_in_again(self, after: int, now: Now, effects: Effects) -> None:
        """Send a new master the reports it may lack beyond `after_index`, ahead of other queued commands."""
        follower = self._context.follower
        reports = {submission.command_id: submission for submission in self._said_again(after)}
        others = (submission for submission in follower.outbox if submission.command_id not in reports)
        follower.outbox = [*reports.values(), *others]
        follower.submit(now, effects)

    def _said_again(self, after: int) -> list[Submission]:
        """Mark the reports logged beyond `after_index` as unacknowledged, and return all pending reports."""
        for report in self._context.reports.doubted(after):
            self._context.tending.doubted(report)
        return self._context.reports.again(after)
