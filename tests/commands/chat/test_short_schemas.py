"""`--labels` and `--schema`."""

import json

import pytest
from jsonschema_rs import Draft202012Validator

from tests.support.fake_rpc_server import reply_with_chat


def test_labels_reach_the_model_and_the_answer_has_no_quotes(exo, node):
    requests = node(chat=reply_with_chat('"tr\\u00e8s', ' bon"', "\n")).requests
    assert exo("chat", "hi", "--labels", "très bon, bad,").out == "très bon\n"
    params = requests[0]["params"]
    assert json.loads(params["json_schema"])["enum"] == ["très bon", "bad"]
    assert params["messages"] == [{"role": "user", "content": 'hi\n\nAnswer with "très bon" or "bad".'}]
    assert params["sampling"] == {"temperature": 0}
    outcome = exo("chat", "hi", "--labels", "yes,no")
    assert (outcome.code, outcome.out) == (7, "")
    assert "not one of the labels" in outcome.err


@pytest.mark.parametrize("separator", [",", "\n", ",\n  "])
def test_fields_are_typed_required_and_described(exo, node, separator):
    requests = node(chat=reply_with_chat("{}")).requests
    exo("chat", "hi", "--schema", separator.join(["name", "age int: in years", "mood so so | sad", "tags list"]))
    is_valid = Draft202012Validator(json.loads(requests[0]["params"]["json_schema"])).is_valid
    answer = {"name": "Al", "age": 3, "mood": "so so", "tags": ["a"]}
    assert is_valid(answer)
    assert not is_valid({"name": "Al"})
    assert not any(is_valid(answer | {key: 0.5}) for key in [*answer, "other"])
    assert "- age (integer): in years\n" in requests[0]["params"]["messages"][0]["content"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--labels", "good bad"], "two or more labels"),
        (["--schema", "city.json"], "--json-schema FILE"),
        (["--schema", ""], "expected NAME"),
        (["--schema", "first name"], "'name' is not a type"),
        (["--schema", "a, a int"], "appears twice"),
        (["--schema", "a", "--labels", "a,b"], "--schema and --labels cannot be combined"),
    ],
)
def test_mistake_is_refused(exo, options, message):
    outcome = exo("chat", "hi", *options)
    assert outcome.code == 2
    assert message in outcome.err


@pytest.mark.parametrize("field", ["price int?", "price? int", "price?", "price low|high?: a guess", "price list?"])
def test_an_optional_field_may_be_null(exo, node, field):
    requests = node(chat=reply_with_chat("{}")).requests
    assert exo("chat", "hi", "--schema", f"product, {field}").code == 0
    validator = Draft202012Validator(json.loads(requests[0]["params"]["json_schema"]))
    answers = [{"product": "a", "price": None}, {"product": None, "price": None}, {"product": "a", "price": {}}]
    assert list(map(validator.is_valid, answers)) == [True, False, False]
    assert "or null" in requests[0]["params"]["messages"][0]["content"]


@pytest.mark.parametrize(
    ("fields", "names"),
    [
        ('price float: "in euros, rounded", shop', ["price", "shop"]),
        ("price float: in euros, rounded\nshop", ["price", "shop"]),
        ("price float: in euros, shop str, city", ["price", "shop", "city"]),
        ("price: in euros, shop: its name, size s|m: a guess, city?", ["price", "shop", "size", "city"]),
    ],
)
def test_a_comma_after_a_description_starts_a_clear_field(exo, node, fields, names):
    requests = node(chat=reply_with_chat("{}")).requests
    assert exo("chat", "hi", "--schema", fields).code == 0
    assert json.loads(requests[0]["params"]["json_schema"])["required"] == names


@pytest.mark.parametrize("words", ["rounded", "rounded down", "e.g. 5"])
def test_a_stray_comma_invents_no_field(exo, words):
    outcome = exo("chat", "hi", "--schema", f"product, price float: in euros, {words}")
    assert (outcome.code, f'"in euros, {words}"' in outcome.err) == (2, True)
