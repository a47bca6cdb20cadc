"""A pytest plugin that makes the `api` fixture connect from the network namespace `EXO_TEST_CLIENT_NAMESPACE`.

The server cannot identify such a client. As the manual says, it therefore sends the owner's key, unless a test has keys
of its own. Tests without that fixture are left out.
"""

import os
from contextlib import asynccontextmanager

import pytest
import trio

from exo_serve.auth import AccessPolicy
from tests.e2e.namespaces import enter_namespace
from tests.serve.client import Connection, ServerHandle

OWNER_KEY = "the owner's key"
LOCAL_ONLY = {
    "test_each_other_user_is_a_guest_with_an_account",
    "test_server_of_a_launch_admits_only_the_owner",
    "test_keyless_server_accepts_only_this_machines_names",
    "test_invented_key_selects_a_user_but_no_account",
    "test_address_tells_anonymous_clients_apart",
    "test_deletion_is_logged_with_its_author",
    "test_plain_http_is_answered_only_at_the_clients_own_address",
}
"""The tests that need a client with a known Unix user, a loopback address or no key."""


def pytest_collection_modifyitems(items):
    items[:] = [item for item in items if "api" in item.fixturenames and item.originalname not in LOCAL_ONLY]


@pytest.fixture(autouse=True)
def _connect_from_second_namespace(context, monkeypatch):
    policy = context.access_policy = AccessPolicy(owner_key=OWNER_KEY)

    class OwnersConnection(Connection):
        async def send(self, method, path, data, **headers):
            if context.access_policy is policy:
                headers.setdefault("x_api_key", OWNER_KEY)
            await super().send(method, path, data, **headers)

    @asynccontextmanager
    async def connect(server):
        with enter_namespace(os.environ["EXO_TEST_CLIENT_NAMESPACE"]):
            connection = trio.socket.socket()
        with connection:
            await connection.connect(("127.0.0.1", server.port))
            yield OwnersConnection(trio.SocketStream(connection))

    monkeypatch.setattr(ServerHandle, "connect", connect)
