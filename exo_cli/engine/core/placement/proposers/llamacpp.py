"""Proposals for llama.cpp, whose shards may each span a machine's GPUs and RAM.

Plans are compared with the smallest settings, which leave the most GPU memory to the weights. The chosen one then gets
as many slots and saved states as its spare memory allows. The batch size and the file's MTP head change a plan's speed,
so they are set before the comparison.
"""

from collections.abc import Iterator, Sequence

from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.lib.apportionment import apportion
from exo_cli.engine.core.placement.checkpoint_memory import add_checkpoints
from exo_cli.engine.core.placement.connectivity import NodeSet
from exo_cli.engine.core.placement.disk import downloaded_fraction, storable_layers
from exo_cli.engine.core.placement.gguf_drafts import find_draft_head
from exo_cli.engine.core.placement.gguf_memory import count_weight_bytes
from exo_cli.engine.core.placement.offload import (
    FULL_CPU_BATCH_TOKENS,
    MTP_SETTINGS,
    SETTINGS,
    SPLIT_CPU_BATCH_TOKENS,
    Settings,
)
from exo_cli.engine.core.placement.plan import PlacementProblem, Plan
from exo_cli.engine.core.placement.proposers.contract import Layout
from exo_cli.engine.core.placement.proposers.rpc_builds import (
    group_by_build,
    list_first_only,
    reject_remote_ranks,
    reject_rpc_nodes,
)
from exo_cli.engine.core.placement.proposers.rpc_stages import StagePlanner

MAX_DEVICES = 15
"""llama.cpp's scheduler takes 16 backends, one of which is rank 0's CPU."""
_MAX_NODES = MAX_DEVICES // 2
_SMALLEST_SETTINGS = SETTINGS[-1]
_HEAD_RAM_READ_GROWTH = 1.15
"""The experts that a default head displaces may raise a token's reads from RAM by this factor, or with an expert cache
the time of a step."""


class LlamaCppProposer:
    """Implements `Proposer` for a card that has a GGUF layout."""

    def __init__(self, problem: PlacementProblem) -> None:
        self._problem = problem
        self._card = problem.card
        self._stages = StagePlanner(problem)
        self.min_bytes = count_weight_bytes(self._card, range(self._card.n_layers))

    def check_node_count(self, n_nodes: int) -> str | None:
        """Return why llama.cpp cannot run the model on this many nodes, or None if it can."""
        command = self._problem.command
        requests_unencrypted = command.transport in {"tcp", "rdma"}  # Only the "tls" transport is encrypted.
        if n_nodes > 1 and (self._problem.strategy != "pipeline" or requests_unencrypted):
            return "the llamacpp engine splits a model only as an encrypted pipeline"
        if n_nodes > 1 and not self._card.supports("completion"):
            return "the llamacpp engine cannot split an embedding or reranking model"
        if n_nodes > 1 and find_draft_head(self._card, command.draft):
            return "the llamacpp engine cannot split a model that drafts with a head"
        if n_nodes > 1 and self._card.gguf_layout and self._card.gguf_layout.is_looped:
            # The caches of later passes would be on another node than their weights, at a round trip for each layer.
            return "the llamacpp engine cannot split a model that runs its layers in a loop"
        if n_nodes > _MAX_NODES:
            return f"the llamacpp engine splits a model over at most {_MAX_NODES} nodes"
        return self._problem.rules.validate(self._card, n_nodes)

    def divide_group(self, group: NodeSet) -> Iterator[NodeSet]:
        return group_by_build(self._problem.state, group, self._problem.command)

    def reject_nodes(self, node_ids: NodeSet) -> Rejection | None:
        return reject_rpc_nodes(self._problem.state, node_ids, self._problem.command)

    def reject_order(self, node_ids: NodeSet) -> Rejection | None:
        return reject_remote_ranks(self._problem.state, node_ids[1:], self._problem.command)

    def propose(self, node_ids: NodeSet, context_tokens: int) -> Iterator[Plan]:
        """Yield the plans on all of these nodes, for each choice of rank 0, with the smallest settings."""
        if len(node_ids) == 1:
            plan = self.build(Layout(node_ids, [range(self._card.n_layers)]), context_tokens)
            yield self._add_default_head(plan) or plan
        elif self._count_backends(node_ids) <= MAX_DEVICES:
            for first in self._list_first_ranks(node_ids):
                order = (first, *(node_id for node_id in node_ids if node_id != first))
                fastest = self._stages.divide(order, context_tokens, _SMALLEST_SETTINGS, gpus_first=False)
                if fastest:
                    yield self.build(Layout(order, fastest), context_tokens)
                # The score prefers GPUs for their prefill, even those that decode no faster than a CPU.
                on_gpus = self._stages.divide(order, context_tokens, _SMALLEST_SETTINGS, gpus_first=True)
                if on_gpus and on_gpus != fastest:
                    yield self.build(Layout(order, on_gpus), context_tokens)

    def _count_backends(self, node_ids: NodeSet) -> int:
        """Count the GPUs of all ranks, and the CPUs of those after the first."""
        return sum(len(self._problem.pools[node_id]) for node_id in node_ids) - 1

    def _list_first_ranks(self, node_ids: NodeSet) -> list[str]:
        """Return the nodes to try as rank 0, which needs the whole file and the most memory.

        These are the node that is best placed to have the file (or both of a pair), and the node with the most memory.
        """
        problem = self._problem
        card = self._card
        if first_only := list_first_only(problem.state, node_ids, problem.command):
            return first_only

        def file_sort_key(node_id: str) -> tuple[bool, float]:
            lacks_disk = storable_layers(problem.state, node_id, card) < card.n_layers
            # If the user listed the nodes, their order decides, and not what they have downloaded.
            downloaded = 0 if problem.command.nodes else downloaded_fraction(problem.state, node_id, card)
            return lacks_disk, -downloaded

        n_preferred = 2 if len(node_ids) == 2 else 1
        preferred = sorted(node_ids, key=file_sort_key)[:n_preferred]
        largest = max(node_ids, key=lambda node_id: problem.memory[node_id].usable_bytes)
        return preferred if largest in preferred else [*preferred, largest]

    def overcommit(self, group: NodeSet, sizes: Sequence[int], context_tokens: int) -> Plan:
        """Return the split that comes closest to fitting in memory, for use when no plan fits.

        `sizes` are the allowed numbers of nodes, in ascending order. The split uses as many nodes as are allowed.
        """
        n_layers = self._card.n_layers
        memory = self._problem.memory
        largest_first = sorted(group, key=lambda node_id: -memory[node_id].usable_bytes)
        max_nodes = sizes[-1]
        first_only = list_first_only(self._problem.state, group, self._problem.command)
        node_ids = tuple(sorted(largest_first[:max_nodes], key=lambda node_id: node_id not in first_only))
        proportions = [1.0 + memory[node_id].usable_bytes for node_id in node_ids]  # The 1 keeps their sum above zero.
        layers = apportion(n_layers, proportions, capacities=[n_layers] * len(node_ids))
        assert layers is not None, "`check_node_count` allows no more nodes than layers"
        return self.build(Layout(node_ids, layers), context_tokens)

    def build(self, layout: Layout, context_tokens: int) -> Plan:
        plan = self._stages.fit(layout, context_tokens, _SMALLEST_SETTINGS)
        return self._stages.speed_up_experts(plan, layout, _SMALLEST_SETTINGS)

    def finish(self, plan: Plan, *, may_move_layers: bool) -> Plan:
        """Spend a plan's spare memory on an MTP head, concurrent requests, caches, a CPU's batch, and checkpoints.

        No weights leave the GPUs to make room for these, except a few experts for the head.
        """
        if plan.missing_bytes or plan.mapped_bytes:  # No memory is spare if the plan does not fit or pages from disk.
            return plan
        return add_checkpoints(self._upgrade_settings(plan, may_move_layers=may_move_layers))

    def _upgrade_settings(self, plan: Plan, *, may_move_layers: bool) -> Plan:
        if with_head := self._add_default_head(plan):  # A fixed layout has none yet.
            layout = Layout(plan.node_ids, [plan.shards[0].layers])
            upgrades = (self._stages.improve(with_head, layout, settings) for settings in MTP_SETTINGS)
            on_one_gpu = (upgrade for upgrade in upgrades if upgrade and len(upgrade.shards[0].devices) == 1)
            return next(on_one_gpu, with_head)
        best, settings = self._select_settings(plan, may_move_layers=may_move_layers)
        uses_gpu = any(shard.devices for shard in best.shards)
        generates_text = self._card.supports("completion")
        if uses_gpu or not generates_text:
            return best
        layout = Layout(best.node_ids, [shard.layers for shard in best.shards])
        has_experts = self._card.gguf_layout and self._card.gguf_layout.has_experts  # Any batch reads nearly all.
        batch_tokens = SPLIT_CPU_BATCH_TOKENS if len(best.shards) > 1 and not has_experts else FULL_CPU_BATCH_TOKENS
        full_batch_settings = settings._replace(cpu_batch_tokens=batch_tokens)
        full_batch_plan = self._stages.improve(best, layout, full_batch_settings)  # None if the batch does not fit.
        return full_batch_plan or best

    def _add_default_head(self, plan: Plan) -> Plan | None:
        """Return the plan with its file's MTP head, or None if it should have no head.

        Published measurements show a gain where one GPU holds all but the experts, except on Metal.
        """
        command = self._problem.command
        if command.draft is not None or command.dropped_drafts or not find_draft_head(self._card, "mtp"):
            return None
        if len(plan.shards) > 1 or plan.missing_bytes or not self._card.supports("completion"):
            return None
        if any(device.backend == "metal" for device in self._problem.state.nodes[plan.node_ids[0]].facts.devices):
            return None
        layout = Layout(plan.node_ids, [plan.shards[0].layers])
        with_head = self._stages.improve(plan, layout, MTP_SETTINGS[-1], _HEAD_RAM_READ_GROWTH)
        if with_head and [each.n_layers for each in with_head.shards[0].devices] == [self._card.n_layers + 1]:
            return with_head  # One GPU has every layer and the output head.
        return None

    def _select_settings(self, plan: Plan, *, may_move_layers: bool) -> tuple[Plan, Settings]:
        """Return the plan with the most useful `SETTINGS` that fit, and those settings."""
        layout = Layout(plan.node_ids, [shard.layers for shard in plan.shards])
        too_large = list[Settings]()
        best = plan, _SMALLEST_SETTINGS
        for settings in SETTINGS[:-1]:  # The most useful first. The plan already has the last, which are the smallest.
            if upgraded := self._stages.improve(plan, layout, settings):
                best = upgraded, settings
                break
            too_large.append(settings)
        if not may_move_layers or len(plan.shards) == 1:
            return best

        # Settings that were too large may fit if the layers are redivided. Try them from the smallest up.
        for settings in reversed(too_large):
            layers = self._stages.divide(
                plan.node_ids, plan.context_tokens, settings, gpus_first=plan.gpu_fraction == 1
            )
            if not layers:
                break
            upgraded = self._stages.improve(plan, Layout(plan.node_ids, layers), settings)
            if not upgraded:
                break
            best = upgraded, settings
        return best
