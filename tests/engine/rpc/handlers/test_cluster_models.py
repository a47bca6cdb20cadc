"""Listing models and downloads across the cluster."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.consensus.failure_detector import FailureDetector
from exo_cli.engine.core.events import DownloadKind, DownloadProgress
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.messages import ControlResponse, ErrorResponse
from exo_cli.engine.core.protocol.rpc.validation import sanitize_item
from exo_cli.engine.rpc.handlers.cluster_models import ClusterModelHandlers, merge_downloads
from tests.engine.store.test_locations import make_store
from tests.support.builders import make_node_facts, make_state
from tests.support.fake_hub import write_stub_model

PARTIAL_MODEL = {"model": "org/part", "state": "partial", "on_disk_bytes": 50, "total_bytes": 200, "path": "/p"}
COMPLETE_MODEL = {"model": "org/whole", "state": "complete", "on_disk_bytes": 9, "total_bytes": 9, "path": "/w"}


def make_download(model_id, kind=DownloadKind.ONGOING, node_id="b", **fields):
    return DownloadProgress(node_id=node_id, model_id=model_id, kind=kind, **fields)


def test_downloads_merge_with_local_models_using_latest_progress():
    downloads = [
        make_download("org/part", downloaded_bytes=40, total_bytes=200),
        make_download("org/new", DownloadKind.PENDING),
        make_download("org/lost", DownloadKind.FAILED, error_message="gated"),
        make_download("org/whole", DownloadKind.FAILED, error_message="stale error"),
        make_download("org/done", DownloadKind.COMPLETED),
    ]
    complete, *incomplete = merge_downloads(
        [PARTIAL_MODEL, COMPLETE_MODEL], {download.model_id: download for download in downloads}
    )
    assert complete == COMPLETE_MODEL
    keys = ("model", "state", "on_disk_bytes", "total_bytes", "progress", "error", "path")
    assert [tuple(item[key] for key in keys) for item in incomplete] == [
        ("org/part", "downloading", 50, 200, "25 %", None, "/p"),
        ("org/new", "waiting", 0, None, None, None, None),
        ("org/lost", "failed", 0, None, None, "gated", None),
    ]


def test_sanitize_drops_unknown_and_mistyped_fields():
    item = sanitize_item(rpc.ModelCopy, {"model": "m", "state": 7, "on_disk_bytes": "many", "missing": {}, "evil": 1})
    assert {key: value for key, value in item.items() if value is not None} == {"model": "m"}


class FakePeers:
    """Peers that return a fixed response per address."""

    def __init__(self, **responses):
        self._responses = responses

    async def request(self, address, message, _seconds):
        assert (message.method, message.params) == ("models", {"presets": False})
        response = self._responses[address]
        if isinstance(response, Exception):
            raise response
        return SimpleNamespace(body=response)


@pytest.mark.parametrize(
    "failure",
    [
        trio.TooSlowError(),
        trio.BrokenResourceError(),
        ErrorResponse(code="usage", reason="?"),
        ControlResponse(result={}),
    ],
)
async def test_unresponsive_node_is_reported(tmp_path, failure):
    write_stub_model(tmp_path / "models/org--tiny")
    state = make_state(nodes={name: make_node_facts(name, addresses=(f"at_{name}",)) for name in "abc"})
    state.downloads = {"c": {"org/part": make_download("org/part", downloaded_bytes=1, total_bytes=4)}}
    peers = FakePeers(at_b=ControlResponse(result={"items": [COMPLETE_MODEL, "x", {}]}), at_c=failure)
    replica = SimpleNamespace(is_master=True, membership=FailureDetector())
    node = SimpleNamespace(
        node_id="a", state=state, store=make_store(tmp_path), request_peer=peers.request, replica=replica
    )
    response = await ClusterModelHandlers(node).cluster_models({}, None)
    rows = [(item["node"], item["model"], item["state"]) for item in response["items"] if item["model"] != "smollm2"]
    assert rows == [("a", "org/tiny", "complete"), ("b", "org/whole", "complete"), ("c", "org/part", "downloading")]
    assert response["silent"] == ["c"]
