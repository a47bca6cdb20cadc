"""The conversations, models, presets and config of 0.7.0 to 0.10.0 keep their content. No test here starts a node."""

import os
import shutil

import pytest

from exo_cli.cmdutil.transcript import load_transcript
from tests.compat.fixtures import V0_7, V0_8, V0_9, V0_10, read_fixture, run_exo, run_exo_json

SINCE_0_8 = pytest.mark.parametrize("release", [V0_8, V0_9, V0_10], ids=lambda path: path.name, indirect=True)
SINCE_0_10 = pytest.mark.parametrize("release", [V0_10], ids=lambda path: path.name, indirect=True)
TASK_PRESETS = ("triage", "extract", "any-json")


@pytest.fixture(params=[V0_7, V0_8, V0_9, V0_10], ids=lambda path: path.name)
def release(request):
    return request.param


@pytest.fixture
def conversations(release):
    return read_fixture("conversations.json", release)


@pytest.fixture
def home(tmp_path, monkeypatch, release):
    path = shutil.copytree(release / "solo-home", tmp_path / "home")
    monkeypatch.setenv("EXO_HOME", str(path))
    monkeypatch.setenv("EXO_OFFLINE", "1")
    monkeypatch.setenv("EXO_MODELS_READ_ONLY_DIRS", "")
    return path


def test_history_keeps_its_order(home, conversations):
    items = run_exo_json("history", "list")["items"]
    assert [item["id"] for item in items] == [released["id"] for released in conversations]


def test_conversations_keep_their_messages_and_settings(home, conversations):
    for released in conversations:
        item = run_exo_json("history", "show", str(released["id"]))["item"]
        for key in ("model", "updated_at", "messages", "settings"):
            assert item[key] == released[key]


@SINCE_0_10
def test_answers_keep_their_token_counts(home, conversations):
    for released in conversations:
        assert all(released["usage"])
        assert run_exo_json("history", "show", str(released["id"]))["item"]["usage"] == released["usage"]


@SINCE_0_8
@pytest.mark.parametrize(("name", "conversation_id"), [("café", 1), ("sums", 2)])
def test_conversation_keeps_its_name(home, name, conversation_id):
    item = run_exo_json("history", "show", name)["item"]
    assert (item["id"], item["name"]) == (conversation_id, name)


@pytest.mark.parametrize(("word", "conversation_id"), [("CRÈME", 1), ("咖啡", 1), ("zürich", 3)])
def test_search_finds_non_ascii_text(home, conversations, word, conversation_id):
    expected = [released["id"] for released in conversations if released["id"] == conversation_id]  # 0.10.0 has two.
    assert [item["id"] for item in run_exo_json("history", "search", word)["items"]] == expected


def test_saved_chat_keeps_its_attachments(release, conversations):
    assert load_transcript(release / "chat.json", warn=pytest.fail)["messages"] == conversations[-1]["messages"]


def test_store_lists_its_models_and_presets(home, release):
    tasks = dict.fromkeys(TASK_PRESETS, f"{home}/models/org--tiny") if release == V0_10 else {}
    paths = {item["model"]: item["path"] for item in run_exo_json("models", "list")["items"]}
    assert paths == tasks | {
        "org/tiny": f"{home}/models/org--tiny",
        "imported-folder": f"{home}/models/imported-folder",
        "imported-gguf": f"{home}/models/imported-gguf/tiny.gguf",
        "converted": f"{home}/models/converted",
        "brief": f"{home}/models/org--tiny",
        "mine:v2": f"{home}/models/imported-gguf/tiny.gguf",
    }


@pytest.mark.parametrize("model", ["org/tiny", "imported-folder", "imported-gguf", "converted"])
def test_model_is_complete(home, model):
    assert run_exo("models", "path", model).startswith(f"{home}/models/")


def test_download_matches_its_manifest(home):
    run_exo("models", "verify", "org/tiny")


@SINCE_0_8
@pytest.mark.parametrize("model", ["org/tiny", "imported-folder", "imported-gguf", "converted"])
def test_recorded_files_are_deleted_without_a_question(home, model):
    folder = home / "models" / model.replace("/", "--")
    for record in folder.glob(".*.sha256"):  # Git does not store modification times.
        _inode, _size, mtime_ns, _rest = record.read_text().split(":")
        os.utime(folder / record.stem.removeprefix("."), ns=(int(mtime_ns), int(mtime_ns)))
    shutil.rmtree(home / "models" / ".presets")  # They would keep their models.
    run_exo("models", "rm", model)
    assert not folder.exists()


@pytest.mark.parametrize("name", ["brief", "mine:v2"])
def test_preset_keeps_its_settings(home, release, name):
    item = run_exo_json("models", "show", name)["item"]
    released = read_fixture(f"solo-home/models/.presets/{name.replace(':', '--')}.json", release)
    assert (item["model"], item["from"]) == (released.pop("name"), released.pop("model"))
    item["sampling"] = item["sampling"] or {}  # The file has no null.
    assert {key: item[key] for key in released} == released


@SINCE_0_10
@pytest.mark.parametrize("name", TASK_PRESETS)
def test_preset_keeps_its_task(home, release, name):
    test_preset_keeps_its_settings(home, release, name)


def test_config_keeps_its_values(home, monkeypatch, release):
    monkeypatch.delenv("EXO_NODE_START_IDLE_TIMEOUT")
    settings = {item["key"]: item["value"] for item in run_exo_json("config", "explain")["items"]}
    node_settings = {"node.start.llama-server": "wheel"} if release == V0_10 else {}
    assert settings == node_settings | {
        "chat.model": "brief",
        "chat.max-tokens": 77,
        "place.timeout": "5m",
        "node.start.beacon": False,
        "serve.listen": "0.0.0.0:8080" if release == V0_7 else "127.0.0.1:8080",
    }
