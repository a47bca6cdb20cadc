"""A timeline of lanes for a terminal: a row a lane, a column some records, a letter what most of them saw.

A page of lanes for a browser: one file that asks nothing of any network, and in which only its own script runs.

What comes from a log stands in it as data alone: the script reads it as JSON, and makes text and attributes of it. The
policy in the page's head names the script and the style by their hashes, so nothing else would run if it got in.

Lanes to draw: what of each span lies in the records that are drawn, cut where something begins or ends to be wrong.

Both drawings stand on it: lines for a terminal, and a page.
"""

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
    """A part of a span, in records [begin, end), and the kinds of finding that hold in all of it."""

    span: Item
    begin: int
    end: int
    stale: tuple[str, ...]


def stretches(lanes: Item, lane: Item) -> Iterator[Stretch]:
    """The stretches of one of the lanes, in their order."""
    first, beyond = lanes["first_index"], lanes["last_index"] + 1
    for span in lane["spans"]:
        begin = max(span["from_index"], first)
        end = beyond if span["to_index"] is None else min(span["to_index"], beyond)
        held = [(each["kind"], *_held(each)) for each in span["findings"]]
        cuts = {begin, end, *(cut for _, *both in held for cut in both if cut is not None and begin < cut < end)}
        borders = sorted(cuts) if begin < end else []
        for left, right in pairwise(borders):
            kinds = (kind for kind, since, until in held if since <= left and (until is None or right <= until))
            yield Stretch(span, left, right, tuple(dict.fromkeys(kinds)))


def drawn_findings(lanes: Item, findings: Sequence[Item]) -> list[Item]:
    """Those that hold in what is drawn."""
    first, last = lanes["first_index"], lanes["last_index"]
    held = [(each, *_held(each)) for each in findings]
    return [each for each, since, until in held if since <= last and (until is None or until > first)]


def _held(finding: Item) -> tuple[int, int | None]:
    """From which record to before which one."""
    since = finding["since_index"]
    return since, over_at(since, finding["until_index"])


MARK: Final = b"<!doctype html><!-- a page of exo replay -->"


def page(name: str, lanes: Item, findings: Sequence[Item]) -> str:
    """The page, in ASCII. `name` is what the log is called."""
    style, script = _part("replay.css"), _part("replay.js")
    policy = (
        f"default-src 'none'; script-src '{_hash(script)}'; style-src '{_hash(style)}'; base-uri 'none'; "
        "form-action 'none'"
    )
    title = html.escape(visible(name)).encode("ascii", "xmlcharrefreplace").decode()
    told = _json(_harmless(_data(lanes, findings)))
    return Template(_part("replay.html")).substitute(policy=policy, title=title, style=style, script=script, data=told)


def _part(name: str) -> str:
    return (files("exo_cli") / "pages" / name).read_text(encoding="ascii")


def _hash(text: str) -> str:
    return "sha256-" + base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()


def _data(lanes: Item, findings: Sequence[Item]) -> dict[str, object]:
    drawn = drawn_findings(lanes, findings)
    plain = ("kind", "id", "since_index", "until_index", "why", "remedy", "look")
    return {
        **{key: lanes[key] for key in ("first_index", "last_index", "first_at", "last_at", "left_out")},
        "lanes": [
            {
                **{key: lane[key] for key in ("sort", "id", "of", "refused")},
                "stretches": [_stretch(each) for each in stretches(lanes, lane)],
            }
            for lane in lanes["lanes"]
        ],
        "findings": [{key: each.get(key) for key in plain} for each in drawn],
        "elsewhere": len(findings) - len(drawn),
    }


def _stretch(stretch: Stretch) -> dict[str, object]:
    span = {key: stretch.span[key] for key in ("status", "from_index", "to_index", "from_at", "to_at", "row", "error")}
    return {"begin": stretch.begin, "end": stretch.end, "stale": stretch.stale, **span}


def _harmless(value: object) -> object:
    """What a person would be misled by is written out, as on a terminal: marks that turn text round, or hide."""
    if isinstance(value, str):
        return visible(value)
    if isinstance(value, dict):
        return {key: _harmless(each) for key, each in cast("dict[str, object]", value).items()}
    if isinstance(value, list | tuple):
        return [_harmless(each) for each in cast("Sequence[object]", value)]
    return value


def _json(value: object) -> str:
    """JSON in ASCII (so U+2028 and U+2029 are escaped) that holds nothing which could end or open an element."""
    text = json.dumps(value, ensure_ascii=True, separators=(",", ":"))
    return text.replace("<", "\\u003c").replace(">", "\\u003e").replace("&", "\\u0026")


PIPE_COLUMNS = 100
STALE, REFUSED = "!", "o"
_LEAST_COLUMNS, _GAP = 10, "  "


class Ink(NamedTuple):
    """How a status is drawn: its letter, and its colour as a terminal takes it."""

    letter: str
    color: str


# The statuses in the order in which a runner has them, which is also that of the legend.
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
    """The lines: a row a lane, the axis, the legend, what is wrong, and how much is left out."""
    names = [_name(lane) for lane in lanes["lanes"]]
    room = min(max((len(each) for each in names), default=0), max(8, width // 3))
    columns = max(_LEAST_COLUMNS, width - room - len(_GAP))
    rows = [_row(lanes, lane, columns) for lane in lanes["lanes"]]
    for name, row in zip(names, rows, strict=True):
        yield (fitted(name, room) + _GAP + _painted(row, color=color)).rstrip()
    for line in _axis(lanes, columns):
        yield f"{' ' * room}{_GAP}{line}"
    if rows:
        yield ""
        yield from _legend(rows, width, color=color)
    yield from _told(lanes, findings)


def _name(lane: Item) -> str:
    indent = "  " if lane["sort"] == "runner" and lane["of"] else ""
    prefix = "node " if lane["sort"] == "node" else ""
    return indent + prefix + visible(str(lane["id"]))


def _row(lanes: Item, lane: Item, columns: int) -> list[Ink | None]:
    """In each column what fills most of it; but what is wrong is never hidden, nor is a failure."""
    first, records = lanes["first_index"], lanes["last_index"] - lanes["first_index"] + 1
    most: list[tuple[bool, bool, float]] = [(False, False, 0.0)] * columns
    row: list[Ink | None] = [None] * columns
    for each in stretches(lanes, lane):
        left, right = ((edge - first) * columns / records for edge in (each.begin, each.end))
        status = each.span["status"]
        for column in range(int(left), min(columns, int(right) + (right > int(right)))):
            share = min(right, column + 1) - max(left, column)
            rank = (bool(each.stale), status == "Failed", share)
            if rank > most[column]:
                most[column] = rank
                # Every other letter stays, to tell what it is that is stale.
                ink = INKS.get(status, _OTHER)
                row[column] = _STALE_INK if each.stale and (column - int(left)) % 2 == 0 else ink
    for mark in lane["refused"]:
        row[min(columns - 1, max(0, int((mark["index"] - first) * columns / records)))] = _REFUSED_INK
    return row


def _painted(row: Sequence[Ink | None], *, color: bool) -> str:
    if not color:
        return "".join(ink.letter if ink else " " for ink in row)
    pieces: list[str] = []
    now: Ink | None = None
    for ink in row:
        if ink != now:
            pieces.append(("\x1b[0m" if now else "") + (f"\x1b[{ink.color}m" if ink else ""))
            now = ink
        pieces.append(ink.letter if ink else " ")
    return "".join(pieces) + ("\x1b[0m" if now else "")


def _axis(lanes: Item, columns: int) -> Iterator[str]:
    yield "|" + "-" * (columns - 2) + "|"
    for begin, end in (("first_index", "last_index"), ("first_at", "last_at")):
        left, right = (visible(str(lanes[name])) if lanes[name] is not None else "" for name in (begin, end))
        if left or right:
            yield f"{left}{right:>{max(len(right) + 1, columns - len(left))}}"


def _legend(rows: Sequence[Sequence[Ink | None]], width: int, *, color: bool) -> Iterator[str]:
    used = {ink for row in rows for ink in row if ink is not None}
    known = [*INKS.items(), ("other", _OTHER), ("stale", _STALE_INK), ("report refused", _REFUSED_INK)]
    line, taken = "", 0
    for name, ink in known:
        if ink not in used:
            continue
        cells = 2 + len(name)
        if taken and taken + len(_GAP) + cells > width:
            yield line
            line, taken = "", 0
        line += (_GAP if taken else "") + f"{_painted([ink], color=color)} {name}"
        taken += cells + (len(_GAP) if taken else 0)
    yield line


def _told(lanes: Item, findings: Sequence[Item]) -> Iterator[str]:
    drawn = drawn_findings(lanes, findings)
    if drawn:
        yield f"\nfindings: {len(drawn)}"
    for each in drawn:
        over = "" if each["until_index"] is None else f", until {each['until_index']}"
        yield finding_line(each) + over
        yield from (visible(f"  {line}") for line in advice_lines(each))
    if elsewhere := len(findings) - len(drawn):
        yield f"\nfindings outside of these records: {elsewhere}"
    if lanes["left_out"]:
        yield f"\nleft out: the {lanes['left_out']} oldest spans that are over (--from and --to draw a part of the log)"
