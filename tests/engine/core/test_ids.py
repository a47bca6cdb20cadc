"""Extraction of IDs from free text."""

import pytest

from exo_cli.engine.core.ids import extract_ids


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("i-0", "runner i-0 cannot be reported", True),
        ("i-0", "of i-0.", True),
        ("i-0", "i-0: it failed", True),
        ("i-0", "runner i-01 or ai-0 or i-0-1", False),
        ("i", "runner i-0", False),
        ("a", "it failed at last", False),
        ("org/llama", "b/org/llama was reported", True),
        ("b", "b/org/llama was reported", True),
        ("host", "host.local and host:7101", False),
        ("a.b", "axb", False),
    ],
)
def test_extract_ids_matches_only_whole_ids(name, text, expected):
    assert (name in extract_ids(text)) == expected
