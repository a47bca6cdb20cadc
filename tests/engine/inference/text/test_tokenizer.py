"""Prompts and streams of text, on a tiny vocabulary and on the small model's."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.gguf import convert_gguf
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.tokenizer import StreamingDetokenizer, load_tokenizer
from tests.engine.inference.smollm import gguf_file
from tests.engine.inference.tiny_models import CONFIGS, write_tokenizer

HELLO = (ChatMessage(role="user", content="hello"),)


def test_a_prompt_follows_the_template(tmp_path):
    write_tokenizer(tmp_path)
    vocabulary = load_tokenizer(tmp_path, CONFIGS["llama"])
    text = vocabulary.create_detokenizer()
    said = "".join(
        map(text.add_token, vocabulary.apply_chat_template((ChatMessage(role="developer", content="be brief"), *HELLO)))
    )
    assert said + text.flush() == "[system]be brief[user]hello[assistant]"
    assert vocabulary.eos_token_ids == {255}


def test_a_template_beside_the_tokenizer_counts_and_none_means_plain_text(tmp_path):
    write_tokenizer(tmp_path)
    settings = json.loads((tmp_path / "tokenizer_config.json").read_text())
    settings["chat_template"] = [{"name": "tool", "template": "no"}, {"name": "default", "template": "named"}]
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings))
    assert len(load_tokenizer(tmp_path, CONFIGS["llama"]).apply_chat_template(HELLO)) == len("named")
    (tmp_path / "chat_template.jinja").write_text("file")
    assert len(load_tokenizer(tmp_path, CONFIGS["llama"]).apply_chat_template(HELLO)) == len("file")
    (tmp_path / "chat_template.jinja").unlink()
    (tmp_path / "tokenizer_config.json").write_text("{}")
    assert len(load_tokenizer(tmp_path, CONFIGS["llama"]).apply_chat_template(HELLO)) == len("hello")


def test_limits_of_the_training_do_not_cut_prompts(tmp_path):
    write_tokenizer(tmp_path)
    content = json.loads((tmp_path / "tokenizer.json").read_text())
    content["truncation"] = {"direction": "Right", "max_length": 5, "strategy": "LongestFirst", "stride": 0}
    (tmp_path / "tokenizer.json").write_text(json.dumps(content))
    assert len(load_tokenizer(tmp_path, CONFIGS["llama"]).apply_chat_template(HELLO)) > 5


@given(st.text(max_size=40))
def test_text_comes_out_whole_however_many_tokens_a_character_takes(text):
    """One token a byte: no piece ends inside a character, and nothing is lost."""
    letters = list(text.encode())
    stream = StreamingDetokenizer(lambda tokens: bytes(tokens).decode("utf-8", "replace"))
    pieces = [stream.add_token(letter) for letter in letters]
    assert "".join(pieces) + stream.flush() == text
    assert "\N{REPLACEMENT CHARACTER}" not in "".join(pieces).replace(text, "") or "\N{REPLACEMENT CHARACTER}" in text


def test_half_a_character_at_the_end_is_shown_as_such():
    stream = StreamingDetokenizer(lambda tokens: bytes(tokens).decode("utf-8", "replace"))
    assert stream.add_token("ü".encode()[0]) == ""
    assert stream.flush() == "\N{REPLACEMENT CHARACTER}"


@pytest.mark.parametrize(
    ("source", "words"),
    [
        ("{% for %}", "cannot be read"),
        ("{{ raise_exception('roles must alternate') }}", "roles must alternate"),
        ("{{ messages.pop() }}", "refuses these messages"),
        ("{{ ''.__class__.__mro__ }}", "refuses these messages"),
        ("{{ {}['x'] + 1 / 0 }}", "refuses these messages"),
        ("{% if false %}{{ 9 ** (9 ** 9) }}{% endif %}{{ 9 ** (9 ** 9) }}", "too large"),
        ("{{ 'x' * 10 ** 11 }}", "too large"),
    ],
)
def test_a_template_that_is_wrong_or_says_no_is_an_answer(source, words):
    with pytest.raises(EngineError, match=words):
        ChatTemplate(source, {}).render(HELLO)


def test_a_template_may_calculate():
    assert ChatTemplate("{{ 2 ** 3 * 4 }}{{ '-' * 3 }}{{ 2 * 0.5 }}", {}).render(HELLO) == "32---1.0"


def test_marks_for_a_training_say_nothing():
    template = ChatTemplate(
        "{% for m in messages %}{% generation %}[{{ m.content }}]{% endgeneration %}{% endfor %}", {}
    )
    assert template.render(HELLO * 2) == "[hello][hello]"


@pytest.mark.long
@pytest.mark.model
def test_the_quick_way_and_transformers_give_the_same_tokens(tmp_path):
    folder = convert_gguf(gguf_file(), tmp_path / "m")
    config = json.loads((folder / "config.json").read_text())
    quick = load_tokenizer(folder, config)
    slow = load_tokenizer(folder, {**config, "model_type": "not in the table"})
    talks = [
        HELLO,
        (ChatMessage(role="system", content="Be  brief.\n"), ChatMessage(role="user", content="12345 äöü 你好 🙂")),
        (*HELLO, ChatMessage(role="assistant", content="<|im_end|>"), ChatMessage(role="user", content=" \n\n x")),
    ]
    for talk in talks:
        tokens = quick.apply_chat_template(talk)
        assert tokens == slow.apply_chat_template(talk)
        one, other = quick.create_detokenizer(), slow.create_detokenizer()
        assert [one.add_token(token) for token in tokens] == [other.add_token(token) for token in tokens]
    assert quick.eos_token_ids == slow.eos_token_ids
