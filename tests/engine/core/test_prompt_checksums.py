"""Finding where two prompts diverge from their checksums."""

import random

import pytest

from exo_cli.engine.core.prompt_checksums import checksum_prompt


@pytest.mark.parametrize(
    ("n_chars", "n_shared", "n_other"),
    [(0, 0, 9), (900, 0, 900), (900, 500, 10), (16_000, 16_000, 50_000), (400_000, 123_456, 99)],
)
def test_shared_prefix_is_found_within_a_block(n_chars, n_shared, n_other):
    text = "".join(random.Random(0).choices("abc \ud800é", k=n_chars))
    first, second = checksum_prompt(text), checksum_prompt(text[:n_shared] + "x" * n_other)
    found = round(first.measure_shared_prefix(second) * n_chars)
    assert n_shared - max(first.block_chars, second.block_chars) < found <= n_shared
    assert len(first.model_dump_json()) < 2200
