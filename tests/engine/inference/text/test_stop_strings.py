"""Stop string matching across arbitrary token boundaries."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from exo_cli.engine.inference.text.output_parser import StopFilter

TEXTS = st.text(alphabet="abcä", max_size=12)
STOPS = st.lists(st.text(alphabet="abcä", min_size=1, max_size=4), max_size=3)


def truncate_at_stop(text, stops):
    """Reference implementation: the match that ends first wins, and ties go to the longest."""
    for end in range(1, len(text) + 1):
        starts = [end - len(stop) for stop in stops if text[:end].endswith(stop)]
        if starts:
            return text[: min(starts)], True
    return text, False


def run_filter(pieces, stops):
    stop_filter, out = StopFilter(stops), ""
    for piece in pieces:
        out += stop_filter.feed(piece)
    return out + stop_filter.flush(), stop_filter.stopped


@pytest.mark.long
@given(TEXTS, STOPS, st.lists(st.integers(0, 12), max_size=12))
def test_output_is_independent_of_token_boundaries(text, stops, cuts):
    boundaries = sorted({0, len(text), *(cut for cut in cuts if cut < len(text))})
    pieces = [text[start:stop] for start, stop in itertools.pairwise(boundaries)]
    assert run_filter(pieces, stops) == truncate_at_stop(text, stops)


@pytest.mark.long
@given(TEXTS, STOPS)
def test_partial_stop_string_is_never_emitted(text, stops):
    stop_filter, out = StopFilter(stops), ""
    for char in text:
        out += stop_filter.feed(char)
        assert truncate_at_stop(text, stops)[0].startswith(out)
        remaining = text[len(out) :]
        assert stop_filter.stopped or len(out) + len(remaining) == len(text)


@pytest.mark.parametrize(
    ("pieces", "stops", "expected_text"),
    [
        (["be", "ta ga", "mma delta"], ["beta gamma"], ""),
        (["alpha be", "ta ga", "mma delta"], ["beta gamma"], "alpha "),
        (["beta ga", "ga"], ["beta gamma"], "beta gaga"),
        (["abcd"], ["abcd", "bc"], "a"),
        (["gr", "ü", "n"], ["ün"], "gr"),
        (["nothing to see"], [], "nothing to see"),
    ],
)
def test_output_ends_before_first_complete_match(pieces, stops, expected_text):
    assert run_filter(pieces, stops)[0] == expected_text


def test_only_possible_stop_prefix_is_buffered():
    stop_filter = StopFilter(["###"])
    assert stop_filter.feed("abc#") == "abc"
    assert stop_filter.feed("d") == "#d"
