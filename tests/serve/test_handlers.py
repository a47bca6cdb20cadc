"""The state and the log of the cluster, behind the same gate as all the rest."""

import json

import pytest

from exo_cli.api import NotFoundError
from exo_serve.auth import AccessPolicy
from tests.support.fake_rpc_server import error, result, script

BEGUN = {"type": "begun", "after": 6}
RECORDS = [{"type": "record", "record": {"index": index, "event": {"type": "TaskDeleted"}}} for index in (7, 8)]


async def test_the_state(node, served):
    node(state=result({"revision": 3, "item": {"index": 3, "nodes": {}}}))
    assert (await served.ask("GET", "/state")).body == {"index": 3, "nodes": {}}


async def test_the_log_is_followed(node, desk, served):
    """A stream that goes on for ever: nobody counts it as a model's work, and who leaves is gone."""
    fake = node(events=script(BEGUN, *RECORDS, ends=None), status=result({"item": {}}))
    async with served.connected() as client:
        await client.ask("GET", "/events?after=6")
        await client.wait_says('id: 8\ndata: {"index":8,"event":{"type":"TaskDeleted"}}\n\n')
        assert b"exo_running_requests 0.0" in (await served.ask("GET", "/metrics")).data
        desk.stop()
        last = (await client.answer()).data.decode()
    assert '"code":"stopping"' in last
    assert fake.asked[0]["params"] == {"client": "exo serve", "follow": True, "after": 6}


@pytest.mark.parametrize(
    ("path", "headers", "after"),
    [
        ("/events", {}, None),
        ("/events?after=-1", {}, -1),
        ("/events?after=3", {"last_event_id": "8"}, 8),
    ],
)
async def test_who_comes_back_goes_on_where_it_was(node, served, path, headers, after):
    fake = node(events=script(BEGUN, *RECORDS, ends={"item": {}}))
    answer = await served.ask("GET", path, **headers)
    assert answer.headers["content-type"] == "text/event-stream"
    assert answer.data.startswith(b": after 6\n\nid: 7\ndata: ")
    assert fake.asked[0]["params"].get("after") == after


@pytest.mark.parametrize("query", ["after=x", "after=", "after=-2", "after=1.5", "before=3"])
async def test_a_query_that_cannot_be_used(served, query):
    answer = await served.ask("GET", f"/events?{query}")
    assert (answer.status, answer.error["param"]) == (400, query.partition("=")[0])


async def test_its_head_alone_has_an_end(served):
    answer = await served.ask("HEAD", "/events")
    assert (answer.status, answer.headers["content-type"], answer.data) == (200, "text/event-stream", b"")


async def test_what_is_gone_has_a_status(node, served):
    node(events=error(NotFoundError("record 4 is not here any more")))
    assert (await served.ask("GET", "/events?after=3")).status == 404


@pytest.mark.parametrize("path", ["/events", "/state"])
async def test_not_without_a_key(node, desk, served, path):
    fake = node()
    desk.access_policy = AccessPolicy(keys=("one",))
    assert (await served.ask("GET", path)).status == 401
    assert json.dumps(fake.asked) == "[]"
