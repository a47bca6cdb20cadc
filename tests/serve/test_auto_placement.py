"""Models that are placed because somebody asks for them, where `exo serve` was told to do that."""

import json

import pytest
import trio

from exo_cli.api import InfeasibleError, NotFoundError
from exo_cli.engine.client.async_client import AsyncClient
from exo_cli.engine.client.endpoint import Endpoint
from exo_serve import streaming
from tests.e2e.cluster import Home, wait_until
from tests.serve.client import CHAT, HI, text_in
from tests.support.fake_rpc_server import answers, error

ASKED = {
    CHAT: {"messages": HI},
    "/v1/messages": {"messages": HI, "max_tokens": 9},
    "/api/chat": {"messages": HI, "stream": False},
}


@pytest.mark.parametrize("path", ASKED)
async def test_only_where_it_was_told_to(node, desk, served, path):
    fake = node(chat=error(NotFoundError("no instance of 'm'", "exo place m", code="no_instance")))
    refused = await served.ask("POST", path, {"model": "m", **ASKED[path]})
    assert refused.status == 404
    assert "no instance of 'm'\\ntry: exo place m" in refused.data.decode()
    desk.auto_place = True
    await served.ask("POST", path, {"model": "m", **ASKED[path]})
    assert [each["params"].get("place") for each in fake.asked] == [None, True]


async def test_a_path_of_this_machine_only_by_an_alias(node, desk, served):
    fake = node(chat=answers("x"))
    desk.auto_place, desk.aliases = True, {"mine": "/models/mine"}
    for model in ("/models/other", "./other", "../other", "mine"):
        await served.chat(model=model)
    assert [each["params"].get("place") for each in fake.asked] == [None, None, None, True]


async def test_one_that_cannot_be_placed_is_an_error(node, desk, served):
    desk.auto_place = True
    node(chat=error(InfeasibleError("m needs 900 GB, and there are 8", "exo models fit")))
    answer = await served.chat(stream=True)
    assert answer.status == 400, "no client tries that again by itself"
    assert answer.error["message"] == "m needs 900 GB, and there are 8\ntry: exo models fit"


@pytest.fixture(scope="module")
def home(homes):
    """A node whose models take a moment to load."""
    home = Home(homes / "placing", homes / "placing-scratch", homes / "cache")
    script = homes / "placing.txt"
    script.write_text("seats 4\non load sleep 1\necho\n")
    home.start(engine=script)
    yield home
    home.close()


@pytest.mark.long
async def test_whoever_asks_first_has_it_placed_and_all_are_answered(home, desk, served, monkeypatch):
    """Also who comes while it loads. One who goes away waits no longer, and takes nothing off."""
    monkeypatch.setattr(streaming, "KEEP_ALIVE_SECONDS", 0.05)
    desk.node, desk.auto_place = AsyncClient(Endpoint(f"unix:{home.paths.control_socket}")), True
    said = []

    async def ask(stream):
        answer = await served.chat(model="late", stream=stream)
        said.append(text_in(answer.events) if stream else answer.body["choices"][0]["message"]["content"])

    async with served.connected() as leaving, trio.open_nursery() as nursery:
        await leaving.ask("POST", CHAT, {"model": "late", "messages": HI, "stream": True})
        await leaving.wait_says(": keep-alive")
        for stream in (False, True, True):
            nursery.start_soon(ask, stream)
        await leaving.stream.aclose()
    assert said == ["hi"] * 3
    [instance] = home.call("instances")["items"]
    assert instance["model"] == "late"
    await trio.to_thread.run_sync(wait_until, lambda: not home.call("status")["item"]["open_streams"], "nobody at work")


@pytest.mark.long
async def test_the_log_is_followed_while_it_grows(home, desk, served):
    """From a state on, each record once, and again from where somebody left off."""
    desk.node = AsyncClient(Endpoint(f"unix:{home.paths.control_socket}"))
    index = (await served.ask("GET", "/state")).body["index"]
    async with served.connected() as client:
        await client.ask("GET", f"/events?after={index}")
        await client.wait_says(f": after {index}")
        await trio.to_thread.run_sync(lambda: home.call("place", model="seen"))
        await client.wait_says('"InstanceCreated"')
    async with served.connected() as client:
        await client.ask("GET", "/events", last_event_id=str(index))
        said = b""
        while b"InstanceCreated" not in said:
            said += getattr(await client.next(), "data", b"")
    records = [json.loads(line[6:]) for line in said.decode().splitlines() if line.startswith("data: ")]
    assert [each["index"] for each in records] == list(range(index + 1, index + 1 + len(records)))
