"""`exo ps`: list the placed models with their size and expiry."""

import time
from datetime import datetime
from typing import Annotated

import typer

from exo_cli.api import Column, EndpointOption, HeadersOption, Host, OutputOption, UnavailableError, catalog_name
from exo_cli.engine.core.lib.units import format_count
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views
from exo_cli.ui.table import Role

app = typer.Typer(rich_markup_mode=None, add_completion=False)


def list_instances(host: Host, model: str | None = None) -> rpc.InstanceList:
    """Fetch the instances. If the default local node is not running, return an empty list instead of raising."""
    try:
        return host.call(rpc.instances(model=model))
    except UnavailableError as error:
        if host.selected_endpoint is not None or error.details.get("reason") != "absent":
            raise
        return {"revision": None, "items": []}


def format_processor(item: rpc.Instance) -> str:
    """Format where a model's memory is: `100% GPU`, or `48%/52% CPU/GPU`."""
    if not (total_bytes := item.get("reserved_bytes")):
        return "-"
    gpu_bytes = item.get("gpu_bytes", 0)
    if not 0 < gpu_bytes < total_bytes:
        return "100% GPU" if gpu_bytes else "100% CPU"
    gpu_percent = min(99, max(1, round(100 * gpu_bytes / total_bytes)))  # A split never shows as 0% or 100%.
    return f"{100 - gpu_percent}%/{gpu_percent}% CPU/GPU"


def format_expiry(item: rpc.Instance) -> str:
    """Format when an idle model is unloaded, or else the status of a model that is not ready."""
    if item.get("status") != "ready":
        return views.format_cell(item.get("status"))
    if item.get("terminating"):
        return "drained"
    if not (expires_at := item.get("expires_at")):  # An older log does not say when a model was last used.
        return "-" if item.get("keep_alive_seconds") else "forever"
    seconds_left = datetime.fromisoformat(expires_at).timestamp() - time.time()  # noqa: TID251 - needs the wall clock
    for unit, unit_seconds in (("day", 86400), ("hour", 3600), ("minute", 60), ("second", 1)):
        if seconds_left >= 2 * unit_seconds:  # the largest unit that gives at least 2, so that rounding loses little
            return f"{format_count(round(seconds_left / unit_seconds), unit)} from now"
    return "when idle"  # The keep-alive has (almost) run out, so the model is unloaded once no request uses it.


_LOADED_MODEL = views.HardwareKind(
    views.INSTANCE.document,
    views.INSTANCE.name,
    views.INSTANCE.key,
    (
        Column("NAME", views.field_formatter("name"), elastic=True),
        Column("ID", views.field_formatter("instance_id"), role=Role.OPTIONAL),
        Column("SIZE", views.size_formatter("reserved_bytes")),
        Column("PROCESSOR", format_processor),
        Column("CONTEXT", views.field_formatter("context_tokens")),
        Column("UNTIL", format_expiry, role=Role.STATUS),
        Column("NODES", views.field_formatter("nodes"), wide=True),
        Column("HOSTS", views.field_formatter("node_names"), wide=True),
    ),
)


@app.command()
def ps(
    ctx: typer.Context,
    prefix: Annotated[str, typer.Argument(metavar="PREFIX", help="List only the names that start with this.")] = "",
    output: OutputOption = None,
    headers: HeadersOption = True,
    endpoint: EndpointOption = None,
) -> None:
    """List the placed models, with their reserved memory and the time at which they are unloaded if idle."""
    host = Host.of(ctx)
    reply = list_instances(host)
    items = []
    for item in reply["items"]:
        model = item.get("model", "")
        short_name = catalog_name(model)
        if any(name.startswith(prefix) for name in (short_name, model, *item.get("presets", ()))):
            items.append({**item, "name": short_name})
    host.show_list(_LOADED_MODEL, {**reply, "items": items}, "no model is loaded")
