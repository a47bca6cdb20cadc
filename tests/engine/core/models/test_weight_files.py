"""Which files a shard needs, by the names of the weights in them."""

import pytest

from exo_cli.engine.core.models.weight_files import (
    FileSelection,
    layers_by_file,
    parse_file_selection,
    parse_layer_index,
    to_layer_ranges,
)


@pytest.mark.parametrize(
    ("weight", "layer"),
    [
        ("model.layers.12.self_attn.q_proj.weight", 12),
        ("language_model.model.layers.3.mlp.up_proj.scales", 3),
        ("layers.7.w", 7),
        ("model.embed_tokens.weight", 0),
        ("model.norm.weight", 0),
        ("lm_head.weight", 0),
        ("model.players.4.w", 0),
    ],
)
def test_what_is_in_no_layer_goes_with_the_first(weight, layer):
    assert parse_layer_index(weight) == layer


def test_a_shard_needs_the_files_that_have_one_of_its_layers():
    held = layers_by_file({"embed": "a", "layers.0.w": "a", "layers.1.w": "a", "layers.1.v": "b", "norm": "c"})
    assert held == {"a": [0, 1], "b": [1], "c": [0]}
    for layers, files in ((range(1), "ac"), (range(1, 2), "ab"), (range(2), "abc"), (None, "abc"), (range(5, 9), "")):
        assert "".join(file for file in held if FileSelection(layers).includes(file, held[file])) == files
        assert FileSelection(layers).includes("config.json"), "whoever has no weights"


@pytest.mark.parametrize(
    "need", [FileSelection(), FileSelection(range(3, 40)), FileSelection(code=True), FileSelection(range(1), code=True)]
)
def test_a_need_survives_its_word(need):
    assert parse_file_selection(need.argument) == need


def test_another_word_is_no_need():
    with pytest.raises(ValueError, match="no need"):
        parse_file_selection("3:")


def test_layers_are_told_as_runs():
    assert to_layer_ranges({4, 0, 1, 2, 6, 7}) == ((0, 3), (4, 5), (6, 8))
    assert to_layer_ranges([]) == ()
