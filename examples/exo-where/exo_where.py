"""List the nodes that run a model."""

import typer

from exo_cli.api import Column, EndpointOption, Host, Kind, OutputOption, rpc

app = typer.Typer()

LOCATION = Kind(
    document="Location",  # JSON output has the kind LocationList.
    name="node",  # -o name prints node/KEY.
    key="node_id",
    columns=(
        Column("NODE", lambda item: item["node_id"]),
        Column("MODEL", lambda item: item["model"]),
    ),
)


@app.command()
def where(ctx: typer.Context, model: str, output: OutputOption = None, endpoint: EndpointOption = None) -> None:
    """List the nodes that run a model."""
    host = Host.of(ctx)
    reply = host.call(rpc.runners())
    items = [
        {"node_id": runner["node_id"], "model": runner["model"]}
        for runner in reply["items"]
        if model.lower() in str(runner["model"]).lower()
    ]
    host.show_list(LOCATION, {"revision": reply["revision"], "items": items})
