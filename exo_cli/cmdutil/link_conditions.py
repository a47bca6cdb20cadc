"""Read link conditions (impaired links between nodes) from a node's status, for network diagnostics."""

import time

from exo_cli.api import Client, FailedError, Host
from exo_cli.engine.core.protocol import rpc

RECOVERY_SECONDS = 15.0
"""How long a node may take to notice that a link has been repaired."""


def list_link_conditions(client: Client) -> list[rpc.Fault]:
    """Return the conditions of all links, including those of nodes that have dropped out of the cluster."""
    faults = client.call(rpc.status())["item"].get("faults") or []
    return [fault for fault in faults if fault.get("kind", "").startswith("link_")]


def confirm_link_conditions(host: Host, client: Client) -> list[rpc.Fault]:
    """Poll for up to `RECOVERY_SECONDS` while any link is impaired, and return the conditions that remain.

    The wait lets the nodes probe their links again, so a link that was just repaired is not reported.
    """
    deadline = time.monotonic() + RECOVERY_SECONDS
    conditions = list_link_conditions(client)
    while conditions and time.monotonic() < deadline:
        host.console.progress("waiting for the nodes to test their impaired links again")
        time.sleep(0.5)
        conditions = list_link_conditions(client)
    host.console.end_progress()
    return conditions


def check_can_be_reached(client: Client) -> None:
    """Raise FailedError if the client's node, which is joining a cluster, is at either end of a fatal link fault."""
    for fault in list_link_conditions(client):
        if fault["fatal"] and client.hello.get("node_id") in {fault["id"], fault.get("peer_id")}:
            message = f"{fault['what']}\n  {fault.get('advice')}; the node keeps running, and then joins by itself"
            raise FailedError(message, "exo doctor network", code="network")
