"""What would make a refused model fit. Each suggestion is a request or a set-up for which the pipeline found a plan.

The node that took the request does this search, because it knows the other formats and does not hold up the master.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import chain, combinations
from typing import NamedTuple

from exo_cli.engine.core.engines import LLAMACPP, engine_profile
from exo_cli.engine.core.errors import ExoError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.lib.frozen import copy_with
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.placement import Plan, format_place_command, without_instances
from exo_cli.engine.core.placement.capability_match import list_text_engines
from exo_cli.engine.core.placement.context_length import default_context_plan
from exo_cli.engine.core.placement.eligibility import least_recently_used
from exo_cli.engine.core.placement.engines import AUTO, llamacpp_install_hint, runs_on
from exo_cli.engine.core.placement.ledger import Ledger
from exo_cli.engine.core.placement.memory import shard_bytes
from exo_cli.engine.core.placement.other_programs import can_overcommit, describe_other_programs, without_other_programs
from exo_cli.engine.core.placement.proposers.contract import CONTEXT_STEP
from exo_cli.engine.core.placement.proposers.rpc_builds import reject_remote_ranks, reject_rpc_nodes
from exo_cli.engine.core.placement.replicas import satisfies_command
from exo_cli.engine.core.placement.reports import ContextLimit, Nearest
from exo_cli.engine.core.scheduler.edits import list_reset_flags
from exo_cli.engine.core.scheduler.placement_request import PlacementRequest, list_variants, plan_request
from exo_cli.engine.core.state import State
from exo_cli.engine.core.strategies import AUTO_STRATEGY
from exo_cli.engine.core.topology import LlamaRpcFacts, NodeFacts, shorten_node_name

_MAX_DELETE_CANDIDATES, _MAX_NODES_LISTED = 16, 8


def add_advice(error: ExoError, state: State, request: PlacementRequest) -> ExoError:
    """Extend an "infeasible" error with the smallest changes to the request and the machines that make it fit."""
    if error.code != "infeasible":
        return error
    if request.command.evict:
        all_idle_instances = least_recently_used(state, busy=())
        state = without_instances(state, all_idle_instances)
    # Each suggestion is a new command, so it inherits neither `--force` nor a saved plan's revision (`planned_at`).
    request = request.amend(force=False, planned_at=None)
    if plan_request(state, request):
        # The request fits as it is, so there is nothing to suggest. Either the cluster has changed since the refusal,
        # or an instance that looks idle here was busy, and so the master could not evict it.
        return error
    lines = [error.message]
    if pinned := sorted({each.served_card.model_id for each in state.instances.values() if each.is_pinned}):
        lines.append(f"pinned, and so not evicted: {', '.join(pinned)}")
    hints = list[str]()
    details = dict(error.details)
    if nearest := suggest_alternative(state, request):
        lines.append(nearest.what)
        hints.append(nearest.command)
        details["nearest"] = nearest.model_dump(mode="json")
    blame = list(_blame_other_programs(state, request, nearest))
    lines += blame
    overcommit_hints, overcommit_details = _suggest_overcommit(state, request)
    hints += overcommit_hints
    details |= overcommit_details
    if blame and any(node.facts.platform.startswith("darwin") for node in state.nodes.values()):
        hints.append(Hint.advice("close other programs, and try again"))  # Instead of --force, which can freeze a Mac.
    if steps := _find_setup_steps(state, request):
        lines.append(f"it would fit with {' and '.join(step.need for step in steps)}")
        lines += (step.obstacle for step in steps if step.obstacle not in error.message)
        hints += (step.hint for step in steps)
    return type(error)("\n".join(lines), *(hints or error.hints), code=error.code, details=details)


# Other programs


def _blame_other_programs(state: State, request: PlacementRequest, nearest: Nearest | None) -> Iterator[str]:
    """Yield how much RAM other programs use, if the model or a longer context than `nearest` would fit without them."""
    if not (usage := describe_other_programs(state)):
        return
    emptied = without_other_programs(state)
    if plan_request(emptied, request):
        yield f"{usage}; without them, it fits"
        if request.command.overcommit:
            yield "--overcommit needs a Mac under normal memory pressure, and cannot take wired memory"
    elif request.command.context_tokens and (shorter := suggest_context(emptied, request)) and shorter != nearest:
        yield f"{usage}; without them, {shorter.what}"


def _suggest_overcommit(state: State, request: PlacementRequest) -> tuple[list[str], dict[str, object]]:
    """Return the hints and error details that offer `--overcommit`, or list the shorter contexts that it allows."""
    if request.command.overcommit or not can_overcommit(state):
        return [], {}
    request = request.amend(overcommit=True)
    if (plan := plan_request(state, request)) is None:
        if request.command.context_tokens and (shorter := suggest_context(state, request)):
            return [], {"overcommit_contexts": [limit.model_dump() for limit in shorter.contexts]}
        return [], {}
    hint = Hint(_format_command(request, plan), "lets macOS compress or swap other programs")
    plan = default_context_plan(plan)
    ledger = Ledger(state)
    missing_bytes = sum(map(ledger.count_missing_bytes, ledger.check([shard.claim for shard in plan.shards])))
    offer = (
        f"With {plan.context_tokens} tokens of context, {plan.problem.card.model_id} needs "
        f"{format_bytes(missing_bytes)} more than is free, because {describe_other_programs(state)}."
    )
    return [hint], {"overcommit_offer": offer}


# Changes to the request


def suggest_alternative(state: State, request: PlacementRequest) -> Nearest | None:
    """Find the smallest change that makes the model fit: a shorter context, another option or file, or a deletion."""
    if request.command.context_tokens is not None and (nearest := suggest_context(state, request)):
        return nearest
    for description, relaxed in chain(_relax_layout(request), _relax_engine_and_file(request)):
        if plan := plan_request(state, relaxed):
            return _describe_change(description, request, relaxed, plan)
    smallest_first = sorted(state.instances.values(), key=_count_reserved_bytes)
    for instance in smallest_first[:_MAX_DELETE_CANDIDATES]:
        if plan_request(without_instances(state, [instance]), request):
            description = f"it fits once {instance.instance_id} ({instance.served_card.model_id}) is deleted"
            return Nearest(what=description, command=f"exo delete {instance.instance_id}")
    with_mmap = request.amend(mmap_experts=True)
    if plan := plan_request(state, with_mmap):
        return _describe_change("with some experts left on disk, which is much slower", request, with_mmap, plan)
    return None


def _relax_layout(request: PlacementRequest) -> Iterator[tuple[str, PlacementRequest]]:
    """Yield a description template and a changed request for each node, split or transport option that can be reset."""
    command = request.command
    if command.layers is not None:  # `--layers` uses every named node, so `min_nodes` keeps the request on all of them.
        yield "with layers split by available memory", request.amend(layers=None, min_nodes=len(command.nodes))
    if command.min_nodes > 1:
        yield "on {nodes}", request.amend(min_nodes=1)
    if command.nodes:
        yield "on {nodes}", request.amend(nodes=(), layers=None)
    as_pipeline = request.amend(strategy="pipeline", min_nodes=1, layers=None)
    if command.transport == "rdma":  # A pipeline cannot use RDMA.
        yield "with the pipeline strategy", as_pipeline.amend(transport=None)
    elif command.strategy not in (None, "pipeline", AUTO_STRATEGY):
        yield "with the pipeline strategy", as_pipeline
    if command.transport == "tcp":
        yield "with the default transport", request.amend(transport=None)


def _relax_engine_and_file(request: PlacementRequest) -> Iterator[tuple[str, PlacementRequest]]:
    """Yield a description template and a changed request for any engine, and then for each other file of the model."""
    relaxed = replace(request, name=None)  # Drop the catalog name, so that the suggestion names the file that fits.
    if request.command.engine in list_text_engines():
        relaxed = relaxed.amend(engine=AUTO)  # This also applies to the other files below.
        yield "on the {engine} engine", relaxed
    for other_file in request.substitutes:
        yield "as {model} ({size})", replace(relaxed, formats=[other_file])


def _format_command(request: PlacementRequest, plan: Plan, *, names_engine: bool = False) -> str:
    """Return the `exo place` command line for a request's plan. The model goes by its catalog name, if it has one.

    `--engine mlx` is left out, unless `names_engine` is set or the request needs that flag to rule out llama.cpp.
    """
    catalog_name = request.name
    command = plan.problem.command
    if catalog_name:  # The name covers several formats, so do not replace `--engine auto` with the plan's engine.
        command = copy_with(command, {"engine": request.command.engine})
    could_use_llamacpp = bool(catalog_name) or command.model_card.source == "gguf"
    must_rule_out_llamacpp = engine_profile(request.command.engine).is_default and could_use_llamacpp
    place = format_place_command(command, catalog_name, names_engine=names_engine or must_rule_out_llamacpp)
    return " ".join([place, *list_reset_flags(plan.problem.state, command)])


def _describe_change(description: str, original: PlacementRequest, request: PlacementRequest, plan: Plan) -> Nearest:
    """Fill in a description template from a plan, and pair it with the command line of the changed request."""
    command = plan.problem.command
    if len(plan.shards) <= _MAX_NODES_LISTED:
        nodes = ", ".join(shorten_node_name(plan.problem.state.nodes[node_id].facts.name) for node_id in plan.node_ids)
    else:
        nodes = f"{len(plan.shards)} nodes"
    change = description.format(
        nodes=nodes,
        engine=command.engine,
        model=command.model_card.model_id,
        size=format_bytes(command.model_card.storage_bytes),
    )
    changes_engine = request.command.engine != original.command.engine
    return Nearest(what=f"it fits {change}", command=_format_command(request, plan, names_engine=changes_engine))


def _count_reserved_bytes(instance: Instance) -> int:
    return sum(shard_bytes(instance, shard) for shard in instance.shards)


def suggest_context(state: State, request: PlacementRequest) -> Nearest | None:
    """Suggest the longest context, up to the request's, that fits and beats the model's existing instances.

    If none fits beside those instances, suggest deleting them first. Return None if that does not help either.
    """
    existing = _list_satisfying_instances(state, request)
    existing_tokens = max((instance.context_tokens for instance in existing), default=0)

    if plans := _find_longest_plans(state, request, above_tokens=existing_tokens):
        return _describe_contexts("it fits with", request, plans)
    if not existing:
        return None
    plans = _find_longest_plans(without_instances(state, existing), request, above_tokens=existing_tokens)
    if not plans:
        return None
    nearest = _describe_contexts("it fits with", request, plans)
    existing_ids = [instance.instance_id for instance in existing]
    what = f"without {', '.join(existing_ids)}, {nearest.what}"
    return Nearest(what=what, command=f"exo delete {' '.join(existing_ids)} && {nearest.command}")


def _list_satisfying_instances(state: State, request: PlacementRequest) -> list[Instance]:
    """Return the existing instances that would satisfy a request if its context length were ignored."""
    if request.command.new:
        return []  # `--new` asks for an additional replica.
    commands = [variant.command for variant in list_variants(state, request.amend(context_tokens=None))]
    instances = state.instances.values()
    return [instance for instance in instances if any(satisfies_command(instance, command) for command in commands)]


def suggest_gpu_context(state: State, request: PlacementRequest) -> Nearest | None:
    """Offer the longest context up to the request's with which the model would use a GPU."""
    plans = _find_longest_plans(state, request.amend(force=False), accepts=lambda plan: plan.uses_gpu)
    return _describe_contexts("it fits a GPU with", request, plans) if plans else None


def _find_longest_plans(
    state: State, request: PlacementRequest, *, above_tokens: int = 0, accepts: Callable[[Plan], bool] = lambda _: True
) -> list[Plan]:
    """Return the plan with the longest context for each KV cache precision, from the request's down to 4 bits.

    A plan is listed only if it passes `accepts`, and its context is longer than `above_tokens` and the previous plan's.
    The request's context length is the maximum, so a request that sets no length gets no plans.
    """
    command = request.command
    plans = list[Plan]()
    max_tokens = min(command.context_tokens or 0, command.model_card.context_length)
    all_lengths = [*range(CONTEXT_STEP, max_tokens, CONTEXT_STEP), max_tokens]
    smaller_kv_bits = [bits for bits in (8, 4) if bits < (command.kv_bits or 16)]
    for kv_bits in (command.kv_bits, *smaller_kv_bits):
        tokens_to_beat = plans[-1].context_tokens if plans else above_tokens
        lengths = [length for length in all_lengths if length > tokens_to_beat]
        if lengths and (plan := _find_longest(state, request.amend(kv_bits=kv_bits), lengths, accepts)):
            plans.append(plan)
    return plans


def _find_longest(
    state: State, request: PlacementRequest, lengths: Sequence[int], accepts: Callable[[Plan], bool]
) -> Plan | None:
    """Bisect the ascending context `lengths` for the longest that has an accepted plan, and return that plan."""

    def plan_with(context_tokens: int) -> Plan | None:
        plan = plan_request(state, request.amend(context_tokens=context_tokens))
        return plan if plan and accepts(plan) else None

    if plan_with(lengths[0]) is None:
        return None
    first_without_plan = bisect_left(lengths, True, lo=1, key=lambda length: plan_with(length) is None)
    return plan_with(lengths[first_without_plan - 1])


def _describe_contexts(opening: str, request: PlacementRequest, plans: Sequence[Plan]) -> Nearest:
    """Describe plans as in `it fits with 44032 tokens of context, or 65536 with --kv-bits 8`."""
    limits = [ContextLimit(context_tokens=plan.context_tokens, kv_bits=plan.problem.command.kv_bits) for plan in plans]
    first, *others = limits
    what = f"{opening} {first.context_tokens} tokens of context"
    if first.kv_bits != request.command.kv_bits:
        what += f" and --kv-bits {first.kv_bits}"
    what += "".join(f", or {limit.context_tokens} with --kv-bits {limit.kv_bits}" for limit in others)
    return Nearest(what=what, command=_format_command(request, plans[0]), contexts=tuple(limits))


# Changes to the machines


class _SetupStep(NamedTuple):
    """Something to install, how to begin, and a function that returns a node's facts as they would be afterwards."""

    need: str
    hint: str
    apply: Callable[[NodeFacts], NodeFacts]
    obstacle: str = ""


def _find_setup_steps(state: State, request: PlacementRequest) -> Sequence[_SetupStep]:
    """Return the fewest installation steps after which the model would fit with llama.cpp; none if none would help."""
    steps = list(_list_setup_steps(state, request))
    for count in range(1, len(steps) + 1):
        for chosen in combinations(steps, count):
            if plan_request(_change_node_facts(state, [step.apply for step in chosen]), request):
                return chosen
    return ()


def assume_gpu_builds(state: State) -> State:
    """Return the state as it would be if every node had a llama.cpp that can use its GPUs."""
    return _change_node_facts(state, [_install_llamacpp, _enable_gpus, _update_llamacpp])


def _update_llamacpp(facts: NodeFacts) -> NodeFacts:
    return copy_with(facts, {"max_llama_build": None, "caches_experts_in_graph": True})


def _change_node_facts(state: State, changes: Sequence[Callable[[NodeFacts], NodeFacts]]) -> State:
    """Return a hypothetical state in which each of the `changes` has been applied to every node's facts."""
    nodes = dict(state.nodes)
    for change in changes:
        nodes = {node_id: copy_with(node, {"facts": change(node.facts)}) for node_id, node in nodes.items()}
    return replace(state, nodes=nodes)


def _list_setup_steps(state: State, request: PlacementRequest) -> Iterator[_SetupStep]:
    """Yield the steps that the usable nodes still lack: llama.cpp itself, a GPU build of it, and RPC between them."""
    allowed = request.command.nodes or state.nodes
    servers = {key: node.facts for key, node in state.nodes.items() if key in allowed and not node.facts.is_client}
    without_engine = [facts for facts in servers.values() if not runs_on(LLAMACPP, facts)]
    if names := ", ".join(shorten_node_name(facts.name) for facts in without_engine):
        yield _SetupStep(f"llama.cpp on {names}", llamacpp_install_hint(names), _install_llamacpp)
    # `_enable_gpus` changes the facts only if llama.cpp cannot use one of the node's GPUs.
    with_unused_gpus = [facts for facts in servers.values() if _enable_gpus(facts) != facts]
    if names := ", ".join(shorten_node_name(facts.name) for facts in with_unused_gpus):
        yield _SetupStep(f"a GPU build of llama.cpp on {names}", llamacpp_install_hint(names), _enable_gpus)
    if len(servers) < 2:
        return
    node_ids = list(servers)
    if rejection := reject_rpc_nodes(state, node_ids) or reject_remote_ranks(state, node_ids, request.command):
        yield _SetupStep("a split over llama.cpp's RPC", rejection.hint or "exo doctor", _enable_rpc, rejection.reason)


def _install_llamacpp(facts: NodeFacts) -> NodeFacts:
    return copy_with(facts, {"engines": (*facts.engines, LLAMACPP)})


def _enable_gpus(facts: NodeFacts) -> NodeFacts:
    devices = (copy_with(each, {"llamacpp_name": each.llamacpp_name or each.device_id}) for each in facts.devices)
    return copy_with(facts, {"devices": tuple(devices)})


def _enable_rpc(facts: NodeFacts) -> NodeFacts:
    return copy_with(facts, {"llama_rpc": LlamaRpcFacts(build="same")})
