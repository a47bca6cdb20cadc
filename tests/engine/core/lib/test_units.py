"""Parsing of human-readable sizes."""

import pytest

from exo_cli.engine.core.lib.units import parse_bytes


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("500MB", 500_000_000), ("2GB", 2_000_000_000), ("1.5GiB", 1_610_612_736), ("12B", 12), ("1TB", 10**12),
        ("0GB", None), ("2", None), ("GB", None), ("-1GB", None), ("1e9B", None), ("2gb", None), ("2GB ", None),
    ],
)  # fmt: skip
def test_parse_bytes_requires_positive_number_and_unit(text, size):
    assert parse_bytes(text) == size
