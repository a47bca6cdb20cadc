"""`exo doctor --self-test` without a running node. tests/faults/test_self_test.py has the clusters and the faults."""

import pytest

from tests.e2e.self_tests import inject_faults, list_model_files
from tests.support.output_schemas import validate_output

pytestmark = pytest.mark.long


def test_one_model_passes_without_a_node_and_leaves_nothing_behind(new_home):
    home = inject_faults(new_home(), "one-model", "short")
    result = home.exo("doctor", "--self-test", "-o", "json", seconds=300).ok()
    report = validate_output(result.out)["item"]
    [node], [trial] = report["nodes"], report["trials"]
    assert (report["status"], node["status"], trial["nodes"]) == ("ok", "ok", [node["node"]])
    assert trial["errors"].keys() == {"alone", "batched", "speculative"}
    assert 0 < trial["accepted_draft_tokens"] < trial["draft_tokens"]
    assert min(trial["tokens_per_second"], trial["mlx_lm_tokens_per_second"]) > 0
    assert list_model_files(home) == []
