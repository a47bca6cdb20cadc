"""The rejections of plans and instances that do not fit. They state the shortfall, and search for no alternative."""

from collections.abc import Sequence
from dataclasses import replace

from exo_cli.engine.core.errors import ExitCode, Rejection
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.placement.command_line import format_place_command
from exo_cli.engine.core.placement.connectivity import format_broken_link_suffix
from exo_cli.engine.core.placement.ledger import Overcommitment, find_overcommitments, has_failed_permanently
from exo_cli.engine.core.placement.node_filter import format_cordon_suffix
from exo_cli.engine.core.placement.plan import Plan, PlannedShard
from exo_cli.engine.core.placement.reports import describe_memory_limits, explain_gpu_limits, explain_plan
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.topology import NodeFacts


def require_fit(outcome: Plan | Rejection, command: PlaceInstance) -> Plan | Rejection:
    """Return a plan that fits or is forced, and otherwise the rejection of the command."""
    if not isinstance(outcome, Plan):
        rejection = outcome
    elif command.force or not outcome.missing_bytes:
        return outcome
    else:
        rejection = reject_insufficient_memory(outcome)
    applies_earlier_plan = command.planned_at is not None
    return reject_stale_plan(command, rejection) if applies_earlier_plan else rejection


def reject_stale_plan(command: PlaceInstance, rejection: Rejection) -> Rejection:
    """Turn the rejection of a previously computed plan into a conflict that suggests planning again."""
    reason = f"the plan from revision {command.planned_at} is no longer valid: {rejection.reason}"
    retry_command = format_place_command(command.model_copy(update={"nodes": (), "layers": None}))
    return Rejection("conflict", reason, f"{retry_command} --dry-run", ExitCode.CONFLICT, rejection.details)


def reject_insufficient_memory(plan: Plan) -> Rejection:
    """Describe the shortfall of the plan that comes nearest to fitting."""
    state = plan.problem.state
    command = plan.problem.command
    fit = explain_plan(plan)
    # Suggest --force only if freeing memory could make the model fit.
    fits_empty_nodes = all(
        _total_bytes(state.nodes[shard.node_id].facts, shard) >= shard.memory_bytes for shard in plan.shards
    )
    hint = f"{format_place_command(command)} --force" if fits_empty_nodes else "exo node list"
    summary, *node_lines = fit.lines
    suffix = format_cordon_suffix(state, command) + format_broken_link_suffix(state, plan.problem.node_ids)
    lines = [summary + suffix, *node_lines, *explain_gpu_limits(state, fit)]
    lines += describe_memory_limits(state, command.model_card.model_id, plan.problem.node_ids)
    return Rejection("infeasible", "\n".join(lines), hint, ExitCode.INFEASIBLE, fit.json_fields)


def _total_bytes(facts: NodeFacts, shard: PlannedShard) -> int:
    """Return the size of the memory that a shard could use on an otherwise empty node."""
    used_ids = {reservation.device_id for reservation in shard.devices}
    vram_bytes = sum(gpu.memory_bytes for gpu in facts.devices if gpu.device_id in used_ids and not gpu.shares_ram)
    if vram_bytes and not shard.offload:  # Only llama.cpp can spill from a GPU into RAM.
        return vram_bytes
    return vram_bytes + facts.memory_bytes


def add_blocking_instances(rejection: Rejection, blockers: Sequence[Instance]) -> Rejection:
    """Add to a rejection the in-use instances whose eviction would make the model fit."""
    if not blockers:
        return rejection
    names = [instance.instance_id for instance in blockers]
    description = ", ".join(f"{instance.instance_id} ({instance.served_card.model_id})" for instance in blockers)
    reason = f"{rejection.reason}\nblocked by instances in use: {description}"
    hint = f"exo delete {' '.join(names)}"
    return replace(rejection, reason=reason, hint=hint, details={**rejection.details, "in_use": names})


def reject_overcommitment(instance: Instance, exceeded: Overcommitment, hint: str) -> Rejection:
    """Build the rejection of a complete instance that a pool cannot hold."""
    reason = (
        f"{instance.instance_id} needs {format_bytes(exceeded.needed_bytes)} in {exceeded.describe()}, where"
        f" {format_bytes(exceeded.usable_bytes)} is usable and {format_bytes(exceeded.reserved_bytes)} is reserved by"
        " other instances"
    )
    details: dict[str, object] = {
        "needed_bytes": exceeded.needed_bytes,
        "missing_bytes": exceeded.missing_bytes,
        "usable_bytes": {exceeded.node_id: exceeded.usable_bytes},
    }
    return Rejection("infeasible", reason, hint, ExitCode.INFEASIBLE, details)


def check_restart_memory(state: State, instance: Instance) -> Rejection | None:
    """Return a rejection if a permanently failed instance's memory has since been taken by others, else None."""
    if not has_failed_permanently(state, instance):
        return None
    for exceeded in find_overcommitments(state, instance, is_requested=True):
        # An instance placed with --force never fit, so others' reservations must explain the shortfall.
        if exceeded.missing_bytes <= exceeded.reserved_bytes or instance.overcommits:
            return reject_overcommitment(instance, exceeded, f"exo delete {instance.instance_id}")
    return None
