"""Wishes: what people want changed, as commands with an id and one answer each."""

import os
from typing import TYPE_CHECKING

import trio

from exo_cli.engine.control import Params, Tell
from exo_cli.engine.core.cards import ModelCard
from exo_cli.engine.core.errors import BadStateError, NotFoundError, UnavailableError, UsageError, error_for
from exo_cli.engine.core.events import By, DeleteReason
from exo_cli.engine.core.ids import model_name_fault
from exo_cli.engine.core.intents import (
    Command,
    DeleteInstance,
    ForgetRunner,
    KeepInstance,
    RestartInstance,
    Submission,
)
from exo_cli.engine.core.items import Item, going_items, instance_item, instance_items, runner_items
from exo_cli.engine.core.shards import Instance
from exo_cli.engine.core.wire import Answer
from exo_cli.engine.core.wishes import planned
from exo_cli.engine.fresh import fresh_id
from exo_cli.engine.surface.asked import chosen, chosen_instance, text
from exo_cli.engine.surface.of_nodes import link_item, no_majority, no_master, node_items
from exo_cli.engine.surface.placing import gguf_headers, kind_items, missing_bytes, plan_item, resolve_engine, wish_of
from exo_cli.engine.surface.presets import meant, preset_of

if TYPE_CHECKING:
    from exo_cli.engine.node import Node


class Wishes:
    """Methods that ask the cluster for something."""

    def __init__(self, node: "Node") -> None:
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
            why = self._node.pump.read_only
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

    async def stop(self, _params: Params, _tell: Tell) -> Item:
        """Nothing asked for; the node begins to stop, the result has its `pid`."""
        self._node.ask_to_stop()
        return {"pid": os.getpid()}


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
