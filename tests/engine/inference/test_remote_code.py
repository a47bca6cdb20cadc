"""Code shipped with a model runs only on nodes that trust remote code."""

import json
import re

import pytest

from exo_cli.engine.core.models.weight_files import TRUST_REMOTE_CODE_FLAG
from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.loading.loader import open_model_directory
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from tests.engine.inference.tiny_models import CONFIGS, add_remote_code
from tests.support.tiny_architectures import write_tiny_model


@pytest.fixture
def folder(tmp_path):
    return add_remote_code(write_tiny_model(tmp_path / "custom", "llama", narrow=True))


def test_untrusted_remote_code_error_names_flag(folder):
    for load in (lambda: open_model_directory(folder, folder), lambda: load_tokenizer(folder, CONFIGS["llama"])):
        with pytest.raises(
            EngineError, match=rf"^custom requires remote code, [^\n]* {re.escape(TRUST_REMOTE_CODE_FLAG)}$"
        ):
            load()


@pytest.mark.parametrize("name", ["../evil.py", "/tmp/evil.py", "evil/repository--evil.Model", ".evil.py"])
def test_code_outside_model_directory_is_rejected_even_when_trusted(folder, name):
    (folder / "config.json").write_text(json.dumps(CONFIGS["llama"] | {"model_file": name}))
    with pytest.raises(EngineError, match="references code outside its directory"):
        open_model_directory(folder, folder, trusts_code=True)
    config = {"auto_map": {"AutoConfig": name}}
    with pytest.raises(EngineError, match="references code outside its directory"):
        load_tokenizer(folder, config, trusts_code=True)


def test_remote_code_model_is_not_native(folder):
    assert not open_model_directory(folder, folder, trusts_code=True).is_native


@pytest.mark.long
def test_trusted_custom_tokenizer_is_used(folder, monkeypatch, tmp_path):
    monkeypatch.setenv("HF_MODULES_CACHE", str(tmp_path / "modules"))
    tokenizer = load_tokenizer(folder, CONFIGS["llama"], trusts_code=True)
    detokenizer = tokenizer.create_detokenizer()
    pieces = [
        detokenizer.add_token(token)
        for token in tokenizer.apply_chat_template((ChatMessage(role="user", content="hello"),))
    ]
    assert "".join(pieces) == "[USER]HELLO[ASSISTANT]"
