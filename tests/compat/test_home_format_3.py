"""A node starts from a 0.2.0 home, and keeps its placements and presets."""

import json
import shutil
from contextlib import closing

import pytest

from exo_cli.ui.line_editor import InputHistory
from tests.compat.fixtures import PLUGIN_ENVIRONMENT, V0_1, V0_2, assert_superset, json_entries, read_fixture
from tests.e2e.cluster import Home

IDS = read_fixture("home.json", V0_2)


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    root = tmp_path_factory.mktemp("compat")
    shutil.copytree(V0_2 / "home", root / "home")
    shutil.copytree(V0_1 / "home" / "models" / "org--tiny", root / "home" / "models" / "org--tiny")
    with closing(Home(root / "home", root / "scratch", forks=True)) as restored:
        restored.environment |= PLUGIN_ENVIRONMENT | {"EXO_OFFLINE": "1", "EXO_MODELS_READ_ONLY_DIRS": ""}
        restored.start()
        yield restored


@pytest.mark.long
def test_pending_placement_and_preset_keep_their_options(home):
    [pending] = [item for item in home.call("instances")["items"] if item["instance_id"] == IDS["pending_id"]]
    [preset] = home.call("models", model="split")["items"]
    for item in (pending, preset):
        assert (item["context_tokens"], item["kv_bits"], item["draft"]) == (256, 8, "lookup")
    assert (pending["transport"], pending["pending_reason"]) == ("tls", "insufficient_nodes")


@pytest.mark.long
def test_engine_plugin_chats_and_embeds(home):
    request = json.loads(home.exo("chat", "-m", "brief", "hi", seconds=90).ok().out)
    assert_superset("engine-request", json_entries(request), [V0_2])
    assert json.loads(home.exo("embed", "-m", "org/tiny", "abc").ok().out)["embedding"] == [3]


def test_chat_input_history():
    history = InputHistory(V0_2 / "home" / "state" / "chat-history.json", lambda: True)
    assert history.load_history_strings()[-2:] == ["/set system Be brief", "hello"]
