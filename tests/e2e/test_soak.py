"""A short run of `python -m tests.soak`: inject faults into real nodes under chat load."""

import pytest

from tests.soak import run_soak
from tests.support.soak_commands import Answer, CommandHistory

pytestmark = pytest.mark.long


def test_cluster_survives_random_faults(homes_root):
    work_dir = homes_root / "soak"
    work_dir.mkdir()
    run_soak(work_dir, seed=1, seconds=30)


PLACED, DELETED = (Answer(method, "m", 1, 2, is_replicated=True) for method in ("place", "delete"))
UNREPLICATED, FAILED = Answer("place", "m", 1, 2), Answer("delete", "m", 1, 2, error="unknown")


@pytest.mark.parametrize(
    ("answers", "intervals", "models", "by_default", "if_strict"),
    [
        ([PLACED], [], ["m"], "", ""),
        ([PLACED], [], [], "lost", "lost"),
        ([PLACED, DELETED], [], ["m"], "resurrected", "resurrected"),
        ([PLACED, FAILED], [], [], "", ""),
        ([PLACED], [], ["m", "m"], "more placements", "more placements"),
        ([UNREPLICATED], [], [], "", "before it was replicated"),
        ([UNREPLICATED], [(0, 3)], ["m"], "", "without a majority"),
        ([PLACED], [(0, 3)], ["m"], "without a majority", "without a majority"),
        ([FAILED], [(0, 3)], [], "acknowledged nothing", ""),
    ],
)
def test_history_is_judged_by_the_guarantees_of_its_mode(answers, intervals, models, by_default, if_strict):
    for is_strict, expected in ((False, by_default), (True, if_strict)):
        violation = CommandHistory(is_strict, answers, intervals).find_violation(models)
        assert expected in violation if expected else not violation
