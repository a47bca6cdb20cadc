"""Conversations described by one letter per message.

s: system, d: developer, u: user, a: assistant, t: tool result, c: a call, x: a call with text, p: parallel calls.
"""

import re

from exo_cli.engine.core.tasks import ChatMessage
from exo_cli.engine.core.tools import Tool, ToolCall

SHAPES = [
    "u", "s", "su", "suau", "ua", "suaua", "sdduu", "sus", "suasu", "uaau", "sau", "suct", "suxt", "suptt", "suctu",
    "sucts", "suxtau", "utu",
]  # fmt: skip
TOOL = Tool(
    name="weather",
    description="Get the weather.",
    parameters={
        "type": "object",
        "properties": {"city": {"type": "string", "description": "A city."}},
        "required": ["city"],
    },
)
_ROLES = {"s": "system", "d": "developer", "u": "user", "t": "tool"}


def make_conversation(shape):
    messages, pending = [], []
    for index, letter in enumerate(shape):
        calls = tuple(
            ToolCall(id=f"call_{index}{n}", name="weather", arguments=f'{{"city": "Text{index}{n}Z"}}')
            for n in range({"c": 1, "x": 1, "p": 2}.get(letter, 0))
        )
        pending += calls
        call_id = (pending.pop(0).id if pending else "orphan") if letter == "t" else None
        content = "" if letter in "cp" else f"Text{index}Z"
        messages.append(
            ChatMessage(role=_ROLES.get(letter, "assistant"), content=content, calls=calls, call_id=call_id)
        )
    return tuple(messages)


def find_lost_texts(messages, prompt):
    return [text for text in re.findall(r"Text\d+Z", repr(messages)) if text not in prompt]
