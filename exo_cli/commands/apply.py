"""`exo apply`: apply a placement file to the cluster."""

import textwrap
import time
from typing import Annotated, Any

import typer
from typer.core import TyperCommand

from exo_cli.api import (
    Client,
    ConflictError,
    EndpointOption,
    Host,
    OutputOption,
    UsageError,
    normalize_model_name,
)
from exo_cli.cmdutil.adopted_tables import ADOPTED_KEY_TYPES
from exo_cli.cmdutil.placement_file import (
    CHANGE,
    FILE_OPTION,
    FILE_OPTIONS,
    PlacementFile,
    PruneOption,
    load_placement_file,
    print_notes,
    submit_file,
)
from exo_cli.cmdutil.rollouts import wait_for_rollouts
from exo_cli.cmdutil.watch_option import TimeoutOption
from exo_cli.engine.core.hints import Hint, quote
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
An omitted key has its default.

A table [[adopted]] has the arguments of exo adopt: {", ".join(ADOPTED_KEY_TYPES)}.
--export prints the cluster as such a file, without keys.

The whole file is planned first. If it does not fit, nothing changes and the exit code is 9, also with --dry-run.
Otherwise the cluster rolls it out by itself, and this command only watches. An old instance is drained once the new
ones are ready, or earlier if one of them needs its memory. A warning says if that leaves a model without a replica.

If the new version cannot load, the cluster runs the old one and the exit code is 7. It is 11 if another file has
replaced this one meanwhile.

The cluster keeps the last ten revisions of each model, which --history lists. --undo takes back the last apply, place
or delete, or with MODEL, that model's last change.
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


class _ApplyCommand(TyperCommand):
    """Reads `--undo=MODEL` as `--undo MODEL`, because an option cannot have an optional value."""

    def make_context(self, info_name: str | None, args: list[str], *rest: Any, **extra: Any) -> Any:
        words = [word for arg in args for word in (arg.split("=", 1) if arg.startswith("--undo=") else [arg])]
        return super().make_context(info_name, words, *rest, **extra)


@app.command(help=_HELP, cls=_ApplyCommand)
def apply(
    ctx: typer.Context,
    models: Annotated[
        list[str] | None,
        typer.Argument(metavar="MODEL", help="With --undo or --history, only these models.", show_default="all"),
    ] = None,
    file: Annotated[str | None, FILE_OPTION] = None,
    export: Annotated[bool, typer.Option("--export", help="Print the cluster as a placement file instead.")] = False,
    history: Annotated[bool, typer.Option("--history", help="List the revisions of each model instead.")] = False,
    undo: Annotated[bool, typer.Option("--undo", help="Take back the last change instead.")] = False,
    to_revision: Annotated[
        int | None, typer.Option(metavar="N", min=1, help="With --undo MODEL, go back to this revision.")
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
    modes = {"--export": export, "--history": history, "--undo": undo, "--file": file is not None}
    names = _parse_models(models or [], may_have=undo or history)
    _check_modes([flag for flag, is_given in modes.items() if is_given], prune=prune, dry_run=dry_run)
    if to_revision is not None and not (undo and len(names) == 1):
        raise UsageError(
            "--to-revision needs --undo with one model", f"exo apply --undo MODEL --to-revision {to_revision}"
        )
    if history or export:
        _print_declarations(host, names, as_file=export, has_format=output is not None)
        return
    wanted = None if file is None else load_placement_file(file)
    with host.connect_as_owner() as client:
        if wanted is None:
            applied = _go_back(host, client, names, to_revision, dry_run=dry_run)
        else:
            if not dry_run:
                host.keep_node(client, rpc.apply(models=wanted.models, prune=prune, dry_run=True))
            applied = submit_file(host, client, wanted, prune=prune, dry_run=dry_run)
        if not dry_run:
            _report_changes(host, client, applied, wanted, timeout, wait=wait)
    if dry_run or host.prints_items:
        host.show_list(CHANGE, {"items": applied["items"]})


def _parse_models(args: list[str], *, may_have: bool) -> list[str]:
    """Return the distinct models that the arguments name. Raises UsageError."""
    if args and not may_have:
        raise UsageError(f"unexpected argument {args[0]!a}", f"exo apply -f {quote(args[0])}")
    if "" in args:  # A script's empty variable must not stand for every model.
        raise UsageError("MODEL is empty", "exo apply --history")
    return list(dict.fromkeys(map(normalize_model_name, args)))


def _report_changes(
    host: Host, client: Client, applied: rpc.Applied, file: PlacementFile | None, timeout: float | None, *, wait: bool
) -> None:
    """Print the changes and wait for them. The deletions come last, because a failed rollout does not make them."""
    _print_changes(host, [change for change in applied["items"] if change["action"] != "deleted"])
    if wait and applied["rollouts"]:
        is_redeclared = _watch_rollouts(host, client, applied, timeout)
        if is_redeclared and file:
            _require_no_changes(client, file.models)
    _print_changes(host, [change for change in applied["items"] if change["action"] == "deleted"])


def _print_declarations(host: Host, names: list[str], *, as_file: bool, has_format: bool) -> None:
    """Print the models' revisions, or the current ones as a placement file."""
    if as_file and has_format:
        raise UsageError("--export prints only TOML", "exo apply --export")
    with host.connect_as_owner(replace=False) as client:
        if as_file:
            host.console.data(client.call(rpc.placement_file())["text"])
        else:
            replies = [client.call(rpc.revisions(model=name)) for name in names] or [client.call(rpc.revisions())]
            items = [item for reply in replies for item in reply["items"]]
            host.show_list(_REVISION, {**replies[-1], "items": items})


def _go_back(host: Host, client: Client, models: list[str], revision: int | None, *, dry_run: bool) -> rpc.Applied:
    if not dry_run:
        host.keep_node(client, rpc.apply(undo=models, to_revision=revision, dry_run=True))
    request = rpc.apply(undo=models, to_revision=revision, dry_run=dry_run, **host.command_metadata())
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
    if host.prints_items:
        return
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
    finished = wait_for_rollouts(host, client, (each["model"] for each in applied["rollouts"]), timeout_seconds)
    declaration_ids = {rollout["declaration_id"] for rollout in applied["rollouts"]}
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
