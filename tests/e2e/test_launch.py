"""`exo launch` with stand-ins for the agents. tests/clients/test_agent_*.py run the real ones."""

import signal
import sys

import pytest

AGENT = """\
import json, os, subprocess, sys, time, urllib.request
assert json.load(open(sys.argv[2]))["env"]["ANTHROPIC_BASE_URL"] == os.environ["ANTHROPIC_BASE_URL"]
if "--delete" in sys.argv:
    subprocess.run([sys.argv[-1], "delete", "coder"], check=True, capture_output=True)
body = {"model": os.environ["ANTHROPIC_MODEL"], "messages": [{"role": "user", "content": "hi"}]}
request = urllib.request.Request(os.environ["ANTHROPIC_BASE_URL"] + "/v1/messages", json.dumps(body).encode())
request.add_header("x-api-key", os.environ["ANTHROPIC_AUTH_TOKEN"])
assert os.stat(os.path.dirname(sys.argv[2])).st_mode & 0o077 == 0
with urllib.request.urlopen(request) as reply:
    text = json.load(reply)["content"][0]["text"]
context = os.environ["CLAUDE_CODE_MAX_CONTEXT_TOKENS"]
print(text, context, repr(os.environ["ANTHROPIC_API_KEY"]), sys.argv[3:], flush=True)
time.sleep(30 if "--wait" in sys.argv else 0)
sys.exit(42)
"""


@pytest.mark.long
def test_launch_places_the_model_and_runs_the_agent(new_home, script, tmp_path):
    home, path = new_home(), str(tmp_path)
    home.exo("launch", "claude", "-m", "coder", PATH=path).failed(3, "claude is not installed", "npm install")
    home.exo("launch", "vim").failed(2, "claude, codex, opencode, aider")
    (tmp_path / "claude").write_text(f"#!{sys.executable}\n{AGENT}")
    (tmp_path / "claude").chmod(0o755)
    home.exo("launch", "claude", PATH=path).failed(2, "--model is required")
    assert "model_context_window=65536" in home.exo("launch", "codex", "-m", "coder", "--print").ok().out
    home.exo("launch", "claude", "-m", "coder", "--continue").failed(2, "exo launch claude -m coder -- --continue")
    assert home.show() is None, "nothing above may start a node"

    home.start(engine=script("token hello"))
    home.exo("launch", "claude", "-m", "coder", "--context", 8192, PATH=path).failed(2, "needs at least 40960")
    environment = {"PATH": path, "ANTHROPIC_API_KEY": "real", "http_proxy": f"http://127.0.0.1:{home.port + 3}"}
    result = home.exo("launch", "claude", "-m", "coder", "--", "-m", "a b", "--help", **environment)
    assert (result.code, result.out) == (42, "hello 65536 '' ['-m', 'a b', '--help']\n"), result
    assert "exo node restart --save-prefixes" in result.err
    running = home.spawn("launch", "claude", "--context", 1000, "--", "--wait", PATH=path)
    running.wait_for_output("hello 65536")
    running.process.send_signal(signal.SIGINT)  # The agent decides what Ctrl-C does.
    running.process.send_signal(signal.SIGTERM)
    assert running.wait().code == 128 + signal.SIGTERM
    assert len(home.call("instances")["items"]) == 1
    result = home.exo("launch", "claude", "--", "--delete", home.program, PATH=path)
    assert result.out.startswith("hello"), "the model must be placed again"
    assert "--save-prefixes" not in result.err
    assert [item["context_tokens"] for item in home.call("instances")["items"]] == [65536]
    home.exo("delete", "coder").ok()
    home.exo("place", "coder", "--context", 81_920).ok()
    assert home.exo("launch", "claude", "--", "--delete", home.program, PATH=path).out.startswith("hello 81920")
    assert [item["context_tokens"] for item in home.call("instances")["items"]] == [81_920], "as the agent was told"


PROGRAM = """\
import os, subprocess, sys
import anthropic, ollama, openai
assert "users-own" not in str(os.environ)
assert (os.environ["EXO_CONTEXT_TOKENS"], os.environ["EXO_OUTPUT_TOKENS"]) == ("65536", "16384")
messages = [{"role": "user", "content": "hi"}]
print(openai.chat.completions.create(model=os.environ["OPENAI_MODEL"], messages=messages).choices[0].message.content)
claude, model = anthropic.Anthropic(), os.environ["ANTHROPIC_MODEL"]
print(claude.messages.create(model=model, messages=messages, max_tokens=9).content[0].text)
print(ollama.chat(os.environ["OLLAMA_MODEL"], messages).message.content)
del os.environ["OLLAMA_API_KEY"]
assert ollama.Client().list().models
claude.messages.count_tokens(model=model, messages=messages)
subprocess.run([sys.argv[1], "chat", "-m", "coder", "not this launch's"], check=True, capture_output=True)
sys.exit(42)
"""


@pytest.mark.long
def test_launch_runs_any_command_and_counts_only_its_requests(new_home, script):
    home = new_home()
    home.exo("launch", "vim", "--", "a").failed(2, "exo launch -- vim a")
    home.exo("launch", "--", "sh", "-c", "a b").failed(2, "exo launch -m MODEL -- sh -c 'a b'")
    home.exo("launch", "-m", "coder", "--", "./absent").failed(3, "./absent is not an executable file")
    assert "model_context_window" in home.exo("launch", "-m", "coder", "--print", "--", "codex").ok().out

    home.start(engine=script("token hello"))
    urls = ("OPENAI_BASE_URL", "OPENAI_API_BASE", "ANTHROPIC_BASE_URL", "OLLAMA_HOST")
    keys = ("OPENAI_API_KEY", "OPENAI_ADMIN_KEY", "ANTHROPIC_API_KEY", "ANTHROPIC_AUTH_TOKEN", "OLLAMA_API_KEY")
    environment = {
        **dict.fromkeys(urls, f"http://127.0.0.1:{home.port + 3}/users-own"),
        **dict.fromkeys(keys, "users-own"),
        **dict.fromkeys(("OPENAI_CUSTOM_HEADERS", "ANTHROPIC_CUSTOM_HEADERS"), "Authorization: Bearer users-own"),
        "AZURE_OPENAI_ENDPOINT": f"http://127.0.0.1:{home.port + 3}",
    }
    result = home.exo("launch", "-m", "coder", "--", sys.executable, "-c", PROGRAM, home.program, **environment)
    assert (result.code, result.out) == (42, "hello\n" * 3), result
    assert "exo: 3 requests took" in result.err
    result = home.exo("launch", "--", "sh", "-c", 'echo "$@"; kill -TERM $$', "sh", "--", "--help")
    assert (result.code, result.out, "took" in result.err) == (128 + signal.SIGTERM, "-- --help\n", False), result


PICTURE_SENDER = """\
import json, os, urllib.error, urllib.request
picture = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "YQ=="}}
body = {"model": os.environ["ANTHROPIC_MODEL"], "messages": [{"role": "user", "content": [picture]}]}
request = urllib.request.Request(os.environ["ANTHROPIC_BASE_URL"] + "/v1/messages", json.dumps(body).encode())
request.add_header("x-api-key", os.environ.get("ANTHROPIC_AUTH_TOKEN") or os.environ["ANTHROPIC_API_KEY"])
try:
    print(urllib.request.urlopen(request).status)
except urllib.error.HTTPError as error:
    print(error.code)
"""


@pytest.mark.long
def test_only_an_agent_gets_an_answer_about_a_picture_that_the_model_cannot_see(new_home, script, tmp_path):
    home = new_home()
    home.start(engine=script("token hello"))
    for name, status in (("app", "400\n"), ("claude", "200\n")):
        (tmp_path / name).write_text(f"#!{sys.executable}\n{PICTURE_SENDER}")
        (tmp_path / name).chmod(0o755)
        assert home.exo("launch", "-m", "coder", "--", tmp_path / name).ok().out == status
