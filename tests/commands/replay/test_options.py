"""Which options go together: every pair of them chooses a way or is refused, and no way lets one through unheard."""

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
GIVEN = {
    "without": (1,),
    "added": ("1=x",),
    "filters": ("type=x",),
    "first": 1,
    "last": 2,
    "output": ReplayFormat.JSON,
    **dict.fromkeys(("at", "show", "explain", "why", "node", "shrink", "bisect", "reducer", "export", "html"), "x"),
}
NAMES = [each.name for each in fields(ReplayArgs) if each.name not in {"host", "logs", "implicit_options"}]


def asked(*names, logs=("a",)):
    return ReplayArgs(HOST, logs, **{name: GIVEN.get(name, True) for name in names})


def test_every_option_is_known_to_some_way():
    known = {name for way in (*MODES, REPORT_MODE, COMPARE_MODE) for name in (*way.selected_by, *way.accepts)}
    assert known == set(NAMES)


@pytest.mark.parametrize(("one", "other"), list(combinations(NAMES, 2)))
def test_a_pair_is_taken_by_the_way_or_refused(one, other):
    choosers = [way for way in MODES if {one, other} & {*way.selected_by}] or [REPORT_MODE]
    alone = choosers == [REPORT_MODE] and any(
        each in DEPENDENT_OPTIONS and not {one, other} & {*DEPENDENT_OPTIONS[each][0]} for each in (one, other)
    )
    if not alone and any({one, other} <= {*way.selected_by, *way.accepts} for way in choosers):
        way = select_mode(asked(one, other))
        assert {one, other} <= {*way.selected_by, *way.accepts}
    else:
        with pytest.raises(UsageError):
            select_mode(asked(one, other))


@pytest.mark.parametrize(
    ("names", "way"), [((), COMPARE_MODE), (("check",), COMPARE_MODE), (("explain", "check"), COMPARE_MODE)]
)
def test_several_logs_are_compared(names, way):
    assert select_mode(asked(*names, logs=("a", "b"))) is way


@pytest.mark.parametrize(
    ("names", "said"),
    [
        (("redact",), "--redact belongs to --export"),
        (("node", "check"), "--node belongs to --why"),
        (("first", "check"), "--from belongs to --events, --filter, --explain or --stats"),
        (("show", "stats"), "--show and --stats do not go together"),
        (("export", "at"), "--export and --at do not go together: beside it goes --redact, --from, --to"),
        (("bisect", "check"), "--bisect and --check do not go together: beside it goes nothing"),
        (("follow", "last"), "--follow and --to do not go together"),
    ],
)
def test_what_does_not_go_together_is_named(names, said):
    with pytest.raises(UsageError, match=said):
        select_mode(asked(*names))
