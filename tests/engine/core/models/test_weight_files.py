"""Selection of a shard's weight files from tensor names."""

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
def test_layer_index_is_parsed_and_defaults_to_zero(weight, layer):
    assert parse_layer_index(weight) == layer


def test_selection_includes_files_containing_shard_layers():
    file_layers = layers_by_file({"embed": "a", "layers.0.w": "a", "layers.1.w": "a", "layers.1.v": "b", "norm": "c"})
    assert file_layers == {"a": [0, 1], "b": [1], "c": [0]}
    for layers, files in ((range(1), "ac"), (range(1, 2), "ab"), (range(2), "abc"), (None, "abc"), (range(5, 9), "")):
        assert "".join(file for file in file_layers if FileSelection(layers).includes(file, file_layers[file])) == files
        assert FileSelection(layers).includes("config.json"), "files without weights are always included"


@pytest.mark.parametrize(
    "selection",
    [FileSelection(), FileSelection(range(3, 40)), FileSelection(code=True), FileSelection(range(1), code=True)],
)
def test_file_selection_round_trips_through_argument(selection):
    assert parse_file_selection(selection.argument) == selection


def test_malformed_file_selection_is_rejected():
    with pytest.raises(ValueError, match="invalid file selection"):
        parse_file_selection("3:")


def test_layers_are_merged_into_ranges():
    assert to_layer_ranges({4, 0, 1, 2, 6, 7}) == ((0, 3), (4, 5), (6, 8))
    assert to_layer_ranges([]) == ()
