"""Answers held to a JSON schema, over a vocabulary of bytes."""

import json

import mlx.core as mx
import pytest
from tokenizers import AddedToken, Tokenizer, decoders

from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.mlx.engine import MAX_CONCURRENT_REQUESTS
from exo_cli.engine.inference.text.structured_output import ByteLevelVocabulary, GrammarCompiler, export_vocabulary
from exo_cli.engine.inference.text.tokenizer import load_tokenizer
from tests.engine.inference.tiny_models import write_tokenizer

ENDS = [250, 255]
PERSON = {
    "type": "object",
    "properties": {"name": {"type": "string"}, "age": {"type": "integer"}},
    "required": ["name", "age"],
    "additionalProperties": False,
}


@pytest.fixture(scope="module")
def vocabulary(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    write_tokenizer(folder)
    return load_tokenizer(folder, {"model_type": "llama", "eos_token_id": ENDS})


@pytest.fixture
def letters(vocabulary):
    return {vocabulary.decode_token(token): token for token in range(255)}


def allowed(grammar, size=256):
    chances = grammar(mx.zeros((1, size))).tolist()[0]
    return {token for token, chance in enumerate(chances) if chance == 0}


def spell(vocabulary, letters, schema, text):
    """How much of a text may be written, and whether the answer may end there, or has to."""
    written = []
    grammar = vocabulary.create_grammar(json.dumps(schema), written)
    for letter in text:
        if grammar.is_finished or letters[letter] not in allowed(grammar):
            break
        written.append(letters[letter])
    if grammar.is_finished:
        return len(written), "over"
    may_end = allowed(grammar).intersection(ENDS)
    assert may_end in (set(), set(ENDS)), "all the ends of a model are one"
    return len(written), "may end" if may_end else "goes on"


@pytest.mark.parametrize(
    ("schema", "text", "read", "then"),
    [
        (PERSON, '{"name":"Ann","age":3}', 22, "over"),
        (PERSON, '{"name": "Ann",\n  "age": 3\n}', 28, "over"),
        (PERSON, '{"name":"Ann"}', 13, "goes on"),
        (PERSON, '{"name":"Ann","age":"', 20, "goes on"),
        (PERSON, '{"name":  ', 9, "goes on"),
        (PERSON, " ", 0, "goes on"),
        ({"type": "string", "format": "password"}, '"x"', 3, "over"),
        ({"type": "integer"}, "12", 2, "may end"),
        ({"type": "integer"}, "1.", 1, "may end"),
        ({"type": "object"}, '{"any":[1,{"thing":null}]}', 26, "over"),
        ({"enum": ["yes", "no"]}, '"yes"', 5, "over"),
    ],
)
def test_an_answer_is_json_of_its_schema(vocabulary, letters, schema, text, read, then):
    assert spell(vocabulary, letters, schema, text) == (read, then)


@pytest.mark.parametrize(
    ("kind", "valid", "wrong"),
    [
        ("date", ["2024-02-29", "2000-02-29", "2023-02-28", "1999-12-31"], ["2023-02-29", "1900-02-29", "2024-02-30"]),
        ("date-time", ["2024-02-29T23:59:59Z"], ["2023-02-29T10:00:00Z", "2024-02-28T10:00:60Z"]),
        ("time", ["10:00:59Z"], ["10:00:60Z"]),
        ("email", [f"{'a' * 64}@b.org"], [f"{'a' * 65}@b.org"]),
        ("hostname", ["a.b-c.org", "a--b", "xn--fsq.com"], ["ab--c.org", "a.ab--c"]),
    ],
)
def test_a_format_is_held_to_closely(vocabulary, letters, kind, valid, wrong):
    """Also where it stands beside other rules, and for properties with names that mean something elsewhere."""
    schema = {"properties": {key: {"format": kind, "pattern": "^[^w]*$"} for key in ["format", "const"]}}
    for name in schema["properties"]:
        for text in (*valid, *wrong):
            whole = json.dumps({name: text})
            assert (spell(vocabulary, letters, schema, whole)[0] == len(whole)) == (text in valid), text


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        ({"format": "email", "pattern": r"^\S+@example\.com$"}, "ann@example.com"),
        ({"format": "email", "pattern": ".+@.+"}, "ann@example.com"),
        ({"format": "date", "const": "2023-02-29"}, "2023-02-29"),
        ({"type": "integer", "maximum": 10**30, "format": "date"}, 10**15),
    ],
)
def test_what_cannot_be_held_to_closely_is_held_to_as_far_as_can_be(vocabulary, letters, schema, value):
    whole = json.dumps(value)
    assert spell(vocabulary, letters, schema, whole)[0] == len(whole)


def test_what_only_looks_like_a_format_is_left_alone(vocabulary, letters):
    value = {"format": "date", "allOf": 1}
    whole = json.dumps(value)
    assert spell(vocabulary, letters, {"const": value}, whole) == (len(whole), "over")


def test_a_model_may_know_more_tokens_than_its_tokenizer_or_fewer(vocabulary, letters):
    assert allowed(vocabulary.create_grammar('{"type": "object"}', []), 300) == {letters["{"]}
    assert allowed(vocabulary.create_grammar('{"type": "object"}', []), 200) == {letters["{"]}


@pytest.mark.parametrize(
    ("schema", "says"),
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
        ('{"$ref": "#"}', "allows no value"),
        ('{"$ref": "http://127.0.0.1/"}', "does not fetch"),
    ],
)
def test_what_cannot_be_held_to_is_refused(vocabulary, schema, says):
    with pytest.raises(EngineError, match=f"the JSON schema is refused: .*{says}") as refused:
        vocabulary.create_grammar(schema, [])
    assert refused.value.code == "bad_request"


def test_what_is_made_for_all_that_may_wait_is_there_when_they_come(vocabulary):
    schemas = [f'{{"const": {number}}}' for number in range(MAX_CONCURRENT_REQUESTS)]
    made = [vocabulary.grammar_compiler.compile(schema) for schema in schemas]
    assert all(vocabulary.grammar_compiler.compile(schema) is each for schema, each in zip(schemas, made, strict=True))


def test_without_an_end_there_is_no_schema(vocabulary):
    with pytest.raises(EngineError, match="cannot be held"):
        vocabulary.without_eos().create_grammar("{}", [])


def test_letters_say_what_the_file_of_a_tokenizer_says(tmp_path):
    write_tokenizer(tmp_path)
    tokenizer = Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    tokenizer.add_tokens(["<name>", "[name]", AddedToken("<mark>", special=True)])
    assert isinstance(export_vocabulary(tokenizer, 255), ByteLevelVocabulary)
    written, grammars = (
        [],
        [GrammarCompiler(make, ENDS) for make in (lambda: export_vocabulary(tokenizer, 255), tokenizer.to_str)],
    )
    quick, slow = (each.create_grammar(json.dumps(PERSON), written) for each in grammars)
    for token in tokenizer.encode('{"name": "Ann [name] \u00fc\\n", "age": 3').ids:
        assert token in allowed(quick, 259) == allowed(slow, 259)
        written.append(token)
    tokenizer.decoder = decoders.Fuse()
    assert export_vocabulary(tokenizer, 255) == tokenizer.to_str()


@pytest.mark.long
def test_a_vocabulary_that_mlx_lm_opens_can_be_held_to_a_schema_too(tmp_path, letters):
    write_tokenizer(tmp_path)
    vocabulary = load_tokenizer(tmp_path, {"model_type": "unheard_of", "eos_token_id": ENDS})
    assert spell(vocabulary, letters, PERSON, '{"name":"Ann","age":3}') == (22, "over")
