"""Command plugins that use the names of 0.3.0."""

import typer

from exo_cli import api
from exo_cli.api import Column, EndpointOption, ExitCode, Host, JsonObject, Kind, OutputOption, PluginInfo, rpc, views

app = typer.Typer()
KIND = Kind("Compat", "compat", "instance_id", (Column("INSTANCE", views.field_formatter("instance_id")),))


@app.command()
def list_runners(ctx: typer.Context, output: OutputOption = None, endpoint: EndpointOption = None):
    host = Host.of(ctx)
    with host.connect() as client:
        params: rpc.PlaceParams = {"model": api.normalize_model_name("brief"), "engine": "compat3"}
        instance = host.wait_until_ready(client, host.place(client, params), timeout_seconds=60)
        node_id = client.call(rpc.node())["item"]["node_id"]
    item: JsonObject = {"node_id": node_id, "instance_id": instance["instance_id"]}
    host.show_list(KIND, {"items": [item]})


def call(argv, host):
    host.interrupt_message = "stopped"
    plugin: PluginInfo = next(each for each in host.plugins() if each.name == "compat3call")
    events = []
    with host.connect() as client:
        request = rpc.chat(model="brief", messages=[{"role": "user", "content": "hi"}], report_progress=True)
        host.follow(stream=client.stream(request), on_event=events.append)
    result = {
        "node": host.call(rpc.node(), deadline_seconds=30)["item"]["name"],
        "catalog_name": api.catalog_name(argv[0]),
        "plugin_status": plugin.status,
        "has_log": host.paths.log.is_dir(),
        "selected_endpoint": host.selected_endpoint,
        "json_output": host.json_output,
        "event_types": sorted({event["type"] for event in events}),
    }
    host.console.document(result)
    return ExitCode.OK
