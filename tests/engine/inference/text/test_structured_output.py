"""JSON schema constrained decoding over a byte-level vocabulary."""

import json

import mlx.core as mx
import pytest
from tokenizers import AddedToken, Tokenizer, decoders

from exo_cli.engine.core.fair_share import MLX_SLOTS
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.structured_output import ByteLevelVocabulary, GrammarCompiler, export_vocabulary
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from tests.engine.inference.tiny_models import write_tokenizer
from tests.support.tiers import sample_first

EOS_TOKEN_IDS = [250, 255]
PERSON = {
    "type": "object",
    "properties": {"name": {"type": "string"}, "age": {"type": "integer"}},
    "required": ["name", "age"],
    "additionalProperties": False,
}


@pytest.fixture(scope="module")
def model_tokenizer(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    write_tokenizer(folder)
    return load_tokenizer(folder, {"model_type": "llama", "eos_token_id": EOS_TOKEN_IDS})


@pytest.fixture
def token_ids(model_tokenizer):
    return {model_tokenizer.decode_token(token): token for token in range(255)}


def get_allowed_tokens(grammar, size=256):
    logits = grammar(mx.zeros((1, size))).tolist()[0]
    return {token for token, logit in enumerate(logits) if logit == 0}


def feed_grammar(tokenizer, token_ids, schema, text):
    """Return the number of characters of `text` that the grammar accepts, and its final state."""
    generated = []
    grammar = tokenizer.create_grammar(json.dumps(schema), generated)
    for char in text:
        if grammar.is_finished or token_ids[char] not in get_allowed_tokens(grammar):
            break
        generated.append(token_ids[char])
    if grammar.is_finished:
        return len(generated), "finished"
    allowed_eos = get_allowed_tokens(grammar).intersection(EOS_TOKEN_IDS)
    assert allowed_eos in (set(), set(EOS_TOKEN_IDS)), "EOS tokens must be allowed or masked together"
    return len(generated), "accepting" if allowed_eos else "incomplete"


@pytest.mark.parametrize(
    ("schema", "text", "accepted", "state"),
    [
        (PERSON, '{"name":"Ann","age":3}', 22, "finished"),
        (PERSON, '{"name": "Ann",\n  "age": 3\n}', 28, "finished"),
        (PERSON, '{"name":"Ann"}', 13, "incomplete"),
        (PERSON, '{"name":"Ann","age":"', 20, "incomplete"),
        (PERSON, '{"name":  ', 9, "incomplete"),
        (PERSON, " ", 0, "incomplete"),
        ({"type": "string", "format": "password"}, '"x"', 3, "finished"),
        ({"type": "integer"}, "12", 2, "accepting"),
        ({"type": "integer"}, "1.", 1, "accepting"),
        ({"type": "object"}, '{"any":[1,{"thing":null}]}', 26, "finished"),
        ({"enum": ["yes", "no"]}, '"yes"', 5, "finished"),
    ],
)
def test_grammar_accepts_only_valid_prefixes(model_tokenizer, token_ids, schema, text, accepted, state):
    assert feed_grammar(model_tokenizer, token_ids, schema, text) == (accepted, state)


@pytest.mark.parametrize(
    ("string_format", "valid", "invalid"),
    sample_first(
        [
            (
                "date",
                ["2024-02-29", "2000-02-29", "2023-02-28", "1999-12-31"],
                ["2023-02-29", "1900-02-29", "2024-02-30"],
            ),
            ("date-time", ["2024-02-29T23:59:59Z"], ["2023-02-29T10:00:00Z", "2024-02-28T10:00:60Z"]),
            ("time", ["10:00:59Z"], ["10:00:60Z"]),
            ("email", [f"{'a' * 64}@b.org"], [f"{'a' * 65}@b.org"]),
            ("hostname", ["a.b-c.org", "a--b", "xn--fsq.com"], ["ab--c.org", "a.ab--c"]),
        ]
    ),
)
def test_string_formats_are_enforced_strictly(model_tokenizer, token_ids, string_format, valid, invalid):
    """Also applies alongside `pattern`, and to properties named after schema keywords."""
    schema = {"properties": {key: {"format": string_format, "pattern": "^[^w]*$"} for key in ["format", "const"]}}
    for name in schema["properties"]:
        for text in (*valid, *invalid):
            document = json.dumps({name: text})
            assert (feed_grammar(model_tokenizer, token_ids, schema, document)[0] == len(document)) == (
                text in valid
            ), text


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        ({"format": "email", "pattern": r"^\S+@example\.com$"}, "ann@example.com"),
        ({"format": "email", "pattern": ".+@.+"}, "ann@example.com"),
        ({"format": "date", "const": "2023-02-29"}, "2023-02-29"),
        ({"type": "integer", "maximum": 10**30, "format": "date"}, 10**15),
    ],
)
def test_unenforceable_constraints_are_relaxed(model_tokenizer, token_ids, schema, value):
    document = json.dumps(value)
    assert feed_grammar(model_tokenizer, token_ids, schema, document)[0] == len(document)


def test_format_key_inside_const_is_not_rewritten(model_tokenizer, token_ids):
    value = {"format": "date", "allOf": 1}
    document = json.dumps(value)
    assert feed_grammar(model_tokenizer, token_ids, {"const": value}, document) == (len(document), "finished")


def test_mask_adapts_to_model_vocabulary_size(model_tokenizer, token_ids):
    assert get_allowed_tokens(model_tokenizer.create_grammar('{"type": "object"}', []), 300) == {token_ids["{"]}
    assert get_allowed_tokens(model_tokenizer.create_grammar('{"type": "object"}', []), 200) == {token_ids["{"]}


@pytest.mark.parametrize(
    ("schema", "message"),
    [
        ("{", "EOF"),
        ("[1]", "Expecting object"),
        ("[" * 60_000, "recursion limit"),
        ('{"not":' * 400 + "1" + "}" * 400, "recursion limit"),
        ('{"type": "number", "default": NaN}', "expected value"),
        ('{"type": "thing"}', "Invalid type: thing"),
        ('{"not": {}}', "Unimplemented"),
        ('{"format": "regex"}', "Unknown format: regex"),
        ('{"x-guidance": {"lenient": true}, "not": {}}', "Unimplemented"),
        ('{"type": "string", "pattern": "(?=a)b"}', "look-around"),
        ('{"type": "integer", "minimum": 5, "maximum": 3}', "Unsatisfiable"),
        ('{"$ref": "#"}', "no value satisfies the schema"),
        ('{"$ref": "http://127.0.0.1/"}', "does not fetch"),
    ],
)
def test_invalid_or_unsupported_schema_is_rejected(model_tokenizer, schema, message):
    with pytest.raises(EngineError, match=f"invalid or unsupported JSON schema: .*{message}") as raised:
        model_tokenizer.create_grammar(schema, [])
    assert raised.value.code == "bad_request"


def test_grammar_cache_fits_all_concurrent_requests(model_tokenizer):
    schemas = [f'{{"const": {value}}}' for value in range(MLX_SLOTS)]
    grammars = [model_tokenizer.grammar_compiler.compile(schema) for schema in schemas]
    assert all(
        model_tokenizer.grammar_compiler.compile(schema) is grammar
        for schema, grammar in zip(schemas, grammars, strict=True)
    )


def test_json_schema_requires_eos_token(model_tokenizer):
    with pytest.raises(EngineError, match="does not support JSON schemas"):
        model_tokenizer.without_eos().create_grammar("{}", [])


def test_exported_vocabulary_matches_serialized_tokenizer(tmp_path):
    write_tokenizer(tmp_path)
    tokenizer = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    tokenizer.add_tokens(["<name>", "[name]", AddedToken("<mark>", special=True)])
    assert isinstance(export_vocabulary(tokenizer, 255), ByteLevelVocabulary)
    generated, compilers = (
        [],
        [
            GrammarCompiler(export, EOS_TOKEN_IDS)
            for export in (lambda: export_vocabulary(tokenizer, 255), tokenizer.to_str)
        ],
    )
    exported, serialized = (compiler.create_grammar(json.dumps(PERSON), generated) for compiler in compilers)
    for token in tokenizer.encode('{"name": "Ann [name] \u00fc\\n", "age": 3').ids:
        assert token in get_allowed_tokens(exported, 259) == get_allowed_tokens(serialized, 259)
        generated.append(token)
    tokenizer.decoder = decoders.Fuse()
    assert export_vocabulary(tokenizer, 255) == tokenizer.to_str()


@pytest.mark.long
def test_mlx_lm_tokenizer_supports_json_schema(tmp_path, token_ids):
    write_tokenizer(tmp_path)
    tokenizer = load_tokenizer(tmp_path, {"model_type": "unheard_of", "eos_token_id": EOS_TOKEN_IDS})
    assert feed_grammar(tokenizer, token_ids, PERSON, '{"name":"Ann","age":3}') == (22, "finished")
