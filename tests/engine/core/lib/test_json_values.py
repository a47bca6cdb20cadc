"""Dotted-path lookup in JSON values."""

import pytest

from exo_cli.engine.core.lib.json_values import get_json_path

DOCUMENT = {"a": {"b": [{"c": 1}, {"c": False}]}, "org/m-0.5b": {"x.y": "z"}, "": 7}


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("", DOCUMENT),
        (".", DOCUMENT),
        ("a.b.0.c", 1),
        (".a.b.1.c", False),
        ("a.b.c", [1, False]),
        ("org/m-0.5b.x.y", "z"),
        ("a.b.2", None),
        ("a.b.2.c", None),
        ("a.c", None),
        ("a.b.0.c.d", None),
    ],
)
def test_get_json_path_resolves_keys_and_indexes(path, expected):
    assert get_json_path(DOCUMENT, path) == expected
