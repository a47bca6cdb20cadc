"""Model sizes and capabilities, read from local files or from rank 0's node."""

from types import SimpleNamespace

import pytest

from exo_cli.engine.core.errors import NotFoundError
from exo_cli.engine.core.protocol.messages import ControlResponse
from exo_cli.engine.rpc.handlers.model_info import ModelInfoHandlers
from tests.engine.inference.tiny_models import write_gguf_model
from tests.support.builders import make_card, make_instance, make_state

pytestmark = pytest.mark.long


async def test_node_without_files_gets_capabilities_from_rank_0(tmp_path):
    state = make_state(instances=[make_instance("i", ("a",))])

    async def request_peer(_address, request, _seconds):
        return SimpleNamespace(body=ControlResponse(result=await owner.show(request.params, None)))

    def make_handlers(node_id, path):
        store = SimpleNamespace(names=set, presets={}, find=lambda *_: path, models=lambda _name: [])
        node = SimpleNamespace(node_id=node_id, state=state, store=store, request_peer=request_peer, temporary=None)
        node.engine_name = lambda _: "mlx"
        return ModelInfoHandlers(node)

    owner, other = make_handlers("a", write_gguf_model(tmp_path / "m.gguf")), make_handlers("b", None)
    item = (await other.show({"model": "tiny"}, None))["item"]
    assert (item["capabilities"][:2], item["storage_bytes"]) == (["completion", "tools"], make_card().storage_bytes)
    with pytest.raises(NotFoundError):
        await other.show({"model": "unknown"}, None)
