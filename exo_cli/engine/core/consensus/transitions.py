"""Reigns: this node begins a term as master, steps down, or goes on under another master."""

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import Effects, JournalEntry, Now, Subscribe
from exo_cli.engine.core.consensus.master import Mastery
from exo_cli.engine.core.consensus.progress import Replication
from exo_cli.engine.core.consensus.proposals import Askers
from exo_cli.engine.core.events import By, MajorityRequired, TermStarted, VotersChanged
from exo_cli.engine.core.ids import derived
from exo_cli.engine.core.protocol.commands import Submission


class Reign:
    """See the module."""

    def __init__(self, context: ReplicaContext, mastery: Mastery, askers: Askers, replication: Replication) -> None:
        """`_is_alone`: in this node's own term no other node votes at first."""
        self._context = context
        self._mastery = mastery
        self._askers = askers
        self._replication = replication
        self._is_alone = True

    def begin(self, term: int, now: Now, effects: Effects, *, alone: bool = False) -> None:
        """Be master of a term, `alone`: with no other voter. What waited for a master is decided here."""
        context = self._context
        context.master_since = context.follower.since = context.master_since if context.is_master else term
        context.consensus.take_over(term)
        context.tentative, self._is_alone = context.state.copy(), alone
        others = context.membership.addresses(context.state, context.node_id)
        context.membership.expect(others, now.seconds)
        effects.messages += [Subscribe(address, "gossip") for address in others.values()]
        self.write_beginning(now, effects)
        self._askers.lead(context.state.index)
        waiting = [*self._said_again(context.state.index), *context.follower.outbox]
        context.follower.outbox = []
        for submission in {each.command_id: each for each in waiting}.values():
            self._mastery.decide(submission, now, effects)

    def write_beginning(self, now: Now, effects: Effects) -> None:
        """The first records of the term; again, when the disk did not take them."""
        context, by = self._context, By(node=self._context.node_id)
        made_of = (context.node_id, str(context.incarnation), now.at.isoformat())
        cluster_id = context.state.cluster_id or derived("c", *made_of)
        self._replication.begin()
        context.propose([TermStarted(master=context.node_id, cluster_id=cluster_id)], by, now, effects)
        if self._is_alone and context.tentative.voters != (context.node_id,):
            context.propose([VotersChanged(voters=(context.node_id,))], by, now, effects)
        if context.facts.founds_strict and not context.tentative.is_strict:
            if len(context.tentative.nodes) < 2:
                context.propose([MajorityRequired()], by, now, effects)
            else:
                effects.journal.append(
                    JournalEntry("not strict", {"why": "--strict is for the node that founds a cluster"})
                )
        self._mastery.report_myself(now, effects)

    def step_down(self, address: str, now: Now, effects: Effects) -> None:
        """Follow the master that is there, or whom the node at this address knows."""
        context = self._context
        effects.journal.append(JournalEntry("stepped down", {"address": address, "term": context.consensus.term}))
        context.consensus.step_down()
        context.led(now.seconds)
        peers = context.membership.addresses(context.state, context.node_id)
        context.follower.step_down(peers.values(), context.state.index + 1)
        context.reports.take_postponed()  # they are handed in to whoever is master
        self._mastery.step_down()
        context.follower.outbox = self._askers.step_down(effects)
        context.follower.turn_to(address, effects)

    def hand_in_again(self, after: int, now: Now, effects: Effects) -> None:
        """Another master leads, and what this log had behind `after` may not be in its own."""
        follower = self._context.follower
        reports = {each.command_id: each for each in self._said_again(after)}
        others = (each for each in follower.outbox if each.command_id not in reports)
        follower.outbox = [*reports.values(), *others]
        follower.submit(now, effects)

    def _said_again(self, after: int) -> list[Submission]:
        """The reports that another master may not have, since this log had them behind `after`; none of them counts."""
        for report in self._context.reports.doubted(after):
            self._context.tending.doubted(report)
        return self._context.reports.again(after)
