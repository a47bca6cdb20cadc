"""Vercel's AI SDK under `exo launch`. Unlike the official SDKs, it validates every response against a schema."""

import json
import os
import shutil
from pathlib import Path

import pytest

from tests.support.coding_agents import token

pytestmark = [pytest.mark.slow, pytest.mark.needs("ai-sdk")]
THOUGHT = token("<think>Easy.</think>")
CALL = token('<tool_call>{"name": "add", "arguments": {"a": 2, "b": 3}}</tool_call>')
SCRIPT = (
    *(THOUGHT, token("It is"), token(" five.")),
    *("turn 1:", THOUGHT, CALL),
    *("turn 2:", THOUGHT, token("The tool says 5.")),
    *("after Break down.:", token("Well"), "sleep 0.2", "raise broken"),
)
EXPECTED_STEPS = {
    "answer": [{"text": "It is five.", "results": [], "finish": "stop", "tokens": 3}],
    "truncated": [{"text": "It is", "results": [], "finish": "length", "tokens": 2}],
    "loop": [
        {"text": "", "results": [5], "finish": "tool-calls", "tokens": 2},
        {"text": "The tool says 5.", "results": [], "finish": "stop", "tokens": 2},
    ],
}


def test_every_provider_reads_whole_and_streamed_responses(new_home, script, tmp_path):
    (tmp_path / "node_modules").symlink_to(os.environ["EXO_TEST_AI_SDK"])
    program = shutil.copy(Path(__file__).with_name("ai_sdk.mjs"), tmp_path)
    home = new_home()
    home.start(engine=script(*SCRIPT))
    launch = home.exo("launch", "-m", "coder", "--", shutil.which("node"), program, seconds=600).ok()
    results = json.loads(launch.out)
    assert len(results) == 32
    for result in results:
        outcome = result["outcome"]
        if result["scenario"] == "failure":
            assert "broken" in outcome, result
            continue
        assert isinstance(outcome, list), result
        reasoning = {step.pop("reasoning", None) for step in outcome}
        assert outcome == EXPECTED_STEPS[result["scenario"]], result
        if result["provider"] in {"anthropic", "compatible"}:  # OpenAI's provider reads only summaries, on request.
            assert reasoning == {"Easy."}, result
