"""Who counts as a client, and how clients share slots and queue places on a real node."""

import json
from functools import partial

import pytest
import trio

from exo_cli.engine.client.async_client import AsyncClient
from exo_cli.engine.client.endpoint import Endpoint
from exo_cli.engine.runner.worker import MAX_WAITING_TASKS
from exo_serve.auth import AccessPolicy
from tests.e2e.cluster import Home, wait_until
from tests.serve.client import CHAT_PATH, MESSAGES
from tests.support.fake_rpc_server import reply_with_chat

BODIES = {
    CHAT_PATH: {"messages": MESSAGES},
    "/v1/completions": {"prompt": "hi"},
    "/v1/responses": {"input": "hi"},
    "/v1/messages": {"messages": MESSAGES, "max_tokens": 5},
    "/api/chat": {"messages": MESSAGES, "stream": False},
}


@pytest.fixture
def identify(node, api):
    """Send a request, and return the account and user that the node is told."""
    fake = node(chat=reply_with_chat("a"))

    async def send(path, fields=None, **headers):
        assert (
            await api.request("POST", path, {"model": "m", **BODIES[path], **(fields or {})}, **headers)
        ).status == 200
        assert "secret" not in json.dumps(fake.requests)
        params = [request for request in fake.requests if request.get("method") == "chat"][-1]["params"]
        return params["account_id"], params["user_id"]

    return send


@pytest.mark.long
async def test_key_names_the_same_account_in_every_api(identify, context):
    context.access_policy = AccessPolicy(("secret-1", "secret-2", "secret-3"), owner_key="secret-3")
    clients = {await identify(path, authorization="Bearer secret-1") for path in BODIES}
    assert clients == {await identify("/v1/messages", x_api_key="secret-1")}
    others = [
        await identify(CHAT_PATH, authorization="Bearer secret-2"),
        await identify(CHAT_PATH, x_api_key="secret-3"),
    ]
    assert len({account for account, _ in (*clients, *others)}) == 3
    assert others[1][0] is None


async def test_invented_key_selects_a_user_but_no_account(identify):
    accounts, users = zip(*[await identify(CHAT_PATH, x_api_key=key) for key in ("secret-1", "secret-2")], strict=True)
    assert (accounts, len(set(users))) == ((None, None), 2)


async def test_user_divides_an_account_in_every_api(identify):
    ann = await identify(CHAT_PATH, {"user": "secret-ann"}, user_agent="other")
    assert await identify("/v1/completions", {"user": "secret-ann"}) == ann
    assert await identify("/v1/responses", {"safety_identifier": "secret-ann"}) == ann
    assert await identify("/v1/messages", {"metadata": {"user_id": "secret-ann"}}) == ann
    others = [await identify(CHAT_PATH, {"user": "secret-bob"}), await identify("/api/chat", user_agent="curl")]
    accounts, users = zip(ann, *others, await identify("/api/chat"), strict=True)
    assert (len(set(accounts)), len(set(users))) == (1, 4)


async def test_unknown_metadata_field_is_ignored(identify):
    assert await identify("/api/chat", {"metadata": "run 1"}) == await identify("/api/chat")


async def test_address_tells_anonymous_clients_apart(identify, monkeypatch):
    first = await identify("/api/chat")
    monkeypatch.setattr(trio, "open_tcp_stream", partial(trio.open_tcp_stream, local_address="127.0.0.2"))
    try:
        second = await identify("/api/chat")
    except OSError:
        pytest.skip("127.0.0.2 is not a local address")
    assert first[1] != second[1]


@pytest.mark.long
async def test_newcomers_get_a_queue_place_and_the_next_slot(homes_root, context, api, tmp_path):
    home = Home(homes_root / "fair", homes_root / "fair-scratch", homes_root / "cache", forks=True)
    (script := tmp_path / "script.txt").write_text("slots 2\nblock\nrequest 3:\necho\nrequest 4:\necho\n")
    context.node = AsyncClient(Endpoint(f"unix:{home.paths.control_socket}"))
    batch, chats = [], []

    async def send(responses, user):
        responses.append(await api.chat(user=user))

    async def wait(condition, description):
        await trio.to_thread.run_sync(wait_until, condition, description, 60)

    try:
        home.start()
        home.place("m", script)
        async with trio.open_nursery() as nursery:
            for _ in range(100):
                nursery.start_soon(send, batch, "secret-batch")
            n_rejected = 100 - 2 - MAX_WAITING_TASKS
            await wait(lambda: len(batch) == n_rejected, "a full queue")
            nursery.start_soon(send, chats, "secret-ann")
            command = home.spawn("chat", "-m", "m", "--no-stdin", "hello")
            await wait(lambda: len(batch) == n_rejected + 2, "two more rejections")
            assert ({response.status for response in batch}, chats) == ({429}, [])
            # Only the third and fourth requests to get a slot ever answer.
            oldest = home.call("tasks")["items"][0]["task_id"]
            (await trio.to_thread.run_sync(home.exo, "tasks", "cancel", oldest)).ok()
            await wait(lambda: chats, "the answer over HTTP")
            assert chats[0].body["choices"][0]["message"]["content"].strip() == "hi"
            assert (await trio.to_thread.run_sync(command.wait)).out.strip() == "hello"
            nursery.cancel_scope.cancel()
        assert not any(word in json.dumps(home.records()) for word in ("secret-", "client_id", "user_id"))
    finally:
        home.close()
