"""Replication progress, heartbeats and voter set changes.

A peer heartbeat in the master's term proves that the peer's log matches up to its head (see `log`); one from an older
term proves nothing. Records on a quorum survive the master, because only a node that has them can be elected.
"""

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import Effects, Now, Publish
from exo_cli.engine.core.consensus.failure_detector import HEARTBEAT_INTERVAL_SECONDS
from exo_cli.engine.core.events import VotersChanged
from exo_cli.engine.core.protocol.messages import MAX_REPORTED_BUSY, MAX_REPORTED_UNREACHABLE, Heartbeat, PeerHeartbeat
from exo_cli.engine.core.state import State

TARGET_VOTER_COUNT = 3
MIN_STABLE_SECONDS = 3.0


class ProgressTracker:
    """Publishes this node's heartbeats and, on the master, tracks how much of the log each follower has."""

    def __init__(self, context: ReplicaContext) -> None:
        self._context = context
        self._config_change_index = -1
        self._last_heartbeat_index = -1
        self._cached_hash: tuple[int, str] | None = None
        self.reported_busy_instances: tuple[str, ...] = ()
        self.next_heartbeat_at = float("-inf")

    def publish_heartbeats(self, now: Now, effects: Effects) -> None:
        """Publish this node's peer heartbeat, preceded by the master heartbeat if it is master."""
        context = self._context
        self.next_heartbeat_at = now.seconds + HEARTBEAT_INTERVAL_SECONDS
        self.reported_busy_instances = context.reconciler.busy_instances
        follower_count = self.follower_count(now.seconds)
        if follower_count:
            context.set_fully_replicated_index(self._min_match_index())
            effects.messages.append(Publish("events", self._build_master_heartbeat()))
        unreachable = context.membership.unreachable_peers(context.state, context.node_id, now.seconds)
        heartbeat = PeerHeartbeat(
            address=context.address,
            term=context.state.term,
            head=context.state.index,
            memory_available_bytes=context.facts.memory_available_bytes,
            open_streams=context.open_streams,
            leads=follower_count,
            since=context.master_since_term,
            busy=self.reported_busy_instances[:MAX_REPORTED_BUSY] or None,
            misses=tuple(unreachable[:MAX_REPORTED_UNREACHABLE]),
            conditions=context.conditions.own,
            is_client=context.facts.is_client,
        )
        effects.messages.append(Publish("gossip", heartbeat))

    def _build_master_heartbeat(self) -> Heartbeat:
        """Build a heartbeat with the head index, and the state hash if the index is unchanged since the last one."""
        state = self._context.state
        if self._cached_hash is None or self._cached_hash[0] != state.index:
            self._cached_hash = (state.index, state.hash()) if self._last_heartbeat_index == state.index else None
            self._last_heartbeat_index = state.index
        index, state_hash = self._cached_hash or (None, None)
        return Heartbeat(
            term=self._context.log.term,
            master=self._context.node_id,
            head=state.index,
            held=self._context.fully_replicated_index,
            hash_index=index,
            state_hash=state_hash,
        )

    def mark_config_change(self) -> None:
        """Note that the next record starts a term or changes the voters."""
        self._config_change_index = self._context.log.last_index + 1

    def follower_count(self, now: float) -> int:
        """Count the live followers, including this node. Return 0 unless it is master of a committed term."""
        context = self._context
        term_started = context.is_master and context.state.term == context.log.term
        return len(self.match_indexes(now)) if term_started else 0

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

    def has_quorum(self, now: float) -> bool:
        """Return whether a majority of voters is alive and in this master's term."""
        voters = self._context.state.voters
        return 2 * len(self.match_indexes(now).keys() & set(voters)) > len(voters)

    def replicated_index(self, now: float) -> int:
        """Return the highest index that survives the loss of any one node, or the head on a single node."""
        match_indexes = self.match_indexes(now)
        voters = self._context.state.voters
        if len(voters) > 1:
            voter_indexes = sorted((match_indexes.get(voter, -1) for voter in voters), reverse=True)
            return voter_indexes[len(voters) // 2]
        peer_indexes = [head for node_id, head in match_indexes.items() if node_id != self._context.node_id]
        return min(self._context.state.index, max(peer_indexes)) if peer_indexes else self._context.state.index

    def _min_match_index(self) -> int:
        """Return the highest index that every member has reported in this term."""
        context = self._context
        peers = self._context.membership.peers
        others = [peers.get(peer) for peer in context.state.nodes if peer != context.node_id]
        indexes = (peer.head if peer and peer.term == context.log.term else -1 for peer in others)
        return min([context.state.index, *indexes])

    def next_voter_change(self, now: float) -> VotersChanged | None:
        """Return the next single-voter change toward three voters, or toward the master alone if too few qualify.

        The previous change must be replicated first, or two voter sets could both have a majority (Raft thesis, 4.1).
        """
        state = self._context.state
        match_indexes = self.match_indexes(now)
        if self._context.log.unstable or self._config_change_index > self.replicated_index(now):
            return None
        desired = self._desired_voters(state, now)
        missing = [voter for voter in desired if voter not in state.voters]
        extra = [voter for voter in state.voters if voter not in desired]
        if not missing and not extra:
            return None
        self.mark_config_change()
        if missing:
            return VotersChanged(voters=(*state.voters, missing[0]))
        removed = min(extra, key=lambda voter: voter in match_indexes)  # an unreachable voter first
        return VotersChanged(voters=tuple(voter for voter in state.voters if voter != removed))

    def choose_successor(self, now: float) -> str | None:
        """Pick a stable, eligible follower to take over if this master is configured as a non-voter."""
        state = self._context.state
        own_node = state.nodes.get(self._context.node_id)
        if own_node is None or own_node.facts.votes is not False or state.successor:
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

    def _desired_voters(self, state: State, now: float) -> list[str]:
        master = self._context.node_id
        eligible = {node_id for node_id, node in state.nodes.items() if node.facts.votes is not False}
        current = [voter for voter in state.voters if voter in eligible and voter != master]
        stable = [follower for follower in self._stable_followers(now) if follower not in current]
        voters = [master, *current, *stable][:TARGET_VOTER_COUNT]
        return voters if len(voters) == TARGET_VOTER_COUNT else [master]
