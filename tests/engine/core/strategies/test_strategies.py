"""Layer assignment and validation for pipeline and tensor sharding."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from exo_cli.engine.core.strategies import pipeline, tensor
from tests.support.builders import make_card


def split(n_layers, weights, max_layers=None):
    ranges = pipeline.split(n_layers, weights, max_layers or [n_layers] * len(weights))
    return None if ranges is None else [len(layers) for layers in ranges]


@pytest.mark.parametrize(
    ("name", "n_layers", "weights", "expected"),
    [
        ("proportional", 12, (500, 500, 1000), [3, 3, 6]),
        ("equal", 12, (500, 500, 500), [4, 4, 4]),
        ("uneven", 12, (312, 468, 1092), [2, 3, 7]),
        ("rounded", 12, (312, 518, 1024), [2, 3, 7]),
        ("skewed", 20, (900, 50, 50), [18, 1, 1]),
        ("no nodes", 12, (), None),
        ("no layers", 0, (1,), None),
        ("too few layers", 2, (1, 1, 1), None),
        ("four nodes", 12, (25, 25, 25, 25), [3, 3, 3, 3]),
        ("half and quarters", 12, (25, 25, 50), [3, 3, 6]),
        ("dominant node", 20, (9750, 125, 125), [18, 1, 1]),
        ("single node", 10, (1,), [10]),
        ("one layer per node", 3, (33, 33, 34), [1, 1, 1]),
        ("remainder", 7, (1, 1, 1), [3, 2, 2]),
        ("at least one layer", 10, (990, 5, 5), [8, 1, 1]),
        ("remainder on four nodes", 61, (25, 25, 25, 25), [16, 15, 15, 15]),
        ("no memory at all", 4, (0, 0), None),
    ],
)
def test_pipeline_split_is_proportional_to_weights(name, n_layers, weights, expected):
    assert split(n_layers, weights) == expected, name


def test_pipeline_split_respects_node_capacity():
    assert split(10, (50, 50), [3, 10]) == [3, 7]
    assert split(10, (90, 10), [4, 6]) == [4, 6]
    assert split(10, (50, 50), [3, 6]) is None
    assert split(10, (50, 50), [0, 10]) is None


@pytest.mark.long
@given(st.integers(1, 80), st.lists(st.tuples(st.integers(0, 10**12), st.integers(0, 90)), min_size=1, max_size=9))
def test_pipeline_split_covers_each_layer_once_within_limits(n_layers, nodes):
    weights, max_layers = [weight for weight, _ in nodes], [limit for _, limit in nodes]
    ranges = pipeline.split(n_layers, weights, max_layers)
    possible = n_layers >= len(nodes) and sum(weights) > 0 and min(max_layers) >= 1 and sum(max_layers) >= n_layers
    assert (ranges is not None) == possible
    if ranges is not None:
        assert [layer for layers in ranges for layer in layers] == list(range(n_layers))
        assert all(1 <= len(layers) <= limit for layers, limit in zip(ranges, max_layers, strict=True))
        assert ranges == pipeline.split(n_layers, weights, max_layers)


def test_pipeline_rejects_more_ranks_than_layers():
    assert pipeline.validate(make_card(n_layers=3), 4)
    assert pipeline.validate(make_card(n_layers=3), 3) is None


@pytest.mark.parametrize(
    ("n_nodes", "message"),
    [
        (1, "at least two nodes"),
        (2, None),
        (3, "a hidden size of 64, which cannot be split evenly across 3 nodes"),
        (4, "2 KV heads, which cannot be split evenly across 4 nodes"),
        (8, "4 attention heads"),
    ],
)
def test_tensor_requires_evenly_divisible_dimensions(n_nodes, message):
    error = tensor.validate(make_card(n_kv_heads=2), n_nodes)
    assert error is None if message is None else message in error


@pytest.mark.parametrize(
    ("n_nodes", "inner", "group", "message"),
    [
        (2, 100, None, None),
        (2, 101, None, "an intermediate size of 101, which cannot be split evenly across 2 nodes"),
        (2, 128, 32, None),
        (2, 160, 32, "160 quantized in groups of 32"),
        (2, 128, 64, "64 quantized in groups of 64"),
    ],
)
def test_tensor_split_aligns_with_quantization_groups(n_nodes, inner, group, message):
    error = tensor.validate(make_card(inner_size=inner, group_size=group), n_nodes)
    assert error is None if message is None else message in error


def test_tensor_assigns_all_layers_to_every_rank():
    assert tensor.split(4, [1, 9], [4, 30]) == [range(4), range(4)]
    assert tensor.split(4, [1, 9], [3, 30]) is None
    assert tensor.split(4, [1], [4]) is None
