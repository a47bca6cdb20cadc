"""Table-driven checks of exit codes, stdout, error messages and escaping for every command.

The fake node sends the same response, containing control characters, to every request.
"""

import json
import os
import re
import signal
import subprocess
from collections import defaultdict
from itertools import islice

import pytest

from exo_cli.completion.table import load_command_table
from exo_cli.engine.core.errors import (
    BadStateError,
    ConflictError,
    NotFoundError,
    UnavailableError,
    UsageError,
    WaitTimeoutError,
)
from exo_cli.engine.system.home.cluster_files import generate_secret, write_secret
from exo_cli.engine.system.home.paths import find_paths
from exo_cli.schemas import KINDS_BY_COMMAND, get_command_fields
from tests.support.fake_rpc_server import FakeNode, fail_with, reply_with, reply_with_events
from tests.support.output_schemas import validate_output
from tests.support.tiers import sample, sample_first

HOSTILE_NAME = "a\x1b[31m\x07b"
ITEM = {
    "node_id": "n-a",
    "runner_id": "i-1-0",
    "instance_id": "i-1",
    "task_id": "t-1",
    "cluster_id": "c-1",
    "name": HOSTILE_NAME,
    "model": HOSTILE_NAME,
    "node": HOSTILE_NAME,
    "path": f"/{HOSTILE_NAME}",
    "status": "ready",
    "changed": "created",
    "nodes": [],
    "rules": [],
    "stuck": False,
    "address": "h:7100",
    "addresses": ["h:7100"],
    "code": "k7mr-3xwt",
    "seconds_left": 600,
    "tries_left": 3,
    "health": "ok",
    "term": 1,
    "target": "instance/i-1",
    "strategy": "pipeline",
    "state": "up",
}
REPLY = {"revision": 1, "item": ITEM, "items": [ITEM], "silent": []}
# Commands that call a node, with their exit code when the RPC succeeds.
NODE_COMMANDS = {
    "cluster invite": 0, "cluster promote a": 0, "cluster show": 0, "delete i-1": 0, "models": 0, "models list": 0,
    "models list --cluster": 0, "models show m": 0, "models path m": 0, "models pull m": 0, "models search m": 0,
    "models fit": 0, "models import m": 0, "models convert m": 0, "models verify m": 0, "models rm m": 0,
    "models add b --from m": 0, "node drain a": 0, "node list": 0, "node logs a": 0, "node show a": 0,
    "node stop --timeout 0": 6, "node uncordon a": 0, "place m": 0, "place m --dry-run": 0,
    "runners": 0, "runners list": 0, "runners forget i-1-0": 0,
    "runners logs i-1-0": 0, "runners restart i-1": 0, "runners why": 0, "status": 0, "tasks": 0, "tasks list": 0,
    "tasks show t-1": 0, "tasks cancel t-1": 0, "wait i-1": 0, "events": 0, "state": 0, "top": 0,
    "cluster topology": 0, "cluster recover --yes": 0,
}  # fmt: skip
LOCAL_COMMANDS = (
    "completion bash", "completion zsh", "completion fish",
    "config path", "config explain", "config set color never", "config get color", "help",
    "help place", "config unset place.timeout", "history list", "history search a",
    "plugin list", "plugin doctor", "schema", "schema Node", "version",
)  # fmt: skip
# Commands covered by the named test module.
TESTED_ELSEWHERE = {
    "adopt": "e2e/test_adopt.py",
    "apply": "test_desired_state", "diff": "test_desired_state",
    "chat": "test_chat", "completion install": "test_completion", "plugin exec": "test_plugins",
    "cluster init": "test_cluster", "cluster join": "test_cluster", "cluster rotate": "test_secret_rotation",
    "cluster leave": "test_cluster",
    "doctor network": "test_cluster", "node service install": "test_node_service",
    "node service uninstall": "test_node_service", "node start": "test_node_start", "replay": "test_replay",
    "node restart": "test_node_restart",
    "serve": "test_serve", "bench": "test_bench", "embed": "test_embed", "image": "test_diffusion",
    "launch": "test_launch", "batch": "test_batch", "history show": "test_history", "history rm": "test_history",
    "history rename": "test_history", "history answer": "test_editing",
    "engine install": "test_engine", "engine rollback": "test_engine", "engine uninstall": "test_engine",
}  # fmt: skip
RPC_ERRORS = (
    NotFoundError(f"{HOSTILE_NAME} not found", "exo runners"),
    UsageError(f"{HOSTILE_NAME} is ambiguous\n  i-1\n  i-2", "exo runners", code="ambiguous"),
    WaitTimeoutError("timed out after 5 s", "exo runners"),
    ConflictError("taken", "exo runners"),
    BadStateError("instance failed permanently", "exo runners why"),
    UnavailableError("no response from the master", "exo node list"),
)


def get_command_name(command_line):
    """Return the command name without its arguments."""
    return next(
        (name for name in iter_leaf_commands(load_command_table()) if f"{command_line} ".startswith(f"{name} ")),
        command_line,
    )


def iter_leaf_commands(node, path=()):
    """Yield the full name of every command that has no subcommands."""
    if not node["commands"]:
        yield " ".join(path)
    for name, child in node["commands"].items():
        yield from iter_leaf_commands(child, (*path, name))


@pytest.fixture
def start_node(home):
    """Return a factory for fake nodes that serve every RPC method with one handler."""
    nodes = []

    def start(method):
        nodes.append(FakeNode(find_paths().control_socket, defaultdict(lambda: method)))
        return nodes[-1]

    yield start
    for node in nodes:
        node.close()


def batched(command_lines):
    """Yield batches of six to limit the number of concurrent processes."""
    remaining = iter(command_lines)
    while batch := list(islice(remaining, 6)):
        yield batch


def assert_printable(outcome):
    assert (outcome.out + outcome.err).replace("\n", "").isprintable(), outcome


def assert_error(outcome, code):
    assert_printable(outcome)
    assert (outcome.code, outcome.out) == (code, ""), outcome
    assert "error: " in outcome.err
    assert "\nhint: exo " in outcome.err


def test_tables_cover_every_command():
    command_lines = [*NODE_COMMANDS, *LOCAL_COMMANDS, *TESTED_ELSEWHERE]
    assert [
        name
        for name in iter_leaf_commands(load_command_table())
        if not any(f"{row} ".startswith(f"{name} ") for row in command_lines)
    ] == []


@pytest.mark.long
@pytest.mark.parametrize("command_line", list(iter_leaf_commands(load_command_table())))
def test_unknown_option_exits_2(exo, command_line):
    assert_error(exo(*command_line.split(), "--bogus"), 2)


@pytest.mark.parametrize("command_line", LOCAL_COMMANDS)
def test_local_command_succeeds_without_a_node(exo, command_line):
    exo("config", "set", "color", "never")
    outcome = exo(*command_line.split())
    assert_printable(outcome)
    assert (outcome.code, bool(outcome.out)) == (0, True), outcome


@pytest.mark.parametrize("command_line", sample(NODE_COMMANDS, "delete i-1", "models list", "place m", "status"))
def test_node_command_maps_rpc_outcomes_to_exit_codes(exo, start_node, command_line):
    if command_line.startswith(("place", "apply", "diff")):  # Outside a cluster, these would start a node.
        write_secret(find_paths().secret, generate_secret())
    if not command_line.startswith("models") or "--cluster" in command_line:
        assert_error(exo(*command_line.split()), 5)
    node = start_node(reply_with(REPLY))
    outcome = exo(*command_line.split())
    assert_printable(outcome)
    assert outcome.code == NODE_COMMANDS[command_line], outcome
    for rpc_error in RPC_ERRORS:
        node.methods = defaultdict(lambda rpc_error=rpc_error: fail_with(rpc_error))
        assert_error(exo(*command_line.split()), rpc_error.exit_code)
    json_outcome = exo("-o", "json", *command_line.split())
    assert validate_output(json_outcome.err)["error"]["exit"] == json_outcome.code
    assert command_line.startswith("delete") or not json_outcome.out, "only delete prints per-target results on failure"


@pytest.mark.parametrize(
    "command_line",
    sample_first(
        [
            command_line
            for command_line in NODE_COMMANDS
            if get_command_name(command_line) in KINDS_BY_COMMAND and command_line != "node logs a"
        ]
    ),
)
def test_output_formats_are_consistent_across_commands(exo, start_node, command_line):
    start_node(reply_with(REPLY))
    lines = exo(*command_line.split(), "-o", "name").out.splitlines()
    assert lines
    assert [line for line in lines if not re.match("[a-z]+/[^ ]", line)] == []
    assert all(
        isinstance(json.loads(line), dict) for line in exo(*command_line.split(), "-o", "jsonl").out.splitlines()
    )
    if fields := get_command_fields(get_command_name(command_line)):
        table = exo(*command_line.split(), "--fields", f"{fields[0]}.marker").out
        assert f"{fields[0]}.marker" in table.lower()
        assert_error(exo("-o", "value=.bogus", *command_line.split()), 2)


@pytest.mark.long
def test_sigint_interrupts_every_node_command(start_node, start_program):
    node = start_node(reply_with_events(outcome=None))
    for command_lines in batched(NODE_COMMANDS):
        node.requests.clear()
        processes = [start_program(*command_line.split()) for command_line in command_lines]
        node.wait_for_requests(len(command_lines))
        for command_line, process in zip(command_lines, processes, strict=True):
            process.send_signal(signal.SIGINT)
            out, err = process.communicate(timeout=60)
            assert (process.returncode, out) == (-signal.SIGINT, b""), (command_line, err)
            assert b"interrupted" in err.splitlines()[-1], (command_line, err)


@pytest.mark.long
def test_closed_stdout_ends_every_command_with_sigpipe(exo, start_node, start_program):
    start_node(reply_with(REPLY))
    with_output = [command_line for command_line in (*NODE_COMMANDS, *LOCAL_COMMANDS) if exo(*command_line.split()).out]
    for command_lines in batched(with_output):
        read_fd, write_fd = os.pipe()
        os.close(read_fd)
        processes = [
            start_program(*command_line.split(), stdout=write_fd, stderr=subprocess.PIPE)
            for command_line in command_lines
        ]
        os.close(write_fd)
        for command_line, process in zip(command_lines, processes, strict=True):
            _, err = process.communicate(timeout=60)
            assert process.returncode == -signal.SIGPIPE, (command_line, err)
            assert b"error" not in err, (command_line, err)
