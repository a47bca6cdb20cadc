"""The clients and the node refuse an unknown keyword."""

import pydoc
import re

import pytest

from exo_cli.api import Console, Host, UsageError
from exo_cli.engine.client import Client
from exo_cli.engine.client.async_client import AsyncClient
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.client.watch_client import ReconnectingClient
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.rpc.calls import CALLS
from exo_cli.engine.core.protocol.rpc.keywords import build_request
from exo_cli.engine.rpc.server import bind, discard_event
from tests.support.fake_rpc_server import FakeNode, reply_with


@pytest.fixture
def endpoint(tmp_path):
    with FakeNode(tmp_path / "s", {name: reply_with({"item": {}}) for name in ("chat", "place")}):
        yield Endpoint(f"unix:{tmp_path / 's'}", None)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda client: client.call(rpc.chat(max_tokens=40)), "'max_tokens'.*pass sampling="),
        (lambda client: client.call("chat", kv_bits=8), "'kv_bits'.*pass placement="),
        (lambda client: list(client.stream("chat", placement={"node": "a"})), "'placement.node'.*mean 'nodes'"),
        (lambda client: client.call(rpc.restart_node(node="lap")), "'node'.*mean 'node_id'"),
        (lambda client: client.call(rpc.uncordon(force=True)), "'force'.*keywords are: node_id, reset_limits"),
        (lambda client: client.call(rpc.stop(node_id="lap")), "'node_id'.*takes no keywords"),
        (lambda client: client.call(rpc.apply(models=[{"replica": 2}])), "'models.replica'"),
        (lambda client: client.call("add_preset", nodes=["a"]), "'nodes'"),
        (lambda client: Host(Console()).place(client, {"model": "m", "dryrun": 1}), "'dryrun'.*mean 'dry_run'"),
        (lambda client: client.call(rpc.place(model="m", context=1, context_tokens=2)), "differ"),
        (lambda client: client.call(rpc.chat(), model="m"), "'model' to the request itself"),
        (lambda client: list(ReconnectingClient(client, print).stream(rpc.chat(), model="m")), "'model'"),
        (lambda client: client.call(rpc.chat("m")), "only keyword arguments"),
    ],
)
def test_keyword_without_effect_is_an_error(endpoint, call, message):
    with Client(endpoint) as client, pytest.raises(UsageError) as caught:
        call(client)
    assert re.search(message, f"{caught.value.message} {caught.value.hints}")


async def test_node_refuses_an_unknown_keyword():
    method = bind(rpc.restart_node, None)["restart_node"]
    with pytest.raises(UsageError, match="unknown keyword 'node'") as caught:
        await method({"node": "lap"}, discard_event)
    assert "did you mean 'node_id'?" in caught.value.hints[0]
    assert caught.value.hints[1].startswith("exo node restart")


def test_context_is_accepted_as_in_the_cli():
    assert build_request(rpc.place(context=8), {}).params == {"context_tokens": 8}
    assert build_request(rpc.chat(placement={"context": 8}), {}).params == {"placement": {"context_tokens": 8}}


def test_each_call_has_its_own_help():
    methods = {method.name: method for method in vars(rpc).values() if isinstance(method, rpc.Method)}
    assert methods.keys() == CALLS.keys()
    for name, call in CALLS.items():
        text = pydoc.render_doc(methods[name])
        assert all(part in text for part in (call.summary, *(f" {keyword}: " for keyword in call.keywords)))
    assert "reset_limits" not in pydoc.render_doc(rpc.drain)


async def test_async_client_refuses_an_unknown_keyword(endpoint):
    with pytest.raises(UsageError, match="'max_tokens'"):
        await AsyncClient(endpoint).call(rpc.chat(max_tokens=40))


@pytest.mark.parametrize(
    ("method", "params"),
    [
        ("place", {"nodes": ["a"], "min_nodes": 1, "planned_at": 3, "command_id": "c"}),
        ("add_preset", {"from": "m", "kv_bits": 8, "sampling": {}, "system": "", "logit_bias": []}),
        ("chat", {"placement": {"context_tokens": 1, "context_is_minimum": True}, "omitted": None}),
    ],
)
def test_accepted_keywords_pass(method, params):
    assert build_request(method, params).params == params
