"""`exo diff`: preview the changes of `exo apply`."""

import typer

from exo_cli.api import EndpointOption, ExitCode, HeadersOption, Host, OutputOption
from exo_cli.cmdutil.placement_file import (
    CHANGE,
    FileOption,
    PruneOption,
    load_model_specs,
    submit_models,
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
    models = load_model_specs(file)
    with host.connect() as client:
        applied = submit_models(host, client, models, prune=prune, dry_run=True)
    changes = [change for change in applied["items"] if change["action"] != "unchanged"]
    host.show_list(CHANGE, {"items": changes}, "no changes")
    if changes:
        raise typer.Exit(ExitCode.DIFFERS)
