"""Reigns: this node begins a term as master, steps down, or goes on under another master."""

from typing import TYPE_CHECKING

from exo_cli.engine.core.consensus.effects import Effects, Follow, Note, Now
from exo_cli.engine.core.events import By, MajorityRequired, TermStarted, VotersChanged
from exo_cli.engine.core.ids import derived
from exo_cli.engine.core.protocol.commands import Submission

if TYPE_CHECKING:
    from exo_cli.engine.core.consensus.replica import Replica


class Reign:
    """See the module. It works on its replica's machines."""

    def __init__(self, replica: "Replica") -> None:
        """`_is_alone`: in this node's own term no other node votes at first. `since`: the term in which it became
        master, though it may have begun others after it.
        """
        self._replica = replica
        self._is_alone = True
        self.since = -1

    def begin(self, term: int, now: Now, effects: Effects, *, alone: bool = False) -> None:
        """Be master of a term, `alone`: with no other voter. What waited for a master is decided here."""
        replica = self._replica
        self.since = replica.follower.since = self.since if replica.is_master else term
        replica.consensus.take_over(term)
        replica.tentative, self._is_alone = replica.state.copy(), alone
        others = replica.membership.addresses(replica.state, replica.node_id)
        replica.membership.expect(others, now.seconds)
        effects.send += [Follow(address, "gossip") for address in others.values()]
        self.write_beginning(now, effects)
        replica.askers.lead(replica.state.index)
        waiting = [*self._said_again(replica.state.index), *replica.follower.outbox]
        replica.follower.outbox = []
        for submission in {each.command_id: each for each in waiting}.values():
            replica.mastery.decide(submission, now, effects)

    def write_beginning(self, now: Now, effects: Effects) -> None:
        """The first records of the term; again, when the disk did not take them."""
        replica, by = self._replica, By(node=self._replica.node_id)
        made_of = (replica.node_id, str(replica.incarnation), now.at.isoformat())
        cluster_id = replica.state.cluster_id or derived("c", *made_of)
        replica.replication.begin()
        replica.propose([TermStarted(master=replica.node_id, cluster_id=cluster_id)], by, now, effects)
        if self._is_alone and replica.tentative.voters != (replica.node_id,):
            replica.propose([VotersChanged(voters=(replica.node_id,))], by, now, effects)
        if replica.facts.founds_strict and not replica.tentative.is_strict:
            if len(replica.tentative.nodes) < 2:
                replica.propose([MajorityRequired()], by, now, effects)
            else:
                effects.note.append(Note("not strict", {"why": "--strict is for the node that founds a cluster"}))
        replica.report_myself(now, effects)

    def step_down(self, address: str, now: Now, effects: Effects) -> None:
        """Follow the master that is there, or whom the node at this address knows."""
        replica = self._replica
        effects.note.append(Note("stepped down", {"address": address, "term": replica.consensus.term}))
        replica.consensus.step_down()
        replica.election.led(now.seconds)
        peers = replica.membership.addresses(replica.state, replica.node_id)
        replica.follower.step_down(peers.values(), replica.state.index + 1)
        replica.reports.take_postponed()  # they are handed in to whoever is master
        replica.mastery.step_down()
        replica.follower.outbox = replica.askers.step_down(effects)
        replica.follower.turn_to(address, effects)

    def hand_in_again(self, after: int, now: Now, effects: Effects) -> None:
        """Another master leads, and what this log had behind `after` may not be in its own."""
        follower = self._replica.follower
        reports = {each.command_id: each for each in self._said_again(after)}
        others = (each for each in follower.outbox if each.command_id not in reports)
        follower.outbox = [*reports.values(), *others]
        follower.submit(now, effects)

    def _said_again(self, after: int) -> list[Submission]:
        """The reports that another master may not have, since this log had them behind `after`; none of them counts."""
        for report in self._replica.reports.doubted(after):
            self._replica.tending.doubted(report)
        return self._replica.reports.again(after)
