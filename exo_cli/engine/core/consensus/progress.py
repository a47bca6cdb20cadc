"""Replication progress, heartbeats and voter set changes.

A peer heartbeat in the master's term proves that the peer's log matches up to its head (see `log`); one from an older
term proves nothing. Records on a quorum survive the master, because only a node that has them can be elected.
A node may vote unless its `facts.votes` is False; None is the default.
"""

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import Effects, Now, Publish
from exo_cli.engine.core.consensus.failure_detector import HEARTBEAT_INTERVAL_SECONDS
from exo_cli.engine.core.consensus.terms import term_epoch
from exo_cli.engine.core.events import VotersChanged
from exo_cli.engine.core.protocol.messages import MAX_REPORTED_BUSY, MAX_REPORTED_UNREACHABLE, Heartbeat, PeerHeartbeat
from exo_cli.engine.core.state import State

TARGET_VOTER_COUNT = 3
MIN_STABLE_SECONDS = 3.0
QUORUM_GRACE_SECONDS = 1.0
"""How long a strict master accepts commands while a majority is silent."""
QUORUM_TIMEOUT_SECONDS = 5.0
"""How long a strict master waits for a majority to follow it."""


class ProgressTracker:
    """Publishes this node's heartbeats and, on the master, tracks how much of the log each follower has."""

    def __init__(self, context: ReplicaContext) -> None:
        self._context = context
        self._config_change_index = -1
        self._last_heartbeat_index = -1
        self._cached_hash: str | None = None  # of the state at `_last_heartbeat_index`
        self.reported_busy_instances: tuple[str, ...] = ()
        self.next_heartbeat_at = float("-inf")

    def publish_heartbeats(self, now: Now, effects: Effects) -> None:
        """Publish this node's peer heartbeat and schedule the next one. A master also publishes a master heartbeat."""
        context = self._context
        self.next_heartbeat_at = now.seconds + HEARTBEAT_INTERVAL_SECONDS
        self.reported_busy_instances = context.reconciler.busy_instances
        follower_count = self.follower_count(now.seconds)
        if follower_count > 0:  # This node is master, and its term has begun. A master counts as its own follower.
            # The master heartbeat tells the followers how much of the log every member has, so update that index first.
            context.fully_replicated_index = self._min_match_index()
            effects.messages.append(Publish("events", self._build_master_heartbeat()))
        unreachable = context.membership.unreachable_peers(context.state, context.node_id, now.seconds)
        heartbeat = PeerHeartbeat(
            address=context.address,
            term=context.state.term,
            head=context.state.index,  # the last log index that this node has
            memory_available_bytes=context.facts.memory_available_bytes,
            open_streams=context.open_streams,
            follower_count=follower_count,
            since=context.master_since_term,
            busy=self.reported_busy_instances[:MAX_REPORTED_BUSY] or None,
            misses=tuple(unreachable[:MAX_REPORTED_UNREACHABLE]),  # members that are silent or have lost the master
            conditions=context.conditions.own,  # the impairments that this node observes
            is_client=context.facts.is_client,
        )
        effects.messages.append(Publish("gossip", heartbeat))

    def _build_master_heartbeat(self) -> Heartbeat:
        """Build a heartbeat with the head index, and the state hash if the index is unchanged since the last one."""
        state = self._context.state
        if state.index != self._last_heartbeat_index:
            self._last_heartbeat_index = state.index
            self._cached_hash = None
        elif self._cached_hash is None:
            self._cached_hash = state.hash()
        return Heartbeat(
            term=self._context.log.term,
            master=self._context.node_id,
            head=state.index,
            fully_replicated_index=self._context.fully_replicated_index,
            hash_index=None if self._cached_hash is None else state.index,
            state_hash=self._cached_hash,
        )

    def mark_config_change(self) -> None:
        """Note that the next record starts a term or changes the voters."""
        self._config_change_index = self._context.log.last_index + 1

    def follower_count(self, now: float) -> int:
        """Count the live followers, including this node. Return 0 unless it is master of a committed term."""
        context = self._context
        is_term_committed = context.is_master and context.state.term == context.log.term
        return len(self.match_indexes(now)) if is_term_committed else 0

    def match_indexes(self, now: float) -> dict[str, int]:
        """Map this master and each live follower in its term to the last log index that node has."""
        context = self._context
        members = self._context.membership
        own_index = {context.node_id: context.state.index}
        return own_index | {
            node_id: peer.head
            for node_id, peer in members.peers.items()
            if peer.term == context.log.term and node_id in context.state.nodes and members.is_alive(node_id, now)
        }

    def has_missed_recovery(self, now: float) -> bool:
        """Return whether a live peer is in a later epoch of a strict cluster, which voids the voters in this log."""
        state = self._context.state
        peers = self._context.membership.live_peers(now).values()
        return state.is_strict and any(term_epoch(peer.term) > term_epoch(state.term) for peer in peers)

    def list_possible_supporters(self, now: float) -> set[str]:
        """Return this node and the live peers that could follow it, or vote for it.

        A peer that was restored to an earlier epoch can follow a master, but votes only within that epoch.
        """
        context = self._context
        peers = context.membership.live_peers(now)
        if context.is_master:
            return {context.node_id, *peers}
        epoch = term_epoch(context.state.term)
        return {context.node_id, *(node_id for node_id, peer in peers.items() if term_epoch(peer.term) >= epoch)}

    def blocking_voters(self, now: float) -> list[str]:
        """Return the unreachable voters of a strict cluster that has lost its quorum, or else []."""
        context = self._context
        waited_seconds = now - context.last_master_contact
        if not context.state.is_strict or waited_seconds <= QUORUM_GRACE_SECONDS:
            return []
        reached = self.list_possible_supporters(now)
        if context.is_master and waited_seconds > QUORUM_TIMEOUT_SECONDS:
            reached = set(self.match_indexes(now))
        if not context.state.is_majority(reached):
            return [voter for voter in context.state.voters if voter not in reached]
        if self.has_missed_recovery(now):  # Any absent member may be a voter now.
            return [node_id for node_id in context.state.roster if node_id not in reached]
        return []

    def replicated_index(self, now: float) -> int:
        """Return the highest log index that survives the loss of any one node.

        Such a record is on a majority of the voters or, if the master is the only voter, on any follower. Without a
        live follower, a sole voter returns its own last index.
        """
        match_indexes = self.match_indexes(now)
        voters = self._context.state.voters
        if len(voters) > 1:
            voter_indexes = sorted((match_indexes.get(voter, -1) for voter in voters), reverse=True)
            return voter_indexes[len(voters) // 2]  # a majority has at least this index
        peer_indexes = [head for node_id, head in match_indexes.items() if node_id != self._context.node_id]
        own_index = self._context.state.index
        return min(own_index, max(peer_indexes)) if peer_indexes else own_index

    def _min_match_index(self) -> int:
        """Return the highest index that every member has, or -1 if one has not reported in this master's term."""
        context = self._context
        peers = self._context.membership.peers
        other_members = [peers.get(peer) for peer in context.state.nodes if peer != context.node_id]
        indexes = (peer.head if peer and peer.term == context.log.term else -1 for peer in other_members)
        return min([context.state.index, *indexes])

    def next_voter_change(self, now: float) -> VotersChanged | None:
        """Return the next single-voter change toward three voters, or toward the master alone if too few qualify.

        The previous change must be replicated first, or two voter sets could both have a majority (Raft thesis, 4.1).
        """
        state = self._context.state
        is_change_pending = self._context.log.unstable or self._config_change_index > self.replicated_index(now)
        if is_change_pending or not self._context.is_member:
            return None
        desired = self._desired_voters(state, now)
        missing = [voter for voter in desired if voter not in state.voters]
        extra = [voter for voter in state.voters if voter not in desired]
        if not missing and not extra:
            return None
        self.mark_config_change()
        if missing:  # add voters before removing any
            return VotersChanged(voters=(*state.voters, missing[0]))
        live_nodes = self.match_indexes(now)
        unreachable = [voter for voter in extra if voter not in live_nodes]
        removed = unreachable[0] if unreachable else extra[0]
        return VotersChanged(voters=tuple(voter for voter in state.voters if voter != removed))

    def _desired_voters(self, state: State, now: float) -> list[str]:
        """Prefer the current voters. A strict cluster keeps a lost one until it is replaced or leaves the roster."""
        master = self._context.node_id
        eligible = {node_id for node_id, node in state.nodes.items() if node.facts.votes is not False}
        candidates = [master, *(voter for voter in state.voters if voter in eligible), *self._stable_followers(now)]
        if state.is_strict:
            candidates += [voter for voter in state.voters if voter in state.roster and voter not in state.nodes]
        desired = list(dict.fromkeys(candidates))[:TARGET_VOTER_COUNT]
        return desired if len(desired) == TARGET_VOTER_COUNT else [master]

    def choose_successor(self, now: float) -> str | None:
        """If this master is configured as a non-voter, return a stable, uncordoned follower to take over, if any."""
        state = self._context.state
        own_node = state.nodes.get(self._context.node_id)
        is_non_voter = own_node is not None and own_node.facts.votes is False
        if not is_non_voter or state.successor:
            return None
        return next((follower for follower in self._stable_followers(now) if follower not in state.cordons), None)

    def _stable_followers(self, now: float) -> list[str]:
        """Return the live followers that may vote and have been in contact for a while, in ID order."""
        context = self._context
        return [
            follower
            for follower in sorted(self.match_indexes(now).keys() - {context.node_id})
            if context.state.nodes[follower].facts.votes is not False
            and now - context.membership.peers[follower].alive_since >= MIN_STABLE_SECONDS
        ]
