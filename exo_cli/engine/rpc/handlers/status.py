"""Read-only RPC handlers that list and describe nodes, runners and instances."""

from collections.abc import Iterable
from typing import cast

import trio

from exo_cli.engine.core.desired_state import absent_replicas, desired_instances
from exo_cli.engine.core.errors import NotFoundError
from exo_cli.engine.core.hints import format_hint_inline
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.placement.capability_match import instance_capabilities
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.instance_json import (
    add_process_findings,
    instance_items,
    paused_runner_items,
    pending_runner_items,
    runner_items,
)
from exo_cli.engine.core.scheduler.explain import explain_matching_runners
from exo_cli.engine.core.state import State
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.model_info import describe_residency
from exo_cli.engine.rpc.names import resolve_model_name, resolve_node, resolve_request_target, serves_model
from exo_cli.engine.rpc.node_json import (
    cluster_status_item,
    diagnose_placement,
    local_node_item,
    no_quorum_error,
    node_items,
)
from exo_cli.engine.rpc.peers import gather_items
from exo_cli.engine.rpc.weights import (
    check_weights,
    describe_source,
    fetch_adopted_digests,
    identify_weights,
    wait_for_reloads,
)
from exo_cli.engine.runner.supervisor import log_path
from exo_cli.engine.store.catalogue import list_model_ids, short_names
from exo_cli.engine.store.presets import Preset
from exo_cli.engine.store.progress import emit_progress
from exo_cli.engine.system.hardware import describe_installation

_REMOTE_MEMORY_SECONDS = 1.0
_WEIGHTS_SECONDS = 1.5


def runner_items_with_logs(node: RpcContext, state: State | None = None) -> list[rpc.Runner]:
    """List the runners and pending placements in `state` (default: the current one). Local runners have `log_path`."""
    conditions = node.list_conditions() if state is None else state.conditions
    directory = node.runner_log_dir
    state = state or node.state
    items = [*runner_items(state), *pending_runner_items(state), *paused_runner_items(state)]
    add_process_findings(items, conditions)

    def find_log(item: rpc.Runner) -> str | None:
        return str(log_path(directory, item["runner_id"])) if item["node_id"] == node.node_id else None

    return [{**item, "log_path": find_log(item)} for item in items]


def _explain_pending(node: RpcContext, query: str) -> list[rpc.Reason]:
    """Return a verdict for each pending placement whose ID, model or former node starts with `query`."""
    items: list[rpc.Reason] = []
    for placement_id, pending in node.state.pending_placements.items():
        instance = pending.instance  # The lost instance that awaits a replacement.
        model_id = instance.served_card.model_id
        names = (placement_id, instance.instance_id, model_id, *instance.node_ids, *pending.node_names)
        prefixes = (query, *list_model_ids(query))  # A catalog name also matches the model IDs that it stands for.
        if any(name.startswith(prefixes) for name in names):
            cause, remedy = diagnose_placement(node, pending)
            why = f"{model_id} waits for rescheduling: {cause}"
            rules: list[rpc.Rule] = [{"rule": "reschedule", "acts": False, "why": why}]
            if remedy:
                rules.append({"rule": "remedy", "acts": False, "why": format_hint_inline(remedy)})
            items.append(
                {"runner_id": instance.instance_id, "node_id": "-", "status": "pending", "stuck": False, "rules": rules}
            )
    return items


class StatusHandlers:
    """Handlers that list and describe nodes, runners and instances."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node

    async def status(self, _params: rpc.Empty, _emit: object) -> rpc.ItemResult[rpc.Status]:
        """Return this node's summary of the cluster."""
        stale = dict[str, rpc.Fault]()
        with trio.move_on_after(_WEIGHTS_SECONDS):  # The status must arrive while a peer or a disk hangs.
            stale = await check_weights(self._node, self._node.state.instances.values(), keeps_errors=True)
        return {"revision": self._node.state.index, "item": cluster_status_item(self._node, stale.values())}

    async def nodes(self, _params: rpc.Empty, _emit: object) -> rpc.ListResult[rpc.Node]:
        """List the cluster's nodes."""
        return {"revision": self._node.state.index, "items": node_items(self._node)}

    async def show_node(self, params: rpc.NodeParams, _emit: object) -> rpc.ItemResult[rpc.Node]:
        """Describe `node_id` (ID or name; default: this node). The local node has extra fields."""
        query = params.get("node_id")
        item = None if query is None else resolve_node(query, node_items(self._node))
        if item is None or item["node_id"] == self._node.node_id:
            retired = await self._node.discovery.known_peers.retired_addresses()
            item = _omit_addresses(local_node_item(self._node), retired)
            if params.get("installed"):
                item["installed"] = await trio.to_thread.run_sync(describe_installation)
        return {"revision": self._node.state.index, "item": item}

    async def runners(self, params: rpc.RunnersParams, _emit: object) -> rpc.ListResult[rpc.Runner]:
        """List the runners, including orphaned ones, with the `pid` and `memory` of their processes where known.

        Peers are asked about all runners with `remote_memory`, about none with `local`, and otherwise only about paused
        runners. A *paused* runner stays loaded while its instance lacks a node. Its exit is not logged, so omit a
        paused runner if its node answers and reports no process.
        """
        items = runner_items_with_logs(self._node)
        self._add_local_processes(items)
        revision = self._node.state.index
        answering_node_ids = {self._node.node_id}
        if not params.get("local"):
            answering_node_ids |= await self._add_remote_processes(items, only_paused=not params.get("remote_memory"))

        def has_exited(item: rpc.Runner) -> bool:
            return item.get("process") == "paused" and item["node_id"] in answering_node_ids and "pid" not in item

        items = [item for item in items if not has_exited(item)]
        result: rpc.ListResult[rpc.Runner] = {"revision": revision, "items": items}
        if error := no_quorum_error(self._node):
            result["note"] = f"runner states may be out of date: {error.message}"
        return result

    def _add_local_processes(self, items: list[rpc.Runner]) -> None:
        """Add the `memory` and `pid` of this node's runner processes to their `items`."""
        for item in items:
            memory = self._node.runner_memory.get(item["runner_id"])
            item["memory"] = cast("rpc.Memory", memory.model_dump(exclude={"type"})) if memory else None
            pid = self._node.runner_pids.get(item["runner_id"])
            # An "untracked" item describes a leftover process. `pid` may belong to a newer one with the same runner ID.
            if pid and item.get("process") != "untracked":
                item["pid"] = pid

    async def _add_remote_processes(self, items: list[rpc.Runner], *, only_paused: bool) -> set[str]:
        """Add the `pid` and `memory` of other nodes' runners to `items`. Return the IDs of the nodes that answered."""
        if only_paused:
            items = [item for item in items if item.get("process") == "paused"]
        peer_ids = {item["node_id"] for item in items} - {self._node.node_id}
        if not peer_ids:
            return set()
        peers = [node for node in node_items(self._node) if node["node_id"] in peer_ids and node["state"] == "alive"]
        runners_by_peer: dict[str, list[rpc.Runner]] = {}  # This stays empty after a timeout.
        with trio.move_on_after(_REMOTE_MEMORY_SECONDS):
            runners_by_peer = await gather_items(
                self._node, peers, rpc.runners(local=True), local_handler=self.runners, item_type=rpc.Runner
            )
        for item in items:
            for peer_item in runners_by_peer.get(item["node_id"] or "", ()):
                if peer_item["runner_id"] == item["runner_id"] and "pid" in peer_item:
                    item["memory"] = peer_item.get("memory")
                    item["pid"] = peer_item["pid"]
        return set(runners_by_peer)

    async def instances(self, params: rpc.ModelParams, _emit: object) -> rpc.InstanceList:
        """List the instances, each with its aliases (matching presets and catalog short names) in `presets`.

        With `model`, `matches` lists the IDs of the instances that serve that name.
        """
        name = params.get("model")
        resolved_name = await resolve_request_target(self._node, name) if name else None
        presets = await trio.to_thread.run_sync(self._node.store.presets.all)

        def list_matches() -> list[Instance]:
            instance_ids = _find_serving_ids(self._node.state, resolved_name or "", presets)
            return [each for each in desired_instances(self._node.state) if each.instance_id in instance_ids]

        if resolved_name and params.get("details") and not params.get("local"):
            await wait_for_reloads(self._node, list_matches)
        state = self._node.state
        response: rpc.InstanceList = {"revision": state.index, "items": instance_items(state)}
        for item, instance in zip(response["items"], desired_instances(state), strict=True):
            preset_names = [
                preset.name for preset in presets if serves_model(instance, preset.served_model, preset.context_tokens)
            ]
            item["presets"] = [*preset_names, *short_names(instance.served_card.model_id)]
            item["capabilities"] = list(instance_capabilities(state, instance))
            if instance.instance_id in state.instances:  # Otherwise it is a pending placement.
                item.update(cast("rpc.Instance", describe_residency(self._node, instance)))
        if unloaded := _list_unloaded(state):
            response["unloaded"] = unloaded
        if resolved_name:
            response["matches"] = _find_serving_ids(state, resolved_name, presets)
            if params.get("details"):
                matches = list_matches()
                response["weights"] = sorted({await identify_weights(self._node, each) for each in matches})
                response["sources"] = [describe_source(each) for each in matches]
                response["adopted_digests"] = await fetch_adopted_digests(
                    self._node, matches, may_ask_peers=not params.get("local")
                )
        return response

    async def identify_model(self, params: rpc.ModelParams, emit: rpc.Emit[rpc.ProgressEvent]) -> rpc.InstanceList:
        """List the instances with the `details` of `model`, and emit the progress of any hashing or reload."""
        with emit_progress(emit):
            return await self.instances({**params, "details": True}, None)

    async def explain(self, params: rpc.WhyParams, _emit: object) -> rpc.ListResult[rpc.Reason]:
        """List each planner rule's verdict for the runner, instance or node `id` (default: all)."""
        name = await resolve_model_name(self._node, params.get("id") or "")
        state = self._node.state
        now = self._node.now().at
        query = _normalize_query(state, name)
        rows = explain_matching_runners(state, query, now)
        if not rows:  # It may be a catalog name, which stands for one or two model IDs.
            for model_id in list_model_ids(query):
                rows += explain_matching_runners(state, model_id, now)
        items = rows + _explain_pending(self._node, query)
        if query and not items:
            raise NotFoundError(f"no placement matches {query!a}", "exo runners")
        return {"revision": state.index, "items": items}


def _list_unloaded(state: State) -> list[rpc.Instance]:
    """List the replicas that are unloaded, or that a rollout has yet to place."""
    return [
        {"instance_id": view.placement_id, "model": view.spec.model_id, "status": view.replica.status}
        for view in absent_replicas(state)
    ]


def _find_serving_ids(state: State, name: str, presets: Iterable[Preset]) -> list[str]:
    """Return the IDs of the instances that serve a model, or a preset's model with at least the preset's context."""
    preset = next((preset for preset in presets if preset.name == name), None)
    model = preset.served_model if preset else name
    min_context = preset.context_tokens if preset else None
    return [instance.instance_id for instance in desired_instances(state) if serves_model(instance, model, min_context)]


def _normalize_query(state: State, query: str) -> str:
    """Translate a placed model's path to its ID, or a host name in any case to its exact spelling."""
    cards = [instance.served_card for instance in desired_instances(state)]
    model_by_path = {card.path: card.model_id for card in cards}
    host_by_lowercase = {member.facts.name.lower(): member.facts.name for member in state.nodes.values()}
    return model_by_path.get(query) or host_by_lowercase.get(query.lower(), query)


def _omit_addresses(item: rpc.Node, retired: tuple[str, ...]) -> rpc.Node:
    """Drop the `retired` addresses, where no peer is expected, from the peer lists of a node that has a master."""
    if item.get("phase") in {"master", "following"}:
        item["peer_errors"] = {address: why for address, why in item["peer_errors"].items() if address not in retired}
        item["uncontacted_seeds"] = [seed for seed in item["uncontacted_seeds"] if seed not in retired]
        if beacon := item.get("beacon"):
            beacon["peers"] = [address for address in beacon["peers"] if address not in retired]
    return item
