"""`exo doctor --self-test` without a running node. tests/accept/self_test.py has the clusters and the faults."""

from pathlib import Path

import pytest

from tests.support.output_schemas import validate_output

pytestmark = pytest.mark.long


def inject_faults(home, *faults):
    """Apply faults of self_test_faults/sitecustomize.py to a home, and give it an empty temporary directory."""
    (home.path / "tmp").mkdir()
    home.environment |= {
        "PYTHONPATH": str(Path(__file__).with_name("self_test_faults")),
        "SELF_TEST_FAULTS": " ".join(faults),
        "TMPDIR": str(home.path / "tmp"),
    }
    return home


def list_model_files(home):
    files = (*home.paths.models.rglob("*"), *home.path.glob("tmp/exo-self-test-*"))
    return sorted(file for file in files if file.is_file() or "self-test" in file.name)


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
