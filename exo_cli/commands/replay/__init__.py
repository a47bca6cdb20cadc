"""The `exo replay` command. Its options select a mode, whose module is imported lazily."""

import errno
import inspect
import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Any

import typer

from exo_cli.api import Hint, Host, NotFoundError, normalize_model_name, quote
from exo_cli.commands.replay.options import ReplayArgs, ReplayOptions, select_mode
from exo_cli.config.settings import implicit_options, is_option_set
from exo_cli.ui.console import Console

PROGRESS_DELAY_SECONDS = 1.0


def _to_logged_name(host: Host, subject: str, *, use_presets: bool) -> str:
    """Convert the output of `-o name`, a model's path or a local preset to the name that a log records."""
    name = normalize_model_name(re.sub("^(instance|runner|task|node)/", "", subject))
    if use_presets:
        from exo_cli.engine.store.presets import PresetStore

        if preset := PresetStore.in_model_directory(host.paths.models).get(name):
            name = preset.model
    is_path = name.startswith("/")
    if not is_path:
        return name or subject  # A bare prefix, such as `node/`, leaves no name.
    from exo_cli.engine.store.inventory import model_name_from_path
    from exo_cli.engine.store.locations import find_sole_gguf

    return model_name_from_path(find_sole_gguf(Path(name)) or Path(name))


@contextmanager
def show_progress(console: Console) -> Iterator[None]:
    """Show read progress on a terminal once the block has run for PROGRESS_DELAY_SECONDS."""
    if not console.can_redraw:
        yield
        return
    from exo_cli.engine.replay.source import LogSource

    start_time = time.monotonic()

    def on_progress(lines: int, fraction: float | None) -> None:
        if time.monotonic() - start_time >= PROGRESS_DELAY_SECONDS:
            console.progress(f"{lines:,} records read", completed=fraction or 0, total=None if fraction is None else 1)

    LogSource.on_progress = on_progress
    try:
        yield
    finally:
        LogSource.on_progress = None
        console.end_progress()


def _mention_newer_log(host: Host) -> None:
    """Say how to read the separate log, if that is newer than the cluster's."""
    latest_log = host.paths.find_latest_log()
    if latest_log != host.paths.find_replay_log():
        host.console.info("reading the cluster's log, which lacks what ran here after its node stopped")
        host.console.hint(Hint(f"exo replay {quote(latest_log)}", "reads that"))


def _run_on_either_log(run_mode: Callable[[ReplayArgs], int], args: ReplayArgs) -> int:
    """Run a mode. If the cluster's log lacks the subject of --why or --explain, look it up in the separate log."""
    separate_log = args.host.paths.separate_log
    try:
        return run_mode(args)
    except NotFoundError as error:
        is_lookup = bool(args.why or args.explain) and not args.prints_events
        if args.logs or not is_lookup or not separate_log.exists():
            raise
        try:
            code = run_mode(replace(args, logs=[str(separate_log)]))
        except NotFoundError:
            raise error from None
    args.host.console.info(f"the cluster's log has no match, so this is from {separate_log}")
    return code


app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command()
def replay(ctx: typer.Context, **values: Any) -> None:
    """Replay an event log to inspect and debug cluster state.

    Without options, show any stale or stuck state, and list the incidents (lost nodes, crashes, reverted rollouts) with
    their cause and effect. Use --why for the reason that a model is down, --explain for the events that led there,
    --check for an exit code and past inconsistencies, --stats for event floods, and --timeline or --html for status
    over time. Host names and short model names work wherever an ID does. The log is never modified. Upstream exo logs
    (events.bin, events.bin.zst or the JSON from /events) are also supported.
    """
    host = Host.of(ctx)
    values = {name: value for name, value in values.items() if is_option_set(ctx, name)}  # The others keep defaults.
    is_local_log = not values.get("logs")  # Without a LOG argument, the command reads the local node's log.
    if is_local_log:
        _mention_newer_log(host)
    for option in ("why", "explain", "node"):
        if values.get(option):
            # A preset is this machine's alias for a model, so it applies neither to another log nor to a node's name.
            use_presets = is_local_log and option != "node"
            values[option] = _to_logged_name(host, values[option], use_presets=use_presets)
    values["output"] = host.resolve_format(ctx.params["output"], is_given="output" in values)
    args = ReplayArgs(host=host, implicit_options=frozenset(implicit_options(ctx)), **values)
    module, _, function = select_mode(args).handler.partition(":")  # A handler is written "module:function".
    try:
        with show_progress(host.console):
            run_mode = getattr(import_module(f"{__name__}.{module}"), function)
            code = _run_on_either_log(run_mode, args)
    except OSError as error:
        if error.filename is None or error.errno in {errno.ENOSPC, errno.EDQUOT}:
            raise  # Writing to stdout failed or the disk is full, so the log is not at fault.
        from exo_cli.engine.log.sources import log_read_error

        raise log_read_error(str(error.filename), error) from None
    raise typer.Exit(code)


_PARAMETERS = [inspect.signature(replay).parameters["ctx"], *inspect.signature(ReplayOptions).parameters.values()]
replay.__signature__ = inspect.Signature(_PARAMETERS)  # type: ignore[attr-defined]  # typer reads it
