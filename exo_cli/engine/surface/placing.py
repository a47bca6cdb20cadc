"""Placing: a request to place a model as a wish, and what a dry run answers. Whatever is wrong names its option."""

import shlex
from pathlib import Path
from typing import cast

import trio
from pydantic import ValidationError

from exo_cli.engine.control import Params
from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.engines import AUTO, runs_on
from exo_cli.engine.core.errors import ConflictError, ExoError, InfeasibleError, Refused, UsageError, error_for
from exo_cli.engine.core.gguf import Header
from exo_cli.engine.core.gguf_mlx import converted_card, unsupported_feature
from exo_cli.engine.core.intents import PlaceInstance
from exo_cli.engine.core.items import Item, instance_item
from exo_cli.engine.core.placement import Plan, choose, fit_of, fit_of_placed, kinds
from exo_cli.engine.core.placement.nearest import command_of
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.strategies import rules_of
from exo_cli.engine.core.wishes import fitting, planned, unchanged, with_engine
from exo_cli.engine.installation import install_command
from exo_cli.engine.probe import runs_family
from exo_cli.engine.store.folders import read_gguf
from exo_cli.engine.surface.asked import chosen_node

_OPTIONS = {
    "layers": "--layers",
    "min_nodes": "--min-nodes",
    "context_tokens": "--context",
    "strategy": "--strategy",
    "nodes": "--nodes",
    "planned_at": "--plan",
    "keep_alive_seconds": "--keep-alive",
}


def wish_of(
    params: Params, card: ModelCard, engine: str, nodes: list[Item], keep_alive_seconds: int | None = None
) -> PlaceInstance:
    """What is asked for, with the ids of the nodes that were named. `keep_alive_seconds`: where nothing is said of it.

    Raises:
        UsageError: an option makes no sense, which the message names.
        ConflictError: a node of a plan that was made earlier is gone.
    """
    asked = {name: params[name] for name in (*_OPTIONS, "new", "force", "evict") if params.get(name) is not None}
    asked["keep_alive_seconds"] = asked.get("keep_alive_seconds", keep_alive_seconds) or None
    if isinstance(named := asked.get("nodes"), list):
        asked["nodes"] = [_node(str(name), nodes, asked) for name in cast("list[object]", named)]
    context = asked.get("context_tokens")
    if isinstance(context, int) and context > card.context_length:
        raise UsageError(
            f"--context: {card.model_id} takes {card.context_length} tokens at most, not {context}", "exo place --help"
        )
    try:
        return PlaceInstance.model_validate({**asked, "model_card": card, "engine": engine})
    except ValidationError as error:
        problem = error.errors()[0]
        option = _OPTIONS.get(str(problem["loc"][0]), str(problem["loc"][0]))
        raise UsageError(
            f"{option}: {problem['msg'].removeprefix('Value error, ')} (given: {problem['input']!a:.60})",
            "exo place --help",
        ) from None


async def gguf_headers(card: ModelCard) -> list[Header]:
    """Return the headers of a GGUF model's parts, or an empty list for any other model."""
    if card.source != "gguf" or card.path is None:
        return []
    return (await trio.to_thread.run_sync(read_gguf, Path(card.path), card.model_id))[1]


def resolve_engine(state: State, request: PlaceInstance, headers: list[Header]) -> PlaceInstance:
    """Choose an engine if the request names none, and size the model as that engine will hold it.

    Raises:
        InfeasibleError: the engine cannot run the model.
    """
    card, feature = request.model_card, unsupported_feature(headers) if headers else None
    if request.engine == AUTO:
        request = with_engine(state, request, mlx_supported=feature is None)
    refuse_unknown(request)
    if request.engine == "llamacpp" and card.source != "gguf":
        why = f"the llamacpp engine runs only GGUF files, and {card.model_id} is a safetensors model"
        hint = f"{command_of(PlaceInstance(model_card=card))} --engine mlx"
        raise InfeasibleError(why, hint, code="unsupported_model")
    if request.engine != "mlx" or not headers:
        return request
    if feature:
        hints = [f"exo place {shlex.quote(card.path or card.model_id)} --engine llamacpp  # runs on one node"]
        if not any(runs_on("llamacpp", node.facts) for node in state.nodes.values()):
            hints.insert(0, install_command("llamacpp"))
        why = f"the mlx engine cannot run {card.model_id}: unsupported GGUF {feature}"
        raise InfeasibleError(why, *hints, code="unsupported_model")
    return request.model_copy(update={"model_card": converted_card(card, headers)})


def refuse_unknown(wish: PlaceInstance) -> None:
    """Nobody need fetch what no node can load. Raises InfeasibleError."""
    card = wish.model_card
    if wish.engine == "mlx" and card.source != "gguf" and not card.own_code and not runs_family(card.family):
        why = f"{card.model_id} is of the family {card.family!a}, and mlx-lm has no models of it"
        raise InfeasibleError(why, "exo models search", code="unsupported_model")


def _node(name: str, nodes: list[Item], asked: dict[str, object]) -> str:
    try:
        return str(chosen_node(name, nodes)["node_id"])
    except ExoError as error:
        if (revision := asked.get("planned_at")) is not None:
            why = f"the plan of revision {revision} no longer holds: {error.message}"
            raise ConflictError(why, *error.hints) from None
        option = "--layers" if "layers" in asked else "--nodes"
        code = error.code if isinstance(error, UsageError) else None
        raise UsageError(f"{option}: {error.message}", *error.hints, code=code) from None


def plan_item(state: State, wish: PlaceInstance, name: str) -> Item:
    """What a dry run answers: the instance as it would be, its figures, and what carries it out.

    Raises:
        InfeasibleError: nothing fits, with the same figures.
    """
    gone: tuple[Instance, ...] = ()
    if there := unchanged(state, wish):
        instance, fit = there, fit_of_placed(state, there)
    else:
        gone, plan = planned(state, wish)
        if isinstance(plan, Refused):
            raise error_for(plan)
        instance, fit = plan.instance("dry-run"), fit_of(plan)
    return {
        **instance_item(state, instance),
        "status": "planned",
        "changed": "unchanged" if there else "created",
        "fitting": [each.instance_id for each in fitting(state, wish)],
        "shards": [
            {
                "node_id": shard.node_id,
                "layers": [shard.start_layer, shard.end_layer],
                "memory_bytes": shard.memory_bytes,
                "precision": shard.precision,
            }
            for shard in instance.shards
        ],
        **fit.figures,
        "wish": _wish_item(instance, wish, name),
        **({"evicted": [each.instance_id for each in gone]} if gone else {}),
    }


def _wish_item(planned: Instance, wish: PlaceInstance, name: str) -> Item:
    """The params that place exactly this."""
    whole = rules_of(planned.strategy).parts(len(planned.shards)) == 1
    return {
        "model": name,
        "engine": planned.engine,
        "strategy": planned.strategy,
        "nodes": list(planned.node_ids),
        "min_nodes": len(planned.shards),
        "layers": [len(shard.layers) for shard in planned.shards] if whole else None,
        "context_tokens": planned.context_tokens,
        "new": wish.new,
        "force": wish.force,
        "evict": wish.evict,
        "keep_alive_seconds": wish.keep_alive_seconds or 0,
    }


def kind_items(state: State, wish: PlaceInstance) -> list[Item]:
    """`--dry-run --all`: every kind of plan, and why not."""
    return [{"model": wish.model_card.model_id, **kind.model_dump(mode="json")} for kind in kinds(state, wish)]


def missing_bytes(state: State, wish: PlaceInstance) -> int:
    """By how much a wish that is forced asks for more memory than there is."""
    plan = choose(state, wish) if wish.force else None
    return plan.missing_bytes if isinstance(plan, Plan) else 0
