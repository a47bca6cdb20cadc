"""The RPC handler that plans all changes of `exo apply` together, without making any."""

import json
from collections.abc import Sequence
from typing import cast

import trio

from exo_cli.engine.core.desired_state import placement_id_of, placement_instances
from exo_cli.engine.core.errors import InfeasibleError, rejection_to_error
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.commands import Precondition
from exo_cli.engine.core.scheduler.decider import check_precondition
from exo_cli.engine.core.scheduler.placement_request import PlacementRequest
from exo_cli.engine.core.scheduler.rollout import RolloutFailure, RolloutStep, plan_rollout, plan_spread
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.cluster_models import ClusterModelHandlers
from exo_cli.engine.rpc.handlers.placement_resolver import PlacementResolver, plan_in_thread


class RolloutHandlers:
    """Resolves placement requests as `place` does, and simulates them in order."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node
        self._resolver = PlacementResolver(node)

    async def plan(self, params: rpc.RolloutParams, _emit: object) -> rpc.ListResult[rpc.RolloutStep]:
        """Plan the placements in `create`, given that the instances in `delete` are obsolete.

        Return one step per placement. A step lists the obsolete instances that must go first to make room for it.

        Raises:
            ConflictError: the precondition does not hold.
            InfeasibleError: a placement does not fit; `position` in the details is its index in `create`.
        """
        requests = await self._resolve_requests(cast("list[rpc.PlaceParams]", params.get("create", [])))
        state = self._node.state.copy()
        precondition = Precondition.model_validate(params["precondition"]) if "precondition" in params else None
        if rejection := check_precondition(state, precondition):
            raise rejection_to_error(rejection)

        obsolete_ids_by_placement = {placement_id_of(state, each): each for each in params.get("delete", [])}
        obsolete_instances = list[Instance]()
        for placement_id in obsolete_ids_by_placement:  # A placement has several instances while it is being moved.
            obsolete_instances += placement_instances(state, placement_id)
        steps = await _plan_steps(state, requests, obsolete_instances)
        if any(step.evicted for step in steps):  # Do not delete working instances for a download that cannot succeed.
            await self._check_disks(steps)
        return {"revision": state.index, "items": _schedule_deletions(state, steps, obsolete_ids_by_placement)}

    async def plan_spread(self, params: rpc.RolloutParams, _emit: object) -> rpc.ListResult[rpc.SpreadStep]:
        """Return the replicas that the placements in `create` would replace on less crowded hosts, one each at most."""
        requests = await self._resolve_requests(cast("list[rpc.PlaceParams]", params.get("create", [])))
        revision = self._node.state.index
        moves = await plan_in_thread(self._node, plan_spread, requests)
        items = [rpc.SpreadStep(position=position, instance_id=each.instance_id) for position, each in moves.items()]
        return {"revision": revision, "items": items}

    async def _resolve_requests(self, requests: Sequence[rpc.PlaceParams]) -> list[PlacementRequest]:
        """Resolve the requests, each distinct one only once."""
        keys = [json.dumps(request, sort_keys=True) for request in requests]
        resolved = dict[str, PlacementRequest]()
        distinct_requests = dict(zip(keys, requests, strict=True))
        for key, request in distinct_requests.items():
            # Unless a model fits in memory or is forced, the resolver may skip checking that the engine can load it.
            # This model may fit only after the rollout's deletions, so set `force` just while resolving.
            forced: rpc.PlaceParams = {**request, "force": True}
            placement = await self._resolver.resolve(forced)
            resolved[key] = placement.request.amend(force=False)
        return [resolved[key] for key in keys]

    async def _check_disks(self, steps: Sequence[RolloutStep]) -> None:
        """Raise InfeasibleError if a node lacks the disk space for a planned download.

        The planner's `shards_without_disk` is only an estimate, because the planner does not see the files on the
        nodes' disks. This check asks the nodes how much of each model they already store.
        """
        shards_to_check = [
            (position, shard) for position, step in enumerate(steps) for shard in step.plan.shards_without_disk
        ]
        if not shards_to_check:
            return
        stored_models = (await ClusterModelHandlers(self._node).cluster_models(_params={}, _emit=None))["items"]
        for position, shard in shards_to_check:
            problem = steps[position].plan.problem
            card = problem.card
            facts = problem.state.nodes[shard.node_id].facts
            shard_bytes = card.storage_bytes * len(shard.layers) // card.n_layers
            missing_bytes = shard_bytes - _count_stored_bytes(stored_models, shard.node_id, card.model_id)
            if missing_bytes > (facts.free_disk_bytes or 0):
                raise InfeasibleError(
                    f"{facts.name} must download {format_bytes(missing_bytes)} of {card.model_id}, "
                    f"but has {format_bytes(facts.free_disk_bytes)} of free disk space",
                    "exo models list --cluster",
                    details={"position": position},
                )


async def _plan_steps(state: State, requests: list[PlacementRequest], obsolete: list[Instance]) -> list[RolloutStep]:
    """Plan a rollout, or raise its error. Hundreds of replicas take seconds, so a thread keeps heartbeats going."""
    outcome = await trio.to_thread.run_sync(plan_rollout, state, requests, obsolete)
    if isinstance(outcome, RolloutFailure):
        error = await trio.to_thread.run_sync(outcome.to_error, requests[outcome.position])
        error.details["position"] = outcome.position
        raise error
    return outcome


def _schedule_deletions(state: State, steps: Sequence[RolloutStep], deletions: dict[str, str]) -> list[rpc.RolloutStep]:
    """Convert the planner's steps to RPC items, which list the instance IDs to delete before each step.

    `deletions` maps the ID of each obsolete placement to its instance ID.
    """
    # Pending placements are waiting to be rescheduled, and would take the memory that an eviction frees.
    # The obsolete ones are therefore deleted just before the first eviction.
    pending_ids = [deletions[placement_id] for placement_id in deletions if placement_id in state.pending_placements]
    items = list[rpc.RolloutStep]()
    for step in steps:
        evicted_ids = [deletions[instance.placement_id] for instance in step.evicted]
        delete_first = list(dict.fromkeys(evicted_ids))
        if delete_first:
            delete_first = [*pending_ids, *delete_first]
            pending_ids = []
        items.append({"delete_first": delete_first})
    return items


def _count_stored_bytes(copies: Sequence[rpc.NodeModel], node_id: str, model_id: str) -> int:
    node_copies = (copy for copy in copies if copy.get("node_id") == node_id and copy["model"] == model_id)
    return max((copy.get("on_disk_bytes") or 0 for copy in node_copies), default=0)
