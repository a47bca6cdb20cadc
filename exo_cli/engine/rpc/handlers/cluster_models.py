"""Everywhere: the models on all nodes, as each of them tells, and the downloads there, as the cluster knows them."""

from collections.abc import Mapping
from typing import cast

from exo_cli.engine.core.events import DownloadKind, DownloadProgress
from exo_cli.engine.core.protocol.views import Item
from exo_cli.engine.rpc.context import ClusterModelContext
from exo_cli.engine.rpc.handlers.models import Shelves
from exo_cli.engine.rpc.peers import told_by_all
from exo_cli.engine.rpc.server import Method, Params, Tell
from exo_cli.engine.rpc.views import node_items

_FILES: Params = {"presets": False}
_TOLD: Mapping[str, type] = {
    "model": str, "status": str, "here_bytes": int, "total_bytes": int, "keeper": str, "commit": str, "missing": list,
    "instances": list, "path": str,
}  # fmt: skip
_STATUS = {
    DownloadKind.PENDING: "waiting",
    DownloadKind.ONGOING: "downloading",
    DownloadKind.FAILED: "failed",
}


class Everywhere:
    """Methods about the machines of all nodes."""

    def __init__(self, node: ClusterModelContext) -> None:
        """The others are asked by this node."""
        self._node = node

    def methods(self) -> dict[str, Method]:
        """By the names that clients ask for."""
        return {"cluster_models": self.cluster_models}

    async def cluster_models(self, _params: Params, _tell: Tell) -> Item:
        """Nothing asked for; the result's items are the models of all nodes; `silent` are those that told nothing."""
        nodes = node_items(self._node)
        told = await told_by_all(self._node, nodes, "models", _FILES, Shelves(self._node).models, _TOLD)
        state, items = self._node.state, list[Item]()
        for node in nodes:
            node_id = str(node["node_id"])
            own = with_downloads(told.get(node_id, []), state.downloads.get(node_id, {}))
            items += [{"node_id": node_id, "node": node["name"], **item} for item in own]
        silent = [node["name"] for node in nodes if node["node_id"] not in told]
        return {"revision": state.index, "items": items, "silent": silent}


def with_downloads(items: list[Item], downloads: Mapping[str, DownloadProgress]) -> list[Item]:
    """The models of a node, and what is on its way there with how far it is."""
    whole = {item["model"] for item in items if item["status"] == "whole"}
    coming = {name: each for name, each in downloads.items() if each.kind in _STATUS and name not in whole}
    begun = {str(item["model"]): item for item in items if item["model"] in coming}
    rest = [item for item in items if item["model"] not in coming]
    return [*rest, *(_coming(each, begun.get(name, {})) for name, each in coming.items())]


def _coming(download: DownloadProgress, begun: Item) -> Item:
    """A download; where the node itself told of its bytes, that is newer."""
    here = max(download.downloaded_bytes, cast("int", begun.get("here_bytes") or 0))
    total = download.total_bytes or cast("int | None", begun.get("total_bytes"))
    return {
        **dict.fromkeys(_TOLD),
        **begun,
        "model": download.model_id,
        "status": _STATUS[download.kind],
        "here_bytes": here,
        "total_bytes": total,
        "progress": f"{100 * here // total} %" if total else None,
        "error": download.error_message,
    }
