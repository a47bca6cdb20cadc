"""`exo batch` on a real node whose model echoes the prompt."""

import csv
import json
import signal
import time

import pytest
from openai.types import Completion
from openai.types.chat import ChatCompletion
from openai.types.responses import Response

from tests.e2e.cluster import wait_until
from tests.support.command_lines import add_defaults
from tests.support.fake_chat_server import make_event, serve_chat
from tests.support.fake_servers import serve_fake
from tests.support.tables import read_table, write_table

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def requests_file(homes_root):
    return homes_root / "batch-requests.jsonl"


@pytest.fixture(scope="module")
def home(new_home, script, requests_file):
    home = new_home()
    home.start(engine=script("slots 4", f"record {requests_file}", "echo"))
    home.exo("place", "echo").ok()
    return home


@pytest.fixture
def take_requests(requests_file):
    """Return a function that returns the requests that the engine has received since its last call."""

    def take():
        requests = read_jsonl(requests_file)
        requests_file.write_text("")
        return requests

    requests_file.write_text("")
    return take


def read_jsonl(path):
    return [json.loads(line) for line in path.read_bytes().splitlines()]


def list_prompts(requests):
    return [request["messages"][-1]["content"] for request in requests]


@pytest.mark.parametrize("options", [(), ("--skip-bad",)])
def test_rows_that_were_read_as_windows_1252_survive_until_that_is_named(home, take_requests, tmp_path, options):
    source, out = tmp_path / "in.csv", tmp_path / "out.csv"
    source.write_text("prompt\ntea\ncafé\n")  # These are the rows that exo 0.7.0 read from the bytes below.
    home.exo("batch", source, "--out", out).ok()
    finished = out.read_bytes()
    take_requests()
    source.write_text("prompt\ntea\ncafé\n", "cp1252")
    assert "--encoding" in home.exo("batch", source, "--out", out, *options).err
    home.exo("batch", source, "--out", out, "--encoding", "cp1252").ok()
    assert (out.read_bytes(), take_requests()) == (finished, [])


def test_notes_with_a_picture_succeed_and_keep_their_earlier_rows(home, take_requests, tmp_path):
    notes, out = tmp_path / "notes", tmp_path / "out.jsonl"
    notes.mkdir()
    files = {"a.gif": "GIF89a", "b.png": "damaged", "c.md": "c", "d.md": "d", "empty.md": "", "prod.env": "secret"}
    for name, text in files.items():
        (notes / name).write_text(text)
    home.exo("batch", notes / "c.md", notes / "empty.md", "--out", out).failed(7, "1 of 2 rows failed")
    take_requests()
    skipped = json.loads(home.exo("-o", "json", "batch", notes, "--out", out).ok().out)["items"]
    assert sorted(item["reason"] for item in skipped) == ["empty", "image", "image", "secret"]
    assert ([record["output"] for record in read_jsonl(out)], list_prompts(take_requests())) == (["c", "d"], ["d"])
    preview = home.exo("batch", notes, "--preview", 1).ok()
    assert ("answer: c" in preview.out, "all 2 take" in preview.err) == (True, True)


def test_second_run_does_only_missing_and_changed_rows(home, take_requests, tmp_path):
    out = tmp_path / "out.jsonl"
    home.exo("batch", "-", "--out", out, stdin="b secret\na\nb secret\nc\n").ok()
    assert list_prompts(take_requests())[0] == "a", "rows run in the order of their prompts"
    finished = out.read_bytes()
    assert [record["output"] for record in read_jsonl(out)] == ["b secret", "a", "b secret", "c"]

    out.write_bytes(finished[:-10])
    home.exo("batch", "-", "--out", out, "-m", "echo", stdin="b secret\na\nb secret\nc\n").ok()
    assert (list_prompts(take_requests()), out.read_bytes()) == (["c"], finished)

    home.exo("batch", "-", "--out", out, stdin="new\nb secret\na!\nb secret\nc\n").ok()
    assert sorted(list_prompts(take_requests())) == ["a!", "new"]
    assert [record["output"] for record in read_jsonl(out)] == ["new", "b secret", "a!", "b secret", "c"]
    old = (tmp_path / "out.jsonl.old").read_bytes().splitlines()
    assert old == [*finished.splitlines()[1::-1], finished[:-10].splitlines()[-1]], "a torn line may be an edit"
    assert not home.find_files_containing(b"b secret")


def test_openai_requests_get_openai_results_and_options_are_defaults(home, take_requests, tmp_path):
    messages = [{"role": "user", "content": "hello"}]
    rows = [
        {"custom_id": "a", "url": "/v1/chat/completions", "body": {"model": "gpt", "messages": messages, "seed": 1}},
        {"custom_id": "b", "url": "/v1/completions", "body": {"model": "gpt", "prompt": "once", "n": 2}},
        {"custom_id": "c", "url": "/v1/responses", "body": {"input": "why", "max_output_tokens": 50}},
    ]
    options = ("-m", "echo", "--seed", 7, "--max-tokens", 99, "--system", "Be brief.")
    home.exo("batch", "-", "--out", tmp_path / "o", *options, stdin="\n".join(map(json.dumps, rows))).ok()
    chat, completion, response = read_jsonl(tmp_path / "o")
    assert (chat["custom_id"], chat["response"]["status_code"], chat["error"]) == ("a", 200, None)
    assert ChatCompletion.model_validate(chat["response"]["body"]).choices[0].message.content == "hello"
    assert [choice.text for choice in Completion.model_validate(completion["response"]["body"]).choices] == ["once"] * 2
    assert Response.model_validate(response["response"]["body"]).output_text == "why"
    sent = {(r["messages"][0]["content"], r["sampling"]["seed"], r["sampling"]["max_tokens"]) for r in take_requests()}
    assert sent == {("Be brief.", 1, 99), ("once", 7, 99), ("once", 8, 99), ("Be brief.", 7, 50)}


def test_other_request_forms_run(home, tmp_path):
    body = {"messages": [{"role": "user", "content": "hi"}]}
    rows = [{"custom_id": "a", "url": "/chat/completions", "body": body}, {"custom_id": "b", "params": body}, body]
    home.exo("batch", "-", "--out", tmp_path / "o", "-m", "echo", stdin="\n".join(map(json.dumps, rows))).ok()
    azure, anthropic, conversation = read_jsonl(tmp_path / "o")
    assert azure["response"]["body"]["choices"][0]["message"]["content"] == "hi"
    assert anthropic["response"]["body"]["content"][0]["text"] == "hi"
    assert (conversation["input"], conversation["output"]) == (body, "hi")
    row = json.dumps(body | {"model": "gpt-4o-mini"})
    home.exo("batch", "-", "--preview", 1, "--no-place", stdin=row).failed(3, "add -m MODEL")


def test_table_gains_the_schemas_columns_and_an_empty_cell_costs_one_row(home, take_requests, tmp_path):
    rows = [["sum", "prompt"], ["-12,50", '{"sum": 1, "ok": true}'], ["-5%", ""]]
    source, out = write_table(tmp_path / "in.csv", rows, ";"), tmp_path / "out.csv"
    argv, schema = ("batch", source, "--out", out, "--json-schema", "-"), '{"properties": {"sum": {}, "ok": {}}}'
    home.exo(*argv, stdin=schema).failed(7, "in.csv:3: the fields of the prompt are empty", "--delimiter ';'")
    home.exo(*argv, "--delimiter", ";", stdin=schema).failed(7)
    assert [row[:2] for row in read_table(out, ";")] == rows
    assert [row[6:] for row in read_table(out, ";")] == [["output_sum", "ok"], ["1", "true"], ["", ""]]
    assert len(take_requests()) == 1


def test_limits_and_trials_repeat_only_what_they_change(home, take_requests, tmp_path):
    out = tmp_path / "out.csv"

    def run(*options, stdin="a\nb c d e\n"):
        result = home.exo("batch", "-", "--out", out, *options, stdin=stdin).ok()
        return result, sorted(list_prompts(take_requests()))

    assert "cut off 1 of 2 answers" in run("--max-tokens", 3)[0].err
    assert run("--max-tokens", 30, "-m", "ECHO")[1] == ["b c d e"]
    finished = out.read_bytes()
    preview, _ = run("--preview", 1, "--template", "Say {line}")
    assert (preview.out, out.read_bytes()) == ("--- <stdin>:1\nuser: Say a\nanswer: Say a\n", finished)
    assert "all 2 take" in preview.err
    assert run("--max-tokens", 2, stdin="b c d e")[1] == ["b c d e"]
    assert (run()[1], out.read_bytes()) == ([], finished)


def test_preset_applies_as_in_a_chat_and_editing_it_repeats_the_rows(home, take_requests, tmp_path):
    preset = {"from": "smollm2", "sampling": {"seed": 3, "top_k": 5}, "stop": ["x"], "logit_bias": [[1, 2.0]]}
    preset["messages"] = [{"role": "user", "content": "q"}, {"role": "assistant", "content": "r"}]
    argv = ("batch", "-", "--out", tmp_path / "out", "-m", "tuned")
    for system, options in [("English", ()), ("French", ()), ("French", ("--system", "Own", "--top-k", 9))]:
        home.call("add_preset", name="tuned", replace=True, system=system, **preset)
        home.exo(*argv, *options, stdin="a").ok()
        home.exo("chat", "-m", "tuned", *options, "a").ok()
        from_batch, from_chat = take_requests()
        for key in ("messages", "sampling", "stop", "logit_bias"):
            assert from_batch[key] == from_chat[key]
    home.exo("delete", "tuned").ok()


def test_failed_rows_are_recorded_and_run_again(home, take_requests, tmp_path):
    argv = ("batch", "-", "--out", tmp_path / "out.csv", "--format", "json", "--max-tokens", 3)
    for expected in (["=1+1", "far too many words here"], ["far too many words here"]):
        home.exo(*argv, stdin="far too many words here\n=1+1\n").failed(
            7, "<stdin>:1: ", "1 of 2 rows failed", "--max-tokens"
        )
        assert sorted(list_prompts(take_requests())) == expected
        with (tmp_path / "out.csv").open(encoding="utf-8-sig", newline="") as file:
            rows = [(row["output"], row["finish_reason"]) for row in csv.DictReader(file)]
        assert rows == [("", "error"), ("'=1+1", "stop")]


def test_bad_rows_and_foreign_files_stop_the_job_before_it_starts(home, take_requests, tmp_path):
    out = tmp_path / "out.jsonl"
    rows = '{"prompt": "a"}\n\n{"prompt": }\n{"text": "b"}\n{"custom_id": "c", "body": {"messages": []}}\n'
    result = home.exo("batch", "-", "--out", out, stdin=rows)
    result.failed(12, "2 bad rows", "<stdin>:3:12: invalid JSON", "<stdin>:5: messages", "--skip-bad")
    assert not out.exists()
    out.write_text("my notes")
    home.exo("batch", "-", "--out", out, stdin="a").failed(11, "not an output file")
    home.exo("batch", "-", "--out", "/dev/stdout", stdin="a").failed(11, "--out must be a regular file")
    assert (out.read_text(), take_requests()) == ("my notes", [])

    out.unlink()
    home.exo("batch", "-", "--out", out, "--skip-bad", stdin=rows).failed(7, "3 of 4 rows failed")
    good, *bad = read_jsonl(out)
    assert (good["output"], bad[-1]["custom_id"]) == ("a", "c")
    assert [record["error"]["code"] for record in bad] == ["bad_row"] * 3


def test_reused_response_has_the_metadata_of_its_own_row(home, take_requests, tmp_path):
    for names in ("AB", "BC"):
        rows = [{"custom_id": n, "url": "/v1/responses", "body": {"input": "hi", "metadata": {"n": n}}} for n in names]
        stdin = "\n".join(map(json.dumps, rows))
        assert "object per line" in home.exo("batch", "-", "--out", tmp_path / "o.json", stdin=stdin).ok().err
        assert [each["response"]["body"]["metadata"]["n"] for each in read_jsonl(tmp_path / "o.json")] == list(names)
    assert len(take_requests()) == 2


def test_another_adopted_model_or_a_longer_context_repeats_a_cut_answer(home, tmp_path):
    def run(name, context_tokens):
        server.routes["/v1/models"]["data"][0] |= {"id": name, "max_model_len": context_tokens}
        server.events = [make_event("length", content=f"{name} {context_tokens}")]
        instance_id = home.exo("adopt", server.url, "--as", "far").ok().out.strip()
        result = home.exo("batch", "-", "--out", tmp_path / "o", "-m", "far", "--max-tokens", 40, stdin="a")
        home.delete(instance_id)
        result.failed(0, "the context cut off 1 of 1", "adopt far again")
        return read_jsonl(tmp_path / "o")[0]["output"]

    with serve_chat() as server:
        assert [run("a", 256), run("a", 512), run("b", 512), run("a", 256)] == ["a 256", "a 512", "b 512", "a 512"]


@pytest.mark.slow
def test_updated_ollama_tag_repeats_its_rows_from_any_node(new_home, tmp_path):
    owner, other = new_home(), new_home()
    owner.start()
    other.start(peer=owner)
    argv = ("batch", "-", "--out", tmp_path / "o.csv", "-m", "far")
    with serve_fake("ollama") as server:
        owner.exo("adopt", server.url, "m", "--as", "far").ok()
        owner.exo(*argv, stdin="a\nb").ok()
        for home, digest in ((owner, "b2"), (other, "c3")):
            messages = home.exo(*argv, stdin="a\nb").ok().err
            assert "2 of 2 rows are already done" in messages
            assert "cannot tell" not in messages
            server.fake.digest = digest
            home.exo(*argv, stdin="a\nb").failed(0, "repeating 2 rows")
    finished = (tmp_path / "o.csv").read_bytes()
    other.exo(*argv, stdin="a\nb").failed(0, "already done", "cannot tell")
    assert (tmp_path / "o.csv").read_bytes() == finished


def test_nul_in_a_csv_output_is_reported(home, tmp_path):
    row = json.dumps({"prompt": "a", "note": "\0"})
    home.exo("batch", "-", "--out", tmp_path / "o.csv", "-m", "echo", stdin=row).failed(0, "NUL characters")


def test_answer_that_fills_a_context_moves_to_a_replica_with_a_longer_one(home, script, tmp_path):
    argv = ("batch", "-", "--out", tmp_path / "o", "-m", "two")
    short_id = home.place("two", script("token cut", "finish length"), context_tokens=256)
    home.exo(*argv, stdin="a\n" * 8).failed(0, "exo place two --context 512")
    long_id = home.place("two", script("token whole"), context_tokens=512)
    home.exo(*argv, stdin="a\n" * 8).ok()
    assert [record["output"] for record in read_jsonl(tmp_path / "o")] == ["whole"] * 8
    home.delete(short_id, long_id)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_stopped_job_leaves_a_workbook_of_its_labels(home, script, tmp_path, number):
    instance_id = home.place("labeller", script("request 1:", r'token "\"yes\""', "always:", "block"))
    out, journal = tmp_path / "out.xlsx", tmp_path / "out.xlsx.jsonl"
    source = write_table(tmp_path / "in.xlsx", [["prompt"], ["a"], ["a"]])
    job = home.spawn("batch", source, "--out", out, "-m", "labeller", "--labels", "yes,no")
    wait_until(lambda: journal.exists() and journal.read_text(), "a row")
    job.process.send_signal(number)
    while number == signal.SIGTERM and job.process.poll() is None and not out.exists():
        job.process.send_signal(number)
        time.sleep(0.002)
    job.wait().failed(-number, "has 1 of 2 rows", "other sheets")
    assert [row[:2] for row in read_table(out)] == [["prompt", "output"], ["a", "yes"]]
    home.delete(instance_id)


def test_embedding_has_the_default_model_of_exo_embed(home, tmp_path):
    for command in (("embed", "a"), ("batch", "-", "--embed", "--out", tmp_path / "out")):
        assert "all-minilm" in home.exo(*command, "--no-place", stdin="a").err.lower()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--embed", "--system", "query:"), "--system cannot be used with --embed"),
        (("--dimensions", 8), "--dimensions requires --embed"),
        (("--out", "-", "--delimiter", ";"), "only to a .csv output"),
        (("--delimiter", ";"), "only to a .csv output"),
        (("--sheet", "a"), "--sheet does not apply"),
    ],
)
@pytest.mark.sweep(2)
def test_option_that_would_be_ignored_is_refused(home, tmp_path, options, message):
    home.exo("batch", "-", *add_defaults(options, ["--out", tmp_path / "out"]), stdin="a").failed(2, message)


@pytest.mark.slow
def test_only_pending_rows_wait_for_the_model_and_its_failure_ends_the_job(new_home, script, tmp_path):
    home, engine = new_home(), script("echo")
    home.start("--no-fsync", engine=engine)
    argv = ("batch", "-", "--out", tmp_path / "out", "-m", "echo")
    assert "warning" not in home.exo(*argv, stdin="a").ok().err
    home.exo("stop", "echo").ok()
    engine.write_text("on load raise broken weights\n")
    assert "cannot tell whether the weights of echo have changed" in home.exo(*argv, stdin="a").ok().err
    home.exo(*argv, stdin="a\nb").failed(7, "broken weights")


def test_empty_answer_fails_a_row_and_a_chat(home, script, tmp_path):
    instance_id = home.place("mute", script("token <think>Hm.</think>"))
    home.exo("chat", "-m", "mute", "hello").failed(7, "error: the model gave no answer", "--no-think")
    home.exo("batch", "-", "--out", tmp_path / "out.jsonl", "-m", "mute", stdin="row").failed(7, "gave no answer")
    assert [record["error"]["code"] for record in read_jsonl(tmp_path / "out.jsonl")] == ["no_answer"]
    home.delete(instance_id)


def test_job_yields_a_slot_excludes_a_second_copy_and_stops_on_ctrl_c(home, script, tmp_path):
    instance_id = home.place("slow", script("slots 3", "request 3:", "echo", "always:", "block"))
    argv = ("batch", "-", "--out", tmp_path / "out.jsonl", "-m", "slow")
    job = home.spawn(*argv, stdin="row\n" * 40)
    wait_until(lambda: len(home.call("tasks")["items"]) > 3, "queued rows")
    assert home.exo("chat", "-m", "slow", "hello").ok().out == "hello\n"
    home.exo(*argv, stdin="row\n").failed(11, "another exo batch")
    job.process.send_signal(signal.SIGINT)
    assert "run the same command to continue" in job.wait().err
    wait_until(lambda: not home.call("tasks")["items"], "the rows to be cancelled")
    home.delete(instance_id)


@pytest.mark.slow
def test_spread_uses_another_node_for_the_length_of_the_job(home, new_home, script, tmp_path):
    engine = script("slots 2", "sleep 0.2", "echo")
    other = new_home()
    other_id = other.start(peer=home)["node_id"]
    instance_id = home.place("wide", engine, nodes=[home.show()["node_id"]])
    job = home.spawn("batch", "-", "--out", tmp_path / "out.jsonl", "-m", "wide", "--spread", stdin="row\n" * 10_000)

    def list_replicas():
        return {
            item["instance_id"]: item["nodes"] for item in home.call("instances")["items"] if item["model"] == "wide"
        }

    def list_busy_nodes():
        busy_ids = {task["instance_id"] for task in home.call("tasks")["items"]}
        return [nodes for key, nodes in list_replicas().items() if key in busy_ids]

    wait_until(lambda: [other_id] in list_busy_nodes(), "rows on the other node")
    job.process.send_signal(signal.SIGINT)
    job.wait()
    wait_until(lambda: list(list_replicas()) == [instance_id], "the added replica to be unloaded")


def test_a_labelling_job_counts_the_labels_of_all_its_runs(home, script, tmp_path):
    instance_id = home.place("counted", script(r'token "\"good\""'))
    for rows, tally in (("a\nb\n", "good 2, bad 0"), ("a\nb\nc\n", "good 3, bad 0")):
        options = ("--out", tmp_path / "out.csv", "-m", "counted", "--labels", "good,bad")
        assert f"labels: {tally}\n" in home.exo("batch", "-", *options, stdin=rows).ok().err
    home.delete(instance_id)
