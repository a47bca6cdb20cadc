"""What a second Unix user and a guest key can do at every route of a real server and a real launch."""

import json
import subprocess
import sys

import pytest

from exo_serve.routes import GUEST_ROUTES, ROUTES
from tests.e2e.cluster import read_files, wait_until
from tests.e2e.http_server import wait_for_server
from tests.support.fake_hub import FakeHub, serve_hub, write_stub_model

pytestmark = [pytest.mark.long, pytest.mark.needs("root")]
NOBODY = 65534
FIELDS = {
    "messages": [{"role": "user", "content": "hi"}], "prompt": "hi", "input": "hi", "max_tokens": 1, "stream": False,
    "query": "hi", "documents": ["hi"], "tokens": [1], "from": "m", "source": "m", "destination": "copy",
}  # fmt: skip
PATH_FORMS = ("{}", "../../../../../../..{}", "model/{}", "hf.co/{}", "https://huggingface.co/{}", "file://{}", " {}")


def curl(url, method="GET", body=None, *, key="", user=None):
    """Return the status and the body of a response."""
    argv = ["curl", "-q", "-s", "--noproxy", "*", "--path-as-is", "-m", "60", "-w", "\n%{http_code}", "-X", method]
    argv += ["-H", f"x-api-key: {key}", *(["-d", json.dumps(body)] if body else []), url.replace(" ", "%20")]
    text, _, status = subprocess.check_output(argv, user=user, cwd="/", text=True).rpartition("\n")
    return int(status), text


def try_routes(url, model, routes=ROUTES, **caller):
    """Return each route's response to a request that names `model`."""
    responses = {}
    for route in routes:
        known = route.body.model_fields if route.body else {}
        body = {name: value for name, value in FIELDS.items() if name in known or name == "from"} | {"model": model}
        if route.path == "/tokenize":
            body = {"model": model, "content": "hi"}
        responses[route] = curl(url + route.path.format(id=model), route.method, route.body and body, **caller)
    return responses


@pytest.mark.parametrize("guest", [{"user": NOBODY}, {"key": "visitor"}], ids=["user", "key"])
def test_guest_only_runs_models(new_home, script, tmp_path, guest):
    home, keys, private = new_home(), tmp_path / "keys", write_stub_model(tmp_path / "present")
    keys.touch(0o600)
    keys.write_text("full\nguest:visitor\n")
    with serve_hub(FakeHub()) as hub:
        home.environment["HF_ENDPOINT"] = hub.url
        home.start("--serve", 0, *(["--api-key-file", keys] if "key" in guest else []), name="attic")
        home.place("m", script("echo"))
        url = wait_for_server(home)["url"]
        stored = json.loads(curl(f"{url}/v1/responses", "POST", {"model": "m", "input": "a walrus"}, key="full")[1])
        assert curl(f"{url}/api/copy", "POST", {"source": str(private), "destination": "x"}, key="full")[0] == 400
        before = dict(read_files(home.paths.models)), home.call("instances")["items"][0]["instance_id"]

        responses = try_routes(url, "m", **guest)
        assert {route for route, (status, _) in responses.items() if status != 403} == set(GUEST_ROUTES)
        assert responses[GUEST_ROUTES[0]][0] == 200
        for route, (_, text) in responses.items():
            assert not any(word in text for word in ("walrus", "attic", str(home.path.parent))), route.path
        continued = {"model": "m", "input": "more", "previous_response_id": stored["id"]}
        assert curl(f"{url}/v1/responses", "POST", continued, **guest)[0] == 400
        assert curl(f"{url}/v1/responses", "POST", continued, key="full")[0] == 200

        naming_routes = [route for route in GUEST_ROUTES if route.body or route.path == "/v1/models/{id}"]
        for form in PATH_FORMS:
            present = try_routes(url, form.format(private), naming_routes, **guest)
            absent = try_routes(url, form.format(tmp_path / "missing"), naming_routes, **guest)
            assert {status for status, _ in present.values()} <= {400, 404}, form
            assert str(present.values()).replace("present", "missing") == str(absent.values()), form
        assert {status for status, _ in try_routes(url, "org/unknown", naming_routes, **guest).values()} <= {400, 404}

        assert hub.requests == []
        [instance] = home.call("instances")["items"]
        assert (dict(read_files(home.paths.models)), instance["instance_id"]) == before
    home.stop()


def test_launch_answers_only_its_owner(new_home, script, tmp_path):
    home = new_home()
    agent = "import os, time; print(os.environ['ANTHROPIC_BASE_URL'], os.environ['ANTHROPIC_AUTH_TOKEN'], flush=True)"
    (tmp_path / "claude").write_text(f"#!{sys.executable}\n{agent}\ntime.sleep(120)\n")
    (tmp_path / "claude").chmod(0o755)
    home.start(engine=script("echo"))
    home.place("m", script("echo"), context_tokens=65536)
    launches = [home.spawn("launch", "claude", "-m", "m", PATH=str(tmp_path)) for _ in range(2)]
    (url, key), (_, other_key) = (wait_until(lambda each=each: each.out.split(), "the agent") for each in launches)
    for caller in ({"user": NOBODY}, {"user": NOBODY, "key": "exo"}, {"user": NOBODY, "key": other_key}):
        assert {status for status, _ in try_routes(url, "m", **caller).values()} == {401}
    for caller in ({}, {"user": NOBODY, "key": key}):
        assert curl(f"{url}/v1/completions", "POST", {"model": "m", "prompt": "hi"}, **caller)[0] == 200
    assert key not in subprocess.check_output(["ps", "-eww", "-o", "args"], user=NOBODY, cwd="/", text=True)
    for launch in launches:
        launch.process.terminate()
        launch.wait()
    home.stop()
