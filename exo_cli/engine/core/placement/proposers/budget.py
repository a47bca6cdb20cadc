"""Proposals for a hosted server. exo does not model its allocator, but grants it a share of one node's cards and RAM.

The default share is the whole of each pool, because such servers fill what they find.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from exo_cli.engine.core.devices import DeviceReservation
from exo_cli.engine.core.engines import engine_profile, find_server
from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.placement.connectivity import NodeSet
from exo_cli.engine.core.placement.engines import list_usable_gpus
from exo_cli.engine.core.placement.ledger import NODE_LIMIT, RAM, Ledger
from exo_cli.engine.core.placement.plan import PlacementProblem, Plan, PlannedShard
from exo_cli.engine.core.placement.proposers.contract import Layout

_UNLIMITED_BYTES = 1 << 62


class BudgetProposer:
    """Implements `Proposer`. A plan has one node, and the context of the server."""

    min_bytes = 0

    def __init__(self, problem: PlacementProblem) -> None:
        self._problem = problem
        self._empty_ledger = Ledger(replace(problem.state, instances={}))

    def check_node_count(self, n_nodes: int) -> str | None:
        return None if n_nodes == 1 else "a hosted server runs on one node"

    def divide_group(self, group: NodeSet) -> Iterator[NodeSet]:
        return iter(())

    def reject_nodes(self, node_ids: NodeSet) -> Rejection | None:
        return None

    def reject_order(self, node_ids: NodeSet) -> Rejection | None:
        return None

    def propose(self, node_ids: NodeSet, context_tokens: int) -> Iterator[Plan]:
        yield self._plan_on(node_ids[0])

    def overcommit(self, group: NodeSet, sizes: Sequence[int], context_tokens: int) -> Plan:
        return self._plan_on(group[0])

    def build(self, layout: Layout, context_tokens: int) -> Plan:
        return self._plan_on(layout.node_ids[0])

    def finish(self, plan: Plan, *, may_move_layers: bool) -> Plan:
        return plan

    def _plan_on(self, node_id: str) -> Plan:
        problem = self._problem
        facts = problem.state.nodes[node_id].facts
        server = find_server(problem.command.engine, problem.card.model_id, facts)
        assert server is not None, "the filter keeps only the nodes that declare it"
        whole = self._empty_ledger.budget(node_id)
        cards = sorted(list_usable_gpus(problem.command.engine, facts), key=lambda gpu: -gpu.memory_bytes)
        remaining_bytes = whole.get(NODE_LIMIT, _UNLIMITED_BYTES)
        vram_by_card = dict[str, int]()
        if server.vram_bytes is None:
            for card in cards:  # A card that other programs fill has no room, rather than a budget of nothing.
                vram_by_card[card.device_id] = max(1, min(whole[card.device_id], remaining_bytes))
                remaining_bytes -= vram_by_card[card.device_id]
        elif server.vram_bytes and cards:
            vram_by_card[cards[0].device_id] = server.vram_bytes
            remaining_bytes -= server.vram_bytes
        runner_bytes = engine_profile(problem.command.engine).runner_bytes
        if server.ram_bytes is None:
            ram_bytes = max(runner_bytes, min(whole[RAM], remaining_bytes))
        else:
            ram_bytes = runner_bytes + server.ram_bytes
        devices = tuple(
            DeviceReservation(device_id=device_id, memory_bytes=size, n_layers=0)
            for device_id, size in vram_by_card.items()
        )
        shard = PlannedShard(node_id, range(problem.card.n_layers), ram_bytes + sum(vram_by_card.values()), devices)
        return Plan(problem, problem.card.context_length, (shard,))
