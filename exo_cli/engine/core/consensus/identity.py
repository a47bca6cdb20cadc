"""Node and cluster identity: detection of duplicate node IDs, and merging of clusters that discover each other."""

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

# A node that restarts at a new address looks like a duplicate until its old address times out.
DOUBLED_SECONDS = SUSPECT_SECONDS + 2.0
STARTING_SECONDS = 60.0
TOGETHER_SECONDS = 1.0
_HINT = "EXO_HOME=~/another-node exo node start"
_TO_JOIN = "to merge them, restart one cluster's nodes with --peer set to a node of the other, master last"


class Identity:
    """Detects duplicate node IDs, connections to self, and peers in another cluster.

    Copying a data directory creates a second node with the same ID, which could fork the log. A node rejects a `Hello`
    that has its own ID or an ID that is live at another address, and the duplicate that started later stops. If the
    copy joined while the original was suspended, the original stops when it wakes.
    """

    def __init__(self, context: ReplicaContext) -> None:
        """Start with no conflict. `_duplicate_address` tracks the last peer that presented this node's ID."""
        self.started = 0.0
        self._turned_away = ""
        self._context = context
        self._refused: float | None = None

    def imposter(self, given: RequestReceived, hello: Hello, now: Now) -> Refusal | None:
        """Return a rejection if another node is using the sender's ID."""
        context, source = self._context, given.envelope.source
        hint = "give the copy a fresh EXO_HOME, or delete its node-id file"
        if source == context.node_id:
            self._turned_away = hello.address
            details: dict[str, object] = {"address": context.address, "uptime_seconds": now.seconds - self.started}
            reason = f"node id {source} is in use at {context.address}"
            return Refusal(code="duplicate_id", reason=reason, hint=hint, details=details)
        peer = context.membership.heard.get(source)
        alive = peer is not None and not context.membership.is_suspect(source, now.seconds)
        if alive and peer and peer.address not in {"", hello.address}:
            reason = f"node id {source} is in use at {peer.address}"
            return Refusal(code="duplicate_id", reason=reason, hint=hint, details={"address": peer.address})
        return None

    def refused(self, given: ResponseReceived, refusal: Refusal, address: str, now: Now, effects: Effects) -> None:
        """Handle a `duplicate_id` rejection: stop if this node is a recently started copy, else only journal it."""
        context, duplicate_address = self._context, str(refusal.details.get("address"))
        if duplicate_address == context.address:
            context.follower.link.met.add(address)
            context.follower.fail_with(address, "this is the node's own address", effects)
            return
        context.follower.fail_with(address, refusal.reason, effects)
        self._refused = now.seconds if self._refused is None else self._refused
        is_direct = given.envelope is not None and given.envelope.source == context.node_id
        uptime = now.seconds - self.started
        is_copy = self._is_later(refusal, uptime) if is_direct else now.seconds - self._refused > DOUBLED_SECONDS
        if is_copy and uptime < STARTING_SECONDS:
            effects.stop = StopNode(f"{refusal.reason}: this data directory is a copy of that node's", _HINT)

    def _is_later(self, refusal: Refusal, uptime: float) -> bool:
        """Return whether this node started after its duplicate.

        On a tie, the node that sent `Hello` counts as later. If both did, the one with the greater address does.
        """
        peer_uptime, duplicate_address = refusal.details.get("uptime_seconds"), refusal.details.get("address")
        if not isinstance(peer_uptime, int | float):
            return False
        if abs(peer_uptime - uptime) <= TOGETHER_SECONDS and duplicate_address == self._turned_away:
            return self._context.address > str(duplicate_address)
        return uptime < peer_uptime + TOGETHER_SECONDS

    def give_way(self, effects: Effects) -> None:
        """Stop this node if the log has a newer incarnation of its ID at another address."""
        context = self._context
        node = context.state.nodes.get(context.node_id)
        if node is None or node.incarnation <= context.incarnation or context.address in node.facts.addresses:
            return
        addresses = ", ".join(node.facts.addresses)
        effects.stop = StopNode(
            f"node id {context.node_id} is in use at {addresses}, by a node that started later", _HINT
        )

    @property
    def is_doubted(self) -> bool:
        """Whether a peer has rejected this node's ID as a duplicate."""
        return self._refused is not None

    def accepted(self) -> None:
        """Record that a peer accepted this node's ID."""
        self._refused = None

    def welcomed(self, welcome: Welcome, address: str, effects: Effects) -> None:
        """Handle a `Welcome` that this node will not follow: watch a rival master, or report a cluster mismatch."""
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
            return  # the peer will merge into this cluster, or an unrelated node reuses a lost node's address
        reason = (
            f"it follows node {welcome.master} in cluster {welcome.cluster_id}, but this node is in a different cluster"
        )
        context.follower.fail_with(address, f"{reason}; {_TO_JOIN}", effects)


BACK_SECONDS = 15.0
"""How long a node tries to join another cluster before it resumes its own."""


class Merging:
    """Decides when this node abandons its cluster to join another.

    Only an unused cluster is abandoned automatically, and only for a seed (`--peer`) or a discovered node that shares
    the secret. If both clusters are unused, the one whose master has the lower ID survives. Any other merge requires an
    operator.
    """

    def __init__(self, context: ReplicaContext, reign: Reign, sent_to: Sequence[str]) -> None:
        """Start with the `seeds` given by `--peer`.

        `_seed_cluster_id` is the cluster last seen at a seed, and `_joined_seed_cluster_id` the one this node joined
        there. `_multi_node_cluster_id` is this node's last cluster that had other members.
        """
        self._context, self.sent_to = context, tuple(sent_to)
        self._reign = reign
        self._there: str | None = None
        self._reached: str | None = None
        self._shared: str | None = None
        self._hears_others = False
        self._gave_up_at: float | None = None

    def told(self, given: PeersDiscovered | PeersRestored) -> None:
        """Add discovered or restored peer addresses to those that are probed."""
        follower = self._context.follower
        if isinstance(given, PeersDiscovered):
            self._hears_others = True
            follower.find(given.addresses)
        elif given.addresses:
            self._shared = self._context.state.cluster_id
            self._there = None if set(self.sent_to).isdisjoint(given.addresses) else self._shared
            follower.lost |= {address: None for address in given.addresses if address not in follower.link.seeds}

    def met(self, address: str) -> None:
        """Probe another cluster's master again after its `Hello`, since the merge decision may have changed."""
        follower = self._context.follower
        if self.is_open_for(address):
            follower.link.met.discard(address)
            follower.find(tuple(dict.fromkeys((*follower.found, address))))

    @property
    def is_bare(self) -> bool:
        """Whether the cluster never had another node or an instance, has no cordons and is not strict."""
        state = self._context.state
        is_used = state.instances or state.past_instances or state.cordons or state.is_strict
        return state.cluster_id != self._shared and not is_used and state.is_all(self._context.node_id)

    def is_open_for(self, address: str) -> bool:
        """Return whether this node may abandon its cluster for the one at `address`."""
        return self.is_bare and (self._hears_others or address in self.sent_to)

    def goes_to(self, welcome: Welcome, address: str) -> bool:
        """Return whether this master should abandon its cluster for the one that sent `welcome`."""
        context = self._context
        if welcome.cluster_id == context.cluster_id or not self.is_open_for(address):
            return False
        return welcome.stays is True or welcome.master < context.node_id

    def may_join(self, welcome: Welcome, address: str) -> bool:
        """Return whether this follower may join the sender's cluster. Only a seed can take it from a cluster in use."""
        context = self._context
        own_cluster_id = context.state.cluster_id
        # Once this node has joined the seed's cluster, a different cluster at that address is unrelated.
        is_join_requested = address in self.sent_to and own_cluster_id != self._reached
        return (
            own_cluster_id == ""
            or welcome.cluster_id in {own_cluster_id, context.cluster_id}
            or is_join_requested
            or self.is_open_for(address)
        )

    def greeted(self, welcome: Welcome, address: str) -> None:
        """Remember the sender's cluster ID if `address` is a seed."""
        if address in self.sent_to:
            self._there = welcome.cluster_id

    def give_up(self, now: Now, effects: Effects) -> None:
        """Step down in order to join another cluster."""
        self._gave_up_at = now.seconds
        self._reign.step_down("", now, effects)

    def tick(self, now: Now, effects: Effects) -> None:
        """Track cluster membership, and resume as master if a merge times out."""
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
