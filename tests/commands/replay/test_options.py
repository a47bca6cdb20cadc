"""Tests for replay mode selection: no option is silently ignored."""

from dataclasses import fields
from itertools import combinations
from types import SimpleNamespace

import pytest

from exo_cli.commands.replay.options import (
    COMPARE_MODE,
    DEPENDENT_OPTIONS,
    MODES,
    REPORT_MODE,
    ReplayArgs,
    ReplayFormat,
    select_mode,
)
from exo_cli.engine.core.errors import UsageError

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
OPTION_NAMES = [field.name for field in fields(ReplayArgs) if field.name not in {"host", "logs", "implicit_options"}]


def make_args(*names, logs=("a",)):
    return ReplayArgs(HOST, logs, **{name: OPTION_VALUES.get(name, True) for name in names})


def test_every_option_belongs_to_a_mode():
    supported = {name for mode in (*MODES, REPORT_MODE, COMPARE_MODE) for name in (*mode.selected_by, *mode.accepts)}
    assert supported == set(OPTION_NAMES)


@pytest.mark.parametrize(("first", "second"), list(combinations(OPTION_NAMES, 2)))
def test_option_pair_is_supported_by_selected_mode_or_rejected(first, second):
    candidates = [mode for mode in MODES if {first, second} & {*mode.selected_by}] or [REPORT_MODE]
    missing_dependency = candidates == [REPORT_MODE] and any(
        option in DEPENDENT_OPTIONS and not {first, second} & {*DEPENDENT_OPTIONS[option][0]}
        for option in (first, second)
    )
    if not missing_dependency and any({first, second} <= {*mode.selected_by, *mode.accepts} for mode in candidates):
        mode = select_mode(make_args(first, second))
        assert {first, second} <= {*mode.selected_by, *mode.accepts}
    else:
        with pytest.raises(UsageError):
            select_mode(make_args(first, second))


@pytest.mark.parametrize(
    ("names", "mode"), [((), COMPARE_MODE), (("check",), COMPARE_MODE), (("explain", "check"), COMPARE_MODE)]
)
def test_multiple_logs_select_compare_mode(names, mode):
    assert select_mode(make_args(*names, logs=("a", "b"))) is mode


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (("redact",), "--redact requires --export"),
        (("node", "check"), "--node requires --why"),
        (("first", "check"), "--from requires --events, --filter, --explain or --stats"),
        (("show", "stats"), "--show cannot be combined with --stats"),
        (("export", "at"), r"--export cannot be combined with --at \(compatible options: --redact, --from, --to"),
        (("bisect", "check"), r"--bisect cannot be combined with --check \(compatible options: none"),
        (("follow", "last"), "--follow cannot be combined with --to"),
    ],
)
def test_usage_error_names_the_incompatible_options(names, expected):
    with pytest.raises(UsageError, match=expected):
        select_mode(make_args(*names))
