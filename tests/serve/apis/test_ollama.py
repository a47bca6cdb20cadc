"""What the program `ollama` asks before it chats: its bodies as it sends them."""

import pytest

from tests.serve.client import MODELS
from tests.support.fake_rpc_server import result

# As `ollama run` sends it.
SHOW = {"model": "", "system": "", "template": "", "verbose": False, "options": None, "name": "m:latest"}


@pytest.fixture(autouse=True)
def _node(node):
    node(instances=result(MODELS))


async def test_a_model_is_shown_and_listed(served):
    about = (await served.ask("POST", "/api/show", SHOW)).body["model_info"]
    assert about[f"{about['general.architecture']}.context_length"] == 4096
    for path in ("/api/tags", "/api/ps"):
        listed = (await served.ask("GET", path)).body["models"]
        assert [each["name"] for each in listed] == ["org/m", "m"]
        assert all(len(each["digest"]) >= 12 for each in listed), "it cuts them there without looking"
    assert (await served.ask("GET", "/")).data == b"exo is running\n"


async def test_what_is_there_needs_no_loading(served):
    assert (await served.ask("POST", "/api/generate", {"model": "m", "prompt": ""})).body["done_reason"] == "load"
    assert (await served.ask("POST", "/api/pull", {"name": "m", "username": "", "password": ""})).status == 200


@pytest.mark.parametrize(
    ("path", "body", "status", "says"),
    [
        ("/api/show", {**SHOW, "name": "n"}, 404, "no model 'n' is placed"),
        ("/api/pull", {"name": "n"}, 404, "no model 'n' is placed"),
        ("/api/generate", {"model": "m", "keep_alive": "0s"}, 400, "m stays until it is deleted"),
        ("/api/copy", {}, 404, "there is nothing at '/api/copy'"),
    ],
)
async def test_what_is_refused_is_text(served, path, body, status, says):
    refused = await served.ask("POST", path, body)
    assert (refused.status, refused.body["error"].splitlines()[0]) == (status, says)
