"""Tests for `exo help`, `exo version` and `--verbose`."""

import json

import pytest

from exo_cli.engine.core.errors import FailedError
from exo_cli.ui.roff import roff_to_text
from tests.support.fake_rpc_server import fail_with
from tests.support.output_schemas import validate_output


def test_help_lists_commands_and_topics(exo):
    outcome = exo("help")
    assert outcome.out.startswith("Usage: exo")
    assert "exit-codes" in outcome.out.partition("Topics:\n")[2]


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (["output"], "value=PATH"),
        (["exit-codes"], "6 timeout"),
        (["config"], "exo config set"),
        (["node", "start"], "--no-fsync"),
        (["exo-place"], "--keep-alive"),
    ],
)
def test_piped_manual_page_is_plain_text(exo, args, expected):
    outcome = exo("help", *args)
    assert (outcome.code, outcome.err) == (0, "")
    assert expected in outcome.out
    assert "\\" not in outcome.out.replace("\\x1b", "")


def test_unknown_help_topic_suggests_closest_match(exo):
    outcome = exo("help", "outptu")
    assert (outcome.code, outcome.out) == (3, "")
    assert "hint: exo help output" in outcome.err


def test_roff_to_text_preserves_layout():
    page = """.TH X 1
.SH NAME
exo\\-x \\- says \\(dqx\\(dq
.SH MORE
.TP
.B \\-\\-a
first
second
.PP
.nf
{a:  1}
.fi
See
.BR exo (1),
.BR "b c" .
"""
    assert roff_to_text(page).splitlines() == [
        "NAME",
        '       exo-x - says "x"',
        "",
        "MORE",
        "       --a",
        "              first second",
        "",
        "       {a:  1}",
        "       See exo(1), b c.",
    ]


def test_version_command_matches_flag_and_json(exo):
    assert exo("version").out == exo("--version").out
    assert validate_output(exo("version", "-o", "json").out)["item"]["version"] in exo("version").out


def test_verbose_shows_error_causes(exo, node):
    assert "caused by:" not in exo("runners").err
    for args in (["-v", "runners"], ["runners", "--verbose"]):
        assert "caused by: FileNotFoundError: " in exo(*args).err
    assert "FileNotFoundError" in json.loads(exo("runners", "-v", "-o", "json").err)["error"]["causes"][0]
    node(runners=fail_with(FailedError("no")))
    assert exo("runners", "-v").err == "error: no\n"
