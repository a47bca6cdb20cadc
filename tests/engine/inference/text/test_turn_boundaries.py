"""Where later prompts are predicted to diverge, with one token per character."""

import pytest

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference.llamacpp.tokenizer_metadata import TokenizerMetadata
from exo_cli.engine.inference.text.prompt import prepare_prompt
from exo_cli.engine.inference.text.turn_boundaries import TurnBoundaries, find_turn_boundaries, is_rewritten_by_reply
from tests.support.gguf_files import write_gguf

KEEPS_REASONING = (
    "{% for m in messages %}[{{ m.role }}]({{ m.reasoning_content }}){{ m.content }}|{% endfor %}"
    "{% if add_generation_prompt %}[assistant]({% endif %}"
)
DROPS_REASONING_AT_AN_ANSWER = (
    "{% set last = namespace(answer=-1) %}{% for m in messages %}"
    "{% if m.role == 'assistant' and '<tool_call>' not in m.content %}{% set last.answer = loop.index0 %}{% endif %}"
    "{% endfor %}{% for m in messages %}[{{ m.role }}]"
    "{% if m.role == 'assistant' and loop.index0 > last.answer %}({{ m.reasoning_content }}){% endif %}"
    "{{ m.content }}|{% endfor %}{% if add_generation_prompt %}[assistant]{% endif %}"
)
"""Like gpt-oss's."""
ANSWER = ChatMessage(role="assistant", content="An answer.", reasoning="Easy.")
STEP = (
    ChatMessage(role="assistant", content="", reasoning="I must read.", calls=(ToolCall(id="c", name="read"),)),
    ChatMessage(role="tool", content="A file.", call_id="c"),
)
REQUEST = ChatParams(
    messages=(
        ChatMessage(role="system", content="Be brief."),
        ChatMessage(role="user", content="First question."),
        ANSWER,
        ChatMessage(role="user", content="Second question."),
        *STEP * 5,
    ),
    tools=(Tool(name="read"),),
)


def load_formats(folder, template):
    write_gguf(folder / "m.gguf", "llama", {"tokenizer.chat_template": template, "tokenizer.ggml.tokens": ["a"]}, {})
    return TokenizerMetadata(folder / "m.gguf")


def test_boundaries_of_a_turn_with_tool_steps(tmp_path):
    formats = load_formats(tmp_path, DROPS_REASONING_AT_AN_ANSWER)
    prompt = prepare_prompt("t", REQUEST, formats)[0].content
    boundaries = find_turn_boundaries(REQUEST, prompt, formats, list, len(prompt)).positions
    assert [prompt[position + 1 :][:6] for position in boundaries] == ["First ", "Second", "(I mus", "|[assi"]


@pytest.mark.parametrize("template", [KEEPS_REASONING, DROPS_REASONING_AT_AN_ANSWER])
@pytest.mark.parametrize("n_messages", [2, 4, 6, 14])
def test_last_boundary_survives_an_interruption(tmp_path, template, n_messages):
    formats = load_formats(tmp_path, template)
    *earlier, last = messages = REQUEST.messages[:n_messages]

    def render(*messages):
        return prepare_prompt("t", REQUEST.model_copy(update={"messages": messages}), formats)[0].content

    prompt = render(*messages)
    request = REQUEST.model_copy(update={"messages": messages})
    kept = prompt[: find_turn_boundaries(request, prompt, formats, list, len(prompt)).positions[-1] + 1]
    assert last.content in kept[-40:]
    assert render(*messages, ChatMessage(role="user", content="Stop.")).startswith(kept)
    if last.role == "user":
        assert render(*earlier, last.model_copy(update={"content": f"{last.content}\n\nStop."})).startswith(kept)


@pytest.mark.parametrize(("template", "expected"), [(KEEPS_REASONING, False), (DROPS_REASONING_AT_AN_ANSWER, True)])
def test_only_a_template_that_drops_reasoning_rewrites_the_turn(tmp_path, template, expected):
    assert is_rewritten_by_reply(REQUEST, ANSWER, load_formats(tmp_path, template)) is expected


def test_boundary_moves_past_a_special_token_unless_that_ends_the_prompt():
    moved = TurnBoundaries([0, 1, 3], [1, 3]).skip_unmergeable([5, 9, 6, 9], special_ids={9})
    assert moved == ([0, 2, 3], [2, 3])
