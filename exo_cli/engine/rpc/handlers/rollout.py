"""The RPC handler that plans all changes of `exo apply` together, without making any."""

import json
from collections.abc import Sequence
from typing import cast

import trio

from exo_cli.engine.core.desired_state import placement_id_of, placement_instances
from exo_cli.engine.core.errors import InfeasibleError, rejection_to_error
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.commands import Precondition
from exo_cli.engine.core.scheduler.decider import check_precondition
from exo_cli.engine.core.scheduler.placement_request import PlacementRequest
from exo_cli.engine.core.scheduler.rollout import RolloutFailure, RolloutStep, plan_rollout
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.cluster_models import ClusterModelHandlers
from exo_cli.engine.rpc.handlers.placement_resolver import PlacementResolver


class RolloutHandlers:
    """Resolves placement requests as `place` does, and simulates them in order."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node
        self._resolver = PlacementResolver(node)

    async def plan(self, params: rpc.RolloutParams, _emit: object) -> rpc.ListResult[rpc.RolloutStep]:
        """Return one step per placement in `create`, naming the instances in `delete` that must be deleted first.

        Raises:
            ConflictError: the precondition does not hold.
            InfeasibleError: a placement does not fit; `position` in the details is its index in `create`.
        """
        requests = await self._resolve_requests(cast("list[rpc.PlaceParams]", params.get("create", [])))
        state = self._node.state.copy()
        precondition = Precondition.model_validate(params["precondition"]) if "precondition" in params else None
        if rejection := check_precondition(state, precondition):
            raise rejection_to_error(rejection)

        # The instance IDs that the client will delete, by placement ID.
        deletions = {placement_id_of(state, instance_id): instance_id for instance_id in params.get("delete", [])}
        obsolete = [instance for placement_id in deletions for instance in placement_instances(state, placement_id)]
        # Hundreds of replicas take seconds, which must not delay heartbeats.
        steps = await trio.to_thread.run_sync(plan_rollout, state, requests, obsolete)
        if isinstance(steps, RolloutFailure):
            error = await trio.to_thread.run_sync(steps.to_error, requests[steps.position])
            error.details["position"] = steps.position
            raise error
        if any(step.evicted for step in steps):
            await self._check_disks(steps)

        # Delete obsolete pending placements with the first eviction, or the rescheduler would give them its memory.
        pending_ids = [
            instance_id for placement_id, instance_id in deletions.items() if placement_id in state.pending_placements
        ]
        items = list[rpc.RolloutStep]()
        for step in steps:
            delete_first = list(dict.fromkeys(deletions[instance.placement_id] for instance in step.evicted))
            if delete_first:
                delete_first = [*pending_ids, *delete_first]
                pending_ids = []
            items.append({"delete_first": delete_first})
        return {"revision": state.index, "items": items}

    async def _resolve_requests(self, requests: Sequence[rpc.PlaceParams]) -> list[PlacementRequest]:
        """Resolve the requests, each distinct one only once."""
        keys = [json.dumps(request, sort_keys=True) for request in requests]
        resolved = dict[str, PlacementRequest]()
        for key, request in dict(zip(keys, requests, strict=True)).items():
            # Force it, so that the load check runs although memory is short for now.
            forced: rpc.PlaceParams = {**request, "force": True}
            placement = await self._resolver.resolve(forced)
            resolved[key] = placement.request.amend(force=False)
        return [resolved[key] for key in keys]

    async def _check_disks(self, steps: Sequence[RolloutStep]) -> None:
        """Raise InfeasibleError if a node lacks the disk space for a planned download.

        `place` just tries the download, but a rollout would have deleted working instances by the time it fails.
        """
        shards_to_check = [
            (position, shard) for position, step in enumerate(steps) for shard in step.plan.shards_without_disk
        ]
        if not shards_to_check:
            return
        copies = (await ClusterModelHandlers(self._node).cluster_models({}, None))["items"]
        for position, shard in shards_to_check:
            problem = steps[position].plan.problem
            card = problem.card
            facts = problem.state.nodes[shard.node_id].facts
            node_copies = (
                copy for copy in copies if copy.get("node_id") == shard.node_id and copy["model"] == card.model_id
            )
            stored_bytes = max((copy.get("on_disk_bytes") or 0 for copy in node_copies), default=0)
            shard_bytes = card.storage_bytes * len(shard.layers) // card.n_layers
            missing_bytes = shard_bytes - stored_bytes
            if missing_bytes > (facts.free_disk_bytes or 0):
                raise InfeasibleError(
                    f"{facts.name} must download {format_bytes(missing_bytes)} of {card.model_id}, "
                    f"but has {format_bytes(facts.free_disk_bytes)} of free disk space",
                    "exo models list --cluster",
                    details={"position": position},
                )
