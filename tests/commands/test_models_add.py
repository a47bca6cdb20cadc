"""`exo models add`: a name from options, from a document, from both; and what is no document of one."""

import json

import pytest

from tests.engine.store.test_locations import a_model


@pytest.fixture(autouse=True)
def offline(home, monkeypatch):
    monkeypatch.setenv("EXO_OFFLINE", "1")
    a_model(home / "models/org--tiny")


def shown(exo, name):
    item = json.loads(exo("models", "show", name, "-o", "json").out)["item"]
    return {key: item[key] for key in ("from", "context_tokens", "sampling", "system")}


def test_from_options_and_back_through_a_document(exo, tmp_path):
    options = ("--context", "64", "--temperature", "0.2", "--top-p", "0.9", "--system", "Be brief.")
    assert exo("models", "add", "brief", "--from", "org/tiny", *options).out == "brief\n"
    settings = {
        "from": "org/tiny", "context_tokens": 64, "sampling": {"temperature": 0.2, "top_p": 0.9}, "system": "Be brief.",
    }  # fmt: skip
    assert shown(exo, "brief") == settings
    document = exo("models", "show", "brief", "-o", "json").out
    assert exo("models", "add", "-f", "-", stdin=document).code == 11
    assert exo("models", "add", "other", "-f", "-", "--temperature", "0", "--min-p", "0.1", stdin=document).code == 0
    assert shown(exo, "other") == settings | {"sampling": {"temperature": 0.0, "top_p": 0.9, "min_p": 0.1}}
    (tmp_path / "card.json").write_text(document)
    assert exo("models", "add", "--file", str(tmp_path / "card.json"), "--replace").out == "brief\n"
    assert exo("models", "path", "brief").out == exo("models", "path", "org/tiny").out
    ended = exo("models", "rm", "brief", "-o", "name")
    assert (ended.code, ended.out, ended.err) == (0, "model/brief\n", "the files of org/tiny stay\n")
    assert exo("models", "show", "brief").code == 3
    assert exo("models", "show", "org/tiny").code == 0


def test_penalties_and_biases_are_settings_too(exo):
    options = (
        "--presence-penalty",
        "1",
        "--repetition-penalty",
        "1.1",
        "--logit-bias",
        "5=-100",
        "--logit-bias",
        "6=x",
    )
    assert exo("models", "add", "a", "--from", "org/tiny", *options).code == 2
    assert exo("models", "add", "a", "--from", "org/tiny", *options[:-1], "6=.5").code == 0
    assert exo("models", "add", "b", "--from", "a", "--frequency-penalty", "2").code == 0
    item = json.loads(exo("models", "show", "b", "-o", "json").out)["item"]
    assert item["sampling"] == {"presence_penalty": 1.0, "repetition_penalty": 1.1, "frequency_penalty": 2.0}
    assert item["logit_bias"] == [[5, -100.0], [6, 0.5]]


def test_a_name_may_be_there_before_the_model(exo, home):
    exo("models", "add", "brief", "--from", "org/tiny")
    exo("models", "rm", "org/tiny")
    ended = exo("models", "path", "brief")
    assert (ended.code, ended.err) == (3, "error: org/tiny is not on the machine\nhint: exo models pull brief\n")


@pytest.mark.parametrize(
    ("words", "document", "code", "says"),
    [
        (("--from", "org/tiny"), None, 2, "NAME is missing"),
        (("brief",), None, 2, "--from is missing"),
        (("-f", "-"), "nonsense", 12, "--file: - is no JSON"),
        (("-f", "-"), '{"item": {"model": "org/tiny"}}', 12, "--file: it holds no name"),
        (("-f", "-"), '{"item": {"model": "a", "from": "org/tiny", "sampling": [1]}}', 12, "--file: it holds no name"),
        (("-f", "-"), '{"item": {"model": "a", "from": "org/tiny", "context_tokens": "x"}}', 2, "context_tokens: "),
        (("-f", "/none.json"), None, 3, "--file: there is no file /none.json"),
        (("a", "--from", "org/gone"), None, 5, "offline"),
    ],
)
def test_what_is_refused(exo, words, document, code, says):
    ended = exo("models", "add", *words, stdin=document)
    assert (ended.code, ended.out) == (code, "")
    assert ended.err.startswith(f"error: {says}")
