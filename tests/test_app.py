"""The root command: exit codes, error reporting, startup imports, global options and signal handling."""

import json
import os
import signal
import subprocess
import sys
from itertools import chain
from pathlib import Path

import pytest
import typer

from exo_cli import app as app_module
from exo_cli.app import main
from exo_cli.command_table import build_root_command, iter_subcommands
from exo_cli.config.settings import _iter_parameters
from exo_cli.engine.core.errors import BadDataError, NotFoundError
from exo_cli.plugins.loader import load_bundled_plugins
from tests.support.fake_rpc_server import fail_with, reply_with, reply_with_chat, reply_with_events
from tests.support.tiers import sample_first

RUNNERS = {"revision": 5, "items": []}
# Short commands may import only these packages, and none of these standard library modules.
ALLOWED_PACKAGES = {"exo_cli", "typer", "annotated_doc", "shellingham", "typing_extensions"}
SLOW_STDLIB_MODULES = {
    "asyncio",
    "concurrent",
    "email",
    "http",
    "importlib.metadata",
    "multiprocessing",
    "ssl",
    "urllib.request",
}


@pytest.mark.parametrize("argv", [["--help"], ["-h"], ["chat", "-h"], ["node", "start", "--help"], ["plugin", "-h"]])
def test_help_prints_to_stdout_and_exits_0(exo, argv):
    outcome = exo(*argv)
    assert outcome.code == 0
    assert outcome.out.startswith("Usage: exo")
    assert outcome.err == ""


@pytest.mark.parametrize(
    "argv",
    sample_first(
        [
            ["--help"],
            ["chat", "--help"],
            ["runners", "-o", "json"],
            ["node", "list"],
            ["status"],
            ["chat", "hi", "--no-start", "--temperature", "0", "--stop", "x", "-o", "json"],
            ["__complete", "bash", "exo pl"],
            ["__complete", "bash", "exo delete "],
            ["tasks"],
            ["delete", "i-a"],
        ]
    ),
)
def test_short_commands_avoid_slow_imports(node, argv):
    empty_reply = reply_with(
        {"revision": 1, "items": [], "item": {"instance_id": "i-a", "term": 1}, "lines": [], "silent": []}
    )
    node(
        **dict.fromkeys(("runners", "status", "nodes", "tasks", "delete", "wait", "complete"), empty_reply),
        chat=reply_with_chat("a"),
    )
    code = "import sys; from exo_cli.__main__ import main; print(main(), *sys.modules, file=sys.stderr)"
    process = subprocess.run(
        [sys.executable, "-c", code, *argv], capture_output=True, text=True, check=True, stdin=subprocess.DEVNULL
    )
    exit_code, *loaded = process.stderr.splitlines()[-1].split()
    assert exit_code == "0", process.stderr
    loaded_at_startup = {"__main__", "_distutils_hack", "sitecustomize"}
    packages = {name.partition(".")[0] for name in loaded} - sys.stdlib_module_names - loaded_at_startup
    assert "exo_cli" in packages
    assert packages <= ALLOWED_PACKAGES
    assert SLOW_STDLIB_MODULES.isdisjoint(loaded), SLOW_STDLIB_MODULES & set(loaded)
    assert not any(name.startswith("exo_cli.engine.node.node") for name in loaded)


def test_version_matches_in_process_and_in_subprocess(exo, program):
    assert program("--version").out == exo("--version").out
    assert exo("--version", "--color", "never").out.startswith("exo 0.")


@pytest.mark.parametrize(
    ("argv", "message", "hint"),
    [
        (["bogus"], "unknown command 'bogus'", "exo --help"),
        (["plac", "m"], "unknown command 'plac'", "exo place m"),
        (["run"], "usage: exo run MODEL [PROMPT]", "exo run --help"),
        (["describe", "a b"], "unknown command 'describe'", "exo runners why 'a b'"),
        (["serve", "--port", "9", "--host=::"], "no such option: --port", "exo serve --listen '[::]:9'"),
        (["chat", "--hidethinking", "a b"], "no such option: --hidethinking", "exo chat --hide-thinking 'a b'"),
        (["place", "m", "--ctx-size=8k"], "no such option: --ctx-size", "exo place m --context=8k"),
        (["chat", "-s", "brief", "hi"], "no such option: -s", "exo chat --system brief hi"),
        (["chat", "-x", "hi"], "no such option: -x", "exo chat hi | awk '/^```/ {n++; next} n == 1'"),
        (["batch", "a.csv", "-o", "b.csv"], "no such option: -o", "exo batch a.csv --out b.csv"),
        (["runners", "smollm2"], "unknown command 'smollm2'", "exo runners why smollm2"),
        ([], "missing command", "exo --help"),
        (["node"], "missing command", "exo node --help"),
        (["delete"], "missing argument 'INSTANCE'", "exo delete --help"),
        (["place", "x", "--min-nodes", "q"], "'q' is not an integer", "exo place --help"),
        (["chat", "x", "--temperature", "inf"], "must be a finite number", "exo chat --help"),
        (["place", "x", "--timeout", "-1"], "'-1' is not a duration (e.g. 90s, 5m or 1h)", "exo place --help"),
        (["place", "x", "--timeout", "nan"], "'nan' is not a duration (e.g. 90s, 5m or 1h)", "exo place --help"),
        (["place", "x", "--strategy", "ring"], "'ring' is not one of", "exo place --help"),
        (["chat", "x", "--temperature", "11"], "less than or equal to 10", "exo chat --help"),
        (["place", "x", "--min-nodes", "0"], "invalid value for '--min-nodes'", "exo place --help"),
        (["runners", "-o", "yaml"], "'yaml' is not one of", "exo runners --help"),
        (["runners", "--bogus"], "no such option: --bogus", "exo runners --help"),
        (["runners", "-w", "logs", "x"], "--watch cannot be used with logs", "exo runners --watch"),
        (["runners", "--endpoint", "nowhere"], "invalid endpoint 'nowhere' (from --endpoint)", "exo node show"),
        (["--endpoint", "h:99999", "runners"], "expected HOST:PORT", "exo node show"),
        (
            ["delete", "runner/i-a-0"],
            "'runner/i-a-0' is not an instance",
            "exo runners -o value=.instance_id | exo delete -",
        ),
        (["delete", ""], "instance ID is empty", "exo runners"),
        (["b\x1b[31mad"], "unknown command 'b\\x1b[31mad'", "exo --help"),
    ],
)
def test_usage_error_prints_message_and_hint(exo, argv, message, hint):
    outcome = exo(*argv)
    assert outcome.code == 2
    assert outcome.out == ""
    first, *hints = outcome.err.splitlines()
    assert first.startswith("error: ")
    assert message in first
    assert f"hint: {hint}" in hints
    assert "pydantic" not in outcome.err
    assert outcome.err.replace("\n", "").isprintable()


@pytest.mark.parametrize(
    "argv",
    [
        ["-o", "json", "bogus"],
        ["runners", "-o", "json", "--bogus"],
        ["runners", "--bogus", "-o", "json"],
        ["runners", "--output=jsonl", "extra"],
        ["-ojson", "place"],
    ],
)
def test_parser_errors_are_json_with_json_output(exo, argv):
    outcome = exo(*argv)
    assert (outcome.code, outcome.out) == (2, "")
    payload = json.loads(outcome.err)["error"]
    assert payload.keys() == {"code", "exit", "message", "hints", "details"}
    assert (payload["code"], payload["exit"]) == ("usage", 2)


def test_output_option_after_double_dash_is_ignored(exo):
    assert exo("delete", "--", "-o", "json").err.startswith("error: ")


@pytest.mark.parametrize("argv", [["-o", "json", "runners"], ["runners", "-o", "json"], ["runners", "list", "-ojson"]])
def test_options_work_before_and_after_the_command(exo, node, argv):
    node(runners=reply_with(RUNNERS))
    outcome = exo(*argv)
    assert json.loads(outcome.out) == {"kind": "RunnerList", "schema": 1, **RUNNERS}
    assert (outcome.code, outcome.err) == (0, "")


def test_leaf_commands_accept_global_options():
    def iter_leaves(command, context, path):
        subcommands = list(iter_subcommands(command, context))
        if not subcommands:
            yield path, {param.name: param for param in command.params}
        for name, child, child_context in subcommands:
            yield from iter_leaves(child, child_context, (*path, name))

    options_by_path = dict(iter_leaves(*build_root_command(), ()))
    # Plugins define their own options.
    assert {
        path[0] for path, options in options_by_path.items() if "color" not in options
    } == load_bundled_plugins().keys()
    for path in (
        ("node", "list"),
        ("node", "show"),
        ("place",),
        ("delete",),
        ("runners", "list"),
        ("runners", "restart"),
    ):
        assert {"output", "endpoint"} <= options_by_path[path].keys(), path


def test_unreachable_endpoint_error_names_setting_source(exo, monkeypatch, tmp_path):
    by_flag = exo("runners", "--endpoint", f"unix:{tmp_path}/a")
    assert by_flag.code == 5
    assert f"unix:{tmp_path}/a (from --endpoint)" in by_flag.err
    monkeypatch.setenv("EXO_ENDPOINT", f"unix:{tmp_path}/b")
    by_variable = exo("runners")
    assert f"unix:{tmp_path}/b (from EXO_ENDPOINT)" in by_variable.err
    assert "hint: unset EXO_ENDPOINT" in by_variable.err
    assert f"unix:{tmp_path}/c (from --endpoint)" in exo("--endpoint", f"unix:{tmp_path}/c", "runners").err


def test_missing_node_error_suggests_node_start(exo):
    outcome = exo("node", "list")
    assert (outcome.code, outcome.out) == (5, "")
    assert "hint: exo node start --detach" in outcome.err


def test_node_error_prints_escaped_details_and_at_most_two_hints(exo, node):
    reason = NotFoundError("no such thing\n  it was \x1b[2J here", "exo runners", "exo node list", "exo a third")
    node(runners=fail_with(reason))
    outcome = exo("runners")
    assert outcome.code == 3
    assert outcome.err == "error: no such thing\n  it was \\x1b[2J here\nhint: exo runners\nhint: exo node list\n"


def test_internal_error_writes_crash_report_without_traceback(exo, monkeypatch, home):
    def crash(*_: object) -> int:
        raise ValueError("unforeseen")

    monkeypatch.setattr(app_module, "run_command", crash)
    outcome = exo("runners")
    assert outcome.code == 70
    assert "Traceback" not in outcome.err
    report = next((home / "state").glob("crash-*.log"))
    assert str(report) in outcome.err
    assert "ValueError: unforeseen" in report.read_text()
    assert report.stat().st_mode & 0o077 == 0


def test_internal_error_is_reported_when_crash_report_is_unwritable(exo, monkeypatch, home):
    home.parent.mkdir(parents=True, exist_ok=True)
    home.write_text("a file where a folder should be")
    monkeypatch.setattr(app_module, "run_command", lambda *_: 1 / 0)
    outcome = exo("runners")
    assert outcome.code == 70
    assert "cannot write crash report" in outcome.err


def test_missing_system_library_is_not_reported_as_a_bug(exo, monkeypatch):
    def import_wheel(*_):
        raise ImportError("libatomic.so.1: cannot open shared object file: No such file or directory")

    monkeypatch.setattr(app_module, "run_command", import_wheel)
    outcome = exo("runners")
    assert outcome.code == 1
    assert outcome.err.startswith(
        "error: the system library libatomic.so.1 is missing\nhint: sudo apt install libatomic1\n"
    )


def test_deleted_working_directory_exits_1(exo, monkeypatch, tmp_path):
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    outcome = exo("place", "./x")
    assert (outcome.code, outcome.err) == (1, "error: the current directory no longer exists\nhint: cd ~\n")
    monkeypatch.setenv("EXO_HOME", "here")
    assert exo("status").code == 1


def test_a_relative_home_is_a_usage_error(exo, monkeypatch):
    monkeypatch.setenv("EXO_HOME", "here")
    outcome = exo("runners")
    assert outcome.code == 2
    assert "EXO_HOME" in outcome.err


def test_ctrl_c_prints_one_line_and_exits_by_sigint(node, start_program):
    node(watch=reply_with_events({"type": "changed", "revision": 1, "items": []}, outcome=None))
    process = start_program("runners", "--watch", "-o", "jsonl")
    assert b"SYNCED" in process.stdout.readline()
    process.send_signal(signal.SIGINT)
    _, message = process.communicate(timeout=60)
    assert process.returncode == -signal.SIGINT
    assert message == b"interrupted\n"


@pytest.mark.long
def test_ctrl_c_stops_enclosing_shell_loop(node, program_path, tmp_path):
    node(watch=reply_with_events({"type": "changed", "revision": 1, "items": []}, outcome=None))
    loop = 'for i in 1 2; do echo "$i" >> "$1"; "$2" runners --watch; done'
    shell = subprocess.Popen(
        ["bash", "-c", loop, "loop", str(tmp_path / "turns"), program_path],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    shell.stdout.readline()
    os.killpg(shell.pid, signal.SIGINT)
    shell.communicate(timeout=60)
    assert (tmp_path / "turns").read_text() == "1\n"


def test_broken_pipe_exits_silently_by_sigpipe(node, start_program):
    items = [{"runner_id": f"i-{number}-0", "status": "RunnerReady"} for number in range(5000)]
    node(runners=reply_with({"revision": 1, "items": items}))
    process = start_program("runners")
    process.stdout.readline()
    process.stdout.close()
    assert process.wait(timeout=60) == -signal.SIGPIPE
    assert process.stderr.read() == b""


@pytest.mark.long
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full")
def test_full_disk_prints_error_without_traceback(node, program_path):
    node(runners=reply_with(RUNNERS))
    with Path("/dev/full").open("wb") as full:
        process = subprocess.run(
            [program_path, "runners"],
            stdout=full,
            stderr=subprocess.PIPE,
            stdin=subprocess.DEVNULL,
            check=False,
        )
    assert process.returncode == 1
    assert process.stderr.startswith(b"error: ")
    assert b"Traceback" not in process.stderr


@pytest.mark.long
def test_ascii_stdout_escapes_unicode(node, program):
    node(runners=reply_with({"revision": 1, "items": [{"runner_id": "i-1-0", "model": "日本"}]}))
    outcome = program("runners", PYTHONIOENCODING="ascii", PYTHONUTF8="0")
    assert outcome.code == 0
    assert "\\u65e5" in outcome.out


def test_main_returns_exit_code_of_raised_error(monkeypatch, capsys):
    def raise_bad_data(*_: object) -> int:
        raise BadDataError("torn")

    monkeypatch.setattr(app_module, "run_command", raise_bad_data)
    assert main(["runners"]) == 12
    assert typer.Exit(9).exit_code == 9
    assert "torn" in capsys.readouterr().err


@pytest.mark.parametrize(("argv", "command"), [("node start --listen", "node start"), ("chat hi --stop", "chat")])
def test_missing_option_value_suggests_subcommand_help(exo, argv, command):
    outcome = exo(*argv.split())
    assert (outcome.code, outcome.err.splitlines()[1]) == (2, f"hint: exo {command} --help")


@pytest.mark.long
def test_fast_conversion_gives_commands_what_typer_would():
    """Commands must not notice which of the two converted an option, even one that is not set."""
    n_compared = 0
    commands = [app_module.load_builtin_command(name) for name in app_module.BUILTIN_COMMANDS]
    for parameter in chain.from_iterable(map(_iter_parameters, commands)):
        is_list = app_module._is_variadic(parameter)
        examples = [("1", "2"), ["1"]] if is_list else ["1", *(parameter.type_descriptor.choices or ())]
        for raw in (parameter.default, *examples):
            value = app_module.convert_value(parameter, raw)
            if value is app_module.DEFER_TO_TYPER:
                continue
            expected = parameter.get_runtime_param().coerce(raw, param=parameter, ctx=None)
            assert (type(value), value) == (type(expected), expected), (parameter.name, raw)
            n_compared += 1
    assert n_compared > 500
