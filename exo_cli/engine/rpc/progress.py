"""The startup progress of an instance on each of its nodes, for progress bars."""

from exo_cli.engine.core.events import DownloadKind
from exo_cli.engine.core.instance import Instance
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.runners import RunnerLoading, is_compiling
from exo_cli.engine.core.state import State
from exo_cli.engine.store.lookup import is_hub_model

_PHASES = {
    "RunnerIdle": "waiting",
    "RunnerConnecting": "connecting",
    "RunnerConnected": "connected",
    "RunnerLoaded": "loaded",
    "RunnerWarmingUp": "warming up",
    "RunnerReady": "ready",
    "RunnerRunning": "ready",
    "RunnerFailed": "failed",
}


def node_progress_items(state: State, instance: Instance) -> list[rpc.NodeProgress]:
    """Return each rank's `node_id` and `phase`, with `completed`, `total` and `unit` if the phase is measurable."""
    return [
        _describe_phase(state, instance, node_id, runner_id)
        for node_id, runner_id in zip(instance.node_ids, instance.runner_ids, strict=True)
    ]


def _describe_phase(state: State, instance: Instance, node_id: str, runner_id: str) -> rpc.NodeProgress:
    """Describe one rank: its download if one is unfinished, and otherwise the status of its runner."""
    for card in instance.cards_on_node(node_id):
        download = state.downloads.get(node_id, {}).get(card.model_id)
        if download is not None and download.kind in {DownloadKind.ONGOING, DownloadKind.FAILED}:
            transfer = "downloading" if is_hub_model(card) else "copying"
            return {
                "node_id": node_id,
                "phase": transfer if download.kind == DownloadKind.ONGOING else "retrying",
                "completed": download.downloaded_bytes,
                "total": download.total_bytes,
                "unit": "bytes",
            }
    if (runner := state.runners.get(runner_id)) is None:
        return {"node_id": node_id, "phase": "starting"}
    status = runner.status
    if isinstance(status, RunnerLoading):
        return {
            "node_id": node_id,
            "phase": "loading",
            "completed": status.layers_loaded,
            "total": status.total_layers,
            "unit": "layers",
        }
    if is_compiling(status):
        return {"node_id": node_id, "phase": "compiling kernels"}
    return {"node_id": node_id, "phase": _PHASES.get(status.type, "stopping")}
