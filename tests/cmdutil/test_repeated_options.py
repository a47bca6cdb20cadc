"""No command silently drops one of an option's values."""

import json
from typing import Annotated

import pytest
import typer
from typer.core import TyperOption

from exo_cli.api import Console, Host, OutputOption, UsageError
from exo_cli.app import load_builtin_command
from exo_cli.command_table import build_root_command, iter_subcommands
from exo_cli.commands.ollama import ALIAS_SPECS
from exo_cli.plugins.loader import build_plugin_command
from tests.support.fake_hub import write_imported_model
from tests.support.fake_rpc_server import reply_with_chat


def iter_commands(command, context):
    yield context.command_path.removeprefix("exo").strip(), command
    for _, child, child_context in iter_subcommands(command, context):
        yield from iter_commands(child, child_context)


COMMANDS = dict(iter_commands(*build_root_command()))
COMMANDS["ps"] = load_builtin_command("ps", "exo_cli.commands.ollama.ps:app")


def iter_conflicts(command):
    """Yield two settings of each single-valued option, in its first and last spelling, and the error for them."""
    for option in command.params:
        if not isinstance(option, TyperOption) or option.multiple:
            continue
        flag = max(option.opts, key=len)
        if not option.is_flag:
            yield [option.opts[0], "a", option.opts[-1], "b"], f"{flag} takes one value, but got 'a' and 'b'"
        elif option.secondary_opts:
            negated_flag = max(option.secondary_opts, key=len)
            yield [negated_flag, option.opts[-1]], f"{flag} cannot be used with {negated_flag}"


def read_error(result):
    error, hint = result.err.splitlines()
    assert (result.code, result.out, hint.startswith("hint: ")) == (2, "", True)
    return error.removeprefix("error: ")


@pytest.mark.parametrize("path", COMMANDS)
def test_every_command_refuses_two_values_of_every_single_valued_option(exo, path):
    conflicts = list(iter_conflicts(COMMANDS[path]))
    assert conflicts
    for words, message in conflicts:
        assert read_error(exo(*path.split(), *words)) == message


@pytest.mark.parametrize("path", [path for path in COMMANDS if path])
def test_every_command_refuses_to_override_an_option_before_its_name(exo, path):
    values = {"--output": "wide", "--endpoint": "unix:/none", "--color": "never"}
    own_flags = {flag for option in COMMANDS[path].params for flag in option.opts}
    for flag in own_flags & values.keys():
        result = exo(flag, values[flag], *path.split(), flag, "b")
        assert read_error(result) == f"{flag} takes one value, but got {values[flag]!a} and 'b'"
    if "--headers" in own_flags:
        assert read_error(exo("--no-headers", *path.split(), "--headers")).startswith("--headers cannot be used")


@pytest.mark.parametrize("name", ALIAS_SPECS)
def test_every_alias_refuses_two_values_of_its_own_options_and_of_the_endpoint(exo, name):
    alias = ALIAS_SPECS[name]
    command = [name, *["m"] * alias.n_arguments.start]
    for flag in (*alias.options, "--endpoint"):
        assert read_error(exo(*command, f"{flag}=a", f"{flag}=b")).endswith("takes one value, but got 'a' and 'b'")
    assert "takes one value" in read_error(exo("--endpoint=unix:/a", *command, "--endpoint=unix:/b"))


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("run a -m b hi", "--model takes one value, but got 'a' and 'b'"),
        ("run a --keepalive 5m --keep-alive 1h hi", "--keep-alive takes one value, but got '1h' and '5m'"),
        ("run a --think=false --think hi", "--think takes one value, but got 'false' and 'true'"),
        ("create a -f one --file two", "--file takes one value, but got 'one' and 'two'"),
        ("cp a b --from c", "--from takes one value, but got 'a' and 'c'"),
        ("node --color never show --color=always", "--color takes one value, but got 'never' and 'always'"),
        ("chat -ma -vmb", "--model takes one value, but got 'a' and 'b'"),
    ],
)
def test_other_spellings_of_an_option_conflict_too(exo, line, message):
    assert read_error(exo(*line.split())) == message


def test_hint_joins_the_values_of_a_comma_separated_list(exo):
    assert exo("place", "m", "--nodes", "a,b", "--nodes", "c").err.endswith("hint: give one list: --nodes a,b,c\n")


def test_equal_values_lists_and_settings_are_no_conflict(exo, node, monkeypatch):
    requests = node(chat=reply_with_chat("ok")).requests
    monkeypatch.setenv("EXO_CHAT_SEED", "1")
    line = "--color never chat --color=never -m a --model a --seed 2 --think --think --stop x --stop y -- -m b"
    assert exo(*line.split()).code == 0
    params = requests[0]["params"]
    assert (params["model"], params["sampling"], params["stop"]) == ("a", {"seed": 2}, ["x", "y"])
    assert params["messages"] == [{"role": "user", "content": "-m b"}]


@pytest.mark.long
def test_users_format_replaces_the_one_that_show_would_choose(exo, home):
    write_imported_model(home / "models/org--tiny")
    assert exo("models", "add", "cat", "--from", "org/tiny", "--system", "Purr.").code == 0
    assert exo("show", "cat", "--modelfile", "-o", "value=.system").out == "Purr.\n"
    assert exo("show", "cat", "--parameters", "--fields", "system").out.split()[-1] == "Purr."
    assert json.loads(exo("-o", "json", "show", "cat", "--system").out)["item"]["system"] == "Purr."


def parse_with_plugin(function, *words):
    """Parse a plugin's arguments as if `exo --output wide` preceded its name."""
    app = typer.Typer()
    app.command()(function)
    host = Host(Console())
    host.global_option_values["--output"] = ["wide"]
    return build_plugin_command(app).make_context("exo tool", list(words), obj=host).params


def test_plugin_may_have_counters_pairs_and_an_output_option_of_its_own():
    def tool(
        output: str = "", level: Annotated[int, typer.Option("-l", count=True)] = 0, size: tuple[int, int] = (0, 0)
    ):
        """Do nothing."""

    words = ["--output", "file", "-ll", "--size", "1", "2", "--size", "1", "2"]
    assert parse_with_plugin(tool, *words) == {"output": "file", "level": 2, "size": (1, 2)}
    with pytest.raises(UsageError, match="--size takes one value, but got '1 2' and '3 4'"):
        parse_with_plugin(tool, *words, "--size", "3", "4")


def test_plugin_with_exos_output_option_cannot_override_the_global_one():
    def tool(output: OutputOption = None):
        """Do nothing."""

    with pytest.raises(UsageError, match="--output takes one value, but got 'wide' and 'name'"):
        parse_with_plugin(tool, "-o", "name")
