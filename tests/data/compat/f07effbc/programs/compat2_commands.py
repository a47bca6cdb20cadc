"""Command plugins that use the names of 0.2.0."""

from pathlib import Path

import trio
import typer

from exo_cli import api
from exo_cli.api import Column, EndpointOption, ExitCode, HeadersOption, Host, Kind, OutputOption, views

app = typer.Typer()
KIND = Kind("Compat", "compat", "instance_id", (Column("INSTANCE", views.field_formatter("instance_id")),))


@app.command()
def list_runners(
    ctx: typer.Context, output: OutputOption = None, endpoint: EndpointOption = None, headers: HeadersOption = True
):
    host = Host.of(ctx)
    with host.connect() as client:
        model, keep_alive = api.normalize_model_name("org/tiny"), api.parse_keep_alive("forever")
        placed = client.call("place", model=model, engine="compat2", keep_alive_seconds=keep_alive, **host.command_metadata())
        instance = host.wait_until_ready(client, placed["item"], timeout_seconds=60)
        item = {"node_id": client.hello["node_id"], "instance_id": instance["instance_id"]}
    host.console.info(api.install_command("serve"))
    host.show_list(KIND, {"items": [item]})


def call(argv, host):
    async def get_node():
        async with host.async_client().stream("node") as request:
            async for _ in request:
                pass
        return request.result["item"]

    text = api.decode_text_file(argv[0].encode("utf-16"), Path("argument"))
    host.console.table(api.Table(["NAME", "TEXT"], [[trio.run(get_node)["name"], text]]))
    return ExitCode.OK
