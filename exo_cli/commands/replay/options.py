"""Option definitions and mode selection for `exo replay`."""

from collections.abc import Sequence
from dataclasses import dataclass, fields
from enum import StrEnum
from typing import Annotated, Final, NamedTuple

import typer

from exo_cli.api import Host
from exo_cli.engine.core.errors import UsageError


class ReplayFormat(StrEnum):
    """Output format: text, one JSON document, or JSON Lines streamed while the log is read."""

    TEXT = "text"
    JSON = "json"
    JSONL = "jsonl"


Logs = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="LOG",
        help="Log file, log directory, node home, upstream exo URL (http://HOST:PORT), or - for "
        "stdin. Multiple logs are compared, and support only --check and --explain.",
        show_default="the local node's log",
    ),
]
At = Annotated[
    str | None, typer.Option(metavar="INDEX|TIME", help="Stop at this record or time; -1 is the last record.")
]
First = Annotated[int | None, typer.Option("--from", metavar="INDEX", help="First record to include.")]
Last = Annotated[int | None, typer.Option("--to", metavar="INDEX", help="Last record to include.")]
Show = Annotated[
    str | None, typer.Option(metavar="PART", help="Print part of the state (e.g. runners, tasks, nodes.HOST.facts).")
]
Explain = Annotated[
    str | None,
    typer.Option(metavar="ID", help="Show the history of a host, model, instance, runner or task, by name or ID."),
]
Why = Annotated[
    str | None,
    typer.Option(
        "--why",
        metavar="ID",
        help="Show why a model, host, instance or runner is not serving, by name or ID.",
    ),
]
Node = Annotated[str | None, typer.Option("--node", metavar="NODE", help="Limit --why to runners on this node.")]
Events = Annotated[bool, typer.Option("--events", help="Print events, one per line.")]
Filters = Annotated[
    list[str] | None,
    typer.Option(
        "--filter",
        metavar="KEY=VALUE",
        help="Filter events by type, id, node, client or term. Repeat a KEY to match any of its values.",
    ),
]
Follow = Annotated[bool, typer.Option("--follow", "-f", help="Stream new events and findings.")]
Stats = Annotated[bool, typer.Option("--stats", help="Count events by type, node and hour, and detect floods.")]
Step = Annotated[bool, typer.Option("--step", help="Step through events and state interactively.")]
Without = Annotated[
    list[int] | None, typer.Option("--without", metavar="INDEX", help="Check the log with this record removed.")
]
With = Annotated[
    list[str] | None,
    typer.Option("--with", metavar="INDEX=FILE", help="Check the log with the event in FILE inserted before INDEX."),
]
Shrink = Annotated[
    str | None,
    typer.Option(metavar="FINDING", help="Print a minimal test that reproduces a finding (KIND:ID)."),
]
Bisect = Annotated[
    str | None,
    typer.Option(metavar="CONDITION", help="Find the first record where 'PATH op VALUE' holds or a finding starts."),
]
Reducer = Annotated[
    str | None,
    typer.Option(metavar="MODULE:FUNCTION", help="Show where a custom reducer diverges from the built-in one."),
]
Export = Annotated[str | None, typer.Option(metavar="FILE", help="Export events to FILE in the native log format.")]
Redact = Annotated[
    bool, typer.Option("--redact", help="With --export, anonymize IDs and remove hosts, addresses and text.")
]
Rerun = Annotated[
    bool, typer.Option("--rerun", help="Rerun a recording from node start --record and report differences.")
]
Timeline = Annotated[bool, typer.Option("--timeline", help="Show node, instance and runner status over time.")]
Html = Annotated[str | None, typer.Option("--html", metavar="FILE", help="Write the timeline to FILE as an HTML page.")]
Check = Annotated[
    bool, typer.Option("--check", help="Check for stale or inconsistent state; exit with 1 if any is found.")
]
Strict = Annotated[bool, typer.Option("--strict", help="Treat a truncated final record as an error.")]
SkipBad = Annotated[bool, typer.Option("--skip-bad", help="Skip corrupt records.")]
SkipUnknown = Annotated[bool, typer.Option("--skip-unknown", help="Skip unknown events.")]
Output = Annotated[ReplayFormat, typer.Option("--output", "-o", help="Output format.")]


@dataclass(frozen=True)
class ReplayArgs:
    """Parsed `exo replay` arguments. Option fields are named after the command's parameters."""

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
    implicit_options: frozenset[str] = frozenset()
    """Options not given on the command line. They are ignored if the selected mode does not accept them."""

    @property
    def path(self) -> str:
        """The path of the single log. Raises UsageError if several were given."""
        if len(self.logs) > 1:
            raise UsageError("this option accepts only one log", "exo replay --help")
        return self.logs[0]

    @property
    def strictness_kwargs(self) -> dict[str, bool]:
        """The strict and skip options, as keyword arguments for `replay`."""
        return {"strict": self.strict, "skip_bad": self.skip_bad, "skip_unknown": self.skip_unknown}

    @property
    def prints_events(self) -> bool:
        """Whether individual events are printed."""
        return self.events or bool(self.filters)

    def print_json(self, value: object) -> None:
        """Print a JSON value, on one line for JSON Lines output."""
        console = self.host.console
        (console.json_line if self.output is ReplayFormat.JSONL else console.document)(value)

    def is_set(self, name: str) -> bool:
        """Return whether an option differs from its default."""
        default = next(field.default for field in fields(self) if field.name == name)
        return bool(getattr(self, name) != default)

    @property
    def stop_point(self) -> int | str | None:
        """The --at value: an integer index, or a string to parse as a timestamp."""
        try:
            return None if self.at is None else int(self.at)
        except ValueError:  # not a number, or over Python's digit limit
            return self.at


_SKIP_OPTIONS: Final = ("skip_bad", "skip_unknown")
_FLAG_NAMES: Final = {"first": "--from", "last": "--to", "filters": "--filter", "added": "--with", "output": "--output"}


class ReplayMode(NamedTuple):
    """A replay mode and its options. `handler` is a lazily imported "module:function" in this package."""

    handler: str
    selected_by: tuple[str, ...]
    accepts: tuple[str, ...]


REPORT_MODE: Final = ReplayMode(
    "report:run_report",
    (),
    ("at", "first", "last", "explain", "why", "node", "events", "filters", "stats", "check", "strict", "output",
     *_SKIP_OPTIONS),
)  # fmt: skip
# Option -> (options of which report mode requires at least one, usage example).
DEPENDENT_OPTIONS: Final = {
    "node": (("why",), "--why ID --node NODE"),
    "first": (("events", "filters", "explain", "stats"), "--events --from INDEX"),
}
COMPARE_MODE: Final = ReplayMode("compare:run_compare", (), ("explain", "check", "strict", "output", *_SKIP_OPTIONS))
MODES: Final = (
    ReplayMode("report:run_show", ("show",), ("at", "last", "strict", "output", *_SKIP_OPTIONS)),
    ReplayMode("follow:run_follow", ("follow",), ("first", "events", "filters", "output")),
    ReplayMode("debug:run_edit", ("without", "added"), ("output",)),
    ReplayMode("debug:run_shrink", ("shrink",), ()),
    ReplayMode("debug:run_bisect", ("bisect",), ()),
    ReplayMode("debug:run_reducer_diff", ("reducer",), ("output", *_SKIP_OPTIONS)),
    ReplayMode("timeline:run_stepper", ("step",), ("at", *_SKIP_OPTIONS)),
    ReplayMode("export:run_export", ("export",), ("redact", "first", "last", *_SKIP_OPTIONS)),
    ReplayMode("debug:run_rerun", ("rerun",), ("output",)),
    ReplayMode(
        "timeline:run_timeline", ("timeline", "html"),
        ("at", "first", "last", "check", "strict", "output", *_SKIP_OPTIONS),
    ),
)  # fmt: skip


def select_mode(args: ReplayArgs) -> ReplayMode:
    """Return the mode that the options select.

    Raises:
        UsageError: the options select two modes, or the mode does not accept one of them.
    """
    names = [field.name for field in fields(ReplayArgs) if field.name not in {"host", "logs", "implicit_options"}]
    non_default = [name for name in names if args.is_set(name)]
    active_options = [name for name in non_default if name not in args.implicit_options] or non_default
    matching_modes = [mode for mode in MODES if any(name in active_options for name in mode.selected_by)]
    mode = matching_modes[0] if matching_modes else COMPARE_MODE if len(args.logs) > 1 else REPORT_MODE
    unsupported = [name for name in active_options if name not in (*mode.selected_by, *mode.accepts)]
    if not unsupported:
        if mode is REPORT_MODE:
            _validate_dependent_options(active_options)
        return mode
    if mode is COMPARE_MODE:
        raise UsageError(
            "only --check and --explain are supported with multiple logs", "exo replay LOG LOG --explain ID"
        )
    if mode is REPORT_MODE:
        owner = next(candidate for candidate in MODES if unsupported[0] in candidate.accepts)
        raise UsageError(
            f"{_format_flag(unsupported[0])} requires {_format_flag(owner.selected_by[0])}", "exo replay --help"
        )
    selector = next(name for name in active_options if name in mode.selected_by)
    accepted_flags = ", ".join(map(_format_flag, mode.accepts)) or "none"
    raise UsageError(
        f"{_format_flag(selector)} cannot be combined with "
        f"{_format_flag(unsupported[0])} (compatible options: {accepted_flags})",
        "exo replay --help",
    )


def _validate_dependent_options(active_options: Sequence[str]) -> None:
    for name, (required, example) in DEPENDENT_OPTIONS.items():
        if name in active_options and not set(required) & set(active_options):
            *leading, last = map(_format_flag, required)
            alternatives = f"{', '.join(leading)} or {last}" if leading else last
            raise UsageError(f"{_format_flag(name)} requires {alternatives}", f"exo replay LOG {example}")


def _format_flag(name: str) -> str:
    return _FLAG_NAMES.get(name, f"--{name.replace('_', '-')}")
