"""The RPC handler that lists names for shell completion."""

import trio

from exo_cli.engine.core.desired_state import desired_instances
from exo_cli.engine.core.models.capabilities import Capability
from exo_cli.engine.core.placement.capability_match import instance_capabilities
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.instance_json import instance_status
from exo_cli.engine.core.tasks import ACTIVE_TASK_STATUSES, GENERATION_TYPES
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.status import runner_items_with_logs
from exo_cli.engine.rpc.node_json import node_items
from exo_cli.engine.store.catalogue import shorten_model_name
from exo_cli.engine.store.inventory import read_capabilities

_MAX_LINES = 200


class CompletionHandlers:
    """Lists the values that a kind of argument accepts."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node
        self._capabilities = dict[str, tuple[Capability, ...]]()

    async def complete(self, params: rpc.CompleteParams, _emit: object) -> rpc.Completions:
        """Return the values of `kind` as `VALUE<tab>DESCRIPTION` lines."""
        kind = str(params.get("kind"))
        if kind == "stored":
            lines = _add_catalog_names(await trio.to_thread.run_sync(self._node.store.local_names))
        elif kind.endswith("model"):
            capability = kind.removesuffix("model").removesuffix("-")  # The kind is "model" or "CAPABILITY-model".
            lines = await self._list_models(capability)
        else:
            lines = self._list_resources(kind)
        return {"lines": [*dict.fromkeys(lines)][:_MAX_LINES]}

    def _list_resources(self, kind: str) -> list[str]:
        """List the names and IDs of one kind of resource. Instances and runners can also be named by their model."""
        state = self._node.state
        instances = desired_instances(state)
        models = [shorten_model_name(instance.served_card.model_id) for instance in instances]
        match kind:
            case "instance":
                ids = []
                for instance in instances:
                    status, _ = instance_status(state, instance)
                    ids.append(f"{instance.instance_id}\t{instance.served_card.model_id} {status}")
                return [*models, *ids, *_drop_owners(models)]
            case "runner":
                runners = runner_items_with_logs(self._node, state)
                ids = [f"{item['runner_id']}\t{item['model']} {item['status']}" for item in runners]
                return [*models, *ids, *_drop_owners(models)]
            case "node" | "cordoned":
                nodes = [item for item in node_items(self._node) if kind == "node" or item.get("cordon")]
                names = [item["name"] for item in nodes]
                ids = [f"{item['node_id']}\t{item['name']}" for item in nodes]
                return names + ids
            case "task":
                return [
                    task_id
                    for task_id, task in state.tasks.items()
                    if task.task_status in ACTIVE_TASK_STATUSES and type(task) in GENERATION_TYPES
                ]
            case _:
                return []

    async def _list_models(self, capability: str) -> list[str]:
        """List the placed and stored models, except those that are known to lack `capability` ("" lists all).

        Each model appears under its ID, OWNER/NAME. It also appears under its name in the catalog, or else under NAME.
        """
        state = self._node.state
        stored = await trio.to_thread.run_sync(self._list_stored, capability)
        placed = {
            instance.served_card.model_id
            for instance in desired_instances(state)
            if not capability or capability in instance_capabilities(state, instance)
        }
        model_ids = stored | placed
        catalog_names_or_ids = [shorten_model_name(model_id) for model_id in model_ids]
        return _add_catalog_names(model_ids) + _drop_owners(catalog_names_or_ids)

    def _list_stored(self, capability: str) -> set[str]:
        """List the stored models that have `capability`, or whose capabilities are unknown.

        Capabilities are cached, because reading them all may take longer than a shell waits.
        """
        names = self._node.store.local_names()
        if not capability:
            return names
        for name in names - self._capabilities.keys():
            if copies := [copy for copy in self._node.store.models(name) if copy.is_complete]:
                self._capabilities[name] = read_capabilities(copies[0].folder)
        return {name for name in names if name not in self._capabilities or capability in self._capabilities[name]}


def _add_catalog_names(names: set[str]) -> list[str]:
    return sorted({*names, *map(shorten_model_name, names)})


def _drop_owners(models: list[str]) -> list[str]:
    """Return the NAME of each OWNER/NAME, which is how tables show the models outside the catalog."""
    return [name.partition("/")[2] for name in sorted(models) if "/" in name]
