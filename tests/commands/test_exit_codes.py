"""Every command in every way that it can end: the right exit code, a clean stdout, a message that helps, no escapes.

One table of command lines; what the node answers is the same for all, and has a hostile name in it.
"""

import json
import os
import re
import signal
import subprocess
from collections import defaultdict
from itertools import islice

import pytest

from exo_cli._command_table import TABLE
from exo_cli.engine.core.errors import (
    BadStateError,
    ConflictError,
    NotFoundError,
    UnavailableError,
    UsageError,
    WaitTimeoutError,
)
from exo_cli.engine.system.paths import find_paths
from exo_cli.schemas import KINDS_BY_COMMAND, get_command_fields
from tests.support.fake_rpc_server import FakeNode, error, result, script
from tests.support.output_schemas import judged

NAME = "a\x1b[31m\x07b"
THING = {
    "node_id": "n-a", "runner_id": "i-1-0", "instance_id": "i-1", "task_id": "t-1", "cluster_id": "c-1", "name": NAME,
    "model": NAME, "node": NAME, "path": f"/{NAME}", "status": "ready", "changed": "created", "nodes": [], "rules": [],
    "stuck": False, "address": "h:7100", "code": "k7mr-3xwt", "seconds_left": 600, "tries_left": 3, "health": "ok",
    "target": "instance/i-1", "strategy": "pipeline",
}  # fmt: skip
REPLY = {"revision": 1, "item": THING, "items": [THING], "silent": []}
# What asks a node, and how it ends where all is well.
ASKING = {
    "cluster invite": 0, "cluster promote a": 0, "cluster show": 0, "delete i-1": 0, "models": 0, "models list": 0,
    "models list --cluster": 0, "models show m": 0, "models path m": 0, "models pull m": 0, "models search m": 0,
    "models fit": 0, "models import m": 0, "models convert m": 0, "models verify m": 0, "models rm m": 0,
    "models add b --from m": 0, "node drain a": 0, "node list": 0, "node logs a": 0, "node show a": 0,
    "node stop --timeout 0": 6, "node uncordon a": 0, "place m": 0, "place m --dry-run": 0,
    "runners": 0, "runners list": 0, "runners forget i-1-0": 0,
    "runners logs i-1-0": 0, "runners restart i-1": 0, "runners why": 0, "status": 0, "tasks": 0, "tasks list": 0,
    "tasks show t-1": 0, "tasks cancel t-1": 0, "wait i-1": 0, "events": 0, "state": 0, "top": 0,
}  # fmt: skip
ALONE = (
    "completion bash", "completion zsh", "completion fish",
    "config path", "config explain", "config set color never", "config get color", "help",
    "help place", "config unset place.timeout",
    "plugin list", "plugin doctor", "schema", "schema Node", "version",
)  # fmt: skip
# These have a life of their own, in the file that is named.
ELSEWHERE = {
    "apply": "test_declared", "diff": "test_declared",
    "chat": "test_chat", "completion install": "test_completion", "plugin exec": "test_plugins",
    "cluster init": "test_making", "cluster join": "test_making", "cluster rotate": "test_rotating",
    "cluster leave": "test_making",
    "doctor network": "test_cluster", "node service install": "test_service",
    "node service uninstall": "test_service", "node start": "test_starting", "replay": "test_replay",
    "serve": "test_serve",
}  # fmt: skip
REFUSALS = (
    NotFoundError(f"there is no {NAME}", "exo runners"),
    UsageError(f"{NAME} is ambiguous\n  i-1\n  i-2", "exo runners", code="ambiguous"),
    WaitTimeoutError("not within 5 s", "exo runners"),
    ConflictError("taken", "exo runners"),
    BadStateError("it failed for good", "exo runners why"),
    UnavailableError("no master answered", "exo node list"),
)


def command_of(words):
    """The name of the command in a row."""
    return next((each for each in leaves() if f"{words} ".startswith(f"{each} ")), words)


def leaves(node=TABLE, path=()):
    """The command lines that end in a command, by its name."""
    if not node["commands"]:
        yield " ".join(path)
    for name, child in node["commands"].items():
        yield from leaves(child, (*path, name))


@pytest.fixture
def answers(home):
    """A node that answers everything in the same way."""
    begun = []

    def start(method):
        begun.append(FakeNode(find_paths().control_socket, defaultdict(lambda: method)))
        return begun[-1]

    yield start
    for each in begun:
        each.close()


def batched(rows):
    """Six at a time: each is a process."""
    left = iter(rows)
    while some := list(islice(left, 6)):
        yield some


def check_clean(ended):
    assert (ended.out + ended.err).replace("\n", "").isprintable(), ended


def check_error(ended, code):
    check_clean(ended)
    assert (ended.code, ended.out) == (code, ""), ended
    assert "error: " in ended.err
    assert "\nhint: exo " in ended.err


def test_no_command_is_left_out():
    rows = [*ASKING, *ALONE, *ELSEWHERE]
    assert [each for each in leaves() if not any(f"{row} ".startswith(f"{each} ") for row in rows)] == []


@pytest.mark.parametrize("words", list(leaves()))
def test_what_no_command_takes(exo, words):
    check_error(exo(*words.split(), "--bogus"), 2)


@pytest.mark.parametrize("words", ALONE)
def test_without_a_node(exo, words):
    exo("config", "set", "color", "never")
    ended = exo(*words.split())
    check_clean(ended)
    assert (ended.code, bool(ended.out)) == (0, True), ended


@pytest.mark.parametrize("words", list(ASKING))
def test_with_a_node(exo, answers, words):
    if not words.startswith("models") or "--cluster" in words:
        check_error(exo(*words.split()), 5)
    node = answers(result(REPLY))
    ended = exo(*words.split())
    check_clean(ended)
    assert ended.code == ASKING[words], ended
    for refusal in REFUSALS:
        node.methods = defaultdict(lambda refusal=refusal: error(refusal))
        check_error(exo(*words.split()), refusal.exit_code)
    told = exo("-o", "json", *words.split())
    assert judged(told.err)["error"]["exit"] == told.code
    assert words.startswith("delete") or not told.out, "it alone has an answer for each that was named"


@pytest.mark.parametrize(
    "words", [words for words in ASKING if command_of(words) in KINDS_BY_COMMAND and words != "node logs a"]
)
def test_a_format_is_the_same_everywhere(exo, answers, words):
    answers(result(REPLY))
    lines = exo(*words.split(), "-o", "name").out.splitlines()
    assert lines
    assert [line for line in lines if not re.match("[a-z]+/[^ ]", line)] == []
    assert all(isinstance(json.loads(line), dict) for line in exo(*words.split(), "-o", "jsonl").out.splitlines())
    if get_command_fields(command_of(words)):
        check_error(exo("-o", "value=.bogus", *words.split()), 2)


@pytest.mark.long
def test_interrupted(answers, start_program):
    node = answers(script(ends=None))
    for rows in batched(ASKING):
        node.asked.clear()
        begun = [start_program(*words.split()) for words in rows]
        node.wait_questions(len(rows))
        for words, each in zip(rows, begun, strict=True):
            each.send_signal(signal.SIGINT)
            out, err = each.communicate(timeout=10)
            assert (each.returncode, out) == (-signal.SIGINT, b""), (words, err)
            assert b"interrupted" in err.splitlines()[-1], (words, err)


@pytest.mark.long
def test_a_pipe_that_nobody_reads(exo, answers, start_program):
    answers(result(REPLY))
    speaking = [words for words in (*ASKING, *ALONE) if exo(*words.split()).out]
    for rows in batched(speaking):
        reading, writing = os.pipe()
        os.close(reading)
        begun = [start_program(*words.split(), stdout=writing, stderr=subprocess.PIPE) for words in rows]
        os.close(writing)
        for words, each in zip(rows, begun, strict=True):
            _, err = each.communicate(timeout=10)
            assert each.returncode == -signal.SIGPIPE, (words, err)
            assert b"error" not in err, (words, err)
