"""Tests for the text timeline of `exo replay --timeline`."""

import json

import pytest

from exo_cli.ui import replay_timeline
from exo_cli.ui.replay_timeline import select_visible_findings, split_lane
from tests.commands.replay.test_report import LOST, STALE

STALE_SINCE_4 = {"kind": "stale_runner", "id": "r", "since_index": 4, "until_index": None, "why": "w", "remedy": "x"}


def make_span(status, begin, end=None, *findings):
    return {"status": status, "from_index": begin, "to_index": end, "findings": findings}


def make_lane(*spans, kind="runner", name="r", parent=None, rejected=()):
    marks = [{"index": index, "why": "late"} for index in rejected]
    return {"entity_type": kind, "id": name, "instance_id": parent, "spans": spans, "rejections": marks}


def make_timeline(*rows, first=0, last=9, **overrides):
    defaults = {
        "first_at": None,
        "last_at": None,
        "spans_omitted": 0,
        "findings": [],
        "incidents": [],
        "incidents_omitted": 0,
    }
    return {"first_index": first, "last_index": last, "lanes": list(rows), **defaults, **overrides}


def make_finding(since, until=None, kind="stale_runner"):
    return {"kind": kind, "since_index": since, "until_index": until}


@pytest.mark.parametrize(
    ("span", "expected"),
    [
        (make_span("Ready", 2, 5), [(2, 5, ())]),
        (make_span("Ready", 2), [(2, 10, ())]),
        (make_span("Ready", 12), []),
        (make_span("Ready", -3, 0), []),
        (make_span("Ready", 2, None, make_finding(4)), [(2, 4, ()), (4, 10, ("stale_runner",))]),
        (make_span("Ready", 2, 8, make_finding(4, 6)), [(2, 4, ()), (4, 6, ("stale_runner",)), (6, 8, ())]),
        (make_span("Ready", 2, 8, make_finding(4, 4)), [(2, 4, ()), (4, 5, ("stale_runner",)), (5, 8, ())]),
        (make_span("Ready", 2, 8, make_finding(1, 20)), [(2, 8, ("stale_runner",))]),
        (
            make_span("Ready", 2, 8, make_finding(1, None, "a"), make_finding(6, None, "b")),
            [(2, 6, ("a",)), (6, 8, ("a", "b"))],
        ),
        (make_span("Ready", 2, 8, make_finding(1), make_finding(1)), [(2, 8, ("stale_runner",))]),
    ],
)
def test_spans_split_at_finding_boundaries(span, expected):
    assert [
        (segment.begin, segment.end, segment.finding_kinds) for segment in split_lane(make_timeline(), make_lane(span))
    ] == expected


@pytest.mark.parametrize(
    ("lane", "row"),
    [
        (make_lane(make_span("Idle", 0, 5), make_span("Ready", 5)), "iiiiiiiiiirrrrrrrrrr"),
        (make_lane(make_span("Idle", 2, 4)), "    iiii"),
        (make_lane(make_span("Strange", 8)), " " * 16 + "????"),
        (make_lane(make_span("Running", 0, None, make_finding(5))), "RRRRRRRRRR!R!R!R!R!R"),
        (make_lane(make_span("Ready", 0), rejected=[9, 0]), "orrrrrrrrrrrrrrrrror"),
        (make_lane(make_span("Present", 0), kind="node"), "===================="),
    ],
)
def test_lane_renders_as_status_glyphs(lane, row):
    name = "node r" if lane["entity_type"] == "node" else "r"
    first, *_ = replay_timeline.render_text_timeline(make_timeline(lane), width=len(name) + 22, color=False)
    assert first == f"{name}  {row}"


@pytest.mark.parametrize(
    ("spans", "glyph"),
    [
        ([make_span("Ready", 0, 3), make_span("Running", 3, 100)], "R"),
        ([make_span("Ready", 0, 3), make_span("Failed", 3, 4), make_span("Idle", 4, 100)], "F"),
        ([make_span("Ready", 0, 3, make_finding(1, 2)), make_span("Failed", 3, 4)], "!"),
    ],
)
def test_shared_column_prefers_findings_then_failures_then_longest_span(spans, glyph):
    first, *_ = replay_timeline.render_text_timeline(make_timeline(make_lane(*spans), last=1999), width=23, color=False)
    assert first[3] == glyph


def test_runner_labels_are_indented_and_sanitized():
    timeline = make_timeline(make_lane(kind="instance", name="i"), make_lane(name="\x1b[2J\u202er", parent="i"))
    lines = list(replay_timeline.render_text_timeline(timeline, width=60, color=False))
    assert lines[:2] == ["i", "  \\x1b[2J\\u202er"]


def test_timeline_has_ansi_escapes_only_with_color():
    timeline = make_timeline(make_lane(make_span("Ready", 0, None, make_finding(5))))
    plain, colored = (
        "\n".join(replay_timeline.render_text_timeline(timeline, width=40, color=color)) for color in (False, True)
    )
    assert "\x1b" not in plain
    assert "\x1b[32mrrr" in colored
    assert "\x1b[7;31m!\x1b[0m\x1b[32mr" in colored
    assert "\x1b[7;31m!\x1b[0m stale" in colored


def test_timeline_shows_axis_legend_findings_and_omissions():
    resolved = {**STALE_SINCE_4, "until_index": 7}
    out_of_range = {**STALE_SINCE_4, "since_index": 20}
    timeline = make_timeline(
        make_lane(make_span("Ready", 0, None, make_finding(4))),
        spans_omitted=3,
        findings=[STALE_SINCE_4, resolved, out_of_range],
        first_at="2026-01-01T00:00:00Z",
        last_at="then",
    )
    lines = list(replay_timeline.render_text_timeline(timeline, width=40, color=False))
    assert lines[2] == "   0" + " " * 35 + "9"
    assert lines[3].split() == ["2026-01-01T00:00:00Z", "then"]
    assert "r Ready  ! stale" in lines
    text = "\n".join(lines)
    assert "findings: 2\n  stale_runner r, since record 4: w\n    remedy: x\n" in text
    assert "since record 4: w, until 7" in text
    assert "findings outside this range: 1" in text
    assert "omitted: the 3 oldest finished spans" in text


@pytest.mark.parametrize(
    ("since", "until", "is_visible"), [(0, 2, False), (0, 6, True), (9, None, True), (10, None, False), (5, 5, True)]
)
def test_only_findings_in_range_are_visible(since, until, is_visible):
    assert bool(select_visible_findings(make_timeline(first=5, findings=[make_finding(since, until)]))) is is_visible


def test_timeline_fits_requested_width():
    spans = [make_span(name, index, index + 1) for index, name in enumerate(replay_timeline.STATUS_GLYPHS)]
    timeline = make_timeline(*(make_lane(*spans, name="n" * size) for size in (3, 300)), last=11)
    for width in (20, 40, 80, 100, 200):
        lines = list(replay_timeline.render_text_timeline(timeline, width=width, color=False))
        assert max(map(len, lines)) <= width


def test_timeline_command_renders_recorded_log(exo):
    outcome = exo("replay", LOST, "--timeline")
    rows = outcome.out.splitlines()
    assert (outcome.code, outcome.err) == (0, "")
    assert max(map(len, rows[:10])) == replay_timeline.PIPE_COLUMNS
    [stale] = [row for row in rows[:8] if "!" in row]
    assert stale.startswith("  host-b runner-795e8229451abd81 ")
    assert exo("replay", LOST, "--timeline", "--check").code == 1
    assert "\x1b[32mr" in exo("--color", "always", "replay", LOST, "--timeline").out


def test_range_options_clip_timeline_json(exo):
    outcome = exo("replay", STALE, "--timeline", "--from", "-23", "--to", "90", "-o", "json")
    document = json.loads(outcome.out)
    assert document["kind"] == "Timeline"
    assert (document["item"]["first_index"], document["item"]["last_index"]) == (74, 90)
    assert [finding["id"] for finding in document["item"]["findings"]] == ["runner-2217beaddbc496cb"]
    assert json.loads(exo("replay", STALE, "--timeline", "--at", "50", "-o", "json").out)["item"]["last_index"] == 50
    assert exo("replay", STALE, "--timeline", "--from", "97").code == 3
    assert exo("replay", STALE, "--timeline", "--from", "9", "--to", "8").code == 3


@pytest.mark.parametrize(
    "args",
    [
        ["--show", "runners"],
        ["--explain", "x"],
        ["--why", "x"],
        ["--stats"],
        ["--events"],
        ["--filter", "type=NodeTimedOut"],
        ["--follow"],
        ["--shrink", "orphan_task"],
        [LOST],
    ],
)
def test_timeline_rejects_incompatible_options(exo, args):
    outcome = exo("replay", STALE, "--timeline", *args)
    assert (outcome.code, outcome.out) == (2, "")
    assert "error: " in outcome.err
