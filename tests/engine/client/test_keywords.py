"""Every client warns, at its caller's line, about a keyword that the node would ignore."""

import pydoc

import pytest

from exo_cli.api import Console, Host, UsageError
from exo_cli.engine.client import Client
from exo_cli.engine.client.async_client import AsyncClient
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.client.keywords import check_request
from exo_cli.engine.client.watch_client import ReconnectingClient
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.rpc.calls import CALLS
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
        (lambda client: list(client.stream("chat", placement={"contxt": 1})), "'placement.contxt'"),
        (lambda client: client.call(rpc.chat(), model="m"), "'model' is ignored beside a request object"),
        (lambda client: list(ReconnectingClient(client, print).stream(rpc.chat(), model="m")), "'model'"),
        (lambda client: Host(Console()).plan(client, {"model": "m", "colour": 1}), "place: .* 'colour'"),
        (lambda client: client.call(rpc.chat("m")), "only keyword arguments"),
        (lambda _: check_request(rpc.uncordon(force=True), {}), "'force' is ignored"),
        (lambda _: check_request(rpc.node(node="lap"), {}), "'node' is ignored"),
        (lambda _: check_request(rpc.plan_rollout(create=[{"replicas": 2}]), {}), "'create.replicas'"),
        (lambda _: check_request("add_preset", {"nodes": ["a"]}), "'nodes'"),
    ],
)
def test_ignored_keyword_warns_at_the_caller(endpoint, call, message):
    with Client(endpoint) as client, pytest.warns(UserWarning, match=message) as caught:
        call(client)
    assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.parametrize(
    ("request_", "keywords", "message"),
    [
        *((rpc.restart_node(**{key: "lap"}), {}, "mean 'node_id'") for key in ("node", "nodeId", "name", "host", "id")),
        (rpc.restart_node("lap"), {}, "only keyword arguments"),
        (rpc.restart_node(), {"node_id": "lap"}, "not beside it"),
        ("drain", {"node_id": "lap", "timeout": 1}, "mean 'timeout_seconds'"),
        (rpc.place(model="m", keep_alive=1), {}, "mean 'keep_alive_seconds'"),
        (rpc.place(model="m", dryrun=True), {}, "mean 'dry_run'"),
        (rpc.place(model="m", context=1, context_tokens=2), {}, "differ"),
        (rpc.chat(place=True, placement={"node": "lap"}), {}, "'placement.node'; did you mean 'nodes'"),
        (rpc.stop(node_id="lap"), {}, "no such option"),
        (rpc.delete(instance_id="i", dry_run=True), {}, "no such option"),
    ],
)
def test_change_refuses_a_near_miss(endpoint, request_, keywords, message):
    with Client(endpoint) as client, pytest.raises(UsageError, match=message):
        client.call(request_, **keywords)


def test_context_is_accepted_as_in_the_cli():
    assert check_request(rpc.place(context=8), {}).params == {"context_tokens": 8}
    assert check_request(rpc.chat(placement={"context": 8}), {}).params == {"placement": {"context_tokens": 8}}


def test_each_call_has_its_own_help():
    methods = {method.name: method for method in vars(rpc).values() if isinstance(method, rpc.Method)}
    assert methods.keys() == CALLS.keys()
    for name, call in CALLS.items():
        text = pydoc.render_doc(methods[name])
        assert all(part in text for part in (call.summary, *(f" {keyword}: " for keyword in call.keywords)))
    assert "reset_limits" not in pydoc.render_doc(rpc.drain)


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
