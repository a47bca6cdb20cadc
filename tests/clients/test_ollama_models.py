"""Models that the real `ollama create` made get the same prompts and limits in exo as in Ollama."""

import json
import os
import subprocess
import urllib.request
from contextlib import suppress

import pytest

from tests.e2e.cluster import wait_until
from tests.e2e.http_server import start_server
from tests.models.model_cache import ModelCache
from tests.support.ports import free_port

pytestmark = [pytest.mark.slow, pytest.mark.needs("ollama"), pytest.mark.timeout(900)]
PIRATE = """FROM base
SYSTEM You are a pirate named Jack.
PARAMETER temperature 0
PARAMETER num_predict 3
PARAMETER num_ctx 1024
MESSAGE user Who are you?
MESSAGE assistant Jack the pirate, arr!
"""
QUESTION = [{"role": "user", "content": "Who are you?"}]


def post(url, **body):
    request = urllib.request.Request(url, json.dumps(body).encode(), {"content-type": "application/json"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=300) as reply:
        return json.load(reply)


@pytest.fixture
def ollama(tmp_path):
    """Run Ollama's server, and return its URL and a function that creates a model."""
    url = f"http://127.0.0.1:{free_port()}"
    environment = {"HOME": str(tmp_path), "OLLAMA_HOST": url, "OLLAMA_NO_CLOUD": "1"}

    def run(*arguments):
        subprocess.run([os.environ["OLLAMA"], *arguments], env=environment, cwd=tmp_path, timeout=180, check=True)

    def create(name, modelfile):
        (tmp_path / "Modelfile").write_text(modelfile)
        run("create", name)

    def is_up():
        with suppress(subprocess.CalledProcessError):
            run("list")
            return True
        return False

    with subprocess.Popen([os.environ["OLLAMA"], "serve"], env=environment) as server:
        try:
            wait_until(is_up, "Ollama")
            yield url, create
        finally:
            server.terminate()


def test_created_models_keep_their_settings(ollama, new_home, tmp_path):
    ollama_url, create = ollama
    create("base", f"FROM {ModelCache().gguf('135m', 'Q8_0').resolve()}")
    create("pirate", PIRATE)
    create("french", 'FROM base\nTEMPLATE "Translate to French: {{ .Prompt }}"')
    home = new_home()
    home.environment["OLLAMA_MODELS"] = str(tmp_path / ".ollama/models")
    home.start()
    url = start_server(home, "--auto-place")

    def ask(server_url, model):
        reply = post(f"{server_url}/api/chat", model=model, messages=QUESTION, stream=False)
        return reply["message"]["content"], reply["prompt_eval_count"], reply["eval_count"]

    text, n_prompt_tokens, n_tokens = ask(url, "pirate")
    assert ask(ollama_url, "pirate")[1:] == (n_prompt_tokens, n_tokens)
    assert (
        post(f"{url}/v1/chat/completions", model="pirate", messages=QUESTION)["usage"]["prompt_tokens"]
        == n_prompt_tokens
    )
    assert post(f"{url}/api/show", model="pirate")["system"] == "You are a pirate named Jack."
    assert home.exo("show", "pirate", "--system").ok().out == "You are a pirate named Jack.\n"
    assert home.exo("chat", "-m", "pirate", "Who are you?").ok().out.strip() == text.strip()
    batch = ("batch", "-", "--out", tmp_path / "out", "-m", "pirate")
    home.exo(*batch, stdin="Who are you?").ok()
    assert json.loads((tmp_path / "out").read_text())["output"] == text
    assert ask(url, "base")[1] < n_prompt_tokens
    home.exo("chat", "-m", "french", "hi").failed(9, "runs only in Ollama", "TEMPLATE")

    create("pirate", PIRATE.replace("a pirate named", "a very old pirate named"))
    assert ask(url, "pirate")[1] == n_prompt_tokens + 2
    assert "already done" not in home.exo(*batch, stdin="Who are you?").ok().err
