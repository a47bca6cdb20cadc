"""Interleaved conversations that begin alike, across midnights, checked against a record of every turn."""

import random
from datetime import datetime, timedelta
from typing import NamedTuple

import pytest

from exo_cli.engine.core import stable_prompts
from exo_cli.engine.core.stable_prompts import PromptStabilizer, digest_message
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool, ToolCall

START = datetime.fromisoformat("2027-01-04T09:00:00-08:00")
SHARED_TOOL = Tool(name="edit", parameters={"properties": {"all": {"default": False}}})


def say(role, content, **fields):
    return ChatMessage(role=role, content=content, **fields)


OPENINGS = [
    (),
    (say("system", "Be brief."),),
    (say("system", "Be brief."), say("assistant", "Hello.")),
    (say("user", "An example."), say("assistant", "OK")),
]


class Turn(NamedTuple):
    """`messages` end with the reply, as the client returns it."""

    owner: int
    messages: tuple[ChatMessage, ...]
    request: ChatParams
    generated_replies: dict[str, str]


def reply_to(request, owner, text, call_id):
    """Return a turn, the model's reply and its generated text. The client adds a default to a call."""
    reply = returned = say("assistant", text)
    generated_text = f"<{text}>"
    if call_id:
        reply = say("assistant", text, calls=[ToolCall(id=call_id, name="edit", arguments="{}")])
        returned = say("assistant", text, calls=[ToolCall(id=call_id, name="edit", arguments='{"all": false}')])
        generated_text = f"<{call_id}>"
    generated_replies = request.generated_replies | {digest_message(returned): generated_text}
    return Turn(owner, (*request.messages, returned), request, generated_replies), reply, generated_text


@pytest.mark.parametrize("has_alike_replies", [False, True])
@pytest.mark.parametrize("seed", range(4))
def test_prompt_has_todays_date_and_only_its_own_tools_and_replies(seed, has_alike_replies):
    rng, stabilizer, now = random.Random(seed), PromptStabilizer(), START
    turns, events = [], set()
    for number in range(200):
        now += timedelta(minutes=rng.randint(1, 120))
        # Usually continue a recent turn, which may have been continued before, as in a rewind.
        own = rng.choice(turns[-8:]) if turns and rng.random() < 0.7 else None
        owner, history = (own.owner, own.messages) if own else (number, rng.choice(OPENINGS))
        tools = rng.choice([(SHARED_TOOL, Tool(name=f"tool of {owner}")), (SHARED_TOOL,)])
        sent = ChatParams(messages=(*history, say("user", rng.choice(["Hi.", "What is due?"]))), tools=tools)
        request = stabilizer.stabilize(sent, "model", now.isoformat())

        assert request.prompt_time[:10] == now.date().isoformat()
        assert request.enabled_tools == tools
        assert request.generated_replies == (own.generated_replies if own else {})
        previous = next((turn for turn in reversed(turns) if turn.messages == history), None)
        assert has_alike_replies or previous is own
        expected_time, expected_tools = now.isoformat(), tools
        if previous:
            is_same_day = previous.request.prompt_time[:10] == now.date().isoformat()
            events.add("same day" if is_same_day else "midnight")
            events.add("own" if previous.owner == owner else "alike")
            if is_same_day:
                expected_time = previous.request.prompt_time
            if len(previous.request.listed_tools) > len(tools):
                expected_tools = previous.request.listed_tools
        assert (request.prompt_time, request.listed_tools) == (expected_time, expected_tools)

        call_id = f"call {number}" if rng.random() < 0.3 else None
        text = "OK" if has_alike_replies or call_id else f"Answer {number}."
        turn, reply, generated_text = reply_to(request, owner, text, call_id)
        stabilizer.record(request, "model", reply, generated_text)
        turns.append(turn)
    assert events == {"same day", "midnight", "own", *(["alike"] if has_alike_replies else [])}


def send(stabilizer, messages, now, model_id="model"):
    request = stabilizer.stabilize(ChatParams(messages=messages), model_id, now.isoformat())
    stabilizer.record(request, model_id, say("assistant", "OK"), "<OK>")
    return datetime.fromisoformat(request.prompt_time)


def test_repeated_script_gets_the_time_of_each_run():
    stabilizer, greeting = PromptStabilizer(), [say("user", "Hi.")]
    question = [*greeting, say("assistant", "OK"), say("user", "What is due?")]
    for hours in (0, 1, 24, 48):
        now = START + timedelta(hours=hours)
        assert send(stabilizer, greeting, now) == now
        assert send(stabilizer, question, now + timedelta(seconds=5)) == now
    assert send(stabilizer, question, now + timedelta(seconds=9), "another model") > now


def test_edit_falls_back_on_the_turn_before_it_and_reasoning_may_be_dropped():
    stabilizer, messages = PromptStabilizer(), [say("user", "Hi.")]
    for minutes in range(3):
        assert send(stabilizer, messages, START + timedelta(minutes=minutes)) == START
        messages += [say("assistant", "OK\n", reasoning="Hm."), say("user", "Go on.")]
    messages[1:3] = [say("assistant", "OK"), say("user", "Edited.")]
    assert send(stabilizer, messages, START + timedelta(hours=1)) == START


def test_number_of_turns_is_bounded(monkeypatch):
    monkeypatch.setattr(stable_prompts, "MAX_TURNS", 2)
    stabilizer = PromptStabilizer()
    for number in range(3):
        send(stabilizer, [say("user", f"secret {number}")], START)
    assert len(stabilizer._turns) == 2
    assert "secret" not in repr(stabilizer._turns)
