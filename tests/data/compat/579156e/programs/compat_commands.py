"""Command plugins of both kinds: a Typer app and a callable."""

import trio
import typer

from exo_cli.api import EndpointOption, ExitCode, HeadersOption, Host, NotFoundError, OutputOption, views

app = typer.Typer()
KIND = views.Kind("Compat", "compat", "instance_id", (views.Column("INSTANCE", views.shown("instance_id")),))


@app.command()
def list_runners(
    ctx: typer.Context, output: OutputOption = None, endpoint: EndpointOption = None, headers: HeadersOption = True
):
    host = Host.of(ctx)
    with host.connect() as client:
        [runner] = client.call("runners", deadline_seconds=30)["items"]
        host.wait_instance(client, instance_id=runner["instance_id"], goal="ready", timeout_seconds=30)
        item = {"node_id": client.hello["node_id"], "instance_id": runner["instance_id"]}
    host.console.say("one runner")
    host.show_list(kind=KIND, reply={"items": [item]}, nothing="no runners")


def call(argv, host):
    async def get_node():
        client = host.asynchronous()
        async with client.asking("node") as request:
            async for _ in request:
                pass
        assert (await client.call("node"))["item"]["name"] == request.result["item"]["name"]
        return request.result["item"]

    if trio.run(get_node)["name"] != argv[0]:
        raise NotFoundError("no such node", "exo node list", details={"name": argv[0]})
    host.console.data(host.config.node_id.read_text().strip())
    return ExitCode.OK
