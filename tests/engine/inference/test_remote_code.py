"""Code that comes with a model: it runs where the node trusts it, and nowhere else."""

import json
import re

import pytest

from exo_cli.engine.core.models.weight_files import TRUST_REMOTE_CODE_FLAG
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.loader import open_model_directory
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from tests.engine.inference.tiny_models import CONFIGS, give_own_code, write_model


@pytest.fixture
def folder(tmp_path):
    return give_own_code(write_model(tmp_path / "own", "llama"))


def test_it_is_refused_in_one_line_that_names_the_option(folder):
    for open_it in (lambda: open_model_directory(folder, folder), lambda: load_tokenizer(folder, CONFIGS["llama"])):
        with pytest.raises(EngineError, match=rf"^own brings [^\n]* {re.escape(TRUST_REMOTE_CODE_FLAG)}$"):
            open_it()


@pytest.mark.parametrize("name", ["../evil.py", "/tmp/evil.py", "evil/repository--evil.Model", ".evil.py"])
def test_code_from_elsewhere_is_refused_whoever_is_trusted(folder, name):
    (folder / "config.json").write_text(json.dumps(CONFIGS["llama"] | {"model_file": name}))
    with pytest.raises(EngineError, match="not its own"):
        open_model_directory(folder, folder, trusts_code=True)
    config = {"auto_map": {"AutoConfig": name}}
    with pytest.raises(EngineError, match="not its own"):
        load_tokenizer(folder, config, trusts_code=True)


def test_a_model_with_code_of_its_own_is_of_no_family(folder):
    assert not open_model_directory(folder, folder, trusts_code=True).is_native


@pytest.mark.long
def test_a_tokenizer_of_its_own_is_used(folder, monkeypatch, tmp_path):
    monkeypatch.setenv("HF_MODULES_CACHE", str(tmp_path / "modules"))
    vocabulary = load_tokenizer(folder, CONFIGS["llama"], trusts_code=True)
    text = vocabulary.create_detokenizer()
    said = [
        text.add_token(token) for token in vocabulary.apply_chat_template((ChatMessage(role="user", content="hello"),))
    ]
    assert "".join(said) == "[USER]HELLO[ASSISTANT]"
