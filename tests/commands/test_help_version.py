"""`exo help`, `exo version` and `--verbose`: what the program says of itself."""

import json

import pytest

from exo_cli.engine.core.errors import FailedError
from exo_cli.ui.roff import roff_to_text
from tests.support.fake_rpc_server import error
from tests.support.output_schemas import judged


def test_help_lists_commands_and_topics(exo):
    ended = exo("help")
    assert ended.out.startswith("Usage: exo")
    assert "exit-codes" in ended.out.partition("Topics:\n")[2]


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["output"], "value=PATH"),
        (["exit-codes"], "6 timeout"),
        (["config"], "exo config set"),
        (["node", "start"], "--no-fsync"),
        (["exo-place"], "--keep-alive"),
    ],
)
def test_a_page_is_text_in_a_pipe(exo, words, said):
    ended = exo("help", *words)
    assert (ended.code, ended.err) == (0, "")
    assert said in ended.out
    assert "\\" not in ended.out.replace("\\x1b", "")


def test_no_such_page(exo):
    ended = exo("help", "outptu")
    assert (ended.code, ended.out) == (3, "")
    assert "hint: exo help output" in ended.err


def test_a_page_keeps_its_shape():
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


def test_the_version(exo):
    assert exo("version").out == exo("--version").out
    assert judged(exo("version", "-o", "json").out)["item"]["version"] in exo("version").out


def test_causes_are_told_when_asked_for(exo, node):
    assert "caused by:" not in exo("runners").err
    for words in (["-v", "runners"], ["runners", "--verbose"]):
        assert "caused by: FileNotFoundError: " in exo(*words).err
    assert "FileNotFoundError" in json.loads(exo("runners", "-v", "-o", "json").err)["error"]["causes"][0]
    node(runners=error(FailedError("no")))
    assert exo("runners", "-v").err == "error: no\n"
