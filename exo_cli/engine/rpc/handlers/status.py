"""Read-only RPC handlers for the committed state and the event log. Neither contains prompts or completions."""

import json
from typing import TYPE_CHECKING

import trio

from exo_cli.engine.core.desired_state import describe_pending, desired_instances
from exo_cli.engine.core.errors import NotFoundError, UsageError
from exo_cli.engine.core.events import Record
from exo_cli.engine.core.placement.capability_match import instance_capabilities
from exo_cli.engine.core.protocol.instance_json import (
    Item,
    instance_items,
    instance_status,
    pending_runner_items,
    runner_items,
)
from exo_cli.engine.core.protocol.log_format import encode_record
from exo_cli.engine.core.scheduler.explain import explain_matching_runners
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.context import EventLogReader, RunnerView, StatusContext
from exo_cli.engine.rpc.names import resolve_model_name, resolve_node, resolve_request_target, serves_model
from exo_cli.engine.rpc.node_json import cluster_status_item, local_node_item, node_items
from exo_cli.engine.rpc.params import str_param
from exo_cli.engine.rpc.server import Emit, Params, RpcMethod
from exo_cli.engine.runner.supervisor import log_path
from exo_cli.engine.store.catalogue import resolve_short_name, short_names, shorten_model_name

if TYPE_CHECKING:
    from collections.abc import Callable


class EventLogHandlers:
    """Handlers that expose the raw state and event log."""

    def __init__(self, node: EventLogReader) -> None:
        self._node = node

    def methods(self) -> dict[str, RpcMethod]:
        return {"events": self.events, "state": self.state}

    async def state(self, _params: Params, _emit: Emit) -> Item:
        """Return the committed state in the snapshot format of a log segment header."""
        return {"revision": self._node.state.index, "item": self._node.state.dump()}

    async def events(self, params: Params, emit: Emit) -> Item:
        """Emit `begun` with the starting index, then a `record` event for each later committed record.

        Params:
            after: the index to start after (-1: the beginning; default: the latest).
            whole: default to the oldest retained record instead.
            follow: keep emitting new records.
        """
        newest, oldest = self._node.state.index, self._node.event_log.first_index - 1
        after = params.get("after", oldest if params.get("whole") else newest)
        if not isinstance(after, int) or after < -1:
            raise UsageError("after must be a record index or -1")
        await emit({"type": "begun", "after": after})
        while True:
            records = await self._read_records(after + 1)
            for record in records:
                after = record.index
                await emit({"type": "record", "record": _record_item(record)})
            if not records:
                if not params.get("follow"):
                    return {"revision": after}
                await self._node.wait_changed(1.0)

    async def _read_records(self, first_index: int) -> list[Record]:
        try:
            return await self._node.read_records(first_index)
        except NotFoundError:
            oldest_index = self._node.event_log.first_index
            raise NotFoundError(
                f"record {first_index} is no longer retained: this node's log starts at {oldest_index}"
            ) from None


def _record_item(record: Record) -> Item:
    """Serialize a record as in the log, without its checksum."""
    item: Item = json.loads(encode_record(record))
    del item["crc"]
    return item


def runner_items_with_logs(node: RunnerView, state: State | None = None) -> list[Item]:
    """List the runners and pending placements in `state` (default: the current one). Local runners have `log_path`."""
    directory, state = node.runner_log_dir, state or node.state
    return [
        {
            **item,
            "log_path": str(log_path(directory, str(item["runner_id"]))) if item["node_id"] == node.node_id else None,
        }
        for item in [*runner_items(state), *pending_runner_items(state)]
    ]


def _explain_pending(state: State, query: str) -> list[Item]:
    """Return a verdict for each pending placement whose ID, model or former node starts with `query`."""
    items: list[Item] = []
    for placement_id, pending in state.pending_placements.items():
        lost = pending.instance
        names = (placement_id, lost.instance_id, lost.served_card.model_id, *lost.node_ids, *pending.node_names)
        if any(name.startswith((query, resolve_short_name(query))) for name in names):
            why = f"{lost.served_card.model_id} waits for rescheduling: {describe_pending(state, pending)}"
            rules = [{"rule": "reschedule", "acts": False, "why": why}]
            items.append(
                {"runner_id": lost.instance_id, "node_id": "-", "status": "pending", "stuck": False, "rules": rules}
            )
    return items


class StatusHandlers:
    """Handlers that list and describe nodes, runners and instances."""

    def __init__(self, node: StatusContext) -> None:
        self._node = node

    def _list_response(self, items: list[Item]) -> Item:
        return {"revision": self._node.state.index, "items": items}

    def _item_response(self, item: Item) -> Item:
        return {"revision": self._node.state.index, "item": item}

    async def status(self, _params: Params, _emit: Emit) -> Item:
        """Return this node's summary of the cluster."""
        return self._item_response(cluster_status_item(self._node))

    async def nodes(self, _params: Params, _emit: Emit) -> Item:
        """List the cluster's nodes."""
        return self._list_response(node_items(self._node))

    async def show_node(self, params: Params, _emit: Emit) -> Item:
        """Describe `node_id` (ID or name; default: this node). The local node has extra fields."""
        query = str_param(params, "node_id")
        items = node_items(self._node)
        if query is None:
            return self._item_response(local_node_item(self._node))
        item = resolve_node(query, items)
        return self._item_response(local_node_item(self._node) if item["node_id"] == self._node.node_id else item)

    async def runners(self, _params: Params, _emit: Emit) -> Item:
        """List the runners, including orphaned ones. `memory` is set only for local runners."""
        # A runner leaves the state when its process exits; one that never started is derived from its instance.
        memory_by_runner = {
            runner_id: memory.model_dump(exclude={"type"}) for runner_id, memory in self._node.runner_memory.items()
        }
        return self._list_response(
            [
                {**item, "memory": memory_by_runner.get(str(item["runner_id"]))}
                for item in runner_items_with_logs(self._node)
            ]
        )

    async def instances(self, params: Params, _emit: Emit) -> Item:
        """List the instances. `presets` holds each one's aliases: matching presets and catalog short names.

        `matches` has the IDs of the instances that would serve a request for `model`, if that is given.
        """
        name = str_param(params, "model")
        target = name and await resolve_request_target(self._node, name)
        presets, state = await trio.to_thread.run_sync(self._node.store.presets.all), self._node.state
        aliases = {
            instance.instance_id: [
                *(
                    preset.name
                    for preset in presets
                    if serves_model(instance, preset.served_model, preset.context_tokens)
                ),
                *short_names(instance.served_card.model_id),
            ]
            for instance in desired_instances(state)
        }
        served = {each.instance_id: list(instance_capabilities(state, each)) for each in desired_instances(state)}
        response = self._list_response(
            [
                {**item, "presets": aliases[str(item["instance_id"])], "capabilities": served[str(item["instance_id"])]}
                for item in instance_items(state)
            ]
        )
        if target:
            response["matches"] = [each.instance_id for each in desired_instances(state) if serves_model(each, target)]
        return response

    async def explain(self, params: Params, _emit: Emit) -> Item:
        """List each planner rule's verdict for the runner, instance or node `id` (default: all)."""
        query = await resolve_model_name(self._node, str_param(params, "id") or "")
        state, now = self._node.state, self._node.now().at
        paths = {each.served_card.path: each.served_card.model_id for each in desired_instances(state)}
        hosts = {member.facts.name.lower(): member.facts.name for member in state.nodes.values()}
        query = paths.get(query) or hosts.get(query.lower(), query)
        items = explain_matching_runners(self._node.state, query, now) or explain_matching_runners(
            self._node.state, resolve_short_name(query), now
        )
        items += _explain_pending(self._node.state, query)
        if query and not items:
            raise NotFoundError(f"no placement matches {query!a}", "exo runners")
        return self._list_response(items)

    async def complete(self, params: Params, _emit: Emit) -> Item:
        """Return shell completions for `kind` (instance, node, runner, model) as `VALUE<tab>DESCRIPTION` lines."""
        state, kind = self._node.state, str(params.get("kind"))
        stored = await trio.to_thread.run_sync(self._node.store.names) if kind == "model" else set[str]()
        lines: dict[str, Callable[[], list[str]]] = {
            "instance": lambda: [
                f"{instance.instance_id}\t{instance.served_card.model_id} {instance_status(state, instance)[0]}"
                for instance in desired_instances(state)
            ],
            "node": lambda: [f"{node_id}\t{node.facts.name}" for node_id, node in state.nodes.items()],
            "runner": lambda: [
                f"{item['runner_id']}\t{item['model']} {item['status']}" for item in runner_items_with_logs(self._node)
            ],
            "model": lambda: sorted({instance.served_card.model_id for instance in desired_instances(state)} | stored),
        }
        models = [shorten_model_name(instance.served_card.model_id) for instance in desired_instances(state)]
        names = {"instance": models, "runner": models, "node": [node.facts.name for node in state.nodes.values()]}
        # Tables show the models outside the catalog without their owner.
        short_names = sorted({*models, *map(shorten_model_name, stored)}) if kind in lines.keys() - {"node"} else []
        aliases = [name.partition("/")[2] for name in short_names if "/" in name]
        return {"lines": [*dict.fromkeys([*names.get(kind, ()), *lines.get(kind, list)(), *aliases])][:200]}
