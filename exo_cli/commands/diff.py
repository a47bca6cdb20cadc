"""`exo diff`: preview the changes of `exo apply`."""

import typer

from exo_cli.api import EndpointOption, ExitCode, HeadersOption, Host, OutputOption
from exo_cli.cmdutil.placement_file import (
    CHANGE,
    FileOption,
    PruneOption,
    load_model_specs,
    plan_changes,
    retry_while_stale,
)

app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command()
def diff(
    ctx: typer.Context,
    file: FileOption,
    prune: PruneOption = False,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """Show what exo apply would change. Exits with 10 if there are differences, or 9 if they do not fit."""
    host = Host.of(ctx)
    specs = load_model_specs(file)
    with host.connect() as client:
        plan = retry_while_stale(lambda: plan_changes(client, specs, prune=prune))
    changes = [change for change in plan.changes if change.action != "unchanged"]
    host.show_list(CHANGE, {"items": [change.item for change in changes]}, "no changes")
    if changes:
        raise typer.Exit(ExitCode.DIFFERS)
