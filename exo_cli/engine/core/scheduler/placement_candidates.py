"""The candidates of every engine and format with the reason that each lost, for `exo place --dry-run --all`.

A variant is an engine paired with a file format of the model. Its `Outcome` has its best plan, or why it has none. The
winner is the outcome that the request would get. A `Candidate` wraps a plan for scoring. Each line of the listing is
first a `_Row`, with a plan or the reason that there is none, and is then converted to a `PlanOption` for output.
"""

from collections.abc import Iterator
from typing import NamedTuple

from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.lib.frozen import FrozenModel, copy_with
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.placement import Plan, Scope, choose_plan, without_instances
from exo_cli.engine.core.placement.auto_tensor import suits_auto_tensor
from exo_cli.engine.core.placement.context_length import default_context_plan
from exo_cli.engine.core.placement.eligibility import cordoned_nodes
from exo_cli.engine.core.placement.node_filter import filter_nodes
from exo_cli.engine.core.placement.reports import describe_speed
from exo_cli.engine.core.placement.score import Candidate, choose_best, explain_loss
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.scheduler.placement_request import (
    Outcome,
    PlacementRequest,
    Variant,
    plan_request,
    plan_variants,
)
from exo_cli.engine.core.state import State
from exo_cli.engine.core.strategies import AUTO_STRATEGY, STRATEGIES
from exo_cli.engine.core.topology import Edge


class PlanOption(FrozenModel):
    """A candidate, or the reason (`why_not`) that a strategy or node count has none. `rpc.PlanOption` has the keys."""

    model: str
    engine: str
    strategy: str
    n_nodes: int | None
    nodes: tuple[str, ...] = ()
    layers: tuple[tuple[int, int], ...] = ()
    shares: tuple[int, ...] = ()
    context_tokens: int | None = None
    needed_bytes: int | None = None
    missing_bytes: int | None = None
    why_not: str | None = None
    tokens_per_second: float | None = None
    speed_source: str | None = None
    links: tuple[Edge, ...] = ()
    is_auto: bool = False
    is_chosen: bool = False
    lost_because: str | None = None


class _Row(NamedTuple):
    strategy: str
    n_nodes: int | None
    result: Plan | str
    """The plan, or why there is none."""


def list_plan_options(state: State, request: PlacementRequest) -> list[PlanOption]:
    """Return each single node's plan and the best split for each strategy and node count, for every variant.

    The winning variant's options come first. Among options with the same strategy and node count, the best is first.
    """
    outcomes = [outcome.with_default_context() for outcome in plan_variants(state, request)]
    # Plan once more, so that the listing can mark the plan that `--strategy auto` would choose.
    auto_plan = plan_request(state, request.amend(strategy=AUTO_STRATEGY, layers=None))
    if auto_plan:
        auto_plan = default_context_plan(auto_plan)
    winner = outcomes[0]
    options = list[PlanOption]()
    for outcome in outcomes:
        for row in _list_rows(state, outcome, auto_plan):
            options.append(_build_option(state, row, outcome.variant, winner, auto_plan))
    return options


def rank_placements(state: State, command: PlaceInstance) -> list[Plan]:
    """Return the best plan on each listed set of nodes that a command allows and fits on, best first."""
    node_ids = filter_nodes(state, command)
    if isinstance(node_ids, Rejection):
        return []
    plans = list[Plan]()
    for strategy in STRATEGIES if command.strategy == AUTO_STRATEGY else [command.strategy or "pipeline"]:
        for _, _, plan in _plan_strategy(state, command, strategy, node_ids, len(node_ids)):
            if isinstance(plan, Plan) and not plan.missing_bytes and len(plan.shards) >= command.min_nodes:
                plans.append(plan)
    best_plans = dict[frozenset[str], Plan]()
    for plan in _order_best_first(plans):
        best_plans.setdefault(frozenset(plan.node_ids), plan)
    return list(best_plans.values())


def _list_rows(state: State, outcome: Outcome, auto_plan: Plan | None) -> list[_Row]:
    """Return the rows for one engine and format: a plan, or the reason there is none, per strategy and node count.

    The rows include the outcome's best plan. They also include `auto_plan`, the choice of `--strategy auto`, if that
    plan uses the same engine and format.
    """
    command = outcome.variant.command
    state = without_instances(state, outcome.evicted)
    nodes_or_rejection = filter_nodes(state, copy_with(command, {"layers": None}))  # The rows ignore `--layers`.
    is_unsupported_by_engine = outcome.variant.error is not None
    if is_unsupported_by_engine or isinstance(nodes_or_rejection, Rejection):
        why_no_plan = outcome.error
        assert why_no_plan is not None, "a variant that no node can run has no plan"
        return [_Row(command.strategy or "pipeline", n_nodes=None, result=why_no_plan.message)]
    node_ids = nodes_or_rejection
    # Cordoned nodes count too, so that the splits which would need them get a row that says why they have no plan.
    max_nodes = len(node_ids) + len(cordoned_nodes(state, command.nodes))
    rows = list[_Row]()
    for strategy in STRATEGIES:
        requested = _request_strategy(command, strategy)
        strategy_rows = list(_plan_strategy(state, requested, strategy, node_ids, max_nodes))
        rows += _merge_equal_reasons(strategy_rows)
    if outcome.candidate:
        rows = _insert_best_plan(rows, best_plan=outcome.candidate.plan)
    if auto_plan and _is_plan_of(auto_plan, outcome.variant):
        is_listed = any(_is_same_plan(row.result, auto_plan) for row in rows)
        if not is_listed:
            rows.append(_to_row(auto_plan))
    return rows


def _request_strategy(command: PlaceInstance, strategy: str) -> PlaceInstance:
    """Return the command for a strategy's rows, which include the tensor splits that `auto` would not propose."""
    return command if strategy == "pipeline" else copy_with(command, {"strategy": strategy})


def _is_plan_of(plan: Plan, variant: Variant) -> bool:
    return plan.problem.card == variant.command.model_card and plan.problem.command.engine == variant.command.engine


def _plan_strategy(
    state: State, command: PlaceInstance, strategy: str, node_ids: tuple[str, ...], max_nodes: int
) -> Iterator[_Row]:
    """Yield a strategy's rows for single nodes, and then one row for each node count from 2 to `max_nodes`."""
    command = copy_with(command, {"layers": None, "min_nodes": 1})
    yield from _plan_single_nodes(state, command, strategy, node_ids)
    for n_nodes in range(2, max_nodes + 1):
        plan = choose_plan(state, command, Scope(strategy=strategy, n_nodes=n_nodes))
        plan_or_reason = default_context_plan(plan) if isinstance(plan, Plan) else plan.reason
        yield _Row(strategy, n_nodes, plan_or_reason)


def _plan_single_nodes(
    state: State, command: PlaceInstance, strategy: str, node_ids: tuple[str, ...]
) -> Iterator[_Row]:
    """Yield a row for each node that can run the model alone, best plan first.

    Of the rejected nodes, only `node_ids[0]` gets a row. That is enough to show a reason if every node is rejected.
    """
    scopes = [Scope(strategy=strategy, n_nodes=1, node_id=node_id) for node_id in node_ids]
    plans_or_rejections = [choose_plan(state, command, scope) for scope in scopes]
    plans = [default_context_plan(plan) for plan in plans_or_rejections if isinstance(plan, Plan)]
    if isinstance(rejection := plans_or_rejections[0], Rejection):
        yield _Row(strategy, n_nodes=1, result=rejection.reason)
    yield from map(_to_row, _order_best_first(plans))


def _order_best_first(plans: list[Plan]) -> Iterator[Plan]:
    remaining = [Candidate(plan) for plan in plans]
    while remaining:  # Candidates have no sort key, so pick the best of the rest each time.
        best = choose_best(remaining)
        remaining = [candidate for candidate in remaining if candidate is not best]
        yield best.plan


def _merge_equal_reasons(rows: list[_Row]) -> list[_Row]:
    """Collapse a strategy's rows into one if it has no plan, and all its multi-node splits fail for the same reason.

    The last row, which has the most nodes, then stands for all the rows. Its `n_nodes` becomes None, for "any count".
    """
    if any(isinstance(row.result, Plan) for row in rows):
        return rows
    multi_node_reasons = {row.result for row in rows if row.n_nodes != 1}
    if len(multi_node_reasons) > 1:
        return rows
    return [rows[-1]._replace(n_nodes=None)]


def _insert_best_plan(rows: list[_Row], best_plan: Plan) -> list[_Row]:
    """Return the rows with `best_plan` first among those of its strategy and node count, and without its duplicate."""
    best_row = _to_row(best_plan)
    group = (best_row.strategy, best_row.n_nodes)
    peer_indexes = (index for index, row in enumerate(rows) if (row.strategy, row.n_nodes) == group)
    position = next(peer_indexes, 0)
    later = [row for row in rows[position:] if not _is_same_plan(row.result, best_plan)]
    return [*rows[:position], best_row, *later]


def _to_row(plan: Plan) -> _Row:
    return _Row(plan.problem.strategy, len(plan.shards), plan)


def _is_same_plan(result: Plan | str | None, other: Plan | None) -> bool:
    """Return whether two plans give the same layers to the same nodes, on one engine and in one format."""
    if not isinstance(result, Plan) or other is None:
        return False

    def identify(plan: Plan) -> tuple[object, ...]:
        shards = [(shard.node_id, shard.layers, shard.share) for shard in plan.shards]
        return plan.problem.card.model_id, plan.problem.command.engine, shards

    return identify(result) == identify(other)


def _build_option(state: State, row: _Row, variant: Variant, winner: Outcome, auto_plan: Plan | None) -> PlanOption:
    """Convert a row to a `PlanOption`.

    `why_not` says why an option is infeasible, whereas `lost_because` says why a feasible option was not chosen.
    `is_chosen` marks the plan that this request gets, and `is_auto` the plan that it would get with `--strategy auto`.
    """
    command = variant.command
    model_id = command.served_card.model_id
    row_fields = {"model": model_id, "engine": command.engine, "strategy": row.strategy, "n_nodes": row.n_nodes}
    if isinstance(row.result, str):  # The row has no plan, only the reason why.
        return PlanOption.model_validate({**row_fields, "why_not": row.result})
    plan = row.result
    why_not = None
    if plan.missing_bytes:
        why_not = f"{format_bytes(plan.missing_bytes)} more than available"
    elif len(plan.shards) < command.min_nodes:
        why_not = f"--min-nodes is {command.min_nodes}"
    is_chosen = plan is winner.fitting_plan
    fields = {
        **row_fields,
        **_describe_plan(plan),
        "why_not": why_not,
        "is_auto": _is_same_plan(plan, auto_plan),
        "is_chosen": is_chosen,
        "lost_because": None if why_not or is_chosen else _explain_not_chosen(state, plan, variant, winner),
    }
    return PlanOption.model_validate(fields)


def _describe_plan(plan: Plan) -> dict[str, object]:
    """Return the `PlanOption` fields for a plan's speed, links, layout and memory."""
    fields: dict[str, object] = {
        **describe_speed(plan.problem.speed, plan.shards),
        "nodes": plan.node_ids,
        "layers": [(shard.layers.start, shard.layers.stop) for shard in plan.shards],
        "shares": plan.shares,
        "context_tokens": plan.context_tokens,
        "needed_bytes": sum(shard.memory_bytes for shard in plan.shards),
        "missing_bytes": plan.missing_bytes,
    }
    if plan.missing_bytes:  # A plan that does not fit still shows its links, but no speed.
        fields |= {"tokens_per_second": None, "speed_source": None}
    return fields


def _explain_not_chosen(state: State, plan: Plan, variant: Variant, winner: Outcome) -> str:
    """Return why a plan that fits was not chosen: a command-line option excludes it, or the winner's plan is better."""
    if variant.command.layers:  # The user dictated the split with `--layers`, and this plan was made without it.
        return "is not the split of --layers"
    user_strategy = variant.command.strategy or "pipeline"
    user_allows_plan_strategy = user_strategy in (AUTO_STRATEGY, plan.problem.strategy)
    if not user_allows_plan_strategy or winner.candidate is None:  # With no candidate, the user's options gave no plan.
        return f"needs --strategy {plan.problem.strategy}"
    if plan.problem.is_auto and user_strategy != AUTO_STRATEGY:  # The plan was found with `--strategy auto`.
        return f"needs --strategy {AUTO_STRATEGY}"
    is_suited = all(suits_auto_tensor(state, variant.command, node_id) for node_id in plan.node_ids)
    if user_strategy == AUTO_STRATEGY and plan.shares and not is_suited:
        return f"needs --strategy {plan.problem.strategy}"
    return _compare_with_winner(variant.to_candidate(state, plan), winner.candidate)


def _compare_with_winner(loser: Candidate, winner: Candidate) -> str:
    """Return a phrase that says in what way `loser` is worse than `winner`."""
    has_shorter_context = loser.plan.context_tokens < winner.plan.context_tokens
    if has_shorter_context and choose_best([winner, loser]) is loser:
        return "has a shorter context"  # The loser has the better score, but exo prefers a longer default context.
    return explain_loss(loser, winner)
