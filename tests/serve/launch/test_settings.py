"""What each agent is told. tests/clients/test_agent_tasks.py checks that the real ones obey."""

import json
import subprocess
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from exo_cli.api import ConflictError, UsageError
from exo_serve.launch.agents import AGENTS
from exo_serve.launch.command import describe_command
from exo_serve.launch.script import format_script
from exo_serve.launch.settings import Backend

BACKEND = Backend("http://127.0.0.1:1", "org/é \"x\" '$(y)'\\", 16_384, has_vision=True, can_reason=False)


def configure(agent, *arguments, **facts):
    settings = AGENTS[agent].configure(replace(BACKEND, **facts), arguments, Path("/tmp"))
    return settings, {path.name: content for path, content in settings.files.items()}


def test_codex_gets_a_catalog_entry():
    settings, files = configure("codex")
    config, [model] = tomllib.loads("\n".join(settings.arguments[1::2])), json.loads(files["models.json"])["models"]
    assert config["model"] == model["slug"] == BACKEND.model
    assert (model["context_window"], config["model_auto_compact_token_limit"]) == (16_384, 12_288)
    assert (model["input_modalities"], model["supported_reasoning_levels"]) == (["text", "image"], [])


def test_agents_start_at_the_models_default_effort():
    facts = {"can_reason": True, "efforts": ("low", "medium", "xhigh"), "default_effort": "medium"}
    settings, files = configure("codex", **facts)
    [model] = json.loads(files["models.json"])["models"]
    assert 'model_reasoning_effort="medium"' in settings.arguments
    assert [level["effort"] for level in model["supported_reasoning_levels"]] == ["none", "low", "medium", "xhigh"]
    for arguments, effort in (((), "medium"), (("--settings", '{"effortLevel": "low"}'), "low")):
        assert json.loads(configure("claude", *arguments, **facts)[1]["settings.json"])["effortLevel"] == effort


@pytest.mark.parametrize(("context_tokens", "output_tokens"), [(40_960, "8192"), (65_536, "8192"), (131_072, "16384")])
def test_claude_keeps_an_eighth_for_the_response_and_gets_no_false_name(context_tokens, output_tokens):
    variables = configure("claude", context_tokens=context_tokens)[0].variables
    assert variables["CLAUDE_CODE_MAX_OUTPUT_TOKENS"] == output_tokens
    assert variables["ANTHROPIC_DEFAULT_FABLE_MODEL"] == ""


def test_codex_is_refused_if_its_env_file_undoes_the_proxy_exemption(monkeypatch, tmp_path):
    monkeypatch.setenv("CODEX_HOME", str(tmp_path))
    (tmp_path / ".env").write_text('HTTP_PROXY=http://proxy\nNO_PROXY="a, 127.0.0.1"\n')
    configure("codex")
    (tmp_path / ".env").write_text("HTTP_PROXY=http://proxy\nexport NO_PROXY=localhost\n")
    with pytest.raises(ConflictError, match="sets NO_PROXY"):
        configure("codex")


def test_opencode_keeps_inline_permissions(monkeypatch):
    monkeypatch.setenv("OPENCODE_CONFIG_CONTENT", '{"permission": {"bash": "ask"}, "model": "other/x"}')
    config = json.loads(configure("opencode")[0].variables["OPENCODE_CONFIG_CONTENT"])
    assert (config["permission"], config["model"]) == ({"bash": "ask"}, f"exo/{BACKEND.model}")
    assert config["provider"]["exo"]["models"][BACKEND.model]["limit"] == {"context": 16_384, "output": 4096}
    monkeypatch.setenv("OPENCODE_CONFIG_CONTENT", "[]")
    with pytest.raises(UsageError, match="JSON object"):
        configure("opencode")


@pytest.mark.parametrize(("n_parameters", "edit_format"), [(3e9, "whole"), (30e9, "diff"), (None, "diff")])
def test_aider_gets_limits_and_an_edit_format(n_parameters, edit_format):
    files = configure("aider", n_parameters=n_parameters)[1]
    assert json.loads(files["model-settings-file"])[0]["edit_format"] == edit_format
    [metadata] = json.loads(files["model-metadata-file"]).values()
    assert (metadata["max_input_tokens"], metadata["max_output_tokens"]) == (12_288, 4096)


def test_claude_merges_the_users_settings_but_keeps_the_server():
    given = {"env": {"ANTHROPIC_BASE_URL": "x", "API_TIMEOUT_MS": "5"}, "permissions": {"deny": ["Bash"]}}
    settings, files = configure("claude", "-p", f"--settings={json.dumps(given)}", "--", "--settings")
    assert settings.arguments == ("--settings", "/tmp/settings.json", "-p", "--", "--settings")
    merged = json.loads(files["settings.json"])
    assert (merged["env"]["ANTHROPIC_BASE_URL"], merged["env"]["API_TIMEOUT_MS"]) == (BACKEND.url, "5")
    assert merged["permissions"] == {"deny": ["Bash", "WebSearch"]}


@pytest.mark.parametrize("value", ["", "{", "/absent.json", '{"permissions": 1}'])
def test_invalid_claude_settings_are_refused(value):
    with pytest.raises(UsageError, match="--settings: expected"):
        configure("claude", "--settings", value)


@pytest.mark.parametrize(
    ("agent", "file", "harmless", "routing"),
    [
        ("claude", "claude-code/managed-settings.json", '{"env": {"A": "1"}}', '{"env": {"ANTHROPIC_BASE_URL": "x"}}'),
        ("codex", "codex/managed_config.toml", '# model_provider = "x"', 'a = 1\nmodel_provider = "x"'),
        ("opencode", "opencode/opencode.jsonc", '{"share": "disabled"}', '{ // note\n  "model": "x/y"}'),
    ],
)
def test_server_chosen_by_an_administrator_is_refused(tmp_path, agent, file, harmless, routing):
    (path := tmp_path / "etc" / file).parent.mkdir(parents=True)
    path.write_text(harmless)
    AGENTS[agent].check_managed_settings(tmp_path)
    path.write_text(routing)
    with pytest.raises(ConflictError, match=file):
        AGENTS[agent].check_managed_settings(tmp_path)


def test_script_exempts_a_server_at_any_address_from_the_proxy(monkeypatch):
    monkeypatch.setenv("no_proxy", "a.example")
    lines = format_script(AGENTS["claude"], replace(BACKEND, url="http://192.0.2.7:8000"), ())
    assert "export no_proxy=a.example,192.0.2.7" in lines


@pytest.mark.parametrize("agent", AGENTS.values(), ids=AGENTS)
def test_key_is_never_an_argument(agent):
    settings = agent.configure(replace(BACKEND, api_key="random-key"), (), Path("/folder"))
    assert "random-key" in str((settings.variables, settings.files))
    assert "random-key" not in str(settings.arguments)


def test_script_writes_files_and_removes_them():
    stand_in = 'claude() { cat "$2"; printf "\\n%s\\n" "$2"; return 7; }'
    script = "\n".join([stand_in, *format_script(AGENTS["claude"], replace(BACKEND, api_key="k $1"), ())])
    result = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=False)
    content, path = result.stdout.splitlines()
    variables = json.loads(content)["env"]
    assert (variables["ANTHROPIC_MODEL"], variables["ANTHROPIC_AUTH_TOKEN"]) == (BACKEND.model, "k $1")
    assert (result.returncode, Path(path).parent.exists()) == (7, False)


@pytest.mark.parametrize("name", AGENTS)
def test_agent_named_by_its_path_gets_its_own_settings(name, tmp_path):
    agent = describe_command(f"node_modules/.bin/{name}")
    assert agent.name == f"node_modules/.bin/{name}"
    assert agent.configure(BACKEND, (), tmp_path) == AGENTS[name].configure(BACKEND, (), tmp_path)


def test_script_for_a_command_replaces_the_users_keys(monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", "real")
    monkeypatch.setenv("ANTHROPIC_AUTH_TOKEN", "real")
    arguments = ("-c", 'echo "$OPENAI_API_KEY ${ANTHROPIC_AUTH_TOKEN-unset} $OLLAMA_MODEL"')
    script = "\n".join(format_script(describe_command("sh"), BACKEND, arguments))
    result = subprocess.run(["sh", "-c", script], capture_output=True, check=True)
    assert result.stdout.decode() == f"exo unset {BACKEND.model}\n"
