"""RPC handler that lists models and downloads across the cluster."""

from collections.abc import Mapping
from typing import cast

from exo_cli.engine.core.events import DownloadKind, DownloadProgress
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.instance_json import needed_downloads
from exo_cli.engine.core.protocol.rpc.validation import sanitize_item
from exo_cli.engine.rpc.context import RpcContext
from exo_cli.engine.rpc.handlers.models import LocalModelHandlers
from exo_cli.engine.rpc.node_json import node_items
from exo_cli.engine.rpc.peers import gather_items

_DOWNLOAD_STATUS = {
    DownloadKind.PENDING: "waiting",
    DownloadKind.ONGOING: "downloading",
    DownloadKind.FAILED: "failed",
}


class ClusterModelHandlers:
    """Combines each node's model inventory with the downloads in the replicated state."""

    def __init__(self, node: RpcContext) -> None:
        self._node = node

    async def cluster_models(self, _params: rpc.Empty, _emit: object) -> rpc.ListResult[rpc.NodeModel]:
        """List the models on all nodes; `silent` names the nodes that did not respond."""
        nodes = node_items(self._node)
        items_by_node = await gather_items(
            self._node, nodes, rpc.models(presets=False), LocalModelHandlers(self._node).models, rpc.ModelCopy
        )
        state = self._node.state
        items = list[rpc.NodeModel]()
        for node in nodes:
            node_id = node["node_id"]
            node_models = merge_downloads(
                cast("list[rpc.NodeModel]", items_by_node.get(node_id, [])), needed_downloads(state, node_id)
            )
            items += [{"node_id": node_id, "node": node["name"], **item} for item in node_models]
        unresponsive = [node["name"] for node in nodes if node["node_id"] not in items_by_node]
        return {"revision": state.index, "items": items, "silent": unresponsive}


def merge_downloads(items: list[rpc.NodeModel], downloads: Mapping[str, DownloadProgress]) -> list[rpc.NodeModel]:
    """Merge a node's unfinished downloads, with their progress, into its model list."""
    complete = {item["model"] for item in items if item["state"] == "complete"}
    unfinished = {
        name: download
        for name, download in downloads.items()
        if download.kind in _DOWNLOAD_STATUS and name not in complete
    }
    partial_items = {item["model"]: item for item in items if item["model"] in unfinished}
    merged = [item for item in items if item["model"] not in unfinished]
    for name, download in unfinished.items():
        partial_item = partial_items.get(name, {"model": name})
        merged.append(_download_item(download, partial_item))
    return merged


def _download_item(download: DownloadProgress, partial_item: rpc.NodeModel) -> rpc.NodeModel:
    """Describe a download. The node's own byte count may be newer than the replicated one, so the larger wins."""
    downloaded = max(download.downloaded_bytes, partial_item.get("on_disk_bytes") or 0)
    total = download.total_bytes or partial_item.get("total_bytes")
    return {
        **cast("rpc.NodeModel", sanitize_item(rpc.ModelCopy, partial_item)),
        "state": _DOWNLOAD_STATUS[download.kind],
        "on_disk_bytes": downloaded,
        "total_bytes": total,
        "progress": f"{100 * downloaded // total} %" if total else None,
        "error": download.error_message,
    }
