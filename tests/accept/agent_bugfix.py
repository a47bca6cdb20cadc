"""aider fixes a one-line bug with real SmolLM3-3B, at the default settings of `exo launch`."""

import pytest

from tests.support.agent_bugfix import TIMEOUT_SECONDS, check_agent_fixes_the_bug

NEEDS = ("root", "agents", "llama-rpc")


@pytest.mark.timeout(TIMEOUT_SECONDS)
def test_aider_fixes_the_bug(model_cache, tmp_path_factory, record_metric):
    check_agent_fixes_the_bug("aider", model_cache, tmp_path_factory, record_metric)
