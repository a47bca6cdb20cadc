"""Grouped help and its examples."""

import re
import shlex

import pytest

from exo_cli.commands import COMMANDS
from exo_cli.completion.table import load_command_table
from exo_cli.ui.help import COMMAND_GROUPS, EXAMPLES, OPTION_GROUPS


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
        assert re.findall(r"^  (?:-\w, )?(--[\w-]+)", section, re.MULTILINE) == flags.split()
    assert all(flag in text for flag in find_command(path.split())["options"])


@pytest.mark.parametrize("path", EXAMPLES)
def test_examples_are_shown_unwrapped_and_use_real_options(exo, path):
    lines = exo(*path.split(), "--help").out.partition("Examples:")[2].splitlines()
    for example in EXAMPLES[path].values():
        assert f"  {example}" in lines
        for words in map(shlex.split, re.findall(r"exo ([^&|]+)", example)):
            assert {word for word in words if word.startswith("-")} <= find_command(words)["options"].keys()
