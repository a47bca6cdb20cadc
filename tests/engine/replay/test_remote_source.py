"""Replay from a running upstream exo node, emulated by an HTTP server that serves recordings."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from exo_cli.engine.core.errors import BadDataError, UnavailableError, UsageError
from exo_cli.engine.replay import replay
from exo_cli.engine.replay.debug_modes import load_log_with_names
from exo_cli.engine.replay.export import export_log
from tests.engine.replay.test_export import STRICT
from tests.engine.replay.test_upstream_recordings import EXPECTED, final_state_path, load_events, summarize_findings
from tests.support.ports import free_port


@contextmanager
def serve_responses(responses):
    """Serve `{path: (status, body)}` on loopback. A status of None sends a 200 response with a truncated body."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            code, body = responses.get(self.path, (404, b"{}"))
            self.send_response(code or 200)
            self.send_header("Content-Length", str(len(body) + (0 if code else 100)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


def make_responses(name, n_extra=0, **overrides):
    state = json.loads(final_state_path(name).read_text()) | overrides
    events = load_events(name)
    return {
        "/state": (200, json.dumps(state).encode()),
        "/events": (200, json.dumps([*events, *events[-1:] * n_extra]).encode()),
    }


@pytest.mark.parametrize("name", EXPECTED)
def test_remote_events_fold_to_remote_state(name):
    with serve_responses(make_responses(name)) as url:
        result = replay(url, check=True)
        assert result["item"]["upstream_differences"] == []
        assert summarize_findings(result) == EXPECTED[name]
        assert result["exit_code"] == (1 if EXPECTED[name] else 0)
        assert replay(f"{url}/")["exit_code"] == 0


def test_loopback_server_is_reached_without_the_proxy(monkeypatch):
    with serve_responses({}) as proxy, serve_responses(make_responses("clean.bin")) as url:
        monkeypatch.setenv("http_proxy", proxy)
        monkeypatch.setenv("no_proxy", "")
        assert replay(url)["revision"] == 77


def test_events_newer_than_remote_state_are_ignored():
    with serve_responses(make_responses("clean.bin", n_extra=5)) as url:
        result = replay(url)
        assert (result["revision"], result["item"]["upstream_differences"]) == (77, [])
        assert "upstream_differences" not in replay(url, at=80)["item"]


def test_remote_state_mismatch_is_reported():
    with serve_responses(make_responses("stale-after-crash.bin", runners={})) as url:
        result = replay(url, check=True)
        [difference] = result["item"]["upstream_differences"]
        assert result["exit_code"] == 10
        assert difference["path"] == "runners.runner-2217beaddbc496cb"
        assert (difference["ours"][0], difference["theirs"]) == ("RunnerFailed", None)


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"/state": (500, b"")}, "HTTP 500"),
        ({"/state": (200, b"<html>")}, "did not return a valid"),
        ({"/state": (200, b"[" * 100_000)}, "did not return a valid"),
        ({"/state": (200, b"[]")}, "expected a JSON object"),
        ({"/state": (200, b"{}")}, "lastEventAppliedIdx"),
        ({"/state": (200, b'{"lastEventAppliedIdx": 77}')}, "missing or invalid field"),
        ({"/state": (200, b'{"lastEventAppliedIdx": 77, "runners": [1]}')}, "missing or invalid field"),
        ({"/events": (404, b"")}, "HTTP 404"),
        ({"/events": (200, b"<html>")}, "header|no log"),
        ({"/events": (200, b"[7]")}, "is corrupt"),
    ],
)
def test_invalid_response_is_rejected(overrides, message):
    with serve_responses(make_responses("clean.bin") | overrides) as url, pytest.raises(BadDataError, match=message):
        replay(url)


def test_truncated_response_raises_unavailable(tmp_path):
    responses = make_responses("clean.bin")
    truncated = {"/events": (None, responses["/events"][1][:2000])}
    with serve_responses(responses | truncated) as url:
        for operation in (
            replay,
            load_log_with_names,
            lambda url: export_log(url, str(tmp_path / "out.log"), redact=False, skip_policy=STRICT),
        ):
            with pytest.raises(UnavailableError, match=r"/events ended after event [0-9]+ of 77"):
                operation(url)
    assert list(tmp_path.iterdir()) == []


def test_unreachable_or_hostless_url_is_rejected():
    with pytest.raises(UnavailableError, match="cannot reach"):
        replay(f"http://127.0.0.1:{free_port()}")
    for url in ("http://", "http:///x"):
        with pytest.raises(UsageError, match="no host"):
            replay(url)
