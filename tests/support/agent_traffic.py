"""Invented requests in the shape of a coding agent's, and the least that any cache must prefill for them."""

import random

from exo_cli.engine.core.sampling import Sampling
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import ToolCall
from exo_cli.engine.inference.prefixes import common_prefix_length

MAX_PREFILL_RATIO = 1.05
CALL_TOKENS = 60
"""What a step's call takes, at a token per byte."""
TEMPLATE = (
    "{% set turn = namespace(start=0) %}"
    "{% for m in messages %}{% if m.role == 'user' and '<tool_response>' not in m.content %}"
    "{% set turn.start = loop.index0 %}{% endif %}{% endfor %}"
    "{% for m in messages %}[{{ m.role }}]"
    "{% if m.role == 'assistant' and loop.index0 > turn.start %}({{ m.reasoning_content }}){% endif %}"
    "{{ m.content }}<|end|>{% endfor %}{% if add_generation_prompt %}[assistant]({% endif %}"
)
"""Like Qwen3.5's, it drops the reasoning of earlier turns."""


def invent_text(seed, n_characters):
    return "".join(random.Random(seed).choices("cdefghijklmnop ", k=n_characters))


def invent_conversation(name, system, steps_per_turn, *, step_characters=140):
    """Return a conversation's requests. Each tool step adds reasoning, an answer, a call and a result."""
    messages, requests = [ChatMessage(role="system", content=system)], []
    for turn, n_steps in enumerate(steps_per_turn):
        messages.append(ChatMessage(role="user", content=f"{name} {invent_text(f'{name} {turn}', step_characters)}"))
        for step in range(n_steps + 1):
            requests.append(ChatParams(messages=tuple(messages)))
            text = invent_text(f"{name} {turn} {step}", step_characters)
            calls = (ToolCall(id=f"c{turn}-{step}", name="read"),) if step < n_steps else ()
            messages.append(ChatMessage(role="assistant", content=text[:20], reasoning=text[20:40], calls=calls))
            messages += [ChatMessage(role="tool", content=text, call_id=call.id) for call in calls]
    return requests


FINAL_ANSWER = {
    "sampling": Sampling(temperature=0, frequency_penalty=2, max_tokens=60),
    "logit_bias": ((ord("z"), 100), (ord("y"), 60)),
    "stop": ("y",),
}
"""The fields of a request to which a model with a token per byte gives a short answer that ends by itself."""


def add_reply(request, answer, text="Go on."):
    messages = ChatMessage(role="assistant", content=answer), ChatMessage(role="user", content=text)
    return request.model_copy(update={"messages": (*request.messages, *messages)})


def rewind(request):
    """Return a request in which the user has replaced their latest message and all that followed."""
    index = max(index for index, message in enumerate(request.messages) if message.role == "user")
    return request.model_copy(update={"messages": (*request.messages[:index], ChatMessage(role="user", content="No."))})


def invent_agent_traffic():
    """Return groups of requests that arrive together: two sessions, their titles, and three parallel subagents."""
    system = invent_text("agent", 600)
    first, second = (invent_conversation(name, system, (3, 1)) for name in "XY")
    titles = [invent_conversation(name, invent_text("title", 200), (0,))[0] for name in "TU"]
    subagents = [invent_conversation(name, invent_text("subagent", 400), (1,)) for name in "PQR"]
    groups = [[titles[0], first[0]], [first[1]], *map(list, zip(*subagents, strict=True)), [second[0], titles[1]]]
    for index in range(1, len(second)):
        groups += [[request] for request in (*first[index + 1 : index + 2], second[index])]
    return [*groups, invent_conversation("Z", system, (0,))]


def count_unshared_tokens(prompts):
    """Return for each prompt the tokens after its longest common prefix with any earlier one."""
    return [
        len(prompt) - max((common_prefix_length(prompt, earlier) for earlier in prompts[:index]), default=0)
        for index, prompt in enumerate(prompts)
    ]
