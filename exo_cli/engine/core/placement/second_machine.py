"""What a second machine gains a coding agent whose model fits one: as half of a split, or with a replica."""

from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement.common_scale import MIN_SPEED_RATIO, compare_times
from exo_cli.engine.core.placement.impairments import list_impairments
from exo_cli.engine.core.placement.pipeline import plan_placement
from exo_cli.engine.core.placement.plan import Plan
from exo_cli.engine.core.placement.score import MIN_SPLIT_GAIN
from exo_cli.engine.core.placement.workloads import AGENT, RequestSize, RequestTime, Workload
from exo_cli.engine.core.protocol import rpc

_COLD_START = Workload(RequestSize(new_tokens=AGENT.request.cached_tokens, output_tokens=0))


def compare_second_machine(plan: Plan) -> list[rpc.SecondMachineUse]:
    """Compare a plan on one node with a split and with a second replica, if they fit."""
    problem = plan.problem
    if len(plan.shards) > 1 or problem.command.layers or not plan.tokens_per_second:
        return []
    neighbor_ids = problem.ledger.neighbors(plan.node_ids[0])
    other_ids = tuple(node_id for node_id in problem.node_ids if node_id not in neighbor_ids)
    if not other_ids:
        return []
    command = problem.command
    uses = list[rpc.SecondMachineUse]()
    split = plan_placement(problem.state, copy_with(command, {"min_nodes": 2}))
    if isinstance(split, Plan) and _is_usable(split):
        uses.append(_compare_split(plan, split))
    replica = plan_placement(problem.state, copy_with(command, {"nodes": other_ids}))
    if isinstance(replica, Plan) and _is_usable(replica):
        uses.append(_compare_replica(plan, replica))
    return uses


def _is_usable(plan: Plan) -> bool:
    """Return whether a plan has its disk space and healthy nodes. If not, a replica would join the first one's node."""
    return not plan.shards_without_disk and not list_impairments(plan.problem.state, plan.node_ids)


def _time_both(plan: Plan, other: Plan, workload: Workload) -> list[RequestTime]:
    return compare_times(
        [plan.problem.speed.predict(each.shards, workload, with_drafts=True) for each in (plan, other)]
    )


def _compare_split(plan: Plan, split: Plan) -> rpc.SecondMachineUse:
    old_cold, new_cold = (time.seconds for time in _time_both(plan, split, _COLD_START))
    old_step, new_step = (time.seconds for time in _time_both(plan, split, AGENT))
    summary = (
        f"a split starts cold in {new_cold:.0f} s instead of {old_cold:.0f} s, "
        f"and takes {new_step:.0f} s per step instead of {old_step:.0f} s"
    )
    return {
        "kind": "split",
        "nodes": list(split.node_ids),
        "step_seconds": round(new_step, 1),
        "one_node_step_seconds": round(old_step, 1),
        "is_faster": old_step >= MIN_SPLIT_GAIN * new_step,
        "summary": summary,
    }


def _compare_replica(plan: Plan, replica: Plan) -> rpc.SecondMachineUse:
    speed = plan.problem.speed
    alone, on_replica = _time_both(plan, replica, AGENT)
    old_step = 2 * alone.seconds
    offload = plan.shards[0].offload
    if offload is None or offload.n_slots > 1:  # Two agents then decode in one batch, which reads both caches.
        both = AGENT.request._replace(cached_tokens=2 * AGENT.request.cached_tokens)
        batched = alone.scale(
            speed.estimate(plan.shards, both, n_positions=2), speed.estimate(plan.shards, AGENT.request)
        )
        old_step = 2 * alone.prefill_seconds + batched.decode_seconds
    new_step = max(alone.seconds, on_replica.seconds)
    return {
        "kind": "replica",
        "nodes": list(replica.node_ids),
        "step_seconds": round(new_step, 1),
        "one_node_step_seconds": round(old_step, 1),
        "is_faster": old_step >= MIN_SPEED_RATIO * new_step,
        "summary": f"with a replica, two agents take {new_step:.0f} s per step instead of {old_step:.0f} s",
    }
