"""`exo apply`: apply a placement file to the cluster."""

import textwrap
import time
from typing import Annotated, cast

import typer

from exo_cli.api import (
    Client,
    ConflictError,
    EndpointOption,
    Host,
    OutputOption,
    UsageError,
)
from exo_cli.cmdutil.adopted_tables import ADOPTED_KEY_TYPES
from exo_cli.cmdutil.placement_file import (
    CHANGE,
    FILE_OPTION,
    FILE_OPTIONS,
    PruneOption,
    load_placement_file,
    print_notes,
    submit_file,
)
from exo_cli.cmdutil.watch_option import TimeoutOption
from exo_cli.engine.client.watch_client import ReconnectingClient
from exo_cli.engine.core.errors import WaitTimeoutError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views
from exo_cli.ui.console import Format, sanitize

app = typer.Typer(rich_markup_mode=None, add_completion=False)
_HELP = f"""Apply a placement file to the cluster.

Reports each instance as created, changed, unchanged or deleted. Applying the same file again changes nothing, and
concurrent runs converge on it.

The file is TOML with one table per model, such as [models.smollm2]. Its keys are replicas (default 1), unloaded (how
many of them wait for a request) and these exo place options:
{textwrap.fill(", ".join(FILE_OPTIONS), 120, break_on_hyphens=False)}.

A table [[adopted]] has the arguments of exo adopt: {", ".join(ADOPTED_KEY_TYPES)}.
--export prints the cluster as such a file, without keys.

The whole file is planned first. If it does not fit, nothing changes and the exit code is 9, also with --dry-run.
Otherwise the cluster rolls it out by itself, and this command only watches. An old instance is drained once the new
ones are ready, or earlier if one of them needs its memory. A warning says if that leaves a model without a replica.

If the new version cannot load, the cluster goes back to the old one and the exit code is 7. It is 11 if another file
has replaced this one meanwhile. The cluster also goes back if the version crashes three times before its first answer.

The cluster keeps the last ten revisions of each model. --history lists them, and --undo goes back.
"""
_REVISION = views.Kind(
    "ModelRevision",
    "model",
    "model",
    (
        views.Column("MODEL", views.field_formatter("model")),
        views.Column("REVISION", views.field_formatter("number")),
        views.Column("STATUS", views.field_formatter("status")),
        views.Column("TIME", views.field_formatter("at")),
        views.Column("BY", lambda item: views.format_cell("@".join(filter(None, (item["user"], item["node"]))))),
        views.Column("ACTION", lambda item: item["action"] + (f" to {item['restores']}" if item["restores"] else "")),
        views.Column("CHANGES", lambda item: views.format_cell("; ".join(filter(None, (item["why"], item["error"]))))),
    ),
)


@app.command(help=_HELP)
def apply(
    ctx: typer.Context,
    file: Annotated[str | None, FILE_OPTION] = None,
    export: Annotated[bool, typer.Option("--export", help="Print the cluster as a placement file instead.")] = False,
    history: Annotated[bool, typer.Option("--history", help="List the revisions of each model instead.")] = False,
    undo: Annotated[
        str | None, typer.Option(metavar="MODEL", help="Go back to a model's previous revision instead.")
    ] = None,
    to_revision: Annotated[
        int | None, typer.Option(metavar="N", min=1, help="With --undo, go back to this one.")
    ] = None,
    prune: PruneOption = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the changes without applying them.")] = False,
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Wait until the rollout has finished.")] = True,
    timeout: TimeoutOption = None,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Apply a placement file to the cluster."""
    host = Host.of(ctx)
    modes = {"--export": export, "--history": history, "--undo": undo is not None, "--file": file is not None}
    _check_modes([flag for flag, is_given in modes.items() if is_given], prune=prune, dry_run=dry_run)
    if to_revision is not None and undo is None:
        raise UsageError("--to-revision needs --undo", f"exo apply --undo MODEL --to-revision {to_revision}")
    if history or export:
        _print_declarations(host, as_file=export, has_format=output is not None)
        return
    wanted = None if file is None else load_placement_file(file)
    with host.connect_as_owner() as client:
        if wanted is None:
            applied = _go_back(host, client, undo or "", to_revision, dry_run=dry_run)
        else:
            if not dry_run:
                host.keep_node(client, rpc.apply(models=wanted.models, prune=prune, dry_run=True))
            applied = submit_file(host, client, wanted, prune=prune, dry_run=dry_run)
        if not dry_run and not host.prints_items:
            _print_changes(host, applied["items"])
        if wait and not dry_run and applied["rollouts"]:
            is_redeclared = _watch_rollouts(host, client, applied, timeout)
            if is_redeclared and wanted:
                _require_no_changes(client, wanted.models)
    if dry_run or host.prints_items:
        host.show_list(CHANGE, {"items": applied["items"]})


def _print_declarations(host: Host, *, as_file: bool, has_format: bool) -> None:
    """Print the models' revisions, or the current ones as a placement file."""
    if as_file and has_format:
        raise UsageError("--export prints only TOML", "exo apply --export")
    with host.connect_as_owner(replace=False) as client:
        if as_file:
            host.console.data(client.call(rpc.placement_file())["text"])
        else:
            host.show_list(_REVISION, client.call(rpc.revisions()))


def _go_back(host: Host, client: Client, model: str, revision: int | None, *, dry_run: bool) -> rpc.Applied:
    if not dry_run:
        host.keep_node(client, rpc.apply(undo=model, to_revision=revision, dry_run=True))
    request = rpc.apply(undo=model, to_revision=revision, dry_run=dry_run, **host.command_metadata())
    applied = host.follow(client.stream(request))
    print_notes(host, applied)
    return applied


def _check_modes(flags: list[str], *, prune: bool, dry_run: bool) -> None:
    """Raise UsageError unless there is one of --export, --history, --undo and --file, and it suits the other flags."""
    if not flags:
        raise UsageError("missing option --file", "exo apply -f FILE", Hint("exo apply --export", "prints one"))
    mode, *conflicts = flags
    if prune and mode != "--file":
        conflicts.append("--prune")
    if dry_run and mode in {"--export", "--history"}:
        conflicts.append("--dry-run")
    if conflicts:
        raise UsageError(f"{mode} cannot be combined with {' or '.join(conflicts)}", "exo apply --help")


def _print_changes(host: Host, changes: list[rpc.Change]) -> None:
    for change in changes:
        name = sanitize(change["instance_id"] or "-")  # An unloaded model has none.
        if host.format is Format.NAME:
            if change["instance_id"]:
                host.console.data(f"instance/{name}")
        else:
            host.console.data(f"{change['action']} {name} {sanitize(change['model'])}")


def _watch_rollouts(host: Host, client: Client, applied: rpc.Applied, timeout_seconds: float | None) -> bool:
    """Wait until the rollouts have finished and the old runners have exited. Return whether one was declared anew."""
    started_at = time.monotonic()
    params: rpc.WaitParams = {
        "targets": [f"rollout/{rollout['model']}" for rollout in applied["rollouts"]],
        "timeout_seconds": timeout_seconds,
        "per_node": host.console.shows_bars,
    }
    host.interrupt_message = "interrupted; the rollout continues (exo status shows its progress)"
    try:
        reply = host.follow(ReconnectingClient(client, host.console.info).stream(rpc.wait(**params)))
    except WaitTimeoutError as error:
        error.hints = (Hint("exo status", "the rollout continues"),)
        raise
    declaration_ids = {rollout["declaration_id"] for rollout in applied["rollouts"]}
    finished = cast("list[rpc.Rollout]", reply["items"])
    if any(rollout["declaration_id"] not in declaration_ids for rollout in finished):
        return True  # The other declaration may have kept what this one was to delete.
    for instance_id in (str(change["instance_id"]) for change in applied["items"] if change["action"] == "deleted"):
        seconds = timeout_seconds and max(0.001, started_at + timeout_seconds - time.monotonic())
        host.wait_instance(client, instance_id, "deleted", seconds)
    return False


def _require_no_changes(client: Client, models: list[JsonObject]) -> None:
    """Raise ConflictError unless the cluster matches the file."""
    changes = client.call(rpc.apply(models=models, dry_run=True))["items"]
    if model_ids := sorted({change["model"] for change in changes if change["action"] != "unchanged"}):
        raise ConflictError(
            f"another client has changed {', '.join(model_ids)} since this file was applied",
            Hint("exo apply --history", "shows who"),
            code="placements_changed",
        )
