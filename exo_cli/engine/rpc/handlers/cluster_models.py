"""RPC handler that lists models and downloads across the cluster."""

from collections.abc import Mapping
from typing import cast

from exo_cli.engine.core.events import DownloadKind, DownloadProgress
from exo_cli.engine.core.protocol.instance_json import Item, needed_downloads
from exo_cli.engine.rpc.context import ClusterModelContext
from exo_cli.engine.rpc.handlers.models import LocalModelHandlers
from exo_cli.engine.rpc.node_json import node_items
from exo_cli.engine.rpc.peers import gather_items
from exo_cli.engine.rpc.server import Emit, Params, RpcMethod

_WITHOUT_PRESETS: Params = {"presets": False}
_MODEL_FIELD_TYPES: Mapping[str, type] = {
    "model": str, "status": str, "here_bytes": int, "total_bytes": int, "keeper": str, "commit": str, "missing": list,
    "instances": list, "path": str, "capabilities": list,
}  # fmt: skip
_DOWNLOAD_STATUS = {
    DownloadKind.PENDING: "waiting",
    DownloadKind.ONGOING: "downloading",
    DownloadKind.FAILED: "failed",
}


class ClusterModelHandlers:
    """Combines each node's model inventory with the downloads in the replicated state."""

    def __init__(self, node: ClusterModelContext) -> None:
        self._node = node

    def methods(self) -> dict[str, RpcMethod]:
        return {"cluster_models": self.cluster_models}

    async def cluster_models(self, _params: Params, _emit: Emit) -> Item:
        """List the models on all nodes; `silent` names the nodes that did not respond."""
        nodes = node_items(self._node)
        items_by_node = await gather_items(
            self._node, nodes, "models", _WITHOUT_PRESETS, LocalModelHandlers(self._node).models, _MODEL_FIELD_TYPES
        )
        state, items = self._node.state, list[Item]()
        for node in nodes:
            node_id = str(node["node_id"])
            node_models = merge_downloads(items_by_node.get(node_id, []), needed_downloads(state, node_id))
            items += [{"node_id": node_id, "node": node["name"], **item} for item in node_models]
        unresponsive = [node["name"] for node in nodes if node["node_id"] not in items_by_node]
        return {"revision": state.index, "items": items, "silent": unresponsive}


def merge_downloads(items: list[Item], downloads: Mapping[str, DownloadProgress]) -> list[Item]:
    """Merge a node's unfinished downloads, with their progress, into its model list."""
    complete = {item["model"] for item in items if item["status"] == "whole"}
    unfinished = {
        name: download
        for name, download in downloads.items()
        if download.kind in _DOWNLOAD_STATUS and name not in complete
    }
    partial_items = {str(item["model"]): item for item in items if item["model"] in unfinished}
    other_items = [item for item in items if item["model"] not in unfinished]
    return [
        *other_items,
        *(_download_item(download, partial_items.get(name, {})) for name, download in unfinished.items()),
    ]


def _download_item(download: DownloadProgress, partial_item: Item) -> Item:
    """Describe a download. The node's own byte count may be newer than the replicated one, so the larger wins."""
    downloaded = max(download.downloaded_bytes, cast("int", partial_item.get("here_bytes") or 0))
    total = download.total_bytes or cast("int | None", partial_item.get("total_bytes"))
    return {
        **dict.fromkeys(_MODEL_FIELD_TYPES),
        **partial_item,
        "model": download.model_id,
        "status": _DOWNLOAD_STATUS[download.kind],
        "here_bytes": downloaded,
        "total_bytes": total,
        "progress": f"{100 * downloaded // total} %" if total else None,
        "error": download.error_message,
    }
