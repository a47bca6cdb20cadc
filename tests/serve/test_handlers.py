"""The /state and /events endpoints."""

import json

import pytest

from exo_cli.api import ConflictError, NotFoundError
from exo_serve.auth import AccessPolicy
from tests.support.fake_rpc_server import fail_with, reply_with, reply_with_events

STREAM_START = {"type": "begun", "after": 6, "cursor": "6:1:c"}
RECORDS = [
    {"type": "record", "record": {"index": index, "event": {"type": "TaskDeleted"}}, "cursor": f"{index}:1:c"}
    for index in (7, 8)
]


async def test_state_endpoint_returns_cluster_state(node, api):
    node(state=reply_with({"revision": 3, "item": {"index": 3, "nodes": {}}}))
    assert (await api.request("GET", "/state")).body == {"index": 3, "nodes": {}}


async def test_event_stream_follows_log_until_server_stops(node, context, api):
    """An event stream does not count as a running inference request."""
    fake = node(
        events=reply_with_events(STREAM_START, *RECORDS, outcome=None),
        status=reply_with({"item": {}}),
        runners=reply_with({"items": []}),
    )
    async with api.connect() as client:
        await client.request("GET", "/events?after=6")
        await client.read_until('id: 8:1:c\ndata: {"index":8,"event":{"type":"TaskDeleted"},"cursor":"8:1:c"}\n\n')
        assert b"exo_running_requests 0.0" in (await api.request("GET", "/metrics")).data
        context.stop()
        last = (await client.read_response()).data.decode()
    assert '"code":"stopping"' in last
    assert fake.requests[0]["params"] == {"follow": True, "after": 6}


@pytest.mark.parametrize(
    ("path", "headers", "after"),
    [
        ("/events", {}, None),
        ("/events?after=-1", {}, -1),
        ("/events?after=2&after=3", {}, 3),
        ("/events?after=3", {"last_event_id": "8:1:c"}, None),
    ],
)
async def test_event_stream_resumes_from_query_or_last_event_id(node, api, path, headers, after):
    fake = node(events=reply_with_events(STREAM_START, *RECORDS, outcome={"item": {}}))
    response = await api.request("GET", path, **headers)
    assert response.headers["content-type"] == "text/event-stream"
    assert response.data.startswith(b": after 6\n\nid: 7:1:c\ndata: ")
    assert fake.requests[0]["params"].get("after") == after


@pytest.mark.parametrize("query", ["after=x", "after=", "after=-2", "after=1.5", "before=3", "after=x&after=0.0"])
async def test_invalid_events_query_returns_400(api, query):
    response = await api.request("GET", f"/events?{query}")
    assert (response.status, response.error["param"]) == (400, query.partition("=")[0])


async def test_reconnect_after_an_expired_cursor_fails(node, api):
    expired = ConflictError("expired", code="cursor_expired")
    fake = node(events=reply_with_events(RECORDS[0], outcome=expired))
    record, error, *_ = (await api.request("GET", "/events")).data.decode().split("\n\n")
    assert (record.splitlines()[0], error.splitlines()[0]) == ("id: 7:1:c", "id: 7:1:c")
    assert '"cursor":"7:1:c"' in record
    assert '"code":"cursor_expired"' in error
    response = await api.request("GET", "/events?after=3", last_event_id="6:1:c")
    assert response.data.startswith(b"id: 7:1:c\n")
    assert fake.requests[-1]["params"] == {"follow": True, "cursor": "6:1:c"}


async def test_head_events_returns_without_streaming(api):
    response = await api.request("HEAD", "/events")
    assert (response.status, response.headers["content-type"], response.data) == (200, "text/event-stream", b"")


async def test_unavailable_record_returns_404(node, api):
    node(events=fail_with(NotFoundError("record 4 was compacted")))
    assert (await api.request("GET", "/events?after=3")).status == 404


async def test_last_event_id_refuses_an_index(api):
    response = await api.request("GET", "/events", last_event_id="5")
    assert response.status == 400
    assert b"Last-Event-ID must be a cursor" in response.data
    assert b"/events?after=INDEX" in response.data


@pytest.mark.parametrize("path", ["/events", "/state"])
async def test_state_and_events_require_api_key(node, context, api, path):
    fake = node()
    context.access_policy = AccessPolicy(keys=("one",))
    assert (await api.request("GET", path)).status == 401
    assert json.dumps(fake.requests) == "[]"
