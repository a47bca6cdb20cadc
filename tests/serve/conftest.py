"""A server in this process for each test, and the fake node that it asks."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import trio

from exo_cli.engine.client.async_client import AsyncClient
from exo_cli.engine.client.endpoint import Endpoint
from exo_serve.context import ServerContext
from tests.serve.client import Served
from tests.support.fake_rpc_server import FakeNode, Method


@pytest.fixture
def socket_path(tmp_path: Path) -> Path:
    """Where the fake node is."""
    return tmp_path / "control.sock"


@pytest.fixture
def node(socket_path: Path) -> Iterator[Callable[..., FakeNode]]:
    """Start a fake node."""
    begun: list[FakeNode] = []

    def start(**methods: Method) -> FakeNode:
        begun.append(FakeNode(socket_path, methods))
        return begun[-1]

    yield start
    for each in begun:
        each.close()


@pytest.fixture
def desk(socket_path: Path) -> ServerContext:
    """What the server of a test has at hand; a test may change it."""
    return ServerContext(AsyncClient(Endpoint(f"unix:{socket_path}")))


@pytest.fixture
async def served(desk: ServerContext, nursery: trio.Nursery) -> Served:
    """A server."""
    return await Served.begin(desk, nursery)
