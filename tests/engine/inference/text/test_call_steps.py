"""Every format is constrained in its own syntax, by default."""

import json
import random

import jsonschema_rs
import pytest
from tokenizers import Tokenizer

from exo_cli.engine.core.tools import Tool
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text import tool_grammar
from exo_cli.engine.inference.text.output_parser import OutputParser
from exo_cli.engine.inference.text.structured_output import GrammarCompiler, export_vocabulary
from exo_cli.engine.inference.text.tokenizer import StreamingDetokenizer
from exo_cli.engine.inference.text.tool_formats import TOOL_FORMATS
from exo_cli.engine.inference.text.tool_parser import ToolCallParser
from tests.engine.inference.tiny_models import write_tokenizer
from tests.support.tool_calls import EVERY_FORMAT, create_parser, render_call, run_parser

PROPERTIES = {
    "path": {"type": "string"},
    "line": {"type": "integer"},
    "force": {"type": "boolean"},
    "mode": {"enum": ["1", "none"]},
    "note": {"type": ["string", "null"]},
    "edits": {"type": "array", "items": {"$ref": "#/$defs/Edit"}},
}
EDIT_SCHEMA = {"type": "object", "properties": {"old": {"type": "string"}}}
EDIT = Tool(name="edit", parameters={"properties": PROPERTIES, "required": ["path"], "$defs": {"Edit": EDIT_SCHEMA}})
TOOLS = (EDIT, Tool(name="edit-all"))
ARGUMENTS = {"edits": [{"old": "}"}], "note": None, "mode": "1", "force": True, "line": -3, "path": " 12\n"}


def find_forbidden(name, text):
    """Return the text up to the first character that the grammar forbids, or None."""
    parser = create_parser(name, TOOLS, is_constrained=True)
    for index, character in enumerate(text):
        if not parser.allows(character):
            return text[: index + 1]
        list(parser.feed(character))
    return None


@pytest.mark.parametrize("name", EVERY_FORMAT)
def test_native_calls_are_allowed_with_arguments_in_any_order(name):
    text = render_call(name, "edit", ARGUMENTS)
    for pieces in ([text], text):
        parser = create_parser(name, TOOLS, is_constrained=True)
        assert (run_parser(parser, pieces), parser.call_issues) == (("", "", [("edit", ARGUMENTS)]), {})
    parser = create_parser(name, TOOLS, is_constrained=True)
    assert (run_parser(parser, render_call(name, "edit-all", {}))[2], parser.call_issues) == ([("edit-all", {})], {})


@pytest.mark.parametrize("name", EVERY_FORMAT)
def test_invalid_arguments_are_forbidden(name):
    for arguments in ({"path": "a", "other": 1}, {"line": "x", "path": "a"}, {"line": 1}):
        assert find_forbidden(name, render_call(name, "edit", arguments)), arguments


@pytest.mark.parametrize(
    ("name", "text"),
    [
        (
            "mistral_nemo",
            '[TOOL_CALLS][{"name": "edit", "arguments": @, "id": "abc"}, {"name": "edit", "arguments": @}]',
        ),
        ("mistral", "[TOOL_CALLS]edit[ARGS]@[TOOL_CALLS]edit[ARGS]@"),
        ("pythonic", '<|tool_call_start|>[edit(path="a"), edit(path="a")]<|tool_call_end|>'),
        ("harmony", "#<|call|><|start|>assistant#"),
        ("qwen3_coder", "#\n#"),
        (
            "minimax_m2",
            "<minimax:tool_call>" + '<invoke name="edit"><parameter name="path">a</parameter></invoke>\n' * 2,
        ),
    ],
)
def test_parallel_calls_keep_their_constraint(name, text):
    text = text.replace("@", '{"path": "a"}').replace("#", render_call(name, "edit", {"path": "a"}))
    parser = create_parser(name, TOOLS, is_constrained=True)
    assert (run_parser(parser, text), parser.call_issues) == (("", "", [("edit", {"path": "a"})] * 2), {})


@pytest.mark.parametrize(
    ("name", "written", "trained"),
    [
        ("seed", '[{"old": "a"}]', "[{'old': 'a'}]"),
        ("minicpm5", '[{"old": "a"}]', "[{'old': 'a'}]"),
        ("mistral", "[ARGS]", "[CALL_ID]abc123XYZ[ARGS]"),
    ],
)
def test_default_grammar_allows_the_spelling_of_the_template(name, written, trained):
    arguments = {"edits": [{"old": "a"}], "path": "a"}
    text = render_call(name, "edit", arguments).replace(written, trained)
    assert trained in text
    assert find_forbidden(name, text) is None
    assert run_parser(create_parser(name, TOOLS, is_constrained=True), text) == ("", "", [("edit", arguments)])


def test_json_strings_may_use_unicode_escapes():
    assert (
        find_forbidden("hermes", render_call("hermes", "edit", {"path": "@"}).replace("@", r"\u00e9\ud83d\ude00"))
        is None
    )


@pytest.mark.parametrize("name", EVERY_FORMAT)
@pytest.mark.sweep(8)
def test_random_tokens_satisfy_a_strict_tool(tmp_path, name):
    """The format's tags are special tokens, as they are in real vocabularies."""
    write_tokenizer(tmp_path)
    tokenizer, tool_format = Tokenizer.from_file(str(tmp_path / "tokenizer.json")), TOOL_FORMATS[name]
    tags = ["<|sep|>", "<|open|>", "<|close|>", "<arg_key>", "</arg_value>", "</tool_call>", "<|message|>", "<eos>"]
    tokenizer.add_special_tokens(tags)
    tokenizer.add_tokens(['":', '"}', '">', ">\n", '",', "><"])
    eos = tokenizer.token_to_id("<eos>")
    compiler, rng = GrammarCompiler(lambda: export_vocabulary(tokenizer, eos), [eos]), random.Random(name)
    properties = {key: PROPERTIES[key] for key in ("force", "mode")} | {
        "id": {"type": "string", "pattern": "^[ab]{2}$"}
    }
    schema = {"properties": properties, "required": ["id", "mode"]}
    tools = [Tool(name=each, parameters=schema, strict=True) for each in ("get", "get_all")]
    parser = OutputParser(
        (),
        None,
        ToolCallParser("t", tool_format, tools, is_constrained=True, requires_grammar=True),
        initial_state="call",
        parallel_tool_calls=False,
    )
    detokenizer = StreamingDetokenizer(lambda tokens: tokenizer.decode(tokens, skip_special_tokens=False))
    outputs, constraint, text = [], None, ""
    while not outputs:
        assert parser.constraint, text
        assert len(text) < 2000, text
        if parser.constraint is not constraint:
            constraint, matcher = parser.constraint, compiler.create_matcher(parser.constraint)
        allowed = [token for token, bias in enumerate(matcher.compute_logit_bias()) if bias]
        assert eos not in allowed, matcher.get_error()
        token = rng.choice([token for token in allowed if token > 255 and rng.random() < 0.7] or allowed)
        assert matcher.consume_token(token)
        text += (piece := detokenizer.add_token(token))
        outputs += parser.feed(piece)
    [call] = outputs
    jsonschema_rs.validate(schema, json.loads(call.arguments))
    assert parser.call_issues == {}


@pytest.mark.parametrize("error", [EngineError("too complex"), ImportError("llguidance")])
def test_call_continues_without_a_grammar_that_cannot_be_built(monkeypatch, error):
    def fail(_step):
        raise error

    monkeypatch.setattr(tool_grammar, "TextChecker", fail)
    parser = create_parser("hermes", TOOLS, is_constrained=True)
    assert run_parser(parser, render_call("hermes", "edit", ARGUMENTS))[2] == [("edit", ARGUMENTS)]
    assert parser.call_issues == {"unconstrained": 1}


@pytest.mark.parametrize("name", ["hermes", "qwen3_coder"])
@pytest.mark.parametrize("parameters", [{"$ref": "#/nowhere", "properties": {"a": {}}}, {"type": "object"}])
def test_schema_without_usable_properties_allows_any_arguments(name, parameters):
    parser = create_parser(name, [Tool(name="f", parameters=parameters)], is_constrained=True)
    assert run_parser(parser, render_call(name, "f", {"b": "c"}))[2] == [("f", {"b": "c"})]
