"""Who owns a connection, and that one account cannot reach what the server keeps for another."""

import os
import socket
import struct
import sys
from contextlib import contextmanager, suppress

import pytest
import trio

from exo_serve import peer
from exo_serve.auth import AccessPolicy, load_or_create_secret
from exo_serve.response_store import ResponseStore
from tests.serve.client import CHAT_PATH, MESSAGES
from tests.support.fake_rpc_server import make_chunk_events, reply_with, reply_with_chat, reply_with_events

NOBODY = 65534
TOKEN = "4f1c9be07a2d63859c0e"
CHAT = {"model": "m", "messages": MESSAGES}


@pytest.fixture
def fake(node):
    return node(chat=reply_with_chat("a"), state=reply_with({"item": {}}))


async def identify(fake, api, uid=None, **headers):
    """Return the account of a connection, and its status at a route that guests may not use."""
    async with api.connect() as client:
        if uid is not None:
            os.fchown(client.stream.socket.fileno(), uid, -1)
        await client.request("POST", CHAT_PATH, CHAT, **headers)
        assert (await client.read_response()).status == 200
        params = [request for request in fake.requests if request.get("method") == "chat"][-1]["params"]
        await client.request("GET", "/state", **headers)
        return params["account_id"], (await client.read_response()).status


@pytest.mark.needs("root")
async def test_each_other_user_is_a_guest_with_an_account(fake, api):
    assert await identify(fake, api) == (None, 200)
    first = await identify(fake, api, NOBODY)
    assert await identify(fake, api, NOBODY, x_api_key="invented") == first
    second = await identify(fake, api, NOBODY - 1)
    assert (first[1], second[1], len({None, first[0], second[0]})) == (403, 403, 3)


@pytest.fixture
def lookups(monkeypatch):
    """Make every lookup of a connection's user fail, as for a Windows program under WSL2, and list the attempts."""
    attempts = []
    monkeypatch.setattr(peer, "_find_uid", lambda *addresses: attempts.append(addresses))
    return attempts


@pytest.mark.parametrize("key", ["", "ollama", "sk-no-key-required"])
async def test_unidentified_user_with_a_placeholder_shares_with_nobody(fake, api, lookups, key):
    first, second = await identify(fake, api, x_api_key=key), await identify(fake, api, x_api_key=key)
    assert (first[1], second[1], len({None, first[0], second[0]})) == (403, 403, 3)
    assert len(lookups) == 2, "once for each connection"


async def test_unidentified_user_keeps_its_account_by_a_key(fake, context, api, lookups, tmp_path, caplog):
    context.access_policy = AccessPolicy(owner_key="generated", owner_key_file=tmp_path / "owner-key")
    assert await identify(fake, api, x_api_key="generated") == (None, 200)
    assert not caplog.messages
    first, second = await identify(fake, api, x_api_key=TOKEN), await identify(fake, api, x_api_key=TOKEN[::-1])
    assert await identify(fake, api, authorization=f"Bearer {TOKEN}") == first
    assert (first[1], second[1], len({None, first[0], second[0]})) == (403, 403, 3)
    [warning] = caplog.messages
    assert warning.endswith(f"give it the API key in {tmp_path / 'owner-key'}")


@pytest.mark.parametrize("header", ["x_forwarded_for", "x_forwarded_proto", "x_real_ip", "forwarded", "via"])
async def test_forwarded_request_is_a_guests_unless_it_has_a_key(fake, context, api, header):
    context.access_policy, forwarded = AccessPolicy(owner_key="generated"), {header: "192.0.2.7"}
    account, status = await identify(fake, api, x_api_key=TOKEN, **forwarded)
    assert (account is not None, status) == (True, 403)
    assert await identify(fake, api, x_api_key=TOKEN, **forwarded) == (account, 403)
    assert await identify(fake, api, x_api_key="generated", host="llm.example", **forwarded) == (None, 200)
    context.access_policy = AccessPolicy(("full",))
    assert (await identify(fake, api, x_api_key="full", **forwarded))[1] == 200


async def test_visitors_on_one_connection_of_a_proxy_share_nothing(fake, api):
    async with api.connect() as proxy:
        for _ in range(2):
            await proxy.request("POST", CHAT_PATH, CHAT, x_forwarded_for="192.0.2.7", x_api_key="ollama")
            assert (await proxy.read_response()).status == 200
    accounts = [request["params"]["account_id"] for request in fake.requests if request.get("method") == "chat"]
    assert len({None, *accounts}) == 3


async def test_request_of_nginx_without_headers_is_a_guests(fake, api):
    async with api.connect() as proxy:
        await proxy.stream.send_all(b"GET /state HTTP/1.0\r\nHost: localhost:11434\r\nConnection: close\r\n\r\n")
        assert b" 403 " in await proxy.stream.receive_some()


async def test_server_of_a_launch_admits_only_the_owner(fake, context, api, monkeypatch):
    context.access_policy = AccessPolicy(owner_key="generated", admits_guests=False)
    assert await identify(fake, api) == await identify(fake, api, x_api_key="ollama") == (None, 200)
    assert (await api.request("GET", "/", x_forwarded_for="192.0.2.7")).status == 401
    for uid in (NOBODY, None):
        monkeypatch.setattr(peer, "_find_uid", lambda *_addresses, uid=uid: uid)
        assert (await api.request("GET", "/", x_api_key=TOKEN)).status == 401
        assert await identify(fake, api, x_api_key="generated") == (None, 200)


async def test_account_outlasts_the_server_and_the_order_of_keys(fake, context, api, tmp_path):
    accounts = []
    for keys, home in ((("a", "b"), "one"), (("b", "a"), "one"), (("a", "b"), "two")):
        context.access_policy = AccessPolicy(keys, salt=load_or_create_secret(tmp_path / home / "salt"))
        accounts.append(await identify(fake, api, x_api_key="a"))
    assert accounts[0] == accounts[1] != accounts[2]
    assert (tmp_path / "one" / "salt").stat().st_mode & 0o777 == 0o600


@contextmanager
def connect(listen_host, connect_host):
    """Yield both ends of a loopback connection."""
    try:
        listener = socket.create_server(
            (listen_host, 0), family=socket.AF_INET6 if ":" in listen_host else socket.AF_INET
        )
        client = socket.create_connection((connect_host, listener.getsockname()[1]))
    except OSError:
        pytest.skip("IPv6 is unavailable")
    with listener, client, trio.socket.from_stdlib_socket(listener.accept()[0]) as accepted:
        yield client, accepted


@pytest.fixture(params=["kernel", "own-processes"])
def lookup(request, monkeypatch):
    """Use each platform's lookup. That of macOS sees only this process, to be quick."""
    if request.param == "own-processes":
        monkeypatch.setattr(peer, "_find_uid", peer._search_own_processes)
        monkeypatch.setattr(peer.psutil, "pids", lambda: [os.getpid()])
    elif sys.platform != "linux":
        pytest.skip("needs Linux")


@pytest.mark.parametrize("hosts", [("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("127.0.0.1", "::ffff:127.0.0.1")])
async def test_lookup_finds_the_owner_of_an_open_connection(lookup, hosts):
    with connect(*hosts) as (_, accepted):
        assert await peer.Peer(accepted).find_uid() == os.geteuid()


@pytest.mark.parametrize("error", [RuntimeError("proc_pidinfo(PROC_PIDLISTFDS) 2/2 syscall failed"), OSError()])
async def test_lookup_of_macos_skips_an_unreadable_process(monkeypatch, error):
    errors, list_connections = [error], peer.psutil.Process.net_connections

    def fail_once(process, kind):
        if errors:
            raise errors.pop()
        return list_connections(process, kind)

    monkeypatch.setattr(peer.psutil, "pids", lambda: [os.getpid()] * 2)
    monkeypatch.setattr(peer.psutil.Process, "net_connections", fail_once)
    monkeypatch.setattr(peer, "_find_uid", peer._search_own_processes)
    with connect("127.0.0.1", "127.0.0.1") as (_, accepted):
        assert (await peer.Peer(accepted).find_uid(), errors) == (os.geteuid(), [])


@pytest.mark.parametrize("resets", [False, True])
async def test_closed_socket_has_no_owner(lookup, resets):
    with connect("127.0.0.1", "127.0.0.1") as (client, accepted):
        addresses = client.getsockname(), client.getpeername()
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
        client.close()
        assert await peer.Peer(accepted).find_uid() is None
        if resets:  # Linux then answers with whoever listens on the client's port.
            # Another connection may share the client's port, which then cannot be bound.
            with suppress(OSError), socket.create_server(addresses[0]):
                assert peer._find_uid(*addresses) is None


async def test_stored_responses_belong_to_their_account(fake, context, api):
    context.access_policy = AccessPolicy(("ann", "bob"))
    first = (await api.request("POST", "/v1/responses", {"model": "m", "input": "hi"}, x_api_key="ann")).body
    reference = {"type": "item_reference", "id": first["output"][0]["id"]}
    for fields in ({"input": "more", "previous_response_id": first["id"]}, {"input": [reference]}):
        body = {"model": "m", **fields}
        assert "not found" in (await api.request("POST", "/v1/responses", body, x_api_key="bob")).error["message"]
        assert (await api.request("POST", "/v1/responses", body, x_api_key="ann")).status == 200


def test_full_store_evicts_from_the_largest_account():
    owner, history = ResponseStore(max_bytes=4000), [{"content": "x" * 1000}]
    owner.add_response("mine", history, [])
    guest = owner.for_account("guest")
    for key in "abcde":
        guest.add_response(key, history, [])
    guest.add_response("large", history * 3, [])
    assert owner.get_items("mine")
    assert not any(map(guest.get_items, [*"abcde", "large", "mine"]))


async def test_only_its_account_cancels_a_request(fake, context, api):
    context.access_policy = AccessPolicy(("ann", "bob"))
    fake.methods["chat"] = reply_with_events(*make_chunk_events("first"), outcome=None)
    async with api.connect() as client:
        await client.request("POST", "/api/chat", CHAT, x_api_key="ann")
        await client.read_until("first")
        [generation_id] = context.running
        statuses = [
            (await api.request("POST", f"/v1/cancel/{generation_id}", x_api_key=key)).status for key in ("bob", "ann")
        ]
        assert statuses == [404, 200]
