"""Tool arguments are streamed in every format, and always add up to the call that parsing it whole gives."""

import json

import pytest

from exo_cli.engine.core.chunks import CallChunk, GeneratedToken, TokenChunk
from exo_cli.engine.core.tasks import ChatMessage, ChatParams
from exo_cli.engine.core.tools import Tool, ToolCall
from exo_cli.engine.dataplane.response import ResponseTracker
from exo_cli.engine.inference.text.output_parser import HarmonyParser, OutputParser
from exo_cli.engine.inference.text.partial_response import merge_replayed
from exo_cli.engine.inference.text.tool_formats import TOOL_FORMATS
from exo_cli.engine.inference.text.tool_parser import ToolCallParser
from tests.support.tiers import sample_first

TYPES = {"n": {"type": "integer"}, "text": {"type": "string"}, "edits": {"type": "array"}, "any": {"title": "A"}}
TOOL = Tool(name="write", parameters={"type": "object", "properties": TYPES})
TEXT = "if a < b:\n    print(\"é😀\", [1], '\\\\')  # </p> " * 4 + "end"
JSON_CALL = '{"name": "write", "arguments": $args}'
INVOKE = '<@invoke name="write"><@parameter name="n">3</@parameter><@parameter name="text">$raw</@parameter></@invoke>'
PAIRS = "<@arg_key#>n</@arg_key#><@arg_value#>3</@arg_value#><@arg_key#>text</@arg_key#><@arg_value#>$raw</@arg_value#>"
KIMI3_ARGUMENT = '<|open|>argument key="{}" type="{}"<|sep|>{}<|close|>argument<|sep|>'
BODIES = {
    **dict.fromkeys(("hermes", "apriel", "gigachat", "inkling", "llama"), JSON_CALL),
    **dict.fromkeys(("mistral_nemo", "cohere", "nemotron"), f"[{JSON_CALL}]"),
    **dict.fromkeys(("deepseek_v32", "deepseek_v4"), INVOKE.replace("@", "\uff5cDSML\uff5c")),
    "minimax_m2": INVOKE.replace("@", ""),
    "minimax_m3": '@<invoke name="write">@<n>3@</n>@<text>$raw@</text>@</invoke>'.replace("@", "]<]minimax[>["),
    "muse": INVOKE.replace("@", "atem:"),
    "qwen3_coder": "\n<function=write>\n<parameter=n>\n3\n</parameter>\n"
    "<parameter=text>\n$raw\n</parameter>\n</function>\n",
    "seed": "<function=write><parameter=n>3</parameter><parameter=text>$raw</parameter></function>",
    "glm": "write" + PAIRS.replace("@", "").replace("#", ""),
    "longcat": "write" + PAIRS.replace("@", "longcat_").replace("#", ""),
    "hunyuan": f"<tool_call#>write{PAIRS}</tool_call#>".replace("@", "").replace("#", ":opensource"),
    "k2_horizon": f"<@tool_call>write{PAIRS}</@tool_call>".replace("@", "ifm|").replace("#", ""),
    "harmony": "write <|constrain|>json<|message|>$args",
    "mistral": "write[ARGS]$args",
    "apertus": '[{"write": $args}]',
    "functionary": "write>$args",
    "solar": "<|tool_call:name|>write<|tool_call:args|>$args",
    "deepseek_v31": TOOL_FORMATS["deepseek_v31"].format_header("write") + "$args",
    "kimi_k2": "<|tool_call_begin|>functions.write:0<|tool_call_argument_begin|>$args<|tool_call_end|>",
    "kimi_k3": '<|open|>call tool="write"<|sep|>'
    + KIMI3_ARGUMENT.format("n", "integer", 3)
    + KIMI3_ARGUMENT.format("text", "string", "$raw")
    + "<|close|>call<|sep|>",
    "function_gemma": "call:write{n:3,text:<escape>$raw<escape>}",
    "gemma4": 'call:write{n:3,text:<|"|>$raw<|"|>}',
    "minicpm5": '"write"><param name="n">3</param><param name="text"><![CDATA[$raw]]></param>',
    "pythonic": "[write(n=3, text=$repr)]",
}


def render(name, body=None, text=TEXT):
    body = (body or BODIES[name]).replace("$args", json.dumps({"n": 3, "text": text}))
    return TOOL_FORMATS[name].start + body.replace("$raw", text).replace("$repr", repr(text)) + TOOL_FORMATS[name].end


def create_parser(name, *, is_constrained=False, **options):
    tool_parser = ToolCallParser("t", TOOL_FORMATS[name], [TOOL], is_constrained=is_constrained)
    if name == "harmony":
        return HarmonyParser((), tool_parser, streams_calls=True, **options)
    return OutputParser((), None, tool_parser, streams_calls=True, **options)


def stream(name, text, *, step=1, is_complete=True, **options):
    """Return each call's streamed prefix and final arguments (None if it has none). Any content fails."""
    parser = create_parser(name, **options)
    outputs = [output for start in range(0, len(text), step) for output in parser.feed(text[start : start + step])]
    calls = {}
    for output in [*outputs, *parser.close(is_complete=is_complete)]:
        if isinstance(output, ToolCall):
            call = calls.setdefault(output.id, ["", None])
            assert call[1] is None
            assert not output.arguments or output.arguments.startswith(call[0])
            call[1] = json.loads(output.arguments or "null")
        else:
            assert output.kind == "arguments"
            call[0] += output.text
    return list(calls.values())


@pytest.mark.parametrize("name", sample_first(TOOL_FORMATS))
def test_every_format_streams_a_long_string(name):
    [(prefix, arguments)] = stream(name, "<|python_tag|>" * (name == "llama") + render(name))
    assert arguments == {"n": 3, "text": TEXT}
    assert len(prefix) > len(json.dumps(arguments, ensure_ascii=False)) - 40


@pytest.mark.parametrize("name", sample_first(["hermes", "harmony", "kimi_k2"]))
def test_constrained_calls_are_streamed(name):
    [(prefix, arguments)] = stream(name, render(name), is_constrained=True)
    assert (arguments, len(prefix) > 150) == ({"n": 3, "text": TEXT}, True)


def test_short_call_arrives_whole():
    assert stream("hermes", render("hermes", text="hi")) == [["", {"n": 3, "text": "hi"}]]


@pytest.mark.parametrize(
    ("key", "value", "is_streamed"),
    [
        ("edits", [{"old": TEXT, "new": TEXT}], True),
        ("text", json.dumps({"a": TEXT}, separators=(",", ":")), True),
        ("any", {"a": TEXT}, False),
    ],
)
def test_json_inside_a_tag_is_streamed_only_if_its_type_is_known(key, value, is_streamed):
    raw = value if isinstance(value, str) else json.dumps(value, indent=1)
    text = f"<tool_call><function=write><parameter={key}>\n{raw}\n</parameter></function></tool_call>"
    [(prefix, arguments)] = stream("qwen3_coder", text)
    assert (arguments, len(prefix) > 150) == ({key: value}, is_streamed)


@pytest.mark.parametrize("step", [1, 7, 150])
@pytest.mark.parametrize("parallel_tool_calls", [True, False])
def test_calls_in_one_section_are_emitted_in_order(step, parallel_tool_calls):
    invoke = BODIES["minimax_m2"]
    text = render("minimax_m2", invoke + invoke.replace("$raw", "short") + invoke)
    calls = stream("minimax_m2", text, step=step, parallel_tool_calls=parallel_tool_calls)
    assert [arguments["text"] for _, arguments in calls] == ([TEXT, "short", TEXT] if parallel_tool_calls else [TEXT])


@pytest.mark.long
def test_truncated_or_malformed_call_is_never_completed():
    text = render("hermes")
    [(prefix, arguments)] = stream("hermes", text.removesuffix("</tool_call>"), is_complete=False)
    assert arguments is None
    with pytest.raises(json.JSONDecodeError):
        json.loads(prefix)
    calls = stream("hermes", text.replace('"}}', '" and}}') + text)
    assert [arguments for _, arguments in calls] == [None, {"n": 3, "text": TEXT}]


def test_call_that_contradicts_its_deltas_gets_a_new_id():
    calls = stream("hermes", render("hermes").replace('"}}', '", "n": 4}}'))
    assert [arguments for _, arguments in calls] == [None, {"n": 4, "text": TEXT}]


@pytest.mark.long
def test_migration_in_the_middle_of_a_call_repeats_and_loses_nothing():
    text = render("qwen3_coder") * 2
    tokens = [text[start : start + 9] for start in range(0, len(text), 9)]

    def run(interrupted_at):
        tracker = ResponseTracker(ChatParams(messages=(ChatMessage(role="user", content="hi"),)), 0)
        received = ""
        for n_replayed, end in ((0, interrupted_at), (interrupted_at, None)):
            tracker.start_attempt("mlx")
            parser = create_parser("qwen3_coder")
            outputs = merge_replayed([output for token in tokens[:n_replayed] for output in parser.feed(token)])
            for output in outputs + [output for token in tokens[n_replayed:end] for output in parser.feed(token)]:
                fields = {"task_id": "t", "sequence": 0}
                if isinstance(output, ToolCall):
                    chunk = tracker.add_chunk(CallChunk(**fields, call=output), 0)
                    received += repr(chunk.call) if chunk else ""
                else:
                    delta = TokenChunk(**fields, text=output.text, kind=output.kind, generated=(GeneratedToken(0),))
                    received += chunk.text if (chunk := tracker.add_chunk(delta, 0)) else ""
        return received

    assert {run(index) for index in range(1, len(tokens), 5)} == {run(0)}
