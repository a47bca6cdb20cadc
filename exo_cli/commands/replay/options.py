"""Option definitions and mode selection for `exo replay`."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, fields
from datetime import datetime
from enum import StrEnum
from functools import cached_property
from itertools import chain
from typing import Annotated, Final, NamedTuple

import typer

from exo_cli.api import Host
from exo_cli.cmdutil.log_position import parse_position, parse_stop_point
from exo_cli.engine.core.errors import UsageError
from exo_cli.engine.core.replay.reports import Result
from exo_cli.ui import views


class ReplayFormat(StrEnum):
    """Output format: text, one JSON document, or JSON Lines streamed while the log is read."""

    TEXT = "text"
    JSON = "json"
    JSONL = "jsonl"


@dataclass(frozen=True)
class ReplayOptions:
    """The parameters of `exo replay`."""

    logs: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="LOG",
            help="Log file, log directory, node home, upstream exo URL (http://HOST:PORT), or - for "
            "stdin. Multiple logs are compared, and support only --check and --explain.",
            show_default="the local node's log",
        ),
    ] = None
    at: Annotated[
        str | None,
        typer.Option(
            metavar="INDEX|TIME",
            help="Stop at this record (-1 is the last) or time (e.g. 20:21, or 10m for 10 minutes ago).",
        ),
    ] = None
    first: Annotated[
        str | None, typer.Option("--from", metavar="INDEX|TIME", help="First record or incident to include.")
    ] = None
    last: Annotated[
        str | None, typer.Option("--to", metavar="INDEX|TIME", help="Last record or incident to include.")
    ] = None
    show: Annotated[
        str | None,
        typer.Option(
            metavar="PART",
            help="Print part of the state (e.g. runners, nodes.HOST.facts, or . for all), or placement-file. "
            "With --from, list how the part has changed since then.",
        ),
    ] = None
    explain: Annotated[
        str | None,
        typer.Option(metavar="ID", help="Show the history of a host, model, instance, runner or task, by name or ID."),
    ] = None
    why: Annotated[
        str | None,
        typer.Option(
            "--why",
            metavar="ID",
            help="Show why a model, host, instance or runner is not serving, or where a task's time went.",
        ),
    ] = None
    node: Annotated[str | None, typer.Option("--node", metavar="NODE", help="Limit --why to runners on this node.")] = (
        None
    )
    events: Annotated[bool, typer.Option("--events", help="Print events, one per line.")] = False
    filters: Annotated[
        list[str] | None,
        typer.Option(
            "--filter",
            metavar="KEY=VALUE",
            help="Filter events by type, id, node, client or term. Repeat a KEY to match any of its values.",
        ),
    ] = None
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Stream new events and findings.")] = False
    stats: Annotated[bool, typer.Option("--stats", help="Count events by type, node and hour, and detect floods.")] = (
        False
    )
    step: Annotated[bool, typer.Option("--step", help="Step through events and state interactively.")] = False
    without: Annotated[
        list[int] | None, typer.Option("--without", metavar="INDEX", help="Check the log with this record removed.")
    ] = None
    added: Annotated[
        list[str] | None,
        typer.Option(
            "--with", metavar="INDEX=FILE", help="Check the log with the event in FILE inserted before INDEX."
        ),
    ] = None
    shrink: Annotated[
        str | None,
        typer.Option(metavar="FINDING", help="Print a minimal test that reproduces a finding (KIND:ID)."),
    ] = None
    bisect: Annotated[
        str | None,
        typer.Option(
            metavar="CONDITION", help="Find the first record where 'PATH op VALUE' holds or a finding starts."
        ),
    ] = None
    reducer: Annotated[
        str | None,
        typer.Option(metavar="MODULE:FUNCTION", help="Show where a custom reducer diverges from the built-in one."),
    ] = None
    export: Annotated[
        str | None, typer.Option(metavar="FILE", help="Export events to FILE in the native log format.")
    ] = None
    redact: Annotated[
        bool, typer.Option("--redact", help="With --export, scrub IDs, names, addresses, paths and secrets.")
    ] = False
    rerun: Annotated[
        bool, typer.Option("--rerun", help="Rerun a recording from node start --record and report differences.")
    ] = False
    timeline: Annotated[bool, typer.Option("--timeline", help="Show node, instance and runner status over time.")] = (
        False
    )
    html: Annotated[
        str | None, typer.Option("--html", metavar="FILE", help="Write the timeline to FILE as an HTML page.")
    ] = None
    check: Annotated[
        bool, typer.Option("--check", help="Check for stale or inconsistent state; exit with 1 if any is found.")
    ] = False
    strict: Annotated[bool, typer.Option("--strict", help="Treat a truncated final record as an error.")] = False
    skip_bad: Annotated[bool, typer.Option("--skip-bad", help="Skip corrupt records.")] = False
    skip_unknown: Annotated[bool, typer.Option("--skip-unknown", help="Skip unknown events.")] = False
    output: Annotated[ReplayFormat, typer.Option("--output", "-o", help="Output format.")] = ReplayFormat.TEXT


@dataclass(frozen=True, kw_only=True)
class ReplayArgs(ReplayOptions):
    """Parsed arguments. `implicit_options` were not on the command line, and are ignored by a mode that lacks them."""

    host: Host
    implicit_options: frozenset[str] = frozenset()

    @property
    def paths(self) -> list[str]:
        """The logs to read."""
        return self.logs or [str(self.host.paths.find_replay_log())]

    @property
    def path(self) -> str:
        """The path of the single log. Raises UsageError if several were given."""
        if len(self.paths) > 1:
            raise UsageError("this option accepts only one log", "exo replay --help")
        return self.paths[0]

    @property
    def prints_events(self) -> bool:
        """Whether individual events are printed."""
        return self.events or bool(self.filters)

    def print_json(self, value: object) -> None:
        """Print a JSON value, on one line for JSON Lines output."""
        if self.output is ReplayFormat.JSONL:
            self.host.console.json_line(value)
        else:
            self.host.console.document(value)

    def print_report[ReportT: Mapping[str, object]](
        self, kind: str, result: Result[ReportT], print_text: Callable[[ReportT], object]
    ) -> int:
        """Print a report as text or as a JSON document of `kind`, and return its exit code."""
        if self.output is ReplayFormat.TEXT:
            print_text(result["item"])
        else:
            self.print_json(views.item_document(kind, result["revision"], result["item"]))
        return result["exit_code"]

    def print_lines(self, *groups: Iterable[str]) -> None:
        """Print lines of prose."""
        for line in chain(*groups):
            self.host.console.prose(line)

    @property
    def stop_point(self) -> int | str | None:
        """The --at value: an index or a timestamp."""
        return None if self.at is None else parse_stop_point(self.at, "--at")

    @cached_property
    def first_index(self) -> int | None:
        """The --from value as an index, or None if unset. A time after the log's end gives the next unwritten index."""
        start = self._range_start
        if not isinstance(start, datetime):
            return start
        from exo_cli.engine.replay.time_range import locate_start

        boundary = locate_start(self.path, start, self.host.console.warning)
        if boundary.is_last and not self.follow:  # With --follow, such records may still come.
            self.host.console.info(f"the log has no record since {start.isoformat(timespec='seconds')}")
        return 0 if boundary.last_index is None else boundary.last_index + 1

    @cached_property
    def last_index(self) -> int | None:
        """The --to value as an index, or None if unset. Raises UsageError if it is a time before --from."""
        end = self._range_end
        if not isinstance(end, datetime):
            return end
        if isinstance(self._range_start, datetime) and end < self._range_start:
            raise UsageError("--to is earlier than --from", "exo replay --events --from 1h --to 10m")
        from exo_cli.engine.replay.time_range import find_last_index

        return find_last_index(self.path, end, self.host.console.warning)

    @property
    def time_range(self) -> tuple[datetime | None, datetime | None]:
        """The --from and --to values, where they are times."""
        since = self._range_start if isinstance(self._range_start, datetime) else None
        until = self._range_end if isinstance(self._range_end, datetime) else None
        return since, until

    @cached_property
    def _range_end(self) -> int | datetime | None:
        return None if self.last is None else parse_position(self.last, "--to", after=self._range_start)

    @cached_property
    def _range_start(self) -> int | datetime | None:
        return None if self.first is None else parse_position(self.first, "--from")


_SKIP_OPTIONS: Final = ("skip_bad", "skip_unknown")
_FLAG_NAMES: Final = {"first": "--from", "last": "--to", "filters": "--filter", "added": "--with"}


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
COMPARE_MODE: Final = ReplayMode("compare:run_compare", (), ("explain", "check", "strict", "output", *_SKIP_OPTIONS))
MODES: Final = (
    ReplayMode("report:run_show", ("show",), ("at", "first", "last", "strict", "output", *_SKIP_OPTIONS)),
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
        UsageError: the options select two modes, or the mode does not accept one of them. Only options on the
            command line cause this error.
    """
    active_options = _list_active_options(args)
    matching_modes = [mode for mode in MODES if any(name in active_options for name in mode.selected_by)]
    if matching_modes:
        mode = matching_modes[0]
    elif len(args.paths) > 1:
        mode = COMPARE_MODE
    else:
        mode = REPORT_MODE
    given_options = [name for name in active_options if name not in args.implicit_options]
    unsupported = [name for name in given_options if name not in (*mode.selected_by, *mode.accepts)]
    if unsupported:
        raise _unsupported_option_error(mode, unsupported[0], active_options)
    if "node" in given_options and "why" not in active_options:
        raise UsageError("--node requires --why", "exo replay LOG --why ID --node NODE")
    return mode


def _list_active_options(args: ReplayArgs) -> list[str]:
    """Return the names of the options that have a non-default value. An empty list counts as a default.

    `args.implicit_options` are those that are not on the command line, but may be set by the config or environment.
    They count only if the command line sets no option and names at most one log, so that they cannot conflict with it.
    """
    options = [field for field in fields(ReplayOptions) if field.name != "logs"]  # `logs` is the positional argument.
    non_default = [option.name for option in options if getattr(args, option.name) not in (option.default, [])]
    on_command_line = [name for name in non_default if name not in args.implicit_options]
    has_several_logs = len(args.logs or ()) > 1
    if on_command_line or has_several_logs:
        return on_command_line
    return non_default


def _unsupported_option_error(mode: ReplayMode, option: str, active_options: list[str]) -> UsageError:
    """Explain why `mode` does not accept `option`."""
    if mode is COMPARE_MODE:
        return UsageError(
            "only --check and --explain are supported with multiple logs", "exo replay LOG LOG --explain ID"
        )
    if mode is REPORT_MODE:  # This is the default, so the flag that selects the option's own mode is missing.
        accepting_mode = next(candidate for candidate in MODES if option in candidate.accepts)
        required_flag = _format_flag(accepting_mode.selected_by[0])
        return UsageError(f"{_format_flag(option)} requires {required_flag}", "exo replay --help")
    selector = next(name for name in active_options if name in mode.selected_by)
    accepted_flags = ", ".join(map(_format_flag, mode.accepts)) or "none"
    return UsageError(
        f"{_format_flag(selector)} cannot be combined with "
        f"{_format_flag(option)} (compatible options: {accepted_flags})",
        "exo replay --help",
    )


def _format_flag(name: str) -> str:
    return _FLAG_NAMES.get(name, f"--{name.replace('_', '-')}")
