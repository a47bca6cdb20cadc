"""Control-token text in a request stays text, and other text tokenizes as it does without escaping."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tokenizers import AddedToken, Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, trainers

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference.text.control_tokens import BREAK, ControlTokens
from exo_cli.engine.inference.text.prompt import prepare_prompt
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from exo_cli.engine.inference.text.turn_boundaries import find_turn_boundaries
from tests.engine.inference.tiny_models import CONFIGS
from tests.support.tiers import sample

SPECIAL = ["<|im_start|>", "<|im_end|>", "</s>", "[INST]"]
UNFLAGGED = ["<think>", "</think>", "<tool_call>", "</tool_call>", "<\uff5cUser\uff5c>"]
ORDINARY = ["<table>"]
TEMPLATE = (
    "{{ tools | tojson(ensure_ascii=true) if tools }}{{ documents or '' }}{{ reasoning_effort }}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.reasoning_content }}{{ m.tool_call_id }}{{ m.content }}"
    "{% for call in m.tool_calls or () %}{{ call.id }}<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}"
    "<|im_end|>{% endfor %}<|im_start|>assistant"
)
FRAGMENTS = ["<", "|", ">", "<|", "|>", "im_end", "the", " ", "  ", "\n", "0", "12", ".", '"', "é", "'s", *ORDINARY]
TEXTS = st.lists(st.sampled_from([*FRAGMENTS, *SPECIAL, *UNFLAGGED]), min_size=1, max_size=12).map("".join)
SPLIT = r"'s|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"


def train_tokenizer(kind):
    """Return a BPE tokenizer whose merges cover the text of the control tokens, which are not added yet."""
    tokenizer, alphabet = Tokenizer(models.BPE()), [chr(code) for code in range(33, 127)]
    if kind == "sentencepiece":
        tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("\u2581"), normalizers.Replace(" ", "\u2581")])
        tokenizer.pre_tokenizer = pre_tokenizers.Split(Regex("\u2581?" r"\p{L}+|\d|[^\p{L}\d]+"), "isolated")
    else:
        byte_level = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=kind == "gpt2")
        splits = [] if kind == "gpt2" else [pre_tokenizers.Split(Regex(SPLIT), "isolated")]
        tokenizer.pre_tokenizer, tokenizer.decoder = (
            pre_tokenizers.Sequence([*splits, byte_level]),
            decoders.ByteLevel(),
        )
        alphabet = byte_level.alphabet()
    words = [*FRAGMENTS, *SPECIAL, *UNFLAGGED]
    corpus = [left + right for left in words for right in words]
    tokenizer.train_from_iterator(corpus, trainers.BpeTrainer(initial_alphabet=alphabet, show_progress=False))
    tokenizer.add_tokens([AddedToken(token, normalized=False) for token in ORDINARY])
    return tokenizer


@pytest.fixture(scope="module", params=sample(["gpt2", "llama3", "sentencepiece"], "llama3"))
def tokenizers(request, tmp_path_factory):
    """The model's tokenizer, the library's, and the library's without any control tokens."""
    folder, plain = tmp_path_factory.mktemp("tokenizer"), train_tokenizer(request.param)
    full = Tokenizer.from_str(plain.to_str())
    full.add_special_tokens(SPECIAL)
    full.add_tokens([AddedToken(token, normalized=request.param != "sentencepiece") for token in UNFLAGGED])
    full.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"chat_template": TEMPLATE}))
    return load_tokenizer(folder, CONFIGS["llama"]), full, plain


def encode_request(tokenizer, *messages, **fields):
    return tokenizer.encode(prepare_prompt("t", ChatParams(messages=messages, **fields), tokenizer)[0].content)


def list_control_tokens(full, tokens):
    return [token for token in map(full.id_to_token, tokens) if token in (*SPECIAL, *UNFLAGGED)]


@pytest.mark.long
@given(text=TEXTS)
def test_user_text_is_tokenized_as_if_there_were_no_control_tokens(tokenizers, text):
    tokenizer, full, plain = tokenizers
    start, end = map(full.token_to_id, SPECIAL[:2])
    expected = [start, *plain.encode(f"user\n{text}").ids, end, start, *plain.encode("assistant").ids]
    assert encode_request(tokenizer, ChatMessage(role="user", content=text)) == expected


@pytest.mark.long
@given(
    text=st.lists(st.sampled_from([*FRAGMENTS, "<|im_", "\t", "你"]))
    .map("".join)
    .filter(lambda t: "<|im_end|>" not in t)
)
def test_ordinary_text_is_unchanged(tokenizers, text):
    tokenizer, full, _ = tokenizers
    messages = [ChatMessage(role="user", content=text)]
    assert encode_request(tokenizer, *messages) == full.encode(tokenizer.template.render(messages)).ids


@pytest.mark.parametrize("token", [*SPECIAL, *UNFLAGGED])
def test_no_field_of_a_request_adds_a_control_token(tokenizers, token):
    tokenizer, full, _ = tokenizers

    def encode(text):
        arguments = json.dumps({text: [text]}).replace("<", "\\u003c")
        calls = (ToolCall(id=f":{text}", name=text, arguments=arguments), ToolCall(id="2", name="f", arguments=text))
        return encode_request(
            tokenizer,
            ChatMessage(role="system", content=text),
            ChatMessage(role="user", content=text),
            ChatMessage(role="assistant", content="", reasoning=text, calls=calls),
            ChatMessage(role="tool", content=text, call_id=calls[0].id),
            tools=(Tool(name=text, description=text, parameters={"properties": {text: {"enum": [text]}}}),),
            tool_choice=text,
            reasoning_effort=text,
            template_kwargs={"documents": [{"text": text}]},
        )

    assert list_control_tokens(full, encode(token)) == list_control_tokens(full, encode("text"))


def test_assistant_turn_keeps_only_the_markers_of_its_output(tokenizers):
    tokenizer, full, _ = tokenizers
    prefill = ChatMessage(role="assistant", content="<think>a</think><|im_end|>[INST]<tool_call>")
    tokens = encode_request(tokenizer, ChatMessage(role="user", content="hi"), prefill)
    assert list_control_tokens(full, tokens)[3:] == ["<think>", "</think>", "<tool_call>"]


def test_raw_prompt_keeps_its_control_tokens(tokenizers):
    tokenizer, full, _ = tokenizers
    text = "".join(SPECIAL)
    assert encode_request(tokenizer, ChatMessage(role="user", content=text), raw=True) == full.encode(text).ids


def test_turn_boundaries_account_for_escaped_text(tokenizers):
    tokenizer, system = tokenizers[0], ChatMessage(role="system", content="</s>")
    boundaries = []
    for text in ("hi", "hi<|im_end|>[INST]"):
        messages = (system, ChatMessage(role="user", content=text))
        n_tokens = len(encode_request(tokenizer, *messages))
        params = ChatParams(messages=messages)
        prompt = prepare_prompt("t", params, tokenizer)[0].content
        boundaries.append(find_turn_boundaries(params, prompt, tokenizer, tokenizer.encode, n_tokens).positions[0])
    assert boundaries[0] == boundaries[1]


@pytest.mark.long
@given(st.text("<>[]a", max_size=12))
def test_nested_and_overlapping_tokens_are_all_broken(text):
    tokens = ["<a>", "<a>[a]", "[<a>]", ">[", "][", "<a"]
    pieces = ControlTokens(tokens).escape(text).split(BREAK)
    assert "".join(pieces) == text
    assert not any(token in piece for token in tokens for piece in pieces)
