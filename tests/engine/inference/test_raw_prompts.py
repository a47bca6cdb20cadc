"""Raw completions bypass the chat template and output parsing."""

import json

import pytest
from tokenizers import Tokenizer
from tokenizers.processors import TemplateProcessing

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference import TextDelta
from exo_cli.engine.inference.mlx.generation.request import Request
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from tests.engine.inference.tiny_models import CONFIGS, write_tokenizer


@pytest.fixture(params=["llama", pytest.param("unlisted", marks=pytest.mark.long)])
def model_tokenizer(tmp_path, request):
    """A tokenizer that prepends a BOS token, loaded natively or through mlx-lm."""
    write_tokenizer(tmp_path)
    tokenizer = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    tokenizer.post_processor = TemplateProcessing(single="<end> $A", special_tokens=[("<end>", 255)])
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    settings = json.loads((tmp_path / "tokenizer_config.json").read_text())
    overrides = {"bos_token": "<end>", "chat_template": settings["chat_template"] + "{# supports </think> #}"}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings | overrides))
    return load_tokenizer(tmp_path, {**CONFIGS["llama"], "model_type": request.param})


def make_raw_params(text):
    return ChatParams(messages=(ChatMessage(role="user", content=text),), raw=True)


def test_raw_prompt_gets_single_bos_and_no_template(model_tokenizer):
    for text in ("hi", "<end>hi"):
        request = Request("t", make_raw_params(text), lambda: False, model_tokenizer, 100)
        assert request.prompt == [255, *model_tokenizer.encode("hi")]
    assert len(model_tokenizer.encode("hi")) == 2


def test_raw_output_is_not_parsed(model_tokenizer):
    request, text = Request("t", make_raw_params("<think>"), lambda: False, model_tokenizer, 100), "a<think>b</think>c"
    deltas = [delta for token in model_tokenizer.encode(text) for delta in request.append_token(token)]
    assert (
        "".join(output.text for output in [*deltas, *request.finish("stop")] if isinstance(output, TextDelta)) == text
    )
    assert {output.kind for output in deltas} == {"text"}
