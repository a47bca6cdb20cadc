"""Fixtures for an in-process API server backed by a fake node."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import tiktoken
import trio

from exo_cli.engine.client.async_client import AsyncClient
from exo_cli.engine.client.endpoint import Endpoint
from exo_serve.apis import openai_tokens
from exo_serve.context import ServerContext
from tests.serve.client import ServerHandle
from tests.support.fake_rpc_server import FakeNode, Method


@pytest.fixture(autouse=True)
def openai_vocabulary(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace cl100k_base, which would be downloaded, with the bytes and token 256 for "00"."""

    def get_encoding() -> tiktoken.Encoding:
        ranks = {bytes([byte]): byte for byte in range(256)} | {b"00": 256}
        return tiktoken.Encoding("bytes", pat_str=r"\S+|\s+", mergeable_ranks=ranks, special_tokens={})

    for name in openai_tokens._OFFLINE_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(openai_tokens, "_get_encoding", get_encoding)
    monkeypatch.setattr(openai_tokens, "_vocabulary", openai_tokens._Vocabulary())


@pytest.fixture
def socket_path(tmp_path: Path) -> Path:
    """The fake node's control socket."""
    return tmp_path / "control.sock"


@pytest.fixture
def node(socket_path: Path) -> Iterator[Callable[..., FakeNode]]:
    """Start a fake node."""
    nodes: list[FakeNode] = []

    def start(**methods: Method) -> FakeNode:
        nodes.append(FakeNode(socket_path, methods))
        return nodes[-1]

    yield start
    for fake in nodes:
        fake.close()


@pytest.fixture
def context(socket_path: Path) -> ServerContext:
    """The server context, which tests may modify."""
    return ServerContext(AsyncClient(Endpoint(f"unix:{socket_path}")))


@pytest.fixture
async def api(context: ServerContext, nursery: trio.Nursery) -> ServerHandle:
    """A running API server."""
    return await ServerHandle.start(context, nursery)
