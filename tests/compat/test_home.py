"""A node starts from a 0.1.0 home, and keeps its identity, instance, config and preset."""

import json
import shutil
from contextlib import closing

import pytest

from tests.compat.fixtures import (
    PLUGIN_ENVIRONMENT,
    RELEASE,
    RELEASES,
    assert_superset,
    json_entries,
    read_fixture,
    run_chat_session,
)
from tests.e2e.cluster import Home, wait_until

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    root = tmp_path_factory.mktemp("compat")
    shutil.copytree(RELEASE / "home", root / "home")
    with closing(Home(root / "home", root / "scratch", forks=True)) as restored:
        restored.environment |= PLUGIN_ENVIRONMENT | {"EXO_OFFLINE": "1", "EXO_MODELS_READ_ONLY_DIRS": ""}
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


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
@pytest.mark.sweep(3)
def test_saved_chat(home, tmp_path, release):
    run_chat_session(home, f"/load {release / 'chat.json'}\n/save {tmp_path / 'chat.json'}")
    assert json.loads((tmp_path / "chat.json").read_text()) == read_fixture("chat.json", release)
