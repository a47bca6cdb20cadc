"""Constrained tool calls: what the grammars allow, and what the parser makes of it."""

import json
import random

import jsonschema_rs
import pytest
from tokenizers import Tokenizer

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineError, TextDelta
from exo_cli.engine.inference.text.json_schema import build_argument_schema
from exo_cli.engine.inference.text.output_parser import ReasoningMarkers, create_output_parser
from exo_cli.engine.inference.text.structured_output import GrammarCompiler, create_byte_grammar, export_vocabulary
from exo_cli.engine.inference.text.tool_formats import GENERIC_FORMAT, TOOL_FORMATS
from tests.engine.inference.tiny_models import write_tokenizer
from tests.support.tiers import sample_first

ECHO = Tool(name="echo", parameters={"properties": {"text": {"type": "string"}}, "required": ["text"]})
BODY = '{"name": "echo", "arguments": {"text": "}</tool_call>"}}'
CALL, PARSED = f"<tool_call>\n{BODY}\n</tool_call>", ("echo", {"text": "}</tool_call>"})


def make_parser(tool_format=GENERIC_FORMAT, tools=(ECHO,), **params):
    params = ChatParams(messages=(ChatMessage(role="user", content="hi"),), tools=tools, **params)
    return create_output_parser("t", params, "", ReasoningMarkers(), lambda: tool_format)[1]


def summarize(outputs):
    text = "".join(output.text for output in outputs if isinstance(output, TextDelta) and output.kind == "text")
    return text, [(output.name, json.loads(output.arguments)) for output in outputs if isinstance(output, ToolCall)]


def parse(tokens, **params):
    """Return the content and calls in `tokens`. Raises EngineError if a grammar forbids one of them."""
    parser, outputs, output_bytes, constraint, grammar = make_parser(**params), [], [], None, None
    for token in tokens:
        if parser.constraint is not constraint:
            constraint = parser.constraint
            grammar = constraint and create_byte_grammar(constraint, output_bytes)
        output_bytes += token.encode()
        outputs += parser.feed(token)
        if (grammar and grammar.is_finished and parser.constraint is constraint) or parser.is_finished:
            break
    return summarize([*outputs, *parser.close(is_complete=True)])


@pytest.mark.parametrize(
    ("tokens", "params", "expected"),
    [
        ("No tool.", {}, ("No tool.", [])),
        (f"So {CALL}\n{CALL}", {}, ("So ", [PARSED] * 2)),
        (f"<tool_call>[{BODY}, {BODY}]</tool_call>", {}, ("", [PARSED] * 2)),
        (CALL * 2, {"several_calls": False}, ("", [PARSED])),
        (f"{CALL}<tool_response>invented", {}, ("", [PARSED])),
        ("<think>no <tool_call> needed</think>Hi", {}, ("Hi", [])),
        (f"<tool_call>{BODY[:35]}", {}, (f"<tool_call>{BODY[:35]}", [])),
        # Tokens that span the start and end of a constraint.
        (["<tool_call", '>[{"', *BODY[2:-3], '"}}\n'], {}, ("", [PARSED])),
        (["<tool_call", ">\n(", *BODY], {"tools": (ECHO.model_copy(update={"strict": True}),)}, ("", [PARSED])),
        (CALL, {"json_schema": "{}"}, ("", [PARSED])),
        ('["<tool_call>"] more', {"json_schema": "{}"}, ('["<tool_call>"]', [])),
        (CALL, {"json_schema": "{}", "tool_format": TOOL_FORMATS["llama"]}, ("", [PARSED])),
    ],
)
def test_allowed_output_is_parsed(tokens, params, expected):
    assert parse(tokens, **params) == expected


@pytest.mark.parametrize(
    ("text", "params"),
    [
        (CALL.replace("echo", "rm"), {}),
        (CALL + CALL.replace("text", "other"), {}),
        ("Hello", {"tool_choice": "required"}),
        ("Hello", {"json_schema": "{}"}),
    ],
)
def test_invalid_output_is_forbidden(text, params):
    with pytest.raises(EngineError, match="cannot enforce"):
        parse(text, **params)


@pytest.mark.parametrize(
    "loose",
    [
        {"type": "string", "pattern": "^(?!-)"},
        {"type": "string", "format": "uri-template"},
        {"type": "array", "uniqueItems": True},
        {"type": "object", "propertyNames": {"format": "email"}},
        {"oneOf": [{"type": "object"}, {"type": "object", "required": ["a"]}]},
        {"type": "any", "required": True},
        {"not": {}},
    ],
)
def test_unsupported_keywords_are_dropped_unless_tool_is_strict(loose):
    parameters = {"properties": {"n": {"type": "integer"}, "loose": loose}, "required": ["n"]}
    schema = json.loads(build_argument_schema(Tool(name="f", parameters=parameters)))
    assert [jsonschema_rs.is_valid(schema, value) for value in ({"n": 1}, {"n": "1"}, {})] == [True, False, False]
    with pytest.raises(EngineError, match="strict tool 'f'"):
        build_argument_schema(Tool(name="f", parameters=parameters, strict=True))


def test_schema_beyond_limits_is_not_compiled():
    definitions = {str(index): {"$ref": f"#/$defs/{index + 1}"} for index in range(1500)}
    parameters = {"$ref": "#/$defs/0", "$defs": definitions}
    assert build_argument_schema(Tool(name="f", parameters=parameters)) == '{"type": "object"}'
    with pytest.raises(EngineError, match=r"\$ref chain that could nest over"):
        build_argument_schema(Tool(name="f", parameters=parameters, strict=True))


@pytest.mark.parametrize(
    "name", sample_first(["hermes", "qwen3_coder", "harmony", "mistral", "apertus", "functionary", "llama"])
)
def test_random_tokens_make_valid_call_among_many_tools(tmp_path, name):
    write_tokenizer(tmp_path)
    tokenizer = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    special_tokens = ["[ARGS]", "<|constrain|>", "<|message|>", "<eos>"]
    tokenizer.add_special_tokens(special_tokens)
    *special_ids, eos = map(tokenizer.token_to_id, special_tokens)
    compiler, rng = GrammarCompiler(lambda: export_vocabulary(tokenizer, eos), [eos]), random.Random(name)
    schema = {"properties": {"n": {"$ref": "#/$defs/n"}}, "required": ["n"], "propertyNames": {"minLength": 1}}
    tools = [Tool(name=f"mcp__a-{n}", parameters={**schema, "$defs": {"n": {"const": n}}}) for n in range(512)]
    parser = make_parser(TOOL_FORMATS[name], tools, tool_choice="required", several_calls=False)
    outputs, tokens, constraint = [], [], None
    while not outputs:
        if parser.constraint is not constraint:
            constraint, matcher = parser.constraint, compiler.compile(parser.constraint).deep_copy()
        allowed = [token for token, bias in enumerate(matcher.compute_logit_bias()) if bias]
        assert eos not in allowed, matcher.get_error()
        tokens.append(rng.choice([token for token in allowed if token in special_ids] or allowed))
        assert matcher.consume_token(tokens[-1])
        outputs += parser.feed(tokenizer.decode(tokens[-1:], skip_special_tokens=False))
    text, [(tool_name, arguments)] = summarize(outputs)
    assert (text, tool_name) == ("", f"mcp__a-{arguments['n']}")
    assert len(set(tokens) & set(special_ids)) == sum(token in TOOL_FORMATS[name].header for token in special_tokens)


@pytest.mark.parametrize("text_schema", [{"type": "string"}, {"const": "hi"}])
def test_optional_string_with_empty_enum_is_not_allowed(text_schema):
    properties = {"text": text_schema, "mode": {"type": "string", "enum": []}}
    tool = Tool(name="echo", parameters={"properties": properties, "required": ["text"]})
    params = {"tool_format": TOOL_FORMATS["qwen3_coder"], "tools": (tool,)}
    start = "<tool_call>\n<function=echo>\n<parameter=text>\nhi\n</parameter>\n"
    assert parse(f"{start}</function>\n</tool_call>", **params) == ("", [("echo", {"text": "hi"})])
    with pytest.raises(EngineError, match="cannot enforce"):
        parse(f"{start}<parameter=mode>\n", **params)
