"""Texts that a model goes on with as they are: no template is put around them, and no mark in the answer counts."""

import json
from pathlib import Path

import pytest
from tokenizers import Tokenizer
from tokenizers.processors import TemplateProcessing

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.inference import EngineConfig, EngineError, TextDelta
from exo_cli.engine.inference.llamacpp.engine import LlamaCppEngine
from exo_cli.engine.inference.mlx.request import Request
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from tests.engine.inference.tiny_models import CONFIGS, write_tokenizer
from tests.engine.runner.child_harness import an_instance


@pytest.fixture(params=["llama", pytest.param("not in the table", marks=pytest.mark.long)])
def vocabulary(tmp_path, request):
    """One whose model wants a mark before everything, made in each of the two ways."""
    write_tokenizer(tmp_path)
    tokenizer = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    tokenizer.post_processor = TemplateProcessing(single="<end> $A", special_tokens=[("<end>", 255)])
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    settings = json.loads((tmp_path / "tokenizer_config.json").read_text())
    more = {"bos_token": "<end>", "chat_template": settings["chat_template"] + "{# it may write </think> #}"}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings | more))
    return load_tokenizer(tmp_path, {**CONFIGS["llama"], "model_type": request.param})


def asking(text):
    return ChatParams(messages=(ChatMessage(role="user", content=text),), raw=True)


def test_it_gets_one_mark_before_it_and_nothing_else(vocabulary):
    for text in ("hi", "<end>hi"):
        request = Request("t", asking(text), lambda: False, vocabulary, 100)
        assert request.prompt == [255, *vocabulary.encode("hi")]
    assert len(vocabulary.encode("hi")) == 2


def test_what_follows_is_told_as_it_is(vocabulary):
    request, said = Request("t", asking("<think>"), lambda: False, vocabulary, 100), "a<think>b</think>c"
    made = [each for token in vocabulary.encode(said) for each in request.append_token(token)]
    assert "".join(piece.text for piece in [*made, *request.finish("stop")] if isinstance(piece, TextDelta)) == said
    assert {piece.kind for piece in made} == {"text"}


def test_where_a_template_cannot_be_left_out_it_is_refused():
    instance = an_instance("llamacpp", context=100)
    engine = LlamaCppEngine(EngineConfig(instance, instance.shards[0], 1, "auto", Path()), "")
    with pytest.raises(EngineError, match="takes no raw text: place it with --engine mlx") as refused:
        engine.begin("t", asking("hi"), lambda: False)
    assert refused.value.code == "unsupported"
