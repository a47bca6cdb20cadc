"""A node starts from a 0.3.0 home, and keeps its adapter and its paused tensor split."""

import json
import shutil
from contextlib import closing

import pytest

from exo_cli.engine.core.desired_state import find_replica
from exo_cli.engine.core.state import load
from exo_cli.ui.line_editor import InputHistory
from tests.compat.fixtures import (
    PLUGIN_ENVIRONMENT,
    V0_1,
    V0_3,
    assert_same_logprobs,
    assert_superset,
    json_entries,
    read_fixture,
    run_exo_json,
    top_logprobs,
)
from tests.e2e.cluster import Home

IDS = read_fixture("home.json", V0_3)
LOGPROBS = read_fixture("logprobs.json", V0_3)


def restore_home(name, root):
    shutil.copytree(V0_3 / name, root / "home")
    home = Home(root / "home", root / "scratch", forks=True)
    home.environment |= PLUGIN_ENVIRONMENT | {"EXO_OFFLINE": "1", "EXO_MODELS_READ_ONLY_DIRS": ""}
    return home


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    with closing(restore_home("home", tmp_path_factory.mktemp("compat"))) as restored:
        shutil.copytree(V0_1 / "home" / "models" / "org--tiny", restored.path / "models" / "org--tiny")
        restored.start()
        yield restored


@pytest.mark.long
def test_log_ends_with_a_paused_placement():
    state = run_exo_json("replay", V0_3 / "home")["item"]["state"]
    view = find_replica(load(state), IDS["paused_id"])
    assert view.replica.pending.incarnations == (1, 1)  # set only while paused
    assert view.spec.layers == (3, 1)


@pytest.mark.long
def test_config_and_manifests(home):
    node = home.show()
    assert (node["node_id"], node["name"]) == (IDS["node_id"], "alpha")
    assert home.exo("config", "get", "node.start.max-memory").ok().out.strip() == "2GB"
    for model in ("org/wide", "org/tuned"):
        home.exo("models", "verify", model).ok()


@pytest.mark.long
@pytest.mark.cpu_path
def test_adapter_is_still_applied(home):
    home.wait_for(IDS["adapter_id"], "ready")
    [instance] = [item for item in home.call("instances")["items"] if item["instance_id"] == IDS["adapter_id"]]
    assert (instance["base_model"], instance["adapter"], instance["presets"]) == ("org/wide", "org/tuned", ["tuned"])
    assert_same_logprobs(top_logprobs(home, "tuned", "hello")[0], LOGPROBS["tuned"])


@pytest.mark.long
def test_paused_placement_resumes_with_its_shares(home, tmp_path):
    with closing(restore_home("peer-home", tmp_path)) as peer:
        assert peer.start(name="beta", peer=home)["node_id"] == IDS["peer_id"]
        home.exo("wait", "org/wide").ok()
        [instance] = [item for item in home.call("instances")["items"] if item["placement_id"] == IDS["paused_id"]]
        assert (instance["strategy"], instance["shares"]) == ("tensor", [3, 1])
        assert instance["nodes"] == [IDS["node_id"], IDS["peer_id"]]
        assert_same_logprobs(top_logprobs(home, "org/wide", "hello")[0], LOGPROBS["org/wide"])
        peer.stop()


@pytest.mark.long
def test_engine_plugin(home):
    request = json.loads(home.exo("chat", "-m", "brief", "hi").ok().out)
    assert_superset("engine-request", json_entries(request), [V0_3])


def test_chat_input_history():
    history = InputHistory(V0_3 / "home" / "state" / "chat-history.json", lambda: True)
    assert history.load_history_strings()[-2:] == ["/set system Be brief", "hello"]
