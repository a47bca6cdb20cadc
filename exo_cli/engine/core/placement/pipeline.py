"""The placement pipeline for a command with one engine and format: filter, propose, check and score."""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence

from exo_cli.engine.core.errors import Rejection
from exo_cli.engine.core.placement.ledger import RAM
from exo_cli.engine.core.placement.node_filter import filter_nodes
from exo_cli.engine.core.placement.plan import PlacementProblem, Plan, Scope
from exo_cli.engine.core.placement.proposers import create_proposer
from exo_cli.engine.core.placement.proposers.contract import CONTEXT_DEFAULT, CONTEXT_STEP
from exo_cli.engine.core.placement.refusal import require_fit
from exo_cli.engine.core.placement.score import Candidate, choose_best
from exo_cli.engine.core.placement.search import Search
from exo_cli.engine.core.protocol.commands import PlaceInstance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.strategies import AUTO_STRATEGY, STRATEGIES


def plan_placement(state: State, command: PlaceInstance) -> Plan | Rejection:
    """Return the plan for a placement command, or a rejection that explains why the model does not fit."""
    return require_fit(choose_plan(state, command), command)


def choose_plan(state: State, command: PlaceInstance, scope: Scope = Scope()) -> Plan | Rejection:  # noqa: B008
    """Return the best plan, with `missing_bytes` set if none fits, or a rejection if more memory would not help."""
    if scope.memo is None:
        scope = scope._replace(memo={})
    plan = choose_unfinished_plan(state, command, scope)
    return finish_plan(plan) if isinstance(plan, Plan) else plan


def choose_unfinished_plan(state: State, command: PlaceInstance, scope: Scope) -> Plan | Rejection:
    """Return the best plan, with `missing_bytes` set if none fits, or a rejection if more memory would not help.

    The plan is unfinished in that its spare memory is still unused, which is enough for comparing it with other plans.
    Before running the plan, pass it to `finish_plan`, which spends that memory on things such as larger caches.
    """
    searches = _start_searches(state, command, scope)
    if isinstance(searches, Rejection):
        return searches
    plans = _list_plans(searches, list_context_lengths(command))
    return choose_best([Candidate(plan) for plan in plans]).plan


def finish_plan(plan: Plan) -> Plan:
    """Let the engine spend a plan's spare memory. Layers stay put with `--layers`, or when replacing an instance."""
    problem = plan.problem
    return create_proposer(problem).finish(plan, may_move_layers=not (problem.command.layers or problem.scope.former))


def can_fit(state: State, command: PlaceInstance, scope: Scope) -> bool:
    """Return whether `choose_plan` would find a plan that fits. This is quicker than finding the best plan."""
    searches = _start_searches(state, command, scope)
    if isinstance(searches, Rejection):
        return False
    shortest_context = list_context_lengths(command)[0]
    if any(_list_fitting(searches, shortest_context)):
        return True
    # When the search finds no fit, `choose_plan` takes its plans from `list_overcommitted`. Those are expected not to
    # fit, but they divide the layers differently from the search, so one may fit after all.
    return any(not plan.missing_bytes for search in searches for plan in search.list_overcommitted(shortest_context))


def list_context_lengths(command: PlaceInstance) -> list[int]:
    """Return the requested context length, or ascending steps up to the default, capped at the model's limit."""
    if command.context_tokens is not None:
        return [min(command.context_tokens, command.model_card.context_length)]
    max_tokens = min(CONTEXT_DEFAULT, command.model_card.context_length)
    return [*range(CONTEXT_STEP, max_tokens, CONTEXT_STEP), max_tokens]


def _start_searches(state: State, command: PlaceInstance, scope: Scope) -> list[Search] | Rejection:
    """Return a search for each strategy that has candidates. If none has any, return the first one's rejection."""
    node_ids = filter_nodes(state, command)
    if isinstance(node_ids, Rejection):
        return node_ids
    strategies = [scope.strategy or command.strategy or "pipeline"]
    if strategies == [AUTO_STRATEGY]:
        strategies = ["pipeline"] if command.layers else list(STRATEGIES)
    searches = [Search(PlacementProblem(state, command, strategy, node_ids, scope)) for strategy in strategies]
    rejections = [search.check() for search in searches]
    viable = [search for search, rejection in zip(searches, rejections, strict=True) if rejection is None]
    if viable:
        return viable
    return next(rejection for rejection in rejections if rejection)


def _list_fitting(searches: Sequence[Search], context_tokens: int) -> Iterator[Plan]:
    for search in searches:
        yield from search.list_fitting(context_tokens)


def _list_plans(searches: Sequence[Search], lengths: Sequence[int]) -> list[Plan]:
    """Return the plans to compare, with the longest context that fits. `lengths` are context lengths, ascending.

    If nothing fits, return the plans that come closest to fitting with the shortest context.
    """
    plans = list(_list_fitting(searches, lengths[-1]))  # If the longest context fits, no bisection is needed.
    if not plans:
        plans = _list_plans_at_longest_context(searches, lengths[:-1], is_acceptable=lambda _plan: True)
    if not plans:
        return [plan for search in searches for plan in search.list_overcommitted(lengths[0])]

    pools_by_node = searches[0].problem.pools  # All searches have the same nodes.
    has_gpus = any(pool != RAM for pools in pools_by_node.values() for pool in pools)
    if has_gpus and not any(plan.uses_gpu for plan in plans):
        # A shorter context may leave room on a GPU. Add such plans if GPUs hold enough weights to be clearly faster.
        shorter = [length for length in lengths if length < plans[0].context_tokens]
        plans += _list_plans_at_longest_context(searches, shorter, is_acceptable=lambda plan: plan.relies_on_gpus)
    return plans


def _list_plans_at_longest_context(
    searches: Sequence[Search], lengths: Sequence[int], is_acceptable: Callable[[Plan], bool]
) -> list[Plan]:
    """Find the longest of the ascending context `lengths` at which an acceptable plan fits, and return all such plans.

    Return an empty list if no acceptable plan fits even at the shortest length.
    """

    def is_too_long(context_tokens: int) -> bool:
        return not any(map(is_acceptable, _list_fitting(searches, context_tokens)))

    if not lengths or is_too_long(lengths[0]):
        return []
    # Binary search for the first length at which `is_too_long` is True. Index 0 has just been ruled out.
    first_too_long_index = bisect_left(lengths, True, lo=1, key=is_too_long)
    longest_context = lengths[first_too_long_index - 1]
    return list(filter(is_acceptable, _list_fitting(searches, longest_context)))
