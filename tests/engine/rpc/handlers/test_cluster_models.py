"""The models of all nodes: what each tells, what is on its way there, and who tells nothing."""

from types import SimpleNamespace

import pytest
import trio

from exo_cli.engine.core.consensus.membership import FailureDetector
from exo_cli.engine.core.events import DownloadKind, DownloadProgress
from exo_cli.engine.core.protocol.messages import ControlResponse, ErrorResponse
from exo_cli.engine.rpc.handlers.cluster_models import _MODEL_FIELD_TYPES, ClusterModelHandlers, merge_downloads
from exo_cli.engine.rpc.peers import sanitize_item
from tests.engine.store.test_locations import a_model, a_store
from tests.support.builders import a_node, a_state

PART = {"model": "org/part", "status": "partial", "here_bytes": 50, "total_bytes": 200, "path": "/p"}
WHOLE = {"model": "org/whole", "status": "whole", "here_bytes": 9, "total_bytes": 9, "path": "/w"}


def a_download(model_id, kind=DownloadKind.ONGOING, node_id="b", **more):
    return DownloadProgress(node_id=node_id, model_id=model_id, kind=kind, **more)


def test_what_comes_is_told_once_with_the_newer_figure():
    downloads = [
        a_download("org/part", downloaded_bytes=40, total_bytes=200),
        a_download("org/new", DownloadKind.PENDING),
        a_download("org/lost", DownloadKind.FAILED, error_message="gated"),
        a_download("org/whole", DownloadKind.FAILED, error_message="of yesterday"),
        a_download("org/done", DownloadKind.COMPLETED),
    ]
    whole, *coming = merge_downloads([PART, WHOLE], {each.model_id: each for each in downloads})
    assert whole == WHOLE
    keys = ("model", "status", "here_bytes", "total_bytes", "progress", "error", "path")
    assert [tuple(item[key] for key in keys) for item in coming] == [
        ("org/part", "downloading", 50, 200, "25 %", None, "/p"),
        ("org/new", "waiting", 0, None, None, None, None),
        ("org/lost", "failed", 0, None, None, "gated", None),
    ]


def test_what_is_not_of_its_kind_is_not_taken():
    item = sanitize_item(
        {"model": "m", "status": 7, "here_bytes": "many", "missing": {}, "evil": 1}, _MODEL_FIELD_TYPES
    )
    assert {key: value for key, value in item.items() if value is not None} == {"model": "m"}


class Others:
    """The sockets of the other nodes, by address."""

    def __init__(self, **answers):
        self._answers = answers

    async def request(self, address, message, _seconds):
        assert (message.method, message.params) == ("models", {"presets": False})
        answer = self._answers[address]
        if isinstance(answer, Exception):
            raise answer
        return SimpleNamespace(body=answer)


@pytest.mark.parametrize(
    "silence",
    [
        trio.TooSlowError(),
        trio.BrokenResourceError(),
        ErrorResponse(code="usage", reason="?"),
        ControlResponse(result={}),
    ],
)
async def test_a_node_that_tells_nothing_is_named(tmp_path, silence):
    a_model(tmp_path / "models/org--tiny")
    state = a_state(nodes={name: a_node(name, addresses=(f"at_{name}",)) for name in "abc"})
    state.downloads = {"c": {"org/part": a_download("org/part", downloaded_bytes=1, total_bytes=4)}}
    others = Others(at_b=ControlResponse(result={"items": [WHOLE, "x", {}]}), at_c=silence)
    replica = SimpleNamespace(membership=FailureDetector())
    node = SimpleNamespace(
        node_id="a", state=state, store=a_store(tmp_path), request_peer=others.request, replica=replica
    )
    answer = await ClusterModelHandlers(node).cluster_models({}, None)
    told = [(item["node"], item["model"], item["status"]) for item in answer["items"] if item["model"] != "smollm2"]
    assert told == [("a", "org/tiny", "whole"), ("b", "org/whole", "whole"), ("c", "org/part", "downloading")]
    assert answer["silent"] == ["c"]
