"""Merging: two clusters that hear of each other, and which of them is given up for the other one.

By itself a node gives up no more than what it is master of when it was started alone: a cluster that never had another
node, and of which nobody wanted anything: no model, no cordon, and not that it is strict. And only for who was named to
it (`--peer`), or has its secret (`PeersDiscovered`). Of two such the one whose master has the lower id goes on.
All else is for people to decide.

Identity: two nodes with one id, a node that greets itself, and peers that belong elsewhere.

A copied folder makes a second node of the same id, which would order events of the same cluster again. Whoever is asked
by its own id, or by one that lives at another address, refuses; of the two the one that started later leaves. If it
could join, since the other one was asleep, that one leaves when it wakes.
"""

from collections.abc import Sequence

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import (
    Effects,
    JournalEntry,
    Now,
    PeersDiscovered,
    PeersRestored,
    RequestReceived,
    ResponseReceived,
    StopNode,
    Subscribe,
)
from exo_cli.engine.core.consensus.membership import SUSPECT_SECONDS
from exo_cli.engine.core.consensus.transitions import Reign
from exo_cli.engine.core.protocol.messages import Hello, Refusal, Welcome

# A node that comes back at another address is taken for its own copy until its silence there is noticed.
DOUBLED_SECONDS = SUSPECT_SECONDS + 2.0
STARTING_SECONDS = 60.0
TOGETHER_SECONDS = 1.0
_HINT = "EXO_HOME=~/another-node exo node start"
_TO_JOIN = "to make them one, start the nodes of one again with --peer and an address of the other, its master last"


class Identity:
    """See the module."""

    def __init__(self, context: ReplicaContext) -> None:
        """`started`: when the node did; `_refused`: since when others take it for a copy.

        `_turned_away`: the address of the last one that came with this node's id.
        """
        self.started = 0.0
        self._turned_away = ""
        self._context = context
        self._refused: float | None = None

    def imposter(self, given: RequestReceived, hello: Hello, now: Now) -> Refusal | None:
        """What to say to a node whose id another one has."""
        context, source = self._context, given.envelope.source
        hint = "give the copy a fresh EXO_HOME, or delete its node-id file"
        if source == context.node_id:
            self._turned_away = hello.address
            own: dict[str, object] = {"address": context.address, "uptime_seconds": now.seconds - self.started}
            reason = f"node id {source} is in use at {context.address}"
            return Refusal(code="duplicate_id", reason=reason, hint=hint, details=own)
        known = context.membership.heard.get(source)
        alive = known is not None and not context.membership.is_suspect(source, now.seconds)
        if alive and known and known.address not in {"", hello.address}:
            reason = f"node id {source} is in use at {known.address}"
            return Refusal(code="duplicate_id", reason=reason, hint=hint, details={"address": known.address})
        return None

    def refused(self, given: ResponseReceived, refusal: Refusal, address: str, now: Now, effects: Effects) -> None:
        """A peer says that this node's id is taken: by itself, or by a third. Who runs for long only says so."""
        context, taken_at = self._context, str(refusal.details.get("address"))
        if taken_at == context.address:
            context.follower.link.met.add(address)
            context.follower.fail_with(address, "it is the address of this node itself", effects)
            return
        context.follower.fail_with(address, refusal.reason, effects)
        self._refused = now.seconds if self._refused is None else self._refused
        is_direct = given.envelope is not None and given.envelope.source == context.node_id
        uptime = now.seconds - self.started
        is_late = self._is_later(refusal, uptime) if is_direct else now.seconds - self._refused > DOUBLED_SECONDS
        if is_late and uptime < STARTING_SECONDS:
            effects.stop = StopNode(f"{refusal.reason}: these folders are a copy of that node's", _HINT)

    def _is_later(self, refusal: Refusal, uptime: float) -> bool:
        """Whether this one of the two began later. Of two that began together the one that asks is; when both ask, the
        one with the greater address.
        """
        theirs, taken_at = refusal.details.get("uptime_seconds"), refusal.details.get("address")
        if not isinstance(theirs, int | float):
            return False
        if abs(theirs - uptime) <= TOGETHER_SECONDS and taken_at == self._turned_away:
            return self._context.address > str(taken_at)
        return uptime < theirs + TOGETHER_SECONDS

    def give_way(self, effects: Effects) -> None:
        """Leave when a copy has joined in this node's place, while it was away: by the log that one is the newer."""
        context = self._context
        known = context.state.nodes.get(context.node_id)
        if known is None or known.incarnation <= context.incarnation or context.address in known.facts.addresses:
            return
        where = ", ".join(known.facts.addresses)
        effects.stop = StopNode(
            f"node id {context.node_id} is in use at {where}, where it began later than here", _HINT
        )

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
        context, link = self._context, self._context.follower.link
        if welcome.cluster_id == context.cluster_id and welcome.master != context.node_id:
            effects.messages.append(Subscribe(welcome.master_address, "gossip"))  # two masters: see `election`
            return
        link.met.add(address)
        if welcome.cluster_id == context.cluster_id and welcome.master == context.node_id:
            link.tried.pop(address, None)
            return
        if context.is_master and (not welcome.stays or address in context.follower.lost):
            return  # it gives its own cluster up for this one, or somebody else is where a lost node was
        why = f"it follows node {welcome.master} in cluster {welcome.cluster_id}, and this node is in another one"
        context.follower.fail_with(address, f"{why}; {_TO_JOIN}", effects)


BACK_SECONDS = 15.0
"""Who gave its cluster up and found no other one for so long goes on with it."""


class Merging:
    """See the module."""

    def __init__(self, context: ReplicaContext, reign: Reign, sent_to: Sequence[str]) -> None:
        """`sent_to`: the addresses that a person named. `_shared`: the last cluster here that had other nodes too.

        `_there`: the cluster of whoever was at one of those addresses last. `_reached`: the one there that this node
        came to. `_gave_up_at`: when this node went to join another cluster.
        """
        self._context, self.sent_to = context, tuple(sent_to)
        self._reign = reign
        self._there: str | None = None
        self._reached: str | None = None
        self._shared: str | None = None
        self._hears_others = False
        self._gave_up_at: float | None = None

    def told(self, given: PeersDiscovered | PeersRestored) -> None:
        """Where others may be."""
        follower = self._context.follower
        if isinstance(given, PeersDiscovered):
            self._hears_others = True
            follower.find(given.addresses)
        elif given.addresses:
            self._shared = self._context.state.cluster_id
            self._there = None if set(self.sent_to).isdisjoint(given.addresses) else self._shared
            follower.lost |= {each: None for each in given.addresses if each not in follower.link.seeds}

    def met(self, address: str) -> None:
        """The master of another cluster came by. It may have seen this node when both could still go."""
        follower = self._context.follower
        if self.is_open_for(address):
            follower.link.met.discard(address)
            follower.find(tuple(dict.fromkeys((*follower.found, address))))

    @property
    def is_bare(self) -> bool:
        """Whether nothing ends with this node's cluster: no other node was ever in it, nobody wanted anything of it."""
        state = self._context.state
        is_wanted = state.instances or state.past_instances or state.cordons or state.is_strict
        return state.cluster_id != self._shared and not is_wanted and state.is_all(self._context.node_id)

    def is_open_for(self, address: str) -> bool:
        """Whether this node may leave its cluster for that of the node there."""
        return self.is_bare and (self._hears_others or address in self.sent_to)

    def goes_to(self, welcome: Welcome, address: str) -> bool:
        """For a master: whether it gives its cluster up for the one that it is welcomed to."""
        context = self._context
        if welcome.cluster_id == context.cluster_id or not self.is_open_for(address):
            return False
        return welcome.stays is True or welcome.master < context.node_id

    def may_join(self, welcome: Welcome, address: str) -> bool:
        """For others: whether a node may follow who welcomes it. Its own cluster it leaves only if it is sent away."""
        context = self._context
        mine = context.state.cluster_id
        # Who is there once this node has come to where it was sent is somebody else.
        is_sent = address in self.sent_to and mine != self._reached
        return mine == "" or welcome.cluster_id in {mine, context.cluster_id} or is_sent or self.is_open_for(address)

    def greeted(self, welcome: Welcome, address: str) -> None:
        """Somebody is there."""
        if address in self.sent_to:
            self._there = welcome.cluster_id

    def give_up(self, now: Now, effects: Effects) -> None:
        """Be master no more, to join another cluster."""
        self._gave_up_at = now.seconds
        self._reign.step_down("", now, effects)

    def tick(self, now: Now, effects: Effects) -> None:
        """Go on alone when the other cluster is gone, too."""
        context, link = self._context, self._context.follower.link
        if len(context.state.nodes) > 1:
            self._shared = context.state.cluster_id
            if context.is_member and self._shared == self._there:
                self._reached = self._there
        if self._gave_up_at is None or now.seconds - self._gave_up_at < BACK_SECONDS:
            return
        self._gave_up_at = None
        if context.is_master or link.cluster_id in {"", context.state.cluster_id}:
            return
        effects.journal.append(JournalEntry("goes on", {"why": f"cluster {link.cluster_id} cannot be joined"}))
        effects.messages.append(Subscribe(link.master_address, "events", enabled=False))
        context.follower.step_down({}, context.state.index + 1)
        self._reign.begin(context.consensus.term + 1, now, effects, alone=True)
