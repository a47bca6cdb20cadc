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
from exo_cli.engine.core.consensus.failure_detector import SUSPECT_SECONDS
from exo_cli.engine.core.consensus.transitions import RoleTransitions
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.protocol.messages import ErrorResponse, Hello, Welcome

# A node that restarts at a new address looks like a duplicate until its old address times out.
DUPLICATE_GRACE_SECONDS = SUSPECT_SECONDS + 2.0
STARTUP_WINDOW_SECONDS = 60.0
UPTIME_TOLERANCE_SECONDS = 1.0
_DUPLICATE_HINT = "EXO_HOME=~/another-node exo node start"
_MERGE_ADVICE = "to merge them, restart one cluster's nodes with --peer set to a node of the other, master last"


class IdentityGuard:
    """Detects duplicate node IDs, connections to self, and peers in another cluster.

    Copying a data directory creates a second node with the same ID, which could fork the log. A node rejects a `Hello`
    that has its own ID or an ID that is live at another address, and the duplicate that started later stops. If the
    copy joined while the original was suspended, the original stops when it wakes.
    """

    def __init__(self, context: ReplicaContext) -> None:
        self.started_at = 0.0
        self._hello_sender_address = ""  # of the last `Hello` that had this node's own ID
        self._context = context
        self._rejected_since: float | None = None
        self._last_grace_request_id = 0

    def tick(self, now: Now) -> None:
        """Track the ID of the last request sent before the grace period for duplicate ID rejections ends.

        A rejection of such a request does not prove that this node is a copy, however late it arrives.
        """
        if self._rejected_since is None or now.seconds - self._rejected_since <= DUPLICATE_GRACE_SECONDS:
            self._last_grace_request_id = self._context.follower.last_request_id

    def check_duplicate_id(self, request: RequestReceived, hello: Hello, now: Now) -> ErrorResponse | None:
        """Return a rejection if this node, or a live peer at another address, has the sender's ID. Otherwise None."""
        context = self._context
        source = request.envelope.source
        hint = Hint.advice("give the copy a fresh EXO_HOME, or delete its node-id file")
        if source == context.node_id:
            self._hello_sender_address = hello.address
            details: dict[str, object] = {"address": context.address, "uptime_seconds": now.seconds - self.started_at}
            reason = f"node id {source} is in use at {context.address}"
            return ErrorResponse(code="duplicate_id", reason=reason, hint=hint, details=details)
        peer = context.membership.peers.get(source)
        if peer is None or context.membership.is_suspect(source, now.seconds):
            return None
        if peer.address not in {"", hello.address}:
            reason = f"node id {source} is in use at {peer.address}"
            return ErrorResponse(code="duplicate_id", reason=reason, hint=hint, details={"address": peer.address})
        return None

    def handle_duplicate_rejection(
        self, response: ResponseReceived, rejection: ErrorResponse, address: str, now: Now, effects: Effects
    ) -> None:
        """Handle a `duplicate_id` rejection: stop if this node is a recently started copy, else only journal it."""
        context = self._context
        id_holder_address = str(rejection.details.get("address"))  # where the peer at `address` sees this ID in use
        if id_holder_address in context.former_addresses:
            return  # the peer has not noticed this node's address change yet
        if id_holder_address == context.address:
            context.follower.link.contacted.add(address)  # this node has dialed itself; do not probe it again
            context.follower.record_peer_error(address, "this is the node's own address", effects)
            return
        context.follower.record_peer_error(address, rejection.reason, effects)
        if self._rejected_since is None:
            self._rejected_since = now.seconds
        uptime = now.seconds - self.started_at
        is_from_duplicate = response.envelope is not None and response.envelope.source == context.node_id
        if is_from_duplicate:
            is_copy = self._started_later(rejection, uptime)
        else:  # A third node may just not have noticed a restart, so its rejections must outlast the grace period.
            is_grace_over = now.seconds - self._rejected_since > DUPLICATE_GRACE_SECONDS
            is_copy = is_grace_over and response.request_id > self._last_grace_request_id
        if is_copy and uptime < STARTUP_WINDOW_SECONDS:
            effects.stop = StopNode(
                f"{rejection.reason}: this data directory is a copy of that node's", _DUPLICATE_HINT
            )

    def _started_later(self, rejection: ErrorResponse, uptime: float) -> bool:
        """Return whether this node started after the duplicate that answered its `Hello` with `rejection`."""
        peer_uptime = rejection.details.get("uptime_seconds")
        peer_address = rejection.details.get("address")
        if not isinstance(peer_uptime, int | float):
            return False
        is_tie = abs(peer_uptime - uptime) <= UPTIME_TOLERANCE_SECONDS
        has_peer_sent_hello = peer_address == self._hello_sender_address
        if is_tie and has_peer_sent_hello:  # Both nodes run this check, so the addresses pick one of them.
            return self._context.address > str(peer_address)
        # Otherwise the sender of the `Hello`, this node, counts as later unless it is clearly older.
        return uptime < peer_uptime + UPTIME_TOLERANCE_SECONDS

    def stop_if_superseded(self, effects: Effects) -> None:
        """Stop this node if the log has a newer incarnation of its ID at another address."""
        context = self._context
        node = context.state.nodes.get(context.node_id)
        if node is None or node.incarnation <= context.incarnation or context.address in node.facts.addresses:
            return
        addresses = ", ".join(node.facts.addresses)
        effects.stop = StopNode(
            f"node id {context.node_id} is in use at {addresses}, by a node that started later", _DUPLICATE_HINT
        )

    @property
    def is_suspected_duplicate(self) -> bool:
        """Whether a peer has rejected this node's ID as a duplicate."""
        return self._rejected_since is not None

    def clear_rejection(self) -> None:
        """Record that a peer accepted this node's ID."""
        self._rejected_since = None

    def record_probe_result(self, welcome: Welcome, address: str, effects: Effects) -> None:
        """Handle a `Welcome` that this node will not follow: watch a rival master, or report a cluster mismatch."""
        self.clear_rejection()
        context = self._context
        link = self._context.follower.link
        is_same_cluster = welcome.cluster_id == context.cluster_id
        if is_same_cluster and welcome.master != context.node_id:  # a rival master, whose heartbeats settle who leads
            effects.messages.append(Subscribe(welcome.master_address, "gossip"))
            return
        link.contacted.add(address)  # stop probing this address
        if is_same_cluster:  # the peer follows this node
            link.peer_errors.pop(address, None)
            return
        will_peer_merge = not welcome.stays  # into this cluster
        is_reused_address = address in context.follower.lost_addresses  # a stranger has a lost member's address
        if context.is_master and (will_peer_merge or is_reused_address):
            return  # the operator has nothing to fix
        reason = (
            f"it follows node {welcome.master} in cluster {welcome.cluster_id}, but this node is in a different cluster"
        )
        context.follower.record_peer_error(address, f"{reason}; {_MERGE_ADVICE}", effects)


MERGE_TIMEOUT_SECONDS = 15.0
"""How long a node tries to join another cluster before it resumes its own."""


class ClusterMerger:
    """Decides when this node abandons its cluster to join another.

    Only an unused cluster is abandoned automatically, and only for a seed (`--peer`) or a discovered node that shares
    the secret. If both clusters are unused, the one whose master has the lower ID survives. Any other merge requires an
    operator.
    """

    def __init__(self, context: ReplicaContext, transitions: RoleTransitions, seeds: Sequence[str]) -> None:
        """Start with the `seeds` given by `--peer`.

        `_seed_cluster_id` is the cluster last seen at a seed, and `_joined_seed_cluster_id` the one this node joined
        there. `_multi_node_cluster_id` is this node's last cluster that had other members.
        """
        self._context = context
        self.seeds = tuple(seeds)
        self._transitions = transitions
        self._seed_cluster_id: str | None = None
        self._joined_seed_cluster_id: str | None = None
        self._multi_node_cluster_id: str | None = None
        self._discovery_enabled = False
        self._merge_started_at: float | None = None

    def update_peers(self, update: PeersDiscovered | PeersRestored) -> None:
        """Record addresses to probe: discovered nodes, or the previous run's peers, which count as lost members."""
        follower = self._context.follower
        if isinstance(update, PeersDiscovered):
            self._discovery_enabled = True
            follower.set_discovered(update.addresses)
        elif update.addresses:
            # This cluster had other members. If a seed was among them, this is also the seed's cluster.
            self._multi_node_cluster_id = self._context.state.cluster_id
            had_seed_as_peer = not set(self.seeds).isdisjoint(update.addresses)
            self._seed_cluster_id = self._multi_node_cluster_id if had_seed_as_peer else None
            follower.lost_addresses |= {
                address: None for address in update.addresses if address not in follower.link.seeds
            }

    def probe_other_master(self, address: str) -> None:
        """Probe another cluster's master again after its `Hello`, since the merge decision may have changed."""
        follower = self._context.follower
        if self.can_merge_with(address):
            follower.link.contacted.discard(address)
            follower.set_discovered(tuple(dict.fromkeys((*follower.discovered_addresses, address))))

    @property
    def is_cluster_unused(self) -> bool:
        """Whether the cluster never had another node or an instance, has no cordons and is not strict."""
        state = self._context.state
        is_used = state.instances or state.past_instances or state.cordons or state.is_strict
        had_other_members = state.cluster_id == self._multi_node_cluster_id
        return not had_other_members and not is_used and state.is_sole_member(self._context.node_id)

    def can_merge_with(self, address: str) -> bool:
        """Return whether this node may abandon its cluster for the one at `address`."""
        return self.is_cluster_unused and (self._discovery_enabled or address in self.seeds)

    def should_merge_into(self, welcome: Welcome, address: str) -> bool:
        """Return whether this master should abandon its cluster for the one that sent `welcome`."""
        context = self._context
        if welcome.cluster_id == context.cluster_id or not self.can_merge_with(address):
            return False
        peer_refuses_to_merge = welcome.stays is True
        return peer_refuses_to_merge or welcome.master < context.node_id  # of two unused clusters, the lower ID stays

    def can_join(self, welcome: Welcome, address: str) -> bool:
        """Return whether this follower may join the cluster in `welcome`. A cluster in use is left only for a seed."""
        context = self._context
        own_cluster_id = context.state.cluster_id
        if own_cluster_id == "":  # this node has no cluster to leave
            return True
        if welcome.cluster_id in {own_cluster_id, context.cluster_id}:  # its own cluster, or the one it is joining
            return True
        # Once this node has joined the seed's cluster, a different cluster at that address is unrelated.
        is_join_requested = address in self.seeds and own_cluster_id != self._joined_seed_cluster_id
        return is_join_requested or self.can_merge_with(address)

    def record_seed_cluster(self, welcome: Welcome, address: str) -> None:
        if address in self.seeds:
            self._seed_cluster_id = welcome.cluster_id

    def start_merge(self, now: Now, effects: Effects) -> None:
        """Step down in order to join another cluster."""
        self._merge_started_at = now.seconds
        self._transitions.step_down("", now, effects)

    def tick(self, now: Now, effects: Effects) -> None:
        self._remember_shared_cluster()
        if self._merge_started_at is not None and now.seconds - self._merge_started_at >= MERGE_TIMEOUT_SECONDS:
            self._merge_started_at = None
            self._abandon_merge(now, effects)

    def _remember_shared_cluster(self) -> None:
        """Record that this cluster has other members, if so, and whether it is the one that a seed led this node to."""
        state = self._context.state
        if len(state.nodes) > 1:
            self._multi_node_cluster_id = state.cluster_id
            if self._context.is_member and state.cluster_id == self._seed_cluster_id:
                self._joined_seed_cluster_id = self._seed_cluster_id

    def _abandon_merge(self, now: Now, effects: Effects) -> None:
        """Drop the link to the cluster that this node failed to join, and resume as master of its own."""
        context = self._context
        link = context.follower.link
        if context.is_master or link.cluster_id in {"", context.state.cluster_id}:
            return  # no join of another cluster is pending
        effects.journal.append(JournalEntry("goes on", {"why": f"cluster {link.cluster_id} cannot be joined"}))
        effects.messages.append(Subscribe(link.master_address, "events", enabled=False))
        context.follower.step_down(peers={}, next_index=context.state.index + 1)
        self._transitions.become_master(context.log.term + 1, now, effects, sole_voter=True)
