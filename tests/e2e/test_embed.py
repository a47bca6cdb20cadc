"""`exo embed` on a real node with a tiny model."""

import json
import subprocess

import numpy as np
import pytest

from tests.models.embedding_reference import DATA, TINY_TEXTS, load_reference

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def home(new_home):
    home = new_home()
    home.start()
    home.exo("models", "import", DATA / "bert", "tiny").ok()
    home.exo("embed", "-m", "tiny", "a").ok()
    return home


def test_lines_are_embedded_in_order(home):
    result = home.exo("embed", "--truncate", stdin="\n\n".join(TINY_TEXTS * 75)).ok()
    rows = [json.loads(line) for line in result.out.splitlines()]
    assert [(row["line"], row["text"]) for row in rows] == list(zip(range(1, 600, 2), TINY_TEXTS * 75, strict=True))
    np.testing.assert_allclose([row["embedding"] for row in rows], load_reference("bert") * 75, atol=1e-5)
    assert [row["truncated"] for row in rows] == [False, False, False, True] * 75
    assert "truncated 75" in result.err


def test_open_pipe_gets_each_result_and_error_at_once(home):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([home.program, "embed"], env=home.environment, text=True, **pipes) as process:
        for text in TINY_TEXTS[:3]:
            print(text, file=process.stdin, flush=True)
            assert json.loads(process.stdout.readline())["text"] == text
        print(TINY_TEXTS[3], file=process.stdin, flush=True)
        assert process.wait(60) == 2
        assert "exceeds the context length of 70" in process.stderr.read()
    assert TINY_TEXTS[3][:20] not in home.exo("state").ok().out


def test_bad_requests(home):
    home.exo("embed", "a", "--dimensions", 9).failed(2, "the model has 8")
    home.exo("embed", stdin="\n").failed(2, "no input")
    home.exo("chat", "-m", DATA / "qwen3", "hi").failed(2, "does not support text generation")
