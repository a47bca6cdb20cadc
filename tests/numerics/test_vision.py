"""SmolVLM-256M gives mlx-vlm's greedy answers about images, on one node and on two."""

import pytest

from bench import vision

pytestmark = pytest.mark.numerics


def test_smolvlm_matches_mlx_vlm():
    comparisons = [row for row in vision.run() if row.unit == "images"]
    assert [row.verdict for row in comparisons] == ["holds", "holds"], comparisons
