"""Wishes: what people want changed, as commands with an id and one answer each.

Placing: a request to place a model as a wish, and what a dry run answers. Whatever is wrong names its option.
"""

import shlex
from pathlib import Path
from typing import cast

import trio
from pydantic import ValidationError

from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import (
    BadStateError,
    ConflictError,
    ExoError,
    InfeasibleError,
    NotFoundError,
    Refused,
    UnavailableError,
    UsageError,
    error_for,
)
from exo_cli.engine.core.events import By, DeleteReason
from exo_cli.engine.core.gguf import Header
from exo_cli.engine.core.ids import model_name_fault
from exo_cli.engine.core.models.gguf_mlx import converted_card, unsupported_feature
from exo_cli.engine.core.placement import Plan, choose, fit_of, fit_of_placed, kinds
from exo_cli.engine.core.placement.engines import AUTO, runs_on
from exo_cli.engine.core.placement.explain import command_of
from exo_cli.engine.core.protocol.commands import (
    Command,
    DeleteInstance,
    ForgetRunner,
    KeepInstance,
    PlaceInstance,
    RestartInstance,
    Submission,
)
from exo_cli.engine.core.protocol.messages import Answer
from exo_cli.engine.core.protocol.views import Item, going_items, instance_item, instance_items, runner_items
from exo_cli.engine.core.scheduler.instances import fitting, planned, unchanged, with_engine
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.state import State
from exo_cli.engine.core.strategies import rules_of
from exo_cli.engine.probe import runs_family
from exo_cli.engine.rpc.context import CommandSubmitter
from exo_cli.engine.rpc.handlers.presets import meant, preset_of
from exo_cli.engine.rpc.params import chosen, chosen_instance, chosen_node, text
from exo_cli.engine.rpc.server import Params, Tell
from exo_cli.engine.rpc.views import link_item, no_majority, no_master, node_items
from exo_cli.engine.store.inventory import read_gguf
from exo_cli.engine.system.installation import install_command
from exo_cli.engine.system.random_ids import fresh_id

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


class Wishes:
    """Methods that ask the cluster for something."""

    def __init__(self, node: CommandSubmitter) -> None:
        """Everything is asked of the node and its state."""
        self._node = node

    def _single(self, item: Item) -> Item:
        return {"revision": self._node.state.index, "item": item}

    async def submit(self, command: Command, params: Params) -> Answer:
        """The answer of the master. Raises an ExoError when it refuses, or none comes."""
        by = By(
            node=self._node.node_id,
            client=(text(params, "client") or "unknown")[:64],
            user=(text(params, "user") or "")[:64] or None,
        )
        if (fault := no_majority(self._node)) is not None:
            raise fault
        command_id = text(params, "command_id") or fresh_id("x")
        answer = await self._node.submit(Submission(command_id=command_id, by=by, command=command))
        if answer.status == "refused" and answer.refusal is not None:
            raise error_for(answer.refusal)
        if answer.status == "unknown":
            if (fault := no_master(self._node)) is not None:
                raise fault
            where = link_item(self._node).get("master_address") or "nobody"
            raise UnavailableError(
                f"no master answered (this node follows {where}): the command may still happen",
                "exo node list",
                code="unknown",
                details={"command_id": command_id},
            )
        return answer

    async def place(self, params: Params, _tell: Tell) -> Item:
        """`model` and how; the result's item is the instance, and `changed` says whether it is new.

        `keep_alive_seconds` (0: for ever) is changed of one that is there already. `evicted`: what went for it.
        `again`: where nothing is said of it, that is as long as the model's last instance was kept, if that went by
        itself.
        `dry_run`: the item is the plan with its figures; with `all`, items are every kind of plan. A `preset` is placed
        as the model that it names, with room for its context: the cluster, and other nodes, need not know it.
        """
        name = text(params, "model") or ""
        if preset := await preset_of(self._node, name):
            name = preset.model
            params = {**params, "context_tokens": params.get("context_tokens") or preset.context_tokens}
        engine = self._node.engine_name(text(params, "engine"))
        card = await self._card(name, engine)
        headers = await gguf_headers(card)
        state, kept_seconds = self._node.state, self._node.options.keep_alive_seconds
        before = state.last_ending(card.model_id) if params.get("again") else None
        if before is not None and before.reason is not DeleteReason.REQUESTED:
            kept_seconds = before.keep_alive_seconds
        wish = wish_of(params, card, engine, node_items(self._node), kept_seconds)
        wish = resolve_engine(state, wish, headers)
        if params.get("dry_run"):
            if params.get("all"):
                return {"revision": state.index, "items": kind_items(state, wish)}
            return self._single(plan_item(state, wish, name))
        missing, gone = missing_bytes(state, wish), planned(state, wish)[0] if wish.evict else ()
        answer = await self.submit(wish, params)
        await self.followed(answer)
        instance = self._placed(answer)
        item = {**instance_item(self._node.state, instance), "changed": answer.changed, "replicated": answer.replicated}
        item |= {"preset": preset.name} if preset else {}
        if answer.changed == "created":
            item |= {"missing_bytes": missing} if missing else {}
            item |= {"evicted": [each.instance_id for each in gone]} if gone else {}
        elif params.get("keep_alive_seconds") is not None:
            kept = await self.submit(
                KeepInstance(instance_id=instance.instance_id, keep_alive_seconds=wish.keep_alive_seconds),
                {**params, "command_id": None},
            )
            item |= {"keep_alive_seconds": wish.keep_alive_seconds, "changed": kept.changed}
        return self._single(item)

    async def followed(self, answer: Answer) -> None:
        """Wait a moment until this node has what the master has committed for an answer."""
        with trio.move_on_after(5.0):
            while self._node.state.index < (answer.index or 0):
                await self._node.wait_changed(0.5)

    def _placed(self, answer: Answer) -> Instance:
        state, instance_id = self._node.state, answer.subject or ""
        if (instance := state.instances.get(instance_id)) is not None:
            return instance
        if state.index < (answer.index or 0):
            why = self._node.log_write_error
            behind = f"this node has not heard of it yet{why and f': it cannot write its log ({why})'}"
            raise UnavailableError(f"instance {instance_id} was placed, but {behind}", "exo status", code="behind")
        raise BadStateError(f"instance {instance_id} was placed, and is gone again", "exo runners")

    async def _card(self, name: str, engine: str) -> ModelCard:
        if engine.startswith("scripted:"):
            if fault := model_name_fault(name):
                raise UsageError(fault, "exo place smollm2")
            return scripted_card(name)
        return await self._node.store.resolve(name)

    async def delete(self, params: Params, _tell: Tell) -> Item:
        """`instance_id`; the result's item is the instance, deleting."""
        wanted = await meant(self._node, text(params, "instance_id") or "")
        items = [*instance_items(self._node.state), *going_items(self._node.state)]
        item = chosen_instance(wanted, items)
        instance_id = str(item["instance_id"])
        answer = await self.submit(DeleteInstance(instance_id=instance_id), params)
        return self._single({**item, "status": "deleting", "changed": answer.changed, "replicated": answer.replicated})

    async def keep(self, params: Params, _tell: Tell) -> Item:
        """`instance_id`, `keep_alive_seconds` (0: for ever); the result's item is the instance."""
        wanted, seconds = text(params, "instance_id") or "", params.get("keep_alive_seconds")
        item = chosen(wanted, instance_items(self._node.state), ("instance_id",), "instance", "exo runners")
        wish = KeepInstance.model_validate({"instance_id": item["instance_id"], "keep_alive_seconds": seconds or None})
        answer = await self.submit(wish, params)
        kept: Item = {"keep_alive_seconds": wish.keep_alive_seconds, "changed": answer.changed}
        return self._single({**item, **kept, "replicated": answer.replicated})

    async def forget(self, params: Params, _tell: Tell) -> Item:
        """`runner_id`; the result's item is the runner as it was."""
        items = runner_items(self._node.state)
        item = chosen(text(params, "runner_id") or "", items, ("runner_id",), "runner", "exo runners")
        answer = await self.submit(ForgetRunner(runner_id=str(item["runner_id"])), params)
        return self._single({**item, "changed": answer.changed, "replicated": answer.replicated})

    async def restart(self, params: Params, _tell: Tell) -> Item:
        """`instance_id` or `runner_id`; the result's item is the instance that is restarted, or a runner of it."""
        wanted = await meant(self._node, text(params, "instance_id") or text(params, "runner_id") or "")
        items = runner_items(self._node.state)
        keys = ("runner_id", "instance_id")
        try:
            item = chosen(wanted, items, keys, "runner", "exo runners", identity="instance_id")
        except NotFoundError:
            item = chosen_instance(wanted, instance_items(self._node.state))
        answer = await self.submit(RestartInstance(instance_id=str(item["instance_id"])), params)
        return self._single({**item, "changed": answer.changed, "replicated": answer.replicated})


def scripted_card(name: str) -> ModelCard:
    """The card of a model that only a script plays: small, four layers, no files."""
    return ModelCard(
        model_id=name,
        n_layers=4,
        hidden_size=64,
        n_heads=4,
        n_kv_heads=4,
        head_dim=16,
        vocab_size=256,
        storage_bytes=1 << 20,
        embedding_bytes=1 << 16,
        context_length=8192,
        family="scripted",
        source="scripted",
    )
