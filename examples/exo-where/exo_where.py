"""List the nodes that run a model."""

import typer

from exo_cli.api import EndpointOption, Host

app = typer.Typer()


@app.command()
def where(ctx: typer.Context, model: str, endpoint: EndpointOption = None) -> None:
    """List the nodes that run a model."""
    host = Host.of(ctx)
    with host.connect() as client:
        for runner in client.call("runners")["items"]:
            if model.lower() in str(runner["model"]).lower():
                host.console.text(f"{runner['node_id']}\n")
