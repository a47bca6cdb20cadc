"""Tests for replay mode selection: no option is silently ignored."""

import os
import re
from dataclasses import fields, replace
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import pytest

from exo_cli.commands.replay.options import (
    COMPARE_MODE,
    MODES,
    REPORT_MODE,
    ReplayArgs,
    ReplayFormat,
    ReplayOptions,
    select_mode,
)
from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.protocol.log_format import append_crc
from tests.support import fork_server

STALE = str(Path("tests/data/recordings/stale-after-crash.bin").resolve())
HOST = SimpleNamespace()
OPTION_VALUES = {
    "without": (1,),
    "added": ("1=x",),
    "filters": ("type=x",),
    "first": 1,
    "last": 2,
    "output": ReplayFormat.JSON,
    **dict.fromkeys(("at", "show", "explain", "why", "node", "shrink", "bisect", "reducer", "export", "html"), "x"),
}
OPTION_NAMES = [field.name for field in fields(ReplayOptions) if field.name != "logs"]


def make_args(*names, logs=("a",)):
    return ReplayArgs(logs, host=HOST, **{name: OPTION_VALUES.get(name, True) for name in names})


def test_every_option_belongs_to_a_mode():
    supported = {name for mode in (*MODES, REPORT_MODE, COMPARE_MODE) for name in (*mode.selected_by, *mode.accepts)}
    assert supported == set(OPTION_NAMES)


@pytest.fixture(scope="module")
def logs(tmp_path_factory):
    """An intact log, and copies with a torn tail, a corrupt record and an event of an unknown type."""
    folder = tmp_path_factory.mktemp("logs")
    export = [fork_server.PROGRAM, "replay", STALE, "--export", folder / "intact"]
    assert fork_server.run(export, env=os.environ | {"EXO_HOME": str(folder / "home")}).returncode == 0
    *lines, last = (folder / "intact").read_bytes().splitlines(keepends=True)
    unknown = re.sub(rb'"event":\{"type":"', rb"\g<0>Future", last.partition(b',"crc":')[0]) + b"}"
    (folder / "torn").write_bytes(b"".join(lines) + last[:20])
    (folder / "corrupt").write_bytes(b"".join([*lines[:-1], lines[-1].replace(b'"at"', b'"ta"'), last]))
    (folder / "unknown").write_bytes(b"".join(lines) + append_crc(unknown))
    return folder


@pytest.mark.long
@pytest.mark.parametrize(
    "mode",
    [
        "--events", "--stats", "--show runners", "--without 3", "--bisect index==20", "--timeline",
        "--reducer exo_cli.engine.core.reducer:apply", "--export -",
    ],
)  # fmt: skip
def test_each_option_has_an_effect_or_is_rejected(exo, logs, mode):
    @cache
    def run(log, options=""):
        return exo("replay", str(logs / log), *mode.split(), *options.split())

    assert run("intact").code != 2
    modifiers = {
        "intact": ["--at 9", "--from 9", "--to 9", "--check", "--redact", "-o jsonl", "--node x"],
        "torn": ["--strict"],
        "corrupt": ["--skip-bad"],
        "unknown": ["--skip-unknown"],
    }
    ignored = [option for log, options in modifiers.items() for option in options if run(log, option) == run(log)]
    assert ignored == (["-o jsonl"] if mode.startswith("--show") else []), "only --show prints JSON by default"


@pytest.mark.parametrize(
    ("names", "mode"), [((), COMPARE_MODE), (("check",), COMPARE_MODE), (("explain", "check"), COMPARE_MODE)]
)
def test_multiple_logs_select_compare_mode(names, mode):
    assert select_mode(make_args(*names, logs=("a", "b"))) is mode


@pytest.mark.parametrize(
    ("names", "logs", "handler"),
    [
        (("redact",), ("a",), REPORT_MODE.handler),
        (("node",), ("a",), REPORT_MODE.handler),
        (("stats",), ("a", "b"), COMPARE_MODE.handler),
        (("timeline",), ("a", "b"), COMPARE_MODE.handler),
        (("timeline", "redact"), ("a",), "timeline:run_timeline"),
    ],
)
def test_configured_option_is_ignored_by_a_mode_that_lacks_it(names, logs, handler):
    args = replace(make_args(*names, logs=logs), implicit_options=frozenset(names))
    assert select_mode(args).handler == handler


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (("redact",), "--redact requires --export"),
        (("node", "check"), "--node requires --why"),
        (("show", "stats"), "--show cannot be combined with --stats"),
        (("export", "at"), r"--export cannot be combined with --at \(compatible options: --redact, --from, --to"),
        (("bisect", "check"), r"--bisect cannot be combined with --check \(compatible options: none"),
        (("follow", "last"), "--follow cannot be combined with --to"),
    ],
)
def test_usage_error_names_the_incompatible_options(names, expected):
    with pytest.raises(UsageError, match=expected):
        select_mode(make_args(*names))
