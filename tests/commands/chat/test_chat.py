"""chat: the answer on stdout and the talk on stderr, every end of it, prompts from everywhere."""

import json
import re
import signal
import subprocess
import time
from contextlib import suppress

import pytest

from exo_cli.api import PRODUCT
from exo_cli.commands.chat import session
from exo_cli.engine.core.errors import BadStateError, InfeasibleError, NotFoundError, UsageError, WaitTimeoutError
from exo_cli.engine.core.tasks import DEFAULT_SAMPLING
from tests.support.fake_rpc_server import ACTING, ANSWER, HELLO, STARTED, answers, chunks, error, result, script


def test_the_answer_is_all_of_stdout(exo, node):
    asked = node(chat=answers("Hel", "lo\nwor", "ld")).asked
    ended = exo("chat", "hi", "--temperature", "0", "--max-tokens", "5", "--stop", "a", "--stop", "b", "-m", "smollm2")
    assert (ended.code, ended.out, ended.err) == (0, "Hello\nworld\n", "smollm2 is busy\n")
    assert asked[0]["params"] == {
        "model": "smollm2",
        "messages": [{"role": "user", "content": "hi"}],
        "sampling": {"temperature": 0.0, "max_tokens": 5},
        "stop": ["a", "b"],
        "timeout_seconds": None,
        "client": PRODUCT,
    }


def test_one_line_end_and_no_more(exo, node):
    node(chat=answers("done\n"))
    assert exo("chat", "hi").out == "done\n"


def test_a_pipe_gets_the_bytes_of_the_answer(exo, node):
    node(chat=answers("\x1b[1mbold\u202e\x00"))
    assert exo("chat", "hi").out == "\x1b[1mbold\u202e\x00\n"


def test_figures_are_said_when_asked_for(exo, node):
    node(chat=answers("x"))
    said = exo("chat", "hi", "--stats").err.splitlines()[-1]
    assert said == "3 tokens, 2.0 tokens/s, first token after 0.50 s, prompt 9 tokens, seed 7"


def test_the_answer_as_a_document_and_aschunks(exo, node):
    node(chat=answers("a", "b"))
    document = json.loads(exo("chat", "hi", "-o", "json").out)
    assert document == {"kind": "Chat", "schema": 1, "revision": None, "item": {**ANSWER, "text": "ab"}}
    lines = [json.loads(line) for line in exo("chat", "hi", "-o", "jsonl").out.splitlines()]
    assert [line["choices"][0]["delta"].get("content") for line in lines] == ["a", "b", None]
    assert [line["choices"][0]["finish_reason"] for line in lines] == [None, None, "stop"]
    assert {line["object"] for line in lines} == {"chat.completion.chunk"}
    assert lines[-1]["usage"] == ANSWER["usage"]


LIKELY = [{"token": "a", "token_id": 5, "logprob": -0.5, "bytes": [97], "top_logprobs": []}]


def test_what_is_asked_of_an_answer(exo, node, tmp_path):
    asked = node(chat=answers("x")).asked
    (tmp_path / "schema.json").write_text('{"const": "né"}')
    words = ["--repetition-penalty", "1.5", "--presence-penalty", "-1", "--logit-bias", "5=-100", "--logit-bias=6=0.5"]
    assert exo("chat", "hi", *words, "--json-schema", str(tmp_path / "schema.json")).code == 0
    assert asked[0]["params"]["sampling"] == {"max_tokens": 512, "repetition_penalty": 1.5, "presence_penalty": -1}
    assert asked[0]["params"]["logit_bias"] == [[5, -100], [6, 0.5]]
    assert asked[0]["params"]["json_schema"] == '{"const": "né"}'


def test_a_schema_on_stdin_is_no_prompt(exo, node):
    asked = node(chat=answers("x")).asked
    assert exo("chat", "hi", "--json-schema", "-", stdin="true").code == 0
    assert (asked[0]["params"]["messages"][0]["content"], asked[0]["params"]["json_schema"]) == ("hi", "true")


def test_chances_of_tokens_are_told_in_json(exo, node):
    asked = node(chat=script(STARTED, {**chunks("a")[0], "logprobs": LIKELY}, ends={"item": ANSWER})).asked
    ended = exo("chat", "hi", "--top-logprobs", "0", "-o", "json")
    assert json.loads(ended.out)["item"]["logprobs"] == {"content": LIKELY}
    assert asked[0]["params"]["top_logprobs"] == 0
    first, last = map(json.loads, exo("chat", "hi", "--top-logprobs", "0", "-o", "jsonl").out.splitlines())
    assert first["choices"][0]["logprobs"] == {"content": LIKELY}
    assert "logprobs" not in last["choices"][0]


@pytest.mark.parametrize(
    ("words", "code", "says"),
    [
        (["--top-logprobs", "1"], 2, "text has no room for them"),
        (["--logit-bias", "x=1"], 2, "'x=1' is no TOKEN=B"),
        (["--stop", ""], 2, "--stop: an empty text"),
        (["--top-p", "0"], 2, "invalid value for '--top-p'"),
        (["--json-schema", "/nowhere"], 3, "there is no file /nowhere"),
        (["--json-schema", __file__], 12, "is no JSON"),
    ],
)
def test_what_cannot_be_asked_of_an_answer(exo, words, code, says):
    ended = exo("chat", "hi", *words)
    assert ended.code == code
    assert says in ended.err


@pytest.mark.parametrize(
    ("words", "stdin", "content"),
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
def test_where_a_prompt_comes_from(exo, node, words, stdin, content):
    asked = node(chat=answers("x")).asked
    assert exo("chat", *words, stdin=stdin).code == 0
    assert asked[0]["params"]["messages"] == [{"role": "user", "content": content}]


def test_a_file_is_read_too(start_program, node, tmp_path):
    asked = node(chat=answers("x")).asked
    (tmp_path / "prompt").write_text("from a file\n")
    with (tmp_path / "prompt").open() as file:
        assert start_program("chat", "sum up", stdin=file).wait(timeout=10) == 0
    assert asked[0]["params"]["messages"][0]["content"] == "sum up\n\nfrom a file"


def test_a_question_has_an_end_also_from_a_pipe(exo):
    ended = exo("chat", stdin="x" * ((4 << 20) + 1))
    assert (ended.code, "longer than any model reads" in ended.err) == (2, True)


def test_the_name_of_a_file_may_be_no_text(exo, node, tmp_path):
    asked = node(chat=answers("x")).asked
    (tmp_path / "na\udce9me").write_text("hello")
    assert exo("chat", "--file", str(tmp_path / "na\udce9me")).code == 0
    assert asked[0]["params"]["messages"][0]["content"] == f"File {tmp_path}/na\ufffdme:\nhello"


def test_files_are_part_of_the_question_by_name(exo, node, tmp_path):
    asked = node(chat=answers("x")).asked
    files = [tmp_path / "a.py", tmp_path / "empty"]
    files[0].write_text("\ufeffx = 1\n\n")
    files[1].touch()
    words = ["--file", str(files[0]), "--file", "-", "--file", str(files[1])]
    assert exo("chat", "explain", *words, stdin="y = 2\n").code == 0
    parts = ["explain", f"File {files[0]}:\nx = 1", "File stdin:\ny = 2", f"File {files[1]}:"]
    assert asked[0]["params"]["messages"][0]["content"] == "\n\n".join(parts)
    assert exo("chat", "--file", str(files[0]), stdin="and this").code == 0
    assert asked[1]["params"]["messages"][0]["content"] == "\n\n".join([parts[1], "and this"])


@pytest.mark.parametrize(
    ("name", "content", "code", "says"),
    [
        ("absent", None, 3, "there is no file"),
        ("program", b"\x7fELF\0\0", 12, "is no UTF-8 text"),
        ("latin", "\u00e9".encode("latin1"), 12, "is no UTF-8 text"),
        ("cat.png", b"\x89PNG\r\n", 12, "is an image, and a question takes text alone"),
        ("long", b"\xc3\xa9" * (3 << 20), 2, "longer than any model reads"),
        (".", None, 12, "cannot be read: Is a directory"),
    ],
)
def test_a_file_that_can_be_no_part_of_a_question(exo, tmp_path, name, content, code, says):
    if content is not None:
        (tmp_path / name).write_bytes(content)
    ended = exo("chat", "hi", "--file", str(tmp_path / name))
    assert (ended.code, ended.out) == (code, "")
    assert says in ended.err


def test_stdin_is_one_file_only(exo):
    ended = exo("chat", "hi", "--file", "-", "--json-schema", "-", stdin="{}")
    assert ended.code == 2
    assert "stdin can be one file only" in ended.err


@pytest.mark.long
def test_a_pipe_without_data_is_named_after_a_while(start_program, node):
    node(chat=answers("x"))
    process = start_program("chat", "hi", stdin=subprocess.PIPE)
    assert process.stderr.readline() == b"waiting for text on stdin (--no-stdin does without)\n"
    process.stdin.close()
    assert process.wait(timeout=10) == 0


@pytest.mark.parametrize("words", [[], [""], ["  "]])
def test_no_prompt_is_a_usage_error(exo, words):
    ended = exo("chat", *words)
    assert ended.code == 2
    assert "there is no prompt" in ended.err


def test_bytes_that_are_no_text_are_refused(exo):
    ended = exo("chat", stdin=b"\xff\xfe")
    assert ended.code == 12
    assert "not UTF-8" in ended.err


def test_a_system_prompt_comes_first(exo, node):
    asked = node(chat=answers("x")).asked
    exo("chat", "hi", "--system", "be brief")
    assert [each["role"] for each in asked[0]["params"]["messages"]] == ["system", "user"]


@pytest.mark.parametrize(
    ("reason", "code"),
    [
        (BadStateError("instance i-abc was deleted", "exo runners"), 7),
        (WaitTimeoutError("the answer took longer than 1 s", "exo chat --timeout 10"), 6),
    ],
)
def test_an_answer_cut_short_keeps_its_text_and_says_why(exo, node, reason, code):
    node(chat=script(STARTED, *chunks("The cap", "ital"), ends=reason))
    ended = exo("chat", "hi")
    assert (ended.code, ended.out) == (code, "The capital\n")
    assert ended.err.startswith(f"error: {reason.message}\n")
    assert exo("chat", "hi", "-o", "json").out == ""


def test_an_answer_that_takes_too_long_is_6(exo, node):
    fake = node(chat=script(STARTED, *chunks("The cap"), ends=None))
    ended = exo("chat", "hi", "--timeout", "0.2")
    assert (ended.code, ended.out) == (6, "The cap\n")
    assert (
        ended.err
        == "error: no whole answer within 0.2 s, in which a model is also loaded\nhint: exo chat --timeout 0.4\n"
    )
    fake.wait_asked({"id": 1, "cancel": True})

    def endless(_params):
        yield STARTED
        while True:
            yield {"type": "chunk", "sequence": 0, "text": "word "}
            time.sleep(0.01)

    fake.methods["chat"] = endless
    assert exo("chat", "hi", "--timeout", "0.2").code == 6


def test_a_node_that_dies_in_the_middle(start_program, node):
    fake = node(chat=script(STARTED, *chunks("The cap"), ends=None))
    process = start_program("chat", "hi")
    assert process.stdout.read(7) == b"The cap"
    fake.close()
    out, said = process.communicate(timeout=5)
    assert (process.returncode, out) == (5, b"\n")
    assert b"error: the node ended the connection" in said


NONE_PLACED = NotFoundError("no model is placed", "exo place smollm2", code="no_instance")


@pytest.mark.parametrize(("named", "model"), [((), "smollm2"), (("-m", "other"), "other")])
def test_where_nothing_may_be_placed_it_says_what_would_help(exo, node, named, model):
    node(chat=error(NONE_PLACED))
    ended = exo("chat", "hi", *named, "--no-place")
    assert (ended.code, ended.err) == (3, f"error: {model} is not placed\nhint: exo place {model}\n")


def test_who_never_named_a_model_gets_the_small_one(exo, node):
    fake = node(**bringing(chat=refusing(NONE_PLACED, then=answers("x"))))
    assert exo("chat", "hi").out == "x\n"
    assert asked_for(fake) == [("chat", None), ("place", "smollm2"), ("wait", None), ("chat", "smollm2")]


def test_what_the_node_does_not_take_is_named_as_it_was_typed(exo, node):
    node(chat=error(UsageError("logit_bias.0.1: input should be less than or equal to 100")))
    ended = exo("chat", "hi", "--logit-bias", "5=101")
    assert ended.err == "error: --logit-bias: input should be less than or equal to 100\nhint: exo chat --help\n"


def test_stdin_that_never_ends_is_too_long(start_program, node):
    node(chat=answers("x"))
    process = start_program("chat", "hi", stdin=subprocess.PIPE)
    with suppress(BrokenPipeError):
        while process.poll() is None:
            process.stdin.write(b"y\n" * 10_000)
    assert b"longer than any model reads" in process.stderr.read()
    assert process.wait(5) == 2


def test_ctrl_c_cancels_and_keeps_what_came(start_program, node):
    fake = node(chat=script(STARTED, *chunks("The cap"), ends=None))
    process = start_program("chat", "hi")
    assert process.stdout.read(7) == b"The cap"
    began = time.monotonic()
    process.send_signal(signal.SIGINT)
    out, said = process.communicate(timeout=5)
    assert process.returncode == -signal.SIGINT
    assert time.monotonic() - began < 1
    assert (out, said) == (b"\n", b"interrupted\n")
    fake.wait_asked({"id": 1, "cancel": True})


def test_a_reader_that_goes_away_ends_it_quietly(start_program, node):
    def endless(_params):
        yield STARTED
        while True:
            yield {"type": "chunk", "sequence": 0, "text": "word " * 100}
            time.sleep(0.001)

    fake = node(chat=endless)
    process = start_program("chat", "hi")
    process.stdout.read(20)
    process.stdout.close()
    assert process.wait(timeout=5) == -signal.SIGPIPE
    assert process.stderr.read() == b""
    fake.wait_asked({"id": 1, "cancel": True})


def test_no_start_refuses(exo, home):
    ended = exo("chat", "hi", "--no-start")
    assert ended.code == 5
    assert "no node is running" in ended.err
    assert not (home / "state").exists()


@pytest.mark.parametrize("how", ["flag", "variable"])
def test_a_chosen_endpoint_never_becomes_a_node_of_its_own(exo, home, tmp_path, monkeypatch, how):
    address = f"unix:{tmp_path}/none.sock"
    if how == "variable":
        monkeypatch.setenv("EXO_ENDPOINT", address)
    ended = exo("chat", "hi", *(["--endpoint", address] if how == "flag" else []))
    assert ended.code == 5
    assert f"(from {'--endpoint' if how == 'flag' else 'EXO_ENDPOINT'})" in ended.err
    assert not (home / "state").exists()


@pytest.mark.long
def test_a_hung_node_never_becomes_another_one(exo, node, home):
    node().hello = None
    ended = exo("chat", "hi")
    assert ended.code == 5
    assert "the node does not answer" in ended.err
    assert not (home / "state").exists()


def test_a_solo_node_of_another_chat_is_joined_and_waited_for(exo, node):
    loading = {"instance_id": "i-abc", "model": "smollm2", "status": "loading", "progress": "3 of 30 layers"}
    fake = node(
        instances=result({"revision": 1, "items": []}),
        place=result({"revision": 2, "item": {**loading, "changed": "created"}}),
        wait=script({"type": "progress", "item": loading}, ends={"item": {**loading, "status": "ready"}}),
        chat=answers("x"),
    )
    fake.hello = {**HELLO, "solo": True}
    ended = exo("chat", "hi")
    assert (ended.code, ended.out) == (0, "x\n")
    assert ended.err.splitlines()[0] == "smollm2: loading, 3 of 30 layers"
    assert "exo node start --detach" in ended.err.splitlines()[-1]
    assert [each["method"] for each in fake.asked if "method" in each] == ["instances", "place", "wait", "chat"]
    assert fake.asked[1]["params"]["model"] == "smollm2"


# A model that is not placed ------------------------------------------------------------------------------------------

PLACED = {"instance_id": "i-abc", "model": "smollm2", "nodes": ["n-a"], "context_tokens": 512}
NOT_PLACED = NotFoundError("no instance of 'smollm2'", "exo place smollm2", code="no_instance")
SEVERAL = UsageError("several models are placed: a, b", "exo chat --model a", code="several_models")


def refusing(*refusals, then):
    """A chat that is refused so many times before it is answered."""
    left = list(refusals)
    return lambda params: (error(left.pop(0)) if left else then)(params)


def bringing(**methods):
    """What places a model."""
    return {
        "place": result({"revision": 2, "item": {**PLACED, "status": "pending", "changed": "created"}}),
        "wait": script(
            {"type": "progress", "item": PLACED | {"status": "loading"}}, ends={"item": {"status": "ready"}}
        ),
        **methods,
    }


def asked_for(fake):
    """The questions, each with the model that it is about."""
    return [(each["method"], each["params"].get("model")) for each in fake.asked if "method" in each]


def test_a_model_that_is_not_placed_is_placed(exo, node):
    fake = node(**bringing(chat=refusing(NOT_PLACED, then=answers("x"))))
    ended = exo("chat", "hi", "-m", "smollm2")
    assert (ended.code, ended.out) == (0, "x\n")
    assert ended.err.splitlines()[:2] == ["smollm2: on n-a, 512 tokens of context", "smollm2: loading"]
    assert asked_for(fake) == [("chat", "smollm2"), ("place", "smollm2"), ("wait", None), ("chat", "smollm2")]


def test_what_was_deleted_while_somebody_waited_is_not_placed_again(exo, node):
    deleted = BadStateError("instance i-abc was deleted", "exo runners", code="instance_deleted")
    fake = node(**bringing(chat=script({"type": "waiting", "text": "it loads"}, ends=deleted)))
    assert exo("chat", "hi", "-m", "smollm2").code == 7
    assert asked_for(fake) == [("chat", "smollm2")]


def test_what_went_by_itself_while_somebody_waited_is_placed_again_as_it_was(exo, node):
    lost = script({"type": "waiting", "text": "it loads"}, ends=NOT_PLACED)
    left = [lost, answers("x")]
    fake = node(**bringing(chat=lambda params: left.pop(0)(params)))
    assert exo("chat", "hi", "-m", "smollm2").out == "x\n"
    assert asked_for(fake) == [("chat", "smollm2"), ("place", "smollm2"), ("wait", None), ("chat", "smollm2")]
    assert fake.asked[1]["params"]["again"] is True


def test_nothing_is_placed_where_that_was_said(exo, node):
    fake = node(**bringing(chat=error(NOT_PLACED)))
    ended = exo("chat", "hi", "-m", "smollm2", "--no-place")
    assert (ended.code, ended.out) == (3, "")
    assert ended.err == "error: smollm2 is not placed\nhint: exo place smollm2\n"
    assert asked_for(fake) == [("chat", "smollm2")]


def test_what_does_not_fit_is_refused_as_by_place(exo, node):
    refusal = error(InfeasibleError("smollm2 needs 5.1 GiB", "exo delete i-x"))
    node(**bringing(chat=error(NOT_PLACED), place=refusal))
    assert exo("chat", "hi", "-m", "smollm2").code == 9


IN_USE = InfeasibleError("smollm2 needs 5.1 GiB", "exo delete i-x", details={"in_use": ["i-x"]})


def test_a_model_waits_its_turn_while_another_is_in_use(exo, node, monkeypatch):
    monkeypatch.setattr(session, "PLACEMENT_RETRY_SECONDS", 0.01)
    fake = node(**bringing(chat=refusing(NOT_PLACED, then=answers("x"))))
    fake.methods["place"] = refusing(IN_USE, IN_USE, then=fake.methods["place"])
    ended = exo("chat", "hi", "-m", "smollm2")
    assert (ended.code, ended.out) == (0, "x\n")
    assert ended.err.splitlines()[0] == "smollm2 waits its turn: i-x is in use, and in the way"
    tries = [each["params"]["command_id"] for each in fake.asked if each.get("method") == "place"]
    assert len(set(tries)) == 3, "a wish that was refused is refused for ever"


def test_a_turn_that_does_not_come_in_time(exo, node):
    node(**bringing(chat=error(NOT_PLACED), place=error(IN_USE)))
    ended = exo("chat", "hi", "-m", "smollm2", "--timeout", "0.1")
    assert ended.code == 6
    assert "had no turn within 0.1 s: i-x is in use" in ended.err
    assert ended.err.endswith("hint: exo delete i-x\n")


def test_the_time_of_an_answer_is_also_that_of_placing(exo, node):
    fake = node(**bringing(chat=refusing(NOT_PLACED, then=answers("x"))))
    assert exo("chat", "hi", "-m", "smollm2", "--timeout", "100").code == 0
    waits = [each["params"]["timeout_seconds"] for each in fake.asked if each.get("method") in {"wait", "chat"}]
    assert len(waits) == 3
    assert all(90 < each <= 100 for each in waits)


def test_without_a_name_the_model_of_the_last_chat_is_meant(exo, node, home):
    fake = node(**bringing(chat=error(SEVERAL)))
    ended = exo("chat", "hi")
    assert (ended.code, ended.err) == (2, "error: several models are placed: a, b\nhint: exo chat --model a\n")
    fake.methods["chat"] = answers("x")
    assert exo("chat", "hi", "-m", "b").code == 0
    assert (home / "state/last-model").read_text() == "b\n"
    fake.asked.clear()
    fake.methods["chat"] = refusing(SEVERAL, NOT_PLACED, then=answers("x"))
    assert exo("chat", "hi").out == "x\n"
    assert asked_for(fake) == [("chat", None), ("chat", "b"), ("place", "b"), ("wait", None), ("chat", "smollm2")]
    assert (home / "state/last-model").read_text() == "b\n"


def test_a_last_model_that_cannot_be_kept_or_read_is_in_nobodys_way(exo, node, home):
    node(chat=answers("x"))
    (home / "state/last-model").mkdir(parents=True)
    assert exo("chat", "hi").code == 0
    (home / "state/last-model").rmdir()
    (home / "state/last-model").write_bytes(b"\xff")
    assert exo("chat", "hi").code == 0


@pytest.mark.parametrize("name", DEFAULT_SAMPLING.model_dump(exclude_none=True))
def test_the_help_tells_what_the_node_takes_where_nothing_is_said(exo, name):
    option, default = f"--{name.replace('_', '-')} ", getattr(DEFAULT_SAMPLING, name)
    said = " ".join(exo("chat", "--help").out.partition(option)[2].split()).partition("[default: (")[2]
    assert re.match(rf"(the model's, else )?{re.escape(str(default))}[,)]", said)


@pytest.mark.parametrize("option", ["--max-tokens", "--timeout", "--seed"])
def test_the_help_has_a_default_for_what_is_open(exo, option):
    said = " ".join(exo("chat", "--help").out.partition(f"  {option} ")[2].partition("  --")[0].split())
    assert "[default: (" in said


def test_thoughts_are_no_part_of_the_answer(exo, node):
    node(chat=script(STARTED, *ACTING[:2], ends={"item": ANSWER}))
    ended = exo("chat", "hi", "--think")
    assert (ended.code, ended.out, ended.err) == (0, "Let me\n", "so\n")
    assert json.loads(exo("chat", "hi", "-o", "json").out)["item"]["reasoning"] == "so"
    assert exo("--color", "always", "chat", "hi").err == "\x1b[2mso\x1b[0m\x1b[2m\n\x1b[0m"


def test_calls_are_lines_of_json(exo, node, tmp_path):
    asked = node(chat=script(STARTED, *ACTING, ends={"item": ANSWER})).asked
    tool = {"name": "weather", "parameters": {"type": "object"}}
    (tmp_path / "tools").write_text(json.dumps([{"type": "function", "function": {**tool, "strict": True}}]))
    ended = exo("chat", "hi", "--tools", tmp_path / "tools", "--no-think")
    text, call = ended.out.splitlines()
    assert (ended.code, text) == (0, "Let me see")
    assert json.loads(call) == {"id": "c1", "name": "weather", "arguments": {"city": "Rome"}}
    assert (asked[0]["params"]["tools"], asked[0]["params"]["think"]) == ([tool], False)
    lines = [json.loads(line)["choices"][0] for line in exo("chat", "hi", "-o", "jsonl").out.splitlines()]
    assert lines[-2]["delta"]["tool_calls"][0]["function"] == {"name": "weather", "arguments": '{"city": "Rome"}'}
    assert lines[-1]["finish_reason"] == "tool_calls"
    assert json.loads(exo("chat", "hi", "-o", "json").out)["item"]["calls"][0]["name"] == "weather"


@pytest.mark.parametrize(("content", "code"), [(None, 3), ("no JSON", 12), ("[]", 12), ("[3]", 12), ('{"a": 1}', 12)])
def test_a_file_without_tools(exo, tmp_path, content, code):
    if content is not None:
        (tmp_path / "tools").write_text(content)
    ended = exo("chat", "hi", "--tools", tmp_path / "tools")
    assert ended.code == code
    assert "--tools: " in ended.err
