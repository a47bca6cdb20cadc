"""`exo status`: summarize the cluster, and with `--check` report its health in the exit code."""

import time
from collections.abc import Iterator
from typing import Annotated

import typer

from exo_cli.api import BadStateError, EndpointOption, ExitCode, FailedError, Format, Host, OutputOption
from exo_cli.engine.core.consensus.terms import format_term
from exo_cli.engine.core.hints import Hint
from exo_cli.engine.core.lib.units import format_bytes
from exo_cli.engine.core.protocol import rpc
from exo_cli.ui import views
from exo_cli.ui.display_names import shorten_model_name
from exo_cli.ui.table import Role, Table

app = typer.Typer(rich_markup_mode=None, add_completion=False)
STATUS = views.Kind("Status", "cluster", "cluster_id", ())
POLL_SECONDS = 1.0


@app.command()
def status(
    ctx: typer.Context,
    check: Annotated[
        bool, typer.Option("--check", help="Exit with 8 if anything is pending or unresponsive, 7 if failed.")
    ] = False,
    wait: Annotated[
        float | None,
        typer.Option(metavar="TIME", help="Like --check, but wait up to TIME (e.g. 2m) for a healthy cluster."),
    ] = None,
    output: OutputOption = None,
    endpoint: EndpointOption = None,
) -> None:
    """Show a summary of the cluster: nodes, master, instances, requests and downloads."""
    host = Host.of(ctx)
    host.any_version = True  # for the names of the nodes
    reply = _poll_until_healthy(host, wait or 0.0)
    item = reply["item"]
    requires_health = check or wait is not None
    if host.allows_summary:
        summary = _humanize_status(item) if host.console.on_terminal else item
        if requires_health and host.console.on_terminal:  # The error lists them.
            summary["faults"] = []
        table = Table(("", ""), tuple(_summary_rows(summary)), roles={1: Role.MESSAGE})
        host.console.table(table, headers=False, plain=host.format is Format.PLAIN)
    else:
        host.show_item(STATUS, reply)
    if requires_health and item.get("health") != "ok":
        _raise_unhealthy(item)
    if host.allows_summary:
        faults = (fault for fault in item.get("faults") or () if "remedy" in fault)
        for hint in dict.fromkeys(Hint(fault["remedy"], fault.get("advice", "")) for fault in faults):
            host.console.hint(hint)
        for overruled in item.get("overruled") or ():
            host.console.hint(Hint(overruled["remedy"], "restores the overruled options"))


def _poll_until_healthy(host: Host, timeout_seconds: float) -> rpc.ItemResult[rpc.Status]:
    """Return the first healthy status, or the latest at the timeout. Print each fault once while waiting."""
    deadline = time.monotonic() + timeout_seconds
    announced = set[tuple[str, str | None]]()
    while True:
        reply = host.call(rpc.status())
        remaining_seconds = deadline - time.monotonic()
        if reply["item"].get("health") == "ok" or remaining_seconds <= 0:
            return reply
        for fault in reply["item"].get("faults") or ():
            key = (fault["id"], fault.get("kind"))
            if key not in announced:
                announced.add(key)
                host.console.info(f"waiting: {views.format_fault(fault)}")
        time.sleep(min(POLL_SECONDS, remaining_seconds))


def _humanize_status(item: rpc.Status) -> rpc.Status:
    """Return the status for a terminal, with short model names."""
    downloads: list[rpc.Download] = [
        {**download, "model": shorten_model_name(str(download.get("model")))}
        for download in item.get("downloads") or ()
    ]
    return {**item, "downloads": downloads}


def _summary_rows(item: rpc.Status) -> Iterator[tuple[str, str]]:
    """Yield the label and value of each row of `exo status`."""
    yield "health", views.format_cell(item.get("health"))
    yield "cluster", views.format_cell(item.get("cluster_id"))
    yield "master", f"{views.format_cell(item.get('master'))}, term {format_term(item['term'])}"
    if temporary := item.get("temporary"):
        yield "temporary", f"this node {views.format_node_exit(temporary)}"
    if item.get("strict"):
        yield "strict", "requires a quorum of voters"
    server = item.get("server")
    if server and "url" in server:
        key_note = ", requires an API key" if "api_key_file" in server else ""
        yield "server", views.format_cell(server["url"]) + key_note
    yield "nodes", _format_state_counts(item.get("nodes"), item.get("node_states"))
    if absent := item.get("absent_hosts"):
        yield "absent", ", ".join(absent)
    if cordoned := item.get("cordoned_hosts"):
        yield "cordoned", ", ".join(cordoned)
    yield "instances", _format_state_counts(item.get("instances"), item.get("instance_states"))
    if unloaded := item.get("unloaded"):
        yield "unloaded", views.format_cell(", ".join(map(shorten_model_name, unloaded)))
    yield from _deviation_rows(item)
    yield "chats", views.format_cell(item.get("chats"))
    downloads = item.get("downloads") or []
    yield "downloads", str(len(downloads))
    for download in downloads:
        progress = f"{format_bytes(download.get('downloaded_bytes'))} of {format_bytes(download.get('total_bytes'))}"
        model, node = views.format_cell(download.get("model")), views.format_cell(download.get("node_id"))
        yield "download", f"{model} on {node}: {progress}"
    if dropped := item.get("dropped"):
        yield "dropped", ", ".join(f"{count} {views.format_cell(reason)}" for reason, count in dropped.items())
    for fault in item.get("faults") or ():
        label = "starting" if fault.get("starting") else "fault"
        yield "rollout" if fault.get("kind") == "rollout" else label, views.format_fault(fault)
    for link in item.get("broken_links") or ():
        if link.get("fallback"):  # A broken link without a fallback address is among the faults above.
            yield "link", f"{views.format_cell(link.get('id'))} {views.format_cell(link.get('what'))}"


def _deviation_rows(item: rpc.Status) -> Iterator[tuple[str, str]]:
    """Yield a row for each model that serves, but not quite as it was placed."""
    for instance in item.get("shortened_contexts") or ():
        yield "context", views.format_placement(instance)
    for replica in item.get("misplaced") or ():
        where = f"{replica['instance_id']} ({replica['model']}) runs on {', '.join(replica['node_names'])}"
        yield "misplaced", views.format_cell(f"{where} until its declared nodes can take it")
    for overruled in item.get("overruled") or ():
        reason = "lost to later options from the other side of a partition"
        yield "overruled", views.format_cell(f"{overruled['model']} ({overruled['options']}) {reason}")


def _format_state_counts(total: int, states: dict[str, int] | None) -> str:
    parts = [f"{count} {state}" for state, count in (states or {}).items()]
    return ", ".join(parts) or views.format_cell(total)


def _raise_unhealthy(item: rpc.Status) -> None:
    """Raise an error that lists the cluster's problems, with the exit code of the most severe."""
    faults = item.get("faults") or ()
    advice = dict.fromkeys(f"to fix: {views.format_cell(fault['advice'])}" for fault in faults if "advice" in fault)
    message = "\n  ".join(["cluster is not healthy:", *map(views.format_fault, faults), *advice])
    hints = dict.fromkeys(fault["remedy"] for fault in faults if "remedy" in fault) or ["exo runners why"]
    if item.get("health") == "failed":
        raise BadStateError(message, *hints)
    raise FailedError(message, *hints, code="pending", exit_code=ExitCode.PENDING)
