"""Thoughts and calls on their whole way: from a runner through a node to a command, and to a client of HTTP."""

import json

import pytest

CALL = '<tool_call>{"name": "weather", "arguments": {"days": "3"}}</tool_call>'
WEATHER = {"name": "weather", "parameters": {"type": "object", "properties": {"days": {"type": "integer"}}}}


@pytest.mark.long
def test_thoughts_and_calls_arrive_as_such(new_home, script, tmp_path):
    home = new_home()
    said = [
        "<thi",
        "nk>\n",
        "so",
        "</think>\n\n",
        "Let me",
        " see",
        *(CALL[at : at + 5] for at in range(0, len(CALL), 5)),
    ]
    home.start(engine=script("\n".join(f"token {json.dumps(piece)}" for piece in said)))
    home.exo("place", "m").ok()
    (tmp_path / "tools.json").write_text(json.dumps([WEATHER]))
    ended = home.exo("chat", "hi", "--tools", str(tmp_path / "tools.json")).ok()
    text, call = ended.out.splitlines()
    assert (text, ended.err) == ("Let me see", "so\n")
    assert json.loads(call).items() >= {"name": "weather", "arguments": {"days": 3}}.items()
    # Who offers nothing gets the text as it is.
    assert home.exo("chat", "hi").ok().out == f"Let me see{CALL}\n"
