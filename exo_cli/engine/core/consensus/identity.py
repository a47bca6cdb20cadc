"""Merging: two clusters that hear of each other, and which of them is given up for the other one.

By itself a node gives up no more than what it is master of when it was started alone: a cluster that never had another
node, and of which nobody wanted anything: no model, no cordon, and not that it is strict. And only for who was named to
it (`--peer`), or has its secret (`Found`). Of two such the one whose master has the lower id goes on. All else is for
people to decide.

Identity: two nodes with one id, a node that greets itself, and peers that belong elsewhere.

A copied folder makes a second node of the same id, which would order events of the same cluster again. Whoever is asked
by its own id, or by one that lives at another address, refuses; of the two the one that started later leaves. If it
could join, since the other one was asleep, that one leaves when it wakes.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from exo_cli.engine.core.consensus.effects import Asked, Effects, Follow, Found, Leave, Note, Now, Remembered, Replied
from exo_cli.engine.core.consensus.membership import SUSPECT_SECONDS
from exo_cli.engine.core.protocol.messages import Hello, Refusal, Welcome

if TYPE_CHECKING:
    from exo_cli.engine.core.consensus.replica import Replica


# A node that comes back at another address is taken for its own copy until its silence there is noticed.
DOUBLED_SECONDS = SUSPECT_SECONDS + 2.0
STARTING_SECONDS = 60.0
TOGETHER_SECONDS = 1.0
_HINT = "EXO_HOME=~/another-node exo node start"
_TO_JOIN = "to make them one, start the nodes of one again with --peer and an address of the other, its master last"


class Identity:
    """See the module. It works on its replica's machines."""

    def __init__(self, replica: "Replica") -> None:
        """`started`: when the node did; `_refused`: since when others take it for a copy.

        `_turned_away`: the address of the last one that came with this node's id.
        """
        self.started = 0.0
        self._turned_away = ""
        self._replica = replica
        self._refused: float | None = None

    def imposter(self, given: Asked, hello: Hello, now: Now) -> Refusal | None:
        """What to say to a node whose id another one has."""
        replica, source = self._replica, given.envelope.source
        hint = "give the copy a fresh EXO_HOME, or delete its node-id file"
        if source == replica.node_id:
            self._turned_away = hello.address
            own: dict[str, object] = {"address": replica.address, "uptime_seconds": now.seconds - self.started}
            reason = f"node id {source} is in use at {replica.address}"
            return Refusal(code="duplicate_id", reason=reason, hint=hint, details=own)
        known = replica.membership.heard.get(source)
        alive = known is not None and not replica.membership.is_suspect(source, now.seconds)
        if alive and known and known.address not in {"", hello.address}:
            reason = f"node id {source} is in use at {known.address}"
            return Refusal(code="duplicate_id", reason=reason, hint=hint, details={"address": known.address})
        return None

    def refused(self, given: Replied, refusal: Refusal, address: str, now: Now, effects: Effects) -> None:
        """A peer says that this node's id is taken: by itself, or by a third. Who runs for long only says so."""
        replica, taken_at = self._replica, str(refusal.details.get("address"))
        if taken_at == replica.address:
            replica.follower.link.met.add(address)
            replica.follower.fail_with(address, "it is the address of this node itself", effects)
            return
        replica.follower.fail_with(address, refusal.reason, effects)
        self._refused = now.seconds if self._refused is None else self._refused
        is_direct = given.envelope is not None and given.envelope.source == replica.node_id
        uptime = now.seconds - self.started
        is_late = self._is_later(refusal, uptime) if is_direct else now.seconds - self._refused > DOUBLED_SECONDS
        if is_late and uptime < STARTING_SECONDS:
            effects.leave = Leave(f"{refusal.reason}: these folders are a copy of that node's", _HINT)

    def _is_later(self, refusal: Refusal, uptime: float) -> bool:
        """Whether this one of the two began later. Of two that began together the one that asks is; when both ask, the
        one with the greater address.
        """
        theirs, taken_at = refusal.details.get("uptime_seconds"), refusal.details.get("address")
        if not isinstance(theirs, int | float):
            return False
        if abs(theirs - uptime) <= TOGETHER_SECONDS and taken_at == self._turned_away:
            return self._replica.address > str(taken_at)
        return uptime < theirs + TOGETHER_SECONDS

    def give_way(self, effects: Effects) -> None:
        """Leave when a copy has joined in this node's place, while it was away: by the log that one is the newer."""
        replica = self._replica
        known = replica.state.nodes.get(replica.node_id)
        if known is None or known.incarnation <= replica.incarnation or replica.address in known.facts.addresses:
            return
        where = ", ".join(known.facts.addresses)
        effects.leave = Leave(f"node id {replica.node_id} is in use at {where}, where it began later than here", _HINT)

    @property
    def is_doubted(self) -> bool:
        """Whether others take this node for a copy of another one."""
        return self._refused is not None

    def accepted(self) -> None:
        """Somebody took this node for what it is."""
        self._refused = None

    def welcomed(self, welcome: Welcome, address: str, effects: Effects) -> None:
        """This master greeted whom it was told of: one of its own nodes, or somebody of another cluster."""
        self.accepted()
        replica, link = self._replica, self._replica.follower.link
        if welcome.cluster_id == replica.cluster_id and welcome.master != replica.node_id:
            effects.send.append(Follow(welcome.master_address, "gossip"))  # two masters: see `election`
            return
        link.met.add(address)
        if welcome.cluster_id == replica.cluster_id and welcome.master == replica.node_id:
            link.tried.pop(address, None)
            return
        if replica.is_master and (not welcome.stays or address in replica.follower.lost):
            return  # it gives its own cluster up for this one, or somebody else is where a lost node was
        why = f"it follows node {welcome.master} in cluster {welcome.cluster_id}, and this node is in another one"
        replica.follower.fail_with(address, f"{why}; {_TO_JOIN}", effects)


BACK_SECONDS = 15.0
"""Who gave its cluster up and found no other one for so long goes on with it."""


class Merging:
    """See the module. It works on its replica's machines."""

    def __init__(self, replica: "Replica", sent_to: Sequence[str]) -> None:
        """`sent_to`: the addresses that a person named. `_shared`: the last cluster here that had other nodes too.

        `_there`: the cluster of whoever was at one of those addresses last. `_reached`: the one there that this node
        came to. `_gave_up_at`: when this node went to join another cluster.
        """
        self._replica, self.sent_to = replica, tuple(sent_to)
        self._there: str | None = None
        self._reached: str | None = None
        self._shared: str | None = None
        self._hears_others = False
        self._gave_up_at: float | None = None

    def told(self, given: Found | Remembered) -> None:
        """Where others may be."""
        follower = self._replica.follower
        if isinstance(given, Found):
            self._hears_others = True
            follower.find(given.addresses)
        elif given.addresses:
            self._shared = self._replica.state.cluster_id
            self._there = None if set(self.sent_to).isdisjoint(given.addresses) else self._shared
            follower.lost |= {each: None for each in given.addresses if each not in follower.link.seeds}

    def met(self, address: str) -> None:
        """The master of another cluster came by. It may have seen this node when both could still go."""
        follower = self._replica.follower
        if self.is_open_for(address):
            follower.link.met.discard(address)
            follower.find(tuple(dict.fromkeys((*follower.found, address))))

    @property
    def is_bare(self) -> bool:
        """Whether nothing ends with this node's cluster: no other node was ever in it, nobody wanted anything of it."""
        state = self._replica.state
        is_wanted = state.instances or state.past_instances or state.cordons or state.is_strict
        return state.cluster_id != self._shared and not is_wanted and state.is_all(self._replica.node_id)

    def is_open_for(self, address: str) -> bool:
        """Whether this node may leave its cluster for that of the node there."""
        return self.is_bare and (self._hears_others or address in self.sent_to)

    def goes_to(self, welcome: Welcome, address: str) -> bool:
        """For a master: whether it gives its cluster up for the one that it is welcomed to."""
        replica = self._replica
        if welcome.cluster_id == replica.cluster_id or not self.is_open_for(address):
            return False
        return welcome.stays is True or welcome.master < replica.node_id

    def may_join(self, welcome: Welcome, address: str) -> bool:
        """For others: whether a node may follow who welcomes it. Its own cluster it leaves only if it is sent away."""
        replica = self._replica
        mine = replica.state.cluster_id
        # Who is there once this node has come to where it was sent is somebody else.
        is_sent = address in self.sent_to and mine != self._reached
        return mine == "" or welcome.cluster_id in {mine, replica.cluster_id} or is_sent or self.is_open_for(address)

    def greeted(self, welcome: Welcome, address: str) -> None:
        """Somebody is there."""
        if address in self.sent_to:
            self._there = welcome.cluster_id

    def give_up(self, now: Now, effects: Effects) -> None:
        """Be master no more, to join another cluster."""
        self._gave_up_at = now.seconds
        self._replica.reign.step_down("", now, effects)

    def tick(self, now: Now, effects: Effects) -> None:
        """Go on alone when the other cluster is gone, too."""
        replica, link = self._replica, self._replica.follower.link
        if len(replica.state.nodes) > 1:
            self._shared = replica.state.cluster_id
            if replica.is_member and self._shared == self._there:
                self._reached = self._there
        if self._gave_up_at is None or now.seconds - self._gave_up_at < BACK_SECONDS:
            return
        self._gave_up_at = None
        if replica.is_master or link.cluster_id in {"", replica.state.cluster_id}:
            return
        effects.note.append(Note("goes on", {"why": f"cluster {link.cluster_id} cannot be joined"}))
        effects.send.append(Follow(link.master_address, "events", on=False))
        replica.follower.step_down({}, replica.state.index + 1)
        replica.reign.begin(replica.consensus.term + 1, now, effects, alone=True)
