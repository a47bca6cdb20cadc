"""The blocking client reports one clear error for an absent, hung, incompatible or disconnected node."""

import socket
from pathlib import Path

import pytest

from exo_cli.engine import client as engine_client
from exo_cli.engine.client import Client
from exo_cli.engine.client.endpoint import Endpoint, decode_error, local_endpoint, unavailable_error
from exo_cli.engine.core.errors import (
    BadStateError,
    ExitCode,
    ExoError,
    FailedError,
    NotFoundError,
    UnavailableError,
)
from exo_cli.engine.system.home.paths import HomeLock, find_paths
from tests.e2e.cluster import wait_until
from tests.support.fake_rpc_server import HELLO, FakeNode, fail_with, reply_with, reply_with_events


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """The control socket path."""
    return tmp_path / "control.sock"


def _connect(path: Path, source: str | None = None) -> Client:
    return Client(Endpoint(f"unix:{path}", source))


def _get_reason(caught: pytest.ExceptionInfo[UnavailableError]) -> object:
    return caught.value.details["reason"]


def test_call_returns_result(path: Path) -> None:
    with FakeNode(path, {"node": reply_with({"revision": 3})}) as node, _connect(path) as client:
        assert client.hello["node_id"] == HELLO["node_id"]
        assert client.call("node", node_id="a") == {"revision": 3}
        assert node.requests == [{"id": 1, "method": "node", "params": {"node_id": "a"}}]


def test_place_outlasts_the_deadline_of_other_calls(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("exo_cli.engine.client.endpoint.RESPONSE_TIMEOUT_SECONDS", 0)
    slow = reply_with_events({"type": "waiting", "text": "hashing m: 1 %"}, outcome={"revision": 3})
    with FakeNode(path, {"place": slow, "status": slow}), _connect(path) as client:
        assert client.call("place", model="m") == {"revision": 3}
        with pytest.raises(UnavailableError):
            client.call("status")


def test_a_stream_yields_events_and_returns_its_result(path: Path) -> None:
    with (
        FakeNode(path, {"wait": reply_with_events({"n": 1}, {"n": 2}, outcome={"item": {}})}),
        _connect(path) as client,
    ):
        stream = client.stream("wait")
        assert [next(stream), next(stream)] == [{"n": 1}, {"n": 2}]
        with pytest.raises(StopIteration) as end:
            next(stream)
        assert end.value.value == {"item": {}}


@pytest.mark.parametrize("code", [code for code in ExitCode if code])
def test_error_preserves_code_and_hints(path: Path, code: ExitCode) -> None:
    failure = FailedError("no", "exo runners", code="odd", exit_code=code, details={"a": 1})
    with FakeNode(path, {"place": fail_with(failure)}), _connect(path) as client, pytest.raises(ExoError) as caught:
        client.call("place")
    assert (caught.value.exit_code, caught.value.code, caught.value.hints) == (code, "odd", ("exo runners",))
    assert caught.value.details == {"a": 1}


def test_no_master_error_is_preserved_when_deadline_is_set(path: Path) -> None:
    methods = {"wait": fail_with(UnavailableError("no master"))}
    with FakeNode(path, methods), _connect(path) as client, pytest.raises(UnavailableError) as caught:
        next(client.stream("wait", deadline_seconds=60))
    assert (caught.value.message, caught.value.details) == ("no master", {})


def test_exit_code_selects_error_class() -> None:
    assert isinstance(decode_error({"exit": 3, "message": "x"}), NotFoundError)
    assert isinstance(decode_error({"exit": 7, "message": "x"}), BadStateError)
    assert decode_error({"exit": 99}).exit_code is ExitCode.FAILED


def test_absent_node_error_names_endpoint_and_its_source(path: Path) -> None:
    with pytest.raises(UnavailableError) as caught:
        _connect(path, "EXO_ENDPOINT")
    assert _get_reason(caught) == "absent"
    assert f"unix:{path} (from EXO_ENDPOINT)" in caught.value.message


def test_stale_socket_is_reported_as_absent(path: Path) -> None:
    stale = socket.socket(socket.AF_UNIX)
    stale.bind(str(path))
    stale.close()
    with pytest.raises(UnavailableError) as caught:
        _connect(path)
    assert _get_reason(caught) == "absent"


def test_overlong_socket_path_raises_unavailable_error(tmp_path: Path) -> None:
    with pytest.raises(UnavailableError):
        _connect(tmp_path / ("x" * 200))


def test_handshake_timeout_is_reported_as_hung(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with FakeNode(path, {}, hello=None), pytest.raises(UnavailableError) as caught:
        Client(Endpoint(f"unix:{path}"), handshake_seconds=0.1)
    assert _get_reason(caught) == "hung"


def test_slow_handshakes_fail_neither_a_connection_nor_an_idle_stream(path, monkeypatch):
    monkeypatch.setattr(engine_client, "CONNECT_TIMEOUT_SECONDS", 0.02)
    monkeypatch.setattr(engine_client, "IDLE_PROBE_SECONDS", 0.02)

    def answer_after_a_probe(_params):
        wait_until(lambda: node.connections > 1, "a probe")
        yield {"n": 1}

    with FakeNode(path, {"chat": answer_after_a_probe}) as node:
        node.hello_delay_seconds = 0.1
        with _connect(path) as client:
            assert list(client.stream("chat")) == [{"n": 1}]


def test_liveness_probe_ends_at_the_deadline_of_the_call(path, monkeypatch):
    monkeypatch.setattr(engine_client, "IDLE_PROBE_SECONDS", 0.02)
    with FakeNode(path, {"status": reply_with_events(outcome=None)}) as node, _connect(path) as client:
        node.hello = None
        monkeypatch.setattr(engine_client, "RESPONSE_TIMEOUT_SECONDS", 3600)  # beyond the test's own limit
        with pytest.raises(UnavailableError, match="not responding"):
            client.call("status", deadline_seconds=0.1)


def test_suspended_node_is_not_waited_for(path, monkeypatch):
    monkeypatch.setattr(engine_client, "CONNECT_TIMEOUT_SECONDS", 0.02)
    monkeypatch.setattr("psutil.Process.status", lambda _process: "stopped")
    with HomeLock(find_paths()), FakeNode(path, {}) as node:
        node.hello_delay_seconds = 10
        with pytest.raises(UnavailableError, match="the node is suspended"):
            _connect(path)


def test_silent_peer_does_not_suggest_killing_the_local_node():
    with HomeLock(find_paths()):
        assert unavailable_error(local_endpoint(), "silent", "hung").hints[0].startswith("kill")
        assert unavailable_error(Endpoint("desk:7101"), "silent", "hung").hints == ("exo node logs",)


def test_non_exo_service_is_reported_as_foreign(path: Path) -> None:
    with FakeNode(path, {}, hello={"ftp": 220}), pytest.raises(UnavailableError) as caught:
        _connect(path)
    assert _get_reason(caught) == "foreign"


def test_response_timeout_is_reported_as_hung(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with FakeNode(path, {"status": reply_with_events(outcome=None)}), _connect(path) as client:
        monkeypatch.setattr(engine_client, "RESPONSE_TIMEOUT_SECONDS", 3600)  # beyond the test's own limit
        with pytest.raises(UnavailableError) as caught:
            client.call("status", deadline_seconds=0.1)
    assert _get_reason(caught) == "hung"


def test_disconnect_during_stream_is_reported_as_lost(path: Path) -> None:
    with FakeNode(path, {"chat": reply_with_events({"n": 1}, outcome=None)}) as node, _connect(path) as client:
        stream = client.stream("chat")
        next(stream)
        node.close()
        with pytest.raises(UnavailableError) as caught:
            next(stream)
    assert _get_reason(caught) == "lost"


def test_idle_stream_stays_open_while_liveness_probe_succeeds(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine_client, "IDLE_PROBE_SECONDS", 0.05)
    with FakeNode(path, {"chat": reply_with_events({"n": 1}, outcome=None)}) as node, _connect(path) as client:
        stream = client.stream("chat")
        next(stream)
        before = node.connections
        node.hello = HELLO

        def disable_handshake(_self: object) -> None:
            node.hello = None
            monkeypatch.setattr(engine_client, "RESPONSE_TIMEOUT_SECONDS", 0.1)

        original = engine_client.LocalConnection.close
        # The first probe succeeds and the second times out, so the node is reported as hung.
        monkeypatch.setattr(
            engine_client.LocalConnection, "close", lambda link: (original(link), disable_handshake(link))
        )
        with pytest.raises(UnavailableError) as caught:
            next(stream)
        monkeypatch.setattr(engine_client.LocalConnection, "close", original)
        wait_until(lambda: node.connections - before == 2, "two probes")
    assert _get_reason(caught) == "hung"


def test_closing_stream_cancels_request_and_skips_remaining_frames(path: Path) -> None:
    with FakeNode(
        path, {"chat": reply_with_events({"n": 1}, {"n": 2}, outcome={}), "status": reply_with({"ok": 1})}
    ) as node:
        with _connect(path) as client:
            stream = client.stream("chat")
            next(stream)
            stream.close()
            assert client.call("status") == {"ok": 1}
        node.wait_for_frame({"id": 1, "cancel": True})


def test_reconnect_opens_new_connection(path: Path) -> None:
    with FakeNode(path, {"status": reply_with({})}) as node, _connect(path) as client:
        client.reconnect()
        assert client.call("status") == {}
        assert node.connections == 2


def test_local_endpoint_is_under_exo_home(home: Path) -> None:
    assert local_endpoint() == Endpoint(f"unix:{home}/run/control.sock")
