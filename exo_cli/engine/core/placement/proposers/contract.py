"""What an engine contributes to placement. It neither decides what fits nor compares plans."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol

from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.placement.connectivity import NodeSet
from exo_cli.engine.core.placement.plan import Plan

CONTEXT_DEFAULT, CONTEXT_STEP = 8192, 512
"""Plans for a command without a context are compared at the longest multiple of the step that fits, up to this."""


class Layout(NamedTuple):
    """The nodes in rank order with their layers. `shares` is empty unless the ranks divide every layer."""

    node_ids: NodeSet
    layers: Sequence[range]
    shares: Sequence[int] = ()


class Proposer(Protocol):
    """Proposes plans for one placement problem. Node sets are in order of preference."""

    @property
    def min_bytes(self) -> int:
        """A lower bound on the memory that the ranks of any split need together."""

    def check_node_count(self, n_nodes: int) -> str | None:
        """Return why the engine cannot run the model on this many nodes, or None if it can."""

    def divide_group(self, group: NodeSet) -> Iterator[NodeSet]:
        """Narrow connected nodes to the sets from which the ranks of a split can be drawn."""

    def reject_nodes(self, node_ids: NodeSet) -> Rejection | None:
        """Return why `divide_group` would not keep these nodes together, or None if it would."""

    def reject_order(self, node_ids: NodeSet) -> Rejection | None:
        """Return why nodes that form a group cannot take the ranks in this order, or None if they can."""

    def propose(self, node_ids: NodeSet, context_tokens: int) -> Iterator[Plan]:
        """Yield the plans worth comparing that use all of these nodes. It may leave out those that would not fit."""

    def overcommit(self, group: NodeSet, sizes: Sequence[int], context_tokens: int) -> Plan:
        """Return the plan on one of `sizes` nodes of a group that comes closest to fitting."""

    def build(self, layout: Layout, context_tokens: int) -> Plan:
        """Return the plan with exactly this layout, whether or not it fits."""

    def finish(self, plan: Plan, *, may_move_layers: bool) -> Plan:
        """Spend spare memory on the chosen plan, without slowing it down."""
