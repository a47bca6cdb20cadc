"""The control socket: what clients do to it that leave without a word, or change their mind at once."""

import json
import socket
import struct
from contextlib import asynccontextmanager
from itertools import count

import pytest
import trio

from exo_cli.engine.core import limits
from exo_cli.engine.core.errors import WaitTimeoutError
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.rpc.server import ControlServer


@asynccontextmanager
async def a_server(tmp_path, **methods):
    server = ControlServer(tmp_path / "control.sock", lambda: {"product": "test"}, methods)
    async with trio.open_nursery() as nursery:
        await nursery.start(server.serve)
        yield server
        nursery.cancel_scope.cancel()


async def connected(server):
    stream = await trio.open_unix_socket(server.path)
    assert b"hello" in await stream.receive_some(4096)
    return stream


def asked(number, method, **more):
    return json.dumps({"id": number, "method": method, **more}).encode() + b"\n"


async def until(condition):
    with trio.fail_after(5):
        while not condition():  # noqa: ASYNC110 - a counter has no event
            await trio.sleep(0.005)


async def flood(_params, tell):
    while True:
        await tell({"type": "line", "text": "x" * 1000})


async def test_a_client_that_goes_with_unread_events_takes_nobody_along(tmp_path):
    async with a_server(tmp_path, flood=flood) as server:
        stream = await connected(server)
        await stream.send_all(asked(1, "flood"))
        await stream.receive_some(10)
        # As the kernel does for a process that is killed: what is unread is answered by a reset.
        stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        stream.socket.close()
        await until(lambda: server.connections == 0)
        await (await connected(server)).aclose()


async def test_a_cancel_in_the_same_chunk_as_its_request_counts(tmp_path):
    begun, ended = [], trio.Event()

    async def wait(_params, _tell):
        begun.append(1)
        try:
            await trio.sleep_forever()
        finally:
            ended.set()

    async def quick(_params, _tell):
        return {"quick": True}

    async with a_server(tmp_path, wait=wait, quick=quick) as server:
        stream = await connected(server)
        await stream.send_all(asked(1, "wait") + b'{"id":1,"cancel":true}\n' + asked(2, "quick"))
        with trio.fail_after(5):
            assert json.loads(await stream.receive_some(4096)) == {"id": 2, "result": {"quick": True}}
            if begun:
                await ended.wait()
        await stream.aclose()


async def test_who_is_out_of_time_while_it_tells_can_still_say_so(tmp_path):
    async def late(_params, tell):
        with trio.move_on_after(0.05):
            await flood(_params, tell)
        with trio.CancelScope() as over:
            over.cancel()
            await tell({"type": "line", "text": "nobody waits for this one"})
        raise WaitTimeoutError("out of time")

    async with a_server(tmp_path, late=late) as server:
        stream = await connected(server)
        await stream.send_all(asked(1, "late"))
        await trio.sleep(0.1)  # nobody reads: the time ends in the middle of a line
        buffer = bytearray()
        with trio.fail_after(5):
            while b'"error"' not in buffer or not buffer.endswith(b"\n"):
                buffer += await stream.receive_some(1 << 20)
        frames = [json.loads(line) for line in buffer.splitlines()]
        assert frames[-1]["error"]["message"] == "out of time"
        await stream.aclose()


async def test_closing_cancels_what_was_asked(tmp_path):
    ended = trio.Event()

    async def wait(_params, tell):
        try:
            await tell({"type": "begun"})
            await trio.sleep_forever()
        finally:
            ended.set()

    async with a_server(tmp_path, wait=wait) as server:
        stream = await connected(server)
        await stream.send_all(asked(1, "wait"))
        await stream.receive_some(4096)
        await stream.aclose()
        with trio.fail_after(5):
            await ended.wait()


async def test_a_value_that_does_not_fit_is_named(tmp_path):
    async def chat(params, _tell):
        return ChatParams.model_validate(params).model_dump()

    async with a_server(tmp_path, chat=chat) as server:
        stream = await connected(server)
        wrong = {"messages": [{"role": "user", "content": "hi"}], "stop": [""]}
        await stream.send_all(asked(1, "chat", params=wrong))
        error = json.loads(await stream.receive_some(4096))["error"]
        assert (error["exit"], error["message"]) == (2, "stop.0: string should have at least 1 character")
        await stream.aclose()


async def test_what_a_client_says_can_be_written_again(tmp_path):
    heard = []

    async def hear(params, _tell):
        heard.append(params["text"])
        return {}

    async with a_server(tmp_path, hear=hear) as server:
        stream = await connected(server)
        await stream.send_all(asked(1, "hear", params={"text": "na\udce9me \U0001f600 \ud83d"}))
        await stream.receive_some(4096)
        assert heard == ["na\ufffdme \U0001f600 \ufffd"]
        await stream.aclose()


async def test_what_others_make_while_it_opens_is_not_closed_to_them(tmp_path):
    modes = set()
    async with trio.open_nursery() as nursery:

        async def make_folders():
            for number in count():
                folder = tmp_path / str(number)
                folder.mkdir()
                modes.add(folder.stat().st_mode & 0o700)
                await trio.lowlevel.checkpoint()

        nursery.start_soon(make_folders)
        async with a_server(tmp_path) as server:
            assert server.path.stat().st_mode & 0o777 == 0o600
        nursery.cancel_scope.cancel()
    assert modes == {0o700}


async def test_what_a_method_fails_with_is_told_and_nobody_is_cut_off(tmp_path):
    def failing(error):
        async def method(_params, _tell):
            raise error

        return method

    methods = {
        "empty": failing(ValueError()),
        "endless": failing(OverflowError("cannot convert infinity")),
        "lost": failing(trio.BrokenResourceError("another node is gone")),
    }
    async with a_server(tmp_path, **methods) as server:
        stream = await connected(server)
        told = []
        for name in methods:
            await stream.send_all(asked(1, name))
            told.append(json.loads(await stream.receive_some(4096))["error"]["message"])
        assert told == [
            "the request cannot be used: ValueError",
            "the request cannot be used: cannot convert infinity",
            "BrokenResourceError: another node is gone",
        ]
        await stream.aclose()


@pytest.mark.parametrize(
    ("value", "message"),
    [
        pytest.param(b"[" * 100_000 + b"]" * 100_000, limits.TOO_DEEP, id="deep"),
        pytest.param(b"9" * 5000, limits.TOO_MANY_DIGITS, id="digits"),
        pytest.param(b"[" + b"0," * limits.MAX_VALUES + b"0]", "values", id="wide"),
        pytest.param(b"NaN", "NaN", id="nan"),
        pytest.param(b"0", "cannot encode the response", id="response"),
    ],
)
async def test_a_bad_request_or_response_leaves_the_connection_open(tmp_path, value, message):
    async def method(params, _tell):
        return {("not a JSON key",): 1} if params else {}

    async with a_server(tmp_path, method=method) as server, await connected(server) as stream:
        await stream.send_all(b'{"id": 1, "method": "method", "params": {"x": %s}}\n' % value)
        assert message in json.loads(await stream.receive_some(4096))["error"]["message"]
        await stream.send_all(asked(2, "method"))
        assert json.loads(await stream.receive_some(4096)) == {"id": 2, "result": {}}
