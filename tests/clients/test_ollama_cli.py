"""The real `ollama` program against a node's server with a tiny model from a mock Hub."""

import os
import subprocess

import pytest

from tests.support.fake_hub import SKIP_MODEL_CHECK, FakeHub, serve_hub
from tests.support.ports import free_port
from tests.support.tiny_architectures import write_tiny_model

pytestmark = [pytest.mark.slow, pytest.mark.needs("ollama"), pytest.mark.timeout(900)]
MODELFILE = '''FROM org/tiny
SYSTEM """Be brief.
Very."""
PARAMETER num_ctx 128
PARAMETER temperature 0.7
PARAMETER num_predict 8
PARAMETER seed 7
PARAMETER stop "User:"
'''


@pytest.fixture
def home(new_home, tmp_path):
    files = {path.name: path.read_bytes() for path in write_tiny_model(tmp_path / "m", "llama", narrow=True).iterdir()}
    with serve_hub(FakeHub(files=files)) as hub:
        home = new_home()
        home.environment |= SKIP_MODEL_CHECK | {"HF_ENDPOINT": hub.url}
        yield home
        home.exo("node", "stop")


def test_ollama_manages_models(home, tmp_path):
    url = f"http://127.0.0.1:{(port := free_port())}"
    assert f"serving {url}" in home.exo("node", "start", "--detach", "--listen", home.address, "--serve", port).ok().err

    def ollama(*arguments, code=0):
        result = subprocess.run(
            [os.environ["OLLAMA"], *arguments],
            env={"HOME": str(tmp_path), "OLLAMA_HOST": url},
            cwd=tmp_path,
            input="",
            capture_output=True,
            text=True,
            timeout=180,
            check=False,
        )
        assert result.returncode == code, result.stderr
        return result.stderr if code else result.stdout

    def list_names():
        return {line.split()[0] for line in ollama("list").splitlines()[1:]}

    others = list_names()
    ollama("pull", "org/tiny")
    assert "context length" in ollama("show", "org/tiny")
    (tmp_path / "Modelfile").write_text(MODELFILE)
    ollama("create", "brief")
    ollama("cp", "brief", "brief:v2")
    (tmp_path / "Copy").write_text(shown := ollama("show", "brief:v2", "--modelfile"))
    assert set(shown.splitlines()) - {""} == set(MODELFILE.splitlines())
    ollama("create", "again", "-f", "Copy")
    assert ollama("show", "again", "--modelfile") == shown
    assert list_names() - others == {"again", "brief", "brief:v2", "org/tiny"}
    (tmp_path / "Upload").write_text("FROM ./m\n")
    assert "exo models import" in ollama("create", "upload", "-f", "Upload", code=1)

    assert ollama("run", "brief:v2", "hello", "--keepalive", "30m").strip()
    [running] = ollama("ps").splitlines()[1:]
    assert "minutes from now" in running
    ollama("stop", "org/tiny")
    assert ollama("ps").splitlines()[1:] == []
    ollama("rm", "again", "brief", "brief:v2", "org/tiny")
    assert list_names() == others
