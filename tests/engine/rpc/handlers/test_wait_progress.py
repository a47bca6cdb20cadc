"""The per-node progress that `wait` reports."""

import pytest
import trio

from exo_cli.engine.core.events import InstanceCreated, NodeDownloadProgress
from exo_cli.engine.rpc.handlers.watch import WatchHandlers
from tests.engine.rpc.handlers.test_watch import FakeNode, make_status_event, make_tasks_method
from tests.support.builders import make_download, make_instance


@pytest.mark.parametrize("per_node", [True, False])
async def test_each_node_reports_its_own_phase_on_request(per_node):
    download = make_download("b", kind="Ongoing", downloaded_bytes=5, total_bytes=20)
    node = FakeNode(
        [
            InstanceCreated(instance=make_instance("i", ("a", "b"))),
            NodeDownloadProgress(download_progress=download),
            make_status_event("Loading", layers_loaded=1, total_layers=4),  # leaves the instance's summary unchanged
        ]
    )
    events = []

    async def emit(event):
        events.append(event)

    with trio.CancelScope() as node.cancel_scope:
        params = {"targets": ["instance/i"], "for": "ready", "per_node": per_node}
        await WatchHandlers(node, make_tasks_method(node)).wait(params, emit)
    expected = [
        {"node_id": "a", "phase": "loading", "completed": 1, "total": 4, "unit": "layers"},
        {"node_id": "b", "phase": "downloading", "completed": 5, "total": 20, "unit": "bytes"},
    ]
    assert events[-1].get("nodes") == (expected if per_node else None)
