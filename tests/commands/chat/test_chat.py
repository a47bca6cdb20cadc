"""Tests for one-shot `exo chat`: prompt sources, output formats, errors and automatic placement."""

import json
import os
import re
import signal
import subprocess
import time
from contextlib import suppress

import pytest

from exo_cli.api import PRODUCT, Console, Host
from exo_cli.engine.client.on_demand import hash_settings
from exo_cli.engine.core.errors import BadStateError, InfeasibleError, NotFoundError, UsageError, WaitTimeoutError
from exo_cli.engine.core.sampling import DEFAULT_SAMPLING
from exo_cli.engine.store.name_suggestions import unknown_model_error
from tests.support.fake_rpc_server import (
    CHAT_RESULT,
    HELLO,
    ON_DEMAND,
    STARTED,
    TOOL_USE_EVENTS,
    fail_with,
    make_chunk_events,
    reply_with,
    reply_with_chat,
    reply_with_events,
)

TIMEOUTS_SECONDS = (0.2, 2, 20)
"""A test takes the next one if the machine was too slow for the node to reply at all."""


def test_chat_writes_only_the_response_to_stdout(exo, node):
    requests = node(chat=reply_with_chat("Hel", "lo\nwor", "ld")).requests
    outcome = exo(
        "chat", "hi", "--temperature", "0", "--max-tokens", "5", "--stop", "a", "--stop", "b", "-m", "smollm2"
    )
    assert (outcome.code, outcome.out, outcome.err) == (0, "Hello\nworld\n", "smollm2 is busy\n")
    assert requests[0]["params"] == {
        "place": False,
        "model": "smollm2",
        "messages": [{"role": "user", "content": "hi"}],
        "sampling": {"temperature": 0.0, "max_tokens": 5},
        "stop": ["a", "b"],
        "timeout_seconds": None,
        "client": PRODUCT,
        "user_id": f"session {os.getsid(0)}",
        "report_progress": None,
        "history_tag": 1,
    }


def test_chat_does_not_duplicate_trailing_newline(exo, node):
    node(chat=reply_with_chat("done\n"))
    assert exo("chat", "hi").out == "done\n"


def test_piped_response_is_not_sanitized(exo, node):
    node(chat=reply_with_chat("\x1b[1mbold\u202e\x00"))
    assert exo("chat", "hi").out == "\x1b[1mbold\u202e\x00\n"


def test_stats_flag_prints_usage_and_timing(exo, node):
    node(chat=reply_with_chat("x"))
    stats_line = exo("chat", "hi", "--stats").err.splitlines()[-1]
    assert stats_line == "3 tokens, 2.0 tokens/s, first token after 0.50 s, prompt 9 tokens, seed 7"


def test_chat_prints_json_document_or_jsonl_chunks(exo, node):
    node(chat=reply_with_chat("a", "b"))
    document = json.loads(exo("chat", "hi", "-o", "json").out)
    assert document == {"kind": "Chat", "schema": 1, "revision": None, "item": {**CHAT_RESULT, "text": "ab"}}
    lines = [json.loads(line) for line in exo("chat", "hi", "-o", "jsonl").out.splitlines()]
    assert [line["choices"][0]["delta"].get("content") for line in lines] == ["a", "b", None]
    assert [line["choices"][0]["finish_reason"] for line in lines] == [None, None, "stop"]
    assert {line["object"] for line in lines} == {"chat.completion.chunk"}
    assert lines[-1]["usage"] == CHAT_RESULT["usage"]


LOGPROBS = [{"token": "a", "token_id": 5, "logprob": -0.5, "bytes": [97], "top_logprobs": []}]


def test_chat_sends_penalties_logit_bias_and_json_schema(exo, node, tmp_path):
    requests = node(chat=reply_with_chat("x")).requests
    (tmp_path / "schema.json").write_text('{"const": "né"}')
    args = ["--repetition-penalty", "1.5", "--presence-penalty", "-1", "--logit-bias", "5=-100", "--logit-bias=6=0.5"]
    assert exo("chat", "hi", *args, "--json-schema", str(tmp_path / "schema.json")).code == 0
    assert requests[0]["params"]["sampling"] == {"repetition_penalty": 1.5, "presence_penalty": -1}
    assert requests[0]["params"]["logit_bias"] == [[5, -100], [6, 0.5]]
    assert requests[0]["params"]["json_schema"] == '{"const": "né"}'


def test_json_schema_on_stdin_is_not_added_to_prompt(exo, node):
    requests = node(chat=reply_with_chat("x")).requests
    assert exo("chat", "hi", "--json-schema", "-", stdin="true").code == 0
    assert (requests[0]["params"]["messages"][0]["content"], requests[0]["params"]["json_schema"]) == ("hi", "true")


def test_json_output_includes_logprobs(exo, node):
    requests = node(
        chat=reply_with_events(
            STARTED, {**make_chunk_events("a")[0], "logprobs": LOGPROBS}, outcome={"item": CHAT_RESULT}
        )
    ).requests
    outcome = exo("chat", "hi", "--top-logprobs", "0", "-o", "json")
    assert json.loads(outcome.out)["item"]["logprobs"] == {"content": LOGPROBS}
    assert requests[0]["params"]["top_logprobs"] == 0
    first, last = map(json.loads, exo("chat", "hi", "--top-logprobs", "0", "-o", "jsonl").out.splitlines())
    assert first["choices"][0]["logprobs"] == {"content": LOGPROBS}
    assert "logprobs" not in last["choices"][0]


@pytest.mark.parametrize(
    ("args", "code", "expected"),
    [
        (["--top-logprobs", "1"], 2, "--top-logprobs requires -o json or -o jsonl"),
        (["--logit-bias", "x=1"], 2, "expected TOKEN=B, got 'x=1'"),
        (["--stop", ""], 2, "--stop: stop sequence must not be empty"),
        (["--top-p", "0"], 2, "invalid value for '--top-p'"),
        (["--json-schema", "/nowhere"], 3, "no such file: /nowhere"),
        (["--json-schema", __file__], 12, "invalid JSON"),
    ],
)
def test_chat_rejects_invalid_generation_options(exo, args, code, expected):
    outcome = exo("chat", "hi", *args)
    assert outcome.code == code
    assert expected in outcome.err


@pytest.mark.parametrize(
    ("args", "stdin", "content"),
    [
        (["hi"], None, "hi"),
        ([], "from a pipe\n", "from a pipe"),
        (["explain"], "def f(): pass\n", "explain\n\ndef f(): pass"),
        (["hi"], "", "hi"),
        (["hi", "--no-stdin"], "not read", "hi"),
        (["--", "-x"], None, "-x"),
        ([], "日本語", "日本語"),
    ],
)
def test_prompt_combines_argument_and_stdin(exo, node, args, stdin, content):
    requests = node(chat=reply_with_chat("x")).requests
    assert exo("chat", *args, stdin=stdin).code == 0
    assert requests[0]["params"]["messages"] == [{"role": "user", "content": content}]


def test_prompt_includes_file_redirected_to_stdin(start_program, node, tmp_path):
    requests = node(chat=reply_with_chat("x")).requests
    (tmp_path / "prompt").write_text("from a file\n")
    with (tmp_path / "prompt").open() as file:
        assert start_program("chat", "sum up", stdin=file).wait(timeout=60) == 0
    assert requests[0]["params"]["messages"][0]["content"] == "sum up\n\nfrom a file"


def test_oversized_piped_prompt_is_rejected(exo):
    outcome = exo("chat", stdin="x" * ((4 << 20) + 1))
    assert (outcome.code, "prompt exceeds the size limit" in outcome.err) == (2, True)


def test_attachment_name_may_be_invalid_utf8(exo, node, tmp_path):
    requests = node(chat=reply_with_chat("x")).requests
    (tmp_path / "na\udce9me").write_text("hello")
    assert exo("chat", "--file", str(tmp_path / "na\udce9me")).code == 0
    assert requests[0]["params"]["messages"][0]["content"] == f"File {tmp_path}/na\ufffdme:\nhello"


def test_attachments_are_added_to_prompt_with_file_names(exo, node, tmp_path):
    requests = node(chat=reply_with_chat("x")).requests
    files = [tmp_path / "a.py", tmp_path / "empty"]
    files[0].write_text("\ufeffx = 1\n\n")
    files[1].touch()
    args = ["--file", str(files[0]), "--file", "-", "--file", str(files[1])]
    assert exo("chat", "explain", *args, stdin="y = 2\n").code == 0
    parts = ["explain", f"File {files[0]}:\nx = 1", "File stdin:\ny = 2", f"File {files[1]}:"]
    assert requests[0]["params"]["messages"][0]["content"] == "\n\n".join(parts)
    assert exo("chat", "--file", str(files[0]), stdin="and this").code == 0
    assert requests[1]["params"]["messages"][0]["content"] == "\n\n".join([parts[1], "and this"])


@pytest.mark.parametrize(
    ("name", "content", "code", "expected"),
    [
        ("absent", None, 3, "no such file:"),
        ("program", b"\x7fELF\0\0", 12, "not UTF-8 text"),
        ("latin", "\u00e9".encode("latin1"), 12, "not UTF-8 text"),
        ("cat.png", b"<svg", 12, "is not a PNG"),
        ("long", b"\xc3\xa9" * (3 << 20), 2, "prompt exceeds the size limit"),
        (".", None, 12, "nothing to attach in {path}"),
    ],
)
def test_chat_rejects_invalid_attachment(exo, tmp_path, name, content, code, expected):
    if content is not None:
        (tmp_path / name).write_bytes(content)
    outcome = exo("chat", "hi", "--file", str(tmp_path / name))
    assert (outcome.code, outcome.out) == (code, "")
    assert expected.format(path=tmp_path / name) in outcome.err


@pytest.mark.parametrize(
    ("start", "size", "expected"), [(b"<svg", 9, "is not a PNG"), (b"GIF8", 11 << 20, "is larger")]
)
def test_chat_rejects_invalid_image(exo, tmp_path, start, size, expected):
    (tmp_path / "a").write_bytes(start.ljust(size))
    outcome = exo("chat", "hi", "--image", str(tmp_path / "a"))
    assert (outcome.code, expected in outcome.err) == (12, True)


def test_only_one_file_option_can_read_stdin(exo):
    outcome = exo("chat", "hi", "--file", "-", "--json-schema", "-", stdin="{}")
    assert outcome.code == 2
    assert "only one argument or option can read stdin" in outcome.err


@pytest.mark.long
def test_idle_stdin_pipe_prints_waiting_notice(start_program, node):
    node(chat=reply_with_chat("x"))
    process = start_program("chat", "hi", stdin=subprocess.PIPE)
    assert process.stderr.readline() == b"waiting for input on stdin (use --no-stdin to skip)\n"
    process.stdin.close()
    assert process.wait(timeout=60) == 0


@pytest.mark.parametrize("args", [[], [""], ["  "]])
def test_empty_prompt_is_a_usage_error(exo, args):
    outcome = exo("chat", *args)
    assert outcome.code == 2
    assert "no prompt: pass an argument" in outcome.err


@pytest.mark.parametrize("args", [(), ("-",), ("--file", "-")])
def test_stray_bytes_of_a_piped_diff_become_escapes(exo, node, args):
    requests = node(chat=reply_with_chat("x")).requests
    outcome = exo("chat", *args, stdin=b"-caf\xe9\n+caf\xc3\xa9\n")
    assert requests[0]["params"]["messages"][0]["content"].endswith("-caf\\xe9\n+café")
    assert "warning: <stdin> has bytes that are not UTF-8" in outcome.err


def test_a_warning_wraps_between_words(exo, node, monkeypatch):
    node(chat=reply_with_chat("x"))
    monkeypatch.setattr("exo_cli.ui.console.Console.can_redraw", True)
    monkeypatch.setattr("exo_cli.ui.console.Console._terminal_width", lambda _: 80)
    assert "such as\n\\xe9" in exo("chat", stdin=b"-caf\xe9\n+caf\xc3\xa9\n").err


@pytest.mark.parametrize(
    "data",
    ["Привет, мир".encode("cp1251"), "Zła obsługa. ".encode("cp1250") * 20, "hello".encode("utf-16-le"), b"\x7fELF\0"],
)
def test_chat_rejects_stdin_that_is_binary_or_in_another_encoding(exo, data):
    outcome = exo("chat", stdin=data)
    assert outcome.code == 12
    assert "not UTF-8" in outcome.err


def test_system_prompt_is_the_first_message(exo, node):
    requests = node(chat=reply_with_chat("x")).requests
    exo("chat", "hi", "--system", "be brief")
    assert [message["role"] for message in requests[0]["params"]["messages"]] == ["system", "user"]


@pytest.mark.parametrize(
    ("reason", "code"),
    [
        (BadStateError("instance i-abc was deleted", "exo runners"), 7),
        (WaitTimeoutError("response timed out after 1 s", "exo chat --timeout 10"), 6),
    ],
)
def test_midstream_error_keeps_partial_text_and_reports_cause(exo, node, reason, code):
    node(chat=reply_with_events(STARTED, *make_chunk_events("The cap", "ital"), outcome=reason))
    outcome = exo("chat", "hi")
    assert (outcome.code, outcome.out) == (code, "The capital\n")
    assert outcome.err.startswith(f"error: {reason.message}\n")
    assert exo("chat", "hi", "-o", "json").out == ""


def test_response_timeout_cancels_request_and_exits_6(exo, node):
    fake_node = node(chat=reply_with_events(STARTED, *make_chunk_events("The cap"), outcome=None))
    for seconds in TIMEOUTS_SECONDS:
        outcome = exo("chat", "hi", "--timeout", str(seconds))
        if outcome.out:
            break
    assert (outcome.code, outcome.out) == (6, "The cap\n")
    assert outcome.err == (
        f"error: response timed out after {seconds} s (including model loading)\n"
        f"hint: exo chat hi --timeout {2 * seconds}\n"
    )
    fake_node.wait_for_frame({"id": 1, "cancel": True})

    def stream_forever(_params):
        yield STARTED
        while True:
            yield {"type": "chunk", "sequence": 0, "text": "word "}
            time.sleep(0.01)

    fake_node.methods["chat"] = stream_forever
    assert exo("chat", "hi", "--timeout", "0.2").code == 6


def test_chat_exits_5_when_node_dies_midstream(start_program, node):
    fake_node = node(chat=reply_with_events(STARTED, *make_chunk_events("The cap"), outcome=None))
    process = start_program("chat", "hi")
    assert process.stdout.read(7) == b"The cap"
    fake_node.close()
    out, stderr = process.communicate(timeout=60)
    assert (process.returncode, out) == (5, b"\n")
    assert b"error: the node closed the connection" in stderr


NONE_PLACED = NotFoundError("no model is placed", "exo place smollm2", code="no_instance")


@pytest.mark.parametrize(("model_args", "model"), [((), "smollm2"), (("-m", "other"), "other")])
def test_no_place_error_suggests_place_command(exo, node, model_args, model):
    node(chat=fail_with(NONE_PLACED), ensure=fail_with(NONE_PLACED))
    outcome = exo("chat", "hi", *model_args, "--no-place")
    assert (outcome.code, outcome.err) == (3, f"error: {model} is not placed\nhint: exo place {model}\n")


def test_chat_places_default_model_when_none_is_placed(exo, node):
    fake_node = node(**with_placement_methods(chat=fail_first(NONE_PLACED, then=reply_with_chat("x"))))
    fake_node.methods["ensure"] = fail_first(NONE_PLACED, then=fake_node.methods["ensure"])
    assert exo("chat", "hi").out == "x\n"
    assert list_requests(fake_node)[2:] == [("ensure", "smollm2"), ("wait", None), ("chat", "smollm2")]


def test_node_validation_error_names_the_cli_option(exo, node):
    node(chat=fail_with(UsageError("logit_bias.0.1: input should be less than or equal to 100")))
    outcome = exo("chat", "hi", "--logit-bias", "5=101")
    assert outcome.err == "error: --logit-bias: input should be less than or equal to 100\nhint: exo chat --help\n"


def test_infinite_stdin_hits_prompt_size_limit(start_program, node):
    node(chat=reply_with_chat("x"))
    process = start_program("chat", "hi", stdin=subprocess.PIPE)
    with suppress(BrokenPipeError):
        while process.poll() is None:
            process.stdin.write(b"y\n" * 10_000)
    assert b"prompt exceeds the size limit" in process.stderr.read()
    assert process.wait(60) == 2


def test_ctrl_c_cancels_request_and_keeps_partial_text(start_program, node):
    fake_node = node(chat=reply_with_events(STARTED, *make_chunk_events("The cap"), outcome=None))
    process = start_program("chat", "hi")
    assert process.stdout.read(7) == b"The cap"
    process.send_signal(signal.SIGINT)
    out, stderr = process.communicate(timeout=60)
    assert process.returncode == -signal.SIGINT
    assert (out, stderr) == (b"\n", b"interrupted\n")
    fake_node.wait_for_frame({"id": 1, "cancel": True})


def test_closed_stdout_cancels_request_and_saves_the_answer_so_far(start_program, node, exo):
    def stream_forever(_params):
        yield STARTED
        while True:
            yield {"type": "chunk", "sequence": 0, "text": "word " * 100}
            time.sleep(0.001)

    fake_node = node(chat=stream_forever)
    process = start_program("chat", "--history", "hi")
    process.stdout.read(20)
    process.stdout.close()
    assert process.wait(timeout=60) == -signal.SIGPIPE
    assert process.stderr.read() == b""
    fake_node.wait_for_frame({"id": 1, "cancel": True})
    assert "word word" in exo("history", "show").out


def test_no_start_fails_without_a_running_node(exo, home):
    outcome = exo("chat", "hi", "--no-start")
    assert outcome.code == 5
    assert "no node is running" in outcome.err
    assert not (home / "state").exists()


@pytest.mark.parametrize("source", ["flag", "variable"])
def test_explicit_endpoint_never_starts_a_node(exo, home, tmp_path, monkeypatch, source):
    address = f"unix:{tmp_path}/none.sock"
    if source == "variable":
        monkeypatch.setenv("EXO_ENDPOINT", address)
    outcome = exo("chat", "hi", *(["--endpoint", address] if source == "flag" else []))
    assert outcome.code == 5
    assert f"(from {'--endpoint' if source == 'flag' else 'EXO_ENDPOINT'})" in outcome.err
    assert not (home / "state").exists()


@pytest.mark.long
def test_hung_node_does_not_trigger_a_node(exo, node, home):
    node().hello_delay_seconds = 10
    outcome = exo("chat", "hi", "--timeout", "1")
    assert outcome.code == 5
    assert "the node is not responding" in outcome.err
    assert not (home / "state").exists()


def read_settings():
    return hash_settings(Host(Console()).read_start_options())


def test_chat_reuses_existing_on_demand_node_and_waits_for_model(exo, node):
    loading = {"instance_id": "i-abc", "model": "smollm2", "status": "loading", "progress": "3 of 30 layers"}
    fake_node = node(
        claim=reply_with({"is_stopping": False}),
        instances=reply_with({"revision": 1, "items": []}),
        ensure=reply_with({"revision": 2, "item": {**PLACED, **loading, "changed": "created"}}),
        wait=reply_with_events({"type": "progress", "item": loading}, outcome={"item": {**loading, "status": "ready"}}),
        chat=fail_first(NOT_PLACED, then=reply_with_chat("x")),
    )
    fake_node.hello = HELLO | {"on_demand": ON_DEMAND["on_demand"] | {"settings": read_settings()}}
    outcome = exo("chat", "hi")
    assert (outcome.code, outcome.out) == (0, "x\n")
    assert outcome.err.splitlines()[1] == "smollm2: loading, 3 of 30 layers"
    assert [request["method"] for request in fake_node.requests if "method" in request] == [
        "claim",
        "instances",
        "chat",
        "ensure",
        "wait",
        "chat",
    ]
    assert fake_node.requests[2]["params"]["model"] == "smollm2"


# Automatic placement -------------------------------------------------------------------------------------------------

PLACED = {"instance_id": "i-abc", "model": "smollm2", "nodes": ["n-a"], "context_tokens": 512}
NOT_PLACED = NotFoundError("no instance of 'smollm2'", "exo place smollm2", code="no_instance")
MULTIPLE_MODELS = UsageError("multiple models are placed: a, b", "exo chat --model a", code="several_models")


def fail_first(*errors, then):
    """Return an RPC handler that raises each error in turn, then delegates to `then`."""
    remaining = list(errors)
    return lambda params: (fail_with(remaining.pop(0)) if remaining else then)(params)


def with_placement_methods(**methods):
    """Add successful `ensure` and `wait` handlers to the given RPC methods."""
    return {
        "ensure": reply_with({"revision": 2, "item": {**PLACED, "status": "pending", "changed": "created"}}),
        "wait": reply_with_events(
            {"type": "progress", "item": PLACED | {"status": "loading"}}, outcome={"item": {"status": "ready"}}
        ),
        **methods,
    }


def list_requests(fake_node):
    """Return (method, model) for each request that the fake node received."""
    return [
        (request["method"], request["params"].get("model")) for request in fake_node.requests if "method" in request
    ]


def test_chat_places_an_unplaced_model(exo, node):
    fake_node = node(**with_placement_methods(chat=fail_first(NOT_PLACED, then=reply_with_chat("x"))))
    outcome = exo("chat", "hi", "-m", "smollm2")
    assert (outcome.code, outcome.out) == (0, "x\n")
    assert outcome.err.splitlines()[:2] == ["smollm2: on n-a, 512 tokens of context", "smollm2: loading"]
    assert list_requests(fake_node) == [("chat", "smollm2"), ("ensure", "smollm2"), ("wait", None), ("chat", "smollm2")]


def test_instance_deleted_while_waiting_is_not_placed_again(exo, node):
    deleted = BadStateError("instance i-abc was deleted", "exo runners", code="instance_deleted")
    fake_node = node(
        **with_placement_methods(chat=reply_with_events({"type": "waiting", "text": "loading"}, outcome=deleted))
    )
    assert exo("chat", "hi", "-m", "smollm2").code == 7
    assert list_requests(fake_node) == [("chat", "smollm2")]


def test_instance_lost_while_waiting_is_placed_again_with_same_options(exo, node):
    lost = reply_with_events({"type": "waiting", "text": "loading"}, outcome=NOT_PLACED)
    remaining = [lost, reply_with_chat("x")]
    fake_node = node(**with_placement_methods(chat=lambda params: remaining.pop(0)(params)))
    assert exo("chat", "hi", "-m", "smollm2").out == "x\n"
    assert list_requests(fake_node) == [("chat", "smollm2"), ("ensure", "smollm2"), ("wait", None), ("chat", "smollm2")]
    assert fake_node.requests[3]["params"]["place"] is True, "the model may be evicted again before the request"


def test_no_place_disables_automatic_placement(exo, node):
    fake_node = node(chat=fail_with(NOT_PLACED), ensure=fail_with(NOT_PLACED))
    outcome = exo("chat", "hi", "-m", "smollm2", "--no-place")
    assert (outcome.code, outcome.out) == (3, "")
    assert outcome.err == "error: smollm2 is not placed\nhint: exo place smollm2\n"
    assert [request["params"]["place"] for request in fake_node.requests] == [False, False]


def test_chat_exits_9_when_model_does_not_fit(exo, node):
    reject = fail_with(InfeasibleError("smollm2 needs 5.1 GiB", "exo delete i-x"))
    node(**with_placement_methods(chat=fail_with(NOT_PLACED), ensure=reject))
    assert exo("chat", "hi", "-m", "smollm2").code == 9


def test_chat_timeout_also_covers_placement(exo, node):
    fake_node = node(**with_placement_methods(chat=fail_first(NOT_PLACED, then=reply_with_chat("x"))))
    assert exo("chat", "hi", "-m", "smollm2", "--timeout", "100").code == 0
    timeouts = [
        item["params"]["timeout_seconds"]
        for item in fake_node.requests
        if item.get("method") in {"ensure", "wait", "chat"}
    ]
    assert len(timeouts) == 4
    assert all(90 < item <= 100 for item in timeouts)


def test_chat_defaults_to_last_used_model(exo, node, home):
    fake_node = node(**with_placement_methods(chat=fail_with(MULTIPLE_MODELS)))
    fake_node.methods["ensure"] = fail_first(MULTIPLE_MODELS, MULTIPLE_MODELS, then=fake_node.methods["ensure"])
    outcome = exo("chat", "hi")
    assert (outcome.code, outcome.err) == (2, "error: multiple models are placed: a, b\nhint: exo chat hi --model a\n")
    fake_node.methods["chat"] = reply_with_chat("x")
    assert exo("chat", "hi", "-m", "b").code == 0
    assert (home / "state/last-model").read_text() == "b\n"
    fake_node.requests.clear()
    fake_node.methods["chat"] = fail_first(MULTIPLE_MODELS, then=reply_with_chat("x"))
    assert exo("chat", "hi").out == "x\n"
    assert list_requests(fake_node) == [
        ("chat", None),
        ("ensure", None),
        ("ensure", "b"),
        ("wait", None),
        ("chat", "smollm2"),
    ]
    assert (home / "state/last-model").read_text() == "b\n"


def test_unreadable_or_unwritable_last_model_file_is_ignored(exo, node, home):
    node(chat=reply_with_chat("x"))
    (home / "state/last-model").mkdir(parents=True)
    assert exo("chat", "hi").code == 0
    (home / "state/last-model").rmdir()
    (home / "state/last-model").write_bytes(b"\xff")
    assert exo("chat", "hi").code == 0


@pytest.mark.parametrize("name", DEFAULT_SAMPLING.model_dump(exclude_none=True))
def test_help_defaults_match_node_sampling_defaults(exo, name):
    option, default = f"--{name.replace('_', '-')} ", getattr(DEFAULT_SAMPLING, name)
    default_text = " ".join(exo("chat", "--help").out.partition(option)[2].split()).partition("Default: ")[2]
    assert re.match(rf"(the model's, else )?{re.escape(str(default))}[,.] ", default_text)


@pytest.mark.parametrize("option", ["--max-tokens", "--timeout", "--seed"])
def test_help_describes_defaults_of_unset_options(exo, option):
    option_help = " ".join(exo("chat", "--help").out.partition(f"  {option} ")[2].partition("  --")[0].split())
    assert "Default: " in option_help


def test_reasoning_is_separate_from_response_text(exo, node):
    node(chat=reply_with_events(STARTED, *TOOL_USE_EVENTS[:2], outcome={"item": CHAT_RESULT}))
    outcome = exo("chat", "hi", "--think")
    assert (outcome.code, outcome.out, outcome.err) == (0, "Let me\n", "so\n")
    assert json.loads(exo("chat", "hi", "-o", "json").out)["item"]["reasoning"] == "so"
    assert exo("--color", "always", "chat", "hi").err == "\x1b[2mso\x1b[0m\x1b[2m\n\x1b[0m"


def test_tool_calls_are_printed_as_json_lines(exo, node, tmp_path):
    requests = node(chat=reply_with_events(STARTED, *TOOL_USE_EVENTS, outcome={"item": CHAT_RESULT})).requests
    tool = {"name": "weather", "parameters": {"type": "object"}, "strict": True}
    (tmp_path / "tools").write_text(json.dumps([{"type": "function", "function": {**tool, "unknown": 1}}]))
    outcome = exo("chat", "hi", "--tools", tmp_path / "tools", "--no-think")
    text, call = outcome.out.splitlines()
    assert (outcome.code, text) == (0, "Let me see")
    assert json.loads(call) == {"id": "c1", "name": "weather", "arguments": {"city": "Rome"}}
    assert (requests[0]["params"]["tools"], requests[0]["params"]["think"]) == ([tool], False)
    lines = [json.loads(line)["choices"][0] for line in exo("chat", "hi", "-o", "jsonl").out.splitlines()]
    assert lines[-2]["delta"]["tool_calls"][0]["function"] == {"name": "weather", "arguments": '{"city": "Rome"}'}
    assert lines[-1]["finish_reason"] == "tool_calls"
    assert json.loads(exo("chat", "hi", "-o", "json").out)["item"]["calls"][0]["name"] == "weather"


@pytest.mark.parametrize(("content", "code"), [(None, 3), ("not JSON", 12), ("[]", 12), ("[3]", 12), ('{"a": 1}', 12)])
def test_chat_rejects_invalid_tools_file(exo, tmp_path, content, code):
    if content is not None:
        (tmp_path / "tools").write_text(content)
    outcome = exo("chat", "hi", "--tools", tmp_path / "tools")
    assert outcome.code == code
    assert "--tools: " in outcome.err


@pytest.mark.parametrize("options", ["--format json --json-schema -", "--no-think --reasoning-effort high"])
def test_contradicting_options_are_rejected(exo, options):
    outcome = exo("chat", "hi", *options.split(), stdin="true")
    assert (outcome.code, "cannot be combined" in outcome.err) == (2, True)


@pytest.mark.long
def test_typed_option_overrides_a_setting_that_it_contradicts(exo, node):
    requests = node(chat=reply_with_chat("x")).requests
    assert exo("config", "set", "chat.think", "false").code == 0
    assert exo("chat", "hi", "--reasoning-effort", "low").code == 0
    assert (requests[0]["params"]["think"], requests[0]["params"]["reasoning_effort"]) == (True, "low")


def test_misspelled_model_leads_to_the_same_chat(exo, node):
    unknown = unknown_model_error("smolm2", ["smollm2"])
    node(chat=fail_with(NotFoundError("not placed", code="no_instance")), ensure=fail_with(unknown))
    outcome = exo("chat", "-m", "smolm2", "--seed", "1", "hi")
    assert (outcome.code, outcome.err.splitlines()[-1]) == (3, "hint: exo chat hi -m smollm2 --seed 1")
