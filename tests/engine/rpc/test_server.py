"""The control server under disconnects, cancellations and invalid requests."""

import json
import socket
import struct
from contextlib import asynccontextmanager
from itertools import count

import pytest
import trio

from exo_cli.engine.core import limits
from exo_cli.engine.core.errors import UsageError, WaitTimeoutError
from exo_cli.engine.core.protocol import rpc
from exo_cli.engine.core.protocol.messages import MAX_HINT_CHARS, ControlRequest
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.rpc.server import ControlServer, RpcRelay, bind, invoke_method


@asynccontextmanager
async def run_server(tmp_path, **methods):
    server = ControlServer(tmp_path / "control.sock", lambda: {"product": "test"}, methods)
    async with trio.open_nursery() as nursery:
        await nursery.start(server.serve)
        yield server
        nursery.cancel_scope.cancel()


async def connect(server):
    stream = await trio.open_unix_socket(server.path)
    assert b"hello" in await stream.receive_some(4096)
    return stream


def encode_request(request_id, method, **fields):
    return json.dumps({"id": request_id, "method": method, **fields}).encode() + b"\n"


async def wait_until(condition):
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110 - a counter has no event
            await trio.sleep(0.005)


async def flood(_params, emit):
    while True:
        await emit({"type": "line", "text": "x" * 1000})


async def test_server_survives_client_reset_with_unread_events(tmp_path):
    async with run_server(tmp_path, flood=flood) as server:
        stream = await connect(server)
        await stream.send_all(encode_request(1, "flood"))
        await stream.receive_some(10)
        # Send a reset, as the kernel does when a process is killed with unread data.
        stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        stream.socket.close()
        await wait_until(lambda: server.connections == 0)
        await (await connect(server)).aclose()


async def test_socket_that_a_cleaner_removed_comes_back(tmp_path, monkeypatch):
    monkeypatch.setattr("exo_cli.engine.rpc.server._SOCKET_CHECK_SECONDS", 0.01)
    (folder := tmp_path / "r").mkdir()
    async with run_server(folder, flood=flood) as server, await connect(server) as earlier:
        server.path.unlink()
        folder.rmdir()
        await wait_until(lambda: server.path.exists() and server.path.stat().st_mode & 0o777 == 0o600)
        await (await connect(server)).aclose()
        await earlier.send_all(encode_request(1, "flood"))
        assert await earlier.receive_some(10)


async def test_cancel_in_same_chunk_as_request_is_honored(tmp_path):
    calls, handler_exited = [], trio.Event()

    async def wait(_params, _emit):
        calls.append(1)
        try:
            await trio.sleep_forever()
        finally:
            handler_exited.set()

    async def quick(_params, _emit):
        return {"quick": True}

    async with run_server(tmp_path, wait=wait, quick=quick) as server:
        stream = await connect(server)
        await stream.send_all(encode_request(1, "wait") + b'{"id":1,"cancel":true}\n' + encode_request(2, "quick"))
        with trio.fail_after(60):
            assert json.loads(await stream.receive_some(4096)) == {"id": 2, "result": {"quick": True}}
            if calls:
                await handler_exited.wait()
        await stream.aclose()


async def test_timeout_during_emit_still_delivers_error_frame(tmp_path):
    async def late(_params, emit):
        with trio.move_on_after(0.05):
            await flood(_params, emit)
        with trio.CancelScope() as scope:
            scope.cancel()
            await emit({"type": "line", "text": "emitted after cancellation"})
        raise WaitTimeoutError("out of time")

    async with run_server(tmp_path, late=late) as server:
        stream = await connect(server)
        await stream.send_all(encode_request(1, "late"))
        await trio.sleep(0.1)  # Do not read, so the timeout expires mid-frame.
        buffer = bytearray()
        with trio.fail_after(60):
            while b'"error"' not in buffer or not buffer.endswith(b"\n"):
                buffer += await stream.receive_some(1 << 20)
        frames = [json.loads(line) for line in buffer.splitlines()]
        assert frames[-1]["error"]["message"] == "out of time"
        await stream.aclose()


async def test_disconnect_cancels_running_request(tmp_path):
    handler_exited = trio.Event()

    async def wait(_params, emit):
        try:
            await emit({"type": "begun"})
            await trio.sleep_forever()
        finally:
            handler_exited.set()

    async with run_server(tmp_path, wait=wait) as server:
        stream = await connect(server)
        await stream.send_all(encode_request(1, "wait"))
        await stream.receive_some(4096)
        await stream.aclose()
        with trio.fail_after(60):
            await handler_exited.wait()


async def test_validation_error_names_field(tmp_path):
    async def chat(params, _emit):
        return ChatParams.model_validate(params).model_dump()

    async with run_server(tmp_path, chat=chat) as server:
        stream = await connect(server)
        invalid_params = {"messages": [{"role": "user", "content": "hi"}], "stop": [""]}
        await stream.send_all(encode_request(1, "chat", params=invalid_params))
        error = json.loads(await stream.receive_some(4096))["error"]
        assert (error["exit"], error["message"]) == (2, "stop.0: string should have at least 1 character")
        await stream.aclose()


async def test_lone_surrogates_in_params_are_replaced(tmp_path):
    texts = []

    async def record(params, _emit):
        texts.append(params["text"])
        return {}

    async with run_server(tmp_path, record=record) as server:
        stream = await connect(server)
        await stream.send_all(encode_request(1, "record", params={"text": "na\udce9me \U0001f600 \ud83d"}))
        await stream.receive_some(4096)
        assert texts == ["na\ufffdme \U0001f600 \ufffd"]
        await stream.aclose()


async def test_binding_socket_does_not_affect_permissions_of_other_files(tmp_path):
    modes = set()
    async with trio.open_nursery() as nursery:

        async def make_folders():
            for number in count():
                folder = tmp_path / str(number)
                folder.mkdir()
                modes.add(folder.stat().st_mode & 0o700)
                await trio.lowlevel.checkpoint()

        nursery.start_soon(make_folders)
        async with run_server(tmp_path) as server:
            assert server.path.stat().st_mode & 0o777 == 0o600
        nursery.cancel_scope.cancel()
    assert modes == {0o700}


async def test_handler_exception_is_reported_without_closing_connection(tmp_path):
    def make_failing_method(error):
        async def method(_params, _emit):
            raise error

        return method

    methods = {
        "empty": make_failing_method(ValueError()),
        "overflow": make_failing_method(OverflowError("cannot convert infinity")),
        "lost": make_failing_method(trio.BrokenResourceError("another node is gone")),
    }
    async with run_server(tmp_path, **methods) as server:
        stream = await connect(server)
        messages = []
        for name in methods:
            await stream.send_all(encode_request(1, name))
            messages.append(json.loads(await stream.receive_some(4096))["error"]["message"])
        assert messages == [
            "invalid request: ValueError",
            "invalid request: cannot convert infinity",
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
    async def method(params, _emit):
        return {("not a JSON key",): 1} if params else {}

    async with run_server(tmp_path, method=method) as server, await connect(server) as stream:
        await stream.send_all(b'{"id": 1, "method": "method", "params": {"x": %s}}\n' % value)
        assert message in json.loads(await stream.receive_some(4096))["error"]["message"]
        await stream.send_all(encode_request(2, "method"))
        assert json.loads(await stream.receive_some(4096)) == {"id": 2, "result": {}}


async def test_bound_handler_gets_valid_params():
    async def show(params, _emit):
        return {"item": {"task_id": params["task_id"], "stage": "decode"}}

    method = bind(rpc.task, show)["task"]
    result = {"item": {"task_id": "t", "stage": "decode"}}
    assert await invoke_method(method, {"task_id": "t"}, None) == {"result": result}
    error = (await invoke_method(method, {"task_id": 7}, None))["error"]
    assert (error["exit"], error["message"]) == (2, "task_id: input should be a valid string")


async def test_a_hint_arrives_whole_or_not_at_all():
    hints = [f"exo place {'m' * size}" for size in (limits.MAX_ERROR_CHARACTERS, MAX_HINT_CHARS, 1)]

    async def fail(_params, _emit):
        raise UsageError("no such model", *hints)

    assert (await invoke_method(fail, {}, None))["error"]["hints"] == hints[1:]
    async with trio.open_nursery() as nursery:
        relayed = await RpcRelay(nursery, {"fail": fail}).handle_request(ControlRequest(method="fail"))
    assert relayed.hint == hints[2]
