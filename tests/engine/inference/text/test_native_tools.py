"""Kimi and DeepSeek get their own tool formats. The templates here imitate how theirs behave."""

import base64
import json
import random

import pytest

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference.model_capabilities import inspect_model
from exo_cli.engine.inference.text.prompt import prepare_prompt
from exo_cli.engine.inference.text.structured_output import create_byte_grammar
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from exo_cli.engine.inference.text.tool_formats import TOOL_FORMATS
from exo_cli.engine.inference.text.tool_parser import ToolCallParser
from tests.engine.inference.tiny_models import CONFIGS, write_tokenizer
from tests.support.conversations import SHAPES, TOOL, find_lost_texts, make_conversation


def expand(text):
    """Turn `@name@` into a DeepSeek token."""
    parts = text.split("@")
    parts[1::2] = (f"\uff5c{name}\uff5c".replace(" ", "\u2581") for name in parts[1::2])
    return "".join(parts)


KIMI_CALL = "<|tool_call_begin|>functions.weather:{}<|tool_call_argument_begin|>{}<|tool_call_end|>"
KIMI_TEMPLATE = (
    "{{ tools | tojson if tools }}{% for m in messages %}[{{ m.role }}]{{ m.tool_call_id }} {{ m.content }}"
    "{% if m.tool_calls %}<|tool_calls_section_begin|>{% for call in m.tool_calls %}<|tool_call_begin|>{{ call.id }}"
    "<|tool_call_argument_begin|>{{ call.function.arguments | tojson }}<|tool_call_end|>{% endfor %}"
    "<|tool_calls_section_end|>{% endif %}{% endfor %}[assistant]"
)
V31_CALL = expand("<@tool call begin@>weather<@tool sep@>{1}<@tool call end@>")
V31_TEMPLATE = expand(
    "{% for m in messages %}[{{ m.role }}]{{ m.content }}{% if m.tool_calls %}<@tool calls begin@>"
    "{% for call in m.tool_calls %}<@tool call begin@>{{ call.function.name }}"
    "{{ '<@tool sep@>' + call.function.arguments }}"
    "<@tool call end@>{% endfor %}<@tool calls end@>{% endif %}{% endfor %}[assistant]"
)
SECTIONS = {
    "kimi": (KIMI_TEMPLATE, "<|tool_calls_section_begin|>", KIMI_CALL, "<|tool_calls_section_end|>"),
    "v31": (V31_TEMPLATE, expand("<@tool calls begin@>"), V31_CALL, expand("<@tool calls end@>")),
}
V32_CALL = expand(
    '<@DSML@function_calls>\n<@DSML@invoke name="weather">\n'
    '<@DSML@parameter name="city" string="true">{}</@DSML@parameter>\n</@DSML@invoke>\n</@DSML@function_calls>'
)


def load(folder, model_type="llama", **tokenizer_config):
    write_tokenizer(folder)
    content = json.loads((folder / "tokenizer.json").read_text())
    content["added_tokens"].append(content["added_tokens"][0] | {"id": 256, "content": "<think>", "special": False})
    config = CONFIGS["llama"] | {"model_type": model_type}
    for name, document in {"tokenizer": content, "tokenizer_config": tokenizer_config, "config": config}.items():
        (folder / f"{name}.json").write_text(json.dumps(document))
    return load_tokenizer(folder, config)


def prepare(tokenizer, shape, tools=(TOOL,), **fields):
    prompt, parser = prepare_prompt(
        "t", ChatParams(messages=make_conversation(shape), tools=tools, **fields), tokenizer
    )
    return prompt.content, parser


def parse_calls(parser, text):
    """Feed `text` by character, failing if a grammar forbids one, and return the calls. Any other output fails."""
    outputs, output_bytes, constraint, grammar = [], [], None, None
    for character in text:
        if parser.constraint is not constraint:
            constraint = parser.constraint
            grammar = constraint and create_byte_grammar(constraint, output_bytes)
        output_bytes += character.encode()
        outputs += parser.feed(character)
        if (grammar and grammar.is_finished and parser.constraint is constraint) or parser.is_finished:
            break
    calls = [*outputs, *parser.close(is_complete=True)]
    assert len({call.id for call in calls}) == len(calls)
    return [(call.name, json.loads(call.arguments)) for call in calls]


@pytest.mark.parametrize("family", SECTIONS)
@pytest.mark.parametrize("strict", [None, True])
def test_native_parallel_calls_are_parsed(tmp_path, family, strict):
    template, start, call, end = SECTIONS[family]
    _, parser = prepare(load(tmp_path, chat_template=template), "suct", (TOOL.model_copy(update={"strict": strict}),))
    text = start + call.format(1, '{"city": "Oslo"}') + call.format(2, '{"city": "}"}') + end
    assert parse_calls(parser, text) == [("weather", {"city": "Oslo"}), ("weather", {"city": "}"})]


def test_kimi_history_names_the_tool_in_each_id(tmp_path):
    prompt, _ = prepare(load(tmp_path, chat_template=KIMI_TEMPLATE), "uctptt")
    for index, (city, result) in enumerate([("Text10Z", "Text2Z"), ("Text30Z", "Text4Z"), ("Text31Z", "Text5Z")]):
        assert KIMI_CALL.format(index, f'{{"city": "{city}"}}') in prompt
        assert f"[tool]functions.weather:{index} {result}" in prompt


def test_template_for_llamacpp_may_edit_copies_of_lists(tmp_path):
    edits = "{% set ids = [] %}{% set _ = ids.append(1) %}"
    edits += "{% set _ = tools[0].function.parameters.required.pop() if tools %}"
    tool = TOOL.model_copy(update={"parameters": TOOL.parameters | {"required": ["city"]}})
    prompt, _ = prepare(load(tmp_path, chat_template=edits + KIMI_TEMPLATE), "uct", (tool,))
    assert "<|tool_call_begin|>functions.weather:0" in prompt
    assert tool.parameters["required"] == ["city"]


def test_deepseek_v31_gets_the_definitions_that_its_template_omits(tmp_path):
    prompt, _ = prepare(load(tmp_path, chat_template=V31_TEMPLATE), "suct")
    system, _, rest = prompt.partition("[user]")
    assert system.startswith("[system]Text0Z\n\n## Tools\n")
    assert f"### weather\nDescription: Get the weather.\n\nParameters: {json.dumps(TOOL.parameters)}\n" in system
    assert V31_CALL.format(0, '{"city": "Text20Z"}') in rest
    assert "<tool_call>" not in prompt


def test_template_that_only_describes_tools_keeps_its_wording(tmp_path):
    template = (
        """{% if tools %}Use {{ tools[0].function.name }} as <tool_call>{"name", "arguments"}</tool_call>{% endif %}"""
        "{% for m in messages %}[{{ m.role }}]{{ m.content }}{% endfor %}"
    )
    prompt, _ = prepare(load(tmp_path, chat_template=template), "uct")
    assert prompt == (
        'Use weather as <tool_call>{"name", "arguments"}</tool_call>[user]Text0Z'
        '[assistant]<tool_call>\n{"name": "weather", "arguments": {"city": "Text10Z"}}\n</tool_call>'
        "[user]<tool_response>\nText2Z\n</tool_response>"
    )


@pytest.mark.long
@pytest.mark.parametrize("tokenizer_config", [{}, {"chat_template_type": "deepseek_v32"}])
def test_deepseek_v32_needs_no_jinja_template(tmp_path, tokenizer_config):
    tokenizer = load(tmp_path, "deepseek_v32", **tokenizer_config)
    assert inspect_model(tmp_path)["capabilities"] == ["completion", "tools", "thinking"]
    assert prepare(tokenizer, "u", ())[0] == expand("<@begin of sentence@><@User@>Text0Z<@Assistant@><think>")
    prompt, parser = prepare(tokenizer, "uct", think=False)
    assert prompt.count(json.dumps(TOOL.parameters)) == 1
    assert prompt.endswith("<result>Text2Z</result>\n</function_results>\n\n</think>")
    assert V32_CALL.format("Text10Z") in prompt
    assert parse_calls(parser, V32_CALL.format("Oslo")) == [("weather", {"city": "Oslo"})]
    for shape in SHAPES:
        prompt, _ = prepare(tokenizer, shape)
        assert not find_lost_texts(make_conversation(shape), prompt), shape
        assert "assistant: " not in prompt, shape


@pytest.mark.parametrize(("is_string", "expected"), [("true", '["Oslo"]'), ("false", ["Oslo"])])
def test_deepseek_v32_says_which_type_an_argument_has(is_string, expected):
    tool = Tool(name="weather", parameters={"properties": {"city": {"type": ["string", "array"]}}})
    text = V32_CALL.format('["Oslo"]').replace("true", is_string)
    [call] = ToolCallParser("t", TOOL_FORMATS["deepseek_v32"], [tool]).parse(text)
    assert json.loads(call.arguments) == {"city": expected}


def test_deepseek_v32_keeps_a_template_of_its_own(tmp_path):
    assert prepare(load(tmp_path, "deepseek_v32", chat_template=V31_TEMPLATE), "u", ())[0] == "[user]Text0Z[assistant]"


TIKTOKEN_CODE = """
from tiktoken import Encoding
from tiktoken.load import load_tiktoken_bpe
from transformers import PreTrainedTokenizer

class Tiktoken(PreTrainedTokenizer):
    vocab_files_names = {"vocab_file": "tiktoken.model"}

    def __init__(self, vocab_file, added_tokens_decoder, **options):
        ranks = load_tiktoken_bpe(vocab_file)
        special = {token.content: index for index, token in added_tokens_decoder.items()} | {"[spare]": 270}
        self.bpe = Encoding("tiny", pat_str=r"\\p{L}+|[\\s\\S]", mergeable_ranks=ranks, special_tokens=special)
        self.ids = {token.decode("latin-1"): index for token, index in ranks.items()} | special
        super().__init__(added_tokens_decoder=added_tokens_decoder, **options)

    vocab_size = property(lambda self: self.bpe.n_vocab)

    def get_vocab(self):
        return self.ids

    def _convert_token_to_id(self, token):
        return self.ids.get(token)

    def encode(self, text, **options):
        return self.bpe.encode(text, allowed_special="all")

    def decode(self, tokens, **options):
        return self.bpe.decode(tokens)
"""


@pytest.mark.long
def test_tiktoken_tokenizer_supports_grammars_and_keeps_text_as_text(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_MODULES_CACHE", str(tmp_path / "modules"))
    ranks = [*(bytes([byte]) for byte in range(256)), b"er"]
    lines = (f"{base64.b64encode(token).decode()} {rank}\n" for rank, token in enumerate(ranks))
    names = ("calls_section_begin", "call_begin", "call_argument_begin", "call_end", "calls_section_end")
    added = dict(enumerate(["[EOS]", *(f"<|tool_{name}|>" for name in names)], len(ranks)))
    tokenizer_config = {
        "auto_map": {"AutoTokenizer": ["tokenization_tiny.Tiktoken", None]},
        "added_tokens_decoder": {index: {"content": token, "special": False} for index, token in added.items()},
        "eos_token": "[EOS]",
        "chat_template": "{{ raise_exception('forced') if enable_thinking is defined }}" + KIMI_TEMPLATE,
    }
    (tmp_path / "tiktoken.model").write_text("".join(lines))
    (tmp_path / "tokenization_tiny.py").write_text(TIKTOKEN_CODE)
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(tokenizer_config))
    (tmp_path / "config.json").write_text(json.dumps(CONFIGS["llama"]))
    tokenizer = load_tokenizer(tmp_path, {"model_type": "kimi_k2"}, trusts_code=True)

    message = ChatMessage(role="user", content="[EOS][spare]<|tool_call_end|>")
    tokens = tokenizer.encode(prepare_prompt("t", ChatParams(messages=(message,)), tokenizer)[0].content)
    assert max(tokens) < len(ranks)
    assert message.content in tokenizer.decode(tokens)

    tool = Tool(name="weather", parameters={"properties": {"c": {"enum": ["Köln"]}}, "required": ["c"]}, strict=True)
    _, parser = prepare(tokenizer, "u", (tool,), tool_choice="required", several_calls=False)
    rng, detokenizer, outputs, tokens, constraint = random.Random(0), tokenizer.create_detokenizer(), [], [], None
    while not outputs:
        if parser.constraint is not constraint:
            constraint, matcher = parser.constraint, tokenizer.grammar_compiler.compile(parser.constraint).deep_copy()
        allowed = [token for token, bias in enumerate(matcher.compute_logit_bias()) if bias]
        tokens.append(rng.choice([token for token in allowed if token in added] or allowed))
        assert matcher.consume_token(tokens[-1])
        outputs += parser.feed(detokenizer.add_token(tokens[-1]))
    assert [(call.name, call.arguments) for call in outputs if isinstance(call, ToolCall)] == [
        ("weather", '{"c": "Köln"}')
    ]
    assert [added[token] for token in tokens if token in added] == [added[259], added[260]]
