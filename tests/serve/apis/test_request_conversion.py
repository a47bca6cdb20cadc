"""What each API ignores, forwards and rejects."""

import json

import pytest

from exo_cli.api import UsageError
from exo_cli.engine.core.tasks import ChatParams
from exo_serve import validation
from exo_serve.apis import anthropic, ollama, openai, openai_responses
from tests.serve.client import MESSAGES
from tests.support.tiers import sample_first

APIS = {
    "chat": (openai.ChatRequest, {"messages": MESSAGES}),
    "completions": (openai.CompletionRequest, {"prompt": "hi"}),
    "responses": (openai_responses.ResponseRequest, {"input": MESSAGES}),
    "messages": (anthropic.MessagesRequest, {"messages": MESSAGES}),
    "ollama": (ollama.ChatRequest, {"messages": MESSAGES}),
    "generate": (ollama.GenerateRequest, {"prompt": "hi"}),
}
IMAGES = {
    "chat": {"content": [{"type": "image_url", "image_url": {"url": "data:image/png;base64,YQ=="}}]},
    "responses": {"content": [{"type": "input_image", "image_url": "data:image/png;base64,YQ=="}]},
    "messages": {"content": [{"type": "image", "source": {"type": "base64", "data": "YQ=="}}]},
    "ollama": {"images": ["YQ=="]},
}
IMAGE = {"data": "YQ==", "offset": 0, "optional": False}
REPLY = {"role": "assistant", "content": "a"}
SCHEMA = {"type": "object", "properties": {"a": {"const": None}}}
FORMAT = {"type": "json_schema", "schema": SCHEMA}
FUNCTIONS = [{"type": "function", "function": {"name": name}} for name in ("f", "none")]
HOSTED = {"type": "web_search"}
STOPS = [str(number) for number in range(20)]


def convert(api, **fields):
    """Return the RPC parameters for a request, after checking that a node would accept them."""
    body_type, minimal = APIS[api]
    body = validation.parse_body(json.dumps({"model": "m", **minimal, **fields}).encode(), body_type)
    [params] = body.to_node_request("m").choices
    del params["model"]
    params.pop("truncate", None)
    ChatParams.model_validate(params)
    return params


def convert_history(api, *messages):
    return convert(api, **{"input" if api == "responses" else "messages": messages})["messages"]


@pytest.mark.parametrize("api", APIS)
def test_null_unknown_and_default_values_change_nothing(api):
    body_type, minimal = APIS[api]
    nulls = dict.fromkeys(body_type.model_fields.keys() - {"model", *minimal})
    defaults = {"seed": -1, "top_k": -1, "max_tokens": -1, "stop": ""}
    assert convert(api, **nulls, chat_id="x") == convert(api, **defaults, options=defaults) == convert(api)


@pytest.mark.parametrize("api", sample_first(IMAGES))
def test_nested_unknown_fields_are_logged_once(api, caplog, monkeypatch):
    monkeypatch.setattr(validation, "_warned", set())
    message = {"role": "user", "x\n": 7, "content": [{"type": "text", "text": text, "y": 1} for text in "ab"]}
    for _ in range(2):
        assert convert_history(api, message) == [{"role": "user", "content": "a\nb"}]
    assert sorted(caplog.messages) == [f"warning: ignoring unknown field '{name}'" for name in ("x\\n", "y")]
    convert(api, **{f"field{number}": 1 for number in range(validation.MAX_WARNINGS)})
    assert len(caplog.messages) == validation.MAX_WARNINGS


@pytest.mark.parametrize(
    ("api", "fields"),
    [
        ("chat", {"store": True, "verbosity": "low", "service_tier": "flex", "metadata": {"a": [1]}}),
        ("responses", {"truncation": "auto", "background": False, "store": True, "text": {"verbosity": "low"}}),
        ("responses", {"input": [*MESSAGES, {"type": "reasoning", "encrypted_content": "x"}, {"type": "mcp_call"}]}),
        ("messages", {"system": "x-anthropic-billing-header: cch=1;"}),
        ("ollama", {"options": {"tfs_z": 1, "mirostat": 2, "mirostat_tau": 5.0, "num_predict": -2}}),
        ("generate", {"context": [], "images": [], "suffix": "", "template": ""}),
    ],
)
def test_hints_are_ignored(api, fields):
    assert convert(api, **fields) == convert(api)


@pytest.mark.parametrize(
    ("api", "fields", "name", "expected"),
    [
        *((api, {"stop": STOPS}, "stop", STOPS) for api in APIS if api != "messages"),
        ("chat", {"tools": [HOSTED, FUNCTIONS[0]]}, "tools", [{"name": "f"}]),
        ("chat", {"tools": [HOSTED], "tool_choice": "none"}, "tool_choice", "none"),
        ("messages", {"tools": [HOSTED], "max_tokens": 0}, "count_only", True),
        ("messages", {"stop_sequences": STOPS}, "stop", STOPS),
        ("chat", {"seed": 2**40 + 5}, "sampling", {"seed": 5}),
        ("ollama", {"options": {"max_tokens": 5, "top_k": 4.0}}, "sampling", {"max_tokens": 5, "top_k": 4}),
        ("messages", {"output_config": {"format": FORMAT}}, "json_schema", json.dumps(SCHEMA)),
        ("messages", {"output_format": FORMAT}, "json_schema", json.dumps(SCHEMA)),
        ("completions", {"response_format": FORMAT | {"type": "json_object"}}, "json_schema", json.dumps(SCHEMA)),
        ("chat", {"chat_template_kwargs": {"thinking": False}}, "think", False),
        ("chat", {"chat_template_kwargs": {"thinking": False}, "reasoning": {"enabled": True}}, "think", False),
        ("chat", {"chat_template_kwargs": {"thinking": "adaptive"}, "reasoning": {"enabled": False}}, "think", False),
        ("ollama", {"chat_template_kwargs": {"enable_thinking": "auto"}, "think": True}, "think", True),
        ("chat", {"reasoning_effort": "high", "reasoning": {"enabled": False}}, "think", False),
        ("chat", {"reasoning_effort": "high", "reasoning": {"max_tokens": 64}}, "reasoning_budget", 64),
        ("chat", {"chat_template_kwargs": {"tone": "dry"}}, "template_kwargs", {"tone": "dry"}),
        ("chat", {"reasoning_effort": "max"}, "reasoning_effort", "max"),
        ("responses", {"reasoning": {"effort": "low"}}, "reasoning_effort", "low"),
        ("ollama", {"think": "low"}, "reasoning_effort", "low"),
        ("ollama", {"tools": FUNCTIONS, "tool_choice": "required"}, "tool_choice", "required"),
        ("chat", {"tools": FUNCTIONS, "tool_choice": FUNCTIONS[1]}, "tool_choice", "required"),
        (
            "chat",
            {"tools": FUNCTIONS, "tool_choice": {"type": "allowed_tools", "allowed_tools": {"tools": FUNCTIONS[:1]}}},
            "tools",
            [{"name": "f"}],
        ),
        (
            "chat",
            {"tools": FUNCTIONS, "tool_choice": {"type": "allowed_tools", "allowed_tools": {"tools": FUNCTIONS[:1]}}},
            "only_offered_tools",
            True,
        ),
        ("responses", {"input": [{"role": "assistant"}]}, "template_kwargs", {"add_generation_prompt": True}),
        ("completions", {"prompt": [1, 2]}, "prompt_token_ids", [1, 2]),
        ("completions", {"prompt": [[1, 2]]}, "prompt_token_ids", [1, 2]),
        ("completions", {"prompt": "", "suffix": "end"}, "suffix", "end"),
        ("generate", {"suffix": "end"}, "suffix", "end"),
    ],
)
def test_constraints_are_forwarded(api, fields, name, expected):
    assert convert(api, **fields)[name] == expected


@pytest.mark.parametrize(
    ("api", "fields", "message"),
    [
        *((api, {"guided_regex": "a+"}, "^guided_regex: not supported") for api in APIS),
        ("chat", {"functions": [{"name": "f"}]}, "use tools"),
        ("chat", {"response_format": {"type": "json_schema", "json_schema": SCHEMA}}, "^schema: field required"),
        ("messages", {"response_format": FORMAT}, "^response_format: not supported"),
        ("messages", {"tools": [{"name": "f"}]}, "^tools.0.input_schema: field required"),
        ("responses", {"input": [{"type": "function_call"}]}, "^input.0.name: field required"),
        ("responses", {"conversation": "conv_1"}, "resend the full history"),
        ("responses", {"tools": [{"type": "web_search"}], "tool_choice": {"type": "web_search"}}, "hosted tools"),
        *((api, {"tools": [HOSTED]}, "^tools: this request depends on 'web_search'") for api in IMAGES),
        ("chat", {"web_search_options": {}}, "^web_search_options: hosted tools"),
        ("messages", {"mcp_servers": [{"name": "docs"}]}, "^mcp_servers: hosted tools"),
        ("chat", {"documents": [{"text": "x"}]}, "^documents: not supported"),
        ("completions", {"prompt_logprobs": 0}, "use echo with logprobs"),
        ("completions", {"add_special_tokens": False}, "^add_special_tokens: false"),
        ("responses", {"input": [{"type": "compaction", "encrypted_content": "x"}, *MESSAGES]}, "compaction item"),
        ("responses", {"input": [*MESSAGES, {"type": "input_audio"}]}, "'input_audio' is not"),
        ("messages", {"system": IMAGES["messages"]["content"]}, "system image input is not supported"),
        ("generate", {"context": [1]}, "resend the full history"),
        ("generate", {"images": ["cat.png"]}, "^an image must be base64"),
    ],
)
def test_unsupported_constraints_are_rejected(api, fields, message):
    with pytest.raises(UsageError, match=message):
        convert(api, **fields)


@pytest.mark.parametrize("api", IMAGES)
def test_every_image_of_the_current_turn_is_required(api):
    message = {"role": "user", **IMAGES[api]}
    earlier, _, first, second, *_ = convert_history(api, message, REPLY, message, message, *MESSAGES, REPLY)
    assert earlier["images"] == [IMAGE | {"optional": True}]
    assert first["images"] == second["images"] == [IMAGE]


@pytest.mark.parametrize("api", ["chat", "responses"])
def test_image_of_a_system_message_is_not_dropped(api):
    system, *_ = convert_history(api, {"role": "system", **IMAGES[api]}, *MESSAGES)
    assert system["images"] == [IMAGE]


@pytest.mark.parametrize("api", ["chat", "responses", "messages"])
def test_image_keeps_its_place_between_texts(api):
    text = {"type": "text", "text": "é"}
    [message] = convert_history(api, {"role": "user", "content": [text, text, *IMAGES[api]["content"], text]})
    assert (message["content"], message["images"][0]["offset"]) == ("é\néé", 3)


@pytest.mark.parametrize("part", [{"type": "input_audio"}, {"type": "image_url", "image_url": {"url": "cat.png"}}])
@pytest.mark.parametrize("api", ["chat", "responses", "messages"])
def test_unreadable_part_is_rejected_but_does_not_block_later_turns(api, part):
    message = {"role": "user", "content": [part]}
    for turn in ([message], [message, *MESSAGES], [*MESSAGES, message]):
        with pytest.raises(UsageError, match=r"not supported|must be base64"):
            convert_history(api, *turn)
    assert " omitted: " in convert_history(api, message, REPLY, *MESSAGES)[0]["content"]


def build_tool_step(api, content):
    """Return a call and its result."""
    if api == "responses":
        call = {"type": "function_call", "call_id": "c", "name": "f", "arguments": "{}"}
        return call, {"type": "function_call_output", "call_id": "c", "output": content}
    if api == "messages":
        call = {"role": "assistant", "content": [{"type": "tool_use", "id": "c", "name": "f", "input": {}}]}
        return call, {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c", "content": content}]}
    call = {"role": "assistant", "tool_calls": [{"id": "c", "function": {"name": "f", "arguments": "{}"}}]}
    return call, {"role": "tool", "tool_call_id": "c", "content": content}


@pytest.mark.parametrize("api", ["chat", "responses", "messages"])
def test_tool_calls_do_not_end_a_turn(api):
    audio = [{"type": "input_audio"}]
    turn = [{"role": "user", "content": audio}, *build_tool_step(api, "a")]
    with pytest.raises(UsageError, match="audio input is not supported"):
        convert_history(api, *turn)
    assert "[audio omitted: " in json.dumps(convert_history(api, *turn, REPLY, *MESSAGES))


@pytest.mark.parametrize("api", ["chat", "responses", "messages"])
def test_unreadable_tool_result_becomes_a_note(api):
    step = build_tool_step(api, [{"type": "input_audio"}, *IMAGES[api]["content"]])
    for later in ([], MESSAGES):
        result = convert_history(api, *MESSAGES, *step, *later)[2]
        assert result["content"] == "[audio omitted: not supported]"
        assert [image["optional"] for image in result["images"]] == [True]


def test_unreadable_result_becomes_a_note_beside_a_reminder_and_as_an_unknown_item():
    call, result = build_tool_step("messages", [{"type": "input_audio"}])
    result["content"].append({"type": "text", "text": "reminder"})
    assert convert_history("messages", *MESSAGES, call, result)[2]["content"] == "[audio omitted: not supported]"
    _, result = convert_history("responses", *MESSAGES, {"type": "computer_call_output", "call_id": "c"})
    assert (result["role"], result["content"]) == ("tool", "[computer_call_output omitted: not supported]")


@pytest.mark.parametrize("api", IMAGES)
def test_image_in_tool_result_is_forwarded(api):
    result = {
        "messages": {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c", **IMAGES[api]}]},
        "responses": {"type": "function_call_output", "call_id": "c", "output": IMAGES[api].get("content")},
    }.get(api, {"role": "tool", "tool_call_id": "c", **IMAGES[api]})
    images = [IMAGE | {"optional": True}]
    assert convert_history(api, result) == [{"role": "tool", "content": "", "images": images, "call_id": "c"}]


@pytest.mark.parametrize(
    ("api", "part"),
    [
        ("messages", {"type": "document", "title": "a", "source": {"type": "text", "data": "b"}}),
        ("messages", {"type": "search_result", "title": "a", "content": [{"type": "text", "text": "b"}]}),
        ("chat", {"type": "file", "file": {"file_data": "data:text/plain;base64,YQpi"}}),
        ("responses", {"type": "input_file", "file_data": "data:text/plain;base64,YQpi"}),
        ("responses", {"type": "input_file", "file_data": "data:text/plain;base64,//5hAA0ACgBiAA=="}),  # UTF-16, CRLF
    ],
)
def test_text_documents_are_inlined(api, part):
    assert convert_history(api, {"role": "user", "content": [part]})[0]["content"] == "a\nb"


@pytest.mark.parametrize("api", IMAGES)
def test_opaque_assistant_parts_are_skipped(api):
    parts = [{"type": "redacted_thinking", "data": "x"}, {"type": "refusal", "refusal": "No."}]
    assert convert_history(api, {"role": "assistant", "content": parts})[0]["content"] == "No."


@pytest.mark.parametrize("api", ["chat", "ollama"])
@pytest.mark.parametrize("call_id", [None, "", 7, "x" * 300], ids=["null", "empty", "number", "long"])
def test_replayed_call_stays_paired_with_its_result(api, call_id):
    call = {"id": call_id, "index": 0, "function": {"name": "f", "arguments": '{"a":"Os', "parsed_arguments": {}}}
    turn, result = convert_history(
        api, {"role": "assistant", "tool_calls": [call]}, {"role": "tool", "tool_call_id": call_id}
    )
    assert turn["calls"] == [{"id": result["call_id"], "name": "f", "arguments": '{"a":"Os'}]


@pytest.mark.parametrize("api", ["chat", "responses", "messages", "ollama"])
def test_every_chat_api_forwards_template_kwargs(api):
    params = convert(api, chat_template_kwargs={"keys": 1, "enable_thinking": False})
    assert (params["template_kwargs"], params["think"]) == ({"keys": 1}, False)


def test_unknown_part_may_have_a_field_named_keys():
    [message] = convert_history("chat", {"role": "user", "content": [{"type": "new", "text": "a", "keys": [1]}]})
    assert message["content"] == "a"


@pytest.mark.parametrize("reasoning", [False, "none", {"enabled": False}, {"effort": "none"}])
def test_every_form_of_the_reasoning_switch_is_honored(reasoning):
    assert convert("chat", reasoning=reasoning)["think"] is False


@pytest.mark.parametrize(
    ("api", "fields"),
    [("chat", {"format": SCHEMA}), ("chat", {"text": {"format": FORMAT}}), ("ollama", {"options": {"format": "json"}})],
)
def test_misplaced_output_format_is_rejected(api, fields):
    with pytest.raises(UsageError, match="format: not supported"):
        convert(api, **fields)


def test_empty_system_prompt_is_kept():
    assert convert("messages", system="")["messages"][0] == {"role": "system", "content": ""}


def test_failed_tool_result_says_so_and_text_beside_it_follows():
    text = "Stop."
    result = {"type": "tool_result", "tool_use_id": "c", "content": "exit 1", "is_error": True}
    messages = convert_history("messages", {"role": "user", "content": [result, {"type": "text", "text": text}]})
    assert [(each["role"], each["content"]) for each in messages] == [("tool", "Error:\nexit 1"), ("user", text)]


@pytest.mark.parametrize(("search", "deferred"), [([], True), ([{"type": "tool_search_tool_bm25_20251119"}], None)])
def test_deferred_tool_is_listed_only_if_a_hosted_search_would_load_it(search, deferred):
    tools = [{"name": "f", "input_schema": {}}, {"name": "g", "input_schema": {}, "defer_loading": True}, *search]
    assert [tool.get("deferred") for tool in convert("messages", tools=tools)["tools"]] == [None, deferred]


def test_tools_that_open_the_input_are_listed_and_later_ones_are_defined_in_place():
    first, later = ({"type": "additional_tools", "tools": [{"type": "function", "name": name}]} for name in "fg")
    params = convert("responses", input=[first, *MESSAGES, later])
    assert params["tools"] == [{"name": "f"}, {"name": "g", "deferred": True}]
    assert params["messages"][1:] == [{"role": "developer", "content": 'These tools are now available:\n{"name": "g"}'}]
