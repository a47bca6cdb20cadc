"""Check that a tool call rendered by each real chat template is streamed and parsed back, natively or generically."""

import json
from collections import Counter
from types import SimpleNamespace

import pytest

from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.inference import EngineError
from exo_cli.engine.inference.text.chat_template import ChatTemplate
from exo_cli.engine.inference.text.control_tokens import ControlTokens
from exo_cli.engine.inference.text.output_parser import HARMONY_MARKERS, ReasoningMarkers
from exo_cli.engine.inference.text.prompt import prepare_prompt
from exo_cli.engine.inference.text.tool_detection import detect_tool_format
from exo_cli.engine.inference.text.tool_formats import TOOL_FORMATS
from tests.engine.inference.llamacpp_env import require_llama_source

pytestmark = [pytest.mark.numerics, pytest.mark.needs("llama-source")]
TYPES = {"path": "string", "code": "string", "line": "integer", "force": "boolean", "options": "object"}
ARGUMENTS = {"path": "12", "code": "  if a < b: é} " * 9, "line": 3, "force": True, "options": {"k": ["v"]}}
PROPERTIES = {name: {"type": json_type, "description": name} for name, json_type in TYPES.items()}
TOOL = Tool(
    name="mcp__fs-edit",
    description="Edit a file",
    parameters={"type": "object", "properties": PROPERTIES, "required": ["path"]},
)
CALL = ToolCall(id="abc123XYZ", name=TOOL.name, arguments=json.dumps(ARGUMENTS))
QUESTION = ChatMessage(role="user", content="Fix the typo")
ANSWER = ChatMessage(role="assistant", content="", reasoning="Easy", calls=(CALL,))
RESULT = ChatMessage(role="tool", content="File saved", call_id=CALL.id)


def check(source):
    template = ChatTemplate(source, {"bos_token": "<s>", "eos_token": "</s>"})
    tool_format = detect_tool_format(template)
    markers = HARMONY_MARKERS if tool_format is TOOL_FORMATS["harmony"] else None
    if "[THINK]" in source:  # A call follows the reasoning directly.
        markers = ReasoningMarkers("[THINK]", "[/THINK]")
    model = SimpleNamespace(
        template=template, control_tokens=ControlTokens(), reasoning_markers=markers, supports_grammar=True
    )
    try:
        template.render([QUESTION])
    except EngineError as error:
        return f"cannot chat: {error}"
    prompt, parser = prepare_prompt("t", ChatParams(messages=(QUESTION,), tools=(TOOL,), stream_calls=True), model)
    history, _ = prepare_prompt("t", ChatParams(messages=(QUESTION, ANSWER, RESULT), tools=(TOOL,)), model)
    turn, result, _ = history.content.partition(QUESTION.content)[2].partition(RESULT.content)
    if TOOL.description not in prompt.content or not result:
        return "FAIL: lost the tool or its result"
    output = turn.removeprefix(prompt.content.partition(QUESTION.content)[2])
    if not tool_format.end:  # Cut at the end-of-turn token, where generation would stop.
        output = output[: output.index("<", output.index('["v"]'))]
    if not tool_format.start:  # Without this optional marker, a call is held back instead of streamed.
        output = "<|python_tag|>" + output
    outputs = [item for character in output for item in parser.feed(character)] + list(parser.close(is_complete=True))
    calls = [item for item in outputs if isinstance(item, ToolCall)]
    if [(call.name, json.loads(call.arguments or "null")) for call in calls] != [
        (TOOL.name, None),
        (TOOL.name, ARGUMENTS),
    ]:
        return f"FAIL: parsed {calls} from {output!r}"
    streamed = "".join(item.text for item in outputs if getattr(item, "kind", "") == "arguments")
    if len(streamed) < 100 or not calls[1].arguments.startswith(streamed) or calls[0].id != calls[1].id:
        return f"FAIL: streamed {streamed!r} from {output!r}"
    if parser.call_issues:  # The template's spelling of an ID or a value may be one that the grammar replaces.
        return f"outside the grammar: {parser.call_issues}"
    return "generic" if tool_format.is_generic else "native"


def test_rendered_calls_are_parsed_back():
    totals = Counter()
    for file in sorted(require_llama_source().glob("models/templates/*.jinja")):
        outcome = check(file.read_text())
        totals[outcome.partition(":")[0]] += 1
        if outcome != "native":
            print(file.stem, outcome)
    assert totals["native"]
    assert not totals["FAIL"]
