"""A node starts from a released home and serves released plugins, RPC clients and HTTP clients."""

import json
import re
import shutil
import socket
from contextlib import closing
from http.client import HTTPConnection

import pytest

from tests.compat.fixtures import (
    EXO,
    RELEASE,
    RELEASES,
    RELEASES_WITH_SURFACE,
    assert_superset,
    json_entries,
    plugin_environment,
    read_fixture,
    run_chat_session,
    schema_entries,
)
from tests.e2e.cluster import Home, wait_until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    root = tmp_path_factory.mktemp("compat")
    shutil.copytree(RELEASE / "home", root / "home")
    with closing(Home(root / "home", root / "scratch", forks=True)) as restored:
        restored.environment |= plugin_environment() | {"EXO_OFFLINE": "1", "EXO_MODELS_READ_ONLY_DIRS": ""}
        restored.start("--record", restored.path / "recording")
        wait_until(lambda: restored.exo("chat", "--no-place", "-m", "org/tiny", "hi").code == 0, "a response", 90)
        yield restored


def test_identity_and_instance_survive(home):
    [runner] = home.exo("runners", "-o", "json").ok().items
    expected = read_fixture("home.json")
    assert {key: runner[key] for key in expected} == expected


def test_vote_and_incarnation_survive(home):
    header = json.loads((home.path / "recording").read_bytes().splitlines()[0])
    assert header["voted"] == read_fixture("home/data/vote")
    assert header["incarnation"] == read_fixture("home/data/incarnation") + 1


def test_config_file_and_variables(home):
    settings = home.exo("config", "explain", "-o", "json", EXO_PLACE_KEEP_ALIVE="1h").ok().items
    assert_superset("config", [f"{setting['key']}={setting['value']}" for setting in settings])
    assert home.show()["name"] == "alpha"


def test_manifest_verifies(home):
    home.exo("models", "verify", "org/tiny").ok()


def test_engine_plugin_receives_the_preset_and_config(home):
    assert_superset(
        "engine-request", json_entries(json.loads(home.exo("chat", "-m", "brief", "hi").ok().out)), [RELEASE]
    )


def test_command_plugins(home):
    expected = read_fixture("home.json")
    assert home.exo("compatlist", "-o", "json").ok().items == [expected]
    assert home.exo("compatlist", "--no-headers").ok().out.split() == [expected["instance_id"]]
    assert home.exo("compatcall", "alpha").ok().out.strip() == expected["node_id"]
    home.exo("compatcall", "beta").failed(3)
    endpoint = f"unix:{home.paths.control_socket}"
    output = home.exo("--color", "never", "-o", "json", "--endpoint", endpoint, "compatenv", "arg").ok().out
    assert output.splitlines() == ["1", str(EXO), "never", "json", endpoint, "arg"]


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_saved_chat(home, tmp_path, release):
    run_chat_session(home, f"/load {release / 'chat.json'}\n/save {tmp_path / 'chat.json'}")
    assert json.loads((tmp_path / "chat.json").read_text()) == read_fixture("chat.json", release)


def test_doctor_checks(home):
    assert_superset("doctor", [finding["check"] for finding in home.exo("doctor", "-o", "json").items])


def test_http_routes_request_fields_and_metrics(home):
    server = home.spawn("serve", "--listen", "127.0.0.1:0")
    address = wait_until(lambda: re.search(r"127\.0\.0\.1:\d+", server.err), "the server's address", 60)[0]

    def http_get(path):
        with closing(HTTPConnection(address, timeout=30)) as connection:
            connection.request("GET", path)
            return connection.getresponse().read().decode()

    openapi, entries = json.loads(http_get("/openapi.json")), []
    for path, operations in openapi["paths"].items():
        for method, operation in operations.items():
            route = f"{method.upper()} {path}"
            entries += [route, *(f"{route} {p['in']} {p['name']}" for p in operation.get("parameters", ()))]
            for media_type, body in operation.get("requestBody", {}).get("content", {}).items():
                entries.append(f"{route} {media_type}")
                entries += schema_entries(body["schema"], openapi["components"]["schemas"], f"{route} body")
    assert_superset("http", entries)
    assert_superset("metrics", re.findall(r"^# TYPE (\w+(?<!_created) \w+)", http_get("/metrics"), re.MULTILINE))


def rpc_frames(home, method, params):
    """Yield the greeting and the response frames, read from the control socket without the current client."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(30)
        connection.connect(str(home.paths.control_socket))
        connection.sendall(json.dumps({"id": 1, "method": method, "params": params}).encode() + b"\n")
        with connection.makefile("rb") as lines:
            for frame in map(json.loads, lines):
                yield frame
                if frame.keys() & {"result", "error"}:
                    return


def key_paths(value, path, depth):
    """Yield key paths down to `depth`. Deeper keys vary by machine and are covered by the JSON schemas."""
    yield path
    if isinstance(value, list):
        for child in value:
            yield from key_paths(child, path, depth)
    elif isinstance(value, dict) and depth:
        for key, child in value.items():
            yield from key_paths(child, f"{path}.{key}", depth - 1)


def test_bug_report_keys(home):
    assert_superset("report", key_paths(json.loads(home.exo("doctor", "--report", "-").out), "report", 2))


def test_rpc_methods(home):
    """Call every method. This must stay the last test of the module, because the last call stops the node."""
    greeting, unknown_method = rpc_frames(home, "no_such_method", {})
    entries = set(key_paths(greeting, "greeting", 2))
    releases = reversed(RELEASES_WITH_SURFACE)
    requests = [each for release in releases for each in read_fixture("messages/rpc-requests.json", release)]
    for method, params in requests:
        *_, response = rpc_frames(home, method, params)
        assert json.dumps(response) != json.dumps(unknown_method).replace("no_such_method", method), method
        entries.update(key_paths(response, method, 3))
        if "error" in response:
            entries.add(f"{method}.error.code={response['error']['code']}")
    assert_superset("rpc", entries)
