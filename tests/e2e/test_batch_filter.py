"""`exo batch` without an output file, on a real node whose model echoes the prompt."""

import json
import os
import signal
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.e2e.cluster import wait_until
from tests.support.fake_hub import write_stub_model

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def home(new_home, script):
    home = new_home()
    write_stub_model(home.path / "models/org--tiny")
    home.start("--no-fsync", engine=script("slots 4", "rate 200", "echo"))
    return home


def parse(text):
    return [json.loads(line) for line in text.splitlines()]


def list_outputs(result):
    return [record["output"] for record in parse(result.out)]


@contextmanager
def open_filter(home):
    """Yield a job whose standard streams are pipes."""
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([home.program, "batch", "-m", "echo"], env=home.environment, text=True, **pipes) as job:
        try:
            yield job
        finally:
            job.kill()


def ask(job, line):
    print(line, file=job.stdin, flush=True)
    return json.loads(job.stdout.readline())["output"]


def test_a_filter_prints_what_a_job_with_a_file_writes(home, tmp_path):
    prompts = [" ".join(["slow"] * 100), "b", "a", "b", *map(str, range(40))]
    text = "\ufeff" + "\r\n".join(prompts)
    result = home.exo("batch", "-m", "echo", stdin=text).ok()
    assert list_outputs(result) == prompts
    home.exo("batch", "-m", "echo", "--out", tmp_path / "out", stdin=text).ok()
    assert parse(result.out) == parse((tmp_path / "out").read_text())


def test_each_row_is_answered_while_the_input_stays_open_even_after_an_unload(home):
    with open_filter(home) as job:
        assert [ask(job, line) for line in ("a", "b")] == ["a", "b"]
        home.exo("stop", "echo").ok()
        wait_until(lambda: not home.call("instances")["items"], "the model to be unloaded")
        assert ask(job, "c") == "c"
        job.stdin.close()
        assert job.wait(60) == 0


def test_a_closed_pipe_ends_an_endless_job_quietly(home):
    home.exo("place", "echo").ok()
    result = home.shell('yes | exo batch -m echo --input-format lines | head -n 3; exit "${PIPESTATUS[1]}"')
    assert (result.code, list_outputs(result), result.err) == (128 + signal.SIGPIPE, ["y"] * 3, "")
    home.wait_idle()


def test_a_signal_ends_a_job_that_waits_for_input(home):
    with open_filter(home) as job:
        assert ask(job, "a") == "a"
        job.terminate()
        assert job.wait(60) == -signal.SIGTERM


def test_a_failure_ends_a_job_that_waits_for_input(new_home, script):
    home = new_home()
    home.start(engine=script("echo"))
    with (
        Path(os.devnull).open() as unwritable,
        subprocess.Popen(
            [home.program, "batch", "-m", "echo"],
            env=home.environment,
            text=True,
            stdin=subprocess.PIPE,
            stdout=unwritable,
            stderr=subprocess.PIPE,
        ) as job,
    ):
        print("a", file=job.stdin, flush=True)
        code = job.wait(60)
        err = job.stderr.read()
    assert (code, "error:" in err, "Fatal" in err or "Exception" in err) == (1, True, False), err


def test_rows_before_a_malformed_one_are_printed(home):
    rows = '{"prompt": " "}\n{"prompt": "a"}\n{"prompt": }\n{"prompt": "b"}\n'
    result = home.exo("batch", "-", "--out", "-", "-m", "echo", stdin=rows).failed(12, "<stdin>:3:12", "--skip-bad")
    assert list_outputs(result) == [None, "a"]
    result = home.exo("batch", "-m", "echo", "--skip-bad", stdin=rows).failed(7, "2 of 4 rows failed")
    assert list_outputs(result) == [None, "a", None, "b"]


def test_rows_for_several_models_stay_in_order(home):
    models = ["echo", "org/tiny", "echo"]
    rows = [{"model": model, "messages": [{"role": "user", "content": model}]} for model in models]
    result = home.exo("batch", "--max-tokens", 9, stdin="\n".join(map(json.dumps, rows))).ok()
    assert list_outputs(result) == models


def test_a_picture_among_notes_is_skipped(home, tmp_path):
    (tmp_path / "a.gif").write_text("GIF89a")
    (tmp_path / "b.md").write_text("b")
    result = home.exo("batch", tmp_path, "-m", "echo").ok()
    assert (list_outputs(result), "a.gif, because echo does not accept images" in result.err) == (["b"], True)


def test_an_empty_input_needs_no_node(new_home):
    result = new_home().exo("batch", "-m", "org/absent", "--no-start", stdin="").ok()
    assert (result.out, result.err) == ("", "")


def test_the_template_comes_from_a_flag_then_the_preset_then_the_config(home):
    home.exo("models", "add", "task", "--from", "org/tiny", "--template", "preset {body}").ok()
    for arguments, expected in (
        (["task"], "preset a"),
        (["task", "--template", "flag {line}"], "flag a"),
        (["task", "--template", ""], "a"),
        (["org/tiny"], "config a"),
    ):
        result = home.exo("batch", "-m", *arguments, stdin="a", EXO_BATCH_TEMPLATE="config {line}").ok()
        assert list_outputs(result) == [expected]
