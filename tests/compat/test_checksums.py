"""Stored-data fixtures are append-only: see tests/data/compat/README.md."""

import hashlib
from pathlib import Path

ROOT = Path(__file__).parents[1] / "data" / "compat"


def test_every_fixture_matches_its_checksum():
    rows = [line.split("  ", 1) for line in (ROOT / "SHA256SUMS").read_text().splitlines()]
    actual = [
        [hashlib.sha256(path.read_bytes()).hexdigest(), path.relative_to(ROOT).as_posix()]
        for path in ROOT.glob("[!.]*/**/*")
        if path.is_file() and "__pycache__" not in path.parts and path.name != ".DS_Store"
    ]
    assert not [row[1] for row in rows if row not in actual], "restore these fixtures and fix the code instead"
    assert not [row[1] for row in actual if row not in rows], "append these new fixtures to SHA256SUMS"
