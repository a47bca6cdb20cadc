"""The details of Ollama's commands. `tests/e2e/test_ollama_habits.py` runs them against a node."""

import json
import os
import shlex

import pytest

from exo_cli.commands.ollama.ps import format_processor
from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.store.checksums import record_file
from tests.support.fake_hub import write_imported_model
from tests.support.fake_rpc_server import fail_with, reply_with, reply_with_chat


def test_run_takes_options_of_both_tools_anywhere(exo, node):
    requests = node(chat=reply_with_chat("ok")).requests
    assert exo("run", "--seed", "3", "m", "--think=high", "say", "--", "--verbose").code == 0
    params = requests[0]["params"]
    assert (params["model"], params["sampling"], params["reasoning_effort"]) == ("m", {"seed": 3}, "high")
    assert params["messages"] == [{"role": "user", "content": "say --verbose"}]


def test_run_embeds_with_an_embedding_model(exo, node):
    refusal = UsageError("m does not support text generation", details={"capabilities": ["embedding"]})
    vectors = {"item": {"vectors": ["AACAPw=="], "truncated": []}}
    node(chat=fail_with(refusal), instances=reply_with({"items": []}), embed=reply_with(vectors))
    assert '"embedding": [1]' in exo("run", "m", "Hello world").out
    assert "hint: exo embed -m m TEXT" in exo("run", "m", stdin="Hello world").err


def test_aliases_are_hidden_and_yield_to_plugins(exo, program, tmp_path):
    assert "\n  pull " not in exo("--help").out
    (tmp_path / "exo-ps").write_text("#!/bin/sh\necho plugin\n")
    (tmp_path / "exo-ps").chmod(0o755)
    assert program("ps", PATH=f"{tmp_path}:{os.environ['PATH']}").out == "plugin\n"


def test_ps_without_a_node_lists_nothing_unless_one_was_selected(exo, tmp_path):
    assert exo("ps").out.split() == ["NAME", "ID", "SIZE", "PROCESSOR", "CONTEXT", "UNTIL"]
    assert exo("ps", "--endpoint", f"unix:{tmp_path}/none").code == 5
    assert exo("stop", "m", "--endpoint", f"unix:{tmp_path}/none").code == 5


def test_ps_selects_by_the_short_name(exo, node):
    items = [
        {"instance_id": "i-1", "model": "HuggingFaceTB/SmolLM2-135M-Instruct"},
        {"instance_id": "i-2", "model": "b"},
    ]
    node(instances=reply_with({"revision": 1, "items": items}))
    assert exo("ps", "smol", "--fields", "name,instance_id").out.split() == ["NAME", "INSTANCE_ID", "smollm2", "i-1"]


@pytest.mark.parametrize(("gpu_bytes", "text"), [(0, "100% CPU"), (520, "48%/52% CPU/GPU"), (1000, "100% GPU")])
def test_processor_column(gpu_bytes, text):
    assert format_processor({"reserved_bytes": 1000, "gpu_bytes": gpu_bytes}) == text


@pytest.mark.long
def test_create_says_how_to_restore_the_preset_that_it_replaces(exo, home, tmp_path):
    write_imported_model(home / "models/org--tiny")
    (file := tmp_path / "Modelfile").write_text("FROM org/tiny\nSYSTEM new")
    assert exo("create", "other", "-f", str(file)).err == ""
    assert exo("models", "add", "cat", "--from", "org/tiny", "--system", "old", "--top-k", "3").code == 0
    original = exo("show", "cat", "-o", "json").out
    notice, hint, _ = exo("create", "cat", "-f", str(file)).err.splitlines()
    assert (notice, exo("show", "cat", "--system").out) == ("replaced the preset cat", "new\n")
    assert exo("create", "cat", "-f", str(file)).code == 0
    assert exo(*shlex.split(hint)[2:]).code == 0
    assert exo("show", "cat", "-o", "json").out == original


def test_repeated_rm_of_a_preset_keeps_the_model_of_the_same_name(exo, home):
    folder = write_imported_model(home / "models/org--tiny")
    assert exo("cp", "org/tiny", "tiny").code == 0
    assert [exo("rm", "tiny:latest").code for _ in range(2)] == [0, 3]
    assert folder.exists()


@pytest.mark.parametrize("command", [("rm", "--force"), ("rm", "mine"), ("models rm", "mine")])
def test_renaming_keeps_the_weights(exo, home, command):
    folder = write_imported_model(home / "models/org--tiny")
    assert exo("cp", "org/tiny", "mine").code == 0
    outcome = exo("rm", "org/tiny")
    assert (outcome.code, "needed by mine" in outcome.err) == (0, True)
    assert folder.exists()
    name, argument = command
    assert exo(*name.split(), "org/tiny", argument).code == 0
    assert not folder.exists()


def test_rm_deletes_a_model_together_with_its_adapter(exo, home):
    folder = write_imported_model(home / "models/org--tiny")
    (adapter := home / "models/org--lora").mkdir()
    config = {"peft_type": "LORA", "r": 8, "lora_alpha": 8, "base_model_name_or_path": "org/tiny"}
    (adapter / "adapter_config.json").write_text(json.dumps(config))
    (adapter / "adapter_model.safetensors").write_bytes(next(folder.glob("*.safetensors")).read_bytes())
    for file in list(adapter.iterdir()):
        record_file(file)
    assert "needed by org/lora" in exo("rm", "org/tiny").err
    assert exo("rm", "org/tiny", "org/lora").code == 0
    assert (folder.exists(), adapter.exists()) == (False, False)


def test_stopping_a_preset_that_is_not_loaded_keeps_its_base_model(exo, node):
    def list_instances(params):
        matches = ["i-base"] if params.get("model") == "/base.gguf" else []
        return reply_with({"items": [], "matches": matches})(params)

    preset = {"model": "tuned", "source": "preset", "path": "/base.gguf", "adapter": "/lora"}
    node(models=reply_with({"items": [preset]}), instances=list_instances)
    assert exo("stop", "tuned").err == "tuned is not loaded\n"


def test_a_default_table_format_does_not_turn_a_modelfile_into_json(exo, home, monkeypatch):
    write_imported_model(home / "models/org--tiny")
    monkeypatch.setenv("EXO_OUTPUT", "wide")
    assert exo("show", "org/tiny", "--modelfile").out == "FROM org/tiny\n"
