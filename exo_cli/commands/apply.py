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
    submit_file,
)
from exo_cli.engine.client.watch_client import ReconnectingClient
from exo_cli.engine.core.errors import WaitTimeoutError
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.json_values import JsonObject
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui.console import MACHINE_FORMATS, Format, sanitize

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

If the new version cannot load, the old one keeps serving and the exit code is 7. It is 11 if another file has
replaced this one meanwhile.
"""


@app.command(help=_HELP)
def apply(
    ctx: typer.Context,
    file: Annotated[str | None, FILE_OPTION] = None,
    export: Annotated[bool, typer.Option("--export", help="Print the cluster as a placement file instead.")] = False,
    prune: PruneOption = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the changes without applying them.")] = False,
    wait: Annotated[bool, typer.Option("--wait/--no-wait", help="Wait until the rollout has finished.")] = True,
    timeout: Annotated[
        float | None,
        typer.Option(metavar="TIME", help="Maximum total time to wait.", show_default="10m without progress"),
    ] = None,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Apply a placement file to the cluster."""
    host = Host.of(ctx)
    if export:
        if file is not None or prune or dry_run:
            raise UsageError("--export cannot be combined with --file, --prune or --dry-run", "exo apply --export")
        if output is not None:
            raise UsageError("--export prints only TOML", "exo apply --export")
        host.console.data(host.call(rpc.placement_file())["text"])
        return
    if file is None:
        raise UsageError("missing option --file", "exo apply -f FILE", Hint("exo apply --export", "prints one"))
    wanted = load_placement_file(file)
    with host.connect() as client:
        applied = submit_file(host, client, wanted, prune=prune, dry_run=dry_run)
        if not dry_run and host.format not in MACHINE_FORMATS:
            _print_changes(host, applied["items"])
        if wait and not dry_run and applied["rollouts"]:
            is_redeclared = _watch_rollouts(host, client, applied, timeout)
            if is_redeclared:
                _require_no_changes(client, wanted.models)
    if dry_run or host.format in MACHINE_FORMATS:
        host.show_list(CHANGE, {"items": applied["items"]})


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
    goals = dict.fromkeys(applied["side_ids"], "ready")
    goals |= {str(change["instance_id"]): "deleted" for change in applied["items"] if change["action"] == "deleted"}
    for instance_id, goal in goals.items():
        seconds = timeout_seconds and max(0.001, started_at + timeout_seconds - time.monotonic())
        host.wait_instance(client, instance_id, goal, seconds)
    return False


def _require_no_changes(client: Client, models: list[JsonObject]) -> None:
    """Raise ConflictError unless the cluster matches the file."""
    changes = client.call(rpc.apply(models=models, dry_run=True))["items"]
    if model_ids := sorted({change["model"] for change in changes if change["action"] != "unchanged"}):
        raise ConflictError(
            f"another client has changed {', '.join(model_ids)} since this file was applied",
            Hint("exo events --type ModelsDeclared", "shows who"),
            code="placements_changed",
        )
