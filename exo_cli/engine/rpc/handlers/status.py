"""Reads: the committed state of a node, in the shapes that scripts rely on, at once or whenever it changes.

The log and the state as they are: every committed record in its order, also those to come, and what they add up to.

Neither has prompts or answers: those are in no log.
"""

import json
from typing import TYPE_CHECKING

import trio

from exo_cli.engine.core.errors import NotFoundError, UsageError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.protocol.log_format import encode_record
from exo_cli.engine.core.protocol.views import Item, instance_items, instance_status, runner_items
from exo_cli.engine.core.scheduler.explain import reason_items
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.context import EventLogReader, RunnerView, StatusContext
from exo_cli.engine.rpc.handlers.presets import answers_for, meant
from exo_cli.engine.rpc.params import chosen_node, text
from exo_cli.engine.rpc.server import Method, Params, Tell
from exo_cli.engine.rpc.views import cluster_item, node_items, own_item
from exo_cli.engine.runner.supervisor import log_path
from exo_cli.engine.store.catalogue import repository_of, short_names

if TYPE_CHECKING:
    from collections.abc import Callable


class OfLog:
    """Methods that show what is committed."""

    def __init__(self, node: EventLogReader) -> None:
        """Everything is asked of the node's own log and state."""
        self._node = node

    def methods(self) -> dict[str, Method]:
        """By the names that clients ask for."""
        return {"events": self.events, "state": self.state}

    async def state(self, _params: Params, _tell: Tell) -> Item:
        """Nothing asked for; the result's item is the committed state, as a segment of the log begins with it."""
        return {"revision": self._node.state.index, "item": self._node.state.dump()}

    async def events(self, params: Params, tell: Tell) -> Item:
        """`after` (an index, -1 for all; else the newest) and `follow`: tells `begun` with that index, then each
        `record` behind it; following, also those to come. `whole`: all that this log still has.
        """
        newest, oldest = self._node.state.index, self._node.event_log.first_index - 1
        after = params.get("after", oldest if params.get("whole") else newest)
        if not isinstance(after, int) or after < -1:
            raise UsageError("after has to be the index of a record, or -1")
        await tell({"type": "begun", "after": after})
        while True:
            records = await self._records(after + 1)
            for record in records:
                after = record.index
                await tell({"type": "record", "record": _item(record)})
            if not records:
                if not params.get("follow"):
                    return {"revision": after}
                await self._node.wait_changed(1.0)

    async def _records(self, first_index: int) -> list[Record]:
        try:
            return await self._node.read_records(first_index)
        except NotFoundError:
            begins = self._node.event_log.first_index
            raise NotFoundError(
                f"record {first_index} is not here any more: the log of this node begins at {begins}"
            ) from None


def _item(record: Record) -> Item:
    """A record as its line in the log has it."""
    item: Item = json.loads(encode_record(record))
    del item["crc"]
    return item


def runner_list(node: RunnerView, state: State | None = None) -> list[Item]:
    """The runners (as they are, or were in a state), those of this node with the places of their logs."""
    folder = node.runner_log_dir
    return [
        {**item, "log_path": str(log_path(folder, str(item["runner_id"]))) if item["node_id"] == node.node_id else None}
        for item in runner_items(state or node.state)
    ]


class Reads:
    """Methods that change nothing."""

    def __init__(self, node: StatusContext) -> None:
        """Everything is asked of the node and its state."""
        self._node = node

    def _listed(self, items: list[Item]) -> Item:
        return {"revision": self._node.state.index, "items": items}

    def _single(self, item: Item) -> Item:
        return {"revision": self._node.state.index, "item": item}

    async def status(self, _params: Params, _tell: Tell) -> Item:
        """Nothing asked for; the result's item is the cluster at a glance, as this node sees it."""
        return self._single(cluster_item(self._node))

    async def nodes(self, _params: Params, _tell: Tell) -> Item:
        """Nothing asked for; the result's items are the nodes of the cluster."""
        return self._listed(node_items(self._node))

    async def node_item(self, params: Params, _tell: Tell) -> Item:
        """`node_id` (or a name; else this node's); the result's item is that node, with most about this one."""
        wanted = text(params, "node_id")
        items = node_items(self._node)
        if wanted is None:
            return self._single(own_item(self._node))
        item = chosen_node(wanted, items)
        return self._single(own_item(self._node) if item["node_id"] == self._node.node_id else item)

    async def runners(self, _params: Params, _tell: Tell) -> Item:
        """Nothing asked for; the result's items are the runners, placed or left over; `memory` is known of own ones."""
        # A runner is gone from the state when its process is: what never started is part of its instance.
        held = {
            runner_id: memory.model_dump(exclude={"type"}) for runner_id, memory in self._node.runner_memory.items()
        }
        return self._listed([{**item, "memory": held.get(str(item["runner_id"]))} for item in runner_list(self._node)])

    async def instances(self, _params: Params, _tell: Tell) -> Item:
        """Nothing asked for; the result's items are the placed models, each with the names that it answers to.

        They are those of `presets`, and the short one of the catalogue.
        """
        presets, state = await trio.to_thread.run_sync(self._node.store.presets.all), self._node.state
        named = {
            instance_id: [
                *(each.name for each in presets if answers_for(instance, each.model, each.context_tokens)),
                *short_names(instance.model_card.model_id),
            ]
            for instance_id, instance in state.instances.items()
        }
        return self._listed([{**item, "presets": named[str(item["instance_id"])]} for item in instance_items(state)])

    async def why(self, params: Params, _tell: Tell) -> Item:
        """`id` of a runner, an instance or a node (else all): items with the verdict of each of the planner's rules."""
        wanted = await meant(self._node, text(params, "id") or "")
        at = self._node.now().at
        items = reason_items(self._node.state, wanted, at) or reason_items(self._node.state, repository_of(wanted), at)
        if wanted and not items:
            raise NotFoundError(f"nothing that is placed is called {wanted!a}", "exo runners")
        return self._listed(items)

    async def complete(self, params: Params, _tell: Tell) -> Item:
        """`kind` (instance, node, runner, model); the result's lines are values, a tab, what they are."""
        state, kind = self._node.state, str(params.get("kind"))
        stored = await trio.to_thread.run_sync(self._node.store.names) if kind == "model" else set[str]()
        lines: dict[str, Callable[[], list[str]]] = {
            "instance": lambda: [
                f"{each.instance_id}\t{each.model_card.model_id} {instance_status(state, each)[0]}"
                for each in state.instances.values()
            ],
            "node": lambda: [f"{node_id}\t{node.facts.name}" for node_id, node in state.nodes.items()],
            "runner": lambda: [
                f"{item['runner_id']}\t{item['model']} {item['status']}" for item in runner_list(self._node)
            ],
            "model": lambda: sorted({each.model_card.model_id for each in state.instances.values()} | stored),
        }
        return {"lines": lines.get(kind, list)()[:200]}
