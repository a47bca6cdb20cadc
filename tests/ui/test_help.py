"""Grouped help and its examples."""

import re
import shlex
from pathlib import Path
from typing import Annotated

import pytest
import typer

from exo_cli.api import Console
from exo_cli.commands import ALIASES, COMMANDS
from exo_cli.completion.table import load_command_table
from exo_cli.engine.core.sampling_options import SAMPLING_OPTIONS
from exo_cli.ui.help import COMMAND_GROUPS, COMMON_OPTIONS, EXAMPLES, OPTION_GROUPS, install_help
from tests.support.tiers import sample_first


def find_command(words):
    node = load_command_table()
    for word in words:
        node = node["commands"].get(word, node)
    return node


@pytest.mark.parametrize("path", COMMAND_GROUPS)
def test_every_command_is_in_one_group(path):
    assert sorted(" ".join(COMMAND_GROUPS[path].values()).split()) == sorted(find_command(path.split())["commands"])


def test_root_help_lists_builtin_commands_and_enabled_plugins(exo):
    def list_commands(*argv):
        return dict(re.findall(r"^  ([a-z]+)  +(.+)", exo(*argv, "--help").out, re.MULTILINE))

    summaries = {row.name: row.summary for row in COMMANDS}
    assert list_commands("--no-plugins") == summaries
    assert list_commands() == summaries | {"serve": "Serve the OpenAI, Anthropic and Ollama APIs over HTTP"}


@pytest.mark.parametrize("path", OPTION_GROUPS)
def test_options_are_listed_under_their_group(exo, path):
    text = exo(*path.split(), "--help").out
    for title, flags in OPTION_GROUPS[path].items():
        section = text.partition(f"\n{title}:\n")[2].partition("\n\n")[0]
        listed = re.findall(r"^  (?:-\w, )?(--[\w-]+)", section, re.MULTILINE)
        generated = [option.flag for option in SAMPLING_OPTIONS.values() if f"{option.group} options" == title]
        assert listed == (generated if path in ("chat", "batch", "models add") else []) + flags.split()
    assert all(flag in text for flag in find_command(path.split())["options"])


@pytest.mark.parametrize("path", EXAMPLES)
def test_examples_are_shown_unwrapped_and_use_real_options(exo, path):
    lines = exo(*path.split(), "--help").out.partition("Examples:")[2].splitlines()
    for example in EXAMPLES[path].values():
        assert f"  {example}" in lines
        for words in map(shlex.split, re.findall(r"exo ([^&|]+)", example)):
            own_words = words[: words.index("--")] if "--" in words else words
            assert {word for word in own_words if word.startswith("-")} <= find_command(words)["options"].keys()


def iter_paths(entry, path=""):
    yield path
    for name, child in entry["commands"].items():
        yield from iter_paths(child, f"{path} {name}".strip())


def check_layout(short, full):
    assert short.startswith("Usage: exo")
    assert len(short.splitlines()) < 24, short
    assert [line for line in f"{short}\n{full}".splitlines() if len(line) > 80] == []
    notation = (
        r"<[\w|\[\] ]+>|x[<>]=|\[(?:default|required|env var)|Usage:.*(?:\{|\[\[|\.\]\.)|Default: (?:None|False|\()"
    )
    assert re.findall(notation, f"{short}\n{full}") == []


@pytest.mark.parametrize("path", sample_first([*iter_paths(load_command_table()), *ALIASES]))
def test_short_help_fits_one_screen_and_no_help_has_parser_notation(exo, monkeypatch, path):
    monkeypatch.setenv("COLUMNS", "80")
    short, full = exo(*path.split(), "-h").out, exo(*path.split(), "--help").out
    check_layout(short, full)
    if path not in ALIASES:
        command = find_command(path.split())
        assert command["options"].keys() <= set(re.findall(r"[\w-]+", full))
        assert {*command["commands"], *COMMON_OPTIONS.get(path, "").split()} <= set(re.findall(r"[\w-]+", short))
        assert all(example in short for example in list(EXAMPLES.get(path, {}).values())[:2])


def test_command_that_declares_nothing_gets_both_kinds_of_help(capsys):
    app = typer.Typer(add_completion=False)

    @app.command()
    def tool(
        files: list[Path],
        *,
        size: Annotated[int, typer.Option(min=1)] = 3,
        token: Annotated[str, typer.Option(show_default=False)] = "hunter2",
        wordy: Annotated[bool, typer.Option(help="word " * 300)] = False,
        owner: Annotated[str, typer.Option()],
    ):
        pass

    def get_help(flag):
        command = install_help(typer.main.get_command(app), "tool")
        with pytest.raises(typer.Exit):
            command.make_context("exo tool", [flag], help_option_names=["-h", "--help"])
        return capsys.readouterr().out

    short, full = get_help("-h"), get_help("--help")
    check_layout(short, full)
    assert short.startswith("Usage: exo tool [OPTIONS] FILES...\n")
    assert re.findall(r"^  (--\w+)", short, re.MULTILINE) == ["--owner", "--size", "--token"]
    assert "--size SIZE At least 1. Default: 3. --token TOKEN --wordy" in " ".join(full.split())


@pytest.mark.parametrize("path", ["node", "node service", "cluster", "config", "completion", "plugin"])
def test_bare_group_lists_its_commands_only_at_a_terminal(exo, monkeypatch, path):
    assert exo(*path.split()).code == 2
    monkeypatch.setattr(Console, "on_terminal", True)
    monkeypatch.setattr(Console, "stdin_is_tty", True)
    assert exo(*path.split()) == exo(*path.split(), "-h")
