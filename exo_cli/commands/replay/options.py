"""Ways of answering: which options choose each, which others it takes, and the function that answers.

What was asked of `exo replay`: its options as one value.

The options of `exo replay`: what each is called, and what its help says.
"""

from collections.abc import Sequence
from dataclasses import dataclass, fields
from enum import StrEnum
from typing import Annotated, Final, NamedTuple

import typer

from exo_cli.api import Host
from exo_cli.engine.core.errors import UsageError


class ReplayFormat(StrEnum):
    """Text for people; for scripts one JSON document, or JSON Lines, which come while a long log is read."""

    TEXT = "text"
    JSON = "json"
    JSONL = "jsonl"


Logs = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="LOG",
        help="A file of events, a folder of them, a node's home, http://HOST:PORT of the public system, or - for "
        "stdin. Several are compared, and take only --check and --explain.",
        show_default="this machine's node's",
    ),
]
At = Annotated[
    str | None, typer.Option(metavar="INDEX|TIME", help="Stop after this record; -1 is the last, -2 before it.")
]
First = Annotated[int | None, typer.Option("--from", metavar="INDEX", help="Only records from this one on.")]
Last = Annotated[int | None, typer.Option("--to", metavar="INDEX", help="Only records up to this one.")]
Show = Annotated[
    str | None, typer.Option(metavar="PART", help="Print a part of the state: runners, tasks, nodes.ID.facts, ...")
]
Explain = Annotated[
    str | None,
    typer.Option(metavar="ID", help="The story of a runner, instance, task, node or model: who did what, when."),
]
Why = Annotated[
    str | None,
    typer.Option(
        "--why",
        metavar="ID",
        help="Why nothing happens to a runner, instance or node that is still placed: each rule's verdict.",
    ),
]
Node = Annotated[str | None, typer.Option("--node", metavar="NODE", help="Of --why: only runners of this node.")]
Events = Annotated[bool, typer.Option("--events", help="Print the events, one a line.")]
Filters = Annotated[
    list[str] | None,
    typer.Option(
        "--filter",
        metavar="KEY=VALUE",
        help="Only events whose type, id, node, client or term is this; of one KEY given again, any.",
    ),
]
Follow = Annotated[bool, typer.Option("--follow", "-f", help="Print the events that come, and what goes wrong.")]
Stats = Annotated[bool, typer.Option("--stats", help="Count by type, node and hour, and name what floods.")]
Step = Annotated[bool, typer.Option("--step", help="Walk through the events by keys, with the state beside them.")]
Without = Annotated[
    list[int] | None, typer.Option("--without", metavar="INDEX", help="What is found when this record is left out.")
]
With = Annotated[
    list[str] | None,
    typer.Option("--with", metavar="INDEX=FILE", help="What is found with the event in FILE put in before INDEX."),
]
Shrink = Annotated[
    str | None,
    typer.Option(metavar="FINDING", help="A test with the least events that show a finding (KIND:ID), on stdout."),
]
Bisect = Annotated[
    str | None,
    typer.Option(metavar="CONDITION", help="The first record at which 'PATH op VALUE' holds, or a finding began."),
]
Reducer = Annotated[
    str | None,
    typer.Option(metavar="MODULE:FUNCTION", help="Fold with another reducer too, and say where the two part ways."),
]
Export = Annotated[str | None, typer.Option(metavar="FILE", help="Write the events to FILE in exo's own format.")]
Redact = Annotated[bool, typer.Option("--redact", help="Of --export: short names for ids, no hosts, addresses, texts.")]
Rerun = Annotated[
    bool, typer.Option("--rerun", help="Step a recording of node start --record again, and name what differs.")
]
Timeline = Annotated[bool, typer.Option("--timeline", help="Draw what was in which state when.")]
Html = Annotated[str | None, typer.Option("--html", metavar="FILE", help="The same as a page to look at in a browser.")]
Check = Annotated[
    bool, typer.Option("--check", help="Find what is stale or contradictory; end with 1 if there is something.")
]
Strict = Annotated[bool, typer.Option("--strict", help="A torn tail is an error too.")]
SkipBad = Annotated[bool, typer.Option("--skip-bad", help="Pass over damaged records.")]
SkipUnknown = Annotated[bool, typer.Option("--skip-unknown", help="Pass over unknown events.")]
Output = Annotated[ReplayFormat, typer.Option("--output", "-o", help="Format of the answer.")]


@dataclass(frozen=True)
class Asked:
    """The options as they were given."""

    host: Host
    logs: tuple[str, ...]
    at: str | None = None
    first: int | None = None
    last: int | None = None
    show: str | None = None
    explain: str | None = None
    why: str | None = None
    node: str | None = None
    events: bool = False
    filters: tuple[str, ...] = ()
    follow: bool = False
    stats: bool = False
    step: bool = False
    without: tuple[int, ...] = ()
    added: tuple[str, ...] = ()
    shrink: str | None = None
    bisect: str | None = None
    reducer: str | None = None
    export: str | None = None
    redact: bool = False
    rerun: bool = False
    timeline: bool = False
    html: str | None = None
    check: bool = False
    strict: bool = False
    skip_bad: bool = False
    skip_unknown: bool = False
    output: ReplayFormat = ReplayFormat.TEXT
    untyped: frozenset[str] = frozenset()
    """Options that nobody typed: they say nothing beside one that has no use for them."""

    @property
    def path(self) -> str:
        """The one log; Raises UsageError when there are several."""
        if len(self.logs) > 1:
            raise UsageError("this takes one log", "exo replay --help")
        return self.logs[0]

    @property
    def lenient(self) -> dict[str, bool]:
        """What is passed over, as `replaying.replay` takes it."""
        return {"strict": self.strict, "skip_bad": self.skip_bad, "skip_unknown": self.skip_unknown}

    @property
    def is_telling(self) -> bool:
        """Whether the events themselves are printed."""
        return self.events or bool(self.filters)

    def say(self, value: object) -> None:
        """Print a JSON value, which is one line when lines were asked for."""
        console = self.host.console
        (console.json_line if self.output is ReplayFormat.JSONL else console.document)(value)

    def is_given(self, name: str) -> bool:
        """Whether an option is not what it is by itself."""
        default = next(each.default for each in fields(self) if each.name == name)
        return bool(getattr(self, name) != default)

    @property
    def point(self) -> int | str | None:
        """Where to stop: an index as a number; anything else is judged as a time."""
        try:
            return None if self.at is None else int(self.at)
        except ValueError:  # no number, or one with thousands of digits
            return self.at


_LENIENT: Final = ("skip_bad", "skip_unknown")
_NAMES: Final = {"first": "--from", "last": "--to", "filters": "--filter", "added": "--with", "output": "--output"}


class Way(NamedTuple):
    """`function` stands in a module beside this one, which is imported when it is asked for."""

    function: str
    chosen_by: tuple[str, ...]
    takes: tuple[str, ...]


TELLING: Final = Way(
    "report:tell",
    (),
    ("at", "first", "last", "explain", "why", "node", "events", "filters", "stats", "check", "strict", "output",
     *_LENIENT),
)  # fmt: skip
# Of these options, which say nothing there without one of some others, and an example.
BELONGING: Final = {
    "node": (("why",), "--why ID --node NODE"),
    "first": (("events", "filters", "explain", "stats"), "--events --from INDEX"),
}
COMPARING: Final = Way("report:compare_logs", (), ("explain", "check", "strict", "output", *_LENIENT))
WAYS: Final = (
    Way("report:show", ("show",), ("at", "last", "strict", "output", *_LENIENT)),
    Way("report:follow", ("follow",), ("first", "events", "filters", "output")),
    Way("debug:edit", ("without", "added"), ("output",)),
    Way("debug:shrink", ("shrink",), ()),
    Way("debug:bisect", ("bisect",), ()),
    Way("debug:tell", ("reducer",), ("output", *_LENIENT)),
    Way("timeline:step", ("step",), ("at", *_LENIENT)),
    Way("report:write", ("export",), ("redact", "first", "last", *_LENIENT)),
    Way("debug:rerun", ("rerun",), ("output",)),
    Way(
        "timeline:look", ("timeline", "html"),
        ("at", "first", "last", "check", "strict", "output", *_LENIENT),
    ),
)  # fmt: skip


def way_of(asked: Asked) -> Way:
    """The way that the options choose.

    Raises:
        UsageError: two of them, or one with an option that it does not take.
    """
    names = [each.name for each in fields(Asked) if each.name not in {"host", "logs", "untyped"}]
    there = [name for name in names if asked.is_given(name)]
    given = [name for name in there if name not in asked.untyped] or there
    chosen = [way for way in WAYS if any(name in given for name in way.chosen_by)]
    way = chosen[0] if chosen else COMPARING if len(asked.logs) > 1 else TELLING
    others = [name for name in given if name not in (*way.chosen_by, *way.takes)]
    if not others:
        if way is TELLING:
            _refuse_what_is_alone(given)
        return way
    if way is COMPARING:
        raise UsageError("of several logs only --check or --explain can be asked", "exo replay LOG LOG --explain ID")
    if way is TELLING:
        owner = next(each for each in WAYS if others[0] in each.takes)
        raise UsageError(f"{_option(others[0])} belongs to {_option(owner.chosen_by[0])}", "exo replay --help")
    choosing = next(name for name in given if name in way.chosen_by)
    takes = ", ".join(map(_option, way.takes)) or "nothing"
    raise UsageError(
        f"{_option(choosing)} and {_option(others[0])} do not go together: beside it goes {takes}", "exo replay --help"
    )


def _refuse_what_is_alone(given: Sequence[str]) -> None:
    for name, (owners, example) in BELONGING.items():
        if name in given and not set(owners) & set(given):
            *most, last = map(_option, owners)
            said = f"{', '.join(most)} or {last}" if most else last
            raise UsageError(f"{_option(name)} belongs to {said}", f"exo replay LOG {example}")


def _option(name: str) -> str:
    return _NAMES.get(name, f"--{name.replace('_', '-')}")
