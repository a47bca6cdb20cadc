"""Code that comes with a model: it runs where the node trusts it, and nowhere else."""

import json
import re

import pytest

from exo_cli.engine.core.models.weight_files import TRUST
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.loader import open_folder
from exo_cli.engine.inference.text.tokenizer import open_vocabulary
from tests.engine.inference.tiny_models import CONFIGS, give_own_code, write_model


@pytest.fixture
def folder(tmp_path):
    return give_own_code(write_model(tmp_path / "own", "llama"))


def test_it_is_refused_in_one_line_that_names_the_option(folder):
    for open_it in (lambda: open_folder(folder, folder), lambda: open_vocabulary(folder, CONFIGS["llama"])):
        with pytest.raises(EngineError, match=rf"^own brings [^\n]* {re.escape(TRUST)}$"):
            open_it()


@pytest.mark.parametrize("name", ["../evil.py", "/tmp/evil.py", "evil/repository--evil.Model", ".evil.py"])
def test_code_from_elsewhere_is_refused_whoever_is_trusted(folder, name):
    (folder / "config.json").write_text(json.dumps(CONFIGS["llama"] | {"model_file": name}))
    with pytest.raises(EngineError, match="not its own"):
        open_folder(folder, folder, trusts_code=True)
    config = {"auto_map": {"AutoConfig": name}}
    with pytest.raises(EngineError, match="not its own"):
        open_vocabulary(folder, config, trusts_code=True)


def test_a_model_with_code_of_its_own_is_of_no_family(folder):
    assert not open_folder(folder, folder, trusts_code=True).known


@pytest.mark.long
def test_a_tokenizer_of_its_own_is_used(folder, monkeypatch, tmp_path):
    monkeypatch.setenv("HF_MODULES_CACHE", str(tmp_path / "modules"))
    vocabulary = open_vocabulary(folder, CONFIGS["llama"], trusts_code=True)
    text = vocabulary.stream()
    said = [text.add(token) for token in vocabulary.prompt((ChatMessage(role="user", content="hello"),))]
    assert "".join(said) == "[USER]HELLO[ASSISTANT]"
