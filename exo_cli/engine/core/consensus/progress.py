"""Replication: who has how much of the master's log, by the pulses that all nodes send.

A pulse of the master's own term says that the log there is the master's up to its head (see `consensus`); pulses of
older terms say nothing. What most voters have outlives the master: one of them is elected, and only with that log.
"""

from collections.abc import Collection

from exo_cli.engine.core.consensus.context import ReplicaContext
from exo_cli.engine.core.consensus.effects import Effects, Now, Publish
from exo_cli.engine.core.consensus.membership import PULSE_SECONDS
from exo_cli.engine.core.events import VotersChanged
from exo_cli.engine.core.protocol.messages import BUSY_TOLD, MISSES_TOLD, Heartbeat, Pulse
from exo_cli.engine.core.state import State

VOTERS = 3
STEADY_SECONDS = 3.0


class Replication:
    """See the module. It is asked for the master alone."""

    def __init__(self, context: ReplicaContext) -> None:
        """`_changed_at`: where in the log the term began, or the voters were last changed."""
        self._context = context
        self._changed_at = -1
        self._beaten = -1
        self._hashed: tuple[int, str] | None = None
        self.told_busy: tuple[str, ...] = ()
        self.next_pulse = float("-inf")

    def tell(self, now: Now, effects: Effects) -> None:
        """The pulse of this node, and with it that of the master."""
        context = self._context
        self.next_pulse = now.seconds + PULSE_SECONDS
        self.told_busy = context.tending.busy
        leads = self.leads(now.seconds)
        if leads:
            context.hold(self._held())
            effects.messages.append(Publish("events", self._heartbeat()))
        pulse = Pulse(
            address=context.address,
            term=context.state.term,
            head=context.state.index,
            memory_available_bytes=context.facts.memory_available_bytes,
            open_streams=context.open_streams,
            leads=leads,
            since=context.master_since,
            busy=self.told_busy[:BUSY_TOLD] or None,
            misses=tuple(context.membership.misses(context.state, context.node_id, now.seconds)[:MISSES_TOLD]),
        )
        effects.messages.append(Publish("gossip", pulse))

    def _heartbeat(self) -> Heartbeat:
        """The head; and the hash of the state there, once the state has stayed what it is for a pulse."""
        state = self._context.state
        if self._hashed is None or self._hashed[0] != state.index:
            self._hashed = (state.index, state.hash()) if self._beaten == state.index else None
            self._beaten = state.index
        index, state_hash = self._hashed or (None, None)
        return Heartbeat(
            term=self._context.consensus.term,
            master=self._context.node_id,
            head=state.index,
            held=self._context.held,
            hash_index=index,
            state_hash=state_hash,
        )

    def begin(self) -> None:
        """The next record begins a term."""
        self._changed_at = self._context.consensus.last_index + 1

    def leads(self, now: float) -> int:
        """How many nodes follow this one, itself included; 0 where it is not master, or not yet."""
        context = self._context
        has_begun = context.is_master and context.state.term == context.consensus.term
        return len(self.heads(now)) if has_begun else 0

    def heads(self, now: float) -> dict[str, int]:
        """How far each node has this master's log: itself, and who follows it and was heard of late."""
        context, members = self._context, self._context.membership
        mine = {context.node_id: context.state.index}
        return mine | {
            node_id: sign.head
            for node_id, sign in members.heard.items()
            if sign.term == context.consensus.term and node_id in context.state.nodes and members.lives(node_id, now)
        }

    def has_quorum(self, now: float) -> bool:
        """Whether most voters follow."""
        voters = self._context.state.voters
        return 2 * len(self.heads(now).keys() & set(voters)) > len(voters)

    def safe(self, now: float) -> int:
        """Up to where the log is not lost with any one node; where there is only one, with nothing but that."""
        heads, voters = self.heads(now), self._context.state.voters
        if len(voters) > 1:
            held = sorted((heads.get(each, -1) for each in voters), reverse=True)
            return held[len(voters) // 2]
        others = [head for node_id, head in heads.items() if node_id != self._context.node_id]
        return min(self._context.state.index, max(others)) if others else self._context.state.index

    def _held(self) -> int:
        """Up to where every node has the log, as far as they said so."""
        context, signs = self._context, self._context.membership.heard
        others = [signs.get(each) for each in context.state.nodes if each != context.node_id]
        told = (each.head if each and each.term == context.consensus.term else -1 for each in others)
        return min([context.state.index, *told])

    def next_voters(self, now: float) -> VotersChanged | None:
        """One voter more or less, towards three nodes that stay, or the master alone where there are fewer.

        A change waits until the one before it is safe: else two sets of voters could both have a majority (Raft, 4.1).
        """
        state, heads = self._context.state, self.heads(now)
        if self._context.consensus.tail or self._changed_at > self.safe(now):
            return None
        wanted = self._wanted_voters(state, heads, now)
        missing = [each for each in wanted if each not in state.voters]
        extra = sorted((each for each in state.voters if each not in wanted), key=lambda each: each in heads)
        if not missing and not extra:
            return None
        self.begin()
        left = tuple(each for each in state.voters if missing or each != extra[0])
        return VotersChanged(voters=(*left, *missing[:1]))

    def heir(self, now: float) -> str | None:
        """Who is to be master instead of one that comes and goes: a node that stays and follows, if there is one."""
        state, members = self._context.state, self._context.membership
        mine = state.nodes.get(self._context.node_id)
        if mine is None or mine.facts.votes is not False or state.successor:
            return None
        steady = (each for each in sorted(self.heads(now)) if each != self._context.node_id)
        able = (each for each in steady if state.nodes[each].facts.votes is not False and each not in state.cordons)
        return next((each for each in able if now - members.heard[each].since >= STEADY_SECONDS), None)

    def _wanted_voters(self, state: State, heads: Collection[str], now: float) -> list[str]:
        members, master = self._context.membership, self._context.node_id
        able = {node_id for node_id, node in state.nodes.items() if node.facts.votes is not False}
        stays = [each for each in state.voters if each in able and each != master]
        steady = [
            each
            for each in sorted(heads)
            if each in able - {master, *stays} and now - members.heard[each].since >= STEADY_SECONDS
        ]
        chosen = [master, *stays, *steady][:VOTERS]
        return chosen if len(chosen) == VOTERS else [master]
