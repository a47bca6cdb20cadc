"""The requests that a native model and every adopted server must treat alike, except as the manual's table says.

The model has a context of 1,024 tokens, and does not reason.
"""

import json
from pathlib import Path
from types import SimpleNamespace

from exo_cli.engine.core.errors import ExoError

PAGE = Path(__file__).parents[2] / "docs" / "concepts" / "adopted-servers.md"
CITY = {"type": "object", "properties": {"city": {"enum": ["Paris", "Rome"]}}, "required": ["city"]}
TOOL = {"name": "get_temperature", "description": "Get a city's temperature.", "parameters": CITY}
_SCHEMA = json.dumps(CITY | {"additionalProperties": False})


def say(role, content, **fields):
    return {"role": role, "content": content, **fields}


def call_tool(arguments):
    return say("assistant", "", calls=[{"id": "c", "name": TOOL["name"], "arguments": arguments}])


def offer(**properties):
    return {"tools": [{"name": "f", "parameters": {"type": "object", "properties": properties}}]}


COUNT, NUMBERS = say("user", "Count to 5."), say("assistant", "1, 2, 3, 4, 5")
QUESTION, RESULT = say("user", "What is the temperature in Rome?"), say("tool", "31 degrees", call_id="c")
_ZEROS = say("user", "Repeat: " + "0" * 60)
_COUNTING = {"messages": [COUNT, NUMBERS, COUNT, NUMBERS, COUNT]}
_EXAMPLE = [QUESTION, call_tool('{"city": "Rome"}'), RESULT, say("assistant", "It is 31 degrees.")]
WEATHER = {
    "messages": [*_EXAMPLE * 3, QUESTION],
    "tools": [TOOL],
    "several_calls": False,
    "sampling": {"max_tokens": 50},
}
"""A small model makes the call only after examples."""

REQUESTS = {
    "Chat": {},
    "A token count": {"count_only": True},
    "A limit above the context": _COUNTING | {"sampling": {"max_tokens": 32000}},
    "A limit that fills the context": _COUNTING | {"sampling": {"max_tokens": 1020}},
    "Stop strings": _COUNTING | {"stop": ["never", "3,"], "sampling": {"max_tokens": 30}},
    "A prompt above the context": {"messages": [say("user", "word " * 1100)]},
    "Reasoning": {"think": True, "reasoning_effort": "ultra"},
    "No reasoning": {"think": False},
    "Neutral sampling": {"sampling": {"top_k": 0, "min_p": 0}},
    "A schema": {"json_schema": _SCHEMA, "sampling": {"max_tokens": 40}},
    "A schema and tools": _COUNTING | {"json_schema": _SCHEMA, "tools": [TOOL], "sampling": {"max_tokens": 40}},
    "A tool without parameters": {"tools": [{"name": "f"}]},
    "Boolean schemas": offer(a=True, b={"anyOf": [True, {"type": "array", "items": True}]}, c=False),
    "An unanchored pattern in a tool": offer(a={"type": "string", "pattern": r"(?!x)\w+"}),
    "A cut call": {"messages": [QUESTION, call_tool('{"a": '), RESULT], "tools": [TOOL]},
    "Odd roles": {"messages": [say("developer", "Be brief."), NUMBERS, COUNT, say("system", "Go on."), COUNT]},
    "A call": WEATHER,
    "A forced tool call": WEATHER | {"tool_choice": "required"},
    "`strict` tools": {"tools": [TOOL | {"strict": True}]},
    "`top_k`": {"sampling": {"top_k": 5}},
    "`min_p`": {"sampling": {"min_p": 0.1}},
    "`logit_bias`": {"logit_bias": [[100, -5]]},
    "A repetition penalty": {"sampling": {"repetition_penalty": 1.1}},
    "A repetition window": {"sampling": {"repetition_context": 9}},
    "Template variables": {"template_kwargs": {"a": 1}},
    "An answer that repeats a token 32 times": {
        "messages": [_ZEROS, say("assistant", "0" * 60), _ZEROS],
        "sampling": {"max_tokens": 40, "repetition_penalty": 1},
    },
    "Raw prompts": {"raw": True},
    "Logprobs": {"top_logprobs": 1},
    "A final assistant message": {"messages": [COUNT, say("assistant", "1, 2,")]},
    "Tokenization": {"count_only": True, "tokenizer_query": {"form": "tokens"}},
    "Counting a prompt above the context": {"messages": [say("user", "word " * 1100)], "count_only": True},
}
NATIVE_OUTCOMES = dict.fromkeys(REQUESTS, "Yes") | {"Reasoning": "Ignored", "A prompt above the context": "Too long"}
_SERVER_OUTCOMES = {
    "`strict` tools": "Ignored",
    "Logprobs": "Refused",
    "Tokenization": "Refused",
    "Counting a prompt above the context": "Too long",
}
_OUTCOMES_BY_CODE = {"unsupported": "Refused", "context_overflow": "Too long", "generation_failed": "Fails"}


def chat(home, model, request):
    """Return an answer's `text`, `calls` and final `item`."""
    sampling = {"temperature": 0, "max_tokens": 2} | request.get("sampling", {})
    events = []
    with home.client() as client:
        stream = client.stream("chat", model=model, **{"messages": [COUNT], **request, "sampling": sampling})
        try:
            while True:
                events.append(next(stream))
        except StopIteration as end:
            text = "".join(event["text"] for event in events if event["type"] == "chunk")
            calls = [
                {key: each[key] for key in ("id", "name", "arguments")} for each in events if each["type"] == "call"
            ]
            return SimpleNamespace(text=text, calls=calls, item=end.value["item"])


def read_differences(program):
    """Return a program's column of the manual's table, without the empty cells, and what the text below it says."""
    table = PAGE.read_text().partition("| Request |")[2].partition("\n\n")[0]
    header, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in f"||{table}".splitlines())
    name = {"lm-studio": "lm studio", "openai": "other"}.get(program, program)
    [column] = (index for index, title in enumerate(header) if name in title.lower())
    differences = {request.capitalize(): row[column] for row in rows if row[column] for request in row[0].split(", ")}
    if program not in {"vllm", "sglang", "llama-server"}:
        differences["A final assistant message"] = "Refused"
    return differences | _SERVER_OUTCOMES


def check_round_trip(home, model):
    """The model calls a tool, and then answers from a prompt that has the call and its result."""
    first = chat(home, model, WEATHER)
    [call] = first.calls
    assert (call["name"], json.loads(call["arguments"])) == (TOOL["name"], {"city": "Rome"})
    turn = [say("assistant", first.text, calls=[call]), RESULT | {"call_id": call["id"]}]
    second = chat(home, model, WEATHER | {"messages": WEATHER["messages"] + turn})
    assert (second.calls, second.item["finish_reason"]) == ([], "stop")
    assert second.item["usage"]["prompt_tokens"] > first.item["usage"]["prompt_tokens"]
    return second.text


def check_contract(home, model, differences):
    """Send every request. Each has its documented outcome, and none takes the model down."""
    n_recoveries = len(home.events("RecoveryDecided"))
    answers, outcomes = {}, {}
    for name, request in REQUESTS.items():
        try:
            answers[name] = chat(home, model, request)
            outcomes[name] = "Ignored" if answers[name].item["usage"].get("warning") else "Yes"
        except ExoError as error:
            print(f"{name}: {error.message}")
            outcomes[name] = _OUTCOMES_BY_CODE.get(error.code, error.message)
    unexpected = outcomes.items() ^ (NATIVE_OUTCOMES | differences).items()
    assert not unexpected, {name: outcomes.get(name) for name, _ in unexpected}
    assert len(home.events("RecoveryDecided")) == n_recoveries

    n_prompt = {name: answer.item["usage"]["prompt_tokens"] for name, answer in answers.items()}
    assert n_prompt["A token count"] == n_prompt["Chat"] > 0
    assert n_prompt["Stop strings"] == n_prompt["A limit above the context"]
    assert (answers["Chat"].item["finish_reason"], answers["Chat"].item["usage"]["tokens"]) == ("length", 2)
    assert (answers["Stop strings"].text.strip(), answers["Stop strings"].item["stopped_by"]) == ("1, 2,", "3,")
    if "Raw prompts" in answers:
        assert answers["Raw prompts"].text
    assert "does not reason" in answers["Reasoning"].item["usage"]["warning"]
    for name in ("A schema", "A schema and tools"):
        assert answers[name].calls or json.loads(answers[name].text) in ({"city": "Paris"}, {"city": "Rome"})
    for name in answers.keys() & {"A call", "A forced tool call"}:
        assert [call["name"] for call in answers[name].calls] == [TOOL["name"]], answers[name]
    assert home.call("model_info", model=model)["item"]["capabilities"] == ["completion", "tools"]
