"""Node and cluster identity: detection of duplicate node IDs, and merging of clusters that discover each other.

A master *probes* an address by sending it `Hello` until a peer there answers with `Welcome`. It probes its seeds (the
addresses given by `--peer`), the addresses of members that it has lost, and the addresses that discovery has found.
"""

from collections.abc import Sequence

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import (
    Effects,
    JournalEntry,
    Now,
    PeersDiscovered,
    PeersRestored,
    ResponseReceived,
    StopNode,
    Subscribe,
)
from exo_cli.engine.core.consensus.failure_detector import HEARTBEAT_INTERVAL_SECONDS, SUSPECT_SECONDS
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

    A node that restarts at a new address is rejected too, until its peers notice that the old address is dead. A *grace
    period* therefore starts at the first rejection. Until it is over, rejections by third nodes are tolerated.
    """

    def __init__(self, context: ReplicaContext) -> None:
        self.started_at = 0.0
        self._context = context
        self._duplicate_address = ""  # where the last `Hello` with this node's own ID came from
        self._rejected_since: float | None = None  # when a peer first rejected this node's ID as a duplicate
        self._last_request_id_in_grace = 0  # the last request that this node sent before the grace period was over

    def tick(self, now: Now) -> None:
        """Remember the ID of this node's latest request, until the grace period is over.

        The stored ID then stays fixed. It tells whether a late rejection answers a request from the grace period.
        """
        if not self._is_grace_over(now):
            self._last_request_id_in_grace = self._context.follower.last_request_id

    def _is_grace_over(self, now: Now) -> bool:
        """Return whether peers have been rejecting this node's ID for longer than the grace period."""
        return self._rejected_since is not None and now.seconds - self._rejected_since > DUPLICATE_GRACE_SECONDS

    def check_duplicate_id(self, source: str, hello: Hello, now: Now, effects: Effects) -> ErrorResponse | None:
        """Return a rejection if this node, or a live peer at another address, has the sender's ID. Otherwise None.

        If the sender has this node's own ID, the node that started later must stop. For that decision, this node
        remembers the sender's address and puts its own uptime into the rejection. A peer that has just moved is
        rejected too, so that rejection is journaled only once the old address has been heard again.
        """
        context = self._context
        membership = context.membership
        peer = membership.peers.get(source)
        details: dict[str, object]
        if source == context.node_id:
            self._duplicate_address = hello.address
            details = {"address": context.address, "uptime_seconds": now.seconds - self.started_at}
            is_confirmed = True
        elif peer and peer.address not in ("", hello.address) and not membership.is_suspect(source, now.seconds):
            details = {"address": peer.address}
            if peer.contested_at is None:
                peer.contested_at = now.seconds
            is_confirmed = peer.seen_at > peer.contested_at + HEARTBEAT_INTERVAL_SECONDS  # One may have been in flight.
        else:
            return None
        reason = f"node id {source} is in use at {details['address']}"
        if is_confirmed:
            effects.journal.append(JournalEntry("hello refused", {"address": hello.address, "why": reason}))
        hint = Hint.advice("give the copy a fresh EXO_HOME, or delete its node-id file")
        return ErrorResponse(code="duplicate_id", reason=reason, hint=hint, details=details)

    def handle_duplicate_rejection(
        self, response: ResponseReceived, rejection: ErrorResponse, address: str, now: Now, effects: Effects
    ) -> None:
        """Handle a `duplicate_id` rejection from the peer at `address`, and stop if this node is a newly started copy.

        The rejection names the address at which the ID is in use. That may be a former or current address of this very
        node, in which case there is no duplicate.
        """
        context = self._context
        id_holder_address = str(rejection.details.get("address"))
        if id_holder_address in context.former_addresses:
            return  # the peer has not noticed this node's address change yet
        if id_holder_address == context.address:
            context.follower.stop_probing(address)  # this node has dialed itself
            context.follower.record_peer_error(address, "this is the node's own address", effects)
            return
        context.follower.record_peer_error(address, rejection.reason, effects)
        if self._rejected_since is None:
            self._rejected_since = now.seconds
        uptime = now.seconds - self.started_at
        if self._is_copy(response, rejection, uptime, now) and uptime < STARTUP_WINDOW_SECONDS:
            effects.stop = StopNode(
                f"{rejection.reason}: this data directory is a copy of that node's", _DUPLICATE_HINT
            )

    def _is_copy(self, response: ResponseReceived, rejection: ErrorResponse, uptime: float, now: Now) -> bool:
        """Return whether a `duplicate_id` rejection shows that this node is the copy and not the original."""
        if response.envelope is None or response.envelope.source != self._context.node_id:
            # A third node may not have noticed yet that this node restarted, so only its later rejections count.
            return self._is_grace_over(now) and response.request_id > self._last_request_id_in_grace
        peer_uptime = rejection.details.get("uptime_seconds")
        peer_address = rejection.details.get("address")
        if not isinstance(peer_uptime, int | float):
            return False
        is_tie = abs(peer_uptime - uptime) <= UPTIME_TOLERANCE_SECONDS
        have_rejected_each_other = peer_address == self._duplicate_address  # the last duplicate that this node rejected
        if is_tie and have_rejected_each_other:
            return self._context.address > str(peer_address)  # Both run this check, and only one should stop.
        return uptime < peer_uptime + UPTIME_TOLERANCE_SECONDS  # true for a later start, and for a tie

    def check_logged_incarnation(self, effects: Effects) -> None:
        """Handle another process of this node's ID that the log has with the same or a higher incarnation.

        If that process started later at another address, this node stops. Otherwise this node has forgotten some of
        its starts, as after a restore from a backup, and continues to count from the log's incarnation.
        """
        context = self._context
        node = context.state.nodes.get(context.node_id)
        if node is None or node.incarnation < context.incarnation:
            return
        if (node.incarnation, node.facts.started_at_ms) == (context.incarnation, context.facts.started_at_ms):
            return
        if node.facts.started_at_ms < context.facts.started_at_ms or context.address in node.facts.addresses:
            reason = f"the log already has incarnation {node.incarnation} of this node"
            effects.journal.append(JournalEntry("restored", {"why": reason}))
            context.incarnation = node.incarnation + 1
        else:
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
        """Handle a `Welcome` from `address` whose master this node will not follow.

        That master is a rival in this cluster, this node itself, or the master of another cluster.
        """
        self.clear_rejection()  # the peer did not reject this node's ID as a duplicate
        context = self._context
        is_same_cluster = welcome.cluster_id == context.cluster_id
        if is_same_cluster and welcome.master != context.node_id:
            # Listen to the rival's heartbeats, from which the election decides who stays master.
            effects.messages.append(Subscribe(welcome.master_address, "gossip"))
            return
        context.follower.stop_probing(address)
        if is_same_cluster:  # the peer follows this node
            context.follower.link.peer_errors.pop(address, None)
            # If its timeout could not be logged, it is still a member, and has no reason to send a `Hello`.
            effects.messages.append(Subscribe(address, "gossip"))
            return
        if context.is_master:  # A follower always reports the mismatch, because it has failed to join that peer.
            if not welcome.stays:
                return  # the peer is willing to leave its cluster, and will join this one by itself
            if address in context.follower.lost_addresses:
                return  # an unrelated node now has the address of a lost member
        reason = (
            f"it follows node {welcome.master} in cluster {welcome.cluster_id}, but this node is in a different cluster"
        )
        context.follower.record_peer_error(address, f"{reason}; {_MERGE_ADVICE}", effects)


MERGE_TIMEOUT_SECONDS = 15.0
"""How long a node tries to join another cluster before it resumes its own."""


class ClusterMerger:
    """Decides when this node abandons its cluster to join another.

    Only an unused cluster is abandoned automatically, and only for a seed (`--peer`) or a discovered node that shares
    the secret. A cluster is *unused* if it has only ever had this node, and holds nothing that a merge would discard.
    If both clusters are unused, the one whose master has the lower ID survives. Any other merge requires an operator,
    who restarts the nodes of one cluster with a seed in the other.
    """

    def __init__(self, context: ReplicaContext, transitions: RoleTransitions, seeds: Sequence[str]) -> None:
        """Start with the `seeds` given by `--peer`."""
        self._context = context
        self.seeds = tuple(seeds)
        self._transitions = transitions
        self._cluster_last_seen_at_seed: str | None = None
        self._cluster_joined_through_seed: str | None = None
        self._last_cluster_with_other_members: str | None = None
        self._discovery_enabled = False
        self._merge_started_at: float | None = None

    def update_peers(self, update: PeersDiscovered | PeersRestored) -> None:
        """Record addresses to probe: newly discovered nodes, or the peers that this node saved in its previous run."""
        if isinstance(update, PeersDiscovered):
            self._discovery_enabled = True
            self._context.follower.set_discovered(update.addresses)
            return
        self._context.has_saved_peers = bool(update.addresses)
        if update.addresses and (cluster_id := self._context.state.cluster_id):
            self._last_cluster_with_other_members = cluster_id
            was_seed_a_member = any(seed in update.addresses for seed in self.seeds)
            self._cluster_last_seen_at_seed = cluster_id if was_seed_a_member else None
            follower = self._context.follower
            former_members = (address for address in update.addresses if address not in follower.link.seeds)
            follower.lost_addresses |= dict.fromkeys(former_members)

    def probe_other_master(self, address: str) -> None:
        """Schedule a new probe of another cluster's master at `address`, if this node may merge into that cluster.

        Nothing is sent here. Later ticks probe each discovered address that is not in `contacted`.
        """
        follower = self._context.follower
        if self.can_merge_with(address):
            follower.link.contacted.discard(address)
            unique_addresses = dict.fromkeys((*follower.discovered_addresses, address))
            follower.set_discovered(tuple(unique_addresses))

    @property
    def is_cluster_unused(self) -> bool:
        """Whether this cluster has only ever had this node, and has no instances or settings for a merge to lose."""
        state = self._context.state
        has_other_members_now = not state.is_sole_member(self._context.node_id)
        had_other_members_before = state.cluster_id == self._last_cluster_with_other_members
        has_had_instances = state.instances or state.past_instances
        has_operator_settings = state.cordons or state.is_strict  # a node was cordoned, or `--strict` was given
        return not (has_other_members_now or had_other_members_before or has_had_instances or has_operator_settings)

    def can_merge_with(self, address: str) -> bool:
        """Return whether this node may abandon its cluster for the one at `address`."""
        return self.is_cluster_unused and (self._discovery_enabled or address in self.seeds)

    def should_merge_into(self, welcome: Welcome, address: str) -> bool:
        """Return whether this master should abandon its cluster for the one that sent `welcome`."""
        context = self._context
        if welcome.cluster_id == context.cluster_id or not self.can_merge_with(address):
            return False
        if welcome.stays:  # the other cluster refuses to be abandoned, so this cluster is the one that must move
            return True
        return welcome.master < context.node_id  # either cluster could move, so the master with the lower ID stays

    def can_join(self, welcome: Welcome, address: str) -> bool:
        """Return whether this follower may join the cluster of the peer at `address`, which sent `welcome`."""
        context = self._context
        has_no_cluster = context.state.cluster_id == ""
        is_own_cluster = welcome.cluster_id == context.state.cluster_id
        is_already_joining = welcome.cluster_id == context.cluster_id  # this ID changes as soon as a join begins
        if has_no_cluster or is_own_cluster or is_already_joining:
            return True
        # A node obeys `--peer` once. It must not move again because another cluster appears at that address.
        has_joined_through_seed = context.state.cluster_id == self._cluster_joined_through_seed
        return (address in self.seeds and not has_joined_through_seed) or self.can_merge_with(address)

    def record_seed_cluster(self, welcome: Welcome, address: str) -> None:
        if address in self.seeds:
            self._cluster_last_seen_at_seed = welcome.cluster_id

    def start_merge(self, now: Now, effects: Effects) -> None:
        """Step down in order to join another cluster."""
        self._merge_started_at = now.seconds
        self._transitions.step_down("", now, effects)

    def tick(self, now: Now, effects: Effects) -> None:
        """Remember whom this node has joined. If a merge has timed out, go on as master of its own cluster."""
        context = self._context
        if len(context.state.nodes) > 1:
            self._last_cluster_with_other_members = context.state.cluster_id
            if context.is_member and context.state.cluster_id == self._cluster_last_seen_at_seed:
                self._cluster_joined_through_seed = context.state.cluster_id
        if self._merge_started_at is None or now.seconds - self._merge_started_at < MERGE_TIMEOUT_SECONDS:
            return
        self._merge_started_at = None
        link = context.follower.link
        is_linked_to_other_cluster = bool(link.cluster_id) and link.cluster_id != context.state.cluster_id
        if context.is_master or not is_linked_to_other_cluster:
            return
        effects.journal.append(JournalEntry("goes on", {"why": f"cluster {link.cluster_id} cannot be joined"}))
        effects.messages.append(Subscribe(link.master_address, "events", enabled=False))
        next_log_index = context.state.index + 1
        context.follower.step_down(peers=(), next_index=next_log_index)  # forget the other cluster's master and peers
        self._transitions.bootstrap(now, effects)
