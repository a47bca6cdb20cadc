"""Every client warns, at its caller's line, about a keyword that the node would ignore."""

import pytest

from exo_cli.api import Console, Host
from exo_cli.engine.client import Client
from exo_cli.engine.client.async_client import AsyncClient
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.client.keywords import check_request
from exo_cli.engine.client.watch_client import ReconnectingClient
from exo_cli.engine.core.protocol import rpc
from tests.support.fake_rpc_server import FakeNode, reply_with


@pytest.fixture
def endpoint(tmp_path):
    with FakeNode(tmp_path / "s", {name: reply_with({"item": {}}) for name in ("chat", "place")}):
        yield Endpoint(f"unix:{tmp_path / 's'}", None)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda client: client.call(rpc.chat(max_tokens=40)), "'max_tokens' is ignored; pass sampling="),
        (lambda client: client.call("chat", kv_bits=8), "'kv_bits' is ignored; pass placement="),
        (lambda client: list(client.stream("chat", placement={"context": 1})), "'placement.context'"),
        (lambda client: client.call(rpc.chat(), model="m"), "'model' is ignored beside a request object"),
        (lambda client: list(ReconnectingClient(client, print).stream(rpc.chat(), model="m")), "'model'"),
        (lambda client: Host(Console()).plan(client, {"model": "m", "context": 1}), "place: .* 'context'"),
        (lambda _: check_request(rpc.plan_rollout(create=[{"replicas": 2}]), {}), "'create.replicas'"),
        (lambda _: check_request("add_preset", {"nodes": ["a"]}), "'nodes'"),
    ],
)
def test_ignored_keyword_warns_at_the_caller(endpoint, call, message):
    with Client(endpoint) as client, pytest.warns(UserWarning, match=message) as caught:
        call(client)
    assert [warning.filename for warning in caught] == [__file__]


async def test_async_client_warns_once(endpoint):
    with pytest.warns(UserWarning, match="'max_tokens'") as caught:
        await AsyncClient(endpoint).call(rpc.chat(max_tokens=40))
    assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.parametrize(
    ("method", "params"),
    [
        ("place", {"nodes": ["a"], "min_nodes": 1, "planned_at": 3, "command_id": "c"}),
        ("add_preset", {"from": "m", "kv_bits": 8, "sampling": {}, "system": "", "logit_bias": []}),
        ("chat", {"placement": {"context_tokens": 1, "context_is_minimum": True}, "omitted": None}),
        ("of_a_later_release", {"anything": 1}),
    ],
)
def test_accepted_keywords_pass_in_silence(recwarn, method, params):
    assert check_request(method, params).params == params
    assert not recwarn
