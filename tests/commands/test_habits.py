"""What users of kubectl, gh and Ollama type either works, or is answered with the whole right command."""

import pytest

from tests.support.fake_rpc_server import reply_with
from tests.support.tiers import sample_first

CORRECTIONS = {
    "get nodes -o wide": "node list -o wide",
    "get node laptop": "node show laptop",
    "get pods -A -w": "runners list -w",
    "get models": "models list",
    "get jobs": "tasks list",
    "get events": "events",
    "get all": "status",
    "describe node laptop": "node show laptop",
    "describe pod qwen": "runners why qwen",
    "describe model qwen": "models show qwen",
    "logs -f qwen": "runners logs -f qwen",
    "cordon laptop": "node drain laptop",
    "node cordon laptop": "node drain laptop",
    "uncordon laptop": "node uncordon laptop",
    "drain laptop --force": "node drain laptop --force",
    "rollout restart qwen": "runners restart qwen",
    "top nodes": "top",
    "cluster-info": "status",
    "config view": "config explain",
    "node logs --tail=5": "node logs --lines=5",
    "events -w": "events --follow",
    "apply --filename a.toml": "apply --file a.toml",
    "config list": "config explain",
    "node view laptop": "node show laptop",
    "node status": "node show",
    "model list": "models list",
    "models delete qwen": "models rm qwen",
    "models download qwen": "models pull qwen",
    "extension list": "plugin list",
    "completion -s zsh": "completion zsh",
    "node list --json name,state": "node list -o json",
    "models show --json qwen": "models show qwen -o json",
    "cluster create": "cluster init",
    "explain pods": "schema",
    "models run qwen": "chat -m qwen",
    "nodes": "node list",
    "search qwen": "models search qwen",
    "serve qwen": "serve --auto-place",
    "start": "node start --detach",
    "stauts": "status",
    "node strat -d": "node start -d",
    "node install": "node service install",
}


@pytest.mark.parametrize(("typed", "correction"), sample_first(CORRECTIONS.items()))
def test_first_hint_is_the_whole_command(exo, typed, correction):
    outcome = exo(*typed.split())
    assert (outcome.code, outcome.err.splitlines()[1]) == (2, f"hint: exo {correction}")


@pytest.mark.parametrize("group", ["node", "runners", "tasks", "plugin"])
def test_ls_stands_for_list(exo, node, group):
    node(**dict.fromkeys(("nodes", "runners", "tasks"), reply_with({"revision": 1, "items": [], "silent": []})))
    outcome = exo(group, "ls", "-o", "json")
    assert (outcome.code, outcome.out) == (0, exo(group, "list", "-o", "json").out)


def test_stop_all_needs_the_consent_of_delete_all(exo, node):
    assert exo("stop", "--all").err == "no model is loaded\n"
    item = {"instance_id": "i-a", "model": "m"}
    reply = reply_with({"item": item})
    node(instances=reply_with({"items": [item]}), delete=reply, wait=reply)
    assert "hint: exo stop --all --yes" in exo("stop", "--all").err
    assert exo("stop", "--all", "--yes").out == "deleted i-a\n"


def test_stop_names_the_model_at_a_terminal(exo, node, monkeypatch):
    monkeypatch.setattr("exo_cli.ui.console.Console.on_terminal", True)
    item = {"instance_id": "i-a", "model": "m"}
    reply = reply_with({"item": item})
    node(instances=reply_with({"items": [item], "matches": ["i-a"]}), delete=reply, wait=reply)
    outcome = exo("stop", "m")
    assert (outcome.out, outcome.err) == ("stopped m\n", "")


def test_completion_install_takes_the_shell_as_an_argument(exo, isolated_home):
    assert exo("completion", "install", "zsh", "--shell", "bash").code == 2
    assert exo("completion", "install", "zsh").code == 0
    assert (isolated_home / ".local/share/zsh/site-functions/_exo").is_file()


def test_logs_names_all_three_kinds(exo):
    hints = exo("logs").err
    assert all(command in hints for command in ("exo runners logs", "exo node logs", "exo history"))
