"""Reasoning and tool calls, from the runner through the node to the CLI."""

import json

import pytest

CALL = '<tool_call>{"name": "weather", "arguments": {"days": "3"}}</tool_call>'
WEATHER = {"name": "weather", "parameters": {"type": "object", "properties": {"days": {"type": "integer"}}}}


@pytest.mark.long
def test_chat_separates_reasoning_text_and_tool_calls(new_home, script, tmp_path):
    home = new_home()
    tokens = [
        "<thi",
        "nk>\n",
        "so",
        "</think>\n\n",
        "Let me",
        " see",
        *(CALL[offset : offset + 5] for offset in range(0, len(CALL), 5)),
    ]
    home.start(engine=script("\n".join(f"token {json.dumps(token)}" for token in tokens)))
    home.exo("place", "m").ok()
    (tmp_path / "tools.json").write_text(json.dumps([WEATHER]))
    result = home.exo("chat", "hi", "--tools", str(tmp_path / "tools.json")).ok()
    text, call = result.out.splitlines()
    assert (text, result.err) == ("Let me see", "so\n")
    assert json.loads(call).items() >= {"name": "weather", "arguments": {"days": 3}}.items()
    # Without --tools, tool-call markup is passed through as text.
    assert home.exo("chat", "hi").ok().out == f"Let me see{CALL}\n"
