"""opencode tries to fix the bug of the suite `agent_bugfix`.

This takes hours and ends in a skip, because SmolLM3-3B fails on plain `llama-server` too. The release check therefore
leaves it out. Run it by name when the model or opencode's version changes.
"""

import pytest

from tests.support.agent_bugfix import TIMEOUT_SECONDS, check_agent_fixes_the_bug

NEEDS = ("root", "agents", "llama-rpc")


@pytest.mark.timeout(TIMEOUT_SECONDS)
def test_opencode_fixes_the_bug(model_cache, tmp_path_factory, record_metric):
    check_agent_fixes_the_bug("opencode", model_cache, tmp_path_factory, record_metric)
