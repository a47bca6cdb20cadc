"""The makers' sampling settings, and what overrides them."""

import fnmatch
import json
from importlib.resources import files

import pytest

from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatParams
from exo_cli.engine.store.catalogue import load_builtin_catalog
from exo_cli.engine.store.sampling_defaults import MODES, find_sampling_defaults
from tests.support.conversations import TOOL, make_conversation

GENERAL = {"temperature": 1.0, "top_p": 0.949999988079071, "top_k": 20}  # As a GGUF file stores them.


def test_each_row_reaches_its_models_and_sets_the_same_values_in_every_mode():
    catalog = load_builtin_catalog()
    for row in json.loads((files("exo_cli.engine.store") / "maker_sampling.json").read_bytes()):
        expected = {mode: Sampling(**row[mode]) for mode in MODES if mode in row}
        assert all(row[mode].keys() == row["chat"].keys() for mode in expected)
        for pattern in row["models"]:
            *_, name = fnmatch.filter(catalog, pattern)
            defaults = find_sampling_defaults(catalog[name].model_ids[-1], Sampling())
            assert expected.items() <= defaults.maker.items(), name
            assert row["source"] in defaults.maker_source


@pytest.mark.parametrize(
    ("model_id", "is_known"),
    [
        ("Qwen/Qwen3.5-9B", True),
        ("mlx-community/Qwen3.5-9B-MLX-6bit@main", True),
        ("bartowski/Qwen_Qwen3.5-9B-GGUF:IQ4_XS", True),
        ("Qwen3.5-9B-UD-Q4_K_XL", True),
        ("meta-llama/Llama-3.1-8B-Instruct", True),
        ("Qwen/Qwen3.5-9B-Base", False),
        ("acme/Pirate-Qwen3.5-9B-4bit", False),
    ],
)
def test_a_model_is_known_in_any_format_but_a_derived_one_is_not(model_id, is_known):
    assert bool(find_sampling_defaults(model_id, Sampling()).maker) == is_known


@pytest.mark.parametrize(
    ("fields", "repository", "may_reason", "expected"),
    [
        ({}, {}, False, (0.7, 0.8, 1.5)),
        ({}, {}, True, (1.0, 0.95, 1.5)),
        ({"tools": (TOOL,)}, {}, True, (0.6, 0.95, 0)),
        ({"sampling": {"temperature": 0.2}}, {"temperature": 0.3, "top_p": 0.5}, True, (0.2, 0.5, 1.5)),
        ({"sampling": {"presence_penalty": 0}}, {}, True, (1.0, 0.95, 0)),
        ({"sampling": {"temperature": 0}}, {}, True, (0, 1, 0)),
        ({"json_schema": "{}"}, {}, False, (0.7, 0.8, 0)),
        ({"tools": (TOOL,)}, {}, False, (0.7, 0.8, 0)),
        ({"sampling": {"repetition_penalty": 1.1}}, {}, False, (0.7, 0.8, 0)),
        ({"sampling": {"frequency_penalty": 0}}, {"repetition_penalty": 1}, False, (0.7, 0.8, 1.5)),
        ({"raw": True}, {}, False, (0.7, 1, 0)),
        ({"tools": (TOOL,)}, GENERAL, True, (0.6, 0.95, 0)),
        ({}, GENERAL, False, (0.7, 0.8, 1.5)),
        ({"raw": True}, GENERAL, False, (1.0, GENERAL["top_p"], 0)),
        ({}, GENERAL | {"top_k": 40}, False, (1.0, GENERAL["top_p"], 1.5)),
    ],
)
def test_the_maker_fills_in_what_the_request_and_the_repository_leave_unset(fields, repository, may_reason, expected):
    defaults = find_sampling_defaults("Qwen/Qwen3.5-9B", Sampling(**repository))
    sampling = defaults.resolve(ChatParams(messages=make_conversation("u"), **fields), may_reason=may_reason)
    assert (sampling.temperature, sampling.top_p, sampling.presence_penalty) == expected
