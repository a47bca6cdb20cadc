"""`exo replay LOG`: the state that a recorded log adds up to, what is wrong in it, and the story of one thing.

`options` has the options, `asked` what was given, `ways` which way of answering that is: each has a module of its own,
imported when asked.

Progress: how far the reading of a long log is, for a person who waits.
"""

import errno
import time
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module

import typer

from exo_cli.api import Host
from exo_cli.commands.replay import options
from exo_cli.commands.replay.options import Asked, ReplayFormat, way_of
from exo_cli.settings import is_given, untyped
from exo_cli.ui.console import Console

PATIENCE_SECONDS = 1.0
_BAR = 30


@contextmanager
def progress_shown(console: Console) -> Iterator[None]:
    """Have it drawn, once reading takes longer than a second, until the block ends; nothing where nobody looks."""
    if not console.redraws:
        yield
        return
    from exo_cli.engine.replay.source import Source

    began = time.monotonic()

    def tell(lines: int, part: float | None) -> None:
        if time.monotonic() - began >= PATIENCE_SECONDS:
            console.progress(progress_line(lines, part))

    Source.on_progress = tell
    try:
        yield
    finally:
        Source.on_progress = None
        console.end_progress()


def progress_line(lines: int, part: float | None) -> str:
    """A bar where it is known how much there is, and the records that were read."""
    done = "" if part is None else f"{'#' * int(_BAR * part):<{_BAR}} {part:4.0%}  "
    return f"{done}{lines:,} records read"


app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command()
def replay(
    ctx: typer.Context,
    logs: options.Logs = None,
    at: options.At = None,
    first: options.First = None,
    last: options.Last = None,
    show: options.Show = None,
    explain: options.Explain = None,
    why: options.Why = None,
    node: options.Node = None,
    events: options.Events = False,
    filters: options.Filters = None,
    follow: options.Follow = False,
    stats: options.Stats = False,
    step: options.Step = False,
    without: options.Without = None,
    added: options.With = None,
    shrink: options.Shrink = None,
    bisect: options.Bisect = None,
    reducer: options.Reducer = None,
    export: options.Export = None,
    redact: options.Redact = False,
    rerun: options.Rerun = False,
    timeline: options.Timeline = False,
    html: options.Html = None,
    check: options.Check = False,
    strict: options.Strict = False,
    skip_bad: options.SkipBad = False,
    skip_unknown: options.SkipUnknown = False,
    output: options.Output = ReplayFormat.TEXT,
) -> None:
    """Fold a recorded event log through the reducer again.

    Begin with --check: what is stale or contradictory in the log, since when, why, and what to run. Then --explain ID
    tells how it came to that, --why ID what it waits for when nothing moves, --stats what floods, --timeline or --html
    what was in which state when. Without any of them: what the log adds up to. Nothing is ever written to a log. What
    the public system recorded (events.bin, events.bin.zst, the array of its /events) is read as well.
    """
    given = dict(locals())
    host = Host.of(given.pop("ctx"))
    given |= {name: tuple(given[name] or ()) for name in ("filters", "without", "added")}
    given["logs"] = tuple(logs or (str(host.config.log),))
    given["output"] = host.format_among(output, is_given=is_given(ctx, "output"))
    asked = Asked(host=host, untyped=frozenset(untyped(ctx)), **given)
    module, _, function = way_of(asked).function.partition(":")
    try:
        with progress_shown(host.console):
            code = getattr(import_module(f"{__name__}.{module}"), function)(asked)
    except OSError as error:
        if error.filename is None or error.errno in {errno.ENOSPC, errno.EDQUOT}:
            raise  # of standard output, or of a full disk
        from exo_cli.engine.log.sources import unreadable

        raise unreadable(str(error.filename), error) from None
    raise typer.Exit(code)
