"""What to do about a condition in a given cluster. No command repairs a host, but a drain can move its models."""

from typing import Final

from exo_cli.engine.core.health import Condition, ConditionKind, diagnose_condition
from exo_cli.engine.core.hints import Hint, fits_two_lines, quote
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.placement import Plan
from exo_cli.engine.core.scheduler.drainer import instances_on_node, plan_replacement
from exo_cli.engine.core.scheduler.hosts import host_names
from exo_cli.engine.core.state import Cordon, State, is_serving

# These last until someone acts, and leave the host a member. The master itself moves the models of a host that is lost.
_DRAINABLE_KINDS: Final = frozenset({ConditionKind.MEMORY_PRESSURE, ConditionKind.CPU_THROTTLED})


def suggest_workaround(state: State, condition: Condition) -> Hint | None:
    """Return the drain that moves models away from a condition, or the step that ends such a drain after the repair.

    Return None if neither applies, which leaves the condition's own remedy.
    """
    node_id = condition.node_id
    if condition.kind not in _DRAINABLE_KINDS or node_id not in state.nodes:
        return None
    host = _name_host(state, node_id)
    repair = diagnose_condition(condition).advice
    if cordon := state.cordons.get(node_id):
        # An older drain had another reason, which a repair does not remove.
        is_for_condition = cordon.since and condition.since and cordon.since >= condition.since
        return Hint(f"exo node uncordon {quote(host)}", f"first {repair}") if is_for_condition else None
    target_ids = _plan_drain(state, node_id)
    if not target_ids:
        return None
    command = f"exo node drain {quote(host)}"
    effect = f"this moves its models to {', '.join(_name_host(state, target_id) for target_id in target_ids)}"
    with_repair = Hint(command, f"{effect}; or {repair}")
    return with_repair if fits_two_lines(with_repair) else Hint(command, effect)


def _name_host(state: State, node_id: str) -> str:
    return host_names(state, [node_id])[0] or node_id


def _plan_drain(state: State, node_id: str) -> list[str]:
    """Return the nodes to which a drain would move a node's models, or [] if any would lose by it."""
    trial = state.copy()
    trial.cordons[node_id] = Cordon()
    target_ids = list[str]()
    for instance in instances_on_node(state, node_id):
        if instance.is_terminating or not is_serving(state, instance):
            return []
        plan = plan_replacement(trial, instance)
        if not isinstance(plan, Plan) or not _is_harmless(state, instance, plan):
            return []
        replacement = plan.to_instance(f"drain-{instance.instance_id}", instance)
        trial.instances[replacement.instance_id] = replacement  # The next plan cannot use its memory.
        target_ids += plan.node_ids
    return list(dict.fromkeys(target_ids))


def _is_harmless(state: State, instance: Instance, plan: Plan) -> bool:
    """Return whether a replacement would run on healthy nodes, and keep its context and use of GPUs."""
    if any(each.node_id in plan.node_ids for each in state.conditions):
        return False
    uses_gpu = any(shard.devices for shard in instance.shards)
    return plan.context_tokens >= instance.context_tokens and (plan.uses_gpu or not uses_gpu)
