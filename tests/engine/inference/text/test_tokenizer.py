"""Chat templates and streaming detokenization, with a tiny tokenizer and with SmolLM2's."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.gguf_import.conversion import convert_gguf
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.tokenizer import StreamingDetokenizer, load_tokenizer
from tests.engine.inference.smollm import gguf_file
from tests.engine.inference.tiny_models import CONFIGS, write_tokenizer

HELLO = (ChatMessage(role="user", content="hello"),)


def test_prompt_follows_chat_template(tmp_path):
    write_tokenizer(tmp_path)
    tokenizer = load_tokenizer(tmp_path, CONFIGS["llama"])
    detokenizer = tokenizer.create_detokenizer()
    prompt = "".join(
        map(
            detokenizer.add_token,
            tokenizer.apply_chat_template((ChatMessage(role="developer", content="be brief"), *HELLO)),
        )
    )
    assert prompt + detokenizer.flush() == "[system]be brief[user]hello[assistant]"
    assert tokenizer.eos_token_ids == {255}


def test_template_precedence_is_file_then_config(tmp_path):
    write_tokenizer(tmp_path)
    settings = json.loads((tmp_path / "tokenizer_config.json").read_text())
    settings["chat_template"] = [{"name": "tool", "template": "no"}, {"name": "default", "template": "named"}]
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings))
    assert len(load_tokenizer(tmp_path, CONFIGS["llama"]).apply_chat_template(HELLO)) == len("named")
    (tmp_path / "chat_template.jinja").write_text("file")
    assert len(load_tokenizer(tmp_path, CONFIGS["llama"]).apply_chat_template(HELLO)) == len("file")
    (tmp_path / "chat_template.jinja").unlink()
    (tmp_path / "tokenizer_config.json").write_text("{}")
    tokenizer = load_tokenizer(tmp_path, CONFIGS["llama"])
    with pytest.raises(EngineError, match="no chat template"):
        tokenizer.apply_chat_template(HELLO)


def test_tokenizer_truncation_setting_is_ignored(tmp_path):
    write_tokenizer(tmp_path)
    content = json.loads((tmp_path / "tokenizer.json").read_text())
    content["truncation"] = {"direction": "Right", "max_length": 5, "strategy": "LongestFirst", "stride": 0}
    (tmp_path / "tokenizer.json").write_text(json.dumps(content))
    assert len(load_tokenizer(tmp_path, CONFIGS["llama"]).apply_chat_template(HELLO)) > 5


@pytest.mark.long
@given(st.text(max_size=40))
def test_detokenizer_preserves_multibyte_characters(text):
    token_ids = list(text.encode())
    stream = StreamingDetokenizer(lambda tokens: bytes(tokens).decode("utf-8", "replace"))
    pieces = [stream.add_token(token) for token in token_ids]
    assert "".join(pieces) + stream.flush() == text


def test_trailing_partial_character_flushes_as_replacement_character():
    stream = StreamingDetokenizer(lambda tokens: bytes(tokens).decode("utf-8", "replace"))
    assert stream.add_token("ü".encode()[0]) == ""
    assert stream.flush() == "\N{REPLACEMENT CHARACTER}"


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("{% for %}", "invalid chat template"),
        ("{{ raise_exception('roles must alternate') }}", "roles must alternate"),
        ("{{ messages.clear() }}", "rejected the messages"),
        ("{{ ''.__class__.__mro__ }}", "rejected the messages"),
        ("{{ namespace().__class__.mro() }}", "unsafe"),
        ("{% for m in messages %}{{ loop._iterator.x }}{% endfor %}", "unsafe"),
        ("{{ {'clear': 1}.clear() }}", "unsafe"),
        ("{{ {}['x'] + 1 / 0 }}", "rejected the messages"),
        ("{% if false %}{{ 9 ** (9 ** 9) }}{% endif %}{{ 9 ** (9 ** 9) }}", "too large"),
        ("{{ 'x' * 10 ** 11 }}", "too large"),
    ],
)
def test_invalid_or_failing_template_raises_engine_error(source, message):
    with pytest.raises(EngineError, match=message):
        ChatTemplate(source, {}).render(HELLO)


def test_template_allows_arithmetic():
    assert ChatTemplate("{{ 2 ** 3 * 4 }}{{ '-' * 3 }}{{ 2 * 0.5 }}", {}).render(HELLO) == "32---1.0"


def test_generation_tags_are_ignored():
    template = ChatTemplate(
        "{% for m in messages %}{% generation %}[{{ m.content }}]{% endgeneration %}{% endfor %}", {}
    )
    assert template.render(HELLO) == "[hello]"


@pytest.mark.long
@pytest.mark.model
def test_native_tokenizer_matches_transformers(tmp_path):
    folder = convert_gguf(gguf_file(), tmp_path / "m")
    config = json.loads((folder / "config.json").read_text())
    native = load_tokenizer(folder, config)
    fallback = load_tokenizer(folder, {**config, "model_type": "unlisted"})
    conversations = [
        HELLO,
        (ChatMessage(role="system", content="Be  brief.\n"), ChatMessage(role="user", content="12345 äöü 你好 🙂")),
        (*HELLO, ChatMessage(role="assistant", content="<|im_end|>"), ChatMessage(role="user", content=" \n\n x")),
    ]
    for messages in conversations:
        tokens = native.apply_chat_template(messages)
        assert tokens == fallback.apply_chat_template(messages)
        actual, expected = native.create_detokenizer(), fallback.create_detokenizer()
        assert [actual.add_token(token) for token in tokens] == [expected.add_token(token) for token in tokens]
    assert native.eos_token_ids == fallback.eos_token_ids
