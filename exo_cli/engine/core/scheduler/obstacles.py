"""Find the smallest change that would place a waiting model, by planning as if earlier commands had been undone."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from exo_cli.engine.core.declaration import Declaration, PendingPlacement, PendingReason
from exo_cli.engine.core.desired_state import describe_pending, spec_of
from exo_cli.engine.core.diagnostics import NODE_LOST, RESTART_HOST, Diagnostic
from exo_cli.engine.core.events import RolloutUpdated
from exo_cli.engine.core.hints import Hint, fill_hint, fits_two_lines, format_hint_inline, quote
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.placement import Plan, choose_plan, without_instances
from exo_cli.engine.core.placement.command_line import format_place_command
from exo_cli.engine.core.scheduler.converger import plan_rollouts
from exo_cli.engine.core.scheduler.drainer import instances_on_node, plan_replacement
from exo_cli.engine.core.scheduler.edits import list_reset_flags
from exo_cli.engine.core.scheduler.hosts import follow_hosts, host_names, name_absent_hosts
from exo_cli.engine.core.scheduler.marks import Mark, Need
from exo_cli.engine.core.scheduler.model_specs import restore_command, widen_spec, without_node_constraints
from exo_cli.engine.core.scheduler.rescheduler import plan_to_fit
from exo_cli.engine.core.state import State


class _Obstacle(NamedTuple):
    """The lasting effect of a command. `undo` returns the state as it would be after `remedy`."""

    cause: str
    remedy: str
    undo: Callable[[State], State]
    is_harmless: bool = False


def diagnose_pending(state: State, pending: PendingPlacement, absent: Mapping[str, str]) -> Diagnostic:
    """Return why a placement waits, and the next step. `absent` has the names of the nodes that may return, by ID.

    While one of the model's nodes may return, that comes before any step that deletes a model or lifts a limit.
    """
    cause = describe_pending(state, pending)
    lost = follow_hosts(state, pending)
    is_blocked = pending.reason not in {PendingReason.RESCHEDULING, PendingReason.REJOINING}
    obstacles = _find_obstacles(state, pending, lost) if is_blocked else []
    cause = "; ".join([cause, *(obstacle.cause for obstacle in obstacles)])
    if obstacles:
        remedy = _join_remedies(obstacles)
        if all(obstacle.is_harmless for obstacle in obstacles):
            return Diagnostic(cause, remedy)
    elif pending.reason is PendingReason.DOWNLOAD_DEFERRED:
        return Diagnostic(cause, Hint(f"exo runners restart {lost.instance_id}", "to download now"))
    else:
        remedy = _suggest_other_options(state, lost) if is_blocked else Hint("")

    for node_id in (*lost.node_ids, *spec_of(state, lost).nodes):
        if node_id in absent and not state.is_retired(node_id):
            return Diagnostic(cause, NODE_LOST.fill(host=absent[node_id]).remedy)
        # A client reports no engines or GPUs, so no plan can be tried on it.
        if not obstacles and node_id in state.nodes and state.nodes[node_id].facts.is_client:
            host = state.nodes[node_id].facts.name
            cause += f"; {host} was started with --client"
            return Diagnostic(cause, Hint(fill_hint(f"{RESTART_HOST} --no-client", host=host), f"on {host}"))
    return Diagnostic(cause, remedy)


def suggest_drain_remedy(state: State, instance: Instance) -> Hint | None:
    """Return the smallest change on other nodes that would let a draining instance move, if there is one."""
    if isinstance(plan_replacement(state, instance), Plan):
        return None
    drained_ids = state.cordons.keys() & {*instance.node_ids}
    others = replace(state, nodes={key: node for key, node in state.nodes.items() if key not in drained_ids})
    candidates = list(_list_obstacles(others, instance.served_card.model_id))
    obstacles = _minimize(state, candidates, lambda trial: isinstance(plan_replacement(trial, instance), Plan))
    return _join_remedies(obstacles) if obstacles else None


def suggest_rollout_remedy(state: State, declaration: Declaration) -> str:
    """Return the next step for a declaration whose next replica cannot be placed, as `diagnose_pending` would."""

    def fits(trial: State) -> bool:
        updates = (each for each in plan_rollouts(trial, Mark(Need.ROLLOUT)) if isinstance(each, RolloutUpdated))
        return any(each.model_id == declaration.model_id and each.obstacle is None for each in updates)

    obstacles = _minimize(state, list(_list_obstacles(state, declaration.model_id)), fits)
    absent_hosts = [host for spec in declaration.specs for host in name_absent_hosts(state, spec)]
    if obstacles and (not absent_hosts or all(obstacle.is_harmless for obstacle in obstacles)):
        return _join_remedies(obstacles)
    if absent_hosts:
        return NODE_LOST.fill(host=absent_hosts[0]).remedy
    return Hint("exo node list", "make room, or change the file")


def _join_remedies(obstacles: Sequence[_Obstacle]) -> Hint:
    """Return the first step. It names the later ones if they fit on its line, and otherwise counts them."""
    later_steps = (f"then {format_hint_inline(obstacle.remedy)}" for obstacle in obstacles[1:])
    all_steps = Hint(obstacles[0].remedy, "; ".join(later_steps))
    if len(obstacles) == 1 or fits_two_lines(all_steps):
        return all_steps
    return Hint(obstacles[0].remedy, f"step 1 of {len(obstacles)}")


def _find_obstacles(state: State, pending: PendingPlacement, lost: Instance) -> list[_Obstacle]:
    """Return a minimal set of obstacles without which the master would place `lost`, or [] if there is none."""
    is_deferred = pending.reason is PendingReason.DOWNLOAD_DEFERRED

    def fits(trial: State) -> bool:
        return isinstance(plan_to_fit(trial, lost, allow_download=not is_deferred, may_shorten_context=True), Plan)

    candidates = _list_obstacles(state, lost.served_card.model_id)
    return _minimize(state, [each for each in candidates if each.is_harmless or not is_deferred], fits)


def _minimize(state: State, needed: list[_Obstacle], fits: Callable[[State], bool]) -> list[_Obstacle]:
    """Return a minimal subset of obstacles without which a model `fits`, preferring earlier ones, or else []."""

    def fits_without(obstacles: Sequence[_Obstacle]) -> bool:
        trial = state
        for obstacle in obstacles:
            trial = obstacle.undo(trial)
        return fits(trial)

    if not needed or not fits_without(needed):
        return []
    for obstacle in needed[::-1]:
        others = [other for other in needed if other is not obstacle]
        if fits_without(others):
            needed = others
    return needed


def _list_obstacles(state: State, waiting_model_id: str) -> Iterator[_Obstacle]:
    """Yield all that may keep a model off the members, starting with what costs least to undo.

    The model's own instances are no obstacles, since deleting one would leave fewer replicas than were declared.
    """
    hosts = {node_id: host_names(state, [node_id])[0] or node_id for node_id in state.nodes}
    for node_id, host in hosts.items():
        if cordon := state.cordons.get(node_id):
            when = f" at {cordon.since:%Y-%m-%d %H:%M %Z}" if cordon.since else ""
            cause = f"{host} is still cordoned by exo node drain{when}"
            yield _Obstacle(cause, f"exo node uncordon {quote(host)}", partial(_uncordon, node_id), is_harmless=True)
    # Lifting --max-memory restarts a node, which interrupts its models.
    for node_id in sorted(hosts, key=lambda key: len(instances_on_node(state, key))):
        host = hosts[node_id]
        if limits := ", ".join(limit.describe(host) for limit in state.memory_limits if limit.node_id == node_id):
            remedy = Hint(f"exo node uncordon {quote(host)} --reset-limits", f"once {host} has more free memory")
            yield _Obstacle(f"{limits}, since it ran out", remedy, partial(_reset_limits, node_id))
        facts = state.nodes[node_id].facts
        if facts.max_memory_bytes:
            all_mib = (facts.memory_bytes + sum(gpu.memory_bytes for gpu in facts.devices if not gpu.shares_ram)) >> 20
            command = fill_hint(f"{RESTART_HOST} --max-memory {all_mib}MiB", host=host)
            remedy = Hint(command, f"on {host}, to lift its limit")
            yield _Obstacle(f"{host} was started with --max-memory", remedy, partial(_lift_max_memory, node_id))
    for instance_id, instance in reversed(state.instances.items()):
        model_id = instance.served_card.model_id
        if model_id == waiting_model_id:
            continue
        remedy = Hint(f"exo delete {instance_id}", f"if you can do without {model_id}")
        yield _Obstacle(f"{model_id} holds the memory", remedy, partial(without_instances, removed=[instance]))


def _uncordon(node_id: str, state: State) -> State:
    return replace(state, cordons={key: cordon for key, cordon in state.cordons.items() if key != node_id})


def _reset_limits(node_id: str, state: State) -> State:
    return replace(state, memory_limits=tuple(limit for limit in state.memory_limits if limit.node_id != node_id))


def _lift_max_memory(node_id: str, state: State) -> State:
    facts = copy_with(state.nodes[node_id].facts, {"max_memory_bytes": None})
    return replace(state, nodes=state.nodes | {node_id: copy_with(state.nodes[node_id], {"facts": facts})})


def _suggest_other_options(state: State, lost: Instance) -> Hint:
    """Suggest placing a model without its node constraints if it then fits, and otherwise a dry run."""
    command = copy_with(without_node_constraints(restore_command(state, lost)), {"reschedule": True})
    place = " ".join([format_place_command(command), *list_reset_flags(state, command)])
    plan = choose_plan(state, command)
    spec = widen_spec(state, lost)
    if isinstance(plan, Plan) and not plan.missing_bytes:
        uses_other_nodes = spec.nodes and not set(plan.node_ids).issubset(spec.nodes)
        if uses_other_nodes or spec.layers or len(plan.shards) < spec.min_nodes or not spec.reschedule:
            advice = "to drop the --nodes, --layers or --min-nodes that it was placed with"
            advice = advice if spec.reschedule else "to place it on another machine"
            return Hint(place, advice)
    return Hint(f"{place} --dry-run", "to see what fits")
