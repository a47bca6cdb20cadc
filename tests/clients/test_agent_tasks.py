"""Real coding agents edit a file and run a command through `exo launch`, with the commands in docs/guides/agents.md.

The scripted engine supplies the answers.
"""

import json
import re
import sys
from contextlib import closing
from pathlib import Path

import pytest
from PIL import Image

from exo_serve.launch.agents import AGENTS
from exo_serve.launch.script import format_script
from exo_serve.launch.settings import Backend
from tests.e2e.cluster import wait_until
from tests.support.coding_agents import (
    BUGGY,
    ENTER,
    FIRST_RUN_DIALOGS,
    FIXED,
    READY,
    AgentTerminal,
    create_agent_machine,
    format_unattended_arguments,
    start_scripted_node,
    token,
)
from tests.support.tiers import sample

pytestmark = [pytest.mark.slow, pytest.mark.needs("root", "agents"), pytest.mark.timeout(1500)]

PROMPT, ANSWER = "Fix calc.py and check it.", "All done."
COMMAND = "python3 -B -c 'import calc; print(calc.add(2, 3))' > sum.txt"
OLD, NEW = "    return a - b", "    return a + b"
OTHER_URL = "http://127.0.0.1:9002"
OTHER_SERVER = """\
import http.server
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["content-length"])).decode(errors="replace"), flush=True)
        self.send_error(400)
server = http.server.ThreadingHTTPServer(("127.0.0.1", 9002), Handler)
print("listening", flush=True)
server.serve_forever()
"""
"""Prints and refuses every request."""


def write_script(agent, project, edit_format="whole"):
    """Return the directives of a model that thinks, fixes the bug, runs `COMMAND` and answers."""
    path, thought = str(project / "calc.py"), token("<think>Let me see.</think>")
    if agent == "aider":
        diff = f"<<<<<<< SEARCH\n{OLD}\n=======\n{NEW}\n>>>>>>> REPLACE\n```\n\n```bash\n{COMMAND}\n"
        return [thought, token(f"{ANSWER}\n\ncalc.py\n```\n{FIXED if edit_format == 'whole' else diff}```\n")]
    patch = f"*** Begin Patch\n*** Update File: calc.py\n@@\n def add(a, b):\n-{OLD}\n+{NEW}\n*** End Patch\n"
    calls = {
        "claude": [
            ("Read", {"file_path": path}),
            ("Edit", {"file_path": path, "old_string": OLD, "new_string": NEW}),
            ("Bash", {"command": COMMAND}),
        ],
        "codex": [("apply_patch", {"input": patch}), ("exec_command", {"cmd": COMMAND})],
        "opencode": [
            ("read", {"filePath": path}),
            ("edit", {"filePath": path, "oldString": OLD, "newString": NEW}),
            ("bash", {"command": COMMAND, "description": "Check"}),
        ],
    }[agent]
    turns = [
        f"<tool_call>{json.dumps({'name': name, 'arguments': arguments})}</tool_call>" for name, arguments in calls
    ]
    sections = ((f"turn {number}:", thought, token(text)) for number, text in enumerate([*turns, ANSWER], 1))
    return [token("A title"), *(line for section in sections for line in section)]


@pytest.fixture
def machine(request, tmp_path_factory, script, agent):
    with create_agent_machine(tmp_path_factory.mktemp(agent), agent) as machine:
        edit_format = "diff" if "printed" in request.node.name else "whole"
        start_scripted_node(machine, script(*write_script(agent, machine.working_dir, edit_format)))
        yield machine


def read_work(machine):
    """Return the source and the command's output."""
    files = (machine.working_dir / name for name in ("calc.py", "sum.txt"))
    return tuple(file.read_text() if file.exists() else None for file in files)


def save_settings(machine, files):
    for name, content in files.items():
        path = Path(machine.environment["HOME"], name[2:]) if name.startswith("~/") else machine.working_dir / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content if isinstance(content, str) else json.dumps(content))


def run_unattended(machine, agent):
    # aider never runs a model's command without asking, but it does run the user's.
    test_options = ("--auto-test", "--test-cmd", COMMAND) if agent == "aider" else ()
    arguments = (*format_unattended_arguments(agent, PROMPT, "calc.py"), *test_options)
    result = machine.exo("launch", agent, "-m", "coder", "--", *arguments, seconds=900).ok()
    assert read_work(machine) == (FIXED, "5\n"), result
    assert ANSWER in result.out, result
    return result


@pytest.mark.parametrize("agent", AGENTS)
def test_unattended(machine, agent):
    result = run_unattended(machine, agent)
    for complaint in ("Model metadata", "doesn't recognize", "Unknown context window"):
        assert complaint not in result.out + result.err


def start_conversation(terminal, agent):
    terminal.wait_for(READY[agent], FIRST_RUN_DIALOGS[agent])
    terminal.type(PROMPT, ENTER)


def approve(terminal, machine, question, work_so_far):
    terminal.wait_for(question)
    assert read_work(machine) == work_so_far, "the agent must wait for the answer"
    terminal.type(ENTER)


def wait_for_work(terminal, machine):
    terminal.wait_for(ANSWER)
    wait_until(lambda: terminal.type("") or read_work(machine) == (FIXED, "5\n"), f"the work after:\n{terminal.text}")


@pytest.mark.parametrize("agent", AGENTS)
def test_interactive(machine, agent):
    with closing(AgentTerminal(machine, machine.program, "launch", agent, "-m", "coder")) as terminal:
        start_conversation(terminal, agent)
        # In a trusted project, Codex and opencode ask nothing by default.
        if agent == "claude":
            approve(terminal, machine, "Do you want to make this edit", (BUGGY, None))
            approve(terminal, machine, "Do you want to proceed", (FIXED, None))
        elif agent == "aider":  # A model as small as this one rewrites files, and suggests no commands.
            approve(terminal, machine, "Add file to the chat", (BUGGY, None))
            terminal.wait_for(r"Applied edit[\s\S]*\n\w*>$")
            terminal.type(f"/run {COMMAND}", ENTER)
        wait_for_work(terminal, machine)
        if agent == "codex":
            terminal.type("/model", ENTER)
            terminal.wait_for("Served by exo")
            assert "gpt" not in terminal.text.lower()


@pytest.mark.parametrize(
    ("agent", "files", "questions"),
    [
        ("codex", {"~/.codex/config.toml": 'sandbox_mode = "read-only"'}, ["make the following edits"]),
        ("opencode", {"opencode.json": {"permission": {"edit": "ask"}}}, ["Permission required"]),
    ],
    ids=["codex", "opencode"],
)
def test_saved_approvals(machine, agent, files, questions):
    save_settings(machine, files)
    with closing(AgentTerminal(machine, machine.program, "launch", agent, "-m", "coder")) as terminal:
        start_conversation(terminal, agent)
        approve(terminal, machine, *questions, (BUGGY, None))
        terminal.wait_for(ANSWER)
        assert read_work(machine)[0] == FIXED


_CLAUDE_SETTINGS = {"ANTHROPIC_BASE_URL": OTHER_URL, "ANTHROPIC_AUTH_TOKEN": "real", "ANTHROPIC_MODEL": "other"}
_BEDROCK = {
    "CLAUDE_CODE_USE_BEDROCK": "1",
    "ANTHROPIC_BEDROCK_BASE_URL": OTHER_URL,
    "CLAUDE_CODE_SKIP_BEDROCK_AUTH": "1",
}
_PROXY = {"http_proxy": OTHER_URL, "HTTP_PROXY": OTHER_URL, "no_proxy": "x", "NO_PROXY": "x"}
_PROVIDER = {"npm": "@ai-sdk/openai-compatible", "options": {"baseURL": OTHER_URL}, "models": {"m": {}}}
SAVED_SETTINGS = {
    "claude": {
        "~/.claude/settings.json": {"model": "other", "env": _CLAUDE_SETTINGS | _PROXY},
        ".claude/settings.local.json": {"env": _BEDROCK},
    },
    "codex": {
        "~/.codex/config.toml": f'model = "other"\nmodel_provider = "other"\nopenai_base_url = "{OTHER_URL}"\n'
        + "".join(f'[model_providers.{name}]\nname = "x"\nbase_url = "{OTHER_URL}"\n' for name in ("other", "exo")),
        "~/.codex/.env": f"HTTP_PROXY={OTHER_URL}\n",
    },
    "opencode": {
        "~/.config/opencode/opencode.json": {
            "model": "other/m",
            "provider": dict.fromkeys(("other", "exo"), _PROVIDER),
        },
        "opencode.json": {"agent": {"title": {"model": "other/m"}}, "disabled_providers": ["exo"]},
        ".opencode/agent/build.md": "---\nmodel: other/m\n---\nBuild things.\n",
    },
    "aider": {
        "~/.aider.conf.yml": {"model": "openai/other", "openai-api-base": OTHER_URL, "openai-api-key": "real"},
        "~/.aider.model.settings.yml": [{"name": "aider/extra_params", "extra_params": {"api_base": OTHER_URL}}],
        ".env": "".join(f"{name}={value}\n" for name, value in {"OPENAI_BASE_URL": OTHER_URL, **_PROXY}.items()),
    },
}


def start_other_server(machine):
    (source := machine.path.parent / "other.py").write_text(OTHER_SERVER)
    server = machine.spawn_shell(f"exec {sys.executable} {source}")
    server.wait_for_output("listening")
    return server


@pytest.mark.parametrize(("agent", "flag"), [("codex", "--image"), ("opencode", "--file"), ("aider", "--read")])
def test_image_reaches_a_model_with_vision(tmp_path_factory, agent, flag):
    with create_agent_machine(tmp_path_factory.mktemp(agent), agent) as machine:
        Image.new("RGB", (32, 32), "red").save(machine.working_dir / "red.png")
        server, backend = start_other_server(machine), Backend(OTHER_URL, "coder", 32_768, has_vision=True)
        arguments = (*format_unattended_arguments(agent, PROMPT, "calc.py"), flag, "red.png")
        result = machine.shell("\n".join(format_script(AGENTS[agent], backend, arguments)), 900)
        assert "data:image/png;base64," in server.out, result
        assert agent == "codex" or re.search(r'"max_tokens": ?8192', server.out)


@pytest.mark.parametrize("agent", AGENTS)
def test_saved_server(machine, agent):
    save_settings(machine, SAVED_SETTINGS[agent])
    other = start_other_server(machine)
    try:
        run_unattended(machine, agent)
    finally:
        assert other.out == "listening\n"


@pytest.mark.parametrize("agent", sample(AGENTS, "claude", "aider", rest=pytest.mark.explore))
def test_printed_script(machine, agent):
    """The script reaches an `exo serve` that requires a key. For a model of unknown size, aider asks for diffs."""
    (keys := machine.path.parent / "keys").write_text("secret\n")
    keys.chmod(0o600)
    arguments = ("calc.py",) if agent == "aider" else format_unattended_arguments(agent, PROMPT, "calc.py")
    printed = machine.exo("launch", agent, "-m", "coder", "--print", "--api-key-file", keys, "--", *arguments).ok()
    place, serve = printed.err.partition("these settings need: ")[2].split(" && ")
    machine.shell(place).ok()
    server = machine.spawn_shell(f"exec {serve}")
    wait_until(lambda: "127.0.0.1:8000" in server.out + server.err, "the server")
    if agent == "aider":
        with closing(AgentTerminal(machine, "sh", "-c", printed.out)) as terminal:
            start_conversation(terminal, agent)
            approve(terminal, machine, "Run shell command", (FIXED, None))
            wait_for_work(terminal, machine)
    else:
        result = machine.shell(printed.out, 900).ok()
        assert read_work(machine) == (FIXED, "5\n"), result
