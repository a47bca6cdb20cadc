"""Render a replay timeline, with one lane per node, instance and runner, as text or as an HTML page."""

import base64
import hashlib
import html
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib.resources import files
from itertools import pairwise
from string import Template
from typing import Final, NamedTuple, cast

from exo_cli.engine.core.invariants.findings import over_at
from exo_cli.ui.console import visible
from exo_cli.ui.replay import advice_lines, finding_line
from exo_cli.ui.table import fitted
from exo_cli.ui.views import Item


@dataclass(frozen=True, slots=True)
class Stretch:
    """The records [begin, end) of a status span, with the kinds of finding that apply throughout."""

    span: Item
    begin: int
    end: int
    stale: tuple[str, ...]


def stretches(lanes: Item, lane: Item) -> Iterator[Stretch]:
    """Clip a lane's spans to the timeline's range and split them wherever a finding starts or ends."""
    first, range_end = lanes["first_index"], lanes["last_index"] + 1
    for span in lane["spans"]:
        begin = max(span["from_index"], first)
        end = range_end if span["to_index"] is None else min(span["to_index"], range_end)
        finding_ranges = [(finding["kind"], *_held(finding)) for finding in span["findings"]]
        cuts = {
            begin,
            end,
            *(cut for _, *bounds in finding_ranges for cut in bounds if cut is not None and begin < cut < end),
        }
        boundaries = sorted(cuts) if begin < end else []
        for left, right in pairwise(boundaries):
            kinds = (
                kind for kind, since, until in finding_ranges if since <= left and (until is None or right <= until)
            )
            yield Stretch(span, left, right, tuple(dict.fromkeys(kinds)))


def drawn_findings(lanes: Item, findings: Sequence[Item]) -> list[Item]:
    """Return the findings that overlap the timeline's record range."""
    first, last = lanes["first_index"], lanes["last_index"]
    finding_ranges = [(finding, *_held(finding)) for finding in findings]
    return [finding for finding, since, until in finding_ranges if since <= last and (until is None or until > first)]


def _held(finding: Item) -> tuple[int, int | None]:
    """Return a finding's half-open record range. The end is None if the finding is unresolved."""
    since = finding["since_index"]
    return since, over_at(since, finding["until_index"])


# Identifies files that `--html` may overwrite, including those from earlier releases. Do not change it.
MARK: Final = b"<!doctype html><!-- a page of exo replay -->"


def page(name: str, lanes: Item, findings: Sequence[Item]) -> str:
    """Render the timeline as a self-contained ASCII HTML page titled `name`.

    Log content is embedded only as JSON data. The Content Security Policy blocks network requests and allows only the
    page's own script and style, by hash, so injected markup could not run.
    """
    style, script = _part("replay.css"), _part("replay.js")
    policy = (
        f"default-src 'none'; script-src '{_hash(script)}'; style-src '{_hash(style)}'; base-uri 'none'; "
        "form-action 'none'"
    )
    title = html.escape(visible(name)).encode("ascii", "xmlcharrefreplace").decode()
    payload = _json(_harmless(_data(lanes, findings)))
    return Template(_part("replay.html")).substitute(
        policy=policy, title=title, style=style, script=script, data=payload
    )


def _part(name: str) -> str:
    return (files("exo_cli") / "pages" / name).read_text(encoding="ascii")


def _hash(text: str) -> str:
    return "sha256-" + base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()


def _data(lanes: Item, findings: Sequence[Item]) -> dict[str, object]:
    in_range = drawn_findings(lanes, findings)
    finding_keys = ("kind", "id", "since_index", "until_index", "why", "remedy", "look")
    return {
        **{key: lanes[key] for key in ("first_index", "last_index", "first_at", "last_at", "left_out")},
        "lanes": [
            {
                **{key: lane[key] for key in ("sort", "id", "of", "refused")},
                "stretches": [_stretch(entry) for entry in stretches(lanes, lane)],
            }
            for lane in lanes["lanes"]
        ],
        "findings": [{key: entry.get(key) for key in finding_keys} for entry in in_range],
        "elsewhere": len(findings) - len(in_range),
    }


def _stretch(stretch: Stretch) -> dict[str, object]:
    span = {key: stretch.span[key] for key in ("status", "from_index", "to_index", "from_at", "to_at", "row", "error")}
    return {"begin": stretch.begin, "end": stretch.end, "stale": stretch.stale, **span}


def _harmless(value: object) -> object:
    """Recursively escape control, bidirectional and invisible characters in a JSON value."""
    if isinstance(value, str):
        return visible(value)
    if isinstance(value, dict):
        return {key: _harmless(child) for key, child in cast("dict[str, object]", value).items()}
    if isinstance(value, list | tuple):
        return [_harmless(child) for child in cast("Sequence[object]", value)]
    return value


def _json(value: object) -> str:
    """Serialize as ASCII JSON (escaping U+2028 and U+2029) that cannot open or close an HTML element."""
    text = json.dumps(value, ensure_ascii=True, separators=(",", ":"))
    return text.replace("<", "\\u003c").replace(">", "\\u003e").replace("&", "\\u0026")


PIPE_COLUMNS = 100
STALE, REFUSED = "!", "o"
_LEAST_COLUMNS, _GAP = 10, "  "


class Ink(NamedTuple):
    """The letter and ANSI color code that represent a status."""

    letter: str
    color: str


# In runner lifecycle order, which is also the legend order.
INKS: Final[Mapping[str, Ink]] = {
    "Present": Ink("=", "90"),
    "Placed": Ink("-", "34"),
    "Idle": Ink("i", "37"),
    "Connecting": Ink("c", "36"),
    "Connected": Ink("C", "36"),
    "Loading": Ink("l", "33"),
    "Loaded": Ink("L", "33"),
    "WarmingUp": Ink("w", "35"),
    "Ready": Ink("r", "32"),
    "Running": Ink("R", "1;32"),
    "ShuttingDown": Ink("s", "90"),
    "Failed": Ink("F", "1;31"),
}
_OTHER, _STALE_INK, _REFUSED_INK = Ink("?", "0"), Ink(STALE, "7;31"), Ink(REFUSED, "1;33")


def timeline(lanes: Item, findings: Sequence[Item], *, width: int, color: bool) -> Iterator[str]:
    """Yield the terminal timeline: one row per lane, the axis, the legend, findings and omissions."""
    names = [_name(lane) for lane in lanes["lanes"]]
    label_width = min(max((len(label) for label in names), default=0), max(8, width // 3))
    columns = max(_LEAST_COLUMNS, width - label_width - len(_GAP))
    rows = [_row(lanes, lane, columns) for lane in lanes["lanes"]]
    for name, row in zip(names, rows, strict=True):
        yield (fitted(name, label_width) + _GAP + _painted(row, color=color)).rstrip()
    for line in _axis(lanes, columns):
        yield f"{' ' * label_width}{_GAP}{line}"
    if rows:
        yield ""
        yield from _legend(rows, width, color=color)
    yield from _told(lanes, findings)


def _name(lane: Item) -> str:
    indent = "  " if lane["sort"] == "runner" and lane["of"] else ""
    prefix = "node " if lane["sort"] == "node" else ""
    return indent + prefix + visible(str(lane["id"]))


def _row(lanes: Item, lane: Item, columns: int) -> list[Ink | None]:
    """Choose each column's glyph: findings and failures first, otherwise the status that covers most of it."""
    first, records = lanes["first_index"], lanes["last_index"] - lanes["first_index"] + 1
    best_priority: list[tuple[bool, bool, float]] = [(False, False, 0.0)] * columns
    row: list[Ink | None] = [None] * columns
    for segment in stretches(lanes, lane):
        left, right = ((edge - first) * columns / records for edge in (segment.begin, segment.end))
        status = segment.span["status"]
        for column in range(int(left), min(columns, int(right) + (right > int(right)))):
            coverage = min(right, column + 1) - max(left, column)
            priority = (bool(segment.stale), status == "Failed", coverage)
            if priority > best_priority[column]:
                best_priority[column] = priority
                # Alternate with the status letter so that the stale status remains readable.
                glyph = INKS.get(status, _OTHER)
                row[column] = _STALE_INK if segment.stale and (column - int(left)) % 2 == 0 else glyph
    for rejection in lane["refused"]:
        row[min(columns - 1, max(0, int((rejection["index"] - first) * columns / records)))] = _REFUSED_INK
    return row


def _painted(row: Sequence[Ink | None], *, color: bool) -> str:
    if not color:
        return "".join(glyph.letter if glyph else " " for glyph in row)
    pieces: list[str] = []
    current: Ink | None = None
    for glyph in row:
        if glyph != current:
            pieces.append(("\x1b[0m" if current else "") + (f"\x1b[{glyph.color}m" if glyph else ""))
            current = glyph
        pieces.append(glyph.letter if glyph else " ")
    return "".join(pieces) + ("\x1b[0m" if current else "")


def _axis(lanes: Item, columns: int) -> Iterator[str]:
    yield "|" + "-" * (columns - 2) + "|"
    for begin, end in (("first_index", "last_index"), ("first_at", "last_at")):
        left, right = (visible(str(lanes[name])) if lanes[name] is not None else "" for name in (begin, end))
        if left or right:
            yield f"{left}{right:>{max(len(right) + 1, columns - len(left))}}"


def _legend(rows: Sequence[Sequence[Ink | None]], width: int, *, color: bool) -> Iterator[str]:
    used = {glyph for row in rows for glyph in row if glyph is not None}
    entries = [*INKS.items(), ("other", _OTHER), ("stale", _STALE_INK), ("report rejected", _REFUSED_INK)]
    line, line_width = "", 0
    for name, glyph in entries:
        if glyph not in used:
            continue
        entry_width = 2 + len(name)
        if line_width and line_width + len(_GAP) + entry_width > width:
            yield line
            line, line_width = "", 0
        line += (_GAP if line_width else "") + f"{_painted([glyph], color=color)} {name}"
        line_width += entry_width + (len(_GAP) if line_width else 0)
    yield line


def _told(lanes: Item, findings: Sequence[Item]) -> Iterator[str]:
    in_range = drawn_findings(lanes, findings)
    if in_range:
        yield f"\nfindings: {len(in_range)}"
    for finding in in_range:
        until = "" if finding["until_index"] is None else f", until {finding['until_index']}"
        yield finding_line(finding) + until
        yield from (visible(f"  {line}") for line in advice_lines(finding))
    if out_of_range := len(findings) - len(in_range):
        yield f"\nfindings outside this range: {out_of_range}"
    if lanes["left_out"]:
        yield f"\nomitted: the {lanes['left_out']} oldest finished spans (use --from and --to to select a range)"
