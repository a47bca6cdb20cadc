"""Strategies: who gets which layers, and when a model cannot be split so. The field's cases, and their laws."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from exo_cli.engine.core.strategies import pipeline, tensor
from tests.support.builders import a_card


def split(n_layers, weights, most=None):
    ranges = pipeline.split(n_layers, weights, most or [n_layers] * len(weights))
    return None if ranges is None else [len(each) for each in ranges]


@pytest.mark.parametrize(
    ("name", "n_layers", "weights", "expected"),
    [
        ("L1", 12, (500, 500, 1000), [3, 3, 6]),
        ("L2", 12, (500, 500, 500), [4, 4, 4]),
        ("L3", 12, (312, 468, 1092), [2, 3, 7]),
        ("L23", 12, (312, 518, 1024), [2, 3, 7]),
        ("L23b", 20, (900, 50, 50), [18, 1, 1]),
        ("L25 none", 12, (), None),
        ("L25 no layers", 0, (1,), None),
        ("L25 too few", 2, (1, 1, 1), None),
        ("L25 four", 12, (25, 25, 25, 25), [3, 3, 3, 3]),
        ("L25 halves", 12, (25, 25, 50), [3, 3, 6]),
        ("L25 one takes all", 20, (9750, 125, 125), [18, 1, 1]),
        ("L25 alone", 10, (1,), [10]),
        ("L25 one each", 3, (33, 33, 34), [1, 1, 1]),
        ("L26", 7, (1, 1, 1), [3, 2, 2]),
        ("L26b", 10, (990, 5, 5), [8, 1, 1]),
        ("L26c", 61, (25, 25, 25, 25), [16, 15, 15, 15]),
        ("no memory at all", 4, (0, 0), None),
    ],
)
def test_split(name, n_layers, weights, expected):
    assert split(n_layers, weights) == expected, name


def test_the_leftover_goes_only_where_there_is_room():
    assert split(10, (50, 50), [3, 10]) == [3, 7]
    assert split(10, (90, 10), [4, 6]) == [4, 6]
    assert split(10, (50, 50), [3, 6]) is None
    assert split(10, (50, 50), [0, 10]) is None


@given(st.integers(1, 80), st.lists(st.tuples(st.integers(0, 10**12), st.integers(0, 90)), min_size=1, max_size=9))
def test_layers_are_covered_once_and_nobody_is_over_its_limit(n_layers, rooms):
    weights, most = [each for each, _ in rooms], [each for _, each in rooms]
    ranges = pipeline.split(n_layers, weights, most)
    possible = n_layers >= len(rooms) and sum(weights) > 0 and min(most) >= 1 and sum(most) >= n_layers
    assert (ranges is not None) == possible
    if ranges is not None:
        assert [layer for each in ranges for layer in each] == list(range(n_layers))
        assert all(1 <= len(each) <= limit for each, limit in zip(ranges, most, strict=True))
        assert ranges == pipeline.split(n_layers, weights, most)


def test_a_pipeline_has_no_more_ranks_than_layers():
    assert pipeline.validate(a_card(n_layers=3), 4)
    assert pipeline.validate(a_card(n_layers=3), 3) is None


@pytest.mark.parametrize(
    ("n_nodes", "why"),
    [
        (1, "two nodes or more"),
        (2, None),
        (3, "a hidden size of 64, which 3 nodes cannot share equally"),
        (4, "2 key and value heads, which 4 nodes"),
        (8, "4 attention heads"),
    ],
)
def test_tensor_needs_parts_that_are_alike(n_nodes, why):
    fault = tensor.validate(a_card(n_kv_heads=2), n_nodes)
    assert fault is None if why is None else why in fault


@pytest.mark.parametrize(
    ("n_nodes", "inner", "group", "why"),
    [
        (2, 100, None, None),
        (2, 101, None, "an inner size of 101, which 2 nodes"),
        (2, 128, 32, None),
        (2, 160, 32, "160 packed weights in groups of 32"),
        (2, 128, 64, "64 packed weights in groups of 64"),
    ],
)
def test_tensor_cuts_between_numbers_and_between_groups_of_packed_ones(n_nodes, inner, group, why):
    fault = tensor.validate(a_card(inner_size=inner, group_size=group), n_nodes)
    assert fault is None if why is None else why in fault


def test_tensor_gives_all_layers_to_everybody():
    assert tensor.split(4, [1, 9], [4, 30]) == [range(4), range(4)]
    assert tensor.split(4, [1, 9], [3, 30]) is None
    assert tensor.split(4, [1], [4]) is None
