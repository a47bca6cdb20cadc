"""Ids: an id in a sentence is found as a word, and never as a part of another one."""

import pytest

from exo_cli.engine.core.ids import extract_ids


@pytest.mark.parametrize(
    ("name", "text", "is_there"),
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
def test_an_id_is_a_word(name, text, is_there):
    assert (name in extract_ids(text)) == is_there
