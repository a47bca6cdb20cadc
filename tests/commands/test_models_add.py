"""Tests for creating model presets with `exo models add`."""

import json

import pytest

from tests.support.fake_hub import write_imported_model


@pytest.fixture(autouse=True)
def offline(home, monkeypatch):
    monkeypatch.setenv("EXO_OFFLINE", "1")
    write_imported_model(home / "models/org--tiny")


def get_preset_settings(exo, name):
    item = json.loads(exo("models", "show", name, "-o", "json").out)["item"]
    return {key: item[key] for key in ("from", "context_tokens", "sampling", "system")}


def test_preset_limits_the_response(exo):
    assert exo("models", "add", "short", "--from", "org/tiny", "--max-tokens", "20").code == 0
    assert get_preset_settings(exo, "short")["sampling"] == {"max_tokens": 20}


@pytest.mark.long
def test_preset_round_trips_through_json(exo, tmp_path):
    options = ("--context", "64", "--temperature", "0.2", "--top-p", "0.9", "--system", "Be brief.")
    assert exo("models", "add", "brief", "--from", "org/tiny", *options).out == "brief\n"
    settings = {
        "from": "org/tiny", "context_tokens": 64, "sampling": {"temperature": 0.2, "top_p": 0.9}, "system": "Be brief.",
    }  # fmt: skip
    assert get_preset_settings(exo, "brief") == settings
    document = exo("models", "show", "brief", "-o", "json").out
    assert exo("models", "add", "-f", "-", stdin=document).code == 11
    assert exo("models", "add", "other", "-f", "-", "--temperature", "0", "--min-p", "0.1", stdin=document).code == 0
    assert get_preset_settings(exo, "other") == settings | {
        "sampling": {"temperature": 0.0, "top_p": 0.9, "min_p": 0.1}
    }
    (tmp_path / "card.json").write_text(document)
    assert exo("models", "add", "--file", str(tmp_path / "card.json"), "--replace").out == "brief\n"
    assert exo("models", "path", "brief").out == exo("models", "path", "org/tiny").out
    outcome = exo("models", "rm", "brief", "-o", "name")
    assert (outcome.code, outcome.out, outcome.err) == (0, "model/brief\n", "kept the files of org/tiny\n")
    assert exo("models", "show", "brief").code == 3
    assert exo("models", "show", "org/tiny").code == 0


def test_preset_stores_and_inherits_penalties_and_logit_bias(exo):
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


def test_preset_path_reports_missing_base_model(exo, home):
    exo("models", "add", "brief", "--from", "org/tiny")
    exo("models", "rm", "--force", "org/tiny")
    outcome = exo("models", "path", "brief")
    assert (outcome.code, outcome.err) == (3, "error: org/tiny is not downloaded\nhint: exo models pull brief\n")


@pytest.mark.parametrize(
    ("args", "document", "code", "expected"),
    [
        (("--from", "org/tiny"), None, 2, "NAME is missing"),
        (("brief",), None, 2, "--from is missing"),
        (("-f", "-"), "nonsense", 12, "--file: <stdin>:1:1: invalid JSON"),
        (("-f", "-"), '{"item": {"model": "org/tiny"}}', 12, "--file: not a model preset"),
        (
            ("-f", "-"),
            '{"item": {"model": "a", "from": "org/tiny", "sampling": [1]}}',
            12,
            "--file: not a model preset",
        ),
        (("-f", "-"), '{"item": {"model": "a", "from": "org/tiny", "context_tokens": "x"}}', 2, "context_tokens: "),
        (("-f", "/none.json"), None, 3, "--file: no such file: /none.json"),
        (("a", "--from", "org/gone"), None, 5, "offline"),
    ],
)
def test_add_rejects_invalid_preset(exo, args, document, code, expected):
    outcome = exo("models", "add", *args, stdin=document)
    assert (outcome.code, outcome.out) == (code, "")
    assert outcome.err.startswith(f"error: {expected}")
