"""The real `ollama` program, if it is on PATH, against `exo serve` with a tiny model from a mock Hub."""

import shutil
import subprocess

import pytest

from tests.e2e.cluster import wait_until
from tests.support.fake_hub import SKIP_MODEL_CHECK, FakeHub, serve_hub
from tests.support.tiny_architectures import write_tiny_model

OLLAMA = shutil.which("ollama")


@pytest.mark.skipif(OLLAMA is None, reason="needs the ollama program")
def test_ollama_manages_a_model(new_home, tmp_path):
    files = {path.name: path.read_bytes() for path in write_tiny_model(tmp_path / "m", "llama", narrow=True).iterdir()}
    with serve_hub(FakeHub(files=files)) as hub:
        home = new_home()
        home.environment |= SKIP_MODEL_CHECK | {"HF_ENDPOINT": hub.url}
        home.start()
        server = home.spawn("serve", "--listen", "127.0.0.1:0", "--auto-place")
        url = wait_until(lambda: server.err.partition("serving ")[2].partition("/v1\n")[0], "the server address", 60)

        def ollama(*arguments):
            environment = {"HOME": str(tmp_path), "OLLAMA_HOST": url}
            result = subprocess.run(
                [OLLAMA, *arguments],
                env=environment,
                input="",
                capture_output=True,
                text=True,
                timeout=180,
                check=False,
            )
            assert result.returncode == 0, result.stderr
            return result.stdout

        def list_names():
            return {line.split()[0] for line in ollama("list").splitlines()[1:]}

        others = list_names()
        ollama("pull", "org/tiny")
        assert "context length" in ollama("show", "org/tiny")
        home.exo("models", "add", "brief", "--from", "org/tiny", "--context", 64).ok()
        assert list_names() - others == {"brief", "org/tiny"}
        assert ollama("run", "brief", "hello", "--keepalive", "30m").strip()
        [running] = ollama("ps").splitlines()[1:]
        assert "minutes from now" in running
        ollama("stop", "org/tiny")
        assert ollama("ps").splitlines()[1:] == []
        home.exo("models", "rm", "brief").ok()
        ollama("rm", "org/tiny")
        assert list_names() == others
