"""Conversations and presets as a user meets them: SmolLM2-135M at a terminal of 80 columns."""

import json
import re
import shlex

import httpx
import pexpect
import pyte
import pytest

from tests.e2e.cluster import wait_until
from tests.e2e.http_server import start_server
from tests.engine.inference.llamacpp_env import require_llamacpp_env
from tests.support.tiers import sample

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
ENGINES = ("mlx", "llamacpp")
COLUMNS, N_TURNS = 80, 80
MODELFILE = '''FROM {model}
SYSTEM """You tell stories.
Begin with "Once"."""
PARAMETER num_ctx 1024
PARAMETER temperature 1
PARAMETER repeat_penalty 1.1
PARAMETER repeat_last_n -1
PARAMETER num_predict 40
PARAMETER seed 7
PARAMETER stop "."
MESSAGE user Who is the hero?
MESSAGE assistant A fox called Miso
'''


class Terminal:
    """A shell command line on a pseudo-terminal."""

    def __init__(self, home, directory, line):
        path = f"{home.program.parent}:{home.environment['PATH']}"
        environment = home.environment | {"TERM": "xterm", "PATH": path}
        self._screen = pyte.Screen(COLUMNS, 200)
        self._stream = pyte.Stream(self._screen)
        self.child = pexpect.spawn(
            "bash", ["-c", line], cwd=directory, env=environment, dimensions=(200, COLUMNS), encoding="utf-8"
        )
        self._screen.write_process_input = self.child.send

    def read(self):
        while self.child.expect([r"(?s).+", pexpect.TIMEOUT, pexpect.EOF], timeout=0.05) == 0:
            self._stream.feed(self.child.after)
        return "\n".join(line.rstrip() for line in self._screen.display).rstrip()

    def press(self, keys, pattern):
        """Type `keys`, and wait until the screen ends with `pattern`."""
        self.child.send(keys)
        wait_until(lambda: re.search(rf"(?s){pattern}\Z", self.read()), f"{pattern!r} on the screen", 180)

    def finish(self, code=0):
        wait_until(lambda: (self.read(), not self.child.isalive())[1], "the command to exit", 180)
        print(screen := self.read())
        assert self.child.exitstatus == code
        return screen


@pytest.fixture
def setup(engine, new_home, model_cache, tmp_path):
    """A home with the preset `story:v2`, and a function that starts a command line at a terminal."""
    home, terminals = new_home(), []
    if engine == "llamacpp":
        model = model_cache.gguf("135m", "Q4_K_M")
        home.environment |= require_llamacpp_env()
    else:
        model = model_cache.checkpoint("135m")
    (tmp_path / "Modelfile").write_text(MODELFILE.format(model=model))

    def start(line):
        print(f"$ {line}")
        terminals.append(Terminal(home, tmp_path, line))
        return terminals[-1]

    home.start("--engine", engine)
    assert start("exo create story:v2").finish() == "story:v2"
    yield home, model, start
    print(terminals[-1].read())
    for terminal in terminals:
        terminal.child.close(force=True)
    home.close()


@pytest.mark.parametrize("engine", sample(ENGINES, "mlx", rest=pytest.mark.explore))
def test_conversations(setup):
    home, model, start = setup
    start(f"exo cp {shlex.quote(str(model))} plain:latest").finish()
    start("exo chat -m plain:latest --temperature 0 --max-tokens 20 'My cat is called Miso.'").finish()
    start("exo chat -m story:v2 'A script asks.' < /dev/null > /dev/null 2>&1").finish()
    screen = start("exo chat -c 'What is my cat called?'").finish()
    recap, answer = screen.split("  assistant: ")
    assert ("user: My cat is called Miso." in recap, "temperature=0" in recap) == (True, True)
    assert "Miso" in answer.partition("\n")[2]

    session = start("echo 'in 900 words' | exo chat -m plain -i --raw --seed 1 'Write a story'")
    session.press("", r"lists commands\n.{40,}")
    for _ in range(60):
        session.child.sendintr()
        session.read()
    session.press("/set parameter num_predict 3\r", "set to 3\n>")
    session.press("Write another story\r", r"stopped at 3 tokens.*\n>")
    session.press("/set parameter top_k 1\r", "set to 1\n>")
    session.press("/save pirate\r", "/load pirate\n>")
    session.child.sendeof()
    session.finish()
    assert "top_k=1 max_tokens=3" in start("exo chat -c Again").finish()
    assert "/load pirate" in start("exo run pirate").finish(3)
    assert home.find_files_containing(b"A script asks") == []


@pytest.mark.parametrize("engine", sample(ENGINES, "mlx", rest=pytest.mark.explore))
def test_a_chat_outlives_its_context(setup):
    home, model, _ = setup
    home.exo("place", model, "--context", 512, seconds=180).ok()
    arguments = ["chat", "--max-tokens=4", "--temperature=0", "-o", "jsonl"]
    prompts = [f"What is {turn} + 1?" for turn in range(N_TURNS)]
    usages = []
    environment = home.environment | {"TERM": "dumb"}
    with pexpect.spawn(str(home.program), arguments, env=environment, encoding="utf-8", timeout=120) as chat:
        chat.delaybeforesend = None
        for prompt in prompts:
            chat.sendline(prompt)
            assert chat.expect([r'(\{"object"[^\n]*"usage"[^\n]*)\n', '"error"']) == 0
            usages.append(json.loads(chat.match[1])["usage"])
            chat.expect_exact("> ")
    messages = home.exo("history", "show", "-o", "json").ok().item["messages"]
    assert [message["content"] for message in messages[::2]] == prompts
    n_hits = sum(2 * usage["cached_tokens"] > usage["prompt_tokens"] for usage in usages)
    assert n_hits >= 0.8 * N_TURNS
    assert min(usage["prompt_tokens"] for usage in usages[20:]) > 512 // 3, "a step leaves the recent turns"


@pytest.mark.parametrize("engine", sample(ENGINES, "llamacpp", rest=pytest.mark.explore))
def test_presets(setup, tmp_path):
    home, _, start = setup
    start(
        "exo show story:v2 --modelfile > M && exo create copy:latest -f M && exo show copy --modelfile | cmp M"
    ).finish()
    assert start("exo show copy:latest --system").finish() == 'You tell stories.\nBegin with "Once".'
    (tmp_path / "Bad").write_text("FROM copy\nPARAMETER temperature 0,5\n")
    assert start("exo create bad -f Bad").finish(12).startswith("error: Bad:2: temperature")

    home.exo("place", "copy", "--context", 512, seconds=180).ok()
    prompt = "Tell me about the hero."
    result = home.exo("chat", "-m", "story:v2", prompt, "-o", "json", seconds=180).ok().item
    wait_until(
        lambda: [item["context_tokens"] for item in home.call("instances")["items"]] == [1024], "the resized replica"
    )
    assert (result["seed"], result["stopped_by"]) == (7, ".")
    # On llama.cpp, a cache hit can change the sampled text, so the comparison starts with the second request.
    expected = home.exo("chat", "-m", "story:v2", prompt).ok().out.strip()
    print(expected)

    for name in ("cold.jsonl", "out.jsonl"):  # Other requests do not share a chat's prefix.
        home.exo("batch", "-", "-m", "story:v2", "--out", tmp_path / name, stdin=prompt).ok()
    answers = {"batch": json.loads((tmp_path / "out.jsonl").read_text())["output"]}
    url = start_server(home)
    messages = [{"role": "user", "content": prompt}]
    with httpx.Client(base_url=url, timeout=120, trust_env=False) as client:
        for model in ("story:v2", "copy:latest"):

            def post(path, model=model, **fields):
                return client.post(path, json={"model": model, "stream": False, **fields}).raise_for_status().json()

            answers |= {
                f"{model} ollama": post("/api/chat", messages=messages)["message"]["content"],
                f"{model} generate": post("/api/generate", prompt=prompt)["response"],
                f"{model} openai": post("/v1/chat/completions", messages=messages)["choices"][0]["message"]["content"],
                f"{model} responses": post("/v1/responses", input=prompt)["output"][0]["content"][0]["text"],
                f"{model} anthropic": post("/v1/messages", messages=messages, max_tokens=40)["content"][0]["text"],
            }
            assert "completion" in post("/api/show")["capabilities"]
            assert client.get(f"/v1/models/{model}").status_code == 200
        assert {"story:v2", "copy"} <= {item["name"] for item in client.get("/api/tags").json()["models"]}
        choices = post("/v1/chat/completions", messages=messages, n=3)["choices"]
    assert {name: text.strip() for name, text in answers.items()} == dict.fromkeys(answers, expected)
    assert len({choice["message"]["content"] for choice in choices}) > 1

    (tmp_path / "models.toml").write_text('[models."story:v2"]\n')
    for command in (
        "wait story:v2", "runners why story:v2", "models path story:v2", "pull story:v2", "ps story:v2",
        "apply -f models.toml", "replay --why story:v2", "stop story:v2", "rm story:v2 copy:latest",
    ):  # fmt: skip
        start(f"exo {command}").finish()
