"""`exo diff`: preview the changes of `exo apply`."""

from typing import Annotated

import typer

from exo_cli.api import EndpointOption, ExitCode, HeadersOption, Host, OutputOption
from exo_cli.cmdutil.placement_file import (
    CHANGE,
    FILE_OPTION,
    PruneOption,
    load_placement_file,
    submit_file,
)

app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command()
def diff(
    ctx: typer.Context,
    file: Annotated[str, FILE_OPTION],
    prune: PruneOption = False,
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """Show what exo apply would change. Exits with 10 if there are differences, or 9 if they do not fit."""
    host = Host.of(ctx)
    wanted = load_placement_file(file)
    with host.connect_as_owner() as client:
        applied = submit_file(host, client, wanted, prune=prune, dry_run=True)
    changes = [change for change in applied["items"] if change["action"] != "unchanged"]
    host.show_list(CHANGE, {"items": changes}, "no changes")
    if changes:
        raise typer.Exit(ExitCode.DIFFERS)
