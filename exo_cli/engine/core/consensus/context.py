"""State shared by the components of a replica. The context never calls back into them.

The tentative state is the committed state plus the proposed records that are not yet durable.
"""

from collections.abc import Iterable, Sequence

from exo_cli.engine.core.consensus.conditions import ConditionTracker
from exo_cli.engine.core.consensus.effects import Effects, Now, SendResponse
from exo_cli.engine.core.consensus.failure_detector import FailureDetector
from exo_cli.engine.core.consensus.follower import Follower
from exo_cli.engine.core.consensus.log import ReplicaLog
from exo_cli.engine.core.events import By, Event, Record
from exo_cli.engine.core.protocol.log_format import SegmentHeader
from exo_cli.engine.core.protocol.messages import Message
from exo_cli.engine.core.reducer import apply
from exo_cli.engine.core.scheduler.runner_reconciler import Reconciler
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import NodeFacts


class ReplicaContext:
    """A node's identity, committed and tentative states, log position and trackers.

    `fully_replicated_index` is the highest index that every live node has. `last_master_contact` is when a master was
    last heard from, or this one last had a quorum. `master_since_term` is the term in which this node became master; it
    may have started others since.
    """

    def __init__(
        self,
        node_id: str,
        incarnation: int,
        address: str,
        facts: NodeFacts,
        state: State,
        version: str,
        seeds: Sequence[str],
        nonce: int,
    ) -> None:
        """Start from the state recovered from the log. See `Replica` for the arguments."""
        self.node_id = node_id
        self.has_saved_peers = False
        self.incarnation = incarnation
        self.nonce = nonce
        self.version = version
        self.address = address
        self.facts = facts
        self.former_addresses: set[str] = set()
        self.state = state
        self.tentative = state.copy()
        self.log = ReplicaLog(node_id, state.term, state.index)
        self.membership = FailureDetector()
        self.conditions = ConditionTracker(node_id, facts.name, self.membership)
        member_addresses = [node.facts.addresses[0] for node in state.nodes.values() if node.facts.addresses]
        previous_address = _find_previous_address(state, node_id, seeds)
        self.follower = Follower(address, facts, [*seeds, *member_addresses], state.index + 1, previous_address)
        self.reconciler = Reconciler(node_id)
        self.open_streams = 0
        self.fully_replicated_index = -1
        self.last_master_contact = float("-inf")
        self.master_since_term = -1

    @property
    def is_master(self) -> bool:
        return self.log.is_master

    @property
    def cluster_id(self) -> str:
        """The cluster that this node belongs to, or is joining."""
        master_cluster_id = "" if self.is_master else self.follower.link.cluster_id
        return master_cluster_id or self.state.cluster_id

    @property
    def term_started(self) -> bool:
        """Whether this node is master and has proposed the `TermStarted` record of its term."""
        return self.is_master and self.tentative.term == self.log.term

    @property
    def epoch_tag(self) -> int:
        return self.state.epoch_tag(self.node_id)

    @property
    def can_bootstrap(self) -> bool:
        """Whether this node may make itself master without an election, because it knows of no other member.

        This includes a new node, whose state has no members and no master yet, but not one that has lost its log.
        """
        has_other_master = bool(self.state.master) and self.state.master != self.node_id
        linked_cluster_id = self.follower.link.cluster_id  # empty until this node has found a master to follow
        is_joining_other_cluster = bool(linked_cluster_id) and linked_cluster_id != self.state.cluster_id
        if has_other_master or is_joining_other_cluster or (self.has_saved_peers and not self.state.cluster_id):
            return False
        return self.state.is_sole_member(self.node_id)

    @property
    def is_member(self) -> bool:
        """Whether the log contains this incarnation of the node. The planner does not run until it does."""
        node = self.state.nodes.get(self.node_id)
        return node is not None and node.incarnation == self.incarnation

    def is_disabled(self, node_id: str, now: float) -> bool:
        """Return whether a node has a condition for which it counts as lost."""
        return self.conditions.is_disabled(node_id, self.state, now)

    def set_facts(self, facts: NodeFacts) -> None:
        self.facts = self.follower.facts = facts

    def set_address(self, address: str) -> None:
        self.former_addresses = (self.former_addresses | {self.address}) - {address}
        self.address = address
        self.follower.change_address(address)

    def restore(self, state: State, term: int) -> None:
        """Replace the committed state with a snapshot's, and continue the log from it."""
        self.state = state
        self.discard_tentative()
        self.log.restore(term, state.index)
        self.follower.reorder_buffer.reset(state.index + 1)

    def discard_tentative(self) -> None:
        """Forget the effect of proposed records that will not become durable."""
        self.tentative = self.state.copy()

    def record_master_contact(self, now: float) -> None:
        """Reset the election timer."""
        self.last_master_contact = max(self.last_master_contact, now)

    def propose(self, events: Iterable[Event], by: By, now: Now, effects: Effects) -> list[Record]:
        records = self.log.propose(events, by, now.at)
        for record in records:
            apply(self.tentative, record)
        effects.records += records
        return records

    def build_header(self, adopted_from: dict[str, int] | None = None) -> SegmentHeader:
        """Build the header of a log segment that starts at the committed state.

        `adopted_from` is the index and term of the log that a snapshot replaced.
        """
        return SegmentHeader(
            version=self.version,
            cluster_id=self.state.cluster_id or "c-none",
            node_id=self.node_id,
            base_index=self.state.index,
            base_term=self.state.term,
            state_hash=self.state.hash(),
            state=self.state.dump(),
            adopted_from=adopted_from,
        )

    def reply(self, reply_to: object, message: Message, effects: Effects) -> None:
        effects.messages.append(SendResponse(reply_to, message))


def _find_previous_address(state: State, node_id: str, seeds: Sequence[str]) -> str:
    """Return the node's address in its last run, or "". A seed does not count, so that errors there are reported."""
    addresses = state.nodes[node_id].facts.addresses if node_id in state.nodes else ()
    return addresses[0] if addresses and addresses[0] not in seeds else ""
