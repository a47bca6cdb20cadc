"""Requests that the `ollama` CLI sends before a chat, with its exact bodies."""

import pytest

from tests.serve.client import MODELS
from tests.support.fake_rpc_server import reply_with

# As `ollama run` sends it.
SHOW_REQUEST = {"model": "", "system": "", "template": "", "verbose": False, "options": None, "name": "m:latest"}


@pytest.fixture(autouse=True)
def _node(node):
    node(instances=reply_with(MODELS))


async def test_a_model_is_shown_and_listed(api):
    model_info = (await api.request("POST", "/api/show", SHOW_REQUEST)).body["model_info"]
    assert model_info[f"{model_info['general.architecture']}.context_length"] == 4096
    for path in ("/api/tags", "/api/ps"):
        models = (await api.request("GET", path)).body["models"]
        assert [model["name"] for model in models] == ["org/m", "m"]
        assert all(len(model["digest"]) >= 12 for model in models), "the ollama CLI slices 12 characters unchecked"
    assert (await api.request("GET", "/")).data == b"exo is running\n"


async def test_load_and_pull_succeed_for_placed_model(api):
    assert (await api.request("POST", "/api/generate", {"model": "m", "prompt": ""})).body["done_reason"] == "load"
    assert (await api.request("POST", "/api/pull", {"name": "m", "username": "", "password": ""})).status == 200


@pytest.mark.parametrize(
    ("path", "body", "status", "message"),
    [
        ("/api/show", {**SHOW_REQUEST, "name": "n"}, 404, "model 'n' is not placed"),
        ("/api/pull", {"name": "n"}, 404, "model 'n' is not placed"),
        ("/api/generate", {"model": "m", "keep_alive": "0s"}, 400, "cannot unload m: it stays loaded until deleted"),
        ("/api/copy", {}, 404, "unknown path '/api/copy'"),
    ],
)
async def test_ollama_errors_are_plain_strings(api, path, body, status, message):
    response = await api.request("POST", path, body)
    assert (response.status, response.body["error"].splitlines()[0]) == (status, message)
