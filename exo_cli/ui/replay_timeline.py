"""Render a replay timeline, with one lane per node, instance and runner, as text or as an HTML page.

A lane is a row of spans: ranges of log records in which its entity had one status. A finding is a violated invariant,
and a status is "stale" while a finding applies to it.
"""

import base64
import hashlib
import html
import json
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib.resources import files
from itertools import cycle, pairwise
from string import Template
from typing import Final, NamedTuple

from exo_cli.engine.core.invariants.findings import FindingJson, FindingRange, get_exclusive_end
from exo_cli.engine.core.replay.reports import Lane, Span, Timeline
from exo_cli.ui import replay_incidents
from exo_cli.ui.console import sanitize
from exo_cli.ui.replay import format_finding, format_remedy
from exo_cli.ui.table import fit_to_width


@dataclass(frozen=True, slots=True)
class SpanSegment:
    """The records [begin, end) of a status span, with the kinds of finding that apply throughout."""

    span: Span
    begin: int
    end: int
    finding_kinds: tuple[str, ...]


def split_lane(timeline: Timeline, lane: Lane) -> Iterator[SpanSegment]:
    """Clip a lane's spans to the timeline's range and split them wherever a finding starts or ends."""
    first = timeline["first_index"]
    range_end = timeline["last_index"] + 1
    for span in lane["spans"]:
        begin = max(span["from_index"], first)
        end = range_end if span["to_index"] is None else min(span["to_index"], range_end)
        if begin < end:
            yield from _split_span(span, begin, end)


def _split_span(span: Span, begin: int, end: int) -> Iterator[SpanSegment]:
    """Split the records [begin, end) of a span wherever one of its findings starts or ends."""
    finding_ranges = [(finding["kind"], *_finding_range(finding)) for finding in span["findings"]]
    cuts = {begin, end}
    for _, since, until in finding_ranges:
        cuts.update(index for index in (since, until) if index is not None and begin < index < end)
    for left, right in pairwise(sorted(cuts)):
        kinds = list[str]()
        for kind, since, until in finding_ranges:
            covers_segment = since <= left and (until is None or right <= until)
            if covers_segment and kind not in kinds:
                kinds.append(kind)
        yield SpanSegment(span, left, right, tuple(kinds))


def select_visible_findings(timeline: Timeline) -> list[FindingJson]:
    """Return the findings that overlap the timeline's record range."""
    first = timeline["first_index"]
    last = timeline["last_index"]
    visible = list[FindingJson]()
    for finding in timeline["findings"]:
        since, until = _finding_range(finding)
        if since <= last and (until is None or until > first):
            visible.append(finding)
    return visible


def _finding_range(finding: FindingRange) -> tuple[int, int | None]:
    """Return a finding's half-open record range. The end is None if the finding is unresolved."""
    since = finding["since_index"]
    return since, get_exclusive_end(since, finding["until_index"])


MAX_TITLE_HOSTS = 4
# Identifies files that `--html` may overwrite, including those from earlier releases. Do not change it.
PAGE_MARKER: Final = b"<!doctype html><!-- a page of exo replay -->"


def render_html_timeline(name: str, timeline: Timeline) -> str:
    """Render the timeline as a self-contained ASCII HTML page, titled by its hosts and by `name`.

    Log content is embedded only as JSON data. The Content Security Policy blocks network requests and allows only the
    page's own script and style, by hash, so injected markup could not run.
    """
    style = _read_asset("replay.css")
    script = _read_asset("replay.js")
    policy = (
        f"default-src 'none'; script-src '{_csp_hash(script)}'; style-src '{_csp_hash(style)}'; base-uri 'none'; "
        "form-action 'none'"
    )
    title = _format_html_title(name, timeline)
    page_json = _format_embedded_json(_sanitize_strings(_build_page_data(timeline)))
    return Template(_read_asset("replay.html")).substitute(
        policy=policy, title=title, style=style, script=script, data=page_json
    )


def _format_html_title(name: str, timeline: Timeline) -> str:
    """Return the page's title, escaped as ASCII HTML."""
    hosts = sorted({host for lane in timeline["lanes"] if (host := lane.get("host"))})
    subject = ", ".join(hosts) if len(hosts) <= MAX_TITLE_HOSTS else f"{len(hosts)} nodes"
    title = f"exo replay: {subject} ({name})" if hosts else f"exo replay: {name}"
    return html.escape(sanitize(title)).encode("ascii", "xmlcharrefreplace").decode()


def _read_asset(name: str) -> str:
    return (files("exo_cli") / "pages" / name).read_text(encoding="ascii")


def _csp_hash(text: str) -> str:
    return "sha256-" + base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()


def _build_page_data(timeline: Timeline) -> dict[str, object]:
    """Return the data for the page's script: the timeline with its spans split at findings, and preformatted text."""
    visible_findings = select_visible_findings(timeline)
    incidents = timeline["incidents"]
    return {
        **timeline,
        "lanes": [
            {
                **lane,
                "label": _get_lane_name(lane),
                "spans": [_segment_to_dict(segment) for segment in split_lane(timeline, lane)],
            }
            for lane in timeline["lanes"]
        ],
        "findings": visible_findings,
        "headline": replay_incidents.format_incident_count(incidents, timeline["incidents_omitted"]),
        "incidents": [
            {
                **incident,
                "recurs": replay_incidents.format_pattern(incident),
                "then": replay_incidents.format_consequences(incident),
                "title": replay_incidents.format_title(incident),
                "outcome": replay_incidents.format_outcome(incident),
            }
            for incident in incidents
        ],
        "findings_out_of_range": len(timeline["findings"]) - len(visible_findings),
    }


def _get_lane_name(lane: Lane) -> str | None:
    """Return the model of an instance's lane, or the host of any other, if known."""
    return lane.get("model") if lane["entity_type"] == "instance" else lane.get("host")


def _segment_to_dict(segment: SpanSegment) -> dict[str, object]:
    return {**segment.span, "begin": segment.begin, "end": segment.end, "stale": segment.finding_kinds}


def _sanitize_strings(value: object) -> object:
    """Recursively escape control, bidirectional and invisible characters in a JSON value."""
    if isinstance(value, str):
        return sanitize(value)
    if isinstance(value, dict):
        return {key: _sanitize_strings(child) for key, child in value.items()}
    if isinstance(value, list | tuple):
        return [_sanitize_strings(child) for child in value]
    return value


def _format_embedded_json(value: object) -> str:
    """Serialize as ASCII JSON (escaping U+2028 and U+2029) that cannot open or close an HTML element."""
    text = json.dumps(value, ensure_ascii=True, separators=(",", ":"))
    return text.replace("<", "\\u003c").replace(">", "\\u003e").replace("&", "\\u0026")


PIPE_COLUMNS = 100
STALE, REJECTED = "!", "o"
_MIN_COLUMNS, _GAP = 10, "  "
_RESET = "\x1b[0m"


class Glyph(NamedTuple):
    """The letter and ANSI color code that represent a status."""

    letter: str
    color: str


class _GlyphPriority(NamedTuple):
    is_stale: bool
    is_failure: bool
    coverage: float


class _Cell(NamedTuple):
    priority: _GlyphPriority
    glyph: Glyph | None


# In runner lifecycle order, which is also the legend order.
STATUS_GLYPHS: Final[Mapping[str, Glyph]] = {
    "Present": Glyph("=", "90"),
    "Impaired": Glyph("~", "1;33"),
    "Lost": Glyph("x", "31"),
    "Stopped": Glyph(".", "37"),
    "Placed": Glyph("-", "34"),
    "Idle": Glyph("i", "37"),
    "Connecting": Glyph("c", "36"),
    "Connected": Glyph("C", "36"),
    "Loading": Glyph("l", "33"),
    "Loaded": Glyph("L", "33"),
    "WarmingUp": Glyph("w", "35"),
    "Ready": Glyph("r", "32"),
    "Running": Glyph("R", "1;32"),
    "ShuttingDown": Glyph("s", "90"),
    "Failed": Glyph("F", "1;31"),
}
_OTHER_GLYPH, _STALE_GLYPH, _REJECTED_GLYPH = Glyph("?", "0"), Glyph(STALE, "7;31"), Glyph(REJECTED, "1;33")


def render_text_timeline(timeline: Timeline, *, width: int, color: bool) -> Iterator[str]:
    """Yield the terminal timeline: one row per lane, the axis, the legend, incidents, findings and omissions."""
    names = [_format_lane_label(lane) for lane in timeline["lanes"]]
    longest_name = max(map(len, names), default=0)
    max_label_width = max(8, width // 3)
    label_width = min(longest_name, max_label_width)
    columns = max(_MIN_COLUMNS, width - label_width - len(_GAP))
    rows = [_rasterize_lane(timeline, lane, columns) for lane in timeline["lanes"]]
    for name, row in zip(names, rows, strict=True):
        yield (fit_to_width(name, label_width) + _GAP + _render_glyphs(row, color=color)).rstrip()
    for line in _render_axis(timeline, columns):
        yield f"{' ' * label_width}{_GAP}{line}"
    if rows:
        yield ""
        yield from _render_legend(rows, width, color=color)
    incident_lines = list(replay_incidents.format_incident_list(timeline["incidents"], timeline["incidents_omitted"]))
    if incident_lines:
        yield ""
        yield from incident_lines[:-1]  # The last line is blank.
    yield from _render_footer(timeline)


def _format_lane_label(lane: Lane) -> str:
    indent = "  " if lane["entity_type"] == "runner" and lane["instance_id"] else ""
    name = _get_lane_name(lane)
    words = ("node", name or lane["id"]) if lane["entity_type"] == "node" else (name, lane["id"])
    return indent + sanitize(" ".join(filter(None, words)))


def _rasterize_lane(timeline: Timeline, lane: Lane, columns: int) -> list[Glyph | None]:
    """Scale a lane to `columns` characters, and return the glyph of each column, or None where it is empty.

    A segment is stale if a finding (a violated invariant) applies to it. If several segments share a column, a stale
    one wins, then a failure, then the one that covers most of the column. A rejected status report is drawn on top.
    """
    first = timeline["first_index"]
    n_records = timeline["last_index"] - first + 1

    def to_column(index: int) -> float:
        return (index - first) * columns / n_records

    empty_cell = _Cell(_GlyphPriority(is_stale=False, is_failure=False, coverage=0.0), glyph=None)
    cells = [empty_cell] * columns
    for segment in split_lane(timeline, lane):
        left, right = to_column(segment.begin), to_column(segment.end)
        status = segment.span["status"]
        is_stale = bool(segment.finding_kinds)
        is_failure = status in {"Failed", "Lost", "Impaired"}
        status_glyph = STATUS_GLYPHS.get(status, _OTHER_GLYPH)
        # A stale segment alternates the stale mark with its status letter, so that the status remains readable.
        glyphs = cycle([_STALE_GLYPH, status_glyph] if is_stale else [status_glyph])
        first_column = int(left)
        end_column = min(columns, math.ceil(right))
        for column, glyph in zip(range(first_column, end_column), glyphs, strict=False):
            coverage = min(right, column + 1) - max(left, column)  # the fraction of the column that the segment fills
            priority = _GlyphPriority(is_stale, is_failure, coverage)
            if priority > cells[column].priority:
                cells[column] = _Cell(priority, glyph)

    row = [cell.glyph for cell in cells]
    for rejection in lane["rejections"]:
        column = int(to_column(rejection["index"]))
        row[min(columns - 1, max(0, column))] = _REJECTED_GLYPH
    return row


def _render_glyphs(row: Sequence[Glyph | None], *, color: bool) -> str:
    """Join a row's letters, with an escape code wherever the color changes."""
    if not color:
        return "".join(glyph.letter if glyph else " " for glyph in row)
    pieces: list[str] = []
    previous_glyph: Glyph | None = None
    for glyph in row:
        if glyph != previous_glyph:
            if previous_glyph:
                pieces.append(_RESET)
            if glyph:
                pieces.append(f"\x1b[{glyph.color}m")
            previous_glyph = glyph
        pieces.append(glyph.letter if glyph else " ")
    if previous_glyph:
        pieces.append(_RESET)
    return "".join(pieces)


def _render_axis(timeline: Timeline, columns: int) -> Iterator[str]:
    """Yield a ruler, then the record indexes and the times at its two ends."""
    yield "|" + "-" * (columns - 2) + "|"
    indexes = (timeline["first_index"], timeline["last_index"])
    times = (timeline["first_at"], timeline["last_at"])
    for first, last in (indexes, times):
        left = "" if first is None else sanitize(str(first))
        right = "" if last is None else sanitize(str(last))
        if left or right:
            padding = max(1, columns - len(left) - len(right))
            yield left + " " * padding + right


def _render_legend(rows: Sequence[Sequence[Glyph | None]], width: int, *, color: bool) -> Iterator[str]:
    """Yield the meaning of each glyph that the rows use, wrapped to `width`."""
    used = {glyph for row in rows for glyph in row if glyph is not None}
    entries = [
        *STATUS_GLYPHS.items(),
        ("other", _OTHER_GLYPH),
        ("stale", _STALE_GLYPH),
        ("report rejected", _REJECTED_GLYPH),
    ]
    line: list[str] = []
    next_column = 0  # where the line's next entry would start; color codes take no space
    for name, glyph in entries:
        if glyph not in used:
            continue
        entry_width = len(f"{glyph.letter} {name}")
        if line and next_column + entry_width > width:
            yield _GAP.join(line)
            line, next_column = [], 0
        line.append(f"{_render_glyphs([glyph], color=color)} {name}")
        next_column += entry_width + len(_GAP)
    yield _GAP.join(line)


def _render_footer(timeline: Timeline) -> Iterator[str]:
    """Yield the findings in the timeline's range with their remedies, then counts of what is not shown."""
    visible_findings = select_visible_findings(timeline)
    if visible_findings:
        yield f"\nfindings: {len(visible_findings)}"
    for finding in visible_findings:
        until = "" if finding["until_index"] is None else f", until {finding['until_index']}"
        yield format_finding(finding) + until
        yield from (sanitize(f"  {line}") for line in format_remedy(finding))
    if n_out_of_range := len(timeline["findings"]) - len(visible_findings):
        yield f"\nfindings outside this range: {n_out_of_range}"
    if n_omitted := timeline["spans_omitted"]:
        yield f"\nomitted: the {n_omitted} oldest finished spans (use --from and --to to select a range)"
