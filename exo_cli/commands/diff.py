"""`exo diff -f FILE`: what `exo apply` would change."""

import typer

from exo_cli.api import EndpointOption, ExitCode, HeadersOption, Host, OutputOption
from exo_cli.desired_state import CHANGE, FileOption, PruneOption, declared_in, differences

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
    """Show what exo apply would change, and change nothing. Ends with 10 when there is something."""
    host, wanted = Host.of(ctx), declared_in(file)
    with host.connect() as client:
        changes = [each for each in differences(client, wanted, prune=prune) if each.action != "unchanged"]
    host.show_list(CHANGE, {"items": [each.item for each in changes]}, "nothing would change")
    if changes:
        raise typer.Exit(ExitCode.DIFFERS)
