"""The tool that compares the plans of two commits."""

import pytest

from tools.compare_plans import ROOT, collect_answers, print_differences

pytestmark = pytest.mark.long


def test_differences_are_grouped_by_kind(tmp_path, capsys):
    filters = {"household": ["mac-8", "mac-64"], "model": ["qwen3-32b"], "option": ["none", "min-nodes"]}
    before = collect_answers(ROOT, tmp_path, filters)
    small, large = before
    assert (small, large) == ("mac-8 qwen3-32b none", "mac-64 qwen3-32b none")
    after = {small: before[large], large: before[large] | {"context_tokens": 512}}

    print_differences(before, before, None, 1)
    print_differences(before, after, None, 0)
    print_differences(before, after, ["context"], 1)

    lines = capsys.readouterr().out.splitlines()
    assert lines[:4] == [
        "0 of 2 cases differ",
        "refused-to-placed (GPU): 1",
        "context (shorter): 1",
        "2 of 2 cases differ",
    ]
    assert lines[4:6] == ["context (shorter): 1", f"  {large}"]
    assert "on mac, GPU, context 512, layers 64" in lines[7]
